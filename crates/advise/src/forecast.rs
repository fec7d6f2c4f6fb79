//! Places the keys of a workload as the proxy would under some plan, and adds up what its calls cost.

use foldhash::HashMap;
use weft_redis::slot::hash_tag;
use weft_shards::affinity::{Affinity, Rule};
use weft_shards::route::{Place, are_several};
use weft_shards::topology::{Mode, SlotMap};

use crate::call::{Kind, even_map};
use crate::cost::{Costs, Cpu, Span};
use crate::workload::{Sampled, Workload};

/// The shards that a forecast is for.
pub(super) struct Target {
    pub(super) map: SlotMap,
    costs: &'static Costs,
}

/// What the user would change.
#[derive(Clone, Default)]
pub(super) struct Plan {
    pub(super) rules: Vec<Rule>,
    /// The last ID of each of these stems gets braces.
    pub(super) tagged_stems: Vec<String>,
    pub(super) splits: bool,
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
}

/// Sums over some calls.
#[derive(Clone, Copy, Default)]
pub(super) struct Total {
    pub(super) requests: f64,
    pub(super) crossing: f64,
    /// The time on one server, in µs.
    pub(super) direct: f64,
    pub(super) sharded: Cpu,
}

/// What no number of shards can spread: a group, or a key that has none.
#[derive(Clone)]
pub(super) struct Unit<'a> {
    pub(super) name: &'a [u8],
    pub(super) first_key: usize,
    pub(super) keys: usize,
    /// Of the calls that use it.
    pub(super) total: Total,
    place: Option<Place>,
}

impl Target {
    /// So many shards with even shares of the slots. `None` if there are no measurements.
    pub(super) fn new(mode: Mode, count: u16) -> Option<Self> {
        Some(Self { map: even_map(mode, count.max(1))?, costs: Costs::of(mode)? })
    }
}

impl<'a> Forecast<'a> {
    pub(super) fn new(workload: &Workload<'a>, target: &Target, plan: &Plan) -> Self {
        let mut this = Self { shards: vec![Cpu::default(); target.map.shards().len()], ..Self::default() };
        let affinity = Affinity::new(plan.rules.clone());
        let mut indexes: HashMap<&[u8], usize> = HashMap::default();
        let mut groups = Vec::new();
        for (key, (name, pattern)) in workload.names.iter().zip(&workload.patterns).enumerate() {
            let tagged = pattern.ids.iter().find(|id| plan.tagged_stems.iter().any(|stem| stem == pattern.stem(id)));
            let group = tagged.map(|id| &name[id.range.clone()]).or_else(|| affinity.group(name));
            let name = group.unwrap_or(name);
            let index = *indexes.entry(hash_tag(name)).or_insert(this.units.len());
            if index == this.units.len() {
                this.units.push(Unit { name, first_key: key, keys: 0, total: Total::default(), place: Place::of(&target.map, 0, name) });
            }
            this.units[index].keys += 1;
            this.unit_of.push(index);
            groups.push(group);
        }
        for sampled in &workload.calls {
            this.add(sampled, &groups, target, plan);
        }
        this
    }

    pub(super) fn busiest_shard(&self) -> Cpu {
        let most = |of: fn(&Cpu) -> f64| self.shards.iter().map(of).fold(0.0, f64::max);
        Cpu { sidecars: most(|cpu| cpu.sidecars), tier: most(|cpu| cpu.tier) }
    }

    /// The part of one server's work that uses `unit`.
    pub(super) fn share_of(&self, unit: &Unit<'_>) -> f64 {
        unit.total.direct / self.total.direct
    }

    pub(super) fn is_in_one_unit(&self, sampled: &Sampled<'_>) -> bool {
        sampled.keys.windows(2).all(|pair| self.unit_of[pair[0]] == self.unit_of[pair[1]])
    }

    fn add(&mut self, sampled: &Sampled<'_>, groups: &[Option<&[u8]>], target: &Target, plan: &Plan) {
        let Sampled { call, weight, .. } = *sampled;
        let keys = || call.keys.iter().zip(&sampled.keys);
        let places =
            Vec::from_iter(keys().filter_map(|(key, number)| Some(Place { db: key.db, ..self.units[self.unit_of[*number]].place? })));
        let mut shards = distinct(places.iter().map(|place| place.shard.index()));
        if shards.is_empty() {
            shards.extend(0..if call.kind == Kind::Publish { 1 } else { self.shards.len() });
        }
        let mut participants = distinct(places.iter().take(sampled.atomic_keys)).len() as f64;
        if target.map.mode() == Mode::Cluster && participants > 1.0 {
            // The keys that were not kept have slots too.
            participants *= call.key_count as f64 / call.keys.len() as f64;
        }
        let is_covered =
            |number: usize| groups[number].is_some() && keys().any(|(key, other)| key.is_declared && groups[*other] == groups[number]);
        let span = Span {
            participants,
            shards: shards.len() as f64,
            all_shards: self.shards.len() as f64,
            leaves_groups: !target.map.is_one_server() && keys().any(|(key, number)| !key.is_declared && !is_covered(*number)),
            is_split: plan.splits && call.is_splittable,
        };
        let total = Total {
            requests: weight,
            crossing: if are_several(&places) { weight } else { 0.0 },
            direct: target.costs.direct(call) * weight,
            sharded: target.costs.sharded(call, &span) * weight,
        };
        for shard in shards {
            self.shards[shard] += total.sharded * span.shards.recip();
        }
        for unit in distinct(sampled.keys.iter().map(|key| self.unit_of[*key])) {
            self.units[unit].total.add(total);
        }
        self.total.add(total);
        self.calls.push(total);
    }
}

impl Total {
    pub(super) fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.crossing += other.crossing;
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
