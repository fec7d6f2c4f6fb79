//! A large reply on its way through a shared connection.
//!
//! It has a buffer of its own, which grows as `read_buffer` says and goes to the sink without a copy. Its memory counts from the start; see
//! `reply_room`.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep};
use weft_metrics::Limit;
use weft_redis::resp::read_buffer;

use super::input::Desync;
use super::{Due, ReplySink, SharedConn};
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
    /// Only its head has ended. The rest [comes in parts](super::split).
    Split,
}

/// A connection's wait for memory. One that was in vain stays for the next replies, so that they do not each wait as long.
pub(super) struct RoomWait {
    end: Instant,
    next_look: Pin<Box<Sleep>>,
}

impl RoomWait {
    fn new() -> Self {
        Self { end: Instant::now() + ROOM_WAIT_MAX, next_look: Box::pin(sleep(ROOM_LOOK)) }
    }

    /// Whether the wait goes on. If so, the task of `cx` is woken for the next look.
    fn goes_on(&mut self, cx: &mut Context<'_>) -> bool {
        if Instant::now() >= self.end {
            return false;
        }
        while self.next_look.as_mut().poll(cx).is_ready() {
            self.next_look.as_mut().reset(Instant::now() + ROOM_LOOK);
        }
        true
    }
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

    /// The sink of the reply that is arriving, with its ticket.
    pub(super) fn first_sender(&self) -> Option<(Rc<dyn ReplySink>, u64)> {
        match &self.state.borrow().pending.front()?.due {
            Due::Frame { sink, ticket, .. } => Some((Rc::clone(sink), *ticket)),
            _ => None,
        }
    }

    /// Takes room for `large`, of which `needed` more bytes are known to come. False if it has to be dropped.
    fn poll_admit(&self, large: &mut LargeReply, needed: usize, wait: &mut Option<RoomWait>, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(room) = &large.room else { return Poll::Ready(true) };
        let more = read_buffer::wanted(&large.buf, needed).saturating_sub(large.taken);
        if more > 0 && !room.take(more) && !ready!(self.poll_exceed(&**room, more, wait, cx)) {
            return Poll::Ready(false);
        }
        large.taken += more;
        Poll::Ready(true)
    }

    /// Takes `bytes` beyond the budget, unless the sink does without the reply. Waits while clients can free the memory for that.
    fn poll_exceed(&self, room: &dyn ReplyRoom, bytes: usize, wait: &mut Option<RoomWait>, cx: &mut Context<'_>) -> Poll<bool> {
        let Some((sink, ticket)) = self.first_sender() else { return Poll::Ready(false) };
        if sink.gives_up(ticket) {
            return Poll::Ready(false);
        }
        // A client cannot read an early reply yet. If those took all memory, none would be left for the reply that it waits for.
        let headroom = if sink.is_early(ticket) { bytes.saturating_mul(2) } else { 0 };
        if room.take_anyway(bytes.saturating_add(headroom)) {
            room.give_back(headroom);
            return Poll::Ready(true);
        }
        if room.demand(bytes) && wait.get_or_insert_with(RoomWait::new).goes_on(cx) {
            // The silence is not the server's fault.
            self.state.borrow_mut().part_arrived();
            return Poll::Pending;
        }
        let is_taken = room.take_anyway(bytes);
        if !is_taken {
            Limit::ReplyMemory.log();
        }
        Poll::Ready(is_taken)
    }

    /// Reads `large` to its end. Returns the frame, and the bytes that follow it.
    pub(super) fn poll_large(
        &self,
        stream: &mut ShardStream,
        large: &mut LargeReply,
        scanner: &mut Cutter,
        wait: &mut Option<RoomWait>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(Arrived, Bytes), Desync>> {
        let mut turn = 0;
        loop {
            let may_split = large.dropped.is_none() && large.buf.len() + scanner.needed() >= SPLIT_BYTES;
            if may_split && let Some(head) = self.split(&large.buf, scanner) {
                *scanner = Cutter::default();
                return Poll::Ready(Ok((Arrived::Split, large.buf.split_off(head).freeze())));
            }
            if large.dropped.is_none() && !ready!(self.poll_admit(large, scanner.needed(), wait, cx)) {
                large.give_up(scanner)?;
            }
            let needed = if large.dropped.is_some() { 0 } else { scanner.needed() };
            read_buffer::make_room(&mut large.buf, needed).map_err(|_| Desync)?;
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

/// Splitting a smaller reply to a batch would cost more time than it saves memory.
const SPLIT_BYTES: usize = 256 * 1024;

/// Long enough for the budget to disconnect a client that does not read. All replies behind wait too.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(3);

const ROOM_LOOK: Duration = Duration::from_millis(2);

/// After so many bytes of one reply, the worker's other tasks get a turn. A fast shard keeps the socket full until the reply ends.
const TURN_BYTES: usize = 1024 * 1024;

/// A reply that announces no more gets its buffer at once. Growing it would copy the reply once more.
const AT_ONCE_BYTES: usize = 2 * 1024 * 1024;
