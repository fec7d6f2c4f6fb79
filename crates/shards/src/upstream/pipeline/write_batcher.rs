//! Hot path: writes in batches, under a watch that is already set.
//!
//! A connection is **armed** when it watches its participant's lock set (see `txn::lock_set`) and has found the lock set empty: no
//! transaction held a lock then. The writes of the worker's sessions are then sent together as
//!
//! ```text
//! MULTI, writes, EXEC, WATCH lock_set, EXISTS lock_set
//! ```
//!
//! Every transaction that takes a lock touches the lock set. So if EXEC runs the writes, no lock was in their way. They are native commands
//! with native replies: no script, and no check for each key. The tail arms the connection for the next batch, so one batch is in flight at
//! a time. Later writes are buffered, and `batch` merges them.
//!
//! A worker has several of these connections to a database. With many writes, one batch is built while another runs. With few, a write need
//! not wait for the batch in flight. A session stays on one connection while any of its writes is in flight.
//!
//! EXEC answers nil when a transaction has taken a lock. Nothing ran then, and every write goes back to its session. The sessions send
//! their writes in another way until the lock set is empty again.
//!
//! | what happens | the writes of the batch | the writes buffered behind it |
//! |---|---|---|
//! | EXEC answers an array | each gets its replies | go next, if the lock set is empty |
//! | EXEC answers nil or an error, a write is not queued | go back: nothing ran | go back |
//! | MULTI is not accepted, the connection is lost | `MaybeApplied`; go back if nothing of the batch was sent | go back |
//!
//! This is not used on a node of a cluster. There a participant is a slot, and all writes of one EXEC would have to be in one slot.

pub mod arming;
#[cfg(test)]
mod tests;

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use weft_metrics::{Counter, WorkerMetrics};
use weft_redis::command::{self, CommandSpec};
use weft_redis::resp::Request;
use weft_settings::ways::Optimization;

use self::arming::{Arming, Heard, LockSetGuard};
use super::batch::Batch;
use super::flush_delay::FlushDelay;
use super::lock_set_backoff::LockSetBackoff;
use super::shared::{FlushPolicy, ReplyPart, ReplySink, SharedConn};
use crate::topology::rights;
use crate::upstream::conn::link::Link;
use crate::upstream::contain::{CONNECTION, contained};
use crate::upstream::error::UpstreamError;
use crate::upstream::reply_room::ReplyRoom;

/// A connection for the writes of a worker to one participant; cheap to share inside its worker.
pub struct WriteBatcher {
    conn: Rc<SharedConn>,
    guard: LockSetGuard,
    counts: Arc<WorkerMetrics>,
    state: RefCell<State>,
}

struct State {
    arming: Arming,
    /// The batch in flight: sent, and not completely answered.
    flying: Batch,
    /// The next batches. Only the last one still grows.
    gathered: VecDeque<Batch>,
    /// The buffer of the batch that was sent last.
    spare: Vec<u8>,
    /// Delays the next attempt to arm the connection.
    backoff: LockSetBackoff,
    flush_delay: FlushDelay,
    /// Wakes the task that sends.
    waker: Option<Waker>,
    closed: bool,
}

impl WriteBatcher {
    /// A connection along `link`. `tail` watches and checks the participant's lock set. Its tasks end after [`close`](Self::close).
    pub fn open(link: Link, tail: Bytes) -> Rc<Self> {
        let this = Rc::new(Self {
            counts: Arc::clone(&link.counts),
            conn: SharedConn::open(link, FlushPolicy::Immediate),
            guard: LockSetGuard(tail),
            state: RefCell::new(State {
                arming: Arming::Unarmed,
                flying: Batch::default(),
                gathered: VecDeque::new(),
                spare: Vec::new(),
                backoff: LockSetBackoff::default(),
                flush_delay: FlushDelay::new(),
                waker: None,
                closed: false,
            }),
        });
        let sender = Rc::clone(&this);
        tokio::task::spawn_local(poll_fn(move |cx| {
            contained(CONNECTION, || sender.poll_send(cx)).unwrap_or_else(|| {
                sender.failed(0, UpstreamError::MaybeApplied);
                sender.conn.cut();
                Poll::Pending
            })
        }));
        this
    }

    /// Whether it accepts writes now. If it is not armed it arms itself for later writes.
    #[inline(always)]
    pub fn is_ready(&self) -> bool {
        let mut state = self.state.borrow_mut();
        let is_ready = state.arming.accepts(self.conn.losses());
        if !is_ready && !state.arming.is_flying() {
            self.prepare_watch(&mut state);
        }
        is_ready && !state.closed
    }

    /// Sends an empty batch, whose tail sets the watch, unless the lock set was recently found not empty.
    #[cold]
    fn prepare_watch(&self, state: &mut State) {
        if Optimization::LockSet.is_taken(state.backoff.admit()) && state.gathered.is_empty() {
            state.gathered.push_back(Batch::default());
            state.wake();
        }
    }

    /// The number of commands in flight; `None` if no batch is.
    #[inline]
    pub fn flying(&self) -> Option<usize> {
        let state = self.state.borrow();
        state.arming.is_flying().then(|| state.flying.commands())
    }

    /// The number of commands that wait for the batch in flight.
    pub fn waiting(&self) -> usize {
        self.state.borrow().gathered.iter().map(Batch::commands).sum()
    }

    /// Sends the `commands` commands that `write` appends, all in one batch. `sink` gets their replies in order, with `ticket`, or hears
    /// that nothing ran. Must be called right after [`is_ready`](Self::is_ready) has returned true, without an `await` in between.
    pub fn send(&self, sink: Rc<dyn ReplySink>, ticket: u64, commands: u32, write: impl FnOnce(&mut Vec<u8>)) {
        if commands == 0 {
            return sink.declined(ticket);
        }
        self.gather(|batch| {
            batch.push(sink, ticket, commands, write);
            batch.may_need_delimiter = true;
        });
    }

    /// Like [`send`](Self::send), for SETs without options. For each, `write` appends the key and the value, encoded as in its frame.
    pub fn send_sets(&self, sink: Rc<dyn ReplySink>, ticket: u64, sets: u32, write: impl FnOnce(&mut Vec<u8>)) {
        if sets == 0 {
            return sink.declined(ticket);
        }
        self.gather(|batch| batch.push_sets(sink, ticket, sets, write));
    }

    /// Like [`send`](Self::send), for one request, whose command is `spec`.
    #[inline]
    pub fn send_one(&self, sink: Rc<dyn ReplySink>, ticket: u64, spec: &CommandSpec, request: &Request) {
        let is_set = command::is_plain_set(spec, request);
        self.gather(|batch| {
            batch.push_one(sink, ticket, request, is_set);
            batch.may_need_delimiter |= !is_set && spec.may_break_lines_of(request);
        });
    }

    fn gather(&self, push: impl FnOnce(&mut Batch)) {
        let mut state = self.state.borrow_mut();
        if state.gathered.back().is_none_or(Batch::is_full) {
            let spare = std::mem::take(&mut state.spare);
            state.gathered.push_back(Batch::reusing(spare));
        }
        let Some(batch) = state.gathered.back_mut() else { return };
        let before = batch.size();
        push(batch);
        self.conn.note_behind(batch.size() - before);
        if !state.arming.is_flying() {
            state.wake();
        }
    }

    /// The shared connection below.
    pub fn conn(&self) -> &Rc<SharedConn> {
        &self.conn
    }

    /// Ends the connection.
    pub fn close(&self) {
        {
            let mut state = self.state.borrow_mut();
            state.closed = true;
            state.wake();
        }
        self.conn.close();
    }

    /// Sends the next batch as soon as there is one and the connection allows it. Ready when the connection is closed.
    ///
    /// This is a separate task, so that a batch has the writes of all sessions that run in this poll of the event loop. If that has
    /// recently brought more writes, it also waits for sessions whose sockets have data by then.
    fn poll_send(self: &Rc<Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.borrow_mut();
        state.waker = Some(cx.waker().clone());
        if state.closed {
            let gathered = std::mem::take(&mut state.gathered);
            drop(state);
            self.give_back(gathered);
            return Poll::Ready(());
        }
        if state.arming.is_flying() {
            return Poll::Pending;
        }
        let Some(front) = state.gathered.front() else { return Poll::Pending };
        let commands = front.commands();
        if commands > 0 && !state.arming.accepts(self.conn.losses()) {
            let gathered = std::mem::take(&mut state.gathered);
            drop(state);
            self.give_back(gathered);
            return Poll::Pending;
        }
        if state.flush_delay.poll_leave(commands, cx).is_pending() {
            // Later writes must not wake this task before the yield ends.
            state.waker = None;
            return Poll::Pending;
        }
        assert_eq!(state.flying.commands(), 0, "the senders of the last batch have their answers before the next one leaves");
        assert!(commands == 0 || state.arming == Arming::Armed(self.conn.losses()), "writes leave only under a watch on this socket");
        self.counts.add(Counter::WayBatchedWrite, u64::from(commands > 0));
        let Some(batch) = state.gathered.pop_front() else { return Poll::Pending };
        let (size, frames) = (batch.size(), state.arming.send(batch.replies(), &self.guard));
        let may_need_delimiter = batch.may_need_delimiter;
        state.flying = batch;
        drop(state);
        let sink: Rc<dyn ReplySink> = Rc::<Self>::clone(self);
        self.conn.forget_behind(size);
        let is_open = self.conn.send(sink, 0, frames as u32, |out| {
            let State { flying, spare, .. } = &mut *self.state.borrow_mut();
            Arming::write(out, &self.guard, |out| *spare = flying.write(out));
        });
        if is_open && may_need_delimiter {
            self.conn.delimit_last();
        }
        Poll::Pending
    }
}

impl ReplySink for WriteBatcher {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        self.take_in(frame, None);
    }

    fn large_frame(&self, _ticket: u64, frame: Bytes) {
        self.take_in(&frame, Some(&frame));
    }

    fn split(&self, head: &[u8]) -> Option<Vec<ReplyPart>> {
        let mut state = self.state.borrow_mut();
        let mut arming = state.arming;
        let Heard::Ran(_) = arming.read(head, &self.guard, self.conn.losses()) else { return None };
        state.arming = arming;
        self.note_ran(&mut state);
        Some(std::mem::take(&mut state.flying).split())
    }

    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.state.borrow().flying.room()
    }

    /// Only the reply to EXEC can be large.
    fn dropped(&self, _ticket: u64, len: usize) {
        let batch = {
            let mut state = self.state.borrow_mut();
            state.arming.skip();
            std::mem::take(&mut state.flying)
        };
        batch.dropped(len);
    }

    fn failed(&self, _ticket: u64, error: UpstreamError) {
        let (flying, gathered) = {
            let mut state = self.state.borrow_mut();
            (std::mem::take(&mut state.flying), state.disarm())
        };
        match error {
            UpstreamError::NotSent => flying.give_back(),
            UpstreamError::MaybeApplied => flying.fail(error),
        }
        self.give_back(gathered);
    }

    fn declined(&self, ticket: u64) {
        self.failed(ticket, UpstreamError::NotSent);
    }
}

impl WriteBatcher {
    /// Counts the batch in flight, which the server has run.
    #[inline]
    fn note_ran(&self, state: &mut State) {
        self.counts.count_joined(state.flying.joined());
        state.backoff.succeed(state.flying.commands());
    }

    /// Tells the senders of `batches` that nothing ran.
    fn give_back(&self, batches: VecDeque<Batch>) {
        self.conn.forget_behind(batches.iter().map(Batch::size).sum());
        batches.into_iter().for_each(Batch::give_back);
    }

    /// Takes in the next frame of the batch in flight. `whole` is the same frame, if it is large.
    #[inline(always)]
    fn take_in(&self, frame: &[u8], whole: Option<&Bytes>) {
        let mut state = self.state.borrow_mut();
        // The senders may send again at once, so the state must not be borrowed then.
        let landed = |mut state: RefMut<'_, State>| std::mem::take(&mut state.flying);
        match state.arming.read(frame, &self.guard, self.conn.losses()) {
            Heard::Nothing => {}
            Heard::Ran(replies) => {
                self.note_ran(&mut state);
                landed(state).deliver(replies, whole);
            }
            Heard::NotRun => landed(state).give_back(),
            Heard::Unknown => {
                if state.flying.commands() > 0 {
                    rights::doubt();
                }
                landed(state).fail(UpstreamError::MaybeApplied);
            }
            Heard::Armed => {
                if !state.gathered.is_empty() {
                    state.wake();
                }
            }
            Heard::Unarmed => {
                let gathered = state.disarm();
                drop(state);
                self.give_back(gathered);
            }
        }
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }

    /// The lock set was not empty, or its state is unknown. Returns the buffered batches, to be given back.
    fn disarm(&mut self) -> VecDeque<Batch> {
        self.backoff.fail();
        self.arming = Arming::Unarmed;
        std::mem::take(&mut self.gathered)
    }
}
