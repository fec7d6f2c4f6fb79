//! How long commands and their parts take, as histograms.
//!
//! Reading the clock twice would cost a fiftieth of a GET. So one command in [`ONE_IN`] is timed, and counts for as many.

use std::time::Duration;

/// Of so many commands, one is timed.
pub const ONE_IN: u64 = 32;

/// Whether the event with this running `number` is among those that are timed.
///
/// Each block of [`ONE_IN`] numbers has exactly one. A fixed place in the block would meet only one command of a client's loop, so the
/// place follows the multiples of the square root of 2, which have no period.
#[inline(always)]
pub fn is_sampled(number: u64) -> bool {
    number % ONE_IN == sampled_offset(number / ONE_IN)
}

/// Which of the numbers in `block` [is sampled](is_sampled).
#[inline(always)]
pub(super) fn sampled_offset(block: u64) -> u64 {
    (block + 1).wrapping_mul(0x6A09_E667_F3BC_C908) >> (u64::BITS - ONE_IN.ilog2())
}

/// The upper bounds of the buckets. One more bucket has no bound.
const BOUNDS: [Duration; 16] = {
    let (milli, second) = (Duration::from_millis, Duration::from_secs);
    [
        Duration::from_micros(100),
        Duration::from_micros(250),
        Duration::from_micros(500),
        milli(1),
        Duration::from_micros(2500),
        milli(5),
        milli(10),
        milli(25),
        milli(50),
        milli(100),
        milli(250),
        milli(500),
        second(1),
        milli(2500),
        second(5),
        second(10),
    ]
};

/// A family of histograms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timed {
    /// Commands, by their names.
    Command,
    /// The steps of transactions at one participant, by their names.
    Phase,
    /// The waits for locks, by the names of the commands. Each is timed.
    LockWait,
}

impl Timed {
    /// For how many a timed one counts.
    pub(super) fn weight(self) -> u64 {
        if self == Self::LockWait { 1 } else { ONE_IN }
    }
}

/// How long the calls of one command took.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latency {
    buckets: [u64; BOUNDS.len() + 1],
    sum: Duration,
}

impl Latency {
    /// Adds a call that was timed, and counts for `weight` calls.
    pub(super) fn add(&mut self, took: Duration, weight: u64) {
        self.buckets[BOUNDS.partition_point(|bound| *bound < took)] += weight;
        self.sum += took * weight as u32;
    }

    /// Adds the calls of `other`.
    pub(super) fn merge(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(sum, more)| *sum += more);
        self.sum += other.sum;
    }

    /// Each bound, with the number of calls that took no longer.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        let no_longer = self.buckets.iter().scan(0, |sum, count| {
            *sum += count;
            Some(*sum)
        });
        BOUNDS.into_iter().zip(no_longer)
    }

    /// The number of calls.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// How long all calls took together.
    pub fn sum(&self) -> Duration {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_of_a_loop_gets_its_part_of_the_samples() {
        for (period, step) in (1..=64).flat_map(|period| (0..period).map(move |step| (period, step))) {
            let samples = (0..1000 * ONE_IN).filter(|round| is_sampled(round * period + step)).count();
            assert!((900..=1100).contains(&samples), "{samples} at step {step} of {period}");
        }
    }

    #[test]
    fn a_call_counts_in_each_bucket_that_it_fits() {
        let mut latency = Latency::default();
        let ms = Duration::from_millis;
        [ms(1), ms(2), ms(60_000)].into_iter().for_each(|took| latency.add(took, ONE_IN));
        let at = |bound: Duration| latency.buckets().find(|(other, _)| *other == bound).map(|(_, count)| count / ONE_IN);
        assert_eq!([Duration::from_micros(500), ms(1), Duration::from_micros(2500), ms(10_000)].map(at), [0, 1, 2, 2].map(Some));
        assert_eq!((latency.count(), latency.sum()), (3 * ONE_IN, ms(60_003) * ONE_IN as u32));
        let mut both = latency.clone();
        both.merge(&latency);
        assert_eq!(both.count(), 6 * ONE_IN);
    }
}
