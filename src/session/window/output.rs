//! Hot path: the output of a client, in order.
//!
//! Small replies are collected in one buffer, which is sent in one write. A large one stays in the memory in which it arrived. So a value
//! of a hundred megabytes exists only once in the process, and is freed as soon as it is written. The same holds for a reply that consists
//! of pieces of several shards' replies. Small pieces are joined just before they are written.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use crate::clients::slow_log::Answered;
use crate::resp::SendBuffer;

/// Bytes that wait to be written to a client.
#[derive(Default)]
#[repr(C)]
pub(in crate::session) struct Output {
    tail: SendBuffer,
    pieces_len: usize,
    /// How many bytes were written whose memory is not free yet.
    lingering: usize,
    /// Comes before `tail`.
    pieces: VecDeque<Piece>,
}

/// A part of a large reply.
struct Piece {
    bytes: Bytes,
    /// It is the last part, so the memory of the reply is free when it is written.
    is_last: bool,
    /// The command that it answers, if that is timed until this is written.
    answered: Option<Box<Answered>>,
}

impl Output {
    pub(in crate::session) fn len(&self) -> usize {
        self.pieces_len + self.tail.len()
    }

    pub(in crate::session) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How much memory it takes.
    pub(super) fn size(&self) -> usize {
        self.len() + self.lingering
    }

    /// The buffer to which small replies are appended.
    pub(super) fn end(&mut self) -> &mut Vec<u8> {
        self.tail.end()
    }

    /// Appends `bytes`. Copies them only if they are few.
    pub(super) fn append(&mut self, bytes: Bytes) {
        if bytes.len() < PIECE_BYTES_MIN {
            return self.end().extend_from_slice(&bytes);
        }
        self.close_tail();
        self.push(bytes, true);
    }

    /// Appends a reply that consists of `pieces`. Copies them only if they are few bytes, in all or each.
    pub(super) fn append_pieces(&mut self, pieces: Vec<Bytes>) {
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

    /// Makes the tail a piece, so that others can follow it.
    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            let tail = self.tail.take();
            self.push(tail, true);
        }
    }

    /// Whether a large reply waits to be written.
    pub(in crate::session) fn has_large(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Drops `answered` when everything is written that is large, or at once if nothing is.
    pub(in crate::session) fn note_written(&mut self, answered: Answered) {
        if let Some(last) = self.pieces.back_mut() {
            last.answered = Some(Box::new(answered));
        }
    }

    fn push(&mut self, bytes: Bytes, is_last: bool) {
        self.pieces_len += bytes.len();
        self.pieces.push_back(Piece { bytes, is_last, answered: None });
    }

    /// Joins small pieces of the first reply, so that one write takes many of them.
    fn join_first(&mut self) {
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
            self.pieces.push_front(Piece { bytes: bytes.into(), is_last, answered });
        }
    }

    /// What can be written next. Empty only when everything is written.
    pub(in crate::session) fn first(&self) -> &[u8] {
        self.pieces.front().map_or(self.tail.rest(), |piece| &piece.bytes[..])
    }

    /// Removes the first `count` bytes of [`first`](Self::first), which are written.
    pub(in crate::session) fn advance(&mut self, count: usize) {
        let Some(piece) = self.pieces.front_mut() else { return self.tail.advance(count) };
        piece.bytes.advance(count);
        self.pieces_len -= count;
        self.lingering += count;
        if piece.bytes.is_empty() {
            if piece.is_last {
                self.lingering = 0;
            }
            self.pieces.pop_front();
            self.join_first();
        }
    }

    /// Removes everything after the first `len` bytes.
    pub(in crate::session) fn truncate(&mut self, len: usize) {
        self.tail.truncate(len.saturating_sub(self.pieces_len));
        while self.pieces_len > len {
            let Some(Piece { mut bytes, .. }) = self.pieces.pop_back() else { return };
            self.pieces_len -= bytes.len();
            if self.pieces_len < len {
                bytes.truncate(len - self.pieces_len);
                return self.push(bytes, true);
            }
        }
    }

    /// Whether exactly `bytes`, which are few, follow the first `len` bytes.
    pub(in crate::session) fn is_behind(&self, len: usize, bytes: &[u8]) -> bool {
        len.checked_sub(self.pieces_len).and_then(|start| self.tail.rest().get(start..)) == Some(bytes)
    }

    /// Frees a large buffer once it is empty.
    pub(in crate::session) fn shed(&mut self) {
        self.tail.shed(KEPT_BYTES);
    }

    /// Frees all buffers. Only for an empty output.
    pub(super) fn rest(&mut self) {
        *self = Self::default();
    }

    /// Whether it holds memory.
    pub(super) fn has_buffers(&self) -> bool {
        self.pieces.capacity() > 0 || self.tail.capacity() > 0
    }
}

/// From this size on, copying costs more than another write.
pub(super) const PIECE_BYTES_MIN: usize = 64 * 1024;

/// A smaller slice takes hardly less memory than a copy.
const SLICE_BYTES_MIN: usize = 256;

/// A larger buffer is freed when it is empty.
const KEPT_BYTES: usize = 64 * 1024;

#[cfg(test)]
impl Output {
    /// Takes everything.
    pub(super) fn take(&mut self) -> Vec<u8> {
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

    fn must_be_the_first(mut output: Output, len: usize) {
        let all = output.take();
        let (whole, _) = output_bytes();
        assert!(all == whole[..len], "{} bytes instead of {len}", all.len());
    }

    fn output_bytes() -> (Vec<u8>, usize) {
        let (mut output, len) = output();
        (output.take(), len)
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
    fn it_is_cut_off_anywhere() {
        for cut in [0, 1, 2, PIECE_BYTES_MIN, PIECE_BYTES_MIN + 1, PIECE_BYTES_MIN + 2, PIECE_BYTES_MIN + 3] {
            let (mut output, len) = output();
            output.truncate(cut);
            assert_eq!(output.len(), cut.min(len));
            must_be_the_first(output, cut.min(len));
        }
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
