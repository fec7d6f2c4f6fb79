//! How much of a key commands need, and what the calls of a script have needed so far.

/// What commands need of a key. The sandbox knows these by their numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// No command uses it, so it is at most locked.
    #[default]
    Nothing,
    /// It is only deleted. weft fetches as much as for `Expiry`, but does not expect that a command will read it.
    Deletion,
    /// Whether it exists, and until when.
    Expiry,
    Value,
}

impl Need {
    /// Reads the sandbox's `digit`.
    pub(crate) fn of(digit: u8) -> Self {
        match digit {
            b'1' => Self::Deletion,
            b'2' => Self::Expiry,
            _ => Self::Value,
        }
    }
}

/// What calls of a script have needed of their keys.
#[derive(Clone, Debug, Default)]
pub struct Profile {
    /// The greatest need at each position of KEYS that a call has had. The last of [`POSITIONS`] stands for all later ones too.
    declared: Vec<Need>,
    /// The script needs the values of undeclared keys of which it first asks only for the expiry.
    pub(crate) reads_tested_keys: bool,
}

impl Profile {
    /// Adds what the calls of the `other` profile have needed.
    pub fn add(&mut self, other: &Self) {
        for (position, need) in other.declared.iter().enumerate() {
            self.raise(position, *need);
        }
        self.reads_tested_keys |= other.reads_tested_keys;
    }

    /// `None` if no call has had a key at `position`.
    pub(crate) fn at(&self, position: usize) -> Option<Need> {
        self.declared.get(position.min(POSITIONS - 1)).copied()
    }

    pub(crate) fn raise(&mut self, position: usize, need: Need) {
        let position = position.min(POSITIONS - 1);
        if self.declared.len() <= position {
            self.declared.resize(position + 1, Need::Nothing);
        }
        self.declared[position] = self.declared[position].max(need);
    }
}

/// How many positions of KEYS a profile tells apart. `search.lua` has the same number.
const POSITIONS: usize = 64;
