//! Recognizes a key whose name changes with the time, such as a counter for each second.
//!
//! Each of its names has only a small share of a minute's requests, although one of them is hot at every moment. Such names differ only
//! in numbers, and are used one after the other. The second condition tells them from `user:1` and `user:2`, whatever the time's format.

use std::collections::BTreeMap;

use super::{HotKey, SAMPLES_MIN};

/// Replaces each series among `keys` by one entry for its pattern.
pub(super) fn fold(mut keys: Vec<HotKey>) -> Vec<HotKey> {
    let mut patterns = Vec::new();
    // A formatted time has several numbers that change.
    keys = extract_series(keys, |_| true, &mut patterns);
    // A name may also have an ID beside the time. Then each ID has a series of its own.
    for changing in 0..NUMBERS_MAX {
        keys = extract_series(keys, |number| number == changing, &mut patterns);
    }
    keys.append(&mut patterns);
    keys
}

/// Adds a pattern for each series of `keys` that differ only in the numbers that `may_change`, counted from the end. Returns the other keys.
fn extract_series(keys: Vec<HotKey>, may_change: impl Fn(usize) -> bool, patterns: &mut Vec<HotKey>) -> Vec<HotKey> {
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
        if is_series(&family) {
            patterns.push(pattern_of(&family));
        } else {
            others.append(&mut family);
        }
    }
    others
}

/// Whether the keys of `family`, in the order of their first use, were hot one after the other.
fn is_series(family: &[HotKey]) -> bool {
    let hot = family.iter().filter(|key| key.samples >= SAMPLES_MIN).count();
    // Neighbours may overlap, because the clients' clocks differ.
    hot >= SERIES_KEYS_MIN && 2 * hot > family.len() && family.windows(3).all(|keys| keys[0].last_seen < keys[2].first_seen)
}

fn pattern_of(series: &[HotKey]) -> HotKey {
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
