//! One attempt at a transaction over several participants. [`Attempts`] makes one after another until one is decided.
//!
//! Each attempt is a [`Coordinator`] state machine in a task of its own. The task outlives the client: it finishes a transaction that it
//! began even when the client has gone.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{FusedFuture as _, FutureExt as _, join_all};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::Instrument as _;
use weft_metrics::Counter;
use weft_redis::resp::{Proto, parse_integer};

use self::anchor::Anchors;
use crate::one_phase;
use crate::outcome::{ExecError, Executed};
use crate::protocol::condition::Deadline;
use crate::protocol::part::{Part, Parts};
use crate::protocol::{Batch, Locked, Refused, State, Step, Terms, TxnId, Unmet, condition, participants_text};
use crate::shards::target::Attempt;
use crate::state::{Action, Actions, Coordinator, Event, Order, Outcome, Reason, Sequence};
use crate::step::bundle::{self, StepResult};
use crate::step::{ParticipantDriver, STEPS_AT_ONCE};
use crate::wait::lock_time::part_of_command;
use crate::wait::{Admission, GiveUp, Poll, Stake, Wait, Waits};

pub(super) mod anchor;
mod attempts;
mod in_flight;
mod pending;

pub(super) use attempts::Attempts;
use in_flight::InFlight;
use pending::PendingStep;

/// Makes the only attempt of `members`, which are in the order of `parts`. It uses up their holds and watches, so only the caller can try
/// again. `None`: another transaction has one of the keys, or a slot is moving, and nothing was applied.
pub(super) async fn exec_once(
    waits: &Rc<Waits>,
    terms: Terms,
    parts: &Parts,
    members: Vec<ParticipantDriver>,
    admission: &mut Option<Admission>,
) -> Result<Option<Executed>, ExecError> {
    waits.shards.refuse_unconfirmable(parts.keys()).await?;
    // A watch is consumed or renewed by its prepare, so that must be sent whatever the others answer.
    let first = waits.shards.doubted(parts.keys()).filter(|_| !members.iter().any(ParticipantDriver::rests_on_reads));
    let started = Driver::new(waits, terms, members, Order::Parallel, None, first).start();
    match started.finish(waits, parts, admission).await? {
        Attempted::Executed(executed) => Ok(Some(executed)),
        Attempted::Aborted(Setback::Moving) => {
            waits.shards.pause(0).await;
            Ok(None)
        }
        Attempted::Aborted(_) => Ok(None),
    }
}

/// What has come of an attempt, apart from an error for its client.
enum Attempted {
    Executed(Executed),
    /// Nothing was applied.
    Aborted(Setback),
}

/// Why an attempt was aborted, where another one may succeed.
enum Setback {
    /// Another transaction has a key.
    Locked,
    Stuck(Box<Stuck>),
    /// A resolver or a flush was in the way, or a prepare was lost.
    Fenced,
    /// A slot is moving.
    Moving,
    /// A shard's clock is too far from the start of the attempt.
    ClockApart,
    /// Every participant has lost its record.
    AllLost,
}

/// A [stuck](GiveUp::Stuck) `owner` has a key of `batch`.
struct Stuck {
    batch: Batch,
    owner: TxnId,
}

/// An attempt whose task runs.
struct Started {
    told: oneshot::Receiver<ClientOutcome>,
    /// For how long it may keep its latches.
    lease: Duration,
}

impl Started {
    /// Waits for the outcome. If the attempt outlasts its lease, this drops its `admission`: the next transaction may resolve its locks.
    async fn finish(mut self, waits: &Waits, parts: &Parts, admission: &mut Option<Admission>) -> Result<Attempted, ExecError> {
        let told = match tokio::time::timeout(self.lease, &mut self.told).await {
            Ok(told) => told,
            Err(_) => {
                *admission = None;
                self.told.await
            }
        };
        // The task ends without an answer only when the worker stops, or its shards are left.
        let told = told.unwrap_or(ClientOutcome { outcome: Outcome::Unknown, stuck: None, unchecked: Vec::new() });
        waits.shards.counts.count(counter(&told.outcome));
        let reason = match told.outcome {
            Outcome::Unconfirmed(_) => return Err(ExecError::Unconfirmed),
            Outcome::Committed(replies) => return replies_of(parts, replies).map(Attempted::Executed),
            Outcome::Pending => return Err(ExecError::TxnPending),
            Outcome::Unknown => return Err(ExecError::TxnUnknown),
            Outcome::Torn { is_certain } => return Err(ExecError::TxnTorn { is_certain }),
            Outcome::Aborted(reason) => reason,
        };
        let setback = match reason {
            Reason::WatchBroken => return Ok(Attempted::Executed(Executed::WatchBroken)),
            Reason::Unmet(unmet) => {
                *admission = None;
                let first = Box::pin(first_unmet(waits, parts, &told.unchecked, unmet)).await;
                return Err(ExecError::Unmet(first));
            }
            Reason::Late => return Err(ExecError::Late),
            Reason::Refused(refusal) if refusal.kind == Refused::Moving => Setback::Moving,
            Reason::Refused(refusal) => return Err(ExecError::Refused([b"-", &refusal.text[..], b"\r\n"].concat().into())),
            Reason::Locked(_) => told.stuck.map_or(Setback::Locked, Setback::Stuck),
            Reason::Resolved => Setback::Fenced,
            Reason::ClockApart => Setback::ClockApart,
            Reason::AllLost => Setback::AllLost,
        };
        Ok(Attempted::Aborted(setback))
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

/// The replies in `outcome`, if all are integers.
fn integers_of(outcome: &Outcome) -> Option<SmallVec<i64, 8>> {
    let (Outcome::Committed(replies) | Outcome::Unconfirmed(replies)) = outcome else { return None };
    let mut integers = SmallVec::new();
    for of_participant in replies.iter().flatten() {
        for reply in of_participant {
            integers.push(parse_integer(reply.strip_prefix(b":")?.trim_ascii_end())?);
        }
    }
    Some(integers)
}

/// The counter for an attempt's outcome.
fn counter(outcome: &Outcome) -> Counter {
    match outcome {
        Outcome::Committed(_) | Outcome::Unconfirmed(_) => Counter::TwoPhaseCommitted,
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
    stuck: Option<Box<Stuck>>,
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
    /// The waits at the participants that have met a lock, by their numbers.
    blocked: RefCell<BTreeMap<usize, Box<Wait>>>,
    begun: std::time::Instant,
    /// The participants that have lost their parts for good.
    torn: RefCell<Vec<usize>>,
    /// For each participant, whether its shard is suspect: see [`Sequence::First`].
    first: Option<Vec<bool>>,
    /// The lock for which the attempt has given up, if its owner is stuck.
    stuck: Cell<Option<Box<Stuck>>>,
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
        Self {
            waits: Rc::clone(waits),
            terms,
            members,
            order,
            deadline,
            anchors,
            blocked: RefCell::default(),
            begun: std::time::Instant::now(),
            torn: RefCell::default(),
            first,
            stuck: Cell::new(None),
        }
    }

    /// Starts the attempt in a task of its own.
    fn start(self) -> Started {
        let shards = Rc::clone(&self.waits.shards);
        let (tell, told) = oneshot::channel();
        // While it waits for a shard in doubt, the keys at the others are free.
        let lease = if self.first.is_some() { shards.config.lease / 8 } else { shards.config.lease };
        let span = tracing::debug_span!("txn", tid = %self.terms.tid);
        // Boxed, because spawning moves a future several times. With the allocation first, it is built in place.
        shards.spawn(part_of_command(Box::into_pin(Box::write(Box::new_uninit(), self.run(tell)))).instrument(span));
        Started { told, lease }
    }

    /// When the participant number `at` may be prepared.
    fn sequence_of(&self, at: usize) -> Sequence {
        let site = |at: usize| self.members[at].bundles_at(&self.waits.shards.upstreams.map(), Step::Prepare);
        if self.anchors.as_ref().is_some_and(|anchors| anchors.are()[at]) {
            Sequence::Last
        } else if self.first.as_ref().is_some_and(|first| first[at]) {
            Sequence::First
        } else if self.order == Order::Ordered && at > 0 && site(at).is_some() && site(at) == site(at - 1) {
            Sequence::WithPrevious
        } else {
            Sequence::Usual
        }
    }

    /// Sends the steps that the state machine asks for, and gives it their answers, until it is done.
    async fn run(self, tell: oneshot::Sender<ClientOutcome>) {
        let mut tell = Some(tell);
        let sequence = (0..self.members.len()).map(|at| self.sequence_of(at));
        let (mut machine, mut actions) = Coordinator::in_sequence(self.terms.tid, sequence, self.order);
        let mut queue = VecDeque::new();
        let slots = [pin!(None), pin!(None), pin!(None)];
        let mut steps = InFlight::new(slots);
        let mut under_way = 0;
        let mut patience = pin!(tokio::time::sleep(self.waits.shards.config.patience).map(|()| Event::Impatient).fuse());
        loop {
            // The client that hears of a loss finds it listed. Rare: boxed, so that not every attempt reserves room for it.
            if actions.contains(&Action::Done) && self.has_losses(&actions) {
                Box::pin(self.note_torn(&actions)).await;
            }
            let queued_before = queue.len();
            if !self.act(actions, &mut tell, &mut queue) {
                return;
            }
            self.bundle(&mut queue, queued_before);
            while under_way < STEPS_AT_ONCE
                && let Some(pending) = queue.pop_front()
            {
                under_way += pending.members().len();
                steps.push(|| self.carry_out(pending, machine.wants_prepares()));
            }
            let results = tokio::select! {
                biased;
                Some((size, results)) = poll_fn(|cx| steps.poll_next(cx)) => {
                    under_way -= size;
                    results
                }
                event = &mut patience, if !patience.is_terminated() => SmallVec::inline([StepResult::Event(event)]),
                else => return,
            };
            actions = Actions::new();
            for result in results {
                match result {
                    StepResult::Event(event) => machine = self.report(machine, event, &mut actions),
                    StepResult::Alone(at, step) => queue.push_back(PendingStep::Send(at, step, None)),
                }
            }
        }
    }

    /// Gives `event` to the state `machine`, after what its step has shown about the shard. Adds the `actions` that follow.
    fn report(&self, mut machine: Coordinator, event: Event, actions: &mut Actions) -> Coordinator {
        let shards = &self.waits.shards;
        let mut give = |machine: Coordinator, event| {
            let (machine, follows) = machine.on(shards.unix_ms(), event);
            actions.extend(follows);
            machine
        };
        match &event {
            Event::Prepare(at, answer) if answer.has_checked() => {
                self.members[*at].checked.set(true);
                // The prepare has got past the locks, so its turnstiles may open.
                self.blocked.borrow_mut().remove(at);
            }
            Event::Commit(at, State::Gone | State::Aborted) if self.members[*at].has_failed_over(&shards.upstreams.map()) => {
                machine = give(machine, Event::FailedOver(*at));
            }
            _ => {}
        }
        if let Some(at) = event.participant()
            && let Some(is_confirmed) = self.members[at].confirmed.take()
        {
            machine = give(machine, Event::Confirmed(at, is_confirmed));
        }
        give(machine, event)
    }

    /// Carries out the state machine's `actions`, or adds them to `queue`; false when the attempt is over.
    fn act(&self, actions: Actions, tell: &mut Option<oneshot::Sender<ClientOutcome>>, queue: &mut VecDeque<PendingStep>) -> bool {
        let Self { waits, terms, .. } = self;
        let mut integers = SmallVec::new();
        for action in actions {
            match action {
                Action::Send(at, step) => queue.push_back(PendingStep::Send(at, step, None)),
                Action::PrepareInOrder(run) => queue.push_back(PendingStep::Bundle(Step::Prepare, run.collect())),
                // The switch of a migration has finished it.
                Action::Resend(..) if self.members.iter().all(|member| waits.shards.is_removed(&member.batch.participant)) => return false,
                Action::Resend(at, step, refused) => queue.push_back(PendingStep::Send(at, step, Some(refused))),
                Action::Wait(at, locked) => queue.push_back(PendingStep::Wait(at, locked)),
                Action::Tell(outcome) => {
                    integers = integers_of(&outcome).unwrap_or_default();
                    let unchecked = match outcome {
                        Outcome::Aborted(Reason::Unmet(_)) => self.members.iter().map(|member| !member.checked.get()).collect(),
                        _ => Vec::new(),
                    };
                    // The client may have gone.
                    let _ = tell.take().map(|tell| tell.send(ClientOutcome { outcome, stuck: self.stuck.take(), unchecked }));
                }
                Action::Repair(at) => {
                    waits.shards.counts.count(Counter::Reapplied);
                    tracing::error!(tid = %terms.tid, participant = %self.members[at].batch.participant, "a shard lost its part of a committed transaction; applying it again")
                }
                Action::Torn(at) => self.torn.borrow_mut().push(at),
                Action::Forget => waits.recovery.losses.committed(terms.tid, self.begun, &self.members, &integers),
                Action::Done => return false,
            }
        }
        true
    }

    /// Whether this attempt has lost a part, by now or by its `last` actions.
    fn has_losses(&self, last: &Actions) -> bool {
        !self.torn.borrow().is_empty() || last.iter().any(|action| matches!(action, Action::Torn(_)))
    }

    /// Notes the losses of this attempt, whose `last` actions may name some more.
    async fn note_torn(&self, last: &Actions) {
        let mut torn = self.torn.take();
        torn.extend(last.iter().filter_map(|action| if let Action::Torn(at) = action { Some(*at) } else { None }));
        let lost = |member: &ParticipantDriver| Batch::new(member.batch.participant.clone(), member.keys().cloned().collect(), Vec::new());
        let lost: Vec<Batch> = torn.iter().map(|at| lost(&self.members[*at])).collect();
        self.waits.recovery.losses.note_torn(&self.terms, &lost).await;
    }

    /// Carries out `pending`, and returns the number of its participants with the results.
    async fn carry_out(&self, pending: PendingStep, wants_prepares: bool) -> (usize, SmallVec<StepResult, 1>) {
        let size = pending.members().len();
        if !wants_prepares && pending.prepares() {
            return (size, pending.members().iter().map(|at| StepResult::Event(Event::Skipped(*at))).collect());
        }
        let event = match pending {
            PendingStep::Send(at, step, refused) => {
                let member = &self.members[at];
                if let Some(refused) = refused {
                    member.before_resend(&self.waits.shards, refused).await;
                }
                member.send(&self.waits.shards, &self.terms_at(at), at, step).await
            }
            // Waits and bundles are rare: boxed, so that not every step reserves room for one.
            PendingStep::Wait(at, locked) => Box::pin(self.wait(at, locked)).await,
            PendingStep::Bundle(step, members) => return (size, Box::pin(self.send_bundle(step, &members)).await),
        };
        (size, SmallVec::inline([StepResult::Event(event)]))
    }

    async fn send_bundle(&self, step: Step, members: &[usize]) -> SmallVec<StepResult, 1> {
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
            terms.to_mut().deadline = Some(Deadline { due_ms: deadline.due_ms.saturating_add_signed(ahead_ms), ..deadline });
        }
        terms
    }

    /// Waits for the lock that the participant number `at` has met.
    async fn wait(&self, at: usize, locked: Locked) -> Event {
        let batch = &self.members[at].batch;
        let earlier = self.blocked.borrow_mut().remove(&at);
        let mut wait = earlier.unwrap_or_else(|| Box::new(self.begin_wait(batch)));
        let Err(reason) = self.waits.until_retry(&mut wait, batch, Some(locked)).await else {
            self.blocked.borrow_mut().insert(at, wait);
            return Event::Free(at);
        };
        if let GiveUp::Stuck(owner) = reason {
            self.stuck.set(Some(Box::new(Stuck { batch: batch.clone(), owner })));
        }
        // A step that must be sent anyway, because the transaction is decided, begins a new wait.
        Event::GaveUp(at)
    }

    /// Each participant gets a wait of its own, however long the earlier ones took. Otherwise a large attempt would fail at any lock.
    fn begin_wait(&self, batch: &Batch) -> Wait {
        let now = Instant::now();
        let deadline = self.deadline.unwrap_or(now + self.waits.shards.config.lease);
        self.waits.begin(Stake::LocksInOrder { age: Duration::ZERO }, Poll::suiting(batch), deadline.max(now + WAIT_MIN))
    }
}

/// Puts the `replies` of the participants' batches into the order of the client's commands.
fn replies_of(parts: &Parts, replies: Vec<Option<Vec<Bytes>>>) -> Result<Executed, ExecError> {
    let expected = || parts.values().map(|part| part.commands.len());
    if !expected().eq(replies.iter().map(|replies| replies.as_ref().map_or(0, Vec::len))) {
        return Err(ExecError::TxnPending);
    }
    let mut ordered = vec![Bytes::new(); expected().sum()];
    for (part, replies) in parts.values().zip(replies) {
        for ((position, _), reply) in part.commands.iter().zip(replies.unwrap_or_default()) {
            ordered[*position] = reply;
        }
    }
    Ok(Executed::Replies(ordered))
}

/// A transaction of more commands lets the worker serve its other clients before each of its longer loops.
pub(super) const COMMANDS_AT_ONCE: usize = 512;

/// How long an attempt waits for a lock even after its deadline: many round trips in a data centre.
const WAIT_MIN: Duration = Duration::from_millis(20);

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::command::{Keys, lookup};
    use weft_redis::resp::Request;
    use weft_redis::slot::Slot;
    use weft_routing::route::{Place, Routed};
    use weft_routing::slot_map::ShardId;

    use super::*;
    use crate::protocol::part::divide;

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
