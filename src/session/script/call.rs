//! A client's script as a link of a [chain](crate::txn::chain), which takes one round trip on a shared connection.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::{as_held, conduct, rerouted};
use crate::clients::pause;
use crate::clients::scripts::Called;
use crate::command::{CommandSpec, Origin};
use crate::resp::Request;
use crate::route::{Reach, Routed};
use crate::session::Context;
use crate::session::executor::Executor;
use crate::session::paused::or_detour;
use crate::txn::chain::{ChainTerms, Form, Link};
use crate::txn::compute::sandbox::notes::Notes;
use crate::txn::compute::sandbox::{SandboxedScript, Setting, Token};
use crate::txn::{ExecError, TxnId};
use crate::upstream::by_text;

/// The call of a script whose keys are at one participant.
pub(in crate::session) struct ScriptCall {
    /// As the client has sent it.
    routed: Routed,
    digest: Bytes,
    /// The script as a server runs it, without the guard.
    text: Bytes,
    sandbox: Option<(Arc<SandboxedScript>, Token)>,
    pub(in crate::session) link: Link,
    /// It will keep to its keys and their groups.
    pub(in crate::session) is_confined: bool,
    pub(in crate::session) publishes: bool,
    /// It can share a computation with others, and its keys are not known to be too large for that.
    pub(in crate::session) may_copy: bool,
}

/// The reply of a run that the sandbox has stopped and undone, and the token of that run.
pub(in crate::session) type FirstRun = (Bytes, Token);

/// A link of a chain, with what it takes to read its replies.
pub(in crate::session) enum Chained<'a> {
    Commands(Link),
    Script(&'a ScriptCall),
}

/// The links of a chain that have run.
#[derive(Default)]
pub(in crate::session) struct Ran {
    /// The client's replies, for each link.
    pub(in crate::session) replies: Vec<Vec<Bytes>>,
    /// What each link has published.
    pub(in crate::session) messages: Vec<Messages>,
    /// The script behind them, if it needs other keys.
    pub(in crate::session) strayed: Option<(Routed, FirstRun)>,
}

type Messages = Vec<[Bytes; 3]>;

impl Chained<'_> {
    pub(in crate::session) fn link(&self) -> &Link {
        match self {
            Self::Commands(link) => link,
            Self::Script(call) => &call.link,
        }
    }
}

impl ScriptCall {
    /// `None` for a function, for a script that this process has not seen before or that needs copies, and for one with no keys or very many.
    pub(in crate::session) fn new(executor: &Executor, routed: &Routed) -> Option<Self> {
        let (context, Routed { spec, request, place, keys, .. }) = (&executor.context, routed);
        (1..=KEYS_MAX).contains(&keys.len()).then_some(())?;
        let (digest, source) = context.known_text(spec, request)?;
        let called = context.scripts.called(spec.name, request, executor.caller.is_some());
        let is_literal = matches!(called, Called::Literally);
        let (call, notes, sandbox) = match called {
            Called::Unknown => return None,
            Called::AsItIs => (routed.clone(), None, None),
            Called::Literally => (Routed { reach: Reach::Keys, ..routed.clone() }, None, None),
            Called::SandboxedScript(held) if context.expects_copies(routed, &held) => return None,
            Called::SandboxedScript(held) => {
                let token = Token::random();
                let setting = Setting { may_start_again: true, ..context.setting(routed, token, 0).ok()?.of(executor.caller.clone()) };
                let notes = if held.leaves_notes(request) { Some(rerouted(*place, Notes::request(&setting))?) } else { None };
                (as_held(routed, &held, false, &setting).ok()?, notes, Some((held, token)))
            }
        };
        let (name, text) = sandbox.as_ref().map_or((&digest[..], &source), |(held, _)| (held.digest().as_bytes(), held.text()));
        let (chained, text) = (context.scripts.chained(name, text, &source), text.clone());
        let is_covered = || chained.origins.as_ref().is_some_and(|all| all.iter().all(|one| context.covers(routed, *one)));
        // In front of a single server, a script needs no sandbox to use any key.
        let is_confined = is_literal || sandbox.as_ref().is_none_or(|(held, _)| !held.has_strayed()) && is_covered();
        let publishes = notes.is_some() && may_publish(&source, request);
        let may_copy = chained.is_simple && !publishes && sandbox.as_ref().is_none_or(|(held, _)| !held.is_costly_on_copies());
        let link = Link::of_script(Arc::clone(&chained.guarded), call, notes, routed.writes() && !pause::says_no_writes(&source));
        Some(Self { routed: routed.clone(), digest, text, sandbox, link, is_confined, publishes, may_copy })
    }

    /// The commands of its link for a record, from which any proxy can run them on any server.
    pub(in crate::session) fn by_text(&self) -> Vec<Routed> {
        let mut commands = self.link.commands().to_vec();
        if commands[0].spec.name.starts_with("evalsha") {
            commands[0].request = by_text(&commands[0].request, &self.text);
        }
        commands
    }

    /// The client's reply and the script's messages, from the `replies` to the commands of its link.
    ///
    /// # Errors
    /// The script has changed nothing, and needs other keys.
    pub(in crate::session) fn read(
        &self,
        executor: &Executor,
        replies: &[Bytes],
        begun: Instant,
    ) -> Result<(Bytes, Messages), Box<(Routed, FirstRun)>> {
        let mut reply = replies[0].clone();
        if let Some((held, token)) = &self.sandbox {
            let (read, None) = held.read(&reply, *token) else { return Err(Box::new((self.routed.clone(), (reply, *token)))) };
            held.note(conduct(None));
            reply = read;
        }
        executor.context.scripts.usages.note(&self.routed.request, 1, 1, begun.elapsed());
        Ok((reply, replies.get(1).and_then(|notes| Notes::read(notes).ok()).map(|notes| notes.messages).unwrap_or_default()))
    }
}

impl Executor {
    /// Runs a script whose keys are at one participant.
    pub(in crate::session) async fn script(&self, mut routed: Routed) -> Result<Bytes, ExecError> {
        let context = &self.context;
        let Some(call) = ScriptCall::new(self, &routed) else { return Box::pin(self.script_after(routed, None)).await };
        let chain = async |_: &mut Routed| {
            let is_paused =
                async || (!call.link.writes() && context.is_paused(call.routed.place, self.proto).await).then(|| Ok(Ran::default()));
            or_detour(pin!(self.advance(&[Chained::Script(&call)], None, Form::Digest)), is_paused).await
        };
        let mut ran = match context.writing(&mut routed, chain).await {
            // No chain runs on a full server, but the script alone may.
            Err(ExecError::Refused(_)) => Ran::default(),
            ran => ran?,
        };
        context.pass_on(ran.messages.concat(), self.caller.as_deref()).await;
        match ran.replies.pop().and_then(|mut replies| replies.pop()) {
            Some(reply) => Ok(reply),
            None => Box::pin(self.script_after(routed, ran.strayed.map(|(_, run)| run))).await,
        }
    }

    /// Sends the links of `chain` until the first has run.
    pub(in crate::session) async fn advance(&self, chain: &[Chained<'_>], holder: Option<TxnId>, form: Form) -> Result<Ran, ExecError> {
        let (context, links, begun) = (&self.context, Vec::from_iter(chain.iter().map(Chained::link)), Instant::now());
        let (running, shard) = (&context.scripts.running, links[0].commands()[0].place.shard);
        let terms = ChainTerms { holder, proto: self.proto, form, needs_own_conn: running.is_long_at(shard, self.begun) };
        let _running = chain.iter().any(|link| matches!(link, Chained::Script(_))).then(|| running.begin(shard, true, None));
        let mut all = context.engine.advance(&links, terms).await?;
        if all.is_empty() {
            if let Chained::Script(call) = &chain[0]
                && let Some(reply) = Box::pin(self.recall(call)).await
            {
                return Ok(Ran { replies: vec![vec![reply]], messages: vec![Vec::new()], strayed: None });
            }
            all = Box::pin(context.engine.advance(&links, ChainTerms { form: Form::Text, ..terms })).await?;
        }
        if all.is_empty() {
            return Err(ExecError::OutcomeUnknown);
        }
        running.note_progress(shard);
        let mut ran = Ran::default();
        for (link, replies) in chain.iter().zip(all) {
            let (replies, messages) = match link {
                Chained::Commands(_) => (replies, Vec::new()),
                Chained::Script(call) => match call.read(self, &replies, begun) {
                    Ok((reply, messages)) => (vec![reply], messages),
                    // It has passed no baton, so only reads have run behind it.
                    Err(strayed) => return Ok(Ran { strayed: Some(*strayed), ..ran }),
                },
            };
            ran.replies.push(replies);
            ran.messages.push(messages);
        }
        Ok(ran)
    }

    /// A shard lacks the script of `call`, so a client may have sent SCRIPT FLUSH through another proxy. Returns the reply if that ends the call.
    async fn recall(&self, call: &ScriptCall) -> Option<Bytes> {
        let (context, is_by_digest) = (&self.context, call.routed.spec.name.starts_with("evalsha"));
        if is_by_digest && context.knows_script(&call.digest).await {
            return None;
        }
        context.scripts.forget(&call.digest);
        context.note_script_unless_paused(&call.routed).await;
        is_by_digest.then(|| format!("-{}\r\n", crate::resp::error_reply::NOSCRIPT).into())
    }
}

impl Context {
    /// The digest and the text of the script that `request` calls, if a server has compiled it for this process before.
    pub(in crate::session) fn known_text(&self, spec: &CommandSpec, request: &Request) -> Option<(Bytes, Bytes)> {
        let digest: Bytes = match spec.name {
            "eval" | "eval_ro" => sha1_smol::Sha1::from(request.arg(1)).digest().to_string().into(),
            "evalsha" | "evalsha_ro" => request.arg(1).to_ascii_lowercase().into(),
            _ => return None,
        };
        self.scripts.body(&digest).map(|text| (digest, text))
    }

    /// Whether the keys of `script` and their groups have all names of this `origin`.
    fn covers(&self, script: &Routed, Origin { is_key, number, is_prefix }: Origin) -> bool {
        let (map, skipped) = (self.upstreams.map(), if is_key { 0 } else { script.keys.len() });
        // Without that argument, the script fails before it names a key.
        let Some(name) = number.checked_sub(1).and_then(|index| script.request.args_from(3).nth(skipped + index)) else { return true };
        let group = map.affinity().group(name);
        script.key_names().any(|key| key == name && !is_prefix || group.is_some() && map.affinity().group(key) == group)
    }
}

/// Whether the `call` of the script `text` names a command that publishes.
pub(in crate::session) fn may_publish(text: &[u8], call: &Request) -> bool {
    let names = |text: &[u8]| {
        memchr::memchr2_iter(b'b', b'B', text).any(|at| text.get(at..at + 5).is_some_and(|end| end.eq_ignore_ascii_case(b"blish")))
    };
    names(text) || call.args_from(3).any(|word| word.len() <= "spublish".len() && names(word))
}

/// A chain checks all locks of a link in one call.
const KEYS_MAX: usize = 128;
