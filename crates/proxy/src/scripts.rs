//! Clients' scripts and functions: which ones exist, where their texts are, and which ones are running.
//!
//! A Redis server caches scripts only in its own memory, and never returns their texts. weft needs a script's text to analyse it, to wrap it
//! in a lock check or a sandbox, and to send it to a shard that has restarted or never saw it. So a text is kept in three places:
//!
//! | place | used by | module |
//! |---|---|---|
//! | this process, with everything derived from the text | all workers | [`table`] |
//! | the *store*, two hashes on one shard | all proxies | [`store`] |
//! | each shard's own script cache, filled on demand | that shard | |
//!
//! A server does return the code of its [`functions`], so the store has none of those. This module runs no calls; `execute::script` does.

mod busy;
mod cache;
mod commands;
mod functions;
pub(crate) mod group_backoff;
pub(crate) mod running;
mod store;
mod table;
pub(crate) mod usage;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::command::{self, CommandSpec, Flags, Handling};
use weft_redis::resp::{Request, Value};
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::ShardId;
use weft_scripts::Script;
use weft_shards::upstream::Upstreams;
use weft_txn::{Engine, ExecError};

pub(crate) use self::cache::ScriptCache;
pub(crate) use crate::clients::call::digest_of;
use crate::paused::Detours;

/// One worker's access to scripts and functions.
pub(crate) struct Scripts {
    /// The state that all workers share. Its methods never contact a shard.
    pub(crate) cache: Arc<ScriptCache>,
    upstreams: Rc<Upstreams>,
    engine: Rc<Engine>,
    detours: Rc<Detours>,
}

impl Scripts {
    pub(crate) fn new(cache: Arc<ScriptCache>, upstreams: Rc<Upstreams>, engine: Rc<Engine>, detours: Rc<Detours>) -> Rc<Self> {
        Rc::new(Self { cache, upstreams, engine, detours })
    }

    /// Finds the script or function that `request` calls. A function is read from `shard`, or from any shard if that is `None`.
    pub(crate) async fn find(
        &self,
        spec: &CommandSpec,
        request: &Request,
        shard: Option<ShardId>,
    ) -> Result<Option<Arc<Script>>, ExecError> {
        if is_by_digest(spec) {
            return self.find_by_digest(request.arg(1)).await;
        }
        if !is_function(spec) {
            return Ok(self.cache.script(spec, request));
        }
        let shard = shard.or_else(|| self.engine.shards.by_health().first().copied());
        self.function(shard.ok_or(ExecError::Unreachable)?, request.arg(1)).await
    }

    /// Whether `request` calls a script or function that a server would not allow to write.
    pub(crate) async fn is_read_only(&self, spec: &CommandSpec, request: &Request) -> bool {
        if spec.handling == Handling::Script && spec.flags.contains(Flags::READONLY) {
            return true;
        }
        matches!(self.find(spec, request, None).await, Ok(Some(script)) if script.is_read_only())
    }
}

/// Whether `spec` is EVAL or its read-only form.
pub(crate) fn is_by_text(spec: &CommandSpec) -> bool {
    matches!(spec.name, "eval" | "eval_ro")
}

/// Whether `spec` is EVALSHA or its read-only form.
pub(crate) fn is_by_digest(spec: &CommandSpec) -> bool {
    matches!(spec.name, "evalsha" | "evalsha_ro")
}

/// Whether `spec` is FCALL or its read-only form.
pub(crate) fn is_function(spec: &CommandSpec) -> bool {
    matches!(spec.name, "fcall" | "fcall_ro")
}

/// Whether a server has cached the script of an EVAL that it answered with `reply`. It has, unless it rejected the code or the `#!` line.
pub(crate) fn is_loaded_by(reply: &[u8]) -> bool {
    const REJECTIONS: [&[u8]; 6] = [
        b"Error compiling script",
        b"Invalid script shebang",
        b"Invalid engine in script shebang",
        b"Unexpected engine in script shebang",
        b"Unexpected flag in script shebang",
        b"Unknown lua shebang option",
    ];
    let Some(error) = reply.strip_prefix(b"-ERR ") else { return true };
    !REJECTIONS.iter().any(|rejection| error.starts_with(rejection))
}

/// The value in a shard's `reply`, unless that is an error.
pub(crate) fn unrefused(reply: Bytes) -> Result<Value, ExecError> {
    let value = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
    if value.error().is_some() { Err(ExecError::Refused(reply)) } else { Ok(value) }
}

/// Addresses one of weft's own requests to `place`. It has no client's keys, so it gets no lock check.
pub(crate) fn routed_to(place: Place, request: Request) -> Option<Routed> {
    let spec = command::lookup(&request).ok()?;
    Some(Routed { spec, request, place, keys: command::Keys::new(), reach: spec.into() })
}

/// SHA-1 in hexadecimal digits.
const DIGEST_BYTES: usize = 40;

/// The limits of each cache in this module. An application has dozens of scripts of a few kilobytes, unless it generates one for each call.
const SCRIPTS_MAX: usize = 1_000;
const SCRIPTS_BYTES_MAX: usize = 16 * 1024 * 1024;
