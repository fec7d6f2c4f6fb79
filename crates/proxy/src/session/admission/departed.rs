//! Refuses requests for a shard that does not answer, while [departed clients](crate::departed) have used up their budget.

use weft_redis::command::{self, Handling, Keys};
use weft_shards::plan::Pending;
use weft_shards::topology::{ShardId, SlotMap};
use weft_shards::upstream::Upstreams;

use crate::departed::Departed;
use crate::pubsub::hub::home_slot;
use crate::pubsub::publish::topic_of;

/// Whether `pending` would add to the backlog of departed clients, and is to be refused.
pub(super) fn refuses(departed: &Departed, upstreams: &Upstreams, pending: &Pending) -> bool {
    if !departed.is_exhausted() {
        return false;
    }
    let shards = shards_of(&upstreams.map(), pending);
    let refusing = shards.iter().filter(|shard| departed.refuses(upstreams, **shard)).count();
    // A healthy key may serve a blocking command. A WATCH must guard its healthy keys, because the client may have sent EXEC already.
    let uses_healthy_keys = pending.spec.name == "watch" || command::may_wait(pending.spec, &pending.request);
    refusing > 0 && (!uses_healthy_keys || refusing == shards.len())
}

/// The shards that `pending` is known to need. One may be named several times.
fn shards_of(map: &SlotMap, pending: &Pending) -> Vec<ShardId> {
    let Pending { spec, request } = pending;
    if matches!(spec.name, "publish" | "spublish") {
        return Vec::from_iter(map.owner(home_slot(&topic_of(request))));
    }
    if matches!(spec.handling, Handling::Keyspace(_)) {
        return map.ids().collect();
    }
    let mut keys = Keys::new();
    // The keys before a wrong argument count too. The usual path reports the error.
    let _ = command::keys(spec, request, &mut keys);
    keys.iter().filter_map(|key| map.locate(request.arg(key.index as usize))).map(|(_, shard)| shard).collect()
}
