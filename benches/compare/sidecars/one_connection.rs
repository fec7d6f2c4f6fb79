//! `make bench ARGS=one-connection`: one connection with 64 requests in flight, a millisecond from the servers.
//!
//! The client sends 64 requests, waits for all replies, and sends the next. Each proxy stands before three static shards.

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;

use super::site::{Kind, Shards};
use super::work::Work;
use crate::args::{OneConnectionArgs, Window};
use crate::client::Client;
use crate::load::script::LIMITER;
use crate::machine::Machine;
use crate::operation::Step::{EvalSha, Get, MGet};
use crate::operation::{A, Draw, Operation, Step, TRANSFER};
use crate::results;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures. The exit code says whether every cell has some.
pub(crate) fn run(args: &OneConnectionArgs) -> Result<ExitCode> {
    let machine = Machine::look(&COLUMNS.map(|(target, _)| target));
    let (server, shards) = (Shards::start(Kind::Server, true)?, Shards::start(Kind::Static, true)?);
    let mut rows = Vec::new();
    for work in works() {
        let serves = |target: Target| target.serves(false) && (work.suits_peers() || ![Target::Twemproxy, Target::Envoy].contains(&target));
        let mut cells: Vec<_> =
            COLUMNS.into_iter().filter(|(target, _)| serves(*target)).map(|column| (column, Vec::new(), None)).collect();
        for _ in 0..args.window.rounds {
            for (column, rates, failure) in cells.iter_mut().filter(|(_, _, failure)| failure.is_none()) {
                match rate(&work, if column.0 == Target::Direct { &server } else { &shards }, *column, &args.window) {
                    Ok(rate) => rates.push(rate),
                    Err(error) => *failure = Some(format!("{error:#}")),
                }
            }
        }
        for ((target, order), rates, failure) in cells {
            let (column, rate) = (order.unwrap_or(target.name()), Spread::of(rates).map(Spread::rounded));
            let median = rate.map_or(0.0, |rate| rate.median);
            println!("{:<10}{column:<14}{median:>8.0} requests in a second  {}", work.name, failure.as_deref().unwrap_or_default());
            rows.push(Row { title: work.title, column, rate, failure });
        }
    }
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

/// The requests in a second of one window.
fn rate(work: &Work, shards: &Shards, (target, order): Column, window: &Window) -> Result<f64> {
    let settings = order.map(|order| format!("pipeline_order: {order}\n")).unwrap_or_default();
    let proxies = shards.deploy(&settings, target, usize::from(target != Target::Direct))?;
    // twemproxy passes no SCRIPT LOAD on, and weft must know the script's text.
    let is_weft = [Target::Earlier, Target::WeftStrict].contains(&target);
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
