//! forget: deletes records that are no longer needed.
//!
//! The coordinator forgets a transaction that it has seen committed everywhere. All other proxies forget by age alone ([`Age`]).

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{Pieces, Value};

use super::{Participant, Refusal, Script, TxnId, answer, internal_keys};

/// Which records may be deleted. These ages are higher than all that relies on the records: a shard refuses a prepare five minutes after
/// its transaction's start, and an answer is not believed after ten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// Committed, and the coordinator knows that all participants are committed.
    CommittedEverywhere,
    /// Committed, and at least this old.
    OldCommitted(Duration),
    /// A tombstone at least this old: no prepare can arrive and meet it any more.
    OldTombstone(Duration),
}

/// The request to forget several transactions at `participant`.
pub fn request(tids: &[TxnId], participant: &Participant, age: Age) -> Pieces {
    let (state, least) = match age {
        Age::CommittedEverywhere => ("committed", Duration::ZERO),
        Age::OldCommitted(least) => ("committed", least),
        Age::OldTombstone(least) => ("aborted", least),
    };
    let mut call = Script::Forget.begin(tids.len() + 1, 2, (tids.len() + 1) * RECORD_BYTES);
    tids.iter().for_each(|tid| internal_keys::write(&mut call, participant, internal_keys::RECORD, tid.name().as_bytes()));
    call.arg(&internal_keys::beginning(participant));
    call.arg(state.as_bytes());
    call.number(least.as_millis() as u64);
    call.finish()
}

/// Reads the answer: how many records were deleted. The script for many slots answers how many it has left.
pub fn answer(frame: &Bytes) -> Result<u64, Refusal> {
    answer::error_or_lock(frame)?;
    let count = Value::parse(frame)?.integer();
    count.and_then(|count| count.try_into().ok()).ok_or_else(Refusal::malformed)
}

/// The approximate length of a record's name.
const RECORD_BYTES: usize = 64;
