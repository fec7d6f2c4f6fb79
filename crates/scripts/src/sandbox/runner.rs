//! One sandbox for all scripts that are seldom called.
//!
//! A server keeps each text that it has compiled, and a sandbox takes a few hundred KB there. Some clients put their values into the text,
//! and would fill the server. So a script begins in the *runner*: a sandbox that gets the script as its last argument, and compiles it at
//! each call. When that has cost about as much as compiling a sandbox, the script gets one of its own, within a
//! budget (`crates/copies/src/budget.rs`).

use bytes::Bytes;
use weft_redis::command::script::split;

use super::link::HEAD;
use super::text::{joined, parted};

/// The runner with this `sandbox_code`, for the scripts whose first line has these `flags`.
pub(super) fn text(flags: &[u8], sandbox_code: &[u8]) -> Bytes {
    [flags, COMPILE.as_bytes(), &sandbox_code[HEAD.len()..]].concat().into()
}

/// The argument that makes a runner run `source`. Its lines keep their numbers.
pub(super) fn argument(source: &[u8], is_metered: bool) -> Bytes {
    let (flags, _) = split(source);
    let text = joined(source, call_of_sandbox().as_bytes(), is_metered);
    text.slice(flags.len().saturating_sub(1)..)
}

/// The source for which the runner `text` has got this `argument`. `None` if `text` is no runner.
pub(super) fn source(text: &[u8], argument: &[u8]) -> Option<Bytes> {
    let (flags, code) = split(text);
    code.strip_prefix(COMPILE.as_bytes())?;
    parted(&[flags, argument.trim_ascii_start()].concat(), call_of_sandbox().as_bytes())
}

/// How many calls of `source` use the runner at least. Even a long text may be called only once.
pub(super) fn calls_max(source: &[u8]) -> usize {
    (COMPILED_BYTES_MAX / (source.len() + FRAME_BYTES)).max(2)
}

/// The compiled argument gets the sandbox's function as its own argument.
fn call_of_sandbox() -> String {
    format!("{HEAD}(...) ")
}

/// The name of the chunk and the error are those of a server. The sandbox's function follows, in parentheses.
const COMPILE: &str = "local chunk, problem = loadstring(table.remove(ARGV), '@user_script') \
    if not chunk then return { err = 'ERR Error compiling script (new function): ' .. string.gsub(problem, '[\\r\\n]', ' ') } end \
    return chunk";

/// About the size of a sandbox's code.
const COMPILED_BYTES_MAX: usize = 32 * 1024;

/// About what an [`argument`] has beside its script.
const FRAME_BYTES: usize = 300;
