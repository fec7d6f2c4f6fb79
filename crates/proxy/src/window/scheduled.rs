//! The entries of the scheduler's jobs. They stand behind all entries of the fast path, and get their replies whole.

use std::time::Instant;

use bytes::Bytes;
use weft_metrics::is_sampled;
use weft_shards::upstream::LARGE_FRAME_BYTES;

use super::{Entry, RequestClass, Sent, State, Window};
use crate::errors;

impl Window {
    /// Adds the entry of a job.
    pub(crate) fn push_scheduled(&self, sent: Sent) {
        let number = self.next();
        self.time(number, Instant::now());
        let inner = &mut *self.inner.borrow_mut();
        if is_sampled(number) {
            inner.timing.begin(number, &sent);
        }
        let is_muted = inner.mutes;
        inner.entries.push_back(Entry { state: State::Scheduled, class: RequestClass::Read, is_muted, place: None, sent: Some(sent) });
    }

    /// Gives the job with `ticket` the reply that consists of `pieces`.
    pub(crate) fn answer(&self, ticket: u64, pieces: &[Bytes]) {
        let mut inner = self.inner.borrow_mut();
        let Some(index) = inner.index(ticket) else { return };
        pieces.iter().for_each(|piece| errors::count(&inner.counts, piece));
        let reply = if let [only] = pieces { only.clone() } else { pieces.concat().into() };
        if reply.len() < LARGE_FRAME_BYTES {
            inner.writer.flow.note_small();
        } else {
            inner.writer.flow.expect(reply.len());
        }
        inner.ends(ticket, reply.len());
        inner.buffered += reply.len();
        inner.entries[index].state = State::Done(reply.into());
        inner.advance();
        inner.leaves();
        if index == 0 {
            inner.wake();
        }
    }

    /// Counts a job of the command `name` that has crossed shards.
    pub(crate) fn count_cross_shard(&self, name: &'static str) {
        self.inner.borrow().counts.count_cross_shard(name);
    }

    /// Lets the session run the job with `ticket` like a request that has to be sent again.
    pub(crate) fn run_again(&self, ticket: u64) {
        let mut inner = self.inner.borrow_mut();
        assert_eq!(inner.index(ticket), Some(0), "a job runs exclusively when all earlier requests are answered");
        (inner.entries[0].state, inner.again) = (State::Again, true);
    }
}
