//! EXEC over several participants: one attempt after another until one is decided.
//!
//! Each attempt is a [`Coordinator`] state machine in a task of its own. The task outlives the client: it finishes a transaction that it
//! began even when the client has gone. The first attempt prepares everywhere at once and aborts at any lock. Later attempts prepare in
//! order and may wait (protocol §9).

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{FusedFuture as _, FutureExt as _, join_all};
use futures::stream::FuturesUnordered;
use smallvec::{SmallVec, smallvec};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::Instant;
use tracing::Instrument as _;

use self::anchor::Anchors;
use crate::metrics::Counter;
use crate::resp::{Proto, error_reply};
use crate::txn::one_phase;
use crate::txn::outcome::{ExecError, Executed};
use crate::txn::protocol::condition::Deadline;
use crate::txn::protocol::part::{Part, Parts, in_order};
use crate::txn::protocol::{Batch, Locked, Refused, State, Step, Terms, TxnId, Unmet, condition, eviction, participants_text, prepare};
use crate::txn::shards::health::Need;
use crate::txn::shards::target::Attempt;
use crate::txn::state::{Action, Actions, Coordinator, Event, Order, Outcome, Reason};
use crate::txn::step::bundle::{self, StepResult};
use crate::txn::step::{ParticipantDriver, Role, STEPS_AT_ONCE, unreachable};
use crate::txn::wait::lock_time::part_of_command;
use crate::txn::wait::{Admission, LockWaitBudget, Stuck, Waits};

pub(super) mod anchor;
mod pending;

use pending::PendingStep;

/// Carries out `parts` on all their participants or on none, while `turn` admits them.
///
/// `order` is that of the first attempt, and afterwards that of the last one.
///
/// It waits for locks of others until `deadline`.
pub(super) async fn exec(
    waits: &Rc<Waits>,
    parts: &Parts,
    proto: Proto,
    mut turn: Option<Admission>,
    order: &mut Order,
    deadline: Instant,
) -> Result<Executed, Setback> {
    let mut tries = 0;
    loop {
        if tries > 0 && !waits.shards.admits(parts.keys(), Need::Votes) {
            return Err(Setback::Ill);
        }
        let first = waits.shards.doubted(parts.keys()).filter(|_| tries == 0);
        let is_doubtful = first.is_some();
        if is_doubtful {
            *order = Order::Parallel;
        }
        let mut members = Vec::with_capacity(parts.len());
        for (place, part) in parts {
            if members.len() % COMMANDS_AT_ONCE == COMMANDS_AT_ONCE - 1 {
                yield_now().await;
            }
            let batch = waits.shards.batch_of_part(*place, part, proto)?;
            // Ordered attempts that want the same keys wait for each other at their first participant.
            let is_probably_free = *order == Order::Parallel || tries == 0 && !members.is_empty();
            let role = if is_probably_free { Role::Free } else { Role::Contended };
            members.push(ParticipantDriver::new(batch, role, parts.len(), waits.shards.abilities()));
        }
        let driver = Driver::new(waits, waits.shards.terms_of(parts, proto), members, *order, Some(deadline), first);
        let ClientOutcome { outcome, confirmed, stuck, unchecked } = within_lease(waits, &mut turn, driver.start()).await;
        turn.iter_mut().for_each(Admission::give_back_permit);
        // The wait for a shard in doubt was no wait for a lock, so another attempt follows.
        let is_over = Instant::now() >= deadline && !is_doubtful;
        let reason = match result_of(parts, outcome, confirmed) {
            ControlFlow::Break(result) => return Ok(result?),
            ControlFlow::Continue(reason) => reason,
        };
        match reason {
            Reason::WatchBroken => return Ok(Executed::WatchBroken),
            Reason::Unmet(unmet) => {
                drop(turn);
                return Err(ExecError::Unmet(Box::pin(first_unmet(waits, parts, &unchecked, unmet)).await).into());
            }
            Reason::Late => return Err(ExecError::Late.into()),
            Reason::Locked(_) | Reason::Resolved if is_over => return Err(ExecError::LockWait.into()),
            Reason::Locked(_) if let Some(stuck) = stuck => return Err(Setback::Stuck(stuck)),
            // The next attempt waits, at the participant that has the lock.
            Reason::Locked(_) => {}
            Reason::Resolved => waits.shards.pause(tries).await,
            Reason::Refused(_) => {
                if is_over {
                    return Err(ExecError::Unreachable.into());
                }
                waits.shards.topology.request_refresh();
                waits.shards.pause(tries).await;
            }
            Reason::ClockApart => return Err(ExecError::Rejected(error_reply::CLOCK_APART.to_owned()).into()),
            Reason::AllLost if waits.shards.abilities().evicts && eviction::is_harmless(parts) && !is_over => {}
            Reason::AllLost => return Err(ExecError::Rejected(error_reply::TXN_LOST.to_owned()).into()),
        }
        *order = Order::Ordered;
        tries += 1;
    }
}

/// The condition that decides the reply, after an attempt that has ended at `found`. Earlier conditions of the participants that are
/// `unchecked` are read if they can turn nil into WRONGTYPE, or the reverse. The read waits for no lock.
async fn first_unmet(waits: &Waits, parts: &Parts, unchecked: &[bool], found: Unmet) -> Unmet {
    let parts = || parts.iter().zip(unchecked).filter_map(|(part, is_unchecked)| is_unchecked.then_some(part));
    let earlier = |part: &Part| Vec::from_iter(part.conditions.iter().filter(|condition| condition.number < found.number).cloned());
    if !found.is_wrong_type && parts().flat_map(|(_, part)| earlier(part)).all(|condition| condition.value().is_none()) {
        return found;
    }
    let reads = parts().map(async |(place, part)| {
        let conditions = Some(earlier(part)).filter(|conditions| !conditions.is_empty())?;
        let probes = Part { commands: condition::probes(&conditions).enumerate().collect(), ..Part::default() };
        let batch = waits.shards.batch_of_part(*place, &probes, Proto::Resp2).ok()?;
        let target = waits.shards.target(&batch.participant, None)?;
        let Attempt::Done(replies) = one_phase::read(&target, Proto::Resp2, &batch, Duration::ZERO).await else { return None };
        condition::first_unmet(&conditions, &mut replies.into_iter()).ok()?
    });
    join_all(reads).await.into_iter().flatten().fold(found, Ord::min)
}

/// Why [`exec`] has no result.
pub(super) enum Setback {
    Failed(ExecError),
    /// A shard has fallen ill. Nothing was applied, and nothing is held.
    Ill,
    /// A [stuck](Stuck) transaction has a lock on a key of this batch. Nothing was applied, and nothing is held.
    Stuck(Box<(Batch, TxnId)>),
}

impl From<ExecError> for Setback {
    fn from(error: ExecError) -> Self {
        Self::Failed(error)
    }
}

impl Setback {
    /// The error for the members of a group. After [`ExecError::Unreachable`], each goes on alone, so that only those wait who have to.
    pub(super) fn for_group(self) -> ExecError {
        if let Self::Failed(error) = self { error } else { ExecError::Unreachable }
    }
}

/// Makes one attempt at `parts` by `members`, while `turn` admits them. `None`: another transaction has one of the keys, or a slot is moving,
/// and nothing was applied.
///
/// `members` are in the order of `parts`.
pub(super) async fn exec_once(
    waits: &Rc<Waits>,
    terms: Terms,
    parts: &Parts,
    members: Vec<ParticipantDriver>,
    turn: &mut Option<Admission>,
) -> Result<Option<Executed>, ExecError> {
    waits.shards.refuse_unconfirmable(parts.keys()).await?;
    // A watch is consumed or renewed by its prepare, so that must be sent whatever the others answer.
    let first = waits.shards.doubted(parts.keys()).filter(|_| !members.iter().any(ParticipantDriver::rests_on_reads));
    let driver = Driver::new(waits, terms, members, Order::Parallel, None, first);
    let ClientOutcome { outcome, confirmed, unchecked, .. } = within_lease(waits, turn, driver.start()).await;
    match result_of(parts, outcome, confirmed) {
        ControlFlow::Break(result) => result.map(Some),
        ControlFlow::Continue(Reason::WatchBroken) => Ok(Some(Executed::WatchBroken)),
        ControlFlow::Continue(Reason::Unmet(unmet)) => Err(ExecError::Unmet(Box::pin(first_unmet(waits, parts, &unchecked, unmet)).await)),
        ControlFlow::Continue(Reason::Late) => Err(ExecError::Late),
        // The caller holds the keys again when they have arrived.
        ControlFlow::Continue(Reason::Refused(_)) => {
            waits.shards.pause(0).await;
            Ok(None)
        }
        ControlFlow::Continue(_) => Ok(None),
    }
}

/// Carries out one transaction without a group. It waits for locks until `deadline`.
pub(super) async fn exec_alone(
    waits: &Rc<Waits>,
    parts: &Parts,
    proto: Proto,
    mut turn: Admission,
    mut deadline: Instant,
) -> Result<Executed, ExecError> {
    loop {
        match exec(waits, parts, proto, Some(turn), &mut Order::Parallel, deadline).await {
            Ok(executed) => return Ok(executed),
            Err(Setback::Failed(error)) => {
                waits.shards.counts.add(Counter::LockTimeouts, u64::from(error == ExecError::LockWait));
                return Err(error);
            }
            Err(Setback::Stuck(stuck)) => Box::pin(waits.outwait(&stuck.0, stuck.1, deadline)).await?,
            Err(Setback::Ill) => {}
        }
        turn = Box::pin(waits.turn(parts.keys(), Need::Votes, &waits.latches.wanted(parts), &mut deadline)).await?.into();
    }
}

/// The client's result after an attempt, or why it was aborted. The only refusal among these reasons is [`Refused::Moving`].
fn result_of(parts: &Parts, outcome: Outcome, confirmed: bool) -> ControlFlow<Result<Executed, ExecError>, Reason> {
    ControlFlow::Break(match outcome {
        Outcome::Committed(_) if !confirmed => Err(ExecError::Unconfirmed),
        Outcome::Committed(replies) => replies_of(parts, replies),
        Outcome::Pending => Err(ExecError::TxnPending),
        Outcome::Unknown => Err(ExecError::TxnUnknown),
        Outcome::Torn { is_certain } => Err(ExecError::TxnTorn { is_certain }),
        Outcome::Aborted(Reason::Refused(refusal)) if refusal.kind != Refused::Moving => {
            Err(ExecError::Refused([b"-", &refusal.text[..], b"\r\n"].concat().into()))
        }
        Outcome::Aborted(reason) => return ControlFlow::Continue(reason),
    })
}

/// Returns the outcome of `attempt`. If the attempt outlasts its lease, this drops `turn`: the next transaction may resolve the locks that
/// it meets.
async fn within_lease(waits: &Waits, turn: &mut Option<Admission>, (mut attempt, lease): Started) -> ClientOutcome {
    let told = match tokio::time::timeout(lease, &mut attempt).await {
        Ok(told) => told,
        Err(_) => {
            *turn = None;
            attempt.await
        }
    };
    // The task ends without an answer only when the worker stops, or its shards are left.
    let told = told.unwrap_or(ClientOutcome { outcome: Outcome::Unknown, confirmed: false, stuck: None, unchecked: Vec::new() });
    waits.shards.counts.count(counter(&told.outcome));
    told
}

/// Where an attempt tells its outcome, and for how long it may keep its latches.
type Started = (oneshot::Receiver<ClientOutcome>, Duration);

/// The replies in `outcome`, if all are integers.
fn integers_of(outcome: &Outcome) -> Option<SmallVec<[i64; 8]>> {
    let Outcome::Committed(replies) = outcome else { return None };
    let integer = |reply: &Bytes| std::str::from_utf8(reply.strip_prefix(b":")?).ok()?.trim_end().parse().ok();
    replies.iter().flatten().flatten().map(integer).collect()
}

/// The counter for an attempt's outcome.
fn counter(outcome: &Outcome) -> Counter {
    match outcome {
        Outcome::Committed(_) => Counter::TwoPhaseCommitted,
        Outcome::Pending => Counter::TwoPhasePending,
        Outcome::Unknown | Outcome::Torn { .. } => Counter::TwoPhaseUnknown,
        Outcome::Aborted(Reason::Locked(_)) => Counter::TwoPhaseLocked,
        Outcome::Aborted(Reason::WatchBroken) => Counter::TwoPhaseWatch,
        Outcome::Aborted(Reason::Resolved) => Counter::TwoPhaseFenced,
        Outcome::Aborted(Reason::Unmet(_) | Reason::Late | Reason::ClockApart | Reason::Refused(_) | Reason::AllLost) => {
            Counter::TwoPhaseRefused
        }
    }
}

/// What the client is told.
struct ClientOutcome {
    outcome: Outcome,
    /// Whether replicas have confirmed it.
    confirmed: bool,
    stuck: Option<Box<(Batch, TxnId)>>,
    /// After an unmet condition: for each participant, whether the attempt has ended without a check of its conditions.
    unchecked: Vec<bool>,
}

/// The state of an attempt's task.
struct Driver {
    waits: Rc<Waits>,
    terms: Terms,
    members: Vec<ParticipantDriver>,
    order: Order,
    /// When its client stops waiting for locks.
    deadline: Option<Instant>,
    /// `None`: every participant's record names all.
    anchors: Option<Anchors>,
    /// How long the participants that have met a lock may still wait, by their numbers.
    budgets: RefCell<BTreeMap<usize, LockWaitBudget>>,
    begun: std::time::Instant,
    /// The participants that have lost their parts for good.
    torn: RefCell<Vec<usize>>,
    /// For each participant, whether its shard is in doubt. These prepare first, so that no other has locks while they fail to answer.
    first: Option<Vec<bool>>,
    /// The [last voter](Coordinator::last_voter) of an attempt with a deadline.
    last: Cell<Option<usize>>,
    /// The lock for which the attempt has given up, if its owner is [`Stuck`].
    stuck: Cell<Option<Box<(Batch, TxnId)>>>,
}

impl Driver {
    fn new(
        waits: &Rc<Waits>,
        terms: Terms,
        members: Vec<ParticipantDriver>,
        order: Order,
        deadline: Option<Instant>,
        first: Option<Vec<bool>>,
    ) -> Self {
        assert!(first.is_none() || order == Order::Parallel, "an attempt that waits takes its locks in the global order");
        let terms = Terms {
            participants: participants_text(members.iter().map(|member| &member.batch.participant)).into(),
            kept_reply_bytes_max: u32::try_from(waits.shards.config.kept_reply_bytes_max).unwrap_or(u32::MAX),
            ..terms
        };
        let anchors = Anchors::of(&members, order, &waits.shards.upstreams.map());
        waits.shards.counts.add(Counter::WayAnchors, u64::from(anchors.is_some()));
        waits.shards.counts.add(Counter::DoubtedFirst, u64::from(first.is_some()));
        let (waits, begun, (budgets, torn, stuck)) = (Rc::clone(waits), std::time::Instant::now(), Default::default());
        Self { waits, terms, members, order, deadline, anchors, budgets, begun, torn, first, last: Cell::new(None), stuck }
    }

    /// Starts the attempt in a task of its own.
    fn start(self) -> Started {
        let (shards, (tell, told)) = (Rc::clone(&self.waits.shards), oneshot::channel());
        // While it waits for a shard in doubt, the keys at the others are free.
        let lease = if self.first.is_some() { shards.config.lease / 8 } else { shards.config.lease };
        let span = tracing::debug_span!("txn", tid = %self.terms.tid);
        // Boxed, because spawning moves a future several times. With the allocation first, it is built in place.
        shards.spawn(part_of_command(Box::into_pin(Box::write(Box::new_uninit(), self.run(tell)))).instrument(span));
        (told, lease)
    }

    /// Takes the prepares that have to wait for those [in doubt](Self::first) out of the first `actions`.
    fn defer(&self, actions: &mut Actions) -> Vec<usize> {
        let mut deferred = Vec::new();
        if let Some(first) = &self.first {
            actions.retain(|action| match action {
                Action::Send(at, Step::Prepare) if !first[*at] => {
                    deferred.push(*at);
                    false
                }
                _ => true,
            });
        }
        deferred
    }

    /// Runs the state machine to its end.
    async fn run(self, tell: oneshot::Sender<ClientOutcome>) {
        let mut tell = Some(tell);
        let (mut machine, mut actions) = match &self.anchors {
            Some(anchors) => Coordinator::anchored(self.terms.tid, anchors.are(), self.order),
            None => Coordinator::new(self.terms.tid, self.members.len(), self.order),
        };
        let mut deferred = self.defer(&mut actions);
        let (mut queue, mut steps, mut under_way) = (VecDeque::new(), FuturesUnordered::new(), 0);
        let mut patience = pin!(tokio::time::sleep(self.waits.shards.config.patience).map(|()| Event::Impatient).fuse());
        loop {
            let waiting = queue.len();
            // The client that hears of a loss finds it listed. Rare: boxed, so that not every attempt reserves room for it.
            if actions.contains(&Action::Done) && (!self.torn.borrow().is_empty() || actions.iter().any(|it| matches!(it, Action::Torn(_))))
            {
                Box::pin(self.note_torn(&actions)).await;
            }
            if !self.act(actions, &mut tell, &mut queue) {
                return;
            }
            if under_way == 0 && queue.is_empty() {
                queue.extend(deferred.drain(..).map(|at| PendingStep::Send(at, Step::Prepare, None)));
            }
            self.last.set(self.terms.deadline.and_then(|_| machine.last_voter()));
            self.bundle(&mut queue, waiting);
            while under_way < STEPS_AT_ONCE
                && let Some(pending) = queue.pop_front()
            {
                let size = pending.members().len();
                under_way += size;
                // Once the client has its answer, a reshard may move the keys.
                steps.push(self.carry_out(pending, machine.is_voting() && tell.is_some()).map(move |results| (size, results)));
            }
            let results = tokio::select! {
                biased;
                Some((size, results)) = steps.next() => {
                    under_way -= size;
                    results
                }
                event = &mut patience, if !patience.is_terminated() => {
                    // A prepare that is never sent makes the abort certain.
                    deferred.drain(..).map(|at| unreachable(at, Step::Prepare)).chain([event]).map(StepResult::Event).collect()
                }
                else => return,
            };
            actions = Actions::new();
            for result in results {
                let event = match result {
                    StepResult::Event(event) => event,
                    StepResult::Alone(at, step) => {
                        queue.push_back(PendingStep::Send(at, step, None));
                        continue;
                    }
                };
                // An ordered attempt asks for this participant after the one before it. Both answers have come together.
                if let Event::Prepare(at, _) = event
                    && actions.last() == Some(&Action::Send(at, Step::Prepare))
                {
                    actions.pop();
                }
                if let Event::Prepare(at, answer) = &event {
                    self.members[*at].checked.set(answer.has_checked());
                    self.waits.shards.counts.add(Counter::WayShortLife, u64::from(matches!(answer, prepare::Answer::Short)));
                }
                let mut follows;
                if let Event::Commit(at, State::Gone | State::Aborted) = event
                    && self.members[at].has_failed_over(&self.waits.shards.upstreams.map())
                {
                    (machine, follows) = machine.on(self.waits.shards.unix_ms(), Event::FailedOver(at));
                    actions.extend(follows);
                }
                (machine, follows) = machine.on(self.waits.shards.unix_ms(), event);
                actions.extend(follows);
            }
        }
    }

    /// Carries out the state machine's `actions`, or adds them to `queue`; false when the attempt is over.
    fn act(&self, actions: Actions, tell: &mut Option<oneshot::Sender<ClientOutcome>>, queue: &mut VecDeque<PendingStep>) -> bool {
        let (waits, terms, mut integers) = (&self.waits, &self.terms, SmallVec::new());
        for action in actions {
            match action {
                Action::Send(at, step) => queue.push_back(PendingStep::Send(at, step, None)),
                // The switch of a migration has finished it.
                Action::Resend(..) if self.members.iter().all(|member| waits.shards.is_removed(&member.batch.participant)) => return false,
                Action::Resend(at, step, refused) => queue.push_back(PendingStep::Send(at, step, Some(refused))),
                Action::Wait(at, locked) => queue.push_back(PendingStep::Wait(at, locked)),
                Action::Tell(outcome) => {
                    integers = integers_of(&outcome).unwrap_or_default();
                    let confirmed = !self.members.iter().any(ParticipantDriver::is_unconfirmed);
                    // A success would tell the client that its watched keys were unchanged.
                    let is_known = matches!(outcome, Outcome::Aborted(_) | Outcome::Torn { .. })
                        || !self.members.iter().any(|member| member.unwatched.get());
                    let outcome = if is_known { outcome } else { Outcome::Unknown };
                    let unchecked = match outcome {
                        Outcome::Aborted(Reason::Unmet(_)) => self.members.iter().map(|member| !member.checked.get()).collect(),
                        _ => Vec::new(),
                    };
                    // The client may have gone.
                    let _ = tell.take().map(|tell| tell.send(ClientOutcome { outcome, confirmed, stuck: self.stuck.take(), unchecked }));
                }
                Action::Repair(at) => {
                    waits.shards.counts.count(Counter::Reapplied);
                    tracing::error!(tid = %terms.tid, participant = %self.members[at].batch.participant, "a shard lost its part of a committed transaction; applying it again")
                }
                Action::Torn(at) => self.torn.borrow_mut().push(at),
                Action::Forget => waits.recovery.committed(terms.tid, self.begun, &self.members, &integers),
                Action::Done => return false,
            }
        }
        true
    }

    /// Notes the losses of this attempt, whose `last` actions may name some more.
    async fn note_torn(&self, last: &Actions) {
        let mut torn = self.torn.take();
        torn.extend(last.iter().filter_map(|action| if let Action::Torn(at) = action { Some(*at) } else { None }));
        let lost = |member: &ParticipantDriver| Batch::new(member.batch.participant.clone(), member.keys().cloned().collect(), Vec::new());
        let lost: Vec<Batch> = torn.iter().map(|at| lost(&self.members[*at])).collect();
        self.waits.recovery.note_torn(&self.terms, &lost).await;
    }

    /// Carries out `pending`. Once the attempt has stopped `voting`, it prepares no participant any more.
    async fn carry_out(&self, pending: PendingStep, voting: bool) -> SmallVec<[StepResult; 1]> {
        if !voting && pending.prepares() {
            return pending.members().iter().map(|at| StepResult::Event(unreachable(*at, Step::Prepare))).collect();
        }
        smallvec![StepResult::Event(match pending {
            PendingStep::Send(at, step, refused) => {
                let member = &self.members[at];
                if let Some(refused) = refused {
                    member.prepare_again(&self.waits.shards, refused).await;
                }
                member.send(&self.waits.shards, &self.terms_at(at), at, step).await
            }
            // Waits and bundles are rare: boxed, so that not every step reserves room for one.
            PendingStep::Wait(at, locked) => Box::pin(self.wait(at, locked)).await,
            PendingStep::Bundle(step, members) => return Box::pin(self.send_bundle(step, &members)).await,
        })]
    }

    async fn send_bundle(&self, step: Step, members: &[usize]) -> SmallVec<[StepResult; 1]> {
        // The scripts that end a transaction need nothing else to know it by.
        let terms = |at| if step == Step::Prepare { self.terms_at(at) } else { Cow::Borrowed(&self.terms) };
        let members: Vec<_> = members.iter().map(|at| (*at, &self.members[*at], terms(*at))).collect();
        bundle::send(&self.waits.shards, step, self.order, &members).await.into()
    }

    /// The terms for the participant number `at`.
    fn terms_at(&self, at: usize) -> Cow<'_, Terms> {
        let participant = &self.members[at].batch.participant;
        let own = self.anchors.as_ref().map(|anchors| anchors.terms_at(&self.terms, at, participant));
        let mut terms = own.map_or(Cow::Borrowed(&self.terms), Cow::Owned);
        if let Some(deadline) = self.terms.deadline {
            let ahead_ms = self.waits.shards.fact_at(participant, |facts| facts.probed.clock_ahead_ms).unwrap_or(0);
            let life_ms = if self.last.get() == Some(at) { 0 } else { deadline.life_ms };
            terms.to_mut().deadline = Some(Deadline { due_ms: deadline.due_ms.saturating_add_signed(ahead_ms), life_ms });
        }
        terms
    }

    /// Waits while the attempt holds locks. It waits for less than its own lease, so that no other proxy resolves it as dead.
    ///
    /// A proxy that holds the lock may pass the keys on to its next client as soon as they are free. Only the round trip in between gives
    /// this attempt a chance. So it does not check whether the lock is free; it sends its step again, at first without a pause.
    async fn wait(&self, at: usize, locked: Locked) -> Event {
        let left = self.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()).max(BRIEFLY));
        let budget = self.budgets.borrow_mut().remove(&at);
        let mut budget = budget.unwrap_or_else(|| LockWaitBudget::new(left.min(self.waits.shards.config.lease / 2)));
        if !self.is_worth_asking(at, locked, &mut budget).await {
            // A step that must be sent anyway, because the transaction is decided, starts a new budget.
            return Event::GaveUp(at);
        }
        self.budgets.borrow_mut().insert(at, budget);
        Event::Free(at)
    }

    /// Waits as [`wait`](Self::wait) does; false when the budget is used up.
    async fn is_worth_asking(&self, at: usize, locked: Locked, patience: &mut LockWaitBudget) -> bool {
        let waits = &self.waits;
        let member = &self.members[at];
        if Instant::now() >= patience.deadline {
            return false;
        }
        patience.meet(waits, &member.batch, locked);
        let is_short = member.batch.commands.iter().map(|command| command.request.bytes().len()).sum::<usize>() < ASK_BYTES_MAX;
        let pauses = patience.pauses();
        if is_short && locked.lease_left_ms > 0 && pauses.is_none() {
            waits.shards.counts.count(Counter::LockWaits);
            return true;
        }
        let mut locked = Some(locked);
        let mut tries = pauses.unwrap_or(0);
        while Instant::now() < patience.deadline {
            if let Ok(Err(Stuck(owner))) =
                tokio::time::timeout_at(patience.deadline, waits.wait_holding(&member.batch, locked, tries, &mut patience.turnstile)).await
            {
                self.stuck.set(Some(Box::new((member.batch.clone(), owner))));
                return false;
            }
            tries += 1;
            if is_short {
                return true;
            }
            locked = waits.owner(&member.batch).await;
            if locked.is_none() {
                return true;
            }
        }
        false
    }
}

/// Puts the `replies` of the participants' batches into the order of the client's commands.
fn replies_of(parts: &Parts, replies: Vec<Option<Vec<Bytes>>>) -> Result<Executed, ExecError> {
    let expected = || parts.values().map(|part| part.commands.len());
    if !expected().eq(replies.iter().map(|replies| replies.as_ref().map_or(0, Vec::len))) {
        return Err(ExecError::TxnPending);
    }
    let positions = parts.values().flat_map(|part| part.commands.iter().map(|(position, _)| *position));
    Ok(Executed::Replies(in_order(expected().sum(), positions.zip(replies.into_iter().flatten().flatten()))))
}

/// Many round trips in a data centre: a lock that lasts longer probably has an owner in trouble.
pub(super) const BRIEFLY: Duration = Duration::from_millis(20);

/// Commands shorter than this are sent again to learn whether a lock is free; longer ones would waste bandwidth.
const ASK_BYTES_MAX: usize = 16 * 1024;

/// A transaction of more commands lets the worker serve its other clients before each of its longer loops.
pub(super) const COMMANDS_AT_ONCE: usize = 512;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::command::{Keys, lookup};
    use crate::resp::Request;
    use crate::route::{Place, Routed};
    use crate::slot::Slot;
    use crate::topology::ShardId;
    use crate::txn::protocol::part::divide;

    #[test]
    fn replies_count_only_if_each_participant_has_as_many_as_commands() {
        let request = Request::new(&["PING"]);
        let place = |(slot, shard)| Place { slot: Slot::new(slot), shard: ShardId::new(shard), db: 0 };
        let command = |at| Routed::new(lookup(&request).unwrap(), request.clone(), place(at), Keys::new());
        let parts = divide([(3, 0), (2, 1), (1, 0)].map(command).into());
        let texts = |letters: &'static str| Vec::from_iter(letters.as_bytes().chunks(1).map(Bytes::from_static));
        let of = |replies: &[&'static str]| replies_of(&parts, replies.iter().map(|some| Some(texts(some))).collect());
        assert_eq!(of(&["c", "b", "a"]), Ok(Executed::Replies(texts("abc"))));
        assert_eq!(of(&["cb", "", "a"]), Err(ExecError::TxnPending));
    }
}
