//! The SCRIPT and FUNCTION commands that concern all shards.

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::command::{CommandSpec, Handling};
use weft_redis::resp::{Proto, ReplyWriter, Request, elements, error_reply};
use weft_routing::route;
use weft_txn::ExecError;

use super::table::Origin;
use super::{Scripts, digest_of, is_loaded_by};
use crate::queue::Queue;

impl Scripts {
    /// Runs a subcommand of SCRIPT or FUNCTION. The caller merges the returned replies by the command's response policy.
    pub(crate) async fn command(&self, spec: &CommandSpec, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        match spec.name {
            "script|load" => self.script_load(request, proto).await,
            "script|exists" => self.script_exists(request, proto).await,
            "script|flush" => self.script_flush(request, proto).await,
            "script|kill" | "function|kill" => self.kill(spec, request, proto).await,
            "function|stats" => self.function_stats(request, proto).await,
            "function|list" => self.function_list(request, proto).await,
            "function|load" | "function|restore" | "function|delete" | "function|flush" => {
                self.change_libraries(spec, request, proto).await
            }
            _ => self.engine.shards.every_shard(request, 0, proto).await,
        }
    }

    /// Loads the scripts that a transaction sends by EVAL or SCRIPT LOAD and then calls by EVALSHA. Returns the digests of the new ones.
    ///
    /// Redis caches such a script while it runs the transaction. Here the EVALSHA may go to another shard, so weft needs the text before.
    pub(crate) async fn preload(&self, queue: &Queue) -> Vec<Bytes> {
        let mut digests = Vec::new();
        let mut loads = Vec::new();
        for (digest, text) in texts_called_later(queue) {
            if self.cache.table.make_known(&Bytes::copy_from_slice(text)) {
                digests.push(digest);
                loads.push(Request::new(&[&b"SCRIPT"[..], b"LOAD", text]));
            }
        }
        if loads.is_empty() {
            return digests;
        }
        let results = join_all(loads.iter().map(|load| self.engine.shards.answering_shards(load, Proto::Resp2))).await;
        for (digest, replies) in digests.iter().zip(results) {
            if !replies.iter().flatten().all(|reply| is_loaded_by(reply)) {
                self.cache.table.remove(digest);
            }
        }
        digests
    }

    /// Undoes [`preload`](Self::preload) for a transaction that did not run.
    pub(crate) fn unload(&self, digests: &[Bytes]) {
        for digest in digests {
            self.cache.table.remove(digest);
        }
    }

    /// A shard that does not answer is skipped. It gets the script with the first call.
    async fn script_load(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let replies = self.engine.shards.answering_shards(request, proto).await?;
        let is_accepted = replies.iter().any(|reply| !route::is_error(reply));
        if is_accepted && replies.iter().all(|reply| is_loaded_by(reply)) {
            let text = request.arg_bytes(2);
            self.cache.table.make_known(&text);
            self.store(&digest_of(&text), &text, Origin::ScriptLoad).await;
        }
        Ok(replies)
    }

    /// A script exists if weft has its text, whatever the shards have cached. A single server can also run scripts that only it has.
    async fn script_exists(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let replies = self.engine.shards.answering_shards(request, proto).await?;
        if replies.iter().any(|reply| route::is_error(reply)) {
            return Ok(replies);
        }
        let at_server = replies.first().and_then(|reply| elements(reply).ok().flatten()).unwrap_or_default();
        let mut out = Vec::new();
        let mut reply = ReplyWriter::new(&mut out, proto);
        reply.array(request.argc() - 2);
        for (index, digest) in request.args_from(2).enumerate() {
            let exists = if self.cache.needs_all_texts() {
                self.exists(digest).await
            } else {
                at_server.get(index).is_some_and(|found| found == ":1\r\n") || self.cache.table.known(digest).is_some()
            };
            reply.integer(i64::from(exists));
        }
        Ok(vec![out.into()])
    }

    async fn script_flush(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let is_mode = |word: &[u8]| word.eq_ignore_ascii_case(b"SYNC") || word.eq_ignore_ascii_case(b"ASYNC");
        if request.argc() > 3 || !request.args_from(2).all(is_mode) {
            // The server words the syntax error.
            return Ok(vec![self.engine.shards.any_shard(request, proto).await?]);
        }
        let _flushing = self.cache.flush_lock.read().await;
        // The store goes first. Another proxy stores a text again as soon as a shard lacks it, and that write must not be deleted.
        if let Err(error) = self.clear_store().await {
            tracing::warn!(%error, "other proxies will still know the scripts of clients");
        }
        let flushed = self.engine.shards.every_shard(request, 0, proto).await;
        self.cache.table.clear();
        // The shards have dropped the scripts of the commit protocol too.
        self.engine.shards.load_scripts().await;
        flushed
    }

    /// SCRIPT KILL and FUNCTION KILL. weft runs a function as a script, so its shard needs SCRIPT KILL when the client sends FUNCTION KILL.
    async fn kill(&self, spec: &CommandSpec, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let map = self.upstreams.map();
        let kills = map.ids().map(async |shard| {
            if !self.cache.running.has_function(shard) {
                return self.engine.shards.one_shard(shard, request, 0, proto).await;
            }
            if spec.name == "script|kill" {
                return Ok(Bytes::from(format!("-{}\r\n", error_reply::BUSY_FUNCTION)));
            }
            self.engine.shards.one_shard(shard, &Request::new(&["SCRIPT", "KILL"]), 0, proto).await
        });
        join_all(kills).await.into_iter().collect()
    }
}

/// The digest and the text of each script that `queue` sends before an EVALSHA of it. An earlier EVALSHA gets NOSCRIPT, as in Redis.
fn texts_called_later(queue: &Queue) -> Vec<(Bytes, &[u8])> {
    let mut texts = Vec::new();
    if !queue.commands().any(|(spec, _)| spec.handling == Handling::Script) {
        return texts;
    }
    let mut called = Vec::new();
    for (spec, request) in Vec::from_iter(queue.commands()).into_iter().rev() {
        let text = match spec.name {
            "evalsha" | "evalsha_ro" => {
                called.push(request.arg(1));
                continue;
            }
            "eval" | "eval_ro" if !called.is_empty() => request.arg(1),
            "script|load" if !called.is_empty() => request.arg(2),
            _ => continue,
        };
        let digest = digest_of(text);
        if called.iter().any(|called| called.eq_ignore_ascii_case(&digest)) {
            texts.push((digest, text));
        }
    }
    texts
}
