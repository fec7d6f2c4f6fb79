//! As much of a Redis server as locks and reads need. It runs the requests that weft builds.
//!
//! It runs one command of one connection at a time, in any order of the connections. MULTI to EXEC is a single step here, because queued
//! commands do nothing before EXEC. WATCH is Redis's: any write to a watched key makes EXEC fail, whichever client writes it and whatever
//! the value.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::{Mutant, Scenario};
use weft_redis::resp::Request;
use weft_txn::protocol::fence::{Record, Staged};
use weft_txn::protocol::{Batch, KeyLock, LockMode, Locked, Participant, State, TxnId, Unmet, internal_keys, prepare};

/// One participant. Locks and records are keys among the others, by their real names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub(super) keys: BTreeMap<Bytes, Bytes>,
    /// Replies of committed batches.
    kept: BTreeMap<Bytes, Vec<Bytes>>,
    pub(super) connections: Vec<Connection>,
    /// A plain write changed a key that a transaction had locked.
    pub(super) trespassed: bool,
    /// One of its keys has expired.
    pub(super) has_expired: bool,
    /// Users' keys that the last step has written.
    pub(super) written: Vec<Bytes>,
}

/// The state of a connection at the server and its client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Connection {
    /// Requests in flight.
    sent: VecDeque<Arc<[Bytes]>>,
    /// Replies that the client has not read.
    pub(super) replies: Vec<Bytes>,
    pub(super) watched: BTreeSet<Bytes>,
    dirty: bool,
}

impl Connection {
    pub(super) fn send(&mut self, requests: &[Request]) {
        self.sent.extend(requests.iter().map(|request| (0..request.argc()).map(|index| request.arg_bytes(index)).collect()));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// UNWATCH, or a new connection in its place. True if EXEC would have failed.
    pub(super) fn unwatch(&mut self) -> bool {
        self.watched.clear();
        std::mem::take(&mut self.dirty)
    }
}

impl Server {
    pub(super) fn new(keys: &[&'static str], connections: usize) -> Self {
        Self {
            keys: keys.iter().map(|key| (Bytes::from_static(key.as_bytes()), Bytes::from_static(b"0"))).collect(),
            kept: BTreeMap::new(),
            connections: vec![Connection::default(); connections],
            trespassed: false,
            has_expired: false,
            written: Vec::new(),
        }
    }

    pub(super) fn value(&self, key: &str) -> u8 {
        self.keys[key.as_bytes()][0]
    }

    /// Runs the oldest request that a connection has sent.
    pub(super) fn run(&mut self, at: usize) {
        let Some(command) = self.connections[at].sent.pop_front() else { return };
        let mut replies = Vec::new();
        if command[0].as_ref() == b"MULTI" {
            replies.push(simple("OK"));
            let mut queued = Vec::new();
            while let Some(command) = self.connections[at].sent.pop_front().filter(|command| command[0].as_ref() != b"EXEC") {
                replies.push(simple("QUEUED"));
                queued.push(command);
            }
            replies.push(if self.connections[at].unwatch() {
                Bytes::from_static(b"*-1\r\n")
            } else {
                array(queued.iter().map(|command| self.carry_out(at, command)).collect())
            });
        } else {
            replies.push(self.carry_out(at, &command));
        }
        self.connections[at].replies.extend(replies);
    }

    pub(super) fn carry_out(&mut self, at: usize, command: &[Bytes]) -> Bytes {
        match &*command[0] {
            b"WATCH" => {
                self.connections[at].watched.extend(command[1..].iter().cloned());
                simple("OK")
            }
            b"UNWATCH" => {
                self.connections[at].unwatch();
                simple("OK")
            }
            b"EXISTS" => number(command[1..].iter().filter(|name| self.keys.contains_key(*name)).count()),
            // The check of a lock set.
            b"HDEL" if self.keys.contains_key(&command[1]) => Bytes::from_static(b"-WRONGTYPE\r\n"),
            b"HDEL" => number(0),
            // The owners of a lock, and of the lock set.
            b"HEXISTS" | b"SISMEMBER" => {
                let has = |owners| words(owners).any(|owner| owner.as_bytes() == command[2].as_ref());
                number(usize::from(self.keys.get(&command[1]).is_some_and(has)))
            }
            // The beginning of a record.
            b"GETRANGE" => bulk(if self.keys.get(&command[1]).is_some_and(|record| record == "prepared") { &b"2p"[..] } else { b"" }),
            b"EXPIRED" => {
                self.has_expired = true;
                self.data(&["SET".into(), command[1].clone(), "1".into()], false)
            }
            b"EVAL" | b"EVALSHA" => self.eval(at, command),
            _ => self.data(command, true),
        }
    }

    /// Runs a command over users' keys. `plain` means that it does not belong to a transaction over several participants.
    fn data(&mut self, command: &[Bytes], plain: bool) -> Bytes {
        match &*command[0] {
            b"GET" => self.keys.get(&command[1]).map_or(Bytes::from_static(b"$-1\r\n"), |value| bulk(value)),
            b"MGET" => array(command[1..].iter().map(|key| bulk(&self.keys[key])).collect()),
            b"SET" => {
                self.trespassed |= plain && self.is_prepared(&command[1]);
                self.written.push(command[1].clone());
                self.write(command[1].clone(), command[2].clone());
                simple("OK")
            }
            // Every key exists.
            b"SETNX" => number(0),
            other => panic!("{other:?} is not in the model"),
        }
    }

    pub(super) fn write(&mut self, name: Bytes, value: Bytes) {
        self.touch(&name);
        self.keys.insert(name, value);
    }

    fn delete(&mut self, name: &Bytes) {
        if self.keys.remove(name).is_some() {
            self.touch(name);
        }
    }

    fn touch(&mut self, name: &Bytes) {
        for connection in &mut self.connections {
            connection.dirty |= connection.watched.contains(name);
        }
    }
}

/// The steps of transactions: `crates/txn/src/protocol/lua/prepare.lua` and the others.
impl Server {
    /// With `held`, the transaction requires the locks that it has.
    pub(super) fn prepare(&mut self, tid: TxnId, batch: &Batch, held: bool, scenario: &Scenario) -> prepare::Answer {
        let record = internal_keys::record(&batch.participant, tid);
        if held && !self.is_held(tid, &batch.keys) {
            return prepare::Answer::Found(State::Gone);
        }
        if self.keys.contains_key(&record) {
            return prepare::Answer::Found(self.state(tid, &batch.participant));
        }
        // Next to the locks that it holds there are only shared ones, which stand in for watches.
        let gives_way = if held { scenario.has(Mutant::HolderGivesWay) } else { !scenario.has(Mutant::PrepareIgnoresLocks) };
        let unmet = batch.conditions.iter().find(|condition| self.has_changed(&condition.key));
        let gives_way = gives_way && !(unmet.is_some() && scenario.has(Mutant::ConditionBeforeLocks));
        if let Some(owner) = self.in_the_way(tid, &batch.keys).filter(|_| gives_way) {
            return prepare::Answer::Locked(Locked { owner, lease_left_ms: 1, is_shared: false });
        }
        if let Some(condition) = unmet {
            return prepare::Answer::Unmet(Unmet { number: condition.number, is_wrong_type: false });
        }
        self.write(record, Bytes::from_static(b"prepared"));
        let writes = batch.keys.iter().any(|lock| lock.mode != LockMode::Shared);
        if !scenario.has(Mutant::LockSetBehindLocks) && (writes || !scenario.has(Mutant::LockSetOfWriters)) {
            self.add(internal_keys::lock_set(&batch.participant), tid);
        }
        self.take_locks(tid, &batch.keys);
        prepare::Answer::Found(State::Prepared)
    }

    /// prepare for a client that watches some of the keys, whose watch is used up. If a lock is in the way, `tid` takes shared locks on
    /// `watched`. Also returns the owners of exclusive locks on them.
    pub(super) fn prepare_watched(
        &mut self,
        tid: TxnId,
        batch: &Batch,
        watched: &[KeyLock],
        scenario: &Scenario,
    ) -> (prepare::Answer, Vec<TxnId>) {
        let answer = self.prepare(tid, batch, false, scenario);
        if !matches!(answer, prepare::Answer::Locked(_)) {
            return (answer, Vec::new());
        }
        let lock = |KeyLock { key, .. }: &KeyLock| internal_keys::exclusive_lock(&batch.participant, key);
        let owners = watched.iter().filter_map(|key| self.keys.get(&lock(key))).map(|lock| owner(lock).parse().unwrap()).collect();
        if !scenario.has(Mutant::RefusedWithoutShares) {
            self.take(tid, watched);
        }
        (answer, owners)
    }

    /// Adds `tid` to the lock set or removes it, in a separate step.
    pub(super) fn toggle_lock_set(&mut self, tid: TxnId, participant: &Participant) {
        let lock_set = internal_keys::lock_set(participant);
        if self.lock_set_members(participant).contains(&tid) { self.remove(&lock_set, tid) } else { self.add(lock_set, tid) }
    }

    pub(super) fn commit(&mut self, tid: TxnId, batch: &Batch, scenario: &Scenario) -> State {
        if self.state(tid, &batch.participant) == State::Prepared {
            let words = |request: &Request| Vec::from_iter((0..request.argc()).map(|index| request.arg_bytes(index)));
            let replies = batch.commands.iter().map(|command| self.data(&words(&command.request), false)).collect();
            self.release(tid, batch, scenario);
            let record = internal_keys::record(&batch.participant, tid);
            self.kept.insert(record.clone(), replies);
            self.write(record, Bytes::from_static(b"committed"));
        }
        self.state(tid, &batch.participant)
    }

    pub(super) fn abort(&mut self, tid: TxnId, batch: &Batch, scenario: &Scenario) -> State {
        if self.state(tid, &batch.participant) == State::Prepared {
            self.release(tid, batch, scenario);
            self.delete(&internal_keys::record(&batch.participant, tid));
        }
        self.state(tid, &batch.participant)
    }

    pub(super) fn fence(&mut self, tid: TxnId, batch: &Batch, all: Vec<Participant>) -> Record {
        if self.state(tid, &batch.participant) == State::Gone {
            self.write(internal_keys::record(&batch.participant, tid), Bytes::from_static(b"aborted"));
        }
        self.inspect(tid, batch, all)
    }

    pub(super) fn inspect(&self, tid: TxnId, batch: &Batch, participants: Vec<Participant>) -> Record {
        let state = self.state(tid, &batch.participant);
        let staged = matches!(state, State::Prepared | State::Committed(_));
        let keys = batch.keys.clone();
        let staged = staged.then(|| Staged { lease_ms: 0, run_id: String::new(), participants, keys });
        Record { state, age_ms: 0, staged }
    }

    pub(super) fn state(&self, tid: TxnId, participant: &Participant) -> State {
        let record = internal_keys::record(participant, tid);
        match self.keys.get(&record).map(|state| &state[..]) {
            None => State::Gone,
            Some(b"prepared") => State::Prepared,
            Some(b"committed") => State::Committed(self.kept.get(&record).cloned()),
            Some(_) => State::Aborted,
        }
    }

    fn release(&mut self, tid: TxnId, batch: &Batch, scenario: &Scenario) {
        let lock_set = internal_keys::lock_set(&batch.participant);
        if scenario.has(Mutant::LockSetOfOne) {
            self.delete(&lock_set)
        } else {
            self.remove(&lock_set, tid)
        }
        for KeyLock { key, mode } in &batch.keys {
            if *mode != LockMode::Shared {
                self.delete(&internal_keys::exclusive_lock(&batch.participant, key));
                continue;
            }
            self.remove(&internal_keys::shared_lock(&batch.participant, key), tid);
        }
    }

    /// Adds `tid` to a set of owners.
    pub(super) fn add(&mut self, name: Bytes, tid: TxnId) {
        let tid = tid.to_string();
        let owners: BTreeSet<_> = self.keys.get(&name).into_iter().flat_map(words).chain([tid.as_str()]).collect();
        let owners = Vec::from_iter(owners).join(" ");
        self.write(name, owners.into());
    }

    /// Removes `tid` from a set of owners. An empty set is deleted.
    pub(super) fn remove(&mut self, name: &Bytes, tid: TxnId) {
        let tid = tid.to_string();
        let Some(owners) = self.keys.get(name).filter(|owners| words(owners).any(|owner| owner == tid)) else { return };
        let others = Vec::from_iter(words(owners).filter(|owner| *owner != tid)).join(" ");
        if others.is_empty() { self.delete(name) } else { self.write(name.clone(), others.into()) }
    }
}

/// What must hold for locks.
impl Server {
    /// The owners of the locks on `key`: of the exclusive one, and of the shared one.
    pub(super) fn owners(&self, key: &str) -> [Vec<TxnId>; 2] {
        [Lock::X, Lock::S].map(|lock| {
            let lock = self.keys.iter().find(|(name, _)| name.ends_with(&lock.name(key.as_bytes())));
            lock.into_iter().flat_map(|(_, owners)| words(owners)).map(|owner| owner.parse().unwrap()).collect()
        })
    }

    /// The transactions in the lock set.
    pub(super) fn lock_set_members(&self, participant: &Participant) -> Vec<TxnId> {
        self.keys.get(&internal_keys::lock_set(participant)).into_iter().flat_map(words).map(|owner| owner.parse().unwrap()).collect()
    }
}

#[derive(Clone, Copy)]
enum Lock {
    X,
    S,
}

impl Lock {
    /// The end of the name of the lock on `key`.
    fn name(self, key: &[u8]) -> Vec<u8> {
        [if let Self::X = self { &b"x:"[..] } else { b"s:" }, key].concat()
    }
}

pub(super) fn words(owners: &Bytes) -> impl Iterator<Item = &str> {
    std::str::from_utf8(owners).unwrap().split(' ')
}

pub(super) fn owner(owners: &Bytes) -> &str {
    words(owners).next().unwrap()
}

pub(super) fn parse(number: &Bytes) -> usize {
    std::str::from_utf8(number).unwrap().parse().unwrap()
}

fn simple(text: &str) -> Bytes {
    Bytes::from(format!("+{text}\r\n"))
}

pub(super) fn number(number: usize) -> Bytes {
    Bytes::from(format!(":{number}\r\n"))
}

pub(super) fn bulk(value: &[u8]) -> Bytes {
    Bytes::from(format!("${}\r\n{}\r\n", value.len(), std::str::from_utf8(value).unwrap()))
}

pub(super) fn array(elements: Vec<Bytes>) -> Bytes {
    [format!("*{}\r\n", elements.len()).into_bytes(), elements.concat()].concat().into()
}
