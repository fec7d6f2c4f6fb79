//! A Bloom filter, which remembers keys in far less memory than their names take.

use std::hash::{BuildHasher as _, Hash};

use foldhash::quality::RandomState;

pub(crate) struct Filter {
    hasher: RandomState,
    /// An item sets so many bits in one word of `current`.
    item_bits: u32,
    current: Vec<u64>,
    /// How many more items `current` takes, before a table of twice its size follows it.
    room: usize,
    full: Vec<Vec<u64>>,
}

impl Filter {
    /// A filter of 16 MiB. With ten million items, it errs for under one in fifty others.
    pub(crate) fn fixed() -> Self {
        Self { hasher: RandomState::default(), item_bits: 3, current: vec![0; 2 << 20], room: usize::MAX, full: Vec::new() }
    }

    /// A filter that takes a few bytes for each item, and errs for under one in a hundred others.
    pub(crate) fn growing() -> Self {
        let current = vec![0; 1 << 16];
        Self { hasher: RandomState::default(), item_bits: 6, room: ITEMS_PER_WORD * current.len(), current, full: Vec::new() }
    }

    pub(crate) fn insert(&mut self, item: impl Hash) {
        if self.room == 0 {
            let next = vec![0; 2 * self.current.len()];
            self.room = ITEMS_PER_WORD * next.len();
            self.full.push(std::mem::replace(&mut self.current, next));
        }
        self.room -= 1;
        let (word, bits) = self.locate(item);
        let at = word % self.current.len();
        self.current[at] |= bits;
    }

    pub(crate) fn may_contain(&self, item: impl Hash) -> bool {
        let (word, bits) = self.locate(item);
        self.full.iter().chain([&self.current]).any(|table| table[word % table.len()] & bits == bits)
    }

    fn locate(&self, item: impl Hash) -> (usize, u64) {
        let hash = self.hasher.hash_one(item);
        let bits = (0..self.item_bits).fold(0, |bits, at| bits | 1 << ((hash >> (6 * at)) & 63));
        ((hash >> 36) as usize, bits)
    }
}

const ITEMS_PER_WORD: usize = 2;
