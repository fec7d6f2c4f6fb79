//! Memory that lasts longer than a request: subscriptions, watched keys, the keys of a blocked client, what belongs to CLIENT TRACKING.
//!
//! A client may keep these for ever and do nothing, so they cannot be a [`Claim`](super::Claim). Other clients would wait for them without
//! end, or have their holder disconnected. Instead, they shrink the room of the client that goes beyond the budget, and what does not fit
//! there is refused.
//!
//! Each subscription, and each key that a client watches, tracks or waits for, usually keeps less than 1 KiB. A cross-shard script or
//! computation keeps 14 to 25 KiB while it waits. All together may take three eighths of the memory. A command that would keep more gets
//! `OOM`, and CLIENT TRACKING invalidates some keys instead.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;

use weft_metrics::Limit;

use super::{Budget, FREE_BYTES};

/// The memory that one holder keeps of one kind. Dropping it gives the memory back.
pub(crate) struct Kept {
    budget: Arc<Budget>,
    bytes: Cell<usize>,
}

impl Kept {
    /// Nothing yet.
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Self { budget: Arc::clone(budget), bytes: Cell::new(0) }
    }

    /// How many bytes the holder keeps.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Notes that the holder is to keep `bytes`, if there is room for them. Returns whether there is.
    pub(crate) fn try_set(&self, bytes: usize) -> bool {
        let more = counted(bytes).saturating_sub(counted(self.bytes.get()));
        // With the lock, two workers cannot both take the last room.
        let state = (more > 0).then(|| self.budget.lock());
        if state.is_some() && self.budget.kept() + more > self.budget.kept_max() {
            drop(state);
            Limit::KeptMemory.log();
            return false;
        }
        let before = self.count(bytes);
        drop(state);
        self.wake(before);
        true
    }

    /// Notes that the holder keeps `bytes` now, whether or not there is room for them.
    #[inline]
    pub(crate) fn set(&self, bytes: usize) {
        if bytes != self.bytes.get() {
            self.wake(self.count(bytes));
        }
    }

    /// Returns how many bytes have counted until now.
    fn count(&self, bytes: usize) -> usize {
        let (before, now) = (counted(self.bytes.replace(bytes)), counted(bytes));
        if now > before {
            self.budget.kept.fetch_add(now - before, Ordering::Relaxed);
        } else if now < before {
            self.budget.kept.fetch_sub(before - now, Ordering::Relaxed);
        }
        before
    }

    /// Wakes the clients that wait for room, if the count has changed. They may fit now, or have to be refused.
    fn wake(&self, before: usize) {
        if before != counted(self.bytes.get()) {
            let woken = std::mem::take(&mut self.budget.lock().waiting);
            woken.into_values().for_each(Waker::wake);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Budget {
    /// How many keys the tables of CLIENT TRACKING may have. They drop keys instead of refusing reads, and leave half of the room to others.
    pub(crate) fn tracked_keys_max(&self) -> usize {
        self.kept_max() / 2 / TRACKED_KEY_BYTES
    }

    /// Notes that such a table had `before` keys, and has `now`.
    pub(crate) fn track_keys(&self, before: usize, now: usize) {
        // The sum wraps around, so that this works for a decrease too.
        self.kept.fetch_add(now.wrapping_sub(before).wrapping_mul(TRACKED_KEY_BYTES), Ordering::Relaxed);
    }
}

/// How many of `bytes` count. The free part lets ordinary clients go on when one client has taken all the room. The count grows in steps,
/// so that slow growth does not take the lock each time.
fn counted(bytes: usize) -> usize {
    bytes.saturating_sub(FREE_BYTES).next_multiple_of(STEP_BYTES)
}

const STEP_BYTES: usize = 16 * 1024;

/// A key in the table of CLIENT TRACKING, with a name of usual length.
const TRACKED_KEY_BYTES: usize = 320;
