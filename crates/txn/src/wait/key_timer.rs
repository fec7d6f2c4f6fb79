//! Charges the time of a wait to the keys that it was for, which `WEFT HOTKEYS` then lists.
//!
//! A latch belongs to one key. A shard does not say which key it found locked, so that wait counts for all of the request's keys there.
//! The contended key still comes first in the list, because it is in every such request.

use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use weft_routing::route::{self, Place};

use super::Waits;
use super::latch::Want;
use crate::protocol::part::{self, Parts};
use crate::protocol::{Batch, KeyLock};
use crate::shards::Shards;

/// A wait for some keys, which ends when this is dropped.
pub(crate) struct KeyTimer {
    shards: Rc<Shards>,
    keys: Vec<(Place, Bytes)>,
    begun: Instant,
}

/// What a request takes latches for. A latch has only a number, so its key is searched here, and only if the request has to wait.
pub(crate) trait LatchedKeys {
    fn latched_keys(&self) -> impl Iterator<Item = (Place, &[u8])>;
}

impl Waits {
    /// Times a wait for `keys`.
    pub(crate) fn time_keys(&self, keys: impl IntoIterator<Item = (Place, Bytes)>) -> KeyTimer {
        KeyTimer { shards: Rc::clone(&self.shards), keys: keys.into_iter().take(KEYS_MAX).collect(), begun: Instant::now() }
    }

    /// Times a wait for the latch `taken`, which belongs to one of `keys`.
    pub(crate) fn time_latch(&self, keys: &(impl LatchedKeys + ?Sized), taken: Want) -> KeyTimer {
        let found = keys.latched_keys().find(|(place, key)| self.latches.number(place, key) == taken.number);
        self.time_keys(found.map(|(place, key)| (place, Bytes::copy_from_slice(key))))
    }

    /// Times a wait for a lock that `batch` has met at its shard.
    pub(super) fn time_batch(&self, batch: &Batch) -> KeyTimer {
        let map = self.shards.upstreams.map();
        let place = part::place(&map, &batch.participant);
        let locks = &batch.keys[..batch.keys.len().min(KEYS_MAX)];
        // Each key also takes a shared lock on its group, which would list the same wait twice.
        let is_shared_group = |lock: &KeyLock| {
            !lock.is_exclusive()
                && locks.iter().any(|other| other.key != lock.key && map.affinity().group(&other.key) == Some(&lock.key[..]))
        };
        self.time_keys(locks.iter().filter(|lock| !is_shared_group(lock)).filter_map(|lock| Some((place?, lock.key.clone()))))
    }
}

impl KeyTimer {
    /// The first of its keys.
    pub(crate) fn key(&self) -> Option<(Place, Bytes)> {
        self.keys.first().cloned()
    }
}

impl Drop for KeyTimer {
    fn drop(&mut self) {
        let map = self.shards.upstreams.map();
        let now = Instant::now();
        for (place, key) in &self.keys {
            if let Some(shard) = map.shard(place.shard)
                && !route::is_internal(key)
            {
                self.shards.counts.note_lock_wait(key, &shard.name, self.begun, now);
            }
        }
    }
}

impl LatchedKeys for Parts {
    fn latched_keys(&self) -> impl Iterator<Item = (Place, &[u8])> {
        self.iter().flat_map(|(place, part)| {
            let used = part.commands.iter().flat_map(|(_, command)| command.key_names());
            let checked = part.watched.iter().chain(part.conditions.iter().map(|condition| &condition.key));
            used.chain(checked.map(|key| &key[..])).map(|key| (*place, key))
        })
    }
}

impl LatchedKeys for [(Place, Batch)] {
    fn latched_keys(&self) -> impl Iterator<Item = (Place, &[u8])> {
        self.iter().flat_map(|(place, batch)| batch.keys.iter().map(|lock| (*place, &lock.key[..])))
    }
}

/// For how many keys one wait counts.
const KEYS_MAX: usize = 16;
