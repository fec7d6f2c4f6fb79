//! The keys that weft keeps among the users' own.
//!
//! All begin with `__weft:`. In a cluster a hash tag follows that puts them into the slot of what they guard. It stands before the user's
//! key, so a tag in that key has no effect. No internal key has a TTL: a lock or a record that expires would undo a decision.

use bytes::Bytes;
use weft_redis::resp::{FrameWriter, write_head};
use weft_redis::slot::Slot;

use super::{KeyLock, LockMode, Participant, TxnId};

/// The prefix of every internal key.
pub const PREFIX: &[u8] = b"__weft:";

/// The wildcard: a name that is only locked, and stands for every key of a database in front of a single server. No sandbox keeps a script
/// to its keys there. So a script that may write others needs the wildcard exclusively, and an EXEC with a watch or a condition shares it.
pub const WILDCARD: &[u8] = b"__weft:a";

/// The prefix of each kind, after the tag.
pub(super) const EXCLUSIVE: &[u8] = b"x:";
pub(crate) const SHARED: &[u8] = b"s:";
pub(super) const RECORD: &[u8] = b"t:";
pub(super) const HOLDS: &[u8] = b"h";
pub(crate) const LOCK_SET: &[u8] = b"g";
pub(super) const PROBE: &[u8] = b"w:";
pub(super) const RECORD_INDEX: &[u8] = b"r";
pub(super) const WAITERS: &[u8] = b"y";

/// Whether `key` is internal: refused as a client's key, and hidden from clients that list keys.
pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// The exclusive lock of the transaction that will write `key`: a string, `tid deadline`.
pub fn exclusive_lock(participant: &Participant, key: &[u8]) -> Bytes {
    internal(participant, EXCLUSIVE, key)
}

/// The shared locks of the transactions that have read or watch `key`: a hash from tid to deadline.
pub fn shared_lock(participant: &Participant, key: &[u8]) -> Bytes {
    internal(participant, SHARED, key)
}

/// The staging record of `tid`: a string, see `lua/lib/record.lua`.
pub fn record(participant: &Participant, tid: TxnId) -> Bytes {
    internal(participant, RECORD, tid.name().as_bytes())
}

/// The transaction whose record `key` is; `None` for any other key.
pub fn tid_of(key: &[u8]) -> Option<TxnId> {
    std::str::from_utf8(behind_tag(key)?.strip_prefix(b"t:")?).ok()?.parse().ok()
}

/// The user's key that `key` is a lock of, and the lock mode; `None` for any other key.
pub fn locked_by(key: &[u8]) -> Option<KeyLock> {
    let (mode, name) = match behind_tag(key)?.split_at_checked(2)? {
        (b"x:", name) => (LockMode::Exclusive, name),
        (b"s:", name) => (LockMode::Shared, name),
        _ => return None,
    };
    Some(KeyLock { key: Bytes::copy_from_slice(name), mode })
}

fn behind_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = key.strip_prefix(PREFIX)?;
    match rest.strip_prefix(b"{") {
        Some(tagged) => tagged.splitn(2, |byte| *byte == b'}').nth(1),
        None => Some(rest),
    }
}

/// Whether `key` is a temporary copy on which a server computes.
pub fn is_copy(key: &[u8]) -> bool {
    behind_tag(key).is_some_and(|name| name.starts_with(b"c:"))
}

/// A key in `slot` on which a restore replays writes.
pub fn draft(slot: Slot, number: usize) -> Bytes {
    internal(&Participant::Slot(slot, 0), b"v:", number.to_string().as_bytes())
}

/// Whether `key` is a [`draft`].
pub fn is_draft(key: &[u8]) -> bool {
    behind_tag(key).is_some_and(|name| name.starts_with(b"v:"))
}

/// The key that stores the texts of clients' scripts: those that were `loaded`, or those that were `run`.
pub fn texts(participant: &Participant, which: &str) -> Bytes {
    internal(participant, b"l:", which.as_bytes())
}

/// The prefix of all internal keys at `participant`.
pub fn beginning(participant: &Participant) -> Bytes {
    internal(participant, b"", b"")
}

/// The lock set: the transactions that hold locks here. It exists exactly while locks are held, and every new lock changes it; see
/// [`lock_set`](super::lock_set).
pub fn lock_set(participant: &Participant) -> Bytes {
    internal(participant, LOCK_SET, b"")
}

/// The record index: the set of the transactions whose records here are closed and not yet forgotten. DBSIZE uses it.
pub fn record_index(participant: &Participant) -> Bytes {
    internal(participant, RECORD_INDEX, b"")
}

/// The list of holds: a hash from each transaction that has locks without a record to their names. DBSIZE uses it. It also has the
/// [lasting batons](crate::chain::LastingBaton).
pub fn holds(participant: &Participant) -> Bytes {
    internal(participant, HOLDS, b"")
}

/// The set of the transactions that resolvers have committed here. A flush keeps their records.
pub fn resolved(participant: &Participant) -> Bytes {
    internal(participant, b"k", b"")
}

/// The turns: a hash that says which proxy does each chore at the shard. The shard's first participant has it.
pub fn turns(participant: &Participant) -> Bytes {
    internal(participant, b"u", b"")
}

/// The flush lock: while it exists, no transaction prepares here; see `flush`. It is the x-lock of a key that no client can name.
pub fn flush_lock(participant: &Participant) -> Bytes {
    exclusive_lock(participant, &internal(participant, b"", b""))
}

/// A name that is only locked. Its shared locks list the turnstiles of `participant` that also stop writers.
pub(crate) fn waiters(participant: &Participant) -> Bytes {
    internal(participant, WAITERS, b"")
}

/// A name whose shared locks list those of the [`waiters`] that let the writers of `proxy` pass.
pub(crate) fn exemptions(participant: &Participant, proxy: u64) -> Bytes {
    internal(participant, WAITERS, format!("{proxy:x}").as_bytes())
}

/// The prefixes of the internal keys at each of `participants`, separated by spaces.
pub(crate) fn prefixes(participants: impl Iterator<Item = Participant>) -> Vec<u8> {
    let mut prefixes = Vec::new();
    for participant in participants {
        prefixes.extend_from_slice(PREFIX);
        tag(&participant).into_iter().for_each(|part| prefixes.extend_from_slice(part));
        prefixes.push(b' ');
    }
    prefixes
}

/// The baton of a chain. It exists only inside that chain's MULTI.
pub fn baton(participant: &Participant) -> Bytes {
    internal(participant, b"q", b"")
}

/// A key that is written and deleted in one step, to have a write whose replication can be waited for.
pub fn replication_probe(participant: &Participant) -> Bytes {
    internal(participant, PROBE, b"")
}

/// Writes the key of `kind` with the `rest` of its name as an argument, without building the key first.
pub(crate) fn write(out: &mut FrameWriter, participant: &Participant, kind: &[u8], rest: &[u8]) {
    out.args(|out| write_name(out, participant.slot(), kind, rest));
}

/// Hot: the same in `slot`, or at a static shard.
#[inline(always)]
pub(super) fn write_name(out: &mut Vec<u8>, slot: Option<Slot>, kind: &[u8], rest: &[u8]) {
    let name = Name::new(slot, kind, rest);
    write_head(out, b'$', name.len());
    name.append_to(out);
    out.extend_from_slice(b"\r\n");
}

fn internal(participant: &Participant, kind: &[u8], rest: &[u8]) -> Bytes {
    let name = Name::new(participant.slot(), kind, rest);
    // With the exact size, `Bytes` needs no second allocation.
    let mut out = Vec::with_capacity(name.len());
    out.extend_from_slice(&name.prefix[..name.prefix_len]);
    out.extend_from_slice(kind);
    out.extend_from_slice(rest);
    out.into()
}

/// The name of an internal key, in the parts from which it is encoded.
pub(super) struct Name<'a> {
    prefix: [u8; 16],
    prefix_len: usize,
    kind: &'a [u8],
    rest: &'a [u8],
}

impl<'a> Name<'a> {
    #[inline(always)]
    pub(super) fn new(slot: Option<Slot>, kind: &'a [u8], rest: &'a [u8]) -> Self {
        let mut name = Self { prefix: *b"__weft:{....}...", prefix_len: PREFIX.len(), kind, rest };
        if let Some((tag, tag_len)) = slot.map(Slot::padded_tag) {
            name.prefix[8..12].copy_from_slice(&tag);
            name.prefix_len += 2 + tag_len;
        }
        name
    }

    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.prefix_len + self.kind.len() + self.rest.len()
    }

    #[inline(always)]
    pub(super) fn append_to(&self, out: &mut Vec<u8>) {
        // Copying a fixed number of bytes and cutting some off needs no call.
        let end = out.len() + self.prefix_len;
        out.extend_from_slice(&self.prefix);
        out.truncate(end);
        out.extend_from_slice(self.kind);
        out.extend_from_slice(self.rest);
    }
}

/// The hash tag that puts a key into the slot of `participant`.
pub(super) fn tag(participant: &Participant) -> [&'static [u8]; 3] {
    match participant {
        Participant::Slot(slot, _) => [b"{", slot.tag().as_bytes(), b"}"],
        Participant::Shard { .. } => [b""; 3],
    }
}

#[cfg(test)]
mod tests {
    use weft_redis::slot::Slot;

    use super::*;

    #[test]
    fn in_a_cluster_they_lie_in_the_slot_of_what_they_guard() {
        for key in ["foo", "{a}b", "a{b}{c}", "}{", ""] {
            let slot = Slot::of(key.as_bytes());
            let participant = Participant::Slot(slot, 0);
            let tid = TxnId { proxy: 1, incarnation: 2, sequence: 3, start_ms: 4 };
            for internal in
                [exclusive_lock(&participant, key.as_bytes()), shared_lock(&participant, key.as_bytes()), record(&participant, tid)]
            {
                assert_eq!(Slot::of(&internal), slot, "{internal:?}");
                assert!(is_internal(&internal));
                assert_eq!(tid_of(&internal), (internal == record(&participant, tid)).then_some(tid));
            }
            let lock = |mode| KeyLock { key: Bytes::copy_from_slice(key.as_bytes()), mode };
            assert_eq!(locked_by(&exclusive_lock(&participant, key.as_bytes())), Some(lock(LockMode::Exclusive)));
            assert_eq!(locked_by(&shared_lock(&participant, key.as_bytes())), Some(lock(LockMode::Shared)));
            assert_eq!(locked_by(&record(&participant, tid)), None);
        }
    }

    #[test]
    fn on_a_static_shard_they_carry_no_tag() {
        let participant = Participant::Shard { name: "a".into(), db: 0 };
        assert_eq!(exclusive_lock(&participant, b"k"), "__weft:x:k");
        assert_eq!(shared_lock(&participant, b"k"), "__weft:s:k");
        assert!(!is_internal(b"__weft"));
    }
}
