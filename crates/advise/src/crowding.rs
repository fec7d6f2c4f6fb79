//! Decides whether a grouping crowds a shard. One group for all keys would always be cheapest, and would undo the sharding.
//!
//! - **Work.** A group may have little more than one shard's part. It may have more if most of its calls share one key, because those
//!   calls meet at one shard anyway. The busiest shard must not get more to do.
//! - **Keys.** Keys that differ by an ID, such as `archive:{id}`, may be any number, however few of them were seen. So each such kind must
//!   stay spread. The exceptions are the jobs of a queue, and a few keys that are in constant use, such as one for each worker.
//! - **Fixed sets.** Some named keys that calls always combine in the same way, such as metrics with their indexes, hide no IDs. Only
//!   their work and their part of the stored keys count.
//!
//! A preset is always allowed: its application is known to treat a group as one value.

use std::collections::{BTreeMap, BTreeSet};

use crate::forecast::{Forecast, distinct};
use crate::grouping::{Bond, FIXED_NAME_CALLS, Grouping};
use crate::pattern::is_generated;
use crate::workload::Workload;

/// The groups that grow by a grouping.
#[derive(Default)]
pub(super) struct Crowding {
    pub(super) is_crowded: bool,
    /// The largest part of the work that one of them has.
    pub(super) work: f64,
    /// The same of the keys in requests.
    pub(super) seen_keys: f64,
    /// The same of the server's keys. `None` if they were not sampled.
    pub(super) stored_keys: Option<f64>,
    /// A kind of keys that would no longer be spread.
    pub(super) unspread: Option<String>,
}

#[derive(Default)]
struct Group<'a> {
    all: Keys,
    /// The keys with an ID beyond the group's name, by their pattern up to that ID.
    kinds: BTreeMap<&'a str, Keys>,
    /// The largest part of the work that one of its keys had before.
    busiest_member: f64,
    /// How many of the grouping's calls use it.
    calls: usize,
    script_calls: usize,
    /// For each key with a fixed name that these calls use again and again, how many of them do.
    shared_keys: Vec<usize>,
    /// The different sets of keys that these calls have.
    combinations: BTreeSet<Vec<usize>>,
}

/// Sums over some keys.
#[derive(Default)]
struct Keys {
    count: usize,
    seen: usize,
    stored: usize,
    /// How many of them the grouping's calls use again and again.
    reused: usize,
    /// How many of them have a number or a token as an ID beyond the group's name.
    generated: usize,
    requests: f64,
    /// Those of the requests that are the grouping's calls.
    joined_requests: f64,
    /// Whether the group's name is an ID in these keys, so that other groups have such keys too.
    is_grouped_by_id: bool,
}

/// How often the grouping's calls use a key.
#[derive(Clone, Copy, Default)]
struct Uses {
    calls: usize,
    requests: f64,
}

impl Crowding {
    /// Compares the forecasts `before` and `after` a grouping.
    pub(super) fn measure(grouping: &Grouping, workload: &Workload<'_>, before: &Forecast<'_>, after: &Forecast<'_>) -> Self {
        let part = SLACK / after.shards.len() as f64;
        let groups = grown_groups(grouping, workload, before, after);
        let mut kind_sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for (kind, keys) in groups.values().flat_map(|group| &group.kinds) {
            *kind_sizes.entry(kind).or_default() += keys.count;
        }
        let all_seen = workload.usage.iter().filter(|usage| usage.requests > 0.0).count();
        let all_stored = workload.usage.iter().filter(|usage| usage.is_stored).count();

        let shard_limit = before.busiest_shard().sidecars.max(part * after.total.sharded.sidecars);
        let mut this = Self { is_crowded: after.busiest_shard().sidecars > shard_limit, ..Self::default() };
        for (unit, group) in &groups {
            let work = after.share_of(&after.units[*unit]);
            let stored = group.all.stored as f64 / all_stored.max(1) as f64;
            this.work = this.work.max(work);
            this.seen_keys = this.seen_keys.max(group.all.seen as f64 / all_seen as f64);
            if all_stored > 0 {
                this.stored_keys = Some(stored.max(this.stored_keys.unwrap_or(0.0)));
            }

            let work_limit = if group.all.is_grouped_by_id { part.max(SLACK * group.busiest_member) } else { part };
            this.is_crowded |= work > work_limit && !group.has_central_key();
            this.is_crowded |= stored > part && group.all.stored > SMALL_GROUP_KEYS && !group.is_queue(LIBRARY_QUEUE_KEYS);
            if group.is_fixed_set() {
                continue;
            }
            this.is_crowded |= group.may_hide_ids();
            for (kind, keys) in &group.kinds {
                let small = if groups.len() >= after.shards.len() { SMALL_GROUP_KEYS } else { FEW_KEYS };
                let is_spread = keys.count as f64 <= part * kind_sizes[kind] as f64 || keys.is_grouped_by_id && keys.count <= small;
                if !is_spread && !group.may_hold(keys) {
                    this.is_crowded = true;
                    this.unspread = Some((*kind).to_owned());
                }
            }
        }
        if matches!(grouping.bond, Bond::Preset(_)) { Self { is_crowded: false, unspread: None, ..this } } else { this }
    }
}

impl Group<'_> {
    /// Whether at least half of its calls share one key.
    fn has_central_key(&self) -> bool {
        self.shared_keys.iter().any(|calls| calls * 2 >= self.calls)
    }

    /// Whether its keys are few, named and mostly in constant use, and have the same partners each time. Keys that are combined freely
    /// have more combinations than they are keys.
    fn is_fixed_set(&self) -> bool {
        let Keys { count, reused, generated, .. } = self.all;
        count <= FIXED_SET_KEYS && generated == 0 && reused * 2 > count && self.combinations.len() < count
    }

    /// Whether it is used as a job queue is: mostly by scripts, which share so many keys with fixed names.
    fn is_queue(&self, shared_keys_min: usize) -> bool {
        self.script_calls * 2 >= self.calls && self.has_central_key() && self.shared_keys.len() >= shared_keys_min
    }

    /// Whether all keys of one kind may be in it.
    fn may_hold(&self, kind: &Keys) -> bool {
        if self.is_queue(LIBRARY_QUEUE_KEYS) {
            return kind.joined_requests > 0.0 || kind.count <= FEW_KEYS;
        }
        let are_jobs = self.is_queue(QUEUE_KEYS) && kind.joined_requests >= kind.requests * JOB_REQUESTS_SHARE && kind.seen > 0;
        let are_in_constant_use = self.has_central_key() && kind.count <= FEW_KEYS && kind.reused == kind.count;
        are_jobs || are_in_constant_use
    }

    /// Whether its fixed names may really be IDs, as in `account:ada`: they are many, or calls combine them freely.
    fn may_hide_ids(&self) -> bool {
        let fixed = self.all.count - self.kinds.values().map(|keys| keys.count).sum::<usize>();
        !self.all.is_grouped_by_id && (fixed > SMALL_GROUP_KEYS || self.calls > 0 && !self.has_central_key())
    }
}

impl Keys {
    fn add(&mut self, other: &Self) {
        self.count += other.count;
        self.seen += other.seen;
        self.stored += other.stored;
        self.reused += other.reused;
        self.generated += other.generated;
        self.requests += other.requests;
        self.joined_requests += other.joined_requests;
        self.is_grouped_by_id |= other.is_grouped_by_id;
    }
}

/// The groups that get new keys, by the index of their unit in `after`.
fn grown_groups<'a>(
    grouping: &Grouping,
    workload: &'a Workload<'_>,
    before: &Forecast<'_>,
    after: &Forecast<'_>,
) -> BTreeMap<usize, Group<'a>> {
    let mut groups: BTreeMap<usize, Group<'_>> = BTreeMap::new();
    for (old, new) in before.unit_of.iter().zip(&after.unit_of) {
        if before.units[*old].name != after.units[*new].name {
            groups.entry(*new).or_default();
        }
    }

    let mut uses = vec![Uses::default(); workload.names.len()];
    for sampled in grouping.calls.iter().map(|index| &workload.calls[*index]) {
        for key in &sampled.keys {
            uses[*key].calls += 1;
            uses[*key].requests += sampled.weight;
        }
        for unit in distinct(sampled.keys.iter().map(|key| after.unit_of[*key])) {
            let Some(group) = groups.get_mut(&unit) else { continue };
            group.calls += 1;
            if group.combinations.len() < FIXED_SET_KEYS {
                group.combinations.insert(distinct(sampled.keys.iter().copied().filter(|key| after.unit_of[*key] == unit)));
            }
            group.script_calls += usize::from(sampled.call.scripts > 0);
        }
    }

    for (key, unit) in after.unit_of.iter().enumerate() {
        let Some(group) = groups.get_mut(unit) else { continue };
        let name = workload.names[key];
        let pattern = &workload.patterns[key];
        let group_name = after.units[*unit].name;
        let other_ids = Vec::from_iter(pattern.ids.iter().filter(|id| id.bytes_in_group(name, group_name) < id.range.len()));
        let is_word = other_ids.iter().all(|id| !is_generated(&name[id.range.clone()]));
        let usage = workload.usage[key];
        let keys = Keys {
            count: 1,
            seen: usize::from(usage.requests > 0.0),
            stored: usize::from(usage.is_stored),
            reused: usize::from(uses[key].calls >= REUSED_CALLS),
            generated: usize::from(!is_word),
            requests: usage.requests,
            joined_requests: uses[key].requests,
            is_grouped_by_id: pattern.ids.iter().any(|id| id.bytes_in_group(name, group_name) > 0),
        };
        group.all.add(&keys);
        group.busiest_member = group.busiest_member.max(before.share_of(&before.units[before.unit_of[key]]));
        if let Some(id) = other_ids.first() {
            group.kinds.entry(pattern.stem(id)).or_default().add(&keys);
        }
        // Among many names of jobs, a fixed word such as `wait` passes for an ID too. Unlike them, it is in many of the calls.
        if uses[key].calls >= FIXED_NAME_CALLS && (other_ids.is_empty() || is_word && uses[key].calls * 4 >= group.calls) {
            group.shared_keys.push(uses[key].calls);
        }
    }
    groups
}

/// By how much a group may exceed an even share.
const SLACK: f64 = 1.25;

/// So few keys fill no shard by their number.
const SMALL_GROUP_KEYS: usize = 32;
const FEW_KEYS: usize = 16;
/// More names are unlikely to be all written in a program.
const FIXED_SET_KEYS: usize = 128;

const REUSED_CALLS: usize = 8;

/// A counter and a list make a queue. But they may as well be the index of a large table, so its other keys need a closer look.
const QUEUE_KEYS: usize = 2;
/// A library such as Bull has a list for each state of a job.
const LIBRARY_QUEUE_KEYS: usize = 5;
/// The queue's scripts make at least this part of the requests for a job.
const JOB_REQUESTS_SHARE: f64 = 0.4;
