//! Divides the reads of a snapshot among connections.
//!
//! A server compares each key of a WATCH with all that the connection watches already. So that many keys do not block it for other clients,
//! they are divided among several connections. If they are too many for that, the snapshot reads under locks at once.

use weft_routing::route::Routed;

/// A command with its position among those of the snapshot.
pub(super) type Read<'a> = (usize, &'a Routed);

/// Sorts `commands` by shard, database and slot. Those of one participant keep their order.
pub(super) fn sorted(commands: &[Routed]) -> Vec<Read<'_>> {
    let mut reads = Vec::from_iter(commands.iter().enumerate());
    reads.sort_by_key(|(_, command)| (command.place.site(), command.place));
    reads
}

/// The number of keys that `reads` name.
pub(super) fn key_count(reads: &[Read<'_>]) -> usize {
    reads.iter().map(|(_, command)| command.keys.len()).sum()
}

/// The reads of each connection.
pub(super) struct Shares<'a> {
    /// In the order of the shards. No share is empty.
    pub(super) each: Vec<&'a [Read<'a>]>,
    /// The most connections that one shard needs, in all of its databases.
    pub(super) most_at_one_shard: usize,
}

impl<'a> Shares<'a> {
    /// Divides [`sorted`] `reads`. With `slots_apart`, no two slots share a connection. Returns `None` if a shard would need more than
    /// `connections_max` connections, or if locks are cheaper.
    pub(super) fn of(reads: &'a [Read<'a>], connections_max: usize, slots_apart: bool) -> Option<Self> {
        let mut each = Vec::new();
        for at_site in reads.chunk_by(|(_, one), (_, next)| one.place.site() == next.place.site()) {
            let keys_per_connection = key_count(at_site).div_ceil(connections_max).max(KEYS_PER_CONNECTION);
            if keys_per_connection > KEYS_PER_CONNECTION_MAX {
                return None;
            }
            let mut start = 0;
            let mut keys = 0;
            for (index, (_, command)) in at_site.iter().enumerate() {
                if keys >= keys_per_connection || slots_apart && command.place != at_site[start].1.place {
                    each.push(&at_site[start..index]);
                    start = index;
                    keys = 0;
                }
                keys += command.keys.len();
            }
            each.push(&at_site[start..]);
        }
        let by_shard = each.chunk_by(|one, next| one[0].1.place.shard == next[0].1.place.shard);
        let most_at_one_shard = by_shard.map(<[_]>::len).max().unwrap_or(0);
        if most_at_one_shard > connections_max || slots_apart && most_at_one_shard > SLOTS_APART_MAX {
            return None;
        }
        Some(Self { each, most_at_one_shard })
    }
}

/// How many keys one connection watches while there are others. The cost in a Redis 7.0 grows with their square. At this number it equals
/// the cost of a further connection, a tenth of a millisecond.
pub const KEYS_PER_CONNECTION: usize = weft_routing::plan::PART_KEYS_MAX;

/// With more keys for each connection, locks are cheaper.
const KEYS_PER_CONNECTION_MAX: usize = 1024;

/// Where each slot needs a connection of its own, a snapshot of more slots takes locks.
const SLOTS_APART_MAX: usize = 16;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::command::{Access, KeyRef, Keys, lookup};
    use weft_redis::resp::Request;
    use weft_redis::slot::Slot;
    use weft_routing::route::Place;
    use weft_routing::slot_map::ShardId;

    use super::*;

    fn get(shard: u16, slot: Option<Slot>, db: u32) -> Routed {
        let request = Request::new(&["GET", "k"]);
        let keys = Keys::inline([KeyRef { index: 1, access: Access::Read }]);
        Routed::new(lookup(&request).unwrap(), request, Place { slot, shard: ShardId::new(shard), db }, keys)
    }

    /// The size of each share. Also checks that each command is in exactly one.
    fn sizes(commands: &[Routed], connections_max: usize, slots_apart: bool) -> Option<Vec<usize>> {
        let reads = sorted(commands);
        let shares = Shares::of(&reads, connections_max, slots_apart)?;
        let mut positions = Vec::from_iter(shares.each.concat().iter().map(|(position, _)| *position));
        positions.sort_unstable();
        assert!(positions.into_iter().eq(0..commands.len()));
        Some(shares.each.iter().map(|share| share.len()).collect())
    }

    #[test]
    fn many_keys_are_divided_among_connections_and_each_is_read_once() {
        let commands = Vec::from_iter((0..400_u32).map(|number| get(number.is_multiple_of(10).into(), None, 0)));
        assert_eq!(sizes(&commands, 4, false), Some(vec![128, 128, 104, 40]));
        assert_eq!(sizes(&commands, 2, false), Some(vec![180, 180, 40]));
        assert_eq!(sizes(&vec![get(0, None, 0); KEYS_PER_CONNECTION_MAX + 1], 1, false), None);
    }

    #[test]
    fn databases_and_slots_that_are_kept_apart_need_connections_of_their_own() {
        let commands = [(1, 0), (2, 0), (1, 1), (1, 0)].map(|(slot, db)| get(0, Slot::new(slot), db));
        assert_eq!(sizes(&commands, 3, false), Some(vec![3, 1]));
        assert_eq!(sizes(&commands, 3, true), Some(vec![2, 1, 1]));
        assert_eq!(sizes(&commands, 2, true), None);
    }
}
