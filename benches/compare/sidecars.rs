//! `make bench ARGS=sidecars`: the same clients through one weft and through 16, beside a plain server and as many peers.
//!
//! The peer is twemproxy before three static shards, and predixy before a cluster of three. Each proxy has one worker. Each window has
//! new proxies and new keys ([`site`]). A round measures all cells of one [`work`], and a ratio compares two windows of the same round.
//!
//! Rates and CPU times are taken as in the comparison. *Commands* are counted by the shards, with those inside scripts. *Connections* are
//! those of one proxy at one shard at the window's end, as a mean.
//!
//! weft deletes records five seconds after the reply. The first round of a cell waits for that, and measures it. This *deferred* cost is part
//! of the CPU times and the commands of each round, but not of the rate.

pub(crate) mod capacity;
pub(crate) mod one_connection;
pub(crate) mod order;
mod site;
mod work;

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;

use self::site::{Cost, Shards};
use self::work::Work;
use crate::args::{SidecarsArgs, Window};
use crate::load::Sample;
use crate::machine::Machine;
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures. The exit code says whether every cell has some.
pub(crate) fn run(args: &SidecarsArgs) -> Result<ExitCode> {
    let machine = Machine::look(&[Target::Direct, Target::Twemproxy, Target::Predixy, Target::WeftStrict]);
    let mut rows = Vec::new();
    println!("{HEADER}");
    let all = Shards::start_all()?;
    for work in work::all().iter().filter(|work| args.only.is_empty() || args.only.iter().any(|only| only == work.name)) {
        let mut cells: Vec<Cell<'_>> = all.iter().flat_map(|shards| Cell::all(work, shards)).collect();
        for _ in 0..args.window.rounds {
            for cell in cells.iter_mut().filter(|cell| cell.failure.is_none()) {
                cell.failure = cell.measure(work, &args.window).err().map(|error| format!("{error:#}"));
            }
        }
        rows.extend(cells.iter().map(|cell| Row::new(work, cell, &cells)).inspect(|row| println!("{row}")));
    }
    if let Some(directory) = crate::args::output_directory(args.out.as_deref(), &args.only) {
        results::write_rows(&directory.join("sidecars.json"), &machine, &args.window, &rows)?;
    }
    Ok(if rows.iter().all(|row| row.failure.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The names that `--only` accepts.
pub(crate) fn all_names() -> Vec<&'static str> {
    work::all().iter().map(|work| work.name).collect()
}

/// Some proxies before some shards, and their windows so far.
struct Cell<'a> {
    shards: &'a Shards,
    target: Target,
    proxies: usize,
    samples: Vec<Sample>,
    deferred: Cost,
    failure: Option<String>,
}

impl<'a> Cell<'a> {
    fn all(work: &Work, shards: &'a Shards) -> Vec<Self> {
        let cell = |target, proxies| Self { shards, target, proxies, samples: Vec::new(), deferred: Cost::default(), failure: None };
        let Some(peer) = shards.kind.peer() else { return Vec::from_iter(work.suits_server().then(|| cell(Target::Direct, 0))) };
        let peer = (work.suits_peers() && peer.program().is_ok()).then_some(peer);
        [1, 16].iter().flat_map(|count| peer.into_iter().chain([Target::WeftStrict]).map(|target| cell(target, *count))).collect()
    }

    fn measure(&mut self, work: &Work, window: &Window) -> Result<()> {
        let proxies = self.shards.deploy(&format!("transactions: {{multi_key: {}}}\n", work.multi_key), self.target, self.proxies)?;
        let sample = self.shards.load(work, &proxies, window)?;
        if self.samples.is_empty() {
            self.deferred = self.shards.deferred(&proxies, sample.operations_in_all)?;
        }
        self.samples.push(sample);
        Ok(())
    }

    fn rates(&self) -> Vec<f64> {
        self.samples.iter().map(|sample| sample.operations as f64 / sample.seconds).collect()
    }
}

/// The figures of a cell. Single numbers are medians; CPU times and commands are for one operation.
#[derive(Serialize)]
struct Row {
    work: &'static str,
    title: &'static str,
    shards: &'static str,
    target: &'static str,
    proxies: usize,
    rate: Option<Spread>,
    versus_peer: Option<Spread>,
    p50_us: Option<f64>,
    proxy_cpu_us: Option<f64>,
    shard_cpu_us: Option<f64>,
    commands: Option<f64>,
    /// The part of the three figures above that comes after the window.
    deferred: Cost,
    connections: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

impl Row {
    fn new(work: &Work, cell: &Cell<'_>, all: &[Cell<'_>]) -> Self {
        let peer = all.iter().find(|other| Some(other.target) == cell.shards.kind.peer() && other.proxies == cell.proxies);
        let median = |of: &dyn Fn(&Sample) -> f64| Spread::of(cell.samples.iter().map(of)).map(|spread| spread.rounded().median);
        let [proxy_cpu_us, shard_cpu_us, commands] = cell.deferred;
        Self {
            work: work.name,
            title: work.title,
            shards: cell.shards.kind.name(),
            target: cell.target.name(),
            proxies: cell.proxies,
            rate: Spread::of(cell.rates()).map(Spread::rounded),
            versus_peer: peer.and_then(|peer| Spread::of_ratios(&cell.rates(), &peer.rates())).map(Spread::rounded),
            p50_us: median(&|sample| sample.p50_us),
            proxy_cpu_us: median(&|sample| sample.proxy_cpu_us + proxy_cpu_us),
            shard_cpu_us: median(&|sample| sample.shard_cpu_us + shard_cpu_us),
            commands: median(&|sample| sample.shard_commands + commands),
            deferred: cell.deferred.map(|cost| (cost * 100.0).round() / 100.0),
            connections: median(&|sample| sample.shard_connections / cell.proxies as f64),
            failure: cell.failure.clone(),
        }
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:<11}{:<8}{:>2} {:<11}", self.work, self.shards, self.proxies, self.target)?;
        let [rate, ratio] = [self.rate, self.versus_peer].map(|spread| spread.map(|spread| spread.median));
        let costs = [self.proxy_cpu_us, self.shard_cpu_us, self.commands, self.connections].map(|figure| (figure, 1));
        for (figure, digits) in [(rate, 0), (ratio, 2), (self.p50_us, 0)].into_iter().chain(costs) {
            write!(out, "{:>10}", figure.map_or("—".to_owned(), |figure| format!("{figure:.digits$}")))?;
        }
        self.failure.iter().try_for_each(|why| write!(out, "  {why}"))
    }
}

const HEADER: &str = "work       shards  proxies             rate    ÷ peer    p50 µs  proxy µs  shard µs  commands  connections";
