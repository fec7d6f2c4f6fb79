//! Which client waits for which key, in the order of arrival: one registry for the whole process.
//!
//! A client that waits to take something from a key joins the key's queue, and only the first client in the queue tries. So clients are
//! served in the order in which they came, and a thousand of them ask a shard no more often than one. Clients that read streams take
//! nothing away, so they do not wait for each other. A writer in this process wakes the clients that wait for its keys. The shards report
//! the writes of other processes, or the clients poll.
//!
//! In Redis, a writer gets its reply when all clients that the write serves have been served, including chains of moves. Here a [`WakeToken`]
//! does that:
//!
//! - The writer of a list or sorted set hands a token to the first client in the key's queue.
//! - That client holds the token while it tries. Then it passes it to the next client in the queue and, after a move, to the first at the
//!   destination.
//! - The writer's wait ends when no client holds the token any more, whatever happened to the clients that did.
//!
//! Waiting clients also poll, so they may take an element before its writer has its answer. [`underway`] then finds the clients that should
//! get the token. A command that would delete a stream first lets earlier clients read it: see [`arrival`].

mod arrival;
mod underway;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

pub(in crate::session) use self::underway::Underway;

/// What a client waits for a key to become.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::session) enum Family {
    /// A list with an element.
    List,
    /// A sorted set with a member.
    SortedSet,
    /// A stream with a new entry. Its readers do not wait for each other.
    Stream,
}

const FAMILIES: [Family; 3] = [Family::List, Family::SortedSet, Family::Stream];

/// Names a queue: the clients that wait for the same type of value under the same key of the same database.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(in crate::session) struct Line {
    pub(in crate::session) family: Family,
    pub(in crate::session) db: u32,
    pub(in crate::session) key: Bytes,
}

/// All clients of the process that wait in a blocking command.
#[derive(Debug, Default)]
pub struct WaitingRoom {
    /// How many clients are in a queue. Every write reads this, without the lock.
    count: AtomicUsize,
    /// How many of them have looked once and found nothing.
    blocked: AtomicUsize,
    /// How many clients have come to a stream and have not read it yet.
    arriving: AtomicUsize,
    lines: Mutex<Lines>,
}

#[derive(Debug, Default)]
struct Lines {
    by_key: HashMap<Line, VecDeque<Arc<Waiter>>>,
    by_client: HashMap<u64, Arc<Waiter>>,
    /// For each write or move in flight, by its number: the keys to which it may have brought something.
    underway: HashMap<u64, HashSet<Key>>,
    /// The number of the next write or move.
    set_out: u64,
}

/// A key and its database.
type Key = (u32, Bytes);

#[derive(Debug)]
struct Waiter {
    bell: Notify,
    /// The tokens that this client holds while it tries. Writers wait for them.
    tokens: Mutex<Vec<WakeToken>>,
    /// `Some` until the client has read the stream that it came to. It contains the tokens of commands that let it read first.
    arrival: Mutex<Option<Vec<WakeToken>>>,
    /// One of [`Release`], as a number. 0 is none.
    release: AtomicU8,
}

/// Held by the clients that have yet to try because of one write. The writer waits at the other end until all clones are dropped.
pub(in crate::session) type WakeToken = Arc<oneshot::Sender<()>>;

/// The types from which clients take something away, each element by one client.
const TAKEN: [Family; 2] = [Family::List, Family::SortedSet];

/// How CLIENT UNBLOCK ends a client's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The client gets the reply of a time-out.
    TimedOut = 1,
    /// The client gets an error.
    Error = 2,
}

impl WaitingRoom {
    /// How many clients have looked, found nothing and wait. They will see whatever happens from now on.
    pub fn blocked(&self) -> usize {
        self.blocked.load(Ordering::Relaxed)
    }

    /// How many clients wait, or are about to.
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether no client waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Something may have come to `key` of database `db`. Wakes the clients that may try next.
    pub(in crate::session) fn signal_key_ready(&self, db: u32, key: &Bytes) {
        let lines = self.lock();
        for family in FAMILIES {
            let Some(line) = lines.by_key.get(&Line { family, db, key: key.clone() }) else { continue };
            let served = if family == Family::Stream { line.len() } else { 1 };
            line.iter().take(served).for_each(|waiter| waiter.bell.notify_one());
        }
    }

    /// Something may have come to any key. Wakes all clients.
    pub(in crate::session) fn ring_all(&self) {
        self.lock().by_client.values().for_each(|waiter| waiter.bell.notify_one());
    }

    /// Whether a client waits for `key` of database `db`, whatever type it waits for.
    pub(in crate::session) fn is_waited_for(&self, db: u32, key: &Bytes) -> bool {
        let lines = self.lock();
        FAMILIES.iter().any(|&family| lines.by_key.contains_key(&Line { family, db, key: key.clone() }))
    }

    /// Whether a client waits to take something away from `key` of database `db`.
    pub(in crate::session) fn awaits(&self, db: u32, key: &Bytes) -> bool {
        let lines = self.lock();
        TAKEN.iter().any(|&family| lines.by_key.contains_key(&Line { family, db, key: key.clone() }))
    }

    /// Ends the wait of client `id`. Returns false if it did not wait, or was released before.
    pub fn release(&self, id: u64, how: Release) -> bool {
        let lines = self.lock();
        let Some(waiter) = lines.by_client.get(&id) else { return false };
        // The first CLIENT UNBLOCK counts. On a server it would have taken effect already.
        let first = waiter.release.compare_exchange(0, how as u8, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        waiter.bell.notify_one();
        first
    }

    /// Puts client `id` at the end of the queues `lines`. It leaves them when the returned place is dropped.
    pub(in crate::session) fn join(self: &Arc<Self>, id: u64, lines: Vec<Line>) -> PlaceInLine {
        let arrival = Mutex::new(self.arrive(&lines));
        let waiter = Arc::new(Waiter { bell: Notify::new(), tokens: Mutex::default(), arrival, release: AtomicU8::new(0) });
        let mut all = self.lock();
        for line in &lines {
            let line = all.by_key.entry(line.clone()).or_default();
            // A key that the command names twice is waited for once.
            if !line.back().is_some_and(|last| Arc::ptr_eq(last, &waiter)) {
                line.push_back(Arc::clone(&waiter));
            }
        }
        all.by_client.insert(id, Arc::clone(&waiter));
        self.count.store(all.by_client.len(), Ordering::Relaxed);
        drop(all);
        PlaceInLine { room: Arc::clone(self), id, waiter, lines, blocked: false }
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lines {
    /// Hands `tokens` to the client that may try `key` of database `db` next, if there is one.
    fn hand(&self, (db, key): &Key, tokens: &[WakeToken]) {
        for family in TAKEN {
            let line = self.by_key.get(&Line { family, db: *db, key: key.clone() });
            line.and_then(VecDeque::front).into_iter().for_each(|first| first.take_over(tokens));
        }
    }

    /// Takes `waiter` out of the queues `lines`, and hands `tokens` to the next client in each.
    fn remove(&mut self, waiter: &Arc<Waiter>, lines: &[Line], tokens: &[WakeToken]) {
        for key in lines {
            let Some(line) = self.by_key.get_mut(key) else { continue };
            line.retain(|other| !Arc::ptr_eq(other, waiter));
            match line.front() {
                Some(next) => next.take_over(tokens),
                None => drop(self.by_key.remove(key)),
            }
        }
    }
}

impl Waiter {
    fn take_over(&self, tokens: &[WakeToken]) {
        self.tokens().extend_from_slice(tokens);
        self.bell.notify_one();
    }

    fn tokens(&self) -> MutexGuard<'_, Vec<WakeToken>> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A client's place in its queues. Dropping it leaves them and wakes the next client in each.
#[derive(Debug)]
pub(in crate::session) struct PlaceInLine {
    room: Arc<WaitingRoom>,
    id: u64,
    waiter: Arc<Waiter>,
    lines: Vec<Line>,
    /// The client has looked and found nothing.
    blocked: bool,
}

impl PlaceInLine {
    /// Notes that the client has looked once and found nothing.
    pub(in crate::session) fn block(&mut self) {
        self.settle();
        if !std::mem::replace(&mut self.blocked, true) {
            self.room.blocked.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether this client may try the queue `line` now.
    pub(in crate::session) fn is_next(&self, line: &Line) -> bool {
        line.family == Family::Stream
            || self.room.lock().by_key.get(line).and_then(VecDeque::front).is_some_and(|first| Arc::ptr_eq(first, &self.waiter))
    }

    /// Whether this client may try the key with this `number` now.
    pub(in crate::session) fn is_next_at(&self, number: usize) -> bool {
        self.lines.get(number).is_some_and(|line| self.is_next(line))
    }

    /// Lets the first client in the queue of the key with this `number` try, and hands it `tokens`.
    pub(in crate::session) fn give_way(&self, number: usize, tokens: &[WakeToken]) {
        let lines = self.room.lock();
        let first = self.lines.get(number).and_then(|line| lines.by_key.get(line)?.front());
        first.into_iter().for_each(|first| first.take_over(tokens));
    }

    /// Ready when the client was woken since the last call.
    pub(in crate::session) async fn rung(&self) {
        self.waiter.bell.notified().await;
    }

    /// Takes the tokens that this client was handed. The client is about to try.
    pub(in crate::session) fn tokens(&self) -> Vec<WakeToken> {
        std::mem::take(&mut self.waiter.tokens())
    }

    /// Leaves the queues after the client was served, perhaps by the move `moving`. Its `tokens` go to the next client in each queue, and
    /// to the first client where the move went.
    ///
    /// All this happens under one lock. Otherwise a writer could look for the client that has the moved element, and find none.
    pub(in crate::session) fn leave(&mut self, moving: Option<&Underway>, mut tokens: Vec<WakeToken>) {
        let mut lines = self.room.lock();
        tokens.append(&mut self.waiter.tokens());
        lines.remove(&self.waiter, &self.lines, &tokens);
        if let Some(moving) = moving {
            lines.moved_on(&self.lines, moving, &tokens);
        }
        drop(lines);
        self.lines.clear();
    }

    /// How CLIENT UNBLOCK has ended the wait, if it has.
    pub(in crate::session) fn released(&self) -> Option<Release> {
        match self.waiter.release.load(Ordering::Relaxed) {
            1 => Some(Release::TimedOut),
            2 => Some(Release::Error),
            _ => None,
        }
    }
}

impl Drop for PlaceInLine {
    fn drop(&mut self) {
        self.settle();
        if self.blocked {
            self.room.blocked.fetch_sub(1, Ordering::Relaxed);
        }
        let mut all = self.room.lock();
        all.remove(&self.waiter, &self.lines, &self.tokens());
        all.by_client.remove(&self.id);
        self.room.count.store(all.by_client.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(family: Family, key: &'static str) -> Line {
        Line { family, db: 0, key: Bytes::from_static(key.as_bytes()) }
    }

    #[test]
    fn turns_are_taken_in_the_order_of_arrival() {
        let room = Arc::new(WaitingRoom::default());
        let (a, b) = (line(Family::List, "a"), line(Family::List, "b"));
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
        let (a, b) = (line(Family::List, "a"), line(Family::SortedSet, "b"));
        let (mut first, second, other) = (room.join(1, vec![a.clone()]), room.join(2, vec![a.clone()]), room.join(3, vec![b.clone()]));
        assert!(room.awaits(0, &a.key) && room.awaits(0, &b.key) && !room.awaits(1, &a.key));
        let (token, mut done) = oneshot::channel();
        room.set_out([(0, a.key)]).arrive([], Arc::new(token));
        let carried = first.tokens();
        assert!(carried.len() == 1 && second.tokens().is_empty());
        // It was served, and has moved something to the other key.
        first.leave(Some(&room.set_out([(0, b.key)])), carried);
        assert_eq!(done.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        // Neither finds anything.
        drop(second.tokens());
        assert_eq!(done.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        drop(other);
        assert_eq!(done.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn readers_of_a_stream_pass_each_other_and_other_families() {
        let room = Arc::new(WaitingRoom::default());
        let (stream, list) = (line(Family::Stream, "k"), line(Family::List, "k"));
        let _first = room.join(1, vec![stream.clone()]);
        let second = room.join(2, vec![stream.clone()]);
        let third = room.join(3, vec![list.clone()]);
        assert!(second.is_next(&stream) && third.is_next(&list));
    }

    #[test]
    fn only_who_waits_can_be_released_and_only_once() {
        let room = Arc::new(WaitingRoom::default());
        assert!(!room.release(1, Release::Error));
        let place = room.join(1, vec![line(Family::List, "k")]);
        assert_eq!(place.released(), None);
        assert!(room.release(1, Release::TimedOut) && !room.release(1, Release::Error));
        assert_eq!(place.released(), Some(Release::TimedOut));
    }
}
