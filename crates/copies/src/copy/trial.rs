//! Whether each server will take the values that a computation has for it. weft asks before prepare, because a RESTORE that fails at commit
//! would leave the other participants' parts applied.
//!
//! A server refuses the DUMP of a later version, of the other family of servers, and of a module that it lacks. weft does not predict that:
//! the server itself runs the RESTORE, under an internal name and with an expiry in the past. It then checks and loads the whole value, and
//! stores, replicates and announces nothing. No answer is remembered, so an upgrade or a failover between two computations changes nothing.
//! The keys are held meanwhile, and prepare is refused at a server that does not have these locks.
//!
//! If the server refuses a value of one of Redis's own types, weft spells it as commands. A server of the compute shard's version needs no
//! trial for the [plain](Format::is_plain) types. Streams are not among them: Redis 8 refuses its own DUMP of some.
//!
//! Three faults do not show in that way:
//!
//! | fault | how weft finds it |
//! |---|---|
//! | a server closes the connection at an argument above its `proto-max-bulk-len` | it asks for that limit, if a value is above the lowest possible one |
//! | a value takes a server far beyond its `maxmemory` | it asks INFO, if the values are heavy |
//! | the DUMP of a time series leaves out its compaction rules | it asks TS.INFO of each series that it would replace or move |

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::join_all;
use memchr::memmem;
use weft_metrics::{Counter, Limit};
use weft_redis::dump::{self, Format};
use weft_redis::resp::{Info, Proto, Request, Value, error_reply, is_error, parse_number};
use weft_routing::route::{Place, Site};
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::{Setting, Token};
use weft_shards::upstream::{Node, give_way, read_node};
use weft_txn::protocol::part;
use weft_txn::{ExecError, Redirect};

use super::image::{Content, HEAVY_BYTES, Image};
use super::written::Change;
use crate::computations::Computations;
use crate::round::{Round, Setback};
use crate::search::Search;
use crate::worked::Worked;

impl Computations {
    /// Asks the servers of `changes` whether they can make them, and spells the values that they cannot read. Changes nothing there.
    ///
    /// # Errors
    /// [`ExecError::Rejected`] if a server cannot.
    pub(crate) async fn try_out(&self, changes: &mut [Change<'_>], worked: &Worked) -> Round<()> {
        // A series that is only deleted loses its rules on a single server, too.
        let (map, writes_series) = (self.shards.upstreams.map(), changes.iter().any(|change| is_series(change.after.as_ref())));
        let mut growth: BTreeMap<ShardId, isize> = BTreeMap::new();
        changes
            .iter()
            .for_each(|change| *growth.entry(change.item.place.followed(&map).shard).or_default() += change.growth().unwrap_or(0));
        for (shard, bytes) in growth {
            within_memory(&self.shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?, bytes.try_into().unwrap_or(0)).await?;
        }
        let mut sites: BTreeMap<Site, Vec<&mut Change<'_>>> = BTreeMap::new();
        changes.iter_mut().for_each(|change| sites.entry(change.item.place.followed(&map).site()).or_default().push(change));
        let rounds = join_all(sites.into_iter().map(|(site, changes)| self.try_at(site, changes, worked, writes_series))).await;
        rounds.into_iter().collect()
    }

    async fn try_at(&self, (shard, db): Site, changes: Vec<&mut Change<'_>>, worked: &Worked, writes_series: bool) -> Round<()> {
        let (node, version) = (self.shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?, worked.version);
        // The limit also holds for the length of a string that grows in place.
        let size = |change: &&mut Change<'_>| {
            change.after.as_ref().map_or(0, Image::bytes).max(change.effects.as_ref().and_then(|effects| effects.reach).unwrap_or(0))
        };
        within_bulk_limit(&node, changes.iter().map(size)).await?;
        let (mut requests, mut tried, mut series) = (Vec::new(), Vec::new(), Vec::new());
        for Change { item, after, effects, .. } in changes {
            give_way().await;
            if writes_series && is_series(item.copy.as_ref()) {
                series.push(Request::new(&[&b"TS.INFO"[..], &item.key]));
            }
            let Some((payload, after)) = after.as_mut().and_then(|after| Some((after.dump()?.clone(), after))) else { continue };
            if effects.as_ref().is_some_and(|effects| effects.has_expiring_fields) {
                after.content = Content::spelt(&payload).ok_or(ExecError::Unreachable)?;
            } else if effects.is_none() && (Some(item.version) != version || !dump::format(&payload).is_some_and(Format::is_plain)) {
                let name = self.unused_name(item.place)?;
                requests.push(forced(&name, &[&b"RESTORE"[..], &name, b"1", &payload, b"REPLACE", b"ABSTTL"]));
                tried.push((payload, after));
            }
        }
        requests.extend(series);
        if requests.is_empty() {
            return Ok(());
        }
        let replies = match read_node(&node, db, Proto::Resp2, &requests).await {
            Ok(replies) => replies,
            // The shard has another server.
            Err(_) if node.is_closed() => return Err(Setback::Again),
            Err(_) => return Err(ExecError::Unreachable.into()),
        };
        if let Some(redirect) = replies.iter().find_map(|reply| Redirect::parse(reply)) {
            self.shards.follow(redirect, 0).await;
            return Err(Setback::Again);
        }
        if let Some(error) = replies.iter().find(|reply| is_error(reply) && !is_unreadable(reply)) {
            return Err(ExecError::Refused(error.clone()).into());
        }
        if !replies.iter().skip(tried.len()).all(is_without_rules) {
            return Err(ExecError::Rejected(error_reply::SERIES_WITH_RULES.to_owned()).into());
        }
        for ((payload, after), error) in tried.into_iter().zip(&replies).filter(|(_, reply)| is_unreadable(reply)) {
            after.content = Content::spelt(&payload).ok_or_else(|| refusal(error))?;
            // These are the only commands among them that a server may lack.
            let expiry = after.arguments("HPEXPIREAT").next().map(|_| Request::new(&["HPEXPIREAT", "key", "1", "FIELDS", "1", "field"]));
            match expiry {
                Some(expiry) if matches!(self.shards.vet(shard, &[&expiry]).await, Err(ExecError::Refused(_))) => {
                    return Err(refusal(error).into());
                }
                _ => self.shards.counts.count(Counter::CopiedByCommands),
            }
        }
        Ok(())
    }

    /// Checks that values of these `sizes` can travel to or from their places without making a server evict keys. That matters if `search`
    /// has copies only for the sake of its scripts: a single server would have needed no memory for them.
    ///
    /// # Errors
    /// [`ExecError::Rejected`] if a server that evicts has no room for them.
    pub(crate) async fn refuse_eviction(&self, search: &Search, sizes: impl Iterator<Item = (Place, usize)>) -> Result<(), ExecError> {
        if !search.is_for_scripts() {
            return Ok(());
        }
        let mut shards: BTreeMap<ShardId, usize> = BTreeMap::new();
        sizes.for_each(|(place, bytes)| *shards.entry(place.shard).or_default() += bytes);
        for (shard, bytes) in shards.into_iter().filter(|(_, bytes)| *bytes >= UNCHECKED_BYTES) {
            let node = self.shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
            let memory = Box::pin(Memory::of(&node)).await;
            if memory.evicts && memory.limit > 0 && FORMS * bytes > memory.free {
                return Err(ExecError::Rejected(error_reply::NO_ROOM_FOR_COPIES.to_owned()));
            }
        }
        Ok(())
    }

    /// An internal name at `place` that no key has.
    pub(crate) fn unused_name(&self, place: Place) -> Result<Bytes, ExecError> {
        let participant = part::participant(&self.shards.upstreams.map(), place).ok_or(ExecError::Unreachable)?;
        Ok(Setting::new(Token::random(), 0, place.db, &participant).copies())
    }
}

/// The command of these `words`, whose one key is `key`, in a form that a full memory does not refuse.
pub(crate) fn forced(key: &[u8], words: &[impl AsRef<[u8]>]) -> Request {
    const TEXT: &[u8] = b"#!lua flags=allow-oom\nreturn redis.pcall(unpack(ARGV))";
    Request::new(&Vec::from_iter([b"EVAL", TEXT, b"1", key].into_iter().chain(words.iter().map(AsRef::as_ref))))
}

fn is_series(image: Option<&Image>) -> bool {
    image.and_then(Image::dump).is_some_and(|payload| dump::is_time_series(payload))
}

/// Whether `reply` says that a server cannot read a DUMP, or has no fields that expire.
pub(crate) fn is_unreadable(reply: &Bytes) -> bool {
    let texts = ["DUMP payload version", "Bad data format", "unknown command 'HPEXPIREAT'"];
    is_error(reply) && texts.iter().any(|text| memmem::find(reply, text.as_bytes()).is_some())
}

/// The client's error if a server has answered such an `error`, and nothing helps.
pub(crate) fn refusal(error: &Bytes) -> ExecError {
    let text = String::from_utf8_lossy(&error[1..]);
    // The arguments would show the name of a copy.
    ExecError::Rejected(error_reply::value_not_taken(text.split(", with args").next().unwrap_or_default().trim_end()))
}

/// Checks that the server of `node` takes arguments of these `sizes`. A server that does not tell its limit passes.
///
/// # Errors
/// [`ExecError::Rejected`] if one is too long.
pub(crate) async fn within_bulk_limit(node: &Rc<Node>, sizes: impl Iterator<Item = usize>) -> Result<(), ExecError> {
    let longest = sizes.max().unwrap_or(0);
    if longest <= BULK_LIMIT_MIN {
        return Ok(());
    }
    let replies = read_node(node, 0, Proto::Resp2, &[Request::new(&["CONFIG", "GET", "proto-max-bulk-len"])]).await;
    let limit = || parse_number(Value::parse(replies.as_ref().ok()?.first()?).ok()?.items()?.get(1)?.text()?);
    match limit() {
        Some(limit) if longest > limit => {
            Limit::ShardBulkBytes.log();
            Err(ExecError::Rejected(error_reply::value_too_long(longest, limit)))
        }
        _ => Ok(()),
    }
}

/// Checks that the server of `node` has room for `bytes` more. Any command may take a server a little beyond its limit, so a sixteenth of
/// that always passes. A server that evicts makes the room itself.
///
/// # Errors
/// [`ExecError::Rejected`] if it has none.
pub(crate) async fn within_memory(node: &Rc<Node>, bytes: usize) -> Result<(), ExecError> {
    if bytes < HEAVY_BYTES {
        return Ok(());
    }
    let Memory { limit, free, evicts } = Memory::of(node).await;
    let room = if evicts { limit } else { free.max(limit / 16) };
    if limit == 0 || bytes <= room { Ok(()) } else { Err(ExecError::Rejected(error_reply::NO_ROOM_FOR_VALUE.to_owned())) }
}

/// What a server tells of its memory.
struct Memory {
    /// 0 if it has none, or does not tell.
    limit: usize,
    free: usize,
    evicts: bool,
}

impl Memory {
    async fn of(node: &Rc<Node>) -> Self {
        let info = read_node(node, 0, Proto::Resp2, &[Request::new(&["INFO", "memory"])]).await.unwrap_or_default().concat();
        let number = |name| Info::new(&info).number::<usize>(name).unwrap_or(0);
        let limit = number("maxmemory");
        let used = number("used_memory").saturating_sub(number("mem_not_counted_for_evict"));
        Self { limit, free: limit.saturating_sub(used), evicts: !Info::new(&info).has("maxmemory_policy", "noeviction") }
    }
}

/// Whether `info`, the reply to TS.INFO, shows a series that neither has compaction rules nor is the destination of one.
fn is_without_rules(info: &Bytes) -> bool {
    let Ok(info) = Value::parse(info) else { return false };
    let facts = info.items().unwrap_or_default();
    let fact = |name: &str| facts.as_chunks().0.iter().find(|[key, _]| key.text().is_some_and(|text| text == name)).map(|[_, value]| value);
    matches!(fact("sourceKey"), Some(Value::Null)) && fact("rules").and_then(Value::items).is_some_and(<[Value]>::is_empty)
}

/// A full cache has no room for any copy or lock. It would serve no transaction with a script if it could not evict for smaller values.
const UNCHECKED_BYTES: usize = 256 * 1024;

/// A server may have a value as an argument, as a copy or in a record, and as a reply at the same time.
const FORMS: usize = 3;

/// The lowest `proto-max-bulk-len` that a server accepts.
const BULK_LIMIT_MIN: usize = 1024 * 1024;
