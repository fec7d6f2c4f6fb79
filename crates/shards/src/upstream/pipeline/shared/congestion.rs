//! Tells the senders whose requests wait behind large replies, so that they can overtake these on another connection.

use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::{Due, SharedConn};

/// Exists from the start of a large reply until a look finds that no large reply has arrived since the last one.
pub(super) struct Congestion {
    next_look: Pin<Box<Sleep>>,
    /// A large reply has begun since the last look.
    pub(super) goes_on: bool,
    /// The size of the largest reply so far, as far as it is known.
    pub(super) largest: usize,
    /// The stream offset before which all senders were told.
    told: u64,
    /// The stream offset before which requests were in flight at the last look already.
    waiting: u64,
}

impl Congestion {
    /// Requests before the stream offset `end` are in flight.
    pub(super) fn new(end: u64) -> Self {
        Self { next_look: Box::pin(sleep(LOOK)), goes_on: true, largest: 0, told: 0, waiting: end }
    }
}

impl SharedConn {
    /// Tells each sender once that has waited from one look to the next. Returns whether the congestion lasts. It does while a large reply
    /// `is_arriving`.
    #[cold]
    pub(super) fn poll_congestion(&self, congestion: &mut Congestion, is_arriving: bool, cx: &mut Context<'_>) -> bool {
        while congestion.next_look.as_mut().poll(cx).is_ready() {
            if !std::mem::take(&mut congestion.goes_on) && !is_arriving {
                return false;
            }
            let state = self.state.borrow();
            let index = |offset| state.pending.partition_point(|entry| entry.start < offset);
            let delayed = state.pending.range(index(congestion.told)..index(congestion.waiting)).filter_map(|entry| match &entry.due {
                Due::Frame { sink, ticket, .. } => Some((Rc::clone(sink), *ticket)),
                _ => None,
            });
            let delayed: Vec<_> = delayed.collect();
            (congestion.told, congestion.waiting) = (congestion.waiting, state.end());
            drop(state);
            delayed.iter().for_each(|(sink, ticket)| sink.note_delayed(*ticket, congestion.largest));
            congestion.next_look.as_mut().reset(Instant::now() + LOOK);
        }
        true
    }
}

/// A request waits for one or two of these before its sender is told. Overtaking takes two round trips, so it would not pay sooner.
const LOOK: Duration = Duration::from_millis(10);
