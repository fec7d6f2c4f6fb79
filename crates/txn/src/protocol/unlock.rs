//! unlock: deletes the locks of a transaction that has no prepared record, and reads the record.
//!
//! Locks and record are written and deleted in one step. So a lock without a prepared record means that the record was lost: deleted by
//! hand, evicted, or missing in a backup. No proxy could release such a lock by commit or abort, and it decides nothing: the record would.
//! unlock does not change the transaction's outcome. Other participants fence this one, find no record, and decide by that. A live
//! coordinator applies its part again.
//!
//! While a slot moves key by key, record and lock may be on different nodes: then the script runs on neither.

use bytes::Bytes;
use weft_redis::resp::{Pieces, Value, elements};

use super::fence::{self, Record};
use super::fields::Fields;
use super::script::Locks;
use super::{KeyLock, Participant, Refusal, Script, TxnId};

/// The unlock at `participant`, for those of `keys` that the transaction has locked.
pub fn request(tid: TxnId, participant: &Participant, keys: &[KeyLock]) -> Pieces {
    let mut call = Script::Unlock.declaring_all(tid, participant, keys, Locks::All, 1);
    call.arg(Fields::default().text(tid.name().as_bytes()).name(participant, b"", b"").number(1 + 2 * keys.len() as u64).bytes());
    call.finish()
}

/// Reads the answer: how many locks were deleted, and the record.
pub fn answer(frame: &Bytes) -> Result<(u64, Record), Refusal> {
    super::answer::error_or_lock(frame)?;
    let parts = elements(frame)?.ok_or_else(Refusal::malformed)?;
    let [count, record] = &parts[..] else { return Err(Refusal::malformed()) };
    let count = Value::parse(count)?.integer().and_then(|count| count.try_into().ok()).ok_or_else(Refusal::malformed)?;
    Ok((count, fence::answer(record)?))
}
