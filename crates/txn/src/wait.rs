//! Waiting for a lock at a shard (protocol §9), in three stages:
//!
//! 1. Queue for the key's latch. If the owner's transaction is of this process, that wait ends when the transaction does.
//! 2. Poll while the owner may be alive. Of all writers of a key in one process, only the first in the latch's queue does.
//! 3. Resolve the owner when its lease is over. That takes all of the owner's shards, so it lasts as long as one of them is unhealthy.
//!
//! A request [begins](Waits::begin) a [`Wait`], and calls [`Waits::until_retry`] after each refusal.
//!
//! | module | job |
//! |---|---|
//! | [`waiter`] | decides when to poll, to resolve and to give up (pure) |
//! | [`driver`], [`shard_keys`] | carry that out |
//! | [`latch`] | queues the requests of this process that use the same keys |
//! | [`permits`] | queues the transactions over the same shards |
//! | [`admission`] | the latches and the permit that a running transaction holds |
//! | [`convoy`] | lets queued commands of one participant pass together |
//! | [`turnstile`] | lets a request pass transactions whose locks overlap without a gap |
//! | [`lock_time`] | adds up how long a command has waited, and notes for whom |
//! | [`key_timer`] | adds up how long requests have waited for each key |

mod admission;
mod convoy;
mod driver;
pub(super) mod key_timer;
pub(super) mod latch;
pub(super) mod lock_time;
pub(super) mod permits;
mod shard_keys;
mod turnstile;
mod waiter;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weft_metrics::Counter;
use weft_routing::route::Place;
use weft_settings::threshold::Threshold;
use weft_shards::upstream::overload::Unserved;

pub(super) use self::admission::Admission;
use self::convoy::Position;
use self::driver::LockedKeys as _;
pub(super) use self::driver::Wait;
use self::key_timer::LatchedKeys;
use self::latch::{LatchGuard, LatchRequest, Latches};
use self::lock_time::{lock_owner, note_lock_owner};
use self::shard_keys::{Conflicts, ShardKeys};
pub(super) use self::waiter::{GiveUp, Poll, Stake};
use crate::outcome::ExecError;
use crate::protocol::{Batch, KeyLock, LockMode, Locked, TxnId, part};
use crate::recovery::Recovery;
use crate::shards::Shards;
use crate::shards::health::{Need, Places};
use crate::shards::target::{Attempt, Redirect, Target};

/// How a worker's commands and transactions wait for each other, and for those of other proxies.
#[derive(Clone)]
pub struct Waits {
    pub(super) shards: Rc<Shards>,
    pub(super) recovery: Rc<Recovery>,
    /// Shared by all workers.
    pub(super) latches: Arc<Latches>,
}

impl Waits {
    /// Waits until `deadline` for the latches `wanted` of `keys`, when the shards of `places` meet the `need`; see [`Shards::admit`].
    pub(super) async fn turn(
        &self,
        places: impl Places<'_>,
        need: Need,
        wanted: &LatchRequest,
        keys: &(impl LatchedKeys + ?Sized),
        deadline: &mut Instant,
    ) -> Result<LatchGuard, ExecError> {
        loop {
            self.shards.admit(places.clone(), need, deadline).await?;
            let taken = match self.latches.try_take(wanted) {
                Ok(latched) => return Ok(latched),
                Err(taken) => taken,
            };
            // Boxed, so that free latches cost no room for the timers.
            let queued = Box::pin(async {
                let timer = self.time_latch(keys, taken);
                let queued = tokio::select! {
                    biased;
                    latched = self.latches.take_by(wanted, *deadline) => latched.map(Some),
                    () = self.shards.until_unhealthy(places.clone(), need) => Ok(None),
                };
                if let Err(unserved) = &queued {
                    Box::pin(self.find_owner(timer.key(), *unserved)).await;
                }
                queued
            });
            match queued.await.map_err(|unserved| self.unserved(unserved))? {
                Some(latched) if !self.shards.is_unhealthy(places.clone(), need) => return Ok(latched),
                _ => {}
            }
        }
    }

    /// Begins the wait of a request that keeps its `stake` meanwhile.
    pub(super) fn begin(&self, stake: Stake, poll: Poll, deadline: Instant) -> Wait {
        Wait::new(stake, poll, deadline, self.shards.config.lease)
    }

    /// Returns when `batch`, which has just met a lock, should be sent again. That lock is `locked`, if the answer has named it.
    pub(super) async fn until_retry(&self, wait: &mut Wait, batch: &Batch, locked: Option<Locked>) -> Result<(), GiveUp> {
        let _timer = self.time_batch(batch);
        let keys = ShardKeys { waits: self, batch, conflicts: Conflicts::All };
        // Boxed, so that a request that meets no lock reserves no room for this.
        Box::pin(wait.until_retry(&keys, locked)).await
    }

    /// Waits until the [stuck](GiveUp::Stuck) `owner` no longer blocks `batch`. The caller has no latch and no lock.
    pub(super) async fn await_resolution(&self, batch: &Batch, owner: TxnId, deadline: Instant) -> Result<(), ExecError> {
        let _timer = self.time_batch(batch);
        let keys = ShardKeys { waits: self, batch, conflicts: Conflicts::All };
        Box::pin(driver::await_resolution(&keys, owner, deadline)).await.map_err(|reason| self.unserved(reason))
    }

    /// Waits until no shared lock stands in for a watch on a key that `batch` writes and holds. Such a watcher looks for the writes of a
    /// holder in its record, and a chain has none.
    pub(super) async fn wait_for_watchers(&self, batch: &Batch, deadline: Instant) -> Result<(), ExecError> {
        let keys = ShardKeys { waits: self, batch, conflicts: Conflicts::Shared };
        let mut wait = self.begin(Stake::Borrowed, Poll::Probe, deadline);
        wait.until_retry(&keys, None).await.map_err(|reason| self.unserved(reason))
    }

    /// Asks the shard who locks the `awaited` key, so that the error can name it. A request that times out at a latch may have met no lock.
    pub(super) async fn find_owner(&self, awaited: Option<(Place, Bytes)>, unserved: Unserved) {
        // A request is shed to relieve the shards.
        let (Some((place, key)), Unserved::TimedOut, None) = (awaited, unserved, lock_owner()) else { return };
        let participant = part::participant(&self.shards.upstreams.map(), place);
        let Some(participant) = participant.filter(|_| self.shards.is_well(place.shard)) else { return };
        let batch = Batch::new(participant, vec![KeyLock { key, mode: LockMode::Exclusive }], Vec::new());
        let keys = ShardKeys { waits: self, batch: &batch, conflicts: Conflicts::All };
        if let Ok(Some(locked)) = timeout(BRIEFLY.duration(), Box::pin(keys.probe())).await {
            note_lock_owner(locked.owner);
        }
    }

    /// Counts a request that has stopped waiting for good, and returns its error.
    pub(super) fn unserved(&self, reason: impl Into<GiveUp>) -> ExecError {
        self.shards.counts.count(if reason.into() == GiveUp::Shed { Counter::Shed } else { Counter::LockTimeouts });
        ExecError::LockWait
    }

    /// Retries `attempt` at the participant of `batch` until it succeeds or fails for good, for at most `lock_wait_timeout`. An attempt
    /// must have had no effect unless it returns [`Attempt::Done`].
    ///
    /// # Errors
    /// The error of the last attempt, [`ExecError::LockWait`] or [`ExecError::Unreachable`] at the time-out.
    pub(super) async fn persist<T>(&self, batch: &Batch, mut attempt: impl AsyncFnMut(Target) -> Attempt<T>) -> Result<T, ExecError> {
        let deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        let mut position = Position::Outside;
        let mut ask = None;
        let mut redirects = 0;
        loop {
            let target = self.shards.target(&batch.participant, ask.take());
            let node = target.as_ref().map(|target| Rc::clone(target.node()));
            let result = match target {
                Some(target) => attempt(target).await,
                None => Attempt::Redirected(Redirect::Refresh),
            };
            let redirect = match result {
                Attempt::Done(value) => {
                    position.pass();
                    return Ok(value);
                }
                Attempt::Locked(locked) => {
                    Box::pin(position.until_retry(self, batch, locked, deadline)).await?;
                    continue;
                }
                // Nothing was sent, and the shard may have another server.
                Attempt::Failed(ExecError::Unreachable) if node.as_ref().is_some_and(|node| node.is_closed()) => Redirect::TryAgain,
                Attempt::Failed(error) => return Err(error),
                Attempt::Redirected(redirect) => redirect,
            };
            position = Position::Outside;
            ask = Box::pin(self.shards.follow(redirect, redirects)).await;
            redirects += 1;
            if Instant::now() >= deadline {
                return Err(ExecError::Unreachable);
            }
        }
    }
}

/// Many round trips in a data centre: a lock that lasts longer probably has an owner in trouble.
pub(super) const BRIEFLY: Threshold = Threshold::from_millis(20);
