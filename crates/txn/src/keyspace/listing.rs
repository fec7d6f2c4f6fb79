//! Keys that a listing would miss because they have expired under a transaction's lock.
//!
//! A transaction that has found a key alive may write it after its time is up: by a [revival](crate::watch::expiry), a SET, or the
//! result of a computation. For clients that key has never been gone, but its shard lacks it until the commit.
//!
//! So in the step that lists or counts its keys, a shard also names those that are locked exclusively and absent. weft reads each like a
//! plain command, which waits at the lock, and adds those that exist. A key that the transaction creates is added too, which is as true. No
//! listing is repeated, so none starves. Without such keys there is no further round trip.
//!
//! **No guarantee** at an endpoint, or for a SCAN at a large node of a cluster: each page would have to ask thousands of slots for locks.
//! A count waits only for prepared transactions. It has no pattern, so any long computation of a new key would hold it up.

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::command::{self, Access, KeyRef, Keys};
use weft_redis::glob;
use weft_redis::resp::{Proto, Request, Value, elements};
use weft_routing::route::{Place, Routed, is_error, is_internal};
use weft_routing::slot_map::{Mode, ShardId};

use super::Keyspace;
use super::scan::option;
use crate::outcome::ExecError;
use crate::protocol::Script;
use crate::single;

/// One shard's part of a KEYS or a SCAN.
pub struct Listing {
    /// The shard's own reply.
    pub reply: Bytes,
    /// The keys that belong in it too.
    pub missed: Vec<Bytes>,
}

impl Keyspace {
    /// Sends `request`, a KEYS or a SCAN, to database `db` of `shard`. It may wait at locks, so its caller must hold none.
    ///
    /// # Errors
    /// [`ExecError::LockWait`] if that takes too long, or the error of a shard that does not answer.
    pub async fn list(&self, shard: ShardId, request: &Request, db: u32, proto: Proto) -> Result<Listing, ExecError> {
        if self.shards.abilities().keep_to_one_slot() {
            return Ok(Listing { reply: self.shards.one_shard(shard, request, db, proto).await?, missed: Vec::new() });
        }
        let is_scan = request.arg(0).eq_ignore_ascii_case(b"SCAN");
        let mut look = vec!["EVAL", Script::Absent.text(), "0"];
        if self.shards.upstreams.map().mode() == Mode::Cluster {
            look.push(if is_scan { SEARCHED_PER_PAGE_MAX } else { "inf" });
        }
        let [reply, absent] = self.in_one_step(shard, [request.clone(), Request::new(&look)], db, proto).await?;
        if is_error(&reply) {
            return Ok(Listing { reply, missed: Vec::new() });
        }
        let pattern = if is_scan { option(request, b"MATCH") } else { Some(request.arg(1)) };
        // A shard that refuses the script names no key, and its own list still counts.
        let mut absent = names_in(&absent);
        absent.retain(|key| pattern.is_none_or(|pattern| glob::matches(pattern, key)));
        let missed = self.existing(db, &absent, option(request, b"TYPE")).await?;
        Ok(Listing { reply, missed })
    }

    /// The replies of `shard` to two `reads` in a MULTI.
    async fn in_one_step(&self, shard: ShardId, reads: [Request; 2], db: u32, proto: Proto) -> Result<[Bytes; 2], ExecError> {
        let step = [Request::new(&["MULTI"]), reads[0].clone(), reads[1].clone(), Request::new(&["EXEC"])];
        let executed = self.shards.pipeline(shard, &step, db, proto).await?.pop().unwrap_or_default();
        let replies = match elements(&executed) {
            Ok(Some(replies)) => replies,
            // Redis 7.0 queues nothing while its memory is full. After any other refusal, the reads get their own errors.
            _ => self.shards.pipeline(shard, &reads, db, proto).await?,
        };
        replies.try_into().map_err(|_| ExecError::Unreachable)
    }

    /// Those of `keys` that exist once their locks are gone, with the type `kind` if there is one.
    pub(super) async fn existing(&self, db: u32, keys: &[Bytes], kind: Option<&[u8]>) -> Result<Vec<Bytes>, ExecError> {
        let mut existing = Vec::new();
        for keys in keys.chunks(READS_AT_ONCE) {
            let types = try_join_all(keys.iter().map(|key| self.type_of(db, key))).await?;
            for (key, found) in keys.iter().zip(types) {
                if found != "none" && kind.is_none_or(|kind| kind.eq_ignore_ascii_case(&found)) {
                    existing.push(key.clone());
                }
            }
        }
        Ok(existing)
    }

    async fn type_of(&self, db: u32, key: &[u8]) -> Result<Bytes, ExecError> {
        let place = Place::of(&self.shards.upstreams.map(), db, key).ok_or(ExecError::Unreachable)?;
        let request = Request::new(&[b"TYPE", key]);
        let Ok(spec) = command::lookup(&request) else { unreachable!("the table has TYPE") };
        let read = Routed::new(spec, request, place, Keys::inline([KeyRef { index: 1, access: Access::Read }]));
        let reply = single::command(&self.waits, read, Proto::Resp2, true).await?;
        match reply.strip_prefix(b"+") {
            Some(name) => Ok(reply.slice_ref(name.trim_ascii_end())),
            None => Err(ExecError::Refused(reply)),
        }
    }
}

/// The clients' keys in a script's list of `absent` keys. A turnstile locks a name of weft's own.
pub(super) fn names_in(absent: &Bytes) -> Vec<Bytes> {
    let Ok(Value::Array(names)) = Value::parse(absent) else { return Vec::new() };
    names.iter().filter_map(Value::text).filter(|name| !is_internal(name)).cloned().collect()
}

/// A node of a cluster finds its locks by a search through all of its keys. With more keys, that would slow a whole SCAN down too much.
const SEARCHED_PER_PAGE_MAX: &str = "2000";

/// Each read polls its lock, and one transaction may create thousands of keys.
const READS_AT_ONCE: usize = 64;
