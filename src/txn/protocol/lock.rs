//! The names of locks, and the native commands that check them.
//!
//! A lock is on a key, or on a group of keys by the group's name ([`part::batch`](super::part::batch)). Neither locks nor records
//! distinguish the two, so a resolver needs no affinity rules.

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Batch, KeyLock, Participant, guarded, internal_keys};
use crate::resp::Request;
use crate::slot::Slot;

/// The locks that may block a batch: readers check the x-locks, writers check both.
#[derive(Clone, Debug)]
pub struct LockKeys {
    locks: Vec<Bytes>,
    /// Watched in place of the locks.
    gate: Option<Bytes>,
}

impl LockKeys {
    /// The locks that may block `batch`.
    pub fn against(batch: &Batch) -> Self {
        Self::of(&batch.participant, &batch.keys)
    }

    /// The same, but if they are many, the participant's [gate](super::gate) is watched instead. The gate also notices locks on other keys.
    /// But a server compares each key of a WATCH with all that the connection watches already.
    pub fn lightly(batch: &Batch) -> Self {
        let locks = Self::against(batch);
        if locks.locks.len() > WATCHED_MAX { locks.by_gate(&batch.participant) } else { locks }
    }

    /// The same, watched by the gate of `participant`.
    pub fn by_gate(self, participant: &Participant) -> Self {
        Self { gate: Some(internal_keys::gate(participant)), ..self }
    }

    /// The locks that may block a transaction on `keys`.
    pub fn of(participant: &Participant, keys: &[KeyLock]) -> Self {
        let mut locks = guarded::locks(participant, keys);
        if locks.is_empty() {
            // WATCH and EXISTS need a key, in the participant's own slot. A lock of the empty key will do.
            locks.push(internal_keys::exclusive_lock(participant, b""));
        }
        Self { locks, gate: None }
    }

    /// `WATCH` of the locks, then their check. In this order a new lock is either found or breaks the watch.
    pub fn watch_and_look(&self) -> [Request; 2] {
        [self.watch_with(&[]), self.exists()]
    }

    /// `WATCH` of `keys` and the locks.
    pub fn watch_with(&self, keys: &[KeyLock]) -> Request {
        named(b"WATCH", keys.iter().map(|lock| &lock.key).chain(self.watched()))
    }

    fn watched(&self) -> impl Iterator<Item = &Bytes> {
        self.gate.iter().chain(self.locks.iter().filter(|_| self.gate.is_none()))
    }

    /// `EXISTS` of the locks: `:0` says that none is held.
    pub fn exists(&self) -> Request {
        named(b"EXISTS", self.locks.iter())
    }

    /// `EXISTS` of each lock separately.
    pub fn each(&self) -> impl Iterator<Item = Request> {
        self.locks.iter().map(|lock| named(b"EXISTS", std::iter::once(lock)))
    }
}

pub(in crate::txn) fn named<'a>(command: &'a [u8], keys: impl Iterator<Item = &'a Bytes>) -> Request {
    let words: SmallVec<[&[u8]; 8]> = std::iter::once(command).chain(keys.map(|key| &key[..])).collect();
    Request::new(&words)
}

/// Hot: appends `EXISTS` of the x-locks of `keys` to `out`, without building the names first.
pub fn write_exists<'a>(out: &mut Vec<u8>, slot: Option<Slot>, keys: impl Iterator<Item = &'a [u8]> + Clone) {
    let mut digits = itoa::Buffer::new();
    out.extend_from_slice(b"*");
    out.extend_from_slice(digits.format(1 + keys.clone().count()).as_bytes());
    out.extend_from_slice(b"\r\n$6\r\nEXISTS\r\n");
    keys.for_each(|key| write_name(out, slot, internal_keys::EXCLUSIVE, key));
}

/// Hot: appends the name of the lock of `kind` on `key` as an argument.
#[inline]
pub(super) fn write_name(out: &mut Vec<u8>, slot: Option<Slot>, kind: &[u8], key: &[u8]) {
    let tag = slot.map(Slot::tag);
    let len = internal_keys::PREFIX.len() + tag.map_or(0, |tag| tag.len() + 2) + kind.len() + key.len();
    out.push(b'$');
    out.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(internal_keys::PREFIX);
    if let Some(tag) = tag {
        out.push(b'{');
        out.extend_from_slice(tag.as_bytes());
        out.push(b'}');
    }
    out.extend_from_slice(kind);
    out.extend_from_slice(key);
    out.extend_from_slice(b"\r\n");
}

/// With more locks than this, the gate is watched. A Redis 7.0 takes 20 microseconds to watch 32 keys, 200 for 128, and a second for 8,192.
const WATCHED_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::protocol::internal_keys::exclusive_lock;

    #[test]
    fn the_hot_form_names_the_same_locks() {
        let slot = Slot::of(b"key");
        for (participant, slot) in [(Participant::Slot(slot), Some(slot)), (Participant::Shard { name: "a".into(), db: 0 }, None)] {
            let keys = [&b"key"[..], b"a longer one", b""];
            let mut out = Vec::new();
            write_exists(&mut out, slot, keys.into_iter());
            let mut words: Vec<Bytes> = vec![Bytes::from_static(b"EXISTS")];
            words.extend(keys.iter().map(|key| exclusive_lock(&participant, key)));
            assert_eq!(out, Request::new(&words).bytes()[..]);
        }
    }
}
