//! The names of locks, and the native commands that check them.
//!
//! A lock is on a key, or on a group of keys by the group's name ([`part::batch`](super::part::batch)). Neither locks nor records
//! distinguish the two, so a resolver needs no affinity rules.

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::resp::{Request, write_head};
use weft_redis::slot::Slot;
use weft_routing::route::{Reach, Routed};
use weft_settings::affinity::Affinity;

use super::fields::Fields;
use super::internal_keys::{self, EXCLUSIVE, SHARED, write_name};
use super::{Batch, KeyLock, Participant, guarded};

/// The locks that may block a batch: readers check the x-locks, writers check both.
#[derive(Clone, Debug)]
pub struct LockKeys {
    locks: Vec<Bytes>,
    /// Watched in place of the locks.
    lock_set: Option<Bytes>,
}

impl LockKeys {
    /// The locks that may block `batch`.
    pub fn against(batch: &Batch) -> Self {
        Self::of(&batch.participant, &batch.keys)
    }

    /// The same, but if they are many, the participant's [lock set](super::lock_set) is watched instead. The lock set also notices locks on
    /// other keys. But a server compares each key of a WATCH with all that the connection watches already.
    pub fn lightly(batch: &Batch) -> Self {
        let locks = Self::against(batch);
        if locks.locks.len() > WATCHED_MAX { locks.by_lock_set(&batch.participant) } else { locks }
    }

    /// The same, watched by the lock set of `participant`.
    pub fn by_lock_set(self, participant: &Participant) -> Self {
        Self { lock_set: Some(internal_keys::lock_set(participant)), ..self }
    }

    /// The locks that may block a transaction on `keys`.
    pub fn of(participant: &Participant, keys: &[KeyLock]) -> Self {
        let mut locks = guarded::locks(participant, keys);
        if locks.is_empty() {
            // WATCH and EXISTS need a key, in the participant's own slot. A lock of the empty key will do.
            locks.push(internal_keys::exclusive_lock(participant, b""));
        }
        Self { locks, lock_set: None }
    }

    /// `WATCH` of the locks, then their check. In this order a new lock is either found or breaks the watch.
    pub fn watch_and_look(&self) -> [Request; 2] {
        [named(b"WATCH", self.watched()), self.exists()]
    }

    fn watched(&self) -> impl Iterator<Item = &Bytes> {
        self.lock_set.iter().chain(self.locks.iter().filter(|_| self.lock_set.is_none()))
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

pub(crate) fn named<'a>(command: &'a [u8], keys: impl Iterator<Item = &'a Bytes>) -> Request {
    let words: SmallVec<&[u8], 8> = std::iter::once(command).chain(keys.map(|key| &key[..])).collect();
    Request::new(&words)
}

/// Hot: appends `EXISTS` of the x-locks of `keys` and their groups to `out`, without building the names first. Returns how many
/// locks it names.
#[inline]
pub fn write_exists<'a>(out: &mut Vec<u8>, slot: Option<Slot>, affinity: &Affinity, keys: impl Iterator<Item = &'a [u8]> + Clone) -> usize {
    let (count, groups) =
        keys.clone().fold((0, 0), |(count, groups), key| (count + 1, groups + usize::from(affinity.group(key).is_some())));
    write_head(out, b'*', 1 + count + groups);
    out.extend_from_slice(b"$6\r\nEXISTS\r\n");
    for key in keys {
        write_name(out, slot, EXCLUSIVE, key);
        if groups > 0
            && let Some(group) = affinity.group(key)
        {
            write_name(out, slot, EXCLUSIVE, group);
        }
    }
    count + groups
}

/// Hot: appends an `HDEL` of the x-lock of `key` at a static shard. Like `EXISTS`, it changes nothing, and answers 0 only if the lock is
/// free: a lock is no hash. Unlike `EXISTS`, a replica refuses it.
#[inline]
pub(crate) fn write_hdel(out: &mut Vec<u8>, key: &[u8]) {
    out.extend_from_slice(b"*3\r\n$4\r\nHDEL\r\n");
    write_name(out, None, EXCLUSIVE, key);
    out.extend_from_slice(b"$0\r\n\r\n");
}

/// Hot: the locks that may block `call`, as a packed list. The call may write all of its keys, and reaches no further than their groups.
pub(crate) fn pack_against(affinity: &Affinity, call: &Routed) -> Fields {
    let mut locks = SmallVec::<(&[u8], &[u8]), 16>::new();
    let mut last_group = None;
    for key in call.key_names() {
        if let Some(group) = affinity.group(key)
            && last_group.replace(group) != Some(group)
        {
            locks.push((EXCLUSIVE, group));
            if call.reach != Reach::Keys {
                locks.push((SHARED, group));
            }
        }
        locks.push((EXCLUSIVE, key));
        locks.push((SHARED, key));
    }
    // The names depend only on the slot.
    let at = match call.place.slot {
        Some(slot) => Participant::Slot(slot, 0),
        None => Participant::Shard { name: Default::default(), db: 0 },
    };
    let mut list = Fields::default();
    list.list(locks.len());
    for (kind, name) in &locks {
        list.name(&at, kind, name);
    }
    list
}

/// With more locks than this, the lock set is watched. A Redis 7.0 takes 20 microseconds to watch 32 keys, 200 for 128, and a second for
/// 8,192.
const WATCHED_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::internal_keys::exclusive_lock;

    #[test]
    fn the_hot_form_names_the_same_locks() {
        let slot = Slot::of(b"key");
        for (participant, slot) in [(Participant::Slot(slot, 0), Some(slot)), (Participant::Shard { name: "a".into(), db: 0 }, None)] {
            let keys = [&b"key"[..], b"a longer one", b""];
            let mut out = Vec::new();
            write_exists(&mut out, slot, &Affinity::default(), keys.into_iter());
            let mut words: Vec<Bytes> = vec![Bytes::from_static(b"EXISTS")];
            words.extend(keys.iter().map(|key| exclusive_lock(&participant, key)));
            assert_eq!(out, Request::new(&words).bytes()[..]);
        }
    }
}
