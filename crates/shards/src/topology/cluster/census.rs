//! Which nodes are those of weft's cluster, and where each of them is. A node is known by its ID, because addresses change their owners.
//!
//! # Which view counts
//!
//! A view counts if it names more than half of the nodes that weft knows, or of their owners of slots. Fewer prove nothing: a node keeps its
//! ID when it is reset and founds or joins another cluster. Among these views the highest cluster epoch wins, then the one that covers most
//! slots, then the one that most nodes share.
//!
//! While no view counts, the last one stays, because its shards may still serve. A view without slots replaces none that has some. Only
//! [`Census::adopt`] and [`Census::go_back`] change over to another cluster, or to one that has shrunk by half or more at once.
//!
//! # Where a node is
//!
//! A node that restarts at another address goes on naming its former one, while the others name the new one. So no single view decides.
//! And a seed may be a load balancer, which leads to another node each time. So the first of these that exists is the node's address:
//!
//! 1. an address that a view names, and where the node has answered;
//! 2. its present address, if the node has answered there; or if a view names it, and this run of the node has answered there before;
//! 3. an address that a view names, and that was not asked;
//! 4. an address where the node has answered;
//! 5. its present address, if that is a seed or a view names it; else an address that a view names; else its present address.
//!
//! # Which primaries without slots are shards
//!
//! All that a view lists in a shard of their own. One that it lists beside another primary has to say itself that it has no slots: it may
//! instead be dead or cut off, and replaced by that other one. Commands for all shards must not wait for it then.
//!
//! One that says that it is a replica is none. After a failover, views list the former primary like that for some seconds.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use weft_routing::slot_map::{IdCheck, SlotMap};
use weft_settings::node_addr::NodeAddr;

use super::discovery::Report;
use crate::topology::inquiry::{Answer, View};
use crate::topology::replication::Roll;

/// What weft knows of its cluster's nodes.
#[derive(Default)]
pub(in crate::topology) struct Census {
    seeds: Vec<NodeAddr>,
    /// The last view that has counted.
    report: Report,
    /// The last view of the cluster that another one has replaced.
    former: Report,
    /// Those of its nodes that have an address, by their IDs.
    members: BTreeMap<String, Member>,
    /// Addresses that views name for primaries which have not answered at any such address.
    leads: BTreeSet<NodeAddr>,
    /// Those of the report's [rivals](Report::rivals) that count as shards.
    newcomers: BTreeSet<String>,
    /// Whether the nodes tell their IDs. Some managed services do not.
    tells_ids: bool,
}

struct Member {
    address: NodeAddr,
    /// The last run of the node that has answered at `address`.
    run: Option<String>,
    /// Whether the last answer at `address` came from another node.
    is_displaced: bool,
    /// It said so in its last answer.
    is_replica: bool,
}

/// What one round has found.
pub(in crate::topology) struct Round {
    pub(in crate::topology) asked: HashSet<NodeAddr>,
    pub(in crate::topology) answers: BTreeMap<NodeAddr, Answer>,
}

impl Census {
    pub(in crate::topology) fn new(seeds: Vec<NodeAddr>) -> Self {
        Self { seeds, ..Self::default() }
    }

    /// Whether a cluster with slots is known.
    pub(in crate::topology) fn has_slots(&self) -> bool {
        self.report.covered() > 0
    }

    /// The addresses of all nodes, whatever their role and health.
    pub(in crate::topology) fn addresses(&self) -> impl Iterator<Item = &NodeAddr> {
        self.members.values().map(|member| &member.address)
    }

    /// Further addresses at which primaries may be.
    pub(in crate::topology) fn leads(&self) -> impl Iterator<Item = &NodeAddr> {
        self.leads.iter()
    }

    /// Forgets the known cluster in favour of the one that the seeds of `round` belong to. Returns whether there is one.
    ///
    /// If they belong to several, the one with most answers wins. Then the one that names most seeds, as a cluster still names a dead node.
    pub(in crate::topology) fn adopt(&mut self, round: &Round) -> bool {
        let is_trusted =
            |at, answer: &Answer| self.seeds.contains(at) || answer.id.as_ref().is_some_and(|id| self.members.contains_key(id));
        let trusted = round.answers.iter().filter(|(at, answer)| is_trusted(*at, answer));
        let views: Vec<&View> = trusted.filter_map(|(_, answer)| self.usable(answer)).collect();
        let rank = |view: &&&View| {
            let answers = views.iter().filter(|other| other.report.shared_with(&view.report) > 0).count();
            let seeds = view.report.nodes.values().flatten().filter(|address| self.seeds.contains(address)).count();
            (view.report.covered() > 0, answers, seeds, view.cluster_epoch)
        };
        let Some(view) = views.iter().max_by_key(rank) else { return false };
        let known = std::mem::replace(&mut self.report, view.report.clone());
        if known.covered() > 0 && !self.report.continues(&known) && self.former.nodes.is_empty() {
            self.former = known;
        }
        self.tells_ids = false;
        true
    }

    /// Goes back to the cluster that [`adopt`](Self::adopt) has replaced, if it answers at a seed again. Returns whether it does.
    pub(in crate::topology) fn go_back(&mut self, round: &Round) -> bool {
        let mut views = self.seeds.iter().filter_map(|seed| self.usable(round.answers.get(seed)?));
        let is_back =
            views.any(|view| view.report.continues(&self.former) && 2 * view.report.shared_with(&self.former) > view.report.nodes.len());
        if is_back {
            self.report = std::mem::take(&mut self.former);
        }
        is_back
    }

    /// Takes in `round`. Returns whether a view of it has counted.
    pub(in crate::topology) fn take_in(&mut self, round: &Round) -> bool {
        let views = self.views(round);
        self.tells_ids |= views.iter().any(|(answer, _)| answer.id.is_some());
        if let Some((_, best)) = views.first() {
            self.newcomers = best.report.rivals.iter().filter(|id| self.is_newcomer(id, round)).cloned().collect();
            self.report = best.report.clone();
        }
        let (mut members, mut leads) = (BTreeMap::new(), BTreeSet::new());
        for id in self.report.nodes.keys() {
            let named = self.named(id, &views);
            let Some(address) = self.locate(id, &named, round) else { continue };
            let (answer, before) = (round.answers.get(address), self.members.get(id).filter(|member| member.address == *address));
            let own = answer.filter(|answer| self.is_from(id, answer));
            let is_shard = self.newcomers.contains(id) || self.report.shards.iter().any(|reported| reported.primary == *id);
            let is_sought = if is_shard { own.is_none() || !named.contains(&address) } else { self.report.rivals.contains(id) };
            if is_sought {
                leads.extend(named.iter().copied().cloned());
            }
            let run = own.map(|answer| answer.facts.run_id.clone()).or_else(|| before?.run.clone());
            let is_displaced = if answer.is_some() { own.is_none() } else { before.is_some_and(|member| member.is_displaced) };
            let is_replica = own.map_or_else(|| before.is_some_and(|member| member.is_replica), |answer| !answer.facts.primary);
            members.insert(id.clone(), Member { address: address.clone(), run, is_displaced, is_replica });
        }
        (self.members, self.leads) = (members, leads);
        !views.is_empty()
    }

    /// Whether `view` is the same as the last one that has counted.
    pub(in crate::topology) fn agrees_with(&self, view: &View) -> bool {
        view.report == self.report
    }

    /// The map of the cluster.
    pub(in crate::topology) fn map(&self) -> SlotMap {
        let address_of = |id: &str| {
            let member = self.members.get(id)?;
            let is_demoted = member.is_replica && self.report.is_primary_without_slots(id);
            (!is_demoted).then(|| member.address.clone())
        };
        let map = self.report.with_shards_of(&self.newcomers).map(address_of);
        map.with_id_checks(|shard| match self.members.get(&shard.name) {
            Some(member) if member.is_displaced => IdCheck::Required,
            _ if self.tells_ids => IdCheck::Asked,
            _ => IdCheck::None,
        })
    }

    /// Each primary, and the replicas that the cluster knows for it.
    pub(in crate::topology) fn rolls(&self) -> impl Iterator<Item = (&NodeAddr, Roll)> {
        self.report.shards.iter().filter_map(|reported| {
            let addresses = reported.followers().filter_map(|id| Some(self.members.get(id)?.address.clone())).collect();
            let ids: Vec<String> = reported.followers().cloned().collect();
            Some((&self.members.get(&reported.primary)?.address, Roll { replicas: ids.len(), addresses, ids, ..Roll::default() }))
        })
    }

    /// Whether `answer` is from the node `id`. Without IDs, any node of the cluster may be that one.
    pub(in crate::topology) fn is_from(&self, id: &str, answer: &Answer) -> bool {
        match self.id_of(answer) {
            Some(own) => own == id,
            None => answer.view.as_ref().is_none_or(|view| view.report.nodes.contains_key(id)),
        }
    }

    /// Whether the primary `id` has said that it has no slots, in `round` or before.
    fn is_newcomer(&self, id: &str, round: &Round) -> bool {
        let answer = self.members.get(id).and_then(|member| round.answers.get(&member.address));
        let own_view = answer.filter(|answer| self.is_from(id, answer)).and_then(|answer| self.usable(answer));
        self.newcomers.contains(id) || own_view.is_some_and(|view| view.report.is_primary_without_slots(id))
    }

    fn id_of<'a>(&self, answer: &'a Answer) -> Option<&'a str> {
        answer.id.as_deref().filter(|_| self.tells_ids)
    }

    /// The view of `answer`, unless it would take all slots away. A node that was removed from its cluster has such a view.
    fn usable<'a>(&self, answer: &'a Answer) -> Option<&'a View> {
        answer.view.as_ref().filter(|view| view.report.covered() > 0 || !self.has_slots())
    }

    /// The views of `round` that count, the best first.
    fn views<'a>(&self, round: &'a Round) -> Vec<(&'a Answer, &'a View)> {
        let mut views: Vec<_> = round.answers.values().filter_map(|answer| Some((answer, self.usable(answer)?))).collect();
        views.retain(|(_, view)| view.report.continues(&self.report));
        let shared = |view: &View| view.report.shared_with(&self.report);
        let most = views.iter().map(|(_, view)| shared(view)).max().unwrap_or(0);
        // The cluster may have grown or shrunk since, so the smaller of the two sets is the measure.
        views.retain(|(_, view)| 2 * shared(view) > view.report.nodes.len().min(self.report.nodes.len()).max(most));
        let all = views.clone();
        views.sort_by_cached_key(|(_, view)| {
            let sharing = all.iter().filter(|(_, other)| other.report.shards == view.report.shards).count();
            std::cmp::Reverse((view.report.covered() > 0, view.cluster_epoch, view.report.covered(), sharing))
        });
        views
    }

    /// Where `views` say that the node `id` is: its own word last, and otherwise its present address first.
    fn named<'a>(&self, id: &str, views: &[(&'a Answer, &'a View)]) -> Vec<&'a NodeAddr> {
        let present = self.members.get(id).map(|member| &member.address);
        let mut named: Vec<_> = views.iter().filter_map(|(answer, view)| Some((view.report.nodes.get(id)?.as_ref()?, *answer))).collect();
        named.sort_by_key(|(address, answer)| (self.id_of(answer) == Some(id), Some(*address) != present));
        named.into_iter().map(|(address, _)| address).collect()
    }

    /// The address of the node `id`, by the rules above. Views have `named` these addresses for it.
    fn locate<'a>(&'a self, id: &str, named: &[&'a NodeAddr], round: &'a Round) -> Option<&'a NodeAddr> {
        let (member, first) = (self.members.get(id), |holds: &dyn Fn(&NodeAddr) -> bool| named.iter().copied().find(|at| holds(at)));
        let present = member.map(|member| &member.address);
        let has_answered = |at: &NodeAddr| round.answers.get(at).is_some_and(|answer| self.is_from(id, answer));
        let found = round.answers.iter().find(|(_, answer)| self.id_of(answer) == Some(id));
        let is_same_run = found.zip(member).is_some_and(|((_, answer), member)| member.run.as_ref() == Some(&answer.facts.run_id));
        first(&has_answered)
            .or_else(|| present.filter(|at| has_answered(at) || is_same_run && named.contains(at)))
            .or_else(|| first(&|at| !round.asked.contains(at)))
            .or(found.map(|(at, _)| at))
            .or_else(|| present.filter(|at| self.seeds.contains(at) || named.contains(at)))
            .or(named.first().copied())
            .or(present)
    }
}

#[cfg(test)]
mod tests;
