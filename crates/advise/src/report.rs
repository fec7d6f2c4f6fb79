//! The result of the analysis. Its fields are those of `--json`: shares go from 0 to 1, and CPU is a multiple of one server's.
//!
//! | Field | Meaning |
//! |---|---|
//! | `verdict.choice` | `weft`, `one_server` or `cluster_with_tags` |
//! | `verdict.uncertain` | present and true if the verdict is uncertain; `notes` says why |
//! | `verdict.busiest.rotates` | present and true if the name of the busiest key changes with the time |
//! | `memory` | of a live server: the bytes of its `data`, of the `shards`, and of the `largest_keys` and `largest_groups` |
//! | `cures`, `rejected` | what it suggests and what it warns of; each sets one of `affinity`, `hash_tags`, `split` and `unordered` |
//! | `config` | the lines for `proxy.yaml`; `affinity` includes the rules in force |
//! | `next_steps` | each has a `text` and `commands` |

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use weft_routing::slot_map::Mode;
use weft_settings::affinity::yaml;

use crate::caveats::notes;
use crate::cost::{Cpu, MEASURED_SHARDS};
use crate::crowding::Crowding;
use crate::cure::{Cure, Remedy, Trial};
use crate::differences::Difference;
use crate::eviction::Refusals;
use crate::forecast::{Forecast, Placement, Plan, Target, Total, distinct};
use crate::grouping::Bond;
use crate::log::LogError;
use crate::memory::Memory;
use crate::next_steps::{self, NextStep};
use crate::page::percent;
use crate::pattern::{TOKEN_BYTES, printable};
use crate::source::{Source, SourceKind};
use crate::traffic::Traffic;
use crate::verdict::{Choice, Findings};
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
    /// Only a live server tells.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) memory: Option<Memory>,
    pub(super) shapes: Vec<Shape>,
    pub(super) differences: Vec<Difference>,
    pub(super) cures: Vec<Advice>,
    pub(super) rejected: Vec<Advice>,
    /// The lines for `proxy.yaml`.
    pub(super) config: Vec<String>,
    pub(super) next_steps: Vec<NextStep>,
    /// What makes the forecast less certain.
    pub notes: Vec<String>,
}

/// Why there is no report.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// Most lines cannot be read.
    #[error(transparent)]
    Line(#[from] LogError),
    /// There is nothing to judge by.
    #[error("no request was seen; listen while the application is busy")]
    Empty,
    /// No slot map can be made for this number of shards.
    #[error("cannot plan for {0} shards")]
    Shards(u16),
}

#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    pub(super) choice: Choice,
    pub(super) reason: String,
    /// Whether a part of the traffic was not heard or not understood. The notes say which.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) uncertain: bool,
    /// What the requests take of one server, on the benchmark's machine. `None` if the log is too short for a rate.
    pub(super) cores_today: Option<f64>,
    pub(super) uncured: Outlook,
    pub(super) cured: Outlook,
    pub(super) busiest: Option<Busiest>,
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
    /// Whether its name changes with the time. The share is then that of all its names.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) rotates: bool,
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

/// One remedy. Only one of its first four fields is set.
#[derive(Debug, Default, Serialize)]
pub(super) struct Advice {
    pub(super) affinity: Vec<String>,
    pub(super) hash_tags: Vec<String>,
    pub(super) split: bool,
    pub(super) unordered: bool,
    pub(super) cpu_before: Cpu,
    pub(super) cpu_after: Cpu,
    pub(super) price: String,
}

impl Report {
    pub(super) fn new(mut traffic: Traffic, source: &Source, mode: Mode, wanted_shards: Option<u16>) -> Result<Self, ReportError> {
        let sample = traffic.take_sample();
        if sample.is_empty() {
            return Err(ReportError::Empty);
        }
        let workload = Workload::new(sample.iter().map(|(call, weight)| (call, *weight)), &source.keyspace);
        let seconds = traffic.duration.as_secs_f64();
        let cores = |micros: f64| (seconds >= RATE_SECONDS_MIN).then(|| micros / 1e6 / seconds);

        let in_force = Plan { rules: if mode == Mode::Static { source.rules.clone() } else { Vec::new() }, ..Plan::default() };
        let target_of = |shards| Target::new(mode, shards).ok_or(ReportError::Shards(shards));
        let mut shards = wanted_shards.unwrap_or(MEASURED_SHARDS);
        let mut cure = Cure::find(&workload, &target_of(shards)?, &in_force);
        // More shards make more calls cross, which may ask for more shards again.
        for _ in 0..PROPOSALS_MAX {
            let for_load = cores(cure.forecast.total.sharded.sidecars).unwrap_or(0.0) / SHARD_LOAD;
            let for_relief = multiple(cure.forecast.total).tier / SHARD_LOAD;
            let useful = busiest(&workload, &cure.forecast).map_or(0.0, |busiest| busiest.share.recip());
            let for_cpu = (for_load.max(for_relief).ceil().min(useful) as u16).clamp(shards.min(PROPOSED_SHARDS_MAX), PROPOSED_SHARDS_MAX);
            let needed = Memory::shards_needed(&source.stored, mode, for_cpu, PROPOSED_SHARDS_MAX, &cure.plan.rules);
            if wanted_shards.is_some() || needed <= shards {
                break;
            }
            shards = needed;
            cure = Cure::find(&workload, &target_of(shards)?, &in_force);
        }

        let target = target_of(shards)?;
        let uncured = Forecast::new(&workload, &target, &in_force, Placement::Real);
        let cured = Forecast::new(&workload, &target, &cure.plan, Placement::Real);
        let cures = Vec::from_iter(cure.taken.iter().map(Advice::of));
        let memory = Memory::new(&source.stored, mode, shards, &cure.plan.rules);
        let findings =
            Findings { workload: &workload, differences: &traffic.differences, cure: &cure, source, memory: memory.as_ref(), mode };
        let (choice, mut reason) = findings.choose();
        let refused = findings.refused_for_eviction().map(Refusals::into_difference);
        reason.extend(remark_on_chance(&cure, &uncured, &cured));
        let unknown = traffic.differences.unknown();
        let verdict = Verdict {
            choice,
            reason,
            uncertain: unknown.is_some() || matches!(source.kind, SourceKind::Replica | SourceKind::ClusterNode),
            cores_today: cores(uncured.total.direct),
            uncured: Outlook::of(&uncured),
            cured: Outlook::of(&cured),
            busiest: busiest(&workload, &cured),
        };
        let mut notes = notes(&traffic, source, &workload);
        if let Some(unknown) = unknown {
            let remedy = if source.kind == SourceKind::Log { " With --upstream, weft asks the server for them." } else { "" };
            notes.push(format!("The verdict is uncertain, because the keys of {} are not known.{remedy}", unknown.names));
        }
        let mut report = Self {
            requests: workload.requests.round() as u64,
            seconds,
            shards,
            shards_proposed: wanted_shards.is_none(),
            cluster: mode == Mode::Cluster,
            verdict,
            memory,
            shapes: shapes(&workload, &uncured),
            differences: refused.into_iter().chain(traffic.differences.list(mode)).collect(),
            config: config(&cures, &cure.plan),
            next_steps: Vec::new(),
            cures,
            rejected: cure.rejected.iter().take(REJECTED_MAX).map(Advice::of).collect(),
            notes,
        };
        report.next_steps = next_steps::list(&report, source);
        Ok(report)
    }
}

impl Outlook {
    fn of(forecast: &Forecast<'_>) -> Self {
        let total = forecast.total;
        Self { crossing: total.crossing / total.requests, cpu: multiple(total), busiest_shard: forecast.busiest_shard_multiple() }
    }
}

impl Advice {
    fn of(trial: &Trial) -> Self {
        let advice = Self { cpu_before: multiple(trial.before), cpu_after: multiple(trial.after), ..Self::default() };
        let price = |bond| price_of_groups(bond, &trial.crowding);
        match &trial.remedy {
            Remedy::Rules(grouping) => Self { affinity: grouping.affinity(), price: price(&grouping.bond), ..advice },
            Remedy::Tags(grouping) => {
                Self { hash_tags: grouping.tags(), price: format!("new names, and {}", price(&grouping.bond)), ..advice }
            }
            Remedy::Split => Self { split: true, price: "MGET, MSET and DEL are no longer atomic, for any keys".to_owned(), ..advice },
            Remedy::Unordered => {
                let price = "requests of one connection for different keys may take effect out of order, so the application must await a \
                             reply wherever order matters, as between storing a job and queueing it";
                Self { unordered: true, price: price.to_owned(), ..advice }
            }
        }
    }
}

fn price_of_groups(bond: &Bond, crowding: &Crowding) -> String {
    let work = percent(crowding.work);
    let keys = match crowding.stored_keys {
        Some(stored) => format!("{} of the stored keys", percent(stored)),
        None => format!("{} of the keys seen", percent(crowding.seen_keys)),
    };
    match (&crowding.unspread, bond) {
        (Some(kind), _) => format!("the keys {} would pile up on one shard, however many they are", printable(kind)),
        (None, Bond::Prefix(_)) => format!("one shard gets all such keys, however many: now {work} of the work and {keys}"),
        (None, _) => format!("a group cannot be spread; the largest has {work} of the work and {keys}"),
    }
}

/// A sentence to append to the verdict, if the figures for the real placement are far from the average ones that it rests on.
fn remark_on_chance(cure: &Cure<'_>, uncured: &Forecast<'_>, cured: &Forecast<'_>) -> Option<&'static str> {
    let differs = |real: Cpu, average: Cpu| real.sidecars.max(average.sidecars) > CHANCE_FACTOR * real.sidecars.min(average.sidecars);
    let average_uncured = cure.taken.first().map_or(cure.forecast.total, |trial| trial.before);
    let hides_gain = !cure.taken.is_empty() && cured.total.sharded.sidecars >= uncured.total.sharded.sidecars;
    let is_by_chance = hides_gain
        || differs(uncured.total.sharded, average_uncured.sharded)
        || differs(cured.busiest_shard(), cure.forecast.busiest_shard());
    is_by_chance.then_some(
        " The table shows where a few busy keys happen to fall. That changes with their names and the number of shards, so the verdict \
         and the cure assume an average placement.",
    )
}

fn multiple(total: Total) -> Cpu {
    total.sharded * total.direct.recip()
}

fn busiest(workload: &Workload<'_>, forecast: &Forecast<'_>) -> Option<Busiest> {
    let used = forecast.units.iter().filter(|unit| unit.total.requests > 0.0);
    let unit = used.max_by(|one, other| forecast.share_of(one).total_cmp(&forecast.share_of(other)))?;
    let key = workload.names[unit.first_key];
    let pattern = &workload.patterns[unit.first_key];
    let name = if pattern.ids.iter().any(|id| id.range.len() >= TOKEN_BYTES && unit.name.len() >= TOKEN_BYTES) {
        printable(&pattern.text)
    } else if key.starts_with(unit.name) || unit.name.starts_with(b"{") {
        unit.name.escape_ascii().to_string()
    } else {
        format!("{{{}}}", unit.name.escape_ascii())
    };
    Some(Busiest { name, group: unit.keys > 1 || unit.name != key, rotates: unit.rotation.is_some(), share: forecast.share_of(unit) })
}

/// The calls of one shape.
#[derive(Default)]
struct Alike<'a> {
    commands: String,
    declared: BTreeSet<&'a str>,
    undeclared: BTreeSet<&'a str>,
    total: Total,
}

/// The most expensive shapes, and one for all others.
fn shapes(workload: &Workload<'_>, forecast: &Forecast<'_>) -> Vec<Shape> {
    let mut by_shape: BTreeMap<_, Alike<'_>> = BTreeMap::new();
    for (sampled, total) in workload.calls.iter().zip(&forecast.calls) {
        let call = sampled.call;
        let patterns = || sampled.keys.iter().map(|key| workload.patterns[*key].text.as_str());
        // A script is one shape, whatever keys it gets. So is a command with any mix of many patterns.
        let telling = Some(distinct(patterns())).filter(|patterns| call.scripts == 0 && patterns.len() <= TELLING_PATTERNS_MAX);
        let shape = (call.is_transaction, call.is_watched, &call.names, telling);
        let alike = by_shape.entry(shape).or_insert_with(|| Alike { commands: call.title(), ..Alike::default() });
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
        keys: alike.declared.into_iter().map(printable).collect(),
        undeclared_keys: alike.undeclared.into_iter().map(printable).collect(),
        request_share: alike.total.requests / forecast.total.requests,
        crossing: alike.total.crossing / alike.total.requests,
        cpu_share: alike.total.sharded.sidecars / forecast.total.sharded.sidecars.max(f64::MIN_POSITIVE),
    };
    all.into_iter().map(shape).collect()
}

fn config(cures: &[Advice], plan: &Plan) -> Vec<String> {
    let mut lines = Vec::new();
    if cures.iter().any(|advice| !advice.affinity.is_empty()) {
        lines.push(yaml(&plan.rules));
    }
    if cures.iter().any(|advice| advice.split) {
        lines.push("transactions: {multi_key: split}".to_owned());
    }
    if cures.iter().any(|advice| advice.unordered) {
        lines.push("pipeline_order: none".to_owned());
    }
    lines
}

/// The part of a core that a proposed shard uses, which leaves room for peaks.
pub(super) const SHARD_LOAD: f64 = 0.6;
pub(super) const PROPOSED_SHARDS_MAX: u16 = 64;
const PROPOSALS_MAX: usize = 3;

/// A reader would notice figures that differ by this factor.
const CHANCE_FACTOR: f64 = 1.3;

const RATE_SECONDS_MIN: f64 = 0.1;

const SHAPES_MAX: usize = 10;
const TELLING_PATTERNS_MAX: usize = 4;
const REJECTED_MAX: usize = 3;
