//! Clients' scripts and functions whose keys are at one participant.
//!
//! Each call is a link of a [chain](weft_txn::chain): it goes by its digest, inside a guard that checks its locks. Its
//! [plan](weft_scripts::plan) says whether it also gets a [`sandbox`]. A cluster needs that too: the node with the script's slot has thousands of other slots, and would
//! let it use keys there without a check of their locks. All this needs the text, which proxies [store](crate::scripts) for each other.
//! A function becomes a script ([`sandbox::source`]), and weft asks the shard for its text with each call.
//!
//! If the analysis computes the names of its other keys, and the participant has them, the call declares them first.
//!
//! | what happens | what follows |
//! |---|---|
//! | the shard lacks the script | the call brings the text, unless a client has flushed the script |
//! | the shard refuses the MULTI, as when its memory is full | the same call without MULTI |
//! | the sandbox refuses a key of a group, and undoes the run | the script runs again with that key, where the group is |
//! | it refuses anything else | the script runs on copies, where it finds out about all further keys at once |
//! | earlier calls have sent it to copies, where it is refused | it runs where its keys are, as the first call of its script would |
//!
//! A single server knows scripts and functions by the clients' own names. So what weft has no text for goes there like any other command.

pub(crate) mod call;
pub(crate) mod chain;
pub(crate) mod planning;
mod scan;
mod transaction;
pub(crate) mod views;

use std::pin::pin;
use std::time::Instant;

use bytes::Bytes;
use weft_copies::CrossShardCommand;
use weft_redis::command;
use weft_redis::resp::{Request, ServerError, error_reply, is_error};
use weft_routing::route::{self, Reach, Routed, Routing};
use weft_routing::slot_map::SlotMap;
use weft_scripts::plan::{CallWay, Occasion};
use weft_scripts::sandbox::{self, Remedy};
use weft_txn::chain::{ChainKind, Form};
use weft_txn::{ExecError, single};

use self::call::{Outcome, Run, ScriptCall, Strayed};
use self::chain::Chained;
use self::planning::CallPlanner;
use super::Executor;
use crate::paused::{as_read_only, or_detour};
use crate::scripts::{is_function, is_loaded_by, routed_to};

impl Executor {
    /// Runs a script or function whose keys are at one participant.
    pub(crate) async fn script(&self, mut routed: Routed) -> Result<Bytes, ExecError> {
        if let Some(declared) = self.declare_computed_keys(&routed) {
            routed = declared;
        }
        if routed.keys.is_empty() {
            routed.place = Box::pin(self.services.engine.shards.place_without_keys(routed.place)).await;
        }
        let Some(run) = self.first_run(&routed, Occasion::Alone).await? else { return Box::pin(self.call_without_text(routed)).await };
        let plan = run.plan(self);
        match plan.way {
            CallWay::WithoutText => Box::pin(self.call_without_text(routed)).await,
            CallWay::OnCopies => Box::pin(self.begin_on_copies(run)).await,
            CallWay::Guarded | CallWay::Sandboxed => self.call(&ScriptCall::of(self, run, plan)?).await,
        }
    }

    /// The planner for its client's calls on this `occasion`.
    pub(crate) fn call_planner<'a>(&'a self, map: &'a SlotMap, occasion: Occasion) -> CallPlanner<'a> {
        CallPlanner::new(&self.services, map, self.restricted_user(), occasion)
    }

    /// [`CallPlanner::declare`] for a `call` that is about to run.
    pub(crate) fn declare_computed_keys(&self, call: &Routed) -> Option<Routed> {
        let services = &self.services;
        let declared = self.call_planner(&services.upstreams.map(), Occasion::Alone).declare(call)?;
        let names = declared.keys[call.keys.len()..].iter().map(|key| declared.request.arg_bytes(key.index as usize));
        services.tracker.remember_given(&Vec::from_iter(names));
        Some(declared)
    }

    /// `None` if weft has no text for `routed`, or needs none.
    async fn first_run(&self, routed: &Routed, occasion: Occasion) -> Result<Option<Run>, ExecError> {
        match Run::of_known(&self.services, routed, occasion) {
            Some(run) => Ok(Some(run)),
            None => Box::pin(Run::of_unknown(self, routed, occasion)).await,
        }
    }

    /// Runs a call on copies although one participant has its keys. It may not need them.
    async fn begin_on_copies(&self, mut run: Run) -> Result<Bytes, ExecError> {
        match self.compute(run.routed.clone().into()).await {
            Err(error) if may_work_in_place(&error) => run.occasion = Occasion::Retry,
            reply => return reply,
        }
        self.call(&self.in_place(run)?).await
    }

    fn in_place(&self, run: Run) -> Result<ScriptCall, ExecError> {
        let plan = run.plan(self);
        ScriptCall::of(self, run, plan)
    }

    async fn call(&self, call: &ScriptCall) -> Result<Bytes, ExecError> {
        match self.run_once(call).await? {
            Outcome::Answered(answer) => Ok(answer.deliver(self).await),
            Outcome::Strayed(strayed) => Box::pin(self.run_again(strayed)).await,
        }
    }

    /// Runs a script that has `strayed` again, with what it turns out to need.
    pub(crate) async fn run_again(&self, mut strayed: Box<Strayed>) -> Result<Bytes, ExecError> {
        let services = &self.services;
        let limit = services.undeclared_keys_max();
        loop {
            let more = match &strayed.remedy {
                Remedy::Key(key) if strayed.run.hidden < limit && !route::is_internal(key) => vec![key.clone()],
                Remedy::Copies if limit > 0 || strayed.run.plan(self).counts_receivers => Vec::new(),
                _ => return Ok(strayed.give_up(services).deliver(self).await),
            };
            let mut run = strayed.run;
            run.hidden += more.len();
            services.tracker.remember_given(&more);
            let spec = run.routed.spec;
            let request = sandbox::with_hidden(&run.routed.request, run.routed.keys.len(), &more);
            let map = services.upstreams.map();
            let on_copies = match route::route(&map, self.db, spec, &request) {
                // Its further keys will be of the same group.
                Ok(Routing::One(next)) if more.iter().any(|key| map.affinity().group(key).is_some()) => {
                    run.routed = next;
                    None
                }
                Ok(Routing::One(next)) => Some(CrossShardCommand::from(next)),
                Ok(Routing::Several(keys)) => Some(CrossShardCommand::new(spec, request, self.db, keys)),
                Err(error) => return Err(ExecError::Rejected(error.text(spec))),
            };
            if let Some(command) = on_copies {
                match self.compute(command.hiding(run.hidden).repeating(&run.draws)).await {
                    // It may have left only because earlier calls have needed copies.
                    Err(error) if run.occasion != Occasion::Retry && more.is_empty() && may_work_in_place(&error) => {}
                    reply => return reply,
                }
                run.occasion = Occasion::Retry;
            }
            match self.run_once(&self.in_place(run)?).await? {
                Outcome::Answered(answer) => return Ok(answer.deliver(self).await),
                Outcome::Strayed(again) => strayed = again,
            }
        }
    }

    /// One run of `call`. If it only reads, a paused shard does not hold it back.
    async fn run_once(&self, call: &ScriptCall) -> Result<Outcome, ExecError> {
        let services = &self.services;
        let begun = Instant::now();
        let detour = async || {
            let reads = call.by_text().iter().map(as_read_only).collect::<Option<Vec<_>>>()?;
            services.detours.read(&reads, self.proto).await.map(Ok)
        };
        let replies = if call.link.writes() {
            services.blocking.writing(&mut call.routed.clone(), async |_| self.send_call(call).await).await?
        } else {
            or_detour(pin!(self.send_call(call)), detour).await?
        };
        if call.is_new && is_loaded_by(&replies[0]) {
            Box::pin(services.scripts.share(call.routed.spec, &call.routed.request)).await;
        }
        Ok(call.read(self, &replies, begun))
    }

    /// The replies to the commands of the link of `call`.
    async fn send_call(&self, call: &ScriptCall) -> Result<Vec<Bytes>, ExecError> {
        if let Some(echo) = self.echo(call.link.commands()).filter(|_| call.link.writes()) {
            let _running = call.begin_running(&self.services.scripts.cache.running);
            if let Some(replies) = Box::pin(self.without_echo(echo, &call.by_text(), false)).await? {
                Box::pin(self.keep_shared(call)).await;
                Box::pin(self.load_own_sandboxes(std::iter::once(call))).await;
                return Ok(replies);
            }
        }
        if call.is_new
            && let Some(replies) = Box::pin(self.introduce(call)).await?
        {
            return Ok(replies);
        }
        let chain = [Chained::Script(call)];
        let form = if call.routed.keys.is_empty() && self.services.engine.shards.abilities().keep_to_one_slot() {
            // A service's endpoint finds the server of a MULTI by its keys.
            Form::Bare
        } else if call.is_new && !call.is_in_runner() {
            Form::Text
        } else {
            Form::Digest
        };
        let mut replies = match self.send_chain(&chain, ChainKind::Pipeline, form).await {
            Err(ExecError::Refused(_)) => Box::pin(self.send_chain(&chain, ChainKind::Pipeline, Form::Bare)).await?,
            replies => replies?,
        };
        replies.pop().ok_or_else(|| ExecError::Rejected(error_reply::NOSCRIPT.to_owned()))?.map_err(ExecError::Unmet)
    }

    /// Lets the server compile a new text by itself, before that goes into a guard. Returns the replies to `call` if this has ended it.
    ///
    /// SCRIPT LOAD would keep each generated text in the server's memory for ever.
    async fn introduce(&self, call: &ScriptCall) -> Result<Option<Vec<Bytes>>, ExecError> {
        let engine = &self.services.engine;
        // Other proxies rely on a single server to have the client's own text, and EVAL leaves it there.
        let is_left_to_server = !self.services.scripts.cache.is_sharded() && call.sandboxed.is_none();
        if is_left_to_server {
            match self.pass_through(&call.link.commands()[0]).await {
                Err(ExecError::Refused(_)) => {}
                reply => return Ok(Some(vec![reply?])),
            }
        }
        let text = call.script.source().text();
        let (flags, code) = command::script::split(text);
        let mut words = engine.shards.eval_at(call.routed.place.shard, "");
        // A server may refuse a script for its flags, and still cache it. So the trial has only a first line that the server has to judge.
        let is_lua = flags.starts_with(b"#!lua") && flags.ends_with(b"\n");
        let first_line = if is_lua { &b"\n"[..] } else { flags };
        words[1] = [first_line, &b"do return end; "[..], code].concat().into();
        let trial = routed_to(call.routed.place, Request::new(&words)).ok_or(ExecError::Unreachable)?;
        let reply = single::command(&engine.waits, trial, self.proto, true).await?;
        if is_error(&reply) { Err(ExecError::Refused(reply)) } else { Ok(None) }
    }

    /// Leaves `routed` to the server, which answers that it knows no such script unless weft is in front of a single server.
    async fn call_without_text(&self, routed: Routed) -> Result<Bytes, ExecError> {
        let services = &self.services;
        let begun = Instant::now();
        let mut command = self.without_text(&routed).await;
        let mut result = services.blocking.writing(&mut command, async |command| self.pass_through(command).await).await;
        // Outside MULTI a full server decides script by script, but only a guard can check locks there.
        if matches!(&result, Err(ExecError::Refused(error)) if ServerError::Oom.matches(error)) {
            if !routed.keys.is_empty() {
                if is_function(routed.spec)
                    && let Some(script) = services.scripts.find(routed.spec, &routed.request, Some(routed.place.shard)).await?
                {
                    return self.call(&self.in_place(Run::first(script, &routed, Occasion::Alone))?).await;
                }
                command = as_unknown(command);
            }
            result = self.pass_through(&Routed { keys: command::Keys::new(), reach: Reach::Keys, ..command }).await;
        }
        if let Ok(reply) = &result {
            self.note_call_without_text(&routed, reply, begun);
        }
        result
    }

    /// Counts the call `routed` for WEFT SCRIPTS, if its `reply` shows that the server has the script.
    fn note_call_without_text(&self, routed: &Routed, reply: &[u8], begun: Instant) {
        if ServerError::NoScript.matches(reply) || reply.starts_with(b"-ERR Function not found") {
            return;
        }
        let (_, plan) = self.call_planner(&self.services.upstreams.map(), Occasion::Alone).look_up(&routed.into());
        let usages = &self.services.scripts.cache.usages;
        usages.note(&routed.request, 1, 1, begun.elapsed());
        usages.note_proof(&routed.request, &plan);
    }

    /// What a server gets for `routed`, a call for which weft has no text.
    async fn without_text(&self, routed: &Routed) -> Routed {
        if self.services.scripts.cache.needs_text(&routed.request, self.caller.is_some()) {
            as_unknown(routed.clone())
        } else if routed.writes() && !self.services.scripts.cache.is_sharded() {
            let may_leave_database = !is_function(routed.spec) || self.services.scripts.may_leave_database(routed).await;
            Routed { reach: if may_leave_database { Reach::Databases } else { Reach::All }, ..routed.clone() }
        } else {
            routed.clone()
        }
    }

    /// Sends the `call` of a script like any other command.
    async fn pass_through(&self, call: &Routed) -> Result<Bytes, ExecError> {
        let services = &self.services;
        let _running = services.scripts.cache.running.begin(call.place.shard, !call.keys.is_empty(), None);
        let detour = async || {
            services.scripts.is_read_only(call.spec, &call.request).await.then_some(())?;
            services.detours.read(&[as_read_only(call)?], self.proto).await?.pop().map(Ok)
        };
        or_detour(pin!(self.single_without_echo(call)), detour).await
    }
}

/// Whether commands that got `error` on copies may be tried where their keys are. For example, the values are too large, or the shards
/// take no locks. A script that a user has killed must not start again. One that leaves its database would only be undone there, which
/// subscribers could hear.
fn may_work_in_place(error: &ExecError) -> bool {
    let refuses = |text: &str, command| text.contains(&error_reply::SCRIPT_COMMAND.replace("%s", command));
    match error {
        ExecError::Rejected(text) if ABOUT_DATABASES.iter().any(|command| refuses(text, command)) => false,
        ExecError::Rejected(text) => memchr::memmem::find(text.as_bytes(), error_reply::SCRIPT_KILLED).is_none(),
        ExecError::Refused(_) => true,
        _ => false,
    }
}

/// `routed`, a call of a script whose text weft lacks, as the call of a script that no server has.
fn as_unknown(routed: Routed) -> Routed {
    let words: Vec<&[u8]> = [routed.request.arg(0), sandbox::NOBODY.as_bytes()].into_iter().chain(routed.request.args_from(2)).collect();
    Routed { request: Request::new(&words), ..routed }
}

/// No script can call these in front of several shards, apart from a COPY within its database.
const ABOUT_DATABASES: [&str; 6] = ["copy", "flushall", "flushdb", "move", "select", "swapdb"];
