//! Frees the buffers of idle clients.
//!
//! Buffers are kept from one burst to the next, because growing them again costs time. So a client would keep for ever what its largest
//! burst has needed, and ten thousand clients would keep a gigabyte. When a session pauses and its window holds memory, the window joins
//! its worker's list. A periodic check frees the buffers of windows that have done nothing since the last one. The same check finds clients
//! that do not read what they are sent; see `writer/flow.rs`. The list also leads to the requests that [take long](super::long_request).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use super::{Inner, Window};

/// The windows of a worker that hold memory which they may no longer need.
#[derive(Default)]
pub(crate) struct IdleBuffers(RefCell<Vec<Weak<Window>>>);

impl IdleBuffers {
    /// The listed windows. Each that has a request in flight is among them.
    pub(super) fn windows(&self) -> Vec<Rc<Window>> {
        self.0.borrow().iter().filter_map(Weak::upgrade).collect()
    }

    /// Frees the buffers of windows that have done nothing since the last call. Call it periodically.
    pub(crate) fn look(&self) {
        self.0.borrow_mut().retain(|window| window.upgrade().is_some_and(|window| window.stays_listed()));
    }
}

impl Window {
    /// Notes that the session has nothing to do until the client sends something. If `free`, that holds even when replies come.
    pub(crate) fn rest(self: &Rc<Self>, resting: &IdleBuffers, free: bool) {
        let mut inner = self.inner.borrow_mut();
        inner.resting = free;
        inner.turns = inner.turns.wrapping_add(1);
        if !inner.listed && inner.has_buffers() {
            inner.listed = true;
            resting.0.borrow_mut().push(Rc::downgrade(self));
        }
    }

    /// Whether the session waits for its client's next request, and so would notice by itself that the client closes.
    pub(crate) fn awaits_input(&self) -> bool {
        self.inner.borrow().resting
    }

    /// Notes that the session waits, for its client to read or for a request to end. The periodic check finds out whether that takes long.
    pub(crate) fn note_wait(self: &Rc<Self>, resting: &IdleBuffers) {
        let mut inner = self.inner.borrow_mut();
        inner.turns = inner.turns.wrapping_add(1);
        if !std::mem::replace(&mut inner.listed, true) {
            resting.0.borrow_mut().push(Rc::downgrade(self));
        }
    }

    /// Whether to keep the window in the list, because it was used since the last check. Otherwise its buffers are freed.
    fn stays_listed(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        let buffered = inner.writer.out.len() + inner.buffered;
        if !inner.writer.out.is_empty() && inner.writer.flow.look(buffered) {
            inner.wake();
        }
        if inner.turns != inner.turns_seen || !inner.is_idle() {
            inner.turns_seen = inner.turns;
            return true;
        }
        inner.entries = VecDeque::new();
        inner.progress.reset();
        inner.writer.out.rest();
        inner.listed = false;
        false
    }
}

impl Inner {
    fn has_buffers(&self) -> bool {
        self.entries.capacity() > 0 || self.writer.out.has_buffers()
    }

    fn is_idle(&self) -> bool {
        self.entries.is_empty() && self.writer.out.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use weft_metrics::Metrics;

    use super::*;

    #[test]
    fn buffers_are_given_back_after_a_look_without_work() {
        let (window, resting) = (Window::new(Metrics::default().worker(), Default::default()), IdleBuffers::default());
        window.reply(|out| out.extend_from_slice(b"+OK\r\n"));
        window.rest(&resting, true);
        resting.look();
        resting.look();
        assert_eq!(window.writer().out.len(), 5, "what is not written yet stays");
        window.writer_mut().out.advance(5);
        window.rest(&resting, true);
        resting.look();
        assert!(window.inner.borrow().has_buffers(), "it has only just become idle");
        resting.look();
        assert!(!window.inner.borrow().has_buffers());
        assert!(resting.0.borrow().is_empty());
    }

    #[test]
    fn who_is_gone_is_forgotten() {
        let resting = IdleBuffers::default();
        let window = Window::new(Metrics::default().worker(), Default::default());
        window.reply(|out| out.extend_from_slice(b"+OK\r\n"));
        window.rest(&resting, true);
        drop(window);
        resting.look();
        assert!(resting.0.borrow().is_empty());
    }
}
