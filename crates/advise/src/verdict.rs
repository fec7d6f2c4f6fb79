//! Chooses between weft, one server and a plain cluster. A choice must first be able to run the requests, and then share their load,
//! unless the server is short of memory.
//!
//! The verdict assumes that the cures are applied. It rules these out:
//!
//! | Ruled out | If |
//! |---|---|
//! | any shards | one key, group or sharded channel has most of the work, or most commands are PUBLISH or concern the whole keyspace |
//! | | the application uses a search index |
//! | weft | it would refuse too many requests or, under `allkeys-*`, too many writes |
//! | | even behind a shared tier, the busiest shard would have most of one server's work |
//! | a plain cluster | a sampled request has keys of several groups, or the keys of a command are not known |
//! | | a script declares none of its keys, looks at the whole keyspace, or has the flag `no-cluster` |
//! | | a client uses another database than 0, SORT with BY or GET, keyspace events, or SSUBSCRIBE across slots |
//! | | too many commands are PUBLISH, which every node handles |
//!
//! If both remain, it chooses weft where rules spare new names for keys, and otherwise the cluster. If neither does, it chooses one server.
//! The verdict is uncertain if only a replica or one node of a cluster was heard, or the keys of a command are unknown.

use serde::Serialize;
use weft_routing::slot_map::Mode;

use crate::call::Kind;
use crate::cure::{Cure, Remedy};
use crate::differences::Differences;
use crate::eviction::Refusals;
use crate::memory::Memory;
use crate::page::percent;
use crate::source::Source;
use crate::workload::Workload;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Choice {
    Weft,
    OneServer,
    ClusterWithTags,
}

/// What a verdict rests on.
pub(super) struct Findings<'a> {
    pub(super) workload: &'a Workload<'a>,
    pub(super) differences: &'a Differences,
    pub(super) cure: &'a Cure<'a>,
    pub(super) source: &'a Source,
    pub(super) memory: Option<&'a Memory>,
    pub(super) mode: Mode,
}

impl Findings<'_> {
    /// What suits the workload after its cure, and why.
    pub(super) fn choose(&self) -> (Choice, String) {
        let mut sentences = self.memory.map(Memory::remarks).unwrap_or_default();
        let needs_room = self.memory.is_some_and(Memory::calls_for_shards);
        let (against_any, against_speed) = (self.against_any_shards(), self.against_speed_of_weft());
        sentences.extend(against_any.clone());
        if against_any.is_some() && !needs_room {
            return (Choice::OneServer, sentences.join(" "));
        }
        let against_weft = self.against_weft().or(against_speed.clone().filter(|_| !needs_room));
        let has_rules = self.mode == Mode::Static && !self.cure.plan.rules.is_empty();
        let (choice, reason) = match (against_weft, self.against_cluster()) {
            (Some(weft), Some(cluster)) => (Choice::OneServer, format!("{weft} {cluster}")),
            (None, Some(cluster)) if against_any.is_some() => (Choice::Weft, cluster),
            (None, Some(cluster)) if let Some(slow) = &against_speed => (Choice::Weft, format!("{slow} {cluster}")),
            (None, Some(cluster)) => (Choice::Weft, format!("The shards share the load. {cluster}")),
            (Some(weft), None) if has_rules => {
                (Choice::ClusterWithTags, format!("{weft} If you can rename keys, --cluster shows the tags."))
            }
            (Some(weft), None) => (Choice::ClusterWithTags, format!("Each request can stay with one key or tag. {weft}")),
            (None, None) if has_rules => {
                let reason =
                    "With the rules no request crosses shards. If you can rename keys, a cluster with hash tags does that without weft.";
                (Choice::Weft, reason.to_owned())
            }
            (None, None) => {
                let reason = "Each request can stay with one key or tag. You need weft only for clients that cannot use a cluster.";
                (Choice::ClusterWithTags, reason.to_owned())
            }
        };
        sentences.push(reason);
        sentences.extend(self.conditions(choice));
        (choice, sentences.join(" "))
    }

    /// What weft would refuse even after the cure, because the server is known to evict.
    pub(super) fn refused_for_eviction(&self) -> Option<Refusals> {
        Refusals::find(self.workload, &self.cure.forecast).filter(|_| self.source.evicts_any_key == Some(true))
    }

    fn against_any_shards(&self) -> Option<String> {
        let forecast = &self.cure.forecast;
        let published = self.differences.publish_share();
        if forecast.shards.len() == 1 {
            Some("One shard is one server, and needs no proxy.".to_owned())
        } else if self.workload.calls.iter().all(|sampled| sampled.call.kind == Kind::Local) {
            Some("None of these requests would reach a shard.".to_owned())
        } else if published > PUBLISH_SHARE_MAX {
            Some(format!(
                "{} of the commands are PUBLISH. weft sends all messages through one shard, and in a cluster every node handles each of \
                 them. Only SPUBLISH spreads them.",
                percent(published)
            ))
        } else if forecast.units.iter().any(|unit| forecast.share_of(unit) > NO_RELIEF) {
            Some("Nearly all work uses one key or group at a time, so shards cannot share it.".to_owned())
        } else if self.differences.keyspace_share() > NO_RELIEF {
            Some("Nearly all commands concern the whole keyspace, so each shard would get them all.".to_owned())
        } else {
            None
        }
    }

    fn against_weft(&self) -> Option<String> {
        if let Some(refused) = self.differences.refused() {
            let share = (refused.calls as f64 / self.workload.requests).min(1.0);
            if share >= REFUSED_SHARE_MAX || self.differences.has_searches() {
                return Some(format!("weft would refuse {} of the requests: {}.", percent(share), refused.names));
            }
        }
        // A cache is mostly read, so even the refusal of every save would be a small part of all requests.
        self.refused_for_eviction().filter(|refused| refused.write_share >= REFUSED_SHARE_MAX).map(|refused| about_eviction(&refused))
    }

    fn against_speed_of_weft(&self) -> Option<String> {
        if self.cure.forecast.busiest_shard_multiple().tier > NO_RELIEF {
            let reason = "Behind weft the busiest shard would have about as much to do as one server, or more: these shards would add \
                          memory, but no speed.";
            return Some(reason.to_owned());
        }
        None
    }

    fn against_cluster(&self) -> Option<String> {
        let calls = &self.workload.calls;
        let published = self.differences.publish_share();
        if let Some(feature) = self.differences.missing_in_cluster() {
            Some(format!("A cluster alone does not support {feature}."))
        } else if !calls.iter().all(|sampled| self.cure.forecast.is_in_one_unit(sampled)) {
            Some("A cluster alone would refuse some of these requests.".to_owned())
        } else if calls.iter().any(|sampled| sampled.call.has_undeclared_keys() && sampled.call.declared().next().is_none()) {
            Some("A cluster alone cannot route the scripts that declare none of their keys.".to_owned())
        } else if published > CLUSTER_PUBLISH_SHARE_MAX {
            Some(format!(
                "Prefer static shards to a cluster, where every node handles each PUBLISH: {} of the commands.",
                percent(published)
            ))
        } else {
            let unknown = self.differences.unknown()?;
            Some(format!("A cluster alone may refuse {}, whose keys are not known.", unknown.names))
        }
    }

    /// What the user must see to for `choice` to hold.
    fn conditions(&self, choice: Choice) -> Vec<String> {
        let mut conditions = Vec::new();
        if choice == Choice::Weft {
            let busiest = self.cure.forecast.busiest_shard_multiple();
            if busiest.sidecars > NO_RELIEF && busiest.tier <= NO_RELIEF {
                conditions.push("Run weft as a shared tier: through sidecars, these shards would bring no relief.".to_owned());
            }
            if let Some(refused) = self.differences.refused() {
                conditions.push(format!("Your clients must do without {}, which weft refuses.", refused.names));
            }
            conditions.extend(self.condition_about_eviction());
            if self.mode == Mode::Cluster && self.differences.has_databases() {
                conditions.push("For databases other than 0, use static shards or a cluster of Valkey 9.".to_owned());
            }
        }
        if choice == Choice::ClusterWithTags && self.cure.taken.iter().any(|trial| matches!(trial.remedy, Remedy::Tags(_))) {
            conditions.push("Rename keys first, as the cure shows: until then a cluster would refuse some requests.".to_owned());
        }
        if choice == Choice::ClusterWithTags && self.differences.keyspace_share() > 0.0 {
            conditions.push("In a cluster, clients must send commands such as SCAN, KEYS and FLUSHDB to every node.".to_owned());
        }
        conditions
    }

    fn condition_about_eviction(&self) -> Option<String> {
        let needs_cure = self.cure.taken.iter().any(|trial| trial.before.refused_if_evicting > 0.0);
        match (self.source.evicts_any_key, Refusals::find(self.workload, &self.cure.forecast)) {
            (Some(true), Some(refused)) => Some(about_eviction(&refused)),
            (Some(true), None) if needs_cure => {
                Some("The server evicts with allkeys-*, so without the cure weft would refuse some writes.".to_owned())
            }
            (None, Some(refused)) => {
                Some(format!("If the shards evict with allkeys-*, weft refuses {} of the writes.", percent(refused.write_share)))
            }
            _ => None,
        }
    }
}

fn about_eviction(refused: &Refusals) -> String {
    format!(
        "The server evicts with allkeys-*. In front of such shards, weft would refuse up to {} of the writes, such as {}. It runs them \
         if maxmemory-policy is volatile-* or noeviction, or if you accept the risk by transactions.allow_eviction.",
        percent(refused.write_share),
        refused.shapes.join(", ")
    )
}

/// A shard with more than this part of one server's work is no gain.
const NO_RELIEF: f64 = 0.8;

/// Fewer refused requests may be those of an operator or a monitoring tool.
const REFUSED_SHARE_MAX: f64 = 0.01;

/// Above this, no number of shards halves the load of the busiest one.
const PUBLISH_SHARE_MAX: f64 = 0.5;
/// Above this, each of three nodes handles more messages than other commands.
const CLUSTER_PUBLISH_SHARE_MAX: f64 = 0.25;
