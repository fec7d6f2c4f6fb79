//! The two state machines that drive a transaction, without a clock or a network, and without a choice for their driver.
//!
//! [`Coordinator`] is one attempt of the proxy that received the transaction. [`Resolver`] finishes a transaction of another proxy. A state
//! machine takes an [`Event`] and returns itself and the [`Action`]s that follow. Participants are numbered as in the list that it was
//! created with.
//!
//! The driver sends each step once per action, and reports exactly one event for each: an answer, a refusal, or a lost reply. It may drop a
//! state machine at any time, as a crash would: that is what resolvers are for.

mod coordinator;
mod resolver;

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::protocol::fence::Record;
use crate::protocol::{Locked, Refusal, Refused, State, Step, Unmet, prepare, reapply};
pub use coordinator::{Coordinator, Order, Sequence};
pub use resolver::{Resolver, Verdict};

/// The result of an action.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// The participant answered prepare.
    Prepare(usize, prepare::Answer),
    /// The participant answered commit.
    Commit(usize, State),
    /// The participant answered reapply.
    Reapply(usize, reapply::Answer),
    /// The participant answered abort.
    Abort(usize, State),
    /// The participant answered fence.
    Fence(usize, Record),
    /// The participant answered inspect or unlock.
    Inspect(usize, Record),
    /// The EXEC around its prepare answered nil, or the watching connection broke or was redirected before prepare was sent.
    WatchBroken(usize),
    /// The server refused the MULTI around prepare, which may have run although a watched key had changed.
    Unwatched(usize),
    /// Prepare has not run: see [`Action::PrepareInOrder`] and [`Coordinator::wants_prepares`].
    Skipped(usize),
    /// The server refused to run the step.
    Refused(usize, Step, Refusal),
    /// No reply came, or none in time: the step may have run, may still run, or never will.
    Lost(usize, Step),
    /// The lock that [`Action::Wait`] named is free, or its owner was resolved: try again.
    Free(usize),
    /// The wait for the lock has lasted as long as an attempt that holds locks may wait.
    GaveUp(usize),
    /// The participant's shard has had a failover since the last step that was lost there. Precedes the answer that shows this.
    FailedOver(usize),
    /// Whether as many replicas as the settings require have the participant's next answer.
    Confirmed(usize, bool),
    /// The client has waited long enough.
    Impatient,
}

impl Event {
    /// The number of the participant that the event concerns.
    pub(crate) fn participant(&self) -> Option<usize> {
        match self {
            Self::Prepare(at, _)
            | Self::Commit(at, _)
            | Self::Reapply(at, _)
            | Self::Abort(at, _)
            | Self::Fence(at, _)
            | Self::Inspect(at, _)
            | Self::WatchBroken(at)
            | Self::Unwatched(at)
            | Self::Skipped(at)
            | Self::Confirmed(at, _)
            | Self::Refused(at, ..)
            | Self::Lost(at, _)
            | Self::Free(at)
            | Self::GaveUp(at)
            | Self::FailedOver(at) => Some(*at),
            Self::Impatient => None,
        }
    }
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send the step to the participant.
    Send(usize, Step),
    /// Prepare these participants in one request. It skips those behind the first one that refuses.
    PrepareInOrder(Range<usize>),
    /// Send the step again, after doing what the refusal asks for: load the script, refresh the topology, follow the redirect, or back off.
    /// A lost reply counts as [`Refused::Later`].
    Resend(usize, Step, Refused),
    /// Wait for the lock at the participant until its owner releases it. If the owner's lease ends before, resolve the owner.
    Wait(usize, Locked),
    /// Tell the client. Happens at most once.
    Tell(Outcome),
    /// Count and log: the participant has lost its part of a committed transaction, and the coordinator applies it again.
    Repair(usize),
    /// Count and log: the participant has lost its part of a committed transaction for good.
    Torn(usize),
    /// Forget the records everywhere, no sooner than five seconds from now.
    Forget,
    /// The state machine has ended.
    Done,
}

/// The actions of one event, to be done in order.
pub type Actions = SmallVec<Action, 4>;

/// What the client is told.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// Applied everywhere; the replies of each participant's batch, unless they were too long to be kept.
    Committed(Vec<Option<Vec<Bytes>>>),
    /// The same, but too few replicas have confirmed a vote: `TXNUNCONFIRMED`.
    Unconfirmed(Vec<Option<Vec<Bytes>>>),
    /// Applied nowhere, and never will be.
    Aborted(Reason),
    /// Decided, but some participant has not answered yet: `TXNPENDING`.
    Pending,
    /// Applied at some participants, while another has lost its part for good: `TXNTORN`.
    Torn {
        /// False if the participant may have lost only its record: a commit there went unanswered.
        is_certain: bool,
    },
    /// Not known: `TXNUNKNOWN`.
    Unknown,
}

/// Why a transaction was aborted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// Another transaction held a key.
    Locked(Locked),
    /// A watched key had changed.
    WatchBroken,
    /// A condition did not hold.
    Unmet(Unmet),
    /// A participant could not keep the attempt's deadline.
    Late,
    /// A shard's clock and the proxy's are more than five minutes apart.
    ClockApart,
    /// A server refused to prepare.
    Refused(Refusal),
    /// Another proxy resolved the transaction as abandoned, or a prepare did not arrive.
    Resolved,
    /// Every participant had lost its record.
    AllLost,
}

/// How long after the transaction's start an absent or aborted record is still evidence. Tombstones and committed records are deleted
/// later, by age.
const BELIEVED_MS: u64 = 600_000;

#[cfg(test)]
mod tests;
