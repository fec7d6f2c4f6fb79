//! What the sandbox has to know of a script's text, and how the two are joined.

use bytes::Bytes;
use memchr::{memchr, memmem};

use super::{meter, source};

/// `source` behind `shim`, a function that gets the [`arguments`]. If `is_metered`, the code counts its steps.
///
/// The code becomes a function of its own. So it has all 200 locals that Lua allows, and the shim learns when it ends. Code that is
/// cut short stays as it is, because the server's error names what follows it.
pub(crate) fn joined(source: &[u8], shim: &[u8], is_metered: bool) -> Bytes {
    let (flags, code) = split(source);
    let (open, close) = match is_complete(code) {
        true if memmem::find(code, b"...").is_some() => (OPEN[1], CLOSE),
        true => (OPEN[0], CLOSE),
        false => ("", ""),
    };
    let (arguments, metered) = (arguments(source::own_code(code)), is_metered.then(|| meter::metered(code)));
    [flags, shim, arguments.as_bytes(), open.as_bytes(), metered.as_deref().unwrap_or(code), close.as_bytes()].concat().into()
}

/// The source that was [`joined`] with `shim` to make `text`; `None` if it has no such shim.
pub(crate) fn parted(text: &[u8], shim: &[u8]) -> Option<Bytes> {
    let (flags, code) = split(text);
    let code = code.strip_prefix(shim)?;
    let code = &code[memchr(b';', code)? + 1..];
    let inner = OPEN.iter().find_map(|open| code.strip_prefix(open.as_bytes())?.strip_suffix(CLOSE.as_bytes()));
    Some([flags, inner.unwrap_or(code)].concat().into())
}

/// The first line of `source` if it begins with `#!`, and the code.
pub(crate) fn split(source: &[u8]) -> (&[u8], &[u8]) {
    source.split_at(if source.starts_with(b"#!") { memchr(b'\n', source).map_or(source.len(), |end| end + 1) } else { 0 })
}

/// Which of the shim's costly parts `code` may need. Strings and comments count too, which can only add parts.
fn arguments(code: &[u8]) -> String {
    let followers = |word: &'static str| {
        let starts = memmem::find_iter(code, word.as_bytes()).filter(move |at| !code[..*at].last().is_some_and(is_of_word));
        starts.map(move |at| code.get(at + word.len())).filter(|next| !next.is_some_and(is_of_word))
    };
    let names = |word| followers(word).next().is_some();
    let passes = |word| followers(word).any(|next| next != Some(&b'.'));
    let names_globals = ["_G", "load", "loadstring", "coroutine", "setmetatable"].into_iter().any(names);
    format!("({names_globals}, {}, {});", passes("redis") || passes("server"), names_globals || names("random") || passes("math"))
}

/// Whether `code` closes just the blocks and brackets that it opens, and ends where a statement can.
fn is_complete(code: &[u8]) -> bool {
    let (mut depth, mut may_end) = (0_usize, false);
    for token in tokens(code).filter(|token| !is_blank(token)) {
        match token {
            b"do" | b"function" | b"if" | b"repeat" | b"(" | b"[" | b"{" => depth += 1,
            b"end" | b"until" | b")" | b"]" | b"}" if depth == 0 => return false,
            b"end" | b"until" | b")" | b"]" | b"}" => depth -= 1,
            _ => {}
        }
        may_end = token.last().is_some_and(|last| is_of_word(last) || b")]}'\";.".contains(last)) && token_len(token).is_some();
    }
    depth == 0 && may_end
}

/// Whether `token` is white space or a comment.
pub(crate) fn is_blank(token: &[u8]) -> bool {
    token.trim_ascii().is_empty() || token.starts_with(b"--")
}

/// The words, strings, comments and other bytes of `code`.
pub(crate) fn tokens(mut code: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let token;
        (token, code) = code.split_at_checked(token_len(code).unwrap_or(code.len()))?;
        Some(token)
    })
}

/// The length of the token with which `code` begins. `None` if it has no end.
fn token_len(code: &[u8]) -> Option<usize> {
    match code {
        [b'-', b'-', rest @ ..] if level(rest).is_some() => Some(2 + token_len(rest)?),
        [b'-', b'-', ..] => memchr::memchr2(b'\n', b'\r', code),
        _ if let Some(level) = level(code) => Some(memmem::find(code, &[b"]", &code[1..=level], b"]"].concat())? + level + 2),
        [quote @ (b'"' | b'\''), ..] => {
            let mut at = 1;
            while code.get(at)? != quote {
                at += if code[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 1)
        }
        _ => Some(code.iter().take_while(|byte| is_of_word(byte)).count().max(1)),
    }
}

/// The number of equals signs in the long bracket with which `code` begins.
fn level(code: &[u8]) -> Option<usize> {
    let rest = code.strip_prefix(b"[")?;
    rest.iter().position(|byte| *byte != b'=').filter(|level| rest[*level] == b'[')
}

fn is_of_word(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// A function with `...` has one more local, `arg`.
const OPEN: [&str; 2] = ["return _weft_end(function() ", "return _weft_end(function(...) "];
const CLOSE: &str = "\nend)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_keeps_its_lines_and_can_be_taken_out_again() {
        for (source, text) in [
            ("#!lua\nreturn 1 -- if", "#!lua\nS(false, false, false);return _weft_end(function() return 1 -- if\nend)"),
            ("f(redis, ...)", "S(false, true, false);return _weft_end(function(...) f(redis, ...)\nend)"),
            ("if payload then math.random()", "S(false, false, true);if payload then math.random()"),
            ("return _G +", "S(true, false, true);return _G +"),
        ] {
            assert_eq!(joined(source.as_bytes(), b"S", false), text);
            assert_eq!(parted(text.as_bytes(), b"S"), Some(source.into()));
        }
    }
}
