//! Hot path: the shared connection to a shard, pipelining the requests of all sessions of a worker.
//!
//! One task owns the socket. Sessions append their requests to its output buffer and wake it. The task then sends all buffered requests in
//! one write. With [`FlushPolicy::Coalesce`] it first yields, so that the worker polls its other sockets, if that has recently brought more
//! requests (see `flush_delay`). Where many clients send one request each, nearly twice as many requests leave together, and the shard
//! reads and answers them at once.
//!
//! Adjacent SETs without options are merged into one MSET if their senders use [`send_set`](SharedConn::send_set).
//!
//! Replies go to their sinks in order. Small ones are slices of the read buffer. Large ones get memory of their own, which is not copied
//! and counts against what clients may hold. The task connects when the first request comes, and again after a failure. It never sends a
//! request a second time.
//!
//! On a connection to a static shard, a check goes before the requests that leave together. It finds out whether the server still is a
//! primary (see [`Handshake::role_check`](crate::upstream::Handshake)). If it is a replica, nothing that it answers afterwards counts. Requests that
//! a replica refuses by itself [need no check](SharedConn::send_unchecked).
//!
//! A read's lock check can serve as that check, so it costs no further command: the check of its own lock, or that of the participant's
//! lock set (see `txn::lock_set`). The first request that needs a check puts it into the output. The following ones share it as long as
//! none of its bytes was sent. After that the next request brings its own check, because the shard may have answered the old one before
//! that request was made.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::io::AsyncWrite;
use weft_metrics::{Counter, Failure, WorkerMetrics};
use weft_redis::resp::{Request, SendBuffer};
use weft_routing::primary_term::PrimaryTerm;
use weft_settings::config::Renewal;
use weft_settings::ways::Optimization;

use self::delimited::PlacedCut;
use self::input::Input;
pub use self::input::LARGE_FRAME_BYTES;
use self::late::Partial;
pub use self::lock_set::LockSet;
use self::multi::Multi;
use self::runs::Runs;
pub use self::runs::{Coding, RunScript};
pub use self::sink::ReplySink;
pub use self::split::ReplyPart;
use self::trust::Trust;
use super::batch::Batch;
use super::flush_delay::FlushDelay;
use super::lock_set_backoff::LockSetBackoff;
use crate::transport::ShardStream;
use crate::upstream::conn::PING;
use crate::upstream::conn::link::Link;
use crate::upstream::conn::meter::Meter;
use crate::upstream::conn::server_run::ServerRun;
use crate::upstream::error::UpstreamError;

mod congestion;
mod delimited;
mod input;
mod large_reply;
mod late;
mod lock_set;
mod multi;
mod runs;
mod sink;
mod split;
mod task;
#[cfg(test)]
pub(in crate::upstream) mod tests;
mod trust;

/// When a connection sends its buffered requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushPolicy {
    /// As soon as its task runs.
    Immediate,
    /// After the worker has polled its other sockets once more. The connection does not wait if many requests are buffered already, or if
    /// waiting has recently brought no more.
    Coalesce,
}

/// A pipelined connection; cheap to share inside its worker.
pub struct SharedConn {
    pace: FlushPolicy,
    /// Goes before requests that do not bring a check of their own.
    role_check: Option<Request>,
    primary_term: Option<PrimaryTerm>,
    /// How long one reply may take to arrive before later requests wait for it: a tenth of the time-out.
    overdue: Duration,
    counts: Arc<WorkerMetrics>,
    pub(super) meter: Rc<Meter>,
    /// The round trip that is timed: when its requests left, and the stream offset of their end.
    timed: Cell<Option<(Instant, u64)>>,
    state: RefCell<State>,
}

struct State {
    /// Bytes to be written, whole requests only. The first byte has the stream offset `written`.
    out: SendBuffer,
    written: u64,
    /// SETs that are buffered behind `out`.
    sets: Batch,
    /// Runs that are buffered behind those.
    runs: Runs,
    /// A MULTI that is buffered behind those. It moves to `out` when it is full, so its size needs no other limit.
    multi: Option<Rc<Multi>>,
    /// The expected replies, in the order of their requests.
    pending: VecDeque<Pending>,
    /// The cuts for those of them that have delimiters, in the same order.
    cuts: VecDeque<PlacedCut>,
    /// How often the connection was lost. State that lived in it (a watch) is gone when this has changed.
    losses: u64,
    lock_set: LockSet,
    lock_set_backoff: LockSetBackoff,
    /// The stream offset of the last request that checks the server's role.
    role_checked_at: Option<u64>,
    /// The server has refused the last such check, for example because it has too few replicas.
    refuses_writes: bool,
    /// The number of requests that have left together last.
    last_gathered: usize,
    /// The number of buffered requests, and whether they wait for more.
    gathered: usize,
    flush_delay: FlushDelay,
    /// Wakes the connection's task. None while the task has yielded: it runs again in any case.
    waker: Option<Waker>,
    /// Bytes buffered elsewhere that will be appended.
    behind: usize,
    /// Sessions that wait for room in `out`.
    room: Vec<Waker>,
    /// The number of replies and parts of replies received; pushes do not count. `seen` is the number at the last time-out check, and when
    /// that check found it changed. So the time-out needs no clock reading for each request.
    answered: u64,
    seen: (u64, Option<Instant>),
    /// That number when the server was nudged last.
    nudged: Option<u64>,
    /// The reply of which only a part has arrived.
    partial: Option<Partial>,
    trust: Trust,
    /// Since when no reply is expected, to the precision of the time-out checks.
    idle: Option<Instant>,
    /// Set by the time-out check: the connection must be given up.
    stalled: bool,
    closed: bool,
    /// The run of the server that it is connected to. After a loss it stays until every sink has been told.
    run: Option<ServerRun>,
    /// `None` while it is not connected.
    renewal: Option<Box<Renewal>>,
}

struct Pending {
    due: Due,
    frames: u32,
    /// The stream offset of the request's first byte.
    start: u64,
}

/// What an expected frame answers.
enum Due {
    /// A check of the lock set.
    LockSet,
    /// A check of the server's role.
    Role,
    /// The request sent with `ticket`.
    Frame { sink: Rc<dyn ReplySink>, ticket: u64, condition: Condition },
    /// The same, sent to a server that had become a replica. `is_told`: the sink has heard that no further frame will come.
    Doubtful { sink: Rc<dyn ReplySink>, ticket: u64, is_told: bool },
    /// SETs that were merged.
    Sets(Box<Batch>),
    /// A PING.
    Life,
    /// An AUTH.
    Login,
}

/// What must hold when a reply arrives, so that it counts.
#[derive(Clone, Copy)]
enum Condition {
    None,
    EmptyLockSet,
    /// The frame answers a check of the server's role.
    Primary,
}

impl SharedConn {
    /// A connection along `link`, whose task ends after [`close`](Self::close).
    pub fn open(link: Link, pace: FlushPolicy) -> Rc<Self> {
        let conn = Rc::new(Self {
            pace,
            // The users of the others send nothing that a replica would answer.
            role_check: link.handshake.role_check.clone().filter(|_| pace == FlushPolicy::Coalesce),
            primary_term: link.primary_term.clone(),
            overdue: link.config.reply_timeout / 10,
            counts: Arc::clone(&link.counts),
            meter: Rc::clone(&link.meter),
            timed: Cell::new(None),
            state: RefCell::new(State {
                out: SendBuffer::default(),
                written: 0,
                sets: Batch::default(),
                runs: Runs::default(),
                multi: None,
                pending: VecDeque::new(),
                cuts: VecDeque::new(),
                losses: 0,
                lock_set: LockSet::default(),
                lock_set_backoff: LockSetBackoff::default(),
                role_checked_at: None,
                refuses_writes: false,
                last_gathered: 0,
                waker: None,
                gathered: 0,
                flush_delay: FlushDelay::new(),
                behind: 0,
                room: Vec::new(),
                answered: 0,
                seen: (0, None),
                nudged: None,
                partial: None,
                trust: Trust::Fresh,
                idle: None,
                stalled: false,
                closed: false,
                run: None,
                renewal: None,
            }),
        });
        tokio::task::spawn_local(task::run(Rc::clone(&conn), link));
        conn
    }

    /// Sends the whole requests that `write` appends. `frames` frames in all will answer them; each goes to `sink` with `ticket`. Like the
    /// methods below, it returns whether the connection is open. If not, `sink` gets [`declined`](ReplySink::declined). Without frames,
    /// nothing is sent.
    ///
    /// If a request may need a delimiter, the caller calls [`delimit_last`](Self::delimit_last) next.
    #[inline(always)]
    pub fn send(&self, sink: Rc<dyn ReplySink>, ticket: u64, frames: u32, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        if frames == 0 {
            return !self.state.borrow().closed;
        }
        self.gather(sink, ticket, |state, sink| {
            if let Some(check) = &self.role_check
                && state.needs_role_check()
            {
                state.append_check(Due::Role, 1, |out| out.extend_from_slice(check.bytes()));
            }
            state.append(Due::Frame { sink, ticket, condition: Condition::None }, frames, write);
        })
    }

    /// Whether the next request would need a role check, and the server is likely to accept one.
    #[inline(always)]
    pub fn wants_role_check(&self) -> bool {
        let state = self.state.borrow();
        self.role_check.is_some() && state.needs_role_check() && !state.refuses_writes
    }

    /// Like [`send`](Self::send), for requests of which the first is a write that changes nothing. That one serves as the role check.
    pub fn send_with_role_check(&self, sink: Rc<dyn ReplySink>, ticket: u64, frames: u32, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.gather(sink, ticket, |state, sink| {
            state.append_check(Due::Frame { sink, ticket, condition: Condition::Primary }, frames, write)
        })
    }

    /// Like [`send`](Self::send), without the role check. The replies themselves must show whether the server is a primary.
    pub fn send_unchecked(&self, sink: Rc<dyn ReplySink>, frames: u32, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.gather(sink, 0, |state, sink| state.append(Due::Frame { sink, ticket: 0, condition: Condition::None }, frames, write))
    }

    /// Sends a SET without options, merged with adjacent ones. `pair` is the key and the value, encoded as in its frame.
    pub fn send_set(&self, sink: Rc<dyn ReplySink>, ticket: u64, pair: &[u8]) -> bool {
        self.gather(sink, ticket, |state, sink| {
            if state.sets.is_full() {
                state.join_sets();
            }
            state.sets.push_sets(sink, ticket, 1, |out| out.extend_from_slice(pair));
        })
    }

    /// Sends the one read-only request that `write` appends, behind a lock set check. `check` is a request whose answer is `:0` if the lock
    /// set is empty. Otherwise `sink` gets [`declined`](ReplySink::declined) in place of the reply.
    #[inline(always)]
    pub fn send_behind_lock_set(&self, sink: Rc<dyn ReplySink>, ticket: u64, check: &[u8], write: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.gather(sink, ticket, |state, sink| {
            if state.check_lock_set(check) {
                self.counts.count(Counter::WayLockSetRead);
            }
            state.append(Due::Frame { sink, ticket, condition: Condition::EmptyLockSet }, 1, write);
        })
    }

    /// Buffers a request with `put`, or tells `sink` that the connection is closed.
    #[inline(always)]
    fn gather(&self, sink: Rc<dyn ReplySink>, ticket: u64, put: impl FnOnce(&mut State, Rc<dyn ReplySink>)) -> bool {
        let mut state = self.state.borrow_mut();
        if state.closed {
            drop(state);
            sink.declined(ticket);
            return false;
        }
        state.gathered += 1;
        put(&mut state, sink);
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
        true
    }

    /// Whether the next read should rely on the lock set: other requests are likely to share that check, and it is likely to pass.
    #[inline(always)]
    pub fn prefers_lock_set(&self) -> bool {
        let mut state = self.state.borrow_mut();
        let is_shared = state.last_gathered.max(state.gathered) >= LOCK_SET_SHARERS_MIN;
        Optimization::LockSet.is_taken(is_shared && state.lock_set_backoff.admit())
    }

    /// How often the connection was lost. State that the server keeps for it (a watch) holds only while this stays the same.
    pub fn losses(&self) -> u64 {
        self.state.borrow().losses
    }

    /// The run of the server that the connection leads to. For a sink that is being told of a frame or a failure, it is the run that its
    /// request was sent to.
    pub(in crate::upstream) fn run(&self) -> Option<ServerRun> {
        self.state.borrow().run.clone()
    }

    /// Ends the connection as soon as the requests that have left are answered. The others, and later ones, are given back.
    pub fn close(&self) {
        let mut state = self.state.borrow_mut();
        state.closed = true;
        // Nothing more is written.
        state.trust = Trust::Waiting;
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
    }

    /// Ends the connection although replies are due.
    pub(in crate::upstream) fn cut(&self) {
        let mut state = self.state.borrow_mut();
        state.stalled = true;
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
    }

    /// Whether at least `pending_bytes_max` bytes wait to be written.
    #[inline(always)]
    pub fn is_full(&self, pending_bytes_max: usize) -> bool {
        let state = self.state.borrow();
        state.out.len() + state.sets.size() + state.runs.size() + state.behind >= pending_bytes_max
    }

    /// Ready when the connection is not [full](Self::is_full). Otherwise wakes `cx` when that may have changed.
    pub fn poll_room(&self, cx: &Context<'_>, pending_bytes_max: usize) -> Poll<()> {
        if !self.is_full(pending_bytes_max) {
            return Poll::Ready(());
        }
        self.state.borrow_mut().room.push(cx.waker().clone());
        Poll::Pending
    }

    /// Notes that `bytes` more are buffered elsewhere, to be sent on this connection.
    pub(in crate::upstream) fn note_behind(&self, bytes: usize) {
        self.state.borrow_mut().behind += bytes;
    }

    /// Notes that `bytes` of them are sent now, or never.
    pub(in crate::upstream) fn forget_behind(&self, bytes: usize) {
        let room = {
            let mut state = self.state.borrow_mut();
            state.behind = state.behind.saturating_sub(bytes);
            std::mem::take(&mut state.room)
        };
        room.into_iter().for_each(Waker::wake);
    }

    /// Gives the connection up if replies are due and `is_lost` says so for the time since the last one. Tells the first sender that waits.
    /// Must be called regularly.
    pub fn check_timeouts(&self, now: Instant, is_lost: impl FnOnce(Instant) -> bool) {
        let mut state = self.state.borrow_mut();
        state.look_at_partial(now, self.overdue);
        let (answered, since) = state.seen;
        let mut stuck = Vec::new();
        let has_nudged = since.is_some() && answered == state.answered && state.nudge();
        if answered != state.answered {
            self.meter.breaker.note_reply();
        }
        match since {
            _ if state.pending.is_empty() => {
                state.seen = (state.answered, None);
                let is_news = answered != state.answered;
                state.rests(now, is_news);
            }
            Some(since) if answered == state.answered => {
                self.meter.breaker.note_silence(now.saturating_duration_since(since), true);
                state.stalled |= is_lost(since);
                stuck = state.senders();
            }
            _ => state.seen = (state.answered, Some(now)),
        }
        self.counts.add(Counter::UpstreamNudged, has_nudged.into());
        let has_renewed = state.renew(now);
        let waker = if state.doubts(now) || state.stalled || has_renewed || has_nudged { state.waker.take() } else { None };
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        stuck.iter().for_each(|(sink, ticket)| sink.note_stuck(*ticket));
    }

    /// Fails all expected replies and empties the buffers.
    fn fail_all(&self) {
        let closed = self.state.borrow().closed;
        self.end_all(closed);
    }

    /// The same. If it `gives_back`, the requests that have not left go back to their senders.
    fn end_all(&self, gives_back: bool) {
        let (pending, written, room) = {
            let mut state = self.state.borrow_mut();
            state.join_sets();
            state.join_runs(&self.counts);
            state.join_multi();
            let written = state.written;
            state.written += state.out.len() as u64;
            state.out = SendBuffer::default();
            state.gathered = 0;
            state.seen = (state.answered, None);
            state.stalled = false;
            if state.trust != Trust::Spare {
                self.meter.breaker.note_end(false);
            }
            (state.trust, state.idle) = (Trust::Fresh, None);
            state.losses += 1;
            state.cuts.clear();
            state.partial = None;
            state.renewal = None;
            state.lock_set.forget();
            state.role_checked_at = None;
            (std::mem::take(&mut state.pending), written, std::mem::take(&mut state.room))
        };
        if pending.front().is_some_and(|next| next.is_asked(written)) {
            self.meter.fail(Failure::Lost);
        }
        for entry in pending {
            let error = if entry.start < written { UpstreamError::MaybeApplied } else { UpstreamError::NotSent };
            match entry.due {
                Due::LockSet | Due::Role | Due::Life | Due::Login => {}
                Due::Doubtful { is_told: true, .. } => {}
                Due::Doubtful { sink, ticket, .. } => sink.failed(ticket, error),
                // The shard may have another server, or take another connection.
                Due::Frame { sink, ticket, .. } if gives_back && error == UpstreamError::NotSent => sink.declined(ticket),
                Due::Sets(sets) if gives_back && error == UpstreamError::NotSent => sets.give_back(),
                Due::Frame { sink, ticket, .. } => sink.failed(ticket, error),
                Due::Sets(sets) => sets.fail(error),
            }
        }
        self.state.borrow_mut().run = None;
        room.into_iter().for_each(Waker::wake);
    }

    fn poll_wanted(&self, cx: &Context<'_>) -> Poll<()> {
        self.register(cx);
        let state = self.state.borrow();
        if state.closed || state.gathered > 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        self.register(cx);
        if self.state.borrow().closed { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Moves bytes both ways until neither side can go on. Ready when the connection has ended.
    fn poll_serve(&self, stream: &mut ShardStream, input: &mut Input, cx: &mut Context<'_>) -> Poll<()> {
        if !self.gathers(cx) {
            // Register first: a request sent from here on, even by a sink below, then wakes this task again.
            self.register(cx);
            if self.poll_write(stream, cx).is_ready() {
                return Poll::Ready(());
            }
        }
        if self.poll_read(stream, input, cx).is_ready() {
            return Poll::Ready(());
        }
        let state = self.state.borrow();
        let is_over = state.trust == Trust::Doubted || state.trust == Trust::Spare && state.is_unused();
        if state.stalled || is_over || (state.closed && state.is_answered()) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether to yield before sending. The task then runs again after the worker has polled its sockets.
    fn gathers(&self, cx: &mut Context<'_>) -> bool {
        let mut state = self.state.borrow_mut();
        let gathered = state.gathered;
        let gathers = self.pace == FlushPolicy::Coalesce && state.flush_delay.poll_leave(gathered, cx).is_pending();
        if gathers {
            state.waker = None;
        }
        gathers
    }

    /// Times the requests before the stream offset `end`, which leave now.
    #[cold]
    fn begin_timing(&self, end: u64) {
        if self.timed.get().is_none() {
            self.meter.wants_sample.set(false);
            self.timed.set(Some((Instant::now(), end)));
        }
    }

    fn register(&self, cx: &Context<'_>) {
        let mut state = self.state.borrow_mut();
        if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            state.waker = Some(cx.waker().clone());
        }
    }

    fn poll_write(&self, stream: &mut ShardStream, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.borrow_mut();
        state.join_sets();
        state.join_runs(&self.counts);
        state.join_multi();
        if state.trust != Trust::Fresh && !state.may_write(stream, cx) || state.holds_requests() {
            return Poll::Pending;
        }
        while !state.out.is_empty() {
            if self.meter.wants_sample.get() {
                self.begin_timing(state.end());
            }
            match Pin::new(&mut *stream).poll_write(cx, state.out.rest()) {
                Poll::Ready(Ok(sent)) if sent > 0 => {
                    state.out.advance(sent);
                    state.written += sent as u64;
                }
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => return Poll::Pending,
            }
        }
        assert!(state.pending.back().is_none_or(|last| last.is_asked(state.written)), "every request that is owed a frame has left");
        if state.gathered > 0 {
            state.last_gathered = std::mem::take(&mut state.gathered);
        }
        state.out.shed(KEPT_BYTES);
        let room = std::mem::take(&mut state.room);
        drop(state);
        room.into_iter().for_each(Waker::wake);
        Poll::Pending
    }
}

impl Pending {
    /// Whether the server may have got its request, if the bytes before the stream offset `written` were sent.
    #[inline(always)]
    fn is_asked(&self, written: u64) -> bool {
        self.start < written || matches!(self.due, Due::Life)
    }
}

impl State {
    fn awaits_reply(&self) -> bool {
        self.pending.front().is_some_and(|next| next.is_asked(self.written))
    }

    /// Whether every request that was sent, wholly or in part, has its replies.
    fn is_answered(&self) -> bool {
        self.pending.front().is_none_or(|next| next.start >= self.written)
    }

    /// The stream offset of the next appended byte.
    #[inline]
    fn end(&self) -> u64 {
        self.written + self.out.len() as u64
    }

    /// Puts `check` into the output, unless the last one has not left yet. Returns whether it did.
    #[inline(always)]
    fn check_lock_set(&mut self, check: &[u8]) -> bool {
        self.join_sets();
        let needs_check = self.lock_set.needs_check(self.written, self.end());
        if needs_check {
            self.append_check(Due::LockSet, 1, |out| out.extend_from_slice(check));
        }
        needs_check
    }

    #[inline(always)]
    fn needs_role_check(&self) -> bool {
        self.role_checked_at.is_none_or(|at| at < self.written)
    }

    /// Like [`append`](Self::append), for requests of which the first checks the server's role.
    #[inline(always)]
    fn append_check(&mut self, due: Due, frames: u32, write: impl FnOnce(&mut Vec<u8>)) {
        self.join_sets();
        self.role_checked_at = Some(self.end());
        self.append(due, frames, write);
    }

    /// Puts an AUTH into the output if the password has changed. Returns whether it did.
    fn renew(&mut self, now: Instant) -> bool {
        let renewal = self.renewal.as_mut().filter(|_| matches!(self.trust, Trust::Fresh | Trust::Stale));
        let Some(auth) = renewal.and_then(|renewal| renewal.due(now)).map(|words| Request::new(&words)) else { return false };
        self.gathered += 1;
        self.append(Due::Login, 1, |out| out.extend([auth.bytes(), Renewal::END].concat()));
        true
    }

    /// The server was a replica when it got the expected requests.
    #[cold]
    fn doubt(&mut self) {
        for entry in &mut self.pending {
            if let Due::Frame { sink, ticket, .. } = &entry.due {
                entry.due = Due::Doubtful { sink: Rc::clone(sink), ticket: *ticket, is_told: false };
            }
        }
    }

    #[inline(always)]
    fn append(&mut self, due: Due, frames: u32, write: impl FnOnce(&mut Vec<u8>)) {
        self.join_sets();
        let start = self.end();
        write(self.out.end());
        assert!(frames > 0 && self.end() > start, "frames are owed only for requests, and for each request");
        self.pending.push_back(Pending { due, frames, start });
    }

    /// Moves the buffered SETs into the output, because the next request is not a SET to merge with them.
    #[inline]
    fn join_sets(&mut self) {
        if self.sets.commands() > 0 {
            self.write_sets();
        }
    }

    fn write_sets(&mut self) {
        let (start, mut sets) = (self.end(), std::mem::take(&mut self.sets));
        self.sets = Batch::reusing(sets.write(self.out.end()));
        self.pending.push_back(Pending { due: Due::Sets(Box::new(sets)), frames: 1, start });
    }
}

/// An empty buffer larger than this is freed.
const KEPT_BYTES: usize = 1024 * 1024;

/// With fewer requests, a shared check saves little, and any other client's lock would make them all go twice.
const LOCK_SET_SHARERS_MIN: usize = 4;
