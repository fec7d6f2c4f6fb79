//! A sign of life of a worker, which the control plane looks at.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// When a worker last ran.
#[derive(Debug)]
pub(crate) struct Pulse {
    start: Instant,
    /// In milliseconds since the start.
    last: AtomicU64,
}

impl Pulse {
    pub(super) fn start() -> Self {
        Self { start: Instant::now(), last: AtomicU64::new(0) }
    }

    /// The worker runs.
    pub(super) fn beat(&self) {
        self.last.store(self.start.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// How long ago it last ran.
    pub(super) fn age(&self) -> Duration {
        self.start.elapsed().saturating_sub(Duration::from_millis(self.last.load(Ordering::Relaxed)))
    }
}
