//! Function libraries. Each shard has its own copy of every library, and weft reads the code from there for each call.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements};
use weft_scripts::sandbox::source::{self, Source};
use weft_shards::route::Place;
use weft_shards::topology::ShardId;
use weft_txn::ExecError;

use super::{SCRIPTS_MAX, Scripts, routed_to};
use crate::paused::or_detour;

/// What this process remembers about libraries.
#[derive(Debug, Default)]
pub(super) struct Libraries {
    /// The library in which each function was last found, so that a call need not fetch all libraries.
    by_function: Mutex<HashMap<Bytes, Bytes>>,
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
