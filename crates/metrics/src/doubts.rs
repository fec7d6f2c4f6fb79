//! The transactions that hold locks at the shards although their lease is over, and those that shards have lost.

use std::time::{Duration, SystemTime};

/// What the last look at the shards has found. No reset of the counters changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Doubts {
    /// How many transactions are in doubt.
    pub count: u64,
    /// When the oldest of them started.
    pub since: Option<SystemTime>,
}

impl Doubts {
    /// The age of the oldest, which also grows between two looks; zero if there is none.
    pub fn oldest_age(&self) -> Duration {
        self.since.and_then(|since| since.elapsed().ok()).unwrap_or_default()
    }
}

/// The losses that weft has noted at the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Committed transactions of which a shard has lost its part.
    pub torn: u64,
    /// Whether more transactions may be torn than weft can list.
    pub has_unvouched: bool,
}
