//! Keeps locks that only serve the order of pipelines off the keys that other clients want too.
//!
//! A lock keeps a key for a round trip, while a command alone takes microseconds. So a key whose lock was refused counts as *busy* for a
//! while, and its requests go without locks. If groups fail for another reason, they get smaller for a while.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use foldhash::HashMap;

/// What the groups of a worker's clients have met lately.
#[derive(Default)]
pub(crate) struct Contention {
    /// Until when each key is busy.
    busy: RefCell<HashMap<u64, Instant>>,
    /// After a failure: the limit of groups, since when it holds, and the time in which it doubles.
    limit: Cell<Option<(usize, Instant, Duration)>>,
}

impl Contention {
    /// Notes that the locks of `keys` were refused after a `round_trip`. Asking again may then cost a hundredth of the time.
    pub(super) fn note_refused(&self, keys: &[u64], round_trip: Duration, now: Instant) {
        let until = now + (100 * round_trip).clamp(BUSY / 8, 2 * BUSY);
        let mut busy = self.busy.borrow_mut();
        if busy.len() >= BUSY_MAX {
            busy.retain(|_, until| now < *until && fastrand::bool());
        }
        busy.extend(keys.iter().map(|key| (*key, until)));
    }

    /// Whether one of `keys` is busy `now`.
    pub(super) fn is_any_busy(&self, keys: &[u64], now: Instant) -> bool {
        let busy = self.busy.borrow();
        keys.iter().any(|key| busy.get(key).is_some_and(|until| now < *until))
    }

    /// Notes that a group of `size` has `lost` so much time in vain. Further failures may then cost a few percent of the time.
    pub(super) fn note_failure(&self, size: usize, lost: Duration, now: Instant) {
        self.limit.set(Some(((size / 2).max(1), now, (32 * lost).clamp(BUSY / 8, BUSY))));
    }

    /// How many requests a group may have.
    pub(super) fn group_max(&self, now: Instant) -> usize {
        let doublings = |since: Instant, period: Duration| (now.saturating_duration_since(since).as_millis() / period.as_millis()).min(16);
        self.limit.get().map_or(usize::MAX, |(size, since, period)| size << doublings(since, period))
    }
}

const BUSY: Duration = Duration::from_secs(1);
const BUSY_MAX: usize = 4096;
