//! weft: a Redis proxy whose MULTI/EXEC is atomic and isolated across shards.
//!
//! This crate is the command line. The proxy itself is in `crates/`, and `docs/internals/architecture.md` is the guide to it. All crates
//! are internal to the program, and no interface for others.

pub mod cli;
pub mod dev;
pub mod telemetry;
