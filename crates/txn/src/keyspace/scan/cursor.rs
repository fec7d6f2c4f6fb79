//! SCAN's cursor over several shards: one decimal number, as clients expect, that contains a [`Spot`] and a checksum.
//!
//! Any weft can continue a scan, so the number is its whole state. A cursor that does not fit is refused, not truncated. Clients in
//! JavaScript keep 53 bits, and Lua prints 14 digits, so only very large tables use more. No cursor is negative as a signed number.
//!
//! Version 0.7.0 must either continue a cursor correctly, or begin again. Where keys have never moved it cannot begin again, so
//! [`Format::Unmoved`] keeps its fields. A server ignores the bits of a position that are beyond its table, and so the checksum.
//!
//! | format | bits, from the lowest |
//! |---|---|
//! | `Unmoved` | 14 for the shard, 28 of the position, 11 of the checksum, the rest of the position |
//! | `Client` | 12 of the payload, 1 and 0 as a mark, 35 more of the payload, 3 for the size, an unused one, the rest of the offset |
//! | `Script` | added to 2^46: one that 0.7.0 rejects, 3 for the size, 40 for the payload, the rest of the offset |
//! | `EarlierScript` | added to [`FIRST_SCRIPT_CURSOR`]: 10 for a checksum of the shards, the offset without a route |
//!
//! The *offset* is `(position * stops + stop) * 3 + route`. The *payload* has the offset in 16 to 40 bits, as the *size* says, and the
//! checksum in all others, at least seven.
//!
//! So the checksum misses one change in 2,047 on static shards that were never resharded, and at worst one in 128 elsewhere. The tag in the
//! cursors of HSCAN and its relatives misses at most one in 65,535.

use weft_routing::slot_map::{Mode, SlotMap};

/// Who gets a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A client, from SCAN.
    Client,
    /// A script that runs on copies.
    Script,
}

/// Lower cursors of scripts are the sandbox's own, which it does not pass on. This one begins a scan.
pub const FIRST_SCRIPT_CURSOR: u64 = 1 << 29;

/// Where a scan continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Spot {
    pub(super) route: Route,
    /// How many shards or slots of the route are done.
    pub(super) stop: usize,
    /// The server's own cursor.
    pub(super) position: u64,
}

/// The tries of a scan, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Route {
    /// Shard by shard.
    #[default]
    First,
    /// The same again. That is cheapest after a single failover or move.
    Second,
    /// In an order that moves do not disturb.
    Steady,
}

/// How cursors are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// For clients of static shards whose keys have never moved. Its route is always the first.
    Unmoved,
    Client,
    Script {
        lowest_bit: u64,
    },
    /// Of a script's scan that version 0.7.0 has begun. It keeps this format, so that it ends although it passes between the versions.
    EarlierScript {
        checksum: u64,
    },
}

/// An offset and a checksum, as the fields of a cursor.
struct Fields {
    size: u64,
    payload: u64,
    rest: u64,
}

impl Route {
    const ALL: [Self; 3] = [Self::First, Self::Second, Self::Steady];

    /// The route of a scan that has to begin again.
    pub(super) fn next(self) -> Self {
        if self == Self::First { Self::Second } else { Self::Steady }
    }
}

impl Format {
    /// The format for `holder`, of a scan that `cursor` continues or of a new one.
    pub(super) fn of(holder: Holder, map: &SlotMap, cursor: Option<u64>) -> Self {
        let switches = map.moves().switches;
        let checksum = map.scan_order().digest.wrapping_add(switches) % EARLIER_CHECKSUMS;
        match holder {
            Holder::Script if cursor.is_some_and(|cursor| cursor < SCRIPT_BASE) => Self::EarlierScript { checksum },
            Holder::Script => Self::Script { lowest_bit: !checksum & 1 },
            Holder::Client if map.mode() == Mode::Static && switches == 0 => Self::Unmoved,
            Holder::Client => Self::Client,
        }
    }

    /// The cursor of `spot`, on a route with so many `stops`. `None` if it does not fit.
    pub(super) fn encode(self, spot: Spot, stops: usize, checksum: u64) -> Option<u64> {
        let cursor = match self {
            Self::Unmoved => {
                let checksum = if spot.position == 0 { 0 } else { checksum % UNMOVED_CHECKSUMS + 1 };
                let rest = (spot.position >> POSITION_BITS).checked_mul(1 << REST_SHIFT)?;
                rest | checksum << (SHARD_BITS + POSITION_BITS) | low_bits(spot.position, POSITION_BITS) << SHARD_BITS | spot.stop as u64
            }
            Self::Client => {
                let Fields { size, payload, rest } = Fields::new(offset(spot, stops)?, checksum, CLIENT_PAYLOAD_BITS);
                let marked = (payload >> MARK_SHIFT) << SHARD_BITS | 1 << MARK_SHIFT | low_bits(payload, MARK_SHIFT);
                rest.checked_mul(1 << REST_SHIFT)? | size << SIZE_SHIFT | marked
            }
            Self::Script { lowest_bit } => {
                let Fields { size, payload, rest } = Fields::new(offset(spot, stops)?, checksum, SCRIPT_PAYLOAD_BITS);
                let number = rest.checked_mul(1 << (4 + SCRIPT_PAYLOAD_BITS))? | payload << 4 | size << 1 | lowest_bit;
                number.checked_add(SCRIPT_BASE)?
            }
            Self::EarlierScript { checksum } => {
                (offset(spot, stops)? / 3).checked_mul(EARLIER_CHECKSUMS)?.checked_add(FIRST_SCRIPT_CURSOR + checksum)?
            }
        };
        i64::try_from(cursor).is_ok().then_some(cursor)
    }

    /// The spot in `cursor`, without a look at its checksum. `stops` gives the length of a route. `None` for another format.
    pub(super) fn decode(self, cursor: u64, stops: impl Fn(Route) -> usize) -> Option<Spot> {
        let offset = match self {
            Self::Unmoved => {
                let stop = low_bits(cursor, SHARD_BITS) as usize;
                let position = (cursor >> REST_SHIFT) << POSITION_BITS | low_bits(cursor >> SHARD_BITS, POSITION_BITS);
                return (stop < stops(Route::First)).then_some(Spot { route: Route::First, stop, position });
            }
            Self::Client if low_bits(cursor, SHARD_BITS) >> MARK_SHIFT != 1 => return None,
            Self::Client => {
                let payload = (cursor >> SHARD_BITS) << MARK_SHIFT | low_bits(cursor, MARK_SHIFT);
                Fields { size: cursor >> SIZE_SHIFT & SIZE_MAX, payload, rest: cursor >> REST_SHIFT }.offset(CLIENT_PAYLOAD_BITS)?
            }
            Self::EarlierScript { .. } => cursor.checked_sub(FIRST_SCRIPT_CURSOR)? / EARLIER_CHECKSUMS * 3,
            Self::Script { .. } => {
                let number = cursor.checked_sub(SCRIPT_BASE)?;
                let fields = Fields { size: number >> 1 & SIZE_MAX, payload: number >> 4, rest: number >> (4 + SCRIPT_PAYLOAD_BITS) };
                fields.offset(SCRIPT_PAYLOAD_BITS)?
            }
        };
        let route = Route::ALL[(offset % 3) as usize];
        let stops = stops(route) as u64;
        Some(Spot { route, stop: (offset / 3).checked_rem(stops)? as usize, position: offset / 3 / stops })
    }

    /// Whether `cursor`, which has `spot`, was made with `checksum`. One of version 0.7.0 has none where keys have never moved.
    pub(super) fn fits(self, cursor: u64, spot: Spot, stops: usize, checksum: u64) -> bool {
        let is_unchecked = self == Self::Unmoved && cursor >> (SHARD_BITS + POSITION_BITS) == 0;
        is_unchecked || self.encode(spot, stops, checksum) == Some(cursor)
    }
}

impl Fields {
    fn new(offset: u64, checksum: u64, payload_bits: u32) -> Self {
        let size = (1..SIZE_MAX).find(|size| offset >> width(*size, payload_bits) == 0).unwrap_or(SIZE_MAX);
        let width = width(size, payload_bits);
        Self { size, payload: low_bits(checksum, payload_bits - width) << width | low_bits(offset, width), rest: offset >> width }
    }

    fn offset(&self, payload_bits: u32) -> Option<u64> {
        let width = width(self.size, payload_bits);
        (self.size != 0).then(|| self.rest << width | low_bits(self.payload, width))
    }
}

fn offset(spot: Spot, stops: usize) -> Option<u64> {
    spot.position.checked_mul(stops as u64)?.checked_add(spot.stop as u64)?.checked_mul(3)?.checked_add(spot.route as u64)
}

/// How many bits of a payload an offset of this `size` takes.
fn width(size: u64, payload_bits: u32) -> u32 {
    (12 + 4 * size as u32).min(payload_bits - CHECKSUM_BITS_MIN)
}

fn low_bits(number: u64, count: u32) -> u64 {
    number & ((1 << count) - 1)
}

const SHARD_BITS: u32 = 14;
const POSITION_BITS: u32 = 28;
const UNMOVED_CHECKSUMS: u64 = (1 << 11) - 1;

const CLIENT_PAYLOAD_BITS: u32 = 47;
const SCRIPT_PAYLOAD_BITS: u32 = 40;
const SCRIPT_BASE: u64 = 1 << 46;
const EARLIER_CHECKSUMS: u64 = 1 << 10;
const CHECKSUM_BITS_MIN: u32 = 7;
const MARK_SHIFT: u32 = 12;
const SIZE_SHIFT: u32 = 49;
const SIZE_MAX: u64 = 7;
const REST_SHIFT: u32 = 53;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const FORMATS: [Format; 3] = [Format::Unmoved, Format::Client, Format::Script { lowest_bit: 1 }];

    /// Spots among three shards, with positions of each width up to `bits`.
    fn spots(format: Format, bits: u32) -> impl Iterator<Item = Spot> {
        let spot = move |bits: u32, stop: usize| {
            let route = if format == Format::Unmoved { Route::First } else { Route::ALL[stop] };
            Spot { route, stop, position: (1 << bits) - 1 }
        };
        (1..=bits).flat_map(move |bits| (0..3).map(move |stop| spot(bits, stop)))
    }

    #[test]
    fn a_spot_survives_each_format_and_fits_only_its_checksum() {
        for format in FORMATS {
            for spot in spots(format, 38) {
                let cursor = format.encode(spot, 3, 1).unwrap();
                assert_eq!(format.decode(cursor, |_| 3), Some(spot), "{format:?}");
                assert!(format.fits(cursor, spot, 3, 1) && !format.fits(cursor, spot, 3, 2), "{format:?}");
            }
            assert_eq!(format.encode(Spot { position: 1 << 52, ..Spot::default() }, 3, 1), None, "{format:?}");
        }
    }

    #[test]
    fn javascript_and_lua_keep_the_cursors_of_large_tables() {
        for (format, bits, limit) in [(FORMATS[0], 28, 1 << 53), (FORMATS[1], 36, 1 << 53), (FORMATS[2], 29, 10_u64.pow(14))] {
            assert!(spots(format, bits).all(|spot| format.encode(spot, 3, u64::MAX).unwrap() < limit), "{format:?}");
        }
    }

    #[test]
    fn the_formats_of_clients_are_told_apart() {
        for (writer, reader) in [(Format::Unmoved, Format::Client), (Format::Client, Format::Unmoved)] {
            assert!(spots(writer, 38).all(|spot| reader.decode(writer.encode(spot, 3, u64::MAX).unwrap(), |_| 3).is_none()));
        }
    }
}
