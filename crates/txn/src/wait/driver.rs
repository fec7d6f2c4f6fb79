//! Carries out what the [`Waiter`] decides, with tokio's clock.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};
use weft_settings::threshold::Threshold;
use weft_shards::upstream::overload::Unserved;

use super::latch::Latches;
use super::lock_time::{LockWait, add_lock_time, note_lock_owner};
use super::turnstile::Turnstile;
use super::waiter::{Action, Event, GiveUp, Poll, Rivals, Stake, Waiter};
use crate::protocol::{Locked, TxnId};

/// The wait of one request at one participant. The request keeps it until it has passed there, because it may be stopping its rivals.
pub(crate) struct Wait {
    waiter: Waiter,
    start: Instant,
    /// When the request was last sent again.
    retried: Option<Instant>,
    pub(super) turnstile: Option<Turnstile>,
}

/// The keys for which a request waits. Tests put a simulation in place of their shard.
pub(super) trait LockedKeys {
    /// The lock that is in the way. `None` also if the shard does not tell.
    async fn probe(&self) -> Option<Locked>;

    /// Makes one try to finish the transaction `owner`.
    async fn resolve(&self, owner: TxnId);

    /// Begins to stop new `rivals`, which have been in the way `since` then.
    fn close_turnstile(&self, rivals: Rivals, stake: Stake, since: Instant) -> Option<Turnstile>;

    /// Counts a poll that has met a lock.
    fn count_poll(&self);

    /// The latches of this process.
    fn latches(&self) -> &Arc<Latches>;
}

impl Wait {
    pub(super) fn new(stake: Stake, poll: Poll, deadline: Instant, lease: Duration) -> Self {
        let start = Instant::now();
        let waiter = Waiter::new(stake, poll, deadline.saturating_duration_since(start), lease);
        Self { waiter, start, retried: None, turnstile: None }
    }

    /// Returns when the request, which has just met a lock on its `keys`, should be sent again.
    pub(super) async fn until_retry(&mut self, keys: &impl LockedKeys, locked: Option<Locked>) -> Result<(), GiveUp> {
        if let Some(retried) = self.retried {
            add_lock_time(retried.elapsed());
        }
        let end = self.start + self.waiter.patience();
        let mut event = Event::Refused(locked);
        loop {
            if matches!(event, Event::Refused(_) | Event::Probed(Some(_))) {
                keys.count_poll();
            }
            if let Event::Refused(Some(locked)) | Event::Probed(Some(locked)) = &event {
                note_lock_owner(locked.owner);
            }
            event = match self.waiter.on(event, self.start.elapsed()) {
                Action::Retry => {
                    self.retried = Some(Instant::now());
                    return Ok(());
                }
                Action::GiveUp(reason) => return Err(reason),
                Action::Probe => match within(end, keys.probe()).await {
                    Some(locked) => Event::Probed(locked),
                    None => return Err(self.waiter.out_of_patience()),
                },
                Action::Sleep(longest) => {
                    let _timer = LockWait::begin();
                    let pause = longest.mul_f64(0.5 + fastrand::f64() / 2.0);
                    sleep_until(end.min(Instant::now() + pause)).await;
                    Event::Done
                }
                Action::CloseTurnstile { rivals, since } => {
                    if !self.turnstile.as_ref().is_some_and(Turnstile::is_closed) {
                        self.turnstile = keys.close_turnstile(rivals, self.waiter.stake(), self.start + since);
                    }
                    Event::Done
                }
                Action::Resolve(owner) => resolve_quickly(keys, owner, end).await,
                Action::AwaitResolution(owner) => {
                    await_resolution(keys, owner, end).await?;
                    Event::Done
                }
            };
        }
    }
}

impl From<Unserved> for GiveUp {
    fn from(unserved: Unserved) -> Self {
        match unserved {
            Unserved::TimedOut => Self::TimedOut,
            Unserved::Shed => Self::Shed,
        }
    }
}

/// Waits until `owner`, whose lease is over, no longer blocks `keys`. Of all its waiters in this process, one at a time asks the shards.
pub(super) async fn await_resolution(keys: &impl LockedKeys, owner: TxnId, deadline: Instant) -> Result<(), GiveUp> {
    note_lock_owner(owner);
    let latches = keys.latches();
    let _first = latches.take_by(&latches.behind(owner), deadline).await?;
    within(deadline, resolve_while_blocked(keys, owner)).await.ok_or(GiveUp::TimedOut)
}

/// Resolves `owner`, unless that takes long, or another request of this process is at it.
async fn resolve_quickly(keys: &impl LockedKeys, owner: TxnId, end: Instant) -> Event {
    let latches = keys.latches();
    let Ok(_first) = latches.try_take(&latches.behind(owner)) else { return Event::Unresolved(owner) };
    let resolution = async {
        // The renewal of the lease may have waited behind a long script, like this request.
        if keys.probe().await.is_some_and(|locked| locked.owner == owner && locked.lease_left_ms > 0) {
            return;
        }
        // A probe shows no turnstile, so the first try does not depend on what it has found.
        keys.resolve(owner).await;
        resolve_while_blocked(keys, owner).await;
    };
    match within(end.min(Instant::now() + RESOLUTION.duration()), resolution).await {
        Some(()) => Event::Done,
        None => Event::Unresolved(owner),
    }
}

async fn resolve_while_blocked(keys: &impl LockedKeys, owner: TxnId) {
    while keys.probe().await.is_some_and(|locked| locked.owner == owner && locked.lease_left_ms <= 0) {
        keys.resolve(owner).await;
    }
}

/// The result of `work`, if it comes before `end`. Its time counts as the command's wait for locks.
async fn within<T>(end: Instant, work: impl Future<Output = T>) -> Option<T> {
    let _timer = LockWait::begin();
    timeout_at(end, work).await.ok()
}

/// With healthy shards, a resolution takes a few round trips.
const RESOLUTION: Threshold = Threshold::from_millis(100);

#[cfg(test)]
mod tests;
