//! Resolves a transaction of another proxy: fence all participants. Commit all if any has committed or all are prepared, else abort all.
//!
//! Any proxy may do it at any time, several at once, even while the coordinator is still at work. Each step changes only what the rule
//! *committed if and only if all have been prepared* has already settled. A resolver never forgets and never re-applies: only the
//! coordinator knows enough for that.
//!
//! One committed participant is enough to commit the others, each as soon as it has answered. So an unreachable shard delays no other. An
//! abort waits for all answers: a tombstone may replace a lost record, and the participant that has not answered may have committed.

use std::collections::HashSet;

use super::{Action, Actions, Event, Refusal, Refused, State};
use crate::protocol::{KeyLock, Participant, Step};

/// The resolution of one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Resolver {
    phase: Phase,
    members: Vec<ParticipantState>,
    /// How many participants have a step under way.
    under_way: usize,
}

/// How a resolution ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The participant that led here had nothing to resolve: the transaction was finished already.
    Finished,
    /// Committed wherever it was prepared.
    Committed,
    /// Aborted at all participants.
    Aborted,
    /// The record has a format that only another version of weft understands, and is left to that version.
    Foreign,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Looking,
    Fencing,
    Committing,
    Aborting,
    Done(Verdict),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ParticipantState {
    participant: Participant,
    keys: Vec<KeyLock>,
    /// The last answer in this phase; `None` while a step is under way.
    state: Option<State>,
}

impl Resolver {
    /// Begins at the participant `home`, where a record was found, or a lock on one of the keys `met`. The record there names the other
    /// participants.
    pub fn new(home: Participant, met: Vec<KeyLock>) -> (Self, Actions) {
        let step = if met.is_empty() { Step::Inspect } else { Step::Unlock };
        let members = vec![ParticipantState { participant: home, keys: met, state: None }];
        (Self { phase: Phase::Looking, members, under_way: 1 }, Actions::inline([Action::Send(0, step)]))
    }

    /// The participant with number `at` in actions and events.
    pub fn participant(&self, at: usize) -> &Participant {
        &self.members[at].participant
    }

    /// The keys of its record, which commit and abort need. Before the record is known, the keys whose locks were found.
    pub fn keys(&self, at: usize) -> &[KeyLock] {
        &self.members[at].keys
    }

    /// How it ended, once it has.
    pub fn verdict(&self) -> Option<Verdict> {
        if let Phase::Done(verdict) = self.phase { Some(verdict) } else { None }
    }

    /// Whether the transaction is known to hold nothing at `home` any more.
    pub fn has_released(&self, home: &Participant) -> bool {
        let released =
            |member: &ParticipantState| member.participant == *home && member.state.as_ref().is_some_and(|state| *state != State::Prepared);
        match self.phase {
            Phase::Looking => false,
            Phase::Fencing | Phase::Committing | Phase::Aborting => self.members.iter().any(released),
            Phase::Done(verdict) => verdict != Verdict::Foreign,
        }
    }

    /// Handles an event.
    #[must_use]
    pub fn on(mut self, event: Event) -> (Self, Actions) {
        let mut actions = Actions::new();
        match event {
            Event::Inspect(_, record) if self.phase == Phase::Looking => match record.staged.filter(|_| record.state != State::Aborted) {
                Some(staged) => self.fence_all(staged.participants, &mut actions),
                None => self.done(Verdict::Finished, &mut actions),
            },
            Event::Fence(at, record) if matches!(self.phase, Phase::Fencing | Phase::Committing) => {
                if let Some(staged) = record.staged {
                    self.members[at].keys = staged.keys;
                    self.fence_others(staged.participants, &mut actions);
                }
                self.answered(at, record.state);
                self.decide(at, &mut actions);
            }
            Event::Commit(at, state) | Event::Abort(at, state) => {
                self.answered(at, state);
                self.settle(&mut actions);
            }
            Event::Refused(.., Refusal { kind: Refused::Foreign, .. }) => self.done(Verdict::Foreign, &mut actions),
            Event::Refused(at, step, refusal) => actions.push(Action::Resend(at, step, refusal.kind)),
            Event::Lost(at, step) => actions.push(Action::Resend(at, step, Refused::Later)),
            Event::Inspect(..)
            | Event::Fence(..)
            | Event::Prepare(..)
            | Event::Reapply(..)
            | Event::WatchBroken(_)
            | Event::Unwatched(_)
            | Event::Skipped(_)
            | Event::Confirmed(..)
            | Event::Free(_)
            | Event::GaveUp(_)
            | Event::FailedOver(_)
            | Event::Impatient => {}
        }
        (self, actions)
    }

    /// The same resolution with its participants renamed, in the order of their new names.
    pub fn renamed(mut self, name: impl Fn(&Participant) -> Participant) -> Self {
        self.members.iter_mut().for_each(|member| member.participant = name(&member.participant));
        self.members.sort_by(|one, other| one.participant.cmp(&other.participant));
        self
    }

    fn fence_all(&mut self, participants: Vec<Participant>, actions: &mut Actions) {
        self.phase = Phase::Fencing;
        (self.members, self.under_way) = (Vec::new(), 0);
        self.fence_others(participants, actions);
    }

    /// Fences those of `participants` that are new: an [anchor](crate::coordinator::anchor) names more participants than the record
    /// that led to it.
    fn fence_others(&mut self, participants: Vec<Participant>, actions: &mut Actions) {
        if participants.len() <= self.members.len() {
            return;
        }
        let known: HashSet<Participant> = self.members.iter().map(|member| member.participant.clone()).collect();
        for participant in participants.into_iter().filter(|participant| !known.contains(participant)) {
            actions.push(Action::Send(self.members.len(), Step::Fence));
            self.members.push(ParticipantState { participant, keys: Vec::new(), state: None });
            self.under_way += 1;
        }
    }

    fn answered(&mut self, at: usize, state: State) {
        self.under_way -= usize::from(self.members[at].state.replace(state).is_none());
    }

    /// Handles the answer to the fence at the participant `at`. A committed participant decides for all; otherwise all must have answered.
    fn decide(&mut self, at: usize, actions: &mut Actions) {
        let is_decided = self.phase == Phase::Committing;
        let committed = is_decided || matches!(self.members[at].state, Some(State::Committed(_)));
        if !committed && self.under_way > 0 {
            return;
        }
        let step = match committed || self.members.iter().all(|member| member.state == Some(State::Prepared)) {
            true => Step::Commit,
            false => Step::Abort,
        };
        self.phase = if step == Step::Commit { Phase::Committing } else { Phase::Aborting };
        for at in if is_decided { at..at + 1 } else { 0..self.members.len() } {
            if self.members[at].state == Some(State::Prepared) {
                self.members[at].state = None;
                self.under_way += 1;
                actions.push(Action::Send(at, step));
            }
        }
        self.settle(actions);
    }

    fn settle(&mut self, actions: &mut Actions) {
        if self.under_way > 0 {
            return;
        }
        match self.phase {
            Phase::Committing => self.done(Verdict::Committed, actions),
            Phase::Aborting => self.done(Verdict::Aborted, actions),
            Phase::Looking | Phase::Fencing | Phase::Done(_) => {}
        }
    }

    fn done(&mut self, verdict: Verdict, actions: &mut Actions) {
        self.phase = Phase::Done(verdict);
        actions.push(Action::Done);
    }
}
