//! The room of a task that works for several clients, and that each of them can repeat alone. It never waits, and takes only memory that the
//! budget has to spare.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::{OTHERS, ReplyRoom, within};

/// Runs `task` with room for at most `bytes_max`, which counts in the room for others until the task ends. After one refusal, the task gets
/// no more room.
pub async fn capped<F: Future>(bytes_max: usize, task: F) -> F::Output {
    let common = OTHERS.with_borrow(Clone::clone);
    let room = CappedRoom { common, bytes_max, taken: Cell::new(0), was_refused: Cell::new(false) };
    within(Rc::new(room), task).await
}

struct CappedRoom {
    common: Option<Rc<dyn ReplyRoom>>,
    bytes_max: usize,
    taken: Cell<usize>,
    was_refused: Cell<bool>,
}

impl ReplyRoom for CappedRoom {
    fn take(&self, bytes: usize) -> bool {
        let total = self.taken.get().saturating_add(bytes);
        let is_allowed = !self.was_refused.get() && total <= self.bytes_max;
        let is_granted = is_allowed && (bytes == 0 || self.common.as_ref().is_none_or(|common| common.take_spare(bytes)));
        if is_granted {
            self.taken.set(total);
        } else {
            self.was_refused.set(true);
        }
        is_granted
    }

    /// The reply to a commit cannot be repeated, so the limit does not apply to it.
    fn take_anyway(&self, bytes: usize) -> bool {
        let is_granted = self.common.as_ref().is_none_or(|common| common.take(bytes));
        if is_granted {
            self.taken.update(|taken| taken + bytes);
        }
        is_granted
    }

    fn poll_take(&self, bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(self.take(bytes))
    }

    fn poll_reserve(&self, _bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(false)
    }

    fn poll_afford(&self, bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(self.take(bytes.saturating_sub(self.taken.get())))
    }

    fn is_for_reads(&self) -> bool {
        false
    }

    fn has_arrived(&self, _bytes: usize) {}

    fn give_back(&self, bytes: usize) {
        let bytes = bytes.min(self.taken.get());
        self.taken.update(|taken| taken - bytes);
        if let Some(common) = &self.common
            && bytes > 0
        {
            common.give_back(bytes);
        }
    }

    fn start_over(&self) {
        self.give_back(self.taken.get());
    }
}

impl Drop for CappedRoom {
    fn drop(&mut self) {
        self.give_back(self.taken.get());
    }
}
