//! FLUSHDB and FLUSHALL among transactions. After a flush, each transaction's writes are gone from all shards, or present on all of them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::support::{Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, eventually};

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn no_flush_takes_a_part_of_a_transaction_or_fails_one() {
    for (mode, flavor) in [(Mode::Static, Flavor::main()), (Mode::Cluster, Flavor::Valkey)] {
        let shards = Shards::start(mode, flavor, 2);
        let wefts = [Weft::start(&shards), Weft::start(&shards)];
        let over = AtomicBool::new(false);
        let written: usize = thread::scope(|scope| {
            let writers: Vec<_> = (0..4)
                .map(|number| {
                    let (shards, over, mut client) = (&shards, &over, wefts[number % 2].client());
                    scope.spawn(move || {
                        let mut turns = 0;
                        while !over.load(Ordering::Relaxed) {
                            let [here, there] = [0, 1].map(|shard| shards.key_on(shard, &format!("{number}-{turns}-")));
                            if turns % 2 == 0 {
                                client.must_ok(&format!("MSET {here} v {there} v"));
                            } else {
                                client.must_ok("MULTI");
                                client.must_queue(&format!("INCR {here}"));
                                client.must_queue(&format!("INCR {there}"));
                                client.must_reply("EXEC", Reply::array([1, 1]));
                            }
                            turns += 1;
                        }
                        turns
                    })
                })
                .collect();
            let flushing = wefts.each_ref().map(|weft| {
                let mut client = weft.client();
                scope.spawn(move || (0..5).for_each(|_| client.must_ok("FLUSHDB")))
            });
            let flushed = flushing.map(thread::ScopedJoinHandle::join);
            over.store(true, Ordering::Relaxed);
            flushed.into_iter().for_each(|flushed| flushed.unwrap());
            writers.into_iter().map(|writer| writer.join().unwrap()).sum()
        });
        assert!(written > 0);
        let size = wefts[0].client().call("DBSIZE");
        let sizes = [0, 1].map(|shard| {
            let names =
                shards.servers()[shard].client().call("KEYS *-*").items().unwrap().iter().filter_map(Reply::text).collect::<Vec<_>>();
            names.into_iter().filter(|name| !name.starts_with("__weft:")).count()
        });
        assert_eq!(sizes[0], sizes[1], "{mode:?}: each transaction has written a key on either shard");
        assert_eq!(size, Reply::Integer(2 * sizes[0] as i64));
    }
}

#[test]
fn a_proxy_that_dies_before_its_flush_does_not_keep_others_out_for_long() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let mset = format!("MSET {} v {} v", keys[0], keys[1]);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        client.must_ok(&mset);
        let mut dying = Weft::setup(&shards).set("transactions.lease_ms", 500).env("WEFT_FAILPOINT", "after-close").start();
        let mut flushing = dying.client();
        flushing.send("FLUSHDB");
        flushing.must_be_closed();
        dying.process().must_exit();
        keys.iter().for_each(|key| client.must_bulk(&format!("GET {key}"), "v"));
        client.must_ok(&mset);
        client.must_int("DBSIZE", 2);
        client.must_ok("FLUSHALL");
        client.must_int("DBSIZE", 0);
        assert!(shards.internal_keys().is_empty());
    }
}

#[test]
fn simultaneous_flushes_all_succeed() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let wefts = [0, 1].map(|_| Weft::setup(&shards).set("workers", 1).set("transactions.lock_wait_timeout_ms", 200).start());
        let mut clients = Vec::from_iter((0..120).map(|number: usize| wefts[number / 60].client()));
        for (number, client) in clients.iter_mut().enumerate() {
            let flush = if number % 2 == 0 { "FLUSHDB" } else { "FLUSHALL" };
            client.send_raw(format!("SET k{number} v\r\n{flush}\r\nEXISTS k{number}\r\n"));
        }
        for client in &mut clients {
            assert_eq!([client.receive(), client.receive(), client.receive()], [Reply::ok(), Reply::ok(), Reply::Integer(0)]);
        }
    }
}

/// A flush lock at the second shard alone is that of a flush which has already emptied the first.
#[test]
fn a_flush_waits_for_another_ones_flush_lock_only_until_its_lease_ends() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let close = "return redis.call('SET', KEYS[1], string.format('1-0-1-1 %d', redis.call('TIME')[1] * 1000 + 1500))";
    for (shard, server) in shards.servers().iter().enumerate() {
        client.must_ok(&format!("SET {} v", shards.key_on(shard, "k")));
        server.client().must_ok(&["EVAL", close, "1", "__weft:x:__weft:"]);
        client.must_ok("FLUSHDB");
        client.must_int("DBSIZE", 0);
        assert!(shards.internal_keys().is_empty());
    }
}

#[test]
fn closing_a_cluster_may_take_longer_than_the_lease() {
    // One node has all slots, and a lock set for each.
    let shards = Shards::cluster(Flavor::main(), 1);
    let patient = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 60_000).set("upstream.reply_timeout_ms", 60_000);
    let weft = patient.set("transactions.lease_ms", 100).start();
    let mut client = weft.client();
    for _ in 0..3 {
        client.must_ok("SET k v");
        client.must_ok("FLUSHDB");
        client.must_int("DBSIZE", 0);
    }
}

#[test]
fn a_flush_that_cannot_reach_every_shard_opens_the_others_again() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 60_000).start();
    let mut client = weft.client();
    let mset = format!("MSET {} v {} v", shards.key_on(0, "k"), shards.key_on(1, "k"));
    client.must_ok(&mset);
    shards.server(2).process().kill();
    client.must_err("FLUSHDB", "UNAVAILABLE a shard cannot be reached");
    client.must_ok(&mset);
}

#[test]
fn a_flush_of_one_database_leaves_the_others() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mset = format!("MSET {} v {} v", shards.key_on(0, "k"), shards.key_on(1, "k"));
    for db in [3, 0] {
        client.must_ok(&format!("SELECT {db}"));
        client.must_ok(&mset);
    }
    client.must_ok("FLUSHDB");
    client.must_int("DBSIZE", 0);
    client.must_ok("SELECT 3");
    client.must_int("DBSIZE", 2);
    client.must_ok("FLUSHALL");
    client.must_int("DBSIZE", 0);
}

#[test]
fn a_flush_breaks_no_watch_of_a_missing_key() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let patient = |_| Weft::setup(&shards).set("transactions.lease_ms", 60_000).set("transactions.lock_wait_timeout_ms", 60_000);
        let (wefts, over) = ([0, 1].map(|number| patient(number).start()), AtomicBool::new(false));
        thread::scope(|scope| {
            for number in 0..8 {
                let [here, there] = [0, 1].map(|shard| shards.key_on(shard, &format!("{number}-")));
                let (over, mut client) = (&over, wefts[0].client());
                scope.spawn(move || {
                    while !over.load(Ordering::Relaxed) {
                        client.must_ok(&format!("WATCH {here}"));
                        client.must_ok("MULTI");
                        client.must_queue(&format!("SET {there} v"));
                        client.must_reply("EXEC", Reply::array([Reply::ok()]));
                    }
                });
            }
            let mut client = wefts[1].client();
            let flushed = scope.spawn(move || (0..15).for_each(|_| client.must_ok("FLUSHDB"))).join();
            over.store(true, Ordering::Relaxed);
            flushed.unwrap();
        });
    }
}

#[test]
fn a_coordinator_whose_commit_comes_after_a_flush_repairs_nothing() {
    for (mode, flush, maxmemory) in
        [(Mode::Static, "FLUSHALL", 0), (Mode::Static, "FLUSHDB", 0), (Mode::Cluster, "FLUSHALL", 0), (Mode::Static, "FLUSHALL", 1)]
    {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        if mode == Mode::Cluster {
            shards.announce(&wires);
        }
        let setup = Weft::setup(&shards).set("transactions.patience_ms", 60_000).set("upstream.reply_timeout_ms", 60_000);
        let (stalled, other) = (setup.clone().through(&wires[1], &shards.servers()[1]).start(), setup.start());
        let mut client = stalled.client();
        client.must_ok("MULTI");
        (0..2).for_each(|shard| client.must_queue(&format!("INCR {}", shards.key_on(shard, "k"))));
        wires[1].set(Way::Requests, weft_txn::Script::Commit.sha1(), Fault::Hold);
        client.send("EXEC");
        wires[1].must_spring();
        shards.servers()[1].client().must_ok(&format!("CONFIG SET maxmemory {maxmemory}"));
        other.client().must_bulk(&format!("GET {}", shards.key_on(1, "k")), "1");
        other.client().must_ok(flush);
        wires[1].release();
        let reply = client.receive();
        assert_eq!(shards.client_keys(), []);
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("TXNPENDING")), "{reply:?}");
        client.must_int("DBSIZE", 0);
    }
}

#[test]
fn a_script_that_outlasts_the_patience_of_a_flush_stays_whole() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let servers = shards.servers();
    let [here, there] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let [wire_here, wire_there, flush_wire] = [0, 1, 1].map(|shard| FaultProxy::start(servers[shard].address()));
    let setup = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 60_000).set("upstream.reply_timeout_ms", 60_000);
    let slow =
        setup.clone().set("transactions.lease_ms", 60_000).through(&wire_here, &servers[0]).through(&wire_there, &servers[1]).start();
    let impatient = setup.set("transactions.lease_ms", 100).through(&flush_wire, &servers[1]).start();
    let mut writer = slow.client();
    let mut flusher = impatient.client();

    wire_here.set(Way::Requests, weft_txn::Script::Prepare.sha1(), Fault::Hold);
    wire_there.set(Way::Requests, weft_txn::Script::Prepare.sha1(), Fault::Hold);
    writer.send(&["EVAL", "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])", "2", &here, &there]);
    wire_here.must_spring();
    wire_there.must_spring();
    flush_wire.set(Way::Requests, weft_txn::Script::Closed.sha1(), Fault::Hold);
    flusher.send("FLUSHDB");
    flush_wire.must_spring();

    // The prepares arrive after the flush's last look, and one commit after the flush.
    wire_there.set(Way::Requests, weft_txn::Script::Commit.sha1(), Fault::Hold);
    wire_here.release();
    wire_there.release();
    eventually(PATIENCE, "the first key is free", || servers[0].client().call(&format!("EXISTS __weft:x:{here}")) == 0.into());
    flush_wire.release();
    assert_eq!(flusher.receive(), Reply::ok());
    wire_there.must_spring();
    wire_there.release();
    assert_eq!(writer.receive(), 1.into());
    writer.must_reply(&["MGET", &here, &there], Reply::array(["1", "1"]));
}

#[test]
fn a_flush_that_is_late_by_several_leases_keeps_transactions_out() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (wire, [here, there]) = (FaultProxy::start(shards.servers()[1].address()), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let setup = Weft::setup(&shards).set("transactions.lease_ms", 100);
    let late = setup.clone().through(&wire, &shards.servers()[1]).start();
    let other = setup.set("transactions.lock_wait_timeout_ms", 500).start();
    let (mut flushing, mut client) = (late.client(), other.client());
    client.must_ok(&["MSET", &here, "1", &there, "1"]);
    wire.set(Way::Requests, weft_txn::Script::Flush.sha1(), Fault::Hold);
    flushing.send("FLUSHDB");
    wire.must_spring();
    let reply = client.call(&["DEL", &here, &there]);
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("LOCKWAIT")), "{reply:?}");
    wire.release();
    assert_eq!(flushing.receive(), Reply::ok());
    client.must_int(&["DEL", &here, &there], 0);
}

#[test]
fn no_shard_flushes_while_another_has_lost_its_flush_lock() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).through(&wire, &shards.servers()[1]).start();
    let mut client = weft.client();
    client.must_ok(&["MSET", &shards.key_on(0, "k"), "1", &shards.key_on(1, "k"), "1"]);
    wire.set(Way::Requests, weft_txn::Script::Close.sha1(), Fault::Hold);
    client.send("FLUSHDB");
    wire.must_spring();
    // As after a restart without a file.
    shards.servers()[0].client().must_int("DEL __weft:x:__weft:", 1);
    wire.release();
    assert_eq!(client.receive(), Reply::ok());
    assert_eq!([0, 1].map(|shard| shards.servers()[shard].calls("flushdb")), [1, 1]);
    client.must_int("DBSIZE", 0);
}

/// A primary that has restarted takes scripts at once, but refuses all keys for two seconds.
#[test]
fn no_node_flushes_while_the_cluster_is_down_for_another() {
    for flavor in Flavor::usual() {
        let mut shards = Shards::cluster(flavor, 2);
        let weft = Weft::start(&shards);
        weft.client().must_ok(&["SET", &shards.key_on(0, "k"), "1"]);
        shards.server(1).process().kill();
        shards.server(1).restart();
        eventually(PATIENCE, "the flush succeeds", || weft.client().call("FLUSHDB") == Reply::ok());
        assert_eq!([0, 1].map(|shard| shards.servers()[shard].calls("flushdb")), [1, 1], "{flavor:?}");
        weft.client().must_int("DBSIZE", 0);
    }
}

#[test]
fn a_flush_outlasts_a_shard_that_stalls_for_longer_than_a_flush_lock_and_the_wait_for_locks() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let setup = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 1_000).set("upstream.reply_timeout_ms", 30_000);
    let weft = setup.through(&wire, &shards.servers()[1]).start();
    let (mut client, mut first) = (weft.client(), shards.servers()[0].client());
    client.must_ok(&["MSET", &shards.key_on(0, "k"), "1", &shards.key_on(1, "k"), "1"]);
    wire.set(Way::Requests, weft_txn::Script::Close.sha1(), Fault::Hold);
    client.send("FLUSHDB");
    wire.must_spring();
    let flush_lock = first.call("GET __weft:x:__weft:").text().unwrap();
    let lease_end = UNIX_EPOCH + Duration::from_millis(flush_lock.split_once(' ').unwrap().1.parse().unwrap());
    eventually(PATIENCE, "the first flush lock lapses", || SystemTime::now() > lease_end);
    wire.release();
    assert_eq!(client.receive(), Reply::ok());
    client.must_int("DBSIZE", 0);
}
