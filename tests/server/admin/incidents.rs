//! From a request that waits to its cause: the owner of a lock, a stalled shard, and a script that keeps one busy.

use serde_json::Value;

use super::Administered;
use super::console::words;
use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Weft, eventually, eventually_some};
use crate::txn::operators::field;

const SCRIPT: &str = "-- nightly totals\nreturn redis.call('MSET', KEYS[1], ARGV[1], KEYS[2], ARGV[1])";

const NO_OWNER: &str = "and the other shards know of no transaction with this key";

/// Two keys, of which only the first can be locked: the shard of the second has suspended writes.
fn stall_second(shards: &Shards) -> [String; 2] {
    shards.servers()[1].client().must_ok("CLIENT PAUSE 120000 WRITE");
    [shards.key_on(0, "cart:"), shards.key_on(1, "wage:")]
}

/// A weft that keeps its locks while it waits for that shard.
fn patient(shards: &Shards) -> Setup {
    let times = ["transactions.lease_ms", "transactions.lock_wait_timeout_ms", "transactions.patience_ms", "upstream.reply_timeout_ms"];
    times.into_iter().fold(Weft::setup(shards), |setup, key| setup.set(key, 60_000))
}

fn named(weft: &Weft, name: &str) -> Client {
    let mut client = weft.client();
    client.must_ok(&["CLIENT", "SETNAME", name]);
    client
}

/// The first lock on `key`, as soon as it has a client.
fn lock_with_client(operator: &mut Client, key: &str) -> Reply {
    eventually_some(PATIENCE, "the owner is named", || {
        let lock = operator.call(&["WEFT", "TXN", "LOCKS", key]).items()?.first()?.clone();
        let has_client = !field(&lock, "clients").items()?.is_empty();
        has_client.then_some(lock)
    })
}

fn first(reply: &Reply, name: &str) -> Reply {
    field(reply, name).items().unwrap()[0].clone()
}

#[test]
fn any_weft_names_the_client_and_the_script_that_hold_a_key() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let owner = patient(&shards).set("workers", 2).start();
    let other = Administered::with(Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 300));
    let mut report = named(&owner, "nightly-report");
    let digest = report.call(&["SCRIPT", "LOAD", SCRIPT]).text().unwrap();
    let [near, far] = stall_second(&shards);
    report.send(&["EVAL", SCRIPT, "2", &near, &far, "secret"]);

    let mut operator = other.weft.client();
    let lock = lock_with_client(&mut operator, &near);
    let tid = field(&lock, "tid").text().unwrap();
    let shown = operator.call(&["WEFT", "TXN", "SHOW", &tid]);
    for reply in [&lock, &shown, &lock_with_client(&mut owner.client(), &near)] {
        let client = first(reply, "clients");
        let command = first(&client, "commands");
        assert_eq!(field(&client, "name"), "nightly-report".into());
        assert_eq!([field(&command, "script"), field(&command, "first-line")], [digest.as_str().into(), "-- nightly totals".into()]);
        assert!(!words(reply).contains("secret"));
    }
    let list = owner.client().call("CLIENT LIST").text().unwrap();
    assert!(list.lines().any(|line| line.contains(" name=nightly-report ") && line.contains(" cmd=eval ")), "{list}");

    // The second SET may wait at a latch all the time, and meet no lock.
    let mut writers = [(); 2].map(|()| other.weft.client());
    for writer in &mut writers {
        writer.send(&["SET", &near, "1"]);
    }
    for writer in &mut writers {
        let reply = writer.receive();
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("LOCKWAIT") && text.contains(&tid)), "{reply:?}");
    }
    // An entry names only its longest wait, which on a busy machine may be that for the shard.
    eventually(PATIENCE, "the slow log names it", || {
        operator.must_err(&["GET", &near], "LOCKWAIT");
        words(&operator.call("SLOWLOG GET 1")).contains(&format!("(owner {tid})"))
    });
    eventually(PATIENCE, "the console names it", || {
        other.overview("")["locks"]["keys"][0]["owners"][0]["clients"][0]["name"] == "nightly-report"
    });

    let mut visible = |user: &str, rules: &str| {
        operator.must_ok(&format!("ACL SETUSER {user} on >p +weft|txn ~cart:* {rules}"));
        let mut viewer = other.weft.client();
        viewer.must_ok(&["AUTH", user, "p"]);
        let text = words(&viewer.call(&["WEFT", "TXN", "LOCKS", &near]));
        [&tid, "nightly-report", "wage:", "nightly totals"].map(|word| text.contains(word))
    };
    assert_eq!(visible("ada", "+slowlog ~*"), [true, false, false, false]);
    assert_eq!(visible("bob", "+client|list"), [true, true, false, false]);
    assert_eq!(visible("eve", "+client|list +slowlog ~wage:*"), [true; 4]);
}

/// Checks that LOCKS of the key `missing` names the client `billing`, its lock on `locked`, and the missing shard. Returns that shard.
#[track_caller]
fn must_name_likely_owner(operator: &mut Client, missing: &str, locked: &str) -> String {
    let lock = lock_with_client(operator, missing);
    assert_eq!(field(&first(&lock, "clients"), "name"), "billing".into());
    assert_eq!([field(&lock, "on"), field(&lock, "tid")], [locked.into(), field(&lock_with_client(operator, locked), "tid")]);
    let shard = field(&lock, "missing-shard").text().unwrap();
    let explained = operator.call(&["WEFT", "EXPLAIN", "GET", missing]);
    assert_eq!(field(&first(&explained, "keys"), "shard"), shard.as_str().into());
    shard
}

#[test]
fn the_other_shards_name_the_likely_owner_of_a_key_at_a_stalled_shard() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let owner = patient(&shards).start();
    // The client gives up before this time-out, so LOCKS answers only if it does not wait for the shard.
    let other = Weft::setup(&shards).set("upstream.reply_timeout_ms", 60_000).start();
    let mut billing = named(&owner, "billing");
    let mut operator = other.client();
    let [near, far] = stall_second(&shards);
    billing.send(&["MSET", &near, "1", &far, "1"]);
    lock_with_client(&mut operator, &near);
    shards.server(1).process().pause();

    let shard = must_name_likely_owner(&mut operator, &far, &near);
    let unused = shards.key_on(1, "unused:");
    let refusal = operator.call(&["WEFT", "TXN", "LOCKS", &unused]);
    assert_eq!(refusal, Reply::Error(format!("UNAVAILABLE the key's shard does not answer, {NO_OWNER} (failing: {shard})")));

    operator.must_ok("ACL SETUSER ada on >p +weft|txn +client|list ~wage:*");
    operator.must_ok("AUTH ada p");
    let lock = lock_with_client(&mut operator, &far);
    assert!(field(&lock, "on") == Reply::Nil && !words(&lock).contains(&near), "{lock:?}");
}

#[test]
fn the_other_shards_name_the_script_that_blocks_the_shard_of_a_key() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--busy-reply-threshold", "50"]);
        let owner = patient(&shards).start();
        let other = Administered::start(&shards);
        let mut billing = named(&owner, "billing");
        let mut operator = other.weft.client();
        let mut probes = [0, 1].map(|shard| shards.servers()[shard].client());
        let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
        billing.send(&["EVAL", "while true do end return redis.call('DEL', KEYS[1], KEYS[2])", "2", &keys[0], &keys[1]]);
        let is_busy = |probe: &mut Client| matches!(probe.call("PING"), Reply::Error(text) if text.starts_with("BUSY"));
        let busy = eventually_some(PATIENCE, "the script blocks a shard", || probes.iter_mut().position(is_busy));

        let shard = must_name_likely_owner(&mut operator, &keys[busy], &keys[1 - busy]);
        let unused = shards.key_on(busy, "unused:");
        let refusal = Reply::Error(format!("UNAVAILABLE the key's shard is busy with a script, {NO_OWNER} (failing: {shard})"));
        eventually(PATIENCE, "the shard is called busy", || operator.call(&["WEFT", "TXN", "LOCKS", &unused]) == refusal);
        eventually(2 * PATIENCE, "the console names it, although no client waits for its keys", || {
            other.overview("")["locks"]["keys"][0]["owners"][0]["clients"][0]["name"] == "billing"
        });
    }
}

#[test]
fn a_transaction_and_a_pipeline_are_named_with_their_commands() {
    for (sent, expected) in [("MULTI;INCR A;DECR B;EXEC", ["incr", "decr"]), ("MSET A 1 B 1;DEL A B", ["mset", "del"])] {
        let shards = Shards::start(Mode::Static, Flavor::main(), 2);
        let weft = patient(&shards).start();
        let mut client = named(&weft, "checkout");
        let [near, far] = [shards.key_on(0, "cart:"), shards.key_on(1, "wage:")];
        client.must_ok(&["MSET", &near, "0", &far, "0"]);
        stall_second(&shards);
        client.send_raw(
            format!("{}\r\n", sent.replace(';', "\r\n").replace(" A", &format!(" {near}")).replace(" B", &format!(" {far}"))).as_bytes(),
        );
        let owner = first(&lock_with_client(&mut weft.client(), &near), "clients");
        let commands = Vec::from_iter(field(&owner, "commands").items().unwrap().iter().map(|command| field(command, "command")));
        assert_eq!((field(&owner, "name"), commands), ("checkout".into(), expected.map(Reply::from).to_vec()));
    }
}

#[test]
fn every_request_that_a_shard_has_stalled_is_shown_and_logged() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let administered = Administered::start(&shards);
    let mut clients = [(); 12].map(|()| administered.weft.client());
    for client in &mut clients {
        client.must_nil("GET k");
    }
    let mut operator = administered.weft.client();
    operator.must_ok("SLOWLOG RESET");
    shards.server(0).process().pause();
    for client in &mut clients {
        client.send("GET k");
    }
    eventually(PATIENCE, "all have waited for long", || {
        let waiting = administered.overview("")["waiting"].clone();
        waiting.as_array().unwrap().iter().filter(|request| request["time-ms"].as_u64() > Some(100)).count() == clients.len()
    });
    shards.server(0).process().resume();
    for client in &mut clients {
        assert_eq!(client.receive(), Reply::Nil);
    }
    operator.must_int("SLOWLOG LEN", 12);
}

#[test]
fn a_shard_that_runs_a_long_script_is_called_busy() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--busy-reply-threshold", "50"]);
        let administered = Administered::start(&shards);
        let mut client = administered.weft.client();
        let digest = client.call(&["SCRIPT", "LOAD", "while true do end"]).text().unwrap();
        client.send(&["EVALSHA", &digest, "1", &shards.key_on(1, "k")]);
        let mut bystander = administered.weft.client();
        let names_script = |problem: &Value| problem["name"] == "busy_script" && problem["problem"].as_str().unwrap().contains(&digest);
        let data = eventually_some(2 * PATIENCE, "the script is named", || {
            Some(administered.overview("")).filter(|data| data["problems"].as_array().unwrap().iter().any(names_script))
        });
        let problem = &data["problems"][0];
        assert!(problem["remedy"].as_str().unwrap().contains("SCRIPT KILL"), "{problem}");
        assert!(!data["problems"].to_string().contains("unreachable"), "{}", data["problems"]);
        assert!(administered.answer("GET /readyz").1.contains("is busy with a script"));
        administered.must_report(&["busy_script"]);
        bystander.must_ok("SCRIPT KILL");
    }
}

#[test]
fn a_frozen_shard_is_not_blamed_on_the_script_that_waits_for_it() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let administered = Administered::with(Weft::setup(&shards).set("upstream.reply_timeout_ms", 600_000));
    let mut client = administered.weft.client();
    let call = format!("EVAL return(redis.call('INCR',KEYS[1])) 1 {}", shards.key_on(1, "k"));
    client.must_int(&call, 1);
    shards.server(1).process().pause();
    client.send(&call);
    eventually(2 * PATIENCE, "the shard alone is blamed", || {
        let data = administered.overview("");
        let has_waited = data["waiting"].as_array().unwrap().iter().any(|request| request["time-ms"].as_u64() > Some(7000));
        let problems = data["problems"].to_string();
        has_waited && problems.contains("does not answer") && !problems.contains("may be busy with the script")
    });
    shards.server(1).process().resume();
}
