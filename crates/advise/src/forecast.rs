//! Places the keys of a workload as the proxy would under some plan, and adds up what its calls cost.
//!
//! Whether a few busy keys share a shard is chance, and changes with their names and with the number of shards. The figures of a report
//! are for the real [`Placement`]. Its rules and its verdict are for the average one.

use foldhash::HashMap;
use weft_redis::slot::hash_tag;
use weft_routing::route::{Place, are_several};
use weft_routing::slot_map::{Mode, SlotMap};
use weft_settings::affinity::{Affinity, Rule};

use crate::call::{Kind, even_map};
use crate::cost::{Costs, Cpu, Span};
use crate::rotation::{self, Lifetime};
use crate::workload::{Sampled, Workload};

/// The shards that a forecast is for.
pub(super) struct Target {
    pub(super) map: SlotMap,
    costs: Costs,
}

/// What the user would change.
#[derive(Clone, Default)]
pub(super) struct Plan {
    pub(super) rules: Vec<Rule>,
    /// The last ID of each of these stems gets braces.
    pub(super) tagged_stems: Vec<String>,
    pub(super) splits: bool,
    /// `pipeline_order: none`.
    pub(super) unordered: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Placement {
    /// Each unit is on the shard of its hash slot.
    #[default]
    Real,
    /// Each unit is as likely on one shard as on another, and the forecast has the expected values.
    Average,
}

#[derive(Clone, Default)]
pub(super) struct Forecast<'a> {
    /// For each call of the workload, with its weight.
    pub(super) calls: Vec<Total>,
    pub(super) total: Total,
    pub(super) shards: Vec<Cpu>,
    /// For each key, the index of its unit.
    pub(super) unit_of: Vec<usize>,
    pub(super) units: Vec<Unit<'a>>,
    placement: Placement,
}

/// Sums over some calls.
#[derive(Clone, Copy, Default)]
pub(super) struct Total {
    pub(super) requests: f64,
    pub(super) crossing: f64,
    /// The requests that weft would refuse if the shards may evict any key.
    pub(super) refused_if_evicting: f64,
    /// The time on one server, in µs.
    pub(super) direct: f64,
    pub(super) sharded: Cpu,
}

/// What no number of shards can spread: a group, or a key that has none.
#[derive(Clone, Default)]
pub(super) struct Unit<'a> {
    pub(super) name: &'a [u8],
    pub(super) first_key: usize,
    pub(super) keys: usize,
    /// Of the calls that use it.
    pub(super) total: Total,
    pub(super) lifetime: Lifetime,
    /// If its name changes with the time: the work under all its names, as a multiple of that under this one.
    pub(super) rotation: Option<f64>,
    /// What its calls cost its own shard.
    load: Cpu,
    place: Option<Place>,
}

/// One way in which the keys of a call may lie.
struct Outcome {
    chance: f64,
    participants: f64,
    shards: f64,
    crosses: bool,
}

impl Target {
    /// So many shards with even shares of the slots. `None` if no map can have that many.
    pub(super) fn new(mode: Mode, count: u16) -> Option<Self> {
        Some(Self { map: even_map(mode, count.max(1))?, costs: Costs::of(mode) })
    }
}

impl<'a> Forecast<'a> {
    pub(super) fn new(workload: &Workload<'a>, target: &Target, plan: &Plan, placement: Placement) -> Self {
        let mut this = Self { shards: vec![Cpu::default(); target.map.shards().len()], placement, ..Self::default() };
        let affinity = Affinity::new(plan.rules.clone());
        let mut indexes: HashMap<&[u8], usize> = HashMap::default();
        let mut groups = Vec::new();
        for (key, (name, pattern)) in workload.names.iter().zip(&workload.patterns).enumerate() {
            let tagged = pattern.ids.iter().find(|id| plan.tagged_stems.iter().any(|stem| stem == pattern.stem(id)));
            let group = tagged.map(|id| &name[id.range.clone()]).or_else(|| affinity.group(name));
            let name = group.unwrap_or(name);
            let index = *indexes.entry(hash_tag(name)).or_insert(this.units.len());
            if index == this.units.len() {
                this.units.push(Unit { name, first_key: key, place: Place::of(&target.map, 0, name), ..Unit::default() });
            }
            this.units[index].keys += 1;
            this.unit_of.push(index);
            groups.push(group);
        }
        for sampled in &workload.calls {
            this.add(sampled, &groups, target, plan);
        }
        rotation::mark(&mut this.units);
        this
    }

    pub(super) fn busiest_shard(&self) -> Cpu {
        Cpu { sidecars: self.highest_load(|cpu| cpu.sidecars), tier: self.highest_load(|cpu| cpu.tier) }
    }

    /// The busiest shard's CPU time, as a multiple of one server's.
    pub(super) fn busiest_shard_multiple(&self) -> Cpu {
        self.busiest_shard() * self.total.direct.recip()
    }

    /// The part of one server's work that uses `unit`, under any of its names.
    pub(super) fn share_of(&self, unit: &Unit<'_>) -> f64 {
        (unit.total.direct * unit.rotation.unwrap_or(1.0) / self.total.direct).min(1.0)
    }

    pub(super) fn is_in_one_unit(&self, sampled: &Sampled<'_>) -> bool {
        sampled.keys.windows(2).all(|pair| self.unit_of[pair[0]] == self.unit_of[pair[1]])
    }

    fn highest_load(&self, of: fn(&Cpu) -> f64) -> f64 {
        let total = of(&self.total.sharded);
        let mut highest = self.shards.iter().map(of).fold(0.0, f64::max);
        // These units have no fixed shard. Wherever one is, its shard also has an even share of all other work.
        for unit in self.units.iter().filter(|unit| self.placement == Placement::Average || unit.rotation.is_some()) {
            let names = unit.rotation.unwrap_or(1.0);
            let other_work = total - of(&unit.total.sharded) * names;
            highest = highest.max(of(&unit.load) * names + other_work / self.shards.len() as f64);
        }
        highest
    }

    fn add(&mut self, sampled: &Sampled<'_>, groups: &[Option<&[u8]>], target: &Target, plan: &Plan) {
        let Sampled { call, weight, .. } = *sampled;
        let keys = || call.keys.iter().zip(&sampled.keys);
        let is_cluster = target.map.mode() == Mode::Cluster;
        let units = distinct(sampled.keys.iter().map(|key| self.unit_of[*key]));
        let (shards, outcomes) = if self.placement == Placement::Real || units.is_empty() {
            self.real_outcome(sampled)
        } else {
            (Vec::from_iter(0..self.shards.len()), self.average_outcomes(sampled, units.len(), is_cluster))
        };
        let is_covered =
            |number: usize| groups[number].is_some() && keys().any(|(key, other)| key.is_declared && groups[*other] == groups[number]);
        let has_foreign_key = keys().any(|(key, number)| !key.is_declared && !is_covered(*number));
        let leaves_groups = !target.map.is_one_server() && has_foreign_key && !call.has_only_computed_keys();

        let mut total = Total { requests: weight, direct: target.costs.direct(call) * weight, ..Total::default() };
        let mut unit_load = Cpu::default();
        for Outcome { chance, mut participants, shards, crosses } in outcomes {
            if is_cluster && participants > 1.0 {
                // The keys that were not kept have slots too.
                participants *= call.key_count as f64 / call.keys.len() as f64;
            }
            let span = Span {
                participants,
                shards,
                all_shards: self.shards.len() as f64,
                leaves_groups,
                is_split: plan.splits && call.is_splittable,
                is_unordered: plan.unordered,
            };
            let cost = target.costs.sharded(call, &span) * (weight * chance);
            total.sharded += cost;
            unit_load += cost * shards.recip();
            if crosses {
                total.crossing += weight * chance;
            }
            if (participants > 1.0 || leaves_groups) && !span.is_split && call.relies_on_locks() {
                total.refused_if_evicting += weight * chance;
            }
        }

        let shard_load = total.sharded * (shards.len() as f64).recip();
        for shard in shards {
            self.shards[shard] += shard_load;
        }
        if is_cluster && call.kind == Kind::Publish {
            // The cluster bus takes the message to every other node.
            let relayed = Cpu { sidecars: total.sharded.tier, tier: total.sharded.tier };
            for shard in self.shards.iter_mut().skip(1) {
                *shard += relayed;
                total.sharded += relayed;
            }
        }
        for index in &units {
            let unit = &mut self.units[*index];
            unit.total.add(total);
            unit.load += unit_load;
            unit.lifetime.add(call.at);
        }
        self.total.add(total);
        self.calls.push(total);
    }

    /// The shards of a call, and its only outcome.
    fn real_outcome(&self, sampled: &Sampled<'_>) -> (Vec<usize>, Vec<Outcome>) {
        let keys = sampled.call.keys.iter().zip(&sampled.keys);
        let places =
            Vec::from_iter(keys.filter_map(|(key, number)| Some(Place { db: key.db, ..self.units[self.unit_of[*number]].place? })));
        let mut shards = distinct(places.iter().map(|place| place.shard.index()));
        if shards.is_empty() {
            shards.extend(0..if sampled.call.kind == Kind::Publish { 1 } else { self.shards.len() });
        }
        let participants = distinct(places.iter().take(sampled.atomic_keys)).len() as f64;
        let outcome = Outcome { chance: 1.0, participants, shards: shards.len() as f64, crosses: are_several(&places) };
        (shards, vec![outcome])
    }

    /// The outcomes of a call of so many `units`: either those that it uses atomically all fall on one shard, or they do not.
    fn average_outcomes(&self, sampled: &Sampled<'_>, units: usize, is_cluster: bool) -> Vec<Outcome> {
        let all_shards = self.shards.len() as f64;
        let expected_shards = |units: usize| 1.0 + (all_shards - 1.0) * (1.0 - (1.0 - all_shards.recip()).powi(units as i32 - 1));
        let atomic_keys = sampled.call.keys.iter().zip(&sampled.keys).take(sampled.atomic_keys);
        let atomic = distinct(atomic_keys.map(|(key, number)| (key.db, self.unit_of[*number])));
        let has_two_databases = atomic.windows(2).any(|pair| pair[0].0 != pair[1].0);
        if is_cluster || has_two_databases || atomic.len() <= 1 {
            let crosses = units > 1 || has_two_databases;
            return vec![Outcome { chance: 1.0, participants: atomic.len() as f64, shards: expected_shards(units), crosses }];
        }
        let together = all_shards.powi(1 - atomic.len() as i32);
        let mut outcomes = vec![Outcome { chance: together, participants: 1.0, shards: 1.0, crosses: false }];
        if together < 1.0 {
            let if_apart = |units| (expected_shards(units) - together) / (1.0 - together);
            outcomes.push(Outcome { chance: 1.0 - together, participants: if_apart(atomic.len()), shards: if_apart(units), crosses: true });
        }
        outcomes
    }
}

impl Total {
    pub(super) fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.crossing += other.crossing;
        self.refused_if_evicting += other.refused_if_evicting;
        self.direct += other.direct;
        self.sharded += other.sharded;
    }
}

/// `items` in order, each once.
pub(super) fn distinct<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_unstable();
    items.dedup();
    items
}
