//! forget: deletes records that are no longer needed.
//!
//! The coordinator forgets a transaction that it has seen committed everywhere. All other proxies forget by age alone ([`Age`]).

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{Pieces, Value};

use super::fields::Fields;
use super::internal_keys::RECORD_INDEX;
use super::{Participant, Refusal, Script, TxnId, answer, internal_keys};

/// Which records may be deleted. These ages are higher than all that relies on the records: a shard refuses a prepare five minutes after
/// its transaction's start, and an answer is not believed after ten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// Committed, and the coordinator knows that all participants are committed.
    CommittedEverywhere,
    /// The same, and the shard has just shown the history in which it has committed them. So none can be the note of a loss.
    Confirmed,
    /// Committed, and at least this old.
    OldCommitted(Duration),
    /// A tombstone at least this old: no prepare can arrive and meet it any more.
    OldTombstone(Duration),
}

/// The request to forget `records` of one participant, or of a bundle of slots at one shard. They are sorted by participant.
pub fn request(records: &[(Participant, TxnId)], is_bundle: bool, age: Age) -> Pieces {
    let (state, least) = match age {
        Age::CommittedEverywhere | Age::Confirmed => ("committed", Duration::ZERO),
        Age::OldCommitted(least) => ("committed", least),
        Age::OldTombstone(least) => ("aborted", least),
    };
    let groups = || records.chunk_by(|one, other| one.0 == other.0).flat_map(|all| all.chunks(RECORDS_AT_ONCE));
    let (args, size) = (1 + groups().count(), (2 + records.len()) * RECORD_BYTES);
    let mut call = if is_bundle { Script::Forgets.begin(0, args, size) } else { Script::Forget.begin(2, args, size) };
    if !is_bundle {
        // No key has the prefix as its name. So the server refuses the call while the slot moves key by key.
        internal_keys::write(&mut call, &records[0].0, RECORD_INDEX, b"");
        internal_keys::write(&mut call, &records[0].0, b"", b"");
    }
    let mut fields = Fields::default();
    fields.text(state.as_bytes()).number(least.as_millis() as u64).flag(age == Age::Confirmed).write(&mut call);
    for group in groups() {
        fields.name(&group[0].0, b"", b"").number(group.len() as u64);
        for (_, tid) in group {
            fields.text(tid.name().as_bytes());
        }
        fields.write(&mut call);
    }
    call.finish()
}

/// Reads the answer: how many records were deleted.
pub fn answer(frame: &Bytes) -> Result<u64, Refusal> {
    answer::error_or_lock(frame)?;
    let count = Value::parse(frame)?.integer();
    count.and_then(|count| count.try_into().ok()).ok_or_else(Refusal::malformed)
}

/// The approximate length of a record's name.
const RECORD_BYTES: usize = 64;

/// The script deletes so many records by one command. It builds their keys by recursion, whose cost grows with the square of the number.
const RECORDS_AT_ONCE: usize = 24;
