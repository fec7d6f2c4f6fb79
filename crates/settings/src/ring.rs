//! Places keys as twemproxy does, so that weft can take its place without moving any.
//!
//! The arithmetic is that of twemproxy 0.5 (`nc_ketama.c`, `nc_modula.c`), with its rounding. `tests/topology/twemproxy.rs` compares both programs.

mod hash;

use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

pub use self::hash::{Char, Hash};

/// How keys find their static shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// By hash slots, as in a cluster.
    Slots,
    /// By consistent hashing.
    Ketama,
    /// By the remainder of their hash.
    Modula,
}

/// The settings of a twemproxy pool that decide where keys are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// `Ketama` or `Modula`.
    pub distribution: Distribution,
    /// The hash of keys.
    pub hash: Hash,
    /// How that hash reads the bytes above 127. `None` if it makes no difference, and in a layout that version 0.7.0 has stored.
    /// It is no part of a layout's origin, because that version goes by its own machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_char: Option<Char>,
    /// Only the part of a key between these two bytes is hashed, if it has one.
    pub hash_tag: Option<[u8; 2]>,
    /// The name and the weight of each server. One with the weight 0 has only keys of other pools.
    pub servers: Vec<(String, u32)>,
}

/// A [`Pool`], ready for look-ups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    pool: Pool,
    /// Ascending. A value belongs to the server of the first point that is not below it.
    points: Vec<(u32, u16)>,
}

impl Pool {
    /// The same pool without its `hash_char`.
    #[must_use]
    pub fn without_char(&self) -> Self {
        Self { hash_char: None, ..self.clone() }
    }

    /// Whether keys with the same `{tag}` have the same server.
    pub fn keeps_tags_together(&self) -> bool {
        self.hash_tag == Some(*b"{}")
    }
}

impl Ring {
    /// The ring of `pool`.
    pub fn new(pool: Pool) -> Self {
        let mut servers: Vec<_> = (0..=u16::MAX).zip(&pool.servers).filter(|(_, (_, weight))| *weight > 0).collect();
        servers.sort_by_key(|(_, (name, _))| (name.len(), name));
        let total: u64 = servers.iter().map(|(_, (_, weight))| u64::from(*weight)).sum();
        let (mut points, mut end, count) = (Vec::new(), 0u32, servers.len());
        for (index, (name, weight)) in servers {
            if pool.distribution == Distribution::Modula {
                end = end.saturating_add(*weight);
                points.push((end.saturating_sub(1), index));
                continue;
            }
            let digests = *weight as f32 / total as f32 * 160.0 / 4.0 * count as f32;
            for digest in (0..digests as u32).map(|number| Md5::digest(format!("{name}-{number}"))) {
                points.extend(digest.chunks(4).map(|word| (hash::word(word), index)));
            }
        }
        points.sort_by_key(|(value, _)| *value);
        Self { pool, points }
    }

    /// The position among the pool's servers of the one that has `key`.
    pub fn server(&self, key: &[u8]) -> Option<u16> {
        let mut value = self.pool.hash.of(self.tag(key).unwrap_or(key), self.pool.hash_char.unwrap_or_default());
        if self.pool.distribution == Distribution::Modula {
            value %= self.points.last()?.0 + 1;
        }
        self.points.get(self.points.partition_point(|(point, _)| *point < value)).or(self.points.first()).map(|(_, server)| *server)
    }

    fn tag<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let [open, close] = self.pool.hash_tag?;
        let rest = &key[memchr::memchr(open, key)? + 1..];
        memchr::memchr(close, rest).filter(|len| *len > 0).map(|len| &rest[..len])
    }
}
