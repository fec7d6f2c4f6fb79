//! The hash functions of twemproxy.
//!
//! Several differ from the published ones of the same name: they are cut to 32 bits, have another seed, or extend the sign of each byte.

use std::ffi::c_char;

use crc::{CRC_16_XMODEM, CRC_32_ISO_HDLC, Crc};
use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

/// A value of twemproxy's `hash`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, non_camel_case_types, reason = "twemproxy's names")]
pub enum Hash {
    One_at_a_time,
    Md5,
    Crc16,
    Crc32,
    Crc32a,
    Fnv1_64,
    Fnv1a_64,
    Fnv1_32,
    Fnv1a_32,
    Hsieh,
    Murmur,
    Jenkins,
}

/// C's `char` on the machine where twemproxy has placed the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Char {
    /// As on x86.
    #[default]
    Signed,
    /// As on ARM with Linux.
    Unsigned,
}

impl Char {
    /// That of this machine. It decides no placement, only whether a file has to name one.
    pub const NATIVE: Self = if c_char::MIN == 0 { Self::Unsigned } else { Self::Signed };

    fn extend(self, byte: u8) -> u32 {
        if self == Self::Signed { byte as i8 as u32 } else { byte.into() }
    }
}

impl Hash {
    /// Whether its values depend on [`Char`].
    pub fn depends_on_char(self) -> bool {
        matches!(self, Self::One_at_a_time | Self::Fnv1_64 | Self::Fnv1a_64 | Self::Fnv1_32 | Self::Fnv1a_32 | Self::Hsieh)
    }

    pub(super) fn of(self, key: &[u8], char: Char) -> u32 {
        let extended = |byte| char.extend(byte);
        let fnv1 = |(basis, prime)| key.iter().fold(basis, |hash: u32, byte| hash.wrapping_mul(prime) ^ extended(*byte));
        let fnv1a = |(basis, prime)| key.iter().fold(basis, |hash: u32, byte| (hash ^ extended(*byte)).wrapping_mul(prime));
        match self {
            _ if key.is_empty() => 0,
            Self::One_at_a_time => one_at_a_time(key, char),
            Self::Md5 => word(&Md5::digest(key)[..4]),
            // The bits that leave the sixteen stay.
            Self::Crc16 => key.iter().fold(0, |crc, byte| (crc << 8) ^ u32::from(CRC16.checksum(&[(crc >> 8) as u8 ^ byte]))),
            Self::Crc32 => (CRC32.checksum(key) >> 16) & 0x7fff,
            Self::Crc32a => CRC32.checksum(key),
            Self::Fnv1_64 => fnv1(FNV_64),
            Self::Fnv1a_64 => fnv1a(FNV_64),
            Self::Fnv1_32 => fnv1(FNV_32),
            Self::Fnv1a_32 => fnv1a(FNV_32),
            Self::Hsieh => hsieh(key, char),
            Self::Murmur => murmur(key),
            Self::Jenkins => jenkins(key),
        }
    }
}

/// Up to four `bytes`, the lowest first.
pub(super) fn word(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |word, byte| word << 8 | u32::from(*byte))
}

fn one_at_a_time(key: &[u8], char: Char) -> u32 {
    let stir = |hash: u32, left: u32, right: u32| {
        let hash = hash.wrapping_add(hash << left);
        hash ^ (hash >> right)
    };
    let hash = stir(key.iter().fold(0, |hash, byte| stir(hash.wrapping_add(char.extend(*byte)), 10, 6)), 3, 11);
    hash.wrapping_add(hash << 15)
}

/// Paul Hsieh's SuperFastHash.
fn hsieh(key: &[u8], char: Char) -> u32 {
    let stir = |hash: u32, more: u32, left: u32, right: u32| {
        let hash = hash ^ (hash << left) ^ more;
        hash.wrapping_add(hash >> right)
    };
    let hash = key.chunks(4).fold(0, |hash: u32, chunk| {
        let (low, high) = chunk.split_at(chunk.len().min(2));
        let hash = hash.wrapping_add(word(low));
        match chunk {
            [_] => stir(hash, 0, 10, 1),
            [_, _] => stir(hash, 0, 11, 17),
            [_, _, last] => stir(hash, char.extend(*last) << 18, 16, 11),
            _ => stir(hash, word(high) << 11, 16, 11),
        }
    });
    [(3, 5), (4, 17), (25, 6)].into_iter().fold(hash, |hash, (left, right)| stir(hash, 0, left, right))
}

/// Austin Appleby's MurmurHash2.
fn murmur(key: &[u8]) -> u32 {
    let (times, len) = (|value: u32| value.wrapping_mul(0x5bd1_e995), key.len() as u32);
    let hash = key.chunks(4).fold(len.wrapping_mul(0xdead_beef) ^ len, |hash, chunk| {
        let mixed = times(word(chunk));
        if chunk.len() == 4 { times(hash) ^ times(mixed ^ (mixed >> 24)) } else { times(hash ^ word(chunk)) }
    });
    let hash = times(hash ^ (hash >> 13));
    hash ^ (hash >> 15)
}

/// Bob Jenkins's lookup3.
fn jenkins(key: &[u8]) -> u32 {
    let mut state = [(key.len() as u32).wrapping_add(0xdead_beef + 13); 3];
    for (number, block) in key.chunks(12).enumerate() {
        for (round, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate().filter(|_| number > 0) {
            let [a, b, c] = [round % 3, (round + 1) % 3, (round + 2) % 3];
            state[a] = state[a].wrapping_sub(state[c]) ^ state[c].rotate_left(bits);
            state[c] = state[c].wrapping_add(state[b]);
        }
        state.iter_mut().zip(block.chunks(4)).for_each(|(part, bytes)| *part = part.wrapping_add(word(bytes)));
    }
    for (round, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
        let [b, c] = [(round + 1) % 3, (round + 2) % 3];
        state[c] = (state[c] ^ state[b]).wrapping_sub(state[b].rotate_left(bits));
    }
    state[2]
}

/// The basis and the prime; of those for 64 bits, the lower halves.
const FNV_32: (u32, u32) = (0x811c_9dc5, 0x0100_0193);
const FNV_64: (u32, u32) = (0x8422_2325, 0x01b3);

static CRC16: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
static CRC32: Crc<u32> = Crc::<u32>::new(&CRC_32_ISO_HDLC);
