//! Chooses the remedies: each must save CPU time after those before it, and must not crowd a shard.
//!
//! One group for all keys would always be cheapest, and would undo the sharding. So a new group may have little more than one shard's part
//! of the keys and of the work. It may have more work if one of its keys had that already. A preset is exempt: its application's scripts
//! treat a group as one value, and its shard has less to do than any that shares it.

use foldhash::HashSet;
use weft_shards::topology::Mode;

use crate::call::Kind;
use crate::forecast::{Forecast, Plan, Target, Total};
use crate::grouping::{self, Bond, Grouping, SMALL_GROUP_KEYS};
use crate::workload::{Sampled, Workload};

pub(super) struct Cure<'a> {
    pub(super) before: Forecast<'a>,
    pub(super) after: Forecast<'a>,
    pub(super) taken: Vec<Trial>,
    /// Groupings that would save time, but crowd a shard.
    pub(super) rejected: Vec<Trial>,
    plan: Plan,
}

/// A remedy, and what it changes.
pub(super) struct Trial {
    pub(super) remedy: Remedy,
    pub(super) before: Total,
    pub(super) after: Total,
    pub(super) largest: GroupSize,
}

pub(super) enum Remedy {
    Rules(Grouping),
    Tags(Grouping),
    Split,
}

/// The most that one of some groups has, as parts of the whole.
#[derive(Clone, Copy, Default)]
pub(super) struct GroupSize {
    pub(super) work: f64,
    pub(super) keys: f64,
}

impl<'a> Cure<'a> {
    pub(super) fn find(workload: &Workload<'a>, target: &Target) -> Self {
        let before = Forecast::new(workload, target, &Plan::default());
        let mut this = Self { after: before.clone(), before, taken: Vec::new(), rejected: Vec::new(), plan: Plan::default() };
        for grouping in grouping::propose(workload, &this.before) {
            let has_rules = target.map.mode() == Mode::Static && !grouping.rules.is_empty();
            this.consider(if has_rules { Remedy::Rules(grouping) } else { Remedy::Tags(grouping) }, workload, target);
        }
        if looks_like_cache(workload, &this.after) {
            this.consider(Remedy::Split, workload, target);
        }
        this
    }

    fn consider(&mut self, remedy: Remedy, workload: &Workload<'a>, target: &Target) {
        let mut plan = self.plan.clone();
        match &remedy {
            Remedy::Tags(Grouping { bond: Bond::Id(stems), .. }) => plan.tagged_stems.extend_from_slice(stems),
            Remedy::Tags(grouping) | Remedy::Rules(grouping) => plan.rules.extend_from_slice(&grouping.rules),
            Remedy::Split => plan.splits = true,
        }
        let forecast = Forecast::new(workload, target, &plan);
        // Any new name moves a key, and may bring it to its partners by luck. Only calls that have fewer units count.
        let units = |forecast: &Forecast<'_>, sampled: &Sampled<'_>| {
            HashSet::from_iter(sampled.keys.iter().map(|key| forecast.unit_of[*key])).len()
        };
        let mut gain = 0.0;
        for (index, sampled) in workload.calls.iter().enumerate() {
            let saved = self.after.calls[index].sharded.sidecars - forecast.calls[index].sharded.sidecars;
            if saved != 0.0 && (plan.splits || units(&forecast, sampled) != units(&self.after, sampled)) {
                gain += saved;
            }
        }
        let cost = self.after.total.sharded.sidecars;
        if gain.min(cost - forecast.total.sharded.sidecars) <= GAIN_MIN * cost {
            return;
        }
        let mut trial = Trial { remedy, before: self.after.total, after: forecast.total, largest: GroupSize::default() };
        if self.measure_groups(&mut trial, workload, &forecast) == Fit::Crowded {
            self.rejected.push(trial);
        } else {
            self.taken.push(trial);
            self.plan = plan;
            self.after = forecast;
        }
    }

    /// Notes in `trial` how large the groups are that grow by it.
    fn measure_groups(&self, trial: &mut Trial, workload: &Workload<'_>, forecast: &Forecast<'_>) -> Fit {
        let (Remedy::Rules(grouping) | Remedy::Tags(grouping)) = &trial.remedy else { return Fit::Spread };
        let mut busiest_member = vec![0.0_f64; forecast.units.len()];
        for (unit, member) in forecast.unit_of.iter().zip(&self.before.unit_of) {
            busiest_member[*unit] = busiest_member[*unit].max(self.before.share_of(&self.before.units[*member]));
        }
        let part = SLACK / forecast.shards.len() as f64;
        let shard_limit = self.after.busiest_shard().sidecars.max(part * forecast.total.sharded.sidecars);
        let mut is_crowded = forecast.busiest_shard().sidecars > shard_limit;
        for (key, index) in forecast.unit_of.iter().enumerate() {
            let unit = &forecast.units[*index];
            if unit.keys <= self.after.units[self.after.unit_of[key]].keys {
                continue;
            }
            let work = forecast.share_of(unit);
            let keys = unit.keys as f64 / workload.names.len() as f64;
            trial.largest = GroupSize { work: trial.largest.work.max(work), keys: trial.largest.keys.max(keys) };
            is_crowded |= match grouping.bond {
                Bond::Preset(_) => false,
                Bond::Id(_) => work > part.max(SLACK * busiest_member[*index]) || unit.keys > SMALL_GROUP_KEYS && keys > part,
                // Keys with an ID may be any number, however few of them were in use.
                Bond::Prefix(_) => work > part || unit.keys > SMALL_GROUP_KEYS || !workload.patterns[key].ids.is_empty(),
            };
        }
        if is_crowded { Fit::Crowded } else { Fit::Spread }
    }
}

#[derive(PartialEq)]
enum Fit {
    Spread,
    Crowded,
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

/// By how much a group may exceed an even share.
const SLACK: f64 = 1.25;
