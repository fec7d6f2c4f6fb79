//! WATCH (protocol §6): Redis's own WATCH, on a connection to each shard that the client has for itself. Idle watches
//! share one only where connections run out (`parking`).
//!
//! # Guarantee
//!
//! EXEC answers nil only if a watched key was written, or has expired, between WATCH and the transaction's place in the order. The one
//! exception is a lost watch: its connection, its server or its slot is gone. Lost watches are counted separately.
//!
//! # How
//!
//! A server forgets all watches of a connection at EXEC, whatever its result. But another transaction's lock must not cost the client its
//! watch. So every watched key has a watch or a lock at any moment.
//!
//! | module | job |
//! |---|---|
//! | this one, `connection` | [`Watches::watch`] leases a connection to each shard, and watches the keys there |
//! | `way`, `exec` | the table that chooses how EXEC runs, and the three ways |
//! | `prepare` | prepare on a watching connection |
//! | `protection`, `exec_start` | watches the keys again after a lock was in the way; the reply if that fails |
//! | [`expiry`] | watched keys that expire during EXEC |
//! | `queue` | clients that contend for keys take turns |
//! | `parking`, `parked`, `scarcity` | idle watches share a connection |
//!
//! WATCH itself waits for transactions that hold one of the keys. A client may know of a transaction before all of its shards have applied it.
//! Its writes must not break the watch of a client that was told of them before.

pub(super) mod connection;
pub(super) mod exec;
pub(super) mod exec_start;
pub mod expiry;
pub(super) mod parked;
pub(super) mod parking;
pub(super) mod prepare;
mod protection;
pub(super) mod queue;
mod scarcity;
mod way;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use weft_redis::resp::{Frame, Proto, Request, is_error};
use weft_routing::route::{Place, Site};
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::{Pool, Upstreams, Wanted, lease_several};

use self::parked::Lots;
use self::parking::{Away, IdleWatches};
use self::scarcity::Scarcity;
use crate::outcome::ExecError;
use crate::protocol::hold::has_all;
use crate::protocol::lock::named;
use crate::protocol::watch::{Fate, WatchStep};
use crate::protocol::{Batch, TxnId, denial, part};
use crate::shards::Shards;
use crate::shards::target::Redirect;
use crate::wait::{Poll, Stake, Waits};
use crate::watch::connection::{Keys, Watching};
use crate::watch::queue::{ContentionHint, QueueTicket};

/// The watched keys of a client. Dropping it is UNWATCH. EXEC needs [`Watches::begin_exec`] first.
#[derive(Default)]
pub struct Watch {
    pub(super) connections: Vec<Watching>,
    /// Connections that may be parked, and what is known of those that did not come back.
    away: Option<Rc<Away>>,
    fate: Fate,
    /// It was lost while it was parked, by a flush or a write in another database.
    is_in_doubt: bool,
    /// The [placement](weft_routing::slot_map::Moves::placement) by which the keys were routed.
    placement: u64,
    /// The last [version](Upstreams::version) at which each slot was where its keys are watched, and had never left.
    version: u64,
    /// How many keys the client has watched.
    len: usize,
    /// No watched key expires before this.
    expires: Option<Instant>,
    /// The keys that had a time to live when they were watched.
    pub(super) expiring: Vec<(Place, Bytes)>,
    /// A key may be a hash with fields that expire.
    pub(super) may_lose_fields: bool,
    /// The error with which a server has refused PTTL. EXEC could miss an expiry then, so it fails with this. WATCH itself does not fail,
    /// because its client may have sent that EXEC already.
    denial: Option<Bytes>,
    /// Its place in the queue of clients that contend for the keys.
    ticket: Option<QueueTicket>,
}

impl Watch {
    /// How many keys the client has watched.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has no keys left to ask for.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    /// The watched keys.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        self.places().flat_map(|(place, keys)| keys.iter().map(move |key| (place, &key[..])))
    }

    /// The participants with their watched keys; a participant may occur several times.
    #[inline]
    pub fn places(&self) -> impl Iterator<Item = (&Place, &[Bytes])> {
        self.connections.iter().flat_map(|watching| &watching.keys).map(|(place, names)| (place, &names[..]))
    }

    /// Whether a slot has moved or a server was replaced, so that the watch is lost.
    pub(super) fn is_lost(&self, upstreams: &Upstreams) -> bool {
        let map = upstreams.map();
        let moved = |place: &Place| place.slot.is_some_and(|slot| map.owner(slot) != Some(place.shard));
        let replaced = |watching: &Watching| {
            let node = upstreams.primary(watching.shard);
            node.is_none_or(|node| !Rc::ptr_eq(&node, watching.leased.node()))
        };
        self.connections.iter().any(replaced) || self.places().any(|(place, _)| moved(place)) || self.has_slot_left(upstreams)
    }

    /// Whether a slot has been at another node. Even if it is back, its connection has heard of no write there.
    pub(super) fn has_slot_left(&self, upstreams: &Upstreams) -> bool {
        self.places().any(|(place, _)| place.slot.is_some_and(|slot| upstreams.has_moved_since(slot, self.version)))
    }

    /// Gives the watch up if a reshard has moved one of its keys.
    fn follow(&mut self, upstreams: &Upstreams) {
        let map = upstreams.map();
        if std::mem::replace(&mut self.placement, map.moves().placement) == self.placement {
            return;
        }
        if self.fate == Fate::Changed {
            // A reshard deletes the keys that it has moved, and a parked watch cannot tell that from a write.
            (self.fate, self.is_in_doubt) = (Fate::Lost, false);
        }
        if self.is_lost(upstreams) || self.keys().any(|(place, key)| Place::of(&map, place.db, key) != Some(*place)) {
            (self.fate, self.connections) = (Fate::Lost, Vec::new());
        }
    }

    /// Takes the connection that watches keys of the participant at `place`, and no others.
    #[inline]
    pub(super) fn take_apart(&mut self, place: Place) -> Option<Watching> {
        let index = self.connections.iter().position(|watching| watching.keys.iter().all(|(other, _)| *other == place))?;
        Some(self.connections.swap_remove(index))
    }

    /// Asks whether a watched key has changed, while `tid` holds the keys. `looks` read its locks at some places. This ends the watch.
    ///
    /// The locks must be at the node that watches. A hold follows a slot that has moved, and the old node hears of no write to an absent
    /// key at the new one.
    ///
    /// With `again`, all connections watch their keys anew under these locks. If one of them cannot, the watch ends all the same.
    pub(super) async fn ask(&mut self, tid: TxnId, again: bool, looks: impl Fn(BTreeSet<Place>) -> Vec<Request>) -> Fate {
        let own = self.connections.iter_mut().map(async |watching| {
            let looks = looks(watching.keys.iter().map(|(place, _)| *place).collect());
            let watches = if again { each(b"WATCH", &watching.keys).collect() } else { Vec::new() };
            let count = watches.len();
            let (fate, mut found) = watching.ask_before(watches, looks).await;
            let is_watching = again && found.drain(..count.min(found.len())).filter(|reply| reply.starts_with(b"+")).count() == count;
            (fate.under_locks(has_all(tid, &found)), is_watching)
        });
        let asked = join_all(own).await;
        if !asked.iter().all(|(_, is_watching)| *is_watching) {
            self.connections.clear();
        }
        asked.into_iter().map(|(fate, _)| fate).max().unwrap_or_default()
    }

    /// Whether it has keys at each of `places`.
    pub(super) fn covers<'a>(&self, mut places: impl Iterator<Item = &'a Place>) -> bool {
        let watched: BTreeSet<&Place> = self.places().map(|(place, _)| place).collect();
        places.all(|place| watched.contains(place))
    }
}

impl Watching {
    /// Takes `keys` and watches them as well. If a transaction holds one of them, this watches none, and the error names that participant's batch.
    async fn add(&mut self, shards: &Shards, keys: &mut Keys, proto: Proto) -> Result<(), Obstacle> {
        let (map, mut step) = (shards.upstreams.map(), WatchStep::first(!self.keys.is_empty()));
        let mut expiring = Vec::new();
        self.leased.set_watching(true);
        while step != WatchStep::Watched {
            let mut requests = step.requests(map.affinity(), keys);
            let own = requests.len();
            if step.watches() {
                requests.extend(keys.iter().flat_map(|(_, names)| names).map(|key| expiry::question(key)));
            }
            let timed = requests.len();
            if step.watches() && shards.abilities().expire_fields {
                requests.extend(keys.iter().flat_map(|(_, names)| names).map(|key| expiry::encoding(key)));
            }
            let mut replies = self.leased.call(&requests).await.map_err(|_| Obstacle::Lost)?;
            self.may_lose_fields |= replies[timed..].iter().any(expiry::may_lose_fields);
            replies.truncate(timed);
            self.time_left = replies[own..].iter().filter_map(expiry::time_left_in).chain(self.time_left).min();
            if step.watches() {
                expiring = expiry::expiring(keys, &replies[own..]);
                self.denial =
                    replies[own..].iter().find(|reply| is_error(reply) && denial::is_denial(reply)).cloned().or(self.denial.take());
            }
            replies.truncate(own);
            step = step.next(&unrefused(replies)?);
            if let WatchStep::Locked(at) = step {
                let (place, names) = keys.get(at).ok_or(Obstacle::Lost)?;
                let participant = part::participant(&map, *place).ok_or(Obstacle::Moved(Redirect::Refresh))?;
                return Err(Obstacle::Locked(Box::new(part::batch(participant, map.affinity(), std::iter::empty(), names, proto))));
            }
        }
        self.keys.append(keys);
        self.expiring.append(&mut expiring);
        Ok(())
    }

    async fn call(&mut self, requests: &[impl Frame]) -> Result<Vec<Bytes>, Obstacle> {
        unrefused(self.leased.call(requests).await.map_err(|_| Obstacle::Lost)?)
    }
}

fn unrefused(replies: Vec<Bytes>) -> Result<Vec<Bytes>, Obstacle> {
    match replies.iter().find(|reply| is_error(reply)) {
        None => Ok(replies),
        Some(error) => Err(Redirect::parse(error).map_or_else(|| Obstacle::Refused(error.clone()), Obstacle::Moved)),
    }
}

/// `command` for the keys of each place.
fn each<'a>(command: &'static [u8], keys: &'a Keys) -> impl Iterator<Item = Request> + 'a {
    keys.iter().map(|(_, names)| named(command, names.iter()))
}

/// Why the keys of a shard are not watched.
enum Unwatched {
    /// Some of them are at another node.
    Moved(Redirect),
    Failed(ExecError),
}

/// Why one attempt to watch keys failed.
enum Obstacle {
    /// A transaction holds a key of this batch.
    Locked(Box<Batch>),
    Moved(Redirect),
    /// The connection was lost, with all of its watches.
    Lost,
    Refused(Bytes),
}

/// A worker's watches.
pub struct Watches {
    shards: Rc<Shards>,
    waits: Rc<Waits>,
    /// The watches that may be parked, and the connections that parked ones share.
    idle: IdleWatches,
    lots: Lots,
    scarcity: Scarcity,
}

impl Watches {
    pub(super) fn new(waits: Rc<Waits>) -> Self {
        Self { shards: Rc::clone(&waits.shards), waits, idle: IdleWatches::default(), lots: Lots::default(), scarcity: Scarcity::default() }
    }

    /// Adds `keys`, by their places, to `watch`, after queueing as `contention_hint` suggests. When this returns, every participant has answered.
    ///
    /// # Errors
    /// When a shard cannot be reached or a lock is held for too long. Earlier watches stay.
    pub async fn watch(
        &self,
        watch: &mut Option<Watch>,
        keys: Keys,
        contention_hint: &ContentionHint,
        proto: Proto,
    ) -> Result<(), ExecError> {
        let watch = watch.get_or_insert_default();
        watch.recall().await;
        watch.follow(&self.shards.upstreams);
        let count = |watch: &Watch| watch.places().map(|(_, keys)| keys.len()).sum::<usize>();
        let before = count(watch);
        let is_queued = watch.ticket.is_some();
        match &mut watch.ticket {
            Some(ticket) => self.queue_for_more(ticket, &keys, contention_hint),
            None => watch.ticket = self.queue_to_watch(&keys, contention_hint).await,
        }
        let (asked, has_slot_left) = (Instant::now(), watch.has_slot_left(&self.shards.upstreams));
        let outcome = self.watch_all(&mut watch.connections, keys, proto).await;
        // The new keys may have followed their slots just now.
        if !has_slot_left {
            watch.version = self.shards.upstreams.version();
        }
        let left = watch.connections.iter_mut().filter_map(|watching| watching.time_left.take()).min();
        watch.note_expiry(asked, left);
        watch.may_lose_fields |= watch.connections.iter().any(|watching| watching.may_lose_fields);
        for watching in &mut watch.connections {
            watch.expiring.append(&mut watching.expiring);
            if watching.denial.is_some() {
                watch.denial = watching.denial.take();
            }
        }
        // Only at the first WATCH: repeated ones must not prolong the turn for ever.
        watch.ticket.iter().filter(|_| !is_queued).for_each(|ticket| ticket.prolong(self.shards.config.watch_turn));
        watch.len += count(watch) - before;
        self.send_away(watch);
        outcome
    }

    /// Watches `keys` on `connections`, and follows slots that move.
    async fn watch_all(&self, connections: &mut Vec<Watching>, mut keys: Keys, proto: Proto) -> Result<(), ExecError> {
        let start = Instant::now();
        let is_apart = self.shards.abilities().keep_to_one_slot();
        let connection_of = |place: &Place| (place.site(), place.slot.filter(|_| is_apart));
        let takes = |watched: &Keys, place: Place| watched.first().is_some_and(|(other, _)| connection_of(other) == connection_of(&place));
        for tries in 0.. {
            keys.sort_by_key(|(place, _)| connection_of(place));
            let mut begun: Vec<(_, _, Keys)> = Vec::with_capacity(2);
            for (place, names) in keys.drain(..) {
                match begun.last_mut() {
                    Some((_, _, keys)) if takes(keys, place) => keys.push((place, names)),
                    _ => {
                        // A connection to a primary that was replaced stays in the watch, which EXEC finds lost.
                        let before =
                            connections.iter().position(|watching| takes(&watching.keys, place) && !watching.leased.node().is_closed());
                        begun.push((place.site(), before.map(|index| connections.swap_remove(index)), vec![(place, names)]));
                    }
                }
            }
            let mut wait = self.shards.config.lock_wait_timeout;
            // If each shard's connection came by itself, clients could wait for each other at servers that are full.
            if begun.iter().filter(|(_, before, _)| before.is_none()).count() > 1 {
                let sites = Vec::from_iter(begun.iter().filter(|(_, before, _)| before.is_none()).map(|(site, ..)| *site));
                let new = Box::pin(self.begin_watching_all(&sites, proto)).await.unwrap_or_default();
                if new.is_empty() {
                    // The client may have sent its EXEC already, so the shards that can be reached still watch their keys.
                    wait = Duration::ZERO;
                }
                for ((_, before, _), new) in begun.iter_mut().filter(|(_, before, _)| before.is_none()).zip(new) {
                    *before = Some(new);
                }
            }
            let watched = begun.into_iter().map(async |(shard, before, mut keys)| {
                let (watching, result) = self.watch_at(shard, before, &mut keys, proto, wait).await;
                (watching, result, keys)
            });
            let mut redirect = None;
            let mut outcome = Ok(());
            for (watching, result, unwatched) in join_all(watched).await {
                connections.extend(watching);
                match result {
                    Ok(()) => {}
                    Err(Unwatched::Moved(other)) => {
                        redirect = Some(other);
                        keys.extend(unwatched);
                    }
                    Err(Unwatched::Failed(error)) => outcome = Err(error),
                }
            }
            outcome?;
            let Some(redirect) = redirect else { return Ok(()) };
            if start.elapsed() >= self.shards.config.lock_wait_timeout {
                return Err(ExecError::Unreachable);
            }
            self.shards.follow(redirect, tries).await;
            let map = self.shards.upstreams.map();
            for (place, _) in &mut keys {
                place.shard = place.slot.map_or(Some(place.shard), |slot| map.owner(slot)).ok_or(ExecError::Unreachable)?;
            }
        }
        Ok(())
    }

    /// Watches `keys`, all of one `shard` and database, on the connection `watching` if the client has one there. Earlier watches stay
    /// unless the connection is lost. It may `wait` so long for a new one.
    async fn watch_at(
        &self,
        (shard, db): Site,
        mut watching: Option<Watching>,
        keys: &mut Keys,
        proto: Proto,
        wait: Duration,
    ) -> (Option<Watching>, Result<(), Unwatched>) {
        let deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        let mut lock_wait = None;
        for tries in 0.. {
            let mut current = match watching.take() {
                Some(current) => current,
                None => match self.begin_watching(shard, db, proto, wait).await {
                    Some(current) => current,
                    None => return (None, Err(Unwatched::Failed(ExecError::Unreachable))),
                },
            };
            let result = current.add(&self.shards, keys, proto).await;
            let error = match result {
                Ok(()) => return (Some(current), Ok(())),
                Err(Obstacle::Locked(batch)) => {
                    let lock_wait = lock_wait.get_or_insert_with(|| Box::new(self.waits.begin(Stake::Nothing, Poll::Retry, deadline)));
                    let Err(reason) = self.waits.until_retry(lock_wait, &batch, None).await else {
                        watching = Some(current);
                        continue;
                    };
                    Unwatched::Failed(self.waits.unserved(reason))
                }
                // The server may have closed the connection while it watched nothing.
                Err(Obstacle::Lost) if current.keys.is_empty() && (tries == 0 || current.leased.node().is_closed()) => continue,
                Err(Obstacle::Moved(redirect)) => Unwatched::Moved(redirect),
                Err(Obstacle::Lost) => Unwatched::Failed(ExecError::Unreachable),
                Err(Obstacle::Refused(error)) => Unwatched::Failed(ExecError::Refused(error)),
            };
            return (Some(current).filter(|current| !current.keys.is_empty()), Err(error));
        }
        (watching, Ok(()))
    }

    /// A connection for each of `sites`, which are sorted.
    async fn begin_watching_all(&self, sites: &[Site], proto: Proto) -> Option<Vec<Watching>> {
        loop {
            let wanted = sites.iter().map(|&(shard, db)| Some(Wanted { node: self.shards.upstreams.primary(shard)?, db }));
            let wanted = wanted.collect::<Option<Vec<_>>>()?;
            match lease_several(&wanted, Pool::Watches, proto, self.shards.config.lock_wait_timeout).await {
                Ok(all) => {
                    return Some(sites.iter().zip(all).map(|(&(shard, db), leased)| Watching::new(shard, db, proto, leased)).collect());
                }
                // A shard has another server.
                Err(_) if wanted.iter().any(|wanted| wanted.node.is_closed()) => {}
                Err(_) => return None,
            }
        }
    }

    async fn begin_watching(&self, shard: ShardId, db: u32, proto: Proto, wait: Duration) -> Option<Watching> {
        loop {
            let node = self.shards.upstreams.primary(shard)?;
            match node.lease_to_watch(db, proto, wait).await {
                Ok(leased) => return Some(Watching::new(shard, db, proto, leased)),
                // The shard has another server.
                Err(_) if node.is_closed() => {}
                Err(_) => return None,
            }
        }
    }
}
