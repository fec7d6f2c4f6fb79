//! Times some of the requests in flight, from the moment when they are sent until the client gets the reply.
//!
//! One request in [`ONE_IN`](weft_metrics::ONE_IN) is timed for the histograms and the slow log, and others for the slow log alone.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;
use weft_metrics::{Timed, WorkerMetrics, is_sampled};

use super::{Inner, Sent, Window};
use crate::clients::slow_log::{Answered, SlowLog, Words};
use crate::clients::state::ClientShared;
use crate::writer::PIECE_BYTES_MIN;

/// The requests that are timed.
#[derive(Default)]
pub(super) struct Timing {
    /// For the histograms: the tickets, the commands' names, and when they began.
    sampled: SmallVec<(u64, &'static str, Instant), 1>,
    /// For the slow log alone: the tickets, which ascend, and when the requests began.
    watched: VecDeque<(u64, Instant)>,
    /// A request whose large reply is about to go to the output.
    answered: Option<Answered>,
    /// Where slow requests are noted, and whose they are.
    log: Option<(Arc<SlowLog>, Arc<ClientShared>)>,
}

impl Timing {
    /// A request with the command `name` begins, with `ticket`.
    #[cold]
    pub(super) fn begin(&mut self, ticket: u64, name: &'static str) {
        self.sampled.push((ticket, name, Instant::now()));
    }

    /// When the request with `ticket` began, if it is timed. It no longer is.
    fn end(&mut self, ticket: u64, counts: &WorkerMetrics) -> Option<Instant> {
        if let Some(index) = self.sampled.iter().position(|(other, ..)| *other == ticket) {
            let (_, name, begun) = self.sampled.swap_remove(index);
            counts.time(Timed::Command, name, begun.elapsed());
            return Some(begun);
        }
        let index = self.watched.binary_search_by_key(&ticket, |(other, _)| *other).ok()?;
        self.watched.remove(index).map(|(_, begun)| begun)
    }
}

impl Window {
    /// Notes slow requests in `log` as those of `client`.
    pub(crate) fn log_slow_requests(&self, log: &Arc<SlowLog>, client: &Arc<ClientShared>) {
        self.inner.borrow_mut().timing.log = Some((Arc::clone(log), Arc::clone(client)));
    }

    /// Times the request with `ticket` for the slow log. It began at `begun`.
    #[cold]
    pub(crate) fn time(&self, ticket: u64, begun: Instant) {
        let timing = &mut self.inner.borrow_mut().timing;
        if !is_sampled(ticket)
            && let Err(index) = timing.watched.binary_search_by_key(&ticket, |(other, _)| *other)
        {
            timing.watched.insert(index, (ticket, begun));
        }
    }
}

impl Inner {
    /// The client gets the reply for `ticket`, which has `len` bytes.
    pub(super) fn note_answered(&mut self, ticket: u64, len: usize) {
        if is_sampled(ticket) | !self.timing.watched.is_empty() {
            self.note_time(ticket, len);
        }
    }

    #[cold]
    fn note_time(&mut self, ticket: u64, len: usize) {
        let Some(begun) = self.timing.end(ticket, &self.counts) else { return };
        let Some((log, client)) = &self.timing.log else { return };
        let is_large = len >= PIECE_BYTES_MIN;
        if !is_large && !log.is_slow(begun.elapsed()) {
            return;
        }
        let words = match self.index(ticket).and_then(|index| self.entries[index].sent.as_ref()) {
            Some(Sent::Command(pending)) => Words::Command(pending.request.clone()),
            Some(Sent::Transaction(queue)) => queue.words(),
            // It ran exclusively, and the session has timed that.
            None => return,
        };
        let Some(upstreams) = self.upstreams.upgrade() else { return };
        let answered = Answered::new(log, client, words, begun, Duration::ZERO).with_shards(&upstreams);
        self.timing.answered = is_large.then_some(answered);
    }

    /// The last reply has gone to the output. If it is large, the client's time for reading it counts too.
    pub(super) fn note_in_output(&mut self) {
        if let Some(answered) = self.timing.answered.take() {
            self.writer.out.note_written(answered);
        }
    }
}
