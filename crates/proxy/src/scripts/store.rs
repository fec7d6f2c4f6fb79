//! The texts of scripts, stored where every proxy before the same shards finds them.
//!
//! A server tells whether it has a script, but never shows its text. weft needs the text, because it runs scripts behind a shim, or on
//! another shard than the one that loaded it. So weft also stores what clients load or run, under two keys of its own on one shard. A proxy
//! that gets an EVALSHA for a script that it does not know finds the text there. It looks there only once for each script.
//!
//! Scripts stay until SCRIPT FLUSH, as on a server, even through FLUSHALL. Of those from EVAL, some hundred stay. Before a
//! single server no proxy looks there: that server has all scripts and runs them unchanged. Only the loaded ones are stored then, for a
//! backup and for the shards that may follow.
//!
//! No script waits for that shard while it is ill. weft owes it the texts, and stores them when it is back. An EVALSHA outside MULTI whose
//! text only that shard has gets NOSCRIPT, after which clients send the text.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::command::{self, CommandSpec};
use weft_redis::resp::{Proto, Request, Value};
use weft_shards::route::{Place, Routed};
use weft_txn::{ExecError, internal_keys, part};

use crate::session::Context;

/// The scripts that clients have loaded, and those that they have run: alternating digests and texts.
pub(crate) type Loaded = [Vec<Bytes>; 2];

impl Context {
    /// Notes that a request with the command `name` has run. Stores the script that it contains, if that is new to this process.
    pub(crate) async fn note_script(&self, name: &str, request: &Request) {
        let new = self.scripts.note(name, request);
        let (digest, text, is_loaded) = match new {
            // A script that was only run before is to stay from now on.
            _ if name == "script|load" => (sha1_smol::Sha1::from(request.arg(2)).digest().to_string().into(), request.arg(2), true),
            Some(digest) if self.scripts.may_need_sandbox() && request.arg(1).len() <= RUN_BYTES_MAX => (digest, request.arg(1), false),
            None if matches!(name, "eval" | "eval_ro") => {
                return self.scripts.resent.note(sha1_smol::Sha1::from(request.arg(1)).digest().to_string().into());
            }
            _ => return,
        };
        // Until the store has the text, no other call may conclude that the script was flushed.
        self.scripts.owe(digest.clone(), is_loaded);
        match self.store_text(&digest, text, is_loaded).await {
            Ok(_) => self.scripts.settle(&digest, is_loaded),
            Err(error) => tracing::warn!(%error, "other proxies do not know a script of a client yet"),
        }
    }

    async fn store_text(&self, digest: &[u8], text: &[u8], is_loaded: bool) -> Result<Value, ExecError> {
        let request = |loaded: &[u8], run: &[u8]| match is_loaded {
            true => Request::new(&[&b"HSET"[..], loaded, digest, text]),
            false => Request::new(&[&b"EVAL"[..], KEEP, b"1", run, digest, text]),
        };
        self.unless_store_is_silent(self.ask_texts(request)).await
    }

    /// Stores the texts that the store has not taken when they came, for ever. One worker does it for all.
    pub async fn store_owed_texts(&self) {
        loop {
            tokio::time::sleep(OWED_PAUSE).await;
            while let Some((digest, text, is_loaded)) = self.scripts.next_owed() {
                let _running = self.barrier.enter().await;
                if self.store_text(&digest, &text, is_loaded).await.is_err() {
                    break;
                }
                self.scripts.settle(&digest, is_loaded);
            }
        }
    }

    async fn unless_store_is_silent<T>(&self, asking: impl Future<Output = Result<T, ExecError>>) -> Result<T, ExecError> {
        let place = Place::of(&self.upstreams.map(), 0, b"").ok_or(ExecError::Unreachable)?;
        self.engine.shards.unless_silent(place.shard, Box::pin(asking)).await
    }

    /// Whether `request` calls a script by a digest that this process has no text for.
    pub(crate) fn lacks_text(&self, spec: &CommandSpec, request: &Request) -> bool {
        spec.name.starts_with("evalsha") && self.scripts.body(request.arg(1)).is_none()
    }

    /// Whether the store cannot be asked for the script with this digest.
    pub(crate) async fn cannot_find(&self, digest: &[u8]) -> bool {
        match self.unless_store_is_silent(self.script_text(digest)).await {
            Err(ExecError::Refused(error)) => error.starts_with(b"-LOADING "),
            found => found.is_err(),
        }
    }

    /// The text of the script with this digest, which may be in upper or lower case. `None` if neither this process nor the store has it.
    pub(crate) async fn script_text(&self, digest: &[u8]) -> Result<Option<Bytes>, ExecError> {
        if let Some(text) = self.scripts.body(digest) {
            return Ok(Some(text));
        }
        let text = self.kept_text(digest).await?;
        if let Some(text) = &text {
            self.scripts.note("eval", &Request::new(&[&b"EVAL"[..], text]));
        }
        Ok(text)
    }

    /// The text from the store.
    async fn kept_text(&self, digest: &[u8]) -> Result<Option<Bytes>, ExecError> {
        if !self.scripts.may_need_sandbox() || digest.len() != DIGEST_BYTES {
            return Ok(None);
        }
        let digest = digest.to_ascii_lowercase();
        let loaded = self.ask_texts(|loaded, _| Request::new(&[&b"HGET"[..], loaded, &digest])).await?;
        let found = match loaded {
            Value::Null => self.ask_texts(|_, run| Request::new(&[&b"HGET"[..], run, &digest])).await?,
            found => found,
        };
        Ok(found.text().cloned())
    }

    /// Whether a proxy of these shards knows the script with this digest. It does if the script is in the store, or known here while the
    /// store cannot tell. Before a single server there is no store to say otherwise.
    pub(crate) async fn knows_script(&self, digest: &[u8]) -> bool {
        let own = self.scripts.body(digest);
        if !self.scripts.may_need_sandbox() || own.as_ref().is_some_and(|text| text.len() > RUN_BYTES_MAX) || self.scripts.owes(digest) {
            return true;
        }
        self.unless_store_is_silent(self.kept_text(digest)).await.map_or(own.is_some(), |text| text.is_some())
    }

    /// Deletes all scripts.
    pub(crate) async fn forget_scripts(&self) {
        if let Err(error) = self.ask_texts(|loaded, run| Request::new(&[&b"UNLINK"[..], loaded, run])).await {
            tracing::warn!(%error, "other proxies will still know the scripts of clients");
        }
    }

    /// The stored scripts, for [`keep_loaded`](Self::keep_loaded) to store again once the databases are empty.
    pub(crate) async fn loaded_scripts(&self) -> Loaded {
        let all = async |which: usize| {
            let stored = self.ask_texts(|loaded, run| Request::new(&[&b"HGETALL"[..], [loaded, run][which]])).await;
            Vec::from_iter(stored.iter().filter_map(Value::items).flatten().filter_map(Value::text).cloned())
        };
        tokio::join!(all(0), all(1)).into()
    }

    /// Stores `scripts` again.
    pub(crate) async fn keep_loaded(&self, scripts: Loaded) {
        for (which, scripts) in scripts.iter().enumerate().filter(|(_, scripts)| !scripts.is_empty()) {
            let kept = self.ask_texts(|loaded, run| {
                let words = [&b"HSET"[..], [loaded, run][which]].into_iter().chain(scripts.iter().map(|word| &word[..]));
                Request::new(&words.collect::<Vec<_>>())
            });
            let _ = kept.await;
        }
    }

    /// The reply to `request`, which gets the names of the two keys: first for loaded scripts, then for scripts that were run.
    async fn ask_texts(&self, request: impl FnOnce(&[u8], &[u8]) -> Request) -> Result<Value, ExecError> {
        let map = self.upstreams.map();
        let place = Place::of(&map, 0, b"").ok_or(ExecError::Unreachable)?;
        let participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        let request = request(&internal_keys::texts(&participant, "loaded"), &internal_keys::texts(&participant, "run"));
        let spec = command::lookup(&request).map_err(|_| ExecError::Unreachable)?;
        let routed = Routed { spec, request, place, keys: command::Keys::new(), reach: spec.into() };
        let reply = self.single_command(&routed, Proto::Resp2, false).await?;
        let value = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
        if value.error().is_some() { Err(ExecError::Refused(reply)) } else { Ok(value) }
    }
}

/// Stores a script that was run. Deletes another one if there are more than 500, which is how many servers keep.
const KEEP: &[u8] = b"redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])\n\
    if redis.call('HLEN', KEYS[1]) > 500 then\n\
        local other = redis.call('HRANDFIELD', KEYS[1])\n\
        if other ~= ARGV[1] then redis.call('HDEL', KEYS[1], other) end\n\
    end";

/// A longer script that was run is known only to the proxy that ran it.
const RUN_BYTES_MAX: usize = 64 * 1024;

/// Between two attempts to store the texts that are owed.
const OWED_PAUSE: Duration = Duration::from_millis(500);

/// SHA-1 in hexadecimal digits.
const DIGEST_BYTES: usize = 40;
