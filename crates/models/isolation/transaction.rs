//! Transactions over both participants: the state machines of `txn::state`, and what a step does at its server.
//!
//! A crash of the coordinator needs no action of its own: none of its messages is delivered any more, and a resolver may start. The other
//! model checks lost and late messages.

use std::collections::BTreeMap;

use super::client::LEASED;
use super::exec::End;
use super::world::{Act, World, home, participant, share, tid};
use super::{Key, Mutant, Op, Scenario};
use weft_redis::resp::{Request, Value, elements};
use weft_txn::protocol::hold::Taking;
use weft_txn::protocol::{Batch, Command, Kind, Participant, State, Step, prepare};
use weft_txn::state::{Action, Actions, Coordinator, Event, Order, Outcome, Reason, Resolver};

/// A transaction that was begun.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Transaction {
    pub(super) client: usize,
    pub(super) op: Op,
    pub(super) servers: Vec<usize>,
    pub(super) watched: Vec<Key>,
    /// If set, it holds its keys and adds this to the values that it writes.
    held: Option<u8>,
    coordinator: Coordinator,
}

/// A step in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Sent {
    pub(super) transaction: usize,
    /// The resolver that sent it; `None` for the coordinator.
    pub(super) resolver: Option<usize>,
    pub(super) server: usize,
    /// The server's index in the sender's list.
    pub(super) at: usize,
    step: Step,
}

impl World {
    /// `crates/txn/src/coordinator.rs`: begins a transaction of the commands that a client has queued and the keys that it watches, at `servers`.
    pub(super) fn begin_transaction(&mut self, scenario: &Scenario, client: usize, op: Op, servers: Vec<usize>, held: Option<u8>) {
        let watched = self.clients[client].watched.clone();
        let at_once = held.is_none() && !(watched.is_empty() && op.unchanged().is_empty());
        let transaction = self.entry(scenario, client) + if at_once { AT_ONCE } else { 0 };
        let (coordinator, actions) = Coordinator::new(tid(transaction), servers.len(), Order::Parallel);
        self.transactions.insert(transaction, Transaction { client, op, servers, watched, held, coordinator });
        self.send_steps(scenario, transaction, None, &actions);
    }

    pub(super) fn resolve(&mut self, scenario: &Scenario, transaction: usize, server: usize) {
        let (resolver, actions) = Resolver::new(participant(server), Vec::new());
        self.resolvers.push(Some((transaction, resolver)));
        self.send_steps(scenario, transaction, Some(self.resolvers.len() - 1), &actions);
    }

    fn send_steps(&mut self, scenario: &Scenario, transaction: usize, resolver: Option<usize>, actions: &Actions) {
        for action in actions {
            let &(Action::Send(at, step) | Action::Resend(at, step, _)) = action else { continue };
            let server = match resolver.and_then(|resolver| self.resolvers[resolver].as_ref()) {
                Some((_, resolver)) => place(resolver.participant(at)),
                None => self.transactions[&transaction].servers[at],
            };
            let sent = Sent { transaction, resolver, server, at, step };
            if step != Step::Abort || !self.renews(scenario, sent) {
                assert!(self.steps.insert(sent), "a step is under way once");
            }
        }
    }

    /// Runs a step and tells its sender the answer.
    pub(super) fn step(&mut self, scenario: &Scenario, sent: Sent) {
        self.steps.remove(&sent);
        self.history.begin(entry(sent.transaction));
        let event = self.carry_out(scenario, sent);
        match sent.resolver {
            None => {
                let begun = self.transactions.get_mut(&sent.transaction).unwrap();
                let (mut coordinator, mut actions) = begun.coordinator.clone().on(0, event);
                if scenario.early && begun.op.reads().is_empty() && coordinator.is_decided() {
                    let told;
                    (coordinator, told) = coordinator.on(0, Event::Impatient);
                    actions.extend(told);
                }
                begun.coordinator = coordinator;
                for action in &actions {
                    match action {
                        Action::Tell(outcome) => self.tell(scenario, sent.transaction, outcome.clone()),
                        Action::Torn(_) | Action::Repair(_) | Action::Wait(..) | Action::PrepareInOrder(_) => {
                            panic!("nothing was lost: {action:?}")
                        }
                        Action::Done => self.renew_no_more(scenario, sent.transaction),
                        Action::Send(..) | Action::Resend(..) | Action::Forget => {}
                    }
                }
                self.send_steps(scenario, sent.transaction, None, &actions);
            }
            Some(index) => {
                let Some((transaction, resolver)) = self.resolvers[index].take() else { return };
                let (resolver, actions) = resolver.on(event);
                if resolver.verdict().is_none() {
                    self.resolvers[index] = Some((transaction, resolver));
                }
                self.send_steps(scenario, transaction, Some(index), &actions);
            }
        }
    }

    fn carry_out(&mut self, scenario: &Scenario, sent: Sent) -> Event {
        let Sent { transaction, server, at, step, .. } = sent;
        if step == Step::Prepare && self.is_watched(transaction, server) {
            return self.prepare_watched(scenario, sent);
        }
        let Transaction { client, op, servers, watched, held, .. } = &self.transactions[&transaction];
        let (client, all) = (*client, Vec::from_iter(servers.iter().copied().map(participant)));
        let mut batch: Batch = share(op, watched, server, scenario.has(Mutant::NothingShared));
        let (held, computed) = (held.is_some(), held.unwrap_or_default());
        if let Op::Compute { writes, .. } = op {
            let set = |(key, addend): &(Key, u8)| Request::new(&[&b"SET"[..], key.as_bytes(), &[addend + computed]]);
            let writes = writes.iter().filter(|(key, _)| home(key) == server).map(set);
            batch.commands = writes.map(|request| Command { request, kind: Kind::Plain }).collect();
        }
        if held && scenario.has(Mutant::HolderChecksNothing) {
            batch.conditions.clear();
        }
        let is_late = !held && !op.unchanged().is_empty() && self.misses_deadline(scenario, &batch);
        let shard = &mut self.servers[server];
        match step {
            Step::Prepare if is_late => Event::Prepare(at, prepare::Answer::Late),
            Step::Prepare => {
                // On the watching connection prepare goes as `MULTI, prepare, EXEC`.
                if held && shard.connections[3 * client + LEASED].unwatch() && !scenario.has(Mutant::PrepareOutsideOfTheWatch) {
                    return Event::WatchBroken(at);
                }
                Event::Prepare(at, shard.prepare(tid(transaction), &batch, held && !scenario.has(Mutant::HoldTakenForGranted), scenario))
            }
            Step::Commit => Event::Commit(at, shard.commit(tid(transaction), &batch, scenario)),
            Step::Abort => Event::Abort(at, shard.abort(tid(transaction), &batch, scenario)),
            Step::Fence => Event::Fence(at, shard.fence(tid(transaction), &batch, all)),
            Step::Inspect | Step::Unlock => Event::Inspect(at, shard.inspect(tid(transaction), &batch, all)),
            Step::Reapply => Event::Reapply(at, weft_txn::protocol::reapply::Answer::TooLate),
        }
    }

    /// The steps in which mutants change the lock set separately: they join it after the locks are taken, or leave it before commit.
    pub(super) fn lock_sets_to_toggle(&self, scenario: &Scenario) -> Vec<Act> {
        let behind = |transaction: usize, server: usize| {
            let locked = self.servers[server].state(tid(transaction), &participant(server)) == State::Prepared;
            scenario.has(Mutant::LockSetBehindLocks) && locked && !self.is_in_lock_set(transaction, server)
        };
        let before = |sent: &&Sent| {
            scenario.has(Mutant::LockSetBeforeCommit) && sent.step == Step::Commit && self.is_in_lock_set(sent.transaction, sent.server)
        };
        let places = self.transactions.keys().flat_map(|transaction| [(*transaction, 0), (*transaction, 1)]);
        let closing = places.filter(|(transaction, server)| behind(*transaction, *server));
        let opening = self.steps.iter().filter(before).map(|sent| (sent.transaction, sent.server));
        closing.chain(opening).map(|(transaction, server)| Act::ToggleLockSet { transaction, server }).collect()
    }

    fn is_in_lock_set(&self, transaction: usize, server: usize) -> bool {
        self.servers[server].lock_set_members(&participant(server)).contains(&tid(transaction))
    }

    /// Tells the client the outcome of its transaction.
    fn tell(&mut self, scenario: &Scenario, transaction: usize, outcome: Outcome) {
        let Transaction { client, op, servers, watched, held, .. } = self.transactions[&transaction].clone();
        match outcome {
            // The locks that were not prepared are still held.
            Outcome::Aborted(reason) if held.is_some() => {
                let end = match reason {
                    Reason::WatchBroken => End::Changed,
                    Reason::Unmet(unmet) => End::Unmet(unmet),
                    _ => End::Lost,
                };
                return self.give_all_back(scenario, client, end);
            }
            Outcome::Aborted(Reason::Late) => return self.take_locks(scenario, client, Taking::All),
            Outcome::Aborted(reason) if !watched.is_empty() => return self.aborted_at_once(scenario, transaction, &reason),
            Outcome::Committed(replies) => {
                let mut reads = BTreeMap::new();
                for (server, replies) in servers.iter().zip(replies) {
                    let seen = if let Op::Compute { .. } = op { &[] } else { op.reads() };
                    let read = seen.iter().copied().filter(|key| home(key) == *server);
                    reads.extend(read.zip(replies.unwrap_or_default().iter().map(value)));
                }
                self.complete(entry(transaction), reads);
            }
            Outcome::Pending => self.complete(entry(transaction), BTreeMap::new()),
            Outcome::Aborted(Reason::Unmet(unmet)) => {
                let read = self.unmet(entry(transaction), op, unmet);
                self.complete(entry(transaction), read);
            }
            Outcome::Aborted(_) => self.history.void(entry(transaction)),
            Outcome::Torn { .. } | Outcome::Unknown | Outcome::Unconfirmed(_) => panic!("nothing was in doubt"),
        }
        self.clients[client].unwatch();
        self.next(scenario, client);
    }
}

/// The number of a transaction that prepares at once despite watches or conditions is that of its entry in the history plus this. Its
/// client may try again while the old transaction still ends.
pub(super) const AT_ONCE: usize = 32;

/// The entry of `transaction` in the history.
pub(super) fn entry(transaction: usize) -> usize {
    transaction % AT_ONCE
}

/// The one character of a value.
pub(super) fn value(frame: &bytes::Bytes) -> u8 {
    match Value::parse(frame) {
        Ok(Value::Bulk(text)) => text[0],
        other => panic!("{other:?} is not a value"),
    }
}

/// The values of an array.
pub(super) fn values(frame: &bytes::Bytes) -> Vec<u8> {
    elements(frame).unwrap().unwrap().iter().map(value).collect()
}

fn place(participant: &Participant) -> usize {
    match participant {
        Participant::Shard { db, .. } => *db as usize,
        Participant::Slot(..) => panic!("no cluster here"),
    }
}
