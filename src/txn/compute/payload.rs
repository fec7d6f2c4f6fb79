//! Parses the payloads of DUMP as far as it takes to compare two values, and to recognize those that need care.
//!
//! DUMP writes sets and hashes that are stored as hash tables in the tables' order, which a RESTORE may change. It ends each payload with
//! its server's version. Taking either for a change would write the key, and break the watches of other clients.

/// Whether two payloads hold the same value.
pub(super) fn is_same(one: &[u8], other: &[u8]) -> bool {
    let (Some(one), Some(other)) = (body(one), body(other)) else { return one == other };
    one == other || sorted(one).is_some_and(|one| sorted(other) == Some(one))
}

/// Whether `payload` holds a hash without fields.
pub(super) fn is_empty_hash(payload: &[u8]) -> bool {
    matches!(body(payload), Some([HASH | VALKEY_EXPIRING_HASH, 0]))
}

/// Whether any server of the same version reads `payload`. That is not so for a module's value, or a hash whose fields have expired.
pub(super) fn is_plain(payload: &[u8]) -> bool {
    !matches!(payload.first(), Some(&(MODULE | VALKEY_EXPIRING_HASH..=25)))
}

/// Whether `payload` holds a series of the module RedisTimeSeries.
pub(super) fn is_time_series(payload: &[u8]) -> bool {
    // A module's type has a name of nine letters with six bits each. Its version fills the last ten bits.
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let Some(id) = payload.strip_prefix(&[MODULE, 0x81]).and_then(<[u8]>::first_chunk).copied().map(u64::from_be_bytes) else {
        return false;
    };
    (0..9).map(|letter| LETTERS[(id >> (58 - 6 * letter)) as usize & 63]).eq(*b"TSDB-TYPE")
}

/// The type and the value. After them come two bytes of the format's version and eight of a checksum.
fn body(payload: &[u8]) -> Option<&[u8]> {
    payload.get(..payload.len().checked_sub(10)?)
}

/// A member of a set, or a field of a hash with its value; and the time when a field of Redis expires, or 0.
type Member<'a> = (&'a [u8], u64);

/// The type and the sorted members of a set or hash that is stored as a hash table; `None` for any other value.
fn sorted(body: &[u8]) -> Option<(u8, Vec<Member<'_>>)> {
    let (&kind, value) = body.split_first()?;
    let (earliest, value) = match kind {
        SET | HASH | VALKEY_EXPIRING_HASH => (None, value),
        REDIS_EXPIRING_HASH => value.split_first_chunk().map(|(time, value)| (Some(u64::from_le_bytes(*time)), value))?,
        _ => return None,
    };
    let (Length::Plain(count), mut rest) = length(value)? else { return None };
    let mut members = Vec::new();
    for _ in 0..count {
        let mut expires = 0;
        if let Some(earliest) = earliest {
            let (Length::Plain(later), behind) = length(rest)? else { return None };
            (expires, rest) = (if later == 0 { 0 } else { earliest.checked_add(later as u64)? }, behind);
        }
        let member = rest;
        rest = match kind {
            SET => behind_string(rest)?,
            VALKEY_EXPIRING_HASH => behind_string(behind_string(rest)?)?.get(8..)?,
            _ => behind_string(behind_string(rest)?)?,
        };
        members.push((&member[..member.len() - rest.len()], expires));
    }
    members.sort_unstable();
    rest.is_empty().then_some((kind, members))
}

const SET: u8 = 2;
const HASH: u8 = 4;
const MODULE: u8 = 7;
/// Eight bytes after each value say when its field expires.
const VALKEY_EXPIRING_HASH: u8 = 22;
/// It begins with the earliest time when a field expires. A length before each field counts from there, or is 0 for never.
const REDIS_EXPIRING_HASH: u8 = 24;

/// A length, or how a string is packed.
enum Length {
    Plain(usize),
    Packed(u8),
}

/// Reads a length; returns it and the rest.
fn length(bytes: &[u8]) -> Option<(Length, &[u8])> {
    let (first, rest) = bytes.split_first()?;
    let low = first & 0x3f;
    match (first >> 6, low) {
        (0, _) => Some((Length::Plain(low.into()), rest)),
        (1, _) => rest.split_first().map(|(second, rest)| (Length::Plain(usize::from(low) << 8 | usize::from(*second)), rest)),
        (2, 0) => rest.split_first_chunk().map(|(word, rest)| (Length::Plain(u32::from_be_bytes(*word) as usize), rest)),
        (2, 1) => rest.split_first_chunk().and_then(|(word, rest)| Some((Length::Plain(u64::from_be_bytes(*word).try_into().ok()?), rest))),
        (3, _) => Some((Length::Packed(low), rest)),
        _ => None,
    }
}

/// Skips the string at the start of `bytes`.
fn behind_string(bytes: &[u8]) -> Option<&[u8]> {
    let (found, rest) = length(bytes)?;
    let len = match found {
        Length::Plain(len) => len,
        // A number of one, two or four bytes.
        Length::Packed(width @ 0..=2) => 1 << width,
        Length::Packed(3) => {
            let (Length::Plain(packed), behind) = length(rest)? else { return None };
            let (Length::Plain(_), text) = length(behind)? else { return None };
            return text.get(packed..);
        }
        Length::Packed(_) => return None,
    };
    rest.get(len..)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(value: &[u8]) -> Vec<u8> {
        [value, &[10, 0, 1, 2, 3, 4, 5, 6, 7, 8]].concat()
    }

    #[test]
    fn the_order_of_a_hash_table_is_no_part_of_the_value() {
        let set = |members: &[&[u8]]| payload(&[&[SET, members.len() as u8], &members.concat()[..]].concat());
        // A short string, numbers of one and of two bytes, and a packed string.
        let members: [&[u8]; 4] = [b"\x01a", b"\xc0\x07", b"\xc1\x07\x01", b"\xc3\x02\x14xy"];
        let [a, b, c, d] = members;
        assert!(is_same(&set(&members), &set(&[d, b, a, c])));
        assert!(!is_same(&set(&members), &set(&[a, a, c, d])));
        let hash = |pairs: &[u8]| payload(&[&[HASH, 2], pairs].concat());
        assert!(is_same(&hash(b"\x01f\x01v\x01g\x01w"), &hash(b"\x01g\x01w\x01f\x01v")));
        assert!(!is_same(&hash(b"\x01f\x01v\x01g\x01w"), &hash(b"\x01f\x01w\x01g\x01v")), "the values belong to other fields");
    }

    #[test]
    fn other_values_are_compared_as_they_are_and_nonsense_is_nothing() {
        assert!(is_same(&payload(b"\x00\x01a"), &payload(b"\x00\x01a")));
        assert!(!is_same(&payload(b"\x01\x02\x01a\x01b"), &payload(b"\x01\x02\x01b\x01a")), "a list has an order");
        for nonsense in
            [&b""[..], b"\x02", b"\x02\x05\x01a", b"\x02\x81\xff\xff\xff\xff\xff\xff\xff\xff", b"\x02\x01\xc3\xff", b"\x02\x01\xff"]
        {
            let (one, other) = (payload(nonsense), payload(&nonsense.iter().rev().copied().collect::<Vec<_>>()));
            assert!(sorted(nonsense).is_none());
            assert_eq!(is_same(&one, &other), one == other);
        }
        assert!(!is_same(b"", b"x"));
    }
}
