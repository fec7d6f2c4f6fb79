//! Queueing for WATCH (protocol §9): of clients that read, change and write the same keys, one proceeds at a time.
//!
//! WATCH is optimistic, which is right as long as clients seldom conflict. When fifty clients increment one key, each round lets one
//! through and breaks forty-nine. Their reads, prepares and aborts were in vain, and delayed the one that succeeded. So clients that are
//! known to conflict wait at WATCH, which is a barrier anyway. They wait until the clients before them execute, discard, unwatch or
//! disconnect.
//!
//! - **Performance, not safety.** A queue is a [latch](crate::wait::latch) for each watched key, and all clients take these latches in the same
//!   order. The shards decide as always whether EXEC answers nil. They also catch a client that bypasses the queue, or belongs to another
//!   proxy.
//! - **Which clients wait.** A client starts a queue if its last EXEC over the key was broken and would have written that key. Such clients
//!   proceed one at a time. While the queue exists, every other client that watches the key joins it. Those whose last EXEC wrote the key
//!   proceed alone, the others together. So clients that only read a watched key never wait for each other, however often it changes. A
//!   queue ends when it is empty.
//! - **Cost.** Without contention for a key: a hash and a lookup at WATCH, and a hash at EXEC. Never a round trip.
//! - **Bounded.** An admitted client has `watch_turn_ms` for its WATCH, and as long again until its EXEC, which may take a lease. If it
//!   thinks for longer, it keeps its watches, but others no longer wait for it. Whatever ends its watches also ends its place in the queue.
//!   A client waits for `lock_wait_timeout_ms` at most; then it proceeds optimistically, as without a queue. A client that already has a
//!   place never waits for another.
//!
//! # Several proxies
//!
//! Each proxy has queues of its own. So as many clients conflict as there are proxies, and one of them wins each time. The next client in
//! the loser's queue watches as soon as the winner's locks are gone. The loser has already waited, so it comes directly after that client:
//! a lost turn costs two turns, not a whole queue.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until, timeout};
use weft_metrics::Counter;
use weft_routing::route::Place;

use super::Watches;
use crate::policy::Policy;
use crate::wait::latch::{LatchGuard, LatchRequest, Latches};
use crate::watch::Watch;

/// What a session's last EXEC over watched keys predicts about its next one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContentionHint {
    /// The queues of the keys that it watched and wrote.
    wrote: SmallVec<u64, 2>,
    /// A watched key had changed.
    broken: bool,
    /// Its turn had not ended yet.
    had_turn: bool,
}

/// A place in the WATCH queues of some keys; dropping it admits the next client.
pub(crate) struct QueueTicket {
    turn: Rc<QueueTurn>,
    /// The task that ends the turn when its time is up.
    timer: AbortHandle,
}

/// What a ticket and its timer share.
struct QueueTurn {
    /// Empty when the turn is over.
    latched: RefCell<Option<LatchGuard>>,
    until: Cell<Instant>,
}

impl ContentionHint {
    /// The hint of a client that writes all of `written`.
    fn of_writing<'a>(latches: &Latches, written: impl Iterator<Item = (&'a Place, &'a [u8])>) -> Self {
        Self { wrote: written.map(|(place, key)| latches.line(place, key)).take(KEYS_MAX).collect(), ..Self::default() }
    }

    /// Notes the result of the EXEC: whether a watched key had changed.
    pub fn set_broken(&mut self, broken: bool) {
        self.broken = broken;
    }

    /// The latches of the queues of `keys`.
    fn wanted(&self, latches: &Latches, keys: &[(Place, Vec<Bytes>)]) -> LatchRequest {
        let lines = keys.iter().flat_map(|(place, names)| names.iter().map(|name| latches.line(place, name)));
        lines.map(|line| (line, self.wrote.contains(&line))).collect()
    }
}

impl QueueTicket {
    /// Whether the turn still lasts.
    fn is_turn(&self) -> bool {
        self.turn.latched.borrow().is_some()
    }

    /// If the turn still lasts, it ends `time` from now.
    pub(crate) fn prolong(&self, time: Duration) {
        self.turn.until.set(Instant::now() + time);
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        self.timer.abort();
        self.turn.latched.take();
    }
}

impl QueueTurn {
    /// Waits until the turn's time is up, then releases its latches.
    async fn end(self: Rc<Self>) {
        while Instant::now() < self.until.get() {
            sleep_until(self.until.get()).await;
        }
        self.latched.take();
    }
}

impl Watches {
    /// The hint that an EXEC with `watch` that writes `written` leaves for the session's next one.
    pub(super) fn contention_hint<'a>(&self, watch: &Watch, written: impl Iterator<Item = (&'a Place, &'a [u8])>) -> ContentionHint {
        let mut written: SmallVec<(&Place, &[u8]), 8> = written.collect();
        written.sort_unstable();
        let wrote = watch.keys().filter(|key| written.binary_search(key).is_ok());
        let hint = ContentionHint::of_writing(&self.waits.latches, wrote);
        ContentionHint { had_turn: watch.ticket.as_ref().is_some_and(QueueTicket::is_turn), ..hint }
    }

    /// Queues for a turn to watch `keys`. `None` if it need not queue, or has waited for too long.
    pub(crate) async fn queue_to_watch(&self, keys: &[(Place, Vec<Bytes>)], contention_hint: &ContentionHint) -> Option<QueueTicket> {
        if self.shards.config.watch_turn.is_zero() {
            return None;
        }
        let wanted = contention_hint.wanted(&self.waits.latches, keys);
        let begins = Policy::starts_queue(contention_hint.broken) && wanted.is_exclusive();
        if !begins && !self.waits.latches.is_any_taken(&wanted) {
            return None;
        }
        let latched = match self.waits.latches.try_take(&wanted) {
            Ok(latched) => latched,
            Err(_) => {
                self.shards.counts.count(Counter::LockWaits);
                let _timer = self.waits.time_keys(keys.iter().flat_map(|(place, names)| names.iter().map(|name| (*place, name.clone()))));
                let (latches, limit) = (&self.waits.latches, self.shards.config.lock_wait_timeout);
                match contention_hint.broken && contention_hint.had_turn {
                    true => timeout(limit, latches.take_ahead(&wanted)).await.ok()?,
                    false => latches.take_by(&wanted, Instant::now() + limit).await.ok()?,
                }
            }
        };
        self.shards.counts.count(Counter::WayWatchTurn);
        let until = Cell::new(Instant::now() + self.shards.config.watch_turn);
        let turn = Rc::new(QueueTurn { latched: RefCell::new(Some(latched)), until });
        let timer = self.shards.spawn(Rc::clone(&turn).end());
        Some(QueueTicket { turn, timer })
    }

    /// Adds the queues of `keys` to `ticket`, if they are free.
    pub(crate) fn queue_for_more(&self, ticket: &mut QueueTicket, keys: &[(Place, Vec<Bytes>)], contention_hint: &ContentionHint) {
        if let Some(latched) = &mut *ticket.turn.latched.borrow_mut() {
            // A client that waits while others wait for it could cause a deadlock.
            let _ = latched.try_add(&contention_hint.wanted(&self.waits.latches, keys));
        }
    }
}

/// How many written keys a hint remembers.
const KEYS_MAX: usize = 64;

#[cfg(test)]
mod tests;
