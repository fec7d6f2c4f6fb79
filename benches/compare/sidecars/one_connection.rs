//! `make bench ARGS=one-connection`: one connection with 64 requests in flight, a millisecond from the servers.
//!
//! The client sends 64 requests, waits for all replies, and sends the next. Each proxy stands before three static shards.
//!
//! The same run measures the README's 48 clients, without the millisecond. These wait for each reply, or for each 16.

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;

use super::site::{Kind, Shards};
use super::work::{KEYS, Work};
use crate::args::{PipelineArgs, Window};
use crate::client::Client;
use crate::load::script::LIMITER;
use crate::machine::Machine;
use crate::operation::Step::{EvalSha, Get, MGet, Set};
use crate::operation::{A, Draw, Operation, Step, TRANSFER};
use crate::process::Server;
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures. The exit code says whether every cell has some.
pub(crate) fn run(args: &PipelineArgs) -> Result<ExitCode> {
    let machine = Machine::look(&COLUMNS.map(|(target, _)| target));
    let mut rows = Vec::new();
    for is_pipelined in [true, false] {
        println!("{}", if is_pipelined { "one connection" } else { "48 clients" });
        let server = Shards::start(Kind::Server, is_pipelined)?;
        let shards = Shards::start(Kind::Static, is_pipelined)?;
        for work in works(is_pipelined) {
            let columns = Vec::from_iter(COLUMNS.into_iter().filter(|column| is_measured(*column, &work, is_pipelined)));
            rows.extend(measure(work.title, is_pipelined, &columns, &args.window, |column| {
                let servers = if column.0 == Target::Direct { &server } else { &shards };
                rate(&work, servers, column, &args.window)
            }));
        }
    }
    results::write_rows(&args.out.join("one-connection.json"), &machine, &args.window, &rows)?;
    Ok(if rows.iter().all(|row| row.failure.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[derive(Serialize)]
struct Row {
    title: &'static str,
    is_pipelined: bool,
    column: &'static str,
    rate: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

/// A target, and its `pipeline_order` if it has that setting.
pub(super) type Column = (Target, Option<&'static str>);

/// Whether a column has a figure for `work`. With 48 clients, only the README's columns do.
fn is_measured((target, _): Column, work: &Work, is_pipelined: bool) -> bool {
    match target {
        Target::Twemproxy => work.suits_peers(),
        Target::Envoy => is_pipelined && work.suits_peers(),
        _ => target.serves(false),
    }
}

/// Each round takes the `rate` of all `columns` in turn.
fn measure(title: &'static str, is_pipelined: bool, columns: &[Column], window: &Window, rate: impl Fn(Column) -> Result<f64>) -> Vec<Row> {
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
        rows.push(Row { title, is_pipelined, column, rate, failure });
    }
    rows
}

/// Starts so many proxies of `column`, and loads the script.
pub(super) fn deploy(shards: &Shards, (target, order): Column, count: usize) -> Result<Vec<Server>> {
    let settings = order.map(|order| format!("pipeline_order: {order}\n")).unwrap_or_default();
    let proxies = shards.deploy(&settings, target, count)?;
    // twemproxy passes no SCRIPT LOAD on, and weft must know the script's text.
    let is_weft = [Target::Earlier, Target::WeftStrict].contains(&target);
    let loaders = if is_weft { vec![Client::connect(proxies[0].address())?] } else { shards.connect()? };
    loaders.into_iter().try_for_each(|mut client| client.call(&["SCRIPT", "LOAD", LIMITER]).map(drop))?;
    Ok(proxies)
}

/// The requests in a second of one window.
fn rate(work: &Work, shards: &Shards, column: Column, window: &Window) -> Result<f64> {
    let proxies = deploy(shards, column, usize::from(column.0 != Target::Direct))?;
    let sample = shards.load(work, &proxies, window)?;
    // To the generator, a whole pipeline of the mixture is one operation.
    let requests = if work.name == "mixture" { IN_FLIGHT } else { 1 };
    Ok(requests as f64 * sample.operations as f64 / sample.seconds)
}

fn works(is_pipelined: bool) -> Vec<Work> {
    let work = |name, title, steps: &[Step], pipeline, draw| {
        let operation = Operation { hops: vec![steps.to_vec()], pipeline, draw };
        Work { name, title, operation, mixed: Vec::new(), multi_key: "atomic", keys: KEYS }
    };
    let depth = if is_pipelined { IN_FLIGHT } else { 1 };
    let script = |title, keys| Work { keys, ..work("script", title, &[EvalSha(A)], depth, Draw::TwoShards) };
    let mut works = vec![
        work("get", "GET", &[Get(A)], depth, Draw::TwoShards),
        work("set", "SET", &[Set(A)], depth, Draw::TwoShards),
        script("script of one key", if is_pipelined { MANY_KEYS } else { KEYS }),
        work("mget", "MGET on three shards", &[MGet(3)], depth, Draw::Apart(3)),
        work("transfer", "transfer in MULTI", TRANSFER[0], depth, Draw::TwoShards),
    ];
    if is_pipelined {
        let mixture: Vec<Step> = (0..IN_FLIGHT).map(|key| if key % 10 == 5 { EvalSha(key) } else { Get(key) }).collect();
        works.push(work("mixture", "nine GETs to one script", &mixture, 1, Draw::Apart(3)));
        works.push(script("script, on 2,000 keys", FEW_KEYS));
    } else {
        works.push(work("get", "GET, pipelines of 16", &[Get(A)], 16, Draw::TwoShards));
        works.push(work("set", "SET, pipelines of 16", &[Set(A)], 16, Draw::TwoShards));
    }
    works
}

const IN_FLIGHT: usize = 64;

/// weft orders the scripts of one key under any `pipeline_order`, so their rate depends on how often a pipeline repeats a key. With so many
/// keys, one pipeline in fifty does.
const MANY_KEYS: u32 = 100_000;
/// With so few, two in three do.
const FEW_KEYS: u32 = 2_000;

const COLUMNS: [Column; 6] = [
    (Target::Direct, None),
    (Target::Twemproxy, None),
    (Target::Envoy, None),
    (Target::Earlier, None),
    (Target::WeftStrict, Some("all")),
    (Target::WeftStrict, Some("none")),
];
