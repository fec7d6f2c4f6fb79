//! What all workers know about scripts without asking a shard.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use weft_redis::command::CommandSpec;
use weft_redis::resp::Request;
use weft_routing::slot_map::SlotMap;
use weft_scripts::Script;
use weft_scripts::plan::Deployment;
use weft_scripts::sandbox::source::Source;
use weft_scripts::sandbox::{Sandbox, Scope, keys_of};

use super::functions::Libraries;
use super::running::Running;
use super::table::ScriptTable;
use super::usage::Usages;
use super::{digest_of, is_by_digest, is_by_text};

/// The scripts that the clients of this process have used.
#[derive(Debug)]
pub(crate) struct ScriptCache {
    pub(crate) table: ScriptTable,
    pub(crate) running: Arc<Running>,
    pub(crate) usages: Usages,
    pub(super) libraries: Libraries,
    /// Each SCRIPT FLUSH shares this lock, and the retry of a write to the store takes it exclusively. So no retry undoes a flush.
    pub(super) flush_lock: tokio::sync::RwLock<()>,
    /// For the calls that run where their keys are.
    sandbox: RwLock<Arc<Sandbox>>,
    /// Other twemproxy pools have keys at the same servers.
    is_shared: bool,
}

impl ScriptCache {
    /// An empty cache for the shards of `map`. `is_shared` says whether other pools use them too.
    pub(crate) fn new(map: &SlotMap, is_shared: bool) -> Self {
        Self {
            table: ScriptTable::default(),
            running: Arc::default(),
            usages: Usages::default(),
            libraries: Libraries::default(),
            flush_lock: tokio::sync::RwLock::default(),
            sandbox: RwLock::new(Arc::new(sandbox_for(map, is_shared))),
            is_shared,
        }
    }

    /// Adapts the sandbox to a new `map`.
    pub(crate) fn follow(&self, map: &SlotMap) {
        let wanted = sandbox_for(map, self.is_shared);
        let mut sandbox = self.sandbox.write().unwrap_or_else(PoisonError::into_inner);
        if !sandbox.is_like(&wanted) {
            *sandbox = Arc::new(wanted);
            self.table.forget_runs();
        }
    }

    pub(crate) fn sandbox(&self) -> RwLockReadGuard<'_, Arc<Sandbox>> {
        self.sandbox.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn deployment(&self) -> Deployment {
        match self.sandbox().scope() {
            Scope::Declared | Scope::Copies => Deployment::Shards,
            Scope::Alone => Deployment::OneServer,
            Scope::Shared => Deployment::SharedServer,
        }
    }

    /// Whether keys may be on several servers.
    pub(crate) fn is_sharded(&self) -> bool {
        self.deployment() == Deployment::Shards
    }

    /// Whether every script may need a sandbox, so that no server may run one whose text weft has not seen.
    pub(crate) fn needs_all_texts(&self) -> bool {
        self.deployment() != Deployment::OneServer
    }

    /// Hot: the script that `request` calls, if a server has compiled it for this process before.
    pub(crate) fn known_script(&self, spec: &CommandSpec, request: &Request) -> Option<Arc<Script>> {
        if is_by_digest(spec) {
            return self.table.known(request.arg(1));
        }
        let text = is_by_text(spec).then(|| request.arg(1))?;
        self.table.known(&digest_of(text)).filter(|script| script.source().text() == text)
    }

    /// The script that `request` calls, also if it is new. `None` for a function, or if this process lacks the text.
    pub(crate) fn script(&self, spec: &CommandSpec, request: &Request) -> Option<Arc<Script>> {
        if is_by_text(spec) { Some(self.table.of(&Source::script(request.arg_bytes(1)))) } else { self.known_script(spec, request) }
    }

    /// Whether `request` is an EVALSHA of a script that this process does not know.
    pub(crate) fn lacks_text(&self, spec: &CommandSpec, request: &Request) -> bool {
        is_by_digest(spec) && self.table.known(request.arg(1)).is_none()
    }

    /// Whether weft needs the text to run the call `request`. A single server that is not shared runs an unrestricted user's call by
    /// name, and any server rejects a call with a wrong number of keys.
    pub(crate) fn needs_text(&self, request: &Request, checks_acl: bool) -> bool {
        (self.needs_all_texts() || checks_acl) && keys_of(request).is_some()
    }
}

fn sandbox_for(map: &SlotMap, is_shared: bool) -> Sandbox {
    if !map.is_one_server() {
        Sandbox::new(map.affinity(), map.mode())
    } else if is_shared {
        Sandbox::shared()
    } else {
        Sandbox::alone()
    }
}
