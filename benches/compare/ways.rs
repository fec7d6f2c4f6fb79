//! `make bench-ways`: what each optimization gains. weft runs as it is, and with `WEFT_WAYS=name=off`.
//!
//! Each optimization is measured on the [work that suits it best](work), and on a transfer by DECRBY and INCRBY. Each work runs through few
//! wefts and through 16. A *gain* is the ratio of two windows of one round, on ÷ off; the record has its median, lowest and highest value.
//! A gain near a tenth gets more rounds. `weft_ways_total` tells whether weft took the way in each window. A way
//! that the work never takes can gain nothing, and gets one round.
//!
//! Each window has new wefts and emptied shards ([`site`]). weft deletes records five seconds after the reply, so a shorter window leaves
//! that work out on both sides. A run that `--only` narrows replaces only its own rows of `ways.json`.

pub(crate) mod relay;
mod site;
mod work;

use std::fs;

use anyhow::Result;
use serde::Serialize;
use serde_json::{Value, json};
use weft::ways::Optimization;

use self::site::{Reading, Shards};
use self::work::{Kind, Work};
use crate::args::{WaysArgs, Window};
use crate::machine::Machine;
use crate::stats::Spread;
use crate::target::Target;

/// Measures, and writes the figures.
pub(crate) fn run(args: &WaysArgs) -> Result<()> {
    let machine = Machine::look(&[Target::Direct, Target::WeftStrict]);
    let is_wanted = |name: &&str| args.only.is_empty() || args.only.iter().any(|only| only == name);
    let names: Vec<&str> = all_names().filter(is_wanted).collect();
    let shards = [Shards::start(false)?, Shards::start(true)?];
    let best = names.chunks(1).flat_map(|name| work::suiting(name[0]).into_iter().map(move |work| (work, name)));
    let transfers = names.chunks(SHARING).flat_map(|names| [false, true].map(|is_cluster| (work::transfer(is_cluster), names)));
    let mut rows = Vec::new();
    for (work, names) in best.chain(transfers.filter(|_| !args.no_transfers)) {
        for (wefts, clients) in work.sizes {
            let measure = |off: Option<&str>| shards[usize::from(work.is_cluster)].measure(&work, (wefts, clients), off, &args.window);
            for (name, rounds) in names.iter().zip(compare(args, &work, names, measure)) {
                let row = Row::new(name, &work, (wefts, clients), &args.window, rounds);
                println!("{row}");
                rows.push(serde_json::to_value(row)?);
            }
        }
    }
    write(args, &machine, rows)
}

/// The names that `--only` accepts.
pub(crate) fn all_names() -> impl Iterator<Item = &'static str> {
    Optimization::ALL.iter().map(|optimization| optimization.name())
}

/// The windows of each round, on and off, or why one has failed.
type Rounds = Result<Vec<[Reading; 2]>, String>;

/// Measures `work` without each of `names`. In each round they share one window of weft as it is, which comes first and last in turn.
fn compare(args: &WaysArgs, work: &Work, names: &[&str], measure: impl Fn(Option<&str>) -> Result<Reading>) -> Vec<Rounds> {
    let measure = |off| measure(off).map_err(|error| format!("{}: {error:#}", off.map_or("on", |_| "off")));
    let is_open = |name: &str, rounds: &Rounds| match rounds {
        Err(_) => false,
        // A count does not vary.
        Ok(rounds) if work.kind == Kind::IdleWatches => rounds.is_empty(),
        Ok(rounds) if !rounds.is_empty() && taken(name, rounds, 0) == Some(0) => false,
        Ok(rounds) if rounds.len() < args.window.rounds => true,
        Ok(rounds) => rounds.len() < args.rounds_max && gain(work, rounds).is_some_and(|gain| CLOSE.contains(&gain.median)),
    };
    let mut all: Vec<Rounds> = vec![Ok(Vec::new()); names.len()];
    for is_on_first in [true, false].into_iter().cycle() {
        let open: Vec<usize> = (0..names.len()).filter(|index| is_open(names[*index], &all[*index])).collect();
        if open.is_empty() {
            break;
        }
        let on = is_on_first.then(|| measure(None));
        let offs: Vec<_> = open.iter().map(|index| measure(Some(names[*index]))).collect();
        let on = on.unwrap_or_else(|| measure(None));
        for (index, off) in open.into_iter().zip(offs) {
            match (&mut all[index], on.clone().and_then(|on| Ok([on, off?]))) {
                (Ok(rounds), Ok(round)) => rounds.push(round),
                (rounds, Err(why)) => *rounds = Err(why),
                (Err(_), Ok(_)) => {}
            }
        }
    }
    all
}

fn gain(work: &Work, rounds: &[[Reading; 2]]) -> Option<Spread> {
    let is_latency = work.kind == Kind::BesideLargeReplies;
    Spread::of(rounds.iter().map(|[on, off]| if is_latency { off.figure / on.figure } else { on.figure / off.figure }))
}

/// How often the ways of optimization `name` were taken on one `side` of `rounds`. `None` if it has no counter.
fn taken(name: &str, rounds: &[[Reading; 2]], side: usize) -> Option<u64> {
    let ways = work::counters(name);
    (!ways.is_empty()).then(|| rounds.iter().flat_map(|round| ways.iter().filter_map(|way| round[side].ways.get(*way))).sum())
}

/// One optimization on one work, through some wefts.
#[derive(Serialize)]
struct Row {
    optimization: String,
    work: &'static str,
    is_cluster: bool,
    wefts: usize,
    clients: usize,
    unit: &'static str,
    /// The lengths of the warm-up and of the window.
    seconds: [f64; 2],
    rounds: usize,
    /// The medians of the figure, on and off.
    figures: [Option<f64>; 2],
    gain: Option<Spread>,
    /// The counts of its ways, on and off.
    taken: [Option<u64>; 2],
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

impl Row {
    fn new(name: &str, work: &Work, (wefts, clients): (usize, usize), window: &Window, rounds: Rounds) -> Self {
        let (failure, rounds) = (rounds.clone().err(), rounds.unwrap_or_default());
        let taken = [0, 1].map(|side| taken(name, &rounds, side));
        Self {
            optimization: name.to_owned(),
            work: work.title,
            is_cluster: work.is_cluster,
            wefts,
            clients,
            unit: work.kind.unit(),
            seconds: [window.warmup_seconds, work.kind.stretch(window.seconds)],
            rounds: rounds.len(),
            figures: [0, 1].map(|side| Spread::of(rounds.iter().map(|round| round[side].figure)).map(|figure| figure.rounded().median)),
            gain: gain(work, &rounds).map(Spread::rounded),
            failure: failure.or_else(|| (taken[1] > Some(0)).then(|| "off: the way was taken".to_owned())),
            taken,
        }
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shards = if self.is_cluster { "cluster" } else { "static" };
        write!(out, "{:<18}{:<48}{shards:<8}{:>2} wefts {:>3} clients", self.optimization, self.work, self.wefts, self.clients)?;
        if let (Some(Spread { median, min, max }), [Some(on), Some(off)]) = (self.gain, self.figures) {
            write!(out, "  {median:.2} ({min:.2} to {max:.2}, {} rounds)  {on:.0} on, {off:.0} off, {}", self.rounds, self.unit)?;
        }
        let remark = if self.taken[0] == Some(0) { "not taken" } else { "" };
        write!(out, "  {}", self.failure.as_deref().unwrap_or(remark))
    }
}

/// Writes `rows`, one to a line, with the recorded rows that this run has not measured again.
fn write(args: &WaysArgs, machine: &Machine, mut rows: Vec<Value>) -> Result<()> {
    let path = args.out.join("ways.json");
    if let (false, Ok(text)) = (args.only.is_empty(), fs::read_to_string(&path)) {
        let record: Value = serde_json::from_str(&text)?;
        let is_same = |one: &Value, other: &Value| ["optimization", "work", "is_cluster", "wefts"].iter().all(|key| one[key] == other[key]);
        let kept = record["rows"].as_array().into_iter().flatten().filter(|old| !rows.iter().any(|new| is_same(old, new)));
        rows.extend(kept.cloned().collect::<Vec<_>>());
    }
    let of = |name| rows.iter().filter(move |row| row["optimization"] == name);
    let lines: Vec<String> = all_names().flat_map(of).map(Value::to_string).collect();
    fs::create_dir_all(&args.out)?;
    Ok(fs::write(path, format!("{{\"machine\":{},\n\"rows\":[\n{}\n]}}\n", json!(machine), lines.join(",\n")))?)
}

/// How many optimizations share one window of a transfer. With more, the machine would drift between the two windows of a ratio.
const SHARING: usize = 4;

/// The gains that three rounds cannot tell from a tenth.
const CLOSE: std::ops::Range<f64> = 1.0..1.25;

#[cfg(test)]
mod tests {
    use weft::metrics::Counter;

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
