//! Hot path: writes a client's replies and messages to its socket.
//!
//! The [window](crate::window) puts replies in order, and appends them to the writer's output. The writer encrypts and sends that output,
//! and limits how much of it a client may leave unread.

mod fan_out;
mod flow;
mod messages;
mod output;

use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use futures::FutureExt as _;
use rustix::net::{SendFlags, Shutdown, send, shutdown};
use tokio::io::{AsyncWrite, Interest};
use tokio::net::tcp::OwnedWriteHalf;
use weft_metrics::{Counter, WorkerMetrics};
use weft_redis::resp::error_reply;
use weft_settings::tls::TlsSession;

pub(crate) use self::fan_out::{BODY_BYTES_MIN, Bodies, Message};
use self::flow::Flow;
pub(crate) use self::flow::Room;
use self::messages::Messages;
pub(crate) use self::output::{Output, PIECE_BYTES_MIN};
use crate::clients::budget::Claim;

/// The sending half of a client's connection. The fields that every reply needs come first, so that they share cache lines.
#[repr(C)]
pub(crate) struct Writer {
    counts: Arc<WorkerMetrics>,
    /// `None` after the session has ended.
    socket: Option<OwnedWriteHalf>,
    tls: Option<Box<TlsSession>>,
    /// The bytes that wait to be written.
    pub(crate) out: Output,
    pub(crate) flow: Flow,
    messages: Messages,
    /// The client's share of the memory budget, as long as its session lasts.
    claim: Weak<Claim>,
    /// weft has failed to serve a muted request, so no later request may be answered.
    pub(crate) has_failed_muted: bool,
}

impl Writer {
    pub(crate) fn new(counts: Arc<WorkerMetrics>) -> Self {
        Self {
            counts,
            socket: None,
            tls: None,
            out: Output::default(),
            flow: Flow::default(),
            messages: Messages::default(),
            claim: Weak::new(),
            has_failed_muted: false,
        }
    }

    /// Sets the socket that the output is written to.
    pub(crate) fn attach(&mut self, socket: OwnedWriteHalf, tls: Option<Box<TlsSession>>) {
        self.socket = Some(socket);
        self.tls = tls;
    }

    /// Lets the client leave `bytes_max` bytes unread, and charges them to `claim`.
    pub(crate) fn limit(&mut self, bytes_max: usize, claim: &Rc<Claim>) {
        self.flow = Flow::new(bytes_max, Rc::clone(claim));
        self.claim = Rc::downgrade(claim);
    }

    /// Gives up the socket, and drops the output. Requests in flight keep the writer alive, but the budget no longer counts it.
    pub(crate) fn detach(&mut self) -> Option<(OwnedWriteHalf, Option<Box<TlsSession>>)> {
        self.flow = Flow::default();
        self.out = Output::default();
        let socket = self.socket.take()?;
        Some((socket, self.tls.take()))
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.socket.is_some()
    }

    /// Whether the client has closed its connection, or the half on which it sends.
    pub(crate) fn is_closed_by_client(&self) -> bool {
        let Some(socket) = &self.socket else { return false };
        // The kernel reports the end of the input while requests before it are still unread.
        matches!(socket.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
    }

    /// Whether the client has departed, and weft has dropped its remaining requests.
    pub(crate) fn is_shed(&self) -> bool {
        self.claim.upgrade().is_some_and(|claim| claim.is_shed())
    }

    /// Whether the client has read enough for one more reply. Replies that wait in the window do not count, because they may wait for it.
    pub(crate) fn has_room(&self) -> bool {
        self.flow.room(self.out.len(), 0) != Room::None
    }

    /// Makes room if the client reads nothing and `is_writing` says that it is blocked in a write. Returns whether it did.
    pub(crate) fn widen(&mut self, is_writing: impl FnOnce() -> bool) -> bool {
        !self.has_room() && is_writing() && self.flow.widen()
    }

    /// Decrypts `wire`, which a client that speaks TLS has sent, and appends the result to `input`. Returns whether it may send more.
    ///
    /// # Errors
    /// The client breaks the protocol.
    pub(crate) fn decrypt(&mut self, wire: &[u8], input: &mut BytesMut) -> io::Result<bool> {
        self.tls.as_mut().map_or(Ok(false), |tls| tls.receive(wire, input))
    }

    /// Writes as much as the client takes now. The task is woken when it takes more. The output for a client that is gone is dropped.
    #[inline]
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>) {
        if self.messages.is_pinning {
            self.poll_write_messages(cx);
        } else if !self.out.is_empty() {
            self.poll_write_output(cx);
        }
    }

    #[cold]
    fn poll_write_messages(&mut self, cx: &mut Context<'_>) {
        // Each message wakes the task, and gathering for a full socket would be in vain.
        let is_writable = self.socket.as_ref().is_some_and(|socket| socket.as_ref().poll_write_ready(cx).is_ready());
        if is_writable {
            self.poll_write_output(cx);
        }
        self.count_pinned();
    }

    fn poll_write_output(&mut self, cx: &mut Context<'_>) {
        let written = self.write(|socket, bytes| match Pin::new(socket).poll_write(cx, bytes) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        });
        if written.is_err() {
            self.shut_down();
        }
    }

    /// Writes from outside the session's task, without registering for a wake-up. Returns whether the socket has taken everything.
    #[inline]
    pub(crate) fn try_write(&mut self) -> bool {
        let written = self.write(|socket, bytes| Ok(send(socket.as_ref(), bytes, SendFlags::empty())?));
        written.is_ok() && self.out.is_empty()
    }

    /// Writes for a client that weft will not wait for. If the socket does not take everything, the client gets no more.
    pub(crate) fn write_or_shut_down(&mut self, cx: &mut Context<'_>) {
        self.poll_write(cx);
        if !self.out.is_empty() {
            self.shut_down();
        }
    }

    /// Drops the `reply` to a request that CLIENT REPLY has muted.
    ///
    /// If it says that weft has failed to serve the request, this ends the output. That is the only way to tell the client, which would
    /// take any later reply as proof that its requests have run. If earlier replies are still unwritten, the output ends with the session.
    #[inline(never)]
    pub(crate) fn drop_muted(&mut self, reply: &[u8]) {
        if error_reply::is_failure_to_serve(reply) {
            self.has_failed_muted = true;
            if self.try_write() {
                self.shut_down();
            }
        }
    }

    /// Drops the output, and shuts the socket down for writing. So later writes fail too, and no reply follows a gap.
    #[cold]
    pub(crate) fn shut_down(&mut self) {
        if let Some(socket) = &self.socket {
            // This fails only for a socket that is closed already.
            let _ = shutdown(socket.as_ref(), Shutdown::Write);
        }
        self.out = Output::default();
        self.flow.takes();
        self.flow.is_drained();
        self.count_pinned();
    }

    /// Writes the output by `write`, until that would have to wait.
    fn write(&mut self, mut write: impl FnMut(&mut OwnedWriteHalf, &[u8]) -> io::Result<usize>) -> io::Result<()> {
        if self.out.is_empty() {
            return Ok(());
        }
        let Some(socket) = &mut self.socket else { return Ok(()) };
        while !self.out.is_empty() {
            let written = match &mut self.tls {
                None if self.out.shared_len() == 0 => write(socket, self.out.first()),
                None => write(socket, &self.out.gather()),
                Some(tls) if self.out.shared_len() == 0 => tls.write(self.out.first(), |bytes| write(socket, bytes)),
                Some(tls) => tls.write(&self.out.gather(), |bytes| write(socket, bytes)),
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.counts.add(Counter::BytesWritten, written as u64);
                    self.out.advance(written);
                    self.flow.takes();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.out.shed();
        self.flow.is_drained();
        Ok(())
    }
}
