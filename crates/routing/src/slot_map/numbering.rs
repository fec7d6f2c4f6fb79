//! What the shards of a cluster keep from one map to the next: their numbers, and the order in which scans visit them.
//!
//! Watches, queued commands and running transactions hold a [`ShardId`] while the map changes. So a primary keeps its number as long as it is
//! one, whatever slots it has. A replica that takes over gets the number of its primary. Any other new primary gets the lowest free one.
//!
//! Numbers belong to one process, but a client may continue a scan through any weft. So a scan goes by a [`ScanOrder`], which all wefts
//! compute alike.

use std::collections::{BTreeMap, HashSet};

use crate::digest::digest;
use crate::slot_map::{ShardId, SlotMap};

/// The order in which a scan visits the shards of a cluster: by the IDs of their primaries. Moving slots does not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanOrder {
    /// A digest of these IDs, of 48 bits.
    pub digest: u64,
    /// A digest of these IDs and of their slots.
    pub slots_digest: u64,
    /// The shards.
    pub shards: Box<[ShardId]>,
}

/// The numbers of the shards of `map`, which follows `before`.
pub(super) fn numbers(map: &SlotMap, before: &SlotMap) -> Vec<ShardId> {
    let mut numbers: Vec<Option<ShardId>> = map.shards().iter().map(|shard| before.shard_named(&shard.name)).collect();
    let mut taken: HashSet<ShardId> = numbers.iter().flatten().copied().collect();
    for (id, number) in map.ids().zip(&mut numbers).filter(|(_, number)| number.is_none()) {
        *number = map.first_slot(id).and_then(|slot| before.owner(slot)).filter(|former| taken.insert(*former));
    }
    let mut free = (0..=u16::MAX).map(ShardId::new).filter(|id| !taken.contains(id));
    numbers.into_iter().filter_map(|number| number.or_else(|| free.next())).collect()
}

/// The scan order of `map`. Its digests are part of cursors, so they must be the same in every build.
pub(super) fn scan_order(map: &SlotMap) -> ScanOrder {
    let by_name: BTreeMap<&str, ShardId> = map.shards().iter().map(|shard| shard.name.as_str()).zip(map.ids()).collect();
    let names: Vec<&str> = by_name.keys().copied().collect();
    let ranges = by_name.values().flat_map(|id| map.ranges(*id).into_iter().map(move |range| (*id, range)));
    let owned = ranges.filter_map(|(id, range)| Some(format!(" {}:{}-{}", map.shard(id)?.name, range.start(), range.end())));
    let slots_digest = digest(&(names.join(" ") + &String::from_iter(owned)));
    ScanOrder { digest: digest(&names.join(" ")), slots_digest, shards: by_name.into_values().collect() }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::slot::Slot;

    use super::*;
    use crate::slot_map::{Mode, Shard};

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
        for (names, numbers, is_same_order) in [
            ("abc", &[0, 1, 2][..], false),
            ("bac", &[1, 0, 2], true),
            ("abc", &[0, 1, 2], true),
            ("bc", &[1, 2], false),
            ("bx", &[1, 2], false),
            ("ybx", &[0, 1, 2], false),
        ] {
            let before = map.scan_order().clone();
            map = next(&map, names);
            assert_eq!(map.ids().map(ShardId::index).collect::<Vec<_>>(), numbers, "{names}");
            assert_eq!(map.scan_order().digest == before.digest, is_same_order, "{names}");
            assert!(!is_same_order || map.scan_order().shards == before.shards, "{names}");
            let owner = |slot| map.shard(map.owner(Slot::new(slot).unwrap()).unwrap()).unwrap().name.as_str();
            assert_eq!((0..names.len() as u16).map(|at| owner(at * 10)).collect::<String>(), names);
        }
    }
}
