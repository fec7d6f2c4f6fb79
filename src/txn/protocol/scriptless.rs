//! prepare, commit and abort as plain commands, for a participant whose records are [watched](crate::upstream::StepBatcher).
//!
//! They do what the scripts do, at a fraction of the cost to the shard, for small batches of SETs without options and MSETs. Plain commands
//! can neither put other replies into the record, nor ask whether the server would refuse another command. If a step is refused here, the
//! proxy sends the script, whose answer says why.

use std::sync::LazyLock;

use super::internal_keys::{EXCLUSIVE, GATE, LEDGER, RECORD, SHARED, write};
use super::{Batch, Command, LockMode, Participant, Terms, internal_keys, record};
use crate::resp::FrameWriter;
use crate::upstream::{Names, WatchedRecord};

/// Whether plain commands can prepare and commit `batch`: one MSET does all that its commands do.
pub(in crate::txn) fn fits(batch: &Batch) -> bool {
    matches!(batch.participant, Participant::Shard { .. })
        && (1..=KEYS_MAX).contains(&batch.keys.len())
        && batch.has_only_sets()
        && batch.conditions.is_empty()
        && batch.keys.iter().all(|lock| lock.mode == LockMode::Exclusive)
        && (batch.commands.len() == 1 || Command::staged_len(&batch.commands) == 1)
        && batch.packed_len() <= BYTES_MAX
}

/// The keys that are watched beside the records of a static shard. They have the same names in every database of every shard.
pub(in crate::txn) static NAMES: LazyLock<Names> = LazyLock::new(|| {
    let any = Participant::Shard { name: "".into(), db: 0 };
    Names {
        gate: internal_keys::gate(&any),
        tombstone_marker: internal_keys::tombstone_marker(&any),
        door: internal_keys::door(&any),
        record_prefix_len: internal_keys::PREFIX.len() + RECORD.len(),
    }
});

/// A record that was prepared without a script.
pub(in crate::txn) struct StagedScriptless {
    /// Its text from the time to the batch.
    pub(in crate::txn) about: Vec<u8>,
    /// The connection's watch on it.
    pub(in crate::txn) kept: WatchedRecord,
}

/// The text from the time to the batch for the record of `batch`, when its shard's clock shows `now_ms`.
pub(in crate::txn) fn about(terms: &Terms, batch: &Batch, run_id: &str, now_ms: u64) -> Vec<u8> {
    [itoa::Buffer::new().format(now_ms).as_bytes(), &record::about(terms, batch, run_id)].concat()
}

/// Writes the prepare of `batch`, whose record says `about`. The first reply is `:1` for yes. A no leaves the transaction in the gate.
///
/// MSETNX takes both locks of each key, although one is enough, so that it fails if other transactions share the key. GETDEL then releases
/// the shared one. GETDEL deletes only strings, and the shared locks of other transactions are hashes.
///
/// The last MSETNX changes nothing, because the gate exists. It names the keys, so a server that forbids one refuses the whole MULTI.
pub(in crate::txn) fn prepare(out: &mut Vec<u8>, terms: &Terms, batch: &Batch, about: &[u8], deadline_ms: u64) {
    let (at, name) = (&batch.participant, terms.tid.name());
    let mut deadline = itoa::Buffer::new();
    let owner = [name.as_bytes(), b" ", deadline.format(deadline_ms).as_bytes()];
    FrameWriter::append(out, |call| {
        call.begin(3 + 4 * batch.keys.len());
        call.arg(b"MSETNX");
        write(call, at, RECORD, name.as_bytes());
        call.arg_of(2 + about.len() + batch.packed_len(), |arg| {
            arg.copy(b"2p");
            arg.copy(about);
            batch.write(arg);
        });
        for lock in &batch.keys {
            for kind in [EXCLUSIVE, SHARED] {
                write(call, at, kind, &lock.key);
                call.arg_of(owner.iter().map(|part| part.len()).sum(), |arg| owner.iter().for_each(|part| arg.copy(part)));
            }
        }
        for lock in &batch.keys {
            call.begin(2);
            call.arg(b"GETDEL");
            write(call, at, SHARED, &lock.key);
        }
        in_gate(call, b"SADD", at, name.as_bytes());
        call.begin(3 + 2 * batch.keys.len());
        call.arg(b"MSETNX");
        write(call, at, GATE, b"");
        call.arg(b"");
        for lock in &batch.keys {
            call.arg(&lock.key);
            call.arg(b"");
        }
    });
}

/// How many requests [`prepare`] writes.
pub(in crate::txn) fn prepare_requests(batch: &Batch) -> usize {
    3 + batch.keys.len()
}

/// Writes the commit of `batch`, whose record says `about`. The SETs and the record are one MSET, which comes first.
pub(in crate::txn) fn commit(out: &mut Vec<u8>, terms: &Terms, batch: &Batch, about: &[u8]) {
    let (at, name) = (&batch.participant, terms.tid.name());
    let replies = if PACKED_OK.len() <= terms.kept_reply_bytes_max as usize { PACKED_OK } else { &[] };
    FrameWriter::append(out, |call| {
        Command::write_mset(&batch.commands, 1, call);
        write(call, at, RECORD, name.as_bytes());
        call.arg_of(2 + about.len() + replies.len(), |arg| [b"2c", about, replies].into_iter().for_each(|part| arg.copy(part)));
        call.begin(1 + batch.keys.len());
        call.arg(b"DEL");
        batch.keys.iter().for_each(|lock| write(call, at, EXCLUSIVE, &lock.key));
        // Move the transaction from the gate to the ledger.
        call.begin(4);
        call.arg(b"SMOVE");
        write(call, at, GATE, b"");
        write(call, at, LEDGER, b"");
        call.arg(name.as_bytes());
    });
}

/// Writes the abort of `batch`.
pub(in crate::txn) fn abort(out: &mut Vec<u8>, terms: &Terms, batch: &Batch) {
    let (at, name) = (&batch.participant, terms.tid.name());
    FrameWriter::append(out, |call| {
        call.begin(2 + batch.keys.len());
        call.arg(b"DEL");
        write(call, at, RECORD, name.as_bytes());
        batch.keys.iter().for_each(|lock| write(call, at, EXCLUSIVE, &lock.key));
        in_gate(call, b"SREM", at, name.as_bytes());
    });
}

/// How many requests [`commit`] writes.
pub(in crate::txn) const COMMIT_REQUESTS: usize = 3;

/// How many requests [`abort`] writes.
pub(in crate::txn) const ABORT_REQUESTS: usize = 2;

fn in_gate(call: &mut FrameWriter, command: &[u8], at: &Participant, tid: &[u8]) {
    call.begin(3);
    call.arg(command);
    write(call, at, GATE, b"");
    call.arg(tid);
}

/// The one reply `OK`, as a script packs it.
const PACKED_OK: &[u8] = b"\xdd\0\0\0\x01\x81\xa2ok\xa2OK";

/// A transaction whose start is further from the shard's clock uses the script, which refuses it from five minutes on.
pub(in crate::txn) const CLOCKS_APART_MS: u64 = 240_000;

/// With more keys or bytes the cost of a script matters little, and the batch would delay others in the same MULTI.
const KEYS_MAX: usize = 64;
const BYTES_MAX: usize = 16 * 1024;
