//! The scripts over all participants of a shard, at an [endpoint](weft_shards::topology::ServerKind::Endpoint).
//!
//! There a script reaches only the slot of its declared keys. So each slot gets a call of its own, and the answers are put together. The
//! calls are not one step, which matters for counts and flushes. Endpoints have only database 0.
//!
//! | Case | At an endpoint |
//! |---|---|
//! | a plain write | It is a script call of its own. The writes of one pipeline go one after the other. |
//! | WATCH, MGET | They take a connection for each slot. Above 16 slots, a read takes locks instead. |
//! | DBSIZE, INFO keyspace, RANDOMKEY, the start of a SCAN | They take up to 16,384 requests. A count may include some of weft's keys. |
//! | FLUSHDB, FLUSHALL | A stalled transaction may be applied again in part. If the weft that flushes dies, transactions are refused for 32 s. |

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::resp::{Info, Proto, ReplyWriter, Request, Value, elements, is_error};
use weft_redis::slot::Slot;
use weft_routing::slot_map::ShardId;

use super::Ground;
use crate::outcome::ExecError;
use crate::protocol::{Participant, Script, internal_keys};
use crate::shards::Shards;
use crate::shards::target::Redirect;

impl Shards {
    /// What `script` would answer for all of `ground`.
    pub(super) async fn call_by_slot(&self, ground: &Ground, script: Script, args: &[&[u8]]) -> Result<Bytes, ExecError> {
        let slots = self.upstreams.map().ranges(ground.shard).into_iter().flatten().filter_map(Slot::new);
        let all = Vec::from_iter(slots.map(|slot| Participant::Slot(slot, 0)));
        let slots = match script {
            Script::Flush => return self.flush_plainly(ground, args).await,
            Script::Closed => return self.look_at_flush_lock(ground, args).await,
            Script::Keyspace => return self.count_by_slot(ground.shard, &self.occupied(ground.shard, all).await?).await,
            Script::Close | Script::Open => all,
            _ => self.occupied(ground.shard, all).await?,
        };
        // The first slot goes alone: of two flushes, only one may get further.
        let ((first, others), mut found) = (slots.split_at(slots.len().min(1)), Vec::new());
        for slots in [first, others] {
            for reply in self.call_each(slots, script, args).await? {
                let Ok(Some(items)) = elements(&reply) else { return Ok(reply) };
                found.extend(items);
            }
        }
        Ok(array(&found))
    }

    /// How many keys `shard` has in database 0, with weft's own.
    pub(crate) async fn size(&self, shard: ShardId) -> Result<i64, ExecError> {
        self.ask_shard(shard, &["DBSIZE"]).await?.integer().ok_or(ExecError::Unreachable)
    }

    /// Those of `all` slots of `shard` where weft has keys.
    async fn occupied(&self, shard: ShardId, all: Vec<Participant>) -> Result<Vec<Participant>, ExecError> {
        if self.size(shard).await? > SCANNED_PER_SLOT * all.len() as i64 {
            let replies = self.ask_each(&all, Script::Own, look).await?;
            return Ok(all.into_iter().zip(replies).filter(|(_, count)| count != ":0\r\n").map(|(at, _)| at).collect());
        }
        let (mut met, mut cursor) = (BTreeSet::new(), "0".to_owned());
        loop {
            let page = self.ask_shard(shard, &["SCAN", &cursor, "MATCH", "__weft:*", "COUNT", "1000"]).await?;
            let Some([Value::Bulk(next), Value::Array(keys)]) = page.items() else { return Err(ExecError::Unreachable) };
            met.extend(keys.iter().filter_map(Value::text).map(|key| Participant::Slot(Slot::of(key), 0)));
            if next == "0" {
                return Ok(all.into_iter().filter(|at| met.contains(at)).collect());
            }
            cursor = String::from_utf8_lossy(next).into_owned();
        }
    }

    /// How many keys of clients `shard` has, and the transactions that are prepared at its `occupied` slots. Records may be deleted
    /// meanwhile, so this counts again if the size has changed.
    async fn count(&self, shard: ShardId, occupied: &[Participant]) -> Result<(i64, Vec<Bytes>), ExecError> {
        let (mut size, mut tries) = (self.size(shard).await?, 1);
        loop {
            let (mut count, mut found) = (size, Vec::new());
            for reply in self.call_each(occupied, Script::Own, &[]).await? {
                let mut items = elements(&reply).ok().flatten().unwrap_or_default();
                count = count.saturating_sub(items.pop().and_then(|own| Value::parse(&own).ok()?.integer()).ok_or(ExecError::Unreachable)?);
                found.extend(items);
            }
            if occupied.is_empty() || tries == COUNTINGS_MAX || std::mem::replace(&mut size, self.size(shard).await?) == size {
                return Ok((count.max(0), found));
            }
            tries += 1;
        }
    }

    /// The answer of `keyspace.lua`.
    async fn count_by_slot(&self, shard: ShardId, occupied: &[Participant]) -> Result<Bytes, ExecError> {
        let (count, found) = self.count(shard, occupied).await?;
        // A service may leave this section out.
        let info = self.ask_shard(shard, &["INFO", "keyspace"]).await.ok().and_then(|info| info.text().cloned()).unwrap_or_default();
        let rest = Info::new(&info).get("db0").and_then(|counts| counts.split_once(',')).map_or("expires=0,avg_ttl=0", |(_, rest)| rest);
        let mut text = Vec::new();
        ReplyWriter::new(&mut text, Proto::Resp2).bulk(format!("db0:keys={count},{rest}\r\n").as_bytes());
        Ok(array(&[text.into(), array(&found), ":1\r\n".into(), array(&[])]))
    }

    /// The answer of `flush.lua` to `args`. No script reaches all servers, so the command goes as it is, and spares no record.
    async fn flush_plainly(&self, ground: &Ground, args: &[&[u8]]) -> Result<Bytes, ExecError> {
        let [tid, _, command @ ..] = args else { unreachable!("a flush has an id and a command") };
        match self.look_at_flush_lock(ground, &[tid]).await? {
            closed if closed == ":1\r\n" => self.one_shard(ground.shard, &Request::new(command), 0, Proto::Resp2).await,
            open => Ok(open),
        }
    }

    /// The answer of `closed.lua` to `args`. The first flush lock is the oldest.
    async fn look_at_flush_lock(&self, ground: &Ground, args: &[&[u8]]) -> Result<Bytes, ExecError> {
        Ok(self.call_each(std::slice::from_ref(&ground.first), Script::Closed, args).await?.remove(0))
    }

    async fn call_each(&self, slots: &[Participant], script: Script, args: &[&[u8]]) -> Result<Vec<Bytes>, ExecError> {
        let call = |at: &Participant| {
            let prefix = internal_keys::prefixes(std::iter::once(at.clone()));
            script.call(&[internal_keys::lock_set(at)], &[&[&b"0"[..], prefix.trim_ascii_end()], args].concat())
        };
        self.ask_each(slots, script, call).await
    }

    /// The reply of each of `slots` to its `request`, which may call `script`.
    async fn ask_each(
        &self,
        slots: &[Participant],
        script: Script,
        request: impl Fn(&Participant) -> Request,
    ) -> Result<Vec<Bytes>, ExecError> {
        let ask = async |at| {
            let target = self.target(at, None).ok_or(ExecError::Unreachable)?;
            self.unrefused(target.eval(Proto::Resp2, script, &request(at)).await.map_err(|_| ExecError::Unreachable)?)
        };
        let mut replies = Vec::with_capacity(slots.len());
        for some in slots.chunks(SLOTS_AT_ONCE) {
            replies.extend(try_join_all(some.iter().map(&ask)).await?);
        }
        Ok(replies)
    }

    async fn ask_shard(&self, shard: ShardId, words: &[&str]) -> Result<Value, ExecError> {
        Value::parse(&self.unrefused(self.one_shard(shard, &Request::new(words), 0, Proto::Resp2).await?)?)
            .map_err(|_| ExecError::Unreachable)
    }

    fn unrefused(&self, reply: Bytes) -> Result<Bytes, ExecError> {
        if Redirect::parse(&reply).is_some() {
            self.topology.request_refresh();
            return Err(ExecError::Unreachable);
        }
        if is_error(&reply) { Err(ExecError::Refused(reply)) } else { Ok(reply) }
    }
}

/// Asks for the keys with which `participants.count_own` begins. These name all others.
fn look(at: &Participant) -> Request {
    use internal_keys::{flush_lock, holds, lock_set, record_index, resolved, texts, turns};
    Request::new(&[
        "EXISTS".into(),
        lock_set(at),
        record_index(at),
        holds(at),
        resolved(at),
        turns(at),
        flush_lock(at),
        texts(at, "loaded"),
        texts(at, "run"),
    ])
}

fn array(items: &[Bytes]) -> Bytes {
    [format!("*{}\r\n", items.len()).into_bytes(), items.concat()].concat().into()
}

/// Up to so many keys for each slot, a scan costs less than asking each slot.
const SCANNED_PER_SLOT: i64 = 2;

/// While clients add keys, the size always changes.
const COUNTINGS_MAX: u32 = 4;

/// Other clients' requests wait behind no more than these.
const SLOTS_AT_ONCE: usize = 256;
