//! Commands without keys: those that weft answers itself, those for all shards, and the operator's `WEFT` commands.

pub(crate) mod all_shards;
pub mod local;
pub(crate) mod operator;
