//! The tokens of Lua 5.1, with the borders that its `llex.c` draws.
//!
//! The lexer accepts a few tokens that Lua refuses, such as the number `1x`. No server runs such a text, so nothing depends on its meaning.

use memchr::{memchr2, memmem};

/// A piece of a script's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    pub(super) kind: Kind,
    /// Its bytes, with the quotes of a string.
    pub text: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Blank,
    Name,
    Keyword,
    Number,
    String,
    /// An operator, or any other byte.
    Symbol,
    /// A string or a comment without an end.
    Unfinished,
}

impl<'a> Token<'a> {
    /// Whether it is white space or a comment.
    pub fn is_blank(&self) -> bool {
        self.kind == Kind::Blank
    }

    /// The value of a string. `None` if it has escapes or line breaks, which Lua translates.
    pub(super) fn verbatim(&self) -> Option<&'a [u8]> {
        let quote = level(self.text).map_or(1, |level| level + 2);
        let inner = self.text.get(quote..self.text.len().checked_sub(quote)?)?;
        memchr::memchr3(b'\\', b'\n', b'\r', inner).is_none().then_some(inner)
    }
}

/// All of `code`, cut into tokens.
pub fn tokens(mut code: &[u8]) -> impl Iterator<Item = Token<'_>> {
    std::iter::from_fn(move || {
        if code.is_empty() {
            return None;
        }
        let token = first(code).unwrap_or(Token { kind: Kind::Unfinished, text: code });
        code = &code[token.text.len()..];
        Some(token)
    })
}

/// Whether `code` closes just the blocks, brackets, strings and comments that it opens. Other code does not compile by itself, and could
/// break out of a function that is put around it.
pub fn is_balanced(code: &[u8]) -> bool {
    let mut depth = 0_usize;
    for Token { kind, text } in tokens(code) {
        match text {
            _ if kind == Kind::Unfinished => return false,
            b"do" | b"function" | b"if" | b"repeat" | b"(" | b"[" | b"{" => depth += 1,
            b"end" | b"until" | b")" | b"]" | b"}" if depth == 0 => return false,
            b"end" | b"until" | b")" | b"]" | b"}" => depth -= 1,
            _ => {}
        }
    }
    depth == 0
}

/// Whether `code` is [balanced](is_balanced), and ends where a statement can. It may be too large for a tree.
pub fn is_complete(code: &[u8]) -> bool {
    let Some(Token { kind, text }) = tokens(code).filter(|token| !token.is_blank()).last() else { return false };
    let may_end = matches!(kind, Kind::Name | Kind::Number | Kind::String)
        || matches!(text, b"end" | b"return" | b"nil" | b"true" | b"false" | b")" | b"]" | b"}" | b";" | b"...");
    may_end && is_balanced(code)
}

/// The token with which `code` begins. `None` if it has no end.
fn first(code: &[u8]) -> Option<Token<'_>> {
    let (kind, len) = match code {
        [byte, ..] if is_space(*byte) => (Kind::Blank, skip(code, 0, is_space)),
        [b'-', b'-', rest @ ..] if level(rest).is_some() => (Kind::Blank, 2 + long_string_len(rest)?),
        [b'-', b'-', ..] => (Kind::Blank, memchr2(b'\n', b'\r', code).unwrap_or(code.len())),
        [b'[', ..] if level(code).is_some() => (Kind::String, long_string_len(code)?),
        [quote @ (b'"' | b'\''), ..] => {
            let mut at = 1;
            while code.get(at)? != quote {
                at += if code[at] == b'\\' { 2 } else { 1 };
            }
            (Kind::String, at + 1)
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let digits = skip(code, 0, |byte| byte.is_ascii_digit() || byte == b'.');
            let exponent = if matches!(code[digits..], [b'e' | b'E', b'+' | b'-', ..]) { 2 } else { 0 };
            (Kind::Number, skip(code, digits + exponent, is_of_name))
        }
        [byte, ..] if is_of_name(*byte) => {
            let len = skip(code, 0, is_of_name);
            (if is_keyword(&code[..len]) { Kind::Keyword } else { Kind::Name }, len)
        }
        [b'.', b'.', b'.', ..] => (Kind::Symbol, 3),
        [b'.', b'.', ..] | [b'=' | b'~' | b'<' | b'>', b'=', ..] => (Kind::Symbol, 2),
        _ => (Kind::Symbol, 1),
    };
    Some(Token { kind, text: code.get(..len)? })
}

/// The number of equals signs in the long bracket with which `code` begins.
fn level(code: &[u8]) -> Option<usize> {
    let rest = code.strip_prefix(b"[")?;
    rest.iter().position(|byte| *byte != b'=').filter(|level| rest[*level] == b'[')
}

fn long_string_len(code: &[u8]) -> Option<usize> {
    let close = [b"]", &code[1..=level(code)?], b"]"].concat();
    Some(memmem::find(code, &close)? + close.len())
}

/// The first position from `from` on whose byte does not fit.
fn skip(code: &[u8], from: usize, fits: impl Fn(u8) -> bool) -> usize {
    from + code[from..].iter().take_while(|byte| fits(**byte)).count()
}

/// C's `isspace`, which includes the vertical tab.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

fn is_of_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn is_keyword(word: &[u8]) -> bool {
    matches!(word, b"and" | b"break" | b"do" | b"else" | b"elseif" | b"end" | b"false" | b"for" | b"function" | b"if" | b"in")
        || matches!(word, b"local" | b"nil" | b"not" | b"or" | b"repeat" | b"return" | b"then" | b"true" | b"until" | b"while")
}
