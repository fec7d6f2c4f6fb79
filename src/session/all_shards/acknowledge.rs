//! WAIT and WAITAOF: how far every shard's replicas have come.
//!
//! A server counts the replicas that have acknowledged the last write of *this connection*. But a client's writes reach a shard on shared
//! connections. So weft leases a connection, sends a write there that changes no data, and then WAIT. Replication is in order, so a replica
//! that has this write has all earlier ones. The reply is the minimum over all shards.
//!
//! After a failover, the new primary may lack what the client wrote before. A client of Redis learns about that from its broken connection.
//! A client of weft keeps its connection, so such a shard counts no replicas until the client writes again.
//!
//! The wait ends after 80 % of `reply_timeout_ms`, even if the client would wait longer, because leased connections are limited. As with
//! Redis, the reply is a count for the caller to compare, not a promise.

use std::rc::Rc;

use bytes::Bytes;
use futures::future::join_all;

use crate::resp::{Proto, Request};
use crate::session::Session;
use crate::slot::{SLOT_COUNT, Slot};
use crate::topology::{Mode, ShardId, SlotMap};
use crate::txn::{self, ExecError, Participant};

impl Session {
    /// Each shard's reply to `request`, whose last argument is the time-out in milliseconds.
    pub(super) async fn acknowledged(&mut self, request: &Request) -> Result<Vec<Bytes>, ExecError> {
        let timeout = request.args_from(request.argc() - 1).next().unwrap_or_default();
        let Some(timeout) = std::str::from_utf8(timeout).ok().and_then(|text| text.parse::<u64>().ok()) else {
            // Let a shard word the error.
            return self.context.engine.shards.any_shard(request, self.client.proto()).await.map(|reply| vec![reply]);
        };
        let longest = self.context.upstreams.config().reply_timeout.as_millis() as u64 * 4 / 5;
        let timeout = if timeout == 0 { longest } else { timeout.min(longest) }.max(1).to_string();
        let mut words: Vec<&[u8]> = request.args_from(0).collect();
        words.pop();
        words.push(timeout.as_bytes());
        let request = Request::new(&words);
        let map = self.context.upstreams.map();
        let replies = {
            let (this, map, request) = (&*self, &*map, &request);
            let ask = async |(shard, trace)| {
                let reply = this.acknowledged_by(shard, trace, request).await?;
                let kept = this.writes.may_be_had_by(this.context.upstreams.primary_since(shard));
                Ok(if kept || reply.starts_with(b"-") { reply } else { nobody(&reply) })
            };
            // A shard without slots has no writes.
            join_all(map.ids().filter_map(|shard| Some((shard, trace(shard, map)?))).map(ask)).await
        };
        self.writes.waited = true;
        replies.into_iter().collect()
    }

    async fn acknowledged_by(&self, shard: ShardId, trace: Request, request: &Request) -> Result<Bytes, ExecError> {
        let context = Rc::clone(&self.context);
        let node = context.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
        let requests = [trace, request.clone()];
        let wait = context.config.transactions.lock_wait_timeout;
        let mut leased = node.lease(0, Proto::Resp2, wait).await.map_err(|_| ExecError::Unreachable)?;
        let replies = leased.call(&requests).await.map_err(|_| ExecError::Unreachable)?;
        match &replies[..] {
            [traced, reply] if traced.first() == Some(&b':') => Ok(reply.clone()),
            // An error: the slot is moving, or this node is no primary any more.
            [traced, _] => Ok(traced.clone()),
            _ => Err(ExecError::Unreachable),
        }
    }
}

/// What WAIT has to know about a client's writes.
#[derive(Default)]
pub(in crate::session) struct Writes {
    /// The topology's version at the first write since the last WAIT. If there was no write since, at the first write before that WAIT.
    first: Option<u64>,
    /// Whether a WAIT has followed.
    waited: bool,
}

impl Writes {
    /// Notes that a request is sent that may write, at `version` of the topology.
    pub(in crate::session) fn note(&mut self, version: u64) {
        if self.first.is_none() || std::mem::take(&mut self.waited) {
            self.first = Some(version);
        }
    }

    /// Whether a node that is primary since version `since` has been sent all of these writes that its shard got. True also if there were
    /// none.
    fn may_be_had_by(&self, since: u64) -> bool {
        self.first.is_none_or(|first| since <= first)
    }
}

/// `reply` with every count in it set to zero.
fn nobody(reply: &Bytes) -> Bytes {
    Bytes::from_static(if reply.starts_with(b"*") { b"*2\r\n:0\r\n:0\r\n" } else { b":0\r\n" })
}

/// A write to `shard` that changes no data. In a cluster it goes to any of the shard's slots.
fn trace(shard: ShardId, map: &SlotMap) -> Option<Request> {
    let participant = match map.mode() {
        Mode::Static => Participant::Shard { name: map.shard(shard)?.name.as_str().into(), db: 0 },
        Mode::Cluster => Participant::Slot((0..SLOT_COUNT).filter_map(Slot::new).find(|slot| map.owner(*slot) == Some(shard))?, 0),
    };
    Some(txn::trace(&participant))
}
