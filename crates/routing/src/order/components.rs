//! Which requests of a held group are connected by common keys: a union-find (pure).
//!
//! One hold must have all keys of a component. So a component with a write across participants commits as a whole.

use foldhash::{HashMap, HashMapExt as _};

use super::profile::{Profile, UnitKind};

/// The components of the requests so far, which are numbered in their order.
pub struct Components {
    nodes: Vec<Node>,
    /// The first request with each key.
    users: HashMap<u64, usize>,
}

struct Node {
    parent: usize,
    /// Valid at a root.
    contents: Contents,
}

bitflags::bitflags! {
    /// The kinds of requests in a component.
    #[derive(Clone, Copy)]
    pub struct Contents: u8 {
        /// A write across participants.
        const TRANSACTION = 1;
        /// A script of one participant.
        const SCRIPT = 1 << 1;
        /// A request that changes nothing.
        const READ = 1 << 2;
    }
}

impl Components {
    /// An empty set, with room for so many `requests`.
    pub fn with_capacity(requests: usize) -> Self {
        Self { nodes: Vec::with_capacity(requests), users: HashMap::with_capacity(requests) }
    }

    /// Adds a request, and returns the contents of its component.
    pub fn add(&mut self, profile: &Profile) -> Contents {
        let number = self.nodes.len();
        let mut contents = Contents::empty();
        contents.set(Contents::TRANSACTION, matches!(profile.unit_kind, UnitKind::TwoPhase(_)));
        contents.set(Contents::SCRIPT, profile.is_script);
        contents.set(Contents::READ, !profile.writes);
        self.nodes.push(Node { parent: number, contents });
        for key in &profile.keys {
            let user = *self.users.entry(*key).or_insert(number);
            self.unite(self.root(user), self.root(number));
        }
        self.contents(number)
    }

    /// Whether a request so far shares a key with `profile`.
    pub(super) fn has_key_of(&self, profile: &Profile) -> bool {
        profile.keys.iter().any(|key| self.users.contains_key(key))
    }

    /// The first request of the component of the request `number`.
    #[inline]
    pub fn root(&self, mut number: usize) -> usize {
        while self.nodes[number].parent != number {
            number = self.nodes[number].parent;
        }
        number
    }

    /// The contents of the component of the request `number`.
    #[inline]
    pub fn contents(&self, number: usize) -> Contents {
        self.nodes[self.root(number)].contents
    }

    fn unite(&mut self, one: usize, other: usize) {
        let root = one.min(other);
        self.nodes[root].contents = self.nodes[one].contents | self.nodes[other].contents;
        self.nodes[one.max(other)].parent = root;
    }
}
