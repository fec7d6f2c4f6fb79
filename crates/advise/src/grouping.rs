//! Proposes groups of keys, from what the keys of one call have in common.
//!
//! | the keys of a call | grouping |
//! |---|---|
//! | `bull:mail:wait`, `bull:mail:7` | the preset that fits them |
//! | `cart:7:items`, `cart:7:total` | the rule `cart:{id}:*`, or a tag around the ID |
//! | `cart:7`, `user:7` | only a tag, because the group of a rule includes the text before its ID |
//! | `stats:hits`, `stats:misses` | the rule `stats:*`, or a tag around that word |

use std::collections::BTreeMap;

use weft_redis::slot::tagged;
use weft_shards::affinity::{Affinity, PRESETS, Rule};

use crate::forecast::{Forecast, distinct};
use crate::pattern::{ID, ends_field, first_word};
use crate::workload::{Sampled, Workload};

#[derive(Clone)]
pub(super) struct Grouping {
    pub(super) bond: Bond,
    /// Empty if no rule can express it.
    pub(super) rules: Vec<Rule>,
}

/// What the keys of a group share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bond {
    Preset(&'static str),
    /// The last ID of these stems.
    Id(Vec<String>),
    /// A first word and its separator, so there is only one group.
    Prefix(String),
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
        if let Bond::Id(stems) = &self.bond {
            return stems.iter().map(|stem| stem.replacen(ID, "*", stem.matches(ID).count() - 1)).collect();
        }
        distinct(self.rules.iter().map(Rule::to_string).map(|rule| match rule.find('}') {
            Some(end) => rule[..=end].to_owned(),
            None => format!("{{{}}}", rule.trim_end_matches(|last: char| !last.is_alphanumeric())),
        }))
    }
}

/// The groupings to try, in order: presets, rules for IDs, what needs new names, and single groups. Among equals the dearest calls decide.
pub(super) fn propose(workload: &Workload<'_>, forecast: &Forecast<'_>) -> Vec<Grouping> {
    let presets = Vec::from_iter(PRESETS.iter().filter_map(|(name, _)| Some((*name, Affinity::new(Rule::preset(name)?)))));
    let mut stakes: BTreeMap<Bond, f64> = BTreeMap::new();
    for (sampled, total) in workload.calls.iter().zip(&forecast.calls).filter(|(sampled, _)| !forecast.is_in_one_unit(sampled)) {
        for bond in bonds(workload, sampled, &presets) {
            *stakes.entry(bond).or_default() += total.sharded.sidecars;
        }
    }
    let mut stakes = Vec::from_iter(stakes);
    stakes.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    let mut groupings = Vec::new();
    for (bond, _) in stakes.into_iter().take(GROUPINGS_MAX) {
        let rules = match &bond {
            Bond::Preset(name) => Rule::preset(name).unwrap_or_default(),
            Bond::Id(stems) => rules_for(workload, stems).unwrap_or_default(),
            Bond::Prefix(prefix) => Vec::from_iter(format!("{prefix}*").parse().ok()),
        };
        groupings.push(Grouping { bond, rules });
    }
    groupings.sort_by_key(|grouping| {
        (matches!(grouping.bond, Bond::Prefix(_)), grouping.rules.is_empty(), matches!(grouping.bond, Bond::Id(_)))
    });
    groupings
}

/// What two or more keys of a call share. Keys with a tag stay where their application has put them.
fn bonds(workload: &Workload<'_>, sampled: &Sampled<'_>, presets: &[(&'static str, Affinity)]) -> Vec<Bond> {
    let keys = Vec::from_iter(sampled.keys.iter().copied().filter(|key| tagged(workload.names[*key]).is_none()));
    let names = || keys.iter().map(|key| workload.names[*key]);
    if let Some((preset, _)) = presets.iter().find(|(_, affinity)| names().filter_map(|name| affinity.group(name)).count() > 1) {
        return vec![Bond::Preset(preset)];
    }
    let mut stems_by_id: BTreeMap<&[u8], BTreeMap<usize, &str>> = BTreeMap::new();
    for (key, name) in keys.iter().zip(names()) {
        let pattern = &workload.patterns[*key];
        for id in &pattern.ids {
            stems_by_id.entry(&name[id.range.clone()]).or_default().entry(*key).or_insert(pattern.stem(id));
        }
    }
    let shared = stems_by_id.values().filter(|stems| stems.len() > 1);
    let mut bonds = distinct(shared.map(|stems| Bond::Id(distinct(stems.values().map(|stem| (*stem).to_owned())))));
    if bonds.is_empty()
        && let [first, _, ..] = keys[..]
        && let Some(prefix) = workload.patterns[first].text.get(..=first_word(workload.names[first]).len())
        && names().all(|name| name.starts_with(prefix.as_bytes()))
    {
        bonds.push(Bond::Prefix(prefix.to_owned()));
    }
    bonds
}

/// The rules that group keys by the ID of `stems`, and leave other keys alone.
fn rules_for(workload: &Workload<'_>, stems: &[String]) -> Option<Vec<Rule>> {
    let [stem] = stems else { return None };
    // An escape in a pattern is not the byte that it stands for.
    if stem.contains('\\') {
        return None;
    }
    let rest_of = |key: usize| workload.patterns[key].text.strip_prefix(stem.as_str());
    let mut separators = distinct((0..workload.names.len()).filter_map(|key| rest_of(key)?.chars().next()));
    // The first rule that fits applies, and an ID that fills its field may contain any other separator.
    separators.sort_by_key(|separator| !ends_field(*separator as u8));
    let mut rules = Vec::from_iter(separators.iter().filter_map(|separator| format!("{stem}{separator}*").parse::<Rule>().ok()));
    // `user:7` has the slot of its group anyway. It must be a member only for scripts that compute names.
    let mut computing = workload.calls.iter().filter(|sampled| sampled.call.has_undeclared_keys()).flat_map(|sampled| &sampled.keys);
    if computing.any(|key| rest_of(*key) == Some("")) {
        rules.push(stem.parse().ok()?);
    }
    let affinity = Affinity::new(rules.clone());
    let others = workload.names.iter().enumerate().filter(|(key, name)| rest_of(*key).is_none() && affinity.group(name) != tagged(name));
    let mut caught = Vec::from_iter(others.map(|(_, name)| affinity.group(name)));
    caught.sort_unstable();
    caught.chunk_by(PartialEq::eq).all(|group| group.len() <= SMALL_GROUP_KEYS).then_some(rules)
}

/// So few keys fill no shard by their number.
pub(super) const SMALL_GROUP_KEYS: usize = 32;

/// Each costs a forecast.
const GROUPINGS_MAX: usize = 24;
