//! Connections that carry the requests of all sessions of a worker, many at a time.

pub(super) mod batch;
pub(super) mod call;
pub(super) mod flush_delay;
mod lock_set_backoff;
pub(super) mod replica_wait_conn;
pub(super) mod shared;
pub(super) mod write_batcher;
