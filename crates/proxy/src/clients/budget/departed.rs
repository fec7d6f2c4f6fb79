//! The counts behind the budget of clients that have closed before their requests have run. The module `departed` enforces it.

use std::sync::atomic::Ordering;

use super::{Budget, Claim};

impl Budget {
    /// The memory that the departed clients of all workers take.
    pub(crate) fn departed(&self) -> usize {
        self.departed.load(Ordering::Relaxed)
    }

    /// How much memory they may take.
    pub(crate) fn departed_max(&self) -> usize {
        (self.bytes_max / 2).max(BUDGET_BYTES_MIN)
    }

    /// Notes that the departed clients of one worker took `before` bytes, and take `now`.
    pub(crate) fn charge_departed(&self, before: usize, now: usize) {
        // The sum wraps around, so that this works for a decrease too.
        self.departed.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Claim {
    pub(crate) fn client_id(&self) -> u64 {
        self.client.id
    }

    /// The bytes of requests outside the window, as of when the session last had to stop reading.
    pub(crate) fn undispatched(&self) -> usize {
        self.undispatched.get()
    }

    pub(crate) fn set_undispatched(&self, bytes: usize) {
        self.undispatched.set(bytes);
    }

    /// Ends the session, and drops its requests that have not begun.
    pub(crate) fn shed(&self) {
        if !self.is_shed.replace(true) {
            self.client.kill();
        }
    }

    pub(crate) fn is_shed(&self) -> bool {
        self.is_shed.get()
    }
}

/// Even the smallest budget holds a few hundred clients.
const BUDGET_BYTES_MIN: usize = 8 * 1024 * 1024;
