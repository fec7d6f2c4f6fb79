//! Recognizes a key whose name changes with the time, such as a counter for each second.
//!
//! Each of its names has only a small share of a minute's requests, although one of them is hot at every moment. Such names differ only
//! in numbers, and are used one after the other. The second condition tells them from `user:1` and `user:2`, whatever the time's format.
//! A key that is hot by itself is never folded into a pattern.

use std::collections::BTreeMap;

use super::{HotKey, SAMPLES_MIN};

/// Replaces each series among `keys` by one entry for its pattern.
pub(super) fn fold(mut keys: Vec<HotKey>) -> Vec<HotKey> {
    let mut entries = Vec::new();
    // A formatted time has several numbers that change.
    keys = extract_series(keys, |_| true, &mut entries);
    // A name may also have an ID beside the time. Then each ID has a series of its own.
    for changing in 0..NUMBERS_MAX {
        keys = extract_series(keys, |number| number == changing, &mut entries);
    }
    keys.append(&mut entries);
    keys
}

/// Finds each series of `keys` that differ only in the numbers that `may_change`, counted from the end. Adds its pattern to `entries`,
/// and the keys that are hot beside it. Returns the other keys.
fn extract_series(keys: Vec<HotKey>, may_change: impl Fn(usize) -> bool, entries: &mut Vec<HotKey>) -> Vec<HotKey> {
    let mut families: BTreeMap<Vec<u8>, Vec<HotKey>> = BTreeMap::new();
    for key in keys {
        let mut parts = split(&key.name);
        for (number, digits) in parts.iter_mut().rev().filter(|part| part[0].is_ascii_digit()).enumerate() {
            if may_change(number) {
                *digits = b"0";
            }
        }
        let family = parts.concat();
        families.entry(family).or_default().push(key);
    }
    let mut others = Vec::new();
    for mut family in families.into_values() {
        family.sort_by_key(|key| key.first_seen);
        let mut series = Vec::new();
        let mut hot = Vec::new();
        for (key, is_hot) in family.iter().zip(hot_by_themselves(&family)) {
            if is_hot {
                hot.push(key.clone());
            } else {
                series.push(key);
            }
        }
        if is_series(&series) {
            entries.push(pattern_of(&series));
            entries.append(&mut hot);
        } else {
            others.append(&mut family);
        }
    }
    others
}

/// Tells for each key of `family` whether it is unlike a member of a series: it has far more weight than the others, or it stays in use
/// long after the next key.
fn hot_by_themselves(family: &[HotKey]) -> impl Iterator<Item = bool> {
    let mut weights = Vec::from_iter(family.iter().map(|key| key.weight));
    weights.sort_unstable();
    let median = weights[(weights.len() - 1) / 2];
    let total: u64 = weights.iter().sum();
    family.iter().enumerate().map(move |(index, key)| {
        let share = key.weight as f64 / total as f64;
        let lifetime = key.last_seen - key.first_seen;
        let outlives_next = family.get(index + 1).is_some_and(|next| next.last_seen + lifetime / 4 < key.last_seen);
        share > DOMINANT_SHARE || share > NOTABLE_SHARE && (outlives_next || key.weight > OUTLIER_FACTOR * median)
    })
}

/// Whether the keys of `family`, in the order of their first use, were hot one after the other.
fn is_series(family: &[&HotKey]) -> bool {
    let hot = family.iter().filter(|key| key.samples >= SAMPLES_MIN).count();
    // Neighbours may overlap, because the clients' clocks differ.
    hot >= SERIES_KEYS_MIN && 2 * hot > family.len() && family.windows(3).all(|keys| keys[0].last_seen < keys[2].first_seen)
}

fn pattern_of(series: &[&HotKey]) -> HotKey {
    let mut sum = series[0].clone();
    let mut parts = split(&series[0].name);
    for key in &series[1..] {
        sum.absorb(key);
        for (part, other) in parts.iter_mut().zip(split(&key.name)) {
            if *part != other {
                *part = b"*";
            }
        }
    }
    HotKey { name: parts.concat(), is_pattern: true, ..sum }
}

/// Splits `name` into numbers and the texts between them.
fn split(name: &[u8]) -> Vec<&[u8]> {
    name.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()).collect()
}

/// How many numbers of a name are tried as the time.
const NUMBERS_MAX: usize = 6;

const SERIES_KEYS_MIN: usize = 3;

/// Clearly more of a family's weight than each key of the shortest series has.
const DOMINANT_SHARE: f64 = 0.45;
/// A key with less of it may be just a busy second of its series.
const NOTABLE_SHARE: f64 = 0.1;
const OUTLIER_FACTOR: u64 = 3;
