//! Hot path: times the requests in flight, from the moment when they are sent until the client gets the reply.
//!
//! Requests that start in one turn of the session share one reading of the clock, and so do replies that arrive in one read. That is enough
//! for the slow log. For the histograms, one request in [`ONE_IN`](weft_metrics::ONE_IN) has readings of its own.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;
use weft_metrics::{Timed, is_sampled};

use super::{Inner, Sent, Window};
use crate::clients::slow_log::{Answered, SlowLog, Words};
use crate::clients::state::ClientShared;
use crate::writer::PIECE_BYTES_MIN;

/// The times of a client's requests.
#[derive(Default)]
pub(super) struct Timing {
    /// When the session has started the first request of its present turn.
    turn_begun: Option<Instant>,
    /// While replies arrive together: a request is slow if it began by this time.
    slow_before: Option<Instant>,
    /// For the histograms: the tickets, the commands' names, and when they began.
    sampled: SmallVec<(u64, &'static str, Instant), 1>,
    /// A request whose large reply is about to go to the output.
    answered: Option<Answered>,
    /// Where slow requests are noted, and whose they are.
    pub(super) log: Option<(Arc<SlowLog>, Arc<ClientShared>)>,
}

impl Timing {
    /// The start of a request that begins now.
    #[inline(always)]
    pub(super) fn start(&mut self) -> Instant {
        *self.turn_begun.get_or_insert_with(Instant::now)
    }

    /// A request with the command `name` begins, and its `ticket` is sampled.
    #[cold]
    pub(super) fn sample(&mut self, ticket: u64, name: &'static str) {
        self.sampled.push((ticket, name, Instant::now()));
    }

    /// Makes the next request and the next reply read the clock again.
    #[inline(always)]
    pub(super) fn forget_clock(&mut self) {
        self.turn_begun = None;
        self.slow_before = None;
    }

    #[inline(always)]
    fn is_slow(&mut self, begun: Instant) -> bool {
        if self.slow_before.is_none() {
            let threshold = self.log.as_ref().and_then(|(log, _)| log.threshold());
            self.slow_before = threshold.and_then(|threshold| Instant::now().checked_sub(threshold));
        }
        self.slow_before.is_some_and(|before| begun <= before)
    }
}

impl Window {
    /// Notes slow requests in `log` as those of `client`.
    pub(crate) fn log_slow_requests(&self, log: &Arc<SlowLog>, client: &Arc<ClientShared>) {
        self.inner.borrow_mut().timing.log = Some((Arc::clone(log), Arc::clone(client)));
    }

    /// Notes that the latest request is not of a [quick](SlowLog::is_quick) kind.
    pub(crate) fn note_costly(&self) {
        if let Some(entry) = self.inner.borrow_mut().entries.back_mut() {
            entry.is_costly = true;
        }
    }

    /// When the request at the head began. An exclusive request has a start only if it is a retry.
    pub(crate) fn head_begun(&self) -> Option<Instant> {
        self.inner.borrow().entries.front()?.begun
    }
}

impl Inner {
    /// The client gets the reply for the entry at `index`, which has `len` bytes.
    #[inline(always)]
    pub(super) fn note_answered(&mut self, index: usize, len: usize) {
        let is_slow = self.entries[index].begun.is_some_and(|begun| self.timing.is_slow(begun));
        if is_slow | is_sampled(self.head_ticket + index as u64) | (len >= PIECE_BYTES_MIN) {
            self.note_time(index, len, is_slow);
        }
    }

    #[cold]
    fn note_time(&mut self, index: usize, len: usize, is_slow: bool) {
        let ticket = self.head_ticket + index as u64;
        if let Some(position) = self.timing.sampled.iter().position(|(other, ..)| *other == ticket) {
            let (_, name, begun) = self.timing.sampled.swap_remove(position);
            self.counts.time(Timed::Command, name, begun.elapsed());
        }
        let entry = &self.entries[index];
        // Without its request it has run exclusively, and the session has timed that.
        let (Some(begun), Some(sent), Some((log, client))) = (entry.begun, &entry.sent, &self.timing.log) else { return };
        let is_large = len >= PIECE_BYTES_MIN;
        let is_logged = if entry.is_costly || is_sampled(ticket) { is_slow || is_large } else { is_slow && take_quota(begun) };
        let Some(upstreams) = self.upstreams.upgrade().filter(|_| is_logged) else { return };
        let words = match sent {
            Sent::Command(pending) => Words::Command(pending.request.clone()),
            Sent::Transaction(queue) => queue.words(),
        };
        let answered = Answered::new(log, client, words, begun).with_shards(&upstreams);
        self.timing.answered = is_large.then_some(answered);
    }

    /// The last reply has gone to the output. If it is large, the client's time for reading it counts too.
    pub(super) fn note_in_output(&mut self) {
        if let Some(answered) = self.timing.answered.take() {
            self.writer.out.note_written(answered);
        }
    }
}

thread_local! {
    /// The start of the worker's present second, and how many quick requests it has logged since.
    static QUOTA: Cell<Option<(Instant, u32)>> = const { Cell::new(None) };
}

/// Whether the worker may log one more quick request, which has been slow since `begun`.
///
/// An entry costs about as much as a GET. In an overload every request is slow, and the entries would only push each other out of the log.
fn take_quota(begun: Instant) -> bool {
    let now = Instant::now();
    let (second, count) = QUOTA.get().filter(|(second, _)| now - *second < Duration::from_secs(1)).unwrap_or((now, 0));
    let count_max = if now - begun >= LONG { LONG_PER_SECOND_MAX } else { SHORT_PER_SECOND_MAX };
    let has_room = count < count_max;
    QUOTA.set(Some((second, count + u32::from(has_room))));
    has_room
}

/// A full pipeline or a busy machine seldom causes a longer wait.
const LONG: Duration = Duration::from_millis(100);

const SHORT_PER_SECOND_MAX: u32 = 16;

/// Eight times the default of `slowlog-max-len`.
const LONG_PER_SECOND_MAX: u32 = 1024;
