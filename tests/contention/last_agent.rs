//! A large group in a cluster: its second node commits in one step, after the first has prepared. Each member is still applied once on both
//! nodes, or on none.

use weft::txn::Script;

use super::lanes::one_worker;
use super::{Held, counted, increments, is_record, must_have_no_locks, send_exec};
use crate::faults::moves::Move;
use crate::support::{Client, Fault, Flavor, PATIENCE, Reply, Setup, Way, Weft, earlier, eventually};

const MEMBERS: usize = 12;

/// No Lua number holds its neighbours.
const WIDE: i64 = 1 << 60;

/// The start of the last agent's answer.
const DECIDED: &str = "committed\r\n*12\r\n";

/// The members of a group, each with a key on each node.
struct Group {
    held: Held,
    keys: Vec<[String; 2]>,
    clients: Vec<Client>,
}

impl Group {
    /// Starts a group whose members send `commands`, by their number and their keys. `fault` strikes the last agent's request or reply.
    fn start(flavor: Flavor, commands: fn(usize, &[String; 2]) -> Vec<String>, fault: Option<(Way, Fault)>) -> Self {
        let mut held = Held::in_cluster_of(flavor, &one_worker());
        held.release();
        // Two transactions take the permits. They speak RESP3, so that no fault of the group's connections concerns them.
        held.proxies[0].set(Way::Requests, Script::Prepare.sha1(), Fault::Hold);
        let mut before = ["first", "second"].map(|name| {
            let (mut client, own) = (held.weft.client_resp3(), held.own(name));
            send_exec(&mut client, &own);
            let (mut node, lock) = (held.shards.servers()[1].client(), held.shards.lock_of(&own[1].replace("INCR ", "")));
            eventually(PATIENCE, "it is under way", || node.call(&["EXISTS", &lock]) == Reply::Integer(1));
            client
        });
        held.proxies[0].must_spring();
        let keys = Vec::from_iter((0..MEMBERS).map(|index| [0, 1].map(|node| held.shards.key_on(node, &format!("own{index}:")))));
        let (mut clients, mut looker) = (Vec::from_iter(keys.iter().map(|_| held.weft.client())), held.weft.client());
        clients.iter_mut().zip(&keys).enumerate().for_each(|(index, (client, keys))| send_exec(client, &commands(index, keys)));
        eventually(PATIENCE, "they wait for a permit", || counted(&mut looker, "lane_waits") == MEMBERS);
        if let Some((way, fault)) = fault {
            held.proxies[1].set(way, if way == Way::Requests { Script::Decide.sha1() } else { DECIDED }, fault);
        }
        held.proxies[0].release();
        before.iter_mut().for_each(|client| assert_eq!(client.receive(), Reply::array([1, 1])));
        held.proxies[1].must_spring();
        Self { held, keys, clients }
    }

    /// A group of increments, after `fault` has struck.
    fn until(way: Way, fault: Fault) -> Self {
        Self::start(Flavor::Redis, |_, [first, last]| increments(&[first, last]), Some((way, fault)))
    }

    /// Lets `other` resolve the group, and returns its verdict.
    fn resolve(&self, other: &mut Client) -> Option<String> {
        let lock = self.held.shards.lock_of(&self.keys[0][0]);
        let owner = self.held.shards.servers()[0].client().call(&["GET", &lock]).text().unwrap();
        other.call(&["WEFT", "TXN", "RESOLVE", owner.split(' ').next().unwrap()]).text()
    }

    #[track_caller]
    fn must_succeed(&mut self) {
        self.clients.iter_mut().for_each(|client| assert_eq!(client.receive(), Reply::array([1, 1])));
        self.must_be_applied_once(&mut self.held.weft.client());
    }

    #[track_caller]
    fn must_be_applied_once(&self, client: &mut Client) {
        self.keys.iter().flatten().for_each(|key| client.must_bulk(&format!("GET {key}"), "1"));
        must_have_no_locks(&self.held.shards);
    }
}

#[test]
fn the_last_agent_has_one_record_and_gives_each_member_its_replies() {
    for flavor in Flavor::ALL {
        let commands = |index, [first, last]: &[String; 2]| {
            let at_last = [format!("GET {last}"), format!("SET {last} 0"), format!("SET {last} {index}"), format!("LLEN {last}")];
            [&[format!("INCR {first}")], &at_last[..], &[format!("INCRBY {last} {WIDE}")]].concat()
        };
        let Group { held, clients, .. } = Group::start(flavor, commands, None);
        for (index, mut client) in clients.into_iter().enumerate() {
            let wrong = Reply::Error("WRONGTYPE Operation against a key holding the wrong kind of value".to_owned());
            let expected = vec![Reply::Integer(1), Reply::Nil, Reply::ok(), Reply::ok(), wrong, Reply::Integer(WIDE + index as i64)];
            assert_eq!(client.receive(), Reply::Array(expected));
        }
        // Each of the three transactions before the group has a record at each node.
        let records = |node| held.shards.internal_keys().into_iter().filter(|(at, name)| *at == node && is_record(name)).count();
        assert!(records(1) <= 4, "{} records", records(1));
        held.weft.client().must_int("DBSIZE", 2 * (3 + MEMBERS as i64));
        must_have_no_locks(&held.shards);
    }
}

#[test]
fn a_lock_at_the_last_agent_delays_only_the_member_that_needs_the_key() {
    const OWNER: &str = "1-1-1-1";
    let mut group = Group::until(Way::Requests, Fault::Hold);
    let locked = group.keys[0][1].clone();
    group.held.shards.lock(&locked, OWNER, u64::from(u32::MAX) * 1000);
    group.held.proxies[1].release();
    group.clients.drain(1..).for_each(|mut client| assert_eq!(client.receive(), Reply::array([1, 1])));
    group.held.shards.servers()[1].client().must_nil(&format!("GET {locked}"));
    group.held.shards.unlock(&locked, OWNER);
    group.must_succeed();
}

#[test]
fn a_slot_that_has_left_the_last_agent_is_found() {
    let mut group = Group::until(Way::Requests, Fault::Hold);
    Move::begin(&group.held.shards, &group.keys[0][1], 1, 0).finish();
    group.held.proxies[1].release();
    group.must_succeed();
}

#[test]
fn the_last_agent_writes_nothing_while_one_of_its_slots_moves() {
    let mut group = Group::until(Way::Requests, Fault::Hold);
    let moving = Move::begin(&group.held.shards, &group.keys[0][1], 1, 0);
    group.held.proxies[1].release();
    group.clients.drain(1..).for_each(|mut client| assert_eq!(client.receive(), Reply::array([1, 1])));
    moving.move_keys();
    moving.finish();
    group.must_succeed();
}

#[test]
fn a_group_is_applied_once_if_the_last_agents_request_or_reply_is_lost() {
    [Way::Requests, Way::Replies].into_iter().for_each(|way| Group::until(way, Fault::Cut).must_succeed());
}

#[test]
fn a_full_last_agent_refuses_every_member_that_needs_memory() {
    let mut group = Group::until(Way::Requests, Fault::Hold);
    group.held.shards.servers()[1].client().must_ok("CONFIG SET maxmemory 1");
    group.held.proxies[1].release();
    group.clients.iter_mut().for_each(|client| assert!(matches!(client.receive(), Reply::Error(text) if text.contains("OOM"))));
    group.keys.iter().flatten().for_each(|key| group.held.weft.client().must_nil(&format!("GET {key}")));
}

#[test]
fn another_proxy_finishes_what_the_last_agent_has_decided_and_stops_it_before() {
    must_be_resolved_by(|setup| setup);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn versions_resolve_a_group_with_a_last_agent() {
    must_be_resolved_by(|setup| setup.of(earlier()));
}

fn must_be_resolved_by(version: fn(Setup) -> Setup) {
    let mut late = Group::until(Way::Requests, Fault::Hold);
    let other = version(Weft::setup(&late.held.shards)).start();
    assert_eq!(late.resolve(&mut other.client()).as_deref(), Some("aborted"));
    late.held.proxies[1].release();
    late.must_succeed();

    let mut decided = Group::until(Way::Replies, Fault::Hold);
    decided.held.weft.process().kill();
    let other = version(Weft::setup(&decided.held.shards)).start();
    assert_eq!(decided.resolve(&mut other.client()).as_deref(), Some("committed"));
    decided.must_be_applied_once(&mut other.client());
}

#[test]
fn a_stalled_coordinator_does_not_bring_back_what_a_flush_took_from_the_last_agent() {
    let mut group = Group::until(Way::Replies, Fault::Hold);
    let other = Weft::start(&group.held.shards);
    assert_eq!(group.resolve(&mut other.client()).as_deref(), Some("committed"));
    other.client().must_ok("FLUSHALL");
    group.held.proxies[1].cut_all();
    for client in &mut group.clients {
        assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNUNKNOWN ")));
    }
    assert_eq!(group.held.shards.client_keys(), []);
}
