//! Clients that get their reply before their transaction is done on all shards. Every later reader sees what the reply said, and no other
//! client can undo it.

use weft::txn::Script;

use super::wire::{Wire, call_of};
use super::*;
use crate::support::{Fault, Way};

/// What weft sends to commit on a participant, with a script and without.
fn commits() -> [String; 2] {
    [call_of(Script::Commit), "$3\r\nDEL\r\n$".into()]
}

/// Holds the next commit at the second shard.
fn hold(wire: &Wire) {
    wire.proxy.set_any(Way::Requests, &commits().each_ref().map(String::as_str), Fault::Hold);
}

/// SETs both keys to 1. The client has its reply, and the commit at the second shard is still held.
fn told_before_it_is_done(wire: &Wire) -> Client {
    let mut client = wire.weft.client();
    hold(wire);
    send_transaction(&mut client, wire.keys.iter().map(|key| format!("SET {key} 1")));
    assert_eq!(client.receive(), Reply::Array(vec![Reply::ok(); 2]));
    wire.proxy.must_spring();
    assert_eq!(wire.on_shards()[1], Reply::Nil);
    client
}

#[test]
fn who_only_sets_is_told_as_soon_as_all_are_prepared() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = told_before_it_is_done(&wire);
        let [first, second] = &wire.keys[..] else { panic!("two keys") };
        // The same keys in one command, which waits for the first transaction.
        client.send(&format!("MSET {first} 2 {second} 2"));
        // Another proxy finishes the transaction when its lease is over, and replies only then.
        setup(&wire.shards).start().client().must_bulk(&format!("GET {second}"), "1");
        wire.proxy.release();
        assert_eq!(client.receive(), Reply::ok());
        client.must_bulk(&format!("GET {second}"), "2");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn an_mset_is_told_as_soon_as_all_are_prepared() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        hold(&wire);
        let [first, second] = &wire.keys[..] else { panic!("two keys") };
        client.must_ok(&format!("MSET {first} 1 {second} 1"));
        wire.proxy.must_spring();
        assert_eq!(wire.on_shards()[1], Reply::Nil);
        wire.proxy.release();
        client.must_bulk(&format!("GET {second}"), "1");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn whoever_asks_next_waits_for_what_was_told() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        // Starting a weft may take longer than the lease.
        let other = setup(&wire.shards).start();
        let client = told_before_it_is_done(&wire);
        let second = &wire.keys[1];
        let mut asking = vec![
            (client, format!("GET {second}"), Reply::from("1")),
            (wire.weft.client(), format!("GET {second}"), "1".into()),
            (wire.weft.client(), format!("MGET {} {second}", wire.keys[0]), Reply::Array(vec!["1".into(), "1".into()])),
            (wire.weft.client(), "DBSIZE".into(), Reply::Integer(2)),
            (other.client(), format!("GET {second}"), "1".into()),
        ];
        asking.iter_mut().for_each(|(client, question, _)| client.send(question.as_str()));
        for (client, ..) in &mut asking {
            client.must_stay_silent(LEASE / 10);
        }
        wire.proxy.release();
        for (client, question, answer) in &mut asking {
            assert_eq!(client.receive(), *answer, "{mode:?} {question}");
        }
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn what_one_proxy_has_told_is_counted_and_listed_by_another() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let _client = told_before_it_is_done(&wire);
        let other = setup(&wire.shards).start();
        let mut asking = [
            (other.client(), "DBSIZE", Reply::Integer(2)),
            (other.client(), "KEYS *", Reply::Integer(2)),
            (other.client(), "INFO keyspace", "# Keyspace\r\ndb0:keys=2,expires=0,avg_ttl=0\r\n".into()),
        ];
        asking.iter_mut().for_each(|(client, question, _)| client.send(*question));
        for (client, ..) in &mut asking {
            client.must_stay_silent(LEASE / 20);
        }
        wire.proxy.release();
        for (client, question, answer) in &mut asking {
            let reply = client.receive();
            let reply = reply.items().map_or(reply.clone(), |names| Reply::Integer(names.len() as i64));
            assert_eq!(reply, *answer, "{mode:?} {question}");
        }
    }
}

#[test]
fn a_scan_and_a_flush_begin_behind_what_was_told() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        // Its start must not use up the lease. It would resolve the transaction then, and the flush would keep the records.
        let other = setup(&wire.shards).start();
        let (mut scanning, mut flushing) = (other.client(), other.client());
        let _client = told_before_it_is_done(&wire);
        scanning.send("SCAN 0 COUNT 100");
        scanning.must_stay_silent(LEASE / 10);
        flushing.send("FLUSHDB");
        flushing.must_stay_silent(LEASE / 10);
        wire.proxy.release();
        assert!(matches!(scanning.receive(), Reply::Array(_)));
        assert_eq!(flushing.receive(), Reply::ok());
        assert_eq!(wire.on_shards(), [Reply::Nil, Reply::Nil]);
        assert!(wire.shards.internal_keys().is_empty());
    }
}

#[test]
fn a_transaction_that_also_counts_keys_counts_those_that_it_sets() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    hold(&wire);
    send_transaction(&mut client, wire.keys.iter().map(|key| format!("SET {key} 1")).chain(["DBSIZE".to_owned()]));
    wire.proxy.must_spring();
    client.must_stay_silent(LEASE / 10);
    wire.proxy.release();
    assert_eq!(client.receive(), Reply::Array(vec![Reply::ok(), Reply::ok(), Reply::Integer(2)]));
}

#[test]
fn what_was_told_happens_though_the_proxy_dies() {
    for mode in Mode::ALL {
        let mut wire = Wire::start(mode);
        told_before_it_is_done(&wire);
        wire.weft.process().kill();
        let other = setup(&wire.shards).start();
        let mut client = other.client();
        wire.keys.iter().for_each(|key| client.must_bulk(&format!("GET {key}"), "1"));
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_client_is_told_when_all_is_done_if_it_asked_for_more_or_nobody_looks_at_locks() {
    for (isolation, tracking, command) in [("strict", false, "INCR"), ("strict", true, "SET"), ("relaxed", false, "SET")] {
        let wire = Wire::with(Mode::Static, |setup| setup.set("isolation", isolation));
        let mut client = wire.weft.client_resp3();
        if tracking {
            client.must_ok("CLIENT TRACKING ON NOLOOP");
        }
        hold(&wire);
        let (value, reply) = if command == "INCR" { ("", Reply::Integer(1)) } else { (" 1", Reply::ok()) };
        send_transaction(&mut client, wire.keys.iter().map(|key| format!("{command} {key}{value}")));
        wire.proxy.must_spring();
        client.must_stay_silent(LEASE / 10);
        wire.proxy.release();
        assert_eq!(client.receive(), Reply::Array(vec![reply; 2]), "{isolation} {command}");
    }
}
