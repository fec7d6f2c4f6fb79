//! Remembers when a worker has waited long for a shard, so that the slow log can tell which of a request's shards was slow.
//!
//! The steps of a transaction may run in a task that many clients share. So waits are matched to a request by their time.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The start and the end of the last wait of each length: from 1 ms, from 2 ms, from 4 ms and so on. A short wait never replaces a long one.
#[derive(Default)]
pub(in crate::upstream) struct SlowReplies([Cell<Option<(Instant, Instant)>>; CLASSES]);

/// A wait for a reply, which ends when this is dropped.
pub(in crate::upstream) struct ReplyTimer<'a> {
    replies: &'a SlowReplies,
    start: Instant,
}

impl SlowReplies {
    pub(in crate::upstream) fn time(&self, start: Instant) -> ReplyTimer<'_> {
        ReplyTimer { replies: self, start }
    }

    /// The longest wait, counting only the time after `since`.
    pub(in crate::upstream) fn longest_since(&self, since: Instant) -> Duration {
        self.0.iter().filter_map(Cell::get).map(|(start, end)| end.saturating_duration_since(start.max(since))).max().unwrap_or_default()
    }
}

impl Drop for ReplyTimer<'_> {
    fn drop(&mut self) {
        let end = Instant::now();
        if let Some(class) = (end - self.start).as_millis().checked_ilog2() {
            self.replies.0[(class as usize).min(CLASSES - 1)].set(Some((self.start, end)));
        }
    }
}

const CLASSES: usize = 14;
