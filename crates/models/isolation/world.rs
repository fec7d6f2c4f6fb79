//! Servers, clients, transactions, and the actions that are possible next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_redis::command::{self, Keys};
use weft_redis::resp::{Proto, Request};
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::ShardId;
use weft_settings::affinity::Affinity;
use weft_txn::protocol::{Batch, KeyLock, LockMode, Participant, State, TxnId, part};
use weft_txn::state::Resolver;

use super::client::{Client, server_of};
use super::history::{Entry, History};
use super::pool::Pool;
use super::server::Server;
use super::transaction::{Sent, Transaction, entry};
use super::{A, B, C, IN_VAIN, Key, Op, Scenario};

/// The state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) servers: Vec<Server>,
    pub(super) clients: Vec<Client>,
    /// One pool for each server.
    pub(super) pools: Vec<Pool>,
    /// Transactions that were begun, by their numbers. Some may be over.
    pub(super) transactions: BTreeMap<usize, Transaction>,
    /// Each resolver with its transaction; `None` when done.
    pub(super) resolvers: Vec<Option<(usize, Resolver)>>,
    /// Steps of transactions in flight.
    pub(super) steps: BTreeSet<Sent>,
    pub(super) history: History,
    pub(super) explained: bool,
    /// Whether each nil that a client got was justified.
    pub(super) nil_is_true: bool,
}

/// An action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// A server runs the oldest request of a client's connection.
    Run { server: usize, connection: usize },
    /// A step of a transaction runs and is answered.
    Step(Sent),
    /// A resolver starts at a server where a transaction is prepared, taking its coordinator for dead.
    Resolve { transaction: usize, server: usize },
    /// A transaction joins or leaves the lock set in a separate step. Only mutants do that.
    ToggleLockSet { transaction: usize, server: usize },
    /// The event happens for which a client waits while it holds locks.
    ComeAgain { client: usize },
    /// A client renews the lease of its locks.
    Renew { client: usize },
    /// A proxy takes away a lock without a record, because its lease is over.
    TakeAway { key: Key, owner: TxnId },
    /// A sweeper removes a transaction without a record from the lock set, before it takes away the locks.
    Expel { server: usize, owner: TxnId },
    /// A client sends the next of its pipelined commands.
    Ask { client: usize },
    /// A pool's connection for reads sends its buffered requests.
    SendReads { server: usize },
    /// A pool's connection for reads receives its replies.
    Receive { server: usize },
    /// A pool's connection for writes sends its buffered writes, or arms itself.
    SendBatch { server: usize },
    /// A pool loses its connection for writes.
    Lose { server: usize },
}

impl World {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut entries = Vec::new();
        for op in scenario.clients.iter().copied().flatten() {
            let (first, parts) = (entries.len(), op.parts());
            for (index, part) in parts.iter().enumerate() {
                // Commands that are pipelined to one participant keep their order.
                let follows = (0..index).filter(|before| server_of(parts[*before]) == server_of(*part)).map(|before| 1 << (first + before));
                let writes = part.writes().iter().copied().filter(|(_, value)| *value != IN_VAIN).collect();
                entries.push(Entry::new(writes, follows.sum()));
            }
        }
        let own = 3 * scenario.clients.len();
        let connections = own + Pool::CONNECTIONS;
        let mut world = Self {
            servers: vec![Server::new(&[A, B], connections), Server::new(&[C], connections)],
            clients: vec![Client::default(); scenario.clients.len()],
            pools: vec![Pool::new(own); 2],
            transactions: BTreeMap::new(),
            resolvers: Vec::new(),
            steps: BTreeSet::new(),
            history: History::new(entries),
            explained: true,
            nil_is_true: true,
        };
        (0..scenario.clients.len()).for_each(|client| world.begin(scenario, client));
        world
    }

    pub(super) fn possible(&self, scenario: &Scenario, acts: &mut Vec<Act>) {
        for (server, shard) in self.servers.iter().enumerate() {
            let busy = shard.connections.iter().enumerate().filter(|(_, connection)| !connection.is_idle());
            acts.extend(busy.map(|(connection, _)| Act::Run { server, connection }));
        }
        self.possible_in_pools(scenario, acts);
        let clients = 0..self.clients.len();
        acts.extend(clients.clone().filter(|client| self.may_come_again(scenario, *client)).map(|client| Act::ComeAgain { client }));
        acts.extend(clients.filter(|client| self.may_renew(scenario, *client)).map(|client| Act::Renew { client }));
        for key in [A, B, C].into_iter().filter(|_| scenario.leases) {
            let (server, owners) = (home(key), self.servers[home(key)].owners(key).concat());
            let alone = owners.into_iter().filter(|owner| self.servers[server].state(*owner, &participant(server)) == State::Gone);
            acts.extend(alone.map(|owner| Act::TakeAway { key, owner }));
        }
        for (server, shard) in self.servers.iter().enumerate().filter(|_| scenario.leases) {
            let alone = shard.lock_set_members(&participant(server)).into_iter();
            let alone = alone.filter(|owner| shard.state(*owner, &participant(server)) == State::Gone);
            acts.extend(alone.map(|owner| Act::Expel { server, owner }));
        }
        acts.extend(self.lock_sets_to_toggle(scenario));
        acts.extend(self.steps.iter().copied().map(Act::Step));
        if self.resolvers.len() < scenario.resolvers {
            for (transaction, begun) in &self.transactions {
                let transaction = *transaction;
                for server in begun.servers.iter().copied() {
                    if self.servers[server].state(tid(transaction), &participant(server)) == State::Prepared {
                        acts.push(Act::Resolve { transaction, server });
                    }
                }
            }
        }
    }

    pub(super) fn perform(&mut self, scenario: &Scenario, act: Act) {
        let writer = match act {
            Act::Run { connection, .. } if connection < 3 * self.clients.len() => Some(self.entry(scenario, connection / 3)),
            Act::Step(sent) => Some(entry(sent.transaction)),
            _ => None,
        };
        self.act(scenario, act);
        let written = Vec::from_iter(self.servers.iter_mut().flat_map(|server| std::mem::take(&mut server.written)));
        for client in &mut self.clients {
            let is_news = |(key, over): &(Key, u32)| {
                written.iter().any(|written| written.as_ref() == key.as_bytes()) && writer.is_none_or(|writer| over & 1 << writer == 0)
            };
            client.changed |= client.since.iter().any(is_news);
        }
    }

    fn act(&mut self, scenario: &Scenario, act: Act) {
        match act {
            Act::Run { server, connection } if connection >= 3 * self.clients.len() => self.run_pooled(scenario, server, connection),
            Act::Run { server, connection } => self.run(scenario, server, connection),
            Act::Step(sent) => self.step(scenario, sent),
            Act::Resolve { transaction, server } => self.resolve(scenario, transaction, server),
            Act::ToggleLockSet { transaction, server } => self.servers[server].toggle_lock_set(tid(transaction), &participant(server)),
            Act::ComeAgain { client } => self.come_again(scenario, client),
            Act::Renew { client } => self.renew(scenario, client),
            Act::TakeAway { key, owner } => {
                let met = KeyLock { key: key.as_bytes().into(), mode: LockMode::Exclusive };
                self.servers[home(key)].unlock(owner, &[met]);
            }
            Act::Expel { server, owner } => self.servers[server].unlock(owner, &[]),
            Act::Ask { client } => self.ask(scenario, client),
            Act::SendReads { server } => self.send_reads(scenario, server),
            Act::Receive { server } => self.receive(scenario, server),
            Act::SendBatch { server } => self.send_batch(scenario, server),
            Act::Lose { server } => self.lose(scenario, server),
        }
    }

    /// Notes that `entry` took effect and that its client has seen `reads`.
    pub(super) fn complete(&mut self, entry: usize, reads: impl IntoIterator<Item = (Key, u8)>) {
        self.history.expect(entry, reads);
        self.history.done(entry);
        self.explained &= self.history.is_explained(None);
    }

    /// Whether no request is in flight and no client can continue.
    pub(super) fn is_quiet(&self, scenario: &Scenario) -> bool {
        self.steps.is_empty()
            && self.servers.iter().flat_map(|server| &server.connections).all(|connection| connection.is_idle())
            && self.pools_are_idle(scenario)
            && !(0..self.clients.len()).any(|client| self.may_come_again(scenario, client))
    }

    /// Whether every client has finished its program.
    pub(super) fn is_over(&self, scenario: &Scenario) -> bool {
        (0..self.clients.len()).all(|client| self.op(scenario, client).is_none())
    }

    /// Whether the final values are those of the last writers.
    pub(super) fn end_is_explained(&self) -> bool {
        self.history.is_explained(Some([A, B, C].map(|key| self.servers[home(key)].value(key))))
    }

    /// No transaction is prepared next to another's exclusive lock, and no committed one has a lock. (Shared locks that stand in for
    /// watches may exist next to an exclusive lock.)
    pub(super) fn locks_exclude(&self) -> bool {
        [A, B, C].into_iter().all(|key| {
            let [exclusive, shared] = self.servers[home(key)].owners(key);
            let may_stand = |owner: &TxnId| match self.servers[home(key)].state(*owner, &participant(home(key))) {
                State::Prepared => exclusive.iter().all(|other| other == owner),
                State::Committed(_) => false,
                State::Gone | State::Aborted => true,
            };
            exclusive.len() <= 1 && exclusive.iter().chain(&shared).all(may_stand)
        })
    }

    /// The lock set names the transactions that have locks, and only those. (Taking away one lock removes its owner from the lock set.)
    pub(super) fn lock_sets_name_owners(&self, scenario: &Scenario) -> bool {
        (0..self.servers.len()).all(|server| {
            let keys = [A, B, C].into_iter().filter(|key| home(key) == server);
            let owners: BTreeSet<_> = keys.flat_map(|key| self.servers[server].owners(key).concat()).collect();
            scenario.leases || owners == BTreeSet::from_iter(self.servers[server].lock_set_members(&participant(server)))
        })
    }

    pub(super) fn is_unlocked(&self) -> bool {
        let unlocked = |key| self.servers[home(key)].owners(key).iter().all(Vec::is_empty);
        [A, B, C].into_iter().all(unlocked)
            && (0..self.servers.len()).all(|server| self.servers[server].lock_set_members(&participant(server)).is_empty())
    }
}

/// The connection of a client for work that continues after the client was answered.
pub(super) const BEHIND: usize = 2;

/// The participant that has `key`.
pub(super) fn home(key: Key) -> usize {
    usize::from(key == C)
}

pub(super) fn place(server: usize) -> Place {
    Place { slot: None, shard: ShardId::new(server as u16), db: 0 }
}

pub(super) fn participant(server: usize) -> Participant {
    Participant::Shard { name: Arc::from("p"), db: server as u32 }
}

pub(super) fn tid(transaction: usize) -> TxnId {
    TxnId { proxy: 1, incarnation: 1, sequence: transaction as u64, start_ms: 0 }
}

/// The batch of these commands and watched keys at a server.
pub(super) fn batch(server: usize, requests: &[Request], watched: &[Key]) -> Batch {
    let routed = Vec::from_iter(requests.iter().map(|request| routed(server, request)));
    let watched = Vec::from_iter(watched.iter().map(|key| key.as_bytes().into()));
    part::batch(participant(server), &Affinity::default(), routed.iter(), &watched, Proto::Resp2)
}

/// The batch of a transaction at a server. With `unshared`, it lacks the keys that the transaction only reads or watches.
pub(super) fn share(op: &Op, watched: &[Key], server: usize, unshared: bool) -> Batch {
    let watched = Vec::from_iter(watched.iter().copied().filter(|key| home(key) == server));
    let mut batch = if op.unchanged().is_empty() { batch(server, &op.requests(server), &watched) } else { op.conditional_batch(server) };
    batch.keys.retain(|lock| !unshared || lock.mode != LockMode::Shared);
    batch
}

/// `request` as a command for `server`.
pub(super) fn routed(server: usize, request: &Request) -> Routed {
    let (spec, mut keys) = (command::lookup(request).unwrap(), Keys::new());
    command::keys(spec, request, &mut keys).unwrap();
    Routed::new(spec, request.clone(), place(server), keys)
}
