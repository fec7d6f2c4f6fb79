//! The functions that this process has fetched from the shards. A full table is emptied, and the next calls fill it again.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::source::Source;

use super::stamp::Stamp;
use crate::scripts::{SCRIPTS_BYTES_MAX, SCRIPTS_MAX};

/// The latest version of each function, by its name as clients spell it.
#[derive(Debug, Default)]
pub(super) struct FetchedFunctions(Mutex<Entries>);

/// A function, as it was last seen.
#[derive(Clone, Debug)]
pub(super) struct Fetched {
    pub(super) library: Bytes,
    pub(super) source: Source,
    /// That of its text, which has the whole library.
    pub(super) digest: Bytes,
}

#[derive(Debug, Default)]
struct Entries {
    /// With each function, when each shard was known to have that version.
    by_name: HashMap<Bytes, (Fetched, HashMap<ShardId, Stamp>)>,
    bytes: usize,
}

impl FetchedFunctions {
    /// The function `name`, and the latest stamp with which `shard` had it.
    pub(super) fn get(&self, name: &[u8], shard: ShardId) -> Option<(Fetched, Option<Stamp>)> {
        let entries = self.lock();
        let (function, stamps) = entries.by_name.get(name)?;
        Some((function.clone(), stamps.get(&shard).cloned()))
    }

    /// Notes that `shard` has had `function` under `name`, at `stamp` or later.
    pub(super) fn insert(&self, name: &[u8], function: &Fetched, shard: ShardId, stamp: Option<Stamp>) {
        let stamp = stamp.map(|stamp| (shard, stamp));
        let mut entries = self.lock();
        if let Some((known, stamps)) = entries.by_name.get_mut(name)
            && known.source == function.source
        {
            known.library = function.library.clone();
            stamps.extend(stamp);
            return;
        }
        let bytes = function.source.text().len();
        if entries.by_name.len() >= SCRIPTS_MAX || entries.bytes + bytes > SCRIPTS_BYTES_MAX {
            *entries = Entries::default();
        }
        entries.bytes += bytes;
        entries.by_name.insert(Bytes::copy_from_slice(name), (function.clone(), HashMap::from_iter(stamp)));
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
