//! One attempt of the proxy that received the transaction: prepare all participants, then commit all, and handle failures.
//!
//! The invariant: *the transaction is committed if and only if every participant has been prepared*. So a lost prepare is not a no. A fence
//! settles it, and its answer is a vote like prepare's. A step in doubt is never sent again. A certain step (commit, abort, fence) is sent
//! until it is answered.

mod participant;

use self::participant::{ParticipantState, Status};
use super::{Action, Actions, BELIEVED_MS, Event, Outcome, Reason, Refused, State};
use crate::protocol::bundle::STEPS_MAX;
use crate::protocol::{Locked, Refusal, Step, TxnId, prepare, reapply};

/// The order in which an attempt prepares its participants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Order {
    /// All at once, and a lock counts as a no: an attempt that holds locks in no order must not wait.
    Parallel,
    /// One after another in the global order of participants. Such an attempt may wait while it holds locks: no cycle can form.
    Ordered,
}

/// When a participant is prepared. A parallel attempt asks those of one kind after all of the earlier kinds have prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Sequence {
    /// Its shard may not answer, and no other participant shall have locks meanwhile.
    First,
    /// Any other participant.
    Usual,
    /// Only in an ordered attempt: it can share a request with the participant before it.
    WithPrevious,
    /// It is an anchor (`coordinator/anchor.rs`).
    Last,
}

/// One attempt at a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator {
    start_ms: u64,
    order: Order,
    phase: Phase,
    members: Vec<ParticipantState>,
    /// How many participants have a step under way, or wait for a lock.
    under_way: usize,
    /// How many of these steps are prepares.
    preparing: usize,
    told: bool,
    repaired: bool,
    /// A prepare may have run although a watched key had changed.
    is_unwatched: bool,
}

/// The phase of the whole attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// Undecided.
    Voting,
    /// Every participant has been prepared.
    Committing,
    /// Every participant has been prepared, and then all of them lost the transaction: check what each really has.
    Surveying,
    /// The transaction can never commit: a participant said no to prepare, or has a tombstone.
    Aborting(Reason, Evidence),
    /// Over.
    Done,
}

/// The evidence for an abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Evidence {
    /// A participant refused to prepare: it was never prepared, and never will be.
    Refusal,
    /// A participant has no record. It may have lost one after a resolver committed elsewhere. So the client is told nothing before all
    /// participants have answered.
    Absence,
}

impl Coordinator {
    /// Begins an attempt with `participants` participants; at least one.
    pub fn new(tid: TxnId, participants: usize, order: Order) -> (Self, Actions) {
        Self::in_sequence(tid, std::iter::repeat_n(Sequence::Usual, participants), order)
    }

    /// Begins an attempt with one participant for each element of `sequence`.
    pub fn in_sequence(tid: TxnId, sequence: impl IntoIterator<Item = Sequence>, order: Order) -> (Self, Actions) {
        let member =
            |sequence| ParticipantState { status: Status::Idle, sequence, is_unconfirmed: false, unanswered: false, refusal: None };
        let (start_ms, members) = (tid.start_ms, sequence.into_iter().map(member).collect());
        let mut attempt = Self {
            start_ms,
            order,
            phase: Phase::Voting,
            members,
            under_way: 0,
            preparing: 0,
            told: false,
            repaired: false,
            is_unwatched: false,
        };
        let mut actions = Actions::new();
        attempt.proceed(&mut actions);
        (attempt, actions)
    }

    /// The two-phase commit (protocol §4): sends the steps that the answers so far allow.
    fn proceed(&mut self, actions: &mut Actions) {
        match self.phase {
            Phase::Voting if !self.all(Status::has_voted_yes) => self.send_prepares(actions),
            // Every participant has been prepared, so the transaction is committed. If a resolver was faster, commit fetches the replies.
            Phase::Voting => {
                self.phase = Phase::Committing;
                self.send_where(|status| !matches!(status, Status::Committed(Some(_))), Step::Commit, actions);
                self.proceed_committing(actions);
            }
            // Tells the client when all participants have answered commit.
            Phase::Committing => self.proceed_committing(actions),
            // A participant has refused, so those that have prepared get an abort.
            Phase::Aborting(..) => self.proceed_aborting(actions),
            Phase::Surveying => self.proceed_surveying(actions),
            Phase::Done => {}
        }
    }

    /// Sends prepare to the participants whose turn has come.
    fn send_prepares(&mut self, actions: &mut Actions) {
        let is_open = |member: &ParticipantState| !member.status.has_voted_yes();
        if self.order == Order::Parallel {
            let earliest = self.members.iter().filter(|member| is_open(member)).map(|member| member.sequence).min();
            for at in 0..self.members.len() {
                if self.members[at].status == Status::Idle && Some(self.members[at].sequence) == earliest {
                    self.send(at, Step::Prepare, actions);
                }
            }
        } else if let Some(next) = self.members.iter().position(is_open).filter(|next| self.members[*next].status == Status::Idle) {
            let joins = |member: &&ParticipantState| member.sequence == Sequence::WithPrevious && member.status == Status::Idle;
            let run = next..next + 1 + self.members[next + 1..].iter().take(STEPS_MAX - 1).take_while(joins).count();
            for at in run.clone() {
                self.set_status(at, Status::Preparing);
            }
            actions.push(if run.len() == 1 { Action::Send(next, Step::Prepare) } else { Action::PrepareInOrder(run) });
        }
    }

    /// Handles an event that happened at `now_ms`.
    #[must_use]
    pub fn on(mut self, now_ms: u64, event: Event) -> (Self, Actions) {
        let mut actions = Actions::new();
        if self.phase == Phase::Done {
            return (self, actions);
        }
        let phase = std::mem::discriminant(&self.phase);
        let was_preparing = self.preparing > 0;
        let at = event.participant();
        match event {
            Event::Impatient => self.impatient(&mut actions),
            Event::FailedOver(at) => self.members[at].unanswered = false,
            Event::Confirmed(at, is_confirmed) => self.members[at].is_unconfirmed = !is_confirmed,
            Event::Skipped(at) if self.wants_prepares() => self.set_status(at, Status::Idle),
            Event::Skipped(at) => self.no(at, Reason::Refused(Refusal::unavailable())),
            Event::Unwatched(at) => {
                self.is_unwatched = true;
                self.lost(at, Step::Prepare, &mut actions);
            }
            Event::Refused(at, step, refusal) => self.refused(at, step, refusal, &mut actions),
            Event::Lost(at, step) => self.lost(at, step, &mut actions),
            Event::Free(at) => self.free(at, &mut actions),
            Event::GaveUp(at) => self.gave_up(at, &mut actions),
            Event::WatchBroken(at) => self.no(at, Reason::WatchBroken),
            Event::Prepare(at, answer) => self.voted(at, answer, &mut actions),
            Event::Reapply(at, answer) => self.reapplied(at, answer, &mut actions),
            Event::Fence(at, record) => self.found(at, record.state, now_ms, &mut actions),
            Event::Commit(at, state) | Event::Abort(at, state) | Event::Inspect(at, super::Record { state, .. }) => {
                self.found(at, state, now_ms, &mut actions);
            }
        }
        // While other steps are under way, an event concerns its own participant only, unless it ends the phase or the prepares. Checking
        // all participants each time would have quadratic cost.
        let is_turning_point = std::mem::discriminant(&self.phase) != phase || was_preparing && self.preparing == 0;
        match at {
            Some(at) if self.under_way > 0 && !is_turning_point => self.follow(at, &mut actions),
            _ => self.proceed(&mut actions),
        }
        (self, actions)
    }

    /// Whether a prepare that has waited in the driver's queue may still be sent. Otherwise the driver reports [`Event::Skipped`].
    pub fn wants_prepares(&self) -> bool {
        // Once the client has its answer, a reshard may move the keys.
        matches!(self.phase, Phase::Voting) && !self.told
    }

    /// Whether every participant is known to have been prepared.
    pub fn is_decided(&self) -> bool {
        matches!(self.phase, Phase::Committing)
    }

    /// The same attempt with its participants renumbered: the first one is the former `order[0]`.
    pub fn renumbered(mut self, order: &[usize]) -> Self {
        self.members = order.iter().map(|at| self.members[*at].clone()).collect();
        self
    }

    fn voted(&mut self, at: usize, answer: prepare::Answer, actions: &mut Actions) {
        match answer {
            prepare::Answer::Found(State::Prepared) => self.set_status(at, Status::Prepared),
            prepare::Answer::Found(State::Committed(replies)) => self.set_status(at, Status::Committed(replies)),
            prepare::Answer::Found(State::Aborted | State::Gone) => self.no(at, Reason::Resolved),
            prepare::Answer::Unmet(unmet) => self.no(at, Reason::Unmet(unmet)),
            prepare::Answer::Late => self.no(at, Reason::Late),
            prepare::Answer::ClockApart => self.no(at, Reason::ClockApart),
            prepare::Answer::Locked(locked) if self.order == Order::Ordered && self.phase == Phase::Voting => {
                self.wait(at, locked, Step::Prepare, actions);
            }
            prepare::Answer::Locked(locked) => self.no(at, Reason::Locked(locked)),
        }
    }

    /// A definite no: the participant has no record, and no further prepare is sent to it.
    fn no(&mut self, at: usize, reason: Reason) {
        let evidence = if reason == Reason::Resolved { Evidence::Absence } else { Evidence::Refusal };
        self.set_status(at, Status::Nothing);
        // As at one server, a broken watch counts before the conditions, and these count in their order.
        let counts = match (&self.phase, &reason) {
            (Phase::Aborting(Reason::Unmet(known), _), Reason::Unmet(unmet)) => unmet < known,
            (Phase::Aborting(Reason::Unmet(_), _), Reason::WatchBroken) | (Phase::Voting, _) => true,
            _ => false,
        };
        if counts {
            self.phase = Phase::Aborting(reason, evidence);
        }
    }

    /// Handles the state in the answer to commit, abort, fence or inspect.
    fn found(&mut self, at: usize, state: State, now_ms: u64, actions: &mut Actions) {
        let absent = matches!(state, State::Aborted | State::Gone);
        let decides = !matches!(self.phase, Phase::Aborting(_, Evidence::Refusal));
        if absent && decides && now_ms > self.start_ms.saturating_add(BELIEVED_MS) {
            return self.disbelieve(actions);
        }
        let status = match state {
            State::Prepared => Status::Prepared,
            State::Committed(replies) => Status::Committed(replies),
            State::Aborted | State::Gone if self.phase == Phase::Committing => Status::Lost,
            State::Aborted | State::Gone => Status::Nothing,
        };
        self.set_status(at, status);
        if absent && self.phase == Phase::Voting {
            let reason = self.members[at].refusal.take().map_or(Reason::Resolved, |refusal| Reason::Refused(*refusal));
            self.phase = Phase::Aborting(reason, Evidence::Absence);
        }
    }

    fn reapplied(&mut self, at: usize, answer: reapply::Answer, actions: &mut Actions) {
        match answer {
            reapply::Answer::Found(State::Committed(replies)) => self.set_status(at, Status::Committed(replies)),
            // The batch has to run natively.
            reapply::Answer::Found(State::Prepared) => self.send(at, Step::Commit, actions),
            reapply::Answer::Found(_) => self.send(at, Step::Reapply, actions),
            reapply::Answer::Locked(locked) => self.wait(at, locked, Step::Reapply, actions),
            reapply::Answer::TooLate => self.tear(at, actions),
        }
    }

    fn refused(&mut self, at: usize, step: Step, refusal: Refusal, actions: &mut Actions) {
        match (step, refusal.kind) {
            (Step::Prepare, Refused::NoScript | Refused::Moved | Refused::Ask) if self.phase != Phase::Voting => {
                self.set_status(at, Status::Nothing);
            }
            (Step::Prepare, Refused::Later | Refused::Moving) => self.no(at, Reason::Refused(refusal)),
            // A script that stopped half way also answers an error: only a fence tells what is there.
            (Step::Prepare, Refused::Error | Refused::Malformed) => {
                self.members[at].refusal = Some(Box::new(refusal));
                self.send(at, Step::Fence, actions);
            }
            (Step::Commit | Step::Reapply, Refused::Malformed) => self.lost(at, step, actions),
            (step, kind) => actions.push(Action::Resend(at, step, kind)),
        }
    }

    fn lost(&mut self, at: usize, step: Step, actions: &mut Actions) {
        match step {
            Step::Prepare => self.send(at, Step::Fence, actions),
            Step::Commit => {
                self.members[at].unanswered = true;
                actions.push(Action::Resend(at, Step::Commit, Refused::Later));
            }
            // A commit finds out whether reapply was applied.
            Step::Reapply => {
                self.members[at].unanswered = true;
                self.set_status(at, Status::Committing);
                actions.push(Action::Resend(at, Step::Commit, Refused::Later));
            }
            Step::Abort | Step::Fence | Step::Inspect | Step::Unlock => actions.push(Action::Resend(at, step, Refused::Later)),
        }
    }

    fn wait(&mut self, at: usize, locked: Locked, step: Step, actions: &mut Actions) {
        self.set_status(at, Status::Waiting(Box::new(locked), step));
        actions.push(Action::Wait(at, locked));
    }

    fn free(&mut self, at: usize, actions: &mut Actions) {
        if let Status::Waiting(_, step) = self.members[at].status {
            self.send(at, step, actions);
        }
    }

    /// Giving up a prepare is a no. A reapply is certain, so it is sent again until the lock is gone or it is too late.
    fn gave_up(&mut self, at: usize, actions: &mut Actions) {
        match self.members[at].status {
            Status::Waiting(ref locked, Step::Prepare) => self.no(at, Reason::Locked(**locked)),
            Status::Waiting(_, step) => self.send(at, step, actions),
            _ => {}
        }
    }

    fn impatient(&mut self, actions: &mut Actions) {
        // A suspect shard has not answered. The other participants are never prepared, so the abort is certain.
        let is_held_back = |member: &ParticipantState| member.status == Status::Idle && member.sequence == Sequence::Usual;
        if let (Order::Parallel, Some(at)) = (self.order, self.members.iter().position(is_held_back)) {
            return self.no(at, Reason::Refused(Refusal::unavailable()));
        }
        let outcome = if self.phase == Phase::Committing { Outcome::Pending } else { Outcome::Unknown };
        self.tell(outcome, actions);
    }

    /// The absence of a record is no longer evidence. A proxy that finds the other records will resolve them.
    fn disbelieve(&mut self, actions: &mut Actions) {
        self.tell(Outcome::Unknown, actions);
        self.done(actions);
    }

    /// Sends the next step to a participant that has answered, while others are under way.
    fn follow(&mut self, at: usize, actions: &mut Actions) {
        match self.phase {
            Phase::Committing if self.members[at].status == Status::Prepared => self.send(at, Step::Commit, actions),
            Phase::Aborting(..) if self.members[at].status == Status::Prepared => self.send(at, Step::Abort, actions),
            _ => {}
        }
    }

    /// Repair begins after every commit was answered: only then is it known whether the decision left a trace.
    fn proceed_committing(&mut self, actions: &mut Actions) {
        self.send_where(|status| *status == Status::Prepared, Step::Commit, actions);
        if !self.all(|status| matches!(status, Status::Committed(_) | Status::Lost | Status::Torn)) {
            return;
        }
        if !self.any(|status| matches!(status, Status::Committed(_))) {
            self.phase = Phase::Surveying;
            return self.send_where(|status| *status == Status::Lost, Step::Fence, actions);
        }
        for at in 0..self.members.len() {
            if self.members[at].status != Status::Lost {
                continue;
            }
            if self.members[at].unanswered {
                self.tear(at, actions);
            } else {
                self.repaired = true;
                actions.push(Action::Repair(at));
                self.send(at, Step::Reapply, actions);
            }
        }
        if self.all(|status| matches!(status, Status::Committed(_) | Status::Torn)) {
            self.finish(actions);
        }
    }

    /// Ends the attempt: every participant has committed, or has lost its part for good.
    fn finish(&mut self, actions: &mut Actions) {
        let torn = self.any(|status| *status == Status::Torn);
        let is_certain = self.members.iter().any(|member| member.status == Status::Torn && !member.unanswered);
        let replies = self.members.iter_mut().map(|member| match &mut member.status {
            Status::Committed(replies) => replies.take(),
            _ => None,
        });
        let outcome = Outcome::Committed(replies.collect());
        self.tell(if torn { Outcome::Torn { is_certain } } else { outcome }, actions);
        if !torn && !self.repaired {
            actions.push(Action::Forget);
        }
        self.done(actions);
    }

    fn proceed_surveying(&mut self, actions: &mut Actions) {
        if self.any(|status| *status == Status::Fencing) {
            return;
        }
        if self.any(|status| matches!(status, Status::Committed(_))) {
            return self.stand_by_decision(actions);
        }
        self.phase = Phase::Aborting(Reason::AllLost, Evidence::Absence);
        self.proceed_aborting(actions);
    }

    /// A participant has committed after all, so the decision stands. Commit asks for the replies.
    fn stand_by_decision(&mut self, actions: &mut Actions) {
        self.phase = Phase::Committing;
        for at in 0..self.members.len() {
            let lost = self.members[at].status == Status::Nothing;
            self.set_status(at, if lost { Status::Lost } else { Status::Prepared });
        }
        self.proceed_committing(actions);
    }

    fn proceed_aborting(&mut self, actions: &mut Actions) {
        let Phase::Aborting(reason, evidence) = self.phase.clone() else { return };
        let may_be_overruled = matches!(reason, Reason::Unmet(unmet) if unmet.number > 0 || unmet.is_wrong_type);
        // A late transaction holds its keys next. That hold would pass the abort of a vote that is still to come, and meet its locks.
        let awaits_votes = may_be_overruled || reason == Reason::Late;
        if evidence == Evidence::Refusal && !(awaits_votes && self.preparing > 0) {
            self.tell(Outcome::Aborted(reason.clone()), actions);
        }
        self.send_where(|status| *status == Status::Prepared, Step::Abort, actions);
        for at in 0..self.members.len() {
            if matches!(self.members[at].status, Status::Idle | Status::Waiting(..)) {
                self.set_status(at, Status::Nothing);
            }
        }
        if !self.all(|status| matches!(status, Status::Nothing | Status::Committed(_))) {
            return;
        }
        let committed = self.members.iter().position(|member| matches!(member.status, Status::Committed(_)));
        match (committed, evidence) {
            (None, _) => {
                let doubt = self.members.iter().any(|member| member.unanswered);
                self.tell(if doubt { Outcome::Unknown } else { Outcome::Aborted(reason) }, actions);
                self.done(actions);
            }
            (Some(_), Evidence::Absence) => self.stand_by_decision(actions),
            (Some(_), Evidence::Refusal) => {
                actions.extend((0..self.members.len()).filter(|at| self.members[*at].status == Status::Nothing).map(Action::Torn));
                self.done(actions);
            }
        }
    }

    fn tear(&mut self, at: usize, actions: &mut Actions) {
        self.set_status(at, Status::Torn);
        actions.push(Action::Torn(at));
    }

    fn tell(&mut self, outcome: Outcome, actions: &mut Actions) {
        let outcome = match outcome {
            // A success would tell the client that its watched keys were unchanged.
            Outcome::Committed(_) | Outcome::Pending if self.is_unwatched => Outcome::Unknown,
            Outcome::Committed(replies) if self.members.iter().any(|member| member.is_unconfirmed) => Outcome::Unconfirmed(replies),
            outcome => outcome,
        };
        if !std::mem::replace(&mut self.told, true) {
            actions.push(Action::Tell(outcome));
        }
    }

    fn done(&mut self, actions: &mut Actions) {
        if std::mem::replace(&mut self.phase, Phase::Done) != Phase::Done {
            actions.push(Action::Done);
        }
    }

    fn send_where(&mut self, is: impl Fn(&Status) -> bool, step: Step, actions: &mut Actions) {
        for at in 0..self.members.len() {
            if is(&self.members[at].status) {
                self.send(at, step, actions);
            }
        }
    }

    fn send(&mut self, at: usize, step: Step, actions: &mut Actions) {
        let status = match step {
            Step::Prepare => Status::Preparing,
            Step::Commit => Status::Committing,
            Step::Reapply => Status::Reapplying,
            Step::Abort => Status::Aborting,
            Step::Fence | Step::Inspect | Step::Unlock => Status::Fencing,
        };
        self.set_status(at, status);
        actions.push(Action::Send(at, step));
    }

    /// The only place where a participant's `status` changes.
    fn set_status(&mut self, at: usize, status: Status) {
        self.under_way += usize::from(status.is_under_way());
        self.preparing += usize::from(status == Status::Preparing);
        let before = std::mem::replace(&mut self.members[at].status, status);
        self.under_way -= usize::from(before.is_under_way());
        self.preparing -= usize::from(before == Status::Preparing);
    }

    fn all(&self, is: impl Fn(&Status) -> bool) -> bool {
        self.members.iter().all(|member| is(&member.status))
    }

    fn any(&self, is: impl Fn(&Status) -> bool) -> bool {
        self.members.iter().any(|member| is(&member.status))
    }
}
