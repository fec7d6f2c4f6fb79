//! SAVE, and how the replies of all shards to BGSAVE, BGREWRITEAOF and LASTSAVE become one. Each shard writes its own files.
//!
//! **Guarantee:** after the OK to SAVE, the snapshots of all primaries contain everything that was acknowledged before it. Unlike Redis's
//! own SAVE, this one does not block the servers. They save in the background, and only the client waits.
//!
//! **No guarantee:** the snapshots are not taken at one instant, just as those that shards take by themselves. Each is for restarting its
//! own shard. If all are restored together, one may have its part of a transaction and another not.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::command::{CommandSpec, ResponsePolicy};
use weft_redis::resp::{Info, Proto, Request, error_reply};
use weft_routing::route;
use weft_routing::slot_map::ShardId;
use weft_txn::{ExecError, Shards};

/// The reply of each shard to SAVE.
pub(super) async fn save(shards: &Shards) -> Result<Vec<Bytes>, ExecError> {
    let begun = shards.every_shard(&Request::new(&["BGSAVE"]), 0, Proto::Resp2).await?;
    if begun.iter().any(|reply| route::is_error(reply)) {
        return Ok(begun);
    }
    try_join_all(shards.upstreams.map().ids().map(|shard| saved_by(shards, shard))).await
}

/// Waits until `shard` has finished its snapshot.
async fn saved_by(shards: &Shards, shard: ShardId) -> Result<Bytes, ExecError> {
    loop {
        let reply = shards.one_shard(shard, &Request::new(&["INFO", "persistence"]), 0, Proto::Resp2).await?;
        if !Info::new(&reply).has("rdb_bgsave_in_progress", "1") {
            let done = Info::new(&reply).has("rdb_last_bgsave_status", "ok");
            return if done { Ok(Bytes::from_static(b"+OK\r\n")) } else { super::error(error_reply::SAVE_FAILED) };
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// How the replies of all shards to `spec` become one. Redis's command tips say nothing about these, because they tell no client of a
/// cluster to ask all nodes.
pub(super) fn response_policy(spec: &CommandSpec) -> ResponsePolicy {
    match spec.name {
        "save" | "bgsave" | "bgrewriteaof" => ResponsePolicy::AllSucceeded,
        "lastsave" => ResponsePolicy::AggMin,
        _ => spec.tips.response_policy,
    }
}

/// How long to wait before asking again whether a shard has saved.
const PAUSE: Duration = Duration::from_millis(10);
