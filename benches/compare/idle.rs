//! `make bench NAME=idle`: what many wefts without clients cost their shards, and how they start and return together.
//!
//! Each setup has three shards and wefts of its own ([`site`]), with one worker each. The kernel places all processes. The steps:
//! 1. The shards are observed without wefts.
//! 2. All wefts start at once, and each gets a burst of clients. The *start* lasts until each has served a key of each shard.
//! 3. After a pause, the shards are observed again. *CPU* and *commands* are the difference from step 1. *Connections* are counted each
//!    second; the figure is their median, divided by the wefts. All three are of the shard that has most.
//! 4. One shard is killed while a client of each weft keeps asking. The *return* lasts from the new server's start until each weft has
//!    served its key. That includes the two seconds in which a restarted node of a cluster refuses commands.
//!
//! The setups run one after the other, because the timers of hundreds of wefts already take a part of a small machine. With TLS, the
//! default of 200 wefts needs more than two cores.

mod site;

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Serialize;

use self::site::{Outage, Site, Start};
use crate::args::IdleArgs;
use crate::client::Client;
use crate::info::Info;
use crate::machine::Machine;
use crate::process::Server;
use crate::stats::Spread;
use crate::target::Target;
use crate::{procfs, results};

/// A kind of shards, and how weft connects to them.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) name: &'static str,
    is_cluster: bool,
    has_tls: bool,
}

/// Measures, and writes the figures. The exit code says whether all are within their limits.
pub(crate) fn run(args: &IdleArgs) -> Result<ExitCode> {
    let machine = Machine::look(&[Target::Direct, Target::WeftStrict]);
    let setups = SETUPS.into_iter().filter(|setup| args.only.is_empty() || args.only.iter().any(|only| only == setup.name));
    let rows = setups.map(|setup| measure(setup, args).context(setup.name)).collect::<Result<Vec<_>>>()?;
    print(&rows);
    if let Some(directory) = crate::args::output_directory(args.out.as_deref(), &args.only) {
        results::write_rows(&directory.join("idle.json"), &machine, args, &rows)?;
    }
    let misses: Vec<String> = rows.iter().flat_map(Row::misses).collect();
    misses.iter().for_each(|miss| eprintln!("{miss}"));
    Ok(if misses.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The figures of one setup.
#[derive(Default, Serialize)]
struct Row {
    setup: &'static str,
    start: Start,
    shard_cpu_percent: f64,
    connections_per_weft: f64,
    commands_per_weft_and_s: f64,
    rss_mb: f64,
    pss_mb: f64,
    outage: Outage,
}

/// What one shard did in a window.
struct Usage {
    cpu_percent: f64,
    commands_per_s: f64,
    connections: f64,
}

fn measure(setup: Setup, args: &IdleArgs) -> Result<Row> {
    eprintln!("{}: filling the shards", setup.name);
    let mut site = Site::new(setup, args.keys)?;
    let alone = side_by_side(&site.shards, |shard| observe(shard, args.seconds.min(ALONE_SECONDS)))?;
    eprintln!("starting {} wefts", args.wefts);
    let mut row = Row { setup: setup.name, start: site.start_wefts(args.wefts)?, ..Row::default() };
    site.burst().context("the burst")?;
    eprintln!("waiting {} s, then measuring {} s", args.settle_seconds, args.seconds);
    thread::sleep(Duration::from_secs(args.settle_seconds));
    let (idle, wefts) = (side_by_side(&site.shards, |shard| observe(shard, args.seconds))?, f64::from(args.wefts));
    let most = |of: fn(&Usage) -> f64| idle.iter().zip(&alone).map(|(idle, alone)| of(idle) - of(alone)).fold(0.0, f64::max);
    row.shard_cpu_percent = most(|usage| usage.cpu_percent);
    row.connections_per_weft = most(|usage| usage.connections) / wefts;
    row.commands_per_weft_and_s = most(|usage| usage.commands_per_s) / wefts;
    for weft in &site.wefts {
        let [rss, pss] = procfs::memory(weft.id()).context("a weft is gone")?.map(|bytes| bytes as f64 / 1e6 / wefts);
        row.rss_mb += rss;
        row.pss_mb += pss;
    }
    eprintln!("killing a shard");
    Ok(Row { outage: site.outage(Duration::from_secs(args.down_seconds))?, ..row })
}

fn observe(shard: &Server, seconds: u64) -> Result<Usage> {
    let mut client = Client::connect(shard.address())?;
    let (first, cpu, start) = (Info::ask(&mut client)?, procfs::cpu_time(&[shard.id()])?, Instant::now());
    let (mut last, mut connections) = (first, Vec::new());
    for _ in 0..seconds {
        thread::sleep(Duration::from_secs(1));
        last = Info::ask(&mut client)?;
        connections.push(last.connections);
    }
    Ok(Usage {
        cpu_percent: 100.0 * procfs::cpu_time(&[shard.id()])?.saturating_sub(cpu).div_duration_f64(start.elapsed()),
        commands_per_s: (last.commands - first.commands) / start.elapsed().as_secs_f64(),
        connections: Spread::of(connections).context("the window is empty")?.median,
    })
}

/// Runs `act` for all `items`, each in a thread.
fn side_by_side<I: Send, T: Send>(items: impl IntoIterator<Item = I>, act: impl Fn(I) -> Result<T> + Sync) -> Result<Vec<T>> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| act(item))).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a thread has died")?).collect()
    })
}

impl Row {
    /// Each figure with its title and its limit.
    fn figures(&self) -> [(&'static str, f64, Option<f64>); 10] {
        [
            ("start: s until all serve", self.start.seconds, None),
            ("start: longest PING in ms", self.start.ping_ms, Some(PING_MS_MAX)),
            ("idle: % of a shard's core", self.shard_cpu_percent, Some(2.0)),
            ("idle: connections of a weft at a shard", self.connections_per_weft, Some(2.0)),
            ("idle: its commands there in a second", self.commands_per_weft_and_s, None),
            ("idle: its RSS in MB", self.rss_mb, None),
            ("idle: its PSS in MB", self.pss_mb, None),
            ("outage: % of another shard's core", self.outage.shard_cpu_percent, None),
            ("outage: longest PING in ms", self.outage.ping_ms, Some(PING_MS_MAX)),
            ("return: s until all serve", self.outage.return_seconds.unwrap_or(f64::INFINITY), Some(5.0)),
        ]
    }

    fn misses(&self) -> Vec<String> {
        let miss = |(title, figure, limit): (_, f64, Option<f64>)| {
            limit.filter(|limit| figure > *limit).map(|limit| format!("{}, {title}: {figure:.3} exceeds {limit}", self.setup))
        };
        self.figures().into_iter().filter_map(miss).collect()
    }
}

fn print(rows: &[Row]) {
    println!("{:<40}{}{:>8}", "", rows.iter().map(|row| format!("{:>13}", row.setup)).collect::<String>(), "limit");
    for (index, (title, _, limit)) in Row::default().figures().into_iter().enumerate() {
        let cells: String = rows.iter().map(|row| format!("{:>13.2}", row.figures()[index].1)).collect();
        println!("{title:<40}{cells}{:>8}", limit.map(|limit| limit.to_string()).unwrap_or_default());
    }
}

pub(crate) const SETUPS: [Setup; 4] = [
    Setup { name: "static", is_cluster: false, has_tls: false },
    Setup { name: "static-tls", is_cluster: false, has_tls: true },
    Setup { name: "cluster", is_cluster: true, has_tls: false },
    Setup { name: "cluster-tls", is_cluster: true, has_tls: true },
];

/// A server's own chores repeat at least once a second, so a short window shows them.
const ALONE_SECONDS: u64 = 15;

/// A shard counts as down if it is silent for weft's default `reply_timeout_ms`.
const PING_MS_MAX: f64 = 5000.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_above_its_limit_is_a_miss_and_so_is_a_weft_that_never_returns() {
        let good =
            || Row { connections_per_weft: 2.0, outage: Outage { return_seconds: Some(5.0), ..Outage::default() }, ..Row::default() };
        assert!(good().misses().is_empty());
        assert_eq!(Row { connections_per_weft: 2.01, shard_cpu_percent: 2.01, ..good() }.misses().len(), 2);
        assert_eq!(Row { outage: Outage::default(), ..good() }.misses().len(), 1);
    }
}
