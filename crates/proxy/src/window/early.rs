//! Hot path: the replies that wait for an earlier one.
//!
//! With two shards, half of a pipeline's replies arrive out of turn. The small ones share one buffer, which saves an allocation for each.

use std::ops::Range;

use bytes::Bytes;

use crate::writer::{Message, Writer};

/// A complete reply that is not at the head of the window.
pub(super) enum EarlyReply {
    /// Its place in [`EarlyReplies`].
    Copied(Range<usize>),
    /// It has memory of its own.
    Owned(Bytes),
    /// No reply, but a message whose body other clients have too.
    Shared(Box<Message>),
}

/// The small early replies of one window. The buffer exists only while one of them waits.
#[derive(Default)]
pub(super) struct EarlyReplies {
    bytes: Vec<u8>,
    /// How many of the copied replies still wait.
    waiting: usize,
}

impl EarlyReply {
    /// How many bytes it takes of the client's memory.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Copied(range) => range.len(),
            Self::Owned(reply) => reply.len(),
            Self::Shared(message) => message.own_size(),
        }
    }
}

impl From<Bytes> for EarlyReply {
    fn from(reply: Bytes) -> Self {
        Self::Owned(reply)
    }
}

impl From<Message> for EarlyReply {
    fn from(message: Message) -> Self {
        if message.body.is_empty() { Self::Owned(message.head) } else { Self::Shared(Box::new(message)) }
    }
}

impl EarlyReplies {
    /// Keeps a copy of `reply`, until it is [passed on](Self::pass_on) or [discarded](Self::discard).
    #[inline(always)]
    pub(super) fn keep(&mut self, reply: &[u8]) -> EarlyReply {
        let start = self.bytes.len();
        if start + reply.len() > BYTES_MAX {
            return Bytes::copy_from_slice(reply).into();
        }
        if start == 0 {
            self.bytes = Vec::with_capacity(FIRST_BYTES);
        }
        self.bytes.extend_from_slice(reply);
        self.waiting += 1;
        EarlyReply::Copied(start..self.bytes.len())
    }

    /// Appends `reply` to the output of `writer`.
    #[inline(always)]
    pub(super) fn pass_on(&mut self, reply: &mut EarlyReply, writer: &mut Writer) {
        match reply {
            EarlyReply::Copied(range) => writer.out.end().extend_from_slice(&self.bytes[range.clone()]),
            EarlyReply::Owned(reply) => writer.out.append(std::mem::take(reply)),
            EarlyReply::Shared(message) => writer.append_queued(message),
        }
        self.discard(reply);
    }

    /// Has `writer` drop `reply`, which answers a muted request.
    pub(super) fn drop_muted(&mut self, reply: &EarlyReply, writer: &mut Writer) {
        match reply {
            EarlyReply::Copied(range) => writer.drop_muted(&self.bytes[range.clone()]),
            EarlyReply::Owned(reply) => writer.drop_muted(reply),
            EarlyReply::Shared(_) => {}
        }
        self.discard(reply);
    }

    /// Notes that `reply` no longer waits.
    #[inline(always)]
    pub(super) fn discard(&mut self, reply: &EarlyReply) {
        if let EarlyReply::Copied(_) = reply {
            self.waiting -= 1;
            if self.waiting == 0 {
                self.bytes = Vec::new();
            }
        }
    }
}

/// The allocator keeps free blocks up to this size at hand.
const FIRST_BYTES: usize = 1024;

/// Replies that have left keep their room until the last one has. The clients' budget does not count that room, so it is small.
const BYTES_MAX: usize = 4 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_leave_in_any_order_and_the_last_frees_the_buffer() {
        let mut early = EarlyReplies::default();
        let mut writer = Writer::new(weft_metrics::Metrics::default().worker());
        let [mut first, second, mut large, mut third] = [&b"1"[..], b"2", &[b'x'; BYTES_MAX], b"3"].map(|reply| early.keep(reply));
        assert!(matches!(large, EarlyReply::Owned(_)));
        early.pass_on(&mut third, &mut writer);
        early.discard(&second);
        early.pass_on(&mut first, &mut writer);
        assert_eq!((&writer.out.end()[..], early.bytes.capacity()), (&b"31"[..], 0));
        early.pass_on(&mut large, &mut writer);
        assert_eq!(writer.out.len(), 2 + BYTES_MAX);
    }
}
