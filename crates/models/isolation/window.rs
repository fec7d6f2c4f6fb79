//! How a session uses the pools: `crates/proxy/src/session/direct.rs`, `crates/proxy/src/window.rs`, and `crates/txn/src/engine.rs` for requests that are sent again.
//!
//! A client sends one command of its pipeline after another, each as soon as it may be sent. Replies are delivered in order. A command that
//! was given back or has met a lock runs again alone when nothing is in flight any more. Later reads of its participant then run again too.
//!
//! The model leaves out several writes of one client in one script, which is a single step.

use bytes::Bytes;
use weft_redis::resp::Proto;
use weft_txn::protocol::path::{Connections, Duty, InFlight, Path, Pipelined};
use weft_txn::protocol::{LockKeys, guarded};
use weft_txn::{Attempt, guarded_answer};

use super::client::{SHARED, server_of, whole};
use super::pool::PoolMember;
use super::transaction::value;
use super::world::{World, routed};
use super::{Mutant, Op, Scenario};

/// The commands of a pipeline that were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Window {
    entries: Vec<Entry>,
    /// How many replies the client got.
    told: usize,
    /// Commands run again. No other command is sent until they are done.
    again: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Entry {
    Sent(Way),
    Again,
    /// Done, with the value that it has read.
    Done(Option<u8>),
    /// The client is told that the outcome is unknown.
    Doubtful,
}

/// How a command was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Way {
    /// On a pool's connection for reads.
    BehindLockSet,
    /// On a pool's connection for writes.
    Armed,
    /// In a guarded script.
    Scripted,
    /// The check of its lock was sent; the command follows.
    Check,
    /// After the check of its lock.
    Checked,
}

impl Window {
    fn has(&self, is: impl Fn(usize, Entry) -> bool) -> bool {
        self.entries.iter().enumerate().any(|(index, entry)| is(index, *entry))
    }
}

impl World {
    /// The pipeline that `client` is sending.
    pub(super) fn piped(&self, scenario: &Scenario, client: usize) -> &'static [Op] {
        match self.op(scenario, client) {
            Some(Op::Piped(ops)) => ops,
            _ => &[],
        }
    }

    pub(super) fn command(&self, scenario: &Scenario, member: PoolMember) -> Op {
        self.piped(scenario, member.client)[member.index]
    }

    /// How `client` may send its next command now.
    pub(super) fn way(&self, scenario: &Scenario, client: usize) -> Option<Way> {
        let (ops, window) = (self.piped(scenario, client), &self.clients[client].window);
        let op = *ops.get(window.entries.len()).filter(|_| !window.again && !window.has(|_, entry| entry == Entry::Again))?;
        let has = |way| {
            !scenario.has(Mutant::NothingWaits)
                && window.has(|index, entry| server_of(ops[index]) == server_of(op) && entry == Entry::Sent(way))
        };
        self.choose(op, InFlight { reads: has(Way::BehindLockSet), writes: has(Way::Scripted), batched: has(Way::Armed) }, true)
    }

    /// Asks weft's own machine for the path of `op`.
    fn choose(&self, op: Op, in_flight: InFlight, prefers_lock_set: bool) -> Option<Way> {
        let server = server_of(op);
        let commands = Vec::from_iter(op.requests(server).iter().map(|request| routed(server, request)));
        let mut known = Known { is_batcher_ready: self.pools[server].is_ready(), prefers_lock_set };
        Path::choose(commands.iter(), Duty::Strict, Proto::Resp2, in_flight, &mut known).map(|path| match path {
            Path::BehindLockSet => Way::BehindLockSet,
            Path::Checked => Way::Check,
            Path::Batched => Way::Armed,
            Path::Scripted => Way::Scripted,
            other => panic!("{other:?} for {op:?}"),
        })
    }

    /// The client sends its next command.
    pub(super) fn ask(&mut self, scenario: &Scenario, client: usize) {
        let Some(way) = self.way(scenario, client) else { return };
        let entries = &mut self.clients[client].window.entries;
        let index = entries.len();
        entries.push(Entry::Again);
        let entry = self.entry(scenario, client) + index;
        self.history.begin(entry);
        self.dispatch(scenario, PoolMember { client, index }, way);
    }

    fn dispatch(&mut self, scenario: &Scenario, member: PoolMember, way: Way) {
        let (PoolMember { client, index }, op) = (member, self.command(scenario, member));
        let server = server_of(op);
        match way {
            Way::BehindLockSet => self.pools[server].ask_read(scenario, member),
            Way::Armed => self.pools[server].ask_write(member),
            Way::Scripted => self.send(server, client, SHARED, &[guarded::request(&whole(op), Proto::Resp2)]),
            Way::Check => self.send(server, client, SHARED, &[LockKeys::against(&whole(op)).exists()]),
            Way::Checked => self.send(server, client, SHARED, &op.requests(server)),
        }
        self.clients[client].window.entries[index] = Entry::Sent(way);
    }

    /// A server has answered a request on the client's own connection.
    pub(super) fn answered(&mut self, scenario: &Scenario, server: usize, client: usize) {
        for reply in self.take(server, client, SHARED) {
            let ops = self.piped(scenario, client);
            let own = |index: usize, entry: &Entry| match entry {
                Entry::Sent(way @ (Way::Scripted | Way::Check | Way::Checked)) if server_of(ops[index]) == server => Some((index, *way)),
                _ => None,
            };
            let Some((index, way)) = self.clients[client].window.entries.iter().enumerate().find_map(|(index, entry)| own(index, entry))
            else {
                panic!("{reply:?} was not asked for")
            };
            let member = PoolMember { client, index };
            match way {
                Way::Check if reply.as_ref() == b":0\r\n" => self.dispatch(scenario, member, Way::Checked),
                Way::Check => self.dispatch(scenario, member, Way::Check),
                Way::Checked => self.done(scenario, member, Some(&reply)),
                _ if matches!(guarded_answer(&reply, &whole(ops[index])), Attempt::Done(_)) => self.done(scenario, member, None),
                _ => self.send_again(scenario, member),
            }
        }
        self.settle(scenario, client);
    }

    /// The command ran.
    pub(super) fn done(&mut self, scenario: &Scenario, member: PoolMember, read: Option<&Bytes>) {
        self.note(scenario, member, Entry::Done(read.map(value)));
    }

    /// The command did not run, or its reply is void.
    pub(super) fn send_again(&mut self, scenario: &Scenario, member: PoolMember) {
        self.note(scenario, member, Entry::Again);
    }

    /// Notes what has become of a command, and asks weft's own rule which replies are void.
    fn note(&mut self, scenario: &Scenario, member: PoolMember, entry: Entry) {
        let (ops, entries) = (self.piped(scenario, member.client), &mut self.clients[member.client].window.entries);
        entries[member.index] = entry;
        let pipelined = |op: Op, entry: Entry| {
            let command = routed(server_of(op), &op.requests(server_of(op))[0]);
            Pipelined { place: Some(command.place), writes: command.writes(), is_repeated: entry == Entry::Again }
        };
        let all = Vec::from_iter(ops.iter().zip(&*entries).map(|(op, entry)| pipelined(*op, *entry)));
        for (index, entry) in entries.iter_mut().enumerate().filter(|(_, entry)| matches!(entry, Entry::Done(_))) {
            if all[index].ran_ahead_of_retry(all[..index].iter().copied()) && !scenario.has(Mutant::LaterReadsStay) {
                *entry = Entry::Again;
            }
        }
    }

    /// It is unknown whether the command ran or still will.
    pub(super) fn doubt(&mut self, scenario: &Scenario, member: PoolMember) {
        let entry = self.entry(scenario, member.client) + member.index;
        self.history.doubt(entry);
        self.clients[member.client].window.entries[member.index] = Entry::Doubtful;
    }

    pub(super) fn settle_all(&mut self, scenario: &Scenario) {
        (0..self.clients.len()).for_each(|client| self.settle(scenario, client));
    }

    /// Delivers replies to the client, and continues with commands that must run again.
    fn settle(&mut self, scenario: &Scenario, client: usize) {
        let (ops, first) = (self.piped(scenario, client), self.entry(scenario, client));
        if ops.is_empty() {
            return;
        }
        let told = self.clients[client].window.told;
        match self.clients[client].window.entries.get(told) {
            Some(Entry::Done(read)) => {
                let read = read.map(|read| (ops[told].reads()[0], read));
                self.complete(first + told, read);
            }
            Some(Entry::Doubtful) => {}
            _ => return self.carry_out_again(scenario, client),
        }
        self.clients[client].window.told += 1;
        if told + 1 == ops.len() { self.next(scenario, client) } else { self.settle(scenario, client) }
    }

    /// As `Exclusive::retry`.
    fn carry_out_again(&mut self, scenario: &Scenario, client: usize) {
        let window = &mut self.clients[client].window;
        if window.has(|_, entry| matches!(entry, Entry::Sent(_))) {
            return;
        }
        let first = window.entries.iter().position(|entry| *entry == Entry::Again);
        window.again = first.is_some();
        let Some(index) = first else { return };
        let member = PoolMember { client, index };
        let way = self.choose(self.command(scenario, member), InFlight::default(), false).unwrap();
        self.dispatch(scenario, member, way);
    }
}

/// What a client knows of a pool.
struct Known {
    is_batcher_ready: bool,
    prefers_lock_set: bool,
}

impl Connections for Known {
    fn is_batcher_ready(&mut self) -> bool {
        self.is_batcher_ready
    }

    fn prefers_lock_set(&mut self) -> bool {
        self.prefers_lock_set
    }
}
