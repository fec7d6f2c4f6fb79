//! The store: script texts on one shard, where every proxy of the deployment finds them.
//!
//! The store is two internal hashes from digest to text, one for SCRIPT LOAD and one for EVAL. A proxy reads it when it gets an EVALSHA for
//! a script that it does not know. As in Redis, scripts survive FLUSHALL, and only 500 of those from EVAL are kept.
//!
//! In front of a single server no proxy reads the store, because that server runs any script by its digest. Loaded scripts are still
//! written there, for backups and for shards that may be added later.
//!
//! No call waits for the store while its shard is known to be down. New texts stay pending, and a background task writes them later. An
//! EVALSHA outside MULTI whose text only the store has gets NOSCRIPT, to which clients respond by sending the text.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use weft_redis::command::{CommandSpec, Flags};
use weft_redis::resp::{Proto, Request, Value};
use weft_shards::route::Place;
use weft_txn::{ExecError, internal_keys, part};

use super::texts::Origin;
use super::{Scripts, digest_of, is_by_text, routed_to};
use crate::barrier::Barrier;
use crate::clients::pause;
use crate::paused::or_detour;

impl Scripts {
    /// The text with this digest, which may be in upper or lower case. `None` if neither this process nor the store has it.
    pub(crate) async fn find_text(&self, digest: &[u8]) -> Result<Option<Bytes>, ExecError> {
        if let Some(text) = self.cache.texts.get(digest) {
            return Ok(Some(text));
        }
        let text = self.read_text(digest).await?;
        if let Some(text) = &text {
            self.cache.texts.insert(&digest_of(text), text);
        }
        Ok(text)
    }

    /// Looks the script with this digest up, and returns whether that failed because the store is down or loading.
    pub(crate) async fn cannot_find(&self, digest: &[u8]) -> bool {
        match self.unless_store_is_down(self.find_text(digest)).await {
            Err(ExecError::Refused(error)) => error.starts_with(b"-LOADING "),
            found => found.is_err(),
        }
    }

    /// Makes the script of an EVAL that has run known to this process, and to the other proxies. Ignores any other request.
    pub(crate) async fn share(&self, spec: &CommandSpec, request: &Request) {
        if !is_by_text(spec) {
            return;
        }
        let text = request.arg(1);
        let digest = digest_of(text);
        if self.cache.texts.insert(&digest, text) {
            self.store_evaluated(spec, &digest, text).await;
        } else {
            self.cache.resent.note(digest);
        }
    }

    /// Whether a call of `spec` may send its script to a shard that lacks it. It may not if a client has flushed the script through another
    /// proxy, and no EVAL has sent the text since.
    pub(crate) async fn may_reload(&self, spec: &CommandSpec, digest: &Bytes, text: &[u8]) -> bool {
        if self.cache.resent.take(digest) || is_by_text(spec) {
            // If a flush is the cause, it has emptied the store too.
            self.cache.texts.insert(digest, text);
            self.store_evaluated(spec, digest, text).await;
            return true;
        }
        if !self.cache.is_sharded() || self.exists(digest).await {
            return true;
        }
        self.cache.texts.remove(digest);
        false
    }

    /// Runs `flush`, a FLUSHALL or FLUSHDB, and then writes the scripts back that it has deleted with the store.
    pub(crate) async fn preserve_during<T>(&self, flush: impl Future<Output = T>) -> T {
        let (loaded, evaluated) = tokio::join!(self.read_all(Origin::ScriptLoad), self.read_all(Origin::Eval));
        let result = flush.await;
        self.write_all(Origin::ScriptLoad, &loaded).await;
        self.write_all(Origin::Eval, &evaluated).await;
        result
    }

    /// Retries the writes to the store that have failed or were cancelled. It never returns, and one worker runs it for all.
    pub(crate) async fn store_pending(&self, barrier: &Barrier) {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            while let Some((digest, text, origin)) = self.cache.texts.next_pending() {
                let _running = barrier.enter().await;
                if self.write_text(&digest, &text, origin).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Whether a sharded deployment has the script with this digest. The store decides; where it cannot, this process's cache does.
    pub(super) async fn exists(&self, digest: &[u8]) -> bool {
        let cached = self.cache.texts.get(digest);
        let is_too_long = cached.as_ref().is_some_and(|text| text.len() > EVAL_BYTES_MAX);
        if is_too_long || self.cache.texts.is_pending(digest) {
            return true;
        }
        match self.unless_store_is_down(self.read_text(digest)).await {
            Ok(text) => text.is_some(),
            Err(_) => cached.is_some(),
        }
    }

    /// Writes a text to the store. If that fails or is cancelled, the text stays pending.
    pub(super) async fn store(&self, digest: &Bytes, text: &[u8], origin: Origin) {
        // Until the store has the text, no other call may conclude that the script was flushed.
        self.cache.texts.mark_pending(digest, origin);
        if let Err(error) = self.write_text(digest, text, origin).await {
            tracing::warn!(%error, "other proxies do not know a script of a client yet");
        }
    }

    /// Deletes all texts from the store.
    pub(super) async fn clear_store(&self) -> Result<(), ExecError> {
        self.call_store(&[b"UNLINK", &self.store_key(Origin::ScriptLoad)?, &self.store_key(Origin::Eval)?]).await?;
        Ok(())
    }

    /// Stores the text of an EVAL. That is a write, so a read-only call does not wait for it while the store's shard is paused.
    async fn store_evaluated(&self, spec: &CommandSpec, digest: &Bytes, text: &[u8]) {
        if !self.cache.is_sharded() || text.len() > EVAL_BYTES_MAX {
            return;
        }
        let is_read_only = spec.flags.contains(Flags::READONLY) || pause::says_no_writes(text);
        let stop_waiting = async || {
            let place = self.store_place().ok()?;
            (is_read_only && self.detours.is_paused(place, Proto::Resp2).await).then_some(())
        };
        or_detour(pin!(self.store(digest, text, Origin::Eval)), stop_waiting).await;
    }

    async fn read_text(&self, digest: &[u8]) -> Result<Option<Bytes>, ExecError> {
        if !self.cache.is_sharded() || digest.len() != DIGEST_BYTES {
            return Ok(None);
        }
        let digest = digest.to_ascii_lowercase();
        for origin in [Origin::ScriptLoad, Origin::Eval] {
            let reply = self.call_store(&[b"HGET", &self.store_key(origin)?, &digest]).await?;
            if let Some(text) = reply.text() {
                return Ok(Some(text.clone()));
            }
        }
        Ok(None)
    }

    async fn write_text(&self, digest: &Bytes, text: &[u8], origin: Origin) -> Result<(), ExecError> {
        let key = self.store_key(origin)?;
        let words: &[&[u8]] = match origin {
            Origin::ScriptLoad => &[b"HSET", &key, digest, text],
            Origin::Eval => &[b"EVAL", INSERT_AND_EVICT, b"1", &key, digest, text],
        };
        self.unless_store_is_down(self.call_store(words)).await?;
        self.cache.texts.mark_stored(digest, origin);
        Ok(())
    }

    /// The digests and texts of one hash, alternating. Empty if the store does not answer.
    async fn read_all(&self, origin: Origin) -> Vec<Bytes> {
        let Ok(key) = self.store_key(origin) else { return Vec::new() };
        let Ok(reply) = self.call_store(&[b"HGETALL", &key]).await else { return Vec::new() };
        reply.items().unwrap_or_default().iter().filter_map(Value::text).cloned().collect()
    }

    async fn write_all(&self, origin: Origin, entries: &[Bytes]) {
        if entries.is_empty() {
            return;
        }
        let Ok(key) = self.store_key(origin) else { return };
        let mut words: Vec<&[u8]> = vec![b"HSET", &key];
        words.extend(entries.iter().map(|word| &word[..]));
        if let Err(error) = self.call_store(&words).await {
            tracing::warn!(%error, "cannot write the scripts of clients back after a flush");
        }
    }

    async fn unless_store_is_down<T>(&self, request: impl Future<Output = Result<T, ExecError>>) -> Result<T, ExecError> {
        self.engine.shards.unless_silent(self.store_place()?.shard, Box::pin(request)).await
    }

    async fn call_store(&self, words: &[&[u8]]) -> Result<Value, ExecError> {
        let routed = routed_to(self.store_place()?, Request::new(words)).ok_or(ExecError::Unreachable)?;
        let reply = self.detours.single_command(&routed, Proto::Resp2, false).await?;
        let value = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
        if value.error().is_some() { Err(ExecError::Refused(reply)) } else { Ok(value) }
    }

    /// The store is where the empty key would be.
    fn store_place(&self) -> Result<Place, ExecError> {
        Place::of(&self.upstreams.map(), 0, b"").ok_or(ExecError::Unreachable)
    }

    fn store_key(&self, origin: Origin) -> Result<Bytes, ExecError> {
        let participant = part::participant(&self.upstreams.map(), self.store_place()?).ok_or(ExecError::Unreachable)?;
        let name = match origin {
            Origin::ScriptLoad => "loaded",
            Origin::Eval => "run",
        };
        Ok(internal_keys::texts(&participant, name))
    }
}

/// Stores the text of an EVAL. Evicts another one if there are more than 500, which is how many Redis keeps.
const INSERT_AND_EVICT: &[u8] = b"redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])\n\
    if redis.call('HLEN', KEYS[1]) > 500 then\n\
        local other = redis.call('HRANDFIELD', KEYS[1])\n\
        if other ~= ARGV[1] then redis.call('HDEL', KEYS[1], other) end\n\
    end";

/// A longer script from EVAL is known only to the proxy that ran it.
const EVAL_BYTES_MAX: usize = 64 * 1024;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// SHA-1 in hexadecimal digits.
const DIGEST_BYTES: usize = 40;
