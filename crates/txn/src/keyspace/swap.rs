//! SWAPDB, where it can be correct. One server swaps two databases in one step, several servers cannot. A client that reads two shards in
//! between would find one swapped and the other not. So this is for a single static shard.
//!
//! Records and locks are stored in the databases, and would be swapped with them. A resolver that does not find a record in its place
//! concludes that the transaction was never prepared there, and aborts the other participants. So no transaction may be prepared in any
//! database of the shard, swapped or not. Then every transaction is finished in all of them, or has not begun. Like writes under the
//! [lock set](lock_set), the swap is a MULTI on a connection that watches the lock sets and has seen them empty.
//!
//! What remains are records of finished transactions. Those of committed ones are not read again, and the sweeper deletes them where they
//! are. A tombstone stops a prepare that was given up and may still arrive. One failure is possible, if all of this happens: a transaction
//! is given up; it loses its tombstone in each of its databases to swaps with others; and then all of its prepares arrive. It would be
//! applied although its client was told that it was not.
//!
//! All weft processes in front of the shard must offer the same databases. Otherwise one would have lock sets that another does not check.

use bytes::Bytes;
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::resp::{Proto, Request, error_reply, is_error};
use weft_routing::slot_map::{Mode, ShardId};

use super::Keyspace;
use crate::one_phase;
use crate::outcome::ExecError;
use crate::protocol::lock_set;
use crate::shards::target::Attempt;

impl Keyspace {
    /// Carries out `request`, a SWAPDB, if one shard has all data, in its first `databases` databases.
    pub async fn swap_databases(&self, request: &Request, databases: u16, proto: Proto) -> Result<Bytes, ExecError> {
        let shard = self.only_shard()?;
        let start = Instant::now();
        for tries in 0.. {
            if let Some(reply) = self.try_swap(shard, request, databases, proto).await? {
                return Ok(reply);
            }
            if start.elapsed() >= self.shards.config.lock_wait_timeout {
                break;
            }
            self.shards.pause(tries).await;
        }
        self.shards.counts.count(Counter::LockTimeouts);
        Err(ExecError::LockWait)
    }

    fn only_shard(&self) -> Result<ShardId, ExecError> {
        let map = self.shards.upstreams.map();
        let refusal = match (map.mode(), map.ids().next()) {
            (Mode::Static, Some(only)) if map.ids().count() == 1 => return Ok(only),
            (Mode::Static, _) => error_reply::refused("swapdb", "all shards would have to swap at the same instant"),
            (Mode::Cluster, _) => error_reply::SWAPDB_IN_CLUSTER.to_owned(),
        };
        Err(ExecError::Rejected(refusal))
    }

    /// The reply; `None` while a transaction is prepared.
    async fn try_swap(&self, shard: ShardId, request: &Request, databases: u16, proto: Proto) -> Result<Option<Bytes>, ExecError> {
        let node = self.shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
        if let Some(participant) = self.shards.first_participant(shard) {
            self.shards.refuse_without_multi(&participant)?;
        }
        let mut leased = node.lease(0, proto, self.shards.config.lock_wait_timeout).await.map_err(|_| ExecError::Unreachable)?;
        leased.set_watching(true);
        let seen = leased.call(&looks(databases)).await.map_err(|_| ExecError::Unreachable)?;
        if let Some(error) = seen.iter().find(|reply| is_error(reply)) {
            return Err(ExecError::Refused(error.clone()));
        }
        if seen.as_chunks::<LOOK>().0.iter().any(|[.., last]| last.as_ref() != b":0\r\n") {
            return Ok(None);
        }
        let swap = [
            Request::new(&["MULTI"]),
            request.clone(),
            Request::new(&[b"EVAL", KEEP_LAYOUT, b"0", request.arg(1), request.arg(2)]),
            Request::new(&["EXEC"]),
        ];
        let attempt = match leased.call(&swap).await {
            Ok(replies) => one_phase::native_replies(&replies, 2),
            Err(error) => one_phase::lost(error, true),
        };
        match attempt {
            Attempt::Done(replies) => {
                leased.set_watching(false);
                Ok(replies.into_iter().next())
            }
            Attempt::Locked(_) => {
                leased.set_watching(false);
                Ok(None)
            }
            Attempt::Redirected(_) => Err(ExecError::Unreachable),
            Attempt::Failed(error) => Err(error),
        }
    }
}

/// The requests that watch and check the lock set of each database. They end with the first database selected.
fn looks(databases: u16) -> Vec<Request> {
    let look = |db: u16| [Request::new(&["SELECT", &db.to_string()]), lock_set::watch(), lock_set::exists()];
    (0..databases).rev().flat_map(look).collect()
}

/// The number of requests for each database.
const LOOK: usize = 3;

/// Brings the layout back to database 0.
const KEEP_LAYOUT: &[u8] = b"for _, db in ipairs(ARGV) do
  local layout = db ~= '0' and redis.pcall('SELECT', db).ok and redis.call('GETDEL', '__weft:m')
  if layout then redis.call('SELECT', 0) return redis.call('SET', '__weft:m', layout) end
end";
