//! The integration tests: one binary, which links once, with a module for each subject.
//!
//! They run against real servers and the real `weft` binary. [`support`] starts these on ports of their own, so that all tests can run in
//! parallel. `make test` installs what the tests need.

#![expect(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod commands;
mod compose;
mod docs;
mod faults;
mod libraries;
mod ops;
mod server;
mod support;
mod support_works;
mod swarm;
mod tidy;
mod topology;
mod txn;
