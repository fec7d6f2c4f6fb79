//! Scripts that run for long, and what the clients of a single Redis would see of them.
//!
//! On a single Redis, a script blocks everything. Other commands wait, and are answered `BUSY` once the script has run for longer than
//! `busy-reply-threshold`. Behind weft it blocks one shard, and the commands for that shard get this answer from it. The other shards go
//! on, as they should. weft adds two things:
//!
//! - **PING** is how monitoring tools find out that a server hangs. So weft answers it with `BUSY` if a shard does.
//! - **Transactions.** Redis refuses commands that are queued or run meanwhile, so that no half of a transaction is queued. weft does so
//!   for transactions with keys on the script's shard. If the script names no keys it may use any, so weft does so for all transactions.
//!
//! The shard decides whether a script is overdue. weft sends it a TIME, which it answers late or with `BUSY`, as it answers any command. A
//! client's PING does not wait for a late answer: until then the shard's last one stands. While no script has run for longer than
//! [`LONG`](crate::scripts::running::LONG), all this costs the reading of one number.

use bytes::Bytes;
use weft_redis::command::Flags;
use weft_redis::resp::{Proto, Request, ServerError};
use weft_routing::plan::Pending;
use weft_routing::route::{self, Place, Routing};
use weft_routing::slot_map::ShardId;
use weft_settings::threshold::Threshold;

use super::Scripts;
use crate::paused::or_detour;

impl Scripts {
    /// A shard's `BUSY` error, if a script on any shard is overdue. It is the reply to PING then.
    pub(crate) async fn busy_anywhere(&self) -> Option<Bytes> {
        let map = self.upstreams.map();
        let busy = tokio::time::timeout(PING_PATIENCE.duration(), self.busy(map.ids())).await;
        // If a shard has not answered yet, its last answer stands.
        busy.unwrap_or_else(|_| self.cache.running.last_heard())
    }

    /// The `BUSY` error for a command that a client queues after MULTI, if an overdue script concerns its shards.
    pub(crate) async fn busy_with(&self, db: u32, Pending { spec, request }: &Pending) -> Option<Bytes> {
        if spec.flags.contains(Flags::ALLOW_BUSY) {
            return None;
        }
        let shards = match route::route(&self.upstreams.map(), db, spec, request) {
            Ok(Routing::One(routed)) => vec![routed.place.shard],
            Ok(Routing::Several(keys)) => keys.iter().map(|(_, place)| place.shard).collect(),
            Err(_) => Vec::new(),
        };
        self.busy(shards).await
    }

    /// The `BUSY` error for a transaction on `shards`, if an overdue script concerns one of them.
    pub(crate) async fn busy(&self, shards: impl IntoIterator<Item = ShardId>) -> Option<Bytes> {
        let running = &self.cache.running;
        if !running.is_any() {
            return None;
        }
        let shards: Vec<ShardId> = shards.into_iter().collect();
        for shard in running.concerning(&shards) {
            // A server that cannot save answers PING with `MISCONF`, also while it is busy.
            let asked = Box::pin(async { self.engine.shards.one_shard(shard, &Request::new(&["TIME"]), 0, Proto::Resp2).await.ok() });
            // A script that a pause holds back is not running, and the TIME may wait behind a write.
            let is_paused = async || self.detours.is_paused(Place { slot: None, shard, db: 0 }, Proto::Resp2).await.then_some(None);
            let asking = async { Ok(Box::pin(or_detour(asked, is_paused)).await) };
            let reply = self.engine.shards.unless_silent(shard, asking).await.unwrap_or_default();
            let busy = reply.filter(|reply| ServerError::Busy.matches(reply));
            running.note(shard, busy.as_ref());
            if busy.is_some() {
                return busy;
            }
        }
        None
    }
}

/// How long a PING waits for the shards' answers about scripts. A shard with an overdue script answers at once.
const PING_PATIENCE: Threshold = Threshold::from_millis(50);
