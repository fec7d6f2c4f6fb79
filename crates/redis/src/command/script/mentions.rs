//! What the code of a script names, and so which parts of the sandbox it needs.

use super::tree::{Node, Tree};
use crate::command::{CommandSpec, index_of, named};

/// See the module. Code without a tree may need every part.
#[derive(Debug)]
pub struct Mentions<'a> {
    /// A global that leads to the server's own `redis`, or catches errors in a coroutine.
    pub globals: bool,
    /// `redis` as a whole, rather than a field of it.
    pub whole_api: bool,
    /// `math.random`, or a way to it.
    pub random: bool,
    /// Its strings that name a command of the table, each once. It may call other commands too.
    pub commands: Vec<(&'a str, &'static CommandSpec)>,
}

impl<'a> Mentions<'a> {
    /// Of `code`, which has no line of flags.
    pub fn of(code: &'a [u8]) -> Self {
        let Some(Tree { nodes, .. }) = Tree::parse(code) else {
            return Self { globals: true, whole_api: true, random: true, commands: Vec::new() };
        };
        let mut mentions = Self { globals: false, whole_api: false, random: false, commands: Vec::new() };
        for (id, node) in nodes.iter().enumerate() {
            let field = match nodes[id + 1..] {
                [Node::String(field), Node::Index(table, _), ..] if table == id => Some(field),
                _ => None,
            };
            match node {
                Node::Global(b"_G" | b"load" | b"loadstring" | b"coroutine" | b"setmetatable") => mentions.globals = true,
                Node::Global(b"getfenv" | b"setfenv" | b"newproxy") => mentions.globals = true,
                Node::Global(b"redis" | b"server") => mentions.whole_api |= field.is_none(),
                Node::Global(b"math") => mentions.random |= field.is_none_or(|field| field == b"random"),
                Node::String(text) if mentions.commands.len() < COMMANDS_MAX => mentions.note_string(text),
                _ => {}
            }
        }
        mentions.random |= mentions.globals;
        mentions
    }

    fn note_string(&mut self, text: &'a [u8]) {
        if let Some(spec) = named(text)
            && index_of(spec).is_some()
            && text.eq_ignore_ascii_case(spec.name.as_bytes())
            && let Ok(spelling) = str::from_utf8(text)
            && self.commands.iter().all(|(other, _)| *other != spelling)
        {
            self.commands.push((spelling, spec));
        }
    }
}

/// The sandbox searches them one by one.
const COMMANDS_MAX: usize = 128;
