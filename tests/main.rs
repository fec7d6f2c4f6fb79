//! The integration tests: one binary, which links once, with a module for each subject.
//!
//! They run against real servers and the real `weft` binary. [`support`] starts these on ports of their own, so that all tests can run in
//! parallel. `make test` installs what the tests need.

#![expect(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod admin;
mod affinity;
mod backup;
mod blocking;
mod bullmq;
mod busy;
mod celery;
mod channels_redis;
mod clients;
mod command_table;
mod commands;
mod compose;
mod configuring;
mod contention;
mod deploy;
mod descriptors;
mod doctor;
mod dramatiq;
mod dumps;
mod faults;
mod flush;
mod full_memory;
mod fuzz;
mod hand_over;
mod keyspace;
mod learnt_commands;
mod managing_clients;
mod memory;
mod migrate;
mod monitor;
mod multi;
mod operators;
mod paused_writes;
mod permissions;
mod pipelines;
mod placement;
mod primaries;
mod proxy_protocol;
mod pubsub;
mod python;
mod readme;
mod replicas;
mod reshard;
mod rq;
mod script_reply;
mod scripts;
mod server_commands;
mod services;
mod settings;
mod sidecars;
mod silence;
mod slow_log;
mod starting;
mod stopping;
mod support;
mod support_works;
mod switch_model;
mod tidy;
mod tls;
mod tokens;
mod tracking;
mod troubled_servers;
mod twemproxy;
mod users;
mod without_file;
