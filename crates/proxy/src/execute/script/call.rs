//! The call of a client's script as its shard gets it, and what the replies mean.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_copies::notes::{Message, Notes};
use weft_metrics::Counter;
use weft_redis::command;
use weft_redis::resp::Request;
use weft_routing::route::Routed;
use weft_scripts::Script;
use weft_scripts::plan::{Call, CallPlan, CallWay, Occasion};
use weft_scripts::sandbox::{Form, Options, Remedy, SandboxedScript, Setting, Token};
use weft_txn::chain::Link;
use weft_txn::{ExecError, part};

use crate::catalogue;
use crate::execute::{Executor, Services, notes};
use crate::scripts::running::{Guard, Running};
use crate::scripts::{is_by_digest, is_by_text, is_function, routed_to};

/// One run of a script whose keys are at one participant, before it is planned.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) script: Arc<Script>,
    /// No server has compiled the text for this process yet.
    is_new: bool,
    /// As the client has sent it, with the hidden keys.
    pub(super) routed: Routed,
    pub(super) hidden: usize,
    /// See [`Setting::draws`].
    pub(super) draws: Bytes,
    pub(super) occasion: Occasion,
}

/// Such a run, ready to be sent.
pub(crate) struct ScriptCall {
    pub(super) script: Arc<Script>,
    pub(super) is_new: bool,
    pub(super) routed: Routed,
    hidden: usize,
    pub(crate) plan: CallPlan,
    /// The script in the sandbox, and the form in which its shard runs that.
    pub(super) sandboxed: Option<(Arc<SandboxedScript>, Arc<Form>)>,
    token: Token,
    pub(crate) link: Link,
}

/// How a run has ended.
pub(crate) enum Outcome {
    Answered(Answer),
    Strayed(Box<Strayed>),
}

/// The client's reply, and what the script has published.
pub(crate) struct Answer {
    pub(crate) reply: Bytes,
    pub(crate) messages: Vec<Message>,
}

/// A run that the sandbox has stopped and undone, because the script needs more than its keys and their groups.
pub(crate) struct Strayed {
    pub(super) run: Run,
    pub(super) remedy: Remedy,
    refusal: Answer,
}

impl Run {
    pub(super) fn first(script: Arc<Script>, routed: &Routed, occasion: Occasion) -> Self {
        Self { script, is_new: false, routed: routed.clone(), hidden: 0, draws: Bytes::new(), occasion }
    }

    /// The first run of `routed`, if this process has run or loaded its script before.
    pub(super) fn of_known(services: &Services, routed: &Routed, occasion: Occasion) -> Option<Self> {
        let cache = &services.scripts.cache;
        let script = cache.known_script(routed.spec, &routed.request)?;
        if is_by_text(routed.spec) {
            cache.table.note_resent(script.digest());
        }
        Some(Self::first(script, routed, occasion))
    }

    /// The same for any other script, for which weft may have to ask a shard. `None` if it has no text, or needs none.
    pub(super) async fn of_unknown(executor: &Executor, routed: &Routed, occasion: Occasion) -> Result<Option<Self>, ExecError> {
        let Services { scripts, engine, .. } = &*executor.services;
        let Routed { spec, request, place, .. } = routed;
        if is_function(spec) && !scripts.cache.needs_text(request, executor.caller.is_some()) {
            return Ok(None);
        }
        if is_by_text(spec)
            && scripts.cache.is_sharded()
            && let Some(script) = scripts.cache.script(spec, request)
        {
            catalogue::learn_all(&engine.shards, script.questions()).await;
        }
        let Some(script) = scripts.find(spec, request, Some(place.shard)).await? else { return Ok(None) };
        let is_new = is_by_text(spec) && scripts.cache.table.known(script.digest()).is_none();
        Ok(Some(Self { is_new, ..Self::first(script, routed, occasion) }))
    }

    pub(super) fn plan(&self, executor: &Executor) -> CallPlan {
        let call = Call { hidden: self.hidden, ..Call::from(&self.routed) };
        executor.call_planner(&executor.services.upstreams.map(), self.occasion).plan(Some(&self.script), &call)
    }
}

impl ScriptCall {
    /// A call that can share a chain with other requests. `None` if it has no keys, needs copies, or has a text that
    /// this process does not know.
    pub(crate) fn new(executor: &Executor, routed: &Routed) -> Option<Self> {
        let run = Run::of_known(&executor.services, routed, Occasion::Pipeline)?;
        let plan = run.plan(executor);
        if routed.keys.is_empty() || !matches!(plan.way, CallWay::Guarded | CallWay::Sandboxed) {
            return None;
        }
        Self::of(executor, run, plan).ok()
    }

    /// `run` where its keys are, even if its `plan` begins on copies.
    pub(super) fn of(executor: &Executor, run: Run, plan: CallPlan) -> Result<Self, ExecError> {
        let services = &executor.services;
        let Run { script, is_new, routed, hidden, draws, .. } = run;
        let token = Token::random();
        let mut command = Routed { reach: plan.reach, ..routed.clone() };
        let mut notes = None;
        let mut sandboxed = None;
        if plan.way != CallWay::Guarded {
            let participant = part::participant(&services.upstreams.map(), routed.place).ok_or(ExecError::Unreachable)?;
            let setting = Setting::new(token, hidden, routed.place.db, &participant);
            let setting = Setting { caller: executor.caller.clone(), options: plan.options, draws, ..setting };
            let in_sandbox = script.sandboxed(&services.scripts.cache.sandbox(), executor.caller.is_some());
            let form = in_sandbox.form_at(routed.place.shard);
            command.request = in_sandbox.request(&form, &routed.request, &setting);
            if plan.leaves_notes() {
                notes = routed_to(routed.place, Notes::request(&setting));
            }
            sandboxed = Some((in_sandbox, form));
        }
        services.counts.add(Counter::WayProvenCall, u64::from(plan.proof.is_ok() && plan.builds_names));
        let guarded = sandboxed.as_ref().map_or_else(|| script.guarded(), |(_, form)| form.guarded());
        let link = Link::of_script(Arc::clone(guarded), command, notes, plan.writes, plan.reads_clock);
        Ok(Self { script, is_new, routed, hidden, plan, sandboxed, token, link })
    }

    /// The text that a server runs, without the guard.
    pub(super) fn shard_text(&self) -> &Bytes {
        self.sandboxed.as_ref().map_or(self.script.source().text(), |(_, form)| &form.text)
    }

    /// The digest of that text.
    pub(super) fn shard_digest(&self) -> &[u8] {
        self.sandboxed.as_ref().map_or(&self.script.digest()[..], |(_, form)| form.digest.as_bytes())
    }

    /// Whether other scripts have the same text at the shards. A shard that has it then does not show that this script was never flushed.
    pub(super) fn is_in_runner(&self) -> bool {
        self.sandboxed.as_ref().is_some_and(|(_, form)| form.is_runner)
    }

    /// Whether it could as well run on copies, in a group of its pipeline. While shards send key events, a group may have to be divided again.
    pub(crate) fn may_join_group(&self, services: &Services) -> bool {
        self.plan.may_join_group(&self.script, &self.routed) && !services.engine.shards.abilities().may_notify
    }

    /// The commands of its link without the guard, in a form that any proxy can run on any server.
    pub(crate) fn by_text(&self) -> Vec<Routed> {
        self.renamed("EVAL", self.shard_text())
    }

    /// The same for a server that has just got the text.
    pub(super) fn by_digest(&self) -> Vec<Routed> {
        self.renamed("EVALSHA", self.shard_digest())
    }

    /// The commands of its link, with another `verb` and another `name` of its script. It stays read-only if it is.
    fn renamed(&self, verb: &str, name: &[u8]) -> Vec<Routed> {
        let mut commands = self.link.commands().to_vec();
        let call = &mut commands[0];
        let verb = if call.writes() { verb.to_owned() } else { format!("{verb}_RO") };
        call.request = Request::new(&Vec::from_iter([verb.as_bytes(), name].into_iter().chain(call.request.args_from(2))));
        call.spec = command::lookup(&call.request).unwrap_or(call.spec);
        commands
    }

    /// Whether it is an EVALSHA of one of these `digests`.
    pub(super) fn is_among(&self, digests: &BTreeSet<Bytes>) -> bool {
        is_by_digest(self.routed.spec) && digests.contains(self.script.digest())
    }

    /// Counts it among the `running` scripts until the result is dropped.
    pub(super) fn begin_running(&self, running: &Arc<Running>) -> Guard {
        let function = self.script.source().is_function().then_some(&self.routed.request);
        running.begin(self.routed.place.shard, !self.routed.keys.is_empty(), function)
    }

    /// Reads the `replies` to the commands of its link, and counts the run.
    pub(crate) fn read(&self, executor: &Executor, replies: &[Bytes], begun: Instant) -> Outcome {
        let (reply, remedy) = match &self.sandboxed {
            Some((in_sandbox, _)) => in_sandbox.read(&replies[0], self.token),
            None => (self.script.source().as_called(&replies[0]), None),
        };
        // A call that has declared its computed keys says nothing of the calls that cannot.
        if self.sandboxed.is_some() && !self.plan.declares_computed_keys() {
            self.script.note_run(false);
        }
        let usages = &executor.services.scripts.cache.usages;
        usages.note(&self.routed.request, u64::from(remedy.is_none()), 1, begun.elapsed());
        if self.hidden == 0 {
            usages.note_proof(&self.routed.request, &self.plan);
        }
        let notes = replies.get(1).and_then(|notes| Notes::read(notes).ok());
        let answer = Answer { reply, messages: notes.map(|notes| notes.messages).unwrap_or_default() };
        let Some(remedy) = remedy else { return Outcome::Answered(answer) };
        let draws = self.token.draws(&replies[0]);
        let occasion = if self.plan.options.contains(Options::EXPECTS_COPIES) { Occasion::Alone } else { Occasion::Retry };
        let run = Run { hidden: self.hidden, draws, ..Run::first(Arc::clone(&self.script), &self.routed, occasion) };
        Outcome::Strayed(Box::new(Strayed { run, remedy, refusal: answer }))
    }
}

impl Answer {
    /// Publishes the messages, and returns the reply.
    pub(super) async fn deliver(self, executor: &Executor) -> Bytes {
        if self.messages.is_empty() {
            return self.reply;
        }
        let lost = executor.pass_on(notes::numbered([self.messages])).await;
        if lost.is_empty() { self.reply } else { notes::message_lost_reply() }
    }
}

impl Strayed {
    /// Ends the call with the sandbox's refusal.
    pub(super) fn give_up(self, services: &Services) -> Answer {
        services.scripts.cache.usages.note(&self.run.routed.request, 1, 0, Duration::ZERO);
        self.refusal
    }
}
