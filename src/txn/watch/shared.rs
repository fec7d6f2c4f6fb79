//! Shared locks that protect watched keys after an EXEC has consumed the watch and met a lock.
//!
//! The script that met the lock has taken shared locks on the watched keys, in the same step. Under their protection the connection watches
//! the keys once more. Then the locks are released.
//!
//! One thing can still write a watched key under a shared lock: a transaction that already had an exclusive one. The answer names its
//! owner. If the owner still has its lock when the keys are watched again, the watch notices its write. If it has ended in between, its
//! record tells whether it was committed, and that counts as a write. The record stays for some seconds after the commit, so its evidence
//! counts only within that time.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Fate, Watching};
use crate::resp::Proto;
use crate::txn::engine::Engine;
use crate::txn::protocol::{Batch, Script, State, Terms, TxnId, fence, renewal, unlock};

/// A client whose watched keys have shared locks, until it watches them again.
pub(super) struct Shared<'a> {
    pub(super) engine: &'a Engine,
    pub(super) terms: Terms,
    pub(super) batch: &'a Batch,
    pub(super) watched: &'a [Bytes],
    /// When the locks were taken.
    pub(super) since: Instant,
}

impl Shared<'_> {
    /// Makes `watching` watch the keys again, and returns what has happened to them until then. `owners` had exclusive locks on some of
    /// them.
    pub(super) async fn watch_again(&self, watching: &mut Watching, owners: Vec<TxnId>) -> Fate {
        watching.leased.set_watching(true);
        let Ok(replies) = watching.leased.call(&renewal::shared(self.terms.tid, &self.batch.participant, self.watched)).await else {
            return Fate::Lost;
        };
        let Some(released) = renewal::released(&replies, owners) else { return Fate::Lost };
        for owner in released {
            match self.fate(owner).await {
                Fate::Unchanged => {}
                fate => return fate,
            }
        }
        Fate::Unchanged
    }

    /// What `owner`, which had an exclusive lock on a watched key and has released it, may have done to that key.
    async fn fate(&self, owner: TxnId) -> Fate {
        let at = &self.batch.participant;
        let Some(target) = self.engine.target(at, None) else { return Fate::Lost };
        let Ok(reply) = target.eval(Proto::Resp2, Script::Inspect, &fence::inspect(owner, at)).await else { return Fate::Lost };
        match fence::answer(&reply).map(|record| record.state) {
            Ok(State::Committed(_)) => Fate::Changed,
            // Coordinators forget a record no sooner than five seconds after its commit.
            Ok(_) if self.since.elapsed() < RECORDS_STAY => Fate::Unchanged,
            _ => Fate::Lost,
        }
    }

    /// Releases the shared locks.
    pub(super) async fn release(&self) {
        let request = unlock::request(self.terms.tid, &self.batch.participant, &self.batch.keys);
        if let Some(target) = self.engine.target(&self.batch.participant, None) {
            let _ = target.eval(Proto::Resp2, Script::Unlock, &request).await;
        }
    }
}

/// How long a missing record proves that there was no commit; a little less than coordinators keep committed records.
const RECORDS_STAY: Duration = Duration::from_secs(4);
