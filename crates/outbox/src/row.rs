//! The commands of a row: their JSON form, and which of them the relay sends.
//!
//! Rows share one transaction and one connection. So a row may write keys and publish, and can neither end that transaction nor change the
//! server. It may SELECT a database, which the batch undoes after it.
//!
//! `weft_outbox_check` in `schema.sql` makes the same checks at INSERT. The relay still needs its own, for rows that are older than that
//! trigger, and for those that an operator has corrected.
//!
//! EVALSHA is refused, because a server may lose its scripts. The relay asks the server about a command that weft does not know.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use weft_redis::command::{self, CommandSpec, Handling};
use weft_redis::resp::parse_integer;

/// A command's name, which is always there, and its arguments.
pub(crate) type Words = Vec<Bytes>;

/// A word as a row has it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Word {
    Plain(Bytes),
    /// The name of a stored script, which stands for its text.
    Script(String),
}

/// The size of a row's JSON, plus that of a script each time that it is named.
pub(crate) const ROW_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Reads a list of commands. An error repeats no argument.
pub(crate) fn decode(json: &[u8]) -> Result<Vec<Vec<Word>>, String> {
    let Value::Array(listed) = serde_json::from_slice(json).map_err(|error| format!("the row cannot be read: {error}"))? else {
        return Err(r#"the row is not a list of commands, such as [["DEL", "key"]]"#.to_owned());
    };
    let mut commands = Vec::new();
    for (command, number) in listed.into_iter().zip(1..) {
        let words = match command {
            Value::Array(words) if !words.is_empty() => words,
            _ => return Err(format!(r#"command {number} is not a list of words, such as ["DEL", "key"]"#)),
        };
        let Some(words) = words.into_iter().map(word).collect() else {
            let kinds = r#"a string, an integer of 64 bits, {"script": "..."} or {"base64": "..."} with valid Base64"#;
            return Err(format!("command {number} has a word that is not {kinds}"));
        };
        commands.push(words);
    }
    Ok(commands)
}

fn word(value: Value) -> Option<Word> {
    let bytes = match value {
        Value::String(text) => text.into_bytes(),
        // Other numbers would not keep their digits.
        Value::Number(number) if !number.is_f64() => number.to_string().into_bytes(),
        Value::Object(fields) if fields.len() == 1 => match fields.get("script") {
            Some(name) => return Some(Word::Script(name.as_str().filter(|name| is_script_name(name))?.to_owned())),
            None => STANDARD.decode(fields.get("base64")?.as_str()?).ok()?,
        },
        _ => return None,
    };
    Some(Word::Plain(bytes.into()))
}

fn is_script_name(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The database that a command chooses, if it is a valid SELECT.
pub(crate) fn selected(words: &Words) -> Option<i64> {
    match &words[..] {
        [name, number] if name.eq_ignore_ascii_case(b"select") => parse_integer(number).filter(|number| *number >= 0),
        _ => None,
    }
}

/// Whether the relay sends a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Admitted,
    /// With the reason, which follows the command's name in a sentence.
    Refused(&'static str),
    /// The command table does not have it. It may be of a module, or of a later server.
    Unknown,
}

pub(crate) const NO_WRITE: &str = "is not a command that writes the keys that it names";

pub(crate) fn admit(words: &Words, deletes_only: bool) -> Admission {
    let name = &words[0];
    if name.eq_ignore_ascii_case(b"select") {
        return if selected(words).is_some() { Admission::Admitted } else { Admission::Refused("needs the number of a database") };
    }
    if deletes_only && !name.eq_ignore_ascii_case(b"del") && !name.eq_ignore_ascii_case(b"unlink") {
        return Admission::Refused("is not DEL or UNLINK, and this outbox only deletes");
    }
    let Some(mut spec) = command::named(name) else { return Admission::Unknown };
    if !spec.subcommands.is_empty() && words.len() > 1 {
        let Some(subcommand) = command::named(&[&name[..], b"|", &words[1]].concat()) else { return Admission::Refused(NO_WRITE) };
        spec = subcommand;
    }
    if spec.name == "evalsha" {
        Admission::Refused("would fail on a server that has lost its scripts; use EVAL or FCALL")
    } else if !is_allowed(spec) {
        Admission::Refused(NO_WRITE)
    } else if !spec.admits(words.len()) {
        Admission::Refused("has the wrong number of arguments")
    } else {
        Admission::Admitted
    }
}

/// Whether a row may have the command at all.
pub(crate) fn is_allowed(spec: &CommandSpec) -> bool {
    let is_keyed = matches!(spec.handling, Handling::Keyed | Handling::Split(_) | Handling::Move | Handling::Blocking);
    is_keyed && spec.is_write() || matches!(spec.name, "eval" | "fcall" | "publish" | "spublish" | "select")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_strings_integers_or_base64() {
        let words = Vec::from([&b"SET"[..], b"a\0", b"-7", b"\xff\0"].map(|word| Word::Plain(word.into())));
        assert_eq!(decode(br#"[["SET", "a\u0000", -7, {"base64": "/wA="}]]"#), Ok(vec![words]));
        for wrong in ["", "{}", "[[]]", r#"["DEL"]"#, "[[1.0]]", "[[99999999999999999999]]", "[[null]]", r#"[[{"base64": "!"}]]"#] {
            assert!(decode(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_writes_of_keys_and_messages_are_admitted() {
        let judge = |line: &str, deletes_only| admit(&line.split(' ').map(|word| Bytes::from(word.to_owned())).collect(), deletes_only);
        for line in ["set k v", "MSET a 1 b 2", "LMOVE a b LEFT LEFT", "XGROUP CREATE s g $", "EVAL return 0", "PUBLISH c m"] {
            assert_eq!(judge(line, false), Admission::Admitted, "{line}");
            assert!(matches!(judge(line, true), Admission::Refused(_)), "{line}");
        }
        let refused = "SELECT -1,SELECT,FLUSHALL,SWAPDB 0 1,EXEC,DISCARD,RESET,GET k,SET k,XGROUP,XGROUP HELP,FUNCTION FLUSH,EVALSHA x 0,\
                       MIGRATE h 1 k 0 1,SUBSCRIBE c,CLIENT REPLY OFF";
        for line in refused.split(',') {
            assert!(matches!(judge(line, false), Admission::Refused(_)), "{line}");
        }
        assert_eq!(judge("JSON.SET k $ 1", false), Admission::Unknown);
        assert_eq!(judge("unlink a b", true), Admission::Admitted);
    }
}
