//! The fields that tell a script which locks to take at a participant, and which to release.

use super::batch::Positions;
use super::fields::{Fields, VALUES_MAX};
use super::internal_keys::{self, EXCLUSIVE, LOCK_SET, RECORD, SHARED};
use super::{Batch, Condition, KeyLock, Participant, Terms, TxnId};

/// The first fields of prepare, hold and reapply. `is_held`: a hold has taken the locks already.
pub(super) fn attempt(terms: &Terms, is_held: bool) -> Fields {
    let mut fields = Fields::default();
    fields.text(terms.tid.name().as_bytes());
    fields.number(terms.tid.start_ms);
    fields.number(terms.lease_ms.into());
    fields.flag(is_held);
    fields.flag(terms.is_frequent);
    fields
}

/// What a step that takes locks checks and writes at one participant. `lua/lib/parts.lua` reads it.
pub(super) struct PartFields<'a> {
    pub(super) tid: TxnId,
    pub(super) batch: &'a Batch,
    /// Where the commands whose rights need a check are in the record's body. With `None`, prepare decodes and examines all of them.
    pub(super) positions: Option<Positions>,
    /// Keys for which prepare checks the right to MSET.
    pub(super) mset_args: &'a [KeyLock],
    pub(super) conditions: &'a [Condition],
}

impl<'a> PartFields<'a> {
    /// The part of a step that checks only locks.
    pub(super) fn locks_only(tid: TxnId, batch: &'a Batch) -> Self {
        Self { tid, batch, positions: None, mset_args: &[], conditions: &[] }
    }

    pub(super) fn pack(&self, fields: &mut Fields) {
        let at = &self.batch.participant;
        let written = self.batch.keys.iter().filter(|lock| lock.is_exclusive());
        let read = self.batch.keys.iter().filter(|lock| !lock.is_exclusive());
        let read_count = read.clone().count();
        let last_pair = FIELDS_BEFORE_PAIRS + 2 * (self.batch.keys.len() - read_count);
        let last_blocker = last_pair + 1 + 2 * read_count;
        if last_blocker > VALUES_MAX {
            fields.list(last_blocker + read_count);
        }

        fields.positions(self.positions.as_deref());
        fields.mset_args(self.mset_args);
        fields.conditions(self.conditions);
        fields.number(last_pair as u64);
        fields.number(last_blocker as u64);
        fields.name(at, LOCK_SET, b"");
        fields.name(at, RECORD, self.tid.name().as_bytes());
        // The flush lock.
        fields.name(at, EXCLUSIVE, &internal_keys::beginning(at));

        for lock in written {
            fields.name(at, EXCLUSIVE, &lock.key);
            fields.name(at, SHARED, &lock.key);
        }
        fields.name(at, SHARED, &internal_keys::waiters(at));
        for lock in read.clone() {
            let turnstile = internal_keys::shared_lock(at, &lock.key);
            fields.name(at, EXCLUSIVE, &lock.key);
            fields.name(at, EXCLUSIVE, &turnstile);
        }
        for lock in read {
            fields.name(at, SHARED, &lock.key);
        }
    }
}

/// One less than `parts.FIRST_PAIR` in Lua.
const FIELDS_BEFORE_PAIRS: usize = 8;

/// The locks that commit or abort releases at one participant.
pub(super) struct Release<'a> {
    pub(super) tid: TxnId,
    pub(super) participant: &'a Participant,
    pub(super) keys: &'a [KeyLock],
    /// Whether the call declares all keys that the script uses.
    pub(super) are_declared: bool,
}

impl Release<'_> {
    /// Adds the scripts' last parameters: `tid`, `prefix`, `other_locks`, and the exclusive locks that one DEL releases.
    pub(super) fn pack(&self, fields: &mut Fields) {
        let at = self.participant;
        let exclusive_count = self.keys.iter().filter(|lock| lock.is_exclusive()).count();
        let deleted_count = exclusive_count.min(VALUES_MAX);
        let other_count = self.keys.len() - deleted_count;

        fields.text(self.tid.name().as_bytes());
        fields.prefix(at);
        if other_count == 0 {
            fields.nil();
        } else {
            fields.list(1 + other_count);
            fields.number((exclusive_count - deleted_count) as u64);
            for lock in KeyLock::exclusive_first(self.keys).skip(deleted_count) {
                fields.name(at, if lock.is_exclusive() { EXCLUSIVE } else { SHARED }, &lock.key);
            }
        }
        for lock in KeyLock::exclusive_first(self.keys).take(deleted_count) {
            fields.name(at, EXCLUSIVE, &lock.key);
        }
        // No key has this name. So the server refuses the DEL while the slot moves key by key, when some keys may be at the other node.
        if !self.are_declared && at.slot().is_some() {
            fields.prefix(at);
        }
    }
}
