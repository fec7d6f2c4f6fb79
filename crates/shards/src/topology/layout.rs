//! The layout: which static shard has which keys, as data that every shard stores (protocol §11).
//!
//! The first weft writes what its file says, as epoch 1. From then on the shards are right, and only `weft reshard` and `weft migrate`
//! change the layout. Each change is a higher epoch, and the layout before it names the one shard that decides it. Every other copy only
//! spreads the news.
//!
//! Pools of twemproxy that share a server have one *shared* layout, whose members are the servers of them all. So every proxy can resolve
//! each transaction that it meets. Each proxy places keys by the pool of its own file, and no reshard is possible.

pub(super) mod follower;
mod location;
mod migration;
pub(super) mod placement;
mod plan;
pub(super) mod register;
mod sample;
mod stored;

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_routing::digest::digest;
use weft_routing::slot_map::{Mode, Shard, SlotMap, share};
use weft_settings::affinity::{Affinity, Rule};
use weft_settings::config::{StaticConfig, StaticShard};
use weft_settings::node_addr::NodeAddr;
use weft_settings::ring::{Char, Pool};

pub use self::location::Location;
pub use self::migration::{CLUSTER, Cluster, Migration, Side, Standing};
pub use self::plan::Change;
pub use self::sample::{Sample, key_text};
pub use self::stored::{Head, KEY, Mark, SEAL, STORE, STORE_WITH_RULES, Stamp, key_in};

/// Slots, as ascending ranges.
pub type Ranges = Vec<RangeInclusive<u16>>;

/// Where keys are, and where they are going.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// A digest of the first placement. Layouts of different origins have nothing to do with each other.
    pub origin: u64,
    /// Grows with each change.
    pub epoch: u64,
    /// The epoch at which proxies drained for the last switch. A proxy that obeys no such epoch may look for keys in the wrong place.
    pub drained: u64,
    /// How often keys have changed their shard, or shards their position.
    pub switches: u64,
    /// The shards, in the order in which transactions lock them.
    pub members: Vec<Member>,
    /// The names of former members. Files may still list them.
    pub removed: Vec<String>,
    /// twemproxy's placement on the first members, for the keys of the slots from this one on.
    pub pool: Option<(Pool, u16)>,
    /// The change that is under way.
    pub reshard: Option<Reshard>,
    /// The cluster that has the keys since a migration. Then there are no members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
    /// The migration that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// The affinity rules. Version 0.3 drops them, and then each weft goes by its file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Vec<Rule>>,
    /// The epoch at which an operator first ordered other rules. From then on the rules of files do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules_epoch: Option<u64>,
}

/// One shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// What its server is known by, whatever its name and address. For the first members it is their first slot.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its server, or the first of its sentinels. A file that lists the shard overrides it.
    #[serde(serialize_with = "stored::write_address", deserialize_with = "stored::read_address")]
    pub address: NodeAddr,
    /// The name that sentinels have for it, and the sentinels.
    pub sentinel: Option<(String, Vec<NodeAddr>)>,
    /// Its slots now.
    pub slots: Ranges,
    /// Its slots when the reshard is over.
    pub goal: Ranges,
}

/// A change that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reshard {
    /// The one attempt of a `weft reshard` that may copy and delete keys; 0 while the change is paused.
    pub mover: u64,
    /// No further step begins.
    pub is_cancelled: bool,
    /// How many slots move in all.
    pub slots: usize,
    /// How many keys have moved.
    pub keys: u64,
    /// The most keys to copy or delete in a second.
    pub rate: Option<u64>,
    /// How long a switch may hold clients up.
    pub hold_ms: u64,
    /// The slots that move now.
    pub step: Option<Step>,
    /// The affinity rules when it is over, if it changes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Vec<Rule>>,
}

/// Slots whose keys change their shards at one moment. A step that changes the affinity rules has all slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The slots.
    pub slots: Ranges,
    /// The shards that their keys come from.
    pub sources: Vec<String>,
    /// The shards that they go to.
    pub targets: Vec<String>,
    /// How far it is.
    pub phase: Phase,
}

/// The phases of a [`Step`] or of a migration's switch, in their order. From `Draining` and `Fenced` it may go back to `Copying`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Clients work at the sources, while the targets get copies.
    Copying,
    /// Each proxy holds new commands back, and reports when the others have ended.
    Draining,
    /// A proxy that has not drained gets no connection.
    Fenced,
    /// Clients go on, while the keys are deleted where they do not belong.
    Cleaning,
}

impl Member {
    /// `shard` with `slots`.
    pub fn new(id: u64, shard: &StaticShard, slots: Ranges) -> Self {
        let sentinel = shard.sentinel.as_ref().map(|sentinel| (sentinel.master.clone(), sentinel.sentinels.clone()));
        Self { id, name: shard.name.clone(), address: shard.address.clone(), sentinel, goal: slots.clone(), slots }
    }
}

impl Layout {
    /// The first layout, as `config` describes it.
    pub fn of(config: &StaticConfig) -> Self {
        let member = |(index, shard): (usize, &StaticShard)| {
            let even = share(index, config.shards.len()).filter(|_| shard.slots.is_empty());
            let slots = ranges(shard.slots.iter().cloned().chain(even).flatten());
            Member::new(slots.first().map_or(0, |range| (*range.start()).into()), shard, slots)
        };
        let members: Vec<Member> = config.shards.iter().enumerate().map(member).collect();
        let mut placement: Vec<String> = members.iter().map(|member| ranges_text(&member.slots)).collect();
        placement.sort_unstable();
        let origin = match config.is_shared {
            // Records name their participants, so all pools have to agree on the names.
            true => SHARED | digest(&Vec::from_iter(members.iter().map(|member| &*member.name)).join(" ")),
            false => digest(&serde_json::json!([placement, config.pool.as_ref().map(Pool::without_char)]).to_string()),
        };
        let pool = config.pool.clone().map(|pool| (pool, 0));
        let layout = Self {
            origin,
            epoch: 1,
            drained: 0,
            switches: 0,
            members,
            removed: Vec::new(),
            pool,
            reshard: None,
            cluster: None,
            migration: None,
            affinity: Some(config.affinity.clone()),
            rules_epoch: None,
        };
        layout.without_needless_rules()
    }

    /// Whether affinity rules decide which shard has a key. The file of a single server may change them freely.
    fn needs_rules(&self) -> bool {
        self.members.len() > 1 && self.pool.is_none()
    }

    fn without_needless_rules(self) -> Self {
        if self.needs_rules() || self.rules_epoch.is_some() { self } else { Self { affinity: None, ..self } }
    }

    /// The same epoch, with `rules` if it has none.
    #[must_use]
    pub fn or_rules(&self, rules: &[Rule]) -> Self {
        Self { affinity: Some(self.affinity.as_deref().unwrap_or(rules).to_vec()), ..self.clone() }
    }

    /// The same with the `hash_char` of the `file`, wherever it has that pool. Version 0.7.0 stores none.
    ///
    /// # Errors
    /// The layout's own `hash_char`, if that is another one.
    pub fn with_char_of(mut self, file: &StaticConfig) -> Result<Self, Char> {
        let Some(own) = &file.pool else { return Ok(self) };
        let standby = self.migration.as_mut().map(|migration| &mut migration.standby.pool);
        for (pool, _) in [&mut self.pool].into_iter().chain(standby).flatten() {
            if pool.without_char() != own.without_char() {
                continue;
            }
            match pool.hash_char {
                Some(stored) if pool.hash_char != own.hash_char => return Err(stored),
                _ => pool.hash_char = own.hash_char,
            }
        }
        Ok(self)
    }

    /// Whether several pools place keys on its members.
    pub fn is_shared(&self) -> bool {
        self.origin & SHARED != 0
    }

    /// The map of its members. `rules` group the keys if it has none of its own.
    pub fn map(&self, rules: &[Rule]) -> SlotMap {
        self.serving().map(rules)
    }

    /// The member called `name`.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// The slots that move now.
    pub fn step(&self) -> Option<&Step> {
        self.reshard.as_ref()?.step.as_ref()
    }

    /// A digest of the reshard's goal, which its steps do not change; 0 without one. It is part of the cursors of scans.
    pub fn reshard_digest(&self) -> u64 {
        let Some(reshard) = &self.reshard else { return 0 };
        let goals = Vec::from_iter(self.members.iter().map(|member| (member.id, &member.name, ranges_text(&member.goal))));
        digest(&serde_json::json!([goals, reshard.slots, reshard.affinity]).to_string())
    }

    /// See [`Reshard::mover`] and [`Migration::mover`].
    pub fn mover(&self) -> u64 {
        self.reshard.as_ref().map(|reshard| reshard.mover).or(self.migration.as_ref().map(|migration| migration.mover)).unwrap_or(0)
    }

    /// The phase of the step, or of the migration's switch.
    pub fn phase(&self) -> Option<Phase> {
        self.step().map(|step| step.phase).or_else(|| self.migration.as_ref()?.switch)
    }

    /// How long a switch may hold clients up.
    pub fn hold_max(&self) -> Duration {
        let of_reshard = self.reshard.as_ref().map(|reshard| reshard.hold_ms);
        Duration::from_millis(of_reshard.or(self.migration.as_ref().map(|migration| migration.hold_ms)).unwrap_or(0))
    }

    /// Whether a switch may come at any moment, so that proxies have to ask often.
    pub fn is_alert(&self) -> bool {
        self.migration.as_ref().map_or(self.mover() != 0, |migration| migration.switch.is_some())
    }

    /// Whether proxies hold their clients back.
    pub fn is_switching(&self) -> bool {
        matches!(self.phase(), Some(Phase::Draining | Phase::Fenced))
    }

    /// The least epoch that a proxy must obey to get a connection.
    pub fn fence(&self) -> u64 {
        if self.phase() == Some(Phase::Fenced) { self.epoch - 1 } else { self.drained }
    }

    /// The name of the shard that decides what follows this layout. If a source is down, its slots are unavailable anyway.
    pub fn decider(&self) -> &str {
        let first = || self.members.iter().find(|member| !member.slots.is_empty()).map(|member| &member.name);
        self.step().and_then(|step| step.sources.first()).or_else(first).map_or(CLUSTER, String::as_str)
    }
}

impl Side {
    /// The map of its members. `rules` group the keys if it has none of its own.
    pub fn map(&self, rules: &[Rule]) -> SlotMap {
        let shard = |member: &Member| Shard { name: member.name.clone(), address: member.address.clone(), replicas: Vec::new() };
        let map = SlotMap::new(Mode::Static, self.members.iter().map(|member| (shard(member), member.slots.clone())).collect());
        match &self.pool {
            Some((pool, first)) => map.with_pool(pool, *first),
            None => map.with_affinity(Affinity::new(self.affinity.as_deref().unwrap_or(rules).to_vec())),
        }
    }
}

/// Ascending `slots` as ranges.
fn ranges(slots: impl IntoIterator<Item = u16>) -> Ranges {
    let mut ranges = Ranges::new();
    for slot in slots {
        match ranges.last_mut() {
            Some(last) if *last.end() + 1 == slot => *last = *last.start()..=slot,
            _ => ranges.push(slot..=slot),
        }
    }
    ranges
}

/// `ranges` as `proxy.yaml` has them.
pub fn ranges_text(ranges: &Ranges) -> String {
    format!("[{}]", ranges.iter().map(|range| format!("{}-{}", range.start(), range.end())).collect::<Vec<_>>().join(", "))
}

/// Marks the origin of a shared layout. No digest has this bit.
const SHARED: u64 = 1 << 48;

/// The digest of `rules`, which is the same in every version.
fn rules_digest(rules: &[Rule]) -> u64 {
    digest(&Vec::from_iter(rules.iter().map(ToString::to_string)).join(" "))
}
