//! Steps without scripts, which weft uses once their connection is ready. They check the locks before they write, as the scripts do.

use super::wire::Wire;
use super::*;
use crate::support::{Fault, PATIENCE, Way, eventually};

/// SETs of both keys to `value`.
fn sets<'a>(keys: &'a [String], value: &'a str) -> impl Iterator<Item = String> + 'a {
    keys.iter().map(move |key| format!("SET {key} {value}"))
}

fn oks() -> Reply {
    Reply::Array(vec![Reply::ok(); 2])
}

/// The values of the keys on the shards, once all commits have arrived there.
fn settled(wire: &Wire) -> Vec<Reply> {
    eventually(PATIENCE, "nothing is locked", || wire.shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
    wire.on_shards()
}

/// How often the shard behind the fault proxy has run `command`.
fn calls(wire: &Wire, command: &str) -> usize {
    wire.shards.servers()[1].calls(command)
}

/// Two static shards, and a client whose transactions no longer need scripts.
fn wire() -> (Wire, Client) {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    eventually(PATIENCE, "the connection stands", || {
        send_transaction(&mut client, sets(&wire.keys, "0"));
        assert_eq!(client.receive(), oks());
        calls(&wire, "msetnx") > 0
    });
    // The last transaction is complete, so a fault hits the next one.
    client.must_int("DBSIZE", 2);
    (wire, client)
}

#[test]
fn a_transaction_of_sets_needs_no_script() {
    let (wire, mut client) = wire();
    let before = calls(&wire, "evalsha");
    for value in ["1", "2", "3"] {
        send_transaction(&mut client, sets(&wire.keys, value));
        assert_eq!(client.receive(), oks());
        assert_eq!(settled(&wire), [value, value].map(Reply::from));
    }
    assert_eq!(calls(&wire, "evalsha"), before);
    must_have_no_locks(&wire.shards);
}

#[test]
fn an_mset_is_a_transaction_of_sets() {
    let (wire, mut client) = wire();
    let before = calls(&wire, "evalsha");
    let [first, second] = &wire.keys[..] else { panic!("two keys") };
    client.must_ok(&format!("MSET {first} 0 {second} 1 {first} 1"));
    assert_eq!(settled(&wire), ["1", "1"].map(Reply::from));
    let commands = [format!("SET {second} 2"), format!("MSET {second} 3 {first} 2"), format!("SET {first} 3")];
    send_transaction(&mut client, commands);
    assert_eq!(client.receive(), Reply::Array(vec![Reply::ok(); 3]));
    assert_eq!(settled(&wire), ["3", "3"].map(Reply::from));
    assert_eq!(calls(&wire, "evalsha"), before);
    must_have_no_locks(&wire.shards);
}

#[test]
fn a_prepare_without_a_script_that_arrives_late_meets_the_fence() {
    let (wire, mut client) = wire();
    wire.proxy.set(Way::Requests, "MSETNX", Fault::Hold);
    send_transaction(&mut client, sets(&wire.keys, "1"));
    wire.proxy.must_spring();
    // Another proxy finds the first part abandoned, and fences the second.
    let other = setup(&wire.shards).start();
    other.client().must_bulk(&format!("GET {}", wire.keys[0]), "0");
    wire.proxy.release();
    // The first attempt was aborted. weft has retried it with a new id.
    assert_eq!(client.receive(), oks());
    assert_eq!(settled(&wire), ["1", "1"].map(Reply::from));
    must_have_no_locks(&wire.shards);
}

#[test]
fn a_commit_without_a_script_does_not_run_what_a_resolver_has_run() {
    let (wire, mut client) = wire();
    wire.proxy.set(Way::Requests, "$3\r\nDEL\r\n$", Fault::Hold);
    send_transaction(&mut client, sets(&wire.keys, "1"));
    wire.proxy.must_spring();
    // Another proxy commits the transaction, and its client overwrites the key.
    let other = setup(&wire.shards).start();
    other.client().must_ok(&format!("SET {} later", wire.keys[1]));
    wire.proxy.release();
    assert_eq!(client.receive(), oks());
    assert_eq!(settled(&wire), ["1", "later"].map(Reply::from));
    must_have_no_locks(&wire.shards);
}

#[test]
fn a_commit_without_a_script_whose_reply_is_lost_is_not_run_again() {
    for (way, pattern) in [(Way::Requests, "$3\r\nDEL\r\n$"), (Way::Replies, "+OK\r\n:1\r\n:1\r\n")] {
        let (wire, mut client) = wire();
        wire.proxy.set(way, pattern, Fault::Cut);
        send_transaction(&mut client, sets(&wire.keys, "1"));
        assert_eq!(client.receive(), oks(), "{way:?}");
        wire.proxy.must_spring();
        assert_eq!(settled(&wire), ["1", "1"].map(Reply::from));
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_prepare_without_a_script_takes_no_key_that_others_hold() {
    let (wire, mut client) = wire();
    let mut shard = wire.shards.servers()[1].client();
    let shared = format!("__weft:s:{}", wire.keys[1]);
    for exclusive in [true, false] {
        match exclusive {
            true => wire.shards.lock(&wire.keys[1], "1-1-1-1", 9_999_999_999_999),
            false => {
                shard.must_int(&format!("HSET {shared} 1-1-1-1 9999999999999"), 1);
                shard.must_int("SADD __weft:g 1-1-1-1", 1);
            }
        }
        let before = calls(&wire, "msetnx");
        send_transaction(&mut client, sets(&wire.keys, "1"));
        eventually(PATIENCE, "it was refused", || calls(&wire, "evalsha") > 0 && calls(&wire, "msetnx") > before);
        client.must_stay_silent(LEASE / 2);
        match exclusive {
            true => wire.shards.unlock(&wire.keys[1], "1-1-1-1"),
            false => {
                shard.must_int(&format!("HDEL {shared} 1-1-1-1"), 1);
                shard.must_int("SREM __weft:g 1-1-1-1", 1);
            }
        }
        assert_eq!(client.receive(), oks());
        must_have_no_locks(&wire.shards);
        // weft uses the connection again after a while.
        eventually(PATIENCE, "the connection stands", || {
            let before = calls(&wire, "msetnx");
            send_transaction(&mut client, sets(&wire.keys, "0"));
            assert_eq!(client.receive(), oks());
            calls(&wire, "msetnx") > before
        });
    }
}

#[test]
fn who_was_left_in_the_gate_is_swept() {
    let shards = static_shards(2);
    let mut shard = shards.servers()[0].client();
    shard.must_int("SADD __weft:g 1-1-1-1", 1);
    let _sweeper = setup(&shards).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
    eventually(PATIENCE, "the gate is open", || shards.internal_keys().is_empty());
}
