//! Waiting for a lock at a shard (protocol §7), in three stages:
//!
//! 1. Queue for the key's latch. If the owner's transaction is of this process, that wait ends when the transaction does.
//! 2. Poll in short, jittered intervals while the owner may be alive.
//! 3. Resolve the owner when its lease is over. That takes all of the owner's shards, so it lasts as long as one of them is ill. Unless it
//!    is quick, the waiter first gives back its latches and locks, or the owner would block the waiter's other keys too.
//!
//! Short polls are affordable because they are few: of all waiters for a key in one process, only the first in the latch's queue asks a
//! shard. When that is a plain write and gets through, the plain commands behind it follow at once, as a convoy. One by one, each would
//! take a round trip or more, and the last of a long queue would time out.
//!
//! | inside this process | waits for |
//! |---|---|
//! | [`latch`] | transactions that write, or read, the same keys |
//! | [`permits`] | a free permit among the transactions over the same shards |
//!
//! At the shard, a [`turnstile`] lets a writer pass the readers of other processes. [`lock_time`] adds up how long a command has waited.

pub(super) mod latch;
pub(super) mod lock_time;
pub(super) mod permits;
pub(super) mod turnstile;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};

use self::latch::{Escort, Grant, LatchRequest, Latches};
use self::permits::Permit;
use self::turnstile::Turnstile;
use crate::metrics::Counter;
use crate::resp::Proto;
use crate::threshold::Threshold;
use crate::txn::one_phase::guarded_answer;
use crate::txn::outcome::ExecError;
use crate::txn::protocol::{Batch, KeyLock, Locked, Script, TxnId, guarded, part};
use crate::txn::recovery::Recovery;
use crate::txn::shards::Shards;
use crate::txn::shards::health::{Need, Places};
use crate::txn::shards::target::{Attempt, Redirect, Target};
use crate::txn::wait::latch::LatchGuard;
use crate::txn::wait::lock_time::LockWait;
use crate::upstream::overload::Unserved;
use crate::ways::Optimization;

/// How a worker's commands and transactions wait for each other, and for those of other proxies.
#[derive(Clone)]
pub(super) struct Waits {
    pub(super) shards: Rc<Shards>,
    pub(super) recovery: Rc<Recovery>,
    /// Shared by all workers.
    pub(super) latches: Arc<Latches>,
}

impl Waits {
    /// Waits for `wanted` until `deadline`, when the shards of `places` can meet the `need`; see [`Shards::admit`].
    pub(super) async fn turn(
        &self,
        places: impl Places<'_>,
        need: Need,
        wanted: &LatchRequest,
        deadline: &mut Instant,
    ) -> Result<LatchGuard, ExecError> {
        loop {
            self.shards.admit(places.clone(), need, deadline).await?;
            if let Ok(latched) = self.latches.try_take(wanted) {
                return Ok(latched);
            }
            // Boxed, so that free latches cost no room for the timers.
            let queued = Box::pin(async {
                tokio::select! {
                    biased;
                    latched = self.latches.take_by(wanted, *deadline) => latched.map(Some),
                    () = self.shards.fallen_ill(places.clone(), need) => Ok(None),
                }
            });
            match queued.await.map_err(|unserved| self.unserved(unserved))? {
                Some(latched) if !self.shards.is_ill(places.clone(), need) => return Ok(latched),
                _ => {}
            }
        }
    }

    /// Counts a request that has left a queue for locks, and returns its error.
    pub(super) fn unserved(&self, unserved: Unserved) -> ExecError {
        self.shards.counts.count(if unserved == Unserved::Shed { Counter::Shed } else { Counter::LockTimeouts });
        ExecError::LockWait
    }

    /// Retries `attempt` at the participant of `batch` until it succeeds or fails for good, for at most `lock_wait_timeout`. An attempt
    /// must have had no effect unless it returns [`Attempt::Done`].
    ///
    /// # Errors
    /// The error of the last attempt, [`ExecError::LockWait`] or [`ExecError::Unreachable`] at the time-out.
    pub(super) async fn persist<T>(&self, batch: &Batch, mut attempt: impl AsyncFnMut(Target) -> Attempt<T>) -> Result<T, ExecError> {
        let start = Instant::now();
        let mut queued = Queued::default();
        let mut ask = None;
        let mut tries = 0;
        loop {
            let target = self.shards.target(&batch.participant, ask.take());
            let node = target.as_ref().map(|target| Rc::clone(target.node()));
            let error = match target {
                Some(target) => attempt(target).await,
                None => Attempt::Redirected(Redirect::Refresh),
            };
            let error = match error {
                Attempt::Done(value) => {
                    queued.pass();
                    return Ok(value);
                }
                // Nothing was sent, and the shard may have another server.
                Attempt::Failed(ExecError::Unreachable) if node.as_ref().is_some_and(|node| node.is_closed()) => {
                    Box::pin(self.shards.follow(Redirect::TryAgain, tries)).await;
                    ExecError::Unreachable
                }
                Attempt::Failed(error) => return Err(error),
                Attempt::Locked(locked) => {
                    Box::pin(self.wait_in_queue(batch, locked, tries, &mut queued, start + self.shards.config.lock_wait_timeout)).await?;
                    ExecError::LockWait
                }
                Attempt::Redirected(redirect) => {
                    queued = Queued::default();
                    ask = Box::pin(self.shards.follow(redirect, tries)).await;
                    ExecError::Unreachable
                }
            };
            tries += 1;
            if start.elapsed() >= self.shards.config.lock_wait_timeout {
                if error == ExecError::LockWait {
                    self.shards.counts.count(Counter::LockTimeouts);
                }
                return Err(error);
            }
        }
    }

    /// Waits until it is worth sending `batch` again, which has just met a lock. The first time it waits for the latches, which `queued`
    /// then keeps; later it waits for the lock. After a try in a convoy it waits for the latches again.
    pub(super) async fn wait_in_queue(
        &self,
        batch: &Batch,
        locked: Option<Locked>,
        tries: u32,
        queued: &mut Queued,
        deadline: Instant,
    ) -> Result<(), ExecError> {
        let has_followed = queued.following.take().is_some();
        if let Some(place) = part::place(&self.shards.upstreams.map(), &batch.participant).filter(|_| queued.latched.is_none()) {
            self.shards.counts.count(Counter::LockWaits);
            let may_follow = tries < CONVOYS_MAX && Optimization::Convoys.is_allowed();
            let taken = self.latches.take_or_follow(&self.latches.wanted_at(&place, &batch.keys), deadline, may_follow).await;
            match taken.map_err(|unserved| self.unserved(unserved))? {
                (latched, Grant::Convoy(escort)) => {
                    self.shards.counts.count(Counter::WayConvoy);
                    queued.following = Some((latched, escort));
                }
                (latched, Grant::Turn) => {
                    queued.latched = Some(latched);
                    // A lock has come between the last leader and its convoy. This one must not get through by luck too.
                    if has_followed && batch.keys.iter().any(KeyLock::is_exclusive) {
                        queued.turnstile.close(self, batch);
                    }
                }
            }
        } else if let Ok(Err(Stuck(owner))) = timeout_at(deadline, self.wait_holding(batch, locked, tries, &mut queued.turnstile)).await {
            *queued = Queued::default();
            self.outwait(batch, owner, deadline).await?;
        }
        Ok(())
    }

    /// Returns when it is worth sending `batch` again, which met a lock `tries` times before. That is after a moment, or when an owner
    /// whose lease is over was resolved. `locked` is the owner if the answer named it.
    pub(super) async fn wait_for_lock(&self, batch: &Batch, locked: Option<Locked>, tries: u32) {
        if let Err(Stuck(owner)) = self.wait_holding(batch, locked, tries, &mut Turnstile::default()).await {
            let _wait = LockWait::begin();
            self.recovery.resolve(owner, &batch.participant, batch.keys.clone()).await;
        }
    }

    /// Like [`wait_for_lock`](Self::wait_for_lock), for a waiter that holds latches or locks. It may close its `turnstile`.
    ///
    /// # Errors
    /// When the waiter has to give them back, and to [`outwait`](Self::outwait) the owner.
    pub(super) async fn wait_holding(
        &self,
        batch: &Batch,
        locked: Option<Locked>,
        tries: u32,
        turnstile: &mut Turnstile,
    ) -> Result<(), Stuck> {
        self.shards.counts.count(Counter::LockWaits);
        let _wait = LockWait::begin();
        let locked = match locked {
            // Most locks are gone after the round trip of their commit, so only a batch that met a lock before asks for its owner.
            None if tries % OWNER_LOOKS == 1 => self.owner(batch).await,
            known => known,
        };
        locked.into_iter().for_each(|locked| turnstile.meet(self, batch, locked));
        let Some(Locked { owner, lease_left_ms: ..=0, .. }) = locked else {
            self.shards.pause(tries.min(POLL_DOUBLINGS_MAX)).await;
            return Ok(());
        };
        let _first = self.latches.try_take(&self.latches.behind(owner)).map_err(|_| Stuck(owner))?;
        timeout(RESOLUTION.duration(), Box::pin(self.resolve(batch, owner))).await.map_err(|_| Stuck(owner))
    }

    /// Waits until `owner` no longer blocks `batch`. Of all its waiters in this process, one asks the shards.
    pub(super) async fn outwait(&self, batch: &Batch, owner: TxnId, deadline: Instant) -> Result<(), ExecError> {
        let _first = self.latches.take_by(&self.latches.behind(owner), deadline).await.map_err(|unserved| self.unserved(unserved))?;
        let _wait = LockWait::begin();
        let resolved = async {
            if self.is_blocked_by(batch, owner).await {
                self.resolve(batch, owner).await;
            }
        };
        timeout_at(deadline, Box::pin(resolved)).await.map_err(|_| self.unserved(Unserved::TimedOut))
    }

    async fn resolve(&self, batch: &Batch, owner: TxnId) {
        loop {
            self.recovery.resolve(owner, &batch.participant, batch.keys.clone()).await;
            if !self.is_blocked_by(batch, owner).await {
                return;
            }
        }
    }

    async fn is_blocked_by(&self, batch: &Batch, owner: TxnId) -> bool {
        self.owner(batch).await.is_some_and(|locked| locked.owner == owner && locked.lease_left_ms <= 0)
    }

    /// Returns when no lock blocks `batch` any more, which has just met `locked`. The caller keeps `turnstile` until it has sent that.
    pub(super) async fn wait_until_free(&self, batch: &Batch, locked: Locked, turnstile: &mut Turnstile) {
        let (mut locked, mut tries) = (Some(locked), 0);
        while let Some(met) = locked {
            turnstile.meet(self, batch, met);
            self.wait_for_lock(batch, locked, tries).await;
            locked = self.owner(batch).await;
            tries += 1;
        }
    }

    /// Waits until no shared lock stands in for a watch on a key that `batch` writes and holds. Such a watcher looks for the writes of a
    /// holder in its record, and a chain has none.
    pub(super) async fn wait_for_watchers(&self, batch: &Batch, deadline: Instant) -> Result<(), ExecError> {
        let gone = async {
            for tries in 0.. {
                let Some(watcher) = self.owner_of(batch, guarded::shares(batch).collect()).await else { break };
                self.wait_for_lock(batch, Some(watcher), tries).await;
            }
        };
        let in_time = timeout_at(deadline, gone).await.is_ok() && Instant::now() < deadline;
        if in_time { Ok(()) } else { Err(self.unserved(Unserved::TimedOut)) }
    }

    /// The owner of the lock that blocks `batch`.
    pub(super) async fn owner(&self, batch: &Batch) -> Option<Locked> {
        self.owner_of(batch, guarded::locks(&batch.participant, &batch.keys)).await
    }

    /// The owner of one of these `locks` on the keys of `batch`: a guarded run of no commands answers just that.
    async fn owner_of(&self, batch: &Batch, locks: Vec<Bytes>) -> Option<Locked> {
        let question = Batch::new(batch.participant.clone(), batch.keys.clone(), Vec::new());
        let target: Target = self.shards.target(&batch.participant, None)?;
        let request = guarded::request_by(Script::GuardedFull, locks, &question, Proto::Resp2);
        let reply = target.eval(Proto::Resp2, Script::GuardedFull, &request).await.ok()?;
        match guarded_answer(&reply, &question) {
            Attempt::Locked(locked) => locked,
            _ => None,
        }
    }
}

/// What a command keeps while it waits for a lock. A reader may wait at the turnstile with the same latches, so both are given up together.
pub(super) struct Queued {
    pub(super) latched: Option<LatchGuard>,
    /// The latches and the turnstile that it shares with a convoy, for one try.
    following: Option<(LatchGuard, Escort)>,
    turnstile: Turnstile,
}

impl Default for Queued {
    fn default() -> Self {
        Self { latched: None, following: None, turnstile: Turnstile::of_plain_write() }
    }
}

impl Queued {
    /// The command has met no lock. A follower leads no convoy, or these could keep transactions from the latch for ever.
    fn pass(self) {
        assert!(self.latched.is_none() || self.following.is_none(), "a command leads or follows");
        if let Some(latched) = self.latched {
            latched.lead(&(Arc::new(self.turnstile) as Escort));
        }
    }
}

/// A transaction whose lease is over, and which cannot be resolved at once.
pub(super) struct Stuck(pub(super) TxnId);

/// What an admitted transaction holds. It is dropped when the transaction is over or has lasted for too long.
pub(super) struct Admission {
    _latched: LatchGuard,
    permit: Option<Permit>,
}

impl Admission {
    pub(super) fn new(latched: LatchGuard, permit: Option<Permit>) -> Self {
        Self { _latched: latched, permit }
    }

    /// Gives up the permit only.
    pub(super) fn give_back_permit(&mut self) {
        self.permit = None;
    }
}

impl From<LatchGuard> for Admission {
    fn from(latched: LatchGuard) -> Self {
        Self { _latched: latched, permit: None }
    }
}

/// How long an attempt that holds locks may wait for the locks of others at one participant.
pub(super) struct LockWaitBudget {
    /// When the attempt gives up.
    pub(super) deadline: Instant,
    owner: Option<TxnId>,
    /// How often in a row it has met the same owner, not counting the first time.
    met: u32,
    pub(super) turnstile: Turnstile,
}

impl LockWaitBudget {
    /// A budget of `time` from now.
    pub(super) fn new(time: Duration) -> Self {
        Self { deadline: Instant::now() + time, owner: None, met: 0, turnstile: Turnstile::default() }
    }

    /// Notes that `locked` blocks the attempt's `batch`.
    pub(super) fn meet(&mut self, waits: &Waits, batch: &Batch, locked: Locked) {
        self.met = if self.owner.replace(locked.owner) == Some(locked.owner) { self.met + 1 } else { 0 };
        self.turnstile.meet(waits, batch, locked);
    }

    /// How many pauses it has made for this owner; `None` while it polls without pauses.
    pub(super) fn pauses(&self) -> Option<u32> {
        self.met.checked_sub(EAGER_POLLS)
    }
}

/// With healthy shards, a resolution takes a few round trips.
const RESOLUTION: Threshold = Threshold::from_millis(100);

/// How many polls go without a pause: a transaction without delays holds its lock for little longer.
const EAGER_POLLS: u32 = 8;

/// The lock of a live owner is gone within a few round trips: 8 ms between two polls are enough.
const POLL_DOUBLINGS_MAX: u32 = 3;

/// A command that so many convoys have not taken through keeps its place in the queue. It may wait for another key than their leaders.
const CONVOYS_MAX: u32 = 8;

/// One in so many polls asks for the lock's owner.
const OWNER_LOOKS: u32 = 4;
