//! The unit tests of the bench code. A bench target runs without libtest, so this test target compiles its modules once more.

#![allow(dead_code, reason = "only the tests of these modules run here")]

mod args;
mod client;
mod cluster;
mod cost;
mod cpus;
mod fleet;
mod idle;
mod info;
mod keyspace;
mod load;
mod machine;
mod operation;
mod probe;
mod process;
mod procfs;
mod records;
mod results;
mod run;
mod scale;
mod sidecars;
mod stats;
mod svg;
mod sweep;
mod table;
mod target;
mod ways;
mod workload;
