//! Tells the encoding of a payload from its first byte and its footer.
//!
//! Redis and Valkey share the type numbers up to 21. Each assigns the later ones by itself, so these have a meaning only with the version.

use super::Unreadable;

/// The version of a payload's format, and the number of its type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Format {
    version: u16,
    kind: u8,
}

/// How a value is laid out.
#[derive(Clone, Copy)]
pub(super) enum Encoding {
    String,
    List,
    Quicklist,
    Set,
    Intset,
    SetListpack,
    SortedSet,
    SortedSetListpack,
    Hash,
    HashListpack,
    RedisExpiringHash,
    RedisExpiringHashListpack,
    ValkeyExpiringHash,
    Stream(Revision),
}

/// The layouts of a stream, each named after what it adds to the one before.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Revision {
    Counters,
    ActiveTimes,
    Producers,
    Releases,
}

/// The format of `dump`; `None` if it is too short to be a DUMP.
pub fn format(dump: &[u8]) -> Option<Format> {
    let (body, &[low, high, ..]) = dump.split_last_chunk::<FOOTER_BYTES>()?;
    Some(Format { version: u16::from_le_bytes([low, high]), kind: *body.first()? })
}

impl Format {
    /// Whether commands can always build the value: a string, list, set, sorted set, or hash without field expiry, in a known encoding.
    pub fn is_plain(self) -> bool {
        !matches!(self.encoding(), Err(_) | Ok(Encoding::Stream(_))) && !self.has_expiring_fields()
    }

    /// Whether it is a hash with expiry times for its fields. Redis can keep this encoding after the last time has been removed.
    pub fn has_expiring_fields(self) -> bool {
        matches!(self.encoding(), Ok(Encoding::RedisExpiringHash | Encoding::RedisExpiringHashListpack | Encoding::ValkeyExpiringHash))
    }

    /// Whether a later server has made it. Its elements may then have more than weft knows of, such as an expiry.
    pub fn is_unknown(self) -> bool {
        matches!(self.encoding(), Err(UNKNOWN))
    }

    /// What TYPE answers for the value; `None` for that of a module, or an unknown encoding.
    pub fn type_name(self) -> Option<&'static str> {
        match self.encoding() {
            Ok(Encoding::String) => Some("string"),
            Ok(Encoding::List | Encoding::Quicklist) => Some("list"),
            Ok(Encoding::Set | Encoding::Intset | Encoding::SetListpack) => Some("set"),
            Ok(Encoding::SortedSet | Encoding::SortedSetListpack) => Some("zset"),
            Ok(Encoding::Hash | Encoding::HashListpack) => Some("hash"),
            Ok(Encoding::RedisExpiringHash | Encoding::RedisExpiringHashListpack | Encoding::ValkeyExpiringHash) => Some("hash"),
            Ok(Encoding::Stream(_)) => Some("stream"),
            Err(_) => None,
        }
    }

    /// Whether it is a stream.
    pub fn is_stream(self) -> bool {
        matches!(self.encoding(), Ok(Encoding::Stream(_)))
    }

    /// Whether it is a set.
    pub fn is_set(self) -> bool {
        matches!(self.encoding(), Ok(Encoding::Set | Encoding::Intset | Encoding::SetListpack))
    }

    /// Whether it is a set or hash whose elements are in the order of a hash table.
    pub fn is_hash_table(self) -> bool {
        matches!(self.encoding(), Ok(Encoding::Set | Encoding::Hash | Encoding::RedisExpiringHash | Encoding::ValkeyExpiringHash))
    }

    pub(super) fn encoding(self) -> Result<Encoding, Unreadable> {
        Ok(match (self.kind, self.version) {
            (0, _) => Encoding::String,
            (1, _) => Encoding::List,
            (2, _) => Encoding::Set,
            (4, _) => Encoding::Hash,
            (5, _) => Encoding::SortedSet,
            (6 | 7, _) => return Err(Unreadable("it is the value of a module")),
            (3 | 9 | 10 | 12..=15, _) => return Err(Unreadable("its encoding is from before Redis 7.0")),
            (11, _) => Encoding::Intset,
            (16, _) => Encoding::HashListpack,
            (17, _) => Encoding::SortedSetListpack,
            (18, _) => Encoding::Quicklist,
            (19, _) => Encoding::Stream(Revision::Counters),
            (20, _) => Encoding::SetListpack,
            (21, _) => Encoding::Stream(Revision::ActiveTimes),
            (22, VALKEY..) => Encoding::ValkeyExpiringHash,
            (24, 12..VALKEY) => Encoding::RedisExpiringHash,
            (25, 12..VALKEY) => Encoding::RedisExpiringHashListpack,
            (26, 13..VALKEY) => Encoding::Stream(Revision::Producers),
            (27, 14..VALKEY) => Encoding::Stream(Revision::Releases),
            (28, 14..VALKEY) => return Err(Unreadable("it is an array")),
            (243, 13..VALKEY) => return Err(Unreadable("it has the metadata of a module")),
            _ => return Err(UNKNOWN),
        })
    }
}

const UNKNOWN: Unreadable = Unreadable("its encoding is unknown");

/// Two bytes of the version and eight of a checksum.
pub(super) const FOOTER_BYTES: usize = 10;
/// The first version that is Valkey's own.
pub(super) const VALKEY: u16 = 80;
