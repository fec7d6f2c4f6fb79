//! The memory of the messages that a client gets without a request. They arrive while its session does not run, so the writer counts them.

use weft_shards::upstream::note_fan_out;

use super::{Message, Output, Writer};

/// The messages that wait for one client.
#[derive(Default)]
pub(super) struct Messages {
    /// The client may keep shared bodies alive; see `fan_out`.
    pub(super) is_pinning: bool,
    is_overrun: bool,
    /// The length of the shared bodies that wait in the window.
    queued_len: usize,
    /// Messages that arrive in the middle of a reply. They go behind it.
    withheld: Option<Output>,
}

impl Writer {
    /// Whether the client gets `message`, while `buffered` bytes wait for it in the window. If not, it gets none again, and its session
    /// disconnects it.
    pub(crate) fn admit(&mut self, message: &Message, buffered: usize, bytes_max: usize) -> bool {
        let withheld = self.messages.withheld.as_ref();
        let waiting = self.out.len() + withheld.map_or(0, Output::len) + self.messages.queued_len + buffered + message.len();
        let own = self.out.size() + withheld.map_or(0, Output::size) + buffered + message.own_size();
        let pinned = self.pinned() + message.body.len();
        let is_within_limit = !self.messages.is_overrun && waiting <= bytes_max;
        let is_admitted = is_within_limit && self.claim.upgrade().is_none_or(|claim| claim.take_unasked(own, pinned));
        self.messages.is_overrun = !is_admitted;
        self.messages.is_pinning |= pinned > 0;
        note_fan_out(message.own_size());
        is_admitted
    }

    /// Whether the client has more messages to read than it may.
    pub(crate) fn is_overrun(&self) -> bool {
        self.messages.is_overrun
    }

    /// Appends an admitted `message` behind the last whole reply. If it `is_push`, it gets the type of RESP3's pushes.
    pub(crate) fn append_message(&mut self, message: &Message, is_push: bool) {
        let out = self.messages.withheld.as_mut().unwrap_or(&mut self.out);
        out.append_message(message, is_push);
    }

    /// Notes that an admitted `message` waits in the window, until [`append_queued`](Self::append_queued).
    pub(crate) fn note_queued(&mut self, message: &Message) {
        self.messages.queued_len += message.body.len();
    }

    pub(crate) fn append_queued(&mut self, message: &Message) {
        self.messages.queued_len -= message.body.len();
        self.out.append_message(message, false);
    }

    pub(crate) fn is_withholding(&self) -> bool {
        self.messages.withheld.is_some()
    }

    /// Collects messages apart from the output, until [`take_withheld`](Self::take_withheld).
    pub(crate) fn withhold(&mut self) {
        self.messages.withheld.get_or_insert_default();
    }

    pub(crate) fn take_withheld(&mut self) -> Option<Output> {
        self.messages.withheld.take()
    }

    /// Tells the budget how much the client pins after a write.
    pub(super) fn count_pinned(&mut self) {
        let pinned = self.pinned();
        self.messages.is_pinning = pinned > 0;
        if let Some(claim) = self.claim.upgrade() {
            claim.set_pinned(pinned);
        }
    }

    /// The length of the shared bodies of all messages that wait for the client.
    fn pinned(&self) -> usize {
        self.out.shared_len() + self.messages.withheld.as_ref().map_or(0, Output::shared_len) + self.messages.queued_len
    }
}
