//! Waiting for a lock at a shard (protocol §7), in three stages:
//!
//! 1. Queue for the key's latch. If the owner's transaction is of this process, that wait ends when the transaction does.
//! 2. Poll in short, jittered intervals while the owner may be alive.
//! 3. Resolve the owner when its lease is over.
//!
//! Short polls are affordable because they are few: of all waiters for a key in one process, only the first in the latch's queue asks a
//! shard.

pub(super) mod latch;
pub(super) mod lock_time;
pub(super) mod permits;

use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::Counter;
use crate::resp::Proto;
use crate::txn::engine::Engine;
use crate::txn::one_phase::guarded_answer;
use crate::txn::protocol::{Batch, Locked, Script, TxnId, guarded, part};
use crate::txn::recovery;
use crate::txn::shards::target::{Attempt, Target};
use crate::txn::wait::latch::LatchGuard;
use crate::txn::wait::lock_time::LockWait;

impl Engine {
    /// Waits until it is worth sending `batch` again, which has just met a lock. The first time it waits for the latches, which `latched`
    /// then keeps; later it waits for the lock.
    pub(in crate::txn) async fn wait_in_queue(&self, batch: &Batch, locked: Option<Locked>, tries: u32, latched: &mut Option<LatchGuard>) {
        match part::place(&self.upstreams.map(), &batch.participant) {
            Some(place) if latched.is_none() => {
                self.counts.count(Counter::LockWaits);
                *latched = Some(self.latches.take(&self.latches.wanted_at(&place, &batch.keys)).await);
            }
            _ => self.wait_for_lock(batch, locked, tries).await,
        }
    }

    /// Returns when it is worth sending `batch` again, which met a lock `tries` times before. That is after a moment, or when an owner
    /// whose lease is over was resolved. `locked` is the owner if the answer named it.
    pub(in crate::txn) async fn wait_for_lock(&self, batch: &Batch, locked: Option<Locked>, tries: u32) {
        self.counts.count(Counter::LockWaits);
        let _wait = LockWait::begin();
        let locked = match locked {
            // Most locks are gone after the round trip of their commit, so only a batch that met a lock before asks for its owner.
            None if tries % OWNER_LOOKS == 1 => self.owner(batch).await,
            known => known,
        };
        match locked {
            Some(Locked { owner, lease_left_ms: ..=0 }) => recovery::resolve(self, owner, &batch.participant, batch.keys.clone()).await,
            _ => self.pause(tries.min(POLL_DOUBLINGS_MAX)).await,
        }
    }

    /// Returns when no lock blocks `batch` any more, which has just met `locked`.
    pub(in crate::txn) async fn wait_until_free(&self, batch: &Batch, locked: Locked) {
        let (mut locked, mut tries) = (Some(locked), 0);
        while locked.is_some() {
            self.wait_for_lock(batch, locked, tries).await;
            locked = self.owner(batch).await;
            tries += 1;
        }
    }

    /// The owner of the lock that blocks `batch`: a guarded run of no commands answers just that.
    pub(in crate::txn) async fn owner(&self, batch: &Batch) -> Option<Locked> {
        let question = Batch { commands: Vec::new(), ..batch.clone() };
        let target: Target = self.target(&batch.participant, None)?;
        let request = guarded::request_though_full(&question.participant, &question.keys, &[], Proto::Resp2);
        let reply = target.eval(Proto::Resp2, Script::GuardedFull, &request).await.ok()?;
        match guarded_answer(&reply, &question) {
            Attempt::Locked(locked) => locked,
            _ => None,
        }
    }
}

/// How long an attempt that holds locks may wait for the locks of others at one participant.
#[derive(Clone, Copy)]
pub(in crate::txn) struct LockWaitBudget {
    /// When the attempt gives up.
    pub(in crate::txn) deadline: Instant,
    owner: Option<TxnId>,
    /// How often in a row it has met the same owner, not counting the first time.
    met: u32,
}

impl LockWaitBudget {
    /// A budget of `time` from now.
    pub(in crate::txn) fn new(time: Duration) -> Self {
        Self { deadline: Instant::now() + time, owner: None, met: 0 }
    }

    /// Notes that a lock of `owner` blocks the attempt.
    pub(in crate::txn) fn meet(&mut self, owner: TxnId) {
        self.met = if self.owner.replace(owner) == Some(owner) { self.met + 1 } else { 0 };
    }

    /// How many pauses it has made for this owner; `None` while it polls without pauses.
    pub(in crate::txn) fn pauses(&self) -> Option<u32> {
        self.met.checked_sub(EAGER_POLLS)
    }
}

/// How many polls go without a pause: a transaction without delays holds its lock for little longer.
const EAGER_POLLS: u32 = 8;

/// The lock of a live owner is gone within a few round trips: 8 ms between two polls are enough.
const POLL_DOUBLINGS_MAX: u32 = 3;

/// One in so many polls asks for the lock's owner.
const OWNER_LOOKS: u32 = 4;
