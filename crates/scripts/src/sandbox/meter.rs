//! Makes a script count its steps, so that the sandbox can end it.
//!
//! A run may get replies that the real data would not give: a partial copy lacks elements, an undeclared key counts
//! as absent, or an earlier script of the transaction has had such replies. It may loop for ever on them, or fill the memory. A server
//! cannot kill a script that has written, and gives scripts no hooks. So weft puts calls into the text, and `lua/lib/meter.lua` keeps the
//! budget.

use weft_redis::command::script::tokens;

/// The Lua `code` with a step after each `do`, `repeat` and list of parameters, and a check of the arguments of `string.rep`. Its lines
/// keep their numbers.
pub(crate) fn metered(code: &[u8]) -> Vec<u8> {
    let (mut out, mut is_in_head) = (Vec::with_capacity(code.len() + code.len() / 8), false);
    // What follows the end of each open parenthesis.
    let (mut ends, mut last) = (Vec::new(), &b""[..]);
    for token in tokens(code) {
        let is_blank = token.is_blank();
        let token = token.text;
        // Under another name, its calls could not be found.
        if last == b"rep" && !is_blank && !matches!(token, b"(" | b"=" | b"==") {
            wrap_rep(&mut out);
        }
        out.extend_from_slice(token);
        match token {
            b"function" => is_in_head = true,
            b"do" | b"repeat" => out.extend(STEP.bytes()),
            b"(" if std::mem::take(&mut is_in_head) => ends.push(STEP),
            b"(" if last == b"rep" => {
                out.extend(b"_weft_rep(");
                ends.push(")");
            }
            b"(" => ends.push(""),
            b")" => out.extend(ends.pop().unwrap_or_default().bytes()),
            _ => {}
        }
        last = match (last, token) {
            (b"'rep'" | b"\"rep\"", b"]") => b"rep",
            _ if is_blank => last,
            _ => token,
        };
    }
    out
}

/// If `code` ends with `string.rep`, puts a function in its place that checks the arguments.
fn wrap_rep(code: &mut Vec<u8>) {
    let end = code.trim_ascii_end().len();
    if let Some([.., b' ' | b'=' | b'(' | b'{' | b',']) = code[..end].strip_suffix(b"string.rep") {
        code.splice(end - "string.rep".len()..end, *b"(function(...) return string.rep(_weft_rep(...)) end)");
    }
}

const STEP: &str = " _weft_step();";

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
