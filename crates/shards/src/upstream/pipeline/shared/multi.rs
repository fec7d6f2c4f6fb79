//! Hot path: requests that share a MULTI with a check of the server's role.
//!
//! A replica refuses the check, and with it the whole MULTI. So does a server that is busy, or short of memory. Nothing has run then, and
//! the requests go back to their senders. They keep their order among themselves, but not with other requests of the connection.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use weft_redis::resp::{EXEC, MULTI, Request, is_error};

use super::{Condition, Due, ReplyPart, ReplySink, SharedConn, State};
use crate::topology::rights;
use crate::upstream::error::UpstreamError;
use crate::upstream::pipeline::batch::{Batch, array_of};
use crate::upstream::reply_room::ReplyRoom;

/// One MULTI, from its first request until its reply.
pub(super) struct Multi {
    /// The first request, then the role check, then the other requests.
    batch: RefCell<Batch>,
    /// How many of the frames before the reply to EXEC have arrived.
    seen: Cell<usize>,
    /// The server has refused MULTI, so each request may have run by itself.
    is_refused: Cell<bool>,
}

/// Ignores the reply to the role check. It has passed if it was queued.
struct Ignored;

impl SharedConn {
    /// Sends the one request that `write` appends, which needs no delimiter. It runs only if the server accepts `role_check`.
    pub fn send_in_multi(&self, sink: Rc<dyn ReplySink>, ticket: u64, role_check: &Request, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.gather(sink, ticket, |state, sink| {
            if state.multi.as_ref().is_some_and(|multi| multi.batch.borrow().is_full()) {
                state.join_multi();
            }
            let mut batch = state.multi.get_or_insert_with(Multi::new).batch.borrow_mut();
            batch.push(sink, ticket, 1, write);
            // The check comes second, because a large reply counts for the first sender until it is split.
            if batch.commands() == 1 {
                batch.push_one(Rc::new(Ignored), 0, role_check, false);
            }
        })
    }

    /// Makes the next request of [`send_in_multi`](Self::send_in_multi) begin a new MULTI.
    pub fn end_multi(&self) {
        self.state.borrow_mut().join_multi();
    }
}

impl State {
    /// Moves the buffered MULTI into the output.
    #[inline]
    pub(super) fn join_multi(&mut self) {
        if let Some(multi) = self.multi.take() {
            self.write_multi(&multi);
        }
    }

    fn write_multi(&mut self, multi: &Rc<Multi>) {
        let mut batch = multi.batch.borrow_mut();
        let due = Due::Frame { sink: Rc::<Multi>::clone(multi), ticket: 0, condition: Condition::None };
        self.append(due, batch.replies() as u32 + 2, |out| {
            out.extend_from_slice(&MULTI);
            batch.write(out);
            out.extend_from_slice(&EXEC);
        });
    }
}

impl Multi {
    fn new() -> Rc<Self> {
        let batch = Batch::reusing(Vec::with_capacity(FIRST_BYTES));
        Rc::new(Self { batch: RefCell::new(batch), seen: Cell::new(0), is_refused: Cell::new(false) })
    }

    /// Counts a frame that answers MULTI or a queued request. Returns false for the reply to EXEC.
    fn skips(&self, frame: &[u8]) -> bool {
        let seen = self.seen.replace(self.seen.get() + 1);
        if seen == 0 {
            self.is_refused.set(frame != b"+OK\r\n");
        }
        seen <= self.batch.borrow().replies()
    }

    /// Handles the next frame. `whole` is the same frame, if it is large.
    fn take_in(&self, frame: &[u8], whole: Option<&Bytes>) {
        if self.skips(frame) {
            return;
        }
        let batch = self.batch.take();
        match array_of(batch.replies(), frame) {
            Some(replies) => batch.deliver(replies, whole),
            None if is_error(frame) && !self.is_refused.get() => batch.give_back(),
            None => {
                if self.is_refused.get() {
                    rights::doubt();
                }
                batch.fail(UpstreamError::MaybeApplied);
            }
        }
    }
}

impl ReplySink for Multi {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        self.take_in(frame, None);
    }

    fn large_frame(&self, _ticket: u64, frame: Bytes) {
        self.take_in(&frame, Some(&frame));
    }

    fn split(&self, head: &[u8]) -> Option<Vec<ReplyPart>> {
        let is_exec = !self.is_refused.get() && array_of(self.batch.borrow().replies(), head).is_some();
        is_exec.then(|| self.batch.take().split())
    }

    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.batch.borrow().room()
    }

    /// The reply that was dropped also said which scripts have met a lock.
    fn dropped(&self, ticket: u64, _len: usize) {
        self.failed(ticket, UpstreamError::MaybeApplied);
    }

    fn failed(&self, _ticket: u64, error: UpstreamError) {
        self.batch.take().fail(error);
    }

    fn declined(&self, _ticket: u64) {
        self.batch.take().give_back();
    }
}

impl ReplySink for Ignored {
    fn frame(&self, _ticket: u64, _frame: &[u8]) {}

    fn failed(&self, _ticket: u64, _error: UpstreamError) {}

    fn declined(&self, _ticket: u64) {}
}

/// The allocator keeps free blocks up to this size at hand.
const FIRST_BYTES: usize = 1000;
