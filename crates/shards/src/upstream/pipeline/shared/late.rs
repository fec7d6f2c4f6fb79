//! Replies that are late.
//!
//! Each part of a reply puts the time-out off, because a large one takes its time. But a length that is wrong would take the replies to all
//! later requests for parts, for as long as clients send. So while one reply is overdue, later requests are not written. They would wait
//! behind it anyway. Then only so many bytes can come, and the reply ends or times out.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{Due, PING, ReplySink, ServerRun, State, Trust};

/// A reply that has begun to arrive.
#[derive(Clone, Copy)]
pub(super) enum Partial {
    /// No time-out check has seen it.
    New,
    /// A check saw it at this time.
    Seen(Instant),
    /// It holds later requests back.
    Overdue,
}

impl State {
    /// Notes that a part of a reply has arrived.
    pub(super) fn part_arrived(&mut self) {
        self.answered += 1;
        self.partial.get_or_insert(Partial::New);
    }

    /// Notes that a reply is complete.
    #[inline(always)]
    pub(super) fn reply_arrived(&mut self) {
        self.answered += 1;
        // Most replies come whole, and then nothing is written.
        if self.partial.is_some()
            && let Some(Partial::Overdue) = self.partial.take()
        {
            self.waker.take().into_iter().for_each(std::task::Waker::wake);
        }
    }

    /// Must be called regularly. A reply is `overdue` after so long.
    pub(super) fn look_at_partial(&mut self, now: Instant, overdue: Duration) {
        self.partial = self.partial.map(|partial| match partial {
            Partial::New => Partial::Seen(now),
            Partial::Seen(then) if now.saturating_duration_since(then) < overdue => partial,
            Partial::Seen(_) | Partial::Overdue => Partial::Overdue,
        });
    }

    /// Whether an overdue reply holds the output back. Its own request is written to the end, with its delimiter.
    #[inline]
    pub(super) fn holds_requests(&self) -> bool {
        matches!(self.partial, Some(Partial::Overdue)) && self.pending.get(1).is_some_and(|next| next.start <= self.written)
    }

    /// Appends a PING if the server [may have stalled](ServerRun::may_stall), once for each silence. Returns whether it has.
    pub(super) fn nudge(&mut self) -> bool {
        let is_due = self.run.as_ref().is_some_and(ServerRun::may_stall)
            && self.trust == Trust::Fresh
            && self.pending.iter().any(|pending| !matches!(pending.due, Due::Life))
            && self.nudged.replace(self.answered) != Some(self.answered);
        if is_due {
            self.gathered += 1;
            self.append(Due::Life, 1, |out| out.extend_from_slice(PING));
        }
        is_due
    }

    /// Those that wait for a frame of their own, with their tickets.
    pub(super) fn senders(&self) -> Vec<(Rc<dyn ReplySink>, u64)> {
        let sender = |due: &Due| if let Due::Frame { sink, ticket, .. } = due { Some((Rc::clone(sink), *ticket)) } else { None };
        self.pending.iter().filter_map(|pending| sender(&pending.due)).collect()
    }
}
