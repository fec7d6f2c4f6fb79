//! What the text of a client's script proves about its commands and keys.
//!
//! **Guarantee:** the analysis is sound. No run of a script calls a command or uses a key that its [`Analysis`] rules out. A script that
//! weft cannot parse, follow or bound may do anything, which costs time and never correctness.
//!
//! `lexer` and `tree` parse the text, and `flow` finds what the words of each call may be. This file looks those calls up in the command
//! table. The name of a key comes out as a template over KEYS and ARGV, which weft fills in for each call.

mod flow;
mod lexer;
mod mentions;
#[cfg(test)]
mod tests;
mod tree;
mod value;

use self::flow::Tuple;
pub use self::lexer::{Token, is_complete, tokens};
pub use self::mentions::Mentions;
use self::tree::{Node, Tree};
use self::value::{List, Piece, Template, Value, Values};
use super::lua::rule;
use super::{BeginSearch, CommandSpec, FindKeys, Flags, KeySpec, LookupError, lookup, named, question};
use crate::resp::Request;

/// What a script may do.
#[derive(Debug, Default)]
pub struct Analysis {
    /// The known commands that it calls by name.
    commands: Vec<&'static CommandSpec>,
    /// Some names that it calls, and that weft did not know.
    unknown: Vec<Vec<u8>>,
    /// It may call commands that its text does not name.
    computes_commands: bool,
    /// The keys that it may use beside KEYS. `None` if it may use any, or calls a command that concerns more than its keys.
    names: Option<Vec<Template<Vec<u8>>>>,
    /// The words of its command, if it does nothing but return the reply to that.
    only_call: Option<Vec<Piece<Vec<u8>>>>,
}

/// A key that one call of a script may use.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyName {
    /// The name, or its beginning.
    pub text: Vec<u8>,
    /// The script may append anything.
    pub is_prefix: bool,
}

/// The first line of the script `source` if it begins with `#!`, and the code.
pub fn split(source: &[u8]) -> (&[u8], &[u8]) {
    source.split_at(if source.starts_with(b"#!") { memchr::memchr(b'\n', source).map_or(source.len(), |end| end + 1) } else { 0 })
}

impl Analysis {
    /// Analyses the script `source`.
    pub fn of(source: &[u8]) -> Self {
        let (_, code) = split(source);
        let mut analysis = Self { computes_commands: true, ..Self::default() };
        let Some(tree) = Tree::parse(code) else { return analysis };
        analysis.unknown = unknown_commands(&tree);
        let Some(calls) = flow::calls(&tree) else { return analysis };
        analysis.computes_commands = false;
        let checks: usize = calls.iter().map(|words| words.at(0).all().len() * words.size()).sum();
        analysis.names = (checks <= CHECKS_MAX).then(Vec::new);
        analysis.only_call = only_call(&tree, &calls);
        for words in &calls {
            for command in words.at(0).all() {
                if analysis.add_call(command, words).is_none() {
                    analysis.names = None;
                }
            }
        }
        analysis
    }

    /// Whether it uses no other keys than KEYS, whatever its arguments.
    pub fn uses_only_keys(&self) -> bool {
        self.names.as_ref().is_some_and(Vec::is_empty)
    }

    /// The keys that a call with these KEYS and ARGV may use beside its KEYS. `None` if it may use any.
    pub fn names(&self, keys: &[&[u8]], args: &[&[u8]]) -> Option<Vec<KeyName>> {
        let mut names = Vec::new();
        for Template { pieces, is_prefix } in self.names.as_ref()? {
            // Without one of the pieces, the script fails before it has that name.
            let Some(ends) = pieces[1..].iter().map(|piece| word(piece, keys, args)).collect::<Option<Vec<_>>>() else { continue };
            let first = word(&pieces[0], keys, args);
            let starts = match pieces[0] {
                Piece::Any(List::Keys) => keys,
                Piece::Any(List::Arguments) => args,
                _ => first.as_slice(),
            };
            for start in starts {
                if names.len() == NAMES_MAX || ends.iter().chain([start]).any(|piece| piece.len() > PIECE_BYTES_MAX) {
                    return None;
                }
                names.push(KeyName { text: [start, &ends.concat()[..]].concat(), is_prefix: *is_prefix });
            }
        }
        Some(names)
    }

    /// Whether it may call any command.
    pub fn may_call(&self) -> bool {
        self.names.is_none() || !self.commands.is_empty()
    }

    /// Whether it may call a command that only reads.
    pub fn may_read(&self) -> bool {
        let reads = |spec: &&CommandSpec| spec.flags.contains(Flags::READONLY) || !spec.subcommands.is_empty();
        self.computes_commands || !self.unknown.is_empty() || self.commands.iter().any(reads)
    }

    /// Whether it may find keys that it has not named.
    pub fn may_look_around(&self) -> bool {
        self.may_call_one_of(&["keys", "scan", "randomkey", "dbsize", "sort", "sort_ro"])
    }

    /// Whether it may publish a message.
    pub fn may_publish(&self) -> bool {
        self.may_call_one_of(&["publish", "spublish"])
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

    fn may_call_one_of(&self, names: &[&str]) -> bool {
        self.computes_commands || self.commands.iter().any(|spec| names.contains(&spec.name))
    }

    /// Adds a call of `command`. `None` if its keys are not known.
    fn add_call(&mut self, command: &Value<'_>, words: &Tuple<'_>) -> Option<()> {
        let Some(name) = command.constant() else {
            self.computes_commands = true;
            return None;
        };
        let Some(spec) = named(name) else {
            add_unknown(&mut self.unknown, name);
            return None;
        };
        if self.commands.iter().all(|other| other.name != spec.name) {
            self.commands.push(spec);
        }
        // The sandbox goes by the same rules. In those, a capital stands for keys in options.
        match rule(spec).as_str() {
            "-" | "M" => Some(()),
            rule if rule.ends_with(|last: char| last.is_ascii_digit()) => {
                spec.keys.iter().try_for_each(|range| self.add_keys(range, words))
            }
            _ => None,
        }
    }

    fn add_keys(&mut self, range: &KeySpec, words: &Tuple<'_>) -> Option<()> {
        let BeginSearch::Index(begin) = range.begin else { return None };
        let begin = usize::from(begin);
        let (first, past, step) = match range.find {
            // A range that counts from the end may reach any word.
            FindKeys::Range { last_key, step, .. } => (begin, usize::try_from(last_key).map_or(usize::MAX, |last| begin + last + 1), step),
            FindKeys::KeyNum { index, first, step } => {
                let first = begin + usize::from(first);
                match words.at(begin + usize::from(index)).all() {
                    [Value::Integer(count)] if step == 1 => (first, first.saturating_add(*count as usize), step),
                    _ => (first, usize::MAX, step),
                }
            }
            FindKeys::Unknown => return None,
        };
        for key in words.leading.iter().take(past).skip(first).step_by(usize::from(step).max(1)) {
            self.add_key(key)?;
        }
        if past > words.leading.len() {
            self.add_key(&words.rest)?;
        }
        Some(())
    }

    fn add_key(&mut self, key: &Values<'_>) -> Option<()> {
        let names = self.names.as_mut()?;
        for value in key.all() {
            if matches!(value.piece(), Some(Piece::Element(List::Keys, _) | Piece::Any(List::Keys))) {
                continue;
            }
            let Value::String(Template { pieces, is_prefix }) = value else { return None };
            let name = Template { pieces: pieces.iter().map(Piece::owned).collect(), is_prefix: *is_prefix };
            if !names.contains(&name) {
                names.push(name);
            }
        }
        (names.len() <= TEMPLATES_MAX).then_some(())
    }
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

fn only_call(tree: &Tree<'_>, calls: &[Tuple<'_>]) -> Option<Vec<Piece<Vec<u8>>>> {
    let [Node::Global(b"redis"), Node::String(b"call"), inner @ .., Node::Call(_, words), Node::Return(None, values)] = &tree.nodes[..]
    else {
        return None;
    };
    let is_plain = |node: &Node<'_>| matches!(node, Node::Global(b"KEYS" | b"ARGV") | Node::Integer(_) | Node::String(_) | Node::Index(..));
    if words.is_empty() || values.len() != 1 || !inner.iter().all(is_plain) {
        return None;
    }
    calls.first()?.leading.iter().map(|word| Some(word.all().first()?.piece()?.owned())).collect()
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

/// Scripts call few commands. One that calls many which no server knows fails anyway.
const UNKNOWN_MAX: usize = 16;

/// Bounds the search for keys, which compares each value of a word with all templates, for each command that the call may be.
const CHECKS_MAX: usize = 32 * 1024;

/// These bound what the check of one call costs.
const TEMPLATES_MAX: usize = 64;
const NAMES_MAX: usize = 1024;
const PIECE_BYTES_MAX: usize = 1024;
