//! abort: *prepared → gone*. The participant releases the locks and deletes the record; any other state stays as it is.

use bytes::Bytes;
use weft_redis::resp::Pieces;

use super::answer::{self, Said};
use super::bundle::SLOT_BYTES;
use super::fields::{Fields, VALUES_MAX};
use super::internal_keys::{EXCLUSIVE, GATE, RECORD, SHARED};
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
    /// Adds what commit and abort need to release the locks on `keys`: the transaction, its record, the lock set, the list of shared locks,
    /// a list of the exclusive locks that one DEL cannot take, and the arguments of that DEL.
    ///
    /// Unless all keys `are_declared`, a slot's DEL also names a key that never exists. Its server then refuses it while the slot moves key
    /// by key, when some of the keys may be at the other node.
    pub(super) fn release(&mut self, tid: TxnId, at: &Participant, keys: &[KeyLock], are_declared: bool) -> &mut Self {
        let tid = tid.name();
        let written = keys.iter().filter(|lock| lock.is_exclusive());
        self.text(tid.as_bytes()).name(at, RECORD, tid.as_bytes()).name(at, GATE, b"");
        self.locks(at, SHARED, keys.iter().filter(|lock| !lock.is_exclusive()));
        self.locks(at, EXCLUSIVE, written.clone().skip(VALUES_MAX));
        for lock in written.take(VALUES_MAX) {
            self.name(at, EXCLUSIVE, &lock.key);
        }
        if !are_declared && at.slot().is_some() { self.name(at, b"", b"") } else { self }
    }

    /// Adds the list of the locks of one `kind` on `keys`, or false if there are none.
    fn locks<'a>(&mut self, at: &Participant, kind: &[u8], keys: impl Iterator<Item = &'a KeyLock> + Clone) {
        match keys.clone().count() {
            0 => self.flag(false),
            count => self.list(count),
        };
        for lock in keys {
            self.name(at, kind, &lock.key);
        }
    }
}

/// Reads the answer: the state after the abort.
pub fn answer(frame: &Bytes) -> Result<State, Refusal> {
    match answer::read(frame)? {
        Said::Locked(_) => Err(Refusal::malformed()),
        Said::Word(word, rest) => State::of(&word, &rest),
    }
}
