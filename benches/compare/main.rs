//! `cargo bench --bench compare`: weft beside direct Redis, twemproxy and Envoy, on this machine, in one run.
//!
//! A figure from one machine says little about another, and a small shared machine drifts within minutes. So the bench never compares
//! figures across runs. Every round measures all targets of a workload, one after the other (A, B, C, A, B, C …). A ratio compares
//! neighbours of the same round. The table shows the median over the rounds with its lowest and highest value.
//!
//! These parts are the same for all targets:
//! - **The generator** ([`load`]): this program again, as a child process with one thread, so that its CPU time is counted separately. It
//!   opens a fixed number of connections. Each is a closed loop: it sends one operation (or a pipeline of them), waits for all replies, and
//!   sends the next. The generator checks every reply; one error reply fails the cell, and the cell shows its text. The generator has a CPU
//!   to itself, and all measured processes share the others ([`cpus`]), unless `--anywhere` is given.
//! - **The shards**: plain `redis-server` processes without persistence. For single commands, all proxies stand before the *same* server.
//!   For transactions, every proxy stands before two servers of its own, since each proxy places keys its own way. The bench asks the
//!   servers where a key lives instead of imitating a proxy's hash. With `--cluster`, all proxies stand before the same cluster of
//!   three nodes, and `cluster.json` in the directory of `--out` gets the figures.
//! - **The proxies**: logs off, no TLS, two worker threads (`--workers`) for those that have threads; twemproxy has one by design. Each
//!   `target/*.rs` explains its configuration.
//!
//! How each figure is taken:
//! - *throughput*: operations finished in the window, divided by its length. The window starts after the warm-up. An operation is one
//!   command or one whole transaction; a pipeline of 16 is 16 operations.
//! - *p50, p99*: the time from sending an operation (its pipeline) to reading its last reply, from an HDR histogram of all operations.
//! - *CPU per operation*: on-CPU time of all threads of the process ([`procfs`]) over the same window, divided by the same operations. The
//!   shards' figure is the sum over the servers behind the target. *Both* is the sum of proxy and shards: what an operation costs in total.
//! - *stolen* (in the JSON): the CPU time that a virtual machine's host took away meanwhile. A window that lost more than 2 % is measured
//!   again, for any target, five times at most.
//! - *× direct*, *× one shard*, *× best peer*: the ratio to that cell, round by round; the table shows the median of the ratios.
//!
//! This program does more jobs. [`sweep`] shows how each target does as one thing grows. [`scale`] measures single commands that are
//! a hundred times as large as usual. [`cost`] counts instructions instead of time. [`ways`] measures what each
//! optimization gains, and [`replicas`] what the wait for replicas costs. [`idle`] measures many wefts without clients,
//! and [`sidecars`] 16 wefts with a few clients each. [`sidecars::one_connection`] measures one client with many requests in flight,
//! and [`sidecars::order`] the price of their order.
//! [`sidecars::capacity`] shows when sharding pays.
//!
//! The bench tests whether a target supports a workload instead of assuming it ([`probe`]). A complete run writes the figures that the
//! documentation shows (`latest.json`) to `benches/results/`. A run narrowed by `--only` writes only to the
//! directory of `--out`. Both write their samples to `target/tmp/samples/`.

#![cfg_attr(
    test,
    allow(dead_code, unused_imports, reason = "cargo sets cfg(test) without libtest here: the tests vanish, their helpers stay")
)]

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
mod replicas;
mod reshard;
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

use std::fs;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;

use crate::args::{Args, CompareArgs, Job};
use crate::results::Results;

fn main() -> anyhow::Result<ExitCode> {
    match std::env::args().nth(1).as_deref() {
        Some(load::CHILD_ARGUMENT) => return load::child(),
        Some(cost::CHILD_ARGUMENT) => return cost::child(),
        _ => {}
    }
    let args = Args::parse();
    match &args.job {
        Some(Job::Sweep(args)) => sweep::run(args).map(|()| ExitCode::SUCCESS),
        Some(Job::Scale(args)) => scale::run(args).map(|()| ExitCode::SUCCESS),
        Some(Job::Reshard(args)) => reshard::run(args).map(|()| ExitCode::SUCCESS),
        Some(Job::Replicas(window)) => replicas::run(window).map(|()| ExitCode::SUCCESS),
        Some(Job::Ways(args)) => ways::run(args).map(|()| ExitCode::SUCCESS),
        Some(Job::Sidecars(args)) => sidecars::run(args),
        Some(Job::OneConnection(args)) => sidecars::one_connection::run(args),
        Some(Job::Order(args)) => sidecars::order::run(args).map(|()| ExitCode::SUCCESS),
        Some(Job::Capacity(args)) => sidecars::capacity::run(args).map(|()| ExitCode::SUCCESS),
        Some(Job::Idle(args)) => idle::run(args),
        Some(Job::Cost(args)) => cost::run(args),
        None => compare(&args.compare).map(|()| ExitCode::SUCCESS),
    }
}

fn compare(args: &CompareArgs) -> anyhow::Result<()> {
    let selection = args.selection()?;
    if args.list {
        print!("{}", args::listing());
        return Ok(());
    }
    let results = run::run(args, &selection)?;
    print!("{}", table::render(&results));
    if let Some(directory) = args.output_directory() {
        write(&results, args.stage.cluster, &directory).with_context(|| format!("writing to {}", directory.display()))?;
        eprintln!("written to {}", directory.display());
    }
    Ok(())
}

fn write(results: &Results, is_cluster: bool, directory: &std::path::Path) -> anyhow::Result<()> {
    let name = if is_cluster { "cluster.json" } else { "latest.json" };
    let samples = args::samples_directory();
    fs::create_dir_all(&samples)?;
    fs::write(samples.join(name), results.to_json().to_string())?;
    fs::create_dir_all(directory)?;
    fs::write(directory.join(name), results.record())?;
    Ok(())
}
