//! Makes one text of a script and the library functions that it uses. A server has no `require`.
//!
//! A server runs a script's whole text at each call, and Lua makes a function anew whenever it passes its definition. So the linker defines
//! `library.name` as the local function `library_name` right before the line that uses it, in that line's block. A branch that is not taken
//! then costs nothing. The linker tells blocks by their indentation, so such a line must begin a statement. `make lint` checks the result.
//!
//! A constant `library.NAME` is replaced by the text of its value, so its name costs nothing either.

use std::sync::LazyLock;

use foldhash::HashMap;

/// The functions and the constants of some libraries, by their names.
pub struct Linker {
    functions: HashMap<&'static str, &'static str>,
    constants: HashMap<&'static str, &'static str>,
}

impl Linker {
    /// A linker for the definitions that begin in the first column of `libraries`.
    pub fn new(libraries: impl IntoIterator<Item = &'static str>) -> Self {
        let mut linker = Self { functions: HashMap::default(), constants: HashMap::default() };
        for library in libraries {
            linker.functions.extend(library.split_inclusive("\nend\n").filter_map(function));
            linker.constants.extend(library.lines().filter_map(constant));
        }
        linker
    }

    /// `source` with the functions that it uses, and without comments.
    pub fn link(&self, source: &'static str) -> String {
        let mut text = String::new();
        self.write(source, 0, &mut Vec::new(), &mut text);
        text
    }

    /// Appends `source`, `margin` columns to the right. `in_scope` has the functions that are defined there, each with its indentation.
    fn write(&self, source: &'static str, margin: usize, in_scope: &mut Vec<(&'static str, usize)>, text: &mut String) {
        for line in source.lines() {
            let code = line.trim_start();
            if code.is_empty() || code.starts_with("--") || code.contains("= require(") {
                continue;
            }
            let indentation = margin + line.len() - code.len();
            in_scope.retain(|(_, defined_at)| *defined_at <= indentation);
            let mut linked = "\t".repeat(indentation / 2);
            if line.starts_with("function ") {
                linked.push_str("local ");
            }
            for piece in code.split_inclusive(ends_name) {
                let name = piece.trim_end_matches(ends_name);
                if !name.contains('.') {
                    linked.push_str(name);
                } else if let Some(definition) = self.functions.get(name) {
                    if in_scope.iter().all(|(defined, _)| *defined != name) {
                        in_scope.push((name, indentation));
                        self.write(definition, indentation, in_scope, text);
                    }
                    linked.push_str(&name.replace('.', "_"));
                } else {
                    linked.push_str(self.constants.get(name).unwrap_or(&name));
                }
                linked.push_str(&piece[name.len()..]);
            }
            text.push_str(&linked);
            text.push('\n');
        }
    }
}

/// The name and the definition of the function with which `text` ends.
fn function(text: &str) -> Option<(&str, &str)> {
    let definition = &text[text.find("\nfunction ")? + 1..];
    let name = definition.split([' ', '(']).nth(1)?;
    Some((name, definition))
}

/// The name and the value of the constant that `line` defines.
fn constant(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once(" = ")?;
    let (_library, field) = name.split_once('.')?;
    let is_constant = !name.contains(ends_name) && field.bytes().all(|letter| letter.is_ascii_uppercase() || letter == b'_');
    is_constant.then_some((name, value))
}

fn ends_name(letter: char) -> bool {
    !letter.is_ascii_alphanumeric() && !matches!(letter, '_' | '.')
}

/// Links a script of the protocol.
pub(super) fn link(source: &'static str) -> String {
    static LINKER: LazyLock<Linker> = LazyLock::new(|| Linker::new(LIBRARIES));
    LINKER.link(source)
}

/// `code` on one line, with only the blanks that Lua needs, and one letter for each local variable. Its strings must have neither blanks
/// nor the names of these variables.
pub(super) fn squeezed(code: &str) -> String {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let declarations = code.lines().filter_map(|line| line.strip_prefix("local ")?.split(" = ").next());
    let letters: HashMap<&str, char> = declarations.flat_map(|names| names.split(", ")).zip('A'..='Z').collect();
    let mut text = String::new();
    for piece in code.split_inclusive(|letter| !is_word(letter)) {
        let (word, sign) = piece.split_at(piece.find(|letter| !is_word(letter)).unwrap_or(piece.len()));
        if !word.is_empty() && text.ends_with(is_word) {
            text.push(' ');
        }
        text.push_str(&letters.get(word).map_or(word.to_owned(), char::to_string));
        text.push_str(sign.trim());
    }
    text
}

/// The library for members of a set that expire, which the sandbox links too.
pub const MEMBERS: &str = include_str!("lua/lib/members.lua");

/// The library for the cursors of SSCAN, HSCAN and ZSCAN, which the sandbox links too.
pub const SCANS: &str = include_str!("lua/lib/scans.lua");

const LIBRARIES: [&str; 14] = [
    include_str!("lua/lib/clock.lua"),
    include_str!("lua/lib/commands.lua"),
    include_str!("lua/lib/conditions.lua"),
    include_str!("lua/lib/expiry.lua"),
    include_str!("lua/lib/locks.lua"),
    MEMBERS,
    SCANS,
    include_str!("lua/lib/participants.lua"),
    include_str!("lua/lib/parts.lua"),
    include_str!("lua/lib/record.lua"),
    include_str!("lua/lib/rights.lua"),
    include_str!("lua/lib/staged.lua"),
    include_str!("lua/lib/turns.lua"),
    include_str!("lua/lib/values.lua"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_is_defined_where_it_is_used_and_not_in_scope() {
        let text = link("local clock = require('clock')\nif rare then\n  clock.now()\nend\n-- Why.\nclock.now()\nreturn clock.now()\n");
        let outline = Vec::from_iter(text.lines().filter(|line| line.contains("clock") || line.contains("rare") || line.contains("--")));
        let expected = "if rare then|\tlocal function clock_now()|\tclock_now()|local function clock_now()|clock_now()|return clock_now()";
        assert_eq!(outline.join("|"), expected);
    }

    #[test]
    fn a_constant_is_replaced_by_its_value() {
        let linker = Linker::new(["limits.KEY = 1\nlimits.KEYS = 'two'\n"]);
        assert_eq!(linker.link("return list[limits.KEY], limits.KEYS, other.KEY"), "return list[1], 'two', other.KEY\n");
    }
}
