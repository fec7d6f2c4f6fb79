//! Latches (protocol §9): in-memory FIFO locks, one for each key that a transaction of this process uses or waits for.
//!
//! Without latches, transactions that want the same keys would find each other's locks at the shards, abort and try again. Under load most
//! of that work would be in vain, and luck would decide which one gets through. Within one process, a transaction takes the latches of its
//! keys first, and later ones queue. All workers share the latches, because the clients of one hot key are spread over all workers.
//!
//! - **Performance, not safety.** The locks at the shards keep transactions apart. A latch that is lost, given up early or shared by
//!   accident (two keys may hash to the same number) costs time and nothing else.
//! - **No deadlock.** All transactions take latches in the order of their numbers. None waits for a latch while it holds a lock at a shard.
//! - **First come, first served**, for readers too: a reader does not pass a writer that came before. [The WATCH queue](crate::watch::queue)
//!   explains one exception. The other is a [convoy](LatchGuard::lead), which takes only those along that wait already.
//! - **Cancellation is safe.** Dropping [`LatchGuard`], or the future that waits for it, releases everything at any moment.
//! - **Bounded.** A transaction releases its latches when its outcome is told, or when an attempt has lasted for longer than a lease. The
//!   next transaction then finds its locks and may resolve it. A command that waits for a lock of another proxy releases its latches when that
//!   lock's lease is over. Until then the commands behind it, which would meet the same lock, send nothing.
//!
//! This code is hot. For each key, an uncontended transaction pays a hash and two short critical sections in one of many mutexes. Plain
//! commands and transactions of one participant pay nothing before they have met a lock. The mutex is never held across an await.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher as _, Hash};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;
use foldhash::quality::RandomState;
use futures::FutureExt as _;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_redis::command::Access;
use weft_routing::route::Place;
use weft_shards::upstream::overload::{self, Unserved};

use super::lock_time::LockWait;
use super::turnstile::Turnstile;
use crate::protocol::part::Part;
use crate::protocol::{KeyLock, LockMode, TxnId};

/// All latches of a process.
pub struct Latches {
    numbers: RandomState,
    stripes: Box<[Mutex<HashMap<u64, Latch>>]>,
}

/// A latch that is held. A free latch has no entry.
#[derive(Default)]
struct Latch {
    /// More than one only in a convoy.
    exclusive: u32,
    shared: u32,
    /// Boxed, because one transaction may hold thousands of latches that no other wants.
    queue: Option<Box<Queue>>,
}

/// Those that wait for a latch.
#[derive(Default)]
struct Queue {
    entries: VecDeque<QueueEntry>,
}

/// A waiter in the queue. The other end is in [`Waiting`].
struct QueueEntry {
    exclusive: bool,
    may_follow: bool,
    /// Signalled when the waiter is admitted.
    grant: oneshot::Sender<Grant>,
}

/// Why a waiter was admitted.
pub(super) enum Grant {
    /// Its turn has come.
    Turn,
    /// It follows in a [convoy](LatchGuard::lead), so others have the same latch, and it may lack its further ones.
    /// The leader's turnstile opens when the last follower drops it.
    Convoy(Option<Arc<Turnstile>>),
}

/// At which end of a queue a waiter is added.
type Push = fn(&mut VecDeque<QueueEntry>, QueueEntry);

/// The latches that a transaction needs, in the global order in which all transactions take them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LatchRequest(SmallVec<Want, 4>);

/// One latch of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Want {
    pub(crate) number: u64,
    exclusive: bool,
}

/// Latches that are held until this is dropped.
pub(crate) struct LatchGuard {
    latches: Arc<Latches>,
    owned: SmallVec<Want, 4>,
}

impl Default for Latches {
    fn default() -> Self {
        Self { numbers: RandomState::default(), stripes: (0..SHELVES).map(|_| Mutex::default()).collect() }
    }
}

impl Latches {
    /// The latches that a transaction of `parts` needs.
    pub(crate) fn wanted<'a>(&self, parts: impl IntoIterator<Item = (&'a Place, &'a Part)>) -> LatchRequest {
        let mut wants = SmallVec::new();
        for (place, part) in parts {
            for (_, command) in &part.commands {
                wants.extend(command.keys.iter().map(|key| Want {
                    number: self.number(place, command.request.arg(key.index as usize)),
                    exclusive: key.access == Access::Write,
                }));
            }
            wants.extend(part.watched.iter().map(|key| Want { number: self.number(place, key), exclusive: false }));
            wants.extend(part.conditions.iter().map(|condition| Want { number: self.number(place, &condition.key), exclusive: false }));
        }
        LatchRequest::of(wants)
    }

    /// The latches for holding `keys` at `place`.
    pub(crate) fn wanted_at(&self, place: &Place, keys: &[KeyLock]) -> LatchRequest {
        self.wanted_by(std::iter::once((place, keys)))
    }

    /// The latches for holding all of `keys`, each at its place.
    pub(crate) fn wanted_by<'a>(&self, keys: impl Iterator<Item = (&'a Place, &'a [KeyLock])>) -> LatchRequest {
        let want = |place: &Place, lock: &KeyLock| Want { number: self.number(place, &lock.key), exclusive: lock.mode != LockMode::Shared };
        LatchRequest::of(keys.flat_map(|(place, keys)| keys.iter().map(move |lock| want(place, lock))).collect())
    }

    /// Takes all of `wanted` without waiting.
    ///
    /// # Errors
    /// The first latch that another transaction holds or waits for.
    #[inline]
    pub(crate) fn try_take(self: &Arc<Self>, wanted: &LatchRequest) -> Result<LatchGuard, Want> {
        let mut latched = self.nothing();
        latched.try_add(wanted).map(|()| latched)
    }

    /// Takes all of `wanted`, waiting for each in its queue.
    pub(crate) async fn take(self: &Arc<Self>, wanted: &LatchRequest) -> LatchGuard {
        self.take_behind(wanted, VecDeque::push_back).await
    }

    /// Like [`take`](Self::take) for a client's request, which leaves a queue at the `deadline` or in an [`overload`].
    pub(crate) async fn take_by(self: &Arc<Self>, wanted: &LatchRequest, deadline: Instant) -> Result<LatchGuard, Unserved> {
        self.take_or_follow(wanted, deadline, false).await.map(|(latched, _)| latched)
    }

    /// Like [`take_by`](Self::take_by). If the request `may_follow`, a convoy can end its wait.
    pub(super) async fn take_or_follow(
        self: &Arc<Self>,
        wanted: &LatchRequest,
        deadline: Instant,
        may_follow: bool,
    ) -> Result<(LatchGuard, Grant), Unserved> {
        let (mut latched, mut grant) = (self.nothing(), Grant::Turn);
        for want in &wanted.0 {
            if let Some(waiting) = self.queue(*want, may_follow, VecDeque::push_back) {
                let _wait = LockWait::begin();
                grant = overload::queue(want.number, deadline, waiting.granted()).await?;
            }
            latched.owned.push(*want);
            if matches!(grant, Grant::Convoy(_)) {
                break;
            }
        }
        Ok((latched, grant))
    }

    /// Takes all of `wanted`, waiting at the front of each queue.
    pub(crate) async fn take_ahead(self: &Arc<Self>, wanted: &LatchRequest) -> LatchGuard {
        self.take_behind(wanted, VecDeque::push_front).await
    }

    /// Runs `holder`, which has `wanted` and releases it when it ends, and returns `wanted` before any waiter has had it.
    ///
    /// Returns `None` if the holder goes on after the release, because it may then wait for the same latches again.
    pub(crate) async fn take_after(self: &Arc<Self>, wanted: &LatchRequest, mut holder: impl Future + Unpin) -> Option<LatchGuard> {
        let mut taking = pin!(self.take_ahead(wanted));
        tokio::select! {
            biased;
            _ = &mut holder => return taking.now_or_never(),
            latched = &mut taking => drop(latched),
        }
        holder.await;
        None
    }

    async fn take_behind(self: &Arc<Self>, wanted: &LatchRequest, push: Push) -> LatchGuard {
        let mut latched = self.nothing();
        for want in &wanted.0 {
            if let Some(waiting) = self.queue(*want, false, push) {
                let _wait = LockWait::begin();
                waiting.granted().await;
            }
            latched.owned.push(*want);
        }
        latched
    }

    /// A guard that holds no latch yet.
    #[inline]
    pub(crate) fn nothing(self: &Arc<Self>) -> LatchGuard {
        LatchGuard { latches: Arc::clone(self), owned: SmallVec::new() }
    }

    pub(super) fn number(&self, place: &Place, key: &[u8]) -> u64 {
        self.numbers.hash_one((place, key))
    }

    /// The latch number for the WATCH queue of `key` at `place`. It differs from the number that transactions take.
    pub(crate) fn line(&self, place: &Place, key: &[u8]) -> u64 {
        self.numbers.hash_one((LINE, place, key))
    }

    /// The latch for those that wait until the transaction `owner` is resolved.
    pub(super) fn behind(&self, owner: TxnId) -> LatchRequest {
        Want { number: self.numbers.hash_one(owner), exclusive: true }.into()
    }

    /// The number of a queue for something else than a latch.
    pub(crate) fn number_of(&self, awaited: impl Hash) -> u64 {
        self.numbers.hash_one(awaited)
    }

    /// Whether any of `wanted` is held.
    pub(crate) fn is_any_taken(&self, wanted: &LatchRequest) -> bool {
        wanted.0.iter().any(|want| self.stripe(want.number).contains_key(&want.number))
    }

    /// The stripe that contains latch `number`.
    fn stripe(&self, number: u64) -> MutexGuard<'_, HashMap<u64, Latch>> {
        self.stripes[number as usize % self.stripes.len()].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&self, want: Want) -> bool {
        self.stripe(want.number).entry(want.number).or_default().enter(want.exclusive)
    }

    /// Takes the latch, or queues for it.
    fn queue(&self, want: Want, may_follow: bool, push: Push) -> Option<Waiting<'_>> {
        let mut stripe = self.stripe(want.number);
        let latch = stripe.entry(want.number).or_default();
        if latch.enter(want.exclusive) {
            return None;
        }
        let (grant, grants) = oneshot::channel();
        push(&mut latch.queue.get_or_insert_default().entries, QueueEntry { exclusive: want.exclusive, may_follow, grant });
        Some(Waiting { latches: self, want, grants })
    }

    fn leave(&self, want: Want) {
        self.settle(want.number, |latch| latch.leave(want.exclusive));
    }

    /// Changes a latch, then admits the waiters that can enter.
    fn settle(&self, number: u64, change: impl FnOnce(&mut Latch)) {
        let mut stripe = self.stripe(number);
        let Entry::Occupied(mut entry) = stripe.entry(number) else { return };
        change(entry.get_mut());
        entry.get_mut().admit();
        if entry.get().is_idle() {
            entry.remove();
            if stripe.is_empty() {
                stripe.shrink_to(IDLE_LATCHES_MAX);
            }
        }
    }
}

impl Latch {
    fn is_free(&self, exclusive: bool) -> bool {
        self.exclusive == 0 && (!exclusive || self.shared == 0)
    }

    fn is_idle(&self) -> bool {
        self.is_free(true) && self.first().is_none()
    }

    fn first(&self) -> Option<&QueueEntry> {
        self.queue.as_ref()?.entries.front()
    }

    fn enter(&mut self, exclusive: bool) -> bool {
        let enters = self.first().is_none() && self.is_free(exclusive);
        if enters {
            self.hold(exclusive);
        }
        enters
    }

    fn hold(&mut self, exclusive: bool) {
        *if exclusive { &mut self.exclusive } else { &mut self.shared } += 1;
    }

    fn leave(&mut self, exclusive: bool) {
        *if exclusive { &mut self.exclusive } else { &mut self.shared } -= 1;
    }

    fn admit(&mut self) {
        while let Some(first) = self.first()
            && self.is_free(first.exclusive)
            && let Some(first) = self.queue.as_mut().and_then(|queue| queue.entries.pop_front())
        {
            self.grant(first, Grant::Turn);
        }
    }

    /// Admits all waiters that may follow, beside the holder.
    fn admit_convoy(&mut self, turnstile: Option<&Arc<Turnstile>>) {
        let Some(mut queue) = self.queue.take() else { return };
        for waiter in std::mem::take(&mut queue.entries) {
            if waiter.may_follow { self.grant(waiter, Grant::Convoy(turnstile.cloned())) } else { queue.entries.push_back(waiter) }
        }
        self.queue = Some(queue);
    }

    fn grant(&mut self, waiter: QueueEntry, grant: Grant) {
        // A waiter that was dropped is skipped.
        if waiter.grant.send(grant).is_ok() {
            self.hold(waiter.exclusive);
        }
    }
}

impl From<Want> for LatchRequest {
    fn from(want: Want) -> Self {
        Self(SmallVec::inline([want]))
    }
}

impl FromIterator<(u64, bool)> for LatchRequest {
    /// From latch numbers, each with whether it is wanted exclusively.
    fn from_iter<I: IntoIterator<Item = (u64, bool)>>(wants: I) -> Self {
        Self::of(wants.into_iter().map(|(number, exclusive)| Want { number, exclusive }).collect())
    }
}

impl LatchRequest {
    /// The latches that any of `requests` needs.
    pub(crate) fn union<'a>(requests: impl Iterator<Item = &'a Self>) -> Self {
        Self::of(requests.flat_map(|request| request.0.iter().copied()).collect())
    }

    /// The number of latches.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether one of them is wanted exclusively.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.0.iter().any(|want| want.exclusive)
    }

    fn of(mut wants: SmallVec<Want, 4>) -> Self {
        // Of equal numbers the exclusive one sorts first, and is kept.
        wants.sort_unstable_by_key(|want| (want.number, !want.exclusive));
        wants.dedup_by_key(|want| want.number);
        Self(wants)
    }
}

impl LatchGuard {
    /// Adds all of `wanted` without waiting, so the order in which latches are taken does not matter.
    ///
    /// # Errors
    /// The first latch that is not free; none was added.
    pub(crate) fn try_add(&mut self, wanted: &LatchRequest) -> Result<(), Want> {
        let before = self.owned.len();
        for want in &wanted.0 {
            let enters = match self.owned[..before].iter().find(|owned| owned.number == want.number) {
                Some(owned) if owned.exclusive || !want.exclusive => continue,
                Some(_) => false,
                None => self.latches.enter(*want),
            };
            if !enters {
                self.owned.drain(before..).for_each(|added| self.latches.leave(added));
                return Err(*want);
            }
            self.owned.push(*want);
        }
        Ok(())
    }

    /// Hands the exclusive latches to a *convoy*: all waiters that may follow, at once. For a write that has just found its keys unlocked.
    pub(super) fn lead(self, turnstile: Option<&Arc<Turnstile>>) {
        for want in self.owned.iter().filter(|want| want.exclusive) {
            self.latches.settle(want.number, |latch| latch.admit_convoy(turnstile));
        }
    }
}

impl Drop for LatchGuard {
    fn drop(&mut self) {
        // Release in reverse order, so that a waiter on the first latch finds the rest free.
        for want in self.owned.iter().rev() {
            self.latches.leave(*want);
        }
    }
}

/// A place in the queue of one latch; dropping it leaves the queue.
struct Waiting<'a> {
    latches: &'a Latches,
    want: Want,
    grants: oneshot::Receiver<Grant>,
}

impl Waiting<'_> {
    async fn granted(mut self) -> Grant {
        // A waiter leaves the queue only by a grant or by its own drop, so this cannot fail.
        (&mut self.grants).await.unwrap_or(Grant::Turn)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.grants.is_terminated() {
            return;
        }
        self.grants.close();
        match self.grants.try_recv() {
            // It was admitted at the same moment.
            Ok(_) => self.latches.leave(self.want),
            Err(_) => self.latches.settle(self.want.number, |latch| {
                latch.queue.iter_mut().for_each(|queue| queue.entries.retain(|waiter| !waiter.grant.is_closed()))
            }),
        }
    }
}

/// Separates the number of a key's WATCH queue from that of its latch.
const LINE: &str = "line";

/// An empty stripe keeps room for so many latches, and gives back what a large transaction has needed.
const IDLE_LATCHES_MAX: usize = 14;

/// Enough that the workers of a large machine seldom contend for a stripe.
const SHELVES: usize = 256;

#[cfg(test)]
mod tests;
