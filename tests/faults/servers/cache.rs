//! Servers with an `allkeys-*` policy, which may evict weft's records and locks.

use weft_txn::protocol::Script;

use super::{increments, keys, kind, must_have_no_locks, send_transaction, short_lease};
use crate::support::{Fault, FaultProxy, Flavor, Mode, Reply, Shards, Way, Weft};

fn caches(mode: Mode, flavor: Flavor, policy: &str) -> Shards {
    Shards::start_with(mode, flavor, 2, &["--maxmemory-policy", policy])
}

#[test]
fn only_what_depends_on_old_values_is_refused() {
    for mode in Mode::ALL {
        let shards = caches(mode, Flavor::main(), "allkeys-lru");
        let (weft, keys) = (Weft::start(&shards), keys(&shards, 2, "k"));
        let (mut client, a, b) = (weft.client(), &keys[0], &keys[1]);
        for name in ["DEL", "UNLINK"] {
            client.must_ok(&["MSET", a, "1", b, "2"]);
            client.must_int(&["EVAL", "return redis.call(ARGV[1], KEYS[1]) + redis.call(ARGV[1], KEYS[2])", "2", a, b, "GET"], 3);
            client.must_int(&[name, a, b, "absent"], 2);
        }
        send_transaction(&mut client, [format!("SET {a} 1 ex 1000"), format!("DEL {b}"), format!("SET {b} 2"), format!("EXPIRE {b} 900")]);
        assert_eq!(client.receive(), Reply::Array(vec![Reply::ok(), 0.into(), Reply::ok(), 1.into()]));
        for other in [format!("INCR {b}"), format!("SET {b} 3 EX 9 NX"), format!("SET {b} 3 GET"), format!("GET {b}")] {
            send_transaction(&mut client, [format!("DEL {a}"), other]);
            assert!(matches!(client.receive(), Reply::Error(text) if text.contains("allow_eviction") && text.contains("multi_key")));
        }
        client.must_err(&["MSETNX", a, "3", b, "3"], "TXNREFUSED");
        client.must_err(&["EVAL", "redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2])", "2", a, b], "TXNREFUSED");
        must_have_no_locks(&shards);
        // A watched key that expires soon is no reason either.
        client.must_int(&["EXPIRE", a, "12"], 1);
        client.must_ok(&["WATCH", a]);
        send_transaction(&mut client, keys.iter().map(|key| format!("GET {key}")));
        assert_eq!(client.receive(), Reply::array(["1", "2"]));
    }
}

#[test]
fn no_old_value_is_left_after_the_reply_whatever_is_evicted_before_commit() {
    let shards = caches(Mode::Static, Flavor::main(), "allkeys-lru");
    let wires = Vec::from_iter(shards.servers().iter().map(|server| FaultProxy::start(server.address())));
    let wired = shards.servers().iter().zip(&wires).fold(Weft::setup(&shards), |setup, (server, wire)| setup.through(wire, server));
    let (weft, keys) = (wired.start(), keys(&shards, 2, "k"));
    let mut client = weft.client();
    for evicted in [["", ""], ["t", ""], ["x", "g"], ["txg", ""], ["t", "x"], ["t", "t"], ["txg", "txg"]] {
        let value = evicted.join("/");
        wires.iter().for_each(|wire| wire.set(Way::Requests, Script::Commit.sha1(), Fault::Hold));
        client.send(&["MSET", &keys[0], &value, &keys[1], &value]);
        wires.iter().for_each(FaultProxy::must_spring);
        for (shard, name) in shards.internal_keys().into_iter().filter(|(shard, name)| evicted[*shard].contains(kind(name))) {
            shards.servers()[shard].client().call(&["DEL", &name]);
        }
        client.must_stay_silent(std::time::Duration::from_millis(20));
        wires.iter().for_each(FaultProxy::release);
        assert_eq!(client.receive(), Reply::ok(), "{value}");
        shards.servers().iter().zip(&keys).for_each(|(server, key)| server.client().must_bulk(&["GET", key], &value));
    }
}

#[test]
fn a_full_cache_that_evicts_at_random_has_the_new_value_or_none() {
    for mode in Mode::ALL {
        let shards = caches(mode, Flavor::main(), "allkeys-random");
        let weft = Weft::start(&shards);
        shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG SET maxmemory 6mb"));
        std::thread::scope(|scope| {
            for number in 0..4 {
                let (mut client, keys) = (weft.client(), keys(&shards, 2, &format!("c{number}:")));
                scope.spawn(move || {
                    for round in (0..200).map(|round| round.to_string()) {
                        client.must_int(&format!("SETRANGE filler:{number}:{round} 199999 x"), 200_000);
                        client.must_ok(&["MSET", &keys[0], &round, &keys[1], &round]);
                        let found = client.call(&["MGET", &keys[0], &keys[1]]);
                        let is_fresh = |value: &Reply| *value == Reply::Nil || *value == round.as_str().into();
                        assert!(found.items().is_some_and(|values| values.iter().all(is_fresh)), "{round}: {found:?}");
                    }
                });
            }
        });
        assert!(!weft.client().call("INFO stats").text().unwrap().contains("evicted_keys:0"));
    }
}

#[test]
fn locks_and_records_are_the_last_to_go_by_frequency() {
    for (mode, flavor) in [(Mode::Static, Flavor::Redis7), (Mode::Cluster, Flavor::Redis8), (Mode::Cluster, Flavor::Valkey)] {
        let shards = caches(mode, flavor, "allkeys-lfu");
        let daring = || short_lease(&shards).set("transactions.allow_eviction", true).env("WEFT_WAYS", "bundles=on");
        let must_be_frequent = |kinds: &str| {
            let found = shards.internal_keys();
            for (shard, name) in found.iter().filter(|(_, name)| kinds.contains(kind(name))) {
                let frequency = shards.servers()[*shard].client().call(&["OBJECT", "FREQ", name]);
                assert!(matches!(frequency, Reply::Integer(250..)), "{flavor:?} {name}: {frequency:?}");
            }
            assert!(kinds.chars().all(|wanted| found.iter().any(|(_, name)| kind(name) == wanted)), "{found:?}");
        };
        let (counters, pages) = (keys(&shards, 2, "counter"), keys(&shards, 2, "page"));
        for commands in [Vec::from_iter(increments(&counters)), Vec::from_iter(pages.iter().map(|page| format!("SET {page} 1")))] {
            let dying = daring().env("WEFT_FAILPOINT", "before-commit").start();
            let mut client = dying.client();
            send_transaction(&mut client, commands);
            client.must_be_closed();
        }
        must_be_frequent("txg");
        let weft = Weft::start(&shards);
        counters.iter().chain(&pages).for_each(|key| weft.client().must_bulk(&["GET", key], "1"));
        must_be_frequent("t");
    }
}

#[test]
fn msetex_fills_a_cache_without_reading_the_values_that_it_replaces() {
    for (mode, flavor) in [(Mode::Static, Flavor::Redis8), (Mode::Cluster, Flavor::Valkey)] {
        let shards = caches(mode, flavor, "allkeys-lru");
        let weft = Weft::start(&shards);
        let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let mut client = weft.client();
        for (value, expiry, expires) in [("1", "", -1), ("2", "exat 9000000000", 9_000_000_000), ("3", "KEEPTTL", 9_000_000_000)] {
            client.must_int(&format!("MSETEX 3 {a} replaced {b} {value} {a} {value} {expiry}"), 1);
            for key in [&a, &b] {
                client.must_bulk(&["GET", key], value);
                client.must_int(&["EXPIRETIME", key], expires);
            }
        }
        send_transaction(&mut client, [format!("DEL {a}"), format!("MSETEX 2 {a} 4 {b} 4 EX 1000")]);
        assert_eq!(client.receive(), Reply::array([1, 1]));
        assert!(shards.servers().iter().all(|server| server.calls("dump") == 0));

        client.must_err(&format!("MSETEX 2 {a} 5 {b} 5 EX 0"), "ERR invalid expire time");
        client.must_err(&format!("MSETEX 2 {a} 5 {b} 5 XX"), "TXNREFUSED");
        client.must_reply(&["MGET", &a, &b], Reply::array(["4", "4"]));
    }
}
