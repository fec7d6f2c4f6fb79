//! A weft that starts with the old file while a side of the migration is coming back.

use super::*;
use crate::support::{Client, Server};

/// Loading the keys takes minutes with these, until [`finish_loading`].
const SLOW: [&str; 4] = ["--key-load-delay", "20000", "--loading-process-events-interval-bytes", "1024"];

/// A server with these writes the snapshots that a migration asks for.
const SAVING: [&str; 2] = ["--save", "3600 1000000"];

fn filled() -> Shards {
    let shards = Shards::fixed_with(Flavor::main(), 1, &SAVING);
    let filler = "for i = 1, 5000 do redis.call('SET', 'filler:' .. i, string.rep(i, 4)) end return 1";
    shards.servers()[0].client().must_int(&["EVAL", filler, "0"], 1);
    shards
}

/// One server whose keys have gone to another one. The source's snapshot is from before the switch.
fn switched() -> (Shards, Shards, Operator) {
    let (source, target) = (filled(), Shards::fixed_with(Flavor::main(), 1, &SAVING));
    let operator = Operator::of(&source);
    operator.must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
    (source, target, operator)
}

/// Restarts `server` from a new snapshot.
fn begin_loading(server: &mut Server) {
    server.save();
    server.restart_loading(&SLOW);
}

fn finish_loading(server: &Server) {
    let mut client = server.client();
    client.must_ok("CONFIG SET key-load-delay 0");
    eventually(PATIENCE, "it has loaded", || client.answers());
}

/// Sends `INCR n` until it succeeds, and checks that none of the refused ones was applied.
fn count_once(client: &mut Client) {
    eventually(PATIENCE, "the weft serves", || match client.call("INCR n") {
        Reply::Error(text) if text.starts_with("LOADING") || text.starts_with("UNAVAILABLE") => false,
        reply => {
            assert_eq!(reply, 1.into());
            true
        }
    });
}

#[test]
fn connections_that_were_made_while_the_source_loaded_write_nothing_there() {
    let (mut source, target, _operator) = switched();
    begin_loading(source.server(0));
    let administered = Administered::with(Weft::setup(&source).set("workers", 1));
    let [mut plain, mut other_db, mut queuing] = std::array::from_fn(|_| administered.weft.client());
    other_db.must_ok("SELECT 1");
    plain.must_err("INCR n", "LOADING");
    other_db.must_err("INCR n", "LOADING");
    queuing.must_err(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"], "LOADING");
    queuing.must_ok("MULTI");
    queuing.must_queue("INCR n");
    assert!(matches!(queuing.call("EXEC"), Reply::Error(text) if text.contains("LOADING") || text.starts_with("EXECABORT")));
    plain.must_int(&["PUBLISH", "news", "two\r\nlines"], 0);
    // The weft's next look at the layout comes only after its clients' requests.
    let mut weft = administered.weft;
    weft.process().pause();
    finish_loading(&source.servers()[0]);
    [&mut plain, &mut other_db].into_iter().for_each(|client| client.send("INCR early"));
    weft.process().resume();
    for (mut client, db) in [(plain, 0), (other_db, 1)] {
        let early = if client.receive() == 1.into() { "1".into() } else { Reply::Nil };
        count_once(&mut client);
        for (side, values) in [(&source, [Reply::Nil, Reply::Nil]), (&target, [early, "1".into()])] {
            let mut server = side.servers()[0].client();
            server.must_ok(&format!("SELECT {db}"));
            server.must_reply("MGET early n", Reply::array(values));
        }
    }
}

#[test]
fn a_loading_guard_is_counted_and_is_gone_when_the_server_has_loaded() {
    let mut source = filled();
    begin_loading(source.server(0));
    let administered = Administered::with(Weft::setup(&source).set("workers", 1));
    let (mut client, server) = (administered.weft.client(), &source.servers()[0]);
    let large = "x".repeat(300_000);
    client.must_err(&["SET", "large", &large], "LOADING");
    client.must_err("GET filler:7", "LOADING");
    assert!(administered.metric("weft_upstream_connections_total{event=\"screened\"}") > 0.0);
    finish_loading(server);
    client.must_bulk("GET filler:7", "7777");
    client.must_nil("GET large");
    let looks = server.calls("client|setname");
    (0..200).for_each(|_| client.must_bulk("GET filler:7", "7777"));
    assert!(server.calls("client|setname") < looks + 20);
    assert_eq!(administered.metric("weft_upstream_connections_total{event=\"lost\"}"), 0.0);
}

#[test]
fn a_source_that_has_forgotten_the_switch_is_not_served_before_the_target_tells() {
    let (mut source, mut target, operator) = switched();
    begin_loading(target.server(0));
    source.server(0).restart();
    let weft = Weft::start(&source);
    let mut client = weft.client();
    client.must_err("INCR n", "UNAVAILABLE");
    for order in ["--status", "--resume", "--cancel", "--resume --accept deletions"] {
        operator.must_fail(&format!("migrate {order}"), "may have forgotten a switch");
    }
    let folder = tempfile::tempdir().unwrap();
    operator.must_fail(&format!("backup --to {}", folder.path().display()), "may have forgotten a switch");
    finish_loading(&target.servers()[0]);
    count_once(&mut client);
    assert_eq!([&source, &target].map(|side| directly(side, "GET n")), [Reply::Nil, "1".into()]);
}

#[test]
fn a_server_of_the_target_that_has_forgotten_the_switch_too_does_not_tell_for_the_others() {
    let (mut source, mut target) = (filled(), Shards::fixed_with(Flavor::main(), 2, &SAVING));
    Operator::of(&source).must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
    begin_loading(target.server(1));
    target.servers()[0].client().must_ok("FLUSHALL");
    source.server(0).restart();
    let mut weft = Weft::start(&source);
    let (mut client, emptied) = (weft.client(), &target.servers()[0]);
    client.must_err("INCR n", "UNAVAILABLE");
    let looks = emptied.calls("getrange");
    eventually(PATIENCE, "weft has looked at the empty server", || emptied.calls("getrange") >= looks + 2);
    // The layout of before the switch would hide that this server has lost its keys.
    emptied.client().must_nil("GET __weft:m");
    finish_loading(&target.servers()[1]);
    let declare = format!("declare-lost {} --apply", emptied.address().to_string().replace(':', "-"));
    eventually(PATIENCE, "weft names the command", || weft.process().log().contains(&declare));
    Operator::of(&source).must_run(&declare);
    count_once(&mut client);
    assert_eq!([&source, &target].map(|side| directly(side, "GET n")), [Reply::Nil, "1".into()]);
}

#[test]
fn no_shard_of_the_source_serves_while_one_that_may_know_of_the_switch_is_loading() {
    // First only the target knows of the switch, and one shard has the layout of before the migration.
    // Then only the other shard of the source knows.
    for source_knows in [false, true] {
        let [mut source, mut target] = [2, 1].map(|count| Shards::fixed_with(Flavor::main(), count, &SAVING));
        let (operator, key) = (Operator::of(&source), source.key_on(0, "n"));
        let filler = (0..5000).fold("MSET".to_owned(), |words, number| format!("{words} {{{}}}{number} v", source.key_on(1, "k")));
        Weft::start(&source).client().must_ok(&filler);
        let before = source.servers()[0].client().call("GET __weft:m").text().unwrap();
        operator.must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
        begin_loading(if source_knows { source.server(1) } else { target.server(0) });
        if source_knows { target.server(0) } else { source.server(1) }.restart();
        source.server(0).restart();
        if !source_knows {
            source.servers()[0].client().must_ok(&["SET", "__weft:m", &before]);
        }
        // The shards answer them in either order. A weft begins to serve when its wait for the loading one has timed out.
        let wefts = [(); 6].map(|()| Weft::setup(&source).set("upstream.connect_timeout_ms", 1000).start());
        wefts.iter().for_each(|weft| _ = weft.client().must_err(&format!("INCR {key}"), "UNAVAILABLE"));
        let mut client = wefts[0].client();
        finish_loading(if source_knows { &source.servers()[1] } else { &target.servers()[0] });
        eventually(PATIENCE, "the weft serves", || client.call(&format!("SET {key} 1")) == Reply::ok());
        assert_eq!([&source, &target].map(|side| directly(side, &format!("GET {key}"))), [Reply::Nil, "1".into()]);
    }
}

#[test]
fn without_the_target_a_source_serves_until_it_restarts_and_again_after_the_operator_says_so() {
    let (mut source, mut target, operator) = switched();
    operator.must_run(BACK);
    target.server(0).process().kill();
    Weft::start(&source).client().must_int("INCR before", 1);
    source.servers()[0].save();
    source.server(0).restart();
    let weft = Weft::start(&source);
    weft.client().must_err("INCR n", "UNAVAILABLE");
    operator.must_run("migrate --cancel --accept deletions");
    count_once(&mut weft.client());
    weft.client().must_bulk("GET before", "1");
}

#[test]
fn without_the_source_a_target_that_has_restarted_serves_after_the_operator_says_so() {
    let (source, mut target, _) = switched();
    drop(source);
    target.servers()[0].save();
    target.server(0).restart();
    let address = target.servers()[0].address().to_string();
    let topology = format!("{{static: {{shards: [{{name: {:?}, address: {address:?}}}]}}}}", address.replace(':', "-"));
    let (weft, operator) = (Weft::setup(&target).before(&topology).start(), Operator::with(&format!("topology: {topology}")));
    weft.client().must_err("INCR n", "UNAVAILABLE");
    operator.must_fail("migrate --finish", "run `weft migrate --finish --accept deletions`");
    operator.must_run("migrate --finish --accept deletions");
    count_once(&mut weft.client());
    weft.client().must_bulk("GET filler:7", "7777");
}
