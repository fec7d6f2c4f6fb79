//! Compares payloads, and recognizes those that do not survive a RESTORE.
//!
//! DUMP writes sets and hashes that are stored as hash tables in the tables' order, which a RESTORE may change. It ends each payload with
//! its server's version. Taking either for a change would write the key, and break the watches of other clients.

use bytes::Bytes;

use super::formats::FOOTER_BYTES;
use super::reader::Reader;
use super::{Content, Format, format};

/// Whether two payloads hold the same value.
pub fn is_same(one: &Bytes, other: &Bytes) -> bool {
    let sorted = |payload| Content::read(payload).ok()?.comparable(0);
    let are_tables = one.first() == other.first() && format(one).is_some_and(Format::is_hash_table);
    body(one) == body(other) || are_tables && sorted(one).is_some_and(|one| sorted(other) == Some(one))
}

/// Whether `payload` holds a hash without fields.
pub fn is_empty_hash(payload: &[u8]) -> bool {
    matches!(body(payload), [_, 0]) && format(payload).is_some_and(Format::is_hash_table)
}

/// Whether `payload` holds a series of the module RedisTimeSeries.
pub fn is_time_series(payload: &[u8]) -> bool {
    // A module's type has a name of nine letters with six bits each. Its version fills the last ten bits.
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let Some(id) = payload.strip_prefix(&[MODULE, 0x81]).and_then(<[u8]>::first_chunk).copied().map(u64::from_be_bytes) else {
        return false;
    };
    (0..9).map(|letter| LETTERS[(id >> (58 - 6 * letter)) as usize & 63]).eq(*b"TSDB-TYPE")
}

/// Whether `payload` holds a time series that is the destination of a compaction rule. A snapshot tells that, and a DUMP does not.
pub fn is_compacted_series(payload: &Bytes) -> bool {
    is_time_series(payload) && has_source(payload) == Some(true)
}

fn has_source(series: &Bytes) -> Option<bool> {
    const UNSIGNED: u64 = 2;
    const DOUBLE: u64 = 4;
    const STRING: u64 = 5;
    let mut reader = Reader::of_value(series)?;
    let version = reader.length()? & 1023;
    // The flag follows the name, three settings, the last sample, the number of samples and, from version 3 on, the duplicate policy.
    let fields_before = if version >= 3 { 8 } else { 7 };
    for _ in 0..fields_before {
        match reader.length()? {
            UNSIGNED => _ = reader.length()?,
            DOUBLE => _ = reader.take(8)?,
            STRING => reader.skip_string()?,
            _ => return None,
        }
    }
    Some(version >= 2 && reader.length()? == UNSIGNED && reader.length()? == 1)
}

/// The type and the value.
fn body(payload: &[u8]) -> &[u8] {
    &payload[..payload.len().saturating_sub(FOOTER_BYTES)]
}

const MODULE: u8 = 7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_order_of_a_hash_table_is_no_part_of_the_value() {
        let payload = |value: &[u8]| Bytes::from([value, &[10, 0, 1, 2, 3, 4, 5, 6, 7, 8]].concat());
        let same = |one: &[u8], other: &[u8]| is_same(&payload(one), &payload(other));
        assert!(same(b"\x02\x02\x01a\xc0\x07", b"\x02\x02\xc0\x07\x01a"));
        assert!(same(b"\x04\x02\x01f\x01v\x01g\x01w", b"\x04\x02\x01g\x01w\x01f\x01v"));
        assert!(!same(b"\x04\x02\x01f\x01v\x01g\x01w", b"\x04\x02\x01f\x01w\x01g\x01v"), "the values belong to other fields");
        assert!(!same(b"\x01\x02\x01a\x01b", b"\x01\x02\x01b\x01a"), "a list has an order");
        assert!(!same(b"\x02\x05\x01a", b"\x02\x01\xff"), "both are damaged");
    }
}
