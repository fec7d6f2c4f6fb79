//! Sets as lists: an order of their values in which every read saw a prefix, if there is one.
//!
//! The values of a smaller read stand before the values that only larger reads saw. Between two reads, the order does not matter
//! ([`Order::cuts`]), with one exception. An operation's own appends stand last before its own read of them, in the order in which it made
//! them.
//!
//! [`Order::cuts`]: super::orders::Order::cuts

use std::borrow::Cow;
use std::collections::HashMap;

use crate::swarm::histories::history::{Key, Operation, Outcome, SET, Step, Value};

/// The sort key of a value in its set: the size of the smallest read that saw it, whether its own operation made that read, and its append.
type Place = (usize, bool, usize, usize);

/// `history` with the values of all reads of sets in that order.
pub(super) fn in_order(history: &[Operation]) -> Cow<'_, [Operation]> {
    if !history.iter().flat_map(|operation| &operation.steps).any(|step| step.key() & SET != 0) {
        return Cow::Borrowed(history);
    }
    let places = places(history);
    let mut history = history.to_vec();
    for step in history.iter_mut().flat_map(|operation| &mut operation.steps) {
        if let Step::Read { key, seen } = step
            && *key & SET != 0
        {
            seen.sort_by_key(|value| (places.get(&(*key, *value)), *value));
        }
    }
    Cow::Owned(history)
}

fn places(history: &[Operation]) -> HashMap<(Key, Value), Place> {
    let mut places = HashMap::new();
    for operation in history.iter().filter(|operation| operation.outcome == Outcome::Ok) {
        for step in &operation.steps {
            let Step::Read { key, seen } = step else { continue };
            for value in seen.iter().filter(|_| key & SET != 0) {
                let place = places.entry((*key, *value)).or_insert((usize::MAX, false, 0, 0));
                place.0 = place.0.min(seen.len());
            }
        }
    }
    for (number, operation) in history.iter().enumerate() {
        for (index, step) in operation.steps.iter().enumerate() {
            let Step::Append { key, value } = step else { continue };
            let Some(place) = places.get_mut(&(*key, *value)) else { continue };
            let sees_it_first = |step: &Step| matches!(step, Step::Read { key: other, seen } if other == key && seen.len() == place.0);
            let is_first_reader = operation.outcome == Outcome::Ok && operation.steps[index..].iter().any(sees_it_first);
            *place = (place.0, is_first_reader, number, index);
        }
    }
    places
}
