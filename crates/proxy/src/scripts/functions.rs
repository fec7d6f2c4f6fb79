//! Function libraries. Each shard has its own copy of every library, and weft asks it for the current code before each call.
//! A large library is fetched only if its [`stamp`] has changed.
//!
//! The copies differ if a shard misses a change, or restarts from an older file. So a library counts as loaded only if all shards have the
//! same code for it. An application that checks FUNCTION LIST then loads it again, as it would after a single server had lost it.
//!
//! While the copies differ, FCALL runs the version of its first key's shard, and:
//!
//! - FUNCTION LIST leaves that library out. It skips a shard that is down, but fails if a change through this weft has missed one.
//! - FUNCTION LOAD without REPLACE gives the library to the shards that lack it. It answers `already exists` only if all copies then agree.

mod databases;
mod fetched;
mod stamp;

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::command::CommandSpec;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements, error_reply};
use weft_routing::route::{Place, Routed, is_error};
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::source;
use weft_scripts::{Script, has_database_word, spells_database_word};
use weft_txn::ExecError;

use self::databases::DatabaseUse;
use self::fetched::{Fetched, FetchedFunctions};
use self::stamp::Stamp;
use super::{Scripts, digest_of, routed_to, unrefused};
use crate::paused::or_detour;

/// What this process remembers about libraries.
#[derive(Debug, Default)]
pub(super) struct Libraries {
    fetched: FetchedFunctions,
    database_use: DatabaseUse,
    /// A change has missed a shard, and no FUNCTION LIST has reached all shards since.
    has_missed_shard: AtomicBool,
}

impl Scripts {
    /// The function `name` as `shard` has it now.
    pub(crate) async fn function(&self, shard: ShardId, name: &[u8]) -> Result<Option<Arc<Script>>, ExecError> {
        let fetched = &self.cache.libraries.fetched;
        let (known, known_stamp) = fetched.get(name, shard).unzip();
        // The stamp comes before the code, so a change in between makes the next call fetch again.
        let is_large = known.as_ref().is_some_and(|known| known.source.text().len() > REFETCHED_BYTES_MAX);
        let stamp = if is_large { self.stamp(shard).await? } else { None };
        let is_unchanged = matches!((&stamp, known_stamp.flatten()), (Some(stamp), Some(earlier)) if stamp.follows_unchanged(&earlier));
        let function = if is_unchanged { known } else { self.fetch(shard, name, known.map(|known| known.library)).await? };
        let Some(function) = function else { return Ok(None) };
        fetched.insert(name, &function, shard, stamp);
        Ok(Some(self.cache.table.of_hashed(&function.source, &function.digest)))
    }

    /// Whether the function of `call`, which a single server runs as it is, may write another database.
    pub(crate) async fn may_leave_database(&self, call: &Routed) -> bool {
        let find_out = async || {
            let list = self.read_libraries(call.place.shard, &Request::new(&["FUNCTION", "LIST", "WITHCODE"])).await;
            !list.is_ok_and(|list| source::libraries(&list).all(|(_, code)| !spells_database_word(&code)))
        };
        has_database_word(&call.request) || self.cache.libraries.database_use.is_possible(find_out).await
    }

    /// Reads the function `name` from `shard`. It is probably still in `library`.
    async fn fetch(&self, shard: ShardId, name: &[u8], library: Option<Bytes>) -> Result<Option<Fetched>, ExecError> {
        let find = |list: Value| {
            source::function(&list, name).map(|(library, source)| Fetched { library, digest: digest_of(source.text()), source })
        };
        if let Some(library) = library {
            let request = Request::new(&[&b"FUNCTION"[..], b"LIST", b"LIBRARYNAME", &library, b"WITHCODE"]);
            if let Some(function) = find(self.read_libraries(shard, &request).await?) {
                return Ok(Some(function));
            }
        }
        Ok(find(self.read_libraries(shard, &Request::new(&["FUNCTION", "LIST", "WITHCODE"])).await?))
    }

    /// The stamp of the libraries of `shard`. `None` if it does not tell, for instance because it denies INFO.
    async fn stamp(&self, shard: ShardId) -> Result<Option<Stamp>, ExecError> {
        let asked = Instant::now();
        match self.read_libraries(shard, &Stamp::request()).await {
            Ok(reply) => Ok(Stamp::parse(&reply, asked)),
            Err(ExecError::Refused(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// FUNCTION LOAD, RESTORE, DELETE and FLUSH. Logs each shard that did not make a change which others made.
    pub(super) async fn change_libraries(&self, spec: &CommandSpec, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let map = self.upstreams.map();
        let results = join_all(map.ids().map(|shard| self.engine.shards.one_shard(shard, request, 0, proto))).await;
        self.cache.libraries.database_use.forget();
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

    /// Sends a `request` about libraries to `shard`. It gets an answer even while that shard's writes are paused.
    async fn read_libraries(&self, shard: ShardId, request: &Request) -> Result<Value, ExecError> {
        let detour = async || {
            let read = routed_to(Place { shard, slot: None, db: 0 }, request.clone())?;
            self.detours.read(&[read], Proto::Resp2).await?.pop().map(Ok)
        };
        let reply = or_detour(pin!(self.engine.shards.one_shard(shard, request, 0, Proto::Resp2)), detour).await?;
        unrefused(reply)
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

/// Sending a library of this size costs a shard about as much as a stamp does.
const REFETCHED_BYTES_MAX: usize = 16 * 1024;

const CODE_FIELD: &str = "$12\r\nlibrary_code\r\n";
