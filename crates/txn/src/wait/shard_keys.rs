//! The requests with which a wait asks a shard about its keys.

use std::sync::Arc;

use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::resp::Proto;

use super::Waits;
use super::driver::LockedKeys;
use super::latch::Latches;
use super::turnstile::Turnstile;
use super::waiter::{Rivals, Stake};
use crate::one_phase::guarded_answer;
use crate::protocol::{Batch, Locked, Script, TxnId, guarded};
use crate::shards::target::Attempt;

/// The keys of `batch` at its participant.
pub(super) struct ShardKeys<'a> {
    pub(super) waits: &'a Waits,
    pub(super) batch: &'a Batch,
    pub(super) conflicts: Conflicts,
}

/// Which locks are in the way.
#[derive(Clone, Copy)]
pub(super) enum Conflicts {
    All,
    /// The exclusive locks are the request's own.
    Shared,
}

impl LockedKeys for ShardKeys<'_> {
    /// A guarded run of no commands answers just that.
    async fn probe(&self) -> Option<Locked> {
        let Batch { participant, keys, .. } = self.batch;
        let locks = match self.conflicts {
            Conflicts::All => guarded::locks(participant, keys),
            Conflicts::Shared => guarded::shares(self.batch).collect(),
        };
        let question = Batch::new(participant.clone(), keys.clone(), Vec::new());
        let request = guarded::request_by(Script::GuardedFull, locks, &question, Proto::Resp2);
        let target = self.waits.shards.target(participant, None)?;
        let reply = Box::pin(target.eval(Proto::Resp2, Script::GuardedFull, &request)).await.ok()?;
        match guarded_answer(&reply, &question) {
            Attempt::Locked(locked) => locked,
            _ => None,
        }
    }

    async fn resolve(&self, owner: TxnId) {
        self.waits.recovery.resolver.resolve(owner, &self.batch.participant, self.batch.keys.clone()).await;
    }

    fn close_turnstile(&self, rivals: Rivals, stake: Stake, since: Instant) -> Option<Turnstile> {
        Turnstile::close(self.waits, self.batch, rivals, stake, since)
    }

    fn count_poll(&self) {
        self.waits.shards.counts.count(Counter::LockWaits);
    }

    fn latches(&self) -> &Arc<Latches> {
        &self.waits.latches
    }
}
