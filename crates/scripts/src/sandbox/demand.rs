//! When a script is due for a sandbox of its own at a shard, in place of the [runner].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;
use weft_routing::slot_map::ShardId;

use super::runner;

/// How often a script has run in the runner, and which shards have its own sandbox.
#[derive(Debug)]
pub struct Demand {
    /// All sandboxes of the script share this count.
    calls: Arc<AtomicUsize>,
    /// From so many calls on, weft asks a shard for room.
    first_due: usize,
    shards: Mutex<HashMap<ShardId, Standing>>,
}

/// What a shard has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Loaded,
    /// It had no room. weft asks again when the script has so many calls.
    DueAt(usize),
}

impl Demand {
    /// For the script `source`, which has had so many `calls`.
    pub(super) fn new(source: &[u8], calls: &Arc<AtomicUsize>) -> Self {
        Self { calls: Arc::clone(calls), first_due: runner::calls_max(source), shards: Mutex::default() }
    }

    /// Counts a call in the runner.
    pub(super) fn count_call(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether `shard` has got the script's own sandbox.
    pub(super) fn is_loaded_at(&self, shard: ShardId) -> bool {
        self.shards().get(&shard) == Some(&Standing::Loaded)
    }

    /// Whether it is time to ask `shard` for room.
    pub fn is_due_at(&self, shard: ShardId) -> bool {
        match self.shards().get(&shard) {
            None => self.calls() >= self.first_due,
            Some(Standing::DueAt(calls)) => self.calls() >= *calls,
            Some(Standing::Loaded) => false,
        }
    }

    /// Records the answer of `shard`.
    pub fn note(&self, shard: ShardId, is_loaded: bool) {
        let standing = if is_loaded { Standing::Loaded } else { Standing::DueAt((self.calls() + 1).next_multiple_of(BUSY_CALLS)) };
        self.shards().insert(shard, standing);
    }

    /// Whether the script may use the whole budget of a shard.
    pub fn is_busy(&self) -> bool {
        self.calls() >= BUSY_CALLS
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    fn shards(&self) -> MutexGuard<'_, HashMap<ShardId, Standing>> {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A script with so many calls may use the whole budget.
const BUSY_CALLS: usize = 1000;
