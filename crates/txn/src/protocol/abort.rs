//! abort: *prepared → gone*. The participant releases the locks and deletes the record; any other state stays as it is.

use bytes::Bytes;
use weft_redis::resp::Pieces;

use super::answer::{self, Said};
use super::bundle::SLOT_BYTES;
use super::fields::{Fields, VALUES_MAX};
use super::internal_keys::{EXCLUSIVE, SHARED};
use super::script::Locks;
use super::{Batch, KeyLock, Participant, Refusal, Script, State, TxnId};

/// The abort at `participant`, whose record has `keys`.
pub fn request(tid: TxnId, participant: &Participant, keys: &[KeyLock]) -> Pieces {
    let mut call = Script::Abort.declaring_all(tid, participant, keys, Locks::Own, 1);
    call.arg(Fields::default().release(tid, participant, keys, true).bytes());
    call.finish()
}

/// The abort of a bundle of slots at one shard.
pub fn bundle(tid: TxnId, batches: &[&Batch]) -> Pieces {
    let mut call = Script::Aborts.begin(0, batches.len(), SLOT_BYTES * batches.len());
    for batch in batches {
        call.arg(Fields::default().release(tid, &batch.participant, &batch.keys, false).bytes());
    }
    call.finish()
}

impl Fields {
    /// Adds what commit and abort need to release the locks on `keys`: the transaction, the prefix of weft's names, the locks that one
    /// DEL cannot release (`locks.release_rest`), and the arguments of that DEL.
    ///
    /// Unless all keys `are_declared`, a slot's DEL also names a key that never exists. Its server then refuses it while the slot moves key
    /// by key, when some of the keys may be at the other node.
    pub(super) fn release(&mut self, tid: TxnId, at: &Participant, keys: &[KeyLock], are_declared: bool) -> &mut Self {
        let written = keys.iter().filter(|lock| lock.is_exclusive());
        let at_once = written.clone().count().min(VALUES_MAX);
        self.text(tid.name().as_bytes()).name(at, b"", b"");
        match keys.len() - at_once {
            0 => self.nil(),
            rest => self.list(1 + rest).number((written.clone().count() - at_once) as u64),
        };
        for lock in KeyLock::exclusive_first(keys).skip(at_once) {
            self.name(at, if lock.is_exclusive() { EXCLUSIVE } else { SHARED }, &lock.key);
        }
        for lock in written.take(VALUES_MAX) {
            self.name(at, EXCLUSIVE, &lock.key);
        }
        if !are_declared && at.slot().is_some() { self.name(at, b"", b"") } else { self }
    }
}

/// Reads the answer: the state after the abort.
pub fn answer(frame: &Bytes) -> Result<State, Refusal> {
    match answer::read(frame)? {
        Said::Locked(_) => Err(Refusal::malformed()),
        Said::Word(word, rest) => State::of(&word, &rest),
    }
}
