//! Pipelines that lock their keys: their requests share what they can, and many reads take no lock.
//!
//! A pipeline that does not get its locks quickly goes without any. So each test checks the replies of every pipeline, and goes on until
//! one has held its keys. Each such failure also halves the next groups, so the tests that need a whole pipeline in one group are timed.

use super::{COUNT, FAIL, OWNER, counts, keys, pipeline, send, setup, statistic};
use crate::support::{Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Way, eventually};

/// A weft whose groups take a snapshot even at few participants.
fn with_snapshots(shards: &Shards) -> Setup {
    setup(shards, "all").env("WEFT_WAYS", "unlocked_reads=on")
}

fn calls(shards: &Shards, command: &str) -> usize {
    shards.servers().iter().map(|server| server.calls(command)).sum()
}

fn receive(client: &mut Client, count: usize) -> Vec<Reply> {
    (0..count).map(|_| client.receive()).collect()
}

/// A script for each of the `counters`, each followed by GETs of all `values`.
fn scripts_and_reads(counters: &[String], values: &[String]) -> Vec<String> {
    counts(counters).flat_map(|script| [script].into_iter().chain(values.iter().map(|key| format!("GET {key}")))).collect()
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs a quiet machine")]
#[test]
fn reads_between_scripts_take_no_locks_and_see_the_writes_before_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = with_snapshots(&shards).start();
        let mut client = weft.client();
        let counters = keys(&shards, "count", 3);
        let mut values = keys(&shards, "value", 30);
        pipeline(&mut client, values.iter().map(|key| format!("SET {key} {key}")));
        values.push(counters[1].clone());
        client.must_ok(&["SET", &counters[1], "0"]);
        let mut turn = 0;
        eventually(PATIENCE, "only the counters are locked", || {
            turn += 1;
            let before = calls(&shards, "hset");
            let replies = pipeline(&mut client, scripts_and_reads(&counters, &values));
            for (number, replies) in replies.chunks(32).enumerate() {
                assert_eq!(replies[0], Reply::Integer(turn));
                assert_eq!(replies[1..31], Vec::from_iter(values[..30].iter().map(|key| Reply::from(key.as_str()))));
                assert_eq!(replies[31].text(), Some((turn - i64::from(number == 0)).to_string()));
            }
            turn > 2 && calls(&shards, "hset") == before + 3
        });
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs a quiet machine")]
#[test]
fn reads_spend_a_round_trip_on_a_snapshot_only_at_many_participants() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let admin = Administered::with(setup(&shards, "all"));
        let mut client = admin.weft.client();
        let requests = scripts_and_reads(&keys(&shards, "count", 3), &keys(&shards, "value", 12));
        let mut turn = 0;
        eventually(PATIENCE, "pipelines hold their keys", || {
            turn += 1;
            let mut replies = pipeline(&mut client, requests.clone());
            replies.retain(|reply| *reply != Reply::Nil);
            assert_eq!(replies, vec![Reply::Integer(turn); 3]);
            let held = admin.metric("weft_ways_total{way=\"held_pipeline\"}");
            let unlocked = admin.metric("weft_ways_total{way=\"unlocked_read\"}");
            held > 8.0 && (unlocked > 0.0) == (mode == Mode::Cluster)
        });
    }
}

#[test]
fn a_read_sees_what_was_written_before_an_earlier_script_had_its_lock() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = with_snapshots(&shards).through(&proxy, &shards.servers()[0]).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[1].client()];
    let value = shards.key_on(1, "value");
    let requests = scripts_and_reads(&keys(&shards, "count", 3), &vec![value.clone(); 4]);
    eventually(PATIENCE, "the group has read before its locks", || {
        pipeline(&mut client, requests.clone());
        direct.must_ok(&["SET", &value, "old"]);
        let watches = shards.servers()[1].calls("watch");
        proxy.set(Way::Requests, "count0", Fault::Hold);
        let sent = send(&mut client, requests.clone());
        proxy.must_spring();
        let has_read = shards.servers()[1].calls("watch") > watches;
        direct.must_ok(&["SET", &value, "new"]);
        proxy.release();
        for replies in receive(&mut client, sent).chunks(5) {
            assert_eq!(replies[1..], ["new"; 4].map(Reply::from));
        }
        has_read
    });
}

#[test]
fn no_script_passes_a_read_that_meets_a_lock() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for is_first in [true, false] {
            let weft = with_snapshots(&shards).start();
            let [mut client, mut other] = [weft.client(), weft.client()];
            let counters = keys(&shards, &format!("count-{is_first}"), 6);
            let values = keys(&shards, "value", 6);
            let locked = shards.key_on(1, "locked");
            let mut requests = scripts_and_reads(&counters, &values);
            // At the front, these reads take the direct route while the group takes its locks.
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
    for (prefix, shape) in [("script", format!("EVAL {COUNT} 1 @")), ("multi", "MULTI; INCR @; EXEC".to_owned())] {
        let mut turn = 0;
        eventually(PATIENCE, "a pipeline holds its keys", || {
            // Each turn needs new keys: once weft has found a key locked, it keeps that key out of groups for half a minute.
            turn += 1;
            let keys = keys(&shards, &format!("{prefix}{turn}-"), 9);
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
