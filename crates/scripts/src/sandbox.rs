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
//! - **Copies.** A script whose keys are on several participants runs on copies of those that it declares ([`compute`](super)). The copies'
//!   names replace the keys' names. In the first run other keys count as absent, and questions about all keys stay unanswered. Then weft
//!   fetches what the script has [noted](self::notes).
//! - **A single server.** The sandbox only keeps the script from weft's internal keys, and only if the script may reach them
//!   (`sandbox/lua/scope/alone.lua`). If other pools share the server, it also refuses to list or flush all keys.
//!
//! A call that [provably](proven_reach) keeps to its keys and their groups needs no sandbox. If it gets one for its messages or its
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
//! with IDMP takes time in proportion to the stream.
//!
//! - DEL, UNLINK and RENAME keep a value above 16 KiB under an internal name until the script ends. They take a DUMP instead while the
//!   shard has subscribers of keyspace notifications or patterns.
//! - For XDEL and trims of a stream with more than 1,000 entries, it records the removed entries. No command puts an entry back before
//!   later ones, so the undo itself adds all entries again. A script that has once needed copies goes there before such a command, and
//!   needs no such undo.
//! - Where members of a set can expire, it takes a DUMP before SPOP, and before it would record a member that may expire.

pub(super) mod budget;
mod link;
pub(super) mod meter;
pub mod notes;
mod proof;
mod runner;
pub(super) mod sent;
pub mod source;
pub(super) mod text;
mod token;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use memchr::memmem;
use weft_redis::acl::User;
use weft_redis::command::Flags;
use weft_redis::command::script::{Analysis, split};
use weft_redis::resp::{Request, error_reply, is_error};
use weft_routing::slot_map::{Mode, ShardId};
use weft_settings::affinity::Affinity;
use weft_txn::ExecError;
use weft_txn::chain::Guarded;
use weft_txn::protocol::lua_text::{ARGUMENTS, digest, replace};
pub use weft_txn::protocol::lua_text::{NOBODY, keys_of};
use weft_txn::protocol::{Participant, internal_keys};

use self::budget::Demand;
pub use self::link::Scope;
pub use self::proof::proven_reach;
use self::sent::Recipient;
use self::source::Source;
use self::text::{joined, parted};
pub use self::token::{Refusal, Remedy, Token};
use crate::search::Limits;
use crate::{Computations, CrossShardCommand};

/// The code that confines scripts to their declared keys and groups, ready to go before them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sandbox {
    scope: Scope,
    mode: Mode,
    affinity: Affinity,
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
        Self { scope: Scope::Declared, mode, affinity: affinity.clone() }
    }

    /// For a single server, which has all keys: it only keeps scripts from weft's internal keys.
    pub fn alone() -> Self {
        Self { scope: Scope::Alone, mode: Mode::Static, affinity: Affinity::none() }
    }

    /// For a single server that other pools share: it also refuses the commands that are about all keys.
    pub fn shared() -> Self {
        Self { scope: Scope::Shared, ..Self::alone() }
    }

    fn code(&self, is_checked: bool) -> Bytes {
        let affinity = link::affinity_table(&self.affinity, self.mode);
        replace(&self.scope.code(is_checked).into(), link::AFFINITY.as_bytes(), affinity.as_bytes())
    }

    /// What defines its groups.
    pub fn affinity(&self) -> &Affinity {
        &self.affinity
    }

    /// Puts `source`, which has this `analysis`, into the runner. If `is_checked`, for callers that may not do everything.
    pub fn hold(&self, source: &Source, analysis: Arc<Analysis>, is_checked: bool) -> SandboxedScript {
        let text = runner::text(split(source.text()).0, &self.code(is_checked));
        let publishes = source.text().windows(PUBLISH.len()).any(|word| word.eq_ignore_ascii_case(PUBLISH));
        SandboxedScript {
            digest: digest(&text),
            source: source.clone(),
            analysis,
            sandbox: self.clone(),
            text,
            for_runner: Some(runner::argument(source.text(), false)),
            own: OnceLock::new(),
            is_checked,
            publishes,
            history: Arc::new(History {
                demand: Demand::new(source.text()),
                has_roamed: AtomicBool::default(),
                has_just_roamed: AtomicBool::default(),
            }),
        }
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

/// A script in its sandbox.
#[derive(Debug)]
pub struct SandboxedScript {
    /// The script as the client knows it.
    source: Source,
    analysis: Arc<Analysis>,
    sandbox: Sandbox,
    /// The script as the server runs it, and its digest there.
    text: Bytes,
    digest: String,
    /// If that text is the runner, its last argument, and the same script in its own sandbox once a shard has got that.
    for_runner: Option<Bytes>,
    own: OnceLock<Arc<SandboxedScript>>,
    /// It checks the rights of its caller.
    is_checked: bool,
    /// Its text names a command that publishes.
    publishes: bool,
    history: Arc<History>,
}

/// What the calls of a script have shown, in the runner and in its own sandbox. It chooses where a call begins, and never its result.
#[derive(Debug)]
struct History {
    demand: Demand,
    has_roamed: AtomicBool,
    has_just_roamed: AtomicBool,
}

impl SandboxedScript {
    /// The form in which `shard` runs it: in its own sandbox if the shard has got that, and otherwise in the runner.
    pub fn at(self: Arc<Self>, shard: ShardId) -> Arc<Self> {
        if !self.history.demand.is_loaded_at(shard) {
            return self;
        }
        Arc::clone(self.own.get_or_init(|| Arc::new(self.in_own_sandbox())))
    }

    fn in_own_sandbox(&self) -> Self {
        let text = joined(self.source.text(), &self.sandbox.code(self.is_checked), false);
        Self {
            source: self.source.clone(),
            analysis: Arc::clone(&self.analysis),
            sandbox: self.sandbox.clone(),
            digest: digest(&text),
            text,
            for_runner: None,
            own: OnceLock::new(),
            is_checked: self.is_checked,
            publishes: self.publishes,
            history: Arc::clone(&self.history),
        }
    }

    /// Notes a run. It `has_roamed` if it needed more than its keys and their groups, and has got that on copies.
    pub fn note_run(&self, has_roamed: bool) {
        self.history.has_roamed.fetch_or(has_roamed, Ordering::Relaxed);
        self.history.has_just_roamed.store(has_roamed, Ordering::Relaxed);
    }

    /// Whether any of its calls has needed copies.
    pub fn has_roamed(&self) -> bool {
        self.history.has_roamed.load(Ordering::Relaxed)
    }

    /// Whether its last call has needed copies. A run where its keys are would then probably be undone.
    pub fn has_just_roamed(&self) -> bool {
        self.history.has_just_roamed.load(Ordering::Relaxed)
    }

    /// Whether it shares its [text](Self::text) with other scripts.
    pub fn is_in_runner(&self) -> bool {
        self.for_runner.is_some()
    }

    /// What the client's script may do.
    pub fn analysis(&self) -> &Arc<Analysis> {
        &self.analysis
    }

    /// The text that is loaded at the servers.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// The digest of that text.
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// Whether `call` may leave notes, if it has keys. Without keys the script has to run on copies for that.
    pub fn leaves_notes(&self, call: &Request) -> bool {
        // Some programs pass the name of the command as an argument.
        self.is_checked
            || self.publishes
            || call.args_from(ARGUMENTS).any(|word| word.eq_ignore_ascii_case(PUBLISH) || word.eq_ignore_ascii_case(b"spublish"))
    }

    /// Whether it leaves notes even without keys: about what its caller was denied.
    pub fn notes_denials(&self) -> bool {
        self.is_checked
    }

    /// The server's version of `call`, an EVAL, EVALSHA or FCALL of the script with `keys` keys. It names the script by its text or by its
    /// digest.
    pub fn request(&self, call: &Request, keys: usize, by_text: bool, setting: &Setting) -> Request {
        let readonly = call.arg(0).to_ascii_uppercase().ends_with(b"_RO");
        let verb: &[u8] = match (by_text, readonly) {
            (true, false) => b"EVAL",
            (true, true) => b"EVAL_RO",
            (false, false) => b"EVALSHA",
            (false, true) => b"EVALSHA_RO",
        };
        let name = if by_text { &self.text[..] } else { self.digest.as_bytes() };
        let publishes = if self.leaves_notes(call) && keys > 0 { "p" } else { "" };
        let roams = match setting.may_start_again {
            true if setting.expects_copies => "ar",
            true => "a",
            false => "",
        };
        let first_key = call.args_from(ARGUMENTS).take(keys).next();
        let stem = first_key.and_then(|key| proof::stem(key, &self.sandbox.affinity)).unwrap_or_default();
        // To the proof, hidden keys would be among KEYS. Without keys, the sandbox refuses to publish.
        let is_proven = setting.hidden == 0 && keys > 0 && proven_reach(&self.analysis, call, &self.sandbox.affinity).is_ok();
        let letters = ["w", publishes, roams, if self.is_checked { "l" } else { "" }, if is_proven { "k" } else { "" }];
        let for_sandbox = setting.argument(&letters.concat(), stem.len());
        let mut words: Vec<&[u8]> = vec![verb, name, call.arg(2)];
        words.extend((ARGUMENTS..ARGUMENTS + keys).map(|index| call.arg(index)));
        // A caller that may do everything by now has no rights to check, and a script that asks for them denies everything.
        words.extend(self.is_checked.then(|| setting.caller.as_ref().map_or(&b"1:0"[..], |caller| &caller.rights[..])));
        words.push(&for_sandbox);
        words.extend(call.args_from(ARGUMENTS + keys));
        if let Some(script) = &self.for_runner {
            words.push(script);
            self.history.demand.count_call();
        }
        Request::new(&words)
    }

    /// Turns `reply` to a call with `token` into the client's reply. If it is a refusal, also returns what may help.
    pub fn read(&self, reply: &Bytes, token: Token) -> (Bytes, Option<Remedy>) {
        if !is_error(reply) {
            return (reply.clone(), None);
        }
        let reply = self.source.in_its_words(reply, &self.digest);
        match token.refusal(&reply) {
            Some(Refusal { error, remedy }) => (error, remedy),
            None => (reply, None),
        }
    }
}

impl Computations {
    /// Gives `script` its own sandbox at `shard`, if it has had enough calls in the runner, and the shard has room.
    pub async fn load_own_sandbox(&self, script: &SandboxedScript, shard: ShardId) {
        let demand = &script.history.demand;
        if demand.is_due_at(shard) {
            let text = || Guarded::new(script.in_own_sandbox().text()).text().clone();
            Box::pin(self.loader.load(&self.shards, shard, demand, text)).await;
        }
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
    /// It is no part of a transaction, so it can run again on copies.
    pub may_start_again: bool,
    /// Earlier calls have needed copies. So it leaves for them before a write that would be costly to undo.
    pub expects_copies: bool,
    /// What earlier runs of this call have [drawn](Token::draws).
    pub draws: Bytes,
}

impl Setting {
    /// The parameters of a script that runs at `participant`, in database `db`.
    pub fn new(token: Token, hidden: usize, db: u32, participant: &Participant) -> Self {
        let own = internal_keys::beginning(participant);
        Self { token, position: 0, hidden, db, own, caller: None, may_start_again: false, expects_copies: false, draws: Bytes::new() }
    }

    /// The same for a script of `caller`.
    pub fn of(self, caller: Option<Arc<Caller>>) -> Self {
        Self { caller, ..self }
    }

    /// The argument that the script does not see, with its `rights` and the `limit` on its undeclared keys.
    fn argument(&self, rights: &str, limit: usize) -> Vec<u8> {
        let Self { token, position, hidden, db, own, draws, .. } = self;
        // weft hides script calls that name an internal key from MONITOR, so the argument leaves out the common prefix.
        let own = own.strip_prefix(internal_keys::PREFIX).unwrap_or_default();
        [format!("{hidden} {:016x} {position} {db} {rights} {limit} ", token.0).as_bytes(), draws, b" ", own].concat()
    }

    /// The key of its notes, if it runs where its keys are.
    pub(super) fn notes(&self) -> Bytes {
        [&self.own[..], format!("n:{:016x}", self.token.0).as_bytes()].concat().into()
    }

    /// The prefix of the copies' names.
    pub(super) fn copies(&self) -> Bytes {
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

/// What `sandbox/lua/scope/copies.lua` gets for one run of a script.
pub(super) struct Terms {
    /// Further letters for weft's argument.
    pub(super) letters: String,
    /// The budget of the [meter].
    pub(super) steps_max: usize,
    pub(super) bytes_max: usize,
    pub(super) limits: Limits,
    pub(super) lists: Vec<(&'static str, Vec<Bytes>)>,
}

/// A request that runs the script of `command`, whose text is `source`, on copies. The script writes notes, so it is the sandbox that keeps
/// a read-only script from other writes.
pub(super) fn request(
    command: &CrossShardCommand,
    source: &Source,
    setting: &Setting,
    terms: Terms,
    compute_shard: Recipient<'_>,
) -> Request {
    let Terms { letters, steps_max, bytes_max, limits, lists } = terms;
    let (flags, _) = split(source.text());
    let (is_called_so, says_so) = (command.spec.flags.contains(Flags::READONLY), memmem::find(flags, NO_WRITES).is_some());
    let is_checked = command.caller.is_some();
    let own_digest = digest(source.text());
    let is_in_runner = compute_shard.count_run(&own_digest, source.text(), is_checked);
    let variant = if is_in_runner { format!("runner {}", digest(flags)) } else { own_digest };
    let text = || on_copies(source.text(), is_checked, is_in_runner);
    // A server refuses EVAL_RO for a script that has flags without `no-writes`.
    let is_refused = is_called_so && !says_so && !flags.is_empty();
    let [verb, script] = if is_refused { ["EVAL_RO".into(), text()] } else { compute_shard.head(variant, is_checked, text) };
    let most = limits.undeclared.min(GUESSES_MIN.max(4 * command.keys.len()) + command.listed());
    let clients: Vec<Bytes> = command.keys.iter().map(|(key, _)| command.request.arg_bytes(key.index as usize)).collect();
    let (copies, number) = (setting.copies(), |number: usize| Bytes::from(number.to_string()));
    let mut words = vec![verb, script, number(command.keys.len())];
    words.extend(clients.iter().map(|key| Bytes::from([&copies[..], key].concat())));
    let rights = [if is_called_so || says_so { "" } else { "wp" }, if command.is_monitored { "m" } else { "" }, "l", &letters].concat();
    words.extend(command.caller.as_ref().map(|caller| caller.rights.clone()));
    words.push(setting.argument(&rights, most).into());
    let Limits { stand_ins, reads_kept, reads, .. } = limits;
    words.extend([
        format!("{steps_max} {} {stand_ins} {reads_kept} {reads}", bytes_max / 1024).into(),
        number(lists.len() + command.views.len()),
    ]);
    for (name, list) in lists {
        words.extend([Bytes::from(name), number(list.len())].into_iter().chain(list));
    }
    for (name, view) in &command.views {
        words.extend([name.clone(), number(view.len())]);
        words.extend(view.iter().cloned());
    }
    words.extend(command.request.args_from(ARGUMENTS + clients.len()).map(Bytes::copy_from_slice));
    words.extend(is_in_runner.then(|| runner::argument(source.text(), true)));
    Request::new(&words)
}

/// The text of a script for a run on copies. It writes notes there, so the text must allow writes.
fn on_copies(source: &[u8], is_checked: bool, is_in_runner: bool) -> Bytes {
    let (flags, code) = split(source);
    let flags = replace(&Bytes::copy_from_slice(flags), NO_WRITES, b"allow-oom");
    let sandbox_code = Scope::Copies.code(is_checked).as_bytes();
    if is_in_runner { runner::text(&flags, sandbox_code) } else { joined(&[&flags[..], code].concat(), sandbox_code, true) }
}

/// The flag of a read-only script.
const NO_WRITES: &[u8] = b"no-writes";

/// How many undeclared keys a script may find in one run, or four times its declared keys if that is more. The names in its views come on
/// top. A script may search for a key that exists, and find it only in the next run.
const GUESSES_MIN: usize = 4096;

/// A request that the server answers like the call of an unknown script. It has the keys of `command`, so that it goes where they are.
pub(super) fn unknown(command: &CrossShardCommand, name: impl Fn(&[u8]) -> Bytes) -> Request {
    let mut words = vec![command.request.arg_bytes(0), Bytes::from(NOBODY), Bytes::from(command.keys.len().to_string())];
    words.extend(command.keys.iter().map(|(key, _)| name(command.request.arg(key.index as usize))));
    Request::new(&words)
}

/// An error of `source` on copies, with the digest or name that the client knows. `is_checked` says whether its caller's rights were checked.
pub(super) fn in_its_words(error: &Bytes, source: &Source, is_checked: bool) -> Bytes {
    let digest_of = |is_in_runner| digest(&on_copies(source.text(), is_checked, is_in_runner));
    let of_runner = digest_of(true);
    let as_run = if memmem::find(error, of_runner.as_bytes()).is_some() { of_runner } else { digest_of(false) };
    source.in_its_words(error, &as_run)
}

/// The error that ends the whole transaction, with nothing of `commands` applied. There is one if a reply is a refusal with `token`, or
/// says that a user has killed the script. A killed script must not start again, whatever has happened to its keys.
pub(super) fn final_error(commands: &[CrossShardCommand], replies: &[Bytes], token: Token) -> Option<ExecError> {
    commands.iter().zip(replies).filter(|(command, _)| command.is_script()).find_map(|(_, reply)| {
        let text = |error: &[u8]| String::from_utf8_lossy(&error[1..]).trim_end().to_owned();
        match token.refusal(reply) {
            Some(Refusal { error, .. }) => Some(ExecError::Rejected(text(&error))),
            None if !is_error(reply) => None,
            None => memmem::find(reply, error_reply::SCRIPT_KILLED).map(|_| ExecError::Rejected(text(reply))),
        }
    })
}

/// How the sandbox of every version begins.
const BEGINNING: &[u8] = b"local redis, server, _G, loadstring";

/// How the sandbox ends, since version 0.4.
const ENDING: &[u8] = b"step, repeated, finish end) ";

/// Only a sandbox that checks its caller's rights has this statement.
const TAKE_RIGHTS: &str = "local granted = table.remove(ARGV, 1)";

/// What the text of a script that publishes contains, in any case, unless the script composes the command's name.
const PUBLISH: &[u8] = b"publish";

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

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
        let sandbox = Sandbox::new(&Affinity::default(), Mode::Cluster);
        let setting = Setting::new(Token(1), 0, 0, &Participant::Shard { name: "a".into(), db: 0 });
        for text in ["return 1", "#!lua flags=allow-oom\nreturn 1"] {
            let call = Request::new(&["EVAL", text, "1", "key", "argument"]);
            for (is_checked, by_text) in [(false, false), (false, true), (true, false), (true, true)] {
                let script = sandbox.hold(&Source::script(text.into()), Analysis::of(text.as_bytes()).into(), is_checked);
                let released = sandbox.release(&script.request(&call, 1, by_text, &setting), [Bytes::from(text)].iter());
                assert_eq!(released.map(Request::into_bytes), (!is_checked).then(|| call.bytes().clone()));
            }
        }
    }

    #[test]
    fn a_sandboxed_call_names_hidden_keys_last_and_says_how_many() {
        let sandboxed = Sandbox::new(&Affinity::default(), Mode::Cluster).hold(
            &Source::script("return 1".into()),
            Analysis::of(b"return 1").into(),
            false,
        );
        let call = Request::new(&["evalsha", "digest", "1", "k", "a", "b"]);
        assert_eq!(keys_of(&call), Some(1));
        let call = with_hidden(&call, 1, &[Bytes::from_static(b"h")]);
        assert_eq!(call.bytes(), Request::new(&["evalsha", "digest", "2", "k", "h", "a", "b"]).bytes());
        let sandboxed = sandboxed.in_own_sandbox();
        let expected = Request::new(&["EVALSHA", sandboxed.digest(), "2", "k", "h", "1 00000000000000ff 0 3 w 0  ", "a", "b"]);
        let setting = Setting::new(Token(0xff), 1, 3, &Participant::Shard { name: "a".into(), db: 3 });
        assert_eq!(sandboxed.request(&call, 2, false, &setting).bytes(), expected.bytes());
        assert_eq!(sandboxed.request(&Request::new(&["EVAL_RO", "x", "0"]), 0, true, &setting).arg(0), b"EVAL_RO");
        assert_eq!(keys_of(&Request::new(&["EVAL", "x", "2", "k"])), None);
        assert_eq!(keys_of(&Request::new(&["EVAL", "x", "-1"])), None);
    }
}
