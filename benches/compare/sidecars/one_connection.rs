//! `make bench ARGS=one-connection`: one connection with 64 requests in flight, a millisecond from the servers.
//!
//! The client sends 64 requests, waits for all replies, and sends the next. Each proxy stands before three static shards.

use std::process::{Command, ExitCode};

use anyhow::{Result, ensure};
use serde::Serialize;

use super::site::{Kind, Shards};
use super::work::Work;
use crate::args::{OneConnectionArgs, Window};
use crate::client::Client;
use crate::cpus::Side;
use crate::load::script::LIMITER;
use crate::machine::Machine;
use crate::operation::Step::{EvalSha, Get, MGet};
use crate::operation::{A, Draw, Operation, Step, TRANSFER};
use crate::process::Server;
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures. The exit code says whether every cell has some.
pub(crate) fn run(args: &OneConnectionArgs) -> Result<ExitCode> {
    let machine = Machine::look(&COLUMNS.map(|(target, _)| target));
    let (server, shards) = (Shards::start(Kind::Server, true)?, Shards::start(Kind::Static, true)?);
    let shards_of = |(target, _): Column| if target == Target::Direct { &server } else { &shards };
    let window = &args.window;
    let all = Vec::from_iter(COLUMNS.into_iter().filter(|(target, _)| target.serves(false)));
    let without_peers = Vec::from_iter(all.iter().copied().filter(|(target, _)| ![Target::Twemproxy, Target::Envoy].contains(target)));
    let mut rows = Vec::new();
    for work in works() {
        let columns = if work.suits_peers() { &all } else { &without_peers };
        rows.extend(measure(work.title, columns, window, |column| rate(&work, shards_of(column), column, window)));
    }
    rows.extend(measure("jobs of BullMQ with a hash tag", &without_peers, window, |column| job_rate(shards_of(column), column, window)));
    results::write_rows(&args.out.join("one-connection.json"), &machine, &args.window, &rows)?;
    Ok(if rows.iter().all(|row| row.failure.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[derive(Serialize)]
struct Row {
    title: &'static str,
    column: &'static str,
    rate: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

/// A target, and its `pipeline_order` if it has that setting.
type Column = (Target, Option<&'static str>);

/// Each round takes the `rate` of all `columns` in turn.
fn measure(title: &'static str, columns: &[Column], window: &Window, rate: impl Fn(Column) -> Result<f64>) -> Vec<Row> {
    let mut cells: Vec<_> = columns.iter().map(|column| (*column, Vec::new(), None)).collect();
    for _ in 0..window.rounds {
        for (column, rates, failure) in cells.iter_mut().filter(|(_, _, failure)| failure.is_none()) {
            match rate(*column) {
                Ok(rate) => rates.push(rate),
                Err(error) => *failure = Some(format!("{error:#}")),
            }
        }
    }
    let mut rows = Vec::new();
    for ((target, order), rates, failure) in cells {
        let column = order.unwrap_or(target.name());
        let rate = Spread::of(rates).map(Spread::rounded);
        let median = rate.map_or(0.0, |rate| rate.median);
        println!("{title:<32}{column:<14}{median:>8.0} in a second  {}", failure.as_deref().unwrap_or_default());
        rows.push(Row { title, column, rate, failure });
    }
    rows
}

fn deploy(shards: &Shards, (target, order): Column) -> Result<Vec<Server>> {
    let settings = order.map(|order| format!("pipeline_order: {order}\n")).unwrap_or_default();
    shards.deploy(&settings, target, usize::from(target != Target::Direct))
}

/// The jobs that BullMQ adds and finishes in a second of one window. Its producer and its worker have a connection each.
fn job_rate(shards: &Shards, column: Column, window: &Window) -> Result<f64> {
    let proxies = deploy(shards, column)?;
    let mut node = Command::new("node");
    node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/benches/compare/sidecars/bullmq.mjs"));
    node.arg(shards.doors(&proxies)[0].port().to_string());
    node.args([IN_FLIGHT.to_string(), window.warmup_seconds.to_string(), window.seconds.to_string()]);
    let output = Side::Generator.bind(node).output()?;
    ensure!(output.status.success(), "BullMQ has failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}

/// The requests in a second of one window.
fn rate(work: &Work, shards: &Shards, column: Column, window: &Window) -> Result<f64> {
    let proxies = deploy(shards, column)?;
    // twemproxy passes no SCRIPT LOAD on, and weft must know the script's text.
    let is_weft = [Target::Earlier, Target::WeftStrict].contains(&column.0);
    let loaders = if is_weft { vec![Client::connect(proxies[0].address())?] } else { shards.connect()? };
    loaders.into_iter().try_for_each(|mut client| client.call(&["SCRIPT", "LOAD", LIMITER]).map(drop))?;
    let sample = shards.load(work, &proxies, window)?;
    Ok((IN_FLIGHT / work.operation.pipeline) as f64 * sample.operations as f64 / sample.seconds)
}

/// To the generator, the whole mixture is one operation.
fn works() -> [Work; 4] {
    let work = |name, title, steps: &[Step], pipeline, draw| {
        let operation = Operation { hops: vec![steps.to_vec()], pipeline, draw };
        Work { name, title, operation, mixed: Vec::new(), multi_key: "atomic" }
    };
    let mixture: Vec<Step> = (0..IN_FLIGHT).map(|key| if key % 10 == 5 { EvalSha(key) } else { Get(key) }).collect();
    [
        work("script", "scripts of one key", &[EvalSha(A)], IN_FLIGHT, Draw::Apart(3)),
        work("mget", "MGETs of three keys", &[MGet(3)], IN_FLIGHT, Draw::Apart(3)),
        work("mixture", "GETs, with one EVALSHA in ten", &mixture, 1, Draw::Apart(3)),
        work("transfer", "transfers in MULTI", TRANSFER[0], IN_FLIGHT, Draw::TwoShards),
    ]
}

const IN_FLIGHT: usize = 64;

const COLUMNS: [Column; 7] = [
    (Target::Direct, None),
    (Target::Twemproxy, None),
    (Target::Envoy, None),
    (Target::Earlier, None),
    (Target::WeftStrict, Some("transactions")),
    (Target::WeftStrict, Some("all")),
    (Target::WeftStrict, Some("none")),
];
