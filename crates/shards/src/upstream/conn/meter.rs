//! What a worker notes about one shard: its round trips, its failures and its health.
//!
//! After each time-out check, the next round trip on any of the shard's connections is timed. So the cost does not grow with the load.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_metrics::{Failure, WorkerMetrics};

use super::breaker::Breaker;
use super::slow_replies::SlowReplies;

/// A node and its connections share it.
pub(in crate::upstream) struct Meter {
    shard: Rc<str>,
    counts: Arc<WorkerMetrics>,
    pub(in crate::upstream) wants_sample: Cell<bool>,
    failed: Cell<Option<Instant>>,
    pub(in crate::upstream) breaker: Breaker,
    pub(in crate::upstream) slow_replies: SlowReplies,
}

impl Meter {
    pub(in crate::upstream) fn new(shard: &Rc<str>, counts: &Arc<WorkerMetrics>) -> Rc<Self> {
        Rc::new(Self {
            shard: Rc::clone(shard),
            counts: Arc::clone(counts),
            wants_sample: Cell::new(false),
            failed: Cell::new(None),
            breaker: Breaker::default(),
            slow_replies: SlowReplies::default(),
        })
    }

    /// Notes a round trip that ends now.
    #[cold]
    pub(in crate::upstream) fn time(&self, start: Instant) {
        self.counts.time_shard(&self.shard, start.elapsed());
    }

    #[cold]
    pub(in crate::upstream) fn fail(&self, failure: Failure) {
        self.failed.set(Some(Instant::now()));
        if !matches!(failure, Failure::Exhausted) {
            self.breaker.note_end(true);
        }
        self.counts.count_failure(&self.shard, failure);
    }

    /// The name of the shard, if it has just failed or does not answer.
    pub(in crate::upstream) fn failing(&self) -> Option<&str> {
        (self.breaker.is_stalled() || self.failed.get().is_some_and(|at| at.elapsed() < RECENT)).then_some(&*self.shard)
    }
}

/// Longer than an attempt to connect and the pause before the next one, by default.
const RECENT: Duration = Duration::from_secs(2);
