//! Hot path: reads a client's input into the right buffer, as far as the budget allows.

use std::cell::RefMut;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::AsyncReadExt;
use weft_metrics::{Counter, Limit};
use weft_redis::resp::{error_reply, read_buffer};

use super::Downstream;
use super::socket::poll_receive;
use crate::session::Session;

/// Why weft reads no more of a client's request.
#[derive(Clone, Copy)]
pub(super) enum Oversize {
    /// It exceeds `limits.client_query_bytes_max`.
    Query,
    /// It exceeds the memory that the process has for one client.
    Memory,
}

impl Downstream {
    /// Ready when there is more input, or the input has ended. After a failure the client gets no more replies, but its requests still run.
    #[inline(always)]
    pub(super) fn poll_input(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<()> {
        match ready!(self.poll_read(session, cx)) {
            Ok(0) => self.ended = true,
            Ok(_) => {}
            Err(_) => {
                self.ended = true;
                session.window.writer_mut().shut_down();
            }
        }
        Poll::Ready(())
    }

    /// Reads more input. Normally it goes into the worker's scratch buffer, so that an idle session holds no buffer. After an unfinished
    /// frame, it is appended to that.
    ///
    /// The memory for a large request is claimed before it is read. Until then the client's bytes stay in its socket.
    fn poll_read(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if !self.input.is_empty() {
            let announced = self.input.len() + self.decoder.needed();
            if announced > session.context.config.limits.client_query_bytes_max {
                return Poll::Ready(self.refuse_input(session, Oversize::Query));
            }
            let buffered = self.buffered(session);
            if session.claim.poll_grow(buffered, cx).is_pending() {
                if session.claim.may_ever_hold(buffered - session.window.buffered()) {
                    self.note_undispatched(session, 0);
                    return Poll::Pending;
                }
                return Poll::Ready(self.refuse_input(session, Oversize::Memory));
            }
            match self.decoder.needed() {
                needed if announced < LARGE_BYTES => self.input.reserve(READ_BYTES.max(needed)),
                needed => read_buffer::make_room(&mut self.input, needed),
            }
            if self.is_tls {
                return self.poll_read_tls(session, cx);
            }
            let read = pin!(self.stream.read_buf(&mut self.input)).poll(cx);
            if let Poll::Ready(Ok(received)) = read {
                session.context.counts.add(Counter::BytesRead, received as u64);
                self.reads = self.reads.wrapping_add(1);
            }
            return read;
        }
        if self.is_tls {
            return self.poll_read_tls(session, cx);
        }
        if self.sends_much {
            return self.poll_read_much(session, cx);
        }
        if std::mem::take(&mut self.is_emptied) {
            ready!(self.stream.as_ref().poll_read_ready(cx))?;
        }
        let mut scratch = scratch(session);
        let read = poll_receive(self.stream.as_ref(), &mut *scratch, cx);
        if let Poll::Ready(Ok(received)) = read {
            session.context.counts.add(Counter::BytesRead, received as u64);
            self.reads = self.reads.wrapping_add(1);
            (self.input, self.sends_much, self.is_emptied) = (scratch.split(), received >= READ_BYTES, true);
        }
        read
    }

    /// Ends the input, because the next request is too large.
    #[cold]
    fn refuse_input(&mut self, session: &Session, oversize: Oversize) -> io::Result<usize> {
        self.oversize = Some(oversize);
        session.log_limit(match oversize {
            Oversize::Query => Limit::QueryBytes,
            Oversize::Memory => Limit::InputMemory,
        });
        Ok(0)
    }

    /// Answers a request that was too large, if there was one. Called when the requests before it are dispatched.
    ///
    /// The client may be stuck in sending the rest and never read, so it gets only the replies that its socket takes.
    #[cold]
    pub(super) fn answer_oversize(&self, session: &mut Session, cx: &mut Context<'_>) {
        let Some(oversize) = self.oversize else { return };
        if !std::mem::replace(&mut session.intake.closing, true) {
            let text = match oversize {
                Oversize::Query => error_reply::QUERY_TOO_LONG,
                Oversize::Memory => error_reply::REQUEST_TOO_LARGE,
            };
            session.reply(|reply| reply.error(text));
        }
        session.window.writer_mut().write_or_shut_down(cx);
    }

    /// Reads as [`poll_read`](Self::poll_read) does, with a new buffer. In the scratch buffer, large requests would often be cut at its end, and have to be copied.
    #[cold]
    fn poll_read_much(&mut self, session: &Session, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.input = BytesMut::new();
        ready!(self.stream.as_ref().poll_read_ready(cx))?;
        let mut input = BytesMut::with_capacity(SCRATCH_BYTES);
        let received = ready!(pin!(self.stream.read_buf(&mut input)).poll(cx))?;
        session.context.counts.add(Counter::BytesRead, received as u64);
        (self.sends_much, self.reads) = (received >= READ_BYTES, self.reads.wrapping_add(1));
        // A client that goes on with small requests must not keep the large buffer.
        self.input = if self.sends_much { input } else { BytesMut::from(&input[..]) };
        Poll::Ready(Ok(received))
    }

    /// Does the same for a client that speaks TLS. The scratch buffer contains what it sent, and `input` gets what that means.
    fn poll_read_tls(&mut self, session: &Session, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut scratch = scratch(session);
        // A large request has room for its rest already. More would move it.
        let (before, room) = (self.input.len(), self.input.capacity() - self.input.len());
        let most = if before == 0 { scratch.capacity() } else { room.clamp(READ_BYTES, scratch.capacity()) };
        let read = loop {
            scratch.clear();
            match poll_receive(self.stream.as_ref(), &mut (&mut *scratch).limit(most), cx) {
                Poll::Ready(Ok(1..)) => match session.window.writer_mut().decrypt(&scratch, &mut self.input) {
                    Ok(goes_on) => self.ended |= !goes_on,
                    Err(error) => break Poll::Ready(Err(error)),
                },
                read => break read,
            }
            // A part of a record means nothing yet.
            if self.ended || self.input.len() > before {
                break Poll::Ready(Ok(self.input.len() - before));
            }
        };
        if let Poll::Ready(Ok(received)) = read {
            session.context.counts.add(Counter::BytesRead, received as u64);
            self.reads = self.reads.wrapping_add(1);
        }
        read
    }
}

/// The worker's scratch buffer: empty, and with room for a read.
#[inline(always)]
fn scratch(session: &Session) -> RefMut<'_, BytesMut> {
    let mut scratch = session.context.sockets.scratch.borrow_mut();
    scratch.clear();
    if scratch.capacity() < READ_BYTES {
        *scratch = BytesMut::with_capacity(SCRATCH_BYTES);
    }
    scratch
}

/// The least room to read into.
const READ_BYTES: usize = 16 * 1024;

/// How much is allocated for the scratch buffer at once. It serves the small reads of many clients before the next one is needed.
const SCRATCH_BYTES: usize = 64 * 1024;

/// The buffer of a request of at least this size grows with it.
const LARGE_BYTES: usize = 64 * 1024;
