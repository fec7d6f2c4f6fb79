//! Tracked watches (protocol §6): while many clients run WATCH loops, their keys share one [connection](WatchConn) to each server.
//!
//! A connection of its own costs each watch four system calls a step, and keeps its EXEC out of [groups](super::group). A tracked watch
//! cannot make a step conditional, though. It can only be [asked](Tracked::ask), so something else must protect the keys from then on: the
//! WATCH of a group, or the locks of a [hold](crate::txn::hold).
//!
//! That costs EXEC two more round trips, and pays only in a group. So a client's watch is tracked if its last EXEC had company ([`Crowds`]).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::HashMap;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{EAGER_LOOKS, Fate, Keys, expiry};
use crate::affinity::Affinity;
use crate::metrics::Counter;
use crate::route::Place;
use crate::topology::Mode;
use crate::txn::admission::group_commit::Databases;
use crate::txn::coordinator::BRIEFLY;
use crate::txn::engine::Engine;
use crate::txn::protocol::lock::write_exists;
use crate::upstream::{Begun, WatchConn};

/// The keys of one WATCH at one participant.
#[derive(Clone)]
pub(in crate::txn) struct Tracked {
    pub(in crate::txn) place: Place,
    pub(super) names: Rc<[Bytes]>,
    conn: Rc<WatchConn>,
    begun: Begun,
    /// The least time that a key had left then.
    pub(super) time_left: Option<Duration>,
}

impl Tracked {
    /// Whether no report of a change has arrived. One may be on its way.
    pub(super) fn seems_unchanged(&self) -> bool {
        self.conn.table().is_unchanged(&self.names, self.begun.mark)
    }

    /// What has happened to the keys until now. The question leaves before the future is polled.
    pub(super) fn ask(&self) -> impl Future<Output = Fate> {
        // EXISTS also deletes keys that have expired, and is redirected if their slot has moved.
        let existing = self.conn.count(&self.names);
        async move {
            let Ok(existing) = existing.await else { return Fate::Lost };
            match self.conn.table().verdict(&self.names, self.begun.mark, existing == self.begun.existing) {
                Some(true) => Fate::Unchanged,
                Some(false) => Fate::Changed,
                None => Fate::Lost,
            }
        }
    }

    /// Whether the keys are unchanged, and no transaction is about to write one. The questions leave before the future is polled.
    pub(super) fn is_ready(&self, affinity: &Affinity) -> impl Future<Output = bool> {
        let locks = self.conn.look(|out| write_exists(out, self.place.slot, affinity, self.names.iter().map(|name| &name[..])));
        let fate = self.ask();
        async move { fate.await == Fate::Unchanged && locks.await == Ok(0) }
    }
}

impl Engine {
    /// Tracks all of `keys`. `None` if they need connections of their own, which also wait for locks and follow redirects.
    pub(super) async fn track(&self, keys: &Keys) -> Option<Vec<Tracked>> {
        let (map, names) = (self.upstreams.map(), || keys.iter().flat_map(|(_, names)| names));
        // Only a single static shard takes SWAPDB, which changes keys without a report.
        let may_swap = map.mode() == Mode::Static && map.ids().count() == 1;
        if may_swap || names().count() > KEYS_MAX || names().any(|name| name.len() > NAME_BYTES_MAX) {
            return None;
        }
        // A transaction of this process that has a key would be in the way at the shard, or break the watch.
        let latches = self.latches.wanted_to_read(keys);
        if self.latches.is_any_held(&latches) {
            timeout(BRIEFLY, self.latches.take(&latches)).await.ok()?;
        }
        let conn = |place: &Place| self.upstreams.primary(place.shard)?.watch_conn(place.db).filter(|conn| conn.is_ready(self.now()));
        // Collected first, so that every server is asked whether it is fit.
        let conns: Vec<_> = keys.iter().map(|(place, _)| conn(place)).collect();
        let conns: Vec<_> = conns.into_iter().collect::<Option<_>>()?;
        let tracked = keys.iter().zip(conns).map(async |((place, names), conn)| {
            let names: Rc<[Bytes]> = names[..].into();
            for _ in 0..EAGER_LOOKS {
                let look = |out: &mut Vec<u8>| write_exists(out, place.slot, map.affinity(), names.iter().map(|name| &name[..]));
                let begun = conn.watch(&names, look);
                let answers = join_all(names.iter().map(|name| conn.look(|out| out.extend_from_slice(&expiry::question(name)))));
                let begun = begun.await.ok()?;
                if begun.is_free {
                    let time_left = answers.await.into_iter().filter_map(|answer| expiry::time_left(answer.ok())).min();
                    return Some(Tracked { place: *place, names, conn, begun, time_left });
                }
            }
            None
        });
        let tracked = timeout(ANSWER_WITHIN, join_all(tracked)).await.ok()?.into_iter().collect::<Option<_>>()?;
        self.counts.count(Counter::WatchesTracked);
        Some(tracked)
    }
}

/// Where a worker has so many EXECs with WATCH under way that groups pay.
#[derive(Default)]
pub(in crate::txn) struct Crowds {
    by_places: RefCell<HashMap<Databases, Crowd>>,
    /// The worker is busy, or its clients conflict. An EXEC that meets a lock takes more round trips alone than in a group.
    needs_groups: Cell<bool>,
    /// The WATCHes since the last review, and the retries among them.
    watches: Cell<usize>,
    retries: Cell<usize>,
    /// Each tracked watch has a receiver until its EXEC.
    expected: watch::Sender<()>,
}

/// Groups wait a moment for the EXEC of the watch that has this.
pub(super) type Expected = watch::Receiver<()>;

#[derive(Default)]
struct Crowd {
    /// Each EXEC has a reference.
    under_way: Rc<()>,
    /// How long the last group took.
    took: Duration,
    /// When they were last many.
    was_large: Option<Instant>,
}

impl Crowds {
    /// Counts an EXEC over `places` until the first result is dropped. The second says whether there were `large` many lately.
    pub(in crate::txn) fn enter(&self, places: Databases, large: usize, now: Instant) -> (Rc<()>, bool) {
        let mut crowds = self.by_places.borrow_mut();
        let crowd = crowds.entry(places).or_default();
        // A worker that needs no groups has many EXECs under way because the shards are far away. More round trips would slow them down.
        if large == 1 || self.needs_groups.get() && (1..=Rc::strong_count(&crowd.under_way)).contains(&large) {
            crowd.was_large = Some(now);
        }
        (Rc::clone(&crowd.under_way), crowd.is_large(now))
    }

    /// Counts a WATCH. It `is_retry` if the client's last one was broken.
    pub(super) fn count(&self, is_retry: bool) {
        self.watches.set(self.watches.get() + 1);
        self.retries.set(self.retries.get() + usize::from(is_retry));
    }

    /// Lets groups wait for the EXEC of a tracked watch, until the result is dropped.
    pub(super) fn expect(&self) -> Expected {
        self.expected.subscribe()
    }

    /// Returns when a group over `places` should start: when no further EXEC is expected, or after as long as the last group took.
    ///
    /// A small group takes as many round trips as a large one. The last group's time follows the load, so a worker with little to do
    /// waits little.
    pub(in crate::txn) async fn gather(&self, places: &Databases) {
        let took = self.by_places.borrow().get(places).map_or(Duration::ZERO, |crowd| crowd.took);
        let _ = timeout(took.min(GATHERING_MAX), self.expected.closed()).await;
    }

    /// Notes how long a group over `places` took.
    pub(in crate::txn) fn note_group(&self, places: &Databases, took: Duration) {
        self.by_places.borrow_mut().get_mut(places).into_iter().for_each(|crowd| crowd.took = took);
    }

    /// Notes the worker's `load`, and forgets the crowds that have dispersed.
    pub(in crate::txn) fn review(&self, now: Instant, load: u32) {
        self.needs_groups.set(self.retries.take() * RETRIES_ONE_IN > self.watches.take() || load >= BUSY);
        self.by_places.borrow_mut().retain(|_, crowd| Rc::strong_count(&crowd.under_way) > 1 || crowd.is_large(now));
    }
}

impl Crowd {
    fn is_large(&self, now: Instant) -> bool {
        self.was_large.is_some_and(|at| now < at + REMEMBERED)
    }
}

/// The members of a group come back together, and the first ones find no other EXEC under way.
const REMEMBERED: Duration = Duration::from_millis(300);

/// In thousandths of a core. A worker that shares its core with busy shards gets little more.
const BUSY: u32 = 300;

/// Clients conflict if more than one WATCH in so many is a retry.
const RETRIES_ONE_IN: usize = 10;

/// A client waits for the latches of a group's members only [briefly](BRIEFLY), and the group needs time of its own.
const GATHERING_MAX: Duration = Duration::from_millis(10);

/// The time-outs of a connection of its own follow, and a client must not wait for two of them.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// With more or longer keys, a transaction would join no group.
const KEYS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_crowd_is_large_while_many_keep_their_worker_busy() {
        let (crowds, now) = (Crowds::default(), Instant::now());
        let enter = |large, now| crowds.enter(Databases::new(), large, now);
        let first = enter(2, now);
        assert!(!first.1 && !enter(2, now).1);
        crowds.review(now, BUSY);
        assert!(!enter(0, now).1 && !enter(3, now).1 && enter(2, now).1);
        drop(first);
        assert!(enter(2, now).1 && !enter(2, now + REMEMBERED).1);
        crowds.review(now + REMEMBERED, 0);
        assert!(crowds.by_places.borrow().is_empty() && enter(1, now).1);
    }

    #[test]
    fn a_crowd_is_large_while_many_conflict() {
        for (retries, is_large) in [(0, false), (2, false), (3, true)] {
            let (crowds, now) = (Crowds::default(), Instant::now());
            let _first = crowds.enter(Databases::new(), 2, now);
            (0..20).for_each(|number| crowds.count(number < retries));
            crowds.review(now, 0);
            assert_eq!(crowds.enter(Databases::new(), 2, now).1, is_large);
            crowds.review(now, 0);
            assert!(!crowds.enter(Databases::new(), 2, now + REMEMBERED).1);
        }
    }

    #[tokio::test]
    async fn a_group_waits_for_expected_members_but_not_for_long() {
        let (crowds, places) = (Crowds::default(), Databases::new());
        let _exec = crowds.enter(places.clone(), 1, Instant::now());
        crowds.note_group(&places, Duration::from_secs(3600));
        let ([first, second], mut gathered) = ([crowds.expect(), crowds.expect()], pin!(crowds.gather(&places)));
        for expected in [first, second] {
            assert_eq!(gathered.as_mut().now_or_never(), None);
            drop(expected);
        }
        assert_eq!(gathered.now_or_never(), Some(()));

        let _thinking = crowds.expect();
        assert_eq!(timeout(Duration::from_secs(60), crowds.gather(&places)).await, Ok(()));
    }
}
