//! SCAN's cursor over several shards: one decimal number, as clients expect, that contains a shard and a position in it.
//!
//! The low 14 bits hold the shard's number, enough for as many shards as there are slots. The bits above hold the server's own cursor. That
//! cursor has as many bits as the server's hash table, and 14 more in a cluster, where each slot has a table. So the remaining 50 bits
//! suffice for tables of 2^36 keys. A cursor that does not fit is refused, not truncated. 0 begins a scan, and 0 ends it.
//!
//! Static shards need only 10 of the 14 bits. The others count the switches of `weft reshard`. After a switch a scan begins again, because
//! keys may have moved to a shard that it has passed.
//!
//! # In a cluster
//!
//! A scan visits the shards in the [`Order`] that they had when it began, and its cursor carries that order's mark. So it goes on while
//! slots move, through any weft that has seen the order. Otherwise it begins again: a primary has come or gone, or the weft is newer than
//! the order. A scan may miss keys that move with their slots, as with any client that scans a cluster.
//!
//! Clients in JavaScript keep 53 bits of a cursor, so the mark takes one of two places:
//!
//! | the server's cursor | the mark |
//! |---|---|
//! | has up to 29 bits | is in the 10 bits above it. Servers ignore these, so a weft that knows no marks can continue the scan |
//! | has more | shares the low 13 bits with the shard's number, and bit 13 says so |

use std::str;

use weft_shards::topology::Order;

/// Where a scan continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The shard's place in the order of the scan.
    pub(super) shard: usize,
    /// The server's own cursor.
    pub(super) position: u64,
}

impl Cursor {
    /// Parses what a client sent. `None` if it is not a number.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let number: u64 = str::from_utf8(text).ok()?.parse().ok()?;
        Some(Self { shard: (number & SHARD_MASK) as usize, position: number >> SHARD_BITS })
    }

    /// Where to continue after a shard has answered `next`. There are `shards` shards.
    pub(super) fn advance(self, next: u64, shards: usize) -> Self {
        match next {
            0 if self.shard + 1 >= shards => Self::default(),
            0 => Self { shard: self.shard + 1, position: 0 },
            position => Self { position, ..self },
        }
    }

    /// The cursor for a client, after so many `switches`.
    pub(super) fn marked(self, switches: u64) -> Self {
        if self == Self::default() { self } else { Self { shard: self.shard | mark(switches), ..self } }
    }

    /// Where a client's cursor continues, after so many `switches`.
    pub(super) fn under(self, switches: u64) -> Self {
        let shard = self.shard ^ mark(switches);
        if switches > 0 && shard >> STATIC_BITS != 0 { Self::default() } else { Self { shard, ..self } }
    }

    /// The cursor for a client whose scan visits a cluster in `order`.
    pub(super) fn marked_by(self, order: &Order) -> Self {
        match self {
            _ if self == Self::default() => self,
            Self { position, .. } if position >> NARROW_BITS == 0 => {
                Self { position: narrow_mark(order) << NARROW_BITS | position, ..self }
            }
            Self { shard, .. } => Self { shard: WIDE + wide_mark(order) + shard, ..self },
        }
    }

    /// Where a client's cursor continues in a cluster, and in which of `orders`. The first is the present one.
    pub(super) fn among(self, orders: &[Order]) -> Option<(Self, &Order)> {
        let (present, mark) = (orders.first()?, self.position >> NARROW_BITS);
        let unmarked = |order: &Order| match self.shard.checked_sub(WIDE) {
            _ if mark == 0 => Some(self),
            Some(marked) => {
                marked.checked_sub(wide_mark(order)).filter(|shard| *shard < order.shards.len()).map(|shard| Self { shard, ..self })
            }
            None => (mark == narrow_mark(order)).then_some(Self { position: self.position ^ mark << NARROW_BITS, ..self }),
        };
        Some(orders.iter().find_map(|order| Some((unmarked(order)?, order))).unwrap_or((Self::default(), present)))
    }

    /// The number for the client. `None` if it does not fit.
    pub(super) fn number(self) -> Option<u64> {
        let fits = self.position <= u64::MAX >> SHARD_BITS && self.shard as u64 <= SHARD_MASK;
        fits.then_some(self.position << SHARD_BITS | self.shard as u64)
    }
}

fn mark(switches: u64) -> usize {
    (switches << STATIC_BITS & SHARD_MASK) as usize
}

/// Never 0, which is a cursor without a mark.
fn narrow_mark(order: &Order) -> u64 {
    u64::from(order.mark) % ((1 << MARK_BITS) - 1) + 1
}

/// The first of as many numbers below [`WIDE`] as `order` has shards.
fn wide_mark(order: &Order) -> usize {
    let shards = order.shards.len().clamp(1, WIDE);
    order.mark as usize % (WIDE / shards) * shards
}

const NARROW_BITS: u32 = 29;
const MARK_BITS: u32 = 10;
const WIDE: usize = 1 << 13;
const STATIC_BITS: u32 = 10;
const SHARD_BITS: u32 = 14;
const SHARD_MASK: u64 = (1 << SHARD_BITS) - 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn through(cursor: Cursor) -> Option<Cursor> {
        Cursor::parse(cursor.number()?.to_string().as_bytes())
    }

    #[test]
    fn a_cursor_survives_its_text_form_or_is_refused() {
        for shard in [0, 1, 2, 16383] {
            for position in [0, 1, 5, 1 << 20, (1 << 50) - 1] {
                let cursor = Cursor { shard, position };
                assert_eq!(through(cursor), Some(cursor));
            }
            assert_eq!(Cursor { shard, position: 1 << 50 }.number(), None);
        }
        assert_eq!(Cursor { shard: 16384, position: 0 }.number(), None);
    }

    #[test]
    fn a_scan_visits_every_shard_and_ends_with_zero() {
        let mut cursor = Cursor::default();
        let mut visited = Vec::new();
        loop {
            visited.push((cursor.shard, cursor.position));
            cursor = cursor.advance(if cursor.position == 0 { 7 } else { 0 }, 3);
            if cursor.number() == Some(0) {
                break;
            }
        }
        assert_eq!(visited, [(0, 0), (0, 7), (1, 0), (1, 7), (2, 0), (2, 7)]);
    }

    #[test]
    fn a_cursor_finds_its_order_or_begins_again() {
        let orders = [7, u32::MAX].map(|mark| Order { mark, shards: (0..3).map(weft_shards::topology::ShardId::new).collect() });
        for (shard, position) in [(0, 1), (2, 0), (1, (1 << 29) - 1), (0, 1 << 29), (2, (1 << 39) - 1)] {
            let cursor = Cursor { shard, position };
            let marked = cursor.marked_by(&orders[1]);
            assert!(marked.number().is_some_and(|number| number < 1 << 53));
            assert_eq!(marked.among(&orders), Some((cursor, &orders[1])));
            assert_eq!(marked.among(&orders[..1]), Some((Cursor::default(), &orders[0])));
        }
    }

    #[test]
    fn what_is_no_number_is_no_cursor() {
        for text in ["", "a", "-1", "1.5", "18446744073709551616"] {
            assert_eq!(Cursor::parse(text.as_bytes()), None, "{text}");
        }
    }
}
