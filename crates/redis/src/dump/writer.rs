//! Makes payloads that no server has dumped.

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Table};

use super::content::{Content, Value};
use super::formats::{VALKEY, format};

/// The payload of `body`, which is a type and a value in `version` of the format.
pub fn with_footer(mut body: Vec<u8>, version: u16) -> Bytes {
    body.extend_from_slice(&version.to_le_bytes());
    body.extend_from_slice(&checksum(&body));
    body.into()
}

/// The last bytes of the payload that begins with `rest`.
pub fn checksum(rest: &[u8]) -> [u8; 8] {
    CRC.checksum(rest).to_le_bytes()
}

/// The payload of the string `text`, for any server.
pub fn of_string(text: &[u8]) -> Bytes {
    let mut body = vec![0];
    push_string(&mut body, text);
    with_footer(body, 9)
}

/// The hash in `dump` with each field's time of expiry `moved`, in Valkey's encoding. `None` if it has no such times.
pub fn with_field_times(dump: &Bytes, mut moved: impl FnMut(u64) -> u64) -> Option<Bytes> {
    format(dump).filter(|format| format.has_expiring_fields())?;
    let Value::Hash(fields) = Content::read(dump).ok()?.0 else { return None };
    let mut body = vec![22];
    push_length(&mut body, fields.len());
    for field in fields {
        push_string(&mut body, &field.name);
        push_string(&mut body, &field.value);
        body.extend_from_slice(&field.expires_ms.map_or(u64::MAX, &mut moved).to_le_bytes());
    }
    Some(with_footer(body, VALKEY))
}

fn push_string(body: &mut Vec<u8>, text: &[u8]) {
    push_length(body, text.len());
    body.extend_from_slice(text);
}

fn push_length(body: &mut Vec<u8>, length: usize) {
    match length {
        ..0x40 => body.push(length as u8),
        _ => body.extend([0x81].into_iter().chain((length as u64).to_be_bytes())),
    }
}

pub(super) static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
