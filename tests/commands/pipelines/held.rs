//! Pipelines that lock their keys: their requests share what they can, with each other and with other clients.
//!
//! A pipeline that does not get its locks quickly goes without any. So each test checks the replies of every pipeline, and goes on until
//! one has held its keys. A slow shard also halves the next groups, so the tests that need a whole pipeline in one group are timed.

use super::{COUNT, FAIL, OWNER, counts, keys, pipeline, send, setup, statistic};
use crate::support::{Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, eventually};

fn calls(shards: &Shards, command: &str) -> usize {
    shards.servers().iter().map(|server| server.calls(command)).sum()
}

/// The locks, lock sets and lists of holds.
fn locks(shards: &Shards) -> Vec<(usize, String)> {
    let is_lock = |name: &str| name.contains("x:") || name.contains("s:") || name.ends_with(['g', 'h']);
    shards.internal_keys().into_iter().filter(|(_, name)| is_lock(name)).collect()
}

fn receive(client: &mut Client, count: usize) -> Vec<Reply> {
    (0..count).map(|_| client.receive()).collect()
}

/// A script for each of the `counters`, each followed by GETs of all `values`.
fn scripts_and_reads(counters: &[String], values: &[String]) -> Vec<String> {
    counts(counters).flat_map(|script| [script].into_iter().chain(values.iter().map(|key| format!("GET {key}")))).collect()
}

#[test]
fn reads_between_scripts_see_the_writes_before_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let admin = Administered::with(setup(&shards, "all"));
        let mut client = admin.weft.client();
        let counters = keys(&shards, "count", 3);
        let mut values = keys(&shards, "value", 30);
        pipeline(&mut client, values.iter().map(|key| format!("SET {key} {key}")));
        values.push(counters[1].clone());
        client.must_ok(&["SET", &counters[1], "0"]);
        let mut turn = 0;
        eventually(PATIENCE, "pipelines hold their keys", || {
            turn += 1;
            let replies = pipeline(&mut client, scripts_and_reads(&counters, &values));
            for (number, replies) in replies.chunks(32).enumerate() {
                assert_eq!(replies[0], Reply::Integer(turn));
                assert_eq!(replies[1..31], Vec::from_iter(values[..30].iter().map(|key| Reply::from(key.as_str()))));
                assert_eq!(replies[31].text(), Some((turn - i64::from(number == 0)).to_string()));
            }
            admin.metric("weft_ways_total{way=\"held_pipeline\"}") > 4.0
        });
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs a quiet machine")]
#[test]
fn the_first_reads_of_a_connection_share_one_hold() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let keys = keys(&shards, "k", 15);
    eventually(PATIENCE, "each shard gets one hold", || {
        let before = calls(&shards, "sadd");
        let replies = pipeline(&mut weft.client(), keys.iter().map(|key| format!("SET {key} {key}; GET {key}")));
        assert_eq!(replies, Vec::from_iter(keys.iter().flat_map(|key| [Reply::ok(), key.as_str().into()])));
        calls(&shards, "sadd") - before == 3
    });
}

#[test]
fn a_locked_key_holds_back_only_the_requests_behind_it_on_its_own_connection() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = setup(&shards, "all").start();
        let [mut blocked, mut stranger, mut other] = [(); 3].map(|()| weft.client());
        let [own, foreign] = ["own", "foreign"].map(|prefix| keys(&shards, prefix, 12));
        let increments = |keys: &[String]| Vec::from_iter(keys.iter().map(|key| format!("INCR {key}")));
        for (client, keys) in [(&mut blocked, &own), (&mut stranger, &foreign)] {
            pipeline(client, increments(keys));
        }
        shards.lock(&own[6], OWNER, u64::MAX / 2);
        send(&mut blocked, increments(&own));
        assert_eq!(pipeline(&mut stranger, increments(&foreign)), vec![Reply::Integer(2); 12]);
        assert_eq!(receive(&mut blocked, 6), vec![Reply::Integer(2); 6]);
        // These wait for the locks that the blocked client has taken ahead, which it has to give back.
        for key in &own[7..] {
            other.must_bulk(&["GET", key], "1");
        }
        shards.unlock(&own[6], OWNER);
        assert_eq!(receive(&mut blocked, 6), vec![Reply::Integer(2); 6]);
        eventually(PATIENCE, "no lock is left", || locks(&shards).is_empty());
    }
}

#[test]
fn clients_that_share_a_hold_and_their_keys_lose_no_write() {
    for (mode, policy) in
        [(Mode::Static, "noeviction"), (Mode::Cluster, "noeviction"), (Mode::Static, "allkeys-lru"), (Mode::Static, "allkeys-lfu")]
    {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--maxmemory-policy", policy]);
        let admin = Administered::with(setup(&shards, "all"));
        let mut clients = [(); 6].map(|()| admin.weft.client());
        let mut turn = 0;
        eventually(PATIENCE, "pipelines hold their keys", || {
            turn += 1;
            let [read, written] = ["read", "written"].map(|prefix| keys(&shards, &format!("{prefix}{turn}-"), 3));
            for (number, client) in clients.iter_mut().enumerate() {
                let own = keys(&shards, &format!("own{number}-"), 3);
                send(client, (0..3).map(|at| format!("SET {0} {turn}; GET {1}; GET {0}; INCR {2}", own[at], read[at], written[at])));
            }
            for replies in clients.iter_mut().flat_map(|client| Vec::from_iter((0..3).map(|_| receive(client, 4)))) {
                assert_eq!(replies[..3], [Reply::ok(), Reply::Nil, turn.to_string().as_str().into()]);
            }
            assert_eq!(pipeline(&mut clients[0], written.iter().map(|key| format!("GET {key}"))), ["6"; 3].map(Reply::from));
            admin.metric("weft_ways_total{way=\"held_pipeline\"}") > 20.0
        });
        eventually(PATIENCE, "no lock is left", || locks(&shards).is_empty());
    }
}

#[test]
fn many_requests_on_busy_keys_lock_them_all_the_same() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let (mut client, keys) = (weft.client(), keys(&shards, "k", 3));
    let increments = |count| Vec::from_iter(keys.iter().cycle().take(count).map(|key| format!("INCR {key}")));
    let mut total = 0;
    eventually(PATIENCE, "they share their round trips", || {
        // After this, the first request of the next pipeline asks for its lock too.
        pipeline(&mut client, increments(30));
        keys.iter().for_each(|key| shards.lock(key, OWNER, u64::MAX / 2));
        let waits = statistic(&mut weft.client(), "lock_waits");
        let sent = send(&mut client, increments(150));
        eventually(PATIENCE, "the first one waits", || statistic(&mut weft.client(), "lock_waits") > waits);
        let before = calls(&shards, "srandmember");
        keys.iter().for_each(|key| shards.unlock(key, OWNER));
        total += 60;
        assert_eq!(receive(&mut client, sent).pop(), Some(Reply::Integer(total)));
        calls(&shards, "srandmember") > before
    });
}

#[test]
fn a_request_whose_hold_is_lost_never_takes_effect_after_a_later_one() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[0]).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[0].client()];
    let mut turn = 0;
    eventually(PATIENCE, "a pipeline loses its hold", || {
        turn += 1;
        let keys = keys(&shards, &format!("k{turn}-"), 9);
        let writes = |value: &str| Vec::from_iter(keys.iter().map(|key| format!("SET {key} {value}")));
        pipeline(&mut client, writes("former"));
        proxy.set(Way::Requests, "latter", Fault::Hold);
        send(&mut client, writes("latter"));
        proxy.must_spring();
        let is_held = direct.call(&["EXISTS", &shards.lock_of(&keys[0])]) == Reply::Integer(1);
        direct.call("DEL __weft:g");
        proxy.release();
        let replies = receive(&mut client, 9);
        for (key, reply) in keys.iter().zip(&replies) {
            let has_failed = matches!(reply, Reply::Error(text) if text.starts_with("LOCKWAIT"));
            client.must_bulk(&["GET", key], if has_failed { "former" } else { "latter" });
        }
        is_held && matches!(replies[0], Reply::Error(_))
    });
    eventually(PATIENCE, "no lock is left", || locks(&shards).is_empty());
}

#[test]
fn no_script_passes_a_read_that_meets_a_lock() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for is_first in [true, false] {
            let weft = setup(&shards, "all").start();
            let [mut client, mut other] = [weft.client(), weft.client()];
            let counters = keys(&shards, &format!("count-{is_first}"), 6);
            let values = keys(&shards, "value", 6);
            let locked = shards.key_on(1, "locked");
            let mut requests = scripts_and_reads(&counters, &values);
            // At the front, the first read goes without a lock while the others take theirs.
            requests.insert(usize::from(!is_first), format!("GET {locked}; GET {}", counters[1]));
            pipeline(&mut client, requests.clone());
            shards.lock(&locked, OWNER, u64::MAX / 2);
            let before = statistic(&mut other, "lock_waits");
            let sent = send(&mut client, requests);
            eventually(PATIENCE, "the read waits", || statistic(&mut other, "lock_waits") > before + 8);
            other.must_bulk(&["GET", &counters[2]], "1");
            shards.unlock(&locked, OWNER);
            let mut replies = receive(&mut client, sent);
            assert_eq!(replies.remove(1 + usize::from(!is_first)), "1".into());
            replies.retain(|reply| *reply != Reply::Nil);
            assert_eq!(replies, vec![Reply::Integer(2); 6]);
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs a quiet machine")]
#[test]
fn scripts_of_a_shard_share_a_multi_also_if_some_fail_or_are_missing() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let keys = keys(&shards, "k", 48);
    let requests = Vec::from_iter(keys.chunks(2).map(|pair| format!("EVAL {FAIL} 1 {}; EVAL {COUNT} 1 {}", pair[0], pair[1])));
    let failure = client.call(&format!("EVAL {FAIL} 1 alone"));
    let mut turn = 0;
    let mut count_multis = || {
        turn += 1;
        let before = calls(&shards, "exec");
        for replies in pipeline(&mut client, requests.clone()).chunks(2) {
            assert_eq!(replies, [failure.clone(), Reply::Integer(turn)]);
        }
        client.must_bulk(&["GET", &keys[0]], &turn.to_string());
        calls(&shards, "exec") - before
    };
    eventually(PATIENCE, "each shard gets one MULTI", || count_multis() == 3);
    shards.servers()[0].client().must_ok("SCRIPT FLUSH");
    count_multis();
    assert_eq!(shards.internal_keys().iter().find(|(_, name)| name.ends_with(":q")), None, "the baton is gone");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs a quiet machine")]
#[test]
fn transactions_of_many_slots_share_a_script() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    for (prefix, mut client) in [("two", weft.client()), ("three", weft.client_resp3())] {
        let keys = keys(&shards, prefix, 48);
        let mut count = 1_i64 << 60;
        pipeline(&mut client, keys.iter().map(|key| format!("SET {key} {count}")));
        let nil = client.call("GET absent");
        eventually(PATIENCE, "each node gets a few scripts", || {
            count += 1;
            let before = calls(&shards, "evalsha");
            for replies in pipeline(&mut client, keys.iter().map(|key| format!("MULTI; SET {key} 0 NX; INCR {key}; EXEC"))).chunks(4) {
                assert_eq!(replies[3], Reply::array([nil.clone(), Reply::Integer(count)]));
            }
            calls(&shards, "evalsha") - before < 16
        });
    }
}

#[test]
fn a_held_write_waits_for_a_lock_that_stands_in_for_a_watch() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[0]).start();
    let [mut client, mut other, mut direct] = [weft.client(), weft.client(), shards.servers()[0].client()];
    let script = format!("EVAL {COUNT} 1 @");
    for (prefix, shape, count) in [("script", &script[..], 9), ("multi", "MULTI; INCR @; EXEC", 9), ("many", "INCR @", 60)] {
        let mut turn = 0;
        eventually(PATIENCE, "a pipeline holds its keys", || {
            // Each turn needs new keys: once weft has found a key locked, it keeps that key out of groups for a while.
            turn += 1;
            let keys = keys(&shards, &format!("{prefix}{turn}-"), count);
            let requests = Vec::from_iter(keys.iter().map(|key| shape.replace('@', key)));
            let share = format!("__weft:s:{}", keys[3]);
            pipeline(&mut client, requests.clone());
            client.must_ok(&["SET", &keys[3], "0"]);
            proxy.set_any_after(0, Way::Requests, &[":__weft:client", "INCR"], Fault::Hold);
            let sent = send(&mut client, requests.clone());
            proxy.must_spring();
            let is_held = direct.call(&["EXISTS", &shards.lock_of(&keys[3])]) == Reply::Integer(1);
            let before = statistic(&mut other, "lock_waits");
            direct.must_int(&["HSET", &share, OWNER, "9999999999999"], 1);
            direct.must_int(&["SADD", "__weft:g", OWNER], 1);
            proxy.release();
            eventually(PATIENCE, "the write waits", || statistic(&mut other, "lock_waits") > before + 8);
            direct.must_bulk(&["GET", &keys[3]], "0");
            direct.must_int(&["DEL", &share], 1);
            direct.call(&["SREM", "__weft:g", OWNER]);
            assert_eq!(receive(&mut client, sent).iter().find(|reply| matches!(reply, Reply::Error(_))), None);
            client.must_bulk(&["GET", &keys[3]], "1");
            is_held
        });
    }
}

/// A weft with a hold at the last two shards, which stands until the proxy before the first one lets a message pass.
struct StandingHold {
    /// The keys that it has set to 1.
    keys: Vec<String>,
    _client: Client,
    weft: Weft,
    proxy: FaultProxy,
}

impl StandingHold {
    fn start(shards: &Shards) -> Self {
        let proxy = FaultProxy::start(shards.servers()[0].address());
        let setup = setup(shards, "all").set("transactions.lease_ms", 40_000).set("upstream.reply_timeout_ms", 60_000);
        let weft = setup.through(&proxy, &shards.servers()[0]).start();
        let mut client = weft.client();
        let keys = keys_at_last_shards(shards, "standing", 6);
        let writes = || keys.iter().map(|key| format!("SET {key} 1"));
        eventually(PATIENCE, "a pipeline keeps its locks for a message", || {
            proxy.set(Way::Requests, "PUBLISH", Fault::Hold);
            let sent = send(&mut client, writes().chain(["PUBLISH news 1".to_owned()]).chain(writes()));
            proxy.must_spring();
            let is_held = shards.servers()[1].client().call(&["EXISTS", &shards.lock_of(&keys[0])]) == Reply::Integer(1);
            if !is_held {
                proxy.release();
                receive(&mut client, sent);
            }
            is_held
        });
        Self { keys, _client: client, weft, proxy }
    }
}

fn keys_at_last_shards(shards: &Shards, prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| shards.key_on(1 + number % 2, &format!("{prefix}{number}"))).collect()
}

#[test]
fn a_large_hold_respects_the_locks_of_its_own_worker_and_those_of_others() {
    for is_foreign in [false, true] {
        let shards = Shards::start(Mode::Static, Flavor::main(), 3);
        let standing = StandingHold::start(&shards);
        let [mut client, mut other] = [(); 2].map(|()| standing.weft.client());
        let mut keys = keys_at_last_shards(&shards, "k", 80);
        pipeline(&mut client, keys.iter().map(|key| format!("SET {key} 1")));
        if is_foreign {
            shards.lock(&keys[40], OWNER, u64::MAX / 2);
        } else {
            keys[40].clone_from(&standing.keys[0]);
        }
        // Other sections of INFO would wait for the first shard.
        let mut lock_waits =
            || other.call("INFO weft").text().unwrap().lines().find(|line| line.starts_with("lock_waits:")).unwrap().to_owned();
        let waits = lock_waits();
        send(&mut client, keys.iter().map(|key| format!("INCR {key}")));
        assert_eq!(receive(&mut client, 40), vec![Reply::Integer(2); 40]);
        eventually(PATIENCE, "the next one waits", || lock_waits() != waits);
        shards.servers()[1].client().must_bulk(&["GET", &keys[40]], "1");
        if is_foreign {
            shards.unlock(&keys[40], OWNER);
        }
        standing.proxy.release();
        assert_eq!(receive(&mut client, 40), vec![Reply::Integer(2); 40]);
        eventually(PATIENCE, "no lock is left", || locks(&shards).is_empty());
    }
}

#[test]
fn a_silent_shard_does_not_prolong_the_patience_of_locks_at_the_others() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[2].address());
    // The group waits one patience for the silent shard, and one for its turn. Five times the first would exceed the reader's time-out.
    let setup = setup(&shards, "all").set("transactions.lock_wait_timeout_ms", 10_000).set("upstream.reply_timeout_ms", 60_000);
    let weft = setup.through(&proxy, &shards.servers()[2]).start();
    let [mut client, mut reader, mut direct] = [weft.client(), weft.client(), shards.servers()[0].client()];
    let keys = keys(&shards, "k", 6);
    pipeline(&mut client, keys.iter().map(|key| format!("SET {key} 1")));
    proxy.set(Way::Requests, &keys[5], Fault::Hold);
    send(&mut client, [format!("SET {0} 2; SET {0} 3", keys[5])]);
    proxy.must_spring();
    send(&mut client, keys[..3].iter().map(|key| format!("SET {key} 2")));
    eventually(PATIENCE, "the pipeline locks ahead", || direct.call(&["EXISTS", &shards.lock_of(&keys[0])]) == Reply::Integer(1));
    reader.must_bulk(&["GET", &keys[0]], "1");
    proxy.release();
    assert_eq!(receive(&mut client, 5), vec![Reply::ok(); 5]);
}

#[test]
fn a_replica_has_the_locks_that_a_pipeline_needs_after_a_failover() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let replica = shards.replica_of(0, Flavor::main());
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let keys = keys(&shards, "k", 9);
    eventually(PATIENCE, "a hold reaches the replica", || {
        assert_eq!(pipeline(&mut client, keys.iter().map(|key| format!("SET {key} 1"))), vec![Reply::ok(); 9]);
        replica.calls("sadd") > 0
    });
    eventually(PATIENCE, "so does its release", || replica.client().call("KEYS __weft:*x:*") == Reply::Array(Vec::new()));
}
