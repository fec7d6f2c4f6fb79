//! Messages that a client gets without a request, and their place among the replies.

use std::rc::{Rc, Weak};

use weft_redis::resp::Proto;
use weft_shards::upstream::note_fan_out;

use super::fan_out::Message;
use super::output::Output;
use super::{Entry, Inner, Window};
use crate::clients::budget::Claim;

impl Window {
    /// Lets messages take their memory from `claim`.
    pub(crate) fn charge_messages_to(&self, claim: &Rc<Claim>) {
        self.claim.get_or_init(|| Rc::downgrade(claim));
    }

    /// Whether the client gets `message`, while `buffered` bytes wait for it outside its output. If not, it gets none again, and is
    /// disconnected.
    fn admits(&self, inner: &mut Inner, message: &Message, buffered: usize, bytes_max: usize) -> bool {
        let withheld = inner.withheld.as_ref();
        let waiting = inner.out.len() + withheld.map_or(0, Output::len) + inner.early.shared_len() + buffered + message.len();
        let own = inner.out.size() + withheld.map_or(0, Output::size) + buffered + message.own_size();
        let pinned = inner.pinned() + message.body.len();
        let has_memory = || self.claim().is_none_or(|claim| claim.take_unasked(own, pinned));
        inner.overrun = inner.overrun || waiting > bytes_max || !has_memory();
        inner.pins |= pinned > 0;
        inner.wake();
        note_fan_out(message.own_size());
        !inner.overrun
    }

    /// Tells the budget how much the client pins after a write.
    pub(super) fn count_pinned(&self, inner: &mut Inner) {
        let pinned = inner.pinned();
        inner.pins = pinned > 0;
        if let Some(claim) = self.claim() {
            claim.set_pinned(pinned);
        }
    }

    fn claim(&self) -> Option<Rc<Claim>> {
        self.claim.get().and_then(Weak::upgrade)
    }

    /// Appends a message of a subscription, behind the last whole reply. A client with more than `bytes_max` bytes to read is disconnected.
    pub(crate) fn message(&self, proto: Proto, message: &Message, bytes_max: usize) {
        let mut inner = self.inner.borrow_mut();
        if self.admits(&mut inner, message, 0, bytes_max) {
            let Inner { out, withheld, .. } = &mut *inner;
            withheld.as_mut().unwrap_or(out).append_message(message, proto == Proto::Resp3);
        }
    }

    /// Appends a message that must not overtake the replies to requests in flight. It goes behind them. A client with more than `bytes_max`
    /// bytes to read is disconnected.
    pub(crate) fn message_behind(&self, message: Message, bytes_max: usize) {
        let mut inner = self.inner.borrow_mut();
        let buffered = inner.buffered;
        if !self.admits(&mut inner, &message, buffered, bytes_max) {
            return;
        }
        let Inner { out, buffered, early, entries, behind, withheld, .. } = &mut *inner;
        let queue = if behind.is_empty() { entries } else { behind };
        match withheld {
            Some(withheld) => withheld.append_message(&message, false),
            None if queue.is_empty() => out.append_message(&message, false),
            None => {
                let frame = early.keep_message(message);
                *buffered += frame.len();
                queue.push_back(Entry::done(frame));
            }
        }
    }

    /// Holds messages back until the returned guard is dropped, because a reply is written in several steps.
    pub(crate) fn withhold(self: &Rc<Self>) -> Withheld {
        let mut inner = self.inner.borrow_mut();
        let outer = inner.withheld.is_none();
        inner.withheld.get_or_insert_default();
        Withheld(outer.then(|| Rc::clone(self)))
    }
}

impl Inner {
    /// The length of the shared bodies of all messages that wait for the client.
    fn pinned(&self) -> usize {
        self.out.shared_len() + self.withheld.as_ref().map_or(0, Output::shared_len) + self.early.shared_len()
    }
}

/// Holds messages back as long as it lives.
pub(crate) struct Withheld(Option<Rc<Window>>);

impl Withheld {
    /// Drops the messages that were held back, because the client would not understand them.
    pub(crate) fn discard(self) {
        if let Some(window) = &self.0 {
            window.inner.borrow_mut().withheld = None;
        }
    }
}

impl Drop for Withheld {
    fn drop(&mut self) {
        let Some(window) = &self.0 else { return };
        let mut inner = window.inner.borrow_mut();
        if let Some(messages) = inner.withheld.take_if(|messages| !messages.is_empty()) {
            inner.out.append_output(messages);
        }
        inner.withheld = None;
    }
}

#[cfg(test)]
mod tests {
    use weft_metrics::Metrics;
    use weft_redis::resp::Request;
    use weft_routing::route::Place;
    use weft_routing::slot_map::ShardId;
    use weft_shards::upstream::ReplySink;

    use super::*;
    use crate::window::{RequestClass, Shape};

    fn window() -> Rc<Window> {
        Window::new(Metrics::default().worker(), Default::default())
    }

    fn read(window: &Window) -> u64 {
        let place = Place { slot: None, shard: ShardId::new(0), db: 0 };
        window.push(Shape::Command(weft_txn::path::Path::Checked), place, RequestClass::Read, Request::new(&["GET", "k"]))
    }

    fn tell(window: &Window, text: &'static str) {
        window.message_behind(Message::copied(text.into()), 1024);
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
        assert_eq!((window.len(), window.buffered()), (0, 0));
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
        window.message_behind(Message::copied("12345".into()), 9);
        assert!(!window.is_overrun());
        window.message_behind(Message::copied("12345".into()), 9);
        assert!(window.is_overrun());
    }
}
