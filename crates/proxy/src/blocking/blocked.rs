//! The state of one blocked client, and the time of its next attempt.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::Proto;
use weft_routing::plan::Pending;
use weft_settings::threshold::Threshold;

use super::alarm::Alarm;
use super::form::Form;
use super::waiters::{Family, Ticket};
use crate::clients::budget::{Budget, Kept};
use crate::tracking::Touched;
use crate::weight;

/// A client in a blocking command. Dropping it removes the client from its queues.
pub(crate) struct Blocked {
    /// The command as the client sent it. The session checks it again when the client's rights change.
    pub(crate) sent: Pending,
    /// The keys that the command reads and writes, if the client uses CLIENT TRACKING.
    pub(crate) touched: Touched,
    pub(super) form: Form,
    pub(super) ticket: Ticket,
    pub(super) db: u32,
    pub(super) proto: Proto,
    /// For each key, whether it had just delivered an element when the client came.
    pub(super) expects_backlog: Vec<bool>,
    /// The number of finished attempts.
    pub(super) attempts: u32,
    /// The last attempt did not find all keys empty: it failed, skipped a key, or stopped at one where another client is ahead.
    pub(super) is_inconclusive: bool,
    /// Its timeout has ended, and the clients ahead of it have not taken their elements in time.
    pub(super) skips_queues: bool,
    /// A digest of the streams' last entries at the last poll. With `None`, the next attempt reads the streams in any case.
    pub(super) streams_digest: Option<u64>,
    /// How long a woken consumer waits for the shards of its streams. It then reads the streams of those that have answered.
    pub(super) shard_timeout: Duration,
    deadline: Option<Instant>,
    poll_interval: Duration,
    /// The client's share of the memory budget while it waits.
    memory: Option<Kept>,
}

impl Blocked {
    pub(super) fn new(sent: Pending, form: Form, ticket: Ticket, expects_backlog: Vec<bool>, db: u32, proto: Proto) -> Self {
        if expects_backlog.contains(&true) {
            ticket.set_draining();
        }
        Self {
            deadline: form.timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            sent,
            touched: Touched::default(),
            form,
            ticket,
            db,
            proto,
            expects_backlog,
            attempts: 0,
            is_inconclusive: false,
            skips_queues: false,
            streams_digest: None,
            shard_timeout: SHARD_TIMEOUT_MIN.duration(),
            poll_interval: POLL_INTERVAL_MIN,
            memory: None,
        }
    }

    /// Starts to wait after the first attempt has found nothing. Returns false if `budget` has no room for the client's keys.
    pub(crate) fn start_waiting(&mut self, budget: &Arc<Budget>) -> bool {
        let bytes = weight::of_blocked(self.form.keys.len(), &self.sent.request);
        let has_room = self.memory.insert(Kept::new(budget)).try_set(bytes);
        if has_room {
            self.ticket.block();
        }
        has_room
    }

    /// Sleeps until the client is woken, its timeout ends, or `next_poll` is due.
    pub(crate) async fn sleep(&mut self, next_poll: Option<Instant>) {
        let until = [next_poll, self.deadline].into_iter().flatten().min();
        tokio::select! {
            () = self.ticket.woken() => {
                self.poll_interval = POLL_INTERVAL_MIN;
                // A consumer may have become first in its queue, or its group may have changed. The digest shows neither.
                if self.form.group.is_some() {
                    self.streams_digest = None;
                }
            }
            () = sleep_until(until) => {}
        }
    }

    /// Has `alarm` track the keys at which the client is first, and returns when to poll them.
    pub(super) fn next_poll(&mut self, alarm: &Alarm, blocked_clients: usize) -> Option<Instant> {
        let mut has_turn = false;
        let mut are_all_tracked = true;
        for (index, key) in self.form.keys.iter().enumerate() {
            if self.ticket.is_next_at(index) {
                has_turn = true;
                are_all_tracked &= alarm.track(self.db, key);
            }
        }
        if !has_turn {
            return None;
        }
        // A server does not report changes to a stream's consumer groups.
        let interval = if are_all_tracked && !self.is_inconclusive && !self.is_xreadgroup() {
            TRACKED_POLL_INTERVAL
        } else {
            let keys = blocked_clients.saturating_mul(self.form.keys.len());
            let slowdown = 1 + u32::try_from(keys).unwrap_or(u32::MAX) / KEYS_PER_INTERVAL;
            let interval = self.poll_interval * slowdown;
            self.poll_interval = (self.poll_interval * 2).min(POLL_INTERVAL_MAX);
            interval
        };
        Some(Instant::now() + interval.mul_f64(0.5 + fastrand::f64() / 2.0))
    }

    /// Whether the first attempt is over.
    pub(super) fn has_waited(&self) -> bool {
        self.attempts > 0
    }

    /// Whether the client may take from the key with this `index` now. If one of its keys has a backlog, its first attempt yields only to
    /// clients that a server would have blocked. Otherwise the attempt of an earlier client may be finding the key empty just now.
    pub(super) fn has_turn_at(&self, index: usize) -> bool {
        if self.skips_queues {
            return true;
        }
        if self.ticket.is_draining() && !self.has_waited() { !self.ticket.is_behind_starved(index) } else { self.ticket.is_next_at(index) }
    }

    pub(super) fn is_timed_out(&self) -> bool {
        self.has_waited() && self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    pub(super) fn is_xread(&self) -> bool {
        self.form.family == Family::Stream && !self.sent.spec.is_write()
    }

    pub(super) fn is_xreadgroup(&self) -> bool {
        self.form.family == Family::Stream && self.sent.spec.is_write()
    }

    pub(super) fn keys_at(&self, indexes: &[usize]) -> Vec<Bytes> {
        indexes.iter().map(|index| self.form.keys[*index].clone()).collect()
    }
}

async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// The interval between polls starts here, and doubles up to [`POLL_INTERVAL_MAX`].
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The interval for keys whose shards report changes. It only matters if a notification is lost.
const TRACKED_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The interval doubles when clients wait for this many keys, triples at twice as many, and so on. So ten thousand clients poll the shards
/// no more often than a thousand.
const KEYS_PER_INTERVAL: u32 = 1000;

/// The first [`Blocked::shard_timeout`]. It doubles each time that a shard misses it, so that a distant shard is read too.
const SHARD_TIMEOUT_MIN: Threshold = Threshold::from_millis(100);
