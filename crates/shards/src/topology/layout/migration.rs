//! A migration as a part of the layout: all keys change their servers at one switch, and may change back (protocol §12).
//!
//! The layout's own members, or its cluster, are the side that serves. The migration has the other side, the *standby*. A switch swaps
//! the two. Both sides store the layout, so the file of either leads a proxy to the one that serves.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_settings::affinity::Rule;
use weft_settings::node_addr::NodeAddr;
use weft_settings::ring::Pool;

use super::{Layout, Member, Phase, ranges_text};

/// Stands for a cluster where the name of a shard would. The cluster stores the layout once, in slot 0.
pub const CLUSTER: &str = "(cluster)";

/// A Redis Cluster that keys have migrated to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cluster {
    /// Nodes to ask first.
    pub seeds: Vec<NodeAddr>,
    /// How many databases it has.
    pub databases: u16,
}

/// Servers that have all keys: static shards or a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Side {
    /// See [`Layout::members`].
    pub members: Vec<Member>,
    /// See [`Layout::pool`].
    pub pool: Option<(Pool, u16)>,
    /// See [`Layout::cluster`].
    pub cluster: Option<Cluster>,
    /// See [`Layout::affinity`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Vec<Rule>>,
}

/// A migration that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The side that gets copies.
    pub standby: Side,
    /// Whether the target serves, and the source is the standby.
    pub is_switched: bool,
    /// The digest of the affinity rules by which static shards have the keys, unless the layout has a [`Layout::rules_epoch`].
    pub rules: u64,
    /// The one attempt of a `weft migrate` that may write to the standby, and switch.
    pub mover: u64,
    /// How far the switch is that an operator has ordered.
    pub switch: Option<Phase>,
    /// How long that may hold clients up.
    pub hold_ms: u64,
    /// Grows when a verification needs the standby to have all changes so far.
    pub asked: u64,
    /// How many keys of a static standby were written by clients that bypass weft.
    pub bypassed: u64,
    /// When the standby last had all keys, and the run IDs of both sides' servers then. After a restart it may have the only copies.
    pub whole: Option<(u64, Vec<String>)>,
    /// How the run IDs of the servers begin, as the mover has met them last. Any other server may have come back with an old layout.
    #[serde(default)]
    pub runs: Vec<String>,
    /// What the mover has reported last.
    pub standing: Standing,
}

/// What the mover of a migration reports every few seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The name of its process's connections.
    pub process: String,
    /// When, in milliseconds since 1970.
    pub at_ms: u64,
    /// How far it is, until it has copied every key. `None` while it follows the changes.
    pub progress: Option<String>,
    /// The age of the oldest change that the standby may have lacked.
    pub lag_ms: u64,
    /// The last value of [`Migration::asked`] that it has met.
    pub answered: u64,
    /// How long the switch that was ordered last has held clients, or why it was given up.
    pub outcome: Option<Result<u64, String>>,
}

impl Side {
    /// The names of those that store the layout.
    pub fn keepers(&self) -> impl Iterator<Item = &str> {
        self.members.iter().map(|member| member.name.as_str()).chain(self.cluster.iter().map(|_| CLUSTER))
    }

    /// Its lines in `proxy.yaml`, below `topology.static` or `topology.cluster`.
    pub fn yaml(&self) -> Vec<String> {
        if let Some(Cluster { seeds, databases }) = &self.cluster {
            return vec![format!("seeds: {}", serde_json::json!(seeds)), format!("databases: {databases}")];
        }
        let pool = self.pool.iter().map(|(_, first)| format!("# the keys of the slots {first}-16383 are where twemproxy puts them"));
        let shards = self.members.iter().map(|member| {
            let server = match &member.sentinel {
                Some((master, sentinels)) => format!("sentinel: {{master: {master:?}, sentinels: {}}}", serde_json::json!(sentinels)),
                None => format!("address: \"{}\"", member.address),
            };
            format!("  - {{name: {}, {server}, slots: {}}}", member.name, ranges_text(&member.slots))
        });
        pool.chain(["shards:".into()]).chain(shards).collect()
    }

    /// Its servers for an operator.
    pub fn text(&self) -> String {
        let server = |member: &Member| {
            member.sentinel.iter().map(|(master, _)| format!("{master}@")).collect::<String>() + &member.address.to_string()
        };
        match &self.cluster {
            Some(cluster) => cluster.seeds.iter().take(1).map(|seed| format!("the cluster at {seed}")).collect(),
            None => Vec::from_iter(self.members.iter().map(server)).join(", "),
        }
    }
}

impl Migration {
    /// How often the mover reports.
    pub const REPORTS: Duration = Duration::from_secs(5);

    /// Whether the mover has reported of late.
    pub fn is_heard(&self, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(self.standing.at_ms)) < 12 * Self::REPORTS
    }
}

impl Layout {
    /// The side that serves.
    pub fn serving(&self) -> Side {
        Side { members: self.members.clone(), pool: self.pool.clone(), cluster: self.cluster.clone(), affinity: self.affinity.clone() }
    }

    /// Whether it has only static shards that serve.
    ///
    /// # Errors
    /// What else it has.
    pub fn ensure_static(&self) -> Result<(), &'static str> {
        match self {
            Self { migration: Some(_), .. } => Err("a migration is under way; see `weft migrate --status`"),
            Self { cluster: Some(_), .. } => Err("the keys have migrated to a cluster; `weft migrate --status` prints it for the file"),
            _ => Ok(()),
        }
    }

    /// The side that gets copies.
    pub fn standby(&self) -> Option<&Side> {
        self.migration.as_ref().map(|migration| &migration.standby)
    }

    /// The names of all that store it.
    pub fn keepers(&self) -> Vec<String> {
        self.serving().keepers().chain(self.standby().into_iter().flat_map(Side::keepers)).map(str::to_owned).collect()
    }

    /// The members of both sides.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().chain(self.standby().into_iter().flat_map(|standby| &standby.members))
    }

    /// The member of either side that is called `name`.
    pub fn keeper(&self, name: &str) -> Option<&Member> {
        self.all_members().find(|member| member.name == name)
    }

    /// The next epoch, with the migration changed by `change`.
    #[must_use]
    pub fn with_migration(&self, change: impl FnOnce(&mut Migration)) -> Self {
        let mut next = self.with(|_| {});
        next.migration.as_mut().map(change);
        next
    }

    /// The next epoch, in which a migration to `target` begins at the servers with these `runs`.
    #[must_use]
    pub fn migrating(&self, mut target: Side, rules: u64, runs: Vec<String>) -> Self {
        let mut next = self.with(|_| {});
        (0..).zip(&mut target.members).for_each(|(number, member)| member.id = next.new_id(number));
        next.removed.retain(|name| target.keepers().all(|new| new != name));
        if self.affinity.as_ref().zip(target.affinity.as_ref()).is_some_and(|(source, target)| source != target) {
            next.rules_epoch.get_or_insert(next.epoch);
        }
        Self { migration: Some(Migration { standby: target, rules, runs, ..Migration::default() }), ..next }
    }

    /// Lets the standby serve, if there is one.
    pub(super) fn swap_sides(&mut self) {
        let serving = self.serving();
        let Some(migration) = &mut self.migration else { return };
        (migration.is_switched, migration.switch) = (!migration.is_switched, None);
        Side { members: self.members, pool: self.pool, cluster: self.cluster, affinity: self.affinity } =
            std::mem::replace(&mut migration.standby, serving);
    }

    /// The next epoch, in which the migration is over and the keys stay where they are.
    #[must_use]
    pub fn finished(&self) -> Self {
        let mut next = self.with(|_| {});
        next.removed.extend(next.migration.take().into_iter().flat_map(|migration| migration.standby.members).map(|member| member.name));
        next.without_needless_rules()
    }

    /// Where the migration stands, in a line for each fact. `is_running` says whether its mover is.
    pub fn migration_text(&self, is_running: bool) -> Vec<String> {
        let Some(Migration { standby, is_switched, switch, bypassed, standing, .. }) = &self.migration else { return Vec::new() };
        let [serving, other] = if *is_switched { ["target", "source"] } else { ["source", "target"] };
        let state = match (&standing.progress, switch) {
            _ if !is_running => "gets no changes, because no `weft migrate` runs; go on with --resume".to_owned(),
            (Some(progress), _) => format!("is getting a copy: {progress}"),
            (None, Some(_)) => "is about to take over".to_owned(),
            (None, None) => format!("follows, {} ms behind", standing.lag_ms),
        };
        let lines =
            [format!("Clients work at the {serving}, {}", self.serving().text()), format!("The {other}, {}, {state}", standby.text())];
        lines
            .into_iter()
            .chain((*bypassed > 0).then(|| format!("Writes that bypassed weft, at the side that did not serve: {bypassed}")))
            .collect()
    }
}
