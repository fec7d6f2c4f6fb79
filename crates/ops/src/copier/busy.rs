//! The longest time that this command has kept a server from its clients: by a fork, or by one pipeline, whose round trip bounds that.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(super) fn note(time: Duration) {
    LONGEST_US.fetch_max(time.as_micros() as u64, Ordering::Relaxed);
}

/// That time for an operator, since the last call.
pub(crate) fn busiest() -> String {
    format!("no server was kept busy for over {} ms", LONGEST_US.swap(0, Ordering::Relaxed).div_ceil(1000))
}

static LONGEST_US: AtomicU64 = AtomicU64::new(0);
