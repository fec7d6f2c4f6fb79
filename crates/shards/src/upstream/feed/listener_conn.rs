//! The common part of connections on which a worker mostly listens.
//!
//! It moves bytes both ways and connects again after a loss. While no reply comes it sends a PING, which finds out a connection that
//! hangs. Pushes do not count, because they would put off the time-out of a request for ever.
//!
//! It also sends AUTH when the password changes, and keeps the reply from the listener.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use futures::future::OptionFuture;
use tokio::io::{AsyncReadExt, AsyncWrite};
use weft_redis::resp::{ReplyScanner, Request, ServerError};
use weft_routing::primary_term::Pass;
use weft_settings::config::Renewal;

use crate::transport::ShardStream;
use crate::upstream::conn::link::{Connected, Link, connect_listener};
use crate::upstream::contain::{CONNECTION, contained};

/// What one kind of listening connection does with its frames.
pub(in crate::upstream) trait Listens {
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
    /// Whether it takes pushes in the form of RESP2, as arrays.
    const TAKES_ARRAYS: bool = false;
    /// An AUTH was sent behind its requests.
    fn note_login(&self) {}
    /// That AUTH has all of its replies.
    fn end_login(&self) {}
    /// Whether the frame answers that AUTH. `is_next` says so for a listener whose requests get one reply each.
    fn answers_login(&self, _frame: &[u8], is_next: bool) -> bool {
        is_next
    }
}

thread_local! {
    /// How many bytes the outputs of clients have grown by, since the turn of a connection has begun.
    static FANNED_OUT: Cell<usize> = const { Cell::new(0) };
}

/// Notes that a frame which is being taken in has put `bytes` into a client's output. When that adds up, the connection ends its turn, so
/// that the clients' sessions can write.
pub fn note_fan_out(bytes: usize) {
    FANNED_OUT.set(FANNED_OUT.get().saturating_add(bytes));
}

fn has_fanned_out_enough() -> bool {
    FANNED_OUT.get() >= TURN_FAN_OUT_BYTES
}

/// A connection that is made again after each loss, until it is closed.
#[derive(Default)]
pub(in crate::upstream) struct ListenerConn {
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    out: BytesMut,
    connected: bool,
    /// The requests that were sent, and the replies to them.
    sent: u64,
    answered: u64,
    /// The number of the last AUTH among the requests.
    login: u64,
    renewal: Option<Box<Renewal>>,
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

impl State {
    fn send(&mut self, request: &[u8]) {
        self.out.extend_from_slice(request);
        self.sent += 1;
    }
}

impl ListenerConn {
    pub(in crate::upstream) fn is_connected(&self) -> bool {
        self.state.borrow().connected
    }

    /// Whether the server can be expected to answer soon: the last attempt to connect has not failed, and no PING is long overdue.
    pub(in crate::upstream) fn is_answered(&self) -> bool {
        let state = self.state.borrow();
        !state.refused && (!state.connected || state.quiet.is_none_or(|since| since.elapsed() < QUIET_MAX * 4))
    }

    pub(in crate::upstream) fn is_closed(&self) -> bool {
        self.state.borrow().closed
    }

    /// Ends the connection for good.
    pub(in crate::upstream) fn close(&self) {
        self.state.borrow_mut().closed = true;
        self.wake();
    }

    /// Sends the `bytes` of one request, if there is a connection.
    pub(in crate::upstream) fn send(&self, bytes: &[u8]) {
        self.state.borrow_mut().send(bytes);
        self.wake();
    }

    /// Sends a PING when nothing was heard for a while. Gives the connection up when `is_lost` says so for the time since the answer was
    /// due. Returns whether it has sent the PING. Must be called regularly.
    pub(in crate::upstream) fn check_timeouts(&self, now: Instant, is_lost: impl FnOnce(Instant) -> bool) -> bool {
        let mut state = self.state.borrow_mut();
        let asked = *state.quiet.get_or_insert(now) + QUIET_MAX;
        if !state.connected || now < asked {
            return false;
        }
        let pings = !std::mem::replace(&mut state.pinged, true);
        if pings {
            state.send(PING);
        } else if is_lost(asked) {
            state.stalled = true;
        }
        drop(state);
        self.wake();
        pings
    }

    /// Makes every change to this connection wake the task of `cx`.
    pub(in crate::upstream) fn register(&self, cx: &Context<'_>) {
        self.state.borrow_mut().waker = Some(cx.waker().clone());
    }

    pub(in crate::upstream) fn wake(&self) {
        let waker = self.state.borrow_mut().waker.take();
        waker.into_iter().for_each(Waker::wake);
    }

    /// Sends AUTH if the password has changed.
    fn renew(&self, listener: &impl Listens) {
        let mut state = self.state.borrow_mut();
        let Some(words) = state.renewal.as_mut().and_then(|renewal| renewal.due(Instant::now())) else { return };
        let auth = [Request::new(&words).bytes(), Renewal::END].concat();
        state.send(&auth);
        state.login = state.sent;
        drop(state);
        listener.note_login();
        self.wake();
    }

    fn begin(&self, renewal: Box<Renewal>) {
        let mut state = self.state.borrow_mut();
        *state = State { connected: true, closed: state.closed, renewal: Some(renewal), ..State::default() };
    }

    /// Moves bytes both ways. Ready when the connection has ended.
    fn poll(&self, listener: &impl Listens, stream: &mut ShardStream, read: &mut Read, cx: &mut Context<'_>) -> Poll<()> {
        let mut heard = 0;
        FANNED_OUT.set(0);
        loop {
            if self.is_closed() || !self.hear(listener, read) {
                return Poll::Ready(());
            }
            if (heard >= TURN_BYTES || has_fanned_out_enough()) && pin!(tokio::task::yield_now()).poll(cx).is_pending() {
                break;
            }
            read.input.reserve(READ_BYTES.max(read.scanner.needed().min(READ_BYTES_MAX)));
            match pin!(stream.read_buf(&mut read.input)).poll(cx) {
                Poll::Ready(Ok(received)) if received > 0 => heard += received,
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => break,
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

    /// Takes in the complete frames, as far as the turn allows. False when there is no point in listening on.
    fn hear<L: Listens>(&self, listener: &L, read: &mut Read) -> bool {
        while !has_fanned_out_enough() {
            let mut frame = match read.scanner.scan(&read.input) {
                Ok(Some(len)) => read.input.split_to(len),
                Ok(None) => return true,
                Err(error) => {
                    tracing::warn!(%error, "a shard sent a malformed message");
                    return false;
                }
            };
            if L::TAKES_ARRAYS
                && let Some(kind @ b'>') = frame.first_mut()
            {
                *kind = b'*';
            }
            let frame = frame.freeze();
            if !frame.starts_with(b">") {
                let mut state = self.state.borrow_mut();
                (state.quiet, state.pinged) = (None, false);
                // A line of MONITOR begins with the time, and answers nothing.
                let is_reply = !matches!(frame[..], [b'+', b'0'..=b'9', ..]);
                state.answered += u64::from(is_reply);
                let is_next = is_reply && state.answered == state.login;
                if let Some(renewal) = state.renewal.as_mut().filter(|renewal| renewal.is_asked())
                    && listener.answers_login(&frame, is_next)
                {
                    match renewal.ends(&frame) {
                        true => listener.end_login(),
                        false => state.answered -= u64::from(is_reply),
                    }
                    continue;
                }
            }
            if !listener.frame(&frame) {
                return false;
            }
        }
        true
    }
}

/// Received bytes that are no complete frame yet.
#[derive(Default)]
struct Read {
    input: BytesMut,
    scanner: ReplyScanner,
}

/// The connection's task. It connects along `link` when a connection is wanted, listens, and starts over until the connection is closed.
pub(in crate::upstream) async fn run(listener: Rc<impl Listens>, link: Link) {
    let (wire, mut pause) = (listener.wire(), BACKOFF.0);
    loop {
        poll_fn(|cx| if wire.is_closed() { Poll::Ready(()) } else { listener.poll_wanted(cx) }).await;
        if wire.is_closed() {
            return;
        }
        match connect_listener(&link).await {
            Ok(Connected { mut stream, mut pass, renewal, .. }) => {
                wire.begin(renewal);
                listener.begin();
                let (mut read, start) = (Read::default(), Instant::now());
                let served =
                    poll_fn(|cx| contained(CONNECTION, || wire.poll(&*listener, &mut stream, &mut read, cx)).unwrap_or(Poll::Ready(())));
                tokio::select! {
                    () = served => {}
                    () = stay_authenticated(&*listener) => {}
                    Some(()) = OptionFuture::from(pass.as_mut().map(Pass::ended)) => {}
                }
                drop((stream, pass));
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

/// Whether `frame` answers the PING of a connection that sends no write. A server that cannot save refuses PING, but goes on reporting.
pub(in crate::upstream) fn answers_ping(frame: &[u8]) -> bool {
    frame == b"+PONG\r\n" || ServerError::Misconf.matches(frame)
}

/// Never returns.
async fn stay_authenticated(listener: &impl Listens) {
    loop {
        tokio::time::sleep(Renewal::LOOK).await;
        listener.wire().renew(listener);
    }
}

/// How long nothing may be heard before a PING is sent.
const QUIET_MAX: Duration = Duration::from_secs(1);

pub(super) const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// After so many bytes the worker serves its other sockets.
const TURN_BYTES: usize = 128 * 1024;

/// The same for the bytes that clients have got copies of.
const TURN_FAN_OUT_BYTES: usize = 4 * 1024 * 1024;

const READ_BYTES: usize = 8 * 1024;
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The pause after a connection has failed, doubled up to the second value.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
