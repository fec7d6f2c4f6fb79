//! Makes a script count its steps, so that the shim can end it.
//!
//! A run on [excerpts](super::excerpt) may get replies that the whole values would not give, and loop for ever on them. A server cannot
//! kill a script that has written, and gives scripts no hooks. So weft puts a call at the beginning of each loop and each function.

use memchr::{memchr, memmem};

/// The function that `excerpts.lua` provides.
pub(super) const STEP: &str = "_weft_step";

/// The Lua `code` with a call of [`STEP`] after each `do`, `repeat` and list of parameters. Its lines keep their numbers.
pub(super) fn metered(mut code: &[u8]) -> Vec<u8> {
    let (mut out, mut is_in_head) = (Vec::with_capacity(code.len() + code.len() / 8), false);
    while !code.is_empty() {
        let token;
        (token, code) = code.split_at(token_len(code).unwrap_or(code.len()));
        out.extend_from_slice(token);
        is_in_head |= token == b"function";
        if matches!(token, b"do" | b"repeat") || token == b")" && std::mem::take(&mut is_in_head) {
            out.extend([" ", STEP, "();"].concat().bytes());
        }
    }
    out
}

/// The length of the word, string, comment or other byte with which `code` begins. `None` if it has no end.
fn token_len(code: &[u8]) -> Option<usize> {
    let is_of_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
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
        [first, ..] if is_of_word(first) => code.iter().position(|byte| !is_of_word(byte)),
        _ => Some(1),
    }
}

/// The number of equals signs in the long bracket with which `code` begins.
fn level(code: &[u8]) -> Option<usize> {
    let rest = code.strip_prefix(b"[")?;
    memchr(b'[', rest).filter(|level| rest[..*level].iter().all(|byte| *byte == b'='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_and_functions_get_a_step_and_no_text_does() {
        for marked in [
            "while x do@ end for i = 1, f(2) do@(g)() end repeat@ until x",
            "local function a.b:c(d, --[[)]] ...)@ return function()@ end end",
            "x = 'do \\' do' .. \"repeat\" .. [[ do ]] .. [==[ ]] do ]==] .. t[u[1]] do@ end",
            "-- do\ndo@ --[=[ do\n do ]=] undo, do_it = 1 end --[ do",
            "x = 'do \\",
            "x = [[ do",
        ] {
            let metered = metered(marked.replace('@', "").as_bytes());
            assert_eq!(String::from_utf8_lossy(&metered), marked.replace('@', " _weft_step();"));
        }
    }
}
