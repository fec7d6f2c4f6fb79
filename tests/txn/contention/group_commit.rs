//! Transactions over the same shards without a common key. Many concurrent ones form a group, and none of them waits for another's lock.

use std::collections::BTreeSet;
use std::rc::Rc;

use weft_txn::Script;

use super::{Held, PATIENT, counted, exec, is_record, must_have_no_locks, send_exec};
use crate::support::{Client, Fault, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, eventually};

const OWNER: &str = "1-1-1-1";

/// All clients are on one worker, so that the test knows which transactions form a group.
pub(super) fn one_worker() -> Vec<(&'static str, u64)> {
    [PATIENT, &[("workers", 1)]].concat()
}

impl Held {
    /// Increments of two keys that no other client uses, one on each shard.
    pub(super) fn own(&self, name: &str) -> Vec<String> {
        [0, 1].map(|shard| format!("INCR {}", self.shards.key_on(shard, name))).into()
    }

    /// Clients that have sent their transactions. One of these is under way, like the owner's. All others wait to form a group.
    fn many(&self, transactions: &[Vec<String>]) -> Vec<Client> {
        let mut clients: Vec<Client> = transactions.iter().map(|_| self.weft.client()).collect();
        clients.iter_mut().zip(transactions).for_each(|(client, commands)| send_exec(client, commands));
        let mut looker = self.weft.client();
        eventually(PATIENCE, "they wait for company", || counted(&mut looker, "lane_waits") == clients.len() - 1);
        clients
    }
}

#[test]
fn those_that_come_while_others_are_under_way_go_together() {
    let mut held = Held::start(&one_worker());
    let all: Vec<Vec<String>> = (0..10)
        .map(|index| {
            let mut commands = held.own(&format!("own{index}:"));
            // A failing command affects only its own client.
            commands.push(commands[0].replace("INCR", "LLEN"));
            commands.push(format!("INCRBY {} {index}", commands[1].replace("INCR ", "")));
            commands
        })
        .collect();
    let mut clients = held.many(&all);
    held.release();
    for (index, client) in clients.iter_mut().enumerate() {
        let reply = client.receive();
        let Some([Reply::Integer(1), Reply::Integer(1), Reply::Error(wrong), sum]) = reply.items() else { panic!("{reply:?}") };
        assert!(wrong.starts_with("WRONGTYPE"), "{wrong}");
        assert_eq!(*sum, Reply::Integer(1 + index as i64));
    }
    // One record of the owner, one of the transaction that did not wait, and one of the group.
    for shard in [0, 1] {
        let records = held.shards.internal_keys().into_iter().filter(|(at, name)| *at == shard && is_record(name)).count();
        assert!(records <= 3, "{records} transactions");
    }
    must_have_no_locks(&held.shards);
}

#[test]
fn who_meets_a_lock_at_a_shard_holds_up_none_of_its_company() {
    let shards = Rc::new(Shards::start(Mode::Static, Flavor::main(), 2));
    // It holds its locks until the test releases it.
    let mut theirs = Held::over(&shards, "k", &[PATIENT, &[("upstream.reply_timeout_ms", 60_000)]].concat());
    let mut ours = Held::over(&shards, "other", &one_worker());
    let mut clients = ours.many(&[ours.own("first"), ours.own("before"), theirs.increments(), ours.own("behind")]);
    ours.release();
    for index in [0, 1, 3] {
        assert_eq!(clients[index].receive(), Reply::array([1, 1]));
    }
    // Later transactions succeed too.
    assert_eq!(exec(&mut ours.weft.client(), &ours.own("later")), Reply::array([1, 1]));
    theirs.release();
    assert_eq!(clients[2].receive(), Reply::array([2, 2]));
    must_have_no_locks(&shards);
}

#[test]
fn a_transaction_whose_keys_are_taken_joins_a_waiting_group_and_does_not_hold_it_up() {
    let shards = Rc::new(Shards::start(Mode::Static, Flavor::main(), 2));
    let mut theirs = Held::over(&shards, "k", &[PATIENT, &[("upstream.reply_timeout_ms", 60_000)]].concat());
    let mut ours = Held::over(&shards, "other", &one_worker());
    // The first one meets their locks, and keeps the latches that the third one needs.
    let mut clients = ours.many(&[theirs.increments(), ours.own("before"), theirs.increments(), ours.increments(), ours.own("behind")]);
    ours.release();
    assert_eq!([1, 3, 4].map(|index| clients[index].receive()), [[1, 1], [2, 2], [1, 1]].map(Reply::array));
    theirs.release();
    assert_eq!([0, 2].map(|index| clients[index].receive()), [[2, 2], [3, 3]].map(Reply::array));
    must_have_no_locks(&shards);
}

#[test]
fn a_group_stays_together_while_it_waits_for_another_proxys_lock() {
    let held = Held::start(&one_worker());
    let locked = held.shards.key_on(1, "own3:");
    held.shards.lock(&locked, OWNER, u64::from(u32::MAX) * 1000);
    let all = Vec::from_iter((0..10).map(|index| held.own(&format!("own{index}:"))));
    let clients = held.many(&all);
    // The first refusal ends the parallel attempt. The ordered one gets the second.
    held.proxies[1].release();
    held.proxies[1].set_after(1, Way::Replies, format!("WEFTLOCKED {OWNER}"), Fault::Hold);
    held.proxies[0].release();
    held.proxies[1].must_spring();
    held.shards.unlock(&locked, OWNER);
    held.proxies[1].release();
    clients.into_iter().for_each(|mut client| assert_eq!(client.receive(), Reply::array([1, 1])));
    let records = held.shards.internal_keys().into_iter().filter(|(at, name)| *at == 1 && is_record(name)).count();
    assert!(records <= 3, "{records} transactions");
}

#[test]
fn an_attempt_waits_for_a_lock_no_longer_than_its_client() {
    let shards = Shards::fixed(Flavor::main(), 2);
    // Half of this lease is longer than a client of the tests waits for a reply.
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 60_000).set("transactions.patience_ms", 60_000);
    let weft = weft.set("transactions.lock_wait_timeout_ms", 300).start();
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    shards.lock(&b, OWNER, u64::from(u32::MAX) * 1000);
    weft.client().must_err(&["MSET", &a, "1", &b, "1"], "LOCKWAIT");
    weft.client().must_nil(&["GET", &a]);
}

#[test]
fn transactions_over_different_slots_of_the_same_nodes_go_together() {
    let mut held = Held::in_cluster(&one_worker());
    let all = (0..40).map(|index| held.own(&format!("own{index}:")).iter().map(|incr| format!("INCRBY{} {index}", &incr[4..])).collect());
    let clients = held.many(&all.collect::<Vec<_>>());
    held.release();
    clients.into_iter().zip(0..).for_each(|(mut client, index)| assert_eq!(client.receive(), Reply::array([index, index])));
    // The owner, the transaction that did not wait, a group of 64 slots, and the rest.
    let names = held.shards.internal_keys();
    let transactions: BTreeSet<_> = names.iter().filter_map(|(_, name)| Some(name.split_once("}t:")?.1)).collect();
    assert!(transactions.len() <= 4, "{transactions:?}");
    must_have_no_locks(&held.shards);
}

#[test]
fn another_proxy_finishes_a_group_that_one_node_has_committed() {
    let mut held = Held::in_cluster(&one_worker());
    let all: Vec<Vec<String>> = (0..4).map(|index| held.own(&format!("own{index}:"))).collect();
    let _clients = held.many(&all);
    held.proxies[0].release();
    held.proxies[0].set(Way::Requests, Script::Commits.sha1(), Fault::Hold);
    held.proxies[1].release();
    held.proxies[0].must_spring();
    let read = |client: &mut Client, increment: &String| client.call(&increment.replace("INCR", "GET"));
    let mut node = held.shards.servers()[1].client();
    eventually(PATIENCE, "one node has committed", || all.iter().all(|own| read(&mut node, &own[1]) == "1".into()));
    held.weft.process().kill();
    let other = Weft::start(&held.shards);
    let mut client = other.client();
    // The commit of the transaction that did not wait may be held behind the group's.
    let locks = held.shards.internal_keys().into_iter().filter(|(_, name)| name.contains("}x:"));
    let owners = BTreeSet::from_iter(locks.filter_map(|(_, lock)| held.shards.servers()[0].client().call(&["GET", &lock]).text()));
    assert!(!owners.is_empty());
    for tid in BTreeSet::from_iter(owners.iter().filter_map(|owner| owner.split(' ').next())) {
        assert_eq!(client.call(&["WEFT", "TXN", "RESOLVE", tid]).text().as_deref(), Some("committed"));
    }
    all.iter().flatten().for_each(|increment| assert_eq!(read(&mut client, increment), "1".into()));
}

#[test]
fn a_full_shard_refuses_only_the_members_that_need_memory() {
    for mut held in [Held::start(&one_worker()), Held::in_cluster(&one_worker())] {
        let mut writers = [held.waiter(&held.increments()), held.waiter(&held.keys.each_ref().map(|key| format!("DEL {key}")))];
        held.shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG SET maxmemory 1"));
        held.release();
        assert!(matches!(writers[0].receive(), Reply::Error(text) if text.contains("OOM")));
        assert_eq!(writers[1].receive(), Reply::array([1, 1]));
    }
}

#[test]
fn a_member_that_has_timed_out_is_not_applied_if_its_group_starts_a_moment_later() {
    let settings = [("transactions.lease_ms", 60_000), ("transactions.lock_wait_timeout_ms", 300), ("workers", 1)];
    // That moment is short, so a busy machine can miss it.
    for _ in 0..3 {
        let mut held = Held::start(&settings);
        let increments = [format!("INCR {}", held.keys[0]), format!("INCR {}", held.shards.key_on(1, "own"))];
        held.proxies[0].release();
        // By this script, weft asks who has the lock.
        held.proxies[0].set(Way::Requests, Script::GuardedFull.sha1(), Fault::Hold);
        let mut client = held.weft.client();
        send_exec(&mut client, &increments);
        held.proxies[0].must_spring();
        held.proxies[1].release();
        assert_eq!(held.owner.receive(), Reply::array([1, 1]));
        held.proxies[0].release();
        let reply = client.receive();
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("LOCKWAIT")), "{reply:?}");
        assert_eq!(exec(&mut client, &increments), Reply::array([2, 1]));
    }
}
