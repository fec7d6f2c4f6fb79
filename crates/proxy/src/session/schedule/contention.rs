//! Keeps locks that only serve the order of pipelines off the keys that other clients want too.
//!
//! A lock keeps a key for two round trips, while a script alone takes microseconds. So after a group has had to wait, the next ones look
//! which of their keys are locked. Those count as *popular* while they stay in use, and end any group. If groups fail all the same, they
//! get smaller for a while.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use foldhash::HashMap;

/// What the groups of a worker's clients have met lately.
#[derive(Default)]
pub(crate) struct Contention {
    /// When each popular key was found locked, and when it was last used.
    popular: RefCell<HashMap<u64, (Instant, Instant)>>,
    last_wait: Cell<Option<Instant>>,
    /// After a failure: the limit of groups, since when it holds, and the time in which it doubles.
    limit: Cell<Option<(usize, Instant, Duration)>>,
    /// Groups lock the keys of their reads until then, because a snapshot has failed.
    locks_reads_until: Cell<Option<Instant>>,
}

impl Contention {
    /// Whether groups should look for popular keys.
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.last_wait.get().is_some_and(|then| now < then + UNUSED)
    }

    pub(super) fn note_wait(&self, now: Instant) {
        self.last_wait.set(Some(now));
    }

    pub(super) fn note_locked(&self, keys: &[u64], now: Instant) {
        let mut popular = self.popular.borrow_mut();
        if popular.len() >= POPULAR_MAX {
            popular.retain(|_, (_, used)| now < *used + UNUSED / 8 && fastrand::bool());
        }
        popular.extend(keys.iter().map(|key| (*key, (now, now))));
    }

    /// Whether `key`, which is in use `now`, is popular.
    pub(super) fn is_popular(&self, key: u64, now: Instant) -> bool {
        let mut popular = self.popular.borrow_mut();
        popular.get_mut(&key).filter(|(found, used)| now < *found + RETRIED && now < *used + UNUSED).map(|(_, used)| *used = now).is_some()
    }

    /// Notes that a group of `size` has `lost` so much time in vain. Further failures may then cost a few percent of the time.
    pub(super) fn note_failure(&self, size: usize, lost: Duration, now: Instant) {
        self.note_wait(now);
        self.limit.set(Some(((size / 2).max(1), now, (32 * lost).clamp(UNUSED / 16, UNUSED / 2))));
    }

    /// Notes that the snapshot of a group has failed, by which it has `lost` so much time.
    pub(super) fn note_failed_snapshot(&self, lost: Duration, now: Instant) {
        self.locks_reads_until.set(Some(now + (16 * lost).min(UNUSED)));
    }

    /// Whether a group should try to read without locks.
    pub(super) fn allows_snapshot(&self, now: Instant) -> bool {
        self.locks_reads_until.get().is_none_or(|until| until <= now)
    }

    /// How many requests a group may have.
    pub(super) fn group_max(&self, now: Instant) -> usize {
        let doublings = |since: Instant, period: Duration| (now.saturating_duration_since(since).as_millis() / period.as_millis()).min(16);
        self.limit.get().map_or(usize::MAX, |(size, since, period)| size << doublings(since, period))
    }
}

/// A key is no longer popular when it has not been used for so long, or was found locked so long ago.
const UNUSED: Duration = Duration::from_secs(2);
const RETRIED: Duration = Duration::from_secs(30);

const POPULAR_MAX: usize = 4096;
