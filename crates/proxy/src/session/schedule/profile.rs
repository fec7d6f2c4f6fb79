//! What the plan knows of a request (pure).

use smallvec::SmallVec;
use weft_shards::route::Place;

use crate::order::Class;

pub(super) struct Profile {
    pub(super) class: Class,
    pub(super) span: Span,
    /// A hash of each key, or of its group if it has one.
    pub(super) keys: SmallVec<[u64; 4]>,
    /// A hash of each key of its commands, or of each group that a script may use.
    pub(super) used: SmallVec<[u64; 4]>,
    /// The hashes of each key of its conditions, and of that key's group.
    pub(super) checked: Vec<u64>,
    pub(super) writes: bool,
    /// It is a script of one participant.
    pub(super) is_script: bool,
    /// It is a message, or a script that may publish one.
    pub(super) publishes: bool,
    /// The locks of its keys and their groups certainly hide all that it does.
    pub(super) is_confined: bool,
}

/// Where and how a request runs. Requests of an equal span can travel together, and no shard can fail for one that the others do not need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// At one participant, where it can be a link of a chain.
    Chained(Place),
    /// The same for a script that serves blocked clients, before any plain command can take what it brings them.
    Serving(Place),
    /// At one participant, where no chain can carry it.
    Native(Place),
    /// A snapshot of the shards with these bits.
    Snapshot(u64),
    /// A transaction over them.
    Transaction(u64),
    /// In steps that it shares with no other request, such as a computation on copies.
    Solo,
    /// At several participants, which need not act at one moment.
    Scattered,
    /// A message.
    Published,
}

/// What a request may have to wait for. Each includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    Read,
    /// A shard that has paused its writes still answers reads.
    Write,
    /// The votes of other shards.
    Commit,
}

impl Profile {
    pub(super) fn demand(&self) -> Demand {
        match self.span {
            Span::Transaction(_) => Demand::Commit,
            _ if self.writes => Demand::Write,
            _ => Demand::Read,
        }
    }

    pub(super) fn is_message(&self) -> bool {
        self.span == Span::Published
    }

    pub(super) fn has_conditions(&self) -> bool {
        !self.checked.is_empty()
    }

    /// Whether its conditions must be judged after the commands of `earlier`, which may change their keys or find them expired.
    /// A transaction checks all conditions before any command.
    pub(super) fn depends_on(&self, earlier: &Self) -> bool {
        self.checked.iter().any(|key| earlier.used.contains(key))
    }
}

impl Span {
    pub(super) fn place(self) -> Option<Place> {
        if let Self::Chained(place) | Self::Serving(place) | Self::Native(place) = self { Some(place) } else { None }
    }

    pub(super) fn round_trips(self) -> usize {
        match self {
            Self::Chained(_) | Self::Serving(_) | Self::Scattered | Self::Published => 1,
            Self::Native(_) | Self::Snapshot(_) | Self::Transaction(_) => 2,
            Self::Solo => 5,
        }
    }
}
