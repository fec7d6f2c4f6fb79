//! Reads a large value in pieces, and makes its DUMP here. A reply counts towards `maxmemory`, so a server without room for the whole DUMP
//! would evict keys, or refuse writes. One that limits its clients would close the connection; CLIENT NO-EVICT
//! would have it close all others.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use bytes::{BufMut as _, Bytes};
use weft_redis::dump::with_footer;
use weft_redis::resp::{Request, Value};

use super::{Entry, Server};

/// The entry of `key`, which takes `size` bytes in the selected database. `None` if `server` has room, or only DUMP can read the value.
pub(super) async fn read_if_tight(server: &mut Server, key: &Bytes, size: u64) -> Result<Option<Entry>> {
    server.look().await?;
    let is_full = (1..server.number("used_memory").saturating_add(size)).contains(&server.number("maxmemory"));
    if !(is_full || server.is_tight || IS_LIMIT_SUSPECTED.load(Ordering::Relaxed)) {
        return Ok(None);
    }
    let facts = server.exchange(&["TYPE", "PEXPIRETIME"].map(|name| Request::new(&[name.as_bytes(), key]))).await?;
    let (kind, command) = match facts[0].text().map(|name| &name[..]) {
        Some(b"string") => (STRING, "GETRANGE"),
        Some(b"list") => (LIST, "LRANGE"),
        Some(b"set") => (SET, "SSCAN"),
        Some(b"zset") => (SORTED_SET, "ZSCAN"),
        Some(b"hash") if !server.has_expiring_fields() => (HASH, "HSCAN"),
        _ => return Ok(None),
    };
    let (mut value, mut cursor, mut step) = (Parts { kind, ..Parts::default() }, Some(Bytes::from("0")), 4);
    while let Some(from) = &cursor {
        let (last, count, before) = ((value.count + step - 1).to_string(), step.to_string(), value.body.len());
        let request = match kind {
            STRING | LIST => Request::new(&[command.as_bytes(), key, from, last.as_bytes()]),
            _ => Request::new(&[command.as_bytes(), key, from, b"COUNT", count.as_bytes()]),
        };
        let Some(next) = value.add(&server.exchange(&[request]).await?[0], step) else { return Ok(None) };
        (cursor, step) = (next, (step * PIECE_BYTES / (value.body.len() - before + 1)).clamp(1, (2 * step).min(PIECE_BYTES)));
    }
    let expiry = facts[1].integer().and_then(|time| time.try_into().ok()).unwrap_or(0);
    Ok((value.count > 0).then(|| Entry { expiry, dump: value.dump(), ..Entry::absent(key.clone()) }))
}

/// Has later attempts take all servers for tight, since a service may hide its limits. Returns whether that was so already.
pub(super) fn suspect_limit() -> bool {
    IS_LIMIT_SUSPECTED.swap(true, Ordering::Relaxed)
}

static IS_LIMIT_SUSPECTED: AtomicBool = AtomicBool::new(false);

/// The elements so far, as a DUMP has them.
#[derive(Default)]
struct Parts {
    kind: u8,
    count: usize,
    body: Vec<u8>,
    /// A scan may return an element twice.
    seen: HashSet<Bytes>,
}

impl Parts {
    /// Adds the `reply` to a request for `step` elements. Returns where more follow; `None` if the key is no such value any more.
    fn add(&mut self, reply: &Value, step: usize) -> Option<Option<Bytes>> {
        let added = match (self.kind, reply.items()) {
            (STRING, _) => reply.text().inspect(|text| self.body.put_slice(text))?.len(),
            (LIST, Some(elements)) => elements.iter().try_for_each(|element| self.put(element)).map(|()| elements.len())?,
            (_, Some([cursor, page])) => {
                for element in page.items()?.chunks_exact(if self.kind == SET { 1 } else { 2 }) {
                    if self.seen.insert(element[0].text()?.clone()) {
                        self.count += 1;
                        self.put(&element[0])?;
                        match self.kind {
                            SORTED_SET => self.body.put_f64_le(str::from_utf8(element[1].text()?).ok()?.parse().ok()?),
                            HASH => self.put(&element[1])?,
                            _ => {}
                        }
                    }
                }
                return Some(Some(cursor.text()?.clone()).filter(|cursor| cursor != "0"));
            }
            _ => return None,
        };
        self.count += added;
        Some((added == step).then(|| self.count.to_string().into()))
    }

    fn put(&mut self, element: &Value) -> Option<()> {
        let text = element.text()?;
        put_length(&mut self.body, text.len());
        self.body.put_slice(text);
        Some(())
    }

    fn dump(self) -> Bytes {
        let mut dump = vec![self.kind];
        put_length(&mut dump, self.count);
        dump.extend(self.body);
        with_footer(dump, VERSION)
    }
}

fn put_length(out: &mut Vec<u8>, len: usize) {
    match len {
        ..64 => out.put_u8(len as u8),
        64..16384 => out.put_u16(0x4000 | len as u16),
        _ => out.extend([0x81].into_iter().chain((len as u64).to_be_bytes())),
    }
}

/// The numbers of the plain encodings, and the version of Redis 7.0.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const VERSION: u16 = 10;

const PIECE_BYTES: usize = 64 << 10;
