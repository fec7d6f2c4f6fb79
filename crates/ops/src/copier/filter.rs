//! A Bloom filter, which remembers any number of keys in a fixed memory.

use std::hash::{BuildHasher as _, Hash};

use foldhash::quality::RandomState;

/// With ten million items, it errs for one in fifty others.
pub(crate) struct Filter {
    bits: Vec<u8>,
    hasher: RandomState,
}

impl Filter {
    pub(crate) fn new() -> Self {
        Self { bits: vec![0; BYTES], hasher: RandomState::default() }
    }

    pub(crate) fn insert(&mut self, item: impl Hash) {
        self.places(item).into_iter().for_each(|(at, bit)| self.bits[at] |= bit);
    }

    pub(crate) fn may_contain(&self, item: impl Hash) -> bool {
        self.places(item).into_iter().all(|(at, bit)| self.bits[at] & bit != 0)
    }

    fn places(&self, item: impl Hash) -> [(usize, u8); 2] {
        let hash = self.hasher.hash_one(item);
        [hash, hash >> 32].map(|half| ((half >> 3) as usize % BYTES, 1 << (half & 7)))
    }
}

const BYTES: usize = 16 << 20;
