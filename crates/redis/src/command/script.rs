//! What the text of a client's script proves about its commands and keys.
//!
//! **Guarantee:** the analysis is sound. No run of a script calls a command or uses a key that its [`Analysis`] rules out. A script that
//! weft cannot parse, follow or bound may do anything, which costs time and never correctness.
//!
//! `lexer` and `tree` parse the text, and `flow` finds what the words of each call may be. `keys` looks those calls up in the command
//! table. The name of a key or of a command comes out as a template over KEYS and ARGV, which weft fills in for each call.
//!
//! The name of a command is filled in too, if it consists of constants and fixed elements, as in `redis.call(ARGV[3], KEYS[1], ARGV[1])`.
//! That command then decides which words are keys. So this call is proven with LPUSH, and with RENAME only if `ARGV[1]` is of the group.
//!
//! A script with any of these is unproven:
//!
//! - a command whose name is computed otherwise, that has subcommands or keys among its options, or that concerns more than its keys;
//! - `_G`, `loadstring`, or `redis.call` in a table or as the argument of `pcall`;
//! - more than 1 MiB, 65,536 nodes or 100 levels of nesting, or more than a million steps of analysis.

mod flow;
mod key_set;
mod keys;
mod lexer;
mod mentions;
mod optional;
mod receivers;
#[cfg(test)]
mod tests;
mod tree;
mod unproven;
mod value;

use self::flow::Call;
pub use self::key_set::KeySet;
use self::key_set::KeyTemplates;
use self::keys::{Name, Words, is_declared, name_of};
pub use self::lexer::{Token, is_balanced, is_complete, tokens};
pub use self::mentions::Mentions;
use self::tree::{Node, Tree};
pub use self::unproven::Unproven;
use self::value::{List, Piece, Value};
use super::{CommandSpec, Flags, Handling, IGNORING_CONTENT, LookupError, lookup, named, question};
use crate::resp::Request;

/// The commands that list, count, delete or swap all keys of a database.
pub const ABOUT_ALL_KEYS: &[&str] = &["dbsize", "flushall", "flushdb", "keys", "randomkey", "scan", "swapdb"];

/// What a script may do.
#[derive(Debug)]
pub struct Analysis {
    /// The known commands that it calls by name.
    commands: Vec<&'static CommandSpec>,
    /// Some names that it calls, and that weft did not know.
    unknown: Vec<Vec<u8>>,
    /// The calls whose command is known only once KEYS and ARGV are.
    dynamic_calls: Vec<DynamicCall>,
    /// It may call commands that neither its text nor its arguments name.
    computes_commands: bool,
    /// It may use the reply to a PUBLISH that is none of `dynamic_calls`.
    counts_receivers: bool,
    /// The keys that `commands` may use beside KEYS, or the first reason why no call of the script can be proven.
    names: Result<Vec<UsedKey>, Unproven>,
    /// The keys of the `commands` that write, and of those that need a value's content.
    written: KeyTemplates,
    opened: KeyTemplates,
    /// The words of its command, if it does nothing but return the reply to that.
    only_call: Option<Vec<Piece<Vec<u8>>>>,
    /// The greatest index at which it uses KEYS. `None` if it uses KEYS in any other way than with a constant index.
    last_key_index: Option<u32>,
    is_straight_line: bool,
    may_stop_early: bool,
}

/// A key that the script may use, unless one of the `required_args` is an empty string.
#[derive(Debug)]
struct UsedKey {
    name: Name,
    required_args: Vec<u32>,
    /// See [`KeyName::is_certain`].
    is_certain: bool,
}

/// A call like `redis.call(ARGV[1], KEYS[1])`.
#[derive(Debug)]
struct DynamicCall {
    /// The pieces of the command's name. Each is a constant, or an element of KEYS or ARGV at a fixed index.
    command: Vec<Piece<Vec<u8>>>,
    words: Words,
    is_reply_used: bool,
}

/// A key that one call of a script may use.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyName {
    /// The name, or its beginning.
    pub text: Vec<u8>,
    /// The script may append anything.
    pub is_prefix: bool,
    /// The call uses the key on every path through the script, unless it fails before.
    pub is_certain: bool,
}

/// The first line of the script `source` if it begins with `#!`, and the code.
pub fn split(source: &[u8]) -> (&[u8], &[u8]) {
    source.split_at(if source.starts_with(b"#!") { memchr::memchr(b'\n', source).map_or(source.len(), |end| end + 1) } else { 0 })
}

impl Analysis {
    /// Analyses the script `source`.
    pub fn of(source: &[u8]) -> Self {
        let (_, code) = split(source);
        let mut analysis = Self {
            commands: Vec::new(),
            unknown: Vec::new(),
            dynamic_calls: Vec::new(),
            computes_commands: true,
            counts_receivers: true,
            names: Err(Unproven::Syntax),
            written: KeyTemplates::default(),
            opened: KeyTemplates::default(),
            only_call: None,
            last_key_index: None,
            is_straight_line: is_straight_line(code),
            may_stop_early: true,
        };
        let Some(tree) = Tree::parse(code) else { return analysis };
        analysis.may_stop_early = tree.may_stop_early;
        analysis.unknown = unknown_commands(&tree);
        let Some(calls) = flow::calls(&tree) else {
            return Self { names: Err(Unproven::Flow), counts_receivers: receivers::may_be_counted(&tree), ..analysis };
        };
        analysis.computes_commands = false;
        analysis.counts_receivers = false;
        let checks: usize = calls.iter().map(|Call { words, .. }| words.at(0).all().len() * words.size()).sum();
        analysis.names = if checks <= CHECKS_MAX { Ok(Vec::new()) } else { Err(Unproven::Limit) };
        if analysis.names.is_ok() {
            analysis.written = KeyTemplates::empty();
            analysis.opened = KeyTemplates::empty();
        }
        analysis.only_call = only_call(&tree, &calls);
        analysis.last_key_index = last_key_index(&tree);
        for call in &calls {
            for command in call.words.at(0).all() {
                if let Err(reason) = analysis.add_call(command, call)
                    && analysis.names.is_ok()
                {
                    analysis.names = Err(reason);
                }
            }
        }
        analysis
    }

    /// Whether it uses no other keys than KEYS, whatever its arguments.
    pub fn uses_only_keys(&self) -> bool {
        self.dynamic_calls.is_empty() && self.names.as_ref().is_ok_and(Vec::is_empty)
    }

    /// The keys that a call with these KEYS and ARGV may use beside its KEYS.
    ///
    /// # Errors
    /// The call may use any key, or a command that concerns more than its keys.
    pub fn names(&self, keys: &[&[u8]], args: &[&[u8]]) -> Result<Vec<KeyName>, Unproven> {
        let mut names = Vec::new();
        let is_empty = |index: &u32| word(&Piece::Element(List::Arguments, *index), keys, args).is_some_and(<[u8]>::is_empty);
        for UsedKey { name, required_args, is_certain } in self.names.as_ref().map_err(|reason| *reason)? {
            if !required_args.iter().any(is_empty) {
                fill_in(name, *is_certain, keys, args, &mut names)?;
            }
        }
        for call in &self.dynamic_calls {
            let Some(spec) = call.resolve(keys, args)? else { continue };
            for name in call.words.keys(spec)?.into_iter().filter(|name| !is_declared(name)) {
                fill_in(name, false, keys, args, &mut names)?;
            }
        }
        Ok(names)
    }

    /// Whether a call with `count` keys would do the same with further keys behind them.
    pub fn ignores_keys_behind(&self, count: usize) -> bool {
        self.last_key_index.is_some_and(|last| last as usize <= count)
    }

    /// Whether it has no loop, no function and no `string.rep`, so that the length of its text bounds the steps of a call.
    pub fn is_straight_line(&self) -> bool {
        self.is_straight_line
    }

    /// Whether a loop seems to end, or to skip its reads, once it has found something. This is an estimate, and no proof.
    pub fn may_stop_early(&self) -> bool {
        self.may_stop_early
    }

    /// All commands that it may call. `None` unless its text names each of them.
    pub fn commands(&self) -> Option<&[&'static CommandSpec]> {
        let are_all = !self.computes_commands && self.dynamic_calls.is_empty() && self.unknown.is_empty();
        are_all.then_some(&self.commands)
    }

    /// All commands that a call with these KEYS and ARGV may use. `None` if it may use any key.
    pub fn commands_of_call(&self, keys: &[&[u8]], args: &[&[u8]]) -> Option<Vec<&'static CommandSpec>> {
        self.names.as_ref().ok()?;
        let mut commands = self.commands.clone();
        for call in &self.dynamic_calls {
            commands.extend(call.resolve(keys, args).ok()?);
        }
        Some(commands)
    }

    /// The keys that a call with these KEYS and ARGV may write. `None` if it may be any key.
    pub fn written(&self, keys: &[&[u8]], args: &[&[u8]]) -> Option<KeySet> {
        self.commands().and_then(|_| self.written.fill_in(keys, args))
    }

    /// The same for the keys whose content it may read or change. Of the others it needs only the expiry.
    pub fn opened(&self, keys: &[&[u8]], args: &[&[u8]]) -> Option<KeySet> {
        self.commands().and_then(|_| self.opened.fill_in(keys, args))
    }

    /// Whether it may call any command.
    pub fn may_call(&self) -> bool {
        !self.uses_only_keys() || !self.commands.is_empty()
    }

    /// Whether it may call a command that only reads.
    pub fn may_read(&self) -> bool {
        let reads = |spec: &&CommandSpec| spec.flags.contains(Flags::READONLY) || !spec.subcommands.is_empty();
        self.computes_commands || !self.dynamic_calls.is_empty() || !self.unknown.is_empty() || self.commands.iter().any(reads)
    }

    /// Whether `call`, an EVAL or EVALSHA of the script, may find keys that it has not named. `None` stands for any call.
    pub fn may_look_around(&self, call: Option<&Request>) -> bool {
        self.may_call_one_of(&["keys", "scan", "randomkey", "dbsize", "sort", "sort_ro"], call)
    }

    /// Whether `call` may call one of [`ABOUT_ALL_KEYS`].
    pub fn may_cover_all_keys(&self, call: &Request) -> bool {
        self.may_call_one_of(ABOUT_ALL_KEYS, Some(call))
    }

    /// Whether `call` may publish a message. `None` stands for any call.
    pub fn may_publish(&self, call: Option<&Request>) -> bool {
        self.may_call_one_of(PUBLISHING, call)
    }

    /// Whether `call` may use the number of receivers of a message.
    pub fn may_count_receivers(&self, call: &Request) -> bool {
        self.counts_receivers || self.may_resolve_to(PUBLISHING, Some(call), |dynamic| dynamic.is_reply_used)
    }

    /// Whether `call` may call a command that selects or writes another database.
    pub fn may_leave_database(&self, call: &Request) -> bool {
        self.may_call_one_of(&["select", "move", "copy", "swapdb", "flushall"], Some(call))
    }

    /// Whether `call` may scan the elements of a key by a cursor.
    pub fn may_scan_elements(&self, call: &Request) -> bool {
        self.may_call_one_of(&["hscan", "sscan", "zscan"], Some(call))
    }

    /// Whether `call` may read the server's clock to the microsecond.
    pub fn may_read_clock(&self, call: &Request) -> bool {
        self.may_call_one_of(&["time", "info"], Some(call))
    }

    /// The command that a call with these KEYS and ARGV amounts to, if the script is like `return redis.call('SET', KEYS[1], ARGV[1])`.
    pub fn only_call(&self, keys: &[&[u8]], args: &[&[u8]]) -> Option<(&'static CommandSpec, Request)> {
        let words = self.only_call.as_ref()?.iter().map(|piece| word(piece, keys, args)).collect::<Option<Vec<_>>>()?;
        let request = Request::new(&words);
        Some((lookup(&request).ok()?, request))
    }

    /// The requests that ask a shard about the script's commands that weft does not know.
    pub fn questions(&self) -> Vec<Request> {
        self.unknown.iter().filter_map(|name| question(&Request::new(&[name]), LookupError::Unknown)).collect()
    }

    /// Whether weft has learnt one of those since, so that a new analysis may prove more.
    pub fn is_outdated(&self) -> bool {
        self.unknown.iter().any(|name| named(name).is_some())
    }

    fn may_call_one_of(&self, names: &[&str], call: Option<&Request>) -> bool {
        self.computes_commands || self.commands.iter().any(|spec| names.contains(&spec.name)) || self.may_resolve_to(names, call, |_| true)
    }

    /// Whether, in `call`, a dynamic call that `is_wanted` may have one of these `names`.
    fn may_resolve_to(&self, names: &[&str], call: Option<&Request>, is_wanted: impl Fn(&DynamicCall) -> bool) -> bool {
        let mut wanted = self.dynamic_calls.iter().filter(|dynamic| is_wanted(dynamic)).peekable();
        if wanted.peek().is_none() {
            return false;
        }
        let Some(call) = call.filter(|call| call.argc() > 2) else { return true };
        let words = Vec::from_iter(call.args_from(3));
        let key_count = str::from_utf8(call.arg(2)).ok().and_then(|count| count.parse().ok());
        let Some((keys, args)) = key_count.and_then(|count| words.split_at_checked(count)) else { return true };
        wanted.any(|dynamic| match dynamic.resolve(keys, args) {
            Ok(spec) => spec.is_some_and(|spec| names.contains(&spec.name)),
            Err(_) => true,
        })
    }

    /// Adds a call of `command`.
    fn add_call(&mut self, command: &Value<'_>, call: &Call<'_>) -> Result<(), Unproven> {
        let Call { words, required_args, is_unconditional, is_reply_used } = call;
        let Some(name) = command.constant() else {
            let added = self.add_dynamic_call(command, call);
            self.computes_commands |= added.is_err();
            self.counts_receivers |= added.is_err() && *is_reply_used;
            return added;
        };
        let Some(spec) = named(name) else {
            add_unknown(&mut self.unknown, name);
            return Err(Unproven::UnknownCommand);
        };
        self.counts_receivers |= *is_reply_used && PUBLISHING.contains(&spec.name);
        if self.commands.iter().all(|other| other.name != spec.name) {
            self.commands.push(spec);
        }
        if self.names.is_err() && self.written.is_any() && self.opened.is_any() {
            return Ok(());
        }
        let words = Words::of(words);
        // A listing neither writes nor opens a key. A command that does not say that it only reads may write.
        if !matches!(spec.handling, Handling::Keyspace(_)) {
            if !spec.flags.contains(Flags::READONLY) || spec.is_write() {
                self.written.add(spec, &words);
            }
            if !IGNORING_CONTENT.contains(&spec.name) {
                self.opened.add(spec, &words);
            }
        }
        let Ok(names) = &mut self.names else { return Ok(()) };
        let certain = if *is_unconditional && call.words.at(0).all().len() == 1 { words.certain_keys(spec) } else { Vec::new() };
        for name in words.keys(spec)?.into_iter().filter(|name| !is_declared(name)) {
            let is_certain = certain.iter().take(TEMPLATES_MAX).any(|other| *other == name);
            match names.iter_mut().find(|known| known.name == *name) {
                Some(known) => {
                    known.required_args.retain(|index| required_args.contains(index));
                    known.is_certain |= is_certain;
                }
                None => names.push(UsedKey { name: name.clone(), required_args: required_args.clone(), is_certain }),
            }
            if names.len() > TEMPLATES_MAX {
                return Err(Unproven::Limit);
            }
        }
        Ok(())
    }

    fn add_dynamic_call(&mut self, command: &Value<'_>, call: &Call<'_>) -> Result<(), Unproven> {
        let words = &call.words;
        let name = name_of(command).ok_or(Unproven::ComputedCommand)?;
        if name.is_prefix || name.pieces.iter().any(|piece| matches!(piece, Piece::Any(_))) {
            return Err(Unproven::ComputedCommand);
        }
        if self.dynamic_calls.len() == DYNAMIC_CALLS_MAX || words.size().max(words.leading.len()) > DYNAMIC_VALUES_MAX {
            return Err(Unproven::Limit);
        }
        self.dynamic_calls.push(DynamicCall { command: name.pieces, words: Words::of(words), is_reply_used: call.is_reply_used });
        Ok(())
    }
}

impl DynamicCall {
    /// Its command, with these KEYS and ARGV. `None` if a piece of the name is nil, so that the script cannot make the call.
    fn resolve(&self, keys: &[&[u8]], args: &[&[u8]]) -> Result<Option<&'static CommandSpec>, Unproven> {
        let mut name = Vec::new();
        for piece in &self.command {
            let Some(text) = word(piece, keys, args) else { return Ok(None) };
            if text.len() > PIECE_BYTES_MAX {
                return Err(Unproven::UnknownCommand);
            }
            name.extend_from_slice(text);
        }
        let spec = named(&name).ok_or(Unproven::UnknownCommand)?;
        // The table also finds names that a server does not take as a first word, such as `object|freq`.
        if name.contains(&b'|') || !name.eq_ignore_ascii_case(spec.name.as_bytes()) {
            return Err(Unproven::UnknownCommand);
        }
        // The sandbox prepares for messages only if the text or one argument spells the command out. Otherwise it refuses the call.
        if self.command.len() > 1 && PUBLISHING.contains(&spec.name) {
            return Err(Unproven::ComputedCommand);
        }
        Ok(Some(spec))
    }
}

/// Adds the keys that `name` stands for, in a call with these KEYS and ARGV, to `names`.
fn fill_in(name: &Name, is_certain: bool, keys: &[&[u8]], args: &[&[u8]], names: &mut Vec<KeyName>) -> Result<(), Unproven> {
    // Without one of the pieces, the script fails before it has that name.
    let Some(ends) = name.pieces[1..].iter().map(|piece| word(piece, keys, args)).collect::<Option<Vec<_>>>() else { return Ok(()) };
    let first = word(&name.pieces[0], keys, args);
    let starts = match name.pieces[0] {
        Piece::Any(List::Keys) => keys,
        Piece::Any(List::Arguments) => args,
        _ => first.as_slice(),
    };
    for start in starts {
        if names.len() == NAMES_MAX || ends.iter().chain([start]).any(|piece| piece.len() > PIECE_BYTES_MAX) {
            return Err(Unproven::Limit);
        }
        names.push(KeyName { text: [start, &ends.concat()[..]].concat(), is_prefix: name.is_prefix, is_certain });
    }
    Ok(())
}

/// What `piece` stands for in a call with these KEYS and ARGV.
fn word<'a>(piece: &'a Piece<Vec<u8>>, keys: &[&'a [u8]], args: &[&'a [u8]]) -> Option<&'a [u8]> {
    match piece {
        Piece::Text(text) => Some(text),
        Piece::Element(List::Keys, index) => keys.get(index.checked_sub(1)? as usize).copied(),
        Piece::Element(List::Arguments, index) => args.get(index.checked_sub(1)? as usize).copied(),
        Piece::Any(_) => None,
    }
}

fn only_call(tree: &Tree<'_>, calls: &[Call<'_>]) -> Option<Vec<Piece<Vec<u8>>>> {
    let [Node::Global(b"redis"), Node::String(b"call"), inner @ .., Node::Call(_, words), Node::Return(None, values)] = &tree.nodes[..]
    else {
        return None;
    };
    let is_plain = |node: &Node<'_>| matches!(node, Node::Global(b"KEYS" | b"ARGV") | Node::Integer(_) | Node::String(_) | Node::Index(..));
    if words.is_empty() || values.len() != 1 || !inner.iter().all(is_plain) {
        return None;
    }
    calls.first()?.words.leading.iter().map(|word| Some(word.all().first()?.piece()?.owned())).collect()
}

fn last_key_index(tree: &Tree<'_>) -> Option<u32> {
    let mut last = 0;
    for (id, node) in tree.nodes.iter().enumerate() {
        if !matches!(node, Node::Global(b"KEYS")) {
            continue;
        }
        match tree.nodes[id + 1..] {
            [Node::Integer(index), Node::Index(table, _), ..] if table == id => last = last.max(index),
            _ => return None,
        }
    }
    Some(last)
}

fn is_straight_line(code: &[u8]) -> bool {
    tokens(code).all(|token| !matches!(token.text, b"for" | b"while" | b"repeat" | b"function" | b"rep" | b"'rep'" | b"\"rep\""))
}

/// The unknown names in calls like `redis.call('name')`. weft asks about these also if it cannot follow the script.
fn unknown_commands(tree: &Tree<'_>) -> Vec<Vec<u8>> {
    let mut unknown = Vec::new();
    for nodes in tree.nodes.windows(3) {
        if let [Node::String(b"call" | b"pcall"), Node::Index(..), Node::String(name)] = nodes
            && named(name).is_none()
        {
            add_unknown(&mut unknown, name);
        }
    }
    unknown
}

fn add_unknown(unknown: &mut Vec<Vec<u8>>, name: &[u8]) {
    if unknown.len() < UNKNOWN_MAX && unknown.iter().all(|other| other != name) {
        unknown.push(name.to_vec());
    }
}

const PUBLISHING: &[&str] = &["publish", "spublish"];

/// Scripts call few commands. One that calls many which no server knows fails anyway.
const UNKNOWN_MAX: usize = 16;

/// Bounds the search for keys, which compares each value of a word with all templates, for each command that the call may be.
const CHECKS_MAX: usize = 32 * 1024;

/// These bound what the check of one call costs.
const TEMPLATES_MAX: usize = 64;
const DYNAMIC_CALLS_MAX: usize = 32;
const DYNAMIC_VALUES_MAX: usize = 32;
const NAMES_MAX: usize = 1024;
const PIECE_BYTES_MAX: usize = 1024;
