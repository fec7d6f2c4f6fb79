//! When a script is due for a sandbox of its own at a shard, in place of the [runner].

use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::HashMap;
use weft_routing::slot_map::ShardId;

use super::runner;

/// How often a script has run in the runner, and which shards have its own sandbox.
#[derive(Debug)]
pub struct Demand(Mutex<Counts>);

#[derive(Debug)]
struct Counts {
    calls: usize,
    /// From so many calls on, weft asks a shard for room.
    first_due: usize,
    shards: HashMap<ShardId, Standing>,
}

/// What a shard has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Loaded,
    /// It had no room. weft asks again when the script has so many calls.
    DueAt(usize),
}

impl Demand {
    /// For the script `source`, before its first call.
    pub fn new(source: &[u8]) -> Self {
        Self(Mutex::new(Counts { calls: 0, first_due: runner::calls_max(source), shards: HashMap::default() }))
    }

    /// Counts a call in the runner.
    pub fn count_call(&self) {
        self.lock().calls += 1;
    }

    /// Whether `shard` has got the script's own sandbox.
    pub fn is_loaded_at(&self, shard: ShardId) -> bool {
        self.lock().shards.get(&shard) == Some(&Standing::Loaded)
    }

    /// Whether it is time to ask `shard` for room.
    pub fn is_due_at(&self, shard: ShardId) -> bool {
        let counts = self.lock();
        match counts.shards.get(&shard) {
            None => counts.calls >= counts.first_due,
            Some(Standing::DueAt(calls)) => counts.calls >= *calls,
            Some(Standing::Loaded) => false,
        }
    }

    /// Records the answer of `shard`.
    pub fn note(&self, shard: ShardId, is_loaded: bool) {
        let mut counts = self.lock();
        let standing = if is_loaded { Standing::Loaded } else { Standing::DueAt((counts.calls + 1).next_multiple_of(BUSY_CALLS)) };
        counts.shards.insert(shard, standing);
    }

    /// Whether the script may use the whole budget of a shard.
    pub fn is_busy(&self) -> bool {
        self.lock().calls >= BUSY_CALLS
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A script with so many calls may use the whole budget.
const BUSY_CALLS: usize = 1000;
