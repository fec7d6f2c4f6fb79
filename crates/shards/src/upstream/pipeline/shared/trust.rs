//! Whether an idle connection can be relied on.
//!
//! A firewall or NAT between weft and a shard may drop an idle connection and tell neither side. A request sent on it is then lost
//! silently, and for a write weft could only report that the outcome is unknown. So after [`IDLE`] the connection sends a PING first and
//! holds all requests until the answer: one more round trip. If the answer takes longer than [`DOUBT`], weft tries another connection
//! beside this one. The buffered requests leave on the one that answers first.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures::future::{Either, select};
use tokio::io::AsyncWrite;
use weft_routing::primary_term::Pass;
use weft_settings::config::Renewal;

use super::input::Input;
use super::{Due, FlushPolicy, Pending, SharedConn, State};
use crate::transport::ShardStream;
use crate::upstream::conn::link::{Link, connect};
use crate::upstream::conn::server_run::ServerRun;
use crate::upstream::conn::{DOUBT, IDLE, PING};
use crate::upstream::contain::{CONNECTION, contained};

/// What is known of the path to the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// The server has answered recently.
    Fresh,
    /// No reply was expected for a while.
    Stale,
    /// The same, and the connection ends unless a request comes first.
    Spare,
    /// A PING was sent at this time.
    Asked(Instant),
    /// The answer to the PING takes too long.
    Doubted,
    /// Another connection is being tried, or has failed.
    Waiting,
}

impl State {
    /// Whether the buffered requests may be written to `stream`. Sends a PING if one is needed.
    pub(super) fn may_write(&mut self, stream: &mut ShardStream, cx: &mut Context<'_>) -> bool {
        match self.trust {
            Trust::Fresh => return true,
            Trust::Stale | Trust::Spare if self.out.is_empty() => return true,
            Trust::Stale | Trust::Spare => {}
            Trust::Asked(_) | Trust::Doubted | Trust::Waiting => return false,
        }
        match Pin::new(stream).poll_write(cx, PING) {
            Poll::Ready(Ok(sent)) if sent == PING.len() => {
                self.pending.push_front(Pending { due: Due::Life, frames: 1, start: self.written });
                self.trust = Trust::Asked(Instant::now());
            }
            // An idle socket accepts so few bytes, unless it is broken.
            _ => self.stalled = true,
        }
        false
    }

    /// Whether no request is in flight or buffered, here or by a batcher.
    pub(super) fn is_unused(&self) -> bool {
        self.pending.is_empty() && self.gathered == 0 && self.behind == 0
    }

    /// The server has answered the PING.
    pub(super) fn lives(&mut self) {
        if !self.closed {
            self.trust = Trust::Fresh;
        }
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Notes that no reply is expected at `now`. `is_news` says whether replies came since the last time-out check.
    pub(super) fn rests(&mut self, now: Instant, is_news: bool) {
        if is_news || self.idle.is_none() {
            self.idle = Some(now);
        }
        if self.trust == Trust::Fresh && self.idle.is_some_and(|idle| now.saturating_duration_since(idle) >= IDLE) {
            self.trust = Trust::Stale;
        }
    }

    /// Whether the answer to the PING has just become overdue.
    pub(super) fn doubts(&mut self, now: Instant) -> bool {
        let doubts = matches!(self.trust, Trust::Asked(at) if now.saturating_duration_since(at) >= DOUBT.duration());
        if doubts {
            self.trust = Trust::Doubted;
        }
        doubts
    }
}

impl SharedConn {
    /// For how long no reply has come or was expected, by the time-out check at `now`.
    pub(in crate::upstream) fn idle_for(&self, now: Instant) -> Duration {
        let state = self.state.borrow();
        state.idle.filter(|_| state.pending.is_empty()).map_or(Duration::ZERO, |idle| now.saturating_duration_since(idle))
    }

    /// Whether [`hang_up`](Self::hang_up) would close a socket.
    pub(in crate::upstream) fn can_hang_up(&self) -> bool {
        let state = self.state.borrow();
        state.renewal.is_some() && matches!(state.trust, Trust::Fresh | Trust::Stale) && state.is_unused()
    }

    /// Ends the connection if it is idle. The next request connects again.
    pub(in crate::upstream) fn hang_up(&self) {
        let mut state = self.state.borrow_mut();
        if matches!(state.trust, Trust::Fresh | Trust::Stale) && state.is_unused() {
            state.trust = Trust::Spare;
            state.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Like [`poll_serve`](Self::poll_serve). After a panic the connection has ended.
    fn poll_contained(&self, stream: &mut ShardStream, input: &mut Input, cx: &mut Context<'_>) -> Poll<()> {
        contained(CONNECTION, || self.poll_serve(stream, input, cx)).unwrap_or_else(|| {
            self.state.borrow_mut().trust = Trust::Waiting;
            input.settle();
            Poll::Ready(())
        })
    }

    /// Whether the connection has just become doubtful. From now on it waits for the old or a new connection.
    fn is_doubted(&self) -> bool {
        let trust = &mut self.state.borrow_mut().trust;
        let is_doubted = *trust == Trust::Doubted;
        if is_doubted {
            *trust = Trust::Waiting;
        }
        is_doubted
    }

    /// Switches to a new connection, to `run`, if the old one has not answered meanwhile. State that lived in the old one is gone.
    fn changes_over(&self, run: Option<ServerRun>, renewal: Box<Renewal>) -> bool {
        let state = self.state.borrow();
        if state.trust != Trust::Waiting || state.closed {
            return false;
        }
        drop(state);
        if self.pace == FlushPolicy::Immediate {
            // Its user relies on state that the server keeps for the connection.
            self.fail_all();
        }
        let mut state = self.state.borrow_mut();
        if matches!(state.pending.front(), Some(Pending { due: Due::Life, .. })) {
            state.pending.pop_front();
        }
        state.losses += 1;
        drop(state);
        self.begins(run, renewal);
        true
    }

    /// Resets the state for a new connection, to `run`.
    pub(super) fn begins(&self, run: Option<ServerRun>, renewal: Box<Renewal>) {
        let mut state = self.state.borrow_mut();
        state.seen = (state.answered, None);
        (state.trust, state.idle, state.stalled, state.run) = (Trust::Fresh, None, false, run);
        self.timed.set(None);
        state.partial = None;
        state.renewal = Some(renewal);
    }
}

/// Serves on `stream`, or on one that replaces it, until the connection has ended.
pub(super) async fn serve(conn: &SharedConn, link: &Link, mut stream: ShardStream, pass: Option<Pass>) {
    let (mut input, mut _pass) = (Input::default(), pass);
    loop {
        poll_fn(|cx| conn.poll_contained(&mut stream, &mut input, cx)).await;
        if !conn.is_doubted() {
            return;
        }
        let another = {
            let served = poll_fn(|cx| conn.poll_contained(&mut stream, &mut input, cx));
            match select(pin!(served), pin!(connect(link))).await {
                Either::Left(_) if conn.state.borrow().trust == Trust::Doubted => None,
                Either::Left(_) => return,
                Either::Right((another, _)) => another.ok(),
            }
        };
        if let Some(another) = another
            && conn.changes_over(another.run, another.renewal)
        {
            (stream, input, _pass) = (another.stream, Input::default(), another.pass);
        }
    }
}
