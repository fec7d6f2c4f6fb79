//! Finds the keys, groups and shards of a request for the metrics and the slow log.

use std::time::Instant;

use smallvec::SmallVec;
use weft_metrics::{SampledKey, WorkerMetrics};
use weft_redis::command::{self, CommandSpec, Keys};
use weft_redis::resp::Request;
use weft_routing::slot_map::{ShardId, SlotMap};

use crate::upstream::Upstreams;

/// Counts a `request` that [`count_command`](WorkerMetrics::count_command) has picked. Returns false, and counts nothing, if it has no keys.
pub fn sample(spec: &CommandSpec, request: &Request, upstreams: &Upstreams, counts: &WorkerMetrics) -> bool {
    let map = upstreams.map();
    let mut sampled: SmallVec<SampledKey<'_>, 4> = SmallVec::new();
    for_each_key(spec, request, &map, |name, shard| {
        let Some(shard) = map.shard(shard) else { return };
        // Beyond the limit, the request still has to count for each of its shards.
        if sampled.len() < KEYS_MAX || sampled.iter().all(|key| key.shard != shard.name) {
            sampled.push(SampledKey { name, group: map.affinity().group(name), shard: &shard.name });
        }
    });
    if sampled.is_empty() {
        return false;
    }
    counts.note_sample(&sampled, Instant::now());
    true
}

/// The names of the shards for which `requests` have waited since `begun`.
///
/// That is the shard whose slow reply explains much of the time. If none does, they are all shards that have a key of the requests.
pub fn awaited_shards(requests: &[Request], begun: Instant, upstreams: &Upstreams) -> Vec<String> {
    let map = upstreams.map();
    let mut shards = shards_of(requests, &map);
    if shards.len() != 1 {
        // A command without keys may have gone to any shard.
        let candidates = map.ids().filter(|shard| shards.is_empty() || shards.contains(shard));
        let slowest = candidates.filter_map(|shard| Some((upstreams.primary(shard)?.longest_wait_since(begun), shard))).max();
        if let Some((waited, shard)) = slowest
            && waited > begun.elapsed() / 4
        {
            shards = SmallVec::inline([shard]);
        }
    }
    shards.into_iter().filter_map(|shard| Some(map.shard(shard)?.name.clone())).collect()
}

/// The shards that have a key of `requests`, in their order.
pub fn shards_of(requests: &[Request], map: &SlotMap) -> SmallVec<ShardId, 8> {
    let mut shards = SmallVec::new();
    for request in requests {
        let Ok(spec) = command::lookup(request) else { continue };
        for_each_key(spec, request, map, |_, shard| {
            if let Err(index) = shards.binary_search(&shard) {
                shards.insert(index, shard);
            }
        });
    }
    shards
}

fn for_each_key<'a>(spec: &CommandSpec, request: &'a Request, map: &SlotMap, mut visit: impl FnMut(&'a [u8], ShardId)) {
    let mut keys = Keys::new();
    // After an error, `keys` has those that could be found.
    let _ = command::keys(spec, request, &mut keys);
    for key in &keys {
        let name = request.arg(key.index as usize);
        if let Some((_, shard)) = map.locate(name) {
            visit(name, shard);
        }
    }
}

/// How many keys of one request are counted.
const KEYS_MAX: usize = 16;
