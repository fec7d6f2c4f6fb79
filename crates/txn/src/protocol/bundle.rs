//! The steps of a transaction for many slots of a node, each in one request.
//!
//! A server accepts declared keys of one slot only. So these scripts declare none, and no server can redirect them. Each leaves out the
//! slots where something stands in the way, and changes nothing there.

use bytes::Bytes;
use weft_redis::resp::{Pieces, Value, is_error};

use super::fields::Fields;
use super::internal_keys::{EXCLUSIVE, HOLDS, LOCK_SET, RECORD, SHARED, WAITERS};
use super::script::Script;
use super::{Batch, KeyLock, Participant, Terms, TxnId};

/// Whether `reply` says that the server has refused to run a script. The error of a script that has stopped half way names its line.
pub(crate) fn has_not_run(reply: &[u8]) -> bool {
    is_error(reply) && memchr::memmem::find(reply, b"user_script").is_none()
}

/// Whether `batch` may be in a bundle. For a larger one, the script call is a small part of a step's cost.
pub(crate) fn fits(batch: &Batch) -> bool {
    matches!(batch.participant, Participant::Slot(..)) && batch.keys.len() <= KEYS_MAX && batch.packed_len() <= BYTES_MAX
}

/// The hold of the keys of several batches at one shard, in their order.
pub fn holds(terms: &Terms, batches: &[&Batch]) -> Pieces {
    let keys = batches.iter().flat_map(|batch| &batch.keys);
    let members = batches.iter().map(|batch| (&batch.participant, KeyLock::exclusive_first(&batch.keys)));
    holds_of(terms, members, keys, false)
}

/// The same for a shared hold, which takes the locks that are free. Each participant answers what it has [`Taken`].
pub(crate) fn free_holds<'a>(terms: &Terms, members: impl Members<'a>) -> Pieces {
    // Each command finds out by itself whether it may use its keys.
    holds_of(terms, members, [], true)
}

/// Participants, each with the locks that it is asked for. The exclusive ones come first.
pub(crate) trait Members<'a>: Iterator<Item = (&'a Participant, Self::Locks)> + Clone {
    type Locks: Iterator<Item = &'a KeyLock> + Clone;
}

impl<'a, L: Iterator<Item = &'a KeyLock> + Clone, I: Iterator<Item = (&'a Participant, L)> + Clone> Members<'a> for I {
    type Locks = L;
}

/// The locks that a participant has given to a shared hold.
pub(crate) enum Taken {
    All,
    None,
    /// All but those at these positions, counted from 0 with the exclusive ones first.
    Except(Vec<usize>),
}

impl Taken {
    pub(crate) fn read(answer: &Bytes) -> Self {
        if answer == DONE {
            return Self::All;
        }
        let position = |number: &Value| usize::try_from(number.integer()? - 1).ok();
        let refused = Value::parse(answer).ok().and_then(|answer| answer.items()?.iter().map(position).collect());
        refused.map_or(Self::None, Self::Except)
    }

    /// Whether the lock at `position` is among them.
    pub(crate) fn has(&self, position: usize) -> bool {
        match self {
            Self::All => true,
            Self::None => false,
            Self::Except(refused) => refused.binary_search(&position).is_err(),
        }
    }
}

/// The script also checks the right to write the `checked_keys`.
fn holds_of<'a>(terms: &Terms, members: impl Members<'a>, checked_keys: impl IntoIterator<Item = &'a KeyLock>, is_shared: bool) -> Pieces {
    let tid = terms.tid.name();
    let size = members.clone().map(|(_, locks)| SLOT_BYTES + 2 * HEAD_BYTES * locks.count()).sum();
    let member_count = members.clone().count();
    let mut call = Script::Holds.begin(0, 1 + member_count, size);
    call.arg(of(terms.tid).number(terms.tid.start_ms).number(terms.lease_ms.into()).flag(is_shared).mset_args(checked_keys).bytes());
    let [mut fields, mut listed] = [(); 2].map(|()| Fields::with_capacity(size / member_count.max(1)));
    for (at, locks) in members {
        let count = locks.clone().count();
        let exclusive = locks.clone().filter(|lock| lock.is_exclusive()).count();
        write_own_locks(listed.clear().list(count), at, locks.clone());
        fields.name(at, LOCK_SET, b"").name(at, HOLDS, b"").number(count as u64).number(exclusive as u64).packed(&listed);
        // These are the names that `locks.check` checks in `lua/lib/locks.lua`.
        for lock in locks.clone() {
            fields.name(at, EXCLUSIVE, &lock.key);
        }
        fields.name(at, RECORD, tid.as_bytes());
        fields.lock_of_name(at, EXCLUSIVE, b"", b"");
        fields.lock_of_name(at, SHARED, WAITERS, b"");
        for lock in locks {
            if lock.is_exclusive() {
                fields.name(at, SHARED, &lock.key);
            } else {
                fields.lock_of_name(at, EXCLUSIVE, SHARED, &lock.key);
            }
        }
        fields.write(&mut call);
    }
    call.finish()
}

/// What a transaction knows about the locks that it releases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unlocking {
    /// It may lack some, or have a record.
    Unsure,
    /// It has taken exactly these, and has sent no prepare.
    Intact,
    /// The same, but it has further locks, which it keeps.
    Partial,
}

/// The unlock of several batches at one shard.
pub fn unlocks(tid: TxnId, batches: &[&Batch], unlocking: Unlocking) -> Pieces {
    let mut call = Script::Unlocks.begin(0, 1 + batches.len(), size_of_locks(batches));
    call.arg(of(tid).flag(unlocking != Unlocking::Unsure).flag(unlocking == Unlocking::Partial).bytes());
    for Batch { participant: at, keys, .. } in batches {
        let exclusive = keys.iter().filter(|lock| lock.is_exclusive()).count();
        let mut fields = Fields::for_names(2 + keys.len());
        fields.name(at, LOCK_SET, b"").name(at, HOLDS, b"").number(exclusive as u64);
        write_own_locks(&mut fields, at, KeyLock::exclusive_first(keys));
        call.arg(fields.bytes());
    }
    call.finish()
}

fn write_own_locks<'a>(fields: &mut Fields, at: &Participant, locks: impl Iterator<Item = &'a KeyLock>) {
    for lock in locks {
        fields.name(at, if lock.is_exclusive() { EXCLUSIVE } else { SHARED }, &lock.key);
    }
}

fn size_of_locks(batches: &[&Batch]) -> usize {
    batches.iter().map(|batch| SLOT_BYTES + 2 * HEAD_BYTES * batch.keys.len()).sum()
}

fn of(tid: TxnId) -> Fields {
    let mut fields = Fields::default();
    fields.text(tid.name().as_bytes());
    fields
}

/// A script's answer for a participant where it has done its step.
pub(crate) const DONE: &[u8] = b":1\r\n";

/// The maximum number of steps in a bundle. Other clients of the shard wait until its script has ended.
pub(crate) const STEPS_MAX: usize = 32;

const KEYS_MAX: usize = 64;
const BYTES_MAX: usize = 4 * 1024;

/// Approximate sizes: the fields of a slot with one key, and a prefix or a transaction.
pub(super) const SLOT_BYTES: usize = 200;
const HEAD_BYTES: usize = 40;
