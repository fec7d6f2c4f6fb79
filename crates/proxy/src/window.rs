//! Hot path: puts the replies of one session back into the order of its requests.
//!
//! Each request that cannot be answered at once gets one entry, whatever its route, and is known by that entry's number, its *ticket*. Replies
//! may come in any order. Complete entries at the head move to the output of the [`Writer`].
//!
//! ```text
//!                                    ┌─────────────────────────┐
//!                                    │                         ▼
//! direct ──a lock or a redirect──▶ Retry ──▶ Exclusive ◀── Scheduled
//!    │                                           │             │
//!    └─────────────────────────────────▶ reply ◀─┴─────────────┘
//! ```
//!
//! When a direct request changes to `Retry`, so do the later reads of its participant, because they have run too early. Their replies are
//! dropped. The scheduler tries all of them again when no direct request is in flight any more.
//!
//! A request is *muted* if CLIENT REPLY has turned its reply off. Its entry is like any other, until its reply would move to the output.
//! If weft has failed to serve it, the output [ends](Writer::drop_muted) there.

mod delayed;
mod delivery;
mod early;
mod entry;
mod frames;
mod idle_buffers;
mod long_request;
mod messages;
mod timing;
mod traffic;

use std::cell::{Ref, RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use weft_metrics::{ONE_IN, WorkerMetrics, is_sampled};
use weft_redis::resp::error_reply::is_failure_to_serve;
use weft_redis::resp::{Proto, ReplyWriter};
use weft_routing::plan::Pending;
use weft_routing::route::Place;
use weft_shards::upstream::{LARGE_FRAME_BYTES, Upstreams};
use weft_txn::path::InFlight;

use self::early::EarlyReplies;
use self::entry::{Entry, State};
pub(crate) use self::entry::{ScriptReader, Sent, Shape};
pub(crate) use self::frames::add_receivers;
pub(crate) use self::idle_buffers::IdleBuffers;
pub(crate) use self::long_request::LongRequestSampler;
use self::long_request::Progress;
use self::timing::Timing;
pub(crate) use self::traffic::RequestClass;
use self::traffic::Traffic;
use crate::errors;
use crate::writer::{Room, Writer};

/// The unanswered requests of one client. Its session and the connections to the shards share the window.
pub(crate) struct Window {
    inner: RefCell<Inner>,
}

/// The order of the fields matters: what every request needs comes first.
#[repr(C)]
struct Inner {
    /// The session's task need not run for replies; see `delivery`.
    resting: bool,
    /// A direct request has to be tried again.
    has_retries: bool,
    /// A request waits behind large replies, and the session has not heard of it.
    delayed: bool,
    /// The window is in its worker's [`IdleBuffers`].
    listed: bool,
    /// The request that the session works on is muted.
    mutes: bool,
    /// How often the session has paused, and the same number at the last check.
    turns: u32,
    turns_seen: u32,
    /// Direct requests that still expect a frame, and the scripts among them.
    direct_count: u32,
    scripts: u32,
    waker: Option<Waker>,
    entries: VecDeque<Entry>,
    head_ticket: u64,
    /// Bytes of the requests that are kept until they are answered, in case they have to be sent again.
    sent: usize,
    /// Bytes of complete replies that wait for an earlier one.
    buffered: usize,
    /// Writes that are not answered yet.
    writes: usize,
    counts: Arc<WorkerMetrics>,
    /// Takes the replies that leave the window.
    writer: Writer,
    early: EarlyReplies,
    /// The size of the largest reply that a request was last reported to wait behind.
    delayed_by: usize,
    traffic: Traffic,
    timing: Timing,
    progress: Progress,
    /// Has the names of the shards, for errors.
    upstreams: Weak<Upstreams>,
}

impl Window {
    pub(crate) fn new(counts: Arc<WorkerMetrics>, upstreams: Weak<Upstreams>) -> Rc<Self> {
        Rc::new(Self {
            inner: RefCell::new(Inner {
                writer: Writer::new(Arc::clone(&counts)),
                early: EarlyReplies::default(),
                resting: false,
                buffered: 0,
                // At any block, so that short sessions are sampled as often as long ones.
                head_ticket: fastrand::u64(..1 << 16) * ONE_IN,
                entries: VecDeque::new(),
                scripts: 0,
                direct_count: 0,
                has_retries: false,
                traffic: Traffic::default(),
                timing: Timing::default(),
                progress: Progress::default(),
                writes: 0,
                sent: 0,
                upstreams,
                delayed: false,
                delayed_by: 0,
                turns: 0,
                turns_seen: 0,
                listed: false,
                mutes: false,
                waker: None,
                counts,
            }),
        })
    }

    /// The writer of the client's output. It is reached through the window, so that a connection can write a reply that it has delivered.
    #[inline(always)]
    pub(crate) fn writer(&self) -> Ref<'_, Writer> {
        Ref::map(self.inner.borrow(), |inner| &inner.writer)
    }

    #[inline(always)]
    pub(crate) fn writer_mut(&self) -> RefMut<'_, Writer> {
        RefMut::map(self.inner.borrow_mut(), |inner| &mut inner.writer)
    }

    /// Takes the credit for the next request, whose reply may be large. Returns false if earlier ones have to be answered first.
    pub(crate) fn take_credit(&self) -> bool {
        let ticket = self.next_ticket();
        let head = self.head();
        self.writer_mut().flow.take_credit(ticket, head)
    }

    /// Adds the entry of a direct request, whose frames have this `shape`. Returns its ticket.
    #[inline(always)]
    pub(crate) fn push_direct(&self, shape: Shape, place: Place, class: RequestClass, sent: Sent) -> u64 {
        let mut inner = self.inner.borrow_mut();
        let state = match shape {
            Shape::Command(path) => State::Command(path.reader()),
            Shape::Published { excess } => State::Published { excess },
            Shape::Exec(commands) => State::Exec { commands, seen: 0, gathered: Vec::new() },
            Shape::Script(reader) => State::Script(reader),
        };
        inner.direct_count += 1;
        inner.sent += sent.size();
        inner.writes += usize::from(class.is_write());
        inner.traffic.count(place, class).add();
        inner.scripts += u32::from(class == RequestClass::Script);
        inner.push(state, class, Some(place), Some(sent))
    }

    /// Adds the entry of a job. Jobs stand behind all direct requests.
    pub(crate) fn push_scheduled(&self, sent: Sent) {
        self.inner.borrow_mut().push(State::Scheduled, RequestClass::Read, None, Some(sent));
    }

    /// Adds the entry of an exclusive request. Until [`end_exclusive`](Self::end_exclusive), whatever the session passes to
    /// [`reply`](Self::reply) is part of the reply to this request.
    pub(crate) fn push_exclusive(&self) {
        assert!(self.is_empty(), "an exclusive request waits for all earlier ones");
        self.inner.borrow_mut().push(State::Exclusive, RequestClass::Read, None, None);
    }

    /// Makes the head an exclusive entry, and returns its request for a retry. The window [mutes](Self::set_muted) as it did for that request.
    pub(crate) fn make_head_exclusive(&self) -> Sent {
        let inner = &mut *self.inner.borrow_mut();
        let head = &mut inner.entries[0];
        assert!(
            inner.direct_count == 0 && matches!(head.state, State::Retry | State::Scheduled),
            "nothing is in flight beside an exclusive request"
        );
        head.state = State::Exclusive;
        inner.mutes = head.is_muted;
        let Some(sent) = head.sent.take() else { unreachable!("an entry keeps its request until it is answered") };
        sent
    }

    /// Removes the exclusive entry.
    ///
    /// Complete replies after it leave together with its reply. A client that caches values may check for invalidations only once, when its
    /// own write is answered.
    pub(crate) fn end_exclusive(&self) {
        let inner = &mut *self.inner.borrow_mut();
        assert!(matches!(inner.entries[0].state, State::Exclusive), "the exclusive entry stays at the head");
        inner.note_answered(0, 0);
        inner.entries.pop_front();
        inner.head_ticket += 1;
        inner.advance();
    }

    /// Gives the job with `ticket` the reply that consists of `pieces`.
    pub(crate) fn answer(&self, ticket: u64, pieces: &[Bytes]) {
        let mut inner = self.inner.borrow_mut();
        let Some(index) = inner.index(ticket) else { return };
        for piece in pieces {
            errors::count(&inner.counts, piece);
        }
        let reply = match pieces {
            [only] => only.clone(),
            // Only a failure matters then, also if it is that of one command of an EXEC.
            _ if inner.entries[index].is_muted => pieces.iter().find(|piece| is_failure_to_serve(piece)).cloned().unwrap_or_default(),
            _ => pieces.concat().into(),
        };
        if reply.len() < LARGE_FRAME_BYTES {
            inner.writer.flow.note_small();
        } else {
            inner.writer.flow.expect(reply.len());
        }
        inner.note_answered(index, reply.len());
        inner.buffered += reply.len();
        inner.entries[index].state = State::Done(reply.into());
        inner.advance();
        inner.note_in_output();
        if index == 0 {
            inner.wake();
        }
    }

    /// Counts a job of the command `name` that has crossed shards.
    pub(crate) fn count_cross_shard(&self, name: &'static str) {
        self.inner.borrow().counts.count_cross_shard(name);
    }

    /// Sets whether the requests and replies that are added from now on are muted. Returns the earlier setting. Messages are never muted.
    pub(crate) fn set_muted(&self, mutes: bool) -> bool {
        std::mem::replace(&mut self.inner.borrow_mut().mutes, mutes)
    }

    /// The ticket of the first entry.
    pub(crate) fn head(&self) -> u64 {
        self.inner.borrow().head_ticket
    }

    /// How many requests wait to be sent, for the first time or again.
    pub(crate) fn unsent(&self) -> usize {
        self.inner.borrow().entries.iter().filter(|entry| matches!(entry.state, State::Retry | State::Scheduled)).count()
    }

    /// The ticket that the next entry will get.
    #[inline(always)]
    pub(crate) fn next_ticket(&self) -> u64 {
        let inner = self.inner.borrow();
        inner.head_ticket + inner.entries.len() as u64
    }

    /// Whether an EXEC is on its first try, and the unsent output has only the replies to MULTI and to the queued commands.
    pub(crate) fn awaits_exec(&self) -> bool {
        let inner = self.inner.borrow();
        let Some(Entry { sent: Some(Sent::Transaction(queue)), .. }) = inner.entries.front() else { return false };
        !inner.has_retries && inner.writer.out.len() <= queue.answers_len()
    }

    /// Appends a reply of weft's own. It answers the exclusive request if there is one, and otherwise goes behind all entries.
    pub(crate) fn reply(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut inner = self.inner.borrow_mut();
        if inner.is_output_next() && !inner.mutes {
            let Inner { writer: Writer { out, .. }, counts, .. } = &mut *inner;
            let start = out.end().len();
            write(out.end());
            return errors::count(counts, &out.end()[start..]);
        }
        let mut reply = Vec::new();
        write(&mut reply);
        errors::count(&inner.counts, &reply);
        if inner.mutes {
            return inner.mute(reply.into());
        }
        inner.buffered += reply.len();
        inner.entries.push_back(Entry::done(Bytes::from(reply)));
    }

    /// Like [`reply`](Self::reply), for a frame of `pieces` that exist already. They are not copied if they are large in all. Nothing may
    /// be in flight.
    pub(crate) fn reply_in_pieces(&self, pieces: Vec<Bytes>) {
        let mut inner = self.inner.borrow_mut();
        assert!(inner.is_output_next(), "a reply in pieces would overtake the requests in flight");
        if let Some(first) = pieces.first() {
            errors::count(&inner.counts, first);
        }
        if !inner.mutes {
            inner.writer.out.append_pieces(pieces);
        } else if let Some(first) = pieces.first() {
            inner.writer.drop_muted(first);
        }
    }

    /// Like [`reply`](Self::reply), for whole frames that exist already. Large ones are not copied.
    pub(crate) fn reply_with(&self, pieces: impl IntoIterator<Item = Bytes>) {
        let mut inner = self.inner.borrow_mut();
        let is_output_next = inner.is_output_next();
        for piece in pieces {
            inner.writer.flow.note_exclusive(piece.len());
            errors::count(&inner.counts, &piece);
            if inner.mutes {
                inner.mute(piece);
            } else if is_output_next {
                inner.writer.out.append(piece);
            } else {
                inner.buffered += piece.len();
                inner.entries.push_back(Entry::done(piece));
            }
        }
    }

    /// What may be in flight to `place`.
    #[inline(always)]
    pub(crate) fn in_flight(&self, place: Place) -> InFlight {
        self.inner.borrow().traffic.in_flight(place)
    }

    /// What is in flight to the slot `place`. `None` if it is no slot, or if searching would take too long.
    pub(crate) fn in_flight_exactly(&self, place: Place) -> Option<InFlight> {
        let (entries, mut exact) = (&self.inner.borrow().entries, InFlight::default());
        if place.slot.is_none() || entries.len() > SEARCHED_MAX {
            return None;
        }
        for entry in entries.iter().filter(|entry| entry.place.is_some_and(|other| other.slot == place.slot)) {
            match entry.class {
                _ if matches!(entry.state, State::Done(_)) => {}
                RequestClass::Message | RequestClass::Script => {}
                RequestClass::Read => exact.reads = true,
                RequestClass::Write | RequestClass::RunRead => exact.writes = true,
                RequestClass::Batched | RequestClass::BatchedRead => exact.batched = true,
            }
        }
        Some(exact)
    }

    /// Whether one more request may be sent. At most `entries_max` may be in flight. Requests that have to be sent again go before all
    /// later ones.
    #[inline]
    pub(crate) fn room(&self, entries_max: usize) -> Room {
        let inner = self.inner.borrow();
        if inner.has_retries || inner.entries.len() >= entries_max || inner.sent >= IN_FLIGHT_BYTES_HIGH {
            return Room::None;
        }
        inner.writer.flow.room(inner.writer.out.len() + inner.buffered, inner.direct_count)
    }

    /// Whether a write was sent that is not answered yet.
    pub(crate) fn has_writes(&self) -> bool {
        self.inner.borrow().writes > 0
    }

    /// Whether a direct script is not answered yet.
    pub(crate) fn has_scripts(&self) -> bool {
        self.inner.borrow().scripts > 0
    }

    /// Whether the client has more to read than it may, or its direct reads are held up.
    #[inline]
    pub(crate) fn is_interrupted(&self) -> bool {
        let inner = self.inner.borrow();
        inner.writer.is_overrun() || inner.delayed
    }

    /// Whether all requests are answered.
    pub(crate) fn is_empty(&self) -> bool {
        self.inner.borrow().entries.is_empty()
    }

    /// Whether their replies are written too.
    pub(crate) fn is_flushed(&self) -> bool {
        self.is_empty() && self.writer().out.is_empty()
    }

    /// How many bytes of replies weft holds for the client alone, ready to be written or not.
    pub(crate) fn buffered(&self) -> usize {
        let inner = self.inner.borrow();
        inner.writer.out.size() + inner.buffered
    }

    /// How many bytes of requests are in flight.
    pub(crate) fn sent(&self) -> usize {
        self.inner.borrow().sent
    }

    /// The memory of all requests in the window, also of those that wait to be sent. This visits every entry.
    pub(crate) fn unanswered_bytes(&self) -> usize {
        let inner = self.inner.borrow();
        inner.entries.iter().map(|entry| size_of::<Entry>() + entry.sent.as_ref().map_or(0, Sent::size)).sum()
    }

    /// Registers the session's running task, so that it is woken when there is something to do. Returns whether the waker is a new one.
    pub(crate) fn register(&self, cx: &Context<'_>) -> bool {
        let mut inner = self.inner.borrow_mut();
        inner.resting = false;
        inner.timing.forget_clock();
        let is_news = !inner.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
        if is_news {
            inner.waker = Some(cx.waker().clone());
        }
        is_news
    }

    /// Whether no direct request is in flight.
    pub(crate) fn is_settled(&self) -> bool {
        self.inner.borrow().direct_count == 0
    }

    /// Whether direct requests have to be tried again. No later request may start until [`end_retries`](Self::end_retries).
    pub(crate) fn has_retries(&self) -> bool {
        self.inner.borrow().has_retries
    }

    /// Lets later requests start again if all retries are answered. Returns whether that is new.
    pub(crate) fn end_retries(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        // With nothing in flight, the first unanswered request is the head, and retries come before all jobs.
        let have_ended =
            inner.has_retries && inner.direct_count == 0 && !matches!(inner.entries.front(), Some(Entry { state: State::Retry, .. }));
        if have_ended {
            inner.has_retries = false;
        }
        have_ended
    }

    /// The last request between the head and the ticket `end` that waits for its retry, with its ticket. `None` unless it is a plain command.
    pub(crate) fn last_retry_before(&self, end: u64) -> Option<(u64, Pending)> {
        let inner = self.inner.borrow();
        let entry = |ticket: u64| &inner.entries[(ticket - inner.head_ticket) as usize];
        let ticket = (inner.head_ticket + 1..end).rfind(|ticket| matches!(entry(*ticket).state, State::Retry))?;
        match entry(ticket) {
            Entry { class: RequestClass::Message | RequestClass::Script, .. } => None,
            Entry { sent: Some(Sent::Command(pending)), .. } => Some((ticket, pending.clone())),
            _ => None,
        }
    }

    /// Notes that the request with `ticket`, which waited for its retry, has become a job.
    pub(crate) fn schedule_retry(&self, ticket: u64) {
        let mut inner = self.inner.borrow_mut();
        let Some(index) = inner.index(ticket) else { return };
        inner.entries[index].state = State::Scheduled;
    }
}

impl Inner {
    /// Appends an entry, and returns its ticket.
    #[inline(always)]
    fn push(&mut self, state: State, class: RequestClass, place: Option<Place>, sent: Option<Sent>) -> u64 {
        let ticket = self.head_ticket + self.entries.len() as u64;
        if is_sampled(ticket)
            && let Some(sent) = &sent
        {
            self.timing.sample(ticket, sent.name());
        }
        let begun = if sent.is_some() { Some(self.timing.start()) } else { None };
        self.entries.push_back(Entry { state, class, place, is_muted: self.mutes, is_costly: false, begun, sent });
        ticket
    }

    /// Drops the `reply` that the session has for a muted request. A failure waits for the earlier replies, because it ends the output.
    #[inline(never)]
    fn mute(&mut self, reply: Bytes) {
        if self.is_output_next() {
            self.writer.drop_muted(&reply);
        } else if is_failure_to_serve(&reply) {
            self.buffered += reply.len();
            self.entries.push_back(Entry { is_muted: true, ..Entry::done(reply) });
        }
    }

    /// Whether a reply from the session has no earlier one to wait for.
    fn is_output_next(&self) -> bool {
        self.entries.front().is_none_or(|head| matches!(head.state, State::Exclusive))
    }
}

/// The bytes of the reply that `write` produces.
pub(crate) fn written(proto: Proto, write: impl FnOnce(&mut ReplyWriter<'_>)) -> Bytes {
    let mut out = Vec::new();
    write(&mut ReplyWriter::new(&mut out, proto));
    out.into()
}

/// When more bytes of a client's requests than this are in flight, its next request has to wait.
const IN_FLIGHT_BYTES_HIGH: usize = 1024 * 1024;

/// With more entries than this, waiting costs less than searching them.
const SEARCHED_MAX: usize = 256;
