//! The result of the analysis. Its fields are those of `--json`: shares go from 0 to 1, and CPU is a multiple of one server's.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use weft_shards::topology::Mode;

use crate::call::Kind;
use crate::cost::{Cpu, MEASURED_SHARDS};
use crate::cure::{Cure, Remedy, Trial};
use crate::differences::{Difference, spelt};
use crate::forecast::{Forecast, Target, Total, distinct};
use crate::grouping::Bond;
use crate::log::LogError;
use crate::page::percent;
use crate::pattern::TOKEN_BYTES;
use crate::traffic::Traffic;
use crate::workload::Workload;

/// What sharding would cost, and its cure. It displays as a page, and serializes as the same in JSON.
#[derive(Debug, Serialize)]
pub struct Report {
    pub(super) requests: u64,
    pub(super) seconds: f64,
    pub(super) shards: u16,
    pub(super) shards_proposed: bool,
    pub(super) cluster: bool,
    pub(super) verdict: Verdict,
    pub(super) shapes: Vec<Shape>,
    pub(super) differences: Vec<Difference>,
    pub(super) cures: Vec<Advice>,
    pub(super) rejected: Vec<Advice>,
    /// The lines for `proxy.yaml`.
    pub(super) config: Vec<String>,
    /// What makes the forecast less certain.
    pub notes: Vec<String>,
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// The last line is wrong.
    #[error(transparent)]
    Line(#[from] LogError),
    /// There is nothing to judge by.
    #[error("no request was seen; listen while the application is busy")]
    Empty,
    /// weft was built with incomplete tables.
    #[error("this build lacks measurements in benches/results")]
    Unmeasured,
}

#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    pub(super) choice: Choice,
    pub(super) reason: &'static str,
    /// What the requests take of one server, on the benchmark's machine. `None` if the log is too short for a rate.
    pub(super) cores_today: Option<f64>,
    pub(super) uncured: Outlook,
    pub(super) cured: Outlook,
    pub(super) busiest: Option<Busiest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Choice {
    Weft,
    OneServer,
    ClusterWithTags,
}

#[derive(Debug, Serialize)]
pub(super) struct Outlook {
    pub(super) crossing: f64,
    pub(super) cpu: Cpu,
    pub(super) busiest_shard: Cpu,
}

#[derive(Debug, Serialize)]
pub(super) struct Busiest {
    pub(super) name: String,
    pub(super) group: bool,
    /// Of one server's work.
    pub(super) share: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct Shape {
    pub(super) commands: String,
    pub(super) keys: Vec<String>,
    pub(super) undeclared_keys: Vec<String>,
    pub(super) request_share: f64,
    pub(super) crossing: f64,
    pub(super) cpu_share: f64,
}

/// One remedy. Only one of its first three fields is set.
#[derive(Debug, Default, Serialize)]
pub(super) struct Advice {
    pub(super) affinity: Vec<String>,
    pub(super) hash_tags: Vec<String>,
    pub(super) split: bool,
    pub(super) cpu_before: Cpu,
    pub(super) cpu_after: Cpu,
    pub(super) price: String,
}

impl Report {
    pub(super) fn new(mut traffic: Traffic, mode: Mode, wanted_shards: Option<u16>) -> Result<Self, ReportError> {
        let sample = traffic.take_sample();
        if sample.is_empty() {
            return Err(ReportError::Empty);
        }
        let workload = Workload::new(sample.iter().map(|(call, weight)| (call, *weight)));
        let seconds = traffic.duration.as_secs_f64();
        let cores = |micros: f64| (seconds >= RATE_SECONDS_MIN).then(|| micros / 1e6 / seconds);

        let cure_for = |shards| Target::new(mode, shards).map(|target| Cure::find(&workload, &target)).ok_or(ReportError::Unmeasured);
        let mut shards = wanted_shards.unwrap_or(MEASURED_SHARDS);
        let mut cure = cure_for(shards)?;
        // More shards make more calls cross, which may ask for more shards again.
        for _ in 0..PROPOSALS_MAX {
            let for_load = cores(cure.after.total.sharded.sidecars).unwrap_or(0.0) / SHARD_LOAD;
            let for_relief = multiple(cure.after.total).tier / SHARD_LOAD;
            let useful = busiest(&workload, &cure.after).map_or(0.0, |busiest| busiest.share.recip());
            let needed = (for_load.max(for_relief).ceil().min(useful) as u16).min(PROPOSED_SHARDS_MAX);
            if wanted_shards.is_some() || needed <= shards {
                break;
            }
            shards = needed;
            cure = cure_for(shards)?;
        }

        let cured = Outlook::of(&cure.after);
        let busiest = busiest(&workload, &cure.after);
        let cures = Vec::from_iter(cure.taken.iter().map(Advice::of));
        let (choice, reason) = choose(&traffic, &workload, &cure);
        let cores_today = cores(cure.before.total.direct);
        Ok(Self {
            requests: workload.requests.round() as u64,
            seconds,
            shards,
            shards_proposed: wanted_shards.is_none(),
            cluster: mode == Mode::Cluster,
            verdict: Verdict { choice, reason, cores_today, uncured: Outlook::of(&cure.before), cured, busiest },
            shapes: shapes(&workload, &cure.before),
            differences: traffic.differences.list(mode).into_iter().chain(pipelines(&workload)).collect(),
            config: config(&cures),
            cures,
            rejected: cure.rejected.iter().take(REJECTED_MAX).map(Advice::of).collect(),
            notes: notes(&traffic, &workload),
        })
    }
}

impl Outlook {
    fn of(forecast: &Forecast<'_>) -> Self {
        let total = forecast.total;
        Self {
            crossing: total.crossing / total.requests,
            cpu: multiple(total),
            busiest_shard: forecast.busiest_shard() * total.direct.recip(),
        }
    }
}

impl Advice {
    fn of(trial: &Trial) -> Self {
        let advice = Self { cpu_before: multiple(trial.before), cpu_after: multiple(trial.after), ..Self::default() };
        let size = format!("{} of the work and {} of the keys seen", percent(trial.largest.work), percent(trial.largest.keys));
        let price = |bond: &Bond| match bond {
            Bond::Prefix(_) => format!("one shard gets all such keys, however many, and {} of the work", percent(trial.largest.work)),
            _ => format!("a group cannot be spread; the largest has {size}"),
        };
        match &trial.remedy {
            Remedy::Rules(grouping) => Self { affinity: grouping.affinity(), price: price(&grouping.bond), ..advice },
            Remedy::Tags(grouping) => {
                Self { hash_tags: grouping.tags(), price: format!("new names, and {}", price(&grouping.bond)), ..advice }
            }
            Remedy::Split => Self { split: true, price: "MGET, MSET and DEL are no longer atomic, for any keys".to_owned(), ..advice },
        }
    }
}

/// What suits the workload after its cure, and why.
fn choose(traffic: &Traffic, workload: &Workload<'_>, cure: &Cure<'_>) -> (Choice, &'static str) {
    let forecast = &cure.after;
    let busiest_shard = Outlook::of(forecast).busiest_shard;
    let fits_cluster = !traffic.differences.has_databases() && workload.calls.iter().all(|call| forecast.is_in_one_unit(call));
    let has_rules = cure.taken.iter().any(|trial| matches!(trial.remedy, Remedy::Rules(_)));
    if forecast.shards.len() == 1 {
        (Choice::OneServer, "One shard is one server, and needs no proxy.")
    } else if forecast.units.iter().any(|unit| forecast.share_of(unit) > NO_RELIEF) {
        (Choice::OneServer, "Nearly all work uses one key or group, so shards cannot share it.")
    } else if fits_cluster && !has_rules {
        (Choice::ClusterWithTags, "Each request can stay with one key or tag. You need weft only for clients that cannot use a cluster.")
    } else if fits_cluster && busiest_shard.tier > NO_RELIEF {
        (
            Choice::ClusterWithTags,
            "Behind weft these shards would add memory, but no speed. If you can rename keys, --cluster shows the tags.",
        )
    } else if fits_cluster {
        (Choice::Weft, "With the cure no request crosses shards. If you can rename keys, a cluster with hash tags does that without weft.")
    } else if busiest_shard.tier > NO_RELIEF {
        (Choice::OneServer, "The busiest shard would have about as much to do, or more. These shards would add memory, but no speed.")
    } else if busiest_shard.sidecars > NO_RELIEF {
        (Choice::Weft, "Run it as a shared tier: through sidecars, these shards would bring no relief.")
    } else {
        (Choice::Weft, "The shards share the load, and a cluster alone would refuse some of these requests.")
    }
}

fn multiple(total: Total) -> Cpu {
    total.sharded * total.direct.recip()
}

fn busiest(workload: &Workload<'_>, forecast: &Forecast<'_>) -> Option<Busiest> {
    let unit = forecast.units.iter().max_by(|one, other| one.total.direct.total_cmp(&other.total.direct))?;
    let key = workload.names[unit.first_key];
    let pattern = &workload.patterns[unit.first_key];
    let name = if pattern.ids.iter().any(|id| id.range.len() >= TOKEN_BYTES && unit.name.len() >= TOKEN_BYTES) {
        pattern.text.clone()
    } else if key.starts_with(unit.name) || unit.name.starts_with(b"{") {
        unit.name.escape_ascii().to_string()
    } else {
        format!("{{{}}}", unit.name.escape_ascii())
    };
    Some(Busiest { name, group: unit.keys > 1 || unit.name != key, share: forecast.share_of(unit) })
}

/// The calls of one shape.
#[derive(Default)]
struct Alike<'a> {
    commands: String,
    declared: BTreeSet<&'a str>,
    undeclared: BTreeSet<&'a str>,
    total: Total,
}

/// The dearest shapes, and one for all others.
fn shapes(workload: &Workload<'_>, forecast: &Forecast<'_>) -> Vec<Shape> {
    let mut by_shape: BTreeMap<_, Alike<'_>> = BTreeMap::new();
    for (sampled, total) in workload.calls.iter().zip(&forecast.calls) {
        let call = sampled.call;
        let patterns = || sampled.keys.iter().map(|key| workload.patterns[*key].text.as_str());
        // A script is one shape, whatever keys it gets. So is a command with any mix of many patterns.
        let telling = Some(distinct(patterns())).filter(|patterns| call.scripts == 0 && patterns.len() <= TELLING_PATTERNS_MAX);
        let alike = by_shape.entry((call.is_transaction, call.is_watched, &call.names, telling)).or_insert_with(|| {
            let mut words = Vec::from_iter(call.names.iter().map(|name| spelt(name)));
            if call.is_transaction {
                words.insert(0, if call.is_watched { "watched MULTI" } else { "MULTI" }.to_owned());
            }
            Alike { commands: words.join(" "), ..Alike::default() }
        });
        alike.total.add(*total);
        for (key, pattern) in call.keys.iter().zip(patterns()) {
            let known = if key.is_declared { &mut alike.declared } else { &mut alike.undeclared };
            known.insert(pattern);
        }
    }
    let mut all = Vec::from_iter(by_shape.into_values());
    all.sort_by(|one, other| other.total.sharded.sidecars.total_cmp(&one.total.sharded.sidecars));
    if all.len() > SHAPES_MAX + 1 {
        let mut others = Alike { commands: format!("{} other shapes", all.len() - SHAPES_MAX), ..Alike::default() };
        for alike in all.drain(SHAPES_MAX..) {
            others.total.add(alike.total);
        }
        all.push(others);
    }
    let shape = |alike: Alike<'_>| Shape {
        commands: alike.commands,
        keys: alike.declared.into_iter().map(str::to_owned).collect(),
        undeclared_keys: alike.undeclared.into_iter().map(str::to_owned).collect(),
        request_share: alike.total.requests / forecast.total.requests,
        crossing: alike.total.crossing / alike.total.requests,
        cpu_share: alike.total.sharded.sidecars / forecast.total.sharded.sidecars.max(f64::MIN_POSITIVE),
    };
    all.into_iter().map(shape).collect()
}

fn pipelines(workload: &Workload<'_>) -> Option<Difference> {
    let plain_writes = workload.calls.iter().filter(|sampled| sampled.call.kind == Kind::Write && !sampled.call.is_transaction);
    let calls: f64 = plain_writes.filter(|sampled| sampled.call.pipeline_position > 0).map(|sampled| sampled.weight).sum();
    let reason = "those for different shards may take effect out of order, unless pipeline_order is all";
    (calls > 0.0).then(|| Difference { commands: vec!["pipelined writes".to_owned()], calls: calls as u64, refused: false, reason })
}

fn config(cures: &[Advice]) -> Vec<String> {
    let rules = Vec::from_iter(cures.iter().flat_map(|advice| &advice.affinity).map(|rule| format!("\"{rule}\"")));
    let mut lines = Vec::new();
    if !rules.is_empty() {
        lines.push(format!("affinity: [{}]", rules.join(", ")));
    }
    if cures.iter().any(|advice| advice.split) {
        lines.push("transactions: {multi_key: split}".to_owned());
    }
    lines
}

fn notes(traffic: &Traffic, workload: &Workload<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    if workload.requests < REQUESTS_MIN {
        notes.push("These are few requests to judge by. Listen for longer, at a busy time.".to_owned());
    }
    if traffic.has_late_script_lines {
        notes.push("The commands of scripts came apart from their calls, as from a weft. They were matched by their keys.".to_owned());
    }
    if traffic.has_socket_transactions {
        notes.push("MONITOR does not tell the clients of a unix socket apart, so a transaction may include others' commands.".to_owned());
    }
    notes
}

/// The part of a core that a proposed shard uses, which leaves room for peaks.
pub(super) const SHARD_LOAD: f64 = 0.6;
const PROPOSED_SHARDS_MAX: u16 = 64;
const PROPOSALS_MAX: usize = 3;

/// A shard with more than this part of one server's work is no gain.
const NO_RELIEF: f64 = 0.8;

const RATE_SECONDS_MIN: f64 = 0.1;
const REQUESTS_MIN: f64 = 1_000.0;

const SHAPES_MAX: usize = 10;
const TELLING_PATTERNS_MAX: usize = 4;
const REJECTED_MAX: usize = 3;
