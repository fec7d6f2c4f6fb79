//! abort: *prepared → gone*. The participant releases the locks and deletes the record; any other state stays as it is.

use bytes::Bytes;
use weft_redis::resp::Pieces;

use super::answer::{self, Said};
use super::bundle::SLOT_BYTES;
use super::fields::Fields;
use super::lock_fields::Release;
use super::script::Locks;
use super::{Batch, KeyLock, Participant, Refusal, Script, State, TxnId};

/// The abort at `participant`, whose record has `keys`.
pub fn request(tid: TxnId, participant: &Participant, keys: &[KeyLock]) -> Pieces {
    let mut call = Script::Abort.declaring_all(tid, participant, keys, Locks::Own, 1);
    let mut fields = Fields::default();
    Release { tid, participant, keys, are_declared: true }.pack(&mut fields);
    fields.write(&mut call);
    call.finish()
}

/// The abort of a bundle of slots at one shard.
pub fn bundle(tid: TxnId, batches: &[&Batch]) -> Pieces {
    let mut call = Script::Aborts.begin(0, batches.len(), SLOT_BYTES * batches.len());
    let mut fields = Fields::default();
    for Batch { participant, keys, .. } in batches {
        Release { tid, participant, keys, are_declared: false }.pack(&mut fields);
        fields.write(&mut call);
    }
    call.finish()
}

/// Reads the answer: the state after the abort.
pub fn answer(frame: &Bytes) -> Result<State, Refusal> {
    match answer::read(frame)? {
        Said::Locked(_) => Err(Refusal::malformed()),
        Said::Word(word, rest) => State::of(&word, &rest),
    }
}
