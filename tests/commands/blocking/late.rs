//! No element is lost to a slow shard: a pop takes nothing after its deadline, and weft gives back what a client has not waited for.

use std::time::Duration;

use super::until_blocked;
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

/// Two shards, and a weft that reaches the second through a wire.
fn behind_a_wire(reply_timeout_ms: u32) -> (Shards, FaultProxy, Weft) {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let setup = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", reply_timeout_ms);
    let weft = setup.through(&wire, &shards.servers()[1]).start();
    (shards, wire, weft)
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
fn a_late_pop_is_repeated_although_the_timeout_of_its_client_has_passed() {
    let (mut shards, wire, weft) = behind_a_wire(1000);
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let mut worker = weft.client();
    for keys in [usual.clone(), format!("{urgent} {usual}")] {
        worker.must_int(&format!("RPUSH {usual} job"), 1);
        wire.set(Way::Requests, "RPOP", Fault::Hold);
        worker.send(&format!("BRPOP {keys} 0.1"));
        wire.must_spring();
        shards.server(1).process().pause();
        wire.release();
        // Only the passing of time makes a pop late.
        std::thread::sleep(Duration::from_millis(900));
        shards.server(1).process().resume();
        assert_eq!(worker.receive(), Reply::array([usual.as_str(), "job"]));
    }
}

#[test]
fn what_is_popped_for_a_client_that_has_left_is_given_back() {
    let (shards, wire, weft) = behind_a_wire(20_000);
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let (mut operator, mut direct) = (weft.client(), shards.servers()[1].client());
    let list = ("RPUSH @ job1 job2 job3", "LRANGE @ 0 -1");
    let set = ("ZADD @ -inf job1 0.1 job2 1e100 job3", "ZRANGE @ 0 -1 WITHSCORES");
    let long = format!("RPUSH @{}", String::from_iter((0..9000).map(|number| format!(" job{number}"))));
    let forms = [
        ((long.as_str(), list.1), "BLMPOP 0 1 @ LEFT COUNT 9000"),
        (list, "BLPOP @ 0"),
        (list, "BRPOP ! @ 0"),
        (list, "BLMPOP 0 2 {@}empty @ LEFT COUNT 2"),
        (list, "BLMPOP 0 1 @ right COUNT 9"),
        (set, "BZPOPMIN @ 0"),
        (set, "BZPOPMAX ! @ 0"),
        (set, "BZMPOP 0 1 @ MAX COUNT 9"),
    ];
    for (((fill, show), pop), is_killed) in forms.into_iter().flat_map(|form| [(form, false), (form, true)]) {
        let [fill, show, pop] = [fill, show, pop].map(|command| command.replace('@', &usual).replace('!', &urgent));
        let mut worker = if is_killed { weft.client_resp3() } else { weft.client() };
        worker.send(&pop);
        until_blocked(&mut operator, 1);
        wire.set(Way::Replies, "job", Fault::Hold);
        direct.must_ok("MULTI");
        for command in [&fill, &format!("EXPIREAT {usual} 9000000000"), &show] {
            direct.must_queue(command);
        }
        let filled = direct.call("EXEC").items().unwrap()[2].clone();
        wire.must_spring();
        // Not even a full memory keeps the element out.
        direct.must_ok("CONFIG SET maxmemory 1");
        if is_killed {
            operator.must_int("CLIENT KILL TYPE normal", 1);
        } else {
            worker.finish_sending();
            operator.call("PING");
        }
        wire.release();
        worker.must_be_closed();
        direct.must_ok("CONFIG SET maxmemory 0");
        assert_eq!(direct.call(&show), filled, "{pop}");
        direct.must_int(&format!("EXPIRETIME {usual}"), 9_000_000_000);
        direct.must_int(&format!("DEL {usual}"), 1);
    }
}

#[test]
fn nothing_is_given_back_to_a_key_that_was_deleted_meanwhile() {
    let (shards, wire, weft) = behind_a_wire(20_000);
    let [far, jobs] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let (mut operator, mut direct) = (weft.client(), shards.servers()[1].client());
    for (fill, pop, deletion, is_back) in [
        ("RPUSH @ parcel", "BLPOP @ 0", "DEL @", false),
        ("RPUSH @ parcel other", "BLPOP @ 0", "UNLINK ! @", false),
        ("ZADD @ 1 parcel", "BZPOPMIN @ 0", "FLUSHDB", false),
        ("RPUSH @ parcel", "BLPOP @ ! 0", "DEL !", true),
    ] {
        let [fill, pop, deletion] = [fill, pop, deletion].map(|command| command.replace('@', &jobs).replace('!', &far));
        let (mut worker, mut deleter) = (weft.client(), weft.client());
        worker.send(&pop);
        until_blocked(&mut operator, 1);
        wire.set(Way::Replies, "parcel", Fault::Hold);
        direct.call(&fill);
        wire.must_spring();
        worker.finish_sending();
        deleter.send(&deletion);
        let name = format!("cmd={}", deletion.split(' ').next().unwrap().to_lowercase());
        eventually(PATIENCE, "weft has the deletion", || operator.call("CLIENT LIST").text().unwrap().contains(&name));
        wire.release();
        assert!(!matches!(deleter.receive(), Reply::Error(_)));
        worker.must_be_closed();
        direct.must_int(&format!("DEL {jobs}"), is_back.into());
    }
}

#[test]
fn an_element_is_given_back_once_although_the_connection_is_cut() {
    let (shards, wire, weft) = behind_a_wire(3000);
    let (jobs, mut operator, mut direct) = (shards.key_on(1, "k"), weft.client(), shards.servers()[1].client());
    for fault in [Fault::Cut, Fault::CutAnswer] {
        let mut worker = weft.client();
        worker.send(&format!("BLPOP {jobs} 0"));
        until_blocked(&mut operator, 1);
        wire.set(Way::Replies, "parcel", Fault::Hold);
        direct.must_int(&format!("RPUSH {jobs} parcel"), 1);
        wire.must_spring();
        operator.must_int("CLIENT KILL TYPE normal", 1);
        wire.set(Way::Requests, "LPUSH", fault);
        wire.release();
        wire.must_spring();
        eventually(PATIENCE, "the element is back", || direct.call(&format!("EXISTS {jobs}")) == 1.into());
        worker.must_be_closed();
        direct.must_reply(&format!("LPOP {jobs} 2"), Reply::array(["parcel"]));
    }
}

#[test]
fn a_client_that_closes_its_sending_half_gets_an_element_that_is_there() {
    let (_shards, _wire, weft) = behind_a_wire(20_000);
    let mut worker = weft.client();
    worker.must_int("RPUSH jobs job", 1);
    worker.send("BLPOP jobs 0");
    worker.finish_sending();
    assert_eq!(worker.receive(), Reply::array(["jobs", "job"]));
}

#[test]
fn the_shard_of_an_empty_key_may_freeze_at_any_step_of_a_pop() {
    // The steps are the hold of the empty key, and the pop.
    for (wired, step) in [(0, "__weft:t:"), (1, "RPOP")] {
        let mut shards = Shards::fixed(Flavor::main(), 2);
        let wire = FaultProxy::start(shards.servers()[wired].address());
        let setup = Weft::setup(&shards).set("upstream.reply_timeout_ms", 60_000).set("transactions.lease_ms", 2000);
        let weft = setup.set("workers", 1).through(&wire, &shards.servers()[wired]).start();
        let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
        let mut worker = weft.client();
        worker.must_int(&format!("RPUSH {usual} job"), 1);
        wire.set(Way::Requests, step, Fault::Hold);
        worker.send(&format!("BRPOP {urgent} {usual} 0"));
        wire.must_spring();
        shards.server(0).process().pause();
        wire.release();
        assert_eq!(worker.receive(), Reply::array([usual.as_str(), "job"]));
        shards.server(0).process().resume();
    }
}

#[test]
fn a_pop_from_a_later_queue_outlasts_a_cut_connection() {
    let (shards, wire, weft) = behind_a_wire(2000);
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let (mut direct, mut workers) = (shards.servers()[1].client(), [weft.client(), weft.client_resp3()]);
    let forms = [("RPUSH @ a b", "BRPOP ! @ 0", "RPOP", "LLEN @"), ("ZADD @ 0.1 b 2 a", "BZPOPMIN ! @ 0", "ZPOPMIN", "ZCARD @")];
    for (fault, worker, (fill, pop, step, count)) in
        [(Fault::CutAnswer, 0, forms[0]), (Fault::CutAnswer, 1, forms[1]), (Fault::Cut, 0, forms[0])]
    {
        let [fill, pop, count] = [fill, pop, count].map(|command| command.replace('@', &usual).replace('!', &urgent));
        let worker = &mut workers[worker];
        worker.must_int(&fill, 2);
        let expected = worker.call(&pop);
        worker.must_int(&format!("DEL {usual}"), 1);
        worker.must_int(&fill, 2);
        wire.set(Way::Requests, step, fault);
        assert_eq!(worker.call(&pop), expected);
        wire.must_spring();
        worker.must_int(&count, 1);
        worker.must_int("DBSIZE", 1);
        eventually(PATIENCE, "the receipt is deleted", || direct.call("KEYS __weft:[tr]*") == Reply::Array(Vec::new()));
        worker.must_int(&format!("DEL {usual}"), 1);
    }
}

#[test]
fn a_pop_that_waits_for_a_lock_lets_an_earlier_key_be_filled() {
    let (shards, _wire, weft) = behind_a_wire(20_000);
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let (mut worker, mut producer) = (weft.client(), weft.client());
    producer.must_int(&format!("RPUSH {usual} job"), 1);
    shards.lock(&usual, "1-1-1-1", 99_999_999_999_999);
    let before = shards.servers()[1].calls("evalsha");
    worker.send(&format!("BRPOP {urgent} {usual} 0"));
    eventually(PATIENCE, "the pop has met the lock", || shards.servers()[1].calls("evalsha") > before + 2);
    producer.must_int(&format!("RPUSH {urgent} hurry"), 1);
    shards.unlock(&usual, "1-1-1-1");
    assert_eq!(worker.receive(), Reply::array([urgent.as_str(), "hurry"]));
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
