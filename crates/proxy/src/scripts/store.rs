//! The store: script texts on one shard, where every proxy of the deployment finds them.
//!
//! The store is two internal hashes from digest to text, one for SCRIPT LOAD and one for EVAL. A proxy reads it when it gets an EVALSHA for
//! a script that it does not know. As in Redis, scripts survive FLUSHALL, and only 500 of those from EVAL are kept.
//!
//! Nothing tells a proxy of a SCRIPT FLUSH through another one, yet its next EVAL must store the text again. A call that weft sends by
//! digest notices the flush, because its shard answers NOSCRIPT ([`Scripts::may_reload`]). Every other EVAL checks the store
//! ([`Scripts::find_unshared`]).
//!
//! In front of a single server no proxy reads the store, unless pools share that server: it runs any script by its digest. Loaded scripts
//! are still written there, for backups and for shards that may be added later.
//!
//! No call waits for the store while its shard is known to be down. New texts stay pending, and a background task writes them later. An
//! EVALSHA outside MULTI whose text only the store has gets NOSCRIPT, to which clients respond by sending the text.
//!
//! After a SCRIPT FLUSH through another proxy, EVALSHA may still find a script that came by EVAL. In front of a single server, a restricted
//! user's EVALSHA gets NOSCRIPT until this proxy has seen the text.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use weft_redis::command::{CommandSpec, Flags};
use weft_redis::resp::{Info, Proto, Request, ServerError, Value};
use weft_routing::route::Place;
use weft_scripts::Script;
use weft_scripts::sandbox::source::Source;
use weft_settings::threshold::Threshold;
use weft_txn::{ExecError, internal_keys, part};

use super::table::Origin;
use super::{DIGEST_BYTES, Scripts, digest_of, is_by_text, routed_to, unrefused};
use crate::barrier::Barrier;
use crate::paused::or_detour;

/// A script that this process knows, and that the store lacks or may lack.
pub(crate) struct Unshared {
    spec: &'static CommandSpec,
    digest: Bytes,
    /// The store did not answer in time, so the write is left to the background task.
    is_store_slow: bool,
}

impl Scripts {
    /// The script with this digest, which may be in upper or lower case. `None` if neither this process nor the store has it.
    pub(super) async fn find_by_digest(&self, digest: &[u8]) -> Result<Option<Arc<Script>>, ExecError> {
        if let Some(script) = self.cache.table.known(digest) {
            return Ok(Some(script));
        }
        let Some(text) = self.read_text(digest).await? else { return Ok(None) };
        self.cache.table.make_known(&text);
        Ok(Some(self.cache.table.of(&Source::script(text))))
    }

    /// Looks the script with this digest up, and returns whether that failed because the store is down or loading.
    pub(crate) async fn cannot_find(&self, digest: &[u8]) -> bool {
        match self.unless_store_is_down(self.find_by_digest(digest)).await {
            Err(ExecError::Refused(error)) => ServerError::Loading.matches(&error),
            found => found.is_err(),
        }
    }

    /// Makes the script of an EVAL that has run known to this process, and to the other proxies. Ignores any other request.
    pub(crate) async fn share(&self, spec: &CommandSpec, request: &Request) {
        if !is_by_text(spec) {
            return;
        }
        let source = Source::script(request.arg_bytes(1));
        if self.cache.table.make_known(source.text()) {
            self.store_evaluated(spec, &digest_of(source.text()), &source).await;
        }
    }

    /// Returns the known scripts of the EVALs among `calls` that the store has lost. Once the calls have run, the caller passes them to
    /// [`share_again`](Self::share_again). It may run the calls meanwhile, so that the check adds no round trip.
    pub(crate) async fn find_unshared<'a>(&self, calls: impl Iterator<Item = (&'static CommandSpec, &'a Request)>) -> Vec<Unshared> {
        let mut evals = BTreeMap::new();
        for (spec, request) in calls {
            let is_stored = is_by_text(spec) && request.arg(1).len() <= EVAL_BYTES_MAX && self.cache.needs_all_texts();
            if is_stored && let Some(script) = self.cache.known_script(spec, request) {
                evals.insert(script.digest().clone(), spec);
            }
        }
        let checks = evals.into_iter().map(|(digest, spec)| self.check_shared(spec, digest));
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Writes `scripts` to the store again.
    pub(crate) async fn share_again(&self, scripts: Vec<Unshared>) {
        for script in scripts {
            if script.is_store_slow {
                self.cache.table.mark_pending(&script.digest, Origin::Eval);
            } else if let Some(known) = self.cache.table.known(&script.digest) {
                Box::pin(self.store_evaluated(script.spec, &script.digest, known.source())).await;
            }
        }
    }

    /// Whether a call of `spec` may send its `script` to a shard that lacks it. It may not if a client has flushed the script through another
    /// proxy, and no EVAL has sent the text since.
    pub(crate) async fn may_reload(&self, spec: &CommandSpec, script: &Script) -> bool {
        let digest = script.digest();
        if self.cache.table.take_resent(digest) || is_by_text(spec) {
            // If a flush is the cause, it has emptied the store too.
            self.cache.table.make_known(script.source().text());
            if self.cache.is_sharded() {
                self.store_evaluated(spec, digest, script.source()).await;
            } else {
                self.reload_at_single_server(script).await;
            }
            return true;
        }
        if !self.cache.is_sharded() || self.exists(digest).await {
            return true;
        }
        self.cache.table.remove(digest);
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
            sleep(RETRY_INTERVAL).await;
            while self.store_next_pending(barrier).await {}
        }
    }

    /// Whether a sharded deployment has the script with this digest. The store decides; where it cannot, this process's cache does.
    pub(super) async fn exists(&self, digest: &[u8]) -> bool {
        let cached = self.cache.table.known(digest);
        let is_too_long = cached.as_ref().is_some_and(|script| script.source().text().len() > EVAL_BYTES_MAX);
        if is_too_long || self.cache.table.is_pending(digest) {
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
        let _writing = self.cache.table.mark_pending(digest, origin);
        if let Err(error) = self.write_text(digest, text, origin).await {
            tracing::warn!(%error, "other proxies do not know a script of a client yet");
        }
    }

    /// Deletes all texts from the store.
    pub(super) async fn clear_store(&self) -> Result<(), ExecError> {
        self.call_store(&[b"UNLINK", &self.store_key(Origin::ScriptLoad)?, &self.store_key(Origin::Eval)?]).await?;
        Ok(())
    }

    /// Retries one write to the store. Returns false if none is pending, if a SCRIPT FLUSH is running, or if the write has failed again.
    async fn store_next_pending(&self, barrier: &Barrier) -> bool {
        let _running = barrier.enter().await;
        let Ok(_no_flush) = self.cache.flush_lock.try_write() else { return false };
        let Some((script, origin)) = self.cache.table.next_pending() else { return false };
        self.write_text(script.digest(), script.source().text(), origin).await.is_ok()
    }

    /// Stores the text of an EVAL. That is a write, so a read-only call does not wait for it while the store's shard is paused.
    async fn store_evaluated(&self, spec: &CommandSpec, digest: &Bytes, source: &Source) {
        let text = source.text();
        if !self.cache.needs_all_texts() || text.len() > EVAL_BYTES_MAX {
            return;
        }
        let is_read_only = spec.flags.contains(Flags::READONLY) || source.says_no_writes();
        let stop_waiting = async || {
            let place = self.store_place().ok()?;
            (is_read_only && self.detours.is_paused(place, Proto::Resp2).await).then_some(())
        };
        or_detour(pin!(self.store(digest, text, Origin::Eval)), stop_waiting).await;
    }

    async fn check_shared(&self, spec: &'static CommandSpec, digest: Bytes) -> Option<Unshared> {
        if self.cache.table.is_pending(&digest) {
            return None;
        }
        let sent = Instant::now();
        let check = async { self.call_store(&[b"HEXISTS", &self.store_key(Origin::Eval)?, &digest]).await };
        let reply = timeout(CHECK_TIMEOUT.duration(), self.unless_store_is_down(check)).await;
        if matches!(reply, Ok(Ok(Value::Integer(1)))) {
            self.cache.table.confirm(&digest, sent);
            return None;
        }
        Some(Unshared { spec, digest, is_store_slow: !matches!(reply, Ok(Ok(_))) })
    }

    /// Gives a single server the client's own text back. Other proxies call that, while this one calls a text with a lock check around it.
    async fn reload_at_single_server(&self, script: &Script) -> Option<()> {
        // Without its sandbox, such a script would see weft's internal keys.
        if script.may_look_around() {
            return None;
        }
        let exists = self.call_store(&[b"SCRIPT", b"EXISTS", script.digest()]).await.ok()?;
        if !matches!(exists.items()?, [Value::Integer(0)]) {
            return None;
        }
        // Redis never evicts a loaded script, so this must not undo an eviction. A small cache shows that there was none.
        let info = self.call_store(&[b"INFO", b"memory"]).await.ok()?;
        let cached: usize = Info::new(info.text()?).number("number_of_cached_scripts")?;
        if cached < SERVER_EVAL_SCRIPTS_MAX {
            self.call_store(&[b"SCRIPT", b"LOAD", script.source().text()]).await.ok()?;
        }
        Some(())
    }

    async fn read_text(&self, digest: &[u8]) -> Result<Option<Bytes>, ExecError> {
        if !self.cache.needs_all_texts() || digest.len() != DIGEST_BYTES {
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
        self.cache.table.mark_stored(digest, origin);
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
        unrefused(self.detours.single_command(&routed, Proto::Resp2, false).await?)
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

/// Redis evicts scripts from EVAL beyond this number.
const SERVER_EVAL_SCRIPTS_MAX: usize = 500;

/// How long the EVAL of a known script waits to learn whether the store has it. Its keys may all be on healthy shards.
const CHECK_TIMEOUT: Threshold = Threshold::from_millis(100);

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
