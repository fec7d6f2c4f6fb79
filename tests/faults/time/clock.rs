//! Wrong clocks: proxies and shards a minute apart, in either direction, and clocks that jump during a transaction.
//!
//! Only the shard's clock measures leases and ages. A proxy's clock gives a transaction its start time, which may differ from the shard's
//! clock by five minutes. Beyond that the transaction is refused.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use weft_txn::Script;

use super::*;
use crate::faults::proxies::crash::must_be_all_or_nothing;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Client, Clock, Fault, FaultProxy, PATIENCE, Way};

/// By how many seconds each clock is off: the dead coordinator's, the survivor's, one shard's.
const APART: &[(i64, i64, i64)] = &[(60, 0, 0), (-60, 0, 0), (0, 60, 0), (0, -60, 0), (0, 0, 60), (0, 0, -60), (60, -60, 0), (-60, 60, 60)];

#[test]
fn what_a_dead_coordinator_left_is_settled_in_time_when_clocks_are_a_minute_apart() {
    settled_in_time(Mode::Static);
}

#[test]
fn what_a_dead_coordinator_left_in_a_cluster_is_settled_in_time_when_clocks_are_a_minute_apart() {
    settled_in_time(Mode::Cluster);
}

fn settled_in_time(mode: Mode) {
    let clocks = [0, 0, 0].map(Clock::ahead_by);
    let shards = Shards::with_clocks(mode, clocks.clone());
    for (index, (coordinator, survivor, shard)) in APART.iter().enumerate() {
        clocks[1].set(*shard);
        let setup = || Weft::setup(&shards).set("transactions.lease_ms", 1000).set("transactions.lock_wait_timeout_ms", 30_000);
        let survivor = setup().by(&Clock::ahead_by(*survivor)).start();
        for (failpoint, applied) in [("before-commit", Some(true)), ("after-prepare:1", None), ("after-commit:1", None)] {
            let context = format!("{index} {failpoint}");
            let keys = keys(&shards, 2, &format!("{index}-{failpoint}-"));
            let mut doomed = setup().by(&Clock::ahead_by(*coordinator)).env("WEFT_FAILPOINT", failpoint).start();
            send_transaction(&mut doomed.client(), increments(&keys));
            doomed.process().must_exit();
            let death = Instant::now();
            must_be_all_or_nothing(&survivor, &keys, applied, &context);
            // On a busy machine the lease of one second may take several, but the clocks' minute must not count.
            assert!(death.elapsed() < PATIENCE, "{context}: {:?}", death.elapsed());
            must_have_no_locks(&shards);
        }
    }
}

#[test]
fn a_living_owner_is_waited_for_although_clocks_are_a_minute_apart() {
    for seconds in [60, -60] {
        let shards = static_shards(2);
        let keys = keys(&shards, 2, "k");
        let proxy = FaultProxy::start(shards.servers()[1].address());
        // With a lease of half a minute, no other proxy has a reason to resolve the transaction.
        let setup = || Weft::setup(&shards).set("transactions.lease_ms", 30_000);
        let owner = setup().by(&Clock::ahead_by(seconds)).through(&proxy, &shards.servers()[1]).start();
        let other = setup().by(&Clock::ahead_by(-seconds)).start();
        proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
        let mut client = owner.client();
        send_transaction(&mut client, increments(&keys));
        proxy.must_spring();
        let mut reader = other.client();
        reader.send(&format!("GET {}", keys[1]));
        reader.must_stay_silent(Duration::from_millis(300));
        assert_eq!(left(&shards, &[]), [(0, 't'), (1, 't'), (1, 'x')], "nobody has resolved it");
        proxy.release();
        assert_eq!(client.receive(), integers([1, 1]));
        assert_eq!(reader.receive(), Reply::from("1"));
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_transaction_whose_start_is_six_minutes_off_the_shards_clock_is_refused() {
    for seconds in [360, -360] {
        let shards = static_shards(2);
        let keys = keys(&shards, 2, "k");
        let clock = Clock::ahead_by(seconds);
        let weft = short_lease(&shards).by(&clock).start();
        let mut client = weft.client();
        send_transaction(&mut client, increments(&keys));
        assert!(matches!(client.receive(), Reply::Error(text) if text.contains("clocks of weft and of a shard")));
        keys.iter().for_each(|key| client.must_nil(&format!("GET {key}")));
        assert!(shards.internal_keys().is_empty());
        // Nothing else depends on the proxy's clock.
        client.must_int(&format!("INCR {}", keys[0]), 1);
        clock.set(0);
        send_transaction(&mut client, increments(&keys));
        assert_eq!(client.receive(), integers([2, 1]));
    }
}

#[test]
fn a_clock_that_jumps_between_prepare_and_commit_changes_nothing() {
    for (proxys, shards) in [(3600, 0), (-3600, 0), (0, 3600), (0, -3600)] {
        let clocks = [0, 0].map(Clock::ahead_by);
        let clock = Clock::ahead_by(0);
        let wire = Wire::before(Shards::with_clocks(Mode::Static, clocks.clone()), |setup| setup.by(&clock));
        let other = short_lease(&wire.shards).start();
        wire.proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
        let mut client = wire.weft.client();
        send_transaction(&mut client, increments(&wire.keys));
        wire.proxy.must_spring();
        clock.set(proxys);
        clocks.iter().for_each(|clock| clock.set(shards));
        // By a clock that was set back an hour, the lease still has an hour left. By a clock that was set forward, it is over.
        if shards == 3600 {
            other.client().must_bulk(&format!("GET {}", wire.keys[1]), "1");
        }
        wire.proxy.release();
        assert_eq!(client.receive(), integers([1, 1]), "{proxys} {shards}");
        other.client().must_bulk(&format!("GET {}", wire.keys[1]), "1");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn proxies_and_shards_a_minute_apart_lose_and_double_nothing_while_proxies_are_killed() {
    let shards = Shards::with_clocks(Mode::Static, [Clock::ahead_by(0), Clock::ahead_by(60)]);
    let keys = keys(&shards, 2, "k");
    let (acknowledged, uncertain) = (AtomicI64::new(0), AtomicI64::new(0));
    std::thread::scope(|scope| {
        for seconds in [60, -60] {
            let (shards, keys, acknowledged, uncertain) = (&shards, &keys, &acknowledged, &uncertain);
            scope.spawn(move || {
                for _ in 0..4 {
                    let mut weft = short_lease(shards).by(&Clock::ahead_by(seconds)).start();
                    let mut clients = [weft.client(), weft.client()];
                    for round in 0..50 {
                        clients.iter_mut().for_each(|client| {
                            client.send_raw(format!("MULTI\r\nINCR {}\r\nINCR {}\r\nEXEC\r\n", keys[0], keys[1]));
                        });
                        if round == 49 {
                            weft.process().kill();
                            uncertain.fetch_add(2, Ordering::Relaxed);
                            break;
                        }
                        for client in &mut clients {
                            let reply = (0..4).map(|_| client.receive()).last().unwrap();
                            let Reply::Array(counts) = reply else { panic!("{reply:?}") };
                            assert_eq!(counts[0], counts[1], "both keys are incremented by every transaction");
                            acknowledged.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    let reader = short_lease(&shards).start();
    let values: Vec<i64> = keys.iter().map(|key| reader.client().call(&format!("GET {key}")).text().unwrap().parse().unwrap()).collect();
    let (least, most) = (acknowledged.load(Ordering::Relaxed), acknowledged.load(Ordering::Relaxed) + uncertain.load(Ordering::Relaxed));
    assert_eq!(values[0], values[1]);
    assert!((least..=most).contains(&values[0]), "{least} {values:?} {most}");
    must_have_no_locks(&shards);
}

#[test]
fn a_watched_key_does_not_expire_by_the_clock_of_the_shard_that_computes() {
    let shards = Shards::with_clocks(Mode::Static, [120, 0].map(Clock::ahead_by));
    let weft = Weft::start(&shards);
    let (mut client, [large, watched]) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    client.must_int(&format!("SADD {large} a b c d"), 4);
    client.must_int(&format!("SADD {watched} a"), 1);
    client.must_int(&format!("EXPIRE {watched} 100"), 1);
    client.must_ok(&format!("WATCH {watched}"));
    send_transaction(&mut client, [format!("SINTERSTORE {large} {large} {watched}")]);
    assert_eq!(client.receive(), integers([1]));
    client.must_reply(&format!("SMEMBERS {large}"), Reply::array(["a"]));
}

#[test]
fn blocked_clients_are_served_just_after_a_shards_clock_was_set() {
    let clocks = [0, 0].map(Clock::ahead_by);
    let shards = Shards::with_clocks(Mode::Static, clocks.clone());
    let weft = Weft::start(&shards);
    let (mut client, [urgent, usual]) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "jobs")));
    for seconds in [120, -120] {
        clocks[1].set(seconds);
        client.must_int(&format!("RPUSH {usual} a b"), 2);
        client.must_reply(&format!("BLPOP {usual} 0.01"), Reply::array([usual.as_str(), "a"]));
        client.must_reply(&format!("BLPOP {urgent} {usual} 0.01"), Reply::array([usual.as_str(), "b"]));
    }
}

#[test]
fn a_value_keeps_its_time_to_live_between_shards_whose_clocks_are_two_minutes_apart() {
    const MOVE: &str =
        "redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]), 'PX', redis.call('PTTL', KEYS[1])) redis.call('DEL', KEYS[1])";
    let shards = Shards::with_clocks(Mode::Static, [Clock::ahead_by(0), Clock::ahead_by(120)]);
    let weft = Weft::start(&shards);
    let (mut client, mut listener) = (weft.client(), weft.client());
    let [slow, fast] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let must_have_its_time = |client: &mut Client, question: &str| {
        let left = client.call(question);
        let left = left.items().map_or(&left, |times| &times[0]);
        assert!(matches!(left, Reply::Integer(1..=100)), "{question}: {left:?}");
    };
    listener.call("SUBSCRIBE __keyevent@0__:expired");
    for events in ["", "EA"] {
        client.must_ok(&["CONFIG", "SET", "notify-keyspace-events", events]);
        client.must_ok(&["SET", &slow, "v", "EX", "100"]);
        for (from, to) in [(&slow, &fast), (&fast, &slow)] {
            client.must_ok(&["RENAME", from, to]);
            must_have_its_time(&mut client, &format!("TTL {to}"));
        }
        for (from, to) in [(&slow, &fast), (&fast, &slow)] {
            client.must_nil(&["EVAL", MOVE, "2", from, to]);
            must_have_its_time(&mut client, &format!("TTL {to}"));
        }
        client.must_ok(&["EVAL", "return redis.call('SET', KEYS[2], 1, 'EXAT', ARGV[1])", "2", &slow, &fast, "9000000000"]);
        client.must_int(&["EXPIRETIME", &fast], 9_000_000_000);
        client.must_int(&["DEL", &slow, &fast], 2);
        // Redis 7.0 has no fields that expire.
        if client.call(&format!("HSETEX {slow} EX 100 FIELDS 1 f v")) == 1.into() {
            client.must_ok(&["RENAME", &slow, &fast]);
            must_have_its_time(&mut client, &format!("HTTL {fast} FIELDS 1 f"));
        }
    }
}
