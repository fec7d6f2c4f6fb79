//! Decides for how long a connection's scripts and MULTIs stay with the scheduler, once a request has needed it (pure).
//!
//! Each change between the direct route and the scheduler waits for the requests in flight. So a client whose scripts keep sharing a key
//! should stay with the scheduler, and one that has had a rare conflict should soon return.

/// An exponential backoff, counted in requests.
#[derive(Default)]
pub(super) struct Backoff {
    /// The number of the first request that may try the direct route again.
    until: u64,
    length: u64,
}

impl Backoff {
    /// Whether the request with the number `ticket` should go to the scheduler.
    pub(super) fn covers(&self, ticket: u64) -> bool {
        ticket < self.until
    }

    /// Notes that the request with the number `ticket` has started the scheduler.
    pub(super) fn start(&mut self, ticket: u64) {
        if self.covers(ticket) {
            return;
        }
        let is_recurring = ticket < self.until + RECURRING;
        self.length = if is_recurring { (4 * self.length).clamp(LENGTH_MIN, LENGTH_MAX) } else { LENGTH_MIN };
        self.until = ticket + self.length;
    }
}

const LENGTH_MIN: u64 = 64;
const LENGTH_MAX: u64 = 4096;

/// The backoff grows if the scheduler is needed again within so many requests.
const RECURRING: u64 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 100,000 requests try the direct route, if one in `interval` needs the scheduler.
    fn tries(interval: u64) -> usize {
        let mut backoff = Backoff::default();
        let mut tries = 0;
        for ticket in 0..100_000 {
            tries += usize::from(!backoff.covers(ticket));
            if ticket % interval == 0 {
                backoff.start(ticket);
            }
        }
        tries
    }

    #[test]
    fn only_frequent_conflicts_keep_a_client_with_the_scheduler() {
        assert!(tries(2) < 100);
        assert!(tries(2000) > 95_000);
    }
}
