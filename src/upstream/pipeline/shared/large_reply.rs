//! A large reply on its way through a shared connection.
//!
//! It has a buffer of its own, which grows as `read_buffer` says and goes to the sink without a copy. Its memory counts from the start; see
//! `reply_room`.

use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::task::yield_now;

use super::input::Desync;
use super::{Due, SharedConn};
use crate::resp::read_buffer;
use crate::transport::ShardStream;
use crate::upstream::delimiter::Cutter;
use crate::upstream::reply_room::ReplyRoom;

/// The reply, as far as it has arrived.
pub(super) struct LargeReply {
    buf: BytesMut,
    /// How much of it was dropped, because there was no room. `None` if it is kept.
    dropped: Option<usize>,
    room: Option<Rc<dyn ReplyRoom>>,
    /// How many bytes it has taken from `room`.
    taken: usize,
    is_push: bool,
}

/// A large frame that has ended.
pub(super) enum Arrived {
    /// With its delimiters.
    Kept(BytesMut),
    /// It had so many bytes.
    Dropped(usize),
}

impl Drop for LargeReply {
    fn drop(&mut self) {
        self.forget();
    }
}

impl LargeReply {
    /// How many of its bytes have arrived.
    pub(super) fn arrived(&self) -> usize {
        self.buf.len() + self.dropped.unwrap_or(0)
    }

    /// Takes room for all of the reply that is known to come. If there is none, the sink may give it up.
    fn is_admitted(&mut self, needed: usize, gives_up: impl FnOnce() -> bool) -> bool {
        let Some(room) = &self.room else { return true };
        let more = read_buffer::wanted(&self.buf, needed).saturating_sub(self.taken);
        if more > 0 && !room.take(more) {
            if gives_up() {
                return false;
            }
            if !room.take_anyway(more) {
                tracing::warn!(
                    bytes = self.taken + more,
                    "dropped a reply, because clients hold too much already (limits.clients_bytes_max)"
                );
                return false;
            }
        }
        self.taken += more;
        true
    }

    /// Frees the memory of what has arrived, and gives its room back. The rest is passed over.
    fn give_up(&mut self, scanner: &mut Cutter) -> Result<(), Desync> {
        self.dropped = Some(0);
        self.advance(scanner)?;
        self.buf = BytesMut::from(&self.buf[..]);
        self.forget();
        Ok(())
    }

    /// Gives back what was taken for bytes that are not kept.
    fn forget(&mut self) {
        let taken = std::mem::take(&mut self.taken);
        self.room.iter().for_each(|room| room.give_back(taken));
    }

    /// Goes over what has arrived. Returns the frame if it is complete, and leaves in the buffer what follows it.
    fn advance(&mut self, scanner: &mut Cutter) -> Result<Option<Arrived>, Desync> {
        let Some(dropped) = &mut self.dropped else {
            let Some(len) = scanner.scan(&self.buf)? else { return Ok(None) };
            let taken = std::mem::take(&mut self.taken);
            self.room.iter().for_each(|room| room.has_arrived(taken));
            return Ok(Some(Arrived::Kept(self.buf.split_to(len))));
        };
        let before = self.buf.len();
        let is_over = scanner.skip(&mut self.buf)?;
        *dropped += before - self.buf.len();
        Ok(is_over.then_some(Arrived::Dropped(*dropped)))
    }
}

impl SharedConn {
    /// Begins the large reply whose first bytes are `begun`, and of which `needed` more are known to come.
    pub(super) fn begin_large(&self, begun: &[u8], needed: usize) -> Box<LargeReply> {
        let state = self.state.borrow();
        let room = match state.pending.front().map(|entry| &entry.due) {
            Some(Due::Frame { sink, .. }) if begun[0] != b'>' => sink.room(),
            _ => None,
        };
        let mut buf = BytesMut::with_capacity(begun.len() + if needed <= AT_ONCE_BYTES { needed } else { 0 });
        buf.extend_from_slice(begun);
        Box::new(LargeReply { buf, dropped: None, room, taken: 0, is_push: begun[0] == b'>' })
    }

    /// Whether the sink of the reply that is arriving does without it.
    fn is_given_up(&self) -> bool {
        let first = match self.state.borrow().pending.front().map(|entry| &entry.due) {
            Some(Due::Frame { sink, ticket, .. }) => Some((Rc::clone(sink), *ticket)),
            _ => None,
        };
        first.is_some_and(|(sink, ticket)| sink.gives_up(ticket))
    }

    /// Reads `large` to its end. Returns the frame, and the bytes that follow it.
    pub(super) fn poll_large(
        &self,
        stream: &mut ShardStream,
        large: &mut LargeReply,
        scanner: &mut Cutter,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(Arrived, Bytes), Desync>> {
        let mut turn = 0;
        loop {
            if large.dropped.is_none() && !large.is_admitted(scanner.needed(), || self.is_given_up()) {
                large.give_up(scanner)?;
            }
            let needed = if large.dropped.is_some() { 0 } else { scanner.needed() };
            read_buffer::make_room(&mut large.buf, needed);
            let Ok(received @ 1..) = ready!(pin!(stream.read_buf(&mut large.buf)).poll(cx)) else { return Poll::Ready(Err(Desync)) };
            if !large.is_push {
                self.state.borrow_mut().part_arrived();
            }
            if let Some(frame) = large.advance(scanner)? {
                return Poll::Ready(Ok((frame, large.buf.split().freeze())));
            }
            turn += received;
            if turn >= TURN_BYTES {
                ready!(pin!(yield_now()).poll(cx));
            }
        }
    }
}

/// After so many bytes of one reply, the worker's other tasks get a turn. A fast shard keeps the socket full until the reply ends.
const TURN_BYTES: usize = 1024 * 1024;

/// A reply that announces no more gets its buffer at once. Growing it would copy the reply once more.
const AT_ONCE_BYTES: usize = 2 * 1024 * 1024;
