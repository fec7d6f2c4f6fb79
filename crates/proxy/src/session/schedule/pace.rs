//! Slow start for a connection's scripts, and for its commands that return stored data (pure).
//!
//! Requests in flight share a time-out and their client's memory, and a write whose reply is lost cannot be repeated. Nothing tells
//! beforehand how long a script runs, or how large a value is. So each *kind* of request, a script or a command's name, has a limit. It
//! begins small, and grows while the replies are small and quick. A request takes its part of [`CAPACITY`] by the limit of its kind.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// How many requests of each kind a connection may have in flight.
#[derive(Default)]
pub(crate) struct Pace {
    limits: RefCell<BTreeMap<u64, usize>>,
}

/// A request that has been answered.
pub(super) struct Sample {
    pub(super) kind: u64,
    pub(super) reply_bytes: usize,
}

impl Pace {
    /// The part of [`CAPACITY`] that a request of `kind` takes.
    pub(super) fn load(&self, kind: u64) -> usize {
        CAPACITY / self.limits.borrow().get(&kind).copied().unwrap_or(LIMIT_FIRST)
    }

    /// Notes requests that have run together. Any of their kinds may have taken all of the time that has `elapsed`.
    pub(super) fn note(&self, mut samples: Vec<Sample>, elapsed: Duration, reply_timeout: Duration) {
        let mut limits = self.limits.borrow_mut();
        samples.sort_unstable_by_key(|sample| sample.kind);
        for alike in samples.chunk_by(|one, next| one.kind == next.kind) {
            let kind = alike[0].kind;
            let largest = alike.iter().map(|sample| sample.reply_bytes).fold(1, usize::max);
            let by_growth = limits.remove(&kind).unwrap_or(LIMIT_FIRST) + GROWTH * alike.len();
            let by_size = REPLY_BYTES_MAX / largest;
            let by_time = ((reply_timeout / 4).div_duration_f32(elapsed) * alike.len() as f32) as usize;
            if limits.len() == KINDS_MAX {
                limits.pop_first();
            }
            limits.insert(kind, by_growth.min(by_size).min(by_time).clamp(1, CAPACITY));
        }
    }
}

/// What all requests in flight may take together.
pub(super) const CAPACITY: usize = 1 << 16;

const LIMIT_FIRST: usize = 2;

/// Each reply allows so many more requests.
const GROWTH: usize = 8;

/// The replies in flight stay below this, if they are as large as the last ones.
pub(super) const REPLY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A client may generate scripts without end.
const KINDS_MAX: usize = 64;
