//! Random numbers that cost the generator next to nothing (SplitMix64).

/// A seeded sequence.
#[derive(Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A number below `bound` (0 for a bound of 0). The distribution is even enough for bounds far below 2^32.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        ((u128::from(self.next()) * bound as u128) >> 64) as usize
    }

    /// A number above 0, and up to 1.
    pub(crate) fn fraction(&mut self) -> f64 {
        const STEPS: usize = 1 << 24;
        (self.below(STEPS) + 1) as f64 / STEPS as f64
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_spread_over_the_whole_range() {
        let mut random = Random::new(7);
        let mut hits = [0_u32; 10];
        (0..10_000).for_each(|_| hits[random.below(10)] += 1);
        assert!(hits.iter().all(|&hits| (850..1150).contains(&hits)), "{hits:?}");
    }
}
