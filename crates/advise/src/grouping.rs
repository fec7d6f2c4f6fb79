//! Proposes groups of keys, from what the keys of one call have in common.
//!
//! | the keys of a call | grouping |
//! |---|---|
//! | `bull:mail:wait`, `bull:mail:7` | the preset that fits them |
//! | `cart:7:items`, `cart:7:total` | the rule `cart:{id}:*`, or a tag around the ID |
//! | `cart:7`, `user:7` | only a tag, because the group of a rule includes the text before its ID |
//! | `shop_queues:mail`, `shop_queues:mail:reserved` | the rule `shop_queues:mail:*`, or a tag around that prefix |

use std::collections::{BTreeMap, BTreeSet};

use weft_redis::slot::tagged;
use weft_routing::slot_map::Mode;
use weft_settings::affinity::{Affinity, PRESETS, Rule};

use crate::forecast::{Forecast, distinct};
use crate::pattern::{ID, ends_word, printable, text_of};
use crate::rules;
use crate::workload::{Sampled, Workload};

#[derive(Clone)]
pub(super) struct Grouping {
    pub(super) bond: Bond,
    /// Empty if no rule can express it.
    pub(super) rules: Vec<Rule>,
    /// The indexes of the calls whose keys share the bond.
    pub(super) calls: Vec<usize>,
}

/// What the keys of a group share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bond {
    Preset(&'static str),
    /// The last ID of these stems.
    Id(Vec<String>),
    /// Whole words without an ID, so there is only one group.
    Prefix(String),
}

/// The calls and the keys that share a bond.
#[derive(Default)]
struct Evidence {
    calls: Vec<usize>,
    keys: BTreeSet<usize>,
    /// The shards' CPU time for these calls.
    cost: f64,
    /// The same for only those calls that have no better bond.
    cost_as_best: f64,
}

impl Grouping {
    /// Its entries in the setting `affinity`.
    pub(super) fn affinity(&self) -> Vec<String> {
        match self.bond {
            Bond::Preset(name) => vec![name.to_owned()],
            _ => self.rules.iter().map(Rule::to_string).collect(),
        }
    }

    /// How its keys begin once they have a hash tag, which is the last pair of braces.
    pub(super) fn tags(&self) -> Vec<String> {
        let rules = self.rules.iter().map(Rule::to_string);
        match &self.bond {
            Bond::Id(stems) => stems.iter().map(|stem| printable(stem).replacen(ID, "*", stem.matches(ID).count() - 1)).collect(),
            Bond::Prefix(prefix) => distinct(rules.map(|rule| {
                let suffix = rule.split_once(ID).map_or("", |(_, suffix)| suffix);
                printable(&format!("{{{prefix}}}{suffix}"))
            })),
            Bond::Preset(_) => distinct(rules.map(|rule| match rule.find('}') {
                Some(end) => rule[..=end].to_owned(),
                None => format!("{{{}}}", rule.trim_end_matches(|last: char| !last.is_alphanumeric())),
            })),
        }
    }

    /// Whether shards of this kind can apply it to the keys as they are named.
    pub(super) fn has_rules_for(&self, mode: Mode) -> bool {
        mode == Mode::Static && !self.rules.is_empty()
    }
}

impl Bond {
    /// The text with which the patterns of all its keys begin.
    fn stem(&self) -> Option<&str> {
        match self {
            Self::Prefix(prefix) => Some(prefix),
            Self::Id(stems) if stems.len() == 1 => Some(&stems[0]),
            Self::Id(_) | Self::Preset(_) => None,
        }
    }

    /// Whether each group of `other` lies within one of its own.
    fn contains(&self, other: &Self) -> bool {
        self.stem().zip(other.stem()).is_some_and(|(own, other)| other.starts_with(own))
    }
}

/// The groupings to try, in order: presets, rules, and what needs new names. Among equals, the one with the costliest calls comes first.
pub(super) fn propose(workload: &Workload<'_>, forecast: &Forecast<'_>, mode: Mode) -> Vec<Grouping> {
    let mut candidates = Vec::from_iter(gather_evidence(workload, forecast));
    let prefix_calls_min = (workload.calls.len() / 100).clamp(FIXED_NAME_CALLS, START_UP_CALLS);
    candidates.retain(|(bond, evidence)| !matches!(bond, Bond::Prefix(_)) || evidence.calls.len() >= prefix_calls_min);
    candidates.sort_by(|(_, one), (_, other)| other.cost.total_cmp(&one.cost));
    candidates.truncate(GROUPINGS_MAX);
    candidates.sort_by(|(_, one), (_, other)| other.cost_as_best.total_cmp(&one.cost_as_best));

    let mut groupings: Vec<Grouping> = Vec::new();
    for (bond, evidence) in candidates {
        let computes_names = evidence.calls.iter().any(|call| workload.calls[*call].call.has_undeclared_keys());
        let rules = match (&bond, bond.stem()) {
            (Bond::Preset(name), _) => Rule::preset(name).unwrap_or_default(),
            (_, Some(stem)) => rules::write(&rules::Members { stem, keys: &evidence.keys, computes_names }, workload),
            (_, None) => Vec::new(),
        };
        // The first rule that fits a key applies. So a wide group that calls need goes before the narrow ones that would take keys from it.
        let is_needed = evidence.cost_as_best > evidence.cost * NEEDED_SHARE;
        let first_narrower = groupings.iter().position(|earlier| is_needed && bond.contains(&earlier.bond));
        groupings.insert(first_narrower.unwrap_or(groupings.len()), Grouping { bond, rules, calls: evidence.calls });
    }
    groupings.sort_by_key(|grouping| (!matches!(grouping.bond, Bond::Preset(_)), !grouping.has_rules_for(mode)));
    groupings
}

fn gather_evidence(workload: &Workload<'_>, forecast: &Forecast<'_>) -> BTreeMap<Bond, Evidence> {
    let presets = Vec::from_iter(PRESETS.iter().filter_map(|(name, _)| Some((*name, Affinity::new(Rule::preset(name)?)))));
    let mut by_bond: BTreeMap<Bond, Evidence> = BTreeMap::new();
    for (index, sampled) in workload.calls.iter().enumerate() {
        if forecast.is_in_one_unit(sampled) {
            continue;
        }
        let cost = forecast.calls[index].sharded.sidecars;
        let bonds = bonds(workload, sampled, &presets);
        // The best bond joins the most keys, and among those makes the smallest groups.
        let merit = |bond: &Bond, keys: &[usize]| (keys.len(), bond.stem().map(str::len));
        let best = bonds.iter().map(|(bond, keys)| merit(bond, keys)).max();
        for (bond, keys) in bonds {
            let is_best = Some(merit(&bond, &keys)) == best;
            let evidence = by_bond.entry(bond).or_default();
            evidence.keys.extend(keys);
            if evidence.calls.last() == Some(&index) {
                continue;
            }
            evidence.calls.push(index);
            evidence.cost += cost;
            if is_best {
                evidence.cost_as_best += cost;
            }
        }
    }
    by_bond
}

/// What two or more keys of a call share, each with those keys.
fn bonds(workload: &Workload<'_>, sampled: &Sampled<'_>, presets: &[(&'static str, Affinity)]) -> Vec<(Bond, Vec<usize>)> {
    // A key with a tag stays where its application has put it, and no rule fits the empty name.
    let is_movable = |name: &[u8]| !name.is_empty() && tagged(name).is_none();
    let keys = Vec::from_iter(sampled.keys.iter().copied().filter(|key| is_movable(workload.names[*key])));
    for (preset, affinity) in presets {
        if keys.iter().filter_map(|key| affinity.group(workload.names[*key])).count() > 1 {
            return vec![(Bond::Preset(preset), keys)];
        }
    }

    let mut stems_by_id: BTreeMap<&[u8], BTreeMap<usize, &str>> = BTreeMap::new();
    for key in &keys {
        let pattern = &workload.patterns[*key];
        for id in &pattern.ids {
            let value = &workload.names[*key][id.range.clone()];
            stems_by_id.entry(value).or_default().entry(*key).or_insert(pattern.stem(id));
        }
    }
    let mut bonds = Vec::new();
    for stems in stems_by_id.into_values().filter(|stems| stems.len() > 1) {
        let bond = Bond::Id(distinct(stems.values().map(|stem| (*stem).to_owned())));
        bonds.push((bond, Vec::from_iter(stems.into_keys())));
    }
    if bonds.iter().all(|(_, joined)| joined.len() < keys.len())
        && let Some(prefix) = common_prefix(workload, &keys)
    {
        bonds.push((Bond::Prefix(prefix), keys));
    }
    bonds
}

/// The whole words with which all `keys` begin, before any ID.
fn common_prefix(workload: &Workload<'_>, keys: &[usize]) -> Option<String> {
    let [first, _, ..] = keys else { return None };
    let name = workload.names[*first];
    let literal_len = workload.patterns[*first].ids.first().map_or(name.len(), |id| id.range.start);
    let is_common = |prefix: &&[u8]| {
        let mut rests = keys.iter().map(|key| workload.names[*key].strip_prefix(*prefix));
        rests.all(|rest| rest.is_some_and(|rest| rest.first().is_none_or(|byte| ends_word(*byte))))
    };
    let prefix = (1..=literal_len).rev().map(|len| &name[..len]).find(is_common)?;
    Some(text_of(prefix))
}

/// Fewer calls do not show whether a name is fixed, as `stats:hits` is, or holds an ID, as `account:ada` does.
pub(super) const FIXED_NAME_CALLS: usize = 3;

/// So few calls in a long log may be those of a program's start, which is not worth a rule.
const START_UP_CALLS: usize = 16;

/// Each costs a forecast.
const GROUPINGS_MAX: usize = 24;

/// If a bond is the best one for a smaller part of its calls, it is only a fallback for narrower bonds.
const NEEDED_SHARE: f64 = 0.1;
