//! When a script is due for a sandbox of its own at a shard, in place of the [runner].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;
use weft_routing::slot_map::ShardId;

use super::runner;

/// How often a script has run in the runner, and which shards have its own sandbox.
#[derive(Debug)]
pub struct Demand {
    /// The sandboxes for restricted users and for others share this count.
    calls: Arc<AtomicUsize>,
    /// From so many calls on, weft asks a shard for room.
    first_due: usize,
    /// From so many calls on, the script may use the whole budget.
    busy_calls: usize,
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
        let busy_calls = (BUSY_BYTES / source.len().max(1)).clamp(BUSY_CALLS_MIN, BUSY_CALLS_MAX);
        Self { calls: Arc::clone(calls), first_due: runner::calls_max(source), busy_calls, shards: Mutex::default() }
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
        let standing = if is_loaded { Standing::Loaded } else { Standing::DueAt((self.calls() + 1).next_multiple_of(self.busy_calls)) };
        self.shards().insert(shard, standing);
    }

    /// Whether the script may use the whole budget of a shard.
    pub fn is_busy(&self) -> bool {
        self.calls() >= self.busy_calls
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    fn shards(&self) -> MutexGuard<'_, HashMap<ShardId, Standing>> {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Each call in the runner sends the script's text, which for a function is its whole library. A script is busy after so many bytes.
const BUSY_BYTES: usize = 4 * 1024 * 1024;
const BUSY_CALLS_MIN: usize = 16;
const BUSY_CALLS_MAX: usize = 1000;
