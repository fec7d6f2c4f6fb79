//! The keys and groups with the most requests in the last minute, and the keys with the longest waits for locks.
//!
//! Each worker counts in [sketches](sketch) of a fixed size. Every five seconds the control plane moves their top entries into a common
//! history. A report adds up that history and the current sketches. Memory is bounded, because long names are cut too.

mod patterns;
mod sketch;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use self::sketch::Sketch;
use super::{Metrics, ONE_IN, WorkerMetrics, lock};

/// What a list ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ranking {
    /// Keys by their sampled requests.
    Keys,
    /// Groups by their sampled requests.
    Groups,
    /// Keys by the microseconds that requests have waited for their locks.
    LockWaits,
}

/// A key, a group or a pattern in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotKey {
    /// Its name, which may be [cut](Self::may_be_cut).
    pub name: Vec<u8>,
    /// The name of its shard. For a pattern, that of its latest key.
    pub shard: String,
    /// A lower bound of what the [`Ranking`] counts.
    pub weight: u64,
    /// Whether it stands for a series of keys, with `*` in place of the numbers that change.
    pub is_pattern: bool,
    samples: u64,
    first_seen: Instant,
    last_seen: Instant,
}

impl HotKey {
    /// Whether `name` may be only the beginning of the real name.
    pub fn may_be_cut(&self) -> bool {
        self.name.len() >= NAME_BYTES_MAX
    }

    fn absorb(&mut self, other: &Self) {
        self.weight += other.weight;
        self.samples += other.samples;
        self.first_seen = self.first_seen.min(other.first_seen);
        if other.last_seen > self.last_seen {
            self.last_seen = other.last_seen;
            self.shard.clone_from(&other.shard);
        }
    }
}

/// The counts of all workers during a period.
#[derive(Clone, Debug, Default)]
pub struct HotKeys {
    /// How many requests were sampled.
    pub samples: u64,
    /// One list for each [`Ranking`].
    lists: [Vec<HotKey>; 3],
}

impl HotKeys {
    /// The first `count` entries of `ranking`. Only keys that are `visible` count, also towards a pattern.
    pub fn top(&self, ranking: Ranking, count: usize, visible: impl Fn(&HotKey) -> bool) -> Vec<HotKey> {
        let mut keys = patterns::fold(self.lists[ranking as usize].iter().filter(|key| visible(key)).cloned().collect());
        keys.retain(|key| ranking == Ranking::LockWaits || key.samples >= SAMPLES_MIN);
        keys.sort_by_key(|key| Reverse(key.weight));
        keys.truncate(count);
        keys
    }

    fn add_worker(&mut self, worker: &Sketches) {
        self.samples += worker.samples;
        for (list, sketch) in self.lists.iter_mut().zip(&worker.sketches) {
            list.extend(sketch.keys().cloned());
        }
    }

    /// Joins the entries with the same name, and keeps the heaviest `count` of each list.
    fn compact(&mut self, count: usize) {
        for list in &mut self.lists {
            list.sort_unstable_by(|one, other| one.name.cmp(&other.name));
            list.dedup_by(|key, kept| {
                let is_same = key.name == kept.name;
                if is_same {
                    kept.absorb(key);
                }
                is_same
            });
            list.sort_by_key(|key| Reverse(key.weight));
            list.truncate(count);
            list.shrink_to_fit();
        }
    }
}

/// The counts of one worker in the current period.
#[derive(Debug, Default)]
pub(super) struct Sketches {
    samples: u64,
    /// One for each [`Ranking`].
    sketches: [Sketch; 3],
}

/// The past periods, the oldest first.
#[derive(Debug, Default)]
pub(super) struct History {
    periods: VecDeque<HotKeys>,
    current_since: Option<Instant>,
}

/// A key of a sampled request.
#[derive(Clone, Copy, Debug)]
pub struct SampledKey<'a> {
    /// The key.
    pub name: &'a [u8],
    /// Its hash tag, or what an affinity rule has matched.
    pub group: Option<&'a [u8]>,
    /// The name of its shard.
    pub shard: &'a str,
}

impl WorkerMetrics {
    /// Notes the `keys` of a sampled request. The request counts once for each of its keys, groups and shards.
    pub fn note_sample(&self, keys: &[SampledKey<'_>], now: Instant) {
        let mut counts = lock(&self.hot_keys);
        counts.samples += 1;
        for (index, key) in keys.iter().enumerate() {
            let earlier = &keys[..index];
            if earlier.iter().all(|other| other.shard != key.shard) {
                self.add_shard_requests(key.shard, ONE_IN);
            }
            if earlier.iter().all(|other| other.name != key.name) {
                counts.sketches[Ranking::Keys as usize].add(key.name, key.shard, 1, now);
            }
            if let Some(group) = key.group
                && earlier.iter().all(|other| other.group != key.group)
            {
                counts.sketches[Ranking::Groups as usize].add(group, key.shard, 1, now);
            }
        }
    }

    /// Notes that a request has waited for the lock of `key` from `begun` until `now`.
    pub fn note_lock_wait(&self, key: &[u8], shard: &str, begun: Instant, now: Instant) {
        lock(&self.hot_keys).sketches[Ranking::LockWaits as usize].add(key, shard, (now - begun).as_micros() as u64, now);
    }
}

impl Metrics {
    /// The counts of the last minute.
    pub fn hot_keys(&self) -> HotKeys {
        let history = lock(&self.hot_keys);
        let mut sum = HotKeys::default();
        for period in &history.periods {
            sum.samples += period.samples;
            for (list, more) in sum.lists.iter_mut().zip(&period.lists) {
                list.extend_from_slice(more);
            }
        }
        for worker in lock(&self.workers).iter() {
            sum.add_worker(&lock(&worker.hot_keys));
        }
        sum.compact(PERIODS * KEYS_PER_PERIOD);
        sum
    }

    /// Ends the current period if it is over.
    pub(super) fn rotate_hot_keys(&self, now: Instant) {
        let mut history = lock(&self.hot_keys);
        if now - *history.current_since.get_or_insert(now) < PERIOD {
            return;
        }
        let mut period = HotKeys::default();
        for worker in lock(&self.workers).iter() {
            let mut counts = lock(&worker.hot_keys);
            period.add_worker(&counts);
            counts.samples = 0;
            for sketch in &mut counts.sketches {
                sketch.clear();
            }
        }
        period.compact(KEYS_PER_PERIOD);
        history.current_since = Some(now);
        history.periods.push_back(period);
        if history.periods.len() == PERIODS {
            history.periods.pop_front();
        }
    }
}

const PERIOD: Duration = Duration::from_secs(5);

/// With the current one, they make a minute.
const PERIODS: usize = 12;

const KEYS_PER_PERIOD: usize = 100;
const NAME_BYTES_MAX: usize = 256;

/// A key with fewer samples may have got them by chance.
const SAMPLES_MIN: u64 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    /// The list after two workers have sampled the key `key_at(millisecond)` for `seconds`.
    fn top_after(seconds: u64, key_at: impl Fn(u64) -> String) -> Vec<(String, u64)> {
        let metrics = Metrics::default();
        let workers = [metrics.worker(), metrics.worker()];
        let start = Instant::now();
        for ms in 0..seconds * 1000 {
            let now = start + Duration::from_millis(ms);
            metrics.rotate_hot_keys(now);
            workers[usize::from(ms % 3 == 0)].note_sample(&[SampledKey { name: key_at(ms).as_bytes(), group: None, shard: "a" }], now);
        }
        let top = metrics.hot_keys().top(Ranking::Keys, 10, |_| true);
        top.iter().map(|key| (key.name.escape_ascii().to_string(), key.weight)).collect()
    }

    #[test]
    fn a_hot_key_is_found_among_very_many_others() {
        let top = top_after(20, |ms| format!("user:{}", if ms % 10 == 0 { 0 } else { ms }));
        assert!(matches!(&top[..], [(name, 1900..=2000)] if name == "user:0"), "{top:?}");
    }

    #[test]
    fn a_key_is_forgotten_after_a_minute() {
        let key_at = |ms| if ms < 5000 { "old" } else { "new" }.to_owned();
        assert_eq!(top_after(60, key_at), [("new".to_owned(), 55_000), ("old".to_owned(), 5000)]);
        assert_eq!(top_after(61, key_at), [("new".to_owned(), 56_000)]);
    }

    #[test]
    fn a_key_that_changes_with_the_time_is_one_pattern() {
        assert_eq!(top_after(20, |ms| format!("v2:hits:{}", 990 + ms / 1000)), [("v2:hits:*".to_owned(), 20_000)]);
        let clock = |ms| format!("2030-01-01T08:{:02}:{:02}", (50 + ms / 1000) / 60, (50 + ms / 1000) % 60);
        assert_eq!(top_after(20, clock), [("2030-01-01T08:*:*".to_owned(), 20_000)]);
        let per_user = top_after(20, |ms| format!("rate:{}:{}", ms / 1000, [1, 1, 1, 1, 2, 2, 2, 3][ms as usize % 8]));
        assert_eq!(per_user, [("rate:*:1".to_owned(), 10_000), ("rate:*:2".to_owned(), 7500), ("rate:*:3".to_owned(), 2500)]);
    }

    #[test]
    fn keys_that_are_used_side_by_side_or_only_once_are_no_pattern() {
        assert_eq!(top_after(10, |ms| format!("user:{}", ms % 5)).len(), 5);
        assert_eq!(top_after(10, |ms| format!("user:{ms}")), []);
    }

    #[test]
    fn a_pattern_hides_no_key_that_is_hot_by_itself() {
        for (each_second, expected) in [
            (&[1, 42, 42, 3, 42, 42][..], &["item:42", "item:1", "item:3"][..]),
            (&[1, 42, 42, 42, 3], &["item:42", "item:1", "item:3"]),
            (&[1, 1, 42, 3, 3, 42], &["item:1", "item:42", "item:3"]),
            (&[1, 7, 7, 7, 7, 7, 2, 9, 9, 9, 9, 3], &["item:7", "item:9", "item:*"]),
        ] {
            let top = top_after(each_second.len() as u64, |ms| format!("item:{}", each_second[ms as usize / 1000]));
            assert_eq!(top.len(), expected.len(), "{top:?}");
            assert!(top.iter().all(|(name, _)| expected.contains(&name.as_str())), "{top:?}");
        }
    }

    #[test]
    fn a_long_name_is_cut() {
        assert_eq!(top_after(1, |_| "k".repeat(1000)), [("k".repeat(NAME_BYTES_MAX), 1000)]);
        assert_eq!(top_after(1, |ms| format!("{}{ms}", "k".repeat(1000))).len(), 1);
    }
}
