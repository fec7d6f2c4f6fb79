//! Places the stored keys on the planned shards, from a sample of their sizes.

use std::fmt::{self, Display, Formatter};

use foldhash::HashMap;
use serde::Serialize;
use weft_redis::slot::hash_tag;
use weft_routing::slot_map::Mode;
use weft_settings::affinity::{Affinity, Rule};

use crate::call::even_map;
use crate::page::{counted, percent, size, wrapped};
use crate::pattern::{TOKEN_BYTES, learn, printable};
use crate::source::Stored;

/// Where the data would be. Sizes are in bytes.
#[derive(Debug, Serialize)]
pub(super) struct Memory {
    pub(super) data: u64,
    pub(super) keys: u64,
    pub(super) sampled_keys: u64,
    /// The part of its `maxmemory` that the server uses.
    pub(super) fill: Option<f64>,
    /// The `maxmemory` of each planned shard.
    pub(super) shard_maxmemory: Option<u64>,
    pub(super) shards: Vec<u64>,
    pub(super) largest_keys: Vec<Large>,
    pub(super) largest_groups: Vec<Large>,
    /// What the sample does not account for. It is spread evenly in `shards`.
    pub(super) unexplained: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Large {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// From 1.
    pub(super) shard: usize,
}

impl Memory {
    /// Places `stored` on so many `shards` by `rules`. `None` without a sample.
    pub(super) fn new(stored: &Stored, mode: Mode, shards: u16, rules: &[Rule]) -> Option<Self> {
        let map = even_map(mode, shards).filter(|_| !stored.sizes.is_empty())?;
        let affinity = Affinity::new(rules.to_vec());
        let shard_of = |unit: &[u8]| map.locate(unit).and_then(|(_, owner)| map.position(owner)).unwrap_or(0);
        let weight = (stored.keys as f64 / stored.sizes.len() as f64).max(1.0);
        let mut placed = vec![0.0; shards.into()];
        let mut keys = Vec::new();
        let mut groups: HashMap<&[u8], (f64, usize)> = HashMap::default();
        for (name, bytes) in &stored.sizes {
            let bytes = *bytes as f64;
            // Few keys can be so large, so this one stands for no others.
            let weighted = if bytes * weight > RARE_SHARE * stored.data as f64 { bytes } else { bytes * weight };
            let unit = affinity.group(name).unwrap_or(name);
            placed[shard_of(unit)] += weighted;
            keys.push((&name[..], bytes, shard_of(unit)));
            let (total, members) = groups.entry(hash_tag(unit)).or_default();
            *total += weighted;
            *members += 1;
        }
        let explained: f64 = placed.iter().sum();
        let unexplained = (stored.data as f64 - explained).max(0.0);
        let groups = groups.into_iter().filter(|(_, (_, members))| *members > 1).map(|(name, (bytes, _))| (name, bytes, shard_of(name)));
        Some(Self {
            data: stored.data.max(explained as u64),
            keys: stored.keys.max(stored.sizes.len() as u64),
            sampled_keys: stored.sizes.len() as u64,
            fill: stored.maxmemory.map(|limit| stored.used as f64 / limit as f64),
            shard_maxmemory: stored.shard_maxmemory.or(stored.maxmemory),
            shards: placed.iter().map(|bytes| (bytes + unexplained / f64::from(shards)) as u64).collect(),
            largest_keys: largest(keys),
            largest_groups: largest(groups.collect()),
            unexplained: unexplained as u64,
        })
    }

    /// The fewest shards, from `least` on, that leave each room to grow.
    pub(super) fn shards_needed(stored: &Stored, mode: Mode, least: u16, most: u16, rules: &[Rule]) -> u16 {
        let has_room = |shards: &u16| Self::new(stored, mode, *shards, rules).is_none_or(|memory| memory.has_room());
        (least..most).find(has_room).unwrap_or(most.max(least))
    }

    /// Whether the server is so full that shards are worth their cost, and they would spread its data.
    pub(super) fn calls_for_shards(&self) -> bool {
        self.is_full() && self.fullest() as f64 <= NO_RELIEF * self.shards.iter().sum::<u64>() as f64
    }

    /// What the verdict must say about memory.
    pub(super) fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if let Some(fill) = self.fill.filter(|_| self.is_full()) {
            let relief = if self.calls_for_shards() { "Shards add room" } else { "These shards add little room" };
            let fullest = size(self.fullest());
            remarks.push(format!("The server uses {} of its maxmemory. {relief}: the fullest would have {fullest}.", percent(fill)));
        }
        if let Some(large) = self.largest_unit().filter(|large| self.exceeds_plan(large.bytes)) {
            remarks.push(format!("{} takes {}, which no number of shards spreads.", large.name, size(large.bytes)));
        } else if let Some(limit) = self.shard_maxmemory.filter(|_| self.exceeds_plan(self.fullest())) {
            let fill = self.fullest() as f64 / limit as f64;
            let outlook = if fill > 1.0 { "The data do not fit" } else { "That leaves little room to grow" };
            remarks.push(format!("A shard would begin with {} of its maxmemory. {outlook}: use more shards.", percent(fill)));
        }
        remarks
    }

    /// Whether a large key may have escaped the sample.
    pub(super) fn may_miss_large_keys(&self) -> bool {
        self.sampled_keys < self.keys && self.unexplained as f64 > UNEXPLAINED_SHARE_MAX * self.data as f64
    }

    /// More shards do not help a key or a group that is too large by itself, so only the rest of its shard counts.
    fn has_room(&self) -> bool {
        let too_large = |shard: usize| {
            let all = self.largest_keys.iter().chain(&self.largest_groups);
            all.filter(|large| large.shard == shard && self.exceeds_plan(large.bytes)).map(|large| large.bytes).max().unwrap_or(0)
        };
        self.shards.iter().zip(1..).all(|(bytes, shard)| !self.exceeds_plan(bytes.saturating_sub(too_large(shard))))
    }

    fn is_full(&self) -> bool {
        self.fill.is_some_and(|fill| fill >= FULL)
    }

    fn exceeds_plan(&self, bytes: u64) -> bool {
        self.shard_maxmemory.is_some_and(|limit| bytes as f64 > SHARD_FILL * limit as f64)
    }

    fn fullest(&self) -> u64 {
        self.shards.iter().copied().max().unwrap_or(0)
    }

    fn largest_unit(&self) -> Option<&Large> {
        self.largest_keys.iter().chain(&self.largest_groups).max_by_key(|large| large.bytes)
    }
}

impl Display for Memory {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let sample =
            if self.sampled_keys < self.keys { format!(", by a sample of {}", counted(self.sampled_keys, "key")) } else { String::new() };
        writeln!(f, "\nMEMORY: {} in {}{sample}", size(self.data), counted(self.keys, "key"))?;
        let limit = self.shard_maxmemory.map(|limit| format!("; each of {}", size(limit))).unwrap_or_default();
        wrapped(f, "  on the shards:  ", &(Vec::from_iter(self.shards.iter().copied().map(size)).join(", ") + &limit))?;
        for (title, all) in [("largest keys:", &self.largest_keys), ("largest groups:", &self.largest_groups)] {
            for (position, large) in all.iter().enumerate() {
                let title = if position == 0 { title } else { "" };
                let name = if large.name.is_empty() { "\"\"" } else { &large.name };
                writeln!(f, "  {title:<16}{name} ({}, on shard {})", size(large.bytes), large.shard)?;
            }
        }
        if self.may_miss_large_keys() {
            let missed = size(self.unexplained);
            wrapped(f, "  ", &format!("The sample misses {missed}, perhaps in a few large keys. `redis-cli --memkeys` finds them."))?;
        }
        Ok(())
    }
}

/// The first few of `all`, which are names with their sizes and the positions of their shards.
fn largest(mut all: Vec<(&[u8], f64, usize)>) -> Vec<Large> {
    all.sort_unstable_by(|one, other| other.1.total_cmp(&one.1).then(one.0.cmp(other.0)));
    all.truncate(LARGEST_MAX);
    all.into_iter().map(|(name, bytes, shard)| Large { name: without_tokens(name), bytes: bytes as u64, shard: shard + 1 }).collect()
}

/// `name`, or its pattern if it has an ID that may be a secret.
fn without_tokens(name: &[u8]) -> String {
    match &learn(&[name])[..] {
        [pattern] if pattern.ids.iter().any(|id| id.range.len() >= TOKEN_BYTES) => printable(&pattern.text),
        _ => name.escape_ascii().to_string(),
    }
}

/// A server that uses this part of its `maxmemory` needs more.
const FULL: f64 = 2.0 / 3.0;
/// The part of its `maxmemory` that a proposed shard begins with at most.
const SHARD_FILL: f64 = 0.5;
/// A shard with more than this part of the data is no gain.
const NO_RELIEF: f64 = 0.8;

const RARE_SHARE: f64 = 0.05;
const UNEXPLAINED_SHARE_MAX: f64 = 0.2;
const LARGEST_MAX: usize = 3;
