//! Hot path: what a session has in flight, counted by participant.

use weft_routing::route::Place;
use weft_txn::path::InFlight;

/// The class of a request, which decides about its order with others to the same participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestClass {
    /// It changes nothing.
    Read,
    /// It may change something.
    Write,
    /// It changes nothing, and keeps its place in a run of writes.
    RunRead,
    /// A write on the write batcher, which always keeps its own order.
    Batched,
    /// It changes nothing, and keeps its place among the writes on the write batcher.
    BatchedRead,
    /// A message, which has no order with the keys of its shard.
    Message,
    /// A script, which keeps its order by its keys, whatever else is in flight to its participant.
    Script,
}

impl RequestClass {
    /// Whether it is ordered like a write.
    pub(crate) fn is_write(self) -> bool {
        !matches!(self, Self::Read | Self::Message)
    }

    /// Whether it may change something.
    pub(crate) fn changes(self) -> bool {
        matches!(self, Self::Write | Self::Batched | Self::Script)
    }

    /// The counter that it belongs to.
    fn index(self) -> usize {
        match self {
            Self::Read => 0,
            Self::Write | Self::RunRead => 1,
            Self::Batched | Self::BatchedRead => 2,
            Self::Message | Self::Script => 3,
        }
    }
}

/// How many requests are in flight to each participant, by a hash of it. Two participants with the same hash only wait unnecessarily.
#[derive(Default)]
pub(super) struct Traffic {
    counts: [[Count; 4]; ROWS],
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

    fn is_any(self) -> bool {
        self.0 > 0
    }
}

impl Traffic {
    pub(super) fn count(&mut self, place: Place, class: RequestClass) -> &mut Count {
        &mut self.counts[Self::row(place)][class.index()]
    }

    /// What may be in flight to `place`.
    #[inline]
    pub(super) fn in_flight(&self, place: Place) -> InFlight {
        let [reads, writes, batched, _] = self.counts[Self::row(place)];
        InFlight { reads: reads.is_any(), writes: writes.is_any(), batched: batched.is_any() }
    }

    fn row(place: Place) -> usize {
        place.slot.map_or(place.shard.index() + place.db as usize * 5, |slot| slot.index()) % ROWS
    }
}

const ROWS: usize = 32;
