//! Hot path: bytes on their way to a socket, appended at one end and sent from the other.
//!
//! It is a vector and an offset. [`BytesMut`](bytes::BytesMut) would do too. But whenever bytes are appended after some were sent, it has
//! to check whether its memory is still its own. For a short reply that takes three times the instructions.

use bytes::Bytes;

/// A buffer of bytes to send.
#[derive(Debug, Default)]
pub struct SendBuffer {
    bytes: Vec<u8>,
    /// How many of them were sent.
    sent: usize,
}

impl SendBuffer {
    /// How many bytes are still to be sent.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() - self.sent
    }

    /// Whether all were sent.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.sent == self.bytes.len()
    }

    /// The bytes to send next.
    #[inline]
    pub fn rest(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }

    /// The vector to append to. Callers must not change the bytes that it already has, which may include sent ones.
    pub fn end(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Notes that `count` bytes of [`rest`](Self::rest) were sent.
    #[inline]
    pub fn advance(&mut self, count: usize) {
        self.sent += count;
        if self.is_empty() {
            self.bytes.clear();
            self.sent = 0;
        } else if self.sent > self.len() {
            // More bytes were sent than are moved here, so each byte is moved once on average.
            self.bytes.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Removes all but the first `len` unsent bytes.
    pub fn truncate(&mut self, len: usize) {
        self.bytes.truncate(self.sent + len);
    }

    /// Takes all unsent bytes as one piece, without copying them.
    pub fn take(&mut self) -> Bytes {
        let Self { bytes, sent } = std::mem::take(self);
        Bytes::from(bytes).slice(sent..)
    }

    /// Frees the memory if nothing is to be sent and it is more than `kept_max` bytes.
    #[inline]
    pub fn shed(&mut self, kept_max: usize) {
        if self.is_empty() && self.bytes.capacity() > kept_max {
            self.bytes = Vec::new();
        }
    }

    /// The size of its memory in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(count: u8) -> SendBuffer {
        let mut buffer = SendBuffer::default();
        buffer.end().extend(0..count);
        buffer
    }

    #[test]
    fn what_was_sent_is_gone_and_the_rest_stays_in_order() {
        let mut buffer = filled(100);
        let mut got = Vec::new();
        for step in [1, 2, 60, 1, 36] {
            got.extend_from_slice(&buffer.rest()[..step]);
            buffer.advance(step);
            buffer.end().push(0);
        }
        assert_eq!((got, buffer.rest()), ((0..100).collect(), &[0; 5][..]));
    }

    #[test]
    fn who_never_sends_all_does_not_grow_for_ever() {
        let mut buffer = filled(100);
        for _ in 0..1000 {
            buffer.end().extend([0; 100]);
            buffer.advance(100);
        }
        assert!(buffer.len() == 100 && buffer.capacity() < 1000, "{}", buffer.capacity());
    }

    #[test]
    fn the_rest_is_cut_off_and_taken_without_what_was_sent() {
        let mut buffer = filled(10);
        buffer.advance(2);
        buffer.truncate(4);
        assert_eq!((buffer.take().as_ref(), buffer.len()), (&[2, 3, 4, 5][..], 0));
    }

    #[test]
    fn memory_is_given_back_when_all_is_sent() {
        let mut buffer = filled(100);
        buffer.shed(10);
        assert_eq!(buffer.len(), 100);
        buffer.advance(100);
        buffer.shed(1000);
        assert!(buffer.capacity() >= 100);
        buffer.shed(10);
        assert_eq!(buffer.capacity(), 0);
    }
}
