//! The steps of a transaction for many slots of a node, each in one request.
//!
//! A server accepts declared keys of one slot only. So these scripts declare none, and no server can redirect them. Each leaves out the
//! slots where something stands in the way, and changes nothing there.

use weft_redis::resp::{FrameWriter, Pieces, Proto};

use super::fields::Fields;
use super::internal_keys::{EXCLUSIVE, GATE, HOLDS, RECORD, SHARED};
use super::script::{Locks, Names, Script};
use super::{Batch, KeyLock, Participant, Terms, TxnId, Unmet, batch, condition, internal_keys, prepare, record};

/// What a bundle of prepares requires of its participants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requires {
    /// The keys are free.
    Free,
    /// The same, and all participants before it in the bundle are prepared.
    Order,
    /// The transaction holds the keys.
    Held,
}

/// Whether `reply` says that the server has refused to run `script`. The error of a script that has stopped half way names the script.
pub(crate) fn has_not_run(script: Script, reply: &[u8]) -> bool {
    reply.starts_with(b"-") && memchr::memmem::find(reply, script.sha1().as_bytes()).is_none()
}

/// Whether `batch` may be in a bundle. For a larger one, the script call is a small part of a step's cost.
pub(crate) fn fits(batch: &Batch) -> bool {
    matches!(batch.participant, Participant::Slot(..)) && batch.keys.len() <= KEYS_MAX && batch.packed_len() <= BYTES_MAX
}

/// The prepare of several batches at one shard, each with its own terms, by `script`. `run_id` is the shard's.
pub fn prepares(script: Script, batches: &[&Batch], terms: &[&Terms], run_id: &str, requires: Requires) -> Pieces {
    let mut fields = terms.first().map(|terms| to_lock(terms)).unwrap_or_default();
    fields.flag(requires == Requires::Order).flag(requires == Requires::Held).flag(batches.iter().all(|batch| batch.has_only_sets()));
    fields.deadline(terms.first().and_then(|terms| terms.deadline));
    if batches.iter().any(|batch| !batch.conditions.is_empty()) {
        fields.list(batches.len());
        for batch in batches {
            fields.conditions(&batch.conditions);
        }
    }
    let size = batches.iter().zip(terms).map(|(batch, terms)| 2 * SLOT_BYTES + terms.participants.len() + batch.packed_len()).sum();
    let mut call = script.begin(0, 1 + 2 * batches.len(), size);
    call.arg(fields.bytes());
    for (batch, terms) in batches.iter().zip(terms) {
        write_slot(&mut call, Names::of(terms.tid, batch, Locks::All), &record::about(terms, batch, run_id));
        call.arg_of(batch.packed_len(), |arg| batch.write(arg));
    }
    call.finish()
}

/// The hold of the keys of several batches at one shard, in their order.
pub fn holds(terms: &Terms, batches: &[&Batch]) -> Pieces {
    let mut probe = Fields::default();
    for lock in batches.iter().flat_map(|batch| &batch.keys) {
        probe.text(&lock.key).text(b"");
    }
    let tid = terms.tid.name();
    let mut call = Script::Holds.begin(0, 1 + batches.len(), size_of_locks(batches));
    call.arg(to_lock(terms).packed(&probe).bytes());
    for Batch { participant: at, keys, .. } in batches {
        let mut listed = Fields::for_names(1 + keys.len());
        write_own_locks(listed.list(keys.len()), at, keys);
        let exclusive = keys.iter().filter(|lock| lock.is_exclusive()).count();
        let mut fields = Fields::for_names(6 + 3 * keys.len());
        fields.name(at, GATE, b"").name(at, HOLDS, b"").number(keys.len() as u64).number(exclusive as u64).packed(&listed);
        // These are the names that `locks.obstacle` checks in `lua/lib/locks.lua`.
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
        fields.name(at, GATE, b"").name(at, HOLDS, b"").number(exclusive as u64);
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
        fields.name(&batch.participant, GATE, b"").number(written.clone().count() as u64);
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

/// The commit of several batches at one shard.
pub fn commits(terms: &Terms, batches: &[&Batch]) -> Pieces {
    call(Script::Commits, of(terms.tid).number(terms.kept_reply_bytes_max.into()), terms.tid, batches)
}

/// The abort of several batches at one shard.
pub fn aborts(tid: TxnId, batches: &[&Batch]) -> Pieces {
    call(Script::Aborts, &of(tid), tid, batches)
}

/// The request to forget committed transactions, each at one slot of a shard. [`forget::answer`](super::forget::answer) reads the answer.
///
/// `is_vouched`: the shard has just shown the history in which it has committed them. None of the records can be the note of a loss then.
pub fn forgets(records: &[(&Participant, TxnId)], is_vouched: bool) -> Pieces {
    let mut call = Script::Forgets.begin(0, 1 + 2 * records.len(), (1 + 2 * records.len()) * HEAD_BYTES);
    call.number(is_vouched.into());
    for (slot, tid) in records {
        internal_keys::write(&mut call, slot, b"", b"");
        call.arg(tid.name().as_bytes());
    }
    call.finish()
}

/// The call of `script` with `fields` for all slots, and then those of each.
fn call(script: Script, fields: &Fields, tid: TxnId, batches: &[&Batch]) -> Pieces {
    let mut call = script.begin(0, 1 + batches.len(), SLOT_BYTES * batches.len());
    call.arg(fields.bytes());
    batches.iter().for_each(|batch| write_slot(&mut call, Names::of(tid, batch, Locks::Own), b""));
    call.finish()
}

fn of(tid: TxnId) -> Fields {
    let mut fields = Fields::default();
    fields.text(tid.name().as_bytes());
    fields
}

fn to_lock(terms: &Terms) -> Fields {
    let mut fields = of(terms.tid);
    fields.number(terms.tid.start_ms).number(terms.lease_ms.into());
    fields
}

/// Writes what `steps.slot` reads in `lua/lib/steps.lua`.
fn write_slot(call: &mut FrameWriter, names: Names<'_>, about: &[u8]) {
    let mut fields = Fields::default();
    fields.participant(names.at, names.keys).text(about);
    names.each(names.tid.name().as_bytes(), |kind, rest| match kind {
        Some(kind) => _ = fields.name(names.at, kind, rest),
        None => _ = fields.text(rest),
    });
    call.arg(fields.bytes());
}

/// A script's answer for a participant where it has done its step.
pub(crate) const DONE: &[u8] = b":1\r\n";

/// Reads its `answer` for a participant that it has not prepared. `None`: only a prepare of its own tells why.
pub(crate) fn refusal(answer: &[u8]) -> Option<prepare::Answer> {
    match condition::integer(answer)?.checked_sub(2)? {
        0 => Some(prepare::Answer::Late),
        code => Some(prepare::Answer::Unmet(Unmet::of_code(code - 1))),
    }
}

/// The maximum number of steps in a bundle. Other clients of the shard wait until its script has ended.
pub(crate) const STEPS_MAX: usize = 32;

const KEYS_MAX: usize = 64;
const BYTES_MAX: usize = 4 * 1024;

/// Approximate sizes: the fields of a slot with one key, and a prefix or a transaction.
const SLOT_BYTES: usize = 200;
const HEAD_BYTES: usize = 40;
