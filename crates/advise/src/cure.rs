//! Chooses the remedies: each must save CPU time after those before it, and must not crowd a shard.
//!
//! All forecasts here are for the average placement, so that keys which meet by chance neither hide a remedy nor suggest one.
//!
//! `multi_key: split` is suggested if the keys concerned are only set, read and deleted, and either expire or are mostly read.

use foldhash::HashSet;
use weft_settings::affinity::{Edit, Rule};

use crate::call::Kind;
use crate::crowding::Crowding;
use crate::forecast::{Forecast, Placement, Plan, Target, Total};
use crate::grouping::{self, Bond, Grouping};
use crate::workload::{Sampled, Workload};

pub(super) struct Cure<'a> {
    /// The settings in force, and all remedies that were taken.
    pub(super) plan: Plan,
    pub(super) forecast: Forecast<'a>,
    pub(super) taken: Vec<Trial>,
    /// Groupings that would save time, but crowd a shard.
    pub(super) rejected: Vec<Trial>,
}

/// A remedy, and what it changes.
pub(super) struct Trial {
    pub(super) remedy: Remedy,
    pub(super) before: Total,
    pub(super) after: Total,
    pub(super) crowding: Crowding,
}

pub(super) enum Remedy {
    Rules(Grouping),
    Tags(Grouping),
    Split,
    Unordered,
}

impl<'a> Cure<'a> {
    /// Finds what to add to the plan that is `in_force`.
    pub(super) fn find(workload: &Workload<'a>, target: &Target, in_force: &Plan) -> Self {
        let forecast = Forecast::new(workload, target, in_force, Placement::Average);
        let mode = target.map.mode();
        let groupings = grouping::propose(workload, &forecast, mode);
        let mut this = Self { plan: in_force.clone(), forecast, taken: Vec::new(), rejected: Vec::new() };
        let mut fallbacks = Vec::new();
        for grouping in groupings {
            let remedy = if grouping.has_rules_for(mode) { Remedy::Rules(grouping) } else { Remedy::Tags(grouping) };
            let Some(rejected) = this.consider(remedy, workload, target) else { continue };
            // A tag applies only to the keys that get it, so it may be harmless where a rule is not.
            if let Remedy::Rules(grouping @ Grouping { bond: Bond::Id(_), .. }) = &rejected.remedy {
                fallbacks.push(Remedy::Tags(grouping.clone()));
            }
            this.rejected.push(rejected);
        }
        for remedy in fallbacks {
            this.consider(remedy, workload, target);
        }
        if looks_like_cache(workload, &this.forecast) {
            this.consider(Remedy::Split, workload, target);
        }
        this.consider(Remedy::Unordered, workload, target);
        this
    }

    /// Takes `remedy` if it saves enough. Returns its trial if it would, but crowds a shard.
    fn consider(&mut self, remedy: Remedy, workload: &Workload<'a>, target: &Target) -> Option<Trial> {
        let plan = remedy.added_to(&self.plan)?;
        let forecast = Forecast::new(workload, target, &plan, Placement::Average);
        let cost = self.forecast.total.sharded.sidecars;
        let mut gain = cost - forecast.total.sharded.sidecars;
        if let Some(grouping) = remedy.grouping() {
            // A wide group gets no credit for the calls that a narrower one would cure.
            let saved = |call: &usize| self.forecast.calls[*call].sharded.sidecars - forecast.calls[*call].sharded.sidecars;
            gain = gain.min(grouping.calls.iter().map(saved).sum());
        }
        let gain_min = if matches!(remedy, Remedy::Unordered) { UNORDERED_GAIN_MIN } else { GAIN_MIN };
        if gain <= gain_min * cost {
            return None;
        }

        let crowding = remedy.grouping().map(|grouping| Crowding::measure(grouping, workload, &self.forecast, &forecast));
        let trial = Trial { remedy, before: self.forecast.total, after: forecast.total, crowding: crowding.unwrap_or_default() };
        if trial.crowding.is_crowded {
            return Some(trial);
        }
        self.taken.push(trial);
        self.plan = plan;
        self.forecast = forecast;
        None
    }
}

impl Remedy {
    fn grouping(&self) -> Option<&Grouping> {
        match self {
            Self::Rules(grouping) | Self::Tags(grouping) => Some(grouping),
            Self::Split | Self::Unordered => None,
        }
    }

    fn added_to(&self, plan: &Plan) -> Option<Plan> {
        let mut plan = plan.clone();
        match self {
            Self::Tags(Grouping { bond: Bond::Id(stems), .. }) => plan.tagged_stems.extend_from_slice(stems),
            Self::Tags(grouping) | Self::Rules(grouping) => plan.rules = extended(&plan.rules, grouping)?,
            Self::Split => plan.splits = true,
            Self::Unordered => plan.unordered = true,
        }
        Some(plan)
    }
}

/// `rules` and then those of `grouping`. `None` if `weft reshard` would refuse them, as too many or as hidden by an earlier rule.
fn extended(rules: &[Rule], grouping: &Grouping) -> Option<Vec<Rule>> {
    let entries: Result<_, _> = grouping.affinity().iter().map(|entry| entry.parse()).collect();
    Edit::new(entries.ok()?, Vec::new()).apply(rules).ok()
}

/// Whether all keys that a split would concern are only set, read and dropped, and either expire or are mostly read.
fn looks_like_cache(workload: &Workload<'_>, forecast: &Forecast<'_>) -> bool {
    let pattern = |key: &usize| workload.patterns[*key].text.as_str();
    let split = workload.calls.iter().filter(|sampled| sampled.call.is_splittable && !forecast.is_in_one_unit(sampled));
    let concerned = HashSet::from_iter(split.flat_map(|sampled| &sampled.keys).map(pattern));
    let mut reads = 0.0;
    let mut lasting_writes = 0.0;
    for Sampled { call, weight, .. } in
        workload.calls.iter().filter(|sampled| sampled.keys.iter().any(|key| concerned.contains(pattern(key))))
    {
        // A cache uses MULTI only to set values together with their expiry.
        let needs_atomicity = call.is_watched || call.is_transaction && !call.sets_expiry;
        if needs_atomicity || !call.names.iter().all(|name| CACHE_COMMANDS.split(' ').any(|known| known == name)) {
            return false;
        }
        if call.kind == Kind::Read {
            reads += weight;
        } else if call.names.iter().any(|name| name.contains("expire")) && !call.is_transaction {
            lasting_writes -= weight;
        } else if !call.sets_expiry {
            lasting_writes += weight;
        }
    }
    reads > 0.0 && reads > READS_FOR_WRITE * lasting_writes
}

const CACHE_COMMANDS: &str =
    "get getex mget exists touch ttl pttl type strlen set setex psetex mset del unlink expire pexpire expireat pexpireat";

/// An application that reads only to write back has one read for each write.
const READS_FOR_WRITE: f64 = 1.5;

/// A smaller part of the shards' CPU time is not worth moving keys for.
const GAIN_MIN: f64 = 0.03;

/// Giving up the order of pipelines must save more, because the application has to be checked for it.
const UNORDERED_GAIN_MIN: f64 = 0.15;
