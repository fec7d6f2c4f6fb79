//! The size of all workers' tracking tables together, for INFO and for the limit that they share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::clients::Budget;

/// The size of one worker's tables of CLIENT TRACKING, or of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// Clients that use CLIENT TRACKING.
    pub(crate) clients: usize,
    /// Keys that a client has read and whose changes it will be told.
    pub(crate) keys: usize,
    /// Pairs of such a key and a client.
    pub(crate) items: usize,
    /// Prefixes of CLIENT TRACKING BCAST.
    pub(crate) prefixes: usize,
}

/// The totals of all workers.
#[derive(Debug)]
pub(crate) struct TrackingTotals {
    counts: [AtomicUsize; 4],
    /// The limit on keys. 0 means none.
    keys_max: AtomicUsize,
    /// Counts the memory for the keys, and may allow fewer.
    budget: Arc<Budget>,
}

impl TrackingTotals {
    /// Empty totals, with a limit of `keys_max` keys. 0 means none.
    pub(crate) fn new(keys_max: usize, budget: Arc<Budget>) -> Self {
        Self { counts: Default::default(), keys_max: AtomicUsize::new(keys_max), budget }
    }

    /// The limit on keys. 0 means none.
    pub(crate) fn keys_max(&self) -> usize {
        self.keys_max.load(Ordering::Relaxed)
    }

    /// Changes the limit on keys.
    pub(crate) fn set_keys_max(&self, keys_max: usize) {
        self.keys_max.store(keys_max, Ordering::Relaxed);
    }

    /// Whether there are more keys than the limit or the memory allows.
    pub(super) fn is_over(&self) -> bool {
        let (max, keys) = (self.keys_max(), self.now().keys);
        (max > 0 && keys > max) || keys > self.budget.tracked_keys_max()
    }

    /// The present totals.
    pub(crate) fn now(&self) -> Totals {
        let [clients, keys, items, prefixes] = self.counts.each_ref().map(|count| count.load(Ordering::Relaxed));
        Totals { clients, keys, items, prefixes }
    }

    /// Replaces a worker's part of the totals: it was `before` and is `after`.
    pub(super) fn replace(&self, before: Totals, after: Totals) {
        if before.keys != after.keys {
            self.budget.track_keys(before.keys, after.keys);
        }
        let all = |totals: Totals| [totals.clients, totals.keys, totals.items, totals.prefixes];
        for (count, (before, after)) in self.counts.iter().zip(all(before).into_iter().zip(all(after))) {
            if before != after {
                // The sum wraps around, so that this works for a decrease too.
                count.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }
}
