//! A request fails, waits for a shard, or is applied only for its own reasons, or to keep its order.

use weft_txn::Script;

use super::{COUNT, OWNER, counts, keys, pipeline, send, setup};
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, eventually};

fn receive(client: &mut Client, count: usize) -> Vec<Reply> {
    (0..count).map(|_| client.receive()).collect()
}

fn first_error(replies: &[Reply]) -> Option<&Reply> {
    replies.iter().find(|reply| matches!(reply, Reply::Error(_)))
}

#[test]
fn transactions_of_one_key_need_no_other_shard() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    for (number, shape) in ["MULTI; APPEND @ mark; PTTL @; EXEC", "MULTI; APPEND @ mark; TTL @; EXEC IFNE @ other"].iter().enumerate() {
        let proxy = FaultProxy::start(shards.servers()[2].address());
        let weft = setup(&shards, "all").through(&proxy, &shards.servers()[2]).set("upstream.reply_timeout_ms", 60_000).start();
        let mut client = weft.client();
        let requests = Vec::from_iter(keys(&shards, &format!("k{number}-"), 9).iter().map(|key| shape.replace('@', key)));
        pipeline(&mut client, requests.clone());
        proxy.set(Way::Requests, "mark", Fault::Hold);
        send(&mut client, requests);
        proxy.must_spring();
        let mut replies = receive(&mut client, 8);
        proxy.release();
        replies.extend(receive(&mut client, 28));
        assert!(replies.chunks(4).all(|replies| replies[3] == Reply::array([8_i64, -1])), "{replies:?}");
    }
}

#[test]
fn slow_scripts_share_no_time_out() {
    const SLOW: &str = "for _ = 1, ARGV[1] do end return redis.call('INCR', KEYS[1])";
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let digest = client.call(&["SCRIPT", "LOAD", SLOW]).text().unwrap();
    let key = shards.key_on(0, "k");
    // Quick calls of the same script come first, so that weft expects nothing else.
    pipeline(&mut client, vec![format!("EVALSHA {digest} 1 {key} 1"); 20]);
    let before = shards.servers()[0].calls("exec");
    let replies = pipeline(&mut client, vec![format!("EVALSHA {digest} 1 {key} 20000000"); 6]);
    assert_eq!(replies, Vec::from_iter((21..27).map(Reply::Integer)));
    assert!(shards.servers()[0].calls("exec") >= before + 6, "each has a reply of its own");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn no_large_job_is_lost_with_the_replies_of_others() {
    const SCRIPT: &str = "EVAL return(redis.call('LPOP',KEYS[1])) 1 jobs";
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = setup(&shards, "all").within(256 << 20).start();
    let mut direct = shards.servers()[0].client();
    for (pop, empty_polls) in [(SCRIPT, 1), (SCRIPT, 64), ("MULTI; LPOP jobs; EXEC", 64)] {
        let mut client = weft.client();
        let pop = pop.to_owned();
        pipeline(&mut client, vec![pop.clone(); empty_polls]);
        direct.must_nil(&["EVAL", "local job = ('x'):rep(3e6) for _ = 1, 64 do redis.call('RPUSH', 'jobs', job) end", "0"]);
        for _ in 0..send(&mut client, vec![pop.clone(); 64]) {
            assert_eq!(first_error(&[client.receive()]), None, "{pop}");
        }
        direct.must_int("LLEN jobs", 0);
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn no_write_loses_its_reply_to_reads_that_have_grown() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = setup(&shards, "all").within(256 << 20).start();
    let script = format!("EVAL {COUNT} 1 count");
    for write in ["INCR count", &script] {
        let mut client = weft.client();
        client.must_ok("MSET count 0 value small");
        // The script in front sends all requests through the scheduler.
        let mut requests = vec![format!("GET value; {write}"); 64];
        requests.insert(0, script.clone());
        pipeline(&mut client, requests.clone());
        client.must_int("SETRANGE value 4999999 x", 5_000_000);
        send(&mut client, requests);
        assert_eq!(client.receive(), Reply::Integer(66));
        for count in 67..131 {
            assert!(matches!(client.receive(), Reply::Bulk(value) if value.len() == 5_000_000), "{write}");
            assert_eq!(client.receive(), Reply::Integer(count));
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn large_jobs_of_many_shards_wait_until_the_client_has_read_earlier_ones() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").within(256 << 20).start();
    let mut client = weft.client();
    let keys = keys(&shards, "job", 128);
    let takes = Vec::from_iter(keys.iter().map(|key| format!("EVAL return(redis.call('GETDEL',KEYS[1])) 1 {key}")));
    pipeline(&mut client, takes.clone());
    for key in &keys {
        client.must_int(&format!("SETRANGE {key} 2999999 x"), 3_000_000);
    }
    for _ in 0..send(&mut client, takes) {
        assert_eq!(first_error(&[client.receive()]), None);
    }
    client.must_int("DBSIZE", 0);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn large_replies_of_quick_shards_leave_room_for_those_of_a_distant_one() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[0]).within(256 << 20).start();
    let mut client = weft.client();
    let keys = keys(&shards, "job", 96);
    let takes = Vec::from_iter(keys.iter().map(|key| format!("EVAL return(redis.call('GETDEL',KEYS[1])) 1 {key}")));
    pipeline(&mut client, takes.clone());
    for key in &keys {
        let size = if shards.shard_of(key) == 0 { 300_000 } else { 5_000_000 };
        client.must_int(&format!("SETRANGE {key} {} x", size - 1), size);
    }
    proxy.set_latency(std::time::Duration::from_millis(40));
    for _ in 0..send(&mut client, takes) {
        assert_eq!(first_error(&[client.receive()]), None);
    }
    client.must_int("DBSIZE", 0);
}

#[test]
fn no_record_keeps_what_another_request_has_read() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let keys = keys(&shards, "k", 3);
    client.must_ok(&["SET", &keys[0], &"x".repeat(8000)]);
    let request = format!("MULTI; EXPIRE {0} 600; INCR {1}; EXEC; MGET {0} {1}; DEL {1} {2}", keys[0], keys[1], keys[2]);
    assert_eq!(first_error(&pipeline(&mut client, [request])), None);
    let largest = "local most = 0 for _, key in ipairs(redis.call('KEYS', '__weft:t:*')) do \
        most = math.max(most, redis.call('STRLEN', key)) end return most";
    let largest = shards.servers()[0].client().call(&["EVAL", largest, "0"]);
    assert!(matches!(largest, Reply::Integer(0..1000)), "{largest:?}");
}

#[test]
fn a_blocked_client_is_served_between_two_scripts_across_shards() {
    const PUSH: &str = "redis.call('INCR',KEYS[2])return(redis.call('LPUSH',KEYS[1],1))";
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let [mut producer, mut consumer] = [weft.client(), weft.client()];
    let keys = keys(&shards, "k", 3);
    let pushes = [1, 2].map(|at| format!("EVAL {PUSH} 2 {} {}", keys[0], keys[at]));
    pipeline(&mut producer, pushes.clone());
    producer.must_int(&["DEL", &keys[0]], 1);
    send(&mut consumer, [format!("BRPOP {} 0", keys[0])]);
    eventually(PATIENCE, "the consumer waits", || producer.call("INFO clients").text().unwrap().contains("\nblocked_clients:1"));
    assert_eq!(pipeline(&mut producer, pushes), [1, 1].map(Reply::Integer));
    assert_eq!(consumer.receive(), Reply::array([keys[0].as_str(), "1"]));
}

#[test]
fn the_messages_of_scripts_keep_their_order() {
    const TELL: &str = "redis.call('INCR',KEYS[1])return(redis.call('PUBLISH','news',ARGV[1]))";
    for (order, count) in [("all", 1), ("none", 3)] {
        let shards = Shards::start(Mode::Static, Flavor::main(), count);
        let weft = setup(&shards, order).start();
        let [mut client, mut subscriber] = [weft.client(), weft.client()];
        client.call(&format!("EVAL {TELL} 1 a first"));
        subscriber.call("SUBSCRIBE news");
        for _ in 0..10 {
            pipeline(
                &mut client,
                [
                    format!("EVAL {TELL} 1 a 0; BITFIELD bits INCRBY u8 0 1"),
                    format!("EVAL {TELL} 1 b 1; EVAL {TELL} 1 a 2; PUBLISH news 3"),
                ],
            );
            assert_eq!(receive(&mut subscriber, 4), ["0", "1", "2", "3"].map(|text| Reply::array(["message", "news", text])), "{order}");
        }
    }
}

#[test]
fn a_condition_is_judged_after_the_read_before_it() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[0]).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[0].client()];
    let [lease, counter] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    direct.must_ok(&["SET", &lease, "held"]);
    proxy.set(Way::Requests, format!("EVALSHA\r\n$40\r\n{}", Script::Commit.sha1()), Fault::Hold);
    send(&mut client, [format!("MULTI; INCR {counter}; STRLEN {lease}; EXEC; MULTI; INCR {counter}; EXEC NX {lease}")]);
    proxy.must_spring();
    // Like an expiry, this passes all locks.
    direct.must_int(&["DEL", &lease], 1);
    proxy.release();
    let replies = receive(&mut client, 7);
    assert_eq!(replies[3], Reply::array([1_i64, 0]));
    assert_eq!(replies[6], Reply::array([2_i64]));
}

#[test]
fn a_prepare_that_outlasts_its_lease_fails_no_transaction_for_a_condition() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let patient = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).set("transactions.patience_ms", 600_000);
    let weft = patient.set("transactions.lease_ms", 500).through(&proxy, &shards.servers()[0]).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[0].client()];
    let [version, absent, lease] = ["version", "absent", "lease"].map(|name| shards.key_on(0, name));
    direct.must_ok(&["SET", &version, "1"]);
    for (condition, is_met) in [(format!("IFEQ {version} 1"), true), (format!("NX {version}"), false), (format!("XX {lease}"), false)] {
        let keys = keys(&shards, &condition[..2], 6);
        let first = format!("MULTI; APPEND {} mark; INCR {}; EXEC {condition}; INCR {}", keys[0], keys[1], keys[2]);
        let second = format!("MULTI; APPEND {} mark; INCR {}; EXEC NX {absent}; INCR {}", keys[3], keys[5], keys[4]);
        direct.must_ok(&["SET", &lease, "held", "EX", "300"]);
        proxy.set(Way::Requests, "mark", Fault::Hold);
        send(&mut client, [first, second]);
        proxy.must_spring();
        direct.must_int(&["PEXPIRE", &lease, "800"], 1);
        eventually(PATIENCE, "the key expires, later than the locks", || direct.call(&["EXISTS", &lease]) == Reply::Integer(0));
        proxy.release();
        let replies = receive(&mut client, 10);
        assert_eq!(first_error(&replies), None, "{condition}");
        assert_eq!(replies[3] == Reply::array([4_i64, 1]), is_met, "{condition}");
        assert_eq!([&replies[4], &replies[8], &replies[9]], [&Reply::Integer(1), &Reply::array([4_i64, 1]), &Reply::Integer(1)]);
        client.must_int(&["EXISTS", &keys[0], &keys[1]], if is_met { 2 } else { 0 });
    }
}

#[test]
fn a_slow_transaction_with_an_expiring_condition_keeps_no_other_key_locked() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let patient = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).set("transactions.patience_ms", 600_000);
    let weft = patient.through(&proxy, &shards.servers()[0]).start();
    let mut client = weft.client();
    let lease = shards.key_on(1, "lease");
    client.must_ok(&["SET", &lease, "me", "EX", "300"]);
    let keys = keys(&shards, "k", 6);
    let request = |keys: &[String]| format!("MULTI; APPEND {} mark; INCR {}; EXEC IFEQ {lease} me; INCR {}", keys[0], keys[1], keys[2]);
    proxy.set(Way::Requests, "mark", Fault::Hold);
    send(&mut client, keys.chunks(3).map(request));
    proxy.must_spring();
    weft.client().must_int(&["INCR", &keys[2]], 1);
    proxy.release();
    let replies = receive(&mut client, 10);
    assert_eq!(replies[3..5], [Reply::array([4_i64, 1]), Reply::Integer(2)]);
    assert_eq!(replies[8..], [Reply::array([4_i64, 1]), Reply::Integer(1)]);
}

#[test]
fn a_request_waits_for_no_lock_of_a_later_one() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let [free, locked] = ["free", "locked"].map(|name| shards.key_on(0, name));
    for last in [format!("INCR {free}"), format!("EVAL {COUNT} 1 {free}")] {
        pipeline(&mut client, [last.clone(), format!("DEL {free}")]);
        shards.lock(&locked, OWNER, u64::MAX / 2);
        send(&mut client, [format!("MULTI; INCR {free}; EXEC; INCR {locked}"), last]);
        assert_eq!(receive(&mut client, 3)[2], Reply::array([1_i64]));
        shards.unlock(&locked, OWNER);
        assert_eq!(receive(&mut client, 2)[1], Reply::Integer(2));
    }
}

#[test]
fn a_pause_of_writes_holds_up_no_read_before_a_write() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[0].client()];
    let key = shards.key_on(0, "k");
    client.must_int(&["INCR", &key], 1);
    direct.must_ok("CLIENT PAUSE 60000 WRITE");
    send(&mut client, [format!("MULTI; GET {key}; EXEC; INCR {key}")]);
    assert_eq!(receive(&mut client, 3)[2], Reply::array(["1"]));
    direct.must_ok("CLIENT UNPAUSE");
    assert_eq!(client.receive(), Reply::Integer(2));
}

#[test]
fn reads_that_cannot_lock_their_keys_during_a_pause_of_writes_go_without() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).start();
    let mut client = weft.client();
    let keys = keys(&shards, "k", 4);
    pipeline(&mut client, keys.iter().map(|key| format!("INCR {key}")));
    let mut operators = Vec::from_iter(shards.servers().iter().map(|server| server.client()));
    operators.iter_mut().for_each(|operator| operator.must_ok("CLIENT PAUSE 60000 WRITE"));
    send(&mut client, keys[..3].iter().map(|key| format!("GET {key}")).chain([format!("INCR {}", keys[3])]));
    assert_eq!(receive(&mut client, 3), ["1"; 3].map(Reply::from));
    operators.iter_mut().for_each(|operator| operator.must_ok("CLIENT UNPAUSE"));
    assert_eq!(client.receive(), Reply::Integer(2));
}

#[test]
fn a_lost_hold_fails_only_requests_that_a_write_has_overtaken() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[2].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[2]).start();
    let [mut client, mut direct] = [weft.client(), shards.servers()[2].client()];
    let keys = keys(&shards, "k", 6);
    pipeline(&mut client, counts(&keys));
    // A pipeline that does not get its locks quickly goes without any, and cannot show the case.
    eventually(PATIENCE, "a pipeline holds its keys", || {
        for key in &keys {
            client.must_ok(&["SET", key, "0"]);
        }
        proxy.set(Way::Requests, ":__weft:client", Fault::Hold);
        send(&mut client, counts(&keys));
        proxy.must_spring();
        let is_held = direct.call(&["EXISTS", &shards.lock_of(&keys[2]), &shards.lock_of(&keys[5])]) == Reply::Integer(2);
        direct.call(&["DEL", "__weft:g"]);
        proxy.release();
        let mut replies = receive(&mut client, 6);
        if is_held {
            assert!(matches!(replies.remove(2), Reply::Error(text) if text.starts_with("LOCKWAIT")));
            assert_eq!(replies, vec![Reply::Integer(1); 5]);
            client.must_bulk(&["GET", &keys[2]], "0");
        }
        is_held
    });
}

#[test]
fn the_sweeper_leaves_a_slow_pipeline_its_locks() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let server = &shards.servers()[2];
    let proxy = FaultProxy::start(server.address());
    let patient = setup(&shards, "all").set("upstream.reply_timeout_ms", 60_000).set("transactions.lease_ms", 20_000);
    let weft = patient.through(&proxy, server).start();
    let _sweeper = setup(&shards, "all").set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
    let mut client = weft.client();
    let keys = keys(&shards, "k", 6);
    let mut count = 1;
    pipeline(&mut client, counts(&keys));
    // A pipeline that does not get its locks quickly goes without any, and cannot show the case.
    eventually(PATIENCE, "a pipeline holds its keys", || {
        proxy.set(Way::Requests, ":__weft:client", Fault::Hold);
        send(&mut client, counts(&keys));
        proxy.must_spring();
        let is_locked = || server.client().call(&["EXISTS", &shards.lock_of(&keys[2])]) == Reply::Integer(1);
        let was_held = is_locked();
        let visits = server.calls("hkeys");
        eventually(PATIENCE, "the sweeper visits the hold", || !is_locked() || server.calls("hkeys") > visits + 8);
        proxy.release();
        count += 1;
        assert_eq!(receive(&mut client, 6), vec![Reply::Integer(count); 6]);
        was_held
    });
}
