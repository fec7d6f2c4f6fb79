//! The common part of connections on which a worker mostly listens.
//!
//! It moves bytes both ways and connects again after a loss. While no reply comes it sends a PING, which finds out a connection that
//! hangs. Pushes do not count, because they would put off the time-out of a request for ever.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::contain::{CONNECTION, contained};
use super::link::{Connected, Link, connect};
use crate::resp::ReplyScanner;
use crate::transport::ShardStream;

/// What one kind of listening connection does with its frames.
pub(super) trait Listens {
    /// Its connection.
    fn wire(&self) -> &ListenerConn;
    /// Ready when a connection is wanted.
    fn poll_wanted(&self, cx: &Context<'_>) -> Poll<()>;
    /// A new connection was made. Nothing was sent on it after the handshake.
    fn begin(&self);
    /// Takes in one frame. False when there is no point in listening on.
    fn frame(&self, frame: &Bytes) -> bool;
    /// The connection has ended.
    fn end(&self);
}

/// A connection that is made again after each loss, until it is closed.
#[derive(Default)]
pub(super) struct ListenerConn {
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    out: BytesMut,
    connected: bool,
    /// Wakes the connection's task.
    waker: Option<Waker>,
    /// Since when nothing was heard, to the precision of the time-out checks, and whether a PING was sent.
    quiet: Option<Instant>,
    pinged: bool,
    /// The last attempt to connect has failed.
    refused: bool,
    stalled: bool,
    closed: bool,
}

impl ListenerConn {
    pub(super) fn is_connected(&self) -> bool {
        self.state.borrow().connected
    }

    /// Whether the server can be expected to answer soon: the last attempt to connect has not failed, and no PING is long overdue.
    pub(super) fn is_answered(&self) -> bool {
        let state = self.state.borrow();
        !state.refused && (!state.connected || state.quiet.is_none_or(|since| since.elapsed() < QUIET_MAX * 4))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.borrow().closed
    }

    /// Ends the connection for good.
    pub(super) fn close(&self) {
        self.state.borrow_mut().closed = true;
        self.wake();
    }

    /// Sends `bytes`, if there is a connection.
    pub(super) fn send(&self, bytes: &[u8]) {
        self.state.borrow_mut().out.extend_from_slice(bytes);
        self.wake();
    }

    /// Sends a PING when nothing was heard for a while. Gives the connection up when `is_lost` says so for the time since the answer was
    /// due. Returns whether it has sent the PING. Must be called regularly.
    pub(super) fn check_timeouts(&self, now: Instant, is_lost: impl FnOnce(Instant) -> bool) -> bool {
        let mut state = self.state.borrow_mut();
        let asked = *state.quiet.get_or_insert(now) + QUIET_MAX;
        if !state.connected || now < asked {
            return false;
        }
        let pings = !std::mem::replace(&mut state.pinged, true);
        if pings {
            state.out.extend_from_slice(PING);
        } else if is_lost(asked) {
            state.stalled = true;
        }
        drop(state);
        self.wake();
        pings
    }

    /// Makes every change to this connection wake the task of `cx`.
    pub(super) fn register(&self, cx: &Context<'_>) {
        self.state.borrow_mut().waker = Some(cx.waker().clone());
    }

    pub(super) fn wake(&self) {
        let waker = self.state.borrow_mut().waker.take();
        waker.into_iter().for_each(Waker::wake);
    }

    fn begin(&self) {
        let mut state = self.state.borrow_mut();
        *state = State { connected: true, closed: state.closed, ..State::default() };
    }

    /// Moves bytes both ways. Ready when the connection has ended.
    fn poll(&self, listener: &impl Listens, stream: &mut ShardStream, read: &mut Read, cx: &mut Context<'_>) -> Poll<()> {
        let mut heard = 0;
        loop {
            if self.is_closed() {
                return Poll::Ready(());
            }
            if heard >= TURN_BYTES && pin!(tokio::task::yield_now()).poll(cx).is_pending() {
                break;
            }
            read.input.reserve(READ_BYTES.max(read.scanner.needed().min(READ_BYTES_MAX)));
            match pin!(stream.read_buf(&mut read.input)).poll(cx) {
                Poll::Ready(Ok(received)) if received > 0 => heard += received,
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => break,
            }
            if !self.hear(listener, read) {
                return Poll::Ready(());
            }
        }
        self.register(cx);
        let mut state = self.state.borrow_mut();
        while !state.out.is_empty() {
            match Pin::new(&mut *stream).poll_write(cx, &state.out) {
                Poll::Ready(Ok(sent)) if sent > 0 => state.out.advance(sent),
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        if state.stalled { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Takes in every complete frame. False when there is no point in listening on.
    fn hear(&self, listener: &impl Listens, read: &mut Read) -> bool {
        loop {
            let frame = match read.scanner.scan(&read.input) {
                Ok(Some(len)) => read.input.split_to(len).freeze(),
                Ok(None) => return true,
                Err(error) => {
                    tracing::warn!(%error, "a shard sent a malformed message");
                    return false;
                }
            };
            if !frame.starts_with(b">") {
                let mut state = self.state.borrow_mut();
                (state.quiet, state.pinged) = (None, false);
            }
            if !listener.frame(&frame) {
                return false;
            }
        }
    }
}

/// Received bytes that are no complete frame yet.
#[derive(Default)]
struct Read {
    input: BytesMut,
    scanner: ReplyScanner,
}

/// The connection's task. It connects along `link` when a connection is wanted, listens, and starts over until the connection is closed.
pub(super) async fn run(listener: Rc<impl Listens>, link: Link) {
    let (wire, mut pause) = (listener.wire(), BACKOFF.0);
    loop {
        poll_fn(|cx| if wire.is_closed() { Poll::Ready(()) } else { listener.poll_wanted(cx) }).await;
        if wire.is_closed() {
            return;
        }
        match connect(&link).await {
            Ok(Connected { mut stream, pass, .. }) => {
                wire.begin();
                listener.begin();
                let (mut read, start) = (Read::default(), Instant::now());
                let served =
                    poll_fn(|cx| contained(CONNECTION, || wire.poll(&*listener, &mut stream, &mut read, cx)).unwrap_or(Poll::Ready(())));
                match pass {
                    Some(mut pass) => tokio::select! {
                        () = served => {}
                        () = pass.ended() => {}
                    },
                    None => served.await,
                }
                drop(stream);
                wire.state.borrow_mut().connected = false;
                listener.end();
                if start.elapsed() > BACKOFF.1 {
                    pause = BACKOFF.0;
                }
            }
            Err(error) => {
                wire.state.borrow_mut().refused = true;
                link.complain(&error);
            }
        }
        if !wire.is_closed() {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(BACKOFF.1);
        }
    }
}

/// How long nothing may be heard before a PING is sent.
const QUIET_MAX: Duration = Duration::from_secs(1);

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// After so many bytes the worker serves its other sockets.
const TURN_BYTES: usize = 128 * 1024;

const READ_BYTES: usize = 8 * 1024;
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The pause after a connection has failed, doubled up to the second value.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
