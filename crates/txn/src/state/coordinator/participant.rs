//! What a [`Coordinator`](super::Coordinator) knows of each participant.

use bytes::Bytes;

use super::Sequence;
use crate::protocol::{Locked, Refusal, Step};

/// What the coordinator knows of one participant. There may be thousands, so what is rare is boxed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ParticipantState {
    pub(super) status: Status,
    pub(super) sequence: Sequence,
    /// Its vote counts although too few replicas have confirmed it.
    pub(super) is_unconfirmed: bool,
    /// A commit or reapply went unanswered, so a missing record does not prove a missing effect.
    pub(super) unanswered: bool,
    /// Why its prepare is in doubt, if a server gave an error.
    pub(super) refusal: Option<Box<Refusal>>,
}

/// The state of a participant, or the step that is under way to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Status {
    /// Nothing was sent.
    Idle,
    /// Prepare is under way.
    Preparing,
    /// A lock blocks prepare or reapply.
    Waiting(Box<Locked>, Step),
    /// Fence is under way.
    Fencing,
    Prepared,
    /// Commit is under way.
    Committing,
    /// Reapply is under way.
    Reapplying,
    /// Abort is under way.
    Aborting,
    Committed(Option<Vec<Bytes>>),
    /// It has no record, and this attempt will not create one.
    Nothing,
    /// It was prepared, and has lost its record.
    Lost,
    /// It has lost its part for good.
    Torn,
}

impl Status {
    pub(super) fn has_voted_yes(&self) -> bool {
        matches!(self, Self::Prepared | Self::Committed(_))
    }

    /// Whether an event is still expected for the participant.
    pub(super) fn is_under_way(&self) -> bool {
        match self {
            Self::Preparing | Self::Waiting(..) | Self::Fencing | Self::Committing | Self::Reapplying | Self::Aborting => true,
            Self::Idle | Self::Prepared | Self::Committed(_) | Self::Nothing | Self::Lost | Self::Torn => false,
        }
    }
}
