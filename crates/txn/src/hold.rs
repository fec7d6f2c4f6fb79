//! hold: a transaction takes its locks before it knows its commands.
//!
//! prepare takes the locks and stores the batch in one step, so it needs the whole batch. Three kinds of transaction know their batch only
//! when they have the locks. A computation on copies (`compute`) has to read the values first. A transaction with watched
//! keys has to ask whether they have changed ([`watch`](crate::watch)). A flush has to wait for others. Meanwhile these transactions hold
//! their keys: the locks are the same as prepare's, but there is no record.
//!
//! # What follows from the missing record
//!
//! A held key decides nothing. Any proxy that meets such a lock after its lease deletes it ([`unlock`]), so a coordinator that dies leaves
//! nothing to finish. A live coordinator renews the lease. Its later prepare says that the keys are held, and the participant refuses it if
//! one of the locks was taken away meanwhile. Then the transaction starts again.
//!
//! # The order of transactions
//!
//! A transaction's place in the order is the moment when it has all of its locks. From then on it may release its shared locks: no other
//! transaction can come between its reads and its writes.
//!
//! The first attempt asks all participants at once, and releases everything if one refuses. Later attempts ask one participant after the
//! other, in the global order (`Taking`). They may wait for half a lease while they hold keys, and renew it as they advance.
//!
//! # Holds that grow
//!
//! A script finds further keys in the values that it holds, and so needs them out of order. It keeps its locks, but waits only for a few
//! polls, and for no further latch. After that it releases everything, and takes all keys in the usual way. So no cycle of waits lasts.
//! Each such setback doubles its polls, so it outlasts its rivals in the end.

mod bundles;
pub(crate) mod databases;
mod group;
mod one_phase;
pub mod shared;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt as _, stream};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use weft_metrics::Counter;
use weft_redis::resp::{Proto, Request, error_reply};
use weft_routing::route::{Place, Routed, Site};
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::{UpstreamError, give_way, give_way_after, read_node};

use self::bundles::{Bundle, Bundling, Release};
pub use self::group::{GroupFailure, HeldWork, HoldGroups, Turn};
use crate::coordinator;
use crate::failpoint::{self, Deed, Moment};
use crate::outcome::{ExecError, Executed, require};
use crate::protocol::hold::{Answer, Taking, answer, has_all, looks, request};
use crate::protocol::part::{Parts, in_order};
use crate::protocol::watch::Fate;
use crate::protocol::{Batch, Condition, KeyLock, Locked, Participant, Script, Terms, TxnId, condition, denial, part, unlock};
use crate::shards::Shards;
use crate::shards::health::Need;
use crate::shards::target::Redirect;
use crate::step::{ParticipantDriver, Role, STEPS_AT_ONCE};
use crate::wait::latch::LatchGuard;
use crate::wait::{Admission, GiveUp, Poll, Stake, Wait, Waits};
use crate::watch::Watch;
use crate::watch::prepare::LentWatch;

/// Keys that a transaction holds at all of its participants. Dropping this releases them.
pub struct Hold {
    waits: Rc<Waits>,
    terms: Terms,
    batches: Rc<[(Place, Batch)]>,
    bundling: Bundling,
    /// See [`Release::is_intact`].
    is_intact: bool,
    /// See [`Waiting::is_shared`].
    is_shared: bool,
    latched: Option<LatchGuard>,
    /// The task that renews the lease.
    renewal: Option<AbortHandle>,
    /// When it had taken or renewed all of its leases.
    renewed: Rc<Cell<Instant>>,
    /// How often its transaction has failed to [grow](Self::grow).
    setbacks: u32,
    /// Why a vote at one of its shards would not count, as found before it took its locks.
    refusal: Option<ExecError>,
    /// Each read fails unless these hold.
    pub conditions: Vec<Condition>,
    /// All of its writes are [harmless](weft_redis::command::is_harmless_write) if a shard evicts their locks.
    pub has_harmless_writes: bool,
    /// Its MULTI would have needed no hold without its scripts. So at one participant it needs no record, and waits for no replica.
    pub is_only_for_scripts: bool,
    /// It has [probed](Self::probe) the conditions of its prepare.
    has_probed: bool,
}

/// How a new hold waits for its keys.
struct Waiting {
    deadline: Instant,
    /// The latches of its keys, if the caller has them already.
    latched: Option<LatchGuard>,
    /// It is for several requests. If one owner keeps a lock for long, it gives up, because that lock may concern only one of them.
    is_shared: bool,
}

impl Waiting {
    fn until(deadline: Instant) -> Self {
        Self { deadline, latched: None, is_shared: false }
    }
}

/// Why not all keys are held.
enum Obstacle {
    /// The transaction may try again: another one holds a key at the participant with this number, if the answer named it.
    Locked(usize, Option<Locked>),
    Failed(ExecError),
}

/// How far a hold has come with its keys.
enum Taken {
    /// It has all of them.
    All,
    /// The participant with this number has the lock of a [stuck](GiveUp::Stuck) owner.
    Stuck { at: usize, owner: TxnId },
}

/// The wait of a hold in the step [`Taking::Wait`] with the same numbers.
struct Blocked {
    at: usize,
    from: usize,
    wait: Wait,
}

impl Hold {
    /// Holds `keys` at their places, and waits for other transactions that have them until `deadline`.
    ///
    /// # Errors
    /// See [`ExecError`]; nothing is held then.
    pub(super) async fn of_locks(waits: &Rc<Waits>, keys: Vec<(Place, Vec<KeyLock>)>, deadline: Instant) -> Result<Self, ExecError> {
        let batches = batches(&waits.shards, keys)?;
        Self::acquire(waits, batches, Bundling::ManySlots, Waiting::until(deadline)).await
    }

    async fn acquire(waits: &Rc<Waits>, batches: Rc<[(Place, Batch)]>, bundling: Bundling, waiting: Waiting) -> Result<Self, ExecError> {
        let Waiting { mut deadline, mut latched, is_shared } = waiting;
        let count = batches.iter().map(|(_, batch)| batch.keys.len()).sum();
        give_way_after(count).await;
        let wanted = waits.latches.wanted_by(batches.iter().map(|(place, batch)| (place, &batch.keys[..])));
        let places = batches.iter().map(|(place, _)| place);
        let mut refusal = None;
        if batches.iter().flat_map(|(_, batch)| &batch.keys).any(KeyLock::is_exclusive) {
            waits.shards.admit(places.clone(), Need::Replies, &mut deadline).await?;
            // It waits for replicas now, not under its locks. It is refused only if it turns out to write.
            refusal = waits.shards.admit(places.clone(), Need::Votes, &mut deadline).await.err();
        }
        loop {
            if latched.is_none() {
                latched = Some(waits.turn(places.clone(), Need::Replies, &wanted, &batches[..], &mut deadline).await?);
            }
            give_way_after(count).await;
            let terms = Terms { lease_ms: lease_ms(&waits.shards, &batches), ..waits.shards.terms(Proto::Resp2) };
            let mut hold = Self {
                waits: Rc::clone(waits),
                terms,
                batches: Rc::clone(&batches),
                bundling,
                is_intact: false,
                is_shared,
                latched: None,
                renewal: None,
                renewed: Rc::new(Instant::now().into()),
                setbacks: 0,
                refusal: refusal.clone(),
                conditions: Vec::new(),
                has_harmless_writes: false,
                is_only_for_scripts: false,
                has_probed: false,
            };
            let taken = {
                // Many requests may wait for the latches, and should not hold this future meanwhile.
                let mut taking = Box::pin(hold.take_all(deadline));
                tokio::select! {
                    biased;
                    taken = &mut taking => taken,
                    // Others can then reach its locks, and remove them after their lease.
                    () = waits.shards.until_unhealthy(places.clone(), Need::Replies) => {
                        latched = None;
                        taking.await
                    }
                }
            };
            hold.latched = latched.take();
            if let Ok(Taken::All) = taken {
                hold.renewed.set(Instant::now());
                hold.is_intact = true;
                hold.keep();
                return Ok(hold);
            }
            hold.release().await;
            if let Taken::Stuck { at, owner } = taken? {
                if is_shared {
                    return Err(ExecError::LockWait);
                }
                waits.await_resolution(&batches[at].1, owner, deadline).await?;
            }
        }
    }

    /// Holds the keys of `parts` for requests that can go one by one instead. So it waits for half a lease at most.
    pub async fn briefly(waits: &Rc<Waits>, parts: &Parts) -> Option<Self> {
        let shards = &waits.shards;
        let batches = batches(shards, shards.locks_of(parts).ok()?).ok()?;
        let waiting = Waiting::until(Instant::now() + shards.config.lock_wait_timeout);
        timeout(shards.config.lease / 2, Self::acquire(waits, batches, Bundling::Always, waiting)).await.ok()?.ok()
    }

    /// Holds each key at its place, exclusively if its flag is true.
    ///
    /// # Errors
    /// See [`ExecError`]; nothing is held then.
    pub async fn of_keys(waits: &Rc<Waits>, keys: impl IntoIterator<Item = (Place, Bytes, bool)>) -> Result<Self, ExecError> {
        Self::of_more_keys(waits, None, keys).await
    }

    /// Like [`of_keys`](Self::of_keys), for a transaction that has held some of the keys `earlier`. These mostly stay locked meanwhile, but
    /// the caller must read them anew.
    pub async fn of_more_keys(
        waits: &Rc<Waits>,
        earlier: Option<Self>,
        keys: impl IntoIterator<Item = (Place, Bytes, bool)>,
    ) -> Result<Self, ExecError> {
        let locks = locks_by_place(&waits.shards, keys).await;
        let setbacks = earlier.as_ref().map_or(0, |hold| hold.setbacks + 1);
        let is_shared = earlier.as_ref().is_some_and(|hold| hold.is_shared);
        if let Some(mut hold) = earlier {
            if Box::pin(hold.grow(batches(&waits.shards, locks.clone())?)).await? {
                return Ok(hold);
            }
            hold.release().await;
        }
        let waiting = Waiting { is_shared, ..Waiting::until(Instant::now() + waits.shards.config.lock_wait_timeout) };
        let mut hold = Self::acquire(waits, batches(&waits.shards, locks)?, Bundling::ManySlots, waiting).await?;
        hold.setbacks = setbacks;
        Ok(hold)
    }

    /// Names its locks. It keeps that name while it grows, and so while none of its keys has been free.
    pub fn tid(&self) -> TxnId {
        self.terms.tid
    }

    /// Takes the latches of `keys` if all of them are free, so that other requests of this process queue behind it when it grows.
    pub async fn try_latch(&mut self, keys: impl IntoIterator<Item = (Place, Bytes, bool)>) -> bool {
        let locks = locks_by_place(&self.waits.shards, keys).await;
        let wanted = self.waits.latches.wanted_by(locks.iter().map(|(place, keys)| (place, &keys[..])));
        self.latched.as_mut().is_some_and(|latched| latched.try_add(&wanted).is_ok())
    }

    /// Takes the locks of `wanted` that it lacks. After `false` it has some of them, and must be released.
    async fn grow(&mut self, wanted: Rc<[(Place, Batch)]>) -> Result<bool, ExecError> {
        let is_among = |all: &[(Place, Batch)], (place, batch): &(Place, Batch)| {
            let at = all.binary_search_by_key(place, |(place, _)| *place);
            at.is_ok_and(|at| batch.keys.iter().all(|lock| all[at].1.keys.binary_search(lock).is_ok()))
        };
        let more = Vec::from_iter(wanted.iter().filter(|placed| !is_among(&self.batches, placed)).cloned());
        let places = more.iter().map(|(place, _)| place);
        // A slot may have moved, or a shared lock has to become exclusive.
        if !self.batches.iter().all(|placed| is_among(&wanted, placed)) || self.waits.shards.is_unhealthy(places.clone(), Need::Votes) {
            return Ok(false);
        }
        if more.is_empty() {
            return Ok(true);
        }
        self.is_intact = false;
        let held = std::mem::replace(&mut self.batches, wanted);
        let lease_ms = lease_ms(&self.waits.shards, &self.batches);
        if std::mem::replace(&mut self.terms.lease_ms, lease_ms) < lease_ms {
            renew(&self.waits.shards, &self.terms, held.iter()).await;
        }
        self.keep();
        let stake = Stake::LocksOutOfOrder { tid: self.terms.tid, setbacks: self.setbacks };
        let mut wait = self.waits.begin(stake, Poll::Retry, Instant::now() + self.waits.shards.config.lock_wait_timeout);
        loop {
            let taken = tokio::select! {
                biased;
                taken = self.take_each(&more) => taken,
                () = self.waits.shards.until_unhealthy(places.clone(), Need::Replies) => return Ok(false),
            };
            let (at, locked) = match taken {
                Ok(()) => return Ok(true),
                Err(Obstacle::Locked(at, Some(locked))) => (at, locked),
                Err(Obstacle::Locked(_, None)) => return Ok(false),
                Err(Obstacle::Failed(error)) => return Err(error),
            };
            if self.waits.until_retry(&mut wait, &self.batches[at].1, Some(locked)).await.is_err() {
                return Ok(false);
            }
        }
    }

    /// Takes the keys in the steps of [`Taking`], until `deadline`. If it does not get all of them, it may still have some.
    async fn take_all(&mut self, deadline: Instant) -> Result<Taken, ExecError> {
        let owner_patience = self.waits.shards.config.lock_wait_timeout / OWNER_PATIENCE_DIVISOR;
        // When it first met the present owner.
        let mut met_since = Instant::now();
        let mut step = Taking::All;
        let mut begun = Instant::now();
        let mut met: Option<Locked> = None;
        let mut contested = false;
        let mut blocked: Option<Blocked> = None;
        loop {
            let taken = match step {
                Taking::Held => return Ok(Taken::All),
                Taking::All => self.take_at_once().await.map(|()| self.batches.len()),
                // Where the attempt has waited, only the participant's own answer tells whether it is free.
                Taking::From(at) => self.take_from(at, blocked.as_ref().is_some_and(|blocked| blocked.at == at)).await,
                Taking::Release(_) => {
                    give_back(&self.waits, self.to_release(), Rc::clone(&self.batches)).await;
                    // Requests behind a hold that has waited pause between their polls, and would miss a gap of one round trip.
                    if blocked.take_if(|blocked| blocked.from > 0).is_some() {
                        tokio::time::sleep(RELEASE_PAUSE).await;
                    }
                    step = step.next();
                    continue;
                }
                Taking::Wait { at, from } => {
                    let stake = if from == 0 { Stake::Latches } else { Stake::LocksInOrder { age: begun.elapsed() } };
                    blocked.take_if(|blocked| blocked.at != at || blocked.from != from);
                    let Blocked { wait, .. } =
                        blocked.get_or_insert_with(|| Blocked { at, from, wait: self.waits.begin(stake, Poll::Retry, deadline) });
                    step = match self.waits.until_retry(wait, &self.batches[at].1, met).await {
                        Ok(()) => step.next(),
                        Err(GiveUp::Release) => Taking::Release(at),
                        Err(GiveUp::Stuck(owner)) => return Ok(Taken::Stuck { at, owner }),
                        Err(reason) => return Err(self.waits.unserved(reason)),
                    };
                    // With nothing held, a new attempt begins.
                    if from == 0 {
                        self.terms = Terms { lease_ms: self.terms.lease_ms, ..self.waits.shards.terms(Proto::Resp2) };
                        begun = Instant::now();
                    }
                    continue;
                }
            };
            match taken {
                Ok(held) => {
                    blocked.take_if(|blocked| blocked.at < held);
                    step = Taking::after(held, self.batches.len());
                    // Short waits at many participants add up to more than a lease, and a new attempt would take just as long.
                    if step != Taking::Held && contested && begun.elapsed() > self.waits.shards.config.lease / 4 {
                        begun = Instant::now();
                        Box::pin(renew(&self.waits.shards, &self.terms, self.batches[..held].iter())).await;
                    }
                }
                Err(Obstacle::Locked(at, locked)) => {
                    if met.map(|met| met.owner) != locked.map(|locked| locked.owner) {
                        met_since = Instant::now();
                    } else if self.is_shared && met_since.elapsed() > owner_patience {
                        return Err(ExecError::LockWait);
                    }
                    met = locked;
                    contested |= locked.is_some_and(|locked| locked.owner.proxy != self.terms.tid.proxy);
                    // A refusal without an owner may come from a flush, which waits for this hold's locks.
                    step = step.refused(at, locked.is_some());
                }
                Err(Obstacle::Failed(error)) => return Err(error),
            }
        }
    }

    /// Asks all participants, without an order, except that those in doubt have to answer first.
    async fn take_at_once(&self) -> Result<(), Obstacle> {
        let Some(doubted) = self.waits.shards.doubted(self.batches.iter().map(|(place, _)| place)) else {
            return self.take_each(&self.batches).await;
        };
        self.waits.shards.counts.count(Counter::DoubtedFirst);
        let mut doubted = doubted.into_iter();
        let (first, others): (Vec<_>, Vec<_>) = self.batches.iter().cloned().partition(|_| doubted.next() == Some(true));
        self.take_each(&first).await?;
        self.take_each(&others).await
    }

    async fn take_each(&self, batches: &[(Place, Batch)]) -> Result<(), Obstacle> {
        let refused = Cell::new(false);
        let take = async |bundle: Bundle<'_>| {
            // The keys that are held already will be released.
            if refused.get() {
                return Ok(());
            }
            let taken = match bundles::hold(&self.waits.shards, &self.terms, &bundle, self.bundling).await {
                Ok(rest) => join_all(rest.iter().map(|batch| self.take(batch))).await.into_iter().collect(),
                Err(error) => Err(Obstacle::Failed(error)),
            };
            refused.set(refused.get() || taken.is_err());
            taken
        };
        each_bundle(&self.waits.shards, batches, self.bundling, take).await.into_iter().collect()
    }

    /// Asks the participant number `at`, `alone` or with those that follow it at its node. Returns up to which number the keys are held.
    async fn take_from(&self, at: usize, alone: bool) -> Result<usize, Obstacle> {
        let mut bundle = bundles::in_order(&self.waits.shards.upstreams.map(), &self.batches, at);
        bundle.truncate(if alone { 1 } else { usize::MAX });
        let rest = bundles::hold(&self.waits.shards, &self.terms, &bundle, Bundling::ManySlots).await.map_err(Obstacle::Failed)?;
        // A server may run no bundle at all, so the next participants are asked alone, too.
        for batch in rest {
            self.take(batch).await?;
        }
        Ok(at + bundle.len())
    }

    /// Holds the keys of `batch`, wherever its participant is by now.
    async fn take(&self, batch: &Batch) -> Result<(), Obstacle> {
        give_way().await;
        let (waits, request, start) = (&self.waits, request(&self.terms, batch, false), Instant::now());
        let at = || self.batches.iter().take_while(|(_, other)| other.participant != batch.participant).count();
        let (mut ask, mut tries) = (None, 0);
        loop {
            failpoint::hit(Moment::Before(Deed::Hold));
            let reply = match waits.shards.target(&batch.participant, ask.take()) {
                Some(target) => match target.eval(Proto::Resp2, Script::Hold, &request).await {
                    Ok(reply) => Ok(Redirect::parse(&reply).map_or(Ok(reply), Err)),
                    // The shard has another server.
                    Err(UpstreamError::NotSent) if target.node().is_closed() => Ok(Err(Redirect::TryAgain)),
                    Err(error) => Err(error),
                },
                None => Ok(Err(Redirect::Refresh)),
            };
            failpoint::hit(Moment::After(Deed::Hold));
            // After a lost reply the locks may be taken: the caller releases them like the others.
            let reply = match reply {
                Ok(Ok(reply)) => reply,
                Ok(Err(redirect)) if start.elapsed() < waits.shards.config.lock_wait_timeout => {
                    ask = waits.shards.follow(redirect, tries).await;
                    tries += 1;
                    continue;
                }
                Ok(Err(_)) | Err(_) => return Err(Obstacle::Failed(ExecError::Unreachable)),
            };
            return match answer(&reply) {
                Ok(Answer::Held) => Ok(()),
                Ok(Answer::Locked(locked)) => Err(Obstacle::Locked(at(), Some(locked))),
                Ok(Answer::Found(_)) => Err(Obstacle::Locked(at(), None)),
                Ok(Answer::ClockApart) => Err(Obstacle::Failed(ExecError::Rejected(error_reply::CLOCK_APART.to_owned()))),
                Err(_) => Err(Obstacle::Failed(ExecError::Refused(reply))),
            };
        }
    }

    /// Renews the lease until the hold is over. Each shard has its own schedule, because one may be busy with a long script.
    fn keep(&mut self) {
        let (waits, terms, batches) = (Rc::clone(&self.waits), self.terms.clone(), Rc::clone(&self.batches));
        let renewed = Rc::clone(&self.renewed);
        let renewal = async move {
            let interval = Duration::from_millis(terms.lease_ms.into()) / 2;
            tokio::time::sleep_until(renewed.get() + interval).await;
            let times = BTreeMap::from_iter(batches.iter().map(|(place, _)| (place.shard, Cell::new(renewed.get()))));
            let at_each = times.iter().map(async |(shard, time)| {
                loop {
                    let begun = Instant::now();
                    renew(&waits.shards, &terms, batches.iter().filter(|(place, _)| place.shard == *shard)).await;
                    time.set(begun);
                    renewed.set(times.values().map(Cell::get).fold(begun, Instant::min));
                    tokio::time::sleep_until(begun + interval).await;
                }
            });
            join_all(at_each).await;
        };
        self.renewal.replace(self.waits.shards.spawn(renewal)).inspect(AbortHandle::abort);
    }

    /// The replies to `commands`, which read only keys that are held; `None` if a slot is moving, or a key was taken away.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when a shard does not answer, and [`ExecError::Refused`] when it forbids the check of the locks.
    pub async fn read(&self, commands: &[Routed]) -> Result<Option<Vec<Bytes>>, ExecError> {
        self.read_as(commands, Proto::Resp2).await
    }

    /// Reads the [probes](condition::probes) of `conditions`. Prepare then needs no deadline: if it finds the same, all of them held
    /// between the two.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn probe(&mut self, conditions: &[Condition]) -> Result<Option<Vec<Bytes>>, ExecError> {
        self.has_probed = true;
        self.read(&Vec::from_iter(condition::probes(conditions))).await
    }

    /// Like [`read`](Self::read), with the replies in `proto`.
    pub async fn read_as(&self, commands: &[Routed], proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
        // A key may expire between two reads, so the conditions are checked before and after the commands.
        let (probes, begun) = (Vec::from_iter(condition::probes(&self.conditions)), Instant::now());
        let Some(mut replies) = self.ask(probes.iter().chain(commands).chain(&probes), proto).await? else { return Ok(None) };
        let (before, after) = (Vec::from_iter(replies.drain(..probes.len())), replies.split_off(commands.len()));
        require(&self.conditions, &before)?;
        require(&self.conditions, &after)?;
        // A key that is found once more has outlived the probes at all other shards.
        if condition::may_be_apart(&self.conditions, &after, begun.elapsed(), self.waits.shards.abilities().expire_fields) {
            let Some(again) = Box::pin(self.ask(probes.iter(), proto)).await? else { return Ok(None) };
            require(&self.conditions, &again)?;
        }
        Ok(Some(replies))
    }

    /// The replies to `reads`, in one round trip. `None` if a slot is moving, or a key was taken away.
    async fn ask(&self, reads: impl Iterator<Item = &Routed>, proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
        let map = self.waits.shards.upstreams.map();
        let mut shards: BTreeMap<Site, Vec<(usize, Bytes)>> = BTreeMap::new();
        for (position, Routed { place, request, .. }) in reads.enumerate() {
            give_way().await;
            let place = place.followed(&map);
            shards.entry(place.site()).or_default().push((position, request.bytes().clone()));
        }
        let (waits, count) = (&self.waits, shards.values().map(Vec::len).sum());
        let read = shards.into_iter().map(async |((shard, db), share)| {
            let node = waits.shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
            give_way().await;
            let (positions, mut requests): (Vec<usize>, Vec<Bytes>) = share.into_iter().unzip();
            // Check the locks, too: where nothing will be prepared, no later step would notice a lost one.
            for look in self.locks_at(shard, db) {
                give_way().await;
                requests.push(look.into_bytes());
            }
            let mut replies = match read_node(&node, db, proto, &requests).await {
                Ok(replies) => replies,
                // The shard has another server.
                Err(_) if node.is_closed() => return Ok(None),
                Err(_) => return Err(ExecError::Unreachable),
            };
            if let Some(redirect) = replies.iter().find_map(|reply| Redirect::parse(reply)) {
                waits.shards.follow(redirect, 0).await;
                return Ok(None);
            }
            give_way_after(replies.len()).await;
            let locks = replies.split_off(positions.len());
            if !has_all(self.terms.tid, &locks) {
                // Another attempt could not check its locks either.
                return locks.into_iter().find(|reply| denial::is_denial(reply)).map_or(Ok(None), |denial| Err(ExecError::Refused(denial)));
            }
            Ok(Some(positions.into_iter().zip(replies).collect::<Vec<_>>()))
        });
        let replies: Option<Vec<_>> = try_join_all(read).await?.into_iter().collect();
        Ok(replies.map(|replies| in_order(count, replies.into_iter().flatten())))
    }

    /// Requests that read the locks in database `db` of `shard`; [`has_all`] takes the replies.
    fn locks_at(&self, shard: ShardId, db: u32) -> impl Iterator<Item = Request> {
        let map = self.waits.shards.upstreams.map();
        let batches = self.batches.iter().filter(move |(place, _)| (place.followed(&map).shard, place.db) == (shard, db));
        batches.flat_map(|(_, batch)| looks(self.terms.tid, batch))
    }

    /// Requests that read the locks at `places`; [`has_all`] takes the replies.
    fn locks_of(&self, places: BTreeSet<Place>) -> Vec<Request> {
        let held = places.iter().filter_map(|place| self.batches.binary_search_by_key(place, |(held, _)| *held).ok());
        held.flat_map(|at| looks(self.terms.tid, &self.batches[at].1)).collect()
    }

    /// Carries out `commands` on all their participants or on none, if no key of `watch` has changed, and releases all keys. The commands
    /// write only keys that are held exclusively. `None`: keys were taken away meanwhile or the watch was lost, and nothing was applied.
    ///
    /// This ends the watch. Only after `None` it may still watch all of its keys, for another attempt; otherwise it is empty.
    pub async fn exec(self, commands: Vec<Routed>, watch: Option<&mut Watch>, proto: Proto) -> Result<Option<Executed>, ExecError> {
        if self.does_without_record(&commands) {
            return Box::pin(self.exec_in_one_phase(&commands, watch, proto)).await;
        }
        self.exec_parts(&part::divide(commands), watch, proto).await
    }

    /// Like [`exec`](Self::exec), for `parts` that may have conditions on held keys.
    pub async fn exec_parts(mut self, parts: &Parts, mut given: Option<&mut Watch>, proto: Proto) -> Result<Option<Executed>, ExecError> {
        self.renewal.take().inspect(AbortHandle::abort);
        let is_harmless = self.has_harmless_writes && given.is_none() && self.conditions.is_empty();
        let needs_records = || !is_harmless && parts.values().any(|part| part.writes());
        let shards = &self.waits.shards;
        let unconfirmable = self.refusal.take().filter(|_| shards.is_unhealthy(parts.keys(), Need::Votes));
        if let Some(refusal) = shards.refuse_unfit(self.batches.iter().map(|(place, _)| place), needs_records).err().or(unconfirmable) {
            self.release().await;
            return Err(refusal);
        }
        let mut watch = given.as_deref_mut().map(std::mem::take).unwrap_or_default();
        if watch.has_slot_left(&self.waits.shards.upstreams) {
            self.release().await;
            return Ok(None);
        }
        // A participant without watched keys may refuse its prepare, which must not cost the client its watch.
        let keeps_watch = !watch.is_empty() && !watch.covers(parts.keys());
        let mut members = Vec::with_capacity(parts.len());
        for (place, part) in parts {
            give_way().await;
            give_way_after(part.commands.len()).await;
            // They are sorted by place.
            let Ok(at) = self.batches.binary_search_by_key(place, |(held, _)| *held) else { return Ok(None) };
            let held = &self.batches[at].1;
            let batch = self.waits.shards.batch_of_part(*place, part, proto)?;
            assert!(covers(&held.keys, &batch.keys), "a transaction writes only keys that it holds exclusively");
            let watching = if keeps_watch { None } else { watch.take_apart(*place) };
            let role = watching.map_or(Role::Held, |watching| Role::HeldWatched(Box::new(LentWatch::under_hold(watching))));
            let servers = self.waits.shards.abilities();
            let mut member = ParticipantDriver::new(Batch { keys: held.keys.clone(), ..batch }, role, parts.len(), servers);
            member.survives_eviction = is_harmless && servers.evicts;
            members.push(member);
        }
        // A prepare vouches for the watch of its own participant only. All other watches are asked first.
        let fate = watch.ask(self.terms.tid, keeps_watch, |places| self.locks_of(places)).await;
        if fate != Fate::Unchanged {
            self.waits.shards.counts.add(Counter::TwoPhaseWatch, u64::from(fate == Fate::Changed));
            self.release().await;
            return Ok((fate == Fate::Changed).then_some(Executed::WatchBroken));
        }
        // The transaction has its place in the order, so keys that it only read can be released.
        let (written, read): (Vec<_>, Vec<_>) = self.batches.iter().cloned().partition(|(place, _)| parts.contains_key(place));
        self.batches = written.into();
        self.waits.shards.spawn(give_back(&self.waits, self.to_release(), read.into()));
        if members.is_empty() {
            return Ok(Some(Executed::Replies(Vec::new())));
        }
        self.is_intact = false;
        let mut admission = self.latched.take().map(Admission::from);
        // It has all locks, so a key that is found has outlived them. But its expiry may come before another's, which meets a condition.
        let is_timed = !self.has_probed && parts.len() > 1 && condition::are_opposed(part::conditions(parts));
        let terms = Terms { proto, deadline: is_timed.then(|| self.waits.shards.deadline()), ..self.terms.clone() };
        let executed = coordinator::exec_once(&self.waits, terms, parts, members, &mut admission).await;
        match executed {
            // The records own the locks now, or have released them.
            Ok(Some(Executed::Replies(_)))
            | Err(ExecError::TxnUnknown | ExecError::TxnTorn { .. } | ExecError::TxnPending | ExecError::Unconfirmed) => {
                self.batches = Rc::new([]);
            }
            // A participant that did not prepare keeps its locks until they are released.
            _ => self.release().await,
        }
        if let (Ok(None), Some(given)) = (&executed, given) {
            if Box::pin(watch.has_expired()).await {
                return Ok(Some(Executed::WatchBroken));
            }
            *given = watch;
        }
        executed
    }

    fn to_release(&self) -> Release {
        Release { tid: self.terms.tid, bundling: self.bundling, is_intact: self.is_intact }
    }

    /// Releases all keys, and returns when that is done, unless a shard is unhealthy.
    pub async fn release(mut self) {
        if self.waits.shards.is_unhealthy(self.batches.iter().map(|(place, _)| place), Need::Replies) {
            return;
        }
        self.renewal.take().inspect(AbortHandle::abort);
        let batches = std::mem::replace(&mut self.batches, Rc::new([]));
        give_back(&self.waits, self.to_release(), batches).await;
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.renewal.take().inspect(AbortHandle::abort);
        if !self.batches.is_empty() {
            let release = give_back(&self.waits, self.to_release(), Rc::clone(&self.batches));
            self.waits.shards.spawn(release);
        }
    }
}

/// The locks for `keys` and their groups at each place. A key is locked exclusively if its flag is true.
async fn locks_by_place(shards: &Shards, keys: impl IntoIterator<Item = (Place, Bytes, bool)>) -> Vec<(Place, Vec<KeyLock>)> {
    let mut places: BTreeMap<Place, Vec<(Bytes, bool)>> = BTreeMap::new();
    for (place, key, written) in keys {
        give_way().await;
        places.entry(place).or_default().push((key, written));
    }
    let map = shards.upstreams.map();
    places.into_iter().map(|(place, keys)| (place, part::locks(map.affinity(), keys))).collect()
}

/// The batches that hold `keys`, in the global order.
fn batches(shards: &Shards, keys: Vec<(Place, Vec<KeyLock>)>) -> Result<Rc<[(Place, Batch)]>, ExecError> {
    // Only `exec` knows whether it writes.
    shards.refuse_unfit(keys.iter().map(|(place, _)| place), || false)?;
    let map = shards.upstreams.map();
    let batch = |(place, keys)| {
        let participant: Participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        Ok((place, Batch::new(participant, keys, Vec::new())))
    };
    let mut batches = keys.into_iter().map(batch).collect::<Result<Vec<(Place, Batch)>, ExecError>>()?;
    batches.sort_by_key(|(place, _)| *place);
    Ok(batches.into())
}

/// The lease for a hold of `batches`. A server that works on very many keys takes no renewal meanwhile, so their lease has to outlast that.
fn lease_ms(shards: &Shards, batches: &[(Place, Batch)]) -> u32 {
    let keys: usize = batches.iter().map(|(_, batch)| batch.keys.len()).sum();
    let leases = (1 + keys / KEYS_PER_LEASE).min(LEASES_MAX);
    u32::try_from(shards.config.lease.as_millis() * leases as u128).unwrap_or(u32::MAX)
}

/// Whether `held` has every exclusive lock of `needed`.
fn covers(held: &[KeyLock], needed: &[KeyLock]) -> bool {
    let held: foldhash::HashSet<&Bytes> = held.iter().filter(|lock| lock.is_exclusive()).map(|lock| &lock.key).collect();
    needed.iter().all(|lock| !lock.is_exclusive() || held.contains(&lock.key))
}

/// Renews the lease of the keys of `batches`. A participant that refuses the renewal refuses the prepare, too.
async fn renew(shards: &Shards, terms: &Terms, batches: impl Iterator<Item = &(Place, Batch)>) {
    let renewed = batches.map(async |(_, batch)| {
        let target = shards.target(&batch.participant, None)?;
        target.eval(Proto::Resp2, Script::Hold, &request(terms, batch, true)).await.ok()
    });
    stream::iter(renewed).buffered(STEPS_AT_ONCE).count().await;
}

/// Releases the keys of `batches` that `tid` holds. A shard that does not answer keeps the locks until their lease is over.
fn give_back(waits: &Rc<Waits>, release: Release, batches: Rc<[(Place, Batch)]>) -> impl Future<Output = ()> + 'static {
    let waits = Rc::clone(waits);
    async move {
        let unlock = async |batch: &Batch| {
            give_way().await;
            let target = waits.shards.target(&batch.participant, None)?;
            target.eval(Proto::Resp2, Script::Unlock, &unlock::request(release.tid, &batch.participant, &batch.keys)).await.ok()
        };
        each_bundle(&waits.shards, &batches, release.bundling, async |bundle| {
            join_all(bundles::unlock(&waits.shards, release, bundle).await.into_iter().map(&unlock)).await
        })
        .await;
    }
}

/// The results of `step` for each bundle of `batches`. Only some are under way at once, so that others do not wait for all of them.
async fn each_bundle<'a, T>(
    shards: &Shards,
    batches: &'a [(Place, Batch)],
    bundling: Bundling,
    step: impl AsyncFn(Bundle<'a>) -> T,
) -> Vec<T> {
    let bundles = bundles::in_turn(&shards.upstreams.map(), batches, bundling);
    let largest = bundles.iter().map(Vec::len).max().unwrap_or(1);
    stream::iter(bundles).map(|bundle| step(bundle)).buffered(STEPS_AT_ONCE / largest).collect().await
}

/// How long an attempt leaves its keys free after it has released them, so that the requests that poll them get through.
const RELEASE_PAUSE: Duration = Duration::from_millis(20);

/// A hold gets one more lease for each so many keys, up to this many leases.
const KEYS_PER_LEASE: usize = 8192;
const LEASES_MAX: usize = 8;

/// A hold for several requests waits for one owner for this part of `lock_wait_timeout`.
const OWNER_PATIENCE_DIVISOR: u32 = 10;
