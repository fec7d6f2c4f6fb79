//! The lock set of a participant: one key that stands for all its locks.
//!
//! prepare adds the transaction to this set in the step that takes its locks. commit and abort remove it in the step that releases them. So
//! while the lock set does not exist, no transaction holds a lock here, and a WATCH on it notices every new lock. Two things become cheap
//! where many commands go to one participant, that is, on static shards. In a cluster every slot has its own lock set.
//!
//! - **Reads of one key** that are sent together share one check of the lock set, which replaces the check of each key's lock. The argument
//!   is that of protocol §7. Each read was requested before the shard answered the check. A transaction that takes a lock after the check
//!   prepares later. So the read may stand before that transaction in the order, whatever the read sees of it. A read that is requested
//!   later needs a later check, even if the bytes of the first one had only just left.
//! - **Writes** that are sent together go as one MULTI, on a connection that watches the lock set and has seen it empty; see
//!   [`WriteBatcher`](weft_shards::upstream::WriteBatcher). EXEC and the check are one atomic step at the shard, as §7 demands.
//!
//! A lock set that exists says that some lock is held, not which. Then each command checks the locks of its own keys. If the record of a
//! transaction is lost, its name stays in the lock set until a proxy resolves it. That costs time, never correctness: the lock set only
//! sends commands the longer way.
//!
//! `model::isolation` explores both, and shows what breaks in these cases: the lock set changes in another step than the locks; a check
//! covers more than it may; a batch is sent under a watch that was not set, or behind a batch that was refused.

use std::sync::LazyLock;

use bytes::Bytes;
use weft_redis::resp::Request;
use weft_redis::slot::Slot;

use super::{Participant, TxnId, internal_keys};

/// Looks at a static shard's lock set: `:0` says that no lock is held, and that the server is a primary.
///
/// The command is one that writes and finds nothing to change. A replica refuses it with `READONLY`, while it would answer `EXISTS`. A lock
/// set that exists is no hash, so the answer is an error then.
pub fn look() -> &'static Request {
    &LOOK
}

/// Asks a static shard whether it is a primary. This is a write to a key that never exists, so it fails only where writes are refused.
pub fn role_check() -> Request {
    Request::new(&[b"HDEL", internal_keys::PREFIX, b""])
}

/// A write that changes nothing, for the node of `slot` or for a static shard. A server that has paused writes holds it back.
pub fn empty_write(slot: Option<Slot>) -> Request {
    match slot {
        Some(slot) => Request::new(&[b"HDEL", &internal_keys::beginning(&Participant::Slot(slot, 0))[..], b""]),
        None => role_check(),
    }
}

/// `WATCH` and `EXISTS` of a static shard's lock set.
pub fn watch_and_look() -> &'static Bytes {
    &WATCH_AND_LOOK
}

/// `EXISTS` of a static shard's lock set.
pub fn exists() -> Request {
    Request::new(&[b"EXISTS", &static_lock_set()[..]])
}

/// `WATCH` of a static shard's lock set.
pub fn watch() -> Request {
    Request::new(&[b"WATCH", &static_lock_set()[..]])
}

/// The name of the lock set of `slot`.
pub fn of_slot(slot: Slot) -> Bytes {
    internal_keys::lock_set(&Participant::Slot(slot, 0))
}

/// Appends the name of the lock set of `slot`, or of a static shard, as a word of a request.
pub(crate) fn write_name(out: &mut Vec<u8>, slot: Option<Slot>) {
    internal_keys::write_name(out, slot, internal_keys::LOCK_SET, b"");
}

/// Whether `tid` is in the lock set of `participant`: `:1` says that none of its locks there was taken away.
///
/// [`unlock`](super::unlock) removes a transaction from the lock set with the first lock that it takes away, or without any. From then on
/// plain writes may change the other keys, although their locks exist. So a transaction that relies on locks without a record asks for
/// this, too.
pub fn names(participant: &Participant, tid: TxnId) -> Request {
    Request::new(&[&b"SISMEMBER"[..], &internal_keys::lock_set(participant), tid.name().as_bytes()])
}

static LOOK: LazyLock<Request> = LazyLock::new(|| Request::new(&[b"HDEL", &static_lock_set()[..], b""]));

static WATCH_AND_LOOK: LazyLock<Bytes> = LazyLock::new(|| [&watch().bytes()[..], &exists().bytes()[..]].concat().into());

/// The lock set has the same name in every database of every static shard.
fn static_lock_set() -> Bytes {
    internal_keys::lock_set(&Participant::Shard { name: "".into(), db: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_set_of_a_static_shard_is_named_without_a_tag() {
        assert_eq!(look().bytes().as_ref(), b"*3\r\n$4\r\nHDEL\r\n$8\r\n__weft:g\r\n$0\r\n\r\n");
        assert_eq!(watch_and_look().as_ref(), b"*2\r\n$5\r\nWATCH\r\n$8\r\n__weft:g\r\n*2\r\n$6\r\nEXISTS\r\n$8\r\n__weft:g\r\n");
    }
}
