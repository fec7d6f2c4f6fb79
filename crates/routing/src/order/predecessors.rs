//! Finds the units of the earlier requests that a request must follow, in a time that does not depend on their number (pure).

use foldhash::HashMap;
use weft_settings::config::PipelineOrder;

use super::profile::Profile;
use crate::order::Class;
use crate::route::Place;

/// Where some requests are.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Predecessors {
    #[default]
    None,
    /// All are in the unit with this index.
    InUnit(usize),
    /// They are in several units, or one is in none.
    Elsewhere,
}

impl Predecessors {
    fn add(&mut self, other: Self) {
        if *self == Self::None {
            *self = other;
        } else if other != Self::None && other != *self {
            *self = Self::Elsewhere;
        }
    }
}

/// The requests so far, by each reason for which a later one may have to follow them.
pub(super) struct EarlierRequests {
    order: PipelineOrder,
    /// By the class of the later request.
    by_class: [Predecessors; Class::all().bits().count_ones() as usize],
    publishers: Predecessors,
    by_place: HashMap<Place, Predecessors>,
    by_key: HashMap<u64, Predecessors>,
}

impl EarlierRequests {
    pub(super) fn new(order: PipelineOrder) -> Self {
        Self {
            order,
            by_class: Default::default(),
            publishers: Predecessors::None,
            by_place: HashMap::default(),
            by_key: HashMap::default(),
        }
    }

    /// Adds a request, with its `unit` if it can begin now.
    pub(super) fn add(&mut self, profile: &Profile, unit: Option<usize>) {
        let position = unit.map_or(Predecessors::Elsewhere, Predecessors::InUnit);
        for class in profile.class.followers(self.order) {
            self.by_class[index(class)].add(position);
        }
        if profile.publishes {
            self.publishers.add(position);
        }
        if let Some(place) = profile.unit_kind.place()
            && self.order != PipelineOrder::None
        {
            self.by_place.entry(place).or_default().add(position);
        }
        for key in &profile.keys {
            self.by_key.entry(*key).or_default().add(position);
        }
    }

    /// Where the requests are that must take effect before `later`.
    pub(super) fn predecessors(&self, later: &Profile) -> Predecessors {
        let mut found = self.by_class[index(later.class)];
        if later.publishes {
            found.add(self.publishers);
        }
        if let Some(place) = later.unit_kind.place() {
            found.add(self.by_place.get(&place).copied().unwrap_or_default());
        }
        for key in &later.keys {
            found.add(self.by_key.get(key).copied().unwrap_or_default());
        }
        found
    }
}

fn index(class: Class) -> usize {
    class.bits().trailing_zeros() as usize
}
