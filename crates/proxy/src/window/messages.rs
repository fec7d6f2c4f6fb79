//! The place among the replies of the messages that a client gets without a request.

use std::rc::Rc;

use weft_redis::resp::Proto;

use super::early::EarlyReply;
use super::{Entry, Window};
use crate::writer::Message;

impl Window {
    /// Appends a message of a subscription, behind the last whole reply. A client with more than `bytes_max` bytes to read is disconnected.
    pub(crate) fn message(&self, proto: Proto, message: &Message, bytes_max: usize) {
        let mut inner = self.inner.borrow_mut();
        inner.wake();
        if inner.writer.admit(message, 0, bytes_max) {
            inner.writer.append_message(message, proto == Proto::Resp3);
        }
    }

    /// Appends a message that must not overtake the replies to requests in flight. It goes behind them. A client with more than `bytes_max`
    /// bytes to read is disconnected.
    pub(crate) fn message_behind(&self, message: Message, bytes_max: usize) {
        let inner = &mut *self.inner.borrow_mut();
        inner.wake();
        if !inner.writer.admit(&message, inner.buffered, bytes_max) {
            return;
        }
        // The tracker itself holds back what must follow the reply to an exclusive request.
        let is_next = inner.is_output_next() && inner.entries.len() <= 1;
        if is_next || inner.writer.is_withholding() {
            return inner.writer.append_message(&message, false);
        }
        inner.writer.note_queued(&message);
        let frame = EarlyReply::from(message);
        inner.buffered += frame.len();
        inner.entries.push_back(Entry::done(frame));
    }

    /// Holds messages back until the returned guard is dropped, because a reply is written in several steps.
    pub(crate) fn withhold(self: &Rc<Self>) -> Withheld {
        let mut writer = self.writer_mut();
        if writer.is_withholding() {
            return Withheld(None);
        }
        writer.withhold();
        Withheld(Some(Rc::clone(self)))
    }
}

/// Holds messages back as long as it lives. Of nested guards, only the outermost has the window.
pub(crate) struct Withheld(Option<Rc<Window>>);

impl Withheld {
    /// Drops the messages that were held back, because the client would not understand them.
    pub(crate) fn discard(self) {
        if let Some(window) = &self.0 {
            window.writer_mut().take_withheld();
        }
    }
}

impl Drop for Withheld {
    fn drop(&mut self) {
        let Some(window) = &self.0 else { return };
        let mut writer = window.writer_mut();
        if let Some(messages) = writer.take_withheld()
            && !messages.is_empty()
        {
            writer.out.append_output(messages);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_metrics::Metrics;
    use weft_routing::route::Place;
    use weft_routing::slot_map::ShardId;
    use weft_shards::upstream::ReplySink;

    use super::*;
    use crate::window::{RequestClass, Sent, Shape};

    fn window() -> Rc<Window> {
        Window::new(Metrics::default().worker(), Default::default())
    }

    fn read(window: &Window) -> u64 {
        let place = Place { slot: None, shard: ShardId::new(0), db: 0 };
        window.push_direct(Shape::Command(weft_txn::path::Path::Checked), place, RequestClass::Read, Sent::get())
    }

    fn tell(window: &Window, text: &'static str) {
        window.message_behind(Message::copied(text.into()), 1024);
    }

    #[track_caller]
    fn must_have_written(window: &Window, expected: &str) {
        assert_eq!(String::from_utf8_lossy(&window.writer_mut().out.take()), expected);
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
        assert_eq!((window.is_empty(), window.buffered()), (true, 0));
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
            assert!(!window.end_retries());
            window.make_head_exclusive();
            tell(&window, name);
            window.reply(|out| out.extend_from_slice(name.as_bytes()));
            window.end_exclusive();
            must_have_written(&window, written);
        }
        assert!(window.end_retries());
    }

    #[test]
    fn who_is_told_more_than_it_reads_is_given_up() {
        let window = window();
        read(&window);
        window.message_behind(Message::copied("12345".into()), 9);
        assert!(!window.writer().is_overrun());
        window.message_behind(Message::copied("12345".into()), 9);
        assert!(window.writer().is_overrun());
    }
}
