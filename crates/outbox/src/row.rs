//! The commands of a row: their JSON form, and which of them the relay sends.
//!
//! Rows share one transaction and one connection. So a row may write keys and publish, and can neither end that transaction nor change the
//! connection or the server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use weft_redis::command::{self, Handling};

/// A command's name, which is always there, and its arguments.
pub(crate) type Words = Vec<Vec<u8>>;

/// Reads a list of commands. An error repeats no argument.
pub(crate) fn decode(json: &[u8]) -> Result<Vec<Words>, String> {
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
            return Err(format!(
                r#"command {number} has a word that is not a string, an integer of 64 bits or {{"base64": "..."}} with valid Base64"#
            ));
        };
        commands.push(words);
    }
    Ok(commands)
}

fn word(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.into_bytes()),
        // Other numbers would not keep their digits.
        Value::Number(number) if !number.is_f64() => Some(number.to_string().into_bytes()),
        Value::Object(fields) if fields.len() == 1 => STANDARD.decode(fields.get("base64")?.as_str()?).ok(),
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
    if deletes_only && !name.eq_ignore_ascii_case(b"del") && !name.eq_ignore_ascii_case(b"unlink") {
        return Admission::Refused("is not DEL or UNLINK, and this outbox only deletes");
    }
    let Some(mut spec) = command::named(name) else { return Admission::Unknown };
    if !spec.subcommands.is_empty() && words.len() > 1 {
        let Some(subcommand) = command::named(&[name, &b"|"[..], &words[1]].concat()) else { return Admission::Refused(NO_WRITE) };
        spec = subcommand;
    }
    let is_keyed = matches!(spec.handling, Handling::Keyed | Handling::Split(_) | Handling::Move | Handling::Blocking);
    if spec.name == "evalsha" {
        Admission::Refused("would fail on a server that has lost its scripts; use EVAL or FCALL")
    } else if !(is_keyed && spec.is_write() || matches!(spec.name, "eval" | "fcall" | "publish" | "spublish")) {
        Admission::Refused(NO_WRITE)
    } else if !spec.admits(words.len()) {
        Admission::Refused("has the wrong number of arguments")
    } else {
        Admission::Admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_strings_integers_or_base64() {
        let words = vec![b"SET".to_vec(), b"a\0".to_vec(), b"-7".to_vec(), vec![0xff, 0]];
        assert_eq!(decode(br#"[["SET", "a\u0000", -7, {"base64": "/wA="}]]"#), Ok(vec![words]));
        for wrong in ["", "{}", "[[]]", r#"["DEL"]"#, "[[1.0]]", "[[99999999999999999999]]", "[[null]]", r#"[[{"base64": "!"}]]"#] {
            assert!(decode(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_writes_of_keys_and_messages_are_admitted() {
        let judge = |line: &str, deletes_only| admit(&line.split(' ').map(|word| word.as_bytes().to_vec()).collect(), deletes_only);
        for line in ["set k v", "MSET a 1 b 2", "LMOVE a b LEFT LEFT", "XGROUP CREATE s g $", "EVAL return 0", "PUBLISH c m"] {
            assert_eq!(judge(line, false), Admission::Admitted, "{line}");
            assert!(matches!(judge(line, true), Admission::Refused(_)), "{line}");
        }
        let refused = "SELECT 1,FLUSHALL,SWAPDB 0 1,EXEC,DISCARD,RESET,GET k,SET k,XGROUP,XGROUP HELP,FUNCTION FLUSH,EVALSHA x 0,\
                       MIGRATE h 1 k 0 1,SUBSCRIBE c,CLIENT REPLY OFF";
        for line in refused.split(',') {
            assert!(matches!(judge(line, false), Admission::Refused(_)), "{line}");
        }
        assert_eq!(judge("JSON.SET k $ 1", false), Admission::Unknown);
        assert_eq!(judge("unlink a b", true), Admission::Admitted);
    }
}
