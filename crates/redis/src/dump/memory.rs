//! Estimates the memory that a server needs for the value of a payload, without decompressing it.

use bytes::Bytes;

use super::format;
use super::formats::Encoding;
use super::reader::Reader;

/// The bytes of the value in `dump` once it is restored. What cannot be read counts as it is stored.
pub fn memory(dump: &Bytes) -> usize {
    inflated(dump).and_then(|bytes| bytes.try_into().ok()).unwrap_or(0).max(dump.len())
}

fn inflated(dump: &Bytes) -> Option<u64> {
    let mut reader = Reader::of_value(dump)?;
    // An element or node may begin with a number. Its strings follow, and then some bytes.
    let (has_number, strings, rest) = match format(dump)?.encoding().ok()? {
        Encoding::Quicklist => (true, 1, 0),
        Encoding::List | Encoding::Set => (false, 1, 0),
        Encoding::SortedSet => (false, 1, 8),
        Encoding::Hash | Encoding::Stream(_) => (false, 2, 0),
        Encoding::ValkeyExpiringHash => (false, 2, 8),
        Encoding::RedisExpiringHash => reader.take(8).map(|_| (true, 2, 0))?,
        Encoding::RedisExpiringHashListpack => return None,
        _ => return reader.string_len(),
    };
    let mut bytes = 0_u64;
    for _ in 0..reader.length()? {
        if has_number {
            reader.length()?;
        }
        for _ in 0..strings {
            bytes = bytes.checked_add(reader.string_len()?)?.checked_add(OVERHEAD)?;
        }
        reader.take(rest)?;
    }
    Some(bytes)
}

/// The header of a string, and its place in a table.
const OVERHEAD: u64 = 32;
