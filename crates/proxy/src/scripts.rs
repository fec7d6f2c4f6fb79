//! The users' scripts that weft has seen, so that it can reload one into a shard that has lost it.
//!
//! Each server caches scripts in its own memory only. A shard answers NOSCRIPT to EVALSHA if it was restarted, joined later, or never saw
//! the EVAL. A client does not expect that from a single Redis. Nothing has run then, so weft loads the script and calls it again.
//!
//! weft remembers the scripts that clients load or run through this process. SCRIPT FLUSH makes it forget them. It finds scripts that
//! clients have loaded through other proxies in a store that all proxies share (`session::all_shards::texts`).

mod busy;
mod digest_map;
mod resent;
pub(crate) mod running;
mod store;
pub(crate) mod usage;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use weft_redis::command::script::Analysis;
use weft_redis::resp::Request;
use weft_scripts::CrossShardCommand;
use weft_scripts::sandbox::source::Source;
use weft_scripts::sandbox::{Conduct, Sandbox, SandboxedScript, keys_of, proven_reach};
use weft_shards::affinity::Affinity;
use weft_shards::route::Reach;
use weft_shards::topology::SlotMap;
use weft_txn::chain::Guarded;
use weft_txn::internal_keys;

use self::digest_map::Cache;
use self::resent::Resent;
use self::running::Running;
use self::usage::Usages;

/// The scripts that the clients of this process have used.
#[derive(Debug)]
pub struct Scripts {
    inner: Mutex<Inner>,
    analyses: Cache<Analysis>,
    /// The sandboxed forms of scripts. The second ones check their callers' rights.
    sandboxed: [Cache<SandboxedScript>; 2],
    /// By the digest of the script as a server would run it outside a chain.
    chained: Cache<ChainedScript>,
    /// Restricts scripts to their keys. `None` where no script needs that.
    holder: RwLock<Option<Sandbox>>,
    /// Before a single server: hides weft's own keys from scripts that may find them.
    alone: Sandbox,
    /// The scripts that are running now.
    pub(crate) running: Running,
    pub(crate) usages: Usages,
    pub(crate) resent: Resent,
}

#[derive(Debug, Default)]
struct Inner {
    /// By the digest under which servers know them, in lower case.
    bodies: HashMap<Bytes, Bytes>,
    /// The digests, the oldest first.
    order: VecDeque<Bytes>,
    bytes: usize,
    /// Those of `bodies` that the store of all proxies lacks, each with whether a client has loaded it.
    owed: HashMap<Bytes, bool>,
    /// The library in which each function was last found.
    libraries: HashMap<Bytes, Bytes>,
}

/// What it takes to call a script in a chain.
#[derive(Debug)]
pub(crate) struct ChainedScript {
    pub(crate) guarded: Arc<Guarded>,
    pub(crate) analysis: Arc<Analysis>,
}

/// How weft calls a script.
pub(crate) enum Called {
    /// As the client calls it. The call keeps to the groups of its keys, or a single server has all keys.
    AsItIs,
    /// As the client calls it. The call uses nothing but its keys.
    Literally,
    /// In a sandbox that restricts it to its keys.
    SandboxedScript(Arc<SandboxedScript>),
    /// The script needs a sandbox, and weft does not have its text.
    Unknown,
}

impl Scripts {
    /// For the shards of `map`.
    pub fn new(map: &SlotMap) -> Self {
        let this = Self {
            inner: Mutex::default(),
            analyses: Cache::default(),
            sandboxed: Default::default(),
            chained: Cache::default(),
            holder: RwLock::default(),
            alone: Sandbox::alone(),
            running: Running::default(),
            usages: Usages::default(),
            resent: Resent::default(),
        };
        this.follow(map);
        this
    }

    /// Chooses the sandbox for `map`. On a single server every key is where the script runs. A cluster of one node may grow at any moment.
    pub fn follow(&self, map: &SlotMap) {
        let wanted = (!map.is_one_server()).then(|| Sandbox::new(map.affinity(), map.mode()));
        let mut holder = self.holder.write().unwrap_or_else(PoisonError::into_inner);
        if *holder != wanted {
            *holder = wanted;
            self.forget_sandboxed();
        }
    }

    fn holder(&self) -> Option<Sandbox> {
        self.holder.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether scripts may need a sandbox.
    pub(crate) fn may_need_sandbox(&self) -> bool {
        self.holder().is_some()
    }

    /// How to call the script of `request`, whose command is `name`. If `is_checked`, its caller may not do everything.
    pub(crate) fn called(&self, name: &str, request: &Request, is_checked: bool) -> Called {
        // A server refuses a request whose keys are declared wrongly.
        if !name.starts_with("eval") || keys_of(request).is_none() {
            return Called::AsItIs;
        }
        let holder = self.holder();
        let (digest, text) = match name {
            "eval" | "eval_ro" => (digest_of(request.arg(1)), request.arg_bytes(1)),
            _ => match self.body(request.arg(1)) {
                Some(text) => (request.arg(1).to_ascii_lowercase(), text),
                None if holder.is_none() && !is_checked => return Called::AsItIs,
                None => return Called::Unknown,
            },
        };
        let analysis = self.analysis_by(&digest, &text);
        let bare = match &holder {
            _ if is_checked && analysis.may_call() => None,
            // The sandbox notes the messages, for weft to publish.
            Some(_) if analysis.may_publish() => None,
            Some(holder) => proven_reach(&analysis, request, holder.affinity()),
            // On a single server, the sandbox only hides weft's own keys.
            None if analysis.may_look_around() || memchr::memmem::find(request.bytes(), internal_keys::PREFIX).is_some() => None,
            None => Some(Reach::Groups),
        };
        match bare {
            Some(Reach::Keys) => Called::Literally,
            Some(Reach::Groups | Reach::All) => Called::AsItIs,
            None => self.sandboxed(holder.as_ref().unwrap_or(&self.alone), &Source::script(text), &digest, is_checked),
        }
    }

    /// What the script `text` may do.
    pub(crate) fn analysis(&self, text: &[u8]) -> Arc<Analysis> {
        self.analysis_by(&digest_of(text), text)
    }

    /// The same for the script that `request`, whose command is `name`, calls. `None` for a function, or if weft lacks the text.
    pub(crate) fn analysis_of_call(&self, name: &str, request: &Request) -> Option<Arc<Analysis>> {
        match name {
            "eval" | "eval_ro" => Some(self.analysis(request.arg(1))),
            "evalsha" | "evalsha_ro" => Some(self.analysis_by(&request.arg(1).to_ascii_lowercase(), &self.body(request.arg(1))?)),
            _ => None,
        }
    }

    fn analysis_by(&self, digest: &[u8], text: &[u8]) -> Arc<Analysis> {
        match self.analyses.get(digest) {
            Some(analysis) if !analysis.is_outdated() => analysis,
            _ => self.analyses.insert(digest, text.len(), Analysis::of(text)),
        }
    }

    /// Whether the function that `request` calls needs a sandbox. A server refuses a request whose keys are declared wrongly.
    pub(crate) fn holds(&self, request: &Request, is_checked: bool) -> bool {
        (self.holder().is_some() || is_checked) && keys_of(request).is_some()
    }

    /// How to call `source`, whatever the arguments.
    pub(crate) fn called_as(&self, source: &Source, is_checked: bool) -> Called {
        let holder = self.holder();
        let Some(holder) = holder.as_ref().or(is_checked.then_some(&self.alone)) else { return Called::AsItIs };
        let digest = digest_of(source.text());
        let analysis = self.analysis_by(&digest, source.text());
        if source.is_function() || !analysis.uses_only_keys() || analysis.may_publish() || is_checked && analysis.may_call() {
            return self.sandboxed(holder, source, &digest, is_checked);
        }
        Called::AsItIs
    }

    /// Notes what the cross-shard script `command` has needed beside its keys and their groups.
    pub(crate) fn note_run(&self, command: &CrossShardCommand, affinity: &Affinity) {
        if let Some(Called::SandboxedScript(sandboxed)) =
            command.source.as_ref().map(|source| self.called_as(source, command.caller.is_some()))
        {
            let groups = Vec::from_iter(command.keys.iter().map(|(key, _)| affinity.group(command.request.arg(key.index as usize))));
            let (declared, hidden) = groups.split_at(groups.len() - command.hidden);
            let declared: HashSet<_> = declared.iter().flatten().collect();
            sandboxed.note(
                match hidden.iter().all(|group| group.is_some_and(|group| declared.contains(&group))) && command.views.is_empty() {
                    true => Conduct::Kept,
                    false => Conduct::Roamed,
                },
            );
        }
    }

    /// The form for chains of the client's script `source`, which otherwise runs as `text` with this `digest`.
    pub(crate) fn chained(&self, digest: &[u8], text: &[u8], source: &[u8]) -> Arc<ChainedScript> {
        self.chained.get(digest).unwrap_or_else(|| {
            let analysis = self.analysis(source);
            self.chained.insert(digest, text.len(), ChainedScript { guarded: Arc::new(Guarded::new(text)), analysis })
        })
    }

    /// The library that last contained the function `name`.
    pub(crate) fn library_of(&self, name: &[u8]) -> Option<Bytes> {
        self.lock().libraries.get(name).cloned()
    }

    /// Notes that the function `name` is in `library`.
    pub(crate) fn note_library(&self, name: &[u8], library: Bytes) {
        let mut inner = self.lock();
        if inner.libraries.get(name) != Some(&library) {
            if inner.libraries.len() >= SCRIPTS_MAX {
                inner.libraries.clear();
            }
            inner.libraries.insert(Bytes::copy_from_slice(name), library);
        }
    }

    /// A call of `source`, which has this `digest`, in the sandbox `holder`.
    fn sandboxed(&self, holder: &Sandbox, source: &Source, digest: &[u8], is_checked: bool) -> Called {
        let cache = &self.sandboxed[usize::from(is_checked)];
        Called::SandboxedScript(cache.get(digest).unwrap_or_else(|| {
            let script = holder.hold(source, self.analysis_by(digest, source.text()), is_checked);
            cache.insert(digest, script.text().len() + source.text().len(), script)
        }))
    }

    fn forget_sandboxed(&self) {
        for cache in &self.sandboxed {
            cache.clear();
        }
    }

    /// Notes that a request with the command `name` has run. Returns the digest of the script that it contains, if that is new.
    pub(crate) fn note(&self, name: &str, request: &Request) -> Option<Bytes> {
        match name {
            "script|load" => return self.remember(request.arg(2)),
            "eval" | "eval_ro" => return self.remember(request.arg(1)),
            "script|flush" => {
                *self.lock() = Inner::default();
                self.analyses.clear();
                self.chained.clear();
                self.forget_sandboxed();
            }
            _ => {}
        }
        None
    }

    /// The script with this digest, which may be in upper or lower case.
    pub(crate) fn body(&self, digest: &[u8]) -> Option<Bytes> {
        self.lock().bodies.get(&digest.to_ascii_lowercase()[..]).cloned()
    }

    /// Forgets the script with this digest, which may be in upper or lower case.
    pub(crate) fn forget(&self, digest: &[u8]) {
        let (mut inner, digest) = (self.lock(), digest.to_ascii_lowercase());
        if let Some(body) = inner.bodies.remove(&digest[..]) {
            inner.bytes -= body.len();
            inner.owed.remove(&digest[..]);
            inner.order.retain(|other| other[..] != digest[..]);
        }
    }

    /// Notes that the store lacks the script with this digest.
    pub(crate) fn owe(&self, digest: Bytes, is_loaded: bool) {
        let mut inner = self.lock();
        if inner.bodies.contains_key(&digest) {
            *inner.owed.entry(digest).or_default() |= is_loaded;
        }
    }

    pub(crate) fn owes(&self, digest: &[u8]) -> bool {
        self.lock().owed.contains_key(&digest.to_ascii_lowercase()[..])
    }

    /// A script that the store lacks: its digest, its text, and whether a client has loaded it.
    pub(crate) fn next_owed(&self) -> Option<(Bytes, Bytes, bool)> {
        let inner = self.lock();
        inner.owed.iter().find_map(|(digest, is_loaded)| Some((digest.clone(), inner.bodies.get(digest)?.clone(), *is_loaded)))
    }

    /// Notes that the store has the script now, unless a client has loaded it meanwhile.
    pub(crate) fn settle(&self, digest: &Bytes, is_loaded: bool) {
        let mut inner = self.lock();
        if inner.owed.get(digest) == Some(&is_loaded) {
            inner.owed.remove(digest);
        }
    }

    /// How many scripts there are.
    pub(crate) fn len(&self) -> usize {
        self.lock().bodies.len()
    }

    fn remember(&self, body: &[u8]) -> Option<Bytes> {
        if body.len() > SCRIPT_BYTES_MAX {
            return None;
        }
        let digest = Bytes::from(digest_of(body));
        let mut inner = self.lock();
        if inner.bodies.contains_key(&digest) {
            return None;
        }
        inner.bytes += body.len();
        inner.order.push_back(digest.clone());
        inner.bodies.insert(digest.clone(), Bytes::copy_from_slice(body));
        while inner.bytes > SCRIPTS_BYTES_MAX || inner.order.len() > SCRIPTS_MAX {
            let Some(oldest) = inner.order.pop_front() else { break };
            inner.owed.remove(&oldest);
            inner.bytes -= inner.bodies.remove(&oldest).map_or(0, |body| body.len());
        }
        Some(digest)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn digest_of(text: &[u8]) -> Vec<u8> {
    sha1_smol::Sha1::from(text).digest().to_string().into_bytes()
}

/// A program has dozens of scripts of some kilobytes. A client that generates a script for each call evicts the others. Redis servers of
/// today forget scripts of EVAL after 500.
const SCRIPTS_MAX: usize = 1_000;
const SCRIPT_BYTES_MAX: usize = 1024 * 1024;
const SCRIPTS_BYTES_MAX: usize = 16 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use weft_shards::topology::Mode;

    use super::*;

    const ONE: &[u8] = b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

    fn in_a_cluster() -> Scripts {
        Scripts::new(&SlotMap::new(Mode::Cluster, Vec::new()))
    }

    #[test]
    fn what_was_loaded_or_run_is_remembered_until_a_flush() {
        let scripts = in_a_cluster();
        for request in [Request::new(&["EVAL", "return 1", "0"]), Request::new(&["SCRIPT", "LOAD", "return 1"])] {
            let name = if request.argc() == 3 && request.arg(0) == b"EVAL" { "eval" } else { "script|load" };
            scripts.note(name, &request);
            assert_eq!(scripts.body(ONE).as_deref(), Some(&b"return 1"[..]));
            assert_eq!(scripts.body(&ONE.to_ascii_uppercase()).as_deref(), Some(&b"return 1"[..]));
            scripts.note("script|flush", &Request::new(&["SCRIPT", "FLUSH"]));
            assert_eq!(scripts.body(ONE), None);
        }
    }

    #[test]
    fn the_oldest_make_room() {
        let scripts = in_a_cluster();
        scripts.note("eval", &Request::new(&["EVAL", "return 1", "0"]));
        for number in 0..SCRIPTS_MAX {
            scripts.note("eval", &Request::new(&["EVAL", &format!("return {number} + 1"), "0"]));
        }
        assert_eq!(scripts.body(ONE), None);
        assert_eq!(scripts.lock().order.len(), SCRIPTS_MAX);
        scripts.note("eval", &Request::new(&["EVAL", &"x".repeat(SCRIPT_BYTES_MAX + 1), "0"]));
        assert_eq!(scripts.lock().order.len(), SCRIPTS_MAX);
    }
}
