//! What the shards of a cluster keep from one map to the next: their numbers, and the orders in which scans visit them.
//!
//! Watches, queued commands and running transactions hold a [`ShardId`] while the map changes. So a primary keeps its number as long as it is
//! one, whatever slots it has. A replica that takes over gets the number of its primary. Any other new primary gets the lowest free one.
//!
//! Numbers belong to one process, but a client may continue a scan through any weft. So a scan goes by an [`Order`], which all wefts compute
//! alike.

use std::collections::HashSet;

use crate::topology::slot_map::{ShardId, SlotMap};

/// The shards of a cluster in the order of their first slots, as it is or has been.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// A hash of the IDs of their primaries, in this order.
    pub mark: u32,
    /// The shards.
    pub shards: Box<[ShardId]>,
}

/// The numbers of the shards of `map`, which follows `before`.
pub(in crate::topology) fn numbers(map: &SlotMap, before: &SlotMap) -> Vec<ShardId> {
    let mut numbers: Vec<Option<ShardId>> = map.shards().iter().map(|shard| before.shard_named(&shard.name)).collect();
    let mut taken: HashSet<ShardId> = numbers.iter().flatten().copied().collect();
    for (id, number) in map.ids().zip(&mut numbers).filter(|(_, number)| number.is_none()) {
        *number = map.first_slot(id).and_then(|slot| before.owner(slot)).filter(|former| taken.insert(*former));
    }
    let mut free = (0..=u16::MAX).map(ShardId::new).filter(|id| !taken.contains(id));
    numbers.into_iter().filter_map(|number| number.or_else(|| free.next())).collect()
}

/// The order of `map`, then those of `before` if the primaries are the same. A position in a scan means nothing at another server.
pub(in crate::topology) fn orders(map: &SlotMap, before: &SlotMap) -> Box<[Order]> {
    // FNV-1a. It is part of cursors, so it must be the same in every build.
    let names = map.shards().iter().flat_map(|shard| shard.name.bytes());
    let mark = names.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let order = Order { mark, shards: map.ids().collect() };
    let is_same = map.shards().len() == before.shards().len() && map.shards().iter().all(|shard| before.shard_named(&shard.name).is_some());
    let former = before.orders().iter().filter(|former| is_same && former.mark != mark).cloned();
    std::iter::once(order).chain(former).take(ORDERS_MAX).collect()
}

/// How many orders a map remembers. A scan in an older one begins again.
const ORDERS_MAX: usize = 32;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::slot::Slot;

    use super::*;
    use crate::topology::{Mode, Shard};

    /// The map after `before`, with ten slots for each letter of `names`.
    fn next(before: &SlotMap, names: &str) -> SlotMap {
        let shard = |(name, first): (char, u16)| {
            (Shard { name: name.into(), address: "h:1".parse().unwrap(), replicas: vec![] }, vec![first..=first + 9])
        };
        SlotMap::new(Mode::Cluster, names.chars().zip((0..).step_by(10)).map(shard).collect()).succeeding(before)
    }

    #[test]
    fn a_shard_keeps_its_number_and_scans_keep_their_order() {
        let mut map = SlotMap::new(Mode::Cluster, Vec::new());
        for (names, numbers, orders) in [
            ("abc", &[0, 1, 2][..], 1),
            ("bac", &[1, 0, 2], 2),
            ("abc", &[0, 1, 2], 2),
            ("bc", &[1, 2], 1),
            ("bx", &[1, 2], 1),
            ("ybx", &[0, 1, 2], 1),
        ] {
            map = next(&map, names);
            assert_eq!((map.ids().map(ShardId::index).collect::<Vec<_>>(), map.orders().len()), (numbers.to_vec(), orders), "{names}");
            let owner = |slot| map.shard(map.owner(Slot::new(slot).unwrap()).unwrap()).unwrap().name.as_str();
            assert_eq!((0..names.len() as u16).map(|at| owner(at * 10)).collect::<String>(), names);
        }
    }
}
