//! Decides what a request does after it has met a lock. It has no clock and no socket: [`driver`](super::driver) acts for it.
//!
//! **All kinds of request poll at the same pace.** A shard keeps no queue, so a free key goes to the request that arrives first. A busy key
//! is free for less than a round trip between two owners. A request that pauses while its rivals do not would nearly always miss that gap.
//! So a request polls without a pause while the lock changes hands, and backs off only behind an owner that stays.
//!
//! Requests differ only in their [`Stake`], which limits how long they may wait.

use std::time::Duration;

use crate::protocol::{Batch, Locked, TxnId};

/// The wait of one request at one participant.
pub(super) struct Waiter {
    stake: Stake,
    poll: Poll,
    timeout: Duration,
    /// The timeout, or less if the stake demands that.
    patience: Duration,
    /// The last owner that a shard has named.
    owner: Option<TxnId>,
    /// The polls since the owner has changed.
    polls: u32,
    /// The refusals that have named no owner.
    unnamed: u32,
    readers: Option<Turnover>,
    writers: Option<Turnover>,
}

/// What a request keeps from others while it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stake {
    Nothing,
    /// The latches of its keys.
    Latches,
    /// Locks at earlier participants of the global order, which have this `age`. It releases them after half of their lease, so that no
    /// proxy takes it for dead.
    LocksInOrder {
        age: Duration,
    },
    /// The locks of a hold that grows, so it may be part of a deadlock. It makes a few polls, twice as many after each of its `setbacks`.
    LocksOutOfOrder {
        tid: TxnId,
        setbacks: u32,
    },
    /// What belongs to the request for which it works: a pipeline, or the waiter at a turnstile. It cannot release that.
    Borrowed,
}

/// How a request finds out that the lock is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Poll {
    /// It is sent again, which takes a free key in the same round trip.
    Retry,
    /// It asks for the lock first, because a refusal is expensive.
    Probe,
}

/// What has happened since the last [`Action`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// The request has met a lock. Not every answer names it.
    Refused(Option<Locked>),
    /// A probe has found this lock, or none.
    Probed(Option<Locked>),
    /// This owner could not be resolved at once.
    Unresolved(TxnId),
    /// Any other action is done.
    Done,
}

/// What the driver does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Let the caller send its request again.
    Retry,
    /// Ask the shard for the lock.
    Probe,
    /// Sleep for at most so long.
    Sleep(Duration),
    /// Stop new `rivals`. They have been in the way `since` this time of the wait.
    CloseTurnstile {
        rivals: Rivals,
        since: Duration,
    },
    /// Resolve this owner, if that is quick.
    Resolve(TxnId),
    /// Wait until this owner is resolved.
    AwaitResolution(TxnId),
    GiveUp(GiveUp),
}

/// Why a request stops waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GiveUp {
    /// Its timeout has passed.
    TimedOut,
    /// An overloaded queue has shed it.
    Shed,
    /// It must release its locks, and may then begin again.
    Release,
    /// This owner's lease is over, but one of its shards is slow. The request must release its stake before it waits for the resolution.
    /// Otherwise that owner would block the request's other keys too.
    Stuck(TxnId),
}

/// The kind of transactions that keep overtaking a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rivals {
    Readers,
    Writers,
}

/// How often the locks of one kind of [`Rivals`] have changed hands during a wait.
struct Turnover {
    /// The last owner that a shard has named. Of several readers it names the oldest.
    owner: TxnId,
    changes: u32,
    since: Duration,
}

impl Poll {
    /// The cheaper way for a request that carries the commands of `batch`.
    pub(crate) fn suiting(batch: &Batch) -> Self {
        let bytes: usize = batch.commands.iter().map(|command| command.request.bytes().len()).sum();
        if bytes < RETRY_BYTES_MAX { Self::Retry } else { Self::Probe }
    }
}

impl Waiter {
    /// A wait of at most `timeout`. The locks of its `stake` have this `lease`.
    pub(super) fn new(stake: Stake, poll: Poll, timeout: Duration, lease: Duration) -> Self {
        let patience = match stake {
            Stake::Nothing | Stake::Latches | Stake::Borrowed => timeout,
            Stake::LocksInOrder { age } => timeout.min((lease / 2).saturating_sub(age)),
            Stake::LocksOutOfOrder { .. } => timeout.min(lease),
        };
        Self { stake, poll, timeout, patience, owner: None, polls: 0, unnamed: 0, readers: None, writers: None }
    }

    pub(super) fn stake(&self) -> Stake {
        self.stake
    }

    /// The time of the wait beyond which no action may last.
    pub(super) fn patience(&self) -> Duration {
        self.patience
    }

    /// What follows when the patience has ended.
    pub(super) fn out_of_patience(&self) -> GiveUp {
        if self.patience < self.timeout { GiveUp::Release } else { GiveUp::TimedOut }
    }

    /// The action after `event`, when the request has `waited` so long.
    pub(super) fn on(&mut self, event: Event, waited: Duration) -> Action {
        match event {
            Event::Done => self.poll(),
            Event::Probed(None) => Action::Retry,
            _ if waited >= self.patience => Action::GiveUp(self.out_of_patience()),
            Event::Refused(Some(locked)) | Event::Probed(Some(locked)) => self.meet(locked, waited),
            Event::Refused(None) => {
                self.unnamed += 1;
                if self.unnamed.is_multiple_of(REFUSALS_PER_PROBE) { Action::Probe } else { self.pace() }
            }
            Event::Unresolved(owner) => match self.stake {
                Stake::Nothing | Stake::Borrowed => Action::AwaitResolution(owner),
                Stake::Latches | Stake::LocksInOrder { .. } | Stake::LocksOutOfOrder { .. } => Action::GiveUp(GiveUp::Stuck(owner)),
            },
        }
    }

    fn meet(&mut self, locked: Locked, waited: Duration) -> Action {
        if locked.lease_left_ms <= 0 {
            return Action::Resolve(locked.owner);
        }
        if let Stake::LocksOutOfOrder { tid, setbacks } = self.stake {
            return self.pace_out_of_order(tid, setbacks, locked.owner);
        }
        let previous = self.owner.replace(locked.owner);
        if previous.is_some_and(|previous| previous != locked.owner) {
            self.polls = 0;
        }
        if self.stake == Stake::Borrowed {
            return self.pace();
        }
        self.count_turnover(locked, waited)
    }

    /// Closes the turnstile if new owners keep coming. A single slow owner is no reason to stop the others.
    fn count_turnover(&mut self, locked: Locked, waited: Duration) -> Action {
        let (rivals, seen, changes_max) = if locked.is_shared {
            (Rivals::Readers, &mut self.readers, READER_CHANGES_MAX)
        } else {
            (Rivals::Writers, &mut self.writers, WRITER_CHANGES_MAX)
        };
        let turnover = seen.get_or_insert(Turnover { owner: locked.owner, changes: 0, since: waited });
        if turnover.owner != locked.owner {
            turnover.owner = locked.owner;
            turnover.changes += 1;
        }
        if turnover.changes < changes_max {
            return self.pace();
        }
        let since = turnover.since;
        *seen = None;
        Action::CloseTurnstile { rivals, since }
    }

    fn pace(&mut self) -> Action {
        let pauses = self.polls.checked_sub(EAGER_POLLS);
        self.polls += 1;
        match pauses {
            Some(pauses) => back_off(pauses),
            None => self.poll(),
        }
    }

    /// Pauses before each of the few polls, so that the `owner` has time to finish. After them the request competes in order, like others.
    fn pace_out_of_order(&mut self, tid: TxnId, setbacks: u32, owner: TxnId) -> Action {
        // Of two that wait for each other, the younger one gives way.
        let is_older = (tid.start_ms, tid) < (owner.start_ms, owner);
        let doublings = setbacks.min(SETBACKS_MAX) + u32::from(is_older);
        if self.polls >= POLLS_OUT_OF_ORDER << doublings {
            return Action::GiveUp(GiveUp::Release);
        }
        self.polls += 1;
        back_off(self.polls - 1)
    }

    fn poll(&self) -> Action {
        match self.poll {
            Poll::Retry => Action::Retry,
            Poll::Probe => Action::Probe,
        }
    }
}

/// The pause that follows so many `pauses`.
fn back_off(pauses: u32) -> Action {
    Action::Sleep(Duration::from_millis(1 << pauses.min(PAUSE_DOUBLINGS_MAX)))
}

/// So many polls behind one owner go without a pause. A transaction without delays needs fewer round trips.
const EAGER_POLLS: u32 = 8;

/// The lock of a live owner is soon gone, so pauses grow only to 8 ms.
const PAUSE_DOUBLINGS_MAX: u32 = 3;

/// Most locks are gone before it matters who owns them.
const REFUSALS_PER_PROBE: u32 = 4;

/// One change may be chance, and a turnstile costs the shard two scripts.
const READER_CHANGES_MAX: u32 = 2;

/// A request may lose a few races for a hot key without starving.
const WRITER_CHANGES_MAX: u32 = 4;

/// Most locks are gone after so many pauses.
const POLLS_OUT_OF_ORDER: u32 = 3;

/// After so many doublings, the polls outlast the usual lease.
const SETBACKS_MAX: u32 = 8;

/// Polling with longer commands would waste bandwidth.
const RETRY_BYTES_MAX: usize = 16 * 1024;

#[cfg(test)]
mod tests;
