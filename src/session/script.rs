//! Users' scripts whose keys are at one place, alone and in a transaction.
//!
//! Before a single server, scripts run there unchanged. Before several shards, a script that may make up key names runs in a sandbox that
//! restricts it to its own keys ([`sandbox`]). A cluster needs that too. The node with the script's slot has thousands of other slots, and
//! would let it use keys there without a check of their locks.
//!
//! weft sends a sandboxed script as EVALSHA of its text with the shim in front. The shard learns that text from an EVAL. Clients still use
//! the script's own digest. All this needs the text, which all proxies [store](super::all_shards) for each other. A function becomes a
//! script ([`source`]). weft asks the shard for its text with each call.
//!
//! When the sandbox refuses something, the script's writes are undone, and it runs again. If it needed a key that has a group, it runs with
//! that key where the group is. Its further keys will be of that group. Without a group, or with keys at several places, it runs on copies.
//! There it finds out about all further keys at once.
//!
//! In a transaction, a script cannot start again: the other commands have run, and the refusal is its reply. So the whole transaction
//! runs on copies, if that is possible. The exception is a script that has always found everything where its keys are, if these keys have
//! groups or are too large to copy each time.

pub(super) mod call;
mod running_scripts;
pub(super) mod views;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};

use self::call::FirstRun;
use super::Context;
use super::executor::Executor;
use super::paused::{as_read_only, or_detour};
use super::queue::Queue;
use super::rescue;
use crate::clients::pause;
use crate::clients::scripts::Called;
use crate::command::{self, CommandSpec, Handling};
use crate::resp::{Proto, Request, Value};
use crate::route::{self, Place, Reach, Route, Routed};
use crate::topology::ShardId;
use crate::txn::compute::CrossShardCommand;
use crate::txn::compute::sandbox::notes::Notes;
use crate::txn::compute::sandbox::source::{self, Source};
use crate::txn::compute::sandbox::{self, Conduct, Remedy, SandboxedScript, Setting, Token};
use crate::txn::{ExecError, part};
use crate::upstream;

/// How a script has ended at the participant of its declared keys.
enum Ended {
    Answered(Bytes),
    /// It has changed nothing, and has to run on copies of its keys.
    NeedsCopies(Box<CrossShardCommand>),
    /// It has not run, because it is known to need copies.
    Skipped,
}

impl Executor {
    /// Runs a script outside a chain, perhaps after a `first` run in one.
    pub(super) async fn script_after(&self, mut routed: Routed, first: Option<FirstRun>) -> Result<Bytes, ExecError> {
        let (begun, declared) = (Instant::now(), routed.keys.len());
        if declared == 0 {
            routed.place = Box::pin(self.context.engine.shards.place_without_keys(routed.place)).await;
        }
        let ended = self.context.writing(&mut routed, async |routed| self.script_at_one(routed, first).await).await;
        if !matches!(ended, Ok(Ended::Skipped))
            && !matches!(&ended, Ok(Ended::Answered(reply)) if reply.starts_with(b"-NOSCRIPT") || reply.starts_with(b"-ERR Function not found"))
        {
            // Each further key has cost a run.
            let (calls, runs) = (u64::from(!matches!(ended, Ok(Ended::NeedsCopies(_)))), 1 + routed.keys.len() - declared);
            self.context.scripts.usages.note(&routed.request, calls, runs as u64, begun.elapsed());
        }
        let command = match ended? {
            Ended::Answered(reply) => return Ok(reply),
            Ended::NeedsCopies(command) => *command,
            Ended::Skipped => routed.into(),
        };
        self.compute(Ok(command)).await
    }

    async fn script_at_one(&self, routed: &mut Routed, first: Option<FirstRun>) -> Result<Ended, ExecError> {
        let context = &self.context;
        Ok(Ended::Answered(match context.called(routed, self.caller.is_some()).await? {
            Called::SandboxedScript(held) => return self.held_script(routed, &held, first).await,
            Called::AsItIs => self.bare_script(routed.clone()).await?,
            Called::Literally => self.bare_script(Routed { reach: Reach::Keys, ..routed.clone() }).await?,
            Called::Unknown => context.engine.single(as_unknown(routed.clone()), self.proto, context.is_strict()).await?,
        }))
    }

    /// Calls a script. If the shard has lost it, nothing has run, so weft loads it and calls it again. It asks the shard whether that is
    /// so, because a script may itself answer NOSCRIPT.
    async fn bare_script(&self, routed: Routed) -> Result<Bytes, ExecError> {
        let (context, proto, strict) = (&self.context, self.proto, self.context.is_strict());
        let _running = self.context.scripts.running.begin(routed.place.shard, !routed.keys.is_empty(), None);
        let result = context.single_script(&routed, proto, strict).await;
        match &result {
            Ok(reply)
                if reply.starts_with(b"-NOSCRIPT")
                    && let Some(reloaded @ (Reloaded::Cached | Reloaded::Refused(_))) = self.reload_script(&routed).await =>
            {
                context.single_script(&reloaded.call(&routed)?, proto, strict).await
            }
            Ok(reply) if is_loaded_by(reply) => {
                context.note_script_unless_paused(&routed).await;
                result
            }
            Err(ExecError::Refused(error)) if is_out_of_memory(error) => self.script_by_text(routed).await,
            _ => result,
        }
    }

    /// Calls a script or function by its text, after the server refused it inside MULTI because its memory is full. By its text it can run
    /// without MULTI.
    async fn script_by_text(&self, routed: Routed) -> Result<Bytes, ExecError> {
        let (engine, proto, strict) = (&self.context.engine, self.proto, self.context.is_strict());
        let Some(source) = self.context.source(&routed.clone().into()).await? else {
            return engine.single(as_unknown(routed), proto, strict).await;
        };
        let verb: &[u8] = if routed.spec.name.ends_with("_ro") { b"EVAL_RO" } else { b"EVAL" };
        let words: Vec<&[u8]> = [verb, source.text()].into_iter().chain(routed.request.args_from(2)).collect();
        let by_text = rerouted(routed.place, Request::new(&words)).ok_or(ExecError::Unreachable)?;
        let by_text = Routed { keys: routed.keys.clone(), reach: routed.reach, ..by_text };
        Ok(source.as_called(&engine.single(by_text, proto, strict).await?))
    }

    /// Runs a script in a sandbox that allows its keys, and those that it turns out to need.
    async fn held_script(&self, routed: &mut Routed, held: &SandboxedScript, mut first: Option<FirstRun>) -> Result<Ended, ExecError> {
        let context = &self.context;
        let (declared, limit) = (routed.keys.len(), context.undeclared_keys_max());
        if first.is_none() && context.expects_copies(routed, held) {
            return Ok(Ended::Skipped);
        }
        let mut draws = Bytes::new();
        loop {
            let (hidden, token) = (routed.keys.len() - declared, first.as_ref().map_or_else(Token::random, |(_, token)| *token));
            let (reply, messages) = match first.take() {
                Some((reply, _)) => (reply, Vec::new()),
                None => self.run_held(routed, held, hidden, token, draws).await?,
            };
            draws = token.draws(&reply);
            let (reply, remedy) = held.read(&reply, token);
            held.note(conduct(remedy.as_ref()));
            let may_help = |remedy: &Remedy| match remedy {
                Remedy::Key(key) => hidden < limit && !route::is_internal(key),
                Remedy::Copies => limit > 0,
            };
            let Some(remedy) = remedy.filter(may_help) else {
                if is_loaded_by(&reply) {
                    context.note_script_unless_paused(routed).await;
                }
                context.pass_on(messages, self.caller.as_deref()).await;
                return Ok(Ended::Answered(reply));
            };
            let more = if let Remedy::Key(key) = remedy { vec![key] } else { Vec::new() };
            let (spec, request) = (routed.spec, sandbox::with_hidden(&routed.request, routed.keys.len(), &more));
            let map = context.upstreams.map();
            let keys = match route::route(&map, self.db, spec, &request) {
                Ok(Route::One(next)) if more.iter().any(|key| map.affinity().group(key).is_some()) => {
                    *routed = next;
                    continue;
                }
                Ok(Route::One(next)) => next.keys.iter().map(|key| (*key, next.place)).collect(),
                Ok(Route::Several(keys)) => keys,
                Err(error) => return Err(ExecError::Rejected(rescue::route(&error, spec))),
            };
            let spread = context.spread(spec, &request, self.db, &keys).map_err(ExecError::Rejected)?;
            return Ok(Ended::NeedsCopies(Box::new(spread.hiding(hidden + more.len()).repeating(&draws))));
        }
    }

    /// The reply of a sandboxed script, and what it has published. In the same step the shard tells whether it has the script.
    async fn run_held(
        &self,
        routed: &Routed,
        held: &SandboxedScript,
        hidden: usize,
        token: Token,
        draws: Bytes,
    ) -> Result<(Bytes, Vec<[Bytes; 3]>), ExecError> {
        let (engine, proto, strict) = (&self.context.engine, self.proto, self.context.is_strict());
        let function = is_function(routed.spec).then_some(&routed.request);
        let _running = self.context.scripts.running.begin(routed.place.shard, !routed.keys.is_empty(), function);
        let setting = Setting { may_start_again: true, draws, ..self.context.setting(routed, token, hidden)?.of(self.caller.clone()) };
        // A script without keys needs no transaction, which a server with a full memory would refuse.
        if routed.keys.is_empty() && !held.notes_denials() {
            return Ok((self.context.single_script(&as_held(routed, held, true, &setting)?, proto, strict).await?, Vec::new()));
        }
        let notes = match held.leaves_notes(&routed.request) {
            true => Some(rerouted(routed.place, Notes::request(&setting)).ok_or(ExecError::Unreachable)?),
            false => None,
        };
        let exists = rerouted(routed.place, Request::new(&["SCRIPT", "EXISTS", held.digest()])).ok_or(ExecError::Unreachable)?;
        for by_text in [false, true] {
            // If the shard has lost the script, a client may have sent SCRIPT FLUSH through another proxy.
            if by_text && routed.spec.name.starts_with("evalsha") && !self.context.knows_script(routed.request.arg(1)).await {
                self.context.scripts.forget(routed.request.arg(1));
                return Ok((engine.single(as_unknown(routed.clone()), proto, strict).await?, Vec::new()));
            }
            let commands: Vec<Routed> =
                [exists.clone(), as_held(routed, held, by_text, &setting)?].into_iter().chain(notes.clone()).collect();
            let detour = async || {
                (!routed.writes() || pause::says_no_writes(held.text())).then_some(())?;
                self.context.detour(&commands.iter().map(as_read_only).collect::<Option<Vec<_>>>()?, proto).await.map(Ok)
            };
            let replies = or_detour(pin!(engine.batch(&commands, proto)), detour).await;
            let replies = match replies {
                // While its memory is full, the server refuses all scripts inside MULTI. By its text this one can run without MULTI.
                Err(ExecError::Refused(error)) if is_out_of_memory(&error) && !by_text => continue,
                Err(ExecError::Refused(error)) if is_out_of_memory(&error) => {
                    let mut replies = vec![Bytes::new()];
                    for command in commands.into_iter().skip(1) {
                        replies.push(engine.single(command, proto, strict).await?);
                    }
                    replies
                }
                replies => replies?,
            };
            if let [found, reply, notes @ ..] = &replies[..]
                && (by_text || found.as_ref() != b"*1\r\n:0\r\n")
            {
                let notes = notes.first().map(Notes::read).transpose()?.unwrap_or_default();
                return Ok((reply.clone(), notes.messages));
            }
        }
        Err(ExecError::OutcomeUnknown)
    }

    /// Prepares the scripts among `commands`, which belong to a transaction. Rewrites their calls for the shards, and loads scripts that
    /// are called by digest.
    ///
    /// After the transaction has run it would be too late. NOSCRIPT would be one of the replies, and the other commands would have run.
    pub(super) async fn prepare_scripts(&self, commands: &mut Vec<Routed>) -> Result<Brought, ExecError> {
        let (mut brought, mut reloaded, token) = (Vec::new(), Vec::new(), Token::random());
        for command in commands.iter_mut().filter(|command| command.is_script()) {
            // A function runs as a script, but must outlive a SCRIPT FLUSH before the transaction. So its text travels with the call.
            let by_text = !command.spec.name.starts_with("evalsha");
            let called = self.context.called(command, self.caller.is_some()).await?;
            if matches!(called, Called::Literally) {
                command.reach = Reach::Keys;
            }
            match called {
                Called::AsItIs | Called::Literally if command.spec.name.starts_with("evalsha") => reloaded.push(command.clone()),
                Called::AsItIs | Called::Literally => {}
                Called::Unknown => *command = as_unknown(command.clone()),
                Called::SandboxedScript(held) => {
                    *command = as_held(command, &held, by_text, &self.context.setting(command, token, 0)?.of(self.caller.clone()))?;
                    brought.push((command.clone(), held));
                }
            }
        }
        reloaded.sort_by(|one, other| (one.place, one.request.arg(1)).cmp(&(other.place, other.request.arg(1))));
        reloaded.dedup_by(|one, other| (one.place, one.request.arg(1)) == (other.place, other.request.arg(1)));
        let mut results = join_all(reloaded.iter().map(|command| self.reload_script(command))).await;
        let mut by_digest: Vec<_> = brought.iter().filter(|(command, _)| command.spec.name.starts_with("evalsha")).collect();
        by_digest.sort_by_key(|(command, held)| (command.place, held.digest()));
        by_digest.dedup_by_key(|(command, held)| (command.place, held.digest()));
        let loads = by_digest.iter().map(|(command, held)| self.load_script(command.place, held.digest().as_bytes(), held.text()));
        results.extend(join_all(loads).await);
        for (call, result) in reloaded.iter().chain(by_digest.iter().map(|(command, _)| command)).zip(results) {
            let Some(result) = result else { continue };
            let is_alike = |other: &Routed| other.spec.name.starts_with("evalsha") && other.request.arg(1) == call.request.arg(1);
            for command in commands.iter_mut().filter(|command| is_alike(command)) {
                *command = result.call(command)?;
            }
        }
        let count = commands.len();
        let publishing = brought
            .iter()
            .filter(|(command, held)| held.leaves_notes(&command.request) && !command.keys.is_empty() || held.notes_denials());
        for place in publishing.map(|(command, _)| command.place).collect::<BTreeSet<Place>>() {
            let participant = part::participant(&self.context.upstreams.map(), place).ok_or(ExecError::Unreachable)?;
            let notes = Notes::request(&Setting::new(token, 0, place.db, &participant));
            commands.push(rerouted(place, notes).ok_or(ExecError::Unreachable)?);
        }
        let map = self.context.upstreams.map();
        let is_grouped = |command: &Routed| !command.keys.is_empty() && command.key_names().all(|key| map.affinity().group(key).is_some());
        let may_roam = !map.is_one_server() && brought.iter().any(|(command, held)| !(held.is_trusted() && is_grouped(command)));
        let held: Vec<_> = brought.into_iter().map(|(_, held)| held).collect();
        Ok(Brought { commands: if held.is_empty() { Vec::new() } else { commands[..count].to_vec() }, held, token, may_roam })
    }
}

/// What a run where its keys are has shown of a script, by the `remedy` that it needs.
fn conduct(remedy: Option<&Remedy>) -> Conduct {
    if remedy.is_some() { Conduct::Strayed } else { Conduct::Kept }
}

/// Whether a server has refused a command with `error` because its memory is full.
fn is_out_of_memory(error: &[u8]) -> bool {
    error.starts_with(b"-OOM ")
}

/// Whether a server caches the script of an EVAL that it has answered with `reply`. It does unless the script did not compile.
pub(super) fn is_loaded_by(reply: &[u8]) -> bool {
    !reply.starts_with(b"-ERR Error compiling script")
}

/// The sandboxed scripts among the commands of a transaction, in their order, and the token that marks their refusals.
pub(super) struct Brought {
    held: Vec<Arc<SandboxedScript>>,
    /// All commands, as they were sent to the shards. Empty if no script is sandboxed.
    commands: Vec<Routed>,
    token: Token,
    /// A script may need keys of other places. In a transaction it cannot start again.
    pub(super) may_roam: bool,
}

impl Brought {
    /// Rewrites `replies`, those of the commands, for the client. Returns what the scripts have published.
    pub(super) fn read(&self, replies: &mut Vec<Bytes>) -> Vec<[Bytes; 3]> {
        if self.held.is_empty() {
            return Vec::new();
        }
        let mut held = self.held.iter().peekable();
        for (command, reply) in self.commands.iter().zip(replies.iter_mut()) {
            let name = |held: &&Arc<SandboxedScript>| [held.digest().as_bytes(), held.text()].contains(&command.request.arg(1));
            if command.is_script()
                && let Some(held) = held.next_if(name)
            {
                let (read, remedy) = held.read(reply, self.token);
                held.note(conduct(remedy.as_ref()));
                *reply = read;
            }
        }
        let notes = replies.split_off(self.commands.len().min(replies.len()));
        notes.iter().filter_map(|notes| Notes::read(notes).ok()).flat_map(|notes| notes.messages).collect()
    }
}

/// `routed`, a call of a script, as the call of its sandboxed form.
fn as_held(routed: &Routed, held: &SandboxedScript, by_text: bool, setting: &Setting) -> Result<Routed, ExecError> {
    let request = held.request(&routed.request, routed.keys.len(), by_text, setting);
    let command = rerouted(routed.place, request).ok_or(ExecError::Unreachable)?;
    Ok(Routed { keys: routed.keys.clone(), ..command })
}

/// `routed`, a call of a script whose text weft lacks, as the call of a script that no server has.
fn as_unknown(routed: Routed) -> Routed {
    let words: Vec<&[u8]> = [routed.request.arg(0), sandbox::NOBODY.as_bytes()].into_iter().chain(routed.request.args_from(2)).collect();
    Routed { request: Request::new(&words), ..routed }
}

/// `request`, which names no keys, sent to `place`.
fn rerouted(place: Place, request: Request) -> Option<Routed> {
    let spec = command::lookup(&request).ok()?;
    Some(Routed { spec, request, place, keys: command::Keys::new(), reach: spec.into() })
}

impl Context {
    /// Learns the scripts that the transaction `queue` brings by EVAL or SCRIPT LOAD before it calls them by digest. Returns the digests of
    /// those that weft did not know.
    ///
    /// A server caches such a script while it runs the transaction. Here other shards may have to run it, so all of them get it before.
    pub(super) async fn learn_own_scripts(&self, queue: &Queue) -> Vec<Bytes> {
        if !queue.commands().any(|(spec, _)| spec.handling == Handling::Script) {
            return Vec::new();
        }
        let commands: Vec<_> = queue.commands().collect();
        let (mut called, mut learnt, mut loads) = (Vec::new(), Vec::new(), Vec::new());
        // From the end: a call before the script's text answers NOSCRIPT.
        for (spec, request) in commands.into_iter().rev() {
            let text = match spec.name {
                "evalsha" | "evalsha_ro" => {
                    called.push(request.arg(1).to_ascii_lowercase());
                    continue;
                }
                "eval" | "eval_ro" if !called.is_empty() => request.arg(1),
                "script|load" if !called.is_empty() => request.arg(2),
                _ => continue,
            };
            let digest = sha1_smol::Sha1::from(text).digest().to_string();
            if called.iter().any(|called| *called == digest.as_bytes())
                && let Some(digest) = self.scripts.note(spec.name, request)
            {
                learnt.push(digest);
                loads.push(Request::new(&[&b"SCRIPT"[..], b"LOAD", text]));
            }
        }
        // A shard that is left out gets a script when a call for it is prepared.
        join_all(loads.iter().map(|load| self.engine.shards.answering_shards(load, Proto::Resp2))).await;
        learnt
    }

    /// Whether `routed`, a call of `held`, should begin on copies. Keys with a group may give it all that it needs, whatever others did.
    fn expects_copies(&self, routed: &Routed, held: &SandboxedScript) -> bool {
        let has_no_group = |key| self.upstreams.map().affinity().group(key).is_none();
        held.has_just_roamed() && !routed.keys.is_empty() && routed.key_names().all(has_no_group)
    }

    /// The sandbox's parameters for the script of `routed`, whose last `hidden` keys are undeclared.
    fn setting(&self, routed: &Routed, token: Token, hidden: usize) -> Result<Setting, ExecError> {
        let participant = part::participant(&self.upstreams.map(), routed.place).ok_or(ExecError::Unreachable)?;
        Ok(Setting::new(token, hidden, routed.place.db, &participant))
    }

    /// How `routed` calls its script or function. If `is_checked`, its caller may not do everything.
    async fn called(&self, routed: &Routed, is_checked: bool) -> Result<Called, ExecError> {
        if matches!(routed.spec.name, "eval" | "eval_ro") && self.scripts.are_held() {
            self.learn_all(command::questions(routed.request.arg(1))).await;
        }
        if !(is_function(routed.spec) && self.scripts.holds(&routed.request, is_checked)) {
            let (name, request) = (routed.spec.name, &routed.request);
            return Ok(match self.scripts.called(name, request, is_checked) {
                Called::Unknown if self.script_text(request.arg(1)).await?.is_some() => self.scripts.called(name, request, is_checked),
                called => called,
            });
        }
        let source = self.function(routed.place.shard, routed.request.arg(1)).await?;
        Ok(source.map_or(Called::Unknown, |source| self.scripts.called_as(&source, is_checked)))
    }

    /// The present text of the function `name` on `shard`. Another weft may have reloaded its library.
    pub(super) async fn function(&self, shard: ShardId, name: &[u8]) -> Result<Option<Source>, ExecError> {
        let library = self.scripts.library_of(name);
        let of_all = Request::new(&["FUNCTION", "LIST", "WITHCODE"]);
        let of_one = library.map(|library| Request::new(&[&b"FUNCTION"[..], b"LIST", b"LIBRARYNAME", &library, b"WITHCODE"]));
        for request in of_one.into_iter().chain([of_all]) {
            let detour =
                async || self.detour(&[rerouted(Place { shard, slot: None, db: 0 }, request.clone())?], Proto::Resp2).await?.pop().map(Ok);
            let reply = or_detour(pin!(self.engine.shards.one_shard(shard, &request, 0, Proto::Resp2)), detour).await?;
            let list = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
            if list.error().is_some() {
                return Err(ExecError::Refused(reply));
            }
            if let Some((library, source)) = source::function(&list, name) {
                self.scripts.note_library(name, library);
                return Ok(Some(source));
            }
        }
        Ok(None)
    }
}

/// Whether `spec` calls functions.
pub(super) fn is_function(spec: &CommandSpec) -> bool {
    matches!(spec.name, "fcall" | "fcall_ro")
}

/// What has become of a script that a shard had lost.
enum Reloaded {
    /// The shard has it again.
    Cached,
    /// The shard has not loaded this text, perhaps because it is full, so each call has to bring it.
    Refused(Bytes),
    /// The shard has not told whether it lacks this text. A call that is still to run brings it.
    Unanswered(Bytes),
}

impl Reloaded {
    /// `routed`, a call of the script by its digest, in the form that its shard can run.
    fn call(&self, routed: &Routed) -> Result<Routed, ExecError> {
        let (Self::Refused(text) | Self::Unanswered(text)) = self else { return Ok(routed.clone()) };
        let call = rerouted(routed.place, upstream::by_text(&routed.request, text)).ok_or(ExecError::Unreachable)?;
        Ok(Routed { keys: routed.keys.clone(), reach: routed.reach, ..call })
    }
}

impl Executor {
    /// Loads the script that `routed` calls into the shards, if its shard has lost it and weft has the text.
    async fn reload_script(&self, routed: &Routed) -> Option<Reloaded> {
        let digest = routed.request.arg(1);
        match self.context.scripts.body(digest) {
            Some(body) if self.context.knows_script(digest).await => self.load_script(routed.place, digest, &body).await,
            _ => None,
        }
    }

    /// Loads `text`, whose digest is `digest`, into the shards that answer, if the shard of `place` lacks it.
    async fn load_script(&self, place: Place, digest: &[u8], text: &[u8]) -> Option<Reloaded> {
        let exists = Request::new(&[&b"SCRIPT"[..], b"EXISTS", digest]);
        match self.context.engine.shards.one_shard(place.shard, &exists, 0, Proto::Resp2).await.as_deref() {
            Ok(b"*1\r\n:0\r\n") => {}
            Ok(_) => return None,
            Err(_) => return Some(Reloaded::Unanswered(Bytes::copy_from_slice(text))),
        }
        let load = Request::new(&[&b"SCRIPT"[..], b"LOAD", text]);
        let shards = &self.context.engine.shards;
        let load_at = async |shard| match shards.one_shard(shard, &load, 0, Proto::Resp2) {
            loading if shard == place.shard => loading.await,
            loading => Ok(shards.unless_silent(shard, loading).await.unwrap_or_default()),
        };
        let loaded = try_join_all(self.context.upstreams.map().ids().map(load_at)).await;
        let is_cached = loaded.is_ok_and(|replies| !replies.iter().any(|reply| is_out_of_memory(reply)));
        Some(if is_cached { Reloaded::Cached } else { Reloaded::Refused(Bytes::copy_from_slice(text)) })
    }
}
