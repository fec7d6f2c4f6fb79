//! Wakes clients when other processes write the keys that they wait for.
//!
//! A worker has one [`KeyTrackingConn`] to each shard on which its clients wait. It tracks a key when one of its clients is first in the
//! key's queue. So a key that a thousand clients wait for is tracked once, and other keys cost nothing. While a shard does not report
//! changes, or when the connection was just lost, clients poll.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_routing::route::Place;
use weft_shards::upstream::{KeySink, KeyTrackingConn, Node, Upstreams};

use crate::blocking::waiters::WaitingRoom;

/// The [`KeyTrackingConn`]s of a worker.
pub(super) struct Alarm {
    upstreams: Rc<Upstreams>,
    notifier: Rc<Notifier>,
    feeds: RefCell<Vec<(Rc<Node>, Rc<KeyTrackingConn>)>>,
    /// When a client was last seen to wait.
    used: Cell<Option<Instant>>,
}

/// Wakes the clients that wait for a key.
struct Notifier {
    waiting: Arc<WaitingRoom>,
    /// The databases in which clients have waited. A server does not say in which database a key has changed.
    databases: RefCell<BTreeSet<u32>>,
}

impl Alarm {
    /// For the clients in `waiting`, where none waits yet.
    pub(super) fn new(upstreams: Rc<Upstreams>, waiting: Arc<WaitingRoom>) -> Self {
        let notifier = Rc::new(Notifier { waiting, databases: RefCell::default() });
        Self { upstreams, notifier, feeds: RefCell::default(), used: Cell::new(None) }
    }

    /// Whether the next change of `key` in database `db` wakes the clients that wait for it. If not, starts to track the key as far as
    /// possible.
    pub(super) fn track(&self, db: u32, key: &Bytes) -> bool {
        let place = Place::of(&self.upstreams.map(), db, key);
        let Some(node) = place.and_then(|place| self.upstreams.primary(place.shard)) else { return false };
        self.notifier.databases.borrow_mut().insert(db);
        let mut feeds = self.feeds.borrow_mut();
        if let Some((_, feed)) = feeds.iter().find(|(other, _)| Rc::ptr_eq(other, &node)) {
            return feed.hears(key);
        }
        let sink: Rc<dyn KeySink> = Rc::<Notifier>::clone(&self.notifier);
        let feed = node.key_feed(sink);
        feeds.push((node, feed));
        false
    }

    /// Closes connections that do not answer within `limit`. Closes all when no client has waited for `UNUSED_MAX`. Call it periodically.
    pub(super) fn check_timeouts(&self, now: Instant, limit: Duration) {
        if !self.notifier.waiting.is_empty() {
            self.used.set(Some(now));
        }
        let is_used = self.used.get().is_some_and(|used| now.duration_since(used) < UNUSED_MAX);
        self.retain(|_| is_used);
        self.feeds.borrow().iter().for_each(|(_, feed)| feed.check_timeouts(now, limit));
    }

    /// Keys may be on other shards now. All waiting clients make an attempt, and have their keys tracked where these are.
    pub(super) fn follow_topology(&self) {
        let primaries = self.upstreams.primaries();
        self.retain(|node| primaries.iter().any(|primary| Rc::ptr_eq(primary, node)));
        self.notifier.lost();
    }

    fn retain(&self, stays: impl Fn(&Rc<Node>) -> bool) {
        self.feeds.borrow_mut().retain(|(node, feed)| {
            let stays = stays(node);
            if !stays {
                feed.close();
            }
            stays
        });
    }
}

impl KeySink for Notifier {
    fn changed(&self, key: &Bytes) {
        self.databases.borrow().iter().for_each(|db| self.waiting.signal_key_ready(*db, key));
    }

    /// The key may have been written since the last attempt of its clients.
    fn tracked(&self, key: &Bytes, exists: bool) {
        for db in self.databases.borrow().iter().filter(|db| exists || **db != 0) {
            self.waiting.signal_key_ready(*db, key);
        }
    }

    fn lost(&self) {
        self.waiting.wake_all();
    }

    fn is_wanted(&self, key: &Bytes) -> bool {
        self.databases.borrow().iter().any(|db| self.waiting.is_waited_for(*db, key))
    }
}

/// How long connections are kept that no client needs.
const UNUSED_MAX: Duration = Duration::from_secs(10);
