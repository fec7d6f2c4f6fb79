//! What all workers know about scripts without asking a shard, and the choice whether a call needs the sandbox.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use memchr::memmem;
use weft_copies::CrossShardCommand;
use weft_redis::acl::User;
use weft_redis::command::CommandSpec;
use weft_redis::command::script::Analysis;
use weft_redis::resp::Request;
use weft_routing::route::{Reach, Routed};
use weft_routing::slot_map::SlotMap;
use weft_scripts::sandbox::source::Source;
use weft_scripts::sandbox::{Caller, Sandbox, SandboxedScript, keys_of, proven_reach};
use weft_settings::affinity::Affinity;
use weft_settings::ways::Optimization;
use weft_txn::chain::Guarded;
use weft_txn::internal_keys;
use weft_txn::protocol::lua_text::ARGUMENTS;

use super::client_scripts::{ClientScript, ClientScripts};
use super::digest_map::DigestMap;
use super::functions::Libraries;
use super::resent::Resent;
use super::running::Running;
use super::texts::Texts;
use super::usage::Usages;
use super::{digest_of, is_by_digest, is_by_text};
use crate::clients::pause;

/// The scripts that the clients of this process have used.
#[derive(Debug)]
pub(crate) struct ScriptCache {
    pub(crate) texts: Texts,
    pub(crate) running: Arc<Running>,
    pub(crate) usages: Usages,
    pub(crate) resent: Resent,
    pub(super) libraries: Libraries,
    /// Each SCRIPT FLUSH shares this lock, and the retry of a write to the store takes it exclusively. So no retry undoes a flush.
    pub(super) flush_lock: tokio::sync::RwLock<()>,
    client_scripts: ClientScripts,
    /// Scripts inside the sandbox, without and with a check of their caller's ACL.
    sandboxed: [DigestMap<SandboxedScript>; 2],
    /// The texts of those sandboxes inside a lock check. Many scripts share the text of the runner.
    guarded_sandboxes: DigestMap<Guarded>,
    /// Confines a script to its keys and their groups. `None` in front of a single server, which has all keys.
    sharded_sandbox: RwLock<Option<Sandbox>>,
    /// Only hides weft's internal keys, and refuses to list or flush a shared server.
    single_server_sandbox: Sandbox,
    /// Other twemproxy pools have keys at the same servers.
    is_shared: bool,
}

/// A call that needs only a check of its locks.
pub(crate) struct ProvenCall {
    /// The digest of the client's text.
    pub(crate) digest: Bytes,
    pub(crate) script: Arc<ClientScript>,
    pub(crate) reach: Reach,
}

/// How a shard runs one call of a script.
pub(crate) enum CallMode {
    /// Without a sandbox. The reach says which locks the call has to respect.
    Direct(Arc<ClientScript>, Reach),
    /// Inside the sandbox.
    Sandboxed(Arc<SandboxedScript>),
}

impl ScriptCache {
    /// An empty cache for the shards of `map`. `is_shared` says whether other pools use them too.
    pub(crate) fn new(map: &SlotMap, is_shared: bool) -> Self {
        Self {
            texts: Texts::default(),
            running: Arc::default(),
            usages: Usages::default(),
            resent: Resent::default(),
            libraries: Libraries::default(),
            flush_lock: tokio::sync::RwLock::default(),
            client_scripts: ClientScripts::default(),
            sandboxed: Default::default(),
            guarded_sandboxes: DigestMap::default(),
            sharded_sandbox: RwLock::new(sharded_sandbox_for(map)),
            single_server_sandbox: if is_shared { Sandbox::shared() } else { Sandbox::alone() },
            is_shared,
        }
    }

    /// Adapts the sandbox to a new `map`, and drops the scripts that were built with the former one.
    pub(crate) fn follow(&self, map: &SlotMap) {
        let wanted = sharded_sandbox_for(map);
        let mut sandbox = self.sharded_sandbox.write().unwrap_or_else(PoisonError::into_inner);
        if *sandbox != wanted {
            *sandbox = wanted;
            self.clear_sandboxed();
        }
    }

    /// Whether keys may be on several servers. A cluster of one node counts, because it may grow at any moment.
    pub(crate) fn is_sharded(&self) -> bool {
        self.sharded_sandbox().is_some()
    }

    /// Whether every script may need a sandbox, so that no server may run one whose text weft has not seen.
    pub(crate) fn needs_all_texts(&self) -> bool {
        self.is_shared || self.is_sharded()
    }

    /// The digest and the text of the script that `request` calls, if a server has compiled it for this process before.
    pub(crate) fn known_text(&self, spec: &CommandSpec, request: &Request) -> Option<(Bytes, Bytes)> {
        if is_by_text(spec) {
            self.texts.entry(&digest_of(request.arg(1)))
        } else if is_by_digest(spec) {
            self.texts.entry(request.arg(1))
        } else {
            None
        }
    }

    /// Hot: the script of `call`, if that is no more than a write with keys. So the script is known, may write,
    /// publishes nothing, and provably keeps to its keys and their groups, and to the rights of a `restricted` user.
    pub(crate) fn proven_call(&self, call: &Routed, affinity: &Affinity, restricted: Option<&User>) -> Option<ProvenCall> {
        let request = &call.request;
        if !call.writes() || call.keys.is_empty() || keys_of(request) != Some(call.keys.len()) {
            return None;
        }
        let (digest, text) = self.known_text(call.spec, request)?;
        let script = self.client_scripts.get(&digest, &text).filter(|script| script.has_run_directly())?;
        let analysis = script.analysis();
        if pause::says_no_writes(&text) || analysis.may_publish(Some(request)) {
            return None;
        }
        if restricted.is_some_and(|user| needs_acl_check(user, analysis, call)) {
            return None;
        }
        let mut reach = proven_reach(analysis, request, affinity).ok()?;
        if !self.is_sharded() {
            reach = self.single_server_reach(analysis, request)?;
        }
        Some(ProvenCall { digest, script, reach })
    }

    /// Whether `request` is an EVALSHA of a script that this process does not know.
    pub(crate) fn lacks_text(&self, spec: &CommandSpec, request: &Request) -> bool {
        is_by_digest(spec) && self.texts.get(request.arg(1)).is_none()
    }

    /// Whether weft needs the text to run the call `request`. A single server that is not shared runs an unrestricted user's call by
    /// name, and any server rejects a call with a wrong number of keys.
    pub(crate) fn needs_text(&self, request: &Request, checks_acl: bool) -> bool {
        (self.needs_all_texts() || checks_acl) && keys_of(request).is_some()
    }

    /// Chooses how to run `call` of `source`, whose text has this `digest`. Only a restricted user has a `caller`.
    pub(crate) fn call_mode(&self, source: &Source, digest: &[u8], call: &Routed, caller: Option<&Caller>) -> CallMode {
        let request = &call.request;
        let checks_acl = caller.is_some();
        let script = self.client_scripts.get_or_analyse(digest, source.text());
        let analysis = script.analysis();
        let sandbox = self.sharded_sandbox();
        let direct = match &*sandbox {
            // The script that weft makes of a function uses names that only the sandbox defines.
            _ if source.is_function() => None,
            _ if caller.is_some_and(|caller| needs_acl_check(&caller.user, analysis, call)) => None,
            // The sandbox collects the messages, so that weft can publish them where the subscribers are.
            Some(_) if analysis.may_publish(Some(request)) => None,
            Some(sandbox) => proven_reach(analysis, request, sandbox.affinity()).ok(),
            // A restricted user who could write weft's records could have any command committed.
            None if checks_acl && may_name_internal_key(analysis, request) => None,
            None => self.single_server_reach(analysis, request),
        };
        match direct {
            Some(reach) => CallMode::Direct(script, reach),
            None => CallMode::Sandboxed(self.sandboxed(sandbox.as_ref(), source, digest, checks_acl).at(call.place.shard)),
        }
    }

    /// The analysis of the script `text`.
    pub(crate) fn analysis(&self, text: &[u8]) -> Arc<Analysis> {
        self.analysis_by(&digest_of(text), text)
    }

    /// The analysis of the script that `request` calls. `None` for a function, or if this process lacks the text.
    pub(crate) fn analysis_of_call(&self, spec: &CommandSpec, request: &Request) -> Option<Arc<Analysis>> {
        if is_by_text(spec) {
            return Some(self.analysis(request.arg(1)));
        }
        self.analysis_of_known(spec, request)
    }

    /// The same if a server has compiled the script for this process before.
    pub(crate) fn analysis_of_known(&self, spec: &CommandSpec, request: &Request) -> Option<Arc<Analysis>> {
        let (digest, text) = self.known_text(spec, request)?;
        Some(self.analysis_by(&digest, &text))
    }

    /// Wraps the text of `sandboxed` in the lock check of a chain.
    pub(crate) fn guarded_sandbox(&self, sandboxed: &SandboxedScript) -> Arc<Guarded> {
        let digest = sandboxed.digest().as_bytes();
        let text = sandboxed.text();
        self.guarded_sandboxes.get(digest).unwrap_or_else(|| self.guarded_sandboxes.insert(digest, text.len(), Guarded::new(text)))
    }

    /// Records whether `command`, which got `reply` on copies, needed more than the groups of its keys. That decides where its next call
    /// starts.
    pub(crate) fn note_run_on_copies(&self, command: &CrossShardCommand, reply: &[u8], affinity: &Affinity) {
        let Some(sandboxed) = self.sandboxed_script_of(command) else { return };
        sandboxed.note_run(command.has_left_its_groups(reply, affinity));
    }

    /// Records that `command` failed on copies. It may work on the keys themselves, so its next call starts there.
    pub(crate) fn note_failure_on_copies(&self, command: &CrossShardCommand) {
        if let Some(sandboxed) = self.sandboxed_script_of(command) {
            sandboxed.note_run(false);
        }
    }

    /// Forgets all scripts, for SCRIPT FLUSH.
    pub(super) fn clear(&self) {
        self.texts.clear();
        self.client_scripts.clear();
        self.guarded_sandboxes.clear();
        self.clear_sandboxed();
    }

    /// The reach of a `call` without a sandbox at a single server. `None` if the call could see weft's internal keys, or flush those of
    /// other pools.
    fn single_server_reach(&self, analysis: &Analysis, call: &Request) -> Option<Reach> {
        let needs_sandbox = analysis.may_look_around(Some(call))
            || memmem::find(call.bytes(), internal_keys::PREFIX).is_some()
            || self.is_shared && analysis.may_cover_all_keys(call);
        (!needs_sandbox).then_some(Reach::Groups)
    }

    fn clear_sandboxed(&self) {
        for scripts in &self.sandboxed {
            scripts.clear();
        }
    }

    /// Callers hold the guard until they have cached a sandboxed script. Otherwise it could outlive the rules that it was built for.
    fn sharded_sandbox(&self) -> RwLockReadGuard<'_, Option<Sandbox>> {
        self.sharded_sandbox.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn analysis_by(&self, digest: &[u8], text: &[u8]) -> Arc<Analysis> {
        Arc::clone(self.client_scripts.get_or_analyse(digest, text).analysis())
    }

    /// The sandboxed form of the script of `command`. `None` if no call of that script needs one.
    fn sandboxed_script_of(&self, command: &CrossShardCommand) -> Option<Arc<SandboxedScript>> {
        let source = command.source.as_ref()?;
        let checks_acl = command.caller.is_some();
        let sandbox = self.sharded_sandbox();
        if sandbox.is_none() && !checks_acl {
            return None;
        }
        let digest = digest_of(source.text());
        let analysis = self.analysis_by(&digest, source.text());
        let is_needed =
            source.is_function() || !analysis.uses_only_keys() || analysis.may_publish(None) || checks_acl && analysis.may_call();
        is_needed.then(|| self.sandboxed(sandbox.as_ref(), source, &digest, checks_acl))
    }

    fn sandboxed(&self, sharded: Option<&Sandbox>, source: &Source, digest: &[u8], checks_acl: bool) -> Arc<SandboxedScript> {
        let scripts = &self.sandboxed[usize::from(checks_acl)];
        let sandbox = sharded.unwrap_or(&self.single_server_sandbox);
        if let Some(known) = scripts.get(digest) {
            return known;
        }
        let script = sandbox.hold(source, self.analysis_by(digest, source.text()), checks_acl);
        scripts.insert(digest, script.text().len() + source.text().len(), script)
    }
}

/// Whether only the sandbox can keep `call` within the rights of `user`.
fn needs_acl_check(user: &User, analysis: &Analysis, call: &Routed) -> bool {
    analysis.may_call() && !(Optimization::Proofs.is_allowed() && user.may_run_script(analysis, &call.request, call.place.db))
}

/// Whether `call` may build the name of one of weft's internal keys.
fn may_name_internal_key(analysis: &Analysis, call: &Request) -> bool {
    let words = Vec::from_iter(call.args_from(ARGUMENTS));
    let Some((keys, args)) = keys_of(call).and_then(|count| words.split_at_checked(count)) else { return true };
    let Ok(names) = analysis.names(keys, args) else { return true };
    let prefix = internal_keys::PREFIX;
    names.iter().any(|name| name.text.starts_with(prefix) || name.is_prefix && prefix.starts_with(&name.text))
}

fn sharded_sandbox_for(map: &SlotMap) -> Option<Sandbox> {
    if map.is_one_server() { None } else { Some(Sandbox::new(map.affinity(), map.mode())) }
}
