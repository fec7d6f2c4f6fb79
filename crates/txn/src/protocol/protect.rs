//! protect: shared locks take the place of a watch that EXEC has consumed in vain (protocol §6).
//!
//! The call follows guarded or prepare in the same MULTI, and does nothing if that step has happened. The step may have met a lock, or the
//! server may have lost its script. So this one short script travels as a text, and the step goes by its digest.

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::resp::{Pieces, Value};
use weft_settings::affinity::Affinity;

use super::fields::Fields;
use super::internal_keys::{PROBE, RECORD, write};
use super::{Participant, Script, Terms, TxnId};

/// The step before protect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum After {
    /// [`guarded::watching`](super::guarded::watching) leaves a key for protect to delete.
    Guarded,
    /// Prepare leaves the record.
    Prepare,
}

/// What protect locks: the keys `watched` and their groups. A script that computes the name of a key checks only the group's lock.
pub fn names<'a>(affinity: &'a Affinity, watched: impl Iterator<Item = &'a Bytes>) -> SmallVec<&'a [u8], 8> {
    watched.flat_map(|key| affinity.group(key).into_iter().chain([&key[..]])).collect()
}

/// The call that locks these [`names`].
pub fn request(terms: &Terms, at: &Participant, after: After, names: &[&[u8]]) -> Pieces {
    let (name, mut fields) = (terms.tid.name(), Fields::default());
    fields.text(name.as_bytes()).name(at, b"", b"").number(terms.lease_ms.into()).list(names.len());
    names.iter().for_each(|key| _ = fields.text(key));
    let (command, kind, rest): (&[u8], _, &[u8]) = match after {
        After::Guarded => (b"DEL", PROBE, b""),
        After::Prepare => (b"EXISTS", RECORD, name.as_bytes()),
    };
    let mut call = Script::Protect.begin(1, 2, REST_BYTES + fields.bytes().len());
    write(&mut call, at, kind, rest);
    call.arg(command);
    call.arg(fields.bytes());
    call.finish()
}

/// Reads the answer: the owners of exclusive locks on watched keys, which may still write them. `None` if it has taken no locks.
pub fn answer(frame: &Bytes) -> Option<Vec<TxnId>> {
    let owner = |lock: &Value| str::from_utf8(lock.text()?).ok()?.split(' ').next()?.parse().ok();
    Some(Value::parse(frame).ok()?.items()?.iter().filter_map(owner).collect())
}

/// Room for the key and the command.
const REST_BYTES: usize = 96;
