//! `make bench-capacity`: how many requests some static shards can serve, as a multiple of what one Redis can.
//!
//! A Redis is saturated when its one core is, and shards are saturated when the busiest of them is. A small machine cannot give each shard
//! a core, so the capacity is derived from CPU time. It is one server's CPU time for each request, divided by the busiest shard's CPU time
//! for each request of the whole load. Both windows are of the same round. The CPU time of weft itself does not count.
//!
//! A shard's timers and the wefts' health checks take about a percent of a core at any load. Here a shard may get only a few percent in
//! all, so that time is measured without clients, and subtracted.
//!
//! There are 16 clients for each shard. So each of 16 sidecars has about one request in flight to a shard, and little to batch.
//!
//! Each window has new wefts. They delete a transaction's records five to eight seconds after its reply, so a window includes that work
//! only after a warm-up of that length.

mod plot;

use std::fs;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::site::{Kind, Shards};
use super::work::{self, Work};
use crate::args::{CapacityArgs, Window};
use crate::machine::Machine;
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures and their plot.
pub(crate) fn run(args: &CapacityArgs) -> Result<()> {
    let machine = Machine::look(&[Target::Direct, Target::WeftStrict]);
    let server = Shards::start(Kind::Server, false)?;
    let mut groups = Vec::new();
    for count in SHARD_COUNTS {
        groups.push(Shards::start_with_count(Kind::Static, count, false)?);
    }
    let baseline = Setup::new(&server, 0)?;
    let mut setups = Vec::new();
    for (wefts, _) in DEPLOYMENTS {
        for shards in &groups {
            setups.push(Setup::new(shards, wefts)?);
        }
    }
    println!("transfers  wefts  shards  capacity (lowest to highest)");
    let mut rows = Vec::new();
    for percent in TRANSFER_PERCENTS {
        for row in measure(percent, &baseline, &setups, &args.window)? {
            let Spread { median, min, max } = row.capacity;
            println!("{percent:>7} %{:>7}{:>8}{median:>10.2} ({min:.2} to {max:.2})", row.wefts, row.shards);
            rows.push(row);
        }
    }
    results::write_rows(&args.out.join("capacity.json"), &machine, &args.window, &rows)?;
    Ok(fs::write(args.out.join("capacity.svg"), plot::render(&rows))?)
}

/// A point of the plot.
#[derive(Serialize)]
struct Row {
    transfer_percent: usize,
    wefts: usize,
    shards: usize,
    /// As a multiple of one server's.
    capacity: Spread,
}

/// Some wefts in front of some shards, or none in front of one server.
struct Setup<'a> {
    shards: &'a Shards,
    wefts: usize,
    /// The share of a core that a shard uses while there are no clients.
    idle_share: f64,
}

impl<'a> Setup<'a> {
    fn new(shards: &'a Shards, wefts: usize) -> Result<Self> {
        let _proxies = shards.deploy("", Target::WeftStrict, wefts)?;
        Ok(Self { shards, wefts, idle_share: shards.idle_share()? })
    }

    /// Runs one window. Returns the CPU time that the load adds to the busiest shard, divided by the requests of all clients.
    fn busiest_cpu_us(&self, work: &Work, window: &Window) -> Result<f64> {
        let proxies = self.shards.deploy("", Target::WeftStrict, self.wefts)?;
        let sample = self.shards.load(work, &proxies, window)?;
        let idle_us = self.idle_share * sample.seconds * 1e6 / sample.operations as f64;
        ensure!(
            sample.busiest_shard_cpu_us > idle_us,
            "the load is too small to measure on {} shards: is the machine busy?",
            self.shards.count()
        );
        Ok(sample.busiest_shard_cpu_us - idle_us)
    }
}

/// Compares each of `setups` with `baseline`, under a load with this share of transfers.
fn measure(transfer_percent: usize, baseline: &Setup<'_>, setups: &[Setup<'_>], window: &Window) -> Result<Vec<Row>> {
    let work = work::mixture("capacity", "GETs, SETs and transfers", transfer_percent);
    let mut capacities: Vec<Vec<f64>> = vec![Vec::new(); setups.len()];
    for _ in 0..window.rounds {
        let alone = baseline.busiest_cpu_us(&work, window)?;
        for (setup, rounds) in setups.iter().zip(&mut capacities) {
            rounds.push(alone / setup.busiest_cpu_us(&work, window)?);
        }
    }
    let mut rows = Vec::new();
    for (setup, rounds) in setups.iter().zip(capacities) {
        let capacity = Spread::of(rounds).context("no round has run")?.rounded();
        rows.push(Row { transfer_percent, wefts: setup.wefts, shards: setup.shards.count(), capacity });
    }
    Ok(rows)
}

const SHARD_COUNTS: [usize; 4] = [2, 4, 8, 16];
const TRANSFER_PERCENTS: [usize; 4] = [0, 1, 5, 20];

/// The number of wefts, and its title in the plot.
const DEPLOYMENTS: [(usize, &str); 2] = [(1, "Shared tier: all clients on one weft"), (16, "Sidecars: the same clients on 16 wefts")];
