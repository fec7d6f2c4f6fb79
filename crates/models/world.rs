//! Participants, processes and the messages between them.

use std::collections::{BTreeMap, BTreeSet};

use super::shard::{Cell, Link, Shard};
use super::{Mutant, Spec};
use weft_txn::protocol::fence::{Record, Staged};
use weft_txn::protocol::{KeyLock, LockMode, Participant, State, Step, TxnId, prepare};
use weft_txn::state::{Action, Actions, Coordinator, Event, Order, Outcome, Resolver, Sequence};

/// The state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) shards: Vec<Shard>,
    /// `None`: done.
    pub(super) coordinators: Vec<Option<Coordinator>>,
    /// `None`: done. Sorted, so that it makes no difference which started first.
    pub(super) resolvers: Vec<Option<Resolver>>,
    /// Steps whose senders wait for the answer.
    pub(super) sent: BTreeSet<Sent>,
    /// Steps whose senders have given up, and how many of each.
    pub(super) orphans: BTreeMap<Orphan, u8>,
    /// Coordinators that wait for a lock.
    pub(super) waiting: BTreeSet<(usize, usize)>,
    /// By transaction and participant: locks to take before anything is prepared.
    pub(super) holding: BTreeSet<(usize, usize)>,
    /// Locks to release.
    pub(super) releasing: BTreeSet<(usize, usize)>,
    /// Transactions whose coordinator allows their records to be forgotten.
    forgettable: BTreeSet<usize>,
    pub(super) told: Vec<Told>,
    /// 0: young; 1: too old to be prepared; 2: too old to be believed.
    ages: Vec<u8>,
    losses: usize,
    pub(super) wipes: usize,
    failovers: usize,
    pub(super) torn: bool,
    /// A transaction was applied after its client had the replies, perhaps over a later write.
    pub(super) applied_late: bool,
}

/// A step in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Sent {
    pub(super) from: From,
    pub(super) transaction: usize,
    /// The participant, and its index in the sender's list.
    pub(super) to: usize,
    pub(super) at: usize,
    pub(super) step: Step,
    /// So many further participants are prepared in order by the same request.
    pub(super) more: usize,
}

impl Sent {
    /// The same request without its first participant.
    fn rest(self) -> Option<Self> {
        Some(Self { to: self.to + 1, at: self.at + 1, more: self.more.checked_sub(1)?, ..self })
    }
}

/// A step that may be executed at any time, or never. Its sender does not hear of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Orphan {
    pub(super) transaction: usize,
    pub(super) to: usize,
    pub(super) step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum From {
    Coordinator,
    Resolver(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Told {
    Nothing,
    Committed,
    Aborted,
    Unknown,
}

/// An action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// A step is executed and its sender gets the answer.
    Deliver(Sent),
    /// The sender gives up.
    GiveUp(Sent),
    /// The client has waited long enough.
    LosePatience(usize),
    /// The driver drops a prepare that the coordinator does not want any more.
    Skip(Sent),
    /// A step whose sender has given up is executed.
    Straggle(Orphan),
    /// A participant gives a transaction its lock, before anything is prepared.
    Hold(usize, usize),
    /// A transaction has waited long enough for its locks.
    StopHolding(usize),
    /// A lock without a prepared record is released.
    Release(usize, usize),
    /// The lock that a coordinator waits for is free.
    Free(usize, usize),
    /// The coordinator has waited long enough.
    StopWaiting(usize, usize),
    /// A resolver starts, because the lock of a transaction was met at a participant.
    Resolve(usize, usize),
    Forget(usize, usize),
    GrowOld(usize),
    DeleteOld(usize, usize),
    Wipe(usize),
    Replicate(usize),
    FailOver(usize),
    /// A primary's replica falls silent, or is back.
    Relink(usize, Link),
    /// The voters tell that they hear from a primary, or that evidence expires.
    Vouch(usize, bool),
    LoseRecord(usize, usize),
    Evict(usize, usize),
    EvictLock(usize),
}

impl World {
    pub(super) fn new(spec: &Spec) -> Self {
        let mut shard = Shard { records: vec![Cell::Absent; spec.transactions], ..Shard::default() };
        if spec.failovers > 0 {
            shard.replicate();
        }
        let mut world = Self {
            shards: vec![shard; spec.participants],
            coordinators: Vec::new(),
            resolvers: Vec::new(),
            sent: BTreeSet::new(),
            orphans: BTreeMap::new(),
            waiting: BTreeSet::new(),
            holding: BTreeSet::new(),
            releasing: BTreeSet::new(),
            forgettable: BTreeSet::new(),
            told: vec![Told::Nothing; spec.transactions],
            ages: vec![0; spec.transactions],
            losses: 0,
            wipes: 0,
            failovers: 0,
            torn: false,
            applied_late: false,
        };
        world.coordinators.resize(spec.transactions, None);
        for transaction in 0..spec.transactions {
            if transaction < spec.held {
                world.holding.extend((0..spec.participants).map(|at| (transaction, at)));
            } else {
                world.begin(spec, transaction);
            }
        }
        world
    }

    fn begin(&mut self, spec: &Spec, transaction: usize) {
        let order = if spec.ordered && transaction > 0 { Order::Ordered } else { Order::Parallel };
        let all_at_once = spec.anchors == 0 || spec.mutant == Some(Mutant::AnchorsFirst);
        let sequence = (0..spec.participants).map(|at| match order {
            _ if !all_at_once && spec.is_anchor(at) => Sequence::Last,
            Order::Parallel if spec.suspect && at == 0 => Sequence::First,
            Order::Ordered if spec.bundled && at > 0 => Sequence::WithPrevious,
            _ => Sequence::Usual,
        });
        let (coordinator, actions) = Coordinator::in_sequence(tid(transaction), sequence, order);
        self.coordinators[transaction] = Some(coordinator);
        self.act(spec, From::Coordinator, transaction, actions);
    }

    pub(super) fn possible(&self, spec: &Spec, acts: &mut Vec<Act>) {
        acts.extend(self.sent.iter().copied().map(Act::Deliver));
        if self.losses < spec.losses {
            acts.extend(self.sent.iter().copied().map(Act::GiveUp));
        }
        if spec.suspect {
            acts.extend((0..spec.transactions).map(Act::LosePatience));
            let is_unwanted = |sent: &&Sent| self.coordinators[sent.transaction].as_ref().is_some_and(|machine| !machine.wants_prepares());
            acts.extend(self.sent.iter().filter(|sent| sent.step == Step::Prepare).filter(is_unwanted).copied().map(Act::Skip));
        }
        if self.failovers < spec.failovers {
            (0..spec.participants).for_each(|at| self.possible_with_replica(spec, at, acts));
        }
        acts.extend(self.orphans.keys().copied().map(Act::Straggle));
        for &(transaction, at) in &self.waiting {
            acts.push(if self.shards[at].lock.is_none() { Act::Free(transaction, at) } else { Act::StopWaiting(transaction, at) });
        }
        acts.extend(
            self.holding.iter().filter(|(_, at)| self.shards[*at].lock.is_none()).map(|&(transaction, at)| Act::Hold(transaction, at)),
        );
        acts.extend(self.releasing.iter().map(|&(transaction, at)| Act::Release(transaction, at)));
        for transaction in 0..spec.transactions {
            if self.holding.iter().any(|(holding, _)| *holding == transaction) {
                acts.push(Act::StopHolding(transaction));
            }
            for (at, shard) in self.shards.iter().enumerate() {
                self.possible_at(spec, transaction, at, shard, acts);
            }
            if spec.ages && self.ages[transaction] < 2 {
                acts.push(Act::GrowOld(transaction));
            }
        }
    }

    fn possible_with_replica(&self, spec: &Spec, at: usize, acts: &mut Vec<Act>) {
        let Shard { link, is_vouched, .. } = self.shards[at];
        match link {
            Link::All if self.shards.iter().any(|shard| shard.link != Link::All) => acts.push(Act::Replicate(at)),
            Link::All => {
                acts.extend([Act::Replicate(at), Act::FailOver(at)]);
                acts.extend([Link::Voters, Link::Nobody].map(|link| Act::Relink(at, link)).into_iter().filter(|_| spec.partitions));
            }
            Link::Voters => acts.extend([Act::Relink(at, Link::All), Act::Vouch(at, !is_vouched)]),
            Link::Nobody => acts.extend([Act::Relink(at, Link::All), Act::FailOver(at)]),
        }
    }

    fn possible_at(&self, spec: &Spec, transaction: usize, at: usize, shard: &Shard, acts: &mut Vec<Act>) {
        let cell = shard.records[transaction];
        let met = cell == Cell::Prepared || (spec.lone_locks || spec.evicts || transaction < spec.held) && shard.lock == Some(transaction);
        if met && self.resolvers.len() < spec.resolvers {
            acts.push(Act::Resolve(transaction, at));
        }
        // txn/recovery/losses/journal.rs
        let is_safe = |shard: &Shard| {
            shard.replica.as_ref().is_none_or(|replica| replica.applied(transaction) > 0 || spec.mutant == Some(Mutant::ForgetUnreplicated))
        };
        if cell == Cell::Committed && self.forgettable.contains(&transaction) && self.shards.iter().all(is_safe) {
            acts.push(Act::Forget(transaction, at));
        }
        let everywhere = self.shards.iter().all(|shard| matches!(shard.records[transaction], Cell::Committed | Cell::Absent));
        if self.ages[transaction] == 2 && (cell == Cell::Aborted || cell == Cell::Committed && everywhere) {
            acts.push(Act::DeleteOld(transaction, at));
        }
        if self.wipes < spec.wipes {
            match cell {
                Cell::Prepared => acts.push(if spec.lone_locks { Act::LoseRecord(transaction, at) } else { Act::Wipe(at) }),
                // If resolvers commit too, a record that is lost without the data it stands for cannot be repaired.
                Cell::Committed if spec.resolvers == 0 => acts.push(Act::LoseRecord(transaction, at)),
                Cell::Committed | Cell::Absent | Cell::Aborted => {}
            }
        }
        let evicted = match spec.mutant {
            Some(Mutant::CommittedExpires) => Some(Cell::Committed),
            Some(Mutant::TombstonesEvicted) => Some(Cell::Aborted),
            _ => None,
        };
        acts.extend((evicted == Some(cell) || spec.evicts && cell != Cell::Absent).then_some(Act::Evict(transaction, at)));
        acts.extend((spec.evicts && shard.lock == Some(transaction)).then_some(Act::EvictLock(at)));
    }

    pub(super) fn perform(&mut self, spec: &Spec, act: Act) {
        match act {
            Act::Deliver(sent) => self.deliver(spec, sent),
            Act::GiveUp(sent) => {
                self.sent.remove(&sent);
                self.abandon(sent);
                self.losses += 1;
                let event = match (spec.mutant, sent.step) {
                    (Some(Mutant::AbortOnTimeout), Step::Prepare) => Event::Prepare(sent.at, prepare::Answer::ClockApart),
                    (Some(Mutant::PrepareResent), Step::Prepare) => {
                        self.sent.insert(sent);
                        return;
                    }
                    _ => Event::Lost(sent.at, sent.step),
                };
                self.hear(spec, sent, event);
                if spec.mutant == Some(Mutant::ReapplyAfterLostCommit) && sent.from == From::Coordinator {
                    self.hear(spec, sent, Event::FailedOver(sent.at));
                }
                sent.rest().into_iter().for_each(|rest| self.perform(spec, Act::GiveUp(rest)));
            }
            Act::LosePatience(transaction) => self.coordinator_hears(spec, transaction, Event::Impatient),
            Act::Skip(sent) => {
                self.sent.remove(&sent);
                self.hear(spec, sent, Event::Skipped(sent.at));
            }
            Act::Straggle(orphan) => {
                let left = self.orphans.remove(&orphan).unwrap_or_default() - 1;
                if left > 0 {
                    self.orphans.insert(orphan, left);
                }
                let Orphan { transaction, to, step } = orphan;
                self.execute(spec, Sent { from: From::Coordinator, transaction, to, at: to, step, more: 0 });
            }
            Act::Hold(transaction, at) => {
                self.holding.remove(&(transaction, at));
                self.shards[at].hold(transaction);
                if self.holding.iter().all(|(holding, _)| *holding != transaction) {
                    self.begin(spec, transaction);
                }
            }
            Act::StopHolding(transaction) => {
                self.holding.retain(|(holding, _)| *holding != transaction);
                self.told[transaction] = Told::Aborted;
                self.releasing.extend((0..spec.participants).map(|at| (transaction, at)));
            }
            Act::Release(transaction, at) => {
                self.releasing.remove(&(transaction, at));
                self.shards[at].unlock(transaction);
            }
            Act::Free(transaction, at) => self.stop_waiting(spec, transaction, at, Event::Free(at)),
            Act::StopWaiting(transaction, at) => self.stop_waiting(spec, transaction, at, Event::GaveUp(at)),
            Act::Resolve(transaction, at) => {
                let met = KeyLock { key: bytes::Bytes::new(), mode: LockMode::Exclusive };
                let (resolver, actions) = Resolver::new(participant(at), vec![met]);
                self.resolvers.push(Some(resolver));
                self.act(spec, From::Resolver(self.resolvers.len() - 1), transaction, actions);
            }
            Act::Forget(transaction, at)
            | Act::DeleteOld(transaction, at)
            | Act::Evict(transaction, at)
            | Act::LoseRecord(transaction, at) => {
                self.wipes += usize::from(matches!(act, Act::LoseRecord(..)));
                self.shards[at].records[transaction] = Cell::Absent;
            }
            Act::EvictLock(at) => self.shards[at].lock = None,
            Act::Replicate(at) => self.shards[at].replicate(),
            Act::FailOver(at) => {
                self.failovers += 1;
                self.shards[at].fail_over();
            }
            Act::Relink(at, link) => {
                let shard = &mut self.shards[at];
                (shard.link, shard.is_vouched) = (link, spec.mutant == Some(Mutant::OldEvidence));
                if link == Link::All {
                    shard.replicate();
                }
            }
            Act::Vouch(at, is_vouched) => self.shards[at].is_vouched = is_vouched,
            Act::GrowOld(transaction) => self.ages[transaction] += 1,
            Act::Wipe(at) => {
                self.wipes += 1;
                let records = vec![Cell::Absent; spec.transactions];
                self.shards[at] = Shard { records, lock: None, ..std::mem::take(&mut self.shards[at]) };
            }
        }
    }

    fn deliver(&mut self, spec: &Spec, sent: Sent) {
        self.sent.remove(&sent);
        let event = self.execute(spec, sent);
        // txn/shards/durable.rs. A vote whose primary dies before that is a step whose sender gives up.
        if spec.failovers > 0 && matches!(sent.step, Step::Prepare | Step::Fence) && spec.mutant != Some(Mutant::VoteUnreplicated) {
            let shard = &mut self.shards[sent.to];
            let is_careless = spec.mutant == Some(Mutant::SilentReplicaGivenUp)
                || spec.mutant == Some(Mutant::ResolverNeedsNoEvidence) && sent.from != From::Coordinator;
            if shard.link == Link::All {
                shard.replicate();
            } else if !shard.is_vouched && !is_careless {
                // txn/shards/semi_sync.rs
                return self.hear(spec, sent, Event::Lost(sent.at, sent.step));
            }
        }
        let has_prepared = matches!(event, Event::Prepare(_, prepare::Answer::Found(State::Prepared)));
        self.hear(spec, sent, event);
        if has_prepared {
            self.sent.extend(sent.rest());
        } else {
            (1..=sent.more).for_each(|later| self.hear(spec, sent, Event::Skipped(sent.at + later)));
        }
    }

    /// The sender of `sent` does not wait for the answer any more. A lost inspection has no effect, so it is dropped.
    fn abandon(&mut self, sent: Sent) {
        let Sent { transaction, to, step, .. } = sent;
        if step != Step::Inspect {
            *self.orphans.entry(Orphan { transaction, to, step }).or_default() += 1;
        }
    }

    fn stop_waiting(&mut self, spec: &Spec, transaction: usize, at: usize, event: Event) {
        self.waiting.remove(&(transaction, at));
        self.coordinator_hears(spec, transaction, event);
    }

    fn hear(&mut self, spec: &Spec, sent: Sent, event: Event) {
        match sent.from {
            From::Coordinator => {
                let early = spec.mutant == Some(Mutant::ForgetBeforeAllCommits) && matches!(event, Event::Commit(_, State::Committed(_)));
                if early {
                    self.forgettable.insert(sent.transaction);
                }
                self.coordinator_hears(spec, sent.transaction, event);
            }
            From::Resolver(index) => {
                let Some(resolver) = self.resolvers[index].take() else { return };
                let (resolver, actions) = resolver.on(event);
                if resolver.verdict().is_none() {
                    self.resolvers[index] = Some(resolver);
                } else if spec.mutant == Some(Mutant::ResolverForgets) {
                    self.forgettable.insert(sent.transaction);
                }
                self.act(spec, sent.from, sent.transaction, actions);
            }
        }
    }

    fn coordinator_hears(&mut self, spec: &Spec, transaction: usize, event: Event) {
        let now_ms = if spec.mutant == Some(Mutant::OldFenceBelieved) { 0 } else { u64::from(self.ages[transaction]) * 300_001 };
        let Some(coordinator) = self.coordinators[transaction].take() else { return };
        let (coordinator, actions) = coordinator.on(now_ms, event);
        let done = actions.contains(&Action::Done);
        self.coordinators[transaction] = (!done).then_some(coordinator);
        self.act(spec, From::Coordinator, transaction, actions);
        if done {
            let deaf = |sent: &Sent| sent.from == From::Coordinator && sent.transaction == transaction;
            let (gone, heard) = std::mem::take(&mut self.sent).into_iter().partition(deaf);
            self.sent = heard;
            BTreeSet::into_iter(gone).for_each(|sent| self.abandon(sent));
            self.waiting.retain(|(waiting, _)| *waiting != transaction);
        }
    }

    fn act(&mut self, spec: &Spec, from: From, transaction: usize, actions: Actions) {
        for action in actions {
            match action {
                Action::Send(at, step) | Action::Resend(at, step, _) => {
                    let to = match from {
                        From::Coordinator => at,
                        From::Resolver(index) => place(self.resolvers[index].as_ref().unwrap().participant(at)),
                    };
                    let sent = Sent { from, transaction, to, at, step, more: 0 };
                    assert!(self.sent.insert(sent), "{sent:?} was sent already");
                }
                Action::PrepareInOrder(run) => {
                    self.sent.insert(Sent { from, transaction, to: run.start, at: run.start, step: Step::Prepare, more: run.len() - 1 });
                }
                Action::Wait(at, _) => assert!(self.waiting.insert((transaction, at))),
                Action::Tell(outcome) => {
                    assert_eq!(self.told[transaction], Told::Nothing);
                    if let (true, Outcome::Aborted(_)) = (transaction < spec.held, &outcome) {
                        self.releasing.extend((0..spec.participants).map(|at| (transaction, at)));
                    }
                    self.told[transaction] = match outcome {
                        Outcome::Committed(_) | Outcome::Unconfirmed(_) => Told::Committed,
                        Outcome::Aborted(_) => Told::Aborted,
                        Outcome::Pending | Outcome::Torn { .. } | Outcome::Unknown => Told::Unknown,
                    };
                }
                Action::Torn(_) => self.torn = true,
                Action::Forget => {
                    self.forgettable.insert(transaction);
                }
                Action::Repair(_) | Action::Done => {}
            }
        }
    }

    /// Does what the step's script does.
    fn execute(&mut self, spec: &Spec, sent: Sent) -> Event {
        let (transaction, at, mutant) = (sent.transaction, sent.at, spec.mutant);
        let age = self.ages[transaction];
        let shard = &mut self.shards[sent.to];
        let (cell, applied) = (shard.records[transaction], shard.log.len());
        let event = match sent.step {
            Step::Prepare => Event::Prepare(at, shard.prepare(mutant, transaction, age, transaction < spec.held)),
            Step::Commit => {
                let again = mutant == Some(Mutant::CommitNotIdempotent) && cell == Cell::Committed;
                if cell == Cell::Prepared || again {
                    shard.finish(transaction);
                }
                Event::Commit(at, shard.state(transaction))
            }
            Step::Reapply => Event::Reapply(at, shard.reapply(spec.native, transaction, age)),
            Step::Abort => {
                if cell == Cell::Prepared {
                    shard.rolled_back.insert(transaction);
                    shard.take_back(transaction, Cell::Absent);
                } else if mutant == Some(Mutant::AbortDeletesCommitted) && cell == Cell::Committed {
                    shard.records[transaction] = Cell::Absent;
                }
                Event::Abort(at, shard.state(transaction))
            }
            Step::Fence => {
                if mutant == Some(Mutant::FenceAbortsPrepared) && cell == Cell::Prepared {
                    shard.rolled_back.insert(transaction);
                    shard.take_back(transaction, Cell::Aborted);
                }
                if cell == Cell::Absent && mutant != Some(Mutant::ResolveWithoutFencing) {
                    shard.records[transaction] = Cell::Aborted;
                }
                let mut record = self.record(spec, transaction, sent.to);
                record.staged.iter_mut().filter(|_| spec.first_record_only).for_each(|staged| staged.participants.clear());
                Event::Fence(at, record)
            }
            Step::Inspect | Step::Unlock => {
                if sent.step == Step::Unlock {
                    shard.unlock(transaction);
                }
                Event::Inspect(at, self.record(spec, transaction, sent.to))
            }
        };
        self.applied_late |= spec.evicts && self.told[transaction] == Told::Committed && self.shards[sent.to].log.len() > applied;
        event
    }

    fn record(&self, spec: &Spec, transaction: usize, at: usize) -> Record {
        let names_all = spec.anchors == 0 || spec.is_anchor(at);
        let participants = (0..self.shards.len()).filter(|other| names_all || *other == at || spec.is_anchor(*other)).map(participant);
        let participants = participants.collect();
        let staged = matches!(self.shards[at].records[transaction], Cell::Prepared | Cell::Committed);
        Record {
            state: self.shards[at].state(transaction),
            age_ms: 0,
            staged: staged.then(|| Staged { lease_ms: 0, run_id: String::new(), participants, keys: Vec::new() }),
        }
    }
}

/// For schedules made by hand.
impl World {
    /// Executes one step in flight, if there is one.
    pub(super) fn deliver_next(&mut self, spec: &Spec) -> bool {
        let Some(sent) = self.sent.first().copied() else { return false };
        self.perform(spec, Act::Deliver(sent));
        true
    }

    /// No message that coordinators have sent will arrive.
    pub(super) fn crash(&mut self) {
        self.sent.clear();
    }

    /// A participant where the first transaction is prepared, `home` if possible.
    pub(super) fn prepared_from(&self, home: usize) -> Option<usize> {
        let count = self.shards.len();
        (home..home + count).map(|at| at % count).find(|at| self.shards[*at].records[0] == Cell::Prepared)
    }
}

pub(super) fn tid(transaction: usize) -> TxnId {
    TxnId { proxy: 1, incarnation: 1, sequence: transaction as u64, start_ms: 0 }
}

pub(super) fn participant(at: usize) -> Participant {
    Participant::Shard { name: "p".into(), db: at as u32 }
}

pub(super) fn place(participant: &Participant) -> usize {
    match participant {
        Participant::Shard { db, .. } => *db as usize,
        Participant::Slot(..) => panic!("no cluster here"),
    }
}
