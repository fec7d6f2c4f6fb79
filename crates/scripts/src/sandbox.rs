//! The sandbox of a user's script: Lua text before the script, which confines it to the keys that it may use.
//!
//! On one server a script may use any key, whether KEYS names it or not. Behind weft, such a key may live at another shard, or a
//! transaction may have locked it and no check has looked for that lock. So the sandbox (`sandbox/lua/sandbox.lua`) goes before the script
//! and hides the server's `redis` behind its own. It knows from the command table which words of a command are keys, and asks the server
//! about other commands. Before a command runs, it refuses keys that are not the script's, and commands that are not about keys. There are
//! three kinds:
//!
//! - **Declared keys.** A script whose keys are at one place runs there, on the keys themselves. It may use the keys that it declares and
//!   those of their groups ([`affinity`](weft_settings::affinity)). These live there too, and the group's lock guards them
//!   (`crates/txn/src/protocol/part.rs`). Its writes stay unless a command is refused: the sandbox notes before each write how to undo it
//!   (`sandbox/lua/lib/undo.lua`).
//! - **Copies.** A script whose keys are on several participants runs on copies of those that it declares (`crates/copies`). The copies'
//!   names replace the keys' names. In the first run other keys count as absent, and questions about all keys stay unanswered. Then weft
//!   fetches what the script has noted.
//! - **A single server.** The sandbox only keeps the script from weft's internal keys, and only if the script may reach them
//!   (`sandbox/lua/scope/alone.lua`). If other pools share the server, it also refuses to list or flush all keys.
//!
//! A call that [provably](crate::plan) keeps to its keys and their groups needs no sandbox. If it gets one for its messages or its
//! caller's rights, that one keeps no undo log.
//!
//! If a script ends with a refusal, nothing of it is applied. Any other error has Redis's semantics: earlier writes stay. A refusal ends
//! the script, and no Lua function can catch it. A script that continued would answer as if the refused command had run.
//!
//! Before the text of a refusal stands a [`Token`], by which weft recognizes its own refusals, and then the key in question. weft can run
//! the script once more with that key as if the client had declared it, wherever the key is. Such a key is **hidden**: it is the last of
//! KEYS for the server, and the script does not see it.
//!
//! If the caller of the script may not do everything, the sandbox also checks each call against the caller's rights
//! (`sandbox/lua/acl/checked.lua`): at the shards, the script runs as weft's own user. Such a refusal is an error as on one server, and the
//! script goes on after it.
//!
//! A script can tell this `redis` from the server's only by its type: `redis.call` is a table that can be called.
//!
//! The sandbox is one line of text. It goes on the first line of the script, after the line that begins with `#!` if there is one. So the
//! lines in errors stay the client's. This module also restores the client's digest in errors. A function becomes a script first:
//! [`source`]. Scripts that are seldom called share one sandbox (`runner`).
//!
//! The undo log takes a DUMP of a value whose encoding it does not know, and before any command or option that it does not know. So an XADD
//! with IDMP takes time in proportion to the stream. On Redis 8.12 it does so before SETBIT and BITFIELD too, which may change the encoding.
//!
//! - DEL, UNLINK and RENAME keep a value above 16 KiB under an internal name until the script ends. They take a DUMP instead while the
//!   shard has subscribers of keyspace notifications or patterns.
//! - For XDEL and trims of a stream with more than 1,000 entries, it records the removed entries. No command puts an entry back before
//!   later ones, so the undo itself adds all entries again. A script that has once needed copies goes there before such a command, and
//!   needs no such undo.
//! - Where members of a set can expire, it takes a DUMP before SPOP, and before it would record a member that may expire.

mod demand;
mod form;
mod link;
pub mod meter;
mod options;
mod runner;
pub mod source;
mod text;
mod token;

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use foldhash::HashMap;
use memchr::memmem;
use weft_redis::acl::User;
use weft_redis::command::script::split;
use weft_redis::resp::{Request, is_error};
use weft_routing::route::{INTERNAL_PREFIX, is_internal};
use weft_routing::slot_map::{Mode, ShardId};
use weft_settings::affinity::Affinity;
use weft_txn::chain::Guarded;
use weft_txn::protocol::lua_text::{ARGUMENTS, digest, replace};
pub use weft_txn::protocol::lua_text::{NOBODY, keys_of};
use weft_txn::protocol::{Participant, internal_keys};

pub use self::demand::Demand;
pub use self::form::Form;
pub use self::link::Scope;
pub use self::options::Options;
use self::source::Source;
use self::text::{joined, parted};
pub use self::token::{Refusal, Remedy, Token};

/// The code that confines scripts, ready to go before them.
#[derive(Debug)]
pub struct Sandbox {
    scope: Scope,
    mode: Mode,
    affinity: Affinity,
    /// The runners, by the line with the flags of their scripts, without and with a check of rights.
    runners: [Mutex<HashMap<Vec<u8>, Arc<Form>>>; 2],
}

/// A client that may not do everything, as the caller of scripts.
#[derive(Clone, Debug)]
pub struct Caller {
    /// What it may do, as [`User::for_scripts`] writes it.
    pub rights: Bytes,
    /// Its user.
    pub user: Arc<User>,
    /// Its line in CLIENT LIST, for the log.
    pub client: Bytes,
}

impl Sandbox {
    /// For the groups of `affinity`, in a deployment of `mode`.
    pub fn new(affinity: &Affinity, mode: Mode) -> Self {
        Self { scope: Scope::Declared, mode, affinity: affinity.clone(), runners: Default::default() }
    }

    /// For a single server, which has all keys: it only keeps scripts from weft's internal keys.
    pub fn alone() -> Self {
        Self { scope: Scope::Alone, ..Self::new(&Affinity::none(), Mode::Static) }
    }

    /// For a single server that other pools share: it also refuses the commands that are about all keys.
    pub fn shared() -> Self {
        Self { scope: Scope::Shared, ..Self::alone() }
    }

    /// For runs on copies, in any deployment.
    pub fn for_copies() -> &'static Arc<Self> {
        static SANDBOX: LazyLock<Arc<Sandbox>> = LazyLock::new(|| Arc::new(Sandbox { scope: Scope::Copies, ..Sandbox::alone() }));
        &SANDBOX
    }

    /// Which keys its scripts may use.
    #[inline]
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// Whether it has the same code as `other`.
    pub fn is_like(&self, other: &Self) -> bool {
        self.scope == other.scope && self.mode == other.mode && self.affinity == other.affinity
    }

    fn code(&self, is_checked: bool) -> Bytes {
        let affinity = link::affinity_table(&self.affinity, self.mode);
        replace(&self.scope.code(is_checked).into(), link::AFFINITY.as_bytes(), affinity.as_bytes())
    }

    /// The runner for scripts with this line of `flags`. If `is_checked`, for callers that may not do everything.
    fn runner(&self, flags: &[u8], is_checked: bool) -> Arc<Form> {
        let mut runners = self.runners[usize::from(is_checked)].lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(runner) = runners.get(flags) {
            return Arc::clone(runner);
        }
        let runner = Arc::new(Form::new(runner::text(&self.flags_at_shard(flags), &self.code(is_checked)), true));
        if runners.len() >= RUNNERS_MAX {
            runners.clear();
        }
        if flags.len() <= FLAGS_BYTES_MAX {
            runners.insert(flags.to_vec(), Arc::clone(&runner));
        }
        runner
    }

    /// On copies a script writes notes, so its text must allow writes.
    fn flags_at_shard(&self, flags: &[u8]) -> Bytes {
        let flags = Bytes::copy_from_slice(flags);
        if self.scope == Scope::Copies { replace(&flags, b"no-writes", b"allow-oom") } else { flags }
    }

    /// The client's script for `call`, an EVAL or EVALSHA as a server got it, as an EVAL without a sandbox. `known` has texts to find a
    /// digest among. `None` if it is not there, or if the sandbox is of an unknown form or checks rights.
    pub fn release<'a>(&self, call: &Request, mut known: impl Iterator<Item = &'a Bytes>) -> Option<Request> {
        let (name, sandbox_code) = (call.arg(1), &self.code(false));
        let text = match call.arg(0).eq_ignore_ascii_case(b"EVAL") {
            true => call.arg_bytes(1),
            false if name == NOBODY.as_bytes() => Bytes::new(),
            false => known.find_map(|text| {
                let forms = [text.clone(), joined(text, sandbox_code, false), runner::text(split(text).0, sandbox_code)];
                forms.into_iter().find(|text| name.eq_ignore_ascii_case(digest(text).as_bytes()))
            })?,
        };
        let in_runner = runner::source(&text, call.arg(call.argc() - 1)).filter(|_| memmem::find(&text, TAKE_RIGHTS.as_bytes()).is_none());
        let end = call.argc() - usize::from(in_runner.is_some());
        let bare =
            in_runner.or_else(|| parted(&text, sandbox_code)).or_else(|| without_other_sandbox(&text)).unwrap_or_else(|| text.clone());
        let for_sandbox = keys_of(call).filter(|_| bare != text).map(|keys| ARGUMENTS + keys);
        let args = (2..end).filter(|index| Some(*index) != for_sandbox).map(|index| call.arg(index));
        memmem::find(&bare, BEGINNING).is_none().then(|| Request::new(&Vec::from_iter([&b"EVAL"[..], &bare].into_iter().chain(args))))
    }
}

/// The client's script inside `text`, which has the sandbox of another release. Each new command in the table changes the sandbox's text.
fn without_other_sandbox(text: &[u8]) -> Option<Bytes> {
    let (_, code) = split(text);
    let sandbox_code = &code[..memmem::find(code, ENDING)? + ENDING.len()];
    if !sandbox_code.starts_with(BEGINNING) || memmem::find(sandbox_code, TAKE_RIGHTS.as_bytes()).is_some() {
        return None;
    }
    // Joining the two again proves that the other release has joined them in the same way.
    parted(text, sandbox_code).filter(|source| joined(source, sandbox_code, false)[..] == *text)
}

/// A script in one sandbox. It begins in the runner, and gets a text of its own at the shards where it is in [demand](Demand).
#[derive(Debug)]
pub struct SandboxedScript {
    /// The script as the client knows it.
    source: Source,
    sandbox: Arc<Sandbox>,
    /// It checks the rights of its caller.
    is_checked: bool,
    /// The runner's last argument.
    for_runner: Bytes,
    /// Its own text, once a shard has got that.
    own: OnceLock<Arc<Form>>,
    demand: Demand,
}

impl SandboxedScript {
    /// `source` in `sandbox`. The count of its `runner_calls` outlasts a change of the affinity rules.
    pub(crate) fn new(source: &Source, sandbox: &Arc<Sandbox>, is_checked: bool, runner_calls: &Arc<AtomicUsize>) -> Self {
        Self {
            source: source.clone(),
            sandbox: Arc::clone(sandbox),
            is_checked,
            for_runner: runner::argument(source.text(), sandbox.scope == Scope::Copies),
            own: OnceLock::new(),
            demand: Demand::new(source.text(), runner_calls),
        }
    }

    pub(crate) fn is_in(&self, sandbox: &Arc<Sandbox>) -> bool {
        Arc::ptr_eq(&self.sandbox, sandbox)
    }

    /// The form in which `shard` runs it: its own text if the shard has got that, and otherwise the runner.
    pub fn form_at(&self, shard: ShardId) -> Arc<Form> {
        if self.demand.is_loaded_at(shard) {
            return Arc::clone(self.own.get_or_init(|| Arc::new(Form::new(self.own_text(), false))));
        }
        self.runner()
    }

    /// How often it has run in a runner, and which shards have its own text.
    pub fn demand(&self) -> &Demand {
        &self.demand
    }

    /// What a shard has to load to run it outside the runner.
    pub fn text_to_load(&self) -> Bytes {
        let text = self.own_text();
        if self.sandbox.scope == Scope::Copies { text } else { Guarded::new(&text).text().clone() }
    }

    /// The last argument of a call in this `form`, if that is the runner. Counts that call.
    pub fn argument_for(&self, form: &Form) -> Option<&Bytes> {
        if !form.is_runner {
            return None;
        }
        self.demand.count_call();
        Some(&self.for_runner)
    }

    /// The server's version of `call`, an EVAL, EVALSHA or FCALL of the script where its keys are. It names this `form` by its digest.
    pub fn request(&self, form: &Form, call: &Request, setting: &Setting) -> Request {
        let keys = keys_of(call).unwrap_or_default();
        let is_read_only = call.arg(0).to_ascii_uppercase().ends_with(b"_RO");
        let verb: &[u8] = if is_read_only { b"EVALSHA_RO" } else { b"EVALSHA" };
        let first_key = call.args_from(ARGUMENTS).take(keys).next();
        let stem = first_key.and_then(|key| stem(key, &self.sandbox.affinity)).unwrap_or_default();
        let for_sandbox = setting.argument(stem.len());
        let mut words: Vec<&[u8]> = vec![verb, form.digest.as_bytes(), call.arg(2)];
        words.extend(call.args_from(ARGUMENTS).take(keys));
        // A caller that may do everything by now has no rights to check, and a script that asks for them denies everything.
        words.extend(self.is_checked.then(|| setting.caller.as_ref().map_or(&b"1:0"[..], |caller| &caller.rights[..])));
        words.push(&for_sandbox);
        words.extend(call.args_from(ARGUMENTS + keys));
        words.extend(self.argument_for(form).map(|script| &script[..]));
        Request::new(&words)
    }

    /// Turns `reply` to a call with `token` into the client's reply. If it is a refusal, also returns what may help.
    pub fn read(&self, reply: &Bytes, token: Token) -> (Bytes, Option<Remedy>) {
        if !is_error(reply) {
            return (reply.clone(), None);
        }
        let reply = self.in_its_words(reply);
        match token.refusal(&reply) {
            Some(Refusal { error, remedy }) => (error, remedy),
            None => (reply, None),
        }
    }

    /// An `error` of either form, with the digest or the name that the client knows.
    pub fn in_its_words(&self, error: &Bytes) -> Bytes {
        let own = self.own.get().filter(|own| memmem::find(error, own.digest.as_bytes()).is_some());
        let form = own.cloned().unwrap_or_else(|| self.runner());
        self.source.in_its_words(error, &form.digest)
    }

    fn runner(&self) -> Arc<Form> {
        self.sandbox.runner(split(self.source.text()).0, self.is_checked)
    }

    fn own_text(&self) -> Bytes {
        let (flags, code) = split(self.source.text());
        let source = [&self.sandbox.flags_at_shard(flags)[..], code].concat();
        joined(&source, &self.sandbox.code(self.is_checked), self.sandbox.scope == Scope::Copies)
    }
}

/// How a script is called: the sandbox's parameters.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The token in its refusals.
    pub token: Token,
    /// Its position among the commands that share this token.
    pub position: usize,
    /// How many of its keys, the last ones, the client has not declared.
    pub hidden: usize,
    /// The database that it runs in.
    pub db: u32,
    /// The prefix of weft's internal keys where it runs.
    pub own: Bytes,
    /// Its caller, if that may not do everything.
    pub caller: Option<Arc<Caller>>,
    /// What it may do, and what weft wants to hear of.
    pub options: Options,
    /// What earlier runs of this call have [drawn](Token::draws).
    pub draws: Bytes,
}

impl Setting {
    /// The parameters of a script that runs at `participant`, in database `db`.
    pub fn new(token: Token, hidden: usize, db: u32, participant: &Participant) -> Self {
        let own = internal_keys::beginning(participant);
        Self { token, position: 0, hidden, db, own, caller: None, options: Options::MAY_WRITE, draws: Bytes::new() }
    }

    /// The argument that the script does not see, with the `limit` on its undeclared keys.
    pub fn argument(&self, limit: usize) -> Vec<u8> {
        let Self { token, position, hidden, db, own, draws, options, .. } = self;
        // weft hides script calls that name an internal key from MONITOR, so the argument leaves out the common prefix.
        let own = own.strip_prefix(internal_keys::PREFIX).unwrap_or_default();
        [format!("{hidden} {:016x} {position} {db} {} {limit} ", token.0, options.letters()).as_bytes(), draws, b" ", own].concat()
    }

    /// The key of its notes, if it runs where its keys are.
    pub fn notes(&self) -> Bytes {
        [&self.own[..], format!("n:{:016x}", self.token.0).as_bytes()].concat().into()
    }

    /// The prefix of the copies' names.
    pub fn copies(&self) -> Bytes {
        [&self.own[..], format!("c:{:016x}:", self.token.0).as_bytes()].concat().into()
    }
}

/// `call`, an EVAL, EVALSHA or FCALL of `keys` keys, with the keys `more`, which the script does not see.
pub fn with_hidden(call: &Request, keys: usize, more: &[Bytes]) -> Request {
    let count = (keys + more.len()).to_string();
    let mut words: Vec<&[u8]> = vec![call.arg(0), call.arg(1), count.as_bytes()];
    words.extend((ARGUMENTS..ARGUMENTS + keys).map(|index| call.arg(index)));
    words.extend(more.iter().map(|key| &key[..]));
    words.extend(call.args_from(ARGUMENTS + keys));
    Request::new(&words)
}

/// The [stem](Affinity::stem) of `key`, unless one of weft's own keys may begin with it.
pub(crate) fn stem<'a>(key: &'a [u8], affinity: &Affinity) -> Option<&'a [u8]> {
    affinity.stem(key).filter(|stem| !is_internal(stem) && !INTERNAL_PREFIX.starts_with(stem))
}

/// How the sandbox of every version begins.
const BEGINNING: &[u8] = b"local redis, server, _G, loadstring";

/// How the sandbox ends, since version 0.4.
const ENDING: &[u8] = b"step, repeated, finish end) ";

/// Only a sandbox that checks its caller's rights has this statement.
const TAKE_RIGHTS: &str = "local granted = table.remove(ARGV, 1)";

/// Clients choose the lines with the flags. A few dozen combinations are valid.
const RUNNERS_MAX: usize = 64;
const FLAGS_BYTES_MAX: usize = 256;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::Script;

    const SHARD: ShardId = ShardId::new(0);

    #[test]
    fn the_text_is_one_line_before_the_first_line_of_code() {
        let by_rule = Sandbox::new(&Affinity::new(vec!["bull:{queue}:*".parse().unwrap()]), Mode::Static);
        let by_tag = Sandbox::new(&Affinity::default(), Mode::Cluster);
        let on_copies = Sandbox { scope: Scope::Copies, ..Sandbox::alone() };
        for sandbox_code in [by_rule, by_tag, on_copies, Sandbox::alone(), Sandbox::shared()]
            .iter()
            .flat_map(|sandbox| [sandbox.code(false), sandbox.code(true)])
        {
            let text = std::str::from_utf8(&sandbox_code).unwrap();
            assert!(!text.contains('\n') && !text.contains("constant.") && !text.contains("--"), "{text}");
            // A backup of another version finds the sandbox by these.
            assert!(sandbox_code.starts_with(BEGINNING));
            assert_eq!(memmem::find(&sandbox_code, ENDING), Some(sandbox_code.len() - ENDING.len()));
        }
    }

    #[test]
    fn a_script_is_taken_out_of_the_sandbox_of_another_release_unless_that_checks_rights() {
        let sandbox = Sandbox::new(&Affinity::default(), Mode::Cluster);
        let release = |sandbox_code: &Bytes| {
            let other = replace(sandbox_code, b" Get=", b" Other=- Get=");
            assert_ne!(&other, sandbox_code);
            let text = joined(b"return 1", &other, false);
            let words: [&[u8]; 6] = [b"EVAL", &text, b"1", b"key", b"for the sandbox", b"argument"];
            sandbox.release(&Request::new(&words), std::iter::empty()).map(Request::into_bytes)
        };
        assert_eq!(release(&sandbox.code(false)), Some(Request::new(&["EVAL", "return 1", "1", "key", "argument"]).into_bytes()));
        assert_eq!(release(&sandbox.code(true)), None);
    }

    #[test]
    fn a_script_is_taken_out_of_the_runner_unless_that_checks_rights() {
        let sandbox = Arc::new(Sandbox::new(&Affinity::default(), Mode::Cluster));
        let setting = Setting::new(Token(1), 0, 0, &Participant::Shard { name: "a".into(), db: 0 });
        for text in ["return 1", "#!lua flags=allow-oom\nreturn 1"] {
            let call = Request::new(&["EVAL", text, "1", "key", "argument"]);
            for is_checked in [false, true] {
                let script = Script::new(Source::script(text.into())).sandboxed(&sandbox, is_checked);
                let form = script.form_at(SHARD);
                let by_digest = script.request(&form, &call, &setting);
                let by_text = Request::new(&Vec::from_iter([&b"EVAL"[..], &form.text].into_iter().chain(by_digest.args_from(2))));
                for request in [&by_digest, &by_text] {
                    let released = sandbox.release(request, [Bytes::from(text)].iter());
                    assert_eq!(released.map(Request::into_bytes), (!is_checked).then(|| call.bytes().clone()));
                }
            }
        }
    }

    #[test]
    fn a_sandboxed_call_names_hidden_keys_last_and_says_how_many() {
        let sandbox = Arc::new(Sandbox::new(&Affinity::default(), Mode::Cluster));
        let sandboxed = Script::new(Source::script("return 1".into())).sandboxed(&sandbox, false);
        let call = Request::new(&["evalsha", "digest", "1", "k", "a", "b"]);
        assert_eq!(keys_of(&call), Some(1));
        let call = with_hidden(&call, 1, &[Bytes::from_static(b"h")]);
        assert_eq!(call.bytes(), Request::new(&["evalsha", "digest", "2", "k", "h", "a", "b"]).bytes());
        sandboxed.demand().note(SHARD, true);
        let form = sandboxed.form_at(SHARD);
        let expected = Request::new(&["EVALSHA", &form.digest, "2", "k", "h", "1 00000000000000ff 0 3 w 0  ", "a", "b"]);
        let setting = Setting::new(Token(0xff), 1, 3, &Participant::Shard { name: "a".into(), db: 3 });
        assert_eq!(sandboxed.request(&form, &call, &setting).bytes(), expected.bytes());
        assert_eq!(sandboxed.request(&form, &Request::new(&["EVAL_RO", "x", "0"]), &setting).arg(0), b"EVALSHA_RO");
        assert_eq!(keys_of(&Request::new(&["EVAL", "x", "2", "k"])), None);
        assert_eq!(keys_of(&Request::new(&["EVAL", "x", "-1"])), None);
    }

    #[test]
    fn other_rules_give_a_script_another_sandbox() {
        let script = Script::new(Source::script("return 1".into()));
        let [by_tag, by_rule] = [Affinity::default(), Affinity::new(vec!["bull:{queue}:*".parse().unwrap()])]
            .map(|affinity| Arc::new(Sandbox::new(&affinity, Mode::Static)));
        script.sandboxed(&by_tag, false).demand().note(SHARD, true);
        assert!(!script.sandboxed(&by_tag, false).form_at(SHARD).is_runner);
        assert!(script.sandboxed(&by_rule, false).form_at(SHARD).is_runner);
    }
}
