//! Splits a large reply to a batch of writes among its senders, while it arrives.
//!
//! A server answers a batch with one array. Taken whole, that needs memory for all replies at once, and all senders lose theirs if there is
//! none. So the connection drops the head of a large array, and reads each sender's elements as a frame of their own. That frame counts for
//! its own client, which can read it before the next one has come.
//!
//! If the array has [delimiters](crate::upstream::delimiter), each part gets those that follow its own elements.

use std::rc::Rc;

use bytes::Bytes;

use super::delimited::PlacedCut;
use super::{Condition, Due, Pending, ReplySink, SharedConn};
use crate::upstream::delimiter::{Cut, Cutter, head_without_delimiters};
use crate::upstream::error::UpstreamError;
use crate::upstream::reply_room::{CommonFrame, ReplyRoom};

/// Adjacent elements of the array that answer one request, or SETs that were merged.
pub struct ReplyPart {
    /// Who waits for them, with their tickets. Only merged SETs have several senders, and their reply is small.
    pub(in crate::upstream) senders: Vec<(Rc<dyn ReplySink>, u64)>,
    /// At least one.
    pub(in crate::upstream) elements: usize,
    /// Whether the commands have run if the elements are large, whatever they say.
    pub(in crate::upstream) is_applied: bool,
    pub(in crate::upstream) deliver: Deliver,
}

/// Hands the elements to their senders. The second argument has the same bytes, if they are large.
type Deliver = Box<dyn Fn(&[u8], Option<&Bytes>)>;

impl SharedConn {
    /// Expects the frame that has `begun` in parts, if its sink can split it. Returns the length of the head that they follow.
    pub(super) fn split(&self, begun: &[u8], cutter: &Cutter) -> Option<usize> {
        let delimiters = cutter.delimiters_for_split()?;
        if !begun.starts_with(b"*") {
            return None;
        }
        let head = memchr::memchr(b'\n', begun)? + 1;
        let (sink, _) = self.first_sender()?;
        let parts = sink.split(&head_without_delimiters(&begun[..head], delimiters)?)?;
        let mut state = self.state.borrow_mut();
        let whole = state.pending.pop_front()?;
        let start = whole.start;
        if whole.frames > 1 {
            state.pending.push_front(Pending { due: whole.due, frames: whole.frames - 1, start });
        }
        let mut end: usize = parts.iter().map(|part| part.elements).sum();
        for part in parts.into_iter().rev() {
            let cut = Cut::of_elements(end - part.elements..end, delimiters);
            end -= part.elements;
            state.cuts.push_front(PlacedCut { start, left: 1, cut });
            let due = Due::Frame { sink: Rc::new(part), ticket: 0, condition: Condition::None };
            state.pending.push_front(Pending { due, frames: 1, start });
        }
        Some(head)
    }
}

impl ReplySink for ReplyPart {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        (self.deliver)(frame, None);
    }

    fn large_frame(&self, _ticket: u64, frame: Bytes) {
        (self.deliver)(&frame, Some(&frame));
    }

    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        let room = self.senders.first()?.0.room()?;
        if self.elements == 1 {
            return Some(room);
        }
        // The sender may get only small frames, for which it gives no room back.
        Some(Rc::new(CommonFrame(room)))
    }

    fn gives_up(&self, _ticket: u64) -> bool {
        self.senders.iter().all(|(sink, ticket)| sink.gives_up(*ticket))
    }

    fn is_early(&self, _ticket: u64) -> bool {
        self.senders.iter().all(|(sink, ticket)| sink.is_early(*ticket))
    }

    fn dropped(&self, _ticket: u64, len: usize) {
        if !self.is_applied {
            return self.failed(0, UpstreamError::MaybeApplied);
        }
        for (sink, ticket) in &self.senders {
            sink.dropped(*ticket, len);
        }
    }

    fn settled(&self) {
        for (sink, _) in &self.senders {
            sink.settled();
        }
    }

    fn failed(&self, _ticket: u64, error: UpstreamError) {
        for (sink, ticket) in &self.senders {
            sink.failed(*ticket, error);
        }
    }

    /// The batch has been answered, so it cannot go back.
    fn declined(&self, ticket: u64) {
        self.failed(ticket, UpstreamError::MaybeApplied);
    }
}
