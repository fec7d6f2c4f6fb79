//! Reads msgpack: records, and the values that scripts pack because that costs a server much less than writing RESP in Lua.

use bytes::{Buf, Bytes};
use weft_redis::resp::write_head;

/// A Lua value.
pub enum Packed {
    /// Nil or false.
    Null,
    /// True.
    True,
    /// Without its fraction.
    Number(i64),
    /// A string.
    Text(Bytes),
    /// A table with the keys 1 to n.
    List(Vec<Packed>),
    /// Any other table.
    Table(Vec<(Packed, Packed)>),
}

impl Packed {
    /// Takes the next value from `input`. Strings that begin with `prefix` lose it.
    pub fn read(input: &mut Bytes, prefix: &[u8]) -> Option<Self> {
        Self::read_within(input, prefix, DEPTH_MAX)
    }

    fn read_within(input: &mut Bytes, prefix: &[u8], depth: usize) -> Option<Self> {
        let depth = depth.checked_sub(1)?;
        let marker = input.try_get_u8().ok()?;
        let length = match marker {
            0x80..=0x9f => u64::from(marker & 0x0f),
            0xa0..=0xbf => u64::from(marker & 0x1f),
            0xd9 => input.try_get_uint(1).ok()?,
            0xda | 0xdc | 0xde => input.try_get_uint(2).ok()?,
            0xdb | 0xdd | 0xdf => input.try_get_uint(4).ok()?,
            0xc0 | 0xc2 => return Some(Self::Null),
            0xc3 => return Some(Self::True),
            _ => return number(marker, input).map(Self::Number),
        };
        let length = usize::try_from(length).ok().filter(|length| *length <= input.len())?;
        let mut next = || Self::read_within(input, prefix, depth);
        match marker {
            0x80..=0x8f | 0xde | 0xdf => (0..length).map(|_| Some((next()?, next()?))).collect::<Option<_>>().map(Self::Table),
            0x90..=0x9f | 0xdc | 0xdd => (0..length).map(|_| next()).collect::<Option<_>>().map(Self::List),
            _ => {
                let text = input.split_to(length);
                Some(Self::Text(if text.starts_with(prefix) { text.slice(prefix.len()..) } else { text }))
            }
        }
    }

    /// The string, if it is one.
    pub fn text(&self) -> Option<Bytes> {
        if let Self::Text(text) = self { Some(text.clone()) } else { None }
    }

    /// The strings of a list. Nil has none.
    pub fn texts(&self) -> Option<Vec<Bytes>> {
        match self {
            Self::Null => Some(Vec::new()),
            Self::List(items) => items.iter().map(Self::text).collect(),
            _ => None,
        }
    }

    /// The reply that a script has got as this value, as far as weft reads it: an error keeps only its code, and a status or a double
    /// nothing. Sets and maps become arrays.
    pub fn reply(&self) -> Bytes {
        let mut out = Vec::new();
        self.write(&mut out);
        out.into()
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.extend_from_slice(b"_\r\n"),
            Self::True => out.extend_from_slice(b"+\r\n"),
            Self::Number(number) => out.extend_from_slice(format!(":{number}\r\n").as_bytes()),
            Self::Text(text) => {
                write_head(out, b'$', text.len());
                out.extend_from_slice(text);
                out.extend_from_slice(b"\r\n");
            }
            Self::List(items) => write_array(out, items.iter()),
            Self::Table(pairs) => write_table(out, pairs),
        }
    }
}

fn number(marker: u8, input: &mut Bytes) -> Option<i64> {
    let number = match marker {
        0x00..=0x7f | 0xe0..=0xff => marker.cast_signed().into(),
        0xca => input.try_get_f32().ok()? as i64,
        0xcb => input.try_get_f64().ok()? as i64,
        0xcc..=0xcf => input.try_get_uint(1 << (marker - 0xcc)).ok()?.try_into().unwrap_or(i64::MAX),
        0xd0 => input.try_get_i8().ok()?.into(),
        0xd1 => input.try_get_i16().ok()?.into(),
        0xd2 => input.try_get_i32().ok()?.into(),
        0xd3 => input.try_get_i64().ok()?,
        _ => return None,
    };
    Some(number)
}

fn write_array<'a>(out: &mut Vec<u8>, items: impl ExactSizeIterator<Item = &'a Packed>) {
    write_head(out, b'*', items.len());
    items.for_each(|item| item.write(out));
}

fn write_table(out: &mut Vec<u8>, pairs: &[(Packed, Packed)]) {
    let field = |name: &str| pairs.iter().find(|(key, _)| key.text().is_some_and(|key| key == name)).map(|(_, value)| value);
    if let Some(Packed::Text(error)) = field("err") {
        out.push(b'-');
        out.extend(error.iter().take_while(|byte| byte.is_ascii_alphanumeric()));
        out.extend_from_slice(b"\r\n");
    } else if field("ok").or_else(|| field("double")).is_some() {
        Packed::True.write(out);
    } else if let Some(Packed::Table(members)) = field("set") {
        write_array(out, members.iter().map(|(member, _)| member));
    } else if let Some(Packed::Table(entries)) = field("map") {
        write_head(out, b'*', entries.len());
        entries.iter().for_each(|(key, value)| write_array(out, [key, value].into_iter()));
    } else {
        // The nulls of RESP3 leave holes in a list.
        let mut items = Vec::new();
        for (key, value) in pairs {
            let Packed::Number(position @ 1..=HOLES_MAX) = *key else { continue };
            items.resize(items.len().max(position as usize), &Packed::Null);
            items[position as usize - 1] = value;
        }
        write_array(out, items.into_iter());
    }
}

/// `cmsgpack` nests no deeper.
const DEPTH_MAX: usize = 18;

/// A reply with nulls has an element for each word of its command, and Lua passes some 8,000.
const HOLES_MAX: i64 = 16 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packed_reply_becomes_a_frame_and_a_cut_one_nothing() {
        let cases: [(&[u8], &str); 6] = [
            (b"\x94\xa3c:k\xff\xd1\xfe\x00\xc2", "*4 $1 k :-1 :-512 _ "),
            (b"\x81\xa3err\xa5ERR x", "-ERR "),
            (b"\x81\xa2ok\xa2OK", "+ "),
            (b"\x81\xa3set\x81\xa1m\xc3", "*1 $1 m "),
            (b"\x81\xa3map\x81\xa1f\xcc\x80", "*1 *2 $1 f :128 "),
            (b"\x81\x02\xa1v", "*2 _ $1 v "),
        ];
        for (packed, frame) in cases {
            let read = |length| Packed::read(&mut Bytes::from_static(&packed[..length]), b"c:").map(|value| value.reply());
            assert_eq!(read(packed.len()), Some(frame.replace(' ', "\r\n").into()));
            assert!((0..packed.len()).all(|length| read(length).is_none()));
        }
    }
}
