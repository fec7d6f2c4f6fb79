//! Sends scripts, and the commands between them, as a [chain]. Brings a script to a shard that lacks it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use weft_copies::notes::Message;
use weft_redis::resp::{Proto, Request, error_reply};
use weft_routing::route::Reach;
use weft_txn::chain::{self, ChainKind, ChainTerms, Form, Link, LinkResult, held};
use weft_txn::{ExecError, TxnId};

use super::call::{Outcome, ScriptCall, Strayed};
use crate::execute::Executor;
use crate::scripts::{is_by_digest, is_by_text};

/// A link of a chain, with what it takes to read its replies.
#[expect(clippy::large_enum_variant, reason = "a box would cost each pipelined command an allocation")]
pub(crate) enum Chained<'a> {
    Commands(Link),
    Script(&'a ScriptCall),
}

/// The links of a chain that have run.
pub(crate) struct Ran {
    /// The client's replies, for each link.
    pub(crate) results: Vec<LinkResult>,
    /// What each link has published.
    pub(crate) messages: Vec<Vec<Message>>,
    /// The script behind them, if it needs other keys.
    pub(crate) strayed: Option<Box<Strayed>>,
}

impl Chained<'_> {
    pub(crate) fn link(&self) -> &Link {
        match self {
            Self::Commands(link) => link,
            Self::Script(call) => &call.link,
        }
    }

    pub(crate) fn call(&self) -> Option<&ScriptCall> {
        match self {
            Self::Commands(_) => None,
            Self::Script(call) => Some(call),
        }
    }
}

impl Ran {
    fn push(&mut self, result: LinkResult, messages: Vec<Message>) {
        self.results.push(result);
        self.messages.push(messages);
    }
}

impl Executor {
    /// Sends the requests of a pipeline until the first has its reply, or has strayed.
    pub(crate) async fn advance(&self, chain: &[Chained<'_>], kind: ChainKind, form: Form) -> Result<Ran, ExecError> {
        let begun = Instant::now();
        let all = self.send_chain(chain, kind, form).await?;
        let mut ran = Ran { results: Vec::with_capacity(all.len()), messages: Vec::with_capacity(all.len()), strayed: None };
        if all.is_empty() {
            ran.push(Ok(vec![format!("-{}\r\n", error_reply::NOSCRIPT).into()]), Vec::new());
        }
        for (link, result) in chain.iter().zip(all) {
            let Some((call, replies)) = link.call().zip(result.as_ref().ok()) else {
                ran.push(result, Vec::new());
                continue;
            };
            match call.read(self, replies, begun) {
                Outcome::Answered(answer) => ran.push(Ok(vec![answer.reply]), answer.messages),
                // It has passed no baton, so only reads have run behind it.
                Outcome::Strayed(strayed) => return Ok(Ran { strayed: Some(strayed), ..ran }),
            }
        }
        Ok(ran)
    }

    /// Sends `calls` of one participant once. They have no key in common, and `holder` holds their keys. Returns the client's replies as
    /// [`held::run_scripts`] does.
    pub(crate) async fn run_held(&self, calls: &[&ScriptCall], holder: TxnId) -> Result<Vec<Option<Bytes>>, ExecError> {
        let cache = &self.services.scripts.cache;
        let shard = calls[0].routed.place.shard;
        if cache.running.is_long_at(shard, self.begun) {
            return Ok(Vec::new());
        }
        let needs_check = calls.iter().any(|call| call.is_in_runner());
        if needs_check && !Box::pin(self.check_runner_calls(calls.iter().copied())).await.is_empty() {
            return Ok(Vec::new());
        }
        let _running = calls[0].begin_running(&cache.running);
        let sent = Instant::now();
        let links = Vec::from_iter(calls.iter().map(|call| &call.link));
        let mut replies = held::run_scripts(&self.services.engine.shards, &links, holder, self.proto).await?;
        if replies.iter().any(Option::is_some) {
            cache.running.note_progress(shard, Instant::now());
        }
        for (call, entry) in calls.iter().zip(&mut replies) {
            let Some(reply) = entry.take() else { continue };
            if is_by_text(call.routed.spec) {
                cache.table.confirm(call.script.digest(), sent);
            }
            if let Outcome::Answered(answer) = call.read(self, &[reply], sent) {
                *entry = Some(answer.reply);
            }
        }
        Ok(replies)
    }

    /// Sends `chain` until its first link has run. Returns the shard's replies for each link that has, or none if a client has flushed a
    /// script that is needed for that.
    pub(super) async fn send_chain(&self, mut chain: &[Chained<'_>], kind: ChainKind, form: Form) -> Result<Vec<LinkResult>, ExecError> {
        let services = &self.services;
        let running = &services.scripts.cache.running;
        let calls = chain.iter().filter_map(Chained::call);
        if calls.clone().any(|call| call.is_in_runner()) {
            let flushed = Box::pin(self.check_runner_calls(calls)).await;
            match chain.iter().position(|link| link.call().is_some_and(|call| call.is_among(&flushed))) {
                Some(first) if first == 0 || kind == ChainKind::Transaction => return Ok(Vec::new()),
                Some(first) => chain = &chain[..first],
                None => {}
            }
        }
        let links = Vec::from_iter(chain.iter().map(Chained::link));
        let first = &links[0].commands()[0];
        let shard = first.place.shard;
        // Scripts without keys are often those of an operator, which run for long.
        let needs_own_conn = first.keys.is_empty() || running.is_long_at(shard, self.begun);
        let selects = chain.iter().filter_map(Chained::call).any(|call| call.plan.reach == Reach::Databases);
        let terms = ChainTerms { kind, proto: self.proto, form, needs_own_conn, selects };
        let _running = chain.iter().find_map(Chained::call).map(|call| call.begin_running(running));
        let sent = Instant::now();
        let mut all = chain::advance(&services.engine.waits, &links, terms).await?;
        if all.is_empty() {
            let needed = if kind == ChainKind::Transaction { chain } else { &chain[..1] };
            let mut recalled = Vec::new();
            for call in needed.iter().filter_map(Chained::call) {
                if !recalled.contains(&call.script.digest()) && !Box::pin(self.recall(call)).await {
                    return Ok(Vec::new());
                }
                recalled.push(call.script.digest());
            }
            all = Box::pin(chain::advance(&services.engine.waits, &links, ChainTerms { form: Form::Reload, ..terms })).await?;
        }
        if all.is_empty() {
            return Err(ExecError::OutcomeUnknown);
        }
        running.note_progress(shard, Instant::now());
        for call in chain[..all.len()].iter().filter_map(Chained::call) {
            if form == Form::Bare {
                Box::pin(self.keep_shared(call)).await;
            } else if form == Form::Digest && is_by_text(call.routed.spec) {
                services.scripts.cache.table.confirm(call.script.digest(), sent);
            }
        }
        Ok(all)
    }

    /// Looks for a flush of those of `calls` that use the runner, since no NOSCRIPT would reveal it. An EVAL stores its script again then.
    /// Returns the digests for which an EVALSHA has to fail.
    async fn check_runner_calls<'a>(&self, calls: impl Iterator<Item = &'a ScriptCall> + Clone) -> BTreeSet<Bytes> {
        let scripts = &self.services.scripts;
        let calls = calls.filter(|call| call.is_in_runner());
        let unshared = scripts.find_unshared(calls.clone().map(|call| (call.routed.spec, &call.routed.request))).await;
        scripts.share_again(unshared).await;
        let flushed = self.find_flushed(calls.clone()).await;
        self.load_own_sandboxes(calls.filter(|call| !call.is_among(&flushed))).await;
        flushed
    }

    /// Lets later calls of the scripts of `calls` leave the runner, as far as they are due. No client may have flushed these scripts, since
    /// a shard that has the sandbox would hide that.
    pub(super) async fn load_own_sandboxes<'a>(&self, calls: impl Iterator<Item = &'a ScriptCall>) {
        for call in calls {
            if let Some((script, _)) = call.sandboxed.as_ref().filter(|(_, form)| form.is_runner) {
                self.services.computations.load_own_sandbox(script, call.routed.place.shard).await;
            }
        }
    }

    /// The digests of the EVALSHAs among `calls` whose scripts a client has flushed through another proxy.
    pub(super) async fn find_flushed<'a>(&self, calls: impl Iterator<Item = &'a ScriptCall>) -> BTreeSet<Bytes> {
        let distinct = BTreeMap::from_iter(calls.filter(|call| is_by_digest(call.routed.spec)).map(|call| (call.script.digest(), call)));
        let asked = distinct.into_iter().map(async |(digest, call)| {
            let cached = if call.is_in_runner() { digest } else { call.shard_digest() };
            let exists = Request::new(&[&b"SCRIPT"[..], b"EXISTS", cached]);
            let found = self.services.engine.shards.one_shard(call.routed.place.shard, &exists, 0, Proto::Resp2).await;
            let is_flushed = found.is_ok_and(|found| found == "*1\r\n:0\r\n") && !self.recall(call).await;
            is_flushed.then(|| digest.clone())
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Stores the script of `call` again if a flush has removed it. The call went with its text, so its shard could not report that.
    pub(super) async fn keep_shared(&self, call: &ScriptCall) {
        let scripts = &self.services.scripts;
        let unshared = scripts.find_unshared(std::iter::once((call.routed.spec, &call.routed.request))).await;
        scripts.share_again(unshared).await;
    }

    /// Whether `call` may bring its script to a shard that lacks it. A client may have sent SCRIPT FLUSH through another proxy.
    pub(super) async fn recall(&self, call: &ScriptCall) -> bool {
        let script = &call.script;
        script.source().is_function() || self.services.scripts.may_reload(call.routed.spec, script).await
    }
}
