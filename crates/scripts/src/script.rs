//! All that weft knows of one text: its analysis, the forms in which shards run it, and what its calls have shown.
//!
//! weft skips the sandbox and the checks of a user's rights on the strength of an analysis. A client chooses its texts, and so their
//! digests, and it may send one of weft's own texts. So the analysis and the forms are only ever made here, from the text that they are
//! stored with.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use weft_redis::command::CommandSpec;
use weft_redis::command::script::Analysis;
use weft_redis::resp::Request;
use weft_txn::chain::Guarded;
use weft_txn::protocol::lua_text::{ARGUMENTS, digest};

use crate::sandbox::source::Source;
use crate::sandbox::{Sandbox, SandboxedScript, Scope};

/// A client's script, or a function that was turned into one.
#[derive(Debug)]
pub struct Script {
    source: Source,
    digest: Bytes,
    pub(crate) analysis: Analysis,
    /// Its text has the word "publish" in any case, if only in a comment.
    pub(crate) spells_publish: bool,
    /// The same for PUBSUB, between quotes.
    pub(crate) spells_pubsub: bool,
    /// See [`spells_database_word`].
    pub(crate) spells_database_word: bool,
    is_read_only: bool,
    /// The text inside a lock check. The first call without a sandbox makes it.
    guarded: OnceLock<Arc<Guarded>>,
    /// In place and on copies, each without and with a check of the caller's rights.
    sandboxed: Mutex<[[Option<Arc<SandboxedScript>>; 2]; 2]>,
    /// How often it has run in a runner: in place, and on copies.
    runner_calls: [Arc<AtomicUsize>; 2],
    /// Whether any call has *roamed*, and whether the last one has. That chooses where a call begins, and never its result.
    has_roamed: AtomicBool,
    has_just_roamed: AtomicBool,
}

/// What a call may read, for client-side caching.
pub enum Reads {
    /// No key. If the script is one command and no more, this is that command.
    Nothing(Option<(&'static CommandSpec, Request)>),
    /// Its declared keys, and these.
    Keys(Vec<Bytes>),
    /// Any key.
    Unknown,
}

impl Script {
    /// Analyses `source`.
    pub fn new(source: Source) -> Self {
        let text = source.text();
        let spells_pubsub = between_quotes(text).any(|word| word.eq_ignore_ascii_case(b"pubsub"));
        Self {
            digest: digest(text).into(),
            analysis: Analysis::of(text),
            spells_publish: text.windows(PUBLISH.len()).any(|word| word.eq_ignore_ascii_case(PUBLISH)),
            spells_pubsub,
            spells_database_word: spells_database_word(text),
            is_read_only: source.says_no_writes(),
            guarded: OnceLock::new(),
            sandboxed: Mutex::default(),
            runner_calls: Default::default(),
            has_roamed: AtomicBool::default(),
            has_just_roamed: AtomicBool::default(),
            source,
        }
    }

    /// Its text, and what the client knows it as.
    #[inline]
    pub fn source(&self) -> &Source {
        &self.source
    }

    /// The digest of that text.
    #[inline]
    pub fn digest(&self) -> &Bytes {
        &self.digest
    }

    /// Whether it has the flag `no-writes`.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// The text inside a lock check, for a call without a sandbox.
    pub fn guarded(&self) -> &Arc<Guarded> {
        self.guarded.get_or_init(|| Arc::new(Guarded::new(self.source.text())))
    }

    /// Whether a call without a sandbox has been made, so that shards probably have the guarded text.
    #[inline]
    pub fn has_run_guarded(&self) -> bool {
        self.guarded.get().is_some()
    }

    /// The script in `sandbox`. If `is_checked`, for callers that may not do everything. What was made for other affinity rules is dropped.
    pub fn sandboxed(&self, sandbox: &Arc<Sandbox>, is_checked: bool) -> Arc<SandboxedScript> {
        let mut all = self.sandboxed.lock().unwrap_or_else(PoisonError::into_inner);
        let on_copies = usize::from(sandbox.scope() == Scope::Copies);
        let slot = &mut all[on_copies][usize::from(is_checked)];
        slot.take_if(|sandboxed| !sandboxed.is_in(sandbox));
        let make = || Arc::new(SandboxedScript::new(&self.source, sandbox, is_checked, &self.runner_calls[on_copies]));
        Arc::clone(slot.get_or_insert_with(make))
    }

    /// Notes a run. It `has_roamed` if it needed more than its keys and their groups, and has got that on copies.
    pub fn note_run(&self, has_roamed: bool) {
        self.has_roamed.fetch_or(has_roamed, Ordering::Relaxed);
        self.has_just_roamed.store(has_roamed, Ordering::Relaxed);
    }

    pub(crate) fn has_roamed(&self) -> bool {
        self.has_roamed.load(Ordering::Relaxed)
    }

    pub(crate) fn has_just_roamed(&self) -> bool {
        self.has_just_roamed.load(Ordering::Relaxed)
    }

    /// Forgets its runs, because other affinity rules give its keys other groups.
    pub fn forget_runs(&self) {
        self.has_roamed.store(false, Ordering::Relaxed);
        self.has_just_roamed.store(false, Ordering::Relaxed);
    }

    /// The requests that ask a shard about those of its commands that weft does not know.
    pub fn questions(&self) -> Vec<Request> {
        self.analysis.questions()
    }

    /// Whether weft has learnt one of those since, so that a new analysis may prove more.
    pub fn is_outdated(&self) -> bool {
        self.analysis.is_outdated()
    }

    /// Whether some call may find keys that it has not named, such as weft's own.
    pub fn may_look_around(&self) -> bool {
        self.analysis.may_look_around(None)
    }

    /// What a call with these KEYS and ARGV may read.
    pub fn reads(&self, keys: &[&[u8]], args: &[&[u8]]) -> Reads {
        if !self.analysis.may_read() {
            return Reads::Nothing(self.analysis.only_call(keys, args));
        }
        match self.analysis.names(keys, args) {
            Ok(names) if names.iter().all(|name| !name.is_prefix) => Reads::Keys(names.into_iter().map(|name| name.text.into()).collect()),
            _ => Reads::Unknown,
        }
    }
}

/// Whether `text` has one of the words by which a command selects or writes another database, between quotes. Without them, `select` is
/// a function of Lua's.
pub fn spells_database_word(text: &[u8]) -> bool {
    between_quotes(text).any(is_database_word)
}

/// Whether `call` has such a word among its keys and arguments.
pub fn has_database_word(call: &Request) -> bool {
    call.args_from(ARGUMENTS).any(is_database_word)
}

/// DB is the option of COPY.
fn is_database_word(word: &[u8]) -> bool {
    ["select", "move", "db", "swapdb", "flushall"].iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
}

fn between_quotes(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| matches!(byte, b'\'' | b'"'))
}

const PUBLISH: &[u8] = b"publish";
