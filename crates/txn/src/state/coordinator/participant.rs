//! What a [`Coordinator`](super::Coordinator) knows of each participant.

use bytes::Bytes;

use crate::protocol::{Locked, Refusal, Step};

/// What the coordinator knows of one participant. There may be thousands, so what is rare is boxed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ParticipantState {
    pub(super) stand: Stand,
    /// An [anchor](crate::coordinator::anchor) is prepared after all others.
    pub(super) is_anchor: bool,
    /// A commit or reapply went unanswered, so a missing record does not prove a missing effect.
    pub(super) unanswered: bool,
    /// Why its prepare is in doubt, if a server gave an error.
    pub(super) refusal: Option<Box<Refusal>>,
}

/// The state of a participant, or the step that is under way to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stand {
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

impl Stand {
    /// Whether an event is still expected for the participant.
    pub(super) fn is_under_way(&self) -> bool {
        match self {
            Self::Preparing | Self::Waiting(..) | Self::Fencing | Self::Committing | Self::Reapplying | Self::Aborting => true,
            Self::Idle | Self::Prepared | Self::Committed(_) | Self::Nothing | Self::Lost | Self::Torn => false,
        }
    }
}
