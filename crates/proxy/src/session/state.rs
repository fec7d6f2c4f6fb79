//! The parts of a session that several of its modules share.

use weft_routing::plan::Pending;
use weft_txn::ContentionHint;
use weft_txn::watch::Watch;

use crate::clients::budget::Kept;
use crate::pubsub::pending_subscribes::Subscribing;
use crate::queue::Queue;
use crate::weight::Weight;

/// Whether commands run or are queued.
pub(super) enum Mode {
    /// Commands run.
    Plain,
    /// After MULTI: commands are queued.
    Multi(Box<Queue>),
}

impl Mode {
    pub(super) fn queue(&self) -> Option<&Queue> {
        match self {
            Self::Plain => None,
            Self::Multi(queue) => Some(queue),
        }
    }

    pub(super) fn queue_mut(&mut self) -> Option<&mut Queue> {
        match self {
            Self::Plain => None,
            Self::Multi(queue) => Some(queue),
        }
    }
}

/// What became of a request.
pub(super) enum Step {
    /// It was answered, sent or scheduled.
    Handled,
    /// It may be sent only after something in flight has been answered.
    Stalled(Pending),
    /// It has to run with nothing else in flight.
    Exclusive(Pending),
}

/// The state of taking requests from the client's input.
#[derive(Default)]
pub(super) struct Intake {
    /// A request that could not be sent yet. The session does not look at the requests behind it.
    pub(super) stalled: Option<Box<Pending>>,
    /// The [pause](crate::clients::pause::Pause::number) during which the stalled request has turned out to only read.
    pub(super) reads_in_pause: Option<u32>,
    /// The weight of the last heavy request, for the time in which it waits or runs.
    pub(super) weight: Weight,
    /// The client has sent more behind the request that is being dispatched.
    pub(super) has_more_input: bool,
    /// Set while commands of other clients wait for this one's SUBSCRIBE.
    pub(super) subscribing: Option<Subscribing>,
    /// The session reads no more, and ends when all replies are written.
    pub(super) closing: bool,
}

/// The client's WATCH.
pub(super) struct Watched {
    /// The keys that EXEC depends on.
    pub(super) keys: Option<Watch>,
    /// The part of the memory budget that `keys` take.
    pub(super) memory: Kept,
    /// What the last EXEC over watched keys tells about the next one.
    pub(super) contention_hint: ContentionHint,
}

impl Watched {
    pub(super) fn clear(&mut self) {
        self.keys = None;
        self.memory.set(0);
    }
}
