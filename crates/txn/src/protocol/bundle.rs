//! The steps of a transaction for many slots of a node, each in one request.
//!
//! A server accepts declared keys of one slot only. So these scripts declare none, and no server can redirect them. Each leaves out the
//! slots where something stands in the way, and changes nothing there.

use weft_redis::resp::{Pieces, Proto, is_error};

use super::fields::Fields;
use super::internal_keys::{EXCLUSIVE, HOLDS, LOCK_SET, RECORD, SHARED};
use super::script::Script;
use super::{Batch, KeyLock, Participant, Terms, TxnId, batch, internal_keys};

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
    let tid = terms.tid.name();
    let mut call = Script::Holds.begin(0, 1 + batches.len(), size_of_locks(batches));
    let all_keys = batches.iter().flat_map(|batch| &batch.keys);
    call.arg(of(terms.tid).number(terms.tid.start_ms).number(terms.lease_ms.into()).mset_args(all_keys).bytes());
    for Batch { participant: at, keys, .. } in batches {
        let mut listed = Fields::for_names(1 + keys.len());
        write_own_locks(listed.list(keys.len()), at, keys);
        let exclusive = keys.iter().filter(|lock| lock.is_exclusive()).count();
        let mut fields = Fields::for_names(6 + 3 * keys.len());
        fields.name(at, LOCK_SET, b"").name(at, HOLDS, b"").number(keys.len() as u64).number(exclusive as u64).packed(&listed);
        // These are the names that `locks.check` checks in `lua/lib/locks.lua`.
        for lock in KeyLock::exclusive_first(keys) {
            fields.name(at, EXCLUSIVE, &lock.key);
        }
        fields.name(at, RECORD, tid.as_bytes());
        fields.name(at, EXCLUSIVE, &internal_keys::beginning(at));
        fields.name(at, SHARED, &internal_keys::waiters(at));
        for lock in keys {
            if lock.is_exclusive() {
                fields.name(at, SHARED, &lock.key);
            } else {
                fields.name(at, EXCLUSIVE, &internal_keys::shared_lock(at, &lock.key));
            }
        }
        call.arg(fields.bytes());
    }
    call.finish()
}

/// The unlock of several batches at one shard. `is_intact`: `tid` has taken exactly their locks, and has sent no prepare.
pub fn unlocks(tid: TxnId, batches: &[&Batch], is_intact: bool) -> Pieces {
    let mut call = Script::Unlocks.begin(0, 1 + batches.len(), size_of_locks(batches));
    call.arg(of(tid).flag(is_intact).bytes());
    for Batch { participant: at, keys, .. } in batches {
        let exclusive = keys.iter().filter(|lock| lock.is_exclusive()).count();
        let mut fields = Fields::for_names(2 + keys.len());
        fields.name(at, LOCK_SET, b"").name(at, HOLDS, b"").number(exclusive as u64);
        write_own_locks(&mut fields, at, keys);
        call.arg(fields.bytes());
    }
    call.finish()
}

fn write_own_locks(fields: &mut Fields, at: &Participant, keys: &[KeyLock]) {
    for lock in KeyLock::exclusive_first(keys) {
        fields.name(at, if lock.is_exclusive() { EXCLUSIVE } else { SHARED }, &lock.key);
    }
}

/// Plain commands of one participant, of which at least one writes.
pub(crate) struct HeldChain {
    pub(crate) batch: Batch,
    /// How many of the commands each link has.
    pub(crate) lengths: Vec<usize>,
}

impl HeldChain {
    /// Whether Lua's stack, which holds 8,000 values, has room for its fields twice.
    pub(crate) fn fits(&self) -> bool {
        self.batch.keys.len() + self.batch.commands.iter().map(|command| 3 + command.request.argc()).sum::<usize>() <= 3900
    }
}

/// The request that runs `chains` at one shard, where `holder` holds their keys.
pub(crate) fn held_chains(holder: TxnId, chains: &[HeldChain], proto: Proto) -> Pieces {
    let size = chains.iter().map(|chain| SLOT_BYTES * chain.lengths.len()).sum();
    let mut call = Script::Held.begin(0, 1 + chains.len(), size);
    call.arg(of(holder).text(batch::proto(proto)).bytes());
    for HeldChain { batch, lengths } in chains {
        let mut commands = batch.commands.iter();
        let mut fields = Fields::default();
        let written = batch.keys.iter().filter(|lock| lock.is_exclusive());
        fields.name(&batch.participant, LOCK_SET, b"").number(written.clone().count() as u64);
        for lock in written {
            fields.name(&batch.participant, SHARED, &lock.key);
        }
        for length in lengths {
            fields.number(*length as u64);
            for command in commands.by_ref().take(*length) {
                fields.number(command.request.argc() as u64).text(command.kind.letter());
                for word in command.request.args_from(0) {
                    fields.text(word);
                }
            }
        }
        call.arg(fields.bytes());
    }
    call.finish()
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
