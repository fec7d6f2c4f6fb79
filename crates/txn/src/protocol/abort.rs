//! abort: *prepared → gone*. The participant releases the locks and deletes the record; any other state stays as it is.

use bytes::Bytes;
use weft_redis::resp::Pieces;

use super::answer::{self, Said};
use super::script::{Locks, Names};
use super::{KeyLock, Participant, Refusal, Script, State, TxnId};

/// The abort at `participant`, whose record has `keys`.
pub fn request(tid: TxnId, participant: &Participant, keys: &[KeyLock]) -> Pieces {
    Script::Abort.step(Names { tid, at: participant, keys, locks: Locks::Own }, None, |fields| fields)
}

/// Reads the answer: the state after the abort.
pub fn answer(frame: &Bytes) -> Result<State, Refusal> {
    match answer::read(frame)? {
        Said::Locked(_) => Err(Refusal::malformed()),
        Said::Word(word, rest) => State::of(&word, &rest),
    }
}
