//! Which client waits for which key, in the order of arrival: one registry for the whole process.
//!
//! A client that waits to take something from a key joins the key's queue, and only the first client in the queue tries. So clients are
//! served in the order in which they came, and a thousand of them ask a shard no more often than one. Each consumer group of a stream has
//! a queue of its own. Clients in XREAD take nothing away, so they do not wait for each other. A writer in this process wakes the clients
//! that wait for its keys. The shards report the writes of other processes, or the clients poll.
//!
//! Redis keeps that order only among clients that have blocked. So a client that comes to a key with a backlog does not wait for its turn,
//! and workers drain a queue in parallel. It only leaves elements to clients for which the key once had nothing: see
//! [`Queue::starved_below`]. A client counts as blocked if that holds for all of its keys. One that only waits for its turn does not.
//!
//! In Redis, a writer gets its reply when all clients that the write serves have been served, including chains of moves. Here a [`WakeToken`]
//! does that:
//!
//! - The writer hands a token to the first client in each queue of the key, unless that one drains a backlog and none is blocked.
//! - That client holds the token while it tries. Then it passes it to the next client in the queue if a blocked one is left there, and
//!   after a move to the first at the destination.
//! - The writer's wait ends when no client holds the token any more, whatever happened to the clients that did.
//!
//! Waiting clients also poll, so they may take an element before its writer has its answer. [`underway`] then finds the clients that should
//! get the token. A command that would delete a stream first lets earlier clients read it: see [`arrival`].

mod arrival;
mod tokens;
mod underway;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

pub(crate) use self::tokens::{Tokens, WakeToken};
use self::underway::InFlight;
pub(crate) use self::underway::Underway;

/// What a client waits for a key to become.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    /// A list with an element.
    List,
    /// A sorted set with a member.
    SortedSet,
    /// A stream with a new entry.
    Stream,
}

impl Family {
    /// The reply to TYPE for such a key.
    pub(super) fn type_reply(self) -> &'static [u8] {
        match self {
            Self::List => b"+list\r\n",
            Self::SortedSet => b"+zset\r\n",
            Self::Stream => b"+stream\r\n",
        }
    }
}

/// Names a queue: the clients that wait for the same type of value under the same key of the same database. The queues of a key are
/// neighbours in the order of names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueName {
    pub(crate) db: u32,
    pub(crate) key: Bytes,
    pub(crate) family: Family,
    /// The consumer group whose new entries the clients wait for.
    pub(crate) group: Option<Arc<[u8]>>,
}

impl QueueName {
    /// Whether what comes goes to one client, so that the clients take turns.
    fn has_turns(&self) -> bool {
        self.family != Family::Stream || self.group.is_some()
    }
}

/// All clients of the process that wait in a blocking command.
#[derive(Debug, Default)]
pub(crate) struct WaitingRoom {
    /// How many clients are in a queue. Every write reads this, without the lock.
    count: AtomicUsize,
    /// How many of them have found nothing at their first attempt.
    blocked: AtomicUsize,
    /// How many clients have come to a stream and have not read it yet.
    arriving: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    by_key: BTreeMap<QueueName, Queue>,
    by_client: HashMap<u64, Arc<Waiter>>,
    in_flight: InFlight,
    /// How many clients have come so far.
    come: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// Clients in the order of their numbers.
    waiters: VecDeque<Arc<Waiter>>,
    /// The key has had nothing for the clients with lower numbers, so a server would have blocked them. From a try that finds nothing
    /// until the first client leaves, that holds for all who come.
    starved_below: u64,
    /// When a client of this process has last sent a command that deletes the key.
    deleted: Option<Instant>,
}

/// A key and its database.
type Key = (u32, Bytes);

#[derive(Debug)]
struct Waiter {
    /// How many clients came before this one.
    number: u64,
    names: Arc<[QueueName]>,
    wakeup: Notify,
    /// The tokens that this client holds while it tries. Writers wait for them.
    tokens: Mutex<Tokens>,
    /// `Some` until the client has read the stream that it came to. It contains the tokens of commands that let it read first.
    arrival: Mutex<Option<Tokens>>,
    /// One of its keys had a backlog when it came.
    is_draining: AtomicBool,
    /// One of [`Release`], as a number. 0 is none.
    release: AtomicU8,
}

/// How CLIENT UNBLOCK ends a client's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// The client gets the reply of a time-out.
    TimedOut = 1,
    /// The client gets an error.
    Error = 2,
}

impl WaitingRoom {
    /// How many clients wait after their first attempt. They will see whatever happens from now on.
    pub(crate) fn blocked(&self) -> usize {
        self.blocked.load(Ordering::Relaxed)
    }

    /// For how many keys clients wait, and for how many of them a consumer group does, whose wait ends if the key is deleted.
    pub(crate) fn keys(&self) -> (usize, usize) {
        let state = self.lock();
        let count = |is_counted: fn(&QueueName) -> bool| {
            let mut last = None;
            let keys = state.by_key.keys().filter(|name| is_counted(name)).map(|name| (name.db, &name.key));
            keys.filter(|key| last.replace(*key) != Some(*key)).count()
        };
        (count(|_| true), count(|name| name.group.is_some()))
    }

    /// How many clients wait, or are about to.
    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether no client waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Something may have come to `key` of database `db`. Wakes the clients that may try next.
    pub(crate) fn signal_key_ready(&self, db: u32, key: &Bytes) {
        for (name, queue) in self.lock().at(db, key) {
            let served = if name.has_turns() { 1 } else { queue.len() };
            queue.iter().take(served).for_each(|waiter| waiter.wakeup.notify_one());
        }
    }

    /// Something may have come to any key. Wakes all clients.
    pub(crate) fn wake_all(&self) {
        self.lock().by_client.values().for_each(|waiter| waiter.wakeup.notify_one());
    }

    /// Notes that a client is about to delete `key` of database `db`.
    pub(crate) fn note_deletion(&self, db: u32, key: &Bytes) {
        let first = QueueName { db, key: key.clone(), family: Family::List, group: None };
        for (_, queue) in self.lock().by_key.range_mut(first..).take_while(|(name, _)| name.db == db && name.key == key) {
            queue.deleted = Some(Instant::now());
        }
    }

    /// Notes that a client is about to flush the database `db`, or all if that is `None`.
    pub(crate) fn note_flush(&self, db: Option<u32>) {
        for (_, queue) in self.lock().by_key.iter_mut().filter(|(name, _)| db.is_none_or(|db| name.db == db)) {
            queue.deleted = Some(Instant::now());
        }
    }

    /// Whether a deletion of `key` of database `db` was noted after `time`. The caller must have waited for that key since then.
    pub(crate) fn is_deleted_since(&self, db: u32, key: &[u8], time: Instant) -> bool {
        let first = QueueName { db, key: Bytes::copy_from_slice(key), family: Family::List, group: None };
        let state = self.lock();
        let mut queues = state.by_key.range(first..).take_while(|(name, _)| name.db == db && name.key == key);
        queues.any(|(_, queue)| queue.deleted > Some(time))
    }

    /// Whether a client waits for `key` of database `db`, whatever type it waits for.
    pub(crate) fn is_waited_for(&self, db: u32, key: &Bytes) -> bool {
        self.lock().at(db, key).next().is_some()
    }

    /// Whether a client waits to take something away from `key` of database `db`.
    pub(crate) fn awaits(&self, db: u32, key: &Bytes) -> bool {
        self.lock().at(db, key).any(|(name, _)| name.has_turns())
    }

    /// Whether a client waits for `key` of database `db`, and also for a key that `is_other`.
    pub(crate) fn is_waited_for_with(&self, db: u32, key: &Bytes, is_other: impl Fn(&Bytes) -> bool) -> bool {
        self.lock().at(db, key).flat_map(|(_, queue)| queue).any(|waiter| waiter.names.iter().any(|name| is_other(&name.key)))
    }

    /// Ends the wait of client `id`. Returns false if it did not wait, or was released before.
    pub(crate) fn release(&self, id: u64, how: Release) -> bool {
        let state = self.lock();
        let Some(waiter) = state.by_client.get(&id) else { return false };
        // The first CLIENT UNBLOCK counts. On a server it would have taken effect already.
        let first = waiter.release.compare_exchange(0, how as u8, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        waiter.wakeup.notify_one();
        first
    }

    /// Puts client `id` at the end of the queues `names`. It leaves them when the returned ticket is dropped.
    pub(crate) fn join(self: &Arc<Self>, id: u64, names: Vec<QueueName>) -> Ticket {
        let arrival = Mutex::new(self.arrive(&names));
        let names = Arc::<[QueueName]>::from(names);
        let mut all = self.lock();
        let waiter = Arc::new(Waiter {
            number: all.come,
            names: Arc::clone(&names),
            wakeup: Notify::new(),
            tokens: Mutex::default(),
            arrival,
            is_draining: AtomicBool::new(false),
            release: AtomicU8::new(0),
        });
        all.come += 1;
        for name in names.iter() {
            let queue = &mut all.by_key.entry(name.clone()).or_default().waiters;
            // A key that the command names twice is waited for once.
            if !queue.back().is_some_and(|last| Arc::ptr_eq(last, &waiter)) {
                queue.push_back(Arc::clone(&waiter));
            }
        }
        all.by_client.insert(id, Arc::clone(&waiter));
        self.count.store(all.by_client.len(), Ordering::Relaxed);
        drop(all);
        Ticket { room: Arc::clone(self), id, waiter, names, is_counted: false }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// The queues of `key` of database `db`.
    fn at<'a>(&'a self, db: u32, key: &Bytes) -> impl Iterator<Item = (&'a QueueName, &'a VecDeque<Arc<Waiter>>)> + use<'a> {
        let first = QueueName { db, key: key.clone(), family: Family::List, group: None };
        let queues = self.by_key.range(&first..).map(|(name, queue)| (name, &queue.waiters));
        queues.take_while(move |(name, _)| name.db == first.db && name.key == first.key)
    }

    /// The clients whose turn it is at `key`.
    fn firsts<'a>(&'a self, (db, key): &Key) -> impl Iterator<Item = &'a Arc<Waiter>> + use<'a> {
        self.at(*db, key).filter(|(name, _)| name.has_turns()).filter_map(|(_, queue)| queue.front())
    }

    /// Whether a server would have blocked a client in one of the queues `names`.
    fn has_blocked(&self, names: &[QueueName]) -> bool {
        let queues = names.iter().filter_map(|name| self.by_key.get(name));
        let mut starved = queues.flat_map(|queue| queue.waiters.iter().take_while(|waiter| waiter.number < queue.starved_below));
        starved.any(|waiter| self.is_blocked(waiter))
    }

    /// Whether each key of `waiter` has had nothing for it.
    fn is_blocked(&self, waiter: &Waiter) -> bool {
        waiter.names.iter().filter_map(|name| self.by_key.get(name)).all(|queue| waiter.number < queue.starved_below)
    }

    /// Takes `waiter` out of the queues `names`. Returns the clients that get its turns.
    fn remove(&mut self, waiter: &Waiter, names: &[QueueName]) -> Vec<Arc<Waiter>> {
        let mut next = Vec::new();
        for name in names {
            let Some(Queue { waiters: queue, starved_below, .. }) = self.by_key.get_mut(name) else { continue };
            let Ok(at) = queue.binary_search_by_key(&waiter.number, |other| other.number) else { continue };
            queue.remove(at);
            match queue.front() {
                Some(first) if at == 0 && name.has_turns() => {
                    *starved_below = self.come.min(*starved_below);
                    next.push(Arc::clone(first));
                }
                Some(_) => {}
                None => drop(self.by_key.remove(name)),
            }
        }
        next
    }
}

/// Hands `tokens` to each of `waiters` once, and wakes it.
fn hand(tokens: Tokens, mut waiters: Vec<Arc<Waiter>>) {
    waiters.sort_unstable_by_key(|waiter| waiter.number);
    waiters.dedup_by_key(|waiter| waiter.number);
    for (waiter, tokens) in waiters.iter().zip(std::iter::repeat_n(tokens, waiters.len())) {
        waiter.tokens().add(tokens);
        waiter.wakeup.notify_one();
    }
}

impl Waiter {
    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A client's place in its queues. Dropping it leaves them and wakes the next client in each.
#[derive(Debug)]
pub(crate) struct Ticket {
    room: Arc<WaitingRoom>,
    id: u64,
    waiter: Arc<Waiter>,
    names: Arc<[QueueName]>,
    /// Whether [`WaitingRoom::blocked`] counts the client.
    is_counted: bool,
}

impl Ticket {
    /// Notes that the client has found nothing at its first attempt.
    pub(crate) fn block(&mut self) {
        self.settle();
        if !std::mem::replace(&mut self.is_counted, true) {
            self.room.blocked.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Notes that one of the client's keys has a backlog. Writers then do not wait for it unless it blocks.
    pub(crate) fn set_draining(&self) {
        self.waiter.is_draining.store(true, Ordering::Relaxed);
    }

    /// Whether one of the client's keys had a backlog when it came.
    pub(crate) fn is_draining(&self) -> bool {
        self.waiter.is_draining.load(Ordering::Relaxed)
    }

    /// Whether this client may try the queue `name` now.
    pub(crate) fn is_next(&self, name: &QueueName) -> bool {
        !name.has_turns()
            || self
                .room
                .lock()
                .by_key
                .get(name)
                .and_then(|queue| queue.waiters.front())
                .is_some_and(|first| Arc::ptr_eq(first, &self.waiter))
    }

    /// Whether this client may try the key with this `number` now.
    pub(crate) fn is_next_at(&self, number: usize) -> bool {
        self.names.get(number).is_some_and(|name| self.is_next(name))
    }

    /// Whether a client is ahead at the key with this `number`, for which that key once had nothing.
    pub(crate) fn is_behind_starved(&self, number: usize) -> bool {
        let state = self.room.lock();
        let Some(queue) = self.names.get(number).and_then(|name| state.by_key.get(name)) else { return false };
        queue.waiters.front().is_some_and(|first| first.number < self.waiter.number.min(queue.starved_below))
    }

    /// Notes that the keys for which `were_read` says so have nothing for this client, and so for the others in their queues.
    pub(crate) fn found_nothing(&self, were_read: &[bool]) {
        let mut state = self.room.lock();
        for (name, _) in self.names.iter().zip(were_read).filter(|(_, was_read)| **was_read) {
            if let Some(queue) = state.by_key.get_mut(name) {
                queue.starved_below = u64::MAX;
            }
        }
    }

    /// Lets the clients try that are first in the queues of the keys with these `numbers`, and hands them `tokens`.
    pub(crate) fn give_way(&self, numbers: &[usize], tokens: Tokens) {
        let state = self.room.lock();
        hand(tokens, numbers.iter().filter_map(|number| state.by_key.get(self.names.get(*number)?)?.waiters.front().cloned()).collect());
    }

    /// Wakes this client for another attempt, which gets `tokens`.
    pub(crate) fn try_again(&self, tokens: Tokens) {
        hand(tokens, vec![Arc::clone(&self.waiter)]);
    }

    /// Ready when the client was woken since the last call.
    pub(crate) async fn woken(&self) {
        self.waiter.wakeup.notified().await;
    }

    /// Takes the tokens that this client was handed. The client is about to try.
    pub(crate) fn tokens(&self) -> Tokens {
        std::mem::take(&mut self.waiter.tokens())
    }

    /// Leaves the queues after the client was served, perhaps by the move `moving`. Its `tokens` go to the next client in each queue, and
    /// to the first client where the move went.
    ///
    /// All this happens under one lock. Otherwise a writer could look for the client that has the moved element, and find none.
    pub(crate) fn leave(&mut self, moving: Option<&Underway>, mut tokens: Tokens) {
        let mut state = self.room.lock();
        tokens.add(self.tokens());
        let mut next = state.remove(&self.waiter, &self.names);
        // The workers at a full queue come and go for ever, so they would never drop a writer's token.
        if !state.has_blocked(&self.names) {
            hand(Tokens::default(), std::mem::take(&mut next));
        }
        for place in moving.map(|moving| state.in_flight.moved_on(&self.names, moving)).unwrap_or_default() {
            next.extend(state.firsts(&place).cloned());
        }
        hand(tokens, next);
        drop(state);
        self.names = Arc::default();
    }

    /// How CLIENT UNBLOCK has ended the wait, if it has.
    pub(crate) fn released(&self) -> Option<Release> {
        match self.waiter.release.load(Ordering::Relaxed) {
            1 => Some(Release::TimedOut),
            2 => Some(Release::Error),
            _ => None,
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.settle();
        if self.is_counted {
            self.room.blocked.fetch_sub(1, Ordering::Relaxed);
        }
        let mut all = self.room.lock();
        hand(self.tokens(), all.remove(&self.waiter, &self.names));
        all.by_client.remove(&self.id);
        self.room.count.store(all.by_client.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    fn name(family: Family, key: &'static str) -> QueueName {
        QueueName { family, db: 0, key: Bytes::from_static(key.as_bytes()), group: None }
    }

    #[test]
    fn turns_are_taken_in_the_order_of_arrival() {
        let room = Arc::new(WaitingRoom::default());
        let (a, b) = (name(Family::List, "a"), name(Family::List, "b"));
        let first = room.join(1, vec![a.clone()]);
        let second = room.join(2, vec![a.clone(), b.clone(), a.clone()]);
        assert!(first.is_next(&a) && !second.is_next(&a) && second.is_next(&b));
        assert_eq!(room.len(), 2);
        drop(first);
        assert!(second.is_next(&a));
        drop(second);
        assert!(room.is_empty() && room.lock().by_key.is_empty());
    }

    #[test]
    fn an_errand_goes_from_hand_to_hand_until_nobody_is_left() {
        let room = Arc::new(WaitingRoom::default());
        let (a, b) = (name(Family::List, "a"), name(Family::SortedSet, "b"));
        let (mut first, second, other) = (room.join(1, vec![a.clone()]), room.join(2, vec![a.clone()]), room.join(3, vec![b.clone()]));
        assert!(room.awaits(0, &a.key) && room.awaits(0, &b.key) && !room.awaits(1, &a.key));
        let (token, mut done) = oneshot::channel();
        room.begin_write([(0, a.key)]).finish([], Arc::new(token));
        let carried = first.tokens();
        assert!(carried.len() == 1 && second.tokens().len() == 0);
        // It was served, and has moved something to the other key.
        first.found_nothing(&[true]);
        first.leave(Some(&room.begin_write([(0, b.key)])), carried);
        assert_eq!(done.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        // Neither finds anything.
        drop(second.tokens());
        assert_eq!(done.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        drop(other);
        assert_eq!(done.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn a_writer_does_not_wait_for_one_worker_of_a_full_queue_after_the_other() {
        let room = Arc::new(WaitingRoom::default());
        let queue = name(Family::List, "a");
        let mut first = room.join(1, vec![queue.clone()]);
        // It has only waited for its turn, or has found only one of its keys empty.
        let mut second = room.join(2, vec![name(Family::List, "urgent"), queue.clone()]);
        second.found_nothing(&[true, false]);
        second.block();
        let (token, _served) = tokio::sync::oneshot::channel();
        room.begin_write([]).finish([(0, queue.key)], WakeToken::new(token));
        first.leave(None, Tokens::default());
        assert_eq!(second.tokens().len(), 0);
    }

    #[test]
    fn a_writer_waits_for_the_worker_of_a_full_queue_only_when_that_has_run_empty() {
        let room = Arc::new(WaitingRoom::default());
        let worker = room.join(1, vec![name(Family::List, "a")]);
        worker.set_draining();
        for is_empty in [false, true] {
            worker.found_nothing(&[is_empty]);
            let (token, _served) = oneshot::channel();
            room.begin_write([]).finish([(0, Bytes::from_static(b"a"))], WakeToken::new(token));
            assert_eq!(worker.tokens().len(), usize::from(is_empty));
        }
    }

    #[test]
    fn readers_of_a_stream_pass_each_other_and_other_families() {
        let room = Arc::new(WaitingRoom::default());
        let (stream, list) = (name(Family::Stream, "k"), name(Family::List, "k"));
        let _first = room.join(1, vec![stream.clone()]);
        let second = room.join(2, vec![stream.clone()]);
        let third = room.join(3, vec![list.clone()]);
        assert!(second.is_next(&stream) && third.is_next(&list));
    }

    #[test]
    fn only_who_waits_can_be_released_and_only_once() {
        let room = Arc::new(WaitingRoom::default());
        assert!(!room.release(1, Release::Error));
        let place = room.join(1, vec![name(Family::List, "k")]);
        assert_eq!(place.released(), None);
        assert!(room.release(1, Release::TimedOut) && !room.release(1, Release::Error));
        assert_eq!(place.released(), Some(Release::TimedOut));
    }
}
