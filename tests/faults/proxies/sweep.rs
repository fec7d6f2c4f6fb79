//! The sweeper: after a while, no shard holds internal keys of weft.

use weft_redis::resp::{Frame as _, Proto};
use weft_txn::protocol::hold;
use weft_txn::{Batch, KeyLock, LockMode, Script, Terms, TxnIds};

use super::*;
use crate::support::{Administered, Fault, FaultProxy, PATIENCE, Server, Way, eventually};

/// A weft that sweeps often, and treats everything older than `age_ms` as old.
fn sweeping(shards: &Shards, age_ms: u32) -> Setup {
    let setup = short_lease(shards).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", age_ms);
    setup.set("sweep.committed_age_ms", age_ms).set("sweep.aborted_age_ms", age_ms)
}

#[test]
fn what_a_dead_proxy_left_is_finished_and_then_deleted() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let deaths = ["before-commit", "after-commit:3"];
        for failpoint in deaths {
            let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", failpoint).start();
            send_transaction(&mut doomed.client(), increments(&keys(&shards, 3, failpoint)));
            doomed.process().must_exit();
        }
        assert_eq!(shards.internal_keys().len(), 6 + 3 + 3, "{:?}", shards.internal_keys());
        // No client asks for the keys.
        let sweeper = sweeping(&shards, 300).start();
        eventually(PATIENCE, "the shards are clean", || shards.internal_keys().is_empty());
        for key in deaths.into_iter().flat_map(|failpoint| keys(&shards, 3, failpoint)) {
            sweeper.client().must_bulk(&format!("GET {key}"), "1");
        }
    }
}

#[test]
fn a_tombstone_a_copy_and_other_databases_are_swept_too() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let mut client = shards.servers()[0].client();
    client.must_ok("SELECT 3");
    client.must_ok("SET __weft:t:1-2-3-4 2a0000000000001");
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    let mut other = doomed.client();
    other.must_ok("SELECT 3");
    send_transaction(&mut other, increments(&keys));
    doomed.process().must_exit();
    client.must_int("DBSIZE", 4);
    client.must_int("SADD __weft:r 1-2-3-5", 1);
    client.must_ok("SET __weft:c:0:k 1");
    let _sweeper = sweeping(&shards, 300).start();
    eventually(PATIENCE, "the database has nothing but the user's key", || client.call("DBSIZE") == Reply::Integer(1));
    client.must_bulk(&format!("GET {}", keys[0]), "1");
}

#[test]
fn what_is_young_is_left_alone() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut doomed.client(), increments(&keys));
    doomed.process().must_exit();
    let mut scans = shards.servers()[0].client();
    scans.must_ok("SET __weft:c:0:k 1");
    let before = shards.internal_keys();
    let _sweeper = sweeping(&shards, 60_000).start();
    eventually(PATIENCE, "three rounds have passed", || shards.servers()[0].calls("scan") >= 3);
    assert_eq!(shards.internal_keys(), before);
}

#[test]
fn an_old_hold_ages_from_the_end_of_its_lease() {
    let shards = static_shards(2);
    let server = &shards.servers()[0];
    let key = shards.key_on(0, "k");
    let began = std::time::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(120);
    let terms = Terms {
        tid: TxnIds::new(1, 1).next(began.as_millis() as u64),
        participants: Default::default(),
        lease_ms: 1,
        proto: Proto::Resp2,
        kept_reply_bytes_max: 0,
        is_frequent: false,
        deadline: None,
    };
    let batch = Batch::new(shards.participant(&key), vec![KeyLock { key: key.clone().into(), mode: LockMode::Exclusive }], Vec::new());
    let mut direct = server.client();
    direct.send_raw(Script::Hold.load().bytes());
    direct.receive();
    direct.send_raw(hold::request(&terms, &batch, false).pieces().concat());
    assert_eq!(hold::answer(&direct.receive_frame().into()).unwrap(), hold::Answer::Held);

    let _patient = sweeping(&shards, 60_000).start();
    eventually(PATIENCE, "several rounds have passed", || server.calls("scan") >= 6);
    direct.must_int(&["EXISTS", &shards.lock_of(&key)], 1);
    let _eager = sweeping(&shards, 100).start();
    eventually(PATIENCE, "the shards are clean", || shards.internal_keys().is_empty());
}

#[test]
fn a_record_that_is_forgotten_while_the_sweeper_looks_at_it_does_not_change_dbsize() {
    let shards = static_shards(2);
    let (server, counter) = (&shards.servers()[0], short_lease(&shards).start());
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "after-commit:2").start();
    send_transaction(&mut doomed.client(), increments(&keys(&shards, 2, "k")));
    doomed.process().must_exit();
    let (_, record) = shards.internal_keys().into_iter().find(|(shard, _)| *shard == 0).unwrap();

    let wire = FaultProxy::start(server.address());
    wire.set(Way::Replies, "$9\r\ncommitted\r\n", Fault::Hold);
    let _sweeper = short_lease(&shards).through(&wire, server).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
    wire.must_spring();
    // As the coordinator's forget does.
    server.client().must_int(&["DEL", &record, "__weft:r"], 2);
    let calls = |name| server.calls(name);
    let (scans, entries) = (calls("scan"), calls("sadd"));
    wire.release();
    eventually(PATIENCE, "the sweeper's round is over", || calls("scan") > scans);
    // DBSIZE alone would not tell, since the next round repairs the record index.
    assert_eq!(calls("sadd"), entries, "the record index has named a record that is gone");
    counter.client().must_int("DBSIZE", 2);
}

/// Gives each shard so many keys that proxies take turns there.
pub(in crate::faults) fn populate(shards: &Shards, count: usize) {
    // The layout comes first, because a first weft would find these keys on the wrong shards.
    drop(short_lease(shards).start());
    for (index, server) in shards.servers().iter().enumerate() {
        server.client().must_ok(&format!("DEBUG POPULATE {count} {{{}}}", shards.key_on(index, "many")));
    }
}

/// The name of the key with the turns at `server`.
pub(in crate::faults) fn turns(server: &Server) -> Option<String> {
    let Reply::Array(names) = server.client().call("KEYS __weft:*u") else { panic!("KEYS answers an array") };
    names.first()?.text()
}

#[test]
fn what_a_dead_proxy_left_among_many_keys_is_found_without_a_scan() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--rename-command", "SCAN", ""]);
        populate(&shards, 1_000);
        let deaths = ["before-commit", "after-commit:2"];
        for failpoint in deaths {
            let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", failpoint).start();
            send_transaction(&mut doomed.client(), increments(&keys(&shards, 2, failpoint)));
            doomed.process().must_exit();
        }
        let sweepers = [(); 3].map(|()| sweeping(&shards, 300).start());
        eventually(PATIENCE, "the shards are clean", || shards.internal_keys().is_empty());
        let mut client = sweepers[0].client();
        deaths.into_iter().flat_map(|failpoint| keys(&shards, 2, failpoint)).for_each(|key| client.must_bulk(&["GET", &key], "1"));
        assert!(shards.servers().iter().all(|server| turns(server).is_some()));
        client.must_int("DBSIZE", 2_004);
        client.must_reply("KEYS _*", Reply::Array(Vec::new()));
    }
}

#[test]
fn one_proxy_scans_and_another_goes_on_where_it_has_died() {
    let shards = static_shards(1);
    populate(&shards, 45_000);
    let (server, sweeper) = (&shards.servers()[0], short_lease(&shards).set("sweep.interval_ms", 3_000));
    let mut monitor = server.client();
    monitor.must_ok("MONITOR");
    // The connection and the cursor of each step.
    let mut scans = std::iter::repeat_with(|| monitor.receive().text().unwrap()).filter_map(|line| {
        let (from, words) = line.split_once('[')?.1.split_once("] \"SCAN\" ")?;
        Some((from.to_owned(), words.split(' ').next()?.to_owned()))
    });
    let mut first = sweeper.clone().start();
    let (holder, beginning) = scans.next().unwrap();
    let _others = [(); 3].map(|()| sweeper.clone().start());
    // Each of the others asks for the turn within these steps.
    assert!(scans.by_ref().take(50).all(|(from, _)| from == holder));
    first.process().kill();
    let (next, cursor) = scans.find(|(from, _)| *from != holder).unwrap();
    assert_ne!(cursor, beginning);
    assert!(scans.take(10).all(|(from, _)| from == next));
}

#[test]
fn the_turns_go_when_a_shard_has_few_keys_again() {
    let shards = static_shards(1);
    populate(&shards, 200);
    let (server, weft) = (&shards.servers()[0], sweeping(&shards, 300).start());
    eventually(PATIENCE, "a turn is taken", || turns(server).is_some());
    server.client().must_int(&["EVAL", "return redis.call('DEL', unpack(redis.call('KEYS', '{*')))", "0"], 200);
    eventually(PATIENCE, "only the layout is left", || server.client().call("KEYS *") == Reply::array(["__weft:m"]));
    weft.client().must_int("DBSIZE", 0);
}

#[test]
fn all_proxies_count_what_one_has_found_in_doubt() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 2);
    populate(&shards, 200);
    let (keys, mut doomed) = (keys(&shards, 2, "k"), short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start());
    send_transaction(&mut doomed.client(), increments(&keys));
    doomed.process().must_exit();
    let wefts = [(); 4].map(|()| Administered::with(short_lease(&shards).set("sweep.interval_ms", 2_000)));
    let all_count = |count| wefts.iter().all(|weft| weft.metric("weft_txn_in_doubt") == count);
    eventually(PATIENCE, "each counts it", || all_count(1.0));
    wefts[0].weft.client().must_bulk(&["GET", &keys[0]], "1");
    eventually(PATIENCE, "none counts it", || all_count(0.0));
}

#[test]
fn turns_that_were_evicted_change_no_count() {
    let shards = static_shards(1);
    let (mut server, counter) = (shards.servers()[0].client(), short_lease(&shards).start());
    counter.client().must_ok("SET k v");
    for rest in ["SADD __weft:r u", "HSET __weft:u sweep 1"] {
        server.must_int(rest, 1);
        counter.client().must_int("DBSIZE", 1);
        let _sweeper = sweeping(&shards, 300).start();
        eventually(PATIENCE, "only the layout is left", || server.call("KEYS _*") == Reply::array(["__weft:m"]));
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn reads_go_on_while_a_turn_waits_for_a_node_that_pauses_writes() {
    let shards = Shards::start(Mode::Cluster, Flavor::Redis8, 2);
    populate(&shards, 200);
    let mut node = shards.servers()[0].client();
    node.must_ok("CLIENT PAUSE 60000 WRITE");
    let weft = sweeping(&shards, 300).set("workers", 1).set("upstream.reply_timeout_ms", 60_000).start();
    eventually(PATIENCE, "the turn waits", || node.call("CLIENT LIST").text().unwrap().contains(" flags=b "));
    weft.client().must_nil(&["GET", &shards.key_on(0, "k")]);
    node.must_ok("CLIENT UNPAUSE");
}

/// A refused prepare of version 0.3.0 can leave such a name.
#[test]
fn who_was_left_in_the_lock_set_is_swept() {
    let shards = static_shards(2);
    let mut shard = shards.servers()[0].client();
    shard.must_int("SADD __weft:g 1-1-1-1", 1);
    let _sweeper = short_lease(&shards).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
    eventually(PATIENCE, "the lock set is empty", || shards.internal_keys().is_empty());
}
