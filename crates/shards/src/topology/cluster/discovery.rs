//! From a node's reply to a [`Report`]: `CLUSTER SHARDS` (7.0 and later), or `CLUSTER SLOTS` where the former is denied.
//!
//! The reply is input like any other. A reply that cannot be interpreted is an error, never a panic or a guess. These cases occur with real
//! nodes:
//!
//! - A node that has met no other does not know its own address (empty ip). One with an unknown endpoint reports an empty one or null. In both
//!   cases the node is reached at the host that was just asked.
//! - A node without a hostname, where hostnames are preferred, reports `?`. It is reached at its IP address.
//! - A node whose address another one has taken is reported without any.
//! - A primary stays the owner of its slots while it fails, because no other node may serve them.
//! - CLUSTER SHARDS names a node's port for TLS beside the other one, and CLUSTER SLOTS the port of the kind that it was asked on.
//! - Since Redis 7.2, CLUSTER SHARDS lists a dead primary in one shard with the replica that has replaced it. It does not say which of them
//!   serves, and may give the dead one's slots, which are none. Redis 8 also lists no slots for a failed primary without a successor.
//!   Valkey 9 leaves itself out if its `nodes.conf` has no shard ID, like that of Redis 7.0.
//!   CLUSTER SLOTS decides in [these cases](Report::is_doubtful).
//! - Redis 8 goes on listing a replica in its shard after CLUSTER RESET SOFT has made it a primary. That looks like a replaced primary
//!   which is not yet known to have failed, so only [the node itself](Report::is_primary_without_slots) can tell.
//! - Replicas that are not online are left out of the map.
//! - Primaries without slots are kept, because an ASK may lead there, unless they have failed or have no address. A failed one whose
//!   replica took over stays in the cluster's memory until it comes back. It must not block commands for every shard.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use redis::Value;
use weft_redis::slot::SLOT_COUNT;
use weft_routing::slot_map::{Mode, Shard, SlotMap};
use weft_settings::node_addr::NodeAddr;

/// The reply does not have the command's form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{command} answered something else: {what}")]
pub struct DiscoveryError {
    command: &'static str,
    what: &'static str,
}

/// What one node says about its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::topology) struct Report {
    /// Every node by its ID, whatever its health, and where it is said to be.
    pub(in crate::topology) nodes: BTreeMap<String, Option<NodeAddr>>,
    /// In the order of their first slots. Nodes report them in any order, so this makes two reports comparable.
    pub(in crate::topology) shards: Vec<ReportedShard>,
    /// A shard is listed with several primaries.
    has_rival_primaries: bool,
    /// The further primaries of such shards, which have no slots and have not failed.
    pub(in crate::topology) rivals: BTreeSet<String>,
}

/// A shard, by the IDs of its nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::topology) struct ReportedShard {
    pub(in crate::topology) primary: String,
    replicas: Vec<String>,
    /// The replicas that are not online. A node that is cut off may think so of the one that is about to replace it.
    offline: Vec<String>,
    ranges: Vec<RangeInclusive<u16>>,
}

impl ReportedShard {
    /// Its replicas, whatever their health.
    pub(in crate::topology) fn followers(&self) -> impl Iterator<Item = &String> {
        self.replicas.iter().chain(&self.offline)
    }
}

impl Report {
    /// The map with each node where `address_of` says. A node without an address is left out.
    pub(in crate::topology) fn map(&self, address_of: impl Fn(&str) -> Option<NodeAddr>) -> SlotMap {
        let shard = |reported: &ReportedShard| {
            let mut replicas: Vec<NodeAddr> = reported.replicas.iter().filter_map(|id| address_of(id)).collect();
            replicas.sort_unstable();
            Some((Shard { name: reported.primary.clone(), address: address_of(&reported.primary)?, replicas }, reported.ranges.clone()))
        };
        SlotMap::new(Mode::Cluster, self.shards.iter().filter_map(shard).collect())
    }

    /// The same report, with a shard without slots for each of the `primaries`.
    pub(in crate::topology) fn with_shards_of(&self, primaries: &BTreeSet<String>) -> Self {
        let mut report = self.clone();
        report.shards.extend(primaries.iter().map(|id| shard_of(id, &[], Vec::new())));
        report.sorted()
    }

    /// Whether the node `id` is a primary that has no slots.
    pub(in crate::topology) fn is_primary_without_slots(&self, id: &str) -> bool {
        self.rivals.contains(id) || self.shards.iter().any(|reported| reported.primary == id && reported.ranges.is_empty())
    }

    /// How many slots have an owner.
    pub(in crate::topology) fn covered(&self) -> usize {
        self.shards.iter().flat_map(|reported| &reported.ranges).map(ExactSizeIterator::len).sum()
    }

    /// How many nodes `other` names too.
    pub(in crate::topology) fn shared_with(&self, other: &Self) -> usize {
        self.nodes.keys().filter(|id| other.nodes.contains_key(*id)).count()
    }

    /// Whether this names more than half of the nodes of `known`, or of its owners of slots.
    pub(in crate::topology) fn continues(&self, known: &Self) -> bool {
        let owners = known.shards.iter().filter(|reported| !reported.ranges.is_empty());
        let named = owners.clone().filter(|reported| self.nodes.contains_key(&reported.primary));
        2 * self.shared_with(known) > known.nodes.len() || 2 * named.count() > owners.count()
    }

    /// Whether CLUSTER SHARDS may have left out some slots, or named the wrong owner.
    pub(in crate::topology) fn is_doubtful(&self) -> bool {
        self.has_rival_primaries || self.covered() < usize::from(SLOT_COUNT)
    }

    /// Adds those of the `owners` of slots that CLUSTER SHARDS has left out.
    fn add_unlisted(&mut self, owners: &Self) {
        let unlisted = owners.shards.iter().filter(|owner| !self.nodes.contains_key(&owner.primary));
        self.shards.extend(unlisted.cloned());
        for (id, address) in &owners.nodes {
            self.nodes.entry(id.clone()).or_insert_with(|| address.clone());
        }
    }

    fn sorted(mut self) -> Self {
        self.shards.iter_mut().flat_map(|reported| [&mut reported.replicas, &mut reported.offline]).for_each(|ids| ids.sort_unstable());
        let first = |reported: &ReportedShard| reported.ranges.iter().map(|range| *range.start()).min().unwrap_or(u16::MAX);
        self.shards.sort_by(|a, b| (first(a), &a.primary).cmp(&(first(b), &b.primary)));
        self
    }
}

/// Reads the reply to `CLUSTER SHARDS` from the node `asked`. `is_tls` says which of a node's two ports to use.
///
/// If `owners` has that node's reply to CLUSTER SLOTS, it decides which primaries have which slots.
pub(in crate::topology) fn from_shards(
    reply: &Value,
    asked: &NodeAddr,
    is_tls: bool,
    owners: Option<&Report>,
) -> Result<Report, DiscoveryError> {
    let fail = |what| DiscoveryError { command: "CLUSTER SHARDS", what };
    let mut report = Report::default();
    for entry in items(reply).ok_or(fail("not an array"))? {
        let bounds = items(field(entry, "slots").ok_or(fail("no slots"))?).ok_or(fail("slots are not an array"))?;
        let (pairs, []) = bounds.as_chunks::<2>() else { return Err(fail("an odd number of slot bounds")) };
        let ranges = pairs.iter().map(|[first, last]| range(first, last)).collect::<Option<Vec<_>>>().ok_or(fail("not a slot range"))?;
        let nodes = items(field(entry, "nodes").ok_or(fail("no nodes"))?).ok_or(fail("nodes are not an array"))?;
        let nodes = nodes.iter().map(|node| Node::of_shards(node, asked, is_tls)).collect::<Option<Vec<_>>>().ok_or(fail("not a node"))?;
        report.has_rival_primaries |= nodes.iter().filter(|node| node.primary).count() > 1;
        match owners {
            Some(owners) => report.shards.extend(owned_shards(&nodes, owners)),
            // A shard that lost its last node is reported without a primary. Its slots then have no owner.
            None => report.shards.extend(reported_shard(&nodes, ranges)),
        }
        for node in nodes.iter().filter(|node| node.primary && node.health != Health::Failed && node.address.is_some()) {
            if report.shards.iter().all(|reported| reported.primary != node.id) {
                report.rivals.insert(node.id.clone());
            }
        }
        report.nodes.extend(nodes.into_iter().map(|node| (node.id, node.address)));
    }
    if let Some(owners) = owners {
        report.add_unlisted(owners);
    }
    Ok(report.sorted())
}

/// Reads the reply to `CLUSTER SLOTS` from the node `asked`.
pub(in crate::topology) fn from_slots(reply: &Value, asked: &NodeAddr) -> Result<Report, DiscoveryError> {
    let fail = |what| DiscoveryError { command: "CLUSTER SLOTS", what };
    let mut report = Report::default();
    for entry in items(reply).ok_or(fail("not an array"))? {
        let Some([first, last, primary, replicas @ ..]) = items(entry) else { return Err(fail("an entry without a primary")) };
        let range = range(first, last).ok_or(fail("not a slot range"))?;
        let (primary, address) = node_of_slots(primary, asked).ok_or(fail("not a node"))?;
        if let Some(reported) = report.shards.iter_mut().find(|reported| reported.primary == primary) {
            reported.ranges.push(range);
            continue;
        }
        let replicas: Vec<_> = replicas.iter().map(|node| node_of_slots(node, asked)).collect::<Option<_>>().ok_or(fail("not a node"))?;
        report.nodes.insert(primary.clone(), address);
        report.shards.push(ReportedShard {
            primary,
            replicas: replicas.iter().map(|(id, _)| id.clone()).collect(),
            offline: Vec::new(),
            ranges: vec![range],
        });
        report.nodes.extend(replicas);
    }
    Ok(report.sorted())
}

/// One node of `CLUSTER SHARDS`.
struct Node {
    id: String,
    address: Option<NodeAddr>,
    primary: bool,
    health: Health,
}

/// A node's health in the cluster's view, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Online,
    Loading,
    Failed,
}

impl Node {
    fn of_shards(node: &Value, asked: &NodeAddr, is_tls: bool) -> Option<Self> {
        let (port, other) = if is_tls { ("tls-port", "port") } else { ("port", "tls-port") };
        let port = field(node, port).or_else(|| field(node, other)).unwrap_or(&Value::Int(0));
        // The endpoint is the address that the cluster wants clients to use.
        let host = match field(node, "endpoint").and_then(text).unwrap_or_default() {
            "?" => field(node, "ip").and_then(text).unwrap_or_default(),
            endpoint => endpoint,
        };
        Some(Self {
            id: text(field(node, "id")?)?.to_owned(),
            address: address(host, port, asked)?,
            primary: text(field(node, "role")?)? == "master",
            health: match field(node, "health").and_then(text) {
                Some("online") | None => Health::Online,
                Some("loading") => Health::Loading,
                Some(_) => Health::Failed,
            },
        })
    }
}

/// The healthiest primary with its online replicas. A failed primary may be reported next to the one that took over, or in a shard of its
/// own without slots.
fn reported_shard(nodes: &[Node], ranges: Vec<RangeInclusive<u16>>) -> Option<ReportedShard> {
    let is_gone = |node: &Node| ranges.is_empty() && (node.health == Health::Failed || node.address.is_none());
    let primary = nodes.iter().filter(|node| node.primary && !is_gone(node)).min_by_key(|node| node.health)?;
    Some(shard_of(&primary.id, nodes, ranges))
}

/// Those of `nodes` that are among the `owners` of slots, or else their primary without slots.
fn owned_shards(nodes: &[Node], owners: &Report) -> Vec<ReportedShard> {
    let listed = Vec::from_iter(owners.shards.iter().filter(|owner| nodes.iter().any(|node| node.id == owner.primary)));
    match listed[..] {
        [] => Vec::from_iter(reported_shard(nodes, Vec::new())),
        // The replicas come from `nodes`, because CLUSTER SLOTS leaves out those that are not online.
        [owner] => vec![shard_of(&owner.primary, nodes, owner.ranges.clone())],
        _ => listed.into_iter().cloned().collect(),
    }
}

/// The shard of `primary`, with the replicas among `nodes`.
fn shard_of(primary: &str, nodes: &[Node], ranges: Vec<RangeInclusive<u16>>) -> ReportedShard {
    let mut shard = ReportedShard { primary: primary.to_owned(), replicas: Vec::new(), offline: Vec::new(), ranges };
    for node in nodes.iter().filter(|node| !node.primary && node.id != primary) {
        if node.health == Health::Online && node.address.is_some() {
            shard.replicas.push(node.id.clone());
        } else {
            shard.offline.push(node.id.clone());
        }
    }
    shard
}

/// One node of `CLUSTER SLOTS`: endpoint, port, id, metadata.
fn node_of_slots(node: &Value, asked: &NodeAddr) -> Option<(String, Option<NodeAddr>)> {
    let [endpoint, port, id, more @ ..] = items(node)? else { return None };
    let host = match text(endpoint).unwrap_or_default() {
        "?" => more.first().and_then(|more| field(more, "ip")).and_then(text).unwrap_or_default(),
        endpoint => endpoint,
    };
    Some((text(id)?.to_owned(), address(host, port, asked)?))
}

/// The address of a node, which has none if its port is 0. The outer `None` is for what is no address.
fn address(host: &str, port: &Value, asked: &NodeAddr) -> Option<Option<NodeAddr>> {
    let host = host.strip_circumfix('[', ']').unwrap_or(host);
    let host = if host.is_empty() { asked.host() } else { host };
    match number(port)? {
        0 => Some(None),
        port => NodeAddr::new(host, port).map(Some),
    }
}

fn range(first: &Value, last: &Value) -> Option<RangeInclusive<u16>> {
    Some(number(first)?..=number(last)?).filter(|range| !range.is_empty())
}

/// The value of `name` in a map, which RESP2 sends as an array of keys and values.
fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    match map {
        Value::Map(pairs) => pairs.iter().find(|(key, _)| text(key) == Some(name)).map(|(_, value)| value),
        Value::Array(items) => items.as_chunks::<2>().0.iter().find(|[key, _]| text(key) == Some(name)).map(|[_, value]| value),
        _ => None,
    }
}

fn items(value: &Value) -> Option<&[Value]> {
    if let Value::Array(items) = value { Some(items) } else { None }
}

fn text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => str::from_utf8(bytes).ok(),
        Value::SimpleString(text) => Some(text),
        _ => None,
    }
}

fn number(value: &Value) -> Option<u16> {
    match value {
        Value::Int(number) => u16::try_from(*number).ok(),
        // CLUSTER SHARDS of some versions sends slots as text.
        other => text(other)?.parse().ok(),
    }
}

#[cfg(test)]
mod tests;
