//! A Space-Saving sketch (Metwally, Agrawal and El Abbadi, 2005), which finds the heaviest keys of a stream in fixed memory.
//!
//! A new key replaces the entry with the lowest rank, and inherits that rank. The table is set-associative, so an update reads only
//! [`WAYS`] entries. A key that has more than one in [`WAYS`] of its set's weight is never missed.

use std::hash::BuildHasher as _;
use std::time::Instant;

use foldhash::quality::FixedState;

use super::{HotKey, NAME_BYTES_MAX};

#[derive(Debug, Default)]
pub(super) struct Sketch {
    /// Empty until the first key comes.
    sets: Vec<Set>,
}

#[derive(Clone, Debug)]
struct Set {
    hashes: [u64; WAYS],
    /// An upper bound of each key's weight: what it has inherited, and what it has gained since.
    ranks: [u64; WAYS],
    /// An entry without samples is unused. Entries keep their buffers, so that an update seldom allocates.
    keys: [HotKey; WAYS],
}

impl Sketch {
    pub(super) fn add(&mut self, name: &[u8], shard: &str, weight: u64, now: Instant) {
        if self.sets.is_empty() {
            self.allocate(now);
        }
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        // A collision costs no time, so the hash needs no secret seed.
        let hash = FixedState::default().hash_one(name);
        let set = &mut self.sets[hash as usize % SETS];
        let known = set.hashes.iter().position(|other| *other == hash);
        let way = known.unwrap_or_else(|| (0..WAYS).min_by_key(|way| set.ranks[*way]).unwrap_or_default());
        let key = &mut set.keys[way];
        if known.is_none() {
            set.hashes[way] = hash;
            name.clone_into(&mut key.name);
            shard.clone_into(&mut key.shard);
            key.weight = 0;
            key.samples = 0;
            key.first_seen = now;
        }
        set.ranks[way] += weight;
        key.weight += weight;
        key.samples += 1;
        key.last_seen = now;
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &HotKey> {
        self.sets.iter().flat_map(|set| &set.keys).filter(|key| key.samples > 0)
    }

    pub(super) fn clear(&mut self) {
        for set in &mut self.sets {
            set.hashes = [0; WAYS];
            set.ranks = [0; WAYS];
            for key in &mut set.keys {
                key.samples = 0;
            }
        }
    }

    #[cold]
    fn allocate(&mut self, now: Instant) {
        let unused = |_| HotKey {
            name: Vec::new(),
            shard: String::new(),
            weight: 0,
            is_pattern: false,
            samples: 0,
            first_seen: now,
            last_seen: now,
        };
        self.sets = vec![Set { hashes: [0; WAYS], ranks: [0; WAYS], keys: std::array::from_fn(unused) }; SETS];
    }
}

const SETS: usize = 16;
const WAYS: usize = 8;
