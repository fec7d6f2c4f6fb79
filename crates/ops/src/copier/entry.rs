//! One key as it was read, and the commands that make it so at another server.

use bytes::Bytes;
use weft_redis::dump::{self, Content, Format, Unreadable};
use weft_redis::resp::Value;

/// The state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    /// When it expires, in milliseconds since 1970; 0 for never.
    pub(crate) expiry: u64,
    /// Empty if it does not exist.
    pub(crate) dump: Bytes,
    pub(crate) is_stream: bool,
}

impl Entry {
    /// The state of a `key` that does not exist.
    pub(crate) fn absent(key: Bytes) -> Self {
        Self { key, ..Self::default() }
    }

    /// Reads the `replies` to TYPE, PEXPIRETIME and DUMP.
    pub(super) fn of(key: &Bytes, replies: &[Value]) -> Option<Self> {
        let [kind, expiry, dump] = replies else { return None };
        let (expiry, dump) = (u64::try_from(expiry.integer()?).unwrap_or(0), dump.text().cloned().unwrap_or_default());
        Some(Self { key: key.clone(), expiry, dump, is_stream: kind.text()? == "stream" })
    }

    pub(crate) fn format(&self) -> Option<Format> {
        dump::format(&self.dump)
    }

    /// Less than the key takes at a server.
    pub(crate) fn memory(&self) -> u64 {
        // No compression is better than LZF's 88 to 1, whatever a damaged value claims.
        let stored = dump::memory(&self.dump).min(88 * self.dump.len());
        // A server may pack what was a table.
        let value = if self.format().is_some_and(Format::is_hash_table) { stored / 3 } else { stored };
        (self.key.len() + value + KEY_BYTES) as u64
    }

    /// The checksum that ends its DUMP.
    pub(crate) fn checksum(&self) -> [u8; 8] {
        self.dump.last_chunk().copied().unwrap_or_default()
    }

    /// Commands that give the key this state, whatever it is now. If a server `has_refused` the DUMP, they do without one where they can.
    pub(crate) fn commands(&self, has_refused: bool) -> Vec<Vec<Bytes>> {
        let (key, expiry) = (&self.key, Bytes::from(self.expiry.to_string()));
        let unlink = || vec!["UNLINK".into(), key.clone()];
        if self.dump.is_empty() {
            return vec![unlink()];
        }
        match (has_refused || self.dump.len() > DUMP_BYTES_MAX).then(|| self.spell()) {
            Some(Ok(commands)) => {
                let expire = (self.expiry > 0).then(|| vec!["PEXPIREAT".into(), key.clone(), expiry]);
                [unlink()].into_iter().chain(commands).chain(expire).collect()
            }
            _ => vec![vec!["RESTORE".into(), key.clone(), expiry, self.dump.clone(), "REPLACE".into(), "ABSTTL".into()]],
        }
    }

    /// Commands that build its value.
    pub(super) fn spell(&self) -> Result<Vec<Vec<Bytes>>, Unreadable> {
        Content::read(&self.dump)?.commands(&self.key)
    }
}

/// Whether `error` says that a server cannot read a DUMP. Redis 8.8 and Valkey 9.1 also refuse some of their own.
pub(crate) fn is_refusal_of_dump(error: &[u8]) -> bool {
    ["DUMP payload", "Bad data format"].iter().any(|words| memchr::memmem::find(error, words.as_bytes()).is_some())
}

/// What a server needs for a key at the least, beyond the length of a DUMP.
const KEY_BYTES: usize = 8;

/// The default of `proto-max-bulk-len`. A server closes the connection at a longer argument.
const DUMP_BYTES_MAX: usize = 512 * 1024 * 1024;
