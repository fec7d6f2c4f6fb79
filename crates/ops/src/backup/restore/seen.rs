//! A Bloom filter that grows. It tells which keys of a backup have several states, with a few bytes for each key.

use std::hash::{BuildHasher as _, Hash, RandomState};

#[derive(Default)]
pub(super) struct Seen {
    hasher: RandomState,
    /// Each has twice the words of the one before. An item sets bits of one word in the last.
    layers: Vec<Vec<u64>>,
    /// How many more items the last layer takes.
    room: usize,
}

impl Seen {
    /// Adds `item`. Returns true if it was added before, and for under one in a hundred others.
    pub(super) fn insert(&mut self, item: impl Hash) -> bool {
        let hash = self.hasher.hash_one(item);
        let (word, bits) = ((hash >> 36) as usize, (0..6).fold(0_u64, |bits, at| bits | 1 << ((hash >> (6 * at)) & 63)));
        if self.layers.iter().any(|layer| layer[word % layer.len()] & bits == bits) {
            return true;
        }
        if self.room == 0 {
            let words = FIRST_WORDS << self.layers.len();
            self.layers.push(vec![0; words]);
            self.room = 2 * words;
        }
        self.room -= 1;
        if let Some(layer) = self.layers.last_mut() {
            let at = word % layer.len();
            layer[at] |= bits;
        }
        false
    }
}

const FIRST_WORDS: usize = 1 << 16;
