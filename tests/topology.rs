//! How weft finds its shards, and follows them when they change.

mod names;
pub(crate) mod primaries;
mod replicas;
mod services;
mod sidecars;
mod starting;
mod twemproxy;
