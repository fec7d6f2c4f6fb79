//! Finds the units of the earlier requests that a request must follow, in a time that does not depend on their number (pure).

use foldhash::HashMap;
use weft_settings::config::PipelineOrder;

use super::profile::Profile;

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
    all: Predecessors,
    publishers: Predecessors,
    by_key: HashMap<u64, Predecessors>,
}

impl EarlierRequests {
    pub(super) fn new(order: PipelineOrder) -> Self {
        Self { order, all: Predecessors::None, publishers: Predecessors::None, by_key: HashMap::default() }
    }

    /// Adds a request, with its `unit` if it can begin now.
    pub(super) fn add(&mut self, profile: &Profile, unit: Option<usize>) {
        let position = unit.map_or(Predecessors::Elsewhere, Predecessors::InUnit);
        if self.order == PipelineOrder::All {
            return self.all.add(position);
        }
        if profile.publishes {
            self.publishers.add(position);
        }
        for key in &profile.keys {
            self.by_key.entry(*key).or_default().add(position);
        }
    }

    /// Where the requests are that must take effect before `later`.
    pub(super) fn predecessors(&self, later: &Profile) -> Predecessors {
        if self.order == PipelineOrder::All {
            return self.all;
        }
        let mut found = Predecessors::None;
        if later.publishes {
            found.add(self.publishers);
        }
        for key in &later.keys {
            found.add(self.by_key.get(key).copied().unwrap_or_default());
        }
        found
    }
}
