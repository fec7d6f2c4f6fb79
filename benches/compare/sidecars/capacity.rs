//! `make bench NAME=capacity`: how many requests some static shards can serve, as a multiple of what one Redis can.
//!
//! A Redis is saturated when its one core is, and shards are saturated when the busiest of them is. A small machine cannot give each shard
//! a core, so the capacity is derived from CPU time. It is one server's CPU time for each request, divided by the busiest shard's CPU time
//! for each request of the whole load. The CPU time of weft itself does not count.
//!
//! The speed of a shared machine changes by a third within seconds. So the load alternates between the shards and the one server in
//! short slices, and both meet the same changes.
//!
//! A shard's timers and the wefts' health checks take about a percent of a core at any load. Here a shard may get only a few percent in
//! all, so that time is measured without clients, and subtracted.
//!
//! There are 16 clients for each shard. So each of 16 sidecars has about one request in flight to a shard, and little to batch.
//!
//! weft deletes a transaction's records five to eight seconds after its reply. After a warm-up of that length, a round deletes as many
//! records as it writes. The shards' CPU time is taken over the whole round, so deletions between the slices count too.

mod plot;

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use serde::Serialize;

use super::site::{Kind, Shards};
use super::work;
use crate::args::{CapacityArgs, Window};
use crate::load::{self, Order};
use crate::machine::Machine;
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures and their plot.
pub(crate) fn run(args: &CapacityArgs) -> Result<()> {
    let machine = Machine::look(&[Target::Direct, Target::WeftStrict]);
    let server = Shards::start(Kind::Server, false)?;
    println!("transfers  wefts  shards  capacity (lowest to highest)");
    let mut rows = Vec::new();
    for count in SHARD_COUNTS {
        let shards = Shards::start_with_count(Kind::Static, count, None)?;
        for (wefts, _) in DEPLOYMENTS {
            rows.extend(measure(&server, &shards, wefts, &args.window)?);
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

/// Compares so many `wefts` in front of `shards` with one `server`, for each share of transfers.
fn measure(server: &Shards, shards: &Shards, wefts: usize, window: &Window) -> Result<Vec<Row>> {
    let proxies = shards.deploy("", Target::WeftStrict, wefts)?;
    let idle_share = shards.idle_share()?;
    let mut rows = Vec::new();
    for transfer_percent in TRANSFER_PERCENTS {
        let work = work::mixture("capacity", "GETs, SETs and transfers", transfer_percent);
        let sharded = slice(shards.prepare(&work, &proxies, window)?, SHARDS_SLICE_SECONDS);
        let direct = slice(server.prepare(&work, &[], window)?, SERVER_SLICE_SECONDS);
        let mut point = Point { shards, idle_share, sharded, direct };
        // Without transfers there are no records to wait for.
        point.round(if transfer_percent > 0 { window.warmup_seconds } else { 0.0 })?;
        let rounds = (0..window.rounds).map(|_| point.round(window.seconds)).collect::<Result<Vec<_>>>()?;
        let capacity = Spread::of(rounds).context("no round has run")?.rounded();
        let Spread { median, min, max } = capacity;
        println!("{transfer_percent:>7} %{wefts:>7}{:>8}{median:>10.2} ({min:.2} to {max:.2})", shards.count());
        rows.push(Row { transfer_percent, wefts, shards: shards.count(), capacity });
    }
    Ok(rows)
}

/// `order` for one slice. It counts no commands, because asking for them would add to the shards' CPU time.
fn slice(order: Order, seconds: f64) -> Order {
    Order { seconds, warmup_seconds: SLICE_WARMUP_SECONDS, counted_shards: Vec::new(), ..order }
}

/// The same load for the shards and for one server.
struct Point<'a> {
    shards: &'a Shards,
    /// The share of a core that a shard uses while there are no clients.
    idle_share: f64,
    sharded: Order,
    direct: Order,
}

impl Point<'_> {
    /// Alternates between the two loads for at least so many `seconds`, and returns the capacity.
    fn round(&mut self, seconds: f64) -> Result<f64> {
        let begun = Instant::now();
        let before = self.shards.cpu_times()?;
        // What the requests that the shards have served would have cost one server.
        let mut direct_seconds = 0.0;
        loop {
            self.sharded.seed += 1;
            let sharded = load::once(&self.sharded)?.map_err(|why| anyhow!(why))?;
            let direct = load::once(&self.direct)?.map_err(|why| anyhow!(why))?;
            direct_seconds += sharded.operations_in_all as f64 * direct.shard_cpu_us / 1e6;
            if begun.elapsed().as_secs_f64() >= seconds {
                break;
            }
        }
        let used = self.shards.cpu_times()?.into_iter().zip(before).map(|(after, before)| after - before);
        let busiest_seconds = used.max().unwrap_or_default().as_secs_f64() - self.idle_share * begun.elapsed().as_secs_f64();
        ensure!(busiest_seconds > 0.0, "the load is too small to measure on {} shards: is the machine busy?", self.shards.count());
        Ok(direct_seconds / busiest_seconds)
    }
}

const SHARD_COUNTS: [usize; 3] = [2, 4, 8];
const TRANSFER_PERCENTS: [usize; 3] = [0, 1, 5];

const SHARDS_SLICE_SECONDS: f64 = 0.25;
const SERVER_SLICE_SECONDS: f64 = 0.08;
/// Enough for a server to accept the connections.
const SLICE_WARMUP_SECONDS: f64 = 0.01;

/// The number of wefts, and its title in the plot.
const DEPLOYMENTS: [(usize, &str); 2] = [(1, "Shared tier: all clients on one weft"), (16, "Sidecars: the same clients on 16 wefts")];
