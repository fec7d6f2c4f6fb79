//! Keeps the order of a client's requests on each key, while scripts are among those in flight (protocol §7).
//!
//! Scripts have a connection of their own, and each may meet a lock and be retried. So a script must not be in flight together with any
//! other request on one of its keys. Plain commands keep their order among themselves by their [`Path`](super::path::Path).

use foldhash::HashMap;

/// The latest request on each key. Requests are numbered in their order, and a key is known by a hash of its name or of its group's.
#[derive(Debug)]
pub struct KeyOrder {
    latest: HashMap<u64, Use>,
    /// The keys of requests before this one are unknown.
    known_from: u64,
    /// At this length, the keys of answered requests are removed.
    prune_at: usize,
}

/// A request that uses a key.
#[derive(Clone, Copy, Debug)]
pub struct Use {
    /// Its number.
    pub ticket: u64,
    /// Whether it is a script.
    pub is_script: bool,
}

impl KeyOrder {
    /// Begins to follow a client whose next request has the number `ticket`.
    pub fn new(ticket: u64) -> Self {
        Self { latest: HashMap::default(), known_from: ticket, prune_at: PRUNE_MIN }
    }

    /// Whether `request` may be sent now. If so, this records its `keys`.
    ///
    /// `head` is the first request whose reply is not final. A read that has its reply may still be retried behind an earlier one.
    pub fn admit(&mut self, request: Use, keys: &[u64], head: u64) -> bool {
        let in_flight = head..request.ticket;
        if self.latest.len() + keys.len() > self.prune_at {
            self.latest.retain(|_, earlier| in_flight.contains(&earlier.ticket));
            self.prune_at = (2 * self.latest.len()).clamp(PRUNE_MIN, KEYS_MAX);
        }
        if request.is_script && head < self.known_from {
            return false;
        }
        let conflicts = |earlier: &Use| in_flight.contains(&earlier.ticket) && (earlier.is_script || request.is_script);
        if keys.iter().any(|key| self.latest.get(key).is_some_and(conflicts)) || self.latest.len() + keys.len() > KEYS_MAX {
            return false;
        }
        for key in keys {
            self.latest.insert(*key, request);
        }
        true
    }
}

const PRUNE_MIN: usize = 24;

/// Bounds the memory of a client.
const KEYS_MAX: usize = 1536;
