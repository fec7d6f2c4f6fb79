//! The stop of one worker: it serves its clients until the requests that it has read have ended.
//!
//! 1. For `transactions.patience`, clients may finish what they are in the middle of. A session ends when it owes its client nothing.
//! 2. Then the stop is *overdue*. Sessions take no further input, and run what they have.
//! 3. The worker waits for that as long as requests end. If none does for longer than the time-outs of a request allow, the worker aborts
//!    its sessions, and the process fails. From the first request that a shard or a lock fails, further ends gain no time: a pipeline
//!    would run into one time-out after the other for hours.
//!
//! The limit of step 3 is the sum of `transactions.lock_wait_timeout_ms`, `transactions.patience_ms` and `upstream.reply_timeout_ms`.

use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use weft_metrics::Counter;

use super::{note_end, receive};
use crate::server::Stop;
use crate::session::Context;

/// Ends when no worker has a client any more. Until then a client may migrate to this worker. Returns how many sessions it has aborted.
pub(super) async fn drain(index: usize, context: &Rc<Context>, sessions: &mut JoinSet<()>, stop: &watch::Receiver<Stop>) -> usize {
    let registry = &context.clients.registry;
    let newcomers = || stop.borrow().newcomers();
    let due = Instant::now() + newcomers() + context.config.transactions.patience;
    let mut progress = Progress::new(context);
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_overdue = false;
    let mut aborted = 0;
    // This comes before the count. A worker that admits a client later then knows that this one may have ended.
    registry.drain(newcomers());
    while registry.connected() > 0 {
        tokio::select! {
            biased;
            Some(ended) = sessions.join_next(), if !sessions.is_empty() => note_end(ended),
            migrants = context.placement.arrivals(index) => receive(migrants, context, sessions),
            _ = looks.tick() => {
                let has_stalled = progress.has_stalled(context);
                if is_overdue && has_stalled {
                    aborted += sessions.len();
                    sessions.shutdown().await;
                }
                is_overdue = Instant::now() >= due;
                if is_overdue && !registry.is_overdue() {
                    tracing::warn!(clients = registry.connected(), "stopping: reading no more from clients that are still at work");
                    registry.set_overdue();
                }
                registry.drain(newcomers());
            }
        }
    }
    aborted
}

/// When a request of the worker last began or ended, before any has failed.
struct Progress {
    mark: u64,
    failures: u64,
    since: Instant,
}

impl Progress {
    fn new(context: &Context) -> Self {
        Self { mark: context.progress(), failures: failures(context), since: Instant::now() }
    }

    /// Whether that was longer ago than a request may wait for a lock, a reply and an outcome together.
    fn has_stalled(&mut self, context: &Context) -> bool {
        if self.mark != context.progress() && self.failures == failures(context) {
            *self = Self::new(context);
        }
        let config = &context.config;
        self.since.elapsed() > config.transactions.lock_wait_timeout + config.upstream.reply_timeout + config.transactions.patience
    }
}

/// How many requests of the worker have got an error that a time-out may cause.
fn failures(context: &Context) -> u64 {
    let errors = [Counter::ErrorUnavailable, Counter::ErrorUnknown, Counter::ErrorLockWait, Counter::ErrorTxnUnknown];
    errors.into_iter().map(|error| context.counts.get(error)).sum()
}

/// How often busy sessions are asked to end.
const LOOK: Duration = Duration::from_millis(50);
