//! Recognises the calls that a client has in flight together, and counts the round trips that their order would take.
//!
//! MONITOR does not show where a pipeline begins. But a server runs all requests of one read without a pause, while a client that awaits
//! each reply leaves a gap of at least one round trip.

use std::time::Duration;

use smallvec::SmallVec;
use weft_redis::slot::Slot;

use crate::call::{Burst, Call, Kind};
use crate::line::Line;

/// The burst that the latest lines belong to.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) burst: Burst,
    /// The slots of the first keys of the latest call that had keys.
    slots: SmallVec<Slot, SLOTS_MAX>,
}

impl Pipeline {
    /// Whether `line` continues the burst, if its client's previous line ended `pause` earlier.
    pub(super) fn continues_with(&self, line: &Line<'_>, pause: Duration) -> bool {
        let mut limit = if line.is_from_loopback() { LOOPBACK_ROUND_TRIP_MIN } else { NETWORK_ROUND_TRIP_MIN };
        // Once a client is known to pipeline, a longer pause is more likely a slow command.
        if self.burst.calls > 1 {
            limit *= 2;
        }
        line.has_exact_time && !line.is_anonymous() && pause <= limit
    }

    /// Adds `call` to the burst. By the default `pipeline_order`, no call passes another.
    pub(super) fn add(&mut self, call: &Call) {
        self.burst.calls += 1;
        self.burst.reads += u16::from(call.kind == Kind::Read);
        if call.keys.is_empty() {
            return;
        }
        let slots = SmallVec::from_iter(call.keys.iter().take(SLOTS_MAX).map(|key| Slot::of(&key.name)));
        // Calls with a common key or hash tag keep their order by travelling to their shard together.
        let waits = !slots.iter().any(|slot| self.slots.contains(slot));
        self.slots = slots;
        self.burst.steps += u16::from(waits);
        self.burst.atomic_calls += u16::from(call.is_transaction || call.scripts > 0 || call.keys.len() > 1);
    }
}

/// weft sends at most so many requests of a connection together.
pub(super) const BURST_CALLS_MAX: u16 = 64;

const SLOTS_MAX: usize = 16;

/// No client receives a reply and sends its next request faster than this.
const LOOPBACK_ROUND_TRIP_MIN: Duration = Duration::from_micros(15);
const NETWORK_ROUND_TRIP_MIN: Duration = Duration::from_micros(30);
