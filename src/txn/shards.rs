//! The shards, as transactions reach them.

pub(super) mod durable;
pub(super) mod target;
