//! MULTI, EXEC, DISCARD, WATCH and UNWATCH, with Redis's guarantees, over keys on different shards.
//!
//! `behaviour` tests what the titles of Redis's `tests/unit/multi.tcl` promise. `refusal` tests what happens when a shard cannot do its
//! part. `watching` tests what breaks a WATCH and what does not, `parking` the same while many clients think.
//! `wire` compares the bytes: when each reply comes, and in which form. Some
//! of those titles are left out, because they need what weft does not support:
//!
//! - stale keys under WATCH, and lazily expired ones. These need `DEBUG SET-ACTIVE-EXPIRE`. Also, weft does not order commands against
//!   expiry, since a TTL runs on the clock of its shard;
//! - SWAPDB while keys are watched, which `keyspace` tests, and FLUSHALL in MULTI with an AOF, which a client does not see;
//! - the propagation of transactions to replicas (also of PUBLISH, SCRIPT LOAD, EVAL, XREADGROUP), REPLICAOF, and the state changes of
//!   replicas: a client sees no replication stream;
//! - MULTI with BGREWRITEAOF and CONFIG SET: weft refuses to queue these, which `refusal` tests;
//! - errors that Redis gives while it queues with full memory. weft asks the shards only at EXEC, and EXEC then fails as a whole if one of
//!   its commands needs memory. `full_memory` tests this.

mod behaviour;
mod denied;
mod parking;
mod refusal;
mod rights;
mod watching;
mod wire;
