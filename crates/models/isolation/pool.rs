//! The connections of a worker on which clients share a lock set check or a watch on the lock set.
//!
//! There is one worker, with two connections to each server. They drive weft's own [`LockSet`] and [`Arming`]. A read is requested, its
//! bytes leave, the server runs it, and the reply is received. Other events may come between any two of these.
//!
//! The time for which weft avoids a non-empty lock set does not matter here. Reads always rely on the lock set, and a connection may arm
//! itself at any time. A batch takes effect when it runs, and its clients hear of it at once. A later reply would be equivalent to sending
//! the following requests later. Only the loss of the connection prevents the reply. The server may then run the batch before or after the
//! loss.
//!
//! The model leaves out:
//!
//! - a batch that the server refuses as a whole (EXECABORT): nothing runs, as after nil
//! - a MULTI that the server does not accept: it is reported like a loss
//! - the loss of a connection for reads: the reads are sent again behind a new check

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::server::Server;
use super::world::{Act, World, home};
use super::{Mutant, Op, Scenario};
use weft_redis::resp::{Limits, Request, RequestDecoder};
use weft_shards::upstream::LockSet;
use weft_shards::upstream::arming::{Arming, Guard, Heard, LockSetGuard};
use weft_txn::protocol::lock_set;

/// The connections to one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Pool {
    reads: Reads,
    writes: Writes,
    /// How often the connection for writes was lost.
    losses: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Reads {
    /// Its index among the server's connections.
    connection: usize,
    /// Requests to be sent.
    out: Vec<Due>,
    /// Requests that were sent and whose replies were not received.
    pending: VecDeque<Due>,
    /// How many requests were sent. The lock set takes these numbers for offsets.
    written: usize,
    lock_set: LockSet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Due {
    /// A lock set check.
    Look,
    Read(PoolMember),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Writes {
    connection: usize,
    arming: Arming,
    /// The batch in flight; a mutant has several.
    flying: VecDeque<Vec<PoolMember>>,
    gathered: Vec<PoolMember>,
}

/// weft's guard, with what mutants do to it.
impl Guard for Scenario {
    fn write(&self, out: &mut Vec<u8>) {
        match () {
            () if self.has(Mutant::CheckBeforeWatch) => {
                out.extend([lock_set::exists(), lock_set::watch()].map(Request::into_bytes).concat())
            }
            () if self.has(Mutant::LockSetUnwatched) => out.extend(lock_set::exists().bytes().repeat(2)),
            () => guard().write(out),
        }
    }

    fn requests(&self) -> usize {
        guard().requests()
    }

    fn is_free(&self, index: usize, frame: &[u8]) -> bool {
        guard().is_free(index ^ usize::from(self.has(Mutant::CheckBeforeWatch)), frame) || self.has(Mutant::ArmedWhateverFound)
    }
}

fn guard() -> LockSetGuard {
    LockSetGuard(lock_set::watch_and_look().clone())
}

/// A command that a client pipelines, by its index in the pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PoolMember {
    pub(super) client: usize,
    pub(super) index: usize,
}

impl Pool {
    pub(super) const CONNECTIONS: usize = 2;

    /// A pool whose connections are `first` and the next one.
    pub(super) fn new(first: usize) -> Self {
        Self {
            reads: Reads { connection: first, out: Vec::new(), pending: VecDeque::new(), written: 0, lock_set: LockSet::default() },
            writes: Writes { connection: first + 1, arming: Arming::Unarmed, flying: VecDeque::new(), gathered: Vec::new() },
            losses: 0,
        }
    }

    /// Buffers a read, behind a check if the lock set asks for one.
    pub(super) fn ask_read(&mut self, scenario: &Scenario, member: PoolMember) {
        let reads = &mut self.reads;
        let written = match () {
            () if scenario.has(Mutant::LookUntilAnswered) => reads.written - reads.pending.len(),
            () if scenario.has(Mutant::LookForGood) && reads.lock_set.is_empty() => 0,
            () => reads.written,
        };
        if reads.lock_set.needs_check(written as u64, (reads.written + reads.out.len()) as u64) {
            reads.out.push(Due::Look);
        }
        reads.out.push(Due::Read(member));
    }

    pub(super) fn is_ready(&self) -> bool {
        self.writes.arming.accepts(self.losses as u64)
    }

    pub(super) fn ask_write(&mut self, member: PoolMember) {
        self.writes.gathered.push(member);
    }
}

impl World {
    pub(super) fn possible_in_pools(&self, scenario: &Scenario, acts: &mut Vec<Act>) {
        let asking = (0..self.clients.len()).filter(|client| self.way(scenario, *client).is_some());
        acts.extend(asking.map(|client| Act::Ask { client }));
        for (server, pool @ Pool { reads, writes, losses }) in self.pools.iter().enumerate() {
            if !reads.out.is_empty() {
                acts.push(Act::SendReads { server });
            }
            if !self.servers[server].connections[reads.connection].replies.is_empty() {
                acts.push(Act::Receive { server });
            }
            let is_wanted = !writes.gathered.is_empty();
            if match writes.arming.is_flying() {
                true => is_wanted && scenario.has(Mutant::BatchUnderBatch),
                false => is_wanted || !pool.is_ready() && self.will_write(scenario, server),
            } {
                acts.push(Act::SendBatch { server });
            }
            if *losses < scenario.losses && writes.arming != Arming::Unarmed {
                acts.push(Act::Lose { server });
            }
        }
    }

    /// Whether no client waits for a pool.
    pub(super) fn pools_are_idle(&self, scenario: &Scenario) -> bool {
        let is_idle = |(pool, server): (&Pool, &Server)| {
            pool.reads.out.is_empty() && server.connections[pool.reads.connection].replies.is_empty() && pool.writes.gathered.is_empty()
        };
        self.pools.iter().zip(&self.servers).all(is_idle) && (0..self.clients.len()).all(|client| self.way(scenario, client).is_none())
    }

    /// A server runs the next request of a connection of a pool.
    pub(super) fn run_pooled(&mut self, scenario: &Scenario, server: usize, connection: usize) {
        self.servers[server].run(connection);
        let Pool { reads, writes, .. } = &self.pools[server];
        if connection == reads.connection {
            return;
        }
        let at = &mut self.servers[server].connections[connection];
        let replies = std::mem::take(&mut at.replies);
        if connection != writes.connection {
            // The connection was lost, so its replies are dropped.
            if at.is_idle() {
                at.unwatch();
            }
        } else {
            replies.iter().for_each(|frame| self.hear(scenario, server, frame));
        }
        self.settle_all(scenario);
    }
}

/// Reads.
impl World {
    pub(super) fn send_reads(&mut self, scenario: &Scenario, server: usize) {
        let mut out = std::mem::take(&mut self.pools[server].reads.out);
        if scenario.has(Mutant::ReadBeforeCheck) {
            out.rotate_left(1);
        }
        for due in out {
            let requests = match due {
                Due::Look => requests(lock_set::look().bytes()),
                Due::Read(member) => self.command(scenario, member).requests(server),
            };
            let reads = &mut self.pools[server].reads;
            reads.pending.push_back(due);
            reads.written += 1;
            self.servers[server].connections[reads.connection].send(&requests);
        }
    }

    pub(super) fn receive(&mut self, scenario: &Scenario, server: usize) {
        let reads = &mut self.pools[server].reads;
        let replies = &mut self.servers[server].connections[reads.connection].replies;
        let mut received = std::mem::take(replies);
        if scenario.has(Mutant::ReadBeforeCheck) {
            // The check comes after the read that it is for.
            let Some(look) = reads.pending.iter().position(|due| *due == Due::Look).filter(|look| *look < received.len()) else {
                return *replies = received;
            };
            *replies = received.split_off(look + 1);
            received.rotate_right(1);
            reads.pending.make_contiguous()[..=look].rotate_right(1);
        }
        for reply in received {
            let reads = &mut self.pools[server].reads;
            match reads.pending.pop_front() {
                Some(Due::Look) => reads.lock_set.answered(&reply),
                Some(Due::Read(member)) if reads.lock_set.is_empty() || scenario.has(Mutant::UncheckedRead) => {
                    self.done(scenario, member, Some(&reply))
                }
                Some(Due::Read(member)) => self.send_again(scenario, member),
                None => panic!("{reply:?} was not asked for"),
            }
        }
        self.settle_all(scenario);
    }
}

/// Writes.
impl World {
    pub(super) fn send_batch(&mut self, scenario: &Scenario, server: usize) {
        if !self.pools[server].writes.gathered.is_empty() && !self.pools[server].is_ready() {
            self.give_back(scenario, server);
            return self.settle_all(scenario);
        }
        let (members, mut out) = (std::mem::take(&mut self.pools[server].writes.gathered), Vec::new());
        let commands = self.commands(scenario, server, &members);
        Arming::write(&mut out, scenario, |out| {
            commands.iter().for_each(|command| out.extend_from_slice(command.bytes()));
        });
        let writes = &mut self.pools[server].writes;
        if !writes.arming.is_flying() {
            writes.arming.send(commands.len(), scenario);
        }
        writes.flying.push_back(members);
        self.servers[server].connections[writes.connection].send(&requests(&out.into()));
    }

    fn commands(&self, scenario: &Scenario, server: usize, members: &[PoolMember]) -> Vec<Request> {
        members.iter().flat_map(|member| self.command(scenario, *member).requests(server)).collect()
    }

    /// Takes in a frame of the connection for writes.
    fn hear(&mut self, scenario: &Scenario, server: usize, frame: &[u8]) {
        let Pool { writes, losses, .. } = &mut self.pools[server];
        match writes.arming.read(frame, scenario, *losses as u64) {
            Heard::Nothing => {}
            Heard::Ran(_) => writes.flying.pop_front().into_iter().flatten().for_each(|member| self.done(scenario, member, None)),
            Heard::NotRun => writes.flying.pop_front().into_iter().flatten().for_each(|member| self.send_again(scenario, member)),
            Heard::Unknown => panic!("the model's servers accept MULTI"),
            // A mutant has sent the next batch already.
            _ if let Some(members) = writes.flying.front().cloned() => {
                let replies = self.commands(scenario, server, &members).len();
                self.pools[server].writes.arming.send(replies, scenario);
            }
            Heard::Armed => {}
            Heard::Unarmed if scenario.has(Mutant::BatchBehindRefused) && frame == b":0\r\n" => {
                writes.arming = Arming::Armed(*losses as u64)
            }
            Heard::Unarmed => self.give_back(scenario, server),
        }
    }

    /// The connection for writes is lost. The server may still run the requests that it was sent.
    pub(super) fn lose(&mut self, scenario: &Scenario, server: usize) {
        let connections = &mut self.servers[server].connections;
        connections.push(Default::default());
        let Pool { writes, losses, .. } = &mut self.pools[server];
        *losses += 1;
        writes.connection = connections.len() - 1;
        for member in std::mem::take(&mut writes.flying).into_iter().flatten() {
            if scenario.has(Mutant::SentAgainInDoubt) {
                self.send_again(scenario, member);
            } else {
                self.doubt(scenario, member);
            }
        }
        // An idle batcher hears of a loss only by its number.
        let Pool { writes, losses, .. } = &mut self.pools[server];
        if writes.arming.is_flying() {
            writes.arming = Arming::Unarmed;
            self.give_back(scenario, server);
        } else if scenario.has(Mutant::ArmedForGood) {
            writes.arming = Arming::Armed(*losses as u64);
        }
        self.settle_all(scenario);
    }

    /// The connection is not armed. Its buffered writes are sent in another way.
    fn give_back(&mut self, scenario: &Scenario, server: usize) {
        for member in std::mem::take(&mut self.pools[server].writes.gathered) {
            self.send_again(scenario, member);
        }
    }

    /// Whether a client has a write for the pool.
    fn will_write(&self, scenario: &Scenario, server: usize) -> bool {
        let pipelines = (0..self.clients.len()).flat_map(|client| self.ahead(scenario, client));
        pipelines
            .filter(|op| matches!(op, Op::Piped(_)))
            .flat_map(Op::parts)
            .any(|op| op.writes().iter().any(|(key, _)| home(key) == server))
    }
}

/// Decodes the requests in `bytes`.
pub(super) fn requests(bytes: &Bytes) -> Vec<Request> {
    let (mut decoder, mut bytes) = (RequestDecoder::default(), BytesMut::from(&bytes[..]));
    std::iter::from_fn(|| decoder.decode(&mut bytes, &Limits::default()).unwrap()).collect()
}
