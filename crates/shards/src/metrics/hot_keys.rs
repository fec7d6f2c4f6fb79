//! Which keys clients use most, from a sample and in bounded memory.
//!
//! Only while the console asks: then one request in [`ONE_IN`](super::ONE_IN) is noted, among those that are timed anyway. Otherwise a timed
//! request costs one load more.
//!
//! The sample is a *Space-Saving* sketch: of a bounded number of keys, the rarest gives way to a new one, which takes over its count as a
//! possible error. So a key that makes more than one in [`KEYS_MAX`] of the sample is never missed. What the error could explain is not
//! reported. Counts are halved regularly, so that the past fades.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The sample of one worker.
#[derive(Debug, Default)]
pub(super) struct HotKeys {
    is_wanted: AtomicBool,
    sketch: Mutex<Sketch>,
}

impl HotKeys {
    /// Whether keys are to be noted.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Begins or ends sampling. The end frees the memory.
    pub(super) fn want(&self, is_wanted: bool) {
        if self.is_wanted.swap(is_wanted, Ordering::Relaxed) && !is_wanted {
            *self.sketch() = Sketch::default();
        }
    }

    /// Notes a request for `key`.
    pub(super) fn note(&self, key: &[u8]) {
        self.sketch().note(&key[..key.len().min(KEY_BYTES_MAX)]);
    }

    fn sketch(&self) -> MutexGuard<'_, Sketch> {
        self.sketch.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The keys that were used most of late.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HotKeySample {
    /// How many uses of keys the sample has.
    pub noted: u64,
    /// Keys with their uses in it, the most used first. A long key is cut off after `KEY_BYTES_MAX` bytes.
    pub keys: Vec<(Box<[u8]>, u64)>,
}

impl HotKeySample {
    /// Whether `key` may be only the beginning of a name.
    pub fn may_be_cut(key: &[u8]) -> bool {
        key.len() >= KEY_BYTES_MAX
    }
}

/// When the samples of all workers were read and halved last.
#[derive(Debug, Default)]
pub(super) struct Readings {
    read: Option<Instant>,
    halved: Option<Instant>,
}

impl Readings {
    /// The sum over `workers`, which sample from now on.
    pub(super) fn read<'a>(&mut self, workers: impl Iterator<Item = &'a HotKeys>, now: Instant) -> HotKeySample {
        self.read = Some(now);
        let halves = now.saturating_duration_since(*self.halved.get_or_insert(now)) >= HALF_LIFE;
        if halves {
            self.halved = Some(now);
        }
        let (mut noted, mut sums) = (0, BTreeMap::<Box<[u8]>, u64>::new());
        for worker in workers {
            worker.want(true);
            let mut sketch = worker.sketch();
            noted += sketch.noted;
            sketch.keys.iter().for_each(|entry| *sums.entry(entry.key.clone()).or_default() += entry.count - entry.error);
            if halves {
                sketch.halve();
            }
        }
        let mut keys: Vec<_> = sums.into_iter().filter(|(_, count)| *count >= COUNT_MIN).collect();
        keys.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        HotKeySample { noted, keys }
    }

    /// Ends sampling if the console has not asked for a while.
    pub(super) fn check<'a>(&mut self, workers: impl Iterator<Item = &'a HotKeys>, now: Instant) {
        if self.read.is_some_and(|read| now.saturating_duration_since(read) >= INTEREST) {
            *self = Self::default();
            workers.for_each(|worker| worker.want(false));
        }
    }
}

#[derive(Debug, Default)]
struct Sketch {
    noted: u64,
    keys: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    key: Box<[u8]>,
    count: u64,
    /// How many of `count` may have been uses of other keys.
    error: u64,
}

impl Sketch {
    fn note(&mut self, key: &[u8]) {
        self.noted += 1;
        if let Some(entry) = self.keys.iter_mut().find(|entry| *entry.key == *key) {
            entry.count += 1;
            return;
        }
        let mut new = Entry { key: key.into(), count: 1, error: 0 };
        if self.keys.len() < KEYS_MAX {
            return self.keys.push(new);
        }
        if let Some(rarest) = self.keys.iter_mut().min_by_key(|entry| entry.count) {
            (new.count, new.error) = (rarest.count + 1, rarest.count);
            *rarest = new;
        }
    }

    fn halve(&mut self) {
        self.noted /= 2;
        self.keys.iter_mut().for_each(|entry| (entry.count, entry.error) = (entry.count / 2, entry.error / 2));
        self.keys.retain(|entry| entry.count > 0);
    }
}

/// How many keys a worker counts.
const KEYS_MAX: usize = 128;

/// How much of a key is kept.
const KEY_BYTES_MAX: usize = 256;

/// A key that was noted less often is chance.
const COUNT_MIN: u64 = 3;

/// After so long the past counts half.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// How long keys are noted after the last reading.
const INTEREST: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_key_is_found_among_very_many_others_in_bounded_memory() {
        let (worker, mut readings, now) = (HotKeys::default(), Readings::default(), Instant::now());
        assert_eq!(readings.read([&worker].into_iter(), now), HotKeySample::default());
        for other in 0..10_000 {
            worker.note(format!("other:{other}").as_bytes());
            if other % 10 == 0 {
                worker.note(b"hot");
            }
        }
        assert_eq!(worker.sketch().keys.len(), KEYS_MAX);
        let sample = readings.read([&worker].into_iter(), now + HALF_LIFE);
        assert_eq!((sample.noted, sample.keys.len(), &*sample.keys[0].0), (11_000, 1, &b"hot"[..]));
        assert!((900..=1000).contains(&sample.keys[0].1), "{sample:?}");
        let later = readings.read([&worker].into_iter(), now + HALF_LIFE);
        assert_eq!((later.noted, later.keys[0].1), (5_500, sample.keys[0].1 / 2));
    }

    #[test]
    fn keys_are_noted_only_while_the_console_asks() {
        let (worker, mut readings, now) = (HotKeys::default(), Readings::default(), Instant::now());
        let workers = || [&worker].into_iter();
        assert!(!worker.is_wanted());
        readings.read(workers(), now);
        (0..5).for_each(|_| worker.note(&[b'k'; 1000]));
        readings.check(workers(), now + INTEREST / 2);
        assert!(worker.is_wanted() && worker.sketch().keys[0].key.len() == KEY_BYTES_MAX);
        readings.check(workers(), now + INTEREST);
        assert!(!worker.is_wanted() && worker.sketch().keys.is_empty());
    }
}
