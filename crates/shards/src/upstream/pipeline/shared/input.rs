//! Hot path: reads replies from the shard and hands them to their sinks.

use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use weft_redis::resp::{ReplyError, ServerError, is_error};
use weft_routing::primary_term::PrimaryTerm;

use super::congestion::Congestion;
use super::large_reply::{Arrived, LargeReply, RoomWait};
use super::{Condition, Due, Pending, ReplySink, SharedConn, State};
use crate::transport::ShardStream;
use crate::upstream::delimiter::Cutter;
use crate::upstream::error::UpstreamError;

/// The read side of a connection.
#[derive(Default)]
pub(super) struct Input {
    buf: BytesMut,
    scanner: Cutter,
    /// The reply in progress, if it is a large one. `buf` is empty then.
    large: Option<Box<LargeReply>>,
    congestion: Option<Congestion>,
    room_wait: Option<RoomWait>,
    /// Sinks that got frames since the last [`settled`](ReplySink::settled).
    given: Given,
}

#[derive(Default)]
struct Given(Vec<Rc<dyn ReplySink>>);

impl Given {
    /// Notes that `sink` got a frame.
    #[inline(always)]
    fn note(&mut self, sink: Option<Rc<dyn ReplySink>>) {
        let Some(sink) = sink else { return };
        // Replies to one session's requests mostly come together.
        if !self.0.last().is_some_and(|last| Rc::ptr_eq(last, &sink)) {
            self.0.push(sink);
        }
    }
}

/// A reply.
pub(super) enum Frame<'a> {
    /// A slice of the read buffer.
    Small(&'a [u8]),
    /// A large one in memory of its own.
    Large(Bytes),
    /// A large one of so many bytes that was not kept.
    Dropped(usize),
}

impl Frame<'_> {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Small(frame) => frame,
            Self::Large(frame) => frame,
            Self::Dropped(_) => &[],
        }
    }
}

/// The connection has ended, or replies can no longer be matched to requests.
pub(super) struct Desync;

impl Desync {
    #[cold]
    fn unasked() -> Self {
        tracing::warn!("a shard sent a reply that nobody asked for; closing the connection");
        Self
    }
}

impl From<ReplyError> for Desync {
    fn from(error: ReplyError) -> Self {
        tracing::warn!(%error, "a shard sent a malformed reply");
        Self
    }
}

/// How much is read at once.
const READ_BYTES: usize = 32 * 1024;

/// A reply of at least this size gets a buffer of its own instead of being copied.
pub const LARGE_FRAME_BYTES: usize = 64 * 1024;

impl Input {
    /// Tells the sinks that all frames of this read were delivered.
    pub(super) fn settle(&mut self) {
        self.given.0.drain(..).for_each(|sink| sink.settled());
    }
}

impl SharedConn {
    /// Reads and delivers replies until nothing more is there. Ready when the connection has ended.
    pub(super) fn poll_read(&self, stream: &mut ShardStream, input: &mut Input, cx: &mut Context<'_>) -> Poll<()> {
        let polled = self.poll_replies(stream, input, cx);
        if let Some(congestion) = &mut input.congestion
            && !self.poll_congestion(congestion, input.large.is_some(), cx)
        {
            input.congestion = None;
            input.room_wait = None;
        }
        polled
    }

    fn poll_replies(&self, stream: &mut ShardStream, input: &mut Input, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let is_large = input.large.is_some();
            if is_large {
                if ready!(self.poll_rest(stream, input, cx)).is_err() {
                    return Poll::Ready(());
                }
            } else {
                input.buf.reserve(READ_BYTES);
                match pin!(stream.read_buf(&mut input.buf)).poll(cx) {
                    Poll::Ready(Ok(received)) if received > 0 => {}
                    Poll::Ready(_) => return Poll::Ready(()),
                    Poll::Pending => return Poll::Pending,
                }
            }
            let delivered = self.deliver(input);
            if let Some((start, end)) = self.timed.get()
                && self.state.borrow().pending.front().is_none_or(|next| next.start >= end)
            {
                self.timed.set(None);
                self.meter.time(start);
            }
            input.settle();
            if delivered.is_err() {
                return Poll::Ready(());
            }
            if is_large {
                // The session writes this reply first, so the next one gets its memory. Many replies that are freed together go back to the
                // kernel, and their page faults would double the cost.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Reads the large reply in progress to its end, and delivers it. The bytes that follow it go to the read buffer.
    #[cold]
    fn poll_rest(&self, stream: &mut ShardStream, input: &mut Input, cx: &mut Context<'_>) -> Poll<Result<(), Desync>> {
        let Some(large) = &mut input.large else { return Poll::Ready(Ok(())) };
        if let Some(congestion) = &mut input.congestion {
            congestion.largest = congestion.largest.max(large.arrived() + input.scanner.needed());
        }
        let (frame, rest) = ready!(self.poll_large(stream, large, &mut input.scanner, &mut input.room_wait, cx))?;
        input.buf.extend_from_slice(&rest);
        drop(rest);
        // The sink counts what it keeps.
        input.large = None;
        let sink = match frame {
            Arrived::Kept(frame) => {
                input.room_wait = None;
                self.mend(frame, &mut input.scanner)?
            }
            Arrived::Split => None,
            Arrived::Dropped(len) => self.hand_on(Frame::Dropped(len))?,
        };
        input.given.note(sink);
        Poll::Ready(Ok(()))
    }

    /// Delivers `frame`, which may have delimiters. Pushes are dropped: a shared connection asks for none.
    #[cold]
    fn mend(&self, frame: BytesMut, cutter: &mut Cutter) -> Result<Option<Rc<dyn ReplySink>>, Desync> {
        if frame.starts_with(b">") {
            return Ok(None);
        }
        let Some((frame, _pushes)) = cutter.mend(frame)? else {
            self.state.borrow_mut().reply_arrived();
            return Ok(None);
        };
        if frame.len() >= LARGE_FRAME_BYTES { self.hand_on(Frame::Large(frame)) } else { self.hand_on(Frame::Small(&frame)) }
    }

    /// Delivers every complete frame in the read buffer.
    fn deliver(&self, input: &mut Input) -> Result<(), Desync> {
        let Input { buf, scanner, large, congestion, given, .. } = input;
        let mut rest = &buf[..];
        // Requests that sinks send meanwhile cannot have their replies in this buffer.
        let has_cuts = !self.state.borrow().cuts.is_empty();
        while let [kind, ..] = *rest {
            if has_cuts && !scanner.has_cut() {
                scanner.expect(self.next_cut());
            }
            let Some(len) = scanner.scan(rest)? else {
                if kind != b'>' {
                    let mut state = self.state.borrow_mut();
                    // Otherwise the next request would take this beginning of a frame for its own reply.
                    if !state.awaits_reply() {
                        return Err(Desync::unasked());
                    }
                    state.part_arrived();
                }
                if rest.len() + scanner.needed() >= LARGE_FRAME_BYTES {
                    *large = Some(self.begin_large(std::mem::take(&mut rest), scanner.needed()));
                    congestion.get_or_insert_with(|| Congestion::new(self.state.borrow().end())).goes_on = true;
                }
                break;
            };
            let frame;
            (frame, rest) = rest.split_at(len);
            given.note(match kind == b'>' || scanner.has_cut() {
                true => self.mend(frame.into(), scanner)?,
                false => self.hand_on(Frame::Small(frame))?,
            });
        }
        buf.advance(buf.len() - rest.len());
        Ok(())
    }

    /// Delivers `frame` to its sink, if it has one.
    #[inline(always)]
    fn hand_on(&self, frame: Frame<'_>) -> Result<Option<Rc<dyn ReplySink>>, Desync> {
        let mut state = self.state.borrow_mut();
        state.reply_arrived();
        let State { pending, lock_set, written, .. } = &mut *state;
        let Some(Pending { due: Due::Frame { sink, ticket, condition }, frames, .. }) =
            pending.front_mut().filter(|next| next.start < *written)
        else {
            drop(state);
            return self.take_in(frame.bytes());
        };
        let counts = match *condition {
            Condition::None => true,
            Condition::EmptyLockSet => lock_set.is_empty(),
            Condition::Primary => {
                *condition = Condition::None;
                if is_error(frame.bytes()) {
                    drop(state);
                    return self.hand_on_failed_check(frame);
                }
                true
            }
        };
        let (sink, ticket) = (Rc::clone(sink), *ticket);
        *frames -= 1;
        if *frames == 0 {
            pending.pop_front();
        }
        drop(state);
        match frame {
            _ if !counts => sink.declined(ticket),
            Frame::Small(frame) => sink.frame(ticket, frame),
            Frame::Large(frame) => sink.large_frame(ticket, frame),
            Frame::Dropped(len) => sink.dropped(ticket, len),
        }
        Ok(Some(sink))
    }

    /// Delivers the error `frame` of a request that served as the role check.
    #[cold]
    #[inline(never)]
    fn hand_on_failed_check(&self, frame: Frame<'_>) -> Result<Option<Rc<dyn ReplySink>>, Desync> {
        self.note_role(&mut self.state.borrow_mut(), frame.bytes());
        self.hand_on(frame)
    }

    /// Takes in the answer to a role check. WRONGTYPE only says that the check has found a lock.
    fn note_role(&self, state: &mut State, frame: &[u8]) {
        state.refuses_writes = is_error(frame) && !ServerError::WrongType.matches(frame);
        if state.refuses_writes && ServerError::ReadOnly.matches(frame) {
            state.doubt();
            self.primary_term.iter().for_each(PrimaryTerm::doubt);
        }
    }

    /// Takes in a `frame` that does not simply go to one sink.
    #[inline(never)]
    fn take_in(&self, frame: &[u8]) -> Result<Option<Rc<dyn ReplySink>>, Desync> {
        let mut state = self.state.borrow_mut();
        let written = state.written;
        let next = state.pending.pop_front_if(|next| next.is_asked(written)).ok_or_else(Desync::unasked)?;
        match next.due {
            Due::LockSet => {
                state.lock_set.answered(frame);
                if state.lock_set.is_empty() {
                    state.lock_set_backoff.succeed(1)
                } else {
                    state.lock_set_backoff.fail()
                }
                self.note_role(&mut state, frame);
            }
            Due::Role => self.note_role(&mut state, frame),
            Due::Sets(sets) => {
                drop(state);
                if frame == b"+OK\r\n" {
                    self.counts.count_joined(sets.joined());
                }
                sets.deliver(frame, None);
            }
            Due::Life => state.lives(),
            Due::Login => {
                if !state.renewal.as_mut().ok_or_else(Desync::unasked)?.ends(frame) {
                    state.pending.push_front(next);
                }
            }
            Due::Doubtful { sink, ticket, is_told } => {
                let is_refusal = ServerError::ReadOnly.matches(frame);
                if next.frames > 1 {
                    // After a refusal the sink still waits for its other frames.
                    let due = Due::Doubtful { sink: Rc::clone(&sink), ticket, is_told: is_told || !is_refusal };
                    state.pending.push_front(Pending { due, frames: next.frames - 1, start: next.start });
                }
                drop(state);
                // A refusal says that nothing ran. Anything else may be old, or the server is a primary again.
                match is_refusal {
                    _ if is_told => {}
                    true => sink.frame(ticket, frame),
                    false => sink.failed(ticket, UpstreamError::MaybeApplied),
                }
                return Ok(Some(sink));
            }
            Due::Frame { .. } => {
                state.pending.push_front(next);
                return Err(Desync::unasked());
            }
        }
        Ok(None)
    }
}
