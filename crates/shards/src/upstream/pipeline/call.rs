//! Awaiting replies on a shared connection, for the paths that are not hot.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Instant;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use weft_redis::resp::{Frame, to_owned_frame};

use super::shared::{ReplySink, SharedConn};
use super::write_batcher::WriteBatcher;
use crate::upstream::conn::server_run::ServerRun;
use crate::upstream::delimiter;
use crate::upstream::error::UpstreamError;
use crate::upstream::reply_room::{self, ReplyRoom};

/// Sends `requests` adjacent to each other on `conn` and returns the reply frame of each.
///
/// Dropping the future does not cancel the requests. Their replies are then ignored.
///
/// # Errors
/// When the connection could not be made or was lost. No reply is known then; see [`UpstreamError`].
pub async fn call(conn: &Rc<SharedConn>, requests: &[impl Frame]) -> Result<Vec<Bytes>, UpstreamError> {
    call_noting(conn, requests, &mut None).await
}

/// Like [`call`]. Also sets `run` to the run of the server that the requests were sent to, answered or not. `None` means unknown.
///
/// # Errors
/// As [`call`].
pub fn call_noting<'a>(
    conn: &'a Rc<SharedConn>,
    requests: &'a [impl Frame],
    run: &'a mut Option<ServerRun>,
) -> impl Future<Output = Result<Vec<Bytes>, UpstreamError>> {
    exchange(conn, requests, run, Effect::Any)
}

/// Sends what `write` appends at once, so that several calls keep their order. The future gives the `frames` replies, if all of them come.
pub fn call_written(conn: &Rc<SharedConn>, frames: u32, write: impl FnOnce(&mut Vec<u8>)) -> LocalBoxFuture<'static, Option<Vec<Bytes>>> {
    let sent = call_by(conn, frames, true, |sink| {
        if conn.send(sink, 0, frames, write) && frames > 0 {
            conn.delimit_last();
        }
    });
    Box::pin(async move { sent.replies().await.ok()? })
}

/// Lets `send` put requests on `conn` at once, in any of its ways. So many `frames` will answer them.
pub fn call_by<F: FnOnce(Rc<dyn ReplySink>)>(conn: &Rc<SharedConn>, frames: u32, only_read: bool, send: F) -> SentCall {
    let call = Call::on(conn, frames as usize, only_read);
    send(Rc::<Call>::clone(&call));
    SentCall { call, frames }
}

/// Requests that [`call_by`] has sent.
pub struct SentCall {
    call: Rc<Call>,
    frames: u32,
}

impl SentCall {
    /// Their replies, or `None` if they have to be sent again: they did not run, or they only read and there was no room for the replies.
    ///
    /// # Errors
    /// As [`call`].
    pub async fn replies(self) -> Result<Option<Vec<Bytes>>, UpstreamError> {
        Ok(self.call.answered(self.frames as usize).await?.filter(|_| self.call.state.borrow().dropped == 0))
    }
}

/// What is known of the requests of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::upstream) enum Effect {
    Any,
    /// They are repeated when there is room for their replies, whatever else the running task does.
    Reads,
    /// A replica refuses them, so they need no role check.
    Writes,
}

pub(in crate::upstream) async fn exchange(
    conn: &Rc<SharedConn>,
    requests: &[impl Frame],
    run: &mut Option<ServerRun>,
    effect: Effect,
) -> Result<Vec<Bytes>, UpstreamError> {
    loop {
        let call = Call::on(conn, requests.len(), effect == Effect::Reads);
        let sink: Rc<dyn ReplySink> = Rc::<Call>::clone(&call);
        let (frames, put) = (requests.len() as u32, |out: &mut Vec<u8>| write(requests, out));
        let is_sent = if effect == Effect::Writes { conn.send_unchecked(sink, frames, put) } else { conn.send(sink, 0, frames, put) };
        if is_sent && delimiter::needs_any(requests) {
            conn.delimit_last();
        }
        let answered = call.answered(requests.len()).await;
        let (dropped, room) = {
            let mut state = call.state.borrow_mut();
            *run = state.run.take();
            (state.dropped, state.room.take())
        };
        match room {
            Some(room) if dropped > 0 && answered.is_ok() => {
                if !Box::pin(poll_fn(|cx| room.poll_reserve(dropped, cx))).await {
                    return Err(reply_room::refuse());
                }
            }
            _ => return answered?.ok_or(UpstreamError::NotSent),
        }
    }
}

/// Sends `requests` in one batch with others and returns the reply frame of each. `None` means that nothing ran. `conn` must have just said
/// that it is ready.
///
/// # Errors
/// As [`call`].
pub async fn call_armed(conn: &WriteBatcher, requests: &[impl Frame]) -> Result<Option<Vec<Bytes>>, UpstreamError> {
    let call = Call::on(conn.conn(), requests.len(), false);
    let sink: Rc<dyn ReplySink> = Rc::<Call>::clone(&call);
    conn.send(sink, 0, requests.len() as u32, |out| write(requests, out));
    call.answered(requests.len()).await
}

fn write(requests: &[impl Frame], out: &mut Vec<u8>) {
    requests.iter().flat_map(Frame::pieces).for_each(|piece| out.extend_from_slice(piece));
}

/// Collects the frames of one [`call`]. The connection holds one reference, the caller's future the other.
struct Call {
    conn: Rc<SharedConn>,
    only_reads: bool,
    state: RefCell<State>,
}

struct State {
    frames: Vec<Bytes>,
    failure: Option<UpstreamError>,
    /// The lock set was not empty: nothing ran.
    declined: bool,
    /// The run of the server that the requests were sent to.
    run: Option<ServerRun>,
    room: Option<Rc<dyn ReplyRoom>>,
    /// How many bytes of the replies were dropped, because there was no room for them.
    dropped: usize,
    waker: Option<Waker>,
}

impl Call {
    fn on(conn: &Rc<SharedConn>, frames: usize, only_reads: bool) -> Rc<Self> {
        let (frames, room) = (Vec::with_capacity(frames), reply_room::current());
        let state = State { frames, failure: None, declined: false, run: None, room, dropped: 0, waker: None };
        Rc::new(Self { conn: Rc::clone(conn), only_reads, state: RefCell::new(state) })
    }

    /// The `count` frames, or `None` if the lock set was not empty.
    async fn answered(&self, count: usize) -> Result<Option<Vec<Bytes>>, UpstreamError> {
        let _timer = self.conn.meter.slow_replies.time(Instant::now());
        poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            if let Some(error) = state.failure {
                return Poll::Ready(Err(error));
            }
            if state.declined {
                return Poll::Ready(Ok(None));
            }
            if state.frames.len() == count {
                return Poll::Ready(Ok(Some(std::mem::take(&mut state.frames))));
            }
            state.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.borrow_mut();
        change(&mut state);
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
    }
}

impl ReplySink for Call {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        self.large_frame(0, to_owned_frame(frame));
    }

    fn large_frame(&self, _ticket: u64, frame: Bytes) {
        self.change(|state| {
            state.frames.push(frame);
            state.run = self.conn.run();
        });
    }

    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.state.borrow().room.clone()
    }

    fn gives_up(&self, _ticket: u64) -> bool {
        self.state.borrow().room.as_ref().is_some_and(|room| self.only_reads || room.is_for_reads())
    }

    fn dropped(&self, ticket: u64, len: usize) {
        if !self.gives_up(ticket) {
            return self.failed(ticket, UpstreamError::MaybeApplied);
        }
        self.state.borrow_mut().dropped += len;
        self.large_frame(ticket, Bytes::new());
    }

    fn failed(&self, _ticket: u64, error: UpstreamError) {
        self.change(|state| {
            state.failure = Some(error);
            state.run = self.conn.run();
        });
    }

    fn declined(&self, _ticket: u64) {
        self.change(|state| state.declined = true);
    }
}
