//! Finds hot keys that are named after the time, such as `hits:1700000000`.
//!
//! Each such key has little of the whole log's work, but one shard has all of that work at any moment. Keys whose names differ only in
//! digits form a series. The work that no number of shards can spread is that of the series' busiest key at each moment, summed over time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::forecast::Unit;

/// When the sampled calls use a unit.
#[derive(Clone, Copy, Default)]
pub(super) struct Lifetime {
    first: Duration,
    last: Duration,
    calls: usize,
}

impl Lifetime {
    pub(super) fn add(&mut self, at: Duration) {
        self.first = if self.calls == 0 { at } else { self.first.min(at) };
        self.last = self.last.max(at);
        self.calls += 1;
    }

    fn seconds(&self) -> f64 {
        (self.last - self.first).as_secs_f64()
    }
}

/// Sets [`Unit::rotation`] in the busiest unit of each series whose units follow one another.
pub(super) fn mark(units: &mut [Unit<'_>]) {
    let mut all_series: BTreeMap<Vec<u8>, Vec<&mut Unit<'_>>> = BTreeMap::new();
    for unit in units {
        if unit.lifetime.calls < CALLS_MIN || unit.total.requests < REQUESTS_MIN {
            continue;
        }
        let without_digits = Vec::from_iter(unit.name.iter().copied().filter(|byte| !byte.is_ascii_digit()));
        let may_hold_timestamp = unit.name.len() - without_digits.len() >= TIMESTAMP_DIGITS;
        if unit.lifetime.seconds() >= if may_hold_timestamp { TIMESTAMP_SECONDS_MIN } else { SECONDS_MIN } {
            all_series.entry(without_digits).or_default().push(unit);
        }
    }
    for series in all_series.into_values() {
        let work = unspreadable_work(&series);
        let Some(busiest) = series.into_iter().max_by(|one, other| one.total.direct.total_cmp(&other.total.direct)) else { continue };
        let factor = work / busiest.total.direct;
        if factor >= FACTOR_MIN {
            busiest.rotation = Some(factor);
        }
    }
}

/// Integrates the highest rate of work in `series` over time. A unit is taken to have an even rate during its lifetime.
fn unspreadable_work(series: &[&mut Unit<'_>]) -> f64 {
    let mut rates = Vec::from_iter(series.iter().map(|unit| (unit.total.direct / unit.lifetime.seconds(), unit.lifetime)));
    rates.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    let mut events = Vec::new();
    for (rank, (_, lifetime)) in rates.iter().enumerate() {
        events.push((lifetime.first, rank));
        events.push((lifetime.last, rank));
    }
    events.sort_unstable();

    let mut alive = BTreeSet::<usize>::new();
    let mut previous = Duration::ZERO;
    let mut work = 0.0;
    for (time, rank) in events {
        if let Some(highest) = alive.last() {
            work += rates[*highest].0 * (time - previous).as_secs_f64();
        }
        if !alive.remove(&rank) {
            alive.insert(rank);
        }
        previous = time;
    }
    work
}

// A key with less use than this is one user's visit, and not the key of a second or a minute.
const CALLS_MIN: usize = 3;
const REQUESTS_MIN: f64 = 20.0;
const SECONDS_MIN: f64 = 0.4;

// A key with a whole timestamp may also stand for a fraction of a second.
const TIMESTAMP_DIGITS: usize = 10;
const TIMESTAMP_SECONDS_MIN: f64 = 0.02;

/// Keys that are in use all the time reach a little more than 1, because their first and last calls differ.
const FACTOR_MIN: f64 = 1.15;
