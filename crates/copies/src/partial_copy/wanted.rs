//! What a computation needs of each of its keys. That only grows, so its rounds end.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::LazyLock;

use bytes::Bytes;
use weft_redis::resp::Proto;

use crate::copy::image::{Item, Name, Question, Words, digits};

/// What is wanted of all keys.
#[derive(Default)]
pub(crate) struct Wants {
    keys: HashMap<Name, Wanted>,
    /// The protocol version of the answers to all questions.
    pub proto: Option<Proto>,
}

impl Wants {
    pub(crate) fn of(&self, item: &Item) -> &Wanted {
        static LEAST: LazyLock<Wanted> = LazyLock::new(Wanted::default);
        self.keys.get(&item.name()).unwrap_or(&LEAST)
    }

    pub(crate) fn of_mut(&mut self, item: &Item) -> &mut Wanted {
        self.keys.entry(item.name()).or_insert_with(|| Wanted { seed: fastrand::u64(..), ..Wanted::default() })
    }

    /// Whether `item` lacks something that is wanted.
    pub(crate) fn is_stale(&self, item: &Item) -> bool {
        item.revision != Some(self.of(item).revision())
    }
}

/// What is wanted of one key, if it is large.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub is_whole: bool,
    /// A whole value travels as commands, because the compute shard has refused its DUMP.
    pub as_commands: bool,
    /// Fields, members, or IDs of entries.
    pub names: BTreeSet<Bytes>,
    /// The numbers of a string's pages, in order.
    pub pages: Vec<i64>,
    /// How many elements at each [`End`] of a list or sorted set, beyond [`END_MIN`].
    pub ends: [i64; 2],
    /// Reads that name further elements, each after the position of its count.
    pub ranges: BTreeSet<Words>,
    /// A stream's groups, with the deliveries of the wanted entries.
    pub has_groups: bool,
    /// How many random members of a set.
    pub draws: i64,
    /// Those that were drawn. Later fetches keep them while they are members, so each run pops the same.
    pub drawn: Words,
    /// The seed of the ranks that weft picks in that set.
    pub seed: u64,
    pub questions: BTreeSet<Question>,
    /// The scans of a whole value whose pages a script needs, as `cursors.lua` names them.
    pub scans: BTreeSet<Bytes>,
}

/// An end of a list or sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    First,
    Last,
}

impl End {
    /// The other end if `is_flipped`.
    pub(super) fn flipped(self, is_flipped: bool) -> Self {
        if (self == Self::First) == is_flipped { Self::Last } else { Self::First }
    }
}

impl Wanted {
    /// A number that changes whenever more is wanted; 0 at first.
    pub(crate) fn revision(&self) -> i64 {
        let sizes = self.names.len() + self.pages.len() + self.ranges.len() + self.questions.len() + self.scans.len();
        let sum = sizes as i64 + self.ends[0] + self.ends[1] + self.draws + i64::from(self.has_groups) + i64::from(self.as_commands);
        if self.is_whole { -1 - sum } else { sum }
    }

    pub(crate) fn whole(&mut self) {
        *self = Self { is_whole: true, as_commands: self.as_commands, ..Self::default() };
    }

    /// Returns how many wanted pages come before it.
    pub(super) fn page(&mut self, page: i64) -> usize {
        self.pages.binary_search(&page).inspect_err(|at| self.pages.insert(*at, page)).unwrap_or_else(|at| at)
    }

    pub(super) fn end(&mut self, end: End, count: i64) {
        self.ends[end as usize] = self.ends[end as usize].max(generous(count) - END_MIN);
    }

    /// Wants the first `count` elements that a read finds. Its words stand `before` and `after` its own count.
    pub(super) fn range(&mut self, before: &[&[u8]], count: i64, after: &[&[u8]]) {
        let [position, count] = [digits(before.len() + 2), digits(generous(count))];
        let words = [&[&position[..]], before, &[&count[..]], after].concat();
        self.ranges.insert(words.into_iter().map(Bytes::copy_from_slice).collect());
    }

    /// Takes what the shard has `drawn`. A server may list new members in the order of its hash table, so weft shuffles them.
    pub(crate) fn note_drawn(&mut self, mut drawn: Words) {
        let earlier = HashSet::<&Bytes>::from_iter(&self.drawn);
        let kept = drawn.iter().take_while(|member| earlier.contains(member)).count();
        fastrand::shuffle(&mut drawn[kept..]);
        self.drawn = drawn;
    }
}

/// `count` or more. A loop that takes one element after the other then needs runs in the logarithm of their number.
pub(super) fn generous(count: i64) -> i64 {
    (count.clamp(1, 1 << 61) as u64).next_power_of_two() as i64
}

/// Most calls on a queue take one element, and one more must stay. `fetch.lua` has the same default.
pub(crate) const END_MIN: i64 = 2;
