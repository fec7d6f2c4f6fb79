//! The part of its client's memory that a unit or a group has for large replies.
//!
//! Jobs of one client run side by side, and the replies of the later ones wait for the first. If jobs waited for room, they could wait for
//! each other. So a share is granted at once or refused, and a job that can be repeated then runs exclusively. Only the reply to a
//! write waits, for a bounded time, while the client reads earlier ones.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::sync::Notify;
use weft_shards::upstream::LARGE_FRAME_BYTES;
use weft_shards::upstream::reply_room::{self, ReplyRoom};

use crate::clients::budget::Claim;

pub(super) struct Share {
    claim: Rc<Claim>,
    /// The limit for jobs that only read.
    reads_max: Option<usize>,
    taken: Cell<usize>,
    was_refused: Cell<bool>,
    /// Notified at a refusal.
    pub(super) refusal: Notify,
}

impl Share {
    pub(super) fn new(claim: &Rc<Claim>, reads_max: Option<usize>) -> Rc<Self> {
        Rc::new(Self { claim: Rc::clone(claim), reads_max, taken: Cell::new(0), was_refused: Cell::new(false), refusal: Notify::new() })
    }

    pub(super) fn was_refused(&self) -> bool {
        self.was_refused.get()
    }

    /// Runs `work`, which consists of `count` reads, with the room that reads get. Returns `None` if their replies are larger. So they
    /// cannot take the memory that the writes of this share need.
    pub(super) async fn try_reads<T>(&self, count: usize, work: impl Future<Output = T>) -> Option<T> {
        let reads = Self::new(&self.claim, Some(count * READ_BYTES_MAX));
        let output = tokio::select! {
            biased;
            () = reads.refusal.notified() => return None,
            output = reply_room::within(Rc::<Self>::clone(&reads), work) => output,
        };
        self.taken.update(|taken| taken + reads.taken.take());
        Some(output)
    }

    /// Leaves the `bytes` of a reply to the session, which counts them until the client has read them.
    pub(super) fn hand_over(&self, bytes: usize) {
        if bytes >= LARGE_FRAME_BYTES {
            let bytes = bytes.min(self.taken.get());
            self.taken.update(|taken| taken - bytes);
            self.claim.has_arrived(bytes);
        }
    }

    fn note(&self, is_granted: bool, bytes: usize) -> bool {
        if is_granted {
            self.taken.update(|taken| taken + bytes);
        } else {
            self.was_refused.set(true);
            self.refusal.notify_one();
        }
        is_granted
    }
}

impl ReplyRoom for Share {
    fn take(&self, bytes: usize) -> bool {
        self.note(self.reads_max.is_none_or(|max| self.taken.get().saturating_add(bytes) <= max) && self.claim.take(bytes), bytes)
    }

    fn take_anyway(&self, bytes: usize) -> bool {
        self.note(self.reads_max.is_none() && self.claim.take_anyway(bytes), bytes)
    }

    fn demand(&self, bytes: usize) -> bool {
        !self.is_for_reads() && self.claim.demand(bytes)
    }

    fn poll_take(&self, bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        match self.take(bytes) || self.take_anyway(bytes) {
            // The read is about to be dropped.
            false if self.is_for_reads() => Poll::Pending,
            is_granted => Poll::Ready(is_granted),
        }
    }

    fn poll_reserve(&self, _bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(self.note(false, 0))
    }

    fn poll_afford(&self, bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(!self.was_refused() && self.take(bytes.saturating_sub(self.taken.get())))
    }

    fn is_for_reads(&self) -> bool {
        self.reads_max.is_some()
    }

    fn is_beyond(&self) -> bool {
        self.claim.is_beyond()
    }

    fn has_arrived(&self, _bytes: usize) {}

    fn give_back(&self, bytes: usize) {
        let bytes = bytes.min(self.taken.get());
        if bytes > 0 {
            self.taken.update(|taken| taken - bytes);
            self.claim.give_back(bytes);
        }
    }

    fn start_over(&self) {}
}

impl Drop for Share {
    fn drop(&mut self) {
        self.give_back(self.taken.get());
    }
}

/// The room for the replies to one read that runs beside others.
pub(super) const READ_BYTES_MAX: usize = 256 * 1024;
