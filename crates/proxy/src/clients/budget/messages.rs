//! Memory for messages, which cannot be held back as replies can.
//!
//! A message for many clients is in memory once, and counts once ([`SharedBytes`]). Each client that has yet to read it *pins* it. What a
//! client pins is no part of its claim, but counts like one when weft chooses whom to disconnect.
//!
//! Unread messages may fill three eighths of the memory of the process. Then weft disconnects the subscribers that are furthest behind.

use std::sync::Arc;
use std::task::Waker;

use super::{Budget, Claim, counted};

/// Bytes for several clients. They count in the budget until they are dropped.
pub(crate) struct SharedBytes {
    budget: Arc<Budget>,
    bytes: Box<[u8]>,
}

impl SharedBytes {
    /// A copy of `bytes`. `None` if the process has no memory for it.
    pub(crate) fn new(budget: &Arc<Budget>, bytes: &[u8]) -> Option<Self> {
        let mut state = budget.lock();
        if state.used - state.used_beyond() + bytes.len() > budget.modest_messages_max() {
            return None;
        }
        state.used += bytes.len();
        drop(state);
        Some(Self { budget: Arc::clone(budget), bytes: bytes.into() })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for SharedBytes {
    fn drop(&mut self) {
        let mut state = self.budget.lock();
        state.used -= self.bytes.len();
        let woken = std::mem::take(&mut state.waiting);
        drop(state);
        woken.into_values().for_each(Waker::wake);
    }
}

impl Budget {
    /// How much all clients may hold when one of them gets a message.
    fn messages_max(&self) -> usize {
        self.bytes_max.max(self.kept_max())
    }

    /// The same for a client that holds less than others.
    fn modest_messages_max(&self) -> usize {
        self.messages_max().saturating_add(self.messages_max() / 8)
    }
}

impl Claim {
    /// Claims `bytes` in all for output that cannot be held back, and notes that the client pins `pinned` bytes. Returns whether the process
    /// has memory for that.
    ///
    /// A growing buffer takes up to twice its length. The last of the room is for clients that hold less than others, since those read.
    pub(crate) fn take_unasked(&self, bytes: usize, pinned: usize) -> bool {
        let before = self.bytes.get();
        let bytes = counted(bytes + self.arriving.get()).max(before);
        if bytes == before && counted(pinned) <= self.pinned.get() {
            return true;
        }
        let mut state = self.budget.lock();
        let all = state.used - before + bytes;
        let used = if state.beyond == Some(self.client.id) { all } else { all - state.used_beyond() };
        let has_read_all = bytes == 0 && self.pinned.get() == 0;
        let is_modest = has_read_all || (bytes + pinned).saturating_mul(2 * state.holders.len()) < used.max(state.pinned);
        if used > if is_modest { self.budget.modest_messages_max() } else { self.budget.messages_max() } {
            return false;
        }
        state.hold(&self.client, before, bytes, self.budget.bytes_max);
        self.bytes.set(bytes);
        drop(state);
        self.set_pinned(pinned);
        true
    }

    /// Notes that the client pins `bytes` now.
    pub(crate) fn set_pinned(&self, bytes: usize) {
        let pinned = counted(bytes);
        let before = self.pinned.replace(pinned);
        if pinned != before {
            let mut state = self.budget.lock();
            state.pinned = state.pinned - before + pinned;
            state.change_holder(&self.client, |holder| holder.pinned = pinned);
        }
    }
}
