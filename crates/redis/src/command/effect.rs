//! What a writing command has done to a key, by its reply. A server breaks the watches of a written key, even if the value is as before.
//!
//! weft writes the copy of a key back according to this. A wrong [`Effect::Nothing`] would lose a write, and a wrong [`Effect::Written`]
//! would be a nil without a write. So whatever the reply leaves open is [`Effect::Perhaps`].
//!
//! A long script notes only one of its calls that are alike in name, keys, number of words and kind of reply. So [`Effect::Nothing`] must not
//! depend on anything else, such as an option.

use bytes::Bytes;

use super::touch::{Touch, Writes};
use crate::resp::{Request, Value, c_string, is_option};

/// What a command has done to a key. Of several commands the greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The key is as before.
    #[default]
    Nothing,
    /// Only a comparison of the values tells.
    Perhaps,
    /// The key was written, perhaps with the value that it had.
    Written,
}

/// What `request` has done to `key`, one of the keys that it may write, if it was answered `reply`.
pub fn effect(request: &Request, reply: &Bytes, key: &[u8]) -> Effect {
    if reply.starts_with(b"-") {
        return Effect::Nothing;
    }
    let arg = |index: usize| request.args_from(index).next().unwrap_or_default();
    let (name, kind) = (arg(0).to_ascii_lowercase(), Kind::of(reply));
    let writes = Touch::of(&name).writes;
    let has = |option: &[u8]| request.args_from(2).any(|word| is_option(word, option));
    let is_written = match &name[..] {
        _ if kind <= Kind::Zero && matches!(writes, Writes::IfAny | Writes::SomeIfAny) => return Effect::Nothing,
        b"rename" | b"smove" if arg(1) == arg(2) => return Effect::Nothing,
        b"getex" if request.argc() == 2 => return Effect::Nothing,
        b"hgetex" if is_option(arg(2), b"fields") => return Effect::Nothing,
        b"set" => is_set(request, kind),
        b"setrange" => !arg(3).is_empty(),
        b"setbit" => reply.get(1..2) != Some(arg(3)),
        b"zincrby" => std::str::from_utf8(arg(2)).is_ok_and(|by| by.parse::<f64>().is_ok_and(|by| by != 0.0)),
        b"getex" | b"hgetex" => [&b"ex"[..], b"px", b"exat", b"pxat"].iter().any(|option| is_option(arg(2), option)),
        b"increx" => has(b"saturate") || !(has(b"lbound") || has(b"ubound")),
        // The destination may have had the member.
        b"smove" => key == arg(1),
        _ => match writes {
            Writes::Always | Writes::Total(_) | Writes::IfAny => true,
            Writes::IfPositive => kind == Kind::Positive,
            Writes::IfOpened => kind > Kind::Zero,
            Writes::Never | Writes::SomeIfAny | Writes::Untold => false,
        },
    };
    if is_written { Effect::Written } else { Effect::Perhaps }
}

/// Whether `request`, a SET with a reply of `kind`, has certainly stored its value.
fn is_set(request: &Request, kind: Kind) -> bool {
    let (mut options, mut gets, mut condition) = (request.args_from(3).map(|word| c_string(word).to_ascii_lowercase()), false, None);
    while let Some(option) = options.next() {
        match &option[..] {
            b"get" => gets = true,
            b"nx" => condition = Some(kind == Kind::Null),
            b"xx" => condition = Some(kind != Kind::Null),
            b"keepttl" => {}
            b"ex" | b"px" | b"exat" | b"pxat" => drop(options.next()),
            // IFEQ and its like: the kind of the old value does not tell whether the condition held.
            _ => condition = options.next().map(|_| false),
        }
    }
    if gets { condition.unwrap_or(true) } else { kind != Kind::Null }
}

/// The kind of a reply. That of an array is the greatest among its elements.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Null,
    /// An integer that is 0 or less.
    Zero,
    Positive,
    Other,
}

impl Kind {
    fn of(reply: &Bytes) -> Self {
        let of_element = |element: &Value| match element.integer() {
            Some(1..) => Self::Positive,
            Some(_) => Self::Zero,
            None if matches!(element, Value::Null) => Self::Null,
            None => Self::Other,
        };
        match &reply[..] {
            b"$-1\r\n" | b"*-1\r\n" | b"_\r\n" | b"#f\r\n" => Self::Null,
            [b':', b'1'..=b'9', ..] => Self::Positive,
            [b':', ..] => Self::Zero,
            [b'*', ..] => match Value::parse(reply).ok().as_ref().and_then(Value::items) {
                Some(elements) => elements.iter().map(of_element).max().unwrap_or(Self::Null),
                None => Self::Other,
            },
            _ => Self::Other,
        }
    }
}
