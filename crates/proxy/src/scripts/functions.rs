//! Function libraries. Each shard has its own copy of every library, and weft reads the code from there for each call.
//!
//! The copies differ if a shard misses a change, or restarts from an older file. So a library counts as loaded only if all shards have the
//! same code for it. An application that checks FUNCTION LIST then loads it again, as it would after a single server had lost it.
//!
//! While the copies differ, FCALL runs the version of its first key's shard, and:
//!
//! - FUNCTION LIST leaves that library out. It skips a shard that is down, but fails if a change through this weft has missed one.
//! - FUNCTION LOAD without REPLACE gives the library to the shards that lack it. It answers `already exists` only if all copies then agree.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::command::CommandSpec;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements, error_reply};
use weft_routing::route::{Place, is_error};
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::source::{self, Source};
use weft_txn::ExecError;

use super::{SCRIPTS_MAX, Scripts, routed_to};
use crate::paused::or_detour;

/// What this process remembers about libraries.
#[derive(Debug, Default)]
pub(super) struct Libraries {
    /// The library in which each function was last found, so that a call need not fetch all libraries.
    by_function: Mutex<HashMap<Bytes, Bytes>>,
    /// A change has missed a shard, and no FUNCTION LIST has reached all shards since.
    has_missed_shard: AtomicBool,
}

impl Scripts {
    /// The function `name` as `shard` has it now. It is not cached, because another proxy may replace its library at any time.
    pub(crate) async fn function(&self, shard: ShardId, name: &[u8]) -> Result<Option<Source>, ExecError> {
        if let Some(library) = self.cache.libraries.containing(name) {
            let list = self.read_libraries(shard, &[b"FUNCTION", b"LIST", b"LIBRARYNAME", &library, b"WITHCODE"]).await?;
            if let Some((_, source)) = source::function(&list, name) {
                return Ok(Some(source));
            }
        }
        let list = self.read_libraries(shard, &[b"FUNCTION", b"LIST", b"WITHCODE"]).await?;
        let Some((library, source)) = source::function(&list, name) else { return Ok(None) };
        self.cache.libraries.insert(name, library);
        Ok(Some(source))
    }

    /// FUNCTION LOAD, RESTORE, DELETE and FLUSH. Logs each shard that did not make a change which others made.
    pub(super) async fn change_libraries(&self, spec: &CommandSpec, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let map = self.upstreams.map();
        let results = join_all(map.ids().map(|shard| self.engine.shards.one_shard(shard, request, 0, proto))).await;
        let has_succeeded = |result: &Result<Bytes, ExecError>| result.as_ref().is_ok_and(|reply| !is_error(reply));
        if results.iter().any(has_succeeded) {
            for (shard, _) in map.shards().iter().zip(&results).filter(|(_, result)| !has_succeeded(result)) {
                tracing::warn!(
                    shard = %shard.name,
                    address = %shard.address,
                    command = spec.name,
                    "a shard did not confirm a change of functions that others made; `weft doctor` shows whether its libraries differ"
                );
            }
            self.cache.libraries.has_missed_shard.fetch_or(results.iter().any(Result::is_err), Ordering::Relaxed);
        }
        let mut replies = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        // Applications take "already exists" to mean that the library is usable. So any other error goes first, and the copies must agree.
        replies.sort_by_key(|reply| existing_library(reply).is_some());
        if let Some(name) = replies.iter().find(|reply| is_error(reply)).and_then(|error| existing_library(error)) {
            let list = Request::new(&["FUNCTION", "LIST", "WITHCODE", "LIBRARYNAME", name]);
            let lists = self.engine.shards.every_shard(&list, 0, Proto::Resp2).await?;
            if common_libraries(&lists).is_some_and(|common| common.is_empty()) {
                return Ok(vec![format!("-{}\r\n", error_reply::library_differs(name)).into()]);
            }
        }
        Ok(replies)
    }

    /// FUNCTION LIST, without the libraries in which the shards differ. A shard that is down is skipped, unless it may have missed a change.
    pub(super) async fn function_list(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let wants_code = has_withcode(request);
        let mut words = Vec::from_iter(request.args_from(0));
        if !wants_code {
            words.insert(2, b"WITHCODE");
        }
        let has_missed_shard = &self.cache.libraries.has_missed_shard;
        let needs_all = has_missed_shard.load(Ordering::Relaxed);
        let lists = self.engine.shards.answering_shards(&Request::new(&words), proto).await?;
        let Some(libraries) = common_libraries(&lists) else { return Ok(lists) };
        if needs_all {
            if lists.len() < self.upstreams.map().shards().len() {
                return Err(ExecError::Unreachable);
            }
            has_missed_shard.store(false, Ordering::Relaxed);
        }
        let mut out = Vec::new();
        ReplyWriter::new(&mut out, proto).array(libraries.len());
        for fields in libraries {
            let shown = Vec::from_iter(fields.as_chunks().0.iter().filter(|[name, _]| wants_code || name != CODE_FIELD));
            ReplyWriter::new(&mut out, proto).map(shown.len());
            for frame in shown.into_iter().flatten() {
                out.extend_from_slice(frame);
            }
        }
        Ok(vec![out.into()])
    }

    /// FUNCTION STATS. A shard that runs a function as a script answers BUSY. So weft describes that call itself, and takes the rest of the
    /// reply from another shard.
    pub(super) async fn function_stats(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let replies = self.engine.shards.every_shard(request, 0, proto).await?;
        let Some((call, since)) = self.cache.running.long_function() else { return Ok(replies) };
        let engines = replies.iter().find_map(|reply| elements(reply).ok()??.into_iter().nth(3));
        let Some(engines) = engines else { return Ok(replies) };
        let mut out = Vec::new();
        let mut reply = ReplyWriter::new(&mut out, proto);
        reply.map(2);
        reply.bulk(b"running_script");
        reply.map(3);
        reply.bulk(b"name");
        reply.bulk(call.arg(1));
        reply.bulk(b"command");
        reply.array(call.argc());
        for word in call.args_from(0) {
            reply.bulk(word);
        }
        reply.bulk(b"duration_ms");
        reply.integer(i64::try_from(since.elapsed().as_millis()).unwrap_or(i64::MAX));
        reply.bulk(b"engines");
        out.extend_from_slice(&engines);
        Ok(vec![out.into()])
    }

    /// Sends a FUNCTION LIST to `shard`. It gets an answer even while that shard's writes are paused.
    async fn read_libraries(&self, shard: ShardId, words: &[&[u8]]) -> Result<Value, ExecError> {
        let request = Request::new(words);
        let detour = async || {
            let read = routed_to(Place { shard, slot: None, db: 0 }, request.clone())?;
            self.detours.read(&[read], Proto::Resp2).await?.pop().map(Ok)
        };
        let reply = or_detour(pin!(self.engine.shards.one_shard(shard, &request, 0, Proto::Resp2)), detour).await?;
        let list = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
        if list.error().is_some() { Err(ExecError::Refused(reply)) } else { Ok(list) }
    }
}

impl Libraries {
    fn containing(&self, function: &[u8]) -> Option<Bytes> {
        self.by_function.lock().unwrap_or_else(PoisonError::into_inner).get(function).cloned()
    }

    fn insert(&self, function: &[u8], library: Bytes) {
        let mut by_function = self.by_function.lock().unwrap_or_else(PoisonError::into_inner);
        if by_function.len() >= SCRIPTS_MAX {
            by_function.clear();
        }
        by_function.insert(Bytes::copy_from_slice(function), library);
    }
}

/// The libraries that have the same code in all `lists`, which are replies to FUNCTION LIST WITHCODE. Each library is the frames of its
/// fields' names and values. `None` if a reply is an error.
fn common_libraries(lists: &[Bytes]) -> Option<Vec<Vec<Bytes>>> {
    let (first, others) = lists.split_first()?;
    let mut common = parse_libraries(first)?;
    for list in others {
        let libraries = parse_libraries(list)?;
        // The first line of the code has the library's name.
        let codes: HashSet<_> = libraries.iter().map(|fields| code_of(fields)).collect();
        common.retain(|fields| codes.contains(&code_of(fields)));
    }
    Some(common)
}

fn parse_libraries(list: &Bytes) -> Option<Vec<Vec<Bytes>>> {
    elements(list).ok()??.iter().map(|library| elements(library).ok()?).collect()
}

fn code_of(fields: &[Bytes]) -> Option<Bytes> {
    fields.as_chunks().0.iter().find(|[name, _]| name == CODE_FIELD).map(|[_, code]| code.clone())
}

/// Whether the FUNCTION LIST `request` has the option WITHCODE, rather than a pattern of that spelling.
fn has_withcode(request: &Request) -> bool {
    let mut words = request.args_from(2);
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"WITHCODE") {
            return true;
        }
        if word.eq_ignore_ascii_case(b"LIBRARYNAME") {
            words.next();
        }
    }
    false
}

/// The library that `reply` names, if it is the error for one that already exists.
fn existing_library(reply: &[u8]) -> Option<&str> {
    let name = reply.strip_circumfix(b"-ERR Library ", b" already exists\r\n")?;
    Some(str::from_utf8(name).ok()?.trim_matches('\''))
}

const CODE_FIELD: &str = "$12\r\nlibrary_code\r\n";
