//! How much memory the clients of the process may take together.
//!
//! All clients claim from one budget what they hold beyond [`FREE_BYTES`]. That is requests being read, sent or run, commands queued after
//! MULTI, and replies that the client has not read. While the budget is used up, weft does not read from a client that would need more. Its
//! bytes wait in its socket until other clients are done. The size of a reply is not known before it arrives. A large one takes its room as
//! soon as its first bytes tell how large it is. If there is no room then, weft drops it, and repeats the read when there is room
//! (`writer/flow.rs`). On a connection that only this client uses, the reply waits at the shard instead. See
//! [`reply_room`](weft_shards::upstream::reply_room).
//!
//! Keys, arguments and queued commands take far more memory than their bytes, so a request also claims its weight (`weight`). What
//! outlasts a request, such as a subscription, is [`Kept`].
//!
//! No client waits for ever:
//!
//! - One client at a time may go *beyond* the budget, as far as the memory of the process allows. So if several clients each hold a part of
//!   what they need, one of them can finish. The process then holds at most the budget and one more request. What not even this client may
//!   hold is refused. It queues for no leased connection, because their holders may be waiting for its room.
//! - A client that neither sends nor reads for [`PATIENCE`] while the budget is used up is disconnected, which frees what it holds.
//! - Some data cannot be held back, such as messages for subscribers, and may exceed the budget. Then the clients that hold most are
//!   disconnected first, after [`HASTE`]. One whose next message [does not fit](Claim::take_unasked) gets no such time.

mod departed;
mod kept;
mod messages;

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use weft_metrics::Limit;
use weft_shards::upstream::reply_room::ReplyRoom;

pub(crate) use self::kept::Kept;
pub(crate) use self::messages::SharedBytes;
use crate::clients::state::ClientShared;

/// What all clients together may claim. All workers share it. Only clients that hold much take its lock.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: usize,
    /// What the client that exceeds the budget may hold, together with `kept`.
    beyond_max: usize,
    /// What all [`Kept`] count.
    kept: AtomicUsize,
    departed: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    used: usize,
    /// What all holders pin together. A message counts here for each of them, and in `used` once.
    pinned: usize,
    holders: BTreeMap<u64, Holder>,
    /// The tasks of the clients that need more.
    waiting: BTreeMap<u64, Waker>,
    /// The client that may exceed the budget.
    beyond: Option<u64>,
    /// What a reply has [demanded](ReplyRoom::demand) since the last check.
    demanded: usize,
}

#[derive(Debug)]
struct Holder {
    client: Arc<ClientShared>,
    bytes: usize,
    /// The [`SharedBytes`] that wait for the client.
    pinned: usize,
    /// Since when weft has been waiting for the client to send or read something.
    since: Option<Instant>,
}

impl State {
    /// What the client that may exceed the budget holds.
    fn used_beyond(&self) -> usize {
        self.beyond.and_then(|id| self.holders.get(&id)).map_or(0, |holder| holder.bytes)
    }

    /// Notes that `client` holds `bytes` now, and `before` until now.
    fn hold(&mut self, client: &Arc<ClientShared>, before: usize, bytes: usize, bytes_max: usize) {
        let id = client.id;
        self.used = self.used - before + bytes;
        self.change_holder(client, |holder| holder.bytes = bytes);
        if self.used <= bytes_max || (bytes == 0 && self.beyond == Some(id)) {
            self.beyond = None;
        }
    }

    /// Applies `change` to what `client` holds. A client that holds nothing is no holder.
    fn change_holder(&mut self, client: &Arc<ClientShared>, change: impl FnOnce(&mut Holder)) {
        let holder =
            self.holders.entry(client.id).or_insert_with(|| Holder { client: Arc::clone(client), bytes: 0, pinned: 0, since: None });
        change(holder);
        if holder.bytes == 0 && holder.pinned == 0 {
            self.holders.remove(&client.id);
        }
    }
}

impl Budget {
    /// A budget of `bytes_max` bytes. One client at a time may hold more, up to `beyond_max`.
    pub(crate) fn new(bytes_max: usize, beyond_max: usize) -> Self {
        Self {
            bytes_max,
            beyond_max: beyond_max.max(bytes_max),
            kept: AtomicUsize::new(0),
            departed: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    /// Whether the process has memory for `bytes` of all clients.
    fn can_hold(&self, bytes: usize) -> bool {
        bytes <= self.bytes_max.saturating_add(self.room_beyond())
    }

    /// What the client that exceeds the budget may hold now.
    fn room_beyond(&self) -> usize {
        self.beyond_max.saturating_sub(self.kept())
    }

    fn kept(&self) -> usize {
        self.kept.load(Ordering::Relaxed)
    }

    /// How much all clients together may keep. The last quarter stays for large requests.
    fn kept_max(&self) -> usize {
        self.beyond_max / 4 * 3
    }

    /// Disconnects clients that hold much and do nothing, if other clients need the memory. Call it periodically.
    pub(crate) fn check_timeouts(&self, now: Instant) {
        let mut state = self.lock();
        let demanded = std::mem::take(&mut state.demanded);
        if state.waiting.is_empty() && state.used <= self.bytes_max {
            return;
        }
        // What the client beyond the budget holds is allowed, unless a shared connection waits for it.
        let mut excess = state.used.saturating_sub(self.bytes_max + state.used_beyond()).max(demanded);
        let mut holders: Vec<&Holder> = state.holders.values().collect();
        holders.sort_unstable_by_key(|holder| Reverse(holder.bytes + holder.pinned));
        // A message is freed with the last client that pins it. So those who are about as far behind as one that goes have to go too.
        let mut far_behind = usize::MAX;
        for Holder { client, bytes, pinned, since } in holders {
            let idle = since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
            let is_in_the_way = excess > 0 || *pinned > far_behind;
            let has_to_go = idle >= PATIENCE || (is_in_the_way && idle >= HASTE);
            if has_to_go || client.is_killed() {
                if excess > 0 && *pinned > 0 {
                    far_behind = far_behind.min(pinned / 2);
                }
                excess = excess.saturating_sub(bytes + pinned);
            }
            if has_to_go && !client.is_killed() {
                client.log_limit(Limit::ClientsBytes);
                client.kill();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The room for replies to requests that weft sends for several clients together, or for itself. They cannot wait, because other clients
/// may wait for them.
pub(crate) struct CommonRoom(pub Arc<Budget>);

impl ReplyRoom for CommonRoom {
    fn take(&self, bytes: usize) -> bool {
        let mut state = self.0.lock();
        let fits = self.0.can_hold(state.used + bytes);
        state.used += if fits { bytes } else { 0 };
        fits
    }

    fn take_anyway(&self, _bytes: usize) -> bool {
        false
    }

    fn take_spare(&self, bytes: usize) -> bool {
        let mut state = self.0.lock();
        let fits = state.used + bytes <= self.0.bytes_max;
        state.used += if fits { bytes } else { 0 };
        fits
    }

    fn poll_take(&self, bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(self.0.can_hold(self.0.lock().used + bytes))
    }

    fn poll_reserve(&self, _bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(false)
    }

    fn is_for_reads(&self) -> bool {
        false
    }

    fn has_arrived(&self, bytes: usize) {
        self.give_back(bytes);
    }

    fn give_back(&self, bytes: usize) {
        let woken = {
            let mut state = self.0.lock();
            state.used -= bytes;
            std::mem::take(&mut state.waiting)
        };
        woken.into_values().for_each(Waker::wake);
    }

    fn start_over(&self) {}
}

/// What a request that runs exclusively may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Running {
    /// It changes nothing.
    Read,
    /// It may change something.
    Write,
}

/// What one client holds of the budget.
pub(crate) struct Claim {
    budget: Arc<Budget>,
    client: Arc<ClientShared>,
    bytes: Cell<usize>,
    /// The [`SharedBytes`] that wait for the client. They are no part of `bytes`.
    pinned: Cell<usize>,
    /// How much of `bytes` is for replies that are arriving.
    arriving: Cell<usize>,
    /// How much of `bytes` was claimed for the reply to a read that is repeated, and has not been used yet.
    reserved: Cell<usize>,
    /// The most that the running request has wanted to [afford](ReplyRoom::poll_afford).
    needed: Cell<usize>,
    /// The request that runs exclusively. What has arrived for it counts until it ends.
    running: Cell<Option<Running>>,
    /// How often the client had sent or read something when it last rested.
    acted: Cell<u32>,
    undispatched: Cell<usize>,
    is_shed: Cell<bool>,
}

impl Claim {
    /// An empty claim for `client`.
    pub(crate) fn new(budget: Arc<Budget>, client: Arc<ClientShared>) -> Self {
        let (bytes, pinned, arriving, reserved, needed) = Default::default();
        Self {
            budget,
            client,
            bytes,
            pinned,
            arriving,
            reserved,
            needed,
            running: Cell::new(None),
            acted: Cell::new(0),
            undispatched: Cell::new(0),
            is_shed: Cell::new(false),
        }
    }

    /// How many bytes the client holds, beside replies that are arriving.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.get().saturating_sub(self.arriving.get())
    }

    /// Ready when the client may hold `bytes` beside replies that are arriving. Otherwise the task of `cx` is woken when that may have
    /// changed.
    pub(crate) fn poll_grow(&self, bytes: usize, cx: &Context<'_>) -> Poll<()> {
        if self.try_grow(bytes + self.arriving.get(), Some(cx.waker())) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Like [`poll_grow`](Self::poll_grow), with room for a reply of `expected` bytes, for which the next request [runs](Self::begin).
    pub(crate) fn poll_expect(&self, bytes: usize, expected: usize, cx: &Context<'_>) -> Poll<()> {
        // What other clients keep may have grown since the reply was dropped. The repeated read is then refused.
        if !self.may_ever_hold(expected) {
            return Poll::Ready(());
        }
        ready!(self.poll_grow(bytes + expected, cx));
        self.reserved.set(expected);
        Poll::Ready(())
    }

    /// Whether there can be room for `bytes` of one client.
    pub(crate) fn may_ever_hold(&self, bytes: usize) -> bool {
        counted(bytes) <= self.budget.room_beyond()
    }

    pub(crate) fn is_holder(&self) -> bool {
        self.bytes.get() | self.pinned.get() != 0
    }

    /// Notes that the client no longer waits for room.
    pub(crate) fn stop_waiting(&self) {
        self.budget.lock().waiting.remove(&self.client.id);
    }

    /// Claims `bytes` for the client, beside replies that are arriving. Returns whether there is room for them.
    pub(crate) fn grow(&self, bytes: usize) -> bool {
        self.try_grow(bytes + self.arriving.get(), None)
    }

    /// Notes that a request begins to run, with nothing else of the client in flight. Its large replies take room from what this returns.
    pub(crate) fn begin(self: &Rc<Self>, running: Running) -> Rc<dyn ReplyRoom> {
        self.running.set(Some(running));
        Rc::<Self>::clone(self)
    }

    /// Notes that the request has ended. The session counts what the client keeps of its replies.
    pub(crate) fn end(&self) {
        self.arriving.set(0);
        self.reserved.set(0);
        self.needed.set(0);
        self.running.set(None);
    }

    fn try_grow(&self, bytes: usize, waker: Option<&Waker>) -> bool {
        let (bytes, before) = (counted(bytes), self.bytes.get());
        if bytes <= before {
            return true;
        }
        let (id, bytes_max) = (self.client.id, self.budget.bytes_max);
        let mut state = self.budget.lock();
        let all = state.used - before + bytes;
        if all > bytes_max {
            let fits = bytes <= self.budget.room_beyond() && self.budget.can_hold(all);
            if !fits || *state.beyond.get_or_insert(id) != id {
                if let Some(waker) = waker {
                    state.waiting.insert(id, waker.clone());
                }
                return false;
            }
            tracing::debug!(client = id, bytes, "goes beyond what clients may hold together");
        }
        state.waiting.remove(&id);
        state.hold(&self.client, before, bytes, bytes_max);
        self.bytes.set(bytes);
        true
    }

    /// Claims `bytes` more for a reply that is arriving.
    fn try_take(&self, bytes: usize, waker: Option<&Waker>) -> bool {
        let reserved = self.reserved.get().min(bytes);
        let is_taken = self.try_grow(self.bytes.get() + bytes - reserved, waker);
        if is_taken {
            self.reserved.set(self.reserved.get() - reserved);
            self.arriving.set(self.arriving.get() + bytes);
        }
        is_taken
    }

    /// Notes that the client holds `bytes` now, beside replies that are arriving, whether or not there is room for them.
    pub(crate) fn set(&self, bytes: usize) {
        let (bytes, before) = (counted(bytes + self.arriving.get()), self.bytes.get());
        if bytes == before {
            return;
        }
        let woken = {
            let mut state = self.budget.lock();
            state.hold(&self.client, before, bytes, self.budget.bytes_max);
            if bytes < before { std::mem::take(&mut state.waiting) } else { BTreeMap::new() }
        };
        self.bytes.set(bytes);
        woken.into_values().for_each(Waker::wake);
    }

    /// Notes at time `now` that weft waits for the client to send or read something. It has done so `acted` times. A client that waits for
    /// room is excused, unless it has something to read.
    pub(crate) fn rests(&self, now: Instant, acted: u32, may_read: bool) {
        if !self.is_holder() {
            return;
        }
        let has_acted = self.acted.replace(acted) != acted;
        let mut state = self.budget.lock();
        let waits = !may_read && state.waiting.contains_key(&self.client.id);
        if let Some(holder) = state.holders.get_mut(&self.client.id) {
            let since = holder.since.filter(|_| !has_acted).unwrap_or(now);
            holder.since = (!waits).then_some(since);
        }
    }

    /// Notes that weft does something for the client, so the client need not act.
    pub(crate) fn works(&self) {
        if self.is_holder()
            && let Some(holder) = self.budget.lock().holders.get_mut(&self.client.id)
        {
            holder.since = None;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.stop_waiting();
        self.arriving.set(0);
        self.set(0);
        self.set_pinned(0);
    }
}

impl ReplyRoom for Claim {
    fn take(&self, bytes: usize) -> bool {
        self.try_take(bytes, None)
    }

    fn take_anyway(&self, bytes: usize) -> bool {
        let others = self.bytes();
        let fits = self.budget.can_hold(self.budget.lock().used + bytes);
        if fits {
            self.arriving.set(self.arriving.get() + bytes);
            self.set(others);
        }
        fits
    }

    fn demand(&self, bytes: usize) -> bool {
        let may_fit = self.may_ever_hold(self.arriving.get().saturating_add(bytes));
        if may_fit {
            self.budget.lock().demanded = bytes;
        }
        may_fit
    }

    fn poll_take(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool> {
        match self.try_take(bytes, Some(cx.waker())) {
            true => Poll::Ready(true),
            false if self.may_ever_hold(self.bytes.get() + bytes) => Poll::Pending,
            false => Poll::Ready(false),
        }
    }

    fn poll_reserve(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool> {
        let wanted = self.bytes.get() + bytes;
        if self.try_grow(wanted, Some(cx.waker())) {
            self.reserved.set(self.reserved.get() + bytes);
            return Poll::Ready(true);
        }
        if self.may_ever_hold(wanted) { Poll::Pending } else { Poll::Ready(false) }
    }

    fn poll_afford(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool> {
        self.needed.set(self.needed.get().max(counted(bytes)));
        match self.needed.get().saturating_sub(self.arriving.get() + self.reserved.get()) {
            0 => Poll::Ready(true),
            more => self.poll_reserve(more, cx),
        }
    }

    fn is_for_reads(&self) -> bool {
        self.running.get() == Some(Running::Read)
    }

    fn is_beyond(&self) -> bool {
        self.bytes.get() > 0 && self.budget.lock().beyond == Some(self.client.id)
    }

    fn has_arrived(&self, bytes: usize) {
        if self.running.get().is_none() {
            self.arriving.set(self.arriving.get().saturating_sub(bytes));
        }
    }

    fn give_back(&self, bytes: usize) {
        let others = self.bytes();
        self.arriving.set(self.arriving.get().saturating_sub(bytes));
        self.set(others);
    }

    fn start_over(&self) {
        self.give_back(self.arriving.get());
    }
}

/// How many bytes count for a client that holds `bytes`. The count grows in steps, so that slow growth does not take the lock each time.
fn counted(bytes: usize) -> usize {
    if bytes <= FREE_BYTES { 0 } else { bytes.next_multiple_of(FREE_BYTES) }
}

/// What every client may hold without being counted.
pub(crate) const FREE_BYTES: usize = 64 * 1024;

/// How long a client may do nothing while it holds what other clients need.
const PATIENCE: Duration = Duration::from_secs(10);

/// The same when all clients together hold more than the budget.
const HASTE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
