//! Memory for work whose size only the data tell: copies of values, the keys that a script or SORT finds, lists of names.
//!
//! Such work takes its room from the client's share of the budget ([`reply_room`]), as soon as it knows how much it needs. A round that
//! finds no room ends, and releases its locks and copies. The next one waits for the room before it begins. The figures are estimates from
//! a release build's peak memory.

use bytes::Bytes;
use weft_metrics::Limit;
use weft_redis::command::Lookup;
use weft_redis::resp::{error_reply, parse_number};
use weft_shards::upstream::reply_room;
use weft_txn::ExecError;

/// Waits until the running request has room for `bytes`, and for all that it has asked for in vain.
///
/// # Errors
/// [`ExecError::Rejected`] if there will never be so much.
pub async fn afford(bytes: usize) -> Result<(), ExecError> {
    if reply_room::afford(bytes).await {
        return Ok(());
    }
    Limit::RequestMemory.log();
    Err(ExecError::Rejected(error_reply::REQUEST_TOO_LARGE.to_owned()))
}

/// Like [`afford`], for a round that keeps no reply of the one before it.
pub(super) async fn begin_round(bytes: usize) -> Result<(), ExecError> {
    reply_room::start_over();
    afford(bytes).await
}

/// How many bytes a script's notes may have, so that a weft whose clients may hold `clients_bytes_max` can still commit them.
pub(super) fn for_notes(clients_bytes_max: usize) -> usize {
    clients_bytes_max / (2 * (1 + COPIES))
}

/// What it takes to rearrange the elements of `replies`, which are arrays.
pub fn of_elements(replies: &[Bytes]) -> usize {
    replies.iter().map(|reply| 2 * reply.len() + length(reply) * ELEMENT_BYTES).sum()
}

/// The number of elements in `reply`; 0 unless it is an array.
pub(super) fn length(reply: &[u8]) -> usize {
    let digits = reply.strip_prefix(b"*").and_then(|rest| rest.split(|byte| *byte == b'\r').next());
    digits.and_then(parse_number).unwrap_or(0)
}

/// What a key's `name` takes beyond one of usual length. Locks, records, reads and each command on its copy repeat it.
pub(super) fn of_name(name: &[u8]) -> usize {
    NAME_COPIES * name.len().saturating_sub(USUAL_NAME_BYTES)
}

/// What these `lookups` of a SORT take while they are routed, locked and read.
pub(super) fn of_lookups<'a>(lookups: impl IntoIterator<Item = &'a Lookup>) -> usize {
    let of_lookup = |lookup: &Lookup| FOUND_KEY_BYTES + of_name(&lookup.key) + COPIES * lookup.field.as_ref().map_or(0, Bytes::len);
    lookups.into_iter().map(of_lookup).sum()
}

/// A key that the request does not name, while it is routed, locked and read, if its name has [`USUAL_NAME_BYTES`] at most.
pub(super) const FOUND_KEY_BYTES: usize = 1536;
const USUAL_NAME_BYTES: usize = 32;
const NAME_COPIES: usize = 14;

/// How many rounds a worker runs at once with locks, and how many without. The futures of each take some 20 KiB, which no client's budget
/// counts.
pub(super) const ROUNDS_MAX: usize = 256;

/// A script's note of a key that it has lacked or written, while weft reads and follows it.
pub(super) const KEY_NOTE_BYTES: usize = 512;

/// Any other note, such as a message.
pub(super) const NOTE_BYTES: usize = 112;

/// An element in a list of weft's own.
pub const ELEMENT_BYTES: usize = 96;

/// A key that SORT may look up for an element.
pub(super) const LOOKUP_BYTES: usize = 192;

/// How often a value is in memory while it is computed on: as it was read, as it is sent, and as it comes back.
pub(super) const COPIES: usize = 3;
