//! Finds the units that a request must follow with `pipeline_order: none`, in a time that does not depend on their number (pure).

use foldhash::HashMap;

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
#[derive(Default)]
pub(super) struct EarlierRequests {
    publishers: Predecessors,
    by_key: HashMap<u64, Predecessors>,
}

impl EarlierRequests {
    /// Adds a request, with its `unit` if it can begin now.
    pub(super) fn add(&mut self, profile: &Profile, unit: Option<usize>) {
        let position = unit.map_or(Predecessors::Elsewhere, Predecessors::InUnit);
        if profile.publishes {
            self.publishers.add(position);
        }
        for key in &profile.keys {
            self.by_key.entry(*key).or_default().add(position);
        }
    }

    /// Where the requests are that must take effect before `later`.
    pub(super) fn predecessors(&self, later: &Profile) -> Predecessors {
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
