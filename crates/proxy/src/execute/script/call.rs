//! The call of a client's script as its shard gets it, and what the replies mean.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_copies::notes::{Message, Notes};
use weft_metrics::Counter;
use weft_redis::command;
use weft_redis::command::script::Analysis;
use weft_redis::resp::Request;
use weft_routing::route::{Reach, Routed};
use weft_scripts::sandbox::source::Source;
use weft_scripts::sandbox::{Remedy, SandboxedScript, Setting, Token, keys_of, proven_reach};
use weft_scripts::{Ungrouped, computed};
use weft_txn::chain::{Guarded, Link};
use weft_txn::{ExecError, part};

use crate::catalogue;
use crate::clients::pause;
use crate::execute::{Executor, Services, notes};
use crate::scripts::running::{Guard, Running};
use crate::scripts::{CallMode, digest_of, is_by_digest, is_by_text, is_function, routed_to};

/// The script or function that a request calls.
#[derive(Clone)]
pub(super) struct Script {
    pub(super) source: Source,
    /// The digest of that text.
    pub(super) digest: Bytes,
    pub(super) sandbox: Option<Arc<SandboxedScript>>,
    /// The analysis of the client's text.
    analysis: Arc<Analysis>,
    /// The client's script or its sandbox, inside the lock check.
    guarded: Arc<Guarded>,
    reach: Reach,
    /// No server has compiled the text for this process yet.
    pub(super) is_new: bool,
}

/// One run of a script whose keys are at one participant.
pub(crate) struct ScriptCall {
    pub(super) script: Script,
    /// As the client has sent it, with the hidden keys.
    pub(super) routed: Routed,
    hidden: usize,
    /// See [`Setting::expects_copies`].
    expects_copies: bool,
    token: Token,
    pub(crate) link: Link,
    /// It will keep to its keys and their groups, and leaves its messages to weft.
    pub(crate) is_confined: bool,
    /// Its script builds the names of keys, and all of these are among its KEYS.
    pub(crate) declares_computed_keys: bool,
    pub(crate) publishes: bool,
}

/// What the sandbox has to know of a run; see [`Setting`].
pub(super) struct Run {
    pub(super) hidden: usize,
    pub(super) draws: Bytes,
    may_start_again: bool,
    /// Earlier calls of its script may make it leave for copies although it has its keys.
    pub(super) follows_history: bool,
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
    pub(super) script: Script,
    pub(super) routed: Routed,
    pub(super) run: Run,
    pub(super) remedy: Remedy,
    refusal: Answer,
}

impl Script {
    /// The script of `routed`, if this process has run or loaded it before.
    pub(super) fn known(executor: &Executor, routed: &Routed) -> Option<Self> {
        let (digest, text) = executor.services.scripts.cache.known_text(routed.spec, &routed.request)?;
        if is_by_text(routed.spec) {
            executor.services.scripts.cache.resent.note(digest.clone());
        }
        Self::of(executor, routed, Source::script(text), digest)
    }

    /// The script of `routed`, for which weft may have to ask a shard. `None` if it has no text, or needs none.
    pub(super) async fn find(executor: &Executor, routed: &Routed) -> Result<Option<Self>, ExecError> {
        let services = &executor.services;
        if is_function(routed.spec) {
            let needs_text = services.scripts.cache.needs_text(&routed.request, executor.caller.is_some());
            return if needs_text { Self::function(executor, routed).await } else { Ok(None) };
        }
        if !is_by_text(routed.spec) {
            let Some(text) = services.scripts.find_text(routed.request.arg(1)).await? else { return Ok(None) };
            let digest = digest_of(&text);
            return Ok(Self::of(executor, routed, Source::script(text), digest));
        }
        let text = routed.request.arg_bytes(1);
        if services.scripts.cache.is_sharded() {
            catalogue::learn_all(&services.engine.shards, services.scripts.cache.analysis(&text).questions()).await;
        }
        let digest = digest_of(&text);
        let is_new = services.scripts.cache.texts.get(&digest).is_none();
        Ok(Self::of(executor, routed, Source::script(text), digest).map(|script| Self { is_new, ..script }))
    }

    /// The function that `routed` calls, as its shard has it now.
    pub(super) async fn function(executor: &Executor, routed: &Routed) -> Result<Option<Self>, ExecError> {
        if !is_function(routed.spec) {
            return Ok(None);
        }
        let Some(source) = executor.services.scripts.function(routed.place.shard, routed.request.arg(1)).await? else { return Ok(None) };
        let digest = digest_of(source.text());
        Ok(Self::of(executor, routed, source, digest))
    }

    fn of(executor: &Executor, routed: &Routed, source: Source, digest: Bytes) -> Option<Self> {
        // A server refuses a request whose keys are declared wrongly.
        keys_of(&routed.request).filter(|count| *count == routed.keys.len())?;
        let cache = &executor.services.scripts.cache;
        let (analysis, guarded, reach, sandbox) = match cache.call_mode(&source, &digest, routed, executor.caller.as_deref()) {
            CallMode::Direct(script, reach) => (Arc::clone(script.analysis()), Arc::clone(script.guarded()), reach, None),
            CallMode::Sandboxed(sandbox) => (Arc::clone(sandbox.analysis()), cache.guarded_sandbox(&sandbox), Reach::Groups, Some(sandbox)),
        };
        Some(Self { source, digest, sandbox, analysis, guarded, reach, is_new: false })
    }

    /// The text that a server runs, without the guard.
    pub(super) fn shard_text(&self) -> &Bytes {
        self.sandbox.as_ref().map_or(self.source.text(), |sandbox| sandbox.text())
    }

    /// The digest of that text.
    pub(super) fn shard_digest(&self) -> &[u8] {
        self.sandbox.as_ref().map_or(&self.digest[..], |sandbox| sandbox.digest().as_bytes())
    }

    /// Whether other scripts have the same text at the shards. A shard that has it then does not show that this script was never flushed.
    pub(super) fn is_in_runner(&self) -> bool {
        self.sandbox.as_ref().is_some_and(|sandbox| sandbox.is_in_runner())
    }

    /// Whether the call `routed` should begin on copies. Keys with a group may give it all that it needs, whatever other calls did.
    pub(super) fn expects_copies(&self, services: &Services, routed: &Routed) -> bool {
        if !self.sandbox.as_ref().is_some_and(|sandbox| sandbox.has_just_roamed()) {
            return false;
        }
        if routed.keys.is_empty() {
            // With computed keys it can join a group. Otherwise a run on copies would find no more than a run in place.
            return !computed::names(&self.analysis, &routed.request, services.undeclared_keys_max()).is_empty();
        }
        routed.key_names().all(|key| services.upstreams.map().affinity().group(key).is_none())
    }

    /// Whether the call `routed` has a key to begin with. If not, a run in place is the cheapest way for a lone call to find one.
    pub(super) fn has_first_key(&self, services: &Services, routed: &Routed) -> bool {
        if !routed.keys.is_empty() {
            return true;
        }
        let names = computed::names(&self.analysis, &routed.request, services.undeclared_keys_max());
        names.first().is_some_and(|first| first.is_certain)
    }
}

impl Executor {
    /// Whether the call `routed` would begin on copies, because earlier calls of its script have needed them.
    pub(crate) fn begins_on_copies(&self, routed: &Routed) -> bool {
        let Some((digest, text)) = self.services.scripts.cache.known_text(routed.spec, &routed.request) else { return false };
        Script::of(self, routed, Source::script(text), digest).is_some_and(|script| script.expects_copies(&self.services, routed))
    }
}

impl Run {
    pub(super) fn first() -> Self {
        Self { hidden: 0, draws: Bytes::new(), may_start_again: true, follows_history: true }
    }

    /// The first run where the keys are, of a call that earlier calls have sent to copies in vain.
    pub(super) fn without_history() -> Self {
        Self { follows_history: false, ..Self::first() }
    }

    pub(super) fn in_transaction() -> Self {
        Self { may_start_again: false, ..Self::without_history() }
    }
}

impl ScriptCall {
    /// A call that can share a chain with other requests. `None` if it has no keys, needs copies, or has a text that this process does not know.
    pub(crate) fn new(executor: &Executor, routed: &Routed) -> Option<Self> {
        let script = Script::known(executor, routed)?;
        if routed.keys.is_empty() || script.expects_copies(&executor.services, routed) {
            return None;
        }
        Self::of(executor, script, routed.clone(), Run::first()).ok()
    }

    pub(super) fn of(executor: &Executor, script: Script, routed: Routed, run: Run) -> Result<Self, ExecError> {
        let services = &executor.services;
        let Run { hidden, draws, may_start_again, follows_history } = run;
        let expects_copies = follows_history && script.sandbox.as_ref().is_some_and(|sandbox| sandbox.has_roamed());
        let token = Token::random();
        let mut command = Routed { reach: script.reach, ..routed.clone() };
        let mut notes = None;
        if let Some(sandbox) = &script.sandbox {
            let participant = part::participant(&services.upstreams.map(), routed.place).ok_or(ExecError::Unreachable)?;
            let setting = Setting::new(token, hidden, routed.place.db, &participant).of(executor.caller.clone());
            let setting = Setting { may_start_again, expects_copies, draws, ..setting };
            command.request = sandbox.request(&routed.request, routed.keys.len(), false, &setting);
            if sandbox.notes_denials() || sandbox.leaves_notes(&routed.request) && !routed.keys.is_empty() {
                notes = routed_to(routed.place, Notes::request(&setting));
            }
        }
        let text = script.source.text();
        let analysis = &script.analysis;
        // With several shards, only a proof spares a call the sandbox.
        let reach = if script.sandbox.is_none() && services.scripts.cache.is_sharded() {
            Ok(script.reach)
        } else {
            proven_reach(analysis, &routed.request, services.upstreams.map().affinity())
        };
        let is_proven = reach.is_ok();
        let declares_computed_keys = hidden == 0 && reach == Ok(Reach::Keys) && !analysis.uses_only_keys();
        let is_confined = hidden == 0 && is_proven;
        services.counts.add(Counter::WayProvenCall, u64::from(is_confined && !analysis.uses_only_keys()));
        let writes = routed.writes() && !pause::says_no_writes(text);
        // In front of a single server, no sandbox keeps a script from other keys.
        if writes && !is_confined && !services.scripts.cache.is_sharded() {
            command.reach = Reach::All;
        }
        let publishes = may_publish(text, &routed.request);
        // Without notes its server publishes at once, which no lock can hide.
        let is_confined = is_confined && (!publishes || notes.is_some() || services.scripts.cache.is_sharded());
        let reads_clock = analysis.may_read_clock(&routed.request);
        let link = Link::of_script(Arc::clone(&script.guarded), command, notes, writes, reads_clock);
        Ok(Self { script, routed, hidden, expects_copies, token, link, is_confined, declares_computed_keys, publishes })
    }

    /// Whether its sandbox may stop it, because it needs other keys than those of its groups.
    pub(super) fn may_stray(&self) -> bool {
        let Some(sandbox) = &self.script.sandbox else { return false };
        let request = &self.routed.request;
        let has_proof = self.is_confined && !self.routed.keys.is_empty() && !self.script.source.is_function();
        // A sandbox that leaves no notes refuses a message.
        let may_lack_notes = self.script.analysis.may_publish(Some(request)) && !sandbox.leaves_notes(request);
        !has_proof || may_lack_notes
    }

    /// Whether it could as well run on copies, in a group of its pipeline. `redis.set_repl` would have no effect there, and a SET
    /// would notify subscribers of a `restore`.
    pub(crate) fn may_join_group(&self, services: &Services) -> bool {
        let writes = self.script.analysis.commands().is_some_and(|commands| commands.iter().any(|spec| spec.is_write()));
        let has_only_its_keys = self.is_confined && self.script.reach == Reach::Keys;
        writes
            && has_only_its_keys
            && self.link.writes()
            && !self.link.reads_clock()
            && !self.script.guarded.may_set_replication()
            && !services.engine.shards.abilities().may_notify
            && Ungrouped::of_request(&self.routed.request, self.routed.keys.len()).is_none()
    }

    /// The commands of its link without the guard, in a form that any proxy can run on any server.
    pub(crate) fn by_text(&self) -> Vec<Routed> {
        let mut commands = self.link.commands().to_vec();
        commands[0] = renamed(&commands[0], "EVAL", self.script.shard_text());
        commands
    }

    /// The same for a server that has just got the text.
    pub(super) fn by_digest(&self) -> Vec<Routed> {
        let mut commands = self.link.commands().to_vec();
        commands[0] = renamed(&commands[0], "EVALSHA", self.script.shard_digest());
        commands
    }

    /// Whether it is an EVALSHA of one of these `digests`.
    pub(super) fn is_among(&self, digests: &BTreeSet<Bytes>) -> bool {
        is_by_digest(self.routed.spec) && digests.contains(&self.script.digest)
    }

    /// Counts it among the `running` scripts until the result is dropped.
    pub(super) fn begin_running(&self, running: &Arc<Running>) -> Guard {
        let function = self.script.source.is_function().then_some(&self.routed.request);
        running.begin(self.routed.place.shard, !self.routed.keys.is_empty(), function)
    }

    /// Reads the `replies` to the commands of its link, and counts the run.
    pub(crate) fn read(&self, executor: &Executor, replies: &[Bytes], begun: Instant) -> Outcome {
        let (reply, remedy) = match &self.script.sandbox {
            Some(sandbox) => sandbox.read(&replies[0], self.token),
            None => (self.script.source.as_called(&replies[0]), None),
        };
        // A call that has declared its computed keys says nothing of the calls that cannot.
        if let Some(sandbox) = self.script.sandbox.as_ref().filter(|_| !self.declares_computed_keys) {
            sandbox.note_run(false);
        }
        executor.services.scripts.cache.usages.note(&self.routed.request, u64::from(remedy.is_none()), 1, begun.elapsed());
        if !self.is_confined && self.hidden == 0 {
            executor.services.scripts.note_proof(self.routed.spec, &self.routed.request);
        }
        let notes = replies.get(1).and_then(|notes| Notes::read(notes).ok());
        let answer = Answer { reply, messages: notes.map(|notes| notes.messages).unwrap_or_default() };
        let Some(remedy) = remedy else { return Outcome::Answered(answer) };
        let draws = self.token.draws(&replies[0]);
        let run = Run { hidden: self.hidden, draws, follows_history: self.expects_copies, ..Run::first() };
        let script = Script { is_new: false, ..self.script.clone() };
        Outcome::Strayed(Box::new(Strayed { script, routed: self.routed.clone(), run, remedy, refusal: answer }))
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
        services.scripts.cache.usages.note(&self.routed.request, 1, 0, Duration::ZERO);
        self.refusal
    }
}

/// Whether the `call` of the script `text` names a command that publishes.
pub(crate) fn may_publish(text: &[u8], call: &Request) -> bool {
    let names = |text: &[u8]| {
        memchr::memchr2_iter(b'b', b'B', text).any(|at| text.get(at..at + 5).is_some_and(|end| end.eq_ignore_ascii_case(b"blish")))
    };
    names(text) || call.args_from(3).any(|word| word.len() <= "spublish".len() && names(word))
}

/// `call` with another `verb` and another `name` of its script. It stays read-only if it is.
fn renamed(call: &Routed, verb: &str, name: &[u8]) -> Routed {
    let verb = if call.writes() { verb.to_owned() } else { format!("{verb}_RO") };
    let request = Request::new(&Vec::from_iter([verb.as_bytes(), name].into_iter().chain(call.request.args_from(2))));
    Routed { spec: command::lookup(&request).unwrap_or(call.spec), request, ..call.clone() }
}
