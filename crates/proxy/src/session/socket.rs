//! Hot path: a client's socket. It reads the input into the right buffer, as far as the memory budget allows, and decodes requests from it.
//!
//! The sending half is lent to the window's [writer](crate::writer), and closes when the [`Socket`] is dropped.

mod receive;

use std::cell::RefMut;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use rustix::net::{RecvFlags, recv};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use weft_metrics::{Counter, Limit};
use weft_redis::resp::{Limits, ProtocolError, Request, RequestDecoder, error_reply, read_buffer};

use self::receive::poll_receive;
use super::client::Client;
use super::placement::SocketState;
use crate::window::Window;

/// The connection to a client, and the input that was read from it.
pub(super) struct Socket {
    stream: OwnedReadHalf,
    write_half: WriteHalf,
    input: BytesMut,
    decoder: RequestDecoder,
    is_tls: bool,
    /// How often something was read.
    reads: u32,
    /// The last read brought much, so the next one gets a buffer of its own.
    sends_much: bool,
    /// The last read has probably emptied the socket.
    is_emptied: bool,
    /// Nothing more is read: the client has closed, or the process stops.
    has_ended: bool,
    /// Set if weft has ended the input, because a request was too large.
    oversize: Option<Oversize>,
}

/// Closes the half that the writer has, although requests in flight keep the window alive.
struct WriteHalf(Rc<Window>);

/// Why weft reads no more of a client's request.
#[derive(Clone, Copy)]
enum Oversize {
    /// It exceeds `limits.client_query_bytes_max`.
    Query,
    /// It exceeds the memory that the process has for one client.
    Memory,
}

impl Socket {
    /// If the client comes from another worker, `state` has what that worker has read.
    pub(super) fn new(stream: TcpStream, state: SocketState, window: &Rc<Window>) -> Self {
        let SocketState { input, decoder, tls } = state;
        let is_tls = tls.is_some();
        let (stream, write_half) = stream.into_split();
        window.writer_mut().attach(write_half, tls);
        let write_half = WriteHalf(Rc::clone(window));
        Self {
            stream,
            write_half,
            input,
            decoder,
            is_tls,
            reads: 0,
            sends_much: false,
            is_emptied: false,
            has_ended: false,
            oversize: None,
        }
    }

    /// Takes the connection out of this worker's runtime. If that fails, the connection closes.
    pub(super) fn into_parts(self) -> Option<(std::net::TcpStream, SocketState)> {
        let (write_half, tls) = self.write_half.0.writer_mut().detach()?;
        let stream = self.stream.reunite(write_half).ok()?.into_std().ok()?;
        Some((stream, SocketState { input: self.input, decoder: self.decoder, tls }))
    }

    /// Lets the client see the end of the connection before the socket is dropped.
    pub(super) fn close_output(&self) {
        self.write_half.close();
    }

    /// Takes the next complete request from the input.
    #[inline(always)]
    pub(super) fn decode(&mut self, limits: &Limits) -> Result<Option<Request>, ProtocolError> {
        self.decoder.decode(&mut self.input, limits)
    }

    /// Whether input was read and is not decoded yet.
    pub(super) fn has_input(&self) -> bool {
        !self.input.is_empty()
    }

    pub(super) fn input_len(&self) -> usize {
        self.input.len()
    }

    /// The memory of the input, with what its unfinished request still needs.
    pub(super) fn buffered(&self) -> usize {
        self.input.len() + self.decoder.buffered()
    }

    pub(super) fn reads(&self) -> u32 {
        self.reads
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(super) fn end_input(&mut self) {
        self.has_ended = true;
    }

    /// Whether the kernel has more input. The runtime may not know that yet.
    pub(super) fn has_unread(&self) -> bool {
        let peeked = recv(self.stream.as_ref(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        peeked.is_ok_and(|(received, _)| received > 0)
    }

    /// Whether so much waits in the kernel that the client may be blocked in a write.
    pub(super) fn is_filled(&self) -> bool {
        rustix::io::ioctl_fionread(self.stream.as_ref()).is_ok_and(|bytes| bytes >= FILLED_BYTES)
    }

    /// Claims the memory for the rest of an unfinished request, beside the `other_bytes` that the client holds. Until that is granted, the
    /// rest stays in the kernel. The input ends if the request can never have enough.
    pub(super) fn poll_reserve(&mut self, client: &Client, other_bytes: usize, cx: &Context<'_>) -> Poll<()> {
        let needed = self.decoder.needed();
        let announced = self.input.len() + needed;
        let buffered = self.buffered() + other_bytes;
        if announced > client.context.config.limits.client_query_bytes_max {
            self.refuse_input(client, Oversize::Query);
        } else if client.claim.poll_grow(buffered, cx).is_pending() {
            if client.claim.may_ever_hold(buffered - client.window.buffered()) {
                return Poll::Pending;
            }
            self.refuse_input(client, Oversize::Memory);
        } else if announced < LARGE_BYTES {
            self.input.reserve(READ_BYTES.max(needed));
        } else if read_buffer::make_room(&mut self.input, needed).is_err() {
            self.refuse_input(client, Oversize::Memory);
        }
        Poll::Ready(())
    }

    /// Ready when there is more input, or the input has ended. After a failure the client gets no more replies, but its requests still run.
    #[inline(always)]
    pub(super) fn poll_read(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<()> {
        let read = if self.has_ended {
            Ok(0)
        } else if self.is_tls {
            ready!(self.poll_read_tls(client, cx))
        } else if self.has_input() {
            ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))
        } else if self.sends_much {
            ready!(self.poll_read_much(cx))
        } else {
            ready!(self.poll_read_little(client, cx))
        };
        match read {
            Ok(received) => {
                client.context.counts.add(Counter::BytesRead, received as u64);
                self.reads = self.reads.wrapping_add(1);
                self.has_ended |= received == 0;
            }
            Err(_) => {
                self.has_ended = true;
                client.window.writer_mut().shut_down();
            }
        }
        Poll::Ready(())
    }

    /// Reads into the worker's scratch buffer, so that an idle session holds no buffer.
    fn poll_read_little(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.is_emptied) {
            ready!(self.stream.as_ref().poll_read_ready(cx))?;
        }
        let mut scratch = scratch(client);
        let received = ready!(poll_receive(self.stream.as_ref(), &mut *scratch, cx))?;
        self.input = scratch.split();
        self.sends_much = received >= READ_BYTES;
        self.is_emptied = true;
        Poll::Ready(Ok(received))
    }

    /// Reads into a new buffer. In the scratch buffer, large requests would often be cut at its end, and have to be copied.
    #[cold]
    fn poll_read_much(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.input = BytesMut::new();
        ready!(self.stream.as_ref().poll_read_ready(cx))?;
        let mut input = BytesMut::with_capacity(SCRATCH_BYTES);
        let received = ready!(pin!(self.stream.read_buf(&mut input)).poll(cx))?;
        self.sends_much = received >= READ_BYTES;
        // A client that goes on with small requests must not keep the large buffer.
        self.input = if self.sends_much { input } else { BytesMut::from(&input[..]) };
        Poll::Ready(Ok(received))
    }

    /// Reads from a client that speaks TLS. The scratch buffer contains what it sent, and `input` gets what that means.
    fn poll_read_tls(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut scratch = scratch(client);
        // A large request has room for its rest already. More would move it.
        let before = self.input.len();
        let room = self.input.capacity() - before;
        let most = if before == 0 { scratch.capacity() } else { room.clamp(READ_BYTES, scratch.capacity()) };
        loop {
            scratch.clear();
            match poll_receive(self.stream.as_ref(), &mut (&mut *scratch).limit(most), cx) {
                Poll::Ready(Ok(1..)) => match client.window.writer_mut().decrypt(&scratch, &mut self.input) {
                    Ok(goes_on) => self.has_ended |= !goes_on,
                    Err(error) => break Poll::Ready(Err(error)),
                },
                read => break read,
            }
            // A part of a record means nothing yet.
            if self.has_ended || self.input.len() > before {
                break Poll::Ready(Ok(self.input.len() - before));
            }
        }
    }

    /// Ends the input, because the next request is too large.
    #[cold]
    fn refuse_input(&mut self, client: &Client, oversize: Oversize) {
        self.oversize = Some(oversize);
        self.has_ended = true;
        client.log_limit(match oversize {
            Oversize::Query => Limit::QueryBytes,
            Oversize::Memory => Limit::InputMemory,
        });
    }

    /// Answers a request that was too large, if there was one. Called when the requests before it are dispatched.
    ///
    /// The client may be stuck in sending the rest and never read, so it gets only the replies that its socket takes.
    #[cold]
    pub(super) fn answer_oversize(&self, client: &mut Client, cx: &mut Context<'_>) {
        let Some(oversize) = self.oversize else { return };
        if !std::mem::replace(&mut client.is_closing, true) {
            let text = match oversize {
                Oversize::Query => error_reply::QUERY_TOO_LONG,
                Oversize::Memory => error_reply::REQUEST_TOO_LARGE,
            };
            client.reply_error(text);
        }
        client.window.writer_mut().write_or_shut_down(cx);
    }
}

impl WriteHalf {
    fn close(&self) {
        if let Some((socket, Some(mut tls))) = self.0.writer_mut().detach() {
            tls.close(|bytes| socket.try_write(bytes));
        }
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        self.close();
    }
}

/// The worker's scratch buffer: empty, and with room for a read.
#[inline(always)]
fn scratch(client: &Client) -> RefMut<'_, BytesMut> {
    let mut scratch = client.context.sockets.scratch.borrow_mut();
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

/// Half of what a new socket takes on Linux.
const FILLED_BYTES: u64 = 32 * 1024;
