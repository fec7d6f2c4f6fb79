//! Shards that are no cluster: which server is the primary of each.

pub(super) mod lookup;
pub(super) mod primaries;
pub(super) mod sentinels;
