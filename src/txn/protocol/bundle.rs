//! The steps of a transaction for many slots of a node, each in one request.
//!
//! A server accepts declared keys of one slot only. So these scripts declare none, and no server can redirect them. Each leaves out the
//! slots where something stands in the way, and changes nothing there.

use super::script::Script;
use super::{Batch, KeyLock, Participant, Terms, TxnId, internal_keys, prepare, record};
use crate::resp::{FrameWriter, Pieces};

/// What a bundle of prepares requires of its participants.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::txn) enum Requires {
    /// The keys are free.
    Free,
    /// The same, and all participants before it in the bundle are prepared.
    Order,
    /// The transaction holds the keys.
    Held,
}

impl Requires {
    fn word(self) -> &'static [u8] {
        match self {
            Self::Free => b"free",
            Self::Order => b"ordered",
            Self::Held => b"held",
        }
    }
}

/// Whether `reply` says that the server has refused to run `script`. The error of a script that has stopped half way names the script.
pub(in crate::txn) fn has_not_run(script: Script, reply: &[u8]) -> bool {
    reply.starts_with(b"-") && memchr::memmem::find(reply, script.sha1().as_bytes()).is_none()
}

/// Whether `batch` may be in a bundle. For a larger one, the script call is a small part of a step's cost.
pub(in crate::txn) fn fits(batch: &Batch) -> bool {
    matches!(batch.participant, Participant::Slot(..)) && batch.keys.len() <= KEYS_MAX && batch.packed_len() <= BYTES_MAX
}

/// The prepare of several batches at one shard, each with its own terms, by `script`. `run_id` is the shard's.
pub(in crate::txn) fn prepares(script: Script, batches: &[&Batch], terms: &[&Terms], run_id: &str, requires: Requires) -> Pieces {
    let size = batches.iter().zip(terms).map(|(batch, terms)| ABOUT_BYTES + terms.participants.len() + batch.packed_len()).sum();
    let mut call = begin(script, 5 + batches.len(), batches, size);
    terms.first().inspect(|terms| write_terms(&mut call, terms));
    call.arg(requires.word());
    for (batch, terms) in batches.iter().zip(terms) {
        write_keys(&mut call, batch);
        prepare::write_text(&mut call, &record::about(terms, batch, run_id), batch);
    }
    call.arg(if batches.iter().all(|batch| batch.has_only_sets()) { b"sets" } else { b"any" });
    call.finish()
}

/// The hold of the keys of several batches at one shard, in their order.
pub(in crate::txn) fn holds(terms: &Terms, batches: &[&Batch]) -> Pieces {
    let mut call = begin(Script::Holds, 4, batches, 0);
    write_terms(&mut call, terms);
    call.arg(Requires::Order.word());
    finish(call, batches)
}

/// The commit of several batches at one shard.
pub(in crate::txn) fn commits(terms: &Terms, batches: &[&Batch]) -> Pieces {
    let mut call = begin(Script::Commits, 2, batches, 0);
    call.arg(terms.tid.name().as_bytes());
    call.number(terms.kept_reply_bytes_max.into());
    finish(call, batches)
}

/// The abort or unlock of several batches at one shard, as `script` says.
pub(in crate::txn) fn releases(script: Script, tid: TxnId, batches: &[&Batch]) -> Pieces {
    let mut call = begin(script, 1, batches, 0);
    call.arg(tid.name().as_bytes());
    finish(call, batches)
}

/// The request to forget committed transactions, each at one slot of a shard. [`forget::answer`](super::forget::answer) reads the answer.
pub(in crate::txn) fn forgets(records: &[(&Participant, TxnId)]) -> Pieces {
    let mut call = Script::Forgets.begin(0, 2 * records.len(), records.len() * HEAD_BYTES * 2);
    for (slot, tid) in records {
        internal_keys::write(&mut call, slot, b"", b"");
        call.arg(tid.name().as_bytes());
    }
    call.finish()
}

/// Begins the call of `script` with the keys of `batches`, and `args` other arguments of about `size` bytes.
fn begin(script: Script, args: usize, batches: &[&Batch], size: usize) -> FrameWriter {
    let keys = || batches.iter().flat_map(|batch| &batch.keys);
    let bytes = keys().map(|lock| lock.key.len() + WORD_BYTES).sum::<usize>();
    script.begin(0, args + keys().count() + 3 * batches.len(), bytes + HEAD_BYTES * (2 + batches.len()) + size)
}

fn finish(mut call: FrameWriter, batches: &[&Batch]) -> Pieces {
    batches.iter().for_each(|batch| write_keys(&mut call, batch));
    call.finish()
}

fn write_terms(call: &mut FrameWriter, terms: &Terms) {
    call.arg(terms.tid.name().as_bytes());
    call.number(terms.tid.start_ms);
    call.number(terms.lease_ms.into());
}

/// Writes the prefix of weft's names at the participant of a batch, the number of its keys and of the exclusive ones, and the keys.
fn write_keys(call: &mut FrameWriter, Batch { participant, keys, .. }: &Batch) {
    internal_keys::write(call, participant, b"", b"");
    call.number(keys.len() as u64);
    KeyLock::write_exclusive(keys, call);
    KeyLock::exclusive_first(keys).for_each(|lock| call.arg(&lock.key));
}

/// A script's answer for a participant where it has done its step.
pub(in crate::txn) const DONE: &[u8] = b":1\r\n";

/// The maximum number of steps in a bundle. Other clients of the shard wait until its script has ended.
pub(in crate::txn) const STEPS_MAX: usize = 32;

const KEYS_MAX: usize = 64;
const BYTES_MAX: usize = 4 * 1024;

/// Approximate sizes: a record's text without the batch, what surrounds an argument, and the arguments before a batch's keys.
const ABOUT_BYTES: usize = 200;
const WORD_BYTES: usize = 8;
const HEAD_BYTES: usize = 40;
