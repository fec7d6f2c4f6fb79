//! When writes have reached another shard than the one that their request was routed to. WAIT has to ask that shard too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Instant;

use weft_redis::slot::Slot;
use weft_routing::slot_map::{ShardId, SlotMap};

/// Some shards. With more than 64, it may contain others too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardSet(u64);

impl ShardSet {
    /// Every shard.
    pub const ALL: Self = Self(u64::MAX);

    /// Only `shard`.
    #[inline(always)]
    pub fn of(shard: ShardId) -> Self {
        Self(1 << (shard.index() % 64))
    }

    /// Adds `others`.
    #[inline(always)]
    pub fn include(&mut self, others: Self) {
        self.0 |= others.0;
    }

    /// Whether it has `shard`.
    pub fn contains(self, shard: ShardId) -> bool {
        self.0 & Self::of(shard).0 != 0
    }

    /// Whether it has no shard.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// What a worker knows of such writes, whichever of its clients has sent them.
#[derive(Default)]
pub struct Rerouted {
    /// When a shard has last lost a slot.
    sources: RefCell<BTreeMap<ShardId, Instant>>,
    /// When a shard was last named by an ASK, or had a key that a script has not declared.
    targets: RefCell<BTreeMap<ShardId, Instant>>,
}

impl Rerouted {
    /// Notes that a request may write `shard` although it was routed elsewhere.
    pub fn note_target(&self, shard: ShardId) {
        self.targets.borrow_mut().insert(shard, Instant::now());
    }

    /// Notes the shards that have lost slots between two maps.
    pub(super) fn note_map(&self, former: &SlotMap, map: &SlotMap) {
        let now = Instant::now();
        let mut sources = self.sources.borrow_mut();
        if former.moves().placement != map.moves().placement {
            return sources.extend(former.ids().map(|shard| (shard, now)));
        }
        for slot in Slot::all() {
            if let Some(owner) = former.owner(slot)
                && map.owner(slot) != Some(owner)
            {
                sources.insert(owner, now);
            }
        }
    }

    /// The shards that may have the writes which were routed to `routed`, by what has happened `since`.
    pub fn follow(&self, mut routed: ShardSet, since: Instant) -> ShardSet {
        if routed.is_empty() {
            return routed;
        }
        for (shard, at) in self.targets.borrow().iter() {
            if *at >= since {
                routed.include(ShardSet::of(*shard));
            }
        }
        let has_moved = self.sources.borrow().iter().any(|(shard, at)| *at >= since && routed.contains(*shard));
        if has_moved { ShardSet::ALL } else { routed }
    }
}
