//! Finds the shards, and keeps connections to them. A module imports only from those below it.
//!
//! | module | contents |
//! |---|---|
//! | [`sampler`] | finds the keys and shards of a request for the metrics and the slow log |
//! | [`upstream`] | a worker's connections to the shards |
//! | [`topology`] | which shard has which slot, learnt from a cluster or configured |
//! | [`transport`] | resolves names, and opens connections |

pub mod sampler;
pub mod topology;
pub mod transport;
pub mod upstream;
