//! Workers at a full queue take their jobs side by side.

use std::collections::BTreeSet;

use super::{QUIET, until_blocked};
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, Reply, Shards, Way, Weft};

/// A key's backlog, and a blocking command that takes from it.
const FORMS: [(&str, &str); 5] = [
    ("RPUSH {q} job0 job1 job2", "BLPOP {q} 0"),
    ("RPUSH {q} job0 job1 job2", "BLMPOP 0 2 {q}empty {q} LEFT"),
    ("RPUSH {q} job0 job1 job2", "BLMOVE {q} {q}taken LEFT LEFT 0"),
    ("ZADD {q} 0 job0 1 job1 2 job2", "BZPOPMIN {q} 0"),
    ("ZADD {q} 0 job0 1 job1 2 job2", "BZMPOP 0 1 {q} MIN"),
];

#[track_caller]
fn must_get(client: &mut Client, job: &str) {
    let reply = String::from_utf8(client.receive_frame()).unwrap();
    assert!(reply.contains(job), "{reply}");
}

#[test]
fn a_pop_reaches_its_shard_while_an_earlier_one_is_unanswered() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[shards.shard_of("{q}")];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).set("workers", 1).through(&wire, server).start();
    // Clients of different protocols share no connection to a shard.
    let (mut first, mut second) = (weft.client_resp3(), weft.client());
    for (fill, pop) in FORMS {
        second.must_int(fill, 3);
        second.send(pop);
        must_get(&mut second, "job0");
        wire.set(Way::Replies, "job1", Fault::Hold);
        first.send(pop);
        wire.must_spring();
        second.send(pop);
        must_get(&mut second, "job2");
        wire.release();
        must_get(&mut first, "job1");
    }
}

#[test]
fn only_the_first_pop_from_a_full_queue_probes_its_shard() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let mut client = weft.client();
    client.must_int("RPUSH jobs a b c d", 4);
    for job in ["a", "b", "c", "d"] {
        client.must_reply("BLPOP jobs 0", Reply::array(["jobs", job]));
    }
    assert_eq!(shards.servers()[shards.shard_of("jobs")].calls("hdel"), 1);
}

#[test]
fn a_newcomer_leaves_an_element_to_a_client_that_has_blocked() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut direct = shards.servers()[shards.shard_of("jobs")].client();
    let (mut blocked, mut newcomer) = (weft.client(), weft.client());
    for _ in 0..20 {
        until_blocked(&mut newcomer, 0);
        blocked.send("BLPOP jobs 0");
        until_blocked(&mut newcomer, 1);
        direct.must_int("RPUSH jobs first second", 2);
        newcomer.must_reply("BLPOP jobs 0", Reply::array(["jobs", "second"]));
        assert_eq!(blocked.receive(), Reply::array(["jobs", "first"]));
    }
}

#[test]
fn an_urgent_job_blocks_no_worker_at_the_full_queue_behind_it() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[0].address());
    let weft = Weft::setup(&shards).set("workers", 1).through(&wire, &shards.servers()[0]).start();
    let [urgent, usual] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let (mut blocked, mut both, mut other) = (weft.client_resp3(), weft.client(), weft.client());
    blocked.send(&format!("BLPOP {urgent} 0"));
    until_blocked(&mut other, 1);
    other.must_int(&format!("RPUSH {usual} job0 job1 job2"), 3);
    wire.set(Way::Requests, "LPOP", Fault::Hold);
    shards.servers()[0].client().must_int(&format!("RPUSH {urgent} hurry"), 1);
    wire.must_spring();
    other.must_reply(&format!("BLPOP {usual} 0"), Reply::array([usual.as_str(), "job0"]));
    // This worker waits for its turn, and has found no key empty.
    both.send(&format!("BLPOP {urgent} {usual} 0"));
    until_blocked(&mut other, 2);
    other.must_reply(&format!("BLPOP {usual} 0"), Reply::array([usual.as_str(), "job1"]));
    wire.release();
    must_get(&mut blocked, "hurry");
    must_get(&mut both, "job2");
}

#[test]
fn moves_from_one_list_commit_together_and_each_gets_its_own_result() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let source = shards.key_on(0, "jobs");
        let lists = Vec::from_iter((0..10).map(|number| shards.key_on(1 + number % 2, &format!("taken{number}:"))));
        let mut client = weft.client();
        let mut workers: Vec<Client> = lists.iter().map(|_| weft.client()).collect();
        client.must_ok(&["SET", &lists[4], "no list"]);
        let mut jobs = BTreeSet::from_iter((0..181).map(|job| job.to_string()));
        client.must_int(&format!("RPUSH {source} {}", Vec::from_iter(jobs.iter().cloned()).join(" ")), 181);
        for side in ["LEFT", "RIGHT"].repeat(10) {
            for (worker, list) in workers.iter_mut().zip(&lists) {
                worker.send(&["BLMOVE", &source, list, side, "LEFT", "0"]);
            }
            for (worker, list) in workers.iter_mut().zip(&lists) {
                let reply = worker.receive();
                if *list == lists[4] {
                    assert!(format!("{reply:?}").contains("WRONGTYPE"), "{reply:?}");
                    continue;
                }
                assert!(jobs.remove(&reply.text().unwrap()), "{reply:?} is delivered once");
                client.must_reply(&["LPOP", list, "2"], Reply::array([reply]));
            }
        }
        client.must_reply(&["LRANGE", &source, "0", "-1"], Reply::array(jobs.iter().map(String::as_str)));
        // A commit moves its transaction from the lock set to the record index.
        let commits = shards.servers()[0].calls("smove");
        assert!((1..180).contains(&commits), "{commits}");
    }
}

#[test]
fn a_large_element_shares_no_record_with_other_moves() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).through(&wire, &shards.servers()[1]).start();
    let [source, destination] = [0, 1].map(|shard| shards.key_on(shard, "jobs"));
    let mut client = weft.client();
    // The first move runs alone, and the others queue behind it. Then come three small jobs, four large ones, and two small ones.
    let sizes = [1, 1, 1, 1, 100_000, 100_000, 100_000, 100_000, 1, 1];
    let jobs = Vec::from_iter(sizes.iter().enumerate().map(|(number, size)| number.to_string().repeat(*size)));
    for job in &jobs {
        client.call(&["RPUSH", &source, job]);
    }
    let mut workers = sizes.map(|_| weft.client());
    wire.set(Way::Requests, &destination, Fault::Hold);
    for (number, worker) in workers.iter_mut().enumerate() {
        worker.send(&["LMOVE", &source, &destination, "LEFT", "RIGHT"]);
        if number == 0 {
            wire.must_spring();
        }
    }
    client.must_stay_silent(QUIET);
    wire.release();
    let mut taken = workers.map(|mut worker| worker.receive().text().unwrap());
    taken.sort();
    assert!(taken[..] == jobs[..]);
    client.must_reply(&["LRANGE", &destination, "0", "-1"], Reply::array(jobs.iter().map(String::as_str)));
    // A commit moves its transaction from the lock set to the record index.
    let commits = shards.servers()[0].calls("smove");
    assert!((7..10).contains(&commits), "{commits}");
}
