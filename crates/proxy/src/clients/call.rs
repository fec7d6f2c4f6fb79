//! What operators see of a client and its commands, when these hold up others.
//!
//! A [`Call`] has the command's name, its keys and its script, but no other argument. So it has no value and no password. All texts are cut.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use weft_redis::command::{self, Handling, Keys};
use weft_redis::resp::Request;

use super::state::ClientShared;

/// A client, as CLIENT LIST names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) name: String,
    pub(crate) user: String,
}

/// One command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Call {
    /// Its name in full, such as `client|list`.
    pub(crate) command: String,
    /// Its first keys.
    pub(crate) keys: Vec<KeyName>,
    /// The digest of its script, or the name of its function.
    pub(crate) script: Option<String>,
    /// The [`first_line`] of its script, if the request has the text.
    pub(crate) first_line: Option<String>,
}

/// The name of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyName {
    pub(crate) text: String,
    /// False if the name is cut, or is not UTF-8. A user's key patterns cannot be matched against `text` then.
    pub(crate) is_exact: bool,
}

impl Caller {
    pub(crate) fn of(client: &ClientShared) -> Self {
        Self { id: client.id, addr: client.peer().addr.to_string(), name: cut(&client.name()), user: cut(&client.user()) }
    }
}

impl Call {
    /// A `command` of which nothing else is known.
    pub(crate) fn named(command: &str) -> Self {
        Self { command: command.to_owned(), keys: Vec::new(), script: None, first_line: None }
    }

    /// `None` if weft does not know the command.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let spec = command::lookup(request).ok()?;
        let mut found = Keys::new();
        // After an error, it has those that could be found.
        let _ = command::keys(spec, request, &mut found);
        let keys = found.iter().take(KEYS_MAX).map(|key| KeyName::of(request.arg(key.index as usize))).collect();
        let first_line = has_text(request).then(|| first_line(request.arg(1)));
        Some(Self { command: spec.name.to_owned(), keys, script: script_of(request), first_line })
    }
}

impl KeyName {
    fn of(name: &[u8]) -> Self {
        let text = cut(name);
        Self { is_exact: text.as_bytes() == name, text }
    }
}

/// The digest of the script that `request` calls, or the name of its function.
pub(crate) fn script_name(request: &Request) -> SmallVec<u8, 64> {
    let script = request.arg(1);
    if has_text(request) {
        return SmallVec::from(&digest_of(script)[..]);
    }
    let mut name = SmallVec::<u8, 64>::from(&script[..script.len().min(TEXT_BYTES_MAX)]);
    name.make_ascii_lowercase();
    name
}

/// The [`script_name`] as WEFT SCRIPTS shows it. `None` if `request` calls no script.
pub(super) fn script_of(request: &Request) -> Option<String> {
    let is_script = command::lookup(request).ok()?.handling == Handling::Script;
    is_script.then(|| script_name(request).escape_ascii().to_string())
}

/// The SHA-1 of `text` in lower-case hexadecimal, which is how Redis names a script.
pub(crate) fn digest_of(text: &[u8]) -> bytes::Bytes {
    sha1_smol::Sha1::from(text).digest().to_string().into()
}

/// The first line of `script` that tells it from others: one with a letter or a digit, and not the line with its flags.
pub(crate) fn first_line(script: &[u8]) -> String {
    let mut lines = script.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let line = lines.find(|line| !line.starts_with(b"#!") && line.iter().any(u8::is_ascii_alphanumeric));
    cut(line.unwrap_or_default())
}

fn has_text(request: &Request) -> bool {
    let verb = request.arg(0);
    verb.eq_ignore_ascii_case(b"eval") || verb.eq_ignore_ascii_case(b"eval_ro")
}

/// `bytes` as text. If they are long, it ends with an ellipsis.
fn cut(bytes: &[u8]) -> String {
    match bytes.split_at_checked(TEXT_BYTES_MAX) {
        Some((head, [_, ..])) => format!("{}…", String::from_utf8_lossy(head)),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

const KEYS_MAX: usize = 4;

/// As much as the slow log keeps of an argument.
const TEXT_BYTES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_no_argument_but_keys_and_script() {
        for command in ["AUTH secret secret", "SET k secret", "EVAL return(1) 1 k secret", "CONFIG SET requirepass secret"] {
            let call = Call::of(&Request::new(&Vec::from_iter(command.split(' '))));
            assert!(call.is_some() && !format!("{call:?}").contains("secret"), "{call:?}");
        }
    }

    #[test]
    fn the_first_line_is_one_that_says_something() {
        assert_eq!(first_line(b"#!lua flags=no-writes\r\n\n--[[\n  Adds a job.\r\n]]"), "Adds a job.");
        assert_eq!(first_line("x".repeat(129).as_bytes()), "x".repeat(128) + "…");
    }
}
