//! Hot path: puts the replies of one session back into the order of its requests.
//!
//! The session appends an entry for each request that it sends. Connections deliver frames to entries by their number. Frames of different
//! shards may come in any order. Complete entries at the head move to the output buffer.
//!
//! If an entry's lock check finds a lock, or a server redirects the request, the entry changes to *again*. So do the later entries of its
//! participant. Their replies are dropped. When nothing is in flight any more, the session sends all of these requests again, each
//! participant's in order.
//!
//! A request is *muted* if CLIENT REPLY has turned its reply off. Its entry is like any other, until its reply would move to the output.

mod delayed;
mod delivery;
mod early;
mod frames;
mod idle_buffers;
mod messages;
mod scheduled;
mod timing;
mod traffic;

use std::cell::{Ref, RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use weft_metrics::{ONE_IN, WorkerMetrics, is_sampled};
use weft_redis::command::{self, Flags};
use weft_redis::resp::{Proto, ReplyWriter, Request};
use weft_routing::plan::Plan;
use weft_routing::route::Place;
use weft_shards::upstream::Upstreams;
use weft_txn::path::{InFlight, Path, Reader, Verdict};

use self::early::{EarlyReplies, EarlyReply};
pub(crate) use self::frames::add_receivers;
pub(crate) use self::idle_buffers::IdleBuffers;
use self::timing::Timing;
pub(crate) use self::traffic::RequestClass;
use self::traffic::Traffic;
use crate::clients::budget::Running;
use crate::clients::pause;
use crate::errors;
use crate::queue::Queue;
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
    /// Some entry has to be sent again.
    again: bool,
    /// A request waits behind large replies, and the session has not heard of it.
    delayed: bool,
    /// The window is in its worker's [`IdleBuffers`].
    listed: bool,
    /// The request that the session works on is muted.
    mutes: bool,
    /// How often the session has paused, and the same number at the last check.
    turns: u32,
    turns_seen: u32,
    /// Entries that still expect a frame.
    open: u32,
    waker: Option<Waker>,
    entries: VecDeque<Entry>,
    /// The number of the entry at the head.
    base: u64,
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
    /// The entries after the request that is being run again. Its reply goes out before them.
    behind: VecDeque<Entry>,
    /// The size of the largest reply that a request was last reported to wait behind.
    delayed_by: usize,
    traffic: Traffic,
    timing: Timing,
    /// Has the names of the shards, for errors.
    upstreams: Weak<Upstreams>,
}

/// One request in flight.
struct Entry {
    state: State,
    class: RequestClass,
    /// The client does not get the reply.
    is_muted: bool,
    place: Option<Place>,
    /// For sending the request again. `None` if that never happens.
    sent: Option<Sent>,
}

impl Entry {
    /// The entry for a `frame` that waits only for the replies before it.
    fn done(frame: impl Into<EarlyReply>) -> Self {
        Self { state: State::Done(frame.into()), class: RequestClass::Read, is_muted: false, place: None, sent: None }
    }
}

/// What an entry contains.
pub(crate) enum Sent {
    /// A command.
    Command(Request),
    /// EXEC, and what had been queued.
    Transaction(Box<Queue>),
}

impl Sent {
    /// How many bytes of requests it holds.
    #[inline(always)]
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Command(request) => request.bytes().len(),
            Self::Transaction(queue) => queue.bytes(),
        }
    }
}

impl Sent {
    /// What it may do when it runs again.
    pub(crate) fn running(&self) -> Running {
        let may_write = match self {
            Self::Command(request) => command::lookup(request).map_or(true, pause::may_replicate),
            Self::Transaction(queue) => queue.may_replicate(),
        };
        if may_write { Running::Write } else { Running::Read }
    }

    /// Whether it [only reads](Plan::only_reads), although it may have been sent as writes are.
    fn only_reads(&self) -> bool {
        match self {
            Self::Command(request) => command::lookup(request).is_ok_and(|spec| spec.flags.contains(Flags::READONLY)),
            Self::Transaction(queue) => queue.plans.iter().all(Plan::only_reads),
        }
    }
}

impl From<Request> for Sent {
    fn from(request: Request) -> Self {
        Self::Command(request)
    }
}

impl From<Box<Queue>> for Sent {
    fn from(queue: Box<Queue>) -> Self {
        Self::Transaction(queue)
    }
}

enum State {
    /// The frames of a command and its lock check are to come.
    Sent(Reader),
    /// The next frame is the reply to PUBLISH, to which `excess` is added. A message that may have been published is not published again.
    Published { excess: i64 },
    /// EXEC. One frame comes for each of `commands`, and `seen` of them have come. They are `gathered` unless the entry is the head.
    Exec { commands: u32, seen: u32, gathered: Vec<u8> },
    /// The next frame answers a script.
    Script(Box<dyn ScriptReader>),
    /// The scheduler has it.
    Scheduled,
    /// Complete.
    Done(EarlyReply),
    /// To be sent again.
    Again,
}

/// Which frames will answer a request.
pub(crate) enum Shape {
    /// Those of a command on this path.
    Command(Path),
    /// A number of receivers, to which `excess` is added.
    Published {
        /// How many more receivers there are.
        excess: i64,
    },
    /// A reply for each of so many commands, which EXEC has run. It is not muted.
    Exec(u32),
    /// The reply to a script.
    Script(Box<dyn ScriptReader>),
}

/// Interprets the reply to a script, which may be an answer of its lock check.
pub(crate) trait ScriptReader {
    /// The outcome of the call that was answered with `frame`. The window calls this at most once.
    fn read(&self, frame: &[u8]) -> Verdict;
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
                base: fastrand::u64(..1 << 16) * ONE_IN,
                entries: VecDeque::new(),
                behind: VecDeque::new(),
                open: 0,
                again: false,
                traffic: Traffic::default(),
                timing: Timing::default(),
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
        let ticket = self.next();
        let head = self.head();
        self.writer_mut().flow.take_credit(ticket, head)
    }

    /// Adds an entry for a request that is about to be sent. Returns its number.
    #[inline(always)]
    pub(crate) fn push(&self, shape: Shape, place: Place, class: RequestClass, sent: impl Into<Sent>) -> u64 {
        let (mut inner, sent) = (self.inner.borrow_mut(), sent.into());
        let state = match shape {
            Shape::Command(path) => State::Sent(path.reader()),
            Shape::Published { excess } => State::Published { excess },
            Shape::Exec(commands) => State::Exec { commands, seen: 0, gathered: Vec::new() },
            Shape::Script(reader) => State::Script(reader),
        };
        inner.open += 1;
        inner.sent += sent.size();
        inner.writes += usize::from(class.is_write());
        inner.traffic.count(place, class).add();
        let number = inner.base + inner.entries.len() as u64;
        if is_sampled(number) {
            inner.timing.begin(number, &sent);
        }
        let is_muted = inner.mutes;
        inner.entries.push_back(Entry { state, class, is_muted, place: Some(place), sent: Some(sent) });
        number
    }

    /// Sets whether the requests and replies that are added from now on are muted. Returns the earlier setting. Messages are never muted.
    pub(crate) fn set_muted(&self, mutes: bool) -> bool {
        std::mem::replace(&mut self.inner.borrow_mut().mutes, mutes)
    }

    /// The number of the first entry.
    pub(crate) fn head(&self) -> u64 {
        self.inner.borrow().base
    }

    /// How many requests wait to be sent, for the first time or again.
    pub(crate) fn unsent(&self) -> usize {
        self.inner.borrow().entries.iter().filter(|entry| matches!(entry.state, State::Again | State::Scheduled)).count()
    }

    /// The number of the next entry.
    #[inline(always)]
    pub(crate) fn next(&self) -> u64 {
        let inner = self.inner.borrow();
        inner.base + inner.entries.len() as u64
    }

    /// Whether EXEC is in flight, and the unsent output contains only the replies to MULTI and to the queued commands. They leave with
    /// EXEC's reply.
    pub(crate) fn awaits_exec(&self) -> bool {
        let inner = self.inner.borrow();
        let under_way = inner.entries.front().and_then(|entry| entry.sent.as_ref());
        matches!(under_way, Some(Sent::Transaction(queue)) if inner.writer.out.len() <= queue.answers_len())
    }

    /// Appends a reply of weft's own behind everything that is in flight.
    pub(crate) fn reply(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut inner = self.inner.borrow_mut();
        if inner.entries.is_empty() && !inner.mutes {
            let Inner { writer: Writer { out, .. }, counts, .. } = &mut *inner;
            let start = out.end().len();
            write(out.end());
            return errors::count(counts, &out.end()[start..]);
        }
        let mut reply = Vec::new();
        write(&mut reply);
        errors::count(&inner.counts, &reply);
        if !inner.mutes {
            inner.buffered += reply.len();
            inner.entries.push_back(Entry::done(Bytes::from(reply)));
        }
    }

    /// Like [`reply`](Self::reply), for a frame of `pieces` that exist already. They are not copied if they are large in all. Nothing may
    /// be in flight.
    pub(crate) fn reply_in_pieces(&self, pieces: Vec<Bytes>) {
        let mut inner = self.inner.borrow_mut();
        assert!(inner.entries.is_empty(), "a reply in pieces would overtake the requests in flight");
        pieces.first().into_iter().for_each(|head| errors::count(&inner.counts, head));
        if !inner.mutes {
            inner.writer.out.append_pieces(pieces);
        }
    }

    /// Like [`reply`](Self::reply), for whole frames that exist already. Large ones are not copied.
    pub(crate) fn reply_with(&self, pieces: impl IntoIterator<Item = Bytes>) {
        let mut inner = self.inner.borrow_mut();
        let Inner { writer: Writer { out, flow, .. }, buffered, entries, counts, mutes, .. } = &mut *inner;
        for piece in pieces {
            flow.note_exclusive(piece.len());
            errors::count(counts, &piece);
            if *mutes {
                continue;
            }
            if entries.is_empty() {
                out.append(piece);
            } else {
                *buffered += piece.len();
                entries.push_back(Entry::done(piece));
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
        if inner.again || inner.entries.len() >= entries_max || inner.sent >= IN_FLIGHT_BYTES_HIGH {
            return Room::None;
        }
        inner.writer.flow.room(inner.writer.out.len() + inner.buffered, inner.open)
    }

    /// Whether a write was sent that is not answered yet.
    pub(crate) fn has_writes(&self) -> bool {
        self.inner.borrow().writes > 0
    }

    /// Whether a script that the fast path has sent is not answered yet. This visits every entry.
    pub(crate) fn has_scripts(&self) -> bool {
        self.inner.borrow().entries.iter().any(|entry| matches!(entry.state, State::Script(_)))
    }

    /// Whether the client has more to read than it may, or requests must be sent again or are held up.
    #[inline]
    pub(crate) fn is_interrupted(&self) -> bool {
        let inner = self.inner.borrow();
        inner.writer.is_overrun() || inner.again || inner.delayed
    }

    /// How many entries there are.
    pub(crate) fn len(&self) -> usize {
        self.inner.borrow().entries.len()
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
        inner.entries.iter().chain(&inner.behind).map(|entry| size_of::<Entry>() + entry.sent.as_ref().map_or(0, Sent::size)).sum()
    }

    /// Registers the session's running task, so that it is woken when there is something to do. Returns whether the waker is a new one.
    pub(crate) fn register(&self, cx: &Context<'_>) -> bool {
        let mut inner = self.inner.borrow_mut();
        inner.resting = false;
        let is_news = !inner.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
        if is_news {
            inner.waker = Some(cx.waker().clone());
        }
        is_news
    }

    /// Whether no frame is still to come.
    pub(crate) fn is_settled(&self) -> bool {
        self.inner.borrow().open == 0
    }

    /// Whether requests must be sent again. Until then, no later request may be sent.
    pub(crate) fn is_again(&self) -> bool {
        self.inner.borrow().again
    }

    /// Whether requests must be sent again, and nothing is in flight that they would have to wait for.
    pub(crate) fn wants_again(&self) -> bool {
        let inner = self.inner.borrow();
        inner.again && inner.open == 0
    }

    /// The first request, if it is a plain command that is to run again, and those after it for its participant. At most `count`, each with
    /// its number. The fast path had them in flight beside those for other participants, so they may pass these.
    pub(crate) fn repeats(&self, count: usize) -> Vec<(u64, Request)> {
        let inner = self.inner.borrow();
        let is_plain =
            |entry: &&Entry| matches!(entry.state, State::Again) && !matches!(entry.class, RequestClass::Message | RequestClass::Script);
        let Some(place) = inner.entries.front().filter(is_plain).and_then(|entry| entry.place) else { return Vec::new() };
        // A slot may have changed its shard between two of them.
        let is_there = |other: Place| other == place || other.slot.is_some() && other.slot == place.slot;
        let repeats = (inner.base..).zip(&inner.entries).filter(|(_, entry)| is_plain(entry) && entry.place.is_some_and(is_there));
        let command = |(number, entry): (u64, &Entry)| match &entry.sent {
            Some(Sent::Command(request)) => Some((number, request.clone())),
            _ => None,
        };
        repeats.map_while(command).take(count).collect()
    }

    /// Takes the first request that is to run again. `None` if there is none left. Nothing may be in flight.
    ///
    /// Complete replies before it have moved to the output. The entries after it are set aside until [`carried_out`](Self::carried_out), so
    /// that the reply that the session appends gets the right place. The window [mutes](Self::set_muted) as it did for that request.
    pub(crate) fn take_again(&self) -> Option<Sent> {
        let mut inner = self.inner.borrow_mut();
        assert!(inner.open == 0 && inner.behind.is_empty(), "requests run again one at a time, with nothing in flight");
        inner.advance();
        match inner.entries.pop_front() {
            Some(Entry { state: State::Again, sent: Some(sent), is_muted, .. }) => {
                inner.base += 1;
                inner.mutes = is_muted;
                inner.behind = std::mem::take(&mut inner.entries);
                Some(sent)
            }
            Some(other) => {
                inner.entries.push_front(other);
                inner.again = false;
                None
            }
            None => {
                inner.again = false;
                None
            }
        }
    }

    /// The session has answered the request from [`take_again`](Self::take_again).
    ///
    /// Complete replies after it leave together with that reply. A client that caches values may check for invalidations only once, when
    /// its own write is answered.
    pub(crate) fn carried_out(&self) {
        let mut inner = self.inner.borrow_mut();
        let number = inner.base.wrapping_sub(1);
        inner.ends(number, 0);
        let mut behind = std::mem::take(&mut inner.behind);
        inner.entries.append(&mut behind);
        inner.advance();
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
