//! Transactions that are decided, and applied at only some of their shards. Every later request sees them whole, and none can undo them.

use weft_txn::Script;

use super::*;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Fault, PATIENCE, Way, eventually};

/// A weft whose leases outlast the test, so that no other weft finishes its transactions.
fn without_resolvers(mode: Mode) -> Wire {
    Wire::with(mode, |setup| setup.set("transactions.lease_ms", 60_000))
}

/// Holds the next commit at the second shard.
fn hold(wire: &Wire) {
    wire.proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
}

/// SETs both keys to 1. The first shard has applied that, and the commit at the second is held back.
fn half_applied(wire: &Wire) -> Client {
    let mut client = wire.weft.client();
    hold(wire);
    send_transaction(&mut client, wire.keys.iter().map(|key| format!("SET {key} 1")));
    wire.proxy.must_spring();
    eventually(PATIENCE, "the first shard commits", || wire.on_shards() == ["1".into(), Reply::Nil]);
    client
}

#[test]
fn its_client_and_all_readers_wait_for_the_last_commit() {
    for mode in Mode::ALL {
        let wire = without_resolvers(mode);
        let other = Weft::setup(&wire.shards).start();
        let mut writer = half_applied(&wire);
        let second = &wire.keys[1];
        let mut asking = vec![
            (wire.weft.client(), format!("GET {second}"), "1".into()),
            (wire.weft.client(), format!("MGET {} {second}", wire.keys[0]), Reply::Array(vec!["1".into(), "1".into()])),
            (wire.weft.client(), "DBSIZE".into(), Reply::Integer(2)),
            (other.client(), format!("GET {second}"), "1".into()),
        ];
        asking.iter_mut().for_each(|(client, question, _)| client.send(question.as_str()));
        for (client, ..) in &mut asking {
            client.must_stay_silent(LEASE / 10);
        }
        writer.must_stay_silent(LEASE / 10);
        wire.proxy.release();
        assert_eq!(writer.receive(), Reply::Array(vec![Reply::ok(); 2]));
        for (client, question, answer) in &mut asking {
            assert_eq!(client.receive(), *answer, "{mode:?} {question}");
        }
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn what_one_proxy_has_decided_is_counted_and_listed_by_another() {
    let plain = crate::support::Server::start(Flavor::main(), &[]);
    plain.client().must_ok("MSET a 1 b 1");
    for mode in Mode::ALL {
        let wire = without_resolvers(mode);
        let _client = half_applied(&wire);
        let other = Weft::setup(&wire.shards).start();
        let mut asking = [
            (other.client(), "DBSIZE", Reply::Integer(2)),
            (other.client(), "KEYS *", Reply::Integer(2)),
            (other.client(), "INFO keyspace", plain.client().call("INFO keyspace")),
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
fn a_scan_and_a_flush_begin_behind_what_was_decided() {
    for mode in Mode::ALL {
        let wire = without_resolvers(mode);
        let other = Weft::setup(&wire.shards).start();
        let (mut scanning, mut flushing) = (other.client(), other.client());
        let _client = half_applied(&wire);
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
    let wire = without_resolvers(Mode::Static);
    let mut client = wire.weft.client();
    hold(&wire);
    send_transaction(&mut client, wire.keys.iter().map(|key| format!("SET {key} 1")).chain(["DBSIZE".to_owned()]));
    wire.proxy.must_spring();
    client.must_stay_silent(LEASE / 10);
    wire.proxy.release();
    assert_eq!(client.receive(), Reply::Array(vec![Reply::ok(), Reply::ok(), Reply::Integer(2)]));
}

#[test]
fn what_was_decided_happens_though_the_proxy_dies() {
    for mode in Mode::ALL {
        let mut wire = Wire::start(mode);
        half_applied(&wire);
        wire.weft.process().kill();
        let other = short_lease(&wire.shards).start();
        let mut client = other.client();
        wire.keys.iter().for_each(|key| client.must_bulk(&format!("GET {key}"), "1"));
        must_have_no_locks(&wire.shards);
    }
}
