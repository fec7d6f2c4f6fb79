//! The keys that have just delivered an element, and so probably have a backlog.
//!
//! A probe before each pop would halve the rate of a busy queue. It would not protect its workers either, because some of them always have
//! a pop in flight when the server freezes. The deadline of a pop does that.

use std::cell::RefCell;
use std::hash::BuildHasher as _;
use std::time::Instant;

use foldhash::HashMap;
use weft_settings::threshold::Threshold;

/// When each key has last delivered to a client of this worker, by a hash of its database and name.
#[derive(Default)]
pub(super) struct Deliveries(RefCell<HashMap<u64, Instant>>);

impl Deliveries {
    /// Notes whether a pop from `key` has delivered an element.
    pub(super) fn note(&self, db: u32, key: &[u8], has_delivered: bool) {
        let mut times = self.0.borrow_mut();
        let hash = times.hasher().hash_one((db, key));
        if !has_delivered {
            times.remove(&hash);
            return;
        }
        if times.len() >= KEYS_MAX {
            times.clear();
        }
        times.insert(hash, Instant::now());
    }

    pub(super) fn is_recent(&self, db: u32, key: &[u8]) -> bool {
        let times = self.0.borrow();
        let hash = times.hasher().hash_one((db, key));
        times.get(&hash).is_some_and(|time| time.elapsed() < RECENT.duration())
    }
}

const RECENT: Threshold = Threshold::from_millis(100);

/// A key that is forgotten costs only one more probe.
const KEYS_MAX: usize = 4096;
