//! What must hold in every world.

use std::collections::BTreeSet;

use super::shard::{Cell, Shard};
use super::world::{Told, World};

/// The properties that must always hold.
impl World {
    fn transactions(&self) -> std::ops::Range<usize> {
        0..self.told.len()
    }

    /// A transaction that was applied anywhere was nowhere rolled back or fenced. (A fence after all records were forgotten leaves a
    /// tombstone, which is harmless.)
    pub(super) fn agrees(&self) -> bool {
        self.transactions().all(|transaction| {
            let applied = self.shards.iter().any(|shard| shard.applied(transaction) > 0);
            let refused = self.shards.iter().any(|shard| {
                let fenced = shard.records[transaction] == Cell::Aborted && shard.applied(transaction) == 0;
                fenced || shard.rolled_back.contains(&transaction)
            });
            !(applied && refused)
        })
    }

    /// Every transaction was applied at all participants or at none: lost parts were applied again.
    pub(super) fn is_whole(&self) -> bool {
        self.transactions().all(|transaction| {
            let applied = self.shards.iter().filter(|shard| shard.applied(transaction) > 0).count();
            applied == 0 || applied == self.shards.len()
        })
    }

    /// A transaction has committed although a participant lost its part.
    pub(super) fn is_repaired(&self) -> bool {
        self.wipes > 0 && !self.torn && self.is_applied() && self.is_whole() && self.told.contains(&Told::Committed)
    }

    /// A client has its replies, although some replica knows nothing of its transaction.
    pub(super) fn has_committed_unprotected(&self) -> bool {
        let mut replicas = self.shards.iter().filter_map(|shard| shard.replica.as_deref());
        self.told[0] == Told::Committed && replicas.any(|replica| replica.records[0] == Cell::Absent && replica.log.is_empty())
    }

    pub(super) fn is_applied(&self) -> bool {
        self.shards.iter().any(|shard| shard.applied(0) > 0)
    }

    pub(super) fn applied_once(&self) -> bool {
        self.transactions().all(|transaction| self.shards.iter().all(|shard| shard.applied(transaction) <= 1))
    }

    pub(super) fn locks_are_owned(&self) -> bool {
        self.shards.iter().all(|shard| self.prepared(shard) == Vec::from_iter(shard.lock))
    }

    /// Each prepared transaction has the lock. Others may hold one without a record.
    pub(super) fn records_have_locks(&self) -> bool {
        self.shards.iter().all(|shard| self.prepared(shard).into_iter().all(|owner| shard.lock == Some(owner)))
    }

    fn prepared(&self, shard: &Shard) -> Vec<usize> {
        self.transactions().filter(|transaction| shard.records[*transaction] == Cell::Prepared).collect()
    }

    pub(super) fn lock_sets_name_owners(&self) -> bool {
        self.shards.iter().all(|shard| shard.lock.is_none_or(|owner| shard.lock_set.contains(&owner)))
    }

    pub(super) fn is_serial(&self) -> bool {
        let full: Vec<_> = self.shards.iter().filter(|shard| shard.log.len() == self.told.len()).collect();
        full.windows(2).all(|pair| pair[0].log == pair[1].log)
    }

    pub(super) fn told_the_truth(&self) -> bool {
        self.transactions().all(|transaction| {
            let mut applied = self.shards.iter().map(|shard| shard.applied(transaction));
            match self.told[transaction] {
                Told::Committed => applied.all(|times| times == 1),
                Told::Aborted => applied.all(|times| times == 0),
                Told::Nothing | Told::Unknown => true,
            }
        })
    }

    /// The same where a failover can take a commit back. Then the participant has the record from which any proxy commits it again.
    pub(super) fn has_what_was_told(&self) -> bool {
        self.transactions().all(|transaction| {
            let has = |shard: &Shard| shard.applied(transaction) == 1 || shard.records[transaction] == Cell::Prepared;
            match self.told[transaction] {
                Told::Committed => self.shards.iter().all(has),
                Told::Aborted => self.shards.iter().all(|shard| shard.applied(transaction) == 0),
                Told::Nothing | Told::Unknown => true,
            }
        })
    }

    /// What a cache promises. After the reply, each key has the new value or is locked, and is not written by that transaction again. An
    /// evicted value is a miss, and an evicted lock set only hides locks, so the model needs no action for these.
    pub(super) fn is_fresh(&self) -> bool {
        let mut answered = self.transactions().filter(|transaction| self.told[*transaction] == Told::Committed);
        !self.applied_late && answered.all(|one| self.shards.iter().all(|shard| shard.applied(one) > 0 || shard.lock == Some(one)))
    }

    /// No step is in flight, and no transaction waits for a lock.
    pub(super) fn is_quiet(&self) -> bool {
        self.sent.is_empty()
            && self.orphans.is_empty()
            && [&self.waiting, &self.holding, &self.releasing].into_iter().all(BTreeSet::is_empty)
    }

    /// No lock is left, and every client was answered. (An unbelievable answer ends an attempt without cleaning up.)
    pub(super) fn is_clean(&self) -> bool {
        let told = self.told.iter().all(|told| *told != Told::Nothing);
        let resigned = self.told.contains(&Told::Unknown);
        told && (resigned || self.shards.iter().all(|shard| shard.lock.is_none()))
    }
}
