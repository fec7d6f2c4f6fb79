//! Hot path: what a session has in flight, counted by participant.

use crate::route::Place;

/// The class of a request, which decides about its order with others to the same participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::session) enum RequestClass {
    /// It changes nothing.
    Read,
    /// It may change something.
    Write,
    /// It changes nothing, and keeps its place in a run of writes.
    RunRead,
    /// A write on the write batcher, which always keeps its own order.
    Armed,
    /// It changes nothing, and keeps its place among the writes on the write batcher.
    ArmedRead,
}

impl RequestClass {
    /// Whether it is ordered like a write.
    pub(in crate::session) fn is_write(self) -> bool {
        self != Self::Read
    }

    /// Whether it may change something.
    pub(in crate::session) fn changes(self) -> bool {
        matches!(self, Self::Write | Self::Armed)
    }

    /// The counter that it belongs to.
    fn index(self) -> usize {
        match self {
            Self::Read => 0,
            Self::Write | Self::RunRead => 1,
            Self::Armed | Self::ArmedRead => 2,
        }
    }
}

/// How many requests are in flight to each participant, by a hash of it. Two participants with the same hash only wait unnecessarily.
#[derive(Default)]
pub(super) struct Traffic {
    counts: [[Count; 3]; 32],
}

#[derive(Clone, Copy, Default)]
pub(super) struct Count(u16);

impl Count {
    pub(super) fn add(&mut self) {
        self.0 += 1;
    }

    pub(super) fn remove(&mut self) {
        self.0 -= 1;
    }

    pub(super) fn is_zero(self) -> bool {
        self.0 == 0
    }
}

impl Traffic {
    pub(super) fn count(&mut self, place: Place, class: RequestClass) -> &mut Count {
        let number = match place.slot {
            Some(slot) => slot.index(),
            None => place.shard.index() + place.db as usize * 5,
        };
        let len = self.counts.len();
        &mut self.counts[number % len][class.index()]
    }
}
