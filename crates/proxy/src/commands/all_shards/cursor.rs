//! SCAN's cursor over several shards: one decimal number, as clients expect, that contains a shard and a position in it.
//!
//! Any weft can continue a scan, so the number is its whole state. 0 begins a scan, and 0 ends it. A cursor that does not fit is refused,
//! not truncated. Clients in JavaScript keep 53 bits, so only very large tables use more.
//!
//! # Static shards
//!
//! The low 10 bits hold the shard's number, the next 4 count the switches of `weft reshard`, and the others hold the server's own cursor.
//! After a switch a scan begins again, because keys may have moved to a shard that it has passed.
//!
//! # A cluster
//!
//! A scan visits the primaries in the [order of their IDs](ScanOrder), so it goes on while slots move. It may miss the keys of those slots,
//! as with any client that scans a cluster. It must begin again when a primary comes or goes, so all spare bits hold a checksum of the IDs.
//!
//! | bits | contents |
//! |---|---|
//! | 0 to 11, 14 to 48 | the *offset*, which is `position * shards + shard`, and above it the checksum |
//! | 12, 13 | 1 and 0, which mark the format |
//! | 49 to 51 | the size of the offset: 1 to 7 for 16 to 40 bits, which leaves 31 to 7 for the checksum |
//! | 52 | ignored; version 0.6 may set it |
//! | 53 to 63 | the rest of a larger offset |

use weft_routing::slot_map::{ScanOrder, ShardId, SlotMap};

/// Where a scan continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The shard's place in the order of the scan.
    pub(super) shard: usize,
    /// The server's own cursor.
    pub(super) position: u64,
}

/// How the cursors of a scan are written. `switches` is the map's count of them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Format<'a> {
    Static { switches: u64 },
    Cluster { order: &'a ScanOrder, switches: u64 },
}

impl Cursor {
    /// Where to continue after a shard has answered `next`. There are `shards` shards.
    pub(super) fn advance(self, next: u64, shards: usize) -> Self {
        match next {
            0 if self.shard + 1 >= shards => Self::default(),
            0 => Self { shard: self.shard + 1, position: 0 },
            position => Self { position, ..self },
        }
    }

    fn split(number: u64) -> Self {
        Self { shard: low_bits(number, SHARD_BITS) as usize, position: number >> SHARD_BITS }
    }

    fn join(self) -> Option<u64> {
        if self.shard >> SHARD_BITS != 0 {
            return None;
        }
        Some(self.position.checked_mul(1 << SHARD_BITS)? | self.shard as u64)
    }
}

impl<'a> Format<'a> {
    /// The format of a scan under `map`.
    pub(super) fn of(map: &'a SlotMap) -> Self {
        let order = map.scan_order();
        let switches = map.moves().switches;
        if order.shards.is_empty() { Self::Static { switches } } else { Self::Cluster { order, switches } }
    }

    /// The shards of `map`, in the order of the scan.
    pub(super) fn shards(self, map: &SlotMap) -> Vec<ShardId> {
        match self {
            Self::Cluster { order, .. } => order.shards.to_vec(),
            Self::Static { .. } => map.ids().collect(),
        }
    }

    /// Where a client's `number` continues. `None` if the scan has to begin again.
    pub(super) fn decode(self, number: u64) -> Option<Cursor> {
        let given = Cursor::split(number);
        match self {
            _ if number == 0 => Some(given),
            Self::Static { switches: 0 } => Some(given),
            Self::Cluster { order, switches } => {
                let cursor = decode_cluster(number, order)?;
                let expected = encode_cluster(cursor, order, switches)?;
                (expected == number & !IGNORED_BIT).then_some(cursor)
            }
            _ if offset_size(number).is_some() => None,
            Self::Static { switches } => {
                let shard = given.shard ^ static_mark(switches);
                (shard >> STATIC_BITS == 0).then_some(Cursor { shard, ..given })
            }
        }
    }

    /// The number for the client. `None` if it does not fit.
    pub(super) fn encode(self, cursor: Cursor) -> Option<u64> {
        let Cursor { shard, position } = cursor;
        match self {
            _ if cursor == Cursor::default() => Some(0),
            Self::Static { switches } => Cursor { shard: shard | static_mark(switches), position }.join(),
            Self::Cluster { order, switches } => encode_cluster(cursor, order, switches),
        }
    }
}

fn static_mark(switches: u64) -> usize {
    low_bits(switches << STATIC_BITS, SHARD_BITS) as usize
}

fn encode_cluster(cursor: Cursor, order: &ScanOrder, switches: u64) -> Option<u64> {
    let offset = cursor.position.checked_mul(order.shards.len() as u64)?.checked_add(cursor.shard as u64)?;
    let size = (1..SIZE_MAX).find(|size| offset >> offset_bits(*size) == 0).unwrap_or(SIZE_MAX);
    let width = offset_bits(size);
    // A migration that leaves the cluster and comes back may have written all keys again.
    let checksum = low_bits(order.digest.wrapping_add(switches), PAYLOAD_BITS - width);
    let payload = checksum << width | low_bits(offset, width);
    let tagged = (payload >> TAG_SHIFT) << SHARD_BITS | 1 << TAG_SHIFT | low_bits(payload, TAG_SHIFT);
    let rest = (offset >> width).checked_mul(1 << REST_SHIFT)?;
    Some(rest | size << SIZE_SHIFT | tagged)
}

/// Reads the offset, without a look at the checksum.
fn decode_cluster(number: u64, order: &ScanOrder) -> Option<Cursor> {
    let width = offset_bits(offset_size(number)?);
    let payload = (number >> SHARD_BITS) << TAG_SHIFT | low_bits(number, TAG_SHIFT);
    let offset = (number >> REST_SHIFT) << width | low_bits(payload, width);
    let shards = order.shards.len() as u64;
    Some(Cursor { shard: offset.checked_rem(shards)? as usize, position: offset / shards })
}

/// The size of the offset, if `number` has the format of a cluster.
fn offset_size(number: u64) -> Option<u64> {
    let size = (number >> SIZE_SHIFT) & SIZE_MAX;
    let is_tagged = low_bits(number, SHARD_BITS) >> TAG_SHIFT == 1;
    (is_tagged && size != 0).then_some(size)
}

fn offset_bits(size: u64) -> u32 {
    12 + 4 * size as u32
}

fn low_bits(number: u64, count: u32) -> u64 {
    number & ((1 << count) - 1)
}

const SHARD_BITS: u32 = 14;
const STATIC_BITS: u32 = 10;

const TAG_SHIFT: u32 = 12;
const PAYLOAD_BITS: u32 = 47;
const SIZE_SHIFT: u32 = 49;
const SIZE_MAX: u64 = 7;
const IGNORED_BIT: u64 = 1 << 52;
const REST_SHIFT: u32 = 53;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn order(digest: u64) -> ScanOrder {
        ScanOrder { digest, shards: (0..3).map(ShardId::new).collect() }
    }

    fn cluster(order: &ScanOrder) -> Format<'_> {
        Format::Cluster { order, switches: 0 }
    }

    /// Cursors with positions of each width up to `bits`.
    fn cursors(bits: u32) -> impl Iterator<Item = Cursor> {
        (1..=bits).flat_map(|bits| (0..3).map(move |shard| Cursor { shard, position: (1 << bits) - 1 }))
    }

    #[test]
    fn a_cursor_survives_each_format_or_is_refused() {
        let order = &order(u64::MAX);
        for format in [Format::Static { switches: 0 }, Format::Static { switches: 3 }, cluster(order)] {
            for cursor in cursors(49) {
                assert_eq!(format.decode(format.encode(cursor).unwrap()), Some(cursor), "{format:?}");
            }
            assert!(cursors(38).all(|cursor| format.encode(cursor).unwrap() < 1 << 53), "{format:?}");
            assert_eq!(format.encode(Cursor { shard: 0, position: 1 << 50 }), None, "{format:?}");
            assert_eq!(format.encode(Cursor::default()), Some(0));
        }
    }

    #[test]
    fn a_scan_visits_every_shard_and_ends_with_zero() {
        let mut cursor = Cursor::default();
        let mut visited = Vec::new();
        loop {
            visited.push((cursor.shard, cursor.position));
            cursor = cursor.advance(if cursor.position == 0 { 7 } else { 0 }, 3);
            if cursor == Cursor::default() {
                break;
            }
        }
        assert_eq!(visited, [(0, 0), (0, 7), (1, 0), (1, 7), (2, 0), (2, 7)]);
    }

    #[test]
    fn a_scan_goes_on_only_with_the_same_primaries() {
        for cursor in cursors(49) {
            let number = cluster(&order(1)).encode(cursor).unwrap();
            assert_eq!(cluster(&order(1)).decode(number | IGNORED_BIT), Some(cursor));
            assert_eq!(cluster(&order(2)).decode(number), None);
            assert!((1..=16).all(|switches| Format::Static { switches }.decode(number).is_none()));
        }
    }
}
