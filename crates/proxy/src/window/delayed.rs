//! The window's part in overtaking large replies: which reads wait, and their replies from another connection. See `direct::overtake`.

use bytes::Bytes;
use weft_routing::plan::Pending;
use weft_routing::route::Place;
use weft_txn::path::Reader;

use super::{Entry, Sent, State, Window};

impl Window {
    /// Whether a request was reported to wait behind large replies since the last call.
    pub(crate) fn take_delayed(&self) -> bool {
        std::mem::take(&mut self.inner.borrow_mut().delayed)
    }

    /// The size of the largest of these replies. 0 if the connection is silent instead.
    pub(crate) fn delayed_by(&self) -> usize {
        self.inner.borrow().delayed_by
    }

    /// The requests that are not answered, if all of them are reads at primaries and none is to be sent again.
    pub(crate) fn open_reads(&self) -> Option<Vec<(Place, Pending)>> {
        let inner = self.inner.borrow();
        let read = |entry: &Entry| match (&entry.state, &entry.sent) {
            (State::Command(Reader::Replica), _) => None,
            (State::Command(_), Some(Sent::Command(request))) => Some((entry.place?, request.clone())),
            _ => None,
        };
        let open = inner.entries.iter().filter(|entry| !matches!(entry.state, State::Done(_) | State::Scheduled));
        let reads: Vec<_> = open.map(read).collect::<Option<_>>()?;
        // In relaxed isolation, a write behind a read may be answered already.
        let has_write = inner.entries.iter().any(|entry| entry.class.is_write());
        (!inner.has_retries && !has_write && !reads.is_empty()).then_some(reads)
    }

    /// Answers all [open reads](Self::open_reads) with `replies`, unless one of them got its own reply meanwhile. That reply may be the
    /// newer one, and a later read must not see an older state. Returns whether it did.
    ///
    /// The entries leave the window, which therefore ignores their frames.
    pub(crate) fn answer_open_reads(&self, replies: &[Bytes]) -> bool {
        let mut inner = self.inner.borrow_mut();
        if inner.has_retries || inner.direct_count as usize != replies.len() {
            return false;
        }
        assert_eq!(inner.writes, 0, "only reads overtake");
        // Complete replies at the head leave at once, so the head is always the next open read.
        replies.iter().for_each(|reply| inner.done(0, reply));
        true
    }
}
