//! Chooses between weft, one server and a plain cluster. A choice must first be able to run the requests, and then share their load.

use serde::Serialize;
use weft_routing::slot_map::Mode;

use crate::call::Kind;
use crate::cure::{Cure, Remedy};
use crate::differences::Differences;
use crate::page::percent;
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
    pub(super) mode: Mode,
}

impl Findings<'_> {
    /// What suits the workload after its cure, and why.
    pub(super) fn choose(&self) -> (Choice, String) {
        if let Some(reason) = self.against_any_shards() {
            return (Choice::OneServer, reason);
        }
        let has_rules = self.mode == Mode::Static && !self.cure.plan.rules.is_empty();
        let (choice, reason) = match (self.against_weft(), self.against_cluster()) {
            (Some(weft), Some(cluster)) => (Choice::OneServer, format!("{weft} {cluster}")),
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
        let mut sentences = vec![reason];
        sentences.extend(self.conditions(choice));
        (choice, sentences.join(" "))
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
            if self.cure.forecast.busiest_shard_multiple().sidecars > NO_RELIEF {
                conditions.push("Run weft as a shared tier: through sidecars, these shards would bring no relief.".to_owned());
            }
            if let Some(refused) = self.differences.refused() {
                conditions.push(format!("Your clients must do without {}, which weft refuses.", refused.names));
            }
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
}

/// A shard with more than this part of one server's work is no gain.
const NO_RELIEF: f64 = 0.8;

/// Fewer refused requests may be those of an operator or a monitoring tool.
const REFUSED_SHARE_MAX: f64 = 0.01;

/// Above this, no number of shards halves the load of the busiest one.
const PUBLISH_SHARE_MAX: f64 = 0.5;
/// Above this, each of three nodes handles more messages than other commands.
const CLUSTER_PUBLISH_SHARE_MAX: f64 = 0.25;
