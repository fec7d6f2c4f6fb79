//! Messages that a client gets without a request, and their place among the replies.

use std::rc::{Rc, Weak};

use bytes::Bytes;

use super::{Entry, Inner, Window};
use crate::clients::budget::Claim;
use crate::resp::Proto;

impl Window {
    /// Lets messages take their memory from `claim`.
    pub(in crate::session) fn charge_messages_to(&self, claim: &Rc<Claim>) {
        self.claim.get_or_init(|| Rc::downgrade(claim));
    }

    /// Whether the client gets a message, with which `waiting` bytes wait for it. If not, it gets none again, and is disconnected.
    fn admits(&self, inner: &mut Inner, waiting: usize, bytes_max: usize) -> bool {
        let has_memory = || self.claim.get().and_then(Weak::upgrade).is_none_or(|claim| claim.take_unasked(waiting));
        inner.overrun = inner.overrun || waiting > bytes_max || !has_memory();
        inner.wake();
        !inner.overrun
    }

    /// Appends a message of a subscription, behind the last whole reply. A client with more than `bytes_max` bytes to read is disconnected.
    pub(in crate::session) fn message(&self, proto: Proto, frame: &[u8], bytes_max: usize) {
        let mut inner = self.inner.borrow_mut();
        let waiting = inner.out.len() + inner.withheld.as_ref().map_or(0, Vec::len) + frame.len();
        if !self.admits(&mut inner, waiting, bytes_max) {
            return;
        }
        let Inner { out, withheld, .. } = &mut *inner;
        let out = withheld.as_mut().unwrap_or_else(|| out.end());
        let start = out.len();
        out.extend_from_slice(frame);
        if proto == Proto::Resp3 {
            out[start] = b'>';
        }
    }

    /// Appends a message that must not overtake the replies to requests in flight. It goes behind them. A client with more than `bytes_max`
    /// bytes to read is disconnected.
    pub(in crate::session) fn message_behind(&self, frame: Bytes, bytes_max: usize) {
        let mut inner = self.inner.borrow_mut();
        let waiting = inner.out.len() + inner.held + inner.withheld.as_ref().map_or(0, Vec::len) + frame.len();
        if !self.admits(&mut inner, waiting, bytes_max) {
            return;
        }
        let Inner { out, held, entries, behind, withheld, .. } = &mut *inner;
        let queue = if behind.is_empty() { entries } else { behind };
        match withheld {
            Some(withheld) => withheld.extend_from_slice(&frame),
            None if queue.is_empty() => out.end().extend_from_slice(&frame),
            None => {
                *held += frame.len();
                queue.push_back(Entry::done(frame));
            }
        }
    }

    /// Holds messages back until the returned guard is dropped, because a reply is written in several steps.
    pub(in crate::session) fn withhold(self: &Rc<Self>) -> Withheld {
        let mut inner = self.inner.borrow_mut();
        let outer = inner.withheld.is_none();
        inner.withheld.get_or_insert_default();
        Withheld(outer.then(|| Rc::clone(self)))
    }
}

/// Holds messages back as long as it lives.
pub(in crate::session) struct Withheld(Option<Rc<Window>>);

impl Withheld {
    /// Drops the messages that were held back, because the client would not understand them.
    pub(in crate::session) fn discard(self) {
        if let Some(window) = &self.0 {
            window.inner.borrow_mut().withheld = None;
        }
    }
}

impl Drop for Withheld {
    fn drop(&mut self) {
        let Some(window) = &self.0 else { return };
        let mut inner = window.inner.borrow_mut();
        let messages = inner.withheld.take().unwrap_or_default();
        inner.out.end().extend_from_slice(&messages);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;
    use crate::resp::Request;
    use crate::route::Place;
    use crate::session::window::{RequestClass, Shape};
    use crate::topology::ShardId;
    use crate::upstream::ReplySink;

    fn window() -> Rc<Window> {
        Window::new(Metrics::default().worker(), Default::default())
    }

    fn read(window: &Window) -> u64 {
        let place = Place { slot: None, shard: ShardId::new(0), db: 0 };
        window.push(Shape::Command(crate::txn::path::Path::Checked), place, RequestClass::Read, Request::new(&["GET", "k"]))
    }

    fn tell(window: &Window, text: &'static str) {
        window.message_behind(Bytes::from_static(text.as_bytes()), 1024);
    }

    #[track_caller]
    fn must_have_written(window: &Window, expected: &str) {
        assert_eq!(String::from_utf8_lossy(&window.with_out(|out| out.take())), expected);
    }

    #[test]
    fn a_message_behind_what_is_in_flight_waits_for_that_and_for_no_more() {
        let window = window();
        tell(&window, "0");
        let first = read(&window);
        tell(&window, "1");
        let second = read(&window);
        must_have_written(&window, "0");
        window.frame(second, b":0\r\n");
        window.frame(second, b"+second\r\n");
        must_have_written(&window, "");
        window.frame(first, b":0\r\n");
        window.frame(first, b"+first\r\n");
        must_have_written(&window, "+first\r\n1+second\r\n");
        assert_eq!((window.len(), window.held()), (0, 0));
    }

    #[test]
    fn a_message_stays_behind_a_read_that_is_sent_again() {
        let window = window();
        let tickets = [read(&window), read(&window)];
        window.frame(tickets[1], b":0\r\n");
        window.frame(tickets[1], b"+too early\r\n");
        window.frame(tickets[0], b":1\r\n");
        window.frame(tickets[0], b"+locked\r\n");
        tell(&window, "1");
        for (name, written) in [("first", "first"), ("second", "second1firstsecond")] {
            assert!(window.take_again().is_some());
            tell(&window, name);
            window.reply(|out| out.extend_from_slice(name.as_bytes()));
            window.carried_out();
            must_have_written(&window, written);
        }
        assert!(window.take_again().is_none());
    }

    #[test]
    fn who_is_told_more_than_it_reads_is_given_up() {
        let window = window();
        read(&window);
        window.message_behind(Bytes::from_static(b"12345"), 9);
        assert!(!window.is_overrun());
        window.message_behind(Bytes::from_static(b"12345"), 9);
        assert!(window.is_overrun());
    }
}
