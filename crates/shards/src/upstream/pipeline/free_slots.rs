//! Hot path: which slots of a node have no lock, by what one connection has received so far.
//!
//! The connection asks for a slot's gate once, under CLIENT TRACKING. The node then pushes the gate's name inside the command that changes
//! it, before any later reply. So a reply that arrives while its slot is free here was made while the node had no lock in that slot.
//!
//! `crates/models/tracked.rs` explores this table while slots move and proxies have old maps.

use weft_redis::slot::Slot;

/// The table of one connection. A new connection needs a new table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FreeSlots(Vec<Known>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Known {
    NeverAsked,
    /// It may be asked for again.
    Due,
    /// It was asked for lately, or had a lock. Asking at each read would cost more than it saves.
    Resting,
    Free,
}

impl FreeSlots {
    /// Whether `slot` had no lock when the node wrote the last frame that was received.
    #[inline]
    pub fn is_free(&self, slot: Slot) -> bool {
        self.0.get(slot.index()) == Some(&Known::Free)
    }

    /// If the gate of `slot` is to be asked for now, notes that, and returns whether it is the first time.
    pub fn ask(&mut self, slot: Slot) -> Option<bool> {
        let known = self.known(slot);
        matches!(known, Known::NeverAsked | Known::Due).then(|| std::mem::replace(known, Known::Resting) == Known::NeverAsked)
    }

    /// The node has answered that the gate of `slot` does not exist, and tracks it.
    pub fn found_free(&mut self, slot: Slot) {
        *self.known(slot) = Known::Free;
    }

    /// The node tracks the gate of `slot` no longer. `None`: it tracks no gate.
    pub fn invalidate(&mut self, slot: Option<Slot>) {
        match slot {
            Some(slot) => *self.known(slot) = Known::Resting,
            None => self.0.fill(Known::Resting),
        }
    }

    /// Lets all slots be asked for again.
    pub fn end_rest(&mut self) {
        self.0.iter_mut().filter(|known| **known == Known::Resting).for_each(|known| *known = Known::Due);
    }

    fn known(&mut self, slot: Slot) -> &mut Known {
        if self.0.len() <= slot.index() {
            self.0.resize(slot.index() + 1, Known::NeverAsked);
        }
        &mut self.0[slot.index()]
    }
}
