//! Estimates from a sample how many keys each step of a reshard moves. Hash tags can put most keys into a few slots, so the number of
//! slots does not tell.

use anyhow::Result;
use bytes::Bytes;
use weft_redis::slot::SLOT_COUNT;
use weft_routing::route::is_internal;
use weft_routing::slot_map::SlotMap;
use weft_shards::topology::layout::{Layout, Ranges, Step};

use crate::copier::{Scan, Server};
use crate::fleet::Fleet;
use crate::job::Progress;

/// How the keys of the shards that give some away are distributed.
pub(super) struct Distribution {
    /// The number of keys in each slot, by the affinity rules that the reshard ends with.
    in_slot: Vec<f64>,
    /// The number of keys to which these rules give another shard.
    regrouped: f64,
}

/// The work of the steps after the present one, in keys.
pub(super) struct LaterWork {
    pub(super) listed: f64,
    pub(super) moved: f64,
}

impl Distribution {
    /// Samples the shards of `layout`. One that fails counts as empty, because the step that needs it reports the failure.
    pub(super) async fn sample(fleet: &Fleet, layout: &Layout) -> Self {
        let before = by_slots(layout);
        let new_rules = before.next_rules();
        let after = Layout { affinity: new_rules.or(layout.affinity.as_deref()).map(<[_]>::to_vec), ..before.clone() };
        let [present, old_map, new_map] = [layout, &before, &after].map(|layout| layout.map(&fleet.register.file.affinity));
        let mut this = Self { in_slot: vec![0.0; SLOT_COUNT.into()], regrouped: 0.0 };
        for member in layout.members.iter().filter(|member| new_rules.is_some() || layout.steps_from(member) > 0) {
            let Ok(mut server) = fleet.lease(&member.name).await else { continue };
            for (db, size) in Vec::from_iter(server.sizes()) {
                let keys = first_keys(&mut server, db).await.unwrap_or_default();
                // An interrupted step may have left copies.
                let is_original = |key: &&Bytes| present.locate(key).is_some_and(|(_, owner)| owner == server.shard);
                for key in keys.iter().filter(is_original).filter(|key| !is_internal(key)) {
                    this.add(key, size as f64 / keys.len() as f64, &old_map, &new_map);
                }
            }
        }
        this
    }

    /// Counts a sampled `key` that stands for `weight` keys.
    fn add(&mut self, key: &[u8], weight: f64, old_map: &SlotMap, new_map: &SlotMap) {
        let Some(((_, old_owner), (slot, new_owner))) = old_map.locate(key).zip(new_map.locate(key)) else { return };
        self.in_slot[slot.index()] += weight;
        if old_owner != new_owner {
            self.regrouped += weight;
        }
    }

    /// How many keys `step` moves. `layout` is from before its switch.
    pub(super) fn moved_by(&self, layout: &Layout, step: &Step) -> f64 {
        if layout.next_rules().is_some() { self.regrouped } else { self.keys_in(&step.slots) }
    }

    /// What is left to do in `layout`, which is from after the switch of the present step.
    pub(super) fn later_work(&self, layout: &Layout) -> LaterWork {
        let listed = layout.members.iter().map(|member| self.keys_in(&member.slots) * layout.steps_from(member) as f64).sum();
        let with_slots: f64 = layout.slots_to_move().into_iter().map(|slot| self.in_slot[usize::from(slot)]).sum();
        let with_rules = if by_slots(layout).next_rules().is_some() { self.regrouped } else { 0.0 };
        LaterWork { listed, moved: with_slots + with_rules }
    }

    fn keys_in(&self, slots: &Ranges) -> f64 {
        slots.iter().cloned().flatten().map(|slot| self.in_slot[usize::from(slot)]).sum()
    }
}

/// `layout` without twemproxy's placement, which ignores affinity rules.
fn by_slots(layout: &Layout) -> Layout {
    Layout { pool: None, ..layout.clone() }
}

/// The first keys of database `db`. SCAN lists keys in the order of a hash that has nothing to do with slots, so they are a fair sample.
async fn first_keys(server: &mut Server, db: u32) -> Result<Vec<Bytes>> {
    let progress = Progress::new("keys sampled", 0, None);
    let mut scan = Scan::new(&["SCAN"], &[], server).await?.within(Some(db));
    let mut keys = Vec::new();
    while keys.len() < SAMPLE_KEYS {
        let Some((_, page)) = scan.next(server, &progress).await? else { break };
        keys.extend(page);
    }
    Ok(keys)
}

/// A step that moves a hundredth of its source's keys has about 20 of them in the sample.
pub(super) const SAMPLE_KEYS: usize = 2000;
