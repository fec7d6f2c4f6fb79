//! Hash slots: how a key finds its slot, and a short tag for each slot.
//!
//! The slot of a key is `CRC16(hash tag) mod 16384` as in the Redis Cluster specification ("Key distribution model"). The CRC is
//! CRC-16/XMODEM. The tags are weft's own table: internal keys contain `{tag}` so that they are in the slot of the data they guard.

use std::fmt;
use std::sync::LazyLock;

/// How many slots a keyspace is divided into (Redis: `CLUSTER_SLOTS`).
pub const SLOT_COUNT: u16 = 16384;

/// A hash slot, always below [`SLOT_COUNT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u16);

impl Slot {
    /// The slot numbered zero.
    pub const FIRST: Self = Self(0);

    /// The slot of `key`, by its hash tag if it has one.
    #[inline]
    pub fn of(key: &[u8]) -> Self {
        Self(CRC.checksum(hash_tag(key)) % SLOT_COUNT)
    }

    /// The slot numbered `index`, if there is one.
    pub const fn new(index: u16) -> Option<Self> {
        if index < SLOT_COUNT { Some(Self(index)) } else { None }
    }

    /// Every slot, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..SLOT_COUNT).map(Self)
    }

    /// The slot's number, for indexing a table of [`SLOT_COUNT`] entries.
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// A short string without braces whose slot is this one. It is the same in every weft process of every version.
    pub fn tag(self) -> &'static str {
        &TAGS[TAG_BYTES * self.index()..][..self.padded_tag().1]
    }

    /// The same filled up with closing braces, and its own length.
    #[inline]
    pub fn padded_tag(self) -> ([u8; TAG_BYTES], usize) {
        let tag = TAGS.as_bytes().as_chunks().0[self.index()];
        let padding = (u32::from_le_bytes(tag) ^ u32::from_le_bytes([b'}'; TAG_BYTES])).leading_zeros() / 8;
        (tag, TAG_BYTES - padding as usize)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The part of `key` that is hashed: the text between the first `{` and the next `}` if that is not empty, else the whole key.
#[inline(always)]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    tagged(key).map_or(key, |tag| &tag[1..tag.len() - 1])
}

/// The hash tag of `key` with its braces, if it has one.
#[inline(always)]
pub fn tagged(key: &[u8]) -> Option<&[u8]> {
    if is_short_and_untagged(key) { None } else { find_tag(key) }
}

#[inline(never)]
fn find_tag(key: &[u8]) -> Option<&[u8]> {
    let open = memchr::memchr(b'{', key)?;
    let len = memchr::memchr(b'}', &key[open + 1..])?;
    (len > 0).then(|| &key[open..=open + 1 + len])
}

/// Whether `key` has 8 to 32 bytes, and no opening brace. For such keys, two vector comparisons cost less than a search.
#[inline(always)]
fn is_short_and_untagged(key: &[u8]) -> bool {
    #[inline(always)]
    fn ends_lack_brace<const N: usize>(key: &[u8]) -> bool {
        let lacks_brace = |end: &[u8; N]| end.iter().fold(true, |lacks, byte| lacks & (*byte != b'{'));
        key.len() <= 2 * N && key.first_chunk().is_some_and(lacks_brace) && key.last_chunk().is_some_and(lacks_brace)
    }
    if key.len() < 16 { ends_lack_brace::<8>(key) } else { ends_lack_brace::<16>(key) }
}

const CRC: crc::Crc<u16, crc::Table<16>> = crc::Crc::<u16, crc::Table<16>>::new(&crc::CRC_16_XMODEM);

/// For each slot the first string of `ALPHABET` in it, shortest first, then in the alphabet's order. Another order or alphabet would move
/// every internal key: it is part of the protocol between weft processes.
///
/// All tags are one text, each padded to the same length, so that a look-up reads one cache line.
static TAGS: LazyLock<String> = LazyLock::new(|| {
    const ALPHABET: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let (mut tags, mut missing) = (vec![None; SLOT_COUNT as usize], SLOT_COUNT);
    for (len, mut number) in (1..=TAG_BYTES).flat_map(|len| (0..ALPHABET.len().pow(len as u32)).map(move |number| (len, number))) {
        let mut tag = [b'}'; TAG_BYTES];
        for letter in tag[..len].iter_mut().rev() {
            (*letter, number) = (ALPHABET[number % ALPHABET.len()], number / ALPHABET.len());
        }
        let entry = &mut tags[usize::from(CRC.checksum(&tag[..len]) % SLOT_COUNT)];
        missing -= u16::from(entry.is_none());
        entry.get_or_insert(tag);
        if missing == 0 {
            break;
        }
    }
    tags.into_iter().flatten().flatten().map(char::from).collect()
});

/// Every slot has a tag of at most this length.
const TAG_BYTES: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_the_cluster_specification() {
        assert_eq!(Slot::of(b"123456789").index(), 0x31c3);
        assert_eq!(Slot::of(b"foo").index(), 12182);
        assert_eq!(Slot::of(b"{foo}bar"), Slot::of(b"foo"));
        assert_eq!(Slot::of(b"foo{}{bar}").index(), Slot::of(b"foo{}{bar}").index());
    }

    #[test]
    fn an_empty_or_unclosed_tag_is_no_tag() {
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hash_tag(b"foo{bar"), b"foo{bar");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
    }

    #[test]
    fn every_slot_has_a_tag_that_leads_back_to_it() {
        for slot in Slot::all() {
            assert_eq!(Slot::of(slot.tag().as_bytes()), slot);
            assert!(slot.tag().len() <= 4, "{} is long", slot.tag());
        }
        assert_eq!(Slot::of(b"0").tag(), "0");
        // Other versions of weft look for locks under the same names.
        let all = Vec::from_iter((0..SLOT_COUNT).map(|index| Slot(index).tag())).join(" ");
        assert_eq!(sha1_smol::Sha1::from(all).digest().to_string(), "a276de625e080cbd21153869587c5933ced40202");
    }

    #[test]
    fn a_tag_is_found_at_any_place_of_a_key_of_any_length() {
        for (before, behind) in (0..40).flat_map(|before| (0..40).map(move |behind| (before, behind))) {
            assert_eq!(hash_tag(format!("{}{{t}}{}", "a".repeat(before), "b".repeat(behind)).as_bytes()), b"t");
        }
    }
}
