//! How the sandbox and a script's text are joined.

use bytes::Bytes;
use memchr::{memchr, memmem};
use weft_redis::command::lua_description;
use weft_redis::command::script::{Mentions, is_complete, split};

use super::{meter, source};

/// `source` behind `sandbox_code`, a function that gets the [`arguments`]. If `is_metered`, the code counts its steps.
///
/// The code becomes a function of its own. So it has all 200 locals that Lua allows, and the sandbox learns when it ends. Code that is
/// cut short stays as it is, because the server's error names what follows it.
pub(crate) fn joined(source: &[u8], sandbox_code: &[u8], is_metered: bool) -> Bytes {
    let (flags, code) = split(source);
    let (open, close) = match is_complete(code) {
        true if memmem::find(code, b"...").is_some() => (OPEN[1], CLOSE),
        true => (OPEN[0], CLOSE),
        false => ("", ""),
    };
    let (arguments, metered) = (arguments(source::own_code(code)), is_metered.then(|| meter::metered(code)));
    [flags, sandbox_code, arguments.as_bytes(), open.as_bytes(), metered.as_deref().unwrap_or(code), close.as_bytes()].concat().into()
}

/// The source that was [`joined`] with `sandbox_code` to make `text`; `None` if it has no such sandbox.
pub(crate) fn parted(text: &[u8], sandbox_code: &[u8]) -> Option<Bytes> {
    let (flags, code) = split(text);
    let code = code.strip_prefix(sandbox_code)?;
    let code = &code[memchr(b';', code)? + 1..];
    let inner = OPEN.iter().find_map(|open| code.strip_circumfix(open.as_bytes(), CLOSE.as_bytes()));
    Some([flags, inner.unwrap_or(code)].concat().into())
}

/// What fits the sandbox to `code`: which of its costly parts the code may need, and a function that describes the code's commands.
///
/// A server would build a table of those anew at each call. A row of comparisons with constants costs less.
fn arguments(code: &[u8]) -> String {
    let Mentions { globals, whole_api, random, commands } = Mentions::of(code);
    let mut branches = String::new();
    for (spelling, spec) in commands {
        if let Some(description) = lua_description(spec) {
            branches += &format!("if name == '{spelling}' then return {description} end ");
        }
    }
    format!("({globals}, {whole_api}, {random}, function(name) {branches}end);")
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
            ("#!lua\nreturn 1 -- if", "#!lua\nS(false, false, false, function(name) end);return _weft_end(function() return 1 -- if\nend)"),
            ("f(redis, ...)", "S(false, true, false, function(name) end);return _weft_end(function(...) f(redis, ...)\nend)"),
            ("if payload then math.random()", "S(true, true, true, function(name) end);if payload then math.random()"),
            (
                "f('Get', math.random)",
                "S(false, false, true, function(name) if name == 'Get' then return 2 end end);\
                 return _weft_end(function() f('Get', math.random)\nend)",
            ),
            ("return _G +", "S(true, true, true, function(name) end);return _G +"),
        ] {
            assert_eq!(joined(source.as_bytes(), b"S", false), text);
            assert_eq!(parted(text.as_bytes(), b"S"), Some(source.into()));
        }
    }
}
