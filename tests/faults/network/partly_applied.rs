//! Commands that are not atomic across shards. An error says that nothing was applied only if that holds on every shard.

use super::*;
use crate::faults::wire::Wire;
use crate::support::{Fault, Way, encode};

#[test]
fn a_split_write_beside_a_dead_shard_says_that_it_is_partly_applied() {
    for mode in Mode::ALL {
        let (mut shards, weft) = start_split(mode);
        shards.server(2).process().kill();
        // After this, weft has no connection left on which a write could get lost.
        weft.client().must_err(&format!("GET {}", shards.key_on(2, "k")), "UNAVAILABLE");
        must_be_partly_applied(&shards, &weft, "UNAVAILABLE");
    }
}

#[test]
fn a_split_write_beside_a_locked_key_says_that_it_is_partly_applied() {
    for mode in Mode::ALL {
        let (shards, weft) = start_split(mode);
        shards.lock(&shards.key_on(2, "k"), OWNER, FOR_EVER);
        must_be_partly_applied(&shards, &weft, "LOCKWAIT");
    }
}

#[test]
fn a_split_write_beside_a_shard_that_refuses_says_that_it_is_partly_applied() {
    for mode in Mode::ALL {
        let (shards, weft) = start_split(mode);
        shards.servers()[2].client().must_ok("CONFIG SET min-replicas-to-write 1");
        must_be_partly_applied(&shards, &weft, "NOREPLICAS");
    }
}

#[test]
fn a_split_write_that_fails_everywhere_says_that_nothing_was_applied() {
    let (shards, weft) = start_split(Mode::Static);
    let [near, far] = [0, 2].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    shards.lock(&far, OWNER, FOR_EVER);
    assert!(client.must_err(&format!("MGET {near} {far}"), "LOCKWAIT").ends_with(NOTHING));
    assert!(client.must_err(&format!("DEL {near} {far}"), "LOCKWAIT").ends_with(NOTHING));
    shards.lock(&near, OWNER, FOR_EVER);
    assert!(client.must_err(&format!("MSET {near} 1 {far} 1"), "LOCKWAIT").ends_with(NOTHING));
    assert_eq!(shards.client_keys(), []);
}

#[test]
fn split_writes_that_hold_their_keys_together_say_that_they_are_partly_applied() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::setup(&shards).set("transactions.multi_key", "split").set("pipeline_order", "all").start();
        let pairs = Vec::from_iter((0..16).map(|number| [0, 2].map(|shard| shards.key_on(shard, &format!("k{number}-")))));
        let mut client = weft.client();
        for [near, far] in &pairs {
            client.must_ok(&format!("MSET {near} 1 {far} 1"));
        }
        // The shard still grants locks, and refuses only the client's command.
        shards.servers()[2].client().must_ok("ACL SETUSER default -unlink");
        client.send_raw(Vec::from_iter(pairs.iter().flat_map(|[near, far]| encode(&format!("UNLINK {near} {far}")))));
        for [near, far] in &pairs {
            let reply = client.receive();
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with(PARTLY)), "{mode:?}: {reply:?}");
            shards.servers()[0].client().must_nil(&format!("GET {near}"));
            shards.servers()[2].client().must_bulk(&format!("GET {far}"), "1");
        }
    }
}

#[test]
fn a_split_xreadgroup_returns_the_entries_that_it_has_delivered() {
    for mode in Mode::ALL {
        let (shards, weft) = start_split(mode);
        let [near, far] = [0, 2].map(|shard| shards.key_on(shard, "k"));
        let mut client = weft.client();
        for stream in [&near, &far] {
            client.must_ok(&format!("XGROUP CREATE {stream} g 0 MKSTREAM"));
        }
        shards.lock(&far, OWNER, FOR_EVER);
        for (id, options) in [("1-0", "COUNT 1"), ("2-0", "BLOCK 0")] {
            client.must_bulk(&format!("XADD {near} {id} job 1"), id);
            let entries = client.call(&format!("XRANGE {near} {id} {id}"));
            let expected = Reply::array([Reply::Array(vec![near.as_str().into(), entries])]);
            client.must_reply(&format!("XREADGROUP GROUP g me {options} STREAMS {far} {near} > >"), expected);
        }
        // A read without entries may still have created its consumer.
        client.must_err(&format!("XREADGROUP GROUP g new STREAMS {far} {near} > >"), PARTLY);
    }
}

#[test]
fn a_redirected_message_whose_reply_is_lost_is_not_published_again() {
    let wire = Wire::with(Mode::Cluster, Setup::believing_its_map);
    let channel = wire.shards.key_on(0, "channel");
    let mut target = wire.shards.servers()[1].client();
    let id = target.call("CLUSTER MYID").text().unwrap();
    let Reply::Integer(slot) = target.call(&format!("CLUSTER KEYSLOT {channel}")) else { panic!("no slot") };
    let source = wire.shards.servers()[0].client().call("CLUSTER MYID").text().unwrap();
    target.must_ok(&format!("CLUSTER SETSLOT {slot} IMPORTING {source}"));
    for index in [1, 0, 2] {
        wire.shards.servers()[index].client().must_ok(&format!("CLUSTER SETSLOT {slot} NODE {id}"));
    }
    wire.proxy.set(Way::Requests, "the-message", Fault::CutAnswer);
    wire.weft.client().must_err(&format!("SPUBLISH {channel} the-message"), "UNKNOWN");
    assert!(wire.proxy.has_sprung());
}

fn start_split(mode: Mode) -> (Shards, Weft) {
    let shards = Shards::start_with(mode, Flavor::main(), 3, &["--cluster-require-full-coverage", "no"]);
    let setup = Weft::setup(&shards).set("workers", 1).set("transactions.multi_key", "split");
    let weft = setup.set("transactions.lock_wait_timeout_ms", 300).start();
    (shards, weft)
}

/// Checks MSET and DEL, alone and in a pipeline, while their key on the last shard fails with the error `code`.
fn must_be_partly_applied(shards: &Shards, weft: &Weft, code: &str) {
    let [near, far] = [0, 2].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_ok(&format!("SET {near} old"));
    for is_pipelined in [false, true] {
        for (write, value) in [(format!("MSET {far} new {near} new"), Reply::from("new")), (format!("DEL {near} {far}"), Reply::Nil)] {
            let read = format!("GET {near}");
            client.send_raw(if is_pipelined { [encode(&write), encode(&read)].concat() } else { encode(&write) });
            let reply = client.receive();
            let is_true = |text: &str| text.starts_with(PARTLY) && text.contains(code) && !text.contains(NOTHING);
            assert!(matches!(&reply, Reply::Error(text) if is_true(text)), "{:?}, {write}: {reply:?}", shards.mode());
            assert_eq!(if is_pipelined { client.receive() } else { client.call(&read) }, value);
        }
    }
}

const PARTLY: &str = "UNKNOWN the command may have been applied in part";
const NOTHING: &str = "nothing was applied";

const OWNER: &str = "1-1-1-1";
const FOR_EVER: u64 = 99_999_999_999_999;
