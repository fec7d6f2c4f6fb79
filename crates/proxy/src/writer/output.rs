//! Hot path: the output of a client, in order.
//!
//! Small replies are collected in one buffer, which is sent in one write. A large one stays in the memory in which it arrived. So a value
//! of a hundred megabytes exists only once in the process, and is freed as soon as it is written. The same holds for a reply that consists
//! of pieces of several shards' replies. Small pieces are joined just before they are written.
//!
//! The body of a [`Message`] is a piece that other clients have too. It is copied only for the time of a write.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use weft_redis::resp::SendBuffer;

use super::fan_out::{Message, REFERENCE_BYTES};
use crate::clients::slow_log::Answered;

/// Bytes that wait to be written to a client.
#[derive(Default)]
#[repr(C)]
pub(crate) struct Output {
    tail: SendBuffer,
    pieces_len: usize,
    /// How many bytes were written whose memory is not free yet.
    lingering: usize,
    /// How much of `pieces_len` is in shared pieces, and how many those are.
    shared_len: usize,
    shared_count: usize,
    /// Comes before `tail`.
    pieces: VecDeque<Piece>,
}

/// A part of a large reply.
struct Piece {
    bytes: Bytes,
    /// It is the last part, so the memory of the reply is free when it is written.
    is_last: bool,
    /// It is the body of a message, whose memory does not count for this client.
    is_shared: bool,
    /// The command that it answers, if that is timed until this is written.
    answered: Option<Box<Answered>>,
}

impl Output {
    pub(crate) fn len(&self) -> usize {
        self.pieces_len + self.tail.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How much memory it takes, beside what it shares with other clients.
    pub(crate) fn size(&self) -> usize {
        if self.pieces_len == 0 {
            return self.tail.len();
        }
        self.len() - self.shared_len + self.shared_count * REFERENCE_BYTES + self.lingering
    }

    /// How many of its bytes it shares with other clients.
    pub(crate) fn shared_len(&self) -> usize {
        self.shared_len
    }

    /// The buffer to which small replies are appended.
    pub(crate) fn end(&mut self) -> &mut Vec<u8> {
        self.tail.end()
    }

    /// Appends `bytes`. Copies them only if they are few.
    pub(crate) fn append(&mut self, bytes: Bytes) {
        if bytes.len() < PIECE_BYTES_MIN {
            return self.end().extend_from_slice(&bytes);
        }
        self.close_tail();
        self.push(bytes, true);
    }

    /// Appends a reply that consists of `pieces`. Copies them only if they are few bytes, in all or each.
    pub(crate) fn append_pieces(&mut self, pieces: Vec<Bytes>) {
        let len = pieces.iter().map(Bytes::len).sum::<usize>();
        if len < PIECE_BYTES_MIN.max(pieces.len() * SLICE_BYTES_MIN) {
            self.end().reserve_exact(len);
            return pieces.iter().for_each(|piece| self.end().extend_from_slice(piece));
        }
        self.close_tail();
        let (is_first, last) = (self.pieces.is_empty(), pieces.len() - 1);
        pieces.into_iter().enumerate().for_each(|(index, piece)| self.push(piece, index == last));
        if is_first {
            self.join_first();
        }
    }

    /// Appends `message`. If it `is_push`, it gets the type of RESP3's pushes.
    pub(crate) fn append_message(&mut self, message: &Message, is_push: bool) {
        let start = self.end().len();
        self.end().extend_from_slice(&message.head);
        if is_push && let Some(kind) = self.end().get_mut(start) {
            *kind = b'>';
        }
        if !message.body.is_empty() {
            self.close_tail();
            self.push_piece(Piece { bytes: message.body.clone(), is_last: true, is_shared: true, answered: None });
        }
    }

    /// Appends `other`, of which nothing was written.
    pub(crate) fn append_output(&mut self, other: Self) {
        for piece in other.pieces {
            self.close_tail();
            self.push_piece(piece);
        }
        self.end().extend_from_slice(other.tail.rest());
    }

    /// Makes the tail a piece, so that others can follow it.
    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            let tail = self.tail.take();
            self.push(tail, true);
        }
    }

    /// Whether a large reply waits to be written.
    pub(crate) fn has_large(&self) -> bool {
        self.pieces.back().is_some_and(|last| !last.is_shared)
    }

    /// Drops `answered` when everything is written that is large, or at once if nothing is.
    pub(crate) fn note_written(&mut self, mut answered: Answered) {
        if let Some(last) = self.pieces.back_mut().filter(|last| !last.is_shared) {
            answered.awaits_client = true;
            last.answered = Some(Box::new(answered));
        }
    }

    fn push(&mut self, bytes: Bytes, is_last: bool) {
        self.push_piece(Piece { bytes, is_last, is_shared: false, answered: None });
    }

    fn push_piece(&mut self, piece: Piece) {
        self.pieces_len += piece.bytes.len();
        if piece.is_shared {
            self.shared_len += piece.bytes.len();
            self.shared_count += 1;
        }
        self.pieces.push_back(piece);
    }

    /// Joins small pieces of the first reply, so that one write takes many of them.
    fn join_first(&mut self) {
        if self.pieces.front().is_some_and(|first| first.is_last && !first.bytes.is_empty()) {
            return;
        }
        let (mut bytes, mut is_last, mut answered) = (Vec::new(), false, None);
        while let Some(piece) = self.pieces.front()
            && !is_last
            && bytes.len() + piece.bytes.len() < PIECE_BYTES_MIN
        {
            bytes.extend_from_slice(&piece.bytes);
            is_last = piece.is_last;
            answered = self.pieces.pop_front().and_then(|piece| piece.answered);
        }
        if !bytes.is_empty() {
            self.pieces.push_front(Piece { bytes: bytes.into(), is_last, is_shared: false, answered });
        }
    }

    /// What can be written next. Empty only when everything is written.
    pub(crate) fn first(&self) -> &[u8] {
        self.pieces.front().map_or(self.tail.rest(), |piece| &piece.bytes[..])
    }

    /// Like [`first`](Self::first), but a small piece comes with a copy of what follows it.
    pub(crate) fn gather(&self) -> Cow<'_, [u8]> {
        if self.first().len() >= PIECE_BYTES_MIN {
            return self.first().into();
        }
        let len = self.len().min(PIECE_BYTES_MIN);
        let mut bytes = Vec::with_capacity(len);
        for part in self.pieces.iter().map(|piece| &piece.bytes[..]).chain([self.tail.rest()]) {
            bytes.extend_from_slice(&part[..part.len().min(len - bytes.len())]);
            if bytes.len() == len {
                break;
            }
        }
        bytes.into()
    }

    /// Removes the first `count` bytes, which are written.
    #[inline]
    pub(crate) fn advance(&mut self, count: usize) {
        if self.pieces.is_empty() { self.tail.advance(count) } else { self.advance_pieces(count) }
    }

    fn advance_pieces(&mut self, mut count: usize) {
        while count > 0 {
            let Some(piece) = self.pieces.front_mut() else { return self.tail.advance(count) };
            let step = count.min(piece.bytes.len());
            count -= step;
            piece.bytes.advance(step);
            self.pieces_len -= step;
            if piece.is_shared {
                self.shared_len -= step;
            } else {
                self.lingering += step;
            }
            if piece.bytes.is_empty() {
                if piece.is_last {
                    self.lingering = 0;
                }
                self.shared_count -= usize::from(piece.is_shared);
                self.pieces.pop_front();
                self.join_first();
            }
        }
    }

    /// Whether exactly `bytes`, which are few, follow the first `len` bytes.
    pub(crate) fn is_behind(&self, len: usize, bytes: &[u8]) -> bool {
        len.checked_sub(self.pieces_len).and_then(|start| self.tail.rest().get(start..)) == Some(bytes)
    }

    /// Frees a large buffer once it is empty.
    pub(crate) fn shed(&mut self) {
        self.tail.shed(KEPT_BYTES);
    }

    /// Frees all buffers. Only for an empty output.
    pub(crate) fn rest(&mut self) {
        *self = Self::default();
    }

    /// Whether it holds memory.
    pub(crate) fn has_buffers(&self) -> bool {
        self.pieces.capacity() > 0 || self.tail.capacity() > 0
    }
}

/// From this size on, copying costs more than another write.
pub(crate) const PIECE_BYTES_MIN: usize = 64 * 1024;

/// A smaller slice takes hardly less memory than a copy.
const SLICE_BYTES_MIN: usize = 256;

/// A larger buffer is freed when it is empty.
const KEPT_BYTES: usize = 64 * 1024;

#[cfg(test)]
impl Output {
    /// Takes everything.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        let mut all = Vec::new();
        while !self.is_empty() {
            let first = self.first().to_vec();
            self.advance(first.len());
            all.extend(first);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a`, a large piece of `b`, `c`: 2 bytes around it.
    fn output() -> (Output, usize) {
        let mut output = Output::default();
        output.append(Bytes::from_static(b"a"));
        output.append(vec![b'b'; PIECE_BYTES_MIN].into());
        output.append(Bytes::from_static(b"c"));
        (output, PIECE_BYTES_MIN + 2)
    }

    #[test]
    fn small_and_large_leave_in_order_and_the_large_is_not_copied() {
        let large: Bytes = vec![b'b'; PIECE_BYTES_MIN].into();
        let mut output = Output::default();
        output.append(Bytes::from_static(b"a"));
        output.append(large.clone());
        output.append(Bytes::from_static(b"c"));
        assert_eq!((output.first(), output.len()), (&b"a"[..], large.len() + 2));
        output.advance(1);
        assert_eq!(output.first().as_ptr(), large.as_ptr());
        output.advance(large.len());
        assert_eq!((output.first(), output.len()), (&b"c"[..], 1));
    }

    #[test]
    fn a_reply_of_many_pieces_takes_its_memory_until_the_last_is_written() {
        let mut output = Output::default();
        let piece = Bytes::from(vec![b'x'; PIECE_BYTES_MIN / 10]);
        output.append_pieces(vec![piece.clone(); 100]);
        let len = 100 * piece.len();
        assert_eq!((output.len(), output.first().len()), (len, 10 * piece.len()), "one write takes several");
        for written in (0..len).step_by(piece.len()) {
            assert_eq!((output.size(), output.len()), (len, len - written));
            output.advance(piece.len());
        }
        assert!(output.is_empty() && output.size() == 0);
        output.append_pieces(vec![piece.clone(); 2]);
        assert_eq!(output.first().len(), 2 * piece.len(), "a few bytes are copied");
    }

    #[test]
    fn one_write_takes_many_messages_whose_bodies_take_no_memory_of_the_client() {
        let message = Message { head: Bytes::from_static(b"*h"), body: vec![b'b'; 1000].into() };
        let mut withheld = Output::default();
        withheld.append_message(&message, true);
        withheld.append(Bytes::from_static(b"c"));
        let mut output = Output::default();
        output.append_message(&message, false);
        output.append_output(withheld);
        assert_eq!((output.size(), output.shared_len()), (5 + 2 * REFERENCE_BYTES, 2000));
        let all = [&b"*h"[..], &message.body, b">h", &message.body, b"c"].concat();
        assert_eq!(output.gather(), all);
        output.advance(1500);
        assert_eq!((&output.gather()[..], output.shared_len()), (&all[1500..], 504));
        output.advance(505);
        assert_eq!((output.len(), output.size(), output.shared_count), (0, 0, 0));
    }

    #[test]
    fn what_stands_at_the_end_is_known() {
        let (output, len) = output();
        assert!(output.is_behind(len - 1, b"c"));
        assert!(!output.is_behind(len, b"c") && !output.is_behind(0, b"c") && output.is_behind(len, b""));
    }

    #[test]
    fn a_large_buffer_is_given_back_when_it_is_written() {
        let mut output = Output::default();
        output.end().extend([b'x'; KEPT_BYTES + 1]);
        output.shed();
        assert_eq!(output.len(), KEPT_BYTES + 1);
        output.advance(KEPT_BYTES + 1);
        output.shed();
        assert!(!output.has_buffers());
    }
}
