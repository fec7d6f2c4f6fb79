//! A pop that reaches its shard after its deadline takes nothing.

use std::time::{Duration, Instant};

use crate::support::{Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, eventually};

/// A write that fills the key `@` with two jobs, a blocking command that takes one, and the command that counts them.
const FORMS: [(&str, &str, &str); 6] = [
    ("RPUSH @ a b", "BRPOP @ 1", "LLEN @"),
    ("RPUSH @ a b", "BLPOP {@}empty @ 1", "LLEN @"),
    ("RPUSH @ a b", "BLMPOP 1 1 @ LEFT COUNT 1", "LLEN @"),
    ("RPUSH @ a b", "BLMOVE @ {@}taken LEFT LEFT 1", "LLEN @"),
    ("ZADD @ 1 a 2 b", "BZPOPMIN @ 1", "ZCARD @"),
    ("ZADD @ 1 a 2 b", "BZMPOP 1 1 @ MAX", "ZCARD @"),
];

/// Lets the pop that `wire` holds arrive after `delay`. The wire holds the next pop too, so an unexpected one would never arrive.
fn delay_pop(wire: &FaultProxy, delay: Duration) {
    wire.must_spring();
    // Only the passing of time makes a pop late.
    std::thread::sleep(delay);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    wire.release();
}

#[test]
fn a_shard_that_wakes_runs_no_pop_that_weft_has_given_up() {
    for (mode, isolation) in [(Mode::Static, "strict"), (Mode::Cluster, "relaxed")] {
        let mut shards = Shards::start_with(mode, Flavor::main(), 3, &["--cluster-node-timeout", "600000"]);
        let weft = Weft::setup(&shards).set("workers", 1).set("isolation", isolation).set("upstream.reply_timeout_ms", 1000).start();
        let keys = Vec::from_iter((0..FORMS.len()).map(|number| shards.key_on(0, &format!("jobs{number}:"))));
        let mut workers = FORMS.map(|_| weft.client());
        for ((fill, pop, _), (worker, key)) in FORMS.iter().zip(workers.iter_mut().zip(&keys)) {
            worker.must_int(&fill.replace('@', key), 2);
            worker.call(&pop.replace('@', key));
        }
        shards.server(0).process().pause();
        for ((_, pop, _), (worker, key)) in FORMS.iter().zip(workers.iter_mut().zip(&keys)) {
            worker.send(&pop.replace('@', key));
        }
        for worker in &mut workers {
            let reply = worker.receive();
            assert!(matches!(reply, Reply::Error(_) | Reply::NilArray), "{reply:?}");
        }
        shards.server(0).process().resume();
        // The server reads its old connections before it answers on a new one.
        let mut direct = shards.servers()[0].client();
        direct.call("PING");
        for ((_, _, count), key) in FORMS.iter().zip(&keys) {
            direct.must_int(&count.replace('@', key), 1);
        }
    }
}

#[test]
fn a_late_pop_is_repeated_only_for_a_client_that_still_waits() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 2000).through(&wire, &shards.servers()[1]).start();
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let mut direct = shards.servers()[1].client();
    // With both keys, the pop is a transaction.
    for keys in [usual.clone(), format!("{urgent} {usual}")] {
        direct.must_int(&format!("RPUSH {usual} job"), 1);
        for stays in [false, true] {
            let mut worker = weft.client();
            wire.set(Way::Requests, "RPOP", Fault::Hold);
            worker.send(&format!("BRPOP {keys} 0"));
            wire.must_spring();
            if !stays {
                worker.finish_sending();
            }
            // Only the passing of time makes a pop late.
            std::thread::sleep(Duration::from_millis(1100));
            wire.release();
            if stays {
                assert_eq!(worker.receive(), Reply::array([usual.as_str(), "job"]));
            } else {
                worker.must_be_closed();
            }
        }
    }
}

#[test]
fn a_late_pop_is_repeated_although_the_timeout_of_its_client_has_passed() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 20_000).through(&wire, &shards.servers()[1]).start();
    let (mut worker, jobs) = (weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("RPUSH {jobs} job"), 1);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 1"));
    wire.must_spring();
    // Only the passing of time makes a pop late, and after half a lease its shard stalled.
    std::thread::sleep(Duration::from_millis(3500));
    wire.release();
    assert_eq!(worker.receive(), Reply::array([jobs.as_str(), "job"]));
}

#[test]
fn a_late_pop_of_the_last_attempt_is_repeated() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 20_000).through(&wire, &shards.servers()[1]).start();
    let (mut worker, jobs) = (weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("DEL {jobs}"), 0);
    // The first attempt finds the list empty, and outlasts the timeout. The last one begins with TYPE.
    wire.set_latency(Duration::from_millis(5));
    wire.set(Way::Requests, "TYPE", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0.001"));
    wire.must_spring();
    shards.servers()[1].client().must_int(&format!("RPUSH {jobs} job"), 1);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    wire.release();
    wire.must_spring();
    // Only the passing of time makes a pop late.
    std::thread::sleep(Duration::from_millis(3500));
    wire.release();
    assert_eq!(worker.receive(), Reply::array([jobs.as_str(), "job"]));
}

#[test]
fn a_shard_that_stays_slow_serves_the_repeated_pop() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    // The patience for transactions does not shorten the deadline of a pop at one shard.
    let setup = Weft::setup(&shards).set("upstream.reply_timeout_ms", 20_000).set("transactions.patience_ms", 2000);
    let weft = setup.set("workers", 1).through(&wire, &shards.servers()[1]).start();
    let (mut worker, jobs) = (weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("RPUSH {jobs} job"), 1);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0"));
    for delay_ms in [3500, 6500] {
        delay_pop(&wire, Duration::from_millis(delay_ms));
    }
    assert_eq!(worker.receive(), Reply::array([jobs.as_str(), "job"]));
}

#[test]
fn a_shard_that_stays_slow_serves_pops_for_as_long_as_weft_waits_for_a_write() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 5000).through(&wire, &shards.servers()[1]).start();
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let mut worker = weft.client();
    worker.must_int(&format!("RPUSH {usual} a b c"), 3);
    // Only the first pop is repeated. The last one is a transaction.
    for (keys, pops, job) in [(usual.clone(), 2, "c"), (usual.clone(), 1, "b"), (format!("{urgent} {usual}"), 1, "a")] {
        wire.set(Way::Requests, "RPOP", Fault::Hold);
        worker.send(&format!("BRPOP {keys} 0"));
        for _ in 0..pops {
            delay_pop(&wire, Duration::from_millis(4100));
        }
        assert_eq!(worker.receive(), Reply::array([usual.as_str(), job]));
        wire.disarm();
    }
}

#[test]
fn a_pop_with_a_long_deadline_does_not_keep_other_clients_on_a_dead_connection() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 4000).through(&wire, &shards.servers()[1]).start();
    let (mut worker, mut reader, jobs) = (weft.client(), weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("RPUSH {jobs} a b"), 2);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0"));
    delay_pop(&wire, Duration::from_millis(3300));
    wire.must_spring();

    // The server answers on other connections, so weft gives this one up after the reply timeout. The pop has three times as long.
    let sent = Instant::now();
    reader.send(&format!("LLEN {jobs}"));
    let reply = worker.receive();
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("UNKNOWN")), "{reply:?}");
    assert_eq!(reader.receive(), Reply::Integer(2));
    assert!(sent.elapsed() < Duration::from_secs(11));
}

#[test]
fn a_shard_that_wakes_runs_no_pop_that_was_given_up_after_a_long_deadline() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 4000).through(&wire, &shards.servers()[1]).start();
    let (mut worker, jobs) = (weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("RPUSH {jobs} a b"), 2);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0"));
    delay_pop(&wire, Duration::from_millis(3300));
    wire.must_spring();
    let scripts = shards.servers()[1].calls("evalsha");
    shards.server(1).process().pause();
    wire.release();
    let reply = worker.receive();
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("UNKNOWN")), "{reply:?}");

    shards.server(1).process().resume();
    eventually(PATIENCE, "the pop has arrived", || shards.servers()[1].calls("evalsha") > scripts);
    shards.servers()[1].client().must_int(&format!("LLEN {jobs}"), 2);
}

#[test]
fn a_single_delay_leaves_the_deadline_short() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 20_000).through(&wire, &shards.servers()[1]).start();
    let (mut worker, jobs) = (weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("RPUSH {jobs} a b"), 2);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0"));
    delay_pop(&wire, Duration::from_millis(2100));
    wire.must_spring();
    wire.release();
    assert_eq!(worker.receive(), Reply::array([jobs.as_str(), "b"]));

    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0"));
    wire.must_spring();
    worker.finish_sending();
    delay_pop(&wire, Duration::from_millis(2100));
    worker.must_be_closed();
    shards.servers()[1].client().must_int(&format!("LLEN {jobs}"), 1);
}

#[test]
fn a_late_pop_across_shards_is_repeated_although_its_connection_was_given_up() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let setup = Weft::setup(&shards).set("upstream.reply_timeout_ms", 2000).set("transactions.patience_ms", 20_000);
    let setup = setup.set("transactions.lease_ms", 1000).set("transactions.lock_wait_timeout_ms", 1500);
    let weft = setup.set("workers", 1).through(&wire, &shards.servers()[1]).start();
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let mut worker = weft.client();
    worker.must_int(&format!("RPUSH {usual} a b"), 2);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.must_reply(&format!("BRPOP {urgent} {usual} 0"), Reply::array([usual.as_str(), "b"]));
    assert!(wire.has_sprung());
    wire.release();
    worker.must_int(&format!("LLEN {usual}"), 1);
}

#[test]
fn a_pop_across_shards_takes_nothing_after_the_patience_for_transactions() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let setup = Weft::setup(&shards).set("upstream.reply_timeout_ms", 20_000).set("transactions.patience_ms", 1000);
    let weft = setup.set("workers", 1).set("transactions.lease_ms", 20_000).through(&wire, &shards.servers()[1]).start();
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let mut worker = weft.client();
    worker.must_int(&format!("RPUSH {usual} job"), 1);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.must_err(&format!("BRPOP {urgent} {usual} 0"), "TXNUNKNOWN");
    wire.release();
    // This write waits for the transaction's lock, and so for its outcome.
    worker.must_int(&format!("RPUSH {urgent} job"), 1);
    worker.must_int(&format!("LLEN {usual}"), 1);
}

#[test]
fn a_late_pop_is_not_repeated_for_a_client_that_was_killed() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 20_000).through(&wire, &shards.servers()[1]).start();
    let (mut worker, mut operator, jobs) = (weft.client(), weft.client(), shards.key_on(1, "jobs"));
    worker.must_int(&format!("RPUSH {jobs} job"), 1);
    wire.set(Way::Requests, "RPOP", Fault::Hold);
    worker.send(&format!("BRPOP {jobs} 0"));
    wire.must_spring();
    operator.must_int("CLIENT KILL TYPE normal", 1);
    // Only the passing of time makes a pop late.
    std::thread::sleep(Duration::from_millis(3500));
    wire.release();
    worker.must_be_closed();
    shards.servers()[1].client().must_int(&format!("LLEN {jobs}"), 1);
}

#[test]
fn a_shard_that_cannot_check_a_deadline_serves_pops_all_the_same() {
    let shards = Shards::fixed(Flavor::main(), 2);
    // A lock check may need a script too.
    let weft = Weft::setup(&shards).set("isolation", "relaxed").start();
    let (mut client, jobs) = (weft.client(), shards.key_on(0, "jobs"));
    client.must_int(&format!("RPUSH {jobs} -time -evalsha"), 2);
    for rule in ["-time", "-evalsha"] {
        shards.servers()[0].client().must_ok(&format!("ACL SETUSER default {rule}"));
        client.must_reply(&format!("BLPOP {jobs} 0"), Reply::array([jobs.as_str(), rule]));
    }
}

#[test]
fn a_pop_with_a_deadline_has_the_reply_of_a_server() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (server, jobs) = (&shards.servers()[0], shards.key_on(0, "jobs"));
    for protocol in ["HELLO 2", "HELLO 3"] {
        let mut clients = [server.client(), weft.client()];
        for client in &mut clients {
            client.send(protocol);
            client.receive_frame();
        }
        for score in ["-inf", "-0", "0.1", "1e-310", "9007199254740993", "1e100", "inf"] {
            for pop in ["BZPOPMIN @ 0", "BZPOPMAX {@}empty @ 0", "BZMPOP 0 1 @ MIN COUNT 2", "BLPOP @ 0"] {
                let [expected, reply] = clients.each_mut().map(|client| {
                    client.call(&format!("ZADD {jobs} {score} job"));
                    client.send(&pop.replace('@', &jobs));
                    let reply = String::from_utf8(client.receive_frame()).unwrap();
                    client.call(&format!("DEL {jobs}"));
                    reply
                });
                assert_eq!(reply, expected, "{protocol}: {pop}");
            }
        }
    }
}
