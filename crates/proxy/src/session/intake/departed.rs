//! Refuses requests for a shard that does not answer, while [departed clients](crate::departed) have used up their budget.

use weft_metrics::{Counter, Health};
use weft_redis::command::{self, Handling, Keys};
use weft_redis::resp::error_reply;
use weft_routing::plan::Pending;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_shards::upstream::Node;

use crate::errors;
use crate::pubsub::hub::home_slot;
use crate::pubsub::publish::topic_of;
use crate::session::client::Client;
use crate::session::transaction::Transaction;

/// What becomes of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Admit,
    /// It is a read that its shards may still answer. It runs exclusively, where it takes a [detour](crate::paused) around the shared
    /// connection of a paused shard. On the direct route it would stay in that connection's buffer.
    Detour,
    Refuse,
}

/// Decides whether `pending` would add to the backlog of departed clients.
#[cold]
pub(super) fn judge(client: &Client, transaction: &Transaction, pending: &Pending) -> Verdict {
    let departed = &client.context.sockets.departed;
    if !departed.is_exhausted() {
        return Verdict::Admit;
    }
    let upstreams = &client.context.upstreams;
    let shards = shards_of(&upstreams.map(), pending);
    let stalled = Vec::from_iter(shards.iter().filter(|shard| departed.refuses(upstreams, **shard)));
    // A healthy key may serve a blocking command. A WATCH must guard its healthy keys, because the client may have sent EXEC already.
    let is_watch = pending.spec.name == "watch";
    let uses_healthy_keys = is_watch || command::may_wait(pending.spec, &pending.request);
    if stalled.is_empty() || uses_healthy_keys && stalled.len() < shards.len() {
        return Verdict::Admit;
    }
    if is_watch || transaction.may_replicate(pending) || client.window.writer().is_closed_by_client() {
        return Verdict::Refuse;
    }
    let answers_reads = |shard: &ShardId| matches!(upstreams.with_primary(*shard, Node::health), Some(Health::Healthy | Health::Unable));
    if client.replica_reads.is_some() || stalled.into_iter().all(answers_reads) { Verdict::Detour } else { Verdict::Refuse }
}

/// Answers `pending` with `UNAVAILABLE`, and counts it as shed.
#[cold]
pub(super) fn refuse(client: &mut Client, transaction: &mut Transaction, pending: &Pending) {
    client.context.counts.count(Counter::Shed);
    let text = errors::naming(error_reply::UPSTREAM_UNAVAILABLE, &client.context.upstreams.failing());
    transaction.refuse(client, pending.spec, &text);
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
