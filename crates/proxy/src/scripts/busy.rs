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
use futures::future::join_all;
use weft_redis::command::{CommandSpec, Flags};
use weft_redis::resp::{Proto, ReplyWriter, Request, elements, error_reply};
use weft_shards::route::{self, Place, Route};
use weft_shards::threshold::Threshold;
use weft_shards::topology::ShardId;
use weft_txn::ExecError;

use crate::paused::or_detour;
use crate::queue::Pending;
use crate::session::Context;

impl Context {
    /// The replies of all shards to SCRIPT KILL or FUNCTION KILL. What a shard takes for a script may be a function to the client.
    pub(crate) async fn kill(&self, spec: &CommandSpec, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let (script, wanted) = (Request::new(&["SCRIPT", "KILL"]), Request::new(&spec.name.split('|').collect::<Vec<_>>()));
        let map = self.upstreams.map();
        let killed = map.ids().map(async |shard| match (self.scripts.running.has_function(shard), spec.name) {
            (true, "script|kill") => Ok(Bytes::from(format!("-{}\r\n", error_reply::BUSY_FUNCTION))),
            (true, _) => self.engine.shards.one_shard(shard, &script, 0, proto).await,
            (false, _) => self.engine.shards.one_shard(shard, &wanted, 0, proto).await,
        });
        join_all(killed).await.into_iter().collect()
    }

    /// The replies to FUNCTION STATS. A shard where a function runs as a script answers that it is busy. Another shard tells everything
    /// except that function.
    pub(crate) async fn function_stats(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let replies = self.engine.shards.every_shard(request, 0, proto).await?;
        let engines = replies.iter().filter_map(|reply| elements(reply).ok().flatten()).find_map(|parts| parts.into_iter().nth(3));
        let (Some((call, since)), Some(engines)) = (self.scripts.running.long_function(), engines) else { return Ok(replies) };
        let mut out = Vec::new();
        let mut reply = ReplyWriter::new(&mut out, proto);
        reply.map(2);
        reply.bulk(b"running_script");
        reply.map(3);
        reply.bulk(b"name");
        reply.bulk(call.arg(1));
        reply.bulk(b"command");
        reply.array(call.argc());
        call.args_from(0).for_each(|word| reply.bulk(word));
        reply.bulk(b"duration_ms");
        reply.integer(i64::try_from(since.elapsed().as_millis()).unwrap_or(i64::MAX));
        reply.bulk(b"engines");
        out.extend_from_slice(&engines);
        Ok(vec![out.into()])
    }

    /// A shard's `BUSY` error, if a script on any shard is overdue. It is the reply to PING then.
    pub(crate) async fn busy_anywhere(&self) -> Option<Bytes> {
        let map = self.upstreams.map();
        let busy = tokio::time::timeout(PING_PATIENCE.duration(), self.busy(map.ids())).await;
        // If a shard has not answered yet, its last answer stands.
        busy.unwrap_or_else(|_| self.scripts.running.last_heard())
    }

    /// The same for a command that is to be queued.
    pub(crate) async fn busy_with(&self, db: u32, Pending { spec, request }: &Pending) -> Option<Bytes> {
        if spec.flags.contains(Flags::ALLOW_BUSY) {
            return None;
        }
        let shards = match route::route(&self.upstreams.map(), db, spec, request) {
            Ok(Route::One(routed)) => vec![routed.place.shard],
            Ok(Route::Several(keys)) => keys.iter().map(|(_, place)| place.shard).collect(),
            Err(_) => Vec::new(),
        };
        self.busy(shards).await
    }

    /// The same for a transaction on `shards`.
    pub(crate) async fn busy(&self, shards: impl IntoIterator<Item = ShardId>) -> Option<Bytes> {
        let running = &self.scripts.running;
        if !running.is_any() {
            return None;
        }
        let shards: Vec<ShardId> = shards.into_iter().collect();
        for shard in running.concerning(&shards) {
            // A server that cannot save answers PING with `MISCONF`, also while it is busy.
            let asked = Box::pin(async { self.engine.shards.one_shard(shard, &Request::new(&["TIME"]), 0, Proto::Resp2).await.ok() });
            // A script that a pause holds back is not running, and the question may wait behind a write.
            let is_paused = async || self.is_paused(Place { slot: None, shard, db: 0 }, Proto::Resp2).await.then_some(None);
            let asking = async { Ok(Box::pin(or_detour(asked, is_paused)).await) };
            let reply = self.engine.shards.unless_silent(shard, asking).await.unwrap_or_default();
            let busy = reply.filter(|reply| reply.starts_with(b"-BUSY"));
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
