//! No kind of request costs a fifth more than with the previous release. `make compare-release` runs this.
//!
//! Both builds get the same [samples](Sample) at two sizes: one request with small values, and a pipeline with larger values and some hash
//! tags. Only counts are compared, never times. `WEFT_SEED` chooses other requests, and `WEFT_KIND` only the kinds with that text.

mod meter;

use std::fmt::Write as _;

use fastrand::Rng;

use super::program::Sample;
use crate::support::{Mode, binary, earlier};
use crate::swarm::world::World;
use meter::{Cost, FIGURES, Meter};

#[test]
#[ignore = "make compare-release runs it: it needs the earlier program"]
fn no_request_costs_more_on_static_shards() {
    compare(Mode::Static, "Blocking");
}

#[test]
#[ignore = "make compare-release runs it: it needs the earlier program"]
fn no_request_costs_more_on_a_cluster() {
    compare(Mode::Cluster, "Blocking,Cluster");
}

/// A rise that is the price of a fix or a gain. Empty [`ACCEPTED`] when the previous release changes.
struct Accepted {
    /// How the names of the kinds begin.
    kinds: &'static [&'static str],
    /// Figures, and how much more each may be for one request.
    bounds: &'static [(&'static str, usize)],
    reason: &'static str,
}

const ACCEPTED: &[Accepted] = &[
    Accepted { kinds: &["BL", "BR", "BZ"], bounds: &[("commands", 1), ("bytes", 160)], reason: "a script checks the deadline of a pop" },
    Accepted {
        kinds: &["EVAL", "literal script", "any script"],
        bounds: &[("two-phase", 1)],
        reason: "a script of one shard counts as two-phase if it shares the commit of a group",
    },
];

/// How many requests a sample has, and how many of its keys share a hash tag.
const SIZES: [(usize, usize); 2] = [(1, 0), (8, 2)];

/// The first runs load scripts and open connections, and weft's chores can fall into any. These add to the figures, except that the meter
/// subtracts too much for a chore's INFO. So the lower quartile counts.
const RUNS_MIN: usize = 3;
/// A kind that seems worse gets up to so many runs.
const RUNS_MAX: usize = 12;

fn compare(mode: Mode, features: &str) {
    let seed = std::env::var("WEFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    let wanted = std::env::var("WEFT_KIND").unwrap_or_default();
    let world = World::named(seed, features);
    let mut meters = [earlier(), binary()].map(|program| Meter::start(mode, program));
    let mut table = format!("{:50}{}\n", format!("{mode:?}, seed {seed}"), String::from_iter(FIGURES.map(|name| format!(" {name:>13}"))));
    let mut worse = Vec::new();

    for (length, tagged) in SIZES {
        let samples = Sample::draw_all(&world, length, &mut Rng::with_seed(seed));
        for sample in samples.iter().filter(|sample| sample.kind.contains(&wanted)) {
            let [before, now] = measure(&mut meters, sample, tagged);
            write!(table, "{length} {:48.48}", sample.kind).unwrap();
            let mut verdict = "";
            for (at, figure) in FIGURES.into_iter().enumerate() {
                let change = if before[at] == now[at] { now[at].to_string() } else { format!("{}→{}", before[at], now[at]) };
                write!(table, " {change:>13}").unwrap();
                if !is_worse(before[at], now[at]) {
                    continue;
                }
                match reason(sample, figure, now[at] - before[at]) {
                    Some(reason) => verdict = reason,
                    None => worse.push(format!("{length} of {}: {figure} {change}", sample.kind)),
                }
            }
            writeln!(table, "  {verdict}").unwrap();
        }
    }
    println!("{table}");
    assert!(worse.is_empty(), "{mode:?}, WEFT_SEED={seed}: worse than the previous release:\n{}", worse.join("\n"));
}

/// What `sample` costs with each build.
fn measure(meters: &mut [Meter; 2], sample: &Sample, tagged: usize) -> [Cost; 2] {
    let mut runs = [Vec::new(), Vec::new()];
    loop {
        for (meter, runs) in meters.iter_mut().zip(&mut runs) {
            runs.push(meter.run(sample, tagged));
        }
        let costs = runs.each_ref().map(|runs| lower_quartile(runs));
        let seems_worse = costs[0].into_iter().zip(costs[1]).any(|(before, now)| is_worse(before, now));
        let runs_wanted = if seems_worse { RUNS_MAX } else { RUNS_MIN };
        if runs[0].len() >= runs_wanted {
            return costs;
        }
    }
}

/// The lower quartile of each figure in these `runs`.
fn lower_quartile(runs: &[Cost]) -> Cost {
    std::array::from_fn(|at| {
        let mut values = Vec::from_iter(runs.iter().map(|run| run[at]));
        values.sort_unstable();
        values[(values.len() - 1) / 4]
    })
}

fn is_worse(before: usize, now: usize) -> bool {
    now > before && 5 * now >= 6 * before
}

/// Why `figure` may rise by so much for `sample`, if it may.
fn reason(sample: &Sample, figure: &str, rise: usize) -> Option<&'static str> {
    let applies = |accepted: &&Accepted| {
        let has_kind = accepted.kinds.iter().any(|start| sample.kind.starts_with(start));
        has_kind && accepted.bounds.iter().any(|(name, bound)| *name == figure && rise <= bound * sample.requests.len())
    };
    ACCEPTED.iter().find(applies).map(|accepted| accepted.reason)
}
