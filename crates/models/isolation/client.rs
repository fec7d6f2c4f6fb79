//! What clients request, and what weft sends for it. The requests come from weft's own builders, one pipeline after another, and weft's own
//! code reads the replies.
//!
//! Each client has three connections to each server: a shared one, a leased one, and one for work that continues after the client was
//! answered. Other clients on the same shared connection would only reduce the number of schedules. Adjacent requests of a pipeline need
//! not be adjacent at the server. That is different where one check serves requests of several clients. Those connections are in `pool`,
//! and their clients' side is in `window`.

use std::collections::BTreeMap;

use weft_redis::resp::{Proto, Request};
use weft_routing::route::Routed;
use weft_settings::affinity::Affinity;
use weft_txn::protocol::path::{Batcher, Duty, InFlight, Path, Pipelined, Verdict};
use weft_txn::protocol::snapshot::{Found, Snapshot};
use weft_txn::protocol::watch::WatchStep;
use weft_txn::protocol::{Batch, LockKeys, guarded};
use weft_txn::{Attempt, ExecError, Look, guarded_answer, native_replies, native_transaction};

use super::exec::{Stage, frame};
use super::renewal::Renewing;
use super::transaction::{value, values};
use super::window::Window;
use super::world::{BEHIND, World, home, routed, share};
use super::{IN_VAIN, Key, Mutant, Op, Scenario};

/// How far a client is in its program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Client {
    /// How many of its commands are over.
    pub(super) over: usize,
    /// The command is in its second round trip.
    second: bool,
    /// What a snapshot, or a pipeline of reads, has read so far.
    read: Vec<(Key, u8)>,
    /// The step of its WATCH at each server.
    pub(super) watching: BTreeMap<usize, WatchStep>,
    /// The keys that it watches.
    pub(super) watched: Vec<Key>,
    /// For each watched key, the entries that were over before the watch began.
    pub(super) since: Vec<(Key, u32)>,
    /// A watched key was written since by an entry that was not over.
    pub(super) changed: bool,
    /// The values that it has read of watched keys.
    pub(super) relied: Vec<(Key, u8)>,
    /// What its transaction waits for.
    pub(super) stage: Option<Stage>,
    /// How far its watch at each server is renewed.
    pub(super) renewals: BTreeMap<usize, Renewing>,
    /// The value from which its transaction computes.
    pub(super) computed: Option<u8>,
    /// Reads were sent although a WATCH before them was not answered.
    pub(super) early: bool,
    /// The commands that it pipelines to the pools.
    pub(super) window: Window,
}

impl Client {
    /// Ends its transaction and all its watches.
    pub(super) fn unwatch(&mut self) {
        self.watched.clear();
        self.since.clear();
        self.renewals.clear();
        (self.changed, self.stage, self.computed) = (false, None, None);
    }
}

/// What follows from the replies to a pipeline.
pub(super) enum Course {
    /// More requests were sent.
    Goes,
    /// It took effect, and its client has seen these values.
    Done(Vec<(Key, u8)>),
    /// It had no effect, and its client knows.
    Void,
}

pub(super) const SHARED: usize = 0;
pub(super) const LEASED: usize = 1;

impl Op {
    /// Its commands at `server`: first the reads, then the writes.
    pub(super) fn requests(&self, server: usize) -> Vec<Request> {
        let reads = self.reads().iter().filter(|key| home(key) == server).map(|key| Request::new(&["GET", key]));
        let writes = self.writes().iter().filter(|(key, _)| home(key) == server);
        let name = |value| if value == IN_VAIN { &b"SETNX"[..] } else { b"SET" };
        reads.chain(writes.map(|(key, value)| Request::new(&[name(*value), key.as_bytes(), &[*value]]))).collect()
    }

    /// The keys that it reads at `server`.
    pub(super) fn read_at(&self, server: usize) -> impl Iterator<Item = Key> {
        self.reads().iter().copied().filter(move |key| home(key) == server)
    }

    fn is_at(&self, server: usize) -> bool {
        self.reads().iter().any(|key| home(key) == server) || self.writes().iter().any(|(key, _)| home(key) == server)
    }
}

impl World {
    pub(super) fn op(&self, scenario: &Scenario, client: usize) -> Option<Op> {
        scenario.clients[client].get(self.clients[client].over).copied()
    }

    /// The current and the later requests of `client`.
    pub(super) fn ahead(&self, scenario: &Scenario, client: usize) -> &'static [Op] {
        &scenario.clients[client][self.clients[client].over..]
    }

    /// The first entry in the history of the current request of `client`.
    pub(super) fn entry(&self, scenario: &Scenario, client: usize) -> usize {
        let earlier = scenario.clients[..client].iter().copied().flatten();
        let own = scenario.clients[client][..self.clients[client].over].iter();
        earlier.chain(own).map(Op::entries).sum()
    }

    pub(super) fn send(&mut self, server: usize, client: usize, kind: usize, requests: &[Request]) {
        self.servers[server].connections[3 * client + kind].send(requests);
    }

    pub(super) fn take(&mut self, server: usize, client: usize, kind: usize) -> Vec<bytes::Bytes> {
        std::mem::take(&mut self.servers[server].connections[3 * client + kind].replies)
    }

    /// A server runs the next request of a connection.
    pub(super) fn run(&mut self, scenario: &Scenario, server: usize, connection: usize) {
        let client = connection / 3;
        if connection % 3 == BEHIND {
            self.servers[server].run(connection);
            return self.servers[server].connections[connection].replies.clear();
        }
        let Some(op) = self.op(scenario, client) else { return self.servers[server].run(connection) };
        if let Op::Watch(keys) = op {
            let over = self.history.over();
            let this = &mut self.clients[client];
            let new = Vec::from_iter(keys.iter().filter(|key| this.since.iter().all(|(other, _)| other != *key)));
            this.since.extend(new.into_iter().map(|key| (*key, over)));
        }
        if let Op::Piped(_) = op {
            self.servers[server].run(connection);
            return self.answered(scenario, server, client);
        }
        let entry = self.entry(scenario, client);
        (entry..entry + op.entries()).for_each(|entry| self.history.begin(entry));
        self.servers[server].run(connection);
        while scenario.in_one_piece && !self.servers[server].connections[connection].is_idle() {
            self.servers[server].run(connection);
        }
        self.proceed(scenario, client);
    }

    /// The current request of `client` is over.
    pub(super) fn next(&mut self, scenario: &Scenario, client: usize) {
        let this = &mut self.clients[client];
        (this.over, this.second) = (this.over + 1, false);
        this.read.clear();
        this.window = Window::default();
        self.begin(scenario, client);
        self.proceed(scenario, client);
    }

    /// Reads the replies once every request has been answered.
    fn proceed(&mut self, scenario: &Scenario, client: usize) {
        if self.clients[client].stage.is_some() {
            return self.advance(scenario, client);
        }
        let Some(op) = self.op(scenario, client) else { return };
        let kind = op.connection(!self.clients[client].watched.is_empty());
        let connections = || self.servers.iter().map(|server| &server.connections[3 * client + kind]);
        if connections().any(|connection| !connection.is_idle()) || connections().all(|connection| connection.replies.is_empty()) {
            return;
        }
        let entry = self.entry(scenario, client);
        match self.read(scenario, client, op) {
            Course::Goes => return,
            Course::Void => self.history.void(entry),
            Course::Done(reads) => match op {
                Op::Watch(_) => {}
                Op::Reads(_) => reads.into_iter().enumerate().for_each(|(index, read)| self.complete(entry + index, [read])),
                _ => self.complete(entry, reads),
            },
        }
        self.next(scenario, client);
    }

    /// Sends the first pipeline of the current request of `client`.
    pub(super) fn begin(&mut self, scenario: &Scenario, client: usize) {
        let Some(op) = self.op(scenario, client) else { return };
        match op {
            // session/window.rs
            Op::Reads(_) if std::mem::take(&mut self.clients[client].early) => {}
            Op::Reads(keys) => keys.iter().for_each(|key| self.send(home(key), client, SHARED, &plain_read(scenario, key))),
            Op::ReadMany(keys) => self.send(home(keys[0]), client, SHARED, &read_many(scenario, keys)),
            Op::Write(_) => self.write(scenario, client, op),
            Op::Expire(keys) => self.send(server_of(op), client, SHARED, &[Request::new(&["EXPIRED", keys[0].0])]),
            Op::NativeWrite(_) => {
                let locks = locks_against(scenario, &whole(op));
                self.send(server_of(op), client, LEASED, &look(scenario, &locks));
            }
            Op::Snapshot(_) => (0..self.servers.len()).for_each(|server| self.begin_snapshot(scenario, client, op, server)),
            Op::Watch(keys) => {
                (0..self.servers.len()).for_each(|server| self.watch(scenario, client, keys, server));
                self.clients[client].watched.extend(keys);
                self.read_early(scenario, client);
            }
            Op::Exec { .. } | Op::ExecIf { .. } | Op::Compute { .. } => self.exec(scenario, client, op),
            Op::Piped(_) => {}
        }
    }

    fn read(&mut self, scenario: &Scenario, client: usize, op: Op) -> Course {
        match op {
            Op::Reads(keys) => self.read_reads(scenario, client, keys),
            Op::ReadMany(keys) => self.read_many(scenario, client, keys),
            Op::Write(_) => self.written(scenario, client, op),
            Op::Expire(_) => {
                self.take(server_of(op), client, SHARED);
                Course::Done(Vec::new())
            }
            Op::NativeWrite(_) => self.written_natively(scenario, client, op),
            Op::Snapshot(_) if self.clients[client].second => self.end_snapshot(scenario, client, op),
            Op::Snapshot(_) => self.read_snapshot(scenario, client, op),
            Op::Watch(keys) => self.watched(scenario, client, keys),
            Op::Exec { .. } | Op::ExecIf { .. } => self.executed(scenario, client, op),
            Op::Piped(_) | Op::Compute { .. } => Course::Goes,
        }
    }
}

/// Reads of one participant: session/direct.rs and session/window.rs.
impl World {
    /// A read that met a lock is sent again, and so is every later one to its participant.
    fn read_reads(&mut self, scenario: &Scenario, client: usize, keys: &'static [Key]) -> Course {
        let mut replies = [0, 1].map(|server| self.take(server, client, SHARED).into_iter());
        let mut repeated = Vec::new();
        for key in keys {
            let server = home(key);
            if self.clients[client].read.iter().any(|(read, _)| read == key) {
                continue;
            }
            let pair = [replies[server].next(), replies[server].next()].map(Option::unwrap_or_default);
            let [found, reply] = if scenario.has(Mutant::ReadBeforeCheck) { [&pair[1], &pair[0]] } else { [&pair[0], &pair[1]] };
            let free = judge(Path::Checked, &[found.clone(), reply.clone()]).is_some() || scenario.has(Mutant::UncheckedRead);
            let read = Pipelined { place: Some(routed(server, &Request::new(&["GET", key])).place), writes: false, is_repeated: true };
            if !free || read.ran_ahead_of_retry(repeated.iter().copied()) && !scenario.has(Mutant::LaterReadsStay) {
                repeated.push(read);
                self.send(server, client, SHARED, &plain_read(scenario, key));
            } else {
                self.clients[client].read.push((key, value(reply)));
            }
        }
        if !repeated.is_empty() {
            return Course::Goes;
        }
        let this = &mut self.clients[client];
        this.relied.extend(this.read.iter().filter(|(key, _)| this.watched.contains(key)));
        let value_of = |key: &Key| this.read.iter().find(|(read, _)| read == key).copied();
        Course::Done(keys.iter().filter_map(value_of).collect())
    }

    fn read_many(&mut self, scenario: &Scenario, client: usize, keys: &'static [Key]) -> Course {
        let replies = self.take(home(keys[0]), client, SHARED);
        if let Some(reply) = judge(path_of_many(scenario, keys), &replies) {
            return Course::Done(keys.iter().copied().zip(values(&reply)).collect());
        }
        self.send(home(keys[0]), client, SHARED, &read_many(scenario, keys));
        Course::Goes
    }
}

/// The lock check `EXISTS lock`, then the command.
pub(super) fn plain_read(scenario: &Scenario, key: Key) -> Vec<Request> {
    let mut requests = written(Path::Checked, &routed(home(key), &Request::new(&["GET", key])));
    if scenario.has(Mutant::ReadBeforeCheck) {
        requests.reverse();
    }
    requests
}

fn many(keys: &[Key]) -> Routed {
    routed(home(keys[0]), &Request::new(&[&["MGET"], keys].concat()))
}

fn path_of_many(scenario: &Scenario, keys: &[Key]) -> Path {
    let path = Path::choose([many(keys)].iter(), Duty::Strict, Proto::Resp2, InFlight::default(), &mut Batcher(|| false));
    if scenario.has(Mutant::CheckThenRead) { Path::Checked } else { path.unwrap() }
}

fn read_many(scenario: &Scenario, keys: &[Key]) -> Vec<Request> {
    written(path_of_many(scenario, keys), &many(keys))
}

/// The requests that weft writes for `command`.
fn written(path: Path, command: &Routed) -> Vec<Request> {
    let mut out = Vec::new();
    path.write(&mut out, &Affinity::default(), command);
    frame(&bytes::Bytes::from(out))
}

/// The reply that weft reads from `frames`; `None` if it sends the command again.
fn judge(path: Path, frames: &[bytes::Bytes]) -> Option<bytes::Bytes> {
    let mut reader = path.reader();
    frames.iter().find_map(|frame| if let Verdict::Done(start) = reader.read(frame)? { Some(frame.slice(start..)) } else { None })
}

/// Writes of one participant: txn/one_phase.rs.
impl World {
    fn write(&mut self, scenario: &Scenario, client: usize, op: Op) {
        let requests = if scenario.has(Mutant::UncheckedWrite) {
            op.requests(server_of(op))
        } else {
            vec![guarded::request(&whole(op), Proto::Resp2)]
        };
        self.send(server_of(op), client, SHARED, &requests);
    }

    fn written(&mut self, scenario: &Scenario, client: usize, op: Op) -> Course {
        let replies = self.take(server_of(op), client, SHARED);
        if !scenario.has(Mutant::UncheckedWrite) && !matches!(guarded_answer(&replies[0], &whole(op)), Attempt::Done(_)) {
            self.write(scenario, client, op);
            return Course::Goes;
        }
        Course::Done(Vec::new())
    }

    fn written_natively(&mut self, scenario: &Scenario, client: usize, op: Op) -> Course {
        let (server, batch) = (server_of(op), whole(op));
        let replies = self.take(server, client, LEASED);
        if std::mem::replace(&mut self.clients[client].second, true) {
            if let Attempt::Done(_) = native_replies(&replies, batch.commands.len()) {
                return Course::Done(Vec::new());
            }
        } else if let Look::Free = Look::of(&replies) {
            self.send(
                server,
                client,
                LEASED,
                &native_transaction(false, &batch.participant, batch.commands.iter().map(|command| &command.request)),
            );
            return Course::Goes;
        }
        self.clients[client].second = false;
        self.servers[server].connections[3 * client + LEASED].unwatch();
        self.begin(scenario, client);
        Course::Goes
    }
}

pub(super) fn server_of(op: Op) -> usize {
    usize::from(op.is_at(1))
}

/// The batch of `op` at its only server.
pub(super) fn whole(op: Op) -> Batch {
    share(&op, &[], server_of(op), false)
}

/// The worlds have too few keys for `LockKeys::lightly` to choose the lock set.
fn locks_against(scenario: &Scenario, batch: &Batch) -> LockKeys {
    let locks = LockKeys::against(batch);
    if scenario.by_lock_set { locks.by_lock_set(&batch.participant) } else { locks }
}

fn look(scenario: &Scenario, locks: &LockKeys) -> [Request; 2] {
    let mut requests = locks.watch_and_look();
    if scenario.has(Mutant::CheckBeforeWatch) {
        requests.reverse();
    }
    requests
}

/// Snapshots.
impl World {
    fn begin_snapshot(&mut self, scenario: &Scenario, client: usize, op: Op, server: usize) {
        let (snapshot, mut requests) = snapshot(op, server);
        let last_look = Vec::from_iter(snapshot.last_look().into_iter().flat_map(frame));
        if scenario.has(Mutant::GuardedReadsInParallel) || scenario.has(Mutant::ReadTwice) {
            requests[0] = last_look[0].clone();
        }
        if scenario.has(Mutant::ReadBeforeWatch) {
            requests.rotate_left(1);
        }
        requests.extend(last_look.into_iter().filter(|_| scenario.has(Mutant::NoBarrier)));
        self.send(server, client, LEASED, &requests);
    }

    /// The values of the first round trip. `None`: a mutant's check has found something.
    fn first_values(&mut self, scenario: &Scenario, client: usize, op: Op) -> Option<Vec<(Key, u8)>> {
        let mut read = Vec::new();
        for (server, mut replies) in [0, 1].map(|server| (server, self.take(server, client, LEASED))) {
            let (snapshot, requests) = snapshot(op, server);
            let last_look = replies.split_off(requests.len());
            if replies[0] == ":1\r\n" || !last_look.is_empty() && Found::of(&last_look) != Found::Unchanged {
                return None;
            }
            replies.rotate_right(usize::from(scenario.has(Mutant::ReadBeforeWatch)));
            read.extend(op.read_at(server).zip(snapshot.values(replies).unwrap().iter().map(value)));
        }
        Some(read)
    }

    fn read_snapshot(&mut self, scenario: &Scenario, client: usize, op: Op) -> Course {
        let Some(read) = self.first_values(scenario, client, op) else { return self.snapshot_again(scenario, client) };
        if scenario.has(Mutant::GuardedReadsInParallel) || scenario.has(Mutant::NoBarrier) {
            return Course::Done(read);
        }
        (self.clients[client].read, self.clients[client].second) = (read, true);
        if scenario.has(Mutant::ReadTwice) {
            return self.snapshot_again(scenario, client);
        }
        for server in 0..self.servers.len() {
            let mut requests = Vec::from_iter(snapshot(op, server).0.last_look().into_iter().flat_map(frame));
            requests.rotate_left(usize::from(scenario.has(Mutant::LocksAfterWatchEnds)));
            self.send(server, client, LEASED, &requests[usize::from(scenario.has(Mutant::UncheckedSnapshot))..]);
        }
        Course::Goes
    }

    fn end_snapshot(&mut self, scenario: &Scenario, client: usize, op: Op) -> Course {
        let first = std::mem::take(&mut self.clients[client].read);
        self.clients[client].second = false;
        let counts = match scenario.has(Mutant::ReadTwice) {
            true => self.first_values(scenario, client, op).as_ref() == Some(&first),
            false => [0, 1].map(|server| self.take(server, client, LEASED)).into_iter().all(|mut replies| {
                replies.rotate_right(usize::from(scenario.has(Mutant::LocksAfterWatchEnds)));
                Found::of(&replies) == Found::Unchanged
            }),
        };
        if counts { Course::Done(first) } else { self.snapshot_again(scenario, client) }
    }

    fn snapshot_again(&mut self, scenario: &Scenario, client: usize) -> Course {
        self.begin(scenario, client);
        Course::Goes
    }
}

/// weft's snapshot of `op` at `server`, and its first requests.
fn snapshot(op: Op, server: usize) -> (Snapshot, Vec<Request>) {
    let (mut snapshot, mut requests) = (Snapshot::default(), Vec::new());
    snapshot.add(&share(&op, &[], server, false), &mut requests);
    (snapshot, requests.iter().flat_map(frame).collect())
}

/// EXEC without watched keys: txn/engine.rs.
impl World {
    /// EXEC at one participant was answered, and no key was watched.
    fn executed(&mut self, scenario: &Scenario, client: usize, op: Op) -> Course {
        let server = server_of(op);
        match guarded_answer(&self.take(server, client, SHARED)[0], &whole(op)) {
            Attempt::Done(replies) => Course::Done(op.read_at(server).zip(replies.iter().map(value)).collect()),
            Attempt::Failed(ExecError::Unmet(unmet)) => Course::Done(self.unmet(self.entry(scenario, client), op, unmet)),
            _ => Course::Void,
        }
    }
}
