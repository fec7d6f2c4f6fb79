//! Bad rows, commands that fail, and refusals.

use super::postgres::Postgres;
use super::{Lists, Outbox, insertion, plain, usual};
use crate::support::{Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Shards, Way, Weft, eventually};

/// The last statement of a killed relay may still be running. It locks the state first, so the other order could deadlock.
const START_ANEW: &str = "TRUNCATE weft_outbox_state, weft_outbox_log";

#[test]
fn bad_rows_fail_at_insert_or_are_kept_with_their_errors_and_hold_up_no_other() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.queue_commands_max", 20).start();
    let outbox = Outbox::before(weft.address());
    let lists = Lists::on(&shards);
    let malformed = [
        (r#"{"DEL": "k"}"#.to_owned(), "not a list of commands"),
        (r#"["DEL", "k"]"#.to_owned(), "command 1 is not a list of words"),
        (r#"[["SET", "k", "v"], []]"#.to_owned(), "command 2 is not a list of words"),
        (r#"[["SET", "k", 1.5]]"#.to_owned(), "has a word that is not"),
        (r#"[["SET", "k", {"base64": "?"}]]"#.to_owned(), "has a word that is not"),
        (r#"[["SET", "k", "\ud800"]]"#.to_owned(), "cannot be read"),
        (format!("{}{}", "[".repeat(500), "]".repeat(500)), "cannot be read"),
        (r#"[["SET", "k", "v"], ["SELECT", -1]]"#.to_owned(), "command 2, 'SELECT', needs the number of a database"),
        (r#"[["SET", "k", 1e2]]"#.to_owned(), "has a word that is not"),
        (r#"[["SET", "k", 99999999999999999999]]"#.to_owned(), "has a word that is not"),
        (r#"[["XGROUP", "HELP"]]"#.to_owned(), "'XGROUP', is not"),
        (format!(r#"[["EVAL", {{"script": "{}"}}, 0]]"#, "a".repeat(64)), "is not stored"),
        (r#"[["FLUSHALL"]]"#.to_owned(), "'FLUSHALL', is not"),
        (r#"[["exec"]]"#.to_owned(), "'exec', is not"),
        (r#"[["WEFT", "HELP"]]"#.to_owned(), "'WEFT', is not"),
        (r#"[["NO\u0000SUCH", "k"]]"#.to_owned(), "'NO?SUCH', is not"),
        (r#"[["SET k secret"]]"#.to_owned(), "'SET...', is not"),
        (r#"[["SET", "k"]]"#.to_owned(), "wrong number of arguments"),
        (r#"[["EVALSHA", "abc", 0]]"#.to_owned(), "use EVAL or FCALL"),
    ];
    for (row, _) in &malformed {
        assert!(outbox.sql.error(&insertion(row)).starts_with("weft_outbox: "), "{row}");
    }
    // Only Redis knows what is wrong with these.
    let refused = [
        (r#"[["NOSUCH", "k"]]"#.to_owned(), "'NOSUCH', is not"),
        (r#"[["SELECT", 99], ["SET", "k", "v"]]"#.to_owned(), "DB index is out of range"),
        (r#"[["SET", "k", "v"], ["DEL", "__weft:m"]]"#.to_owned(), "reserved for weft"),
        (format!("[{}]", [r#"["INCR", "k"]"#; 20].join(",")), "transaction is too long"),
    ];
    let bad = [&malformed[..], &refused[..]].concat();
    let mut ids = Vec::new();
    for ((row, _), number) in bad.iter().zip(1..) {
        ids.push(outbox.insert_unchecked(row));
        lists.insert(&outbox.sql, number..=number);
    }
    // These fit into a transaction only a few at a time.
    lists.insert(&outbox.sql, bad.len() + 1..=60);
    outbox.insert(r#"[["SET", {"base64": "/wA="}, "a\u0000\r\né"], ["SET", "empty", ""]]"#);
    outbox.insert("[]");
    outbox.insert(&format!(r#"[["SET", "large", "{}"]]"#, "x".repeat(1_100_000)));
    let huge = r#"INSERT INTO weft_outbox (commands) SELECT format('[["SET", "k", "%s"]]', repeat(repeat('x', 1024), 65536))::json"#;
    assert!(outbox.sql.error(huge).contains("split it"));
    let relay = outbox.relay("");
    outbox.must_drain();

    let mut client = weft.client();
    lists.must_hold(&mut client, 1..=60);
    client.must_nil("GET k");
    client.must_bulk(&[&b"GET"[..], b"\xff\0"], "a\0\r\né");
    client.must_bulk("GET empty", "");
    client.must_int("STRLEN large", 1_100_000);
    let status = outbox.must_run("status");
    for (id, (row, words)) in ids.iter().zip(&bad) {
        let error = outbox.error_of(id);
        assert!(error.starts_with("skipped: ") && error.contains(words), "{row}: {error}");
        assert!(status.contains(&format!("row {id}, {error}")), "{status}");
        relay.must_log(&format!("a row is skipped row={id} "));
    }
    relay.must_answer("/metrics", 200, &format!("weft_outbox_skipped_rows {}\n", bad.len()));
    outbox.must_run("dismiss --all");
    relay.must_answer("/metrics", 200, "weft_outbox_skipped_rows 0\n");
}

#[test]
fn a_failed_command_is_reported_with_its_row_and_lost_replies_are_too() {
    let (_shards, weft, mut outbox, lists) = usual();
    let wire = FaultProxy::start(weft.address());
    outbox.redis = wire.address().to_string();
    let failing = format!(r#"[["INCR", "count"], ["INCR", "{}"], ["EVAL", "error('no')", 0], ["INCR", "count"]]"#, lists.0[0]);
    lists.insert(&outbox.sql, 1..=1);
    let id = outbox.insert(&failing);
    lists.insert(&outbox.sql, 2..=2);
    let relay = outbox.relay("");
    outbox.must_drain();
    assert!(outbox.error_of(&id).starts_with("failed: command 2 and 1 more: WRONGTYPE"), "{}", outbox.error_of(&id));
    relay.must_log(&format!("a command has failed row={id} "));
    outbox.must_fail(&format!("retry {id}"), "a failed row cannot be retried");

    // The cursor tells of the skipped row, although the replies are lost.
    wire.set(Way::Replies, "WRONGTYPE", Fault::Cut);
    outbox.sql.run("BEGIN");
    outbox.insert(&failing);
    let bad = outbox.insert_unchecked("7");
    outbox.sql.run("COMMIT");
    wire.must_spring();
    outbox.must_drain();
    assert!(outbox.error_of(&bad).starts_with("skipped: "));
    assert!(outbox.must_run("status").contains("positions 4 to 5: applied, but the replies were lost"));

    // Another relay notes the cursor before this one has the replies.
    wire.set(Way::Replies, "WRONGTYPE", Fault::Hold);
    let late = outbox.insert(&failing);
    wire.must_spring();
    let _other = outbox.relay(&format!("--redis {}", weft.address()));
    outbox.must_drain();
    wire.release();
    relay.must_answer("/metrics", 200, "weft_outbox_failed_rows 2\n");
    assert!(outbox.error_of(&late).starts_with("failed: "));
    assert_eq!(outbox.sql.value("SELECT last FROM weft_outbox_unanswered"), "5");
    weft.client().must_bulk("GET count", "6");
    lists.must_hold(&mut weft.client(), 1..=2);
}

#[test]
fn a_user_without_its_password_does_not_get_the_rights_of_default() {
    let server = Server::start(Flavor::main(), &[]);
    server.client().must_ok("ACL SETUSER relay on >secret ~weft-outbox:* +@all");
    let mut outbox = Outbox::before(server.address());
    outbox.redis = format!("redis://relay@{}", server.address());
    outbox.insert(r#"[["SET", "forbidden", "1"]]"#);
    outbox.relay("").must_log("WRONGPASS");
    server.client().must_nil("GET forbidden");
}

#[test]
fn a_script_cannot_pass_its_own_error_off_as_a_refusal() {
    let server = Server::start(Flavor::main(), &[]);
    let outbox = Outbox::before(server.address());
    let script = "redis.call('INCR', KEYS[1]) return redis.error_reply('ERR sold out; nothing was applied')";
    let id = outbox.insert(&format!(r#"[["EVAL", "{script}", 1, "count"]]"#));
    let relay = outbox.relay("");
    relay.must_log("a command has failed");
    outbox.sql.must_become(&format!("SELECT state FROM weft_outbox_log WHERE id = {id}"), "failed");
}

#[test]
fn a_refusal_that_may_pass_makes_the_relay_wait() {
    let server = Server::start(Flavor::main(), &[]);
    let mut client = server.client();
    client.must_ok("ACL SETUSER relay on >secret ~* +@all -sadd");
    let mut outbox = Outbox::before(server.address());
    outbox.redis = format!("redis://relay:secret@{}", server.address());
    let lists = Lists(["a", "b"].map(str::to_owned));
    lists.insert(&outbox.sql, 1..=9);
    let denied = outbox.insert(r#"[["SADD", "set", "member"]]"#);
    lists.insert(&outbox.sql, 10..=10);
    let relay = outbox.relay("");
    relay.must_answer("/readyz", 503, &format!("waiting: row {denied}: Redis: NOPERM"));
    relay.must_log(&format!("weft outbox skip {denied}"));
    lists.must_hold(&mut client, 1..=9);
    assert!(outbox.must_run("status").contains(&format!("row {denied} is next")));

    let unwanted = outbox.insert(&lists.row(0));
    outbox.must_run(&format!("skip {unwanted} {denied}"));
    outbox.must_drain();
    outbox.must_fail(&format!("skip {denied}"), "not among the rows that are waiting");
    client.must_ok("ACL SETUSER relay +sadd");
    outbox.must_run(&format!("retry {denied}"));
    outbox.must_fail(&format!("retry {denied}"), "0 rows queued");
    outbox.must_drain();
    client.must_int("SCARD set", 1);

    let troubles =
        [("CONFIG SET maxmemory 1", "OOM", "CONFIG SET maxmemory 0"), ("ACL SETUSER relay -multi", "multi", "ACL SETUSER relay +multi")];
    for ((cause, words, cure), number) in troubles.into_iter().zip(11..) {
        client.must_ok(cause);
        lists.insert(&outbox.sql, number..=number);
        relay.must_answer("/readyz", 503, words);
        client.must_ok(cure);
        outbox.must_drain();
        lists.must_hold(&mut client, 1..=number);
    }
    relay.must_answer("/readyz", 200, "running");
}

#[test]
fn a_command_outside_the_table_is_sent_if_the_server_calls_it_a_write() {
    let server = Server::start(Flavor::main(), &["--rename-command", "append", "extend", "--rename-command", "flushall", "wipe"]);
    let outbox = Outbox::before(server.address());
    outbox.insert(r#"[["EXTEND", "k", "v"]]"#);
    let bad = outbox.insert(r#"[["WIPE"]]"#);
    let _relay = outbox.relay("");
    outbox.must_drain();
    server.client().must_bulk("GET k", "v");
    assert!(outbox.error_of(&bad).starts_with("skipped: "));
}

#[test]
fn an_outbox_that_only_deletes_serves_shards_that_evict() {
    let shards = Shards::start_with(Mode::Static, Flavor::main(), 2, &["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru"]);
    let weft = Weft::start(&shards);
    let wire = FaultProxy::start(weft.address());
    let outbox = Outbox::new(Postgres::start(), wire.address(), "schema --deletes-only");
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_ok(&["MSET", &one, "old", &other, "old"]);
    wire.set(Way::Requests, "UNLINK", Fault::Cut);
    let push = r#"[["LPUSH", "queue", "job"]]"#;
    assert!(outbox.sql.error(&insertion(push)).contains("only deletes"));
    let bad = outbox.insert_unchecked(push);
    outbox.insert(&format!(r#"[["DEL", "{one}"], ["UNLINK", "{other}"]]"#));
    let _relay = outbox.relay("");
    outbox.must_drain();
    client.must_reply("KEYS *", Reply::Array(Vec::new()));
    assert!(outbox.error_of(&bad).contains("only deletes"));
}

#[test]
fn an_outbox_that_only_deletes_keeps_its_connection_in_use_and_serves_a_full_server() {
    let server = Server::start(Flavor::main(), &[]);
    let outbox = Outbox::new(Postgres::start(), server.address(), "schema --deletes-only");
    let mut client = server.client();
    for command in ["MSET a old b old", "SELECT 1", "MSET a kept c old", "CONFIG SET maxmemory 1"] {
        client.must_ok(command);
    }
    let _relay = outbox.relay("");
    eventually(PATIENCE, "the idle relay calls Redis", || client.call("INFO commandstats").text().unwrap().contains("cmdstat_unwatch"));
    outbox.insert(r#"[["DEL", "b"], ["SELECT", 1], ["UNLINK", "c"]]"#);
    outbox.insert(r#"[["DEL", "a"]]"#);
    outbox.must_drain();
    client.must_reply("KEYS *", Reply::array(["a"]));
    server.client().must_int("DBSIZE", 0);
}

#[test]
fn a_row_waits_if_a_shard_lacks_a_command_that_only_weft_needs() {
    let shards = Shards::start_with(Mode::Static, Flavor::main(), 2, &["--rename-command", "sadd", "other"]);
    let weft = Weft::start(&shards);
    let outbox = Outbox::before(weft.address());
    let [here, there] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let id = outbox.insert(&format!(r#"[["INCR", "{here}"], ["INCR", "{there}"]]"#));
    outbox.relay("").must_answer("/readyz", 503, &format!("waiting: row {id}: Redis: EXECABORT"));
}

#[test]
fn a_command_that_the_server_lacks_is_skipped_whatever_bytes_its_error_repeats() {
    let shards = Shards::start_with(Mode::Static, Flavor::main(), 2, &["--rename-command", "pfadd", "other"]);
    let server = Server::start(Flavor::main(), &["--rename-command", "pfadd", "other"]);
    let weft = Weft::start(&shards);
    let mut outbox = Outbox::before(server.address());
    for (redis, mut client) in [(server.address(), server.client()), (weft.address(), weft.client())] {
        outbox.redis = redis.to_string();
        outbox.sql.run(START_ANEW);
        let bad = outbox.insert(r#"[["PFADD", "secret", {"base64": "/w=="}]]"#);
        outbox.insert(r#"[["SET", "k", "v"]]"#);
        let _relay = outbox.relay("");
        outbox.must_drain();
        client.must_bulk("GET k", "v");
        let error = outbox.error_of(&bad);
        assert!(error.starts_with("skipped: ") && error.contains("unknown command") && !error.contains("secret"), "{error}");
    }
}

#[test]
fn a_row_that_weft_has_refused_inside_exec_can_be_retried() {
    let (server, outbox, _) = plain();
    let script = "return redis.call('GET', 'open') or redis.error_reply('CROSSSLOT a script cannot use it')";
    let id = outbox.insert(&format!(r#"[["EVAL", "{script}", 0]]"#));
    let _relay = outbox.relay("");
    outbox.must_drain();
    assert!(outbox.error_of(&id).starts_with("skipped: command 1: CROSSSLOT"), "{}", outbox.error_of(&id));
    server.client().must_ok("SET open yes");
    outbox.must_run(&format!("retry {id}"));
    outbox.must_drain();
    assert_eq!(outbox.error_of(&id), "null");
}

#[test]
fn a_row_may_select_databases_and_the_next_begins_in_that_of_the_url() {
    let (_shards, weft, mut outbox, lists) = usual();
    let server = Server::start(Flavor::main(), &[]);
    let [a, b] = &lists.0;
    for (redis, mut client) in [(weft.address(), weft.client()), (server.address(), server.client())] {
        outbox.redis = format!("redis://{redis}/2");
        outbox.sql.run(START_ANEW);
        outbox.insert(&format!(r#"[["RPUSH", "{a}", 1], ["RPUSH", "{b}", 1], ["SELECT", 0], ["RPUSH", "{a}", 7], ["RPUSH", "{b}", 7]]"#));
        outbox.insert(&format!(r#"[["SELECT", 99], ["RPUSH", "{a}", 0]]"#));
        lists.insert(&outbox.sql, 2..=2);
        outbox.insert(&format!(r#"[["select", "0"], ["RPUSH", "{a}", 8], ["RPUSH", "{b}", 8]]"#));
        let _relay = outbox.relay("");
        outbox.must_drain();
        lists.must_hold(&mut client, 7..=8);
        client.must_ok("SELECT 2");
        lists.must_hold(&mut client, 1..=2);
        client.must_int(&["EXISTS", &outbox.cursor_key()], 1);
    }
}
