//! `make bench NAME=ways`: what each optimization gains. weft runs as it is, and with `WEFT_WAYS=name=off`.
//!
//! Each optimization is measured on the [work that suits it best](work). A *gain* is the ratio of the two windows of one round; the record
//! has its median, lowest and highest value. `weft_ways_total` must show that weft took the way in one window, and not in the other.
//!
//! Each window has new wefts and emptied shards ([`site`]). weft deletes records five seconds after the reply, so a shorter window leaves
//! that work out on both sides. A run that `--only` narrows replaces only its own rows of `ways.json`.

pub(crate) mod relay;
mod site;
mod work;

use std::fs;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::{Value, json};
use weft_settings::ways::Optimization;

use self::site::Shards;
use self::work::{Kind, Work};
use crate::args::{WaysArgs, Window};
use crate::machine::Machine;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures.
pub(crate) fn run(args: &WaysArgs) -> Result<()> {
    let machine = Machine::look(&[Target::Direct, Target::WeftStrict]);
    let static_shards = Shards::start(false)?;
    let cluster = Shards::start(true)?;
    let mut rows = Vec::new();
    for name in all_names().filter(|name| args.only.is_empty() || args.only.iter().any(|only| only == name)) {
        for work in work::suiting(name) {
            let shards = if work.is_cluster { &cluster } else { &static_shards };
            let row = Row::measure(name, &work, shards, &args.window).with_context(|| format!("measuring {name}"))?;
            println!("{row}");
            rows.push(serde_json::to_value(row)?);
        }
    }
    write(args, &machine, rows)
}

/// The names that `--only` accepts.
pub(crate) fn all_names() -> impl Iterator<Item = &'static str> {
    Optimization::ALL.iter().map(|optimization| optimization.name())
}

/// One optimization on one work.
#[derive(Serialize)]
struct Row {
    optimization: &'static str,
    work: &'static str,
    is_cluster: bool,
    wefts: usize,
    clients: usize,
    unit: &'static str,
    seconds: f64,
    rounds: usize,
    /// The medians of the figure.
    on: f64,
    off: f64,
    gain: Spread,
}

/// The figures of two windows.
struct Round {
    on: f64,
    off: f64,
}

impl Row {
    fn measure(name: &'static str, work: &Work, shards: &Shards, window: &Window) -> Result<Self> {
        let figure = |switched_off: Option<&str>| {
            let reading = shards.measure(work, switched_off, window)?;
            let taken: u64 = work::counters(name).iter().filter_map(|way| reading.ways.get(*way)).sum();
            ensure!((taken == 0) == switched_off.is_some(), "weft took the way {taken} times with {switched_off:?} switched off");
            Ok(reading.figure)
        };
        // A count does not vary.
        let round_count = if work.kind == Kind::IdleWatches { 1 } else { window.rounds };
        let mut rounds = Vec::new();
        for number in 0..round_count {
            // The windows swap places, so that a drift of the machine favours neither.
            rounds.push(match number % 2 {
                0 => Round { on: figure(None)?, off: figure(Some(name))? },
                _ => Round { off: figure(Some(name))?, on: figure(None)? },
            });
        }
        let spread = |value: fn(&Round) -> f64| Spread::of(rounds.iter().map(value)).map(Spread::rounded).context("no round has run");
        let gain = match work.kind {
            Kind::BesideLargeReplies | Kind::LongestWait => spread(|round| round.off / round.on)?,
            _ => spread(|round| round.on / round.off)?,
        };
        Ok(Self {
            optimization: name,
            work: work.title,
            is_cluster: work.is_cluster,
            wefts: work.wefts,
            clients: work.clients,
            unit: work.kind.unit(),
            seconds: window.seconds,
            rounds: rounds.len(),
            on: spread(|round| round.on)?.median,
            off: spread(|round| round.off)?.median,
            gain,
        })
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shards = if self.is_cluster { "cluster" } else { "static" };
        let Spread { median, min, max } = self.gain;
        write!(out, "{:<20}{:<66}{shards:<8}{:>2} wefts {:>3} clients", self.optimization, self.work, self.wefts, self.clients)?;
        write!(out, "  {median:.2} ({min:.2} to {max:.2})  {:.0} on, {:.0} off, {}", self.on, self.off, self.unit)
    }
}

/// Writes `rows`, one to a line, with the recorded rows that this run has not measured again.
fn write(args: &WaysArgs, machine: &Machine, mut rows: Vec<Value>) -> Result<()> {
    let path = args.out.join("ways.json");
    if let (false, Ok(text)) = (args.only.is_empty(), fs::read_to_string(&path)) {
        let record: Value = serde_json::from_str(&text)?;
        let is_same = |one: &Value, other: &Value| one["optimization"] == other["optimization"];
        let kept = record["rows"].as_array().into_iter().flatten().filter(|old| !rows.iter().any(|new| is_same(old, new)));
        rows.extend(kept.cloned().collect::<Vec<_>>());
    }
    let of = |name| rows.iter().filter(move |row| row["optimization"] == name);
    let lines: Vec<String> = all_names().flat_map(of).map(Value::to_string).collect();
    fs::create_dir_all(&args.out)?;
    Ok(fs::write(path, format!("{{\"machine\":{},\n\"rows\":[\n{}\n]}}\n", json!(machine), lines.join(",\n")))?)
}

#[cfg(test)]
mod tests {
    use weft_metrics::Counter;

    use super::*;

    #[test]
    fn each_optimization_has_a_work_and_names_counters_that_exist() {
        for name in all_names() {
            assert!(!work::suiting(name).is_empty(), "{name} needs a row in ways/work.rs");
            for way in work::counters(name) {
                assert!(Counter::ALL.iter().any(|counter| counter.labels() == format!("way=\"{way}\"")), "{way}");
            }
        }
    }
}
