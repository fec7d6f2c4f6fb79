//! Counts a sampled request for the shards that it goes to.

use weft_metrics::ONE_IN;
use weft_redis::command::{CommandSpec, Handling, Survey};
use weft_redis::resp::Request;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_shards::sampler;
use weft_shards::upstream::{Topic, TopicKind};
use weft_txn::Engine;

use crate::pubsub::hub::home_slot;

/// Counts `request` for its keys and their shards, or else for the shards that its command needs.
#[inline(never)]
pub(super) fn count(spec: &CommandSpec, request: &Request, engine: &Engine) {
    let shards = &engine.shards;
    if sampler::sample(spec, request, &shards.upstreams, &shards.counts) {
        return;
    }
    let map = shards.upstreams.map();
    for shard in shards_without_keys(spec, request, &map).into_iter().filter_map(|id| map.shard(id)) {
        shards.counts.add_shard_requests(&shard.name, ONE_IN);
    }
}

/// Where a `request` without keys goes while all shards are healthy.
fn shards_without_keys(spec: &CommandSpec, request: &Request, map: &SlotMap) -> Vec<ShardId> {
    let home = |kind, index| map.owner(home_slot(&Topic { kind, name: request.arg_bytes(index) }));
    let homes_from = |first| Vec::from_iter((first..request.argc()).filter_map(|index| home(TopicKind::Shard, index)));
    let mut shards = match (spec.handling, spec.name) {
        // The replies decide how many shards a SCAN visits, so it counts each visit itself.
        (Handling::Keyspace(Survey::Scan), _) => Vec::new(),
        (Handling::Keyspace(_) | Handling::Everywhere | Handling::Learnt(_), _) => map.ids().collect(),
        (_, "info" | "config|get" | "config|set" | "pubsub|channels" | "pubsub|shardchannels") => map.ids().collect(),
        (_, "spublish") => Vec::from_iter(home(TopicKind::Shard, 1)),
        (_, "ssubscribe" | "sunsubscribe") => homes_from(1),
        (_, "pubsub|shardnumsub") => homes_from(2),
        // One shard has all other channels, whatever their names.
        (Handling::PubSub, _) => Vec::from_iter(home(TopicKind::Channel, 0)),
        (Handling::Script, _) => Vec::from_iter(map.locate(b"").map(|(_, shard)| shard)),
        (Handling::AnyShard, _) => Vec::from_iter(map.ids().next()),
        _ => Vec::new(),
    };
    shards.sort_unstable();
    shards.dedup();
    shards
}
