//! The integration tests: one binary, which links once, with a module for each subject.
//!
//! They run against real servers and the real `weft` binary. [`support`] starts these on ports of their own, so that all tests can run in
//! parallel.
//!
//! Plain `cargo test` needs only one server on PATH, and nothing that is special to Linux. The feature `all-tests` adds the other modules,
//! and the single tests that are ignored without it. `make test-all` installs what these need.

#![expect(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![cfg_attr(not(feature = "all-tests"), allow(dead_code, reason = "some helpers serve only the modules of that feature"))]

mod commands;
#[cfg(feature = "all-tests")]
mod compose;
mod docs;
mod faults;
#[cfg(feature = "all-tests")]
mod libraries;
#[cfg(feature = "all-tests")]
mod ops;
#[cfg(all(feature = "all-tests", feature = "outbox"))]
mod outbox;
#[cfg(feature = "all-tests")]
mod server;
mod support;
mod support_works;
mod swarm;
mod tidy;
#[cfg(feature = "all-tests")]
mod topology;
mod txn;
