//! Keeps requests from relying on a shard's lock set while transactions keep changing it.
//!
//! A request that relies on it in vain is sent twice, which costs about as much as ten successes save. So each failure doubles the number
//! of requests that check their own locks instead, and successes lower that number only slowly.

/// An exponential back-off, counted in requests.
#[derive(Default)]
pub(super) struct LockSetBackoff {
    /// How many more requests avoid the lock set.
    remaining: usize,
    /// How many will avoid it after the next failure.
    next: usize,
}

impl LockSetBackoff {
    /// Counts a request, and returns whether it should rely on the lock set.
    #[inline]
    pub(super) fn admit(&mut self) -> bool {
        let is_over = self.remaining == 0;
        self.remaining = self.remaining.saturating_sub(1);
        is_over
    }

    /// Notes that the lock set was not empty, or has changed.
    pub(super) fn fail(&mut self) {
        self.remaining = self.next.clamp(REQUESTS_MIN, REQUESTS_MAX);
        self.next = 2 * self.remaining;
    }

    /// Notes that the lock set has served so many `requests`.
    #[inline]
    pub(super) fn succeed(&mut self, requests: usize) {
        self.remaining = 0;
        self.next = self.next.saturating_sub(self.next * requests / DECAY);
    }
}

const REQUESTS_MIN: usize = 16;
const REQUESTS_MAX: usize = 1024;

/// Each successful request shortens the next back-off by this part.
const DECAY: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 100,000 requests rely on the lock set, if it fails for one in `period` of those.
    fn admitted(period: usize) -> usize {
        let mut backoff = LockSetBackoff::default();
        let mut admitted = 0;
        for _ in 0..100_000 {
            if backoff.admit() {
                admitted += 1;
                if admitted % period == 0 { backoff.fail() } else { backoff.succeed(1) }
            }
        }
        admitted
    }

    #[test]
    fn frequent_failures_keep_requests_away_and_rare_ones_do_not() {
        assert!(admitted(4) < 1_000);
        assert!(admitted(1_000) > 98_000);
    }
}
