//! The way of a value: from its shard (`fetch`) to the shard that computes (`compute_shard`), and back (`written`, `trial`).

pub(super) mod compute_shard;
pub(super) mod fetch;
pub(super) mod image;
pub(super) mod trial;
pub(super) mod written;
