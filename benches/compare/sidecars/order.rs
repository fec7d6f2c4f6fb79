//! `make bench ARGS=order`: what it costs that pipelines keep their order, beside a proxy that keeps none.
//!
//! That proxy is twemproxy, or weft with `pipeline_order: none` where twemproxy cannot do the work. A ratio compares two windows of one
//! round. Latencies are counted in round trips, so their cases are far enough from the shards that the CPU does not decide them.

mod stream;

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde::Serialize;

use super::one_connection::{Column, deploy};
use super::site::{Kind, Shards};
use super::work::Work;
use crate::args::{PipelineArgs, Window};
use crate::load::{self, Order, Sample};
use crate::machine::Machine;
use crate::operation::Step::{Count, EvalSha, Get, Set};
use crate::operation::{A, Draw, Operation, Step};
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures.
pub(crate) fn run(args: &PipelineArgs) -> Result<()> {
    let machine = Machine::look(&[Target::Twemproxy, Target::WeftStrict]);
    let mut rows = Vec::new();
    for case in cases() {
        let row = case.measure(&args.window).with_context(|| format!("measuring {}", case.work.title))?;
        println!("{}", serde_json::to_string(&row)?);
        rows.push(row);
    }
    let shards = Shards::start_behind(Kind::Static, Some(FAR))?;
    let proxies = deploy(&shards, ORDERED, 1)?;
    let [p50, p99] = stream::latencies(proxies[0].address(), FAR)?;
    let title = "one connection, 20 arrivals in a round trip, a tenth writes";
    let row = Row { title, base: None, ratio: None, p50_trips: Some(p50), p99_trips: Some(p99) };
    println!("{}", serde_json::to_string(&row)?);
    rows.push(row);
    results::write_rows(&args.out.join("order.json"), &machine, &args.window, &rows)
}

#[derive(Serialize)]
struct Row {
    title: &'static str,
    base: Option<&'static str>,
    /// The rate of the default, divided by that of the base.
    ratio: Option<Spread>,
    p50_trips: Option<f64>,
    p99_trips: Option<f64>,
}

struct Case {
    work: Work,
    kind: Kind,
    /// The round trip to the shards, if a relay delays it.
    distance: Option<Duration>,
    proxies: usize,
    clients: usize,
    base: Column,
}

impl Case {
    fn measure(&self, window: &Window) -> Result<Row> {
        let shards = Shards::start_behind(self.kind, self.distance)?;
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..window.rounds {
            ours.push(self.sample(&shards, ORDERED, window)?);
            theirs.push(self.sample(&shards, self.base, window)?);
        }
        let rates = |samples: &[Sample]| Vec::from_iter(samples.iter().map(|sample| sample.operations as f64 / sample.seconds));
        let trips = |latency_us: fn(&Sample) -> f64| {
            let round_trip = self.distance.filter(|distance| *distance == FAR)?;
            let spread = Spread::of(ours.iter().map(|sample| latency_us(sample) / round_trip.as_micros() as f64))?;
            Some(spread.rounded().median)
        };
        Ok(Row {
            title: self.work.title,
            base: Some(self.base.1.unwrap_or(self.base.0.name())),
            ratio: Spread::of_ratios(&rates(&ours), &rates(&theirs)).map(Spread::rounded),
            p50_trips: trips(|sample| sample.p50_us),
            p99_trips: trips(|sample| sample.p99_us),
        })
    }

    fn sample(&self, shards: &Shards, column: Column, window: &Window) -> Result<Sample> {
        let proxies = deploy(shards, column, self.proxies)?;
        let order = Order { clients: self.clients, ..shards.prepare(&self.work, &proxies, window)? };
        load::once(&order)?.map_err(|why| anyhow!(why))
    }
}

fn cases() -> Vec<Case> {
    let alike = |step, pipeline| Operation { hops: vec![vec![step]], pipeline, draw: Draw::TwoShards };
    let mixed = |step: fn(usize) -> Step, draw| Operation::new(&[&Vec::from_iter((0..DEPTH).map(step))], draw);
    let near = |title, operation| Case {
        work: Work { name: title, title, operation, mixed: Vec::new(), multi_key: "atomic", keys: KEYS },
        kind: Kind::Static,
        distance: None,
        proxies: 1,
        clients: 48,
        base: (Target::Twemproxy, None),
    };
    let sidecars = |title, operation, distance| Case { distance: Some(distance), proxies: 16, clients: 16, ..near(title, operation) };
    let cluster = |title, operation| Case { kind: Kind::Cluster, base: UNORDERED, ..near(title, operation) };
    let with_scripts = mixed(|key| if key % 10 == 3 { EvalSha(key) } else { Get(key) }, Draw::TwoShards);
    let with_counter = mixed(|key| if key == DEPTH / 2 { Count } else { Set(key) }, Draw::TwoShards);
    let popular = mixed(|key| if key % 10 == 3 { Set(key) } else { Get(key) }, Draw::Popular);
    vec![
        near("48 clients: GET", alike(Get(A), DEPTH)),
        near("48 clients: SET", alike(Set(A), DEPTH)),
        near("48 clients: 14 GETs and two scripts", with_scripts),
        sidecars("16 sidecars, 1 ms away: GET", alike(Get(A), DEPTH), NEAR),
        sidecars("16 sidecars, 1 ms away: SET", alike(Set(A), DEPTH), NEAR),
        sidecars("16 sidecars, 20 ms away: one counter among the SETs", with_counter, FAR),
        sidecars("16 sidecars, 20 ms away: 14 GETs and two SETs of popular keys", popular, FAR),
        cluster("48 clients of a cluster: GET", alike(Get(A), DEPTH)),
        cluster("48 clients of a cluster: SET", alike(Set(A), DEPTH)),
        Case { clients: 1, base: UNORDERED, ..near("a bulk load of SETs", alike(Set(A), BULK)) },
    ]
}

const ORDERED: Column = (Target::WeftStrict, Some("all"));
const UNORDERED: Column = (Target::WeftStrict, Some("none"));

/// The requests of one pipeline, and of a bulk load's.
const DEPTH: usize = 16;
const BULK: usize = 20_000;

const KEYS: u32 = 100_000;

const NEAR: Duration = Duration::from_millis(1);
const FAR: Duration = Duration::from_millis(20);
