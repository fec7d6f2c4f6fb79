//! The *siblings* of a shared hold are the other ones of its worker in the same database of a static shard.
//!
//! A busy worker's holds overlap in time, so the lock set is never empty. But the worker knows their keys. If it names them in a call, and
//! the lock set has no other member, the shard can skip the check of each key.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use super::driver::SharedHold;
use crate::protocol::TxnId;
use crate::protocol::shared_hold::SIBLINGS_MAX;

/// A worker's holds at static shards that take no further claim, oldest first.
#[derive(Default)]
pub(super) struct Siblings(RefCell<VecDeque<Weak<SharedHold>>>);

impl Siblings {
    /// Adds `hold`, whose keys are final.
    pub(super) fn add(&self, hold: &Rc<SharedHold>) {
        let mut holds = self.0.borrow_mut();
        while holds.pop_front_if(|oldest| oldest.strong_count() == 0).is_some() {}
        if hold.place.slot.is_none() {
            holds.push_back(Rc::downgrade(hold));
        }
        // One slow hold must not keep all later ones here.
        if holds.len() > LISTED_MAX {
            holds.pop_front();
        }
    }

    /// Those at the place of `hold` that `qualify`, for a call with so many `locks`. None if naming them would not pay.
    pub(super) fn at(&self, hold: &SharedHold, locks: usize, qualify: impl Fn(&SharedHold) -> bool) -> Vec<TxnId> {
        if locks < LOCKS_MIN {
            return Vec::new();
        }
        let holds = self.0.borrow();
        let there = Vec::from_iter(holds.iter().filter_map(Weak::upgrade).filter(|other| other.place == hold.place));
        if there.len() > SIBLINGS_MAX {
            return Vec::new();
        }
        there.iter().filter(|other| qualify(other)).map(|other| other.terms.tid).collect()
    }
}

/// Checking so many keys costs a shard more than looking at the lock set.
const LOCKS_MIN: usize = 16;

const LISTED_MAX: usize = 256;
