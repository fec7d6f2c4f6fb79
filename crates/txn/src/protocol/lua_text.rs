//! The text of a client's script, and the call that carries it.

use bytes::Bytes;
use memchr::memmem;
use weft_redis::resp::{Request, parse_integer};

/// The number of keys that `call`, an EVAL, EVALSHA or FCALL, declares. `None` if a server would refuse that number, and run nothing.
pub fn keys_of(call: &Request) -> Option<usize> {
    let count = usize::try_from(parse_integer(call.arg(2))?).ok()?;
    (count <= call.argc().saturating_sub(ARGUMENTS)).then_some(count)
}

/// `source` with `sandbox_code` before its code.
pub fn wrapped(source: &[u8], sandbox_code: &[u8]) -> Bytes {
    let behind = match source.starts_with(b"#!") {
        false => 0,
        // A `#!` line without a second line: the server refuses it.
        true => memchr::memchr(b'\n', source).map_or(source.len(), |end| end + 1),
    };
    let (flags, code) = source.split_at(behind);
    Bytes::from([flags, sandbox_code, code].concat())
}

/// The digest by which a server knows `text`.
pub fn digest(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

/// The code of `text` on one line, without comments; the script's code follows on that line.
pub fn code(text: &str) -> String {
    let lines = text.lines().map(str::trim);
    let code: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with("--")).collect();
    code.join(" ") + " "
}

/// `text` with every `from` replaced by `to`.
pub fn replace(text: &Bytes, from: &[u8], to: &[u8]) -> Bytes {
    let mut out = Vec::new();
    let mut rest = 0;
    for at in memmem::find_iter(text, from) {
        out.extend_from_slice(&text[rest..at]);
        out.extend_from_slice(to);
        rest = at + from.len();
    }
    if rest == 0 {
        return text.clone();
    }
    out.extend_from_slice(&text[rest..]);
    out.into()
}

/// A digest and name that no script and no function has.
pub const NOBODY: &str = "----------------------------------------";

/// The index of the first key of EVAL.
pub const ARGUMENTS: usize = 3;
