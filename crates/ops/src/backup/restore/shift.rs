//! Lets the commands of a backup run as at their time, although a server only has the present.
//!
//! All expiries of their keys and fields, and those that they set, are moved forward by the same time, and back afterwards. So nothing
//! expires between two commands, and options such as GT compare what they would have. A script's own expiries are not moved.

use std::collections::HashMap;

use bytes::Bytes;
use weft_redis::dump;

use crate::copier::Entry;

/// The times that were moved. All are milliseconds since 1970.
pub(super) struct Shift {
    pub(super) cut: u64,
    /// Times up to this one have passed, and stay.
    past: u64,
    by: u64,
    originals: HashMap<u64, u64>,
}

impl Shift {
    /// Moves the time of the `cut` to `then`.
    pub(super) fn new(cut: u64, then: u64) -> Self {
        Self { cut, past: cut, by: then.saturating_sub(cut), originals: HashMap::new() }
    }

    /// For the writes before the `cut`. No time has passed for them, because a source sends each expiry as a deletion.
    pub(super) fn before(cut: u64) -> Self {
        Self { cut, past: 0, by: CENTURY_MS, originals: HashMap::new() }
    }

    /// `entry` with its times moved forward.
    pub(super) fn entry(&mut self, entry: Entry) -> Entry {
        with_times(entry, |time| self.forward(time))
    }

    /// What stands for `time`. The past stays, and so does what would exceed a field's limit.
    fn forward(&mut self, time: u64) -> u64 {
        let Some(moved) = time.checked_add(self.by).filter(|moved| time > self.past && *moved < 1 << 46) else { return time };
        self.originals.insert(moved, time);
        moved
    }

    /// `entry` with its times moved back.
    pub(super) fn back(&self, entry: Entry) -> Entry {
        with_times(entry, |time| self.originals.get(&time).copied().unwrap_or(time))
    }

    /// The command `words`, with its expiry as a time that is moved forward. One that a server refuses stays as it is.
    pub(super) fn command(&mut self, words: &[Bytes]) -> Vec<Bytes> {
        self.rewritten(words).unwrap_or_else(|| words.to_vec())
    }

    fn rewritten(&mut self, words: &[Bytes]) -> Option<Vec<Bytes>> {
        let (name, mut words) = (str::from_utf8(&words[0]).ok()?.to_ascii_uppercase(), words.to_vec());
        let mut at = match (name.as_str(), &words[..]) {
            ("SETEX" | "PSETEX", [_, key, ttl, value]) => {
                return Some(vec!["SET".into(), key.clone(), value.clone(), "PXAT".into(), self.time(&name, ttl)?]);
            }
            (_, [_, _, ttl, ..]) if ["EXPIRE", "EXPIREAT"].contains(&name.trim_start_matches(['H', 'P'])) => {
                words[2] = self.time(name.trim_start_matches('H'), ttl)?;
                words[0] = if name.starts_with('H') { "HPEXPIREAT" } else { "PEXPIREAT" }.into();
                return Some(words);
            }
            ("SET", _) => 3,
            ("GETEX" | "HGETEX" | "HSETEX", _) => 2,
            _ => return None,
        };
        loop {
            let option = str::from_utf8(words.get(at)?).ok()?.to_ascii_uppercase();
            match option.as_str() {
                "EX" | "PX" | "EXAT" | "PXAT" => {
                    (words[at + 1], words[at]) = (self.time(&option, words.get(at + 1)?)?, "PXAT".into());
                    return Some(words);
                }
                // Redis also takes options behind the fields.
                "FIELDS" => {
                    let count: usize = str::from_utf8(words.get(at + 1)?).ok()?.parse().ok()?;
                    at += 2 + count.min(words.len()) * if name == "HSETEX" { 2 } else { 1 };
                }
                // IFEQ and its kin take a value.
                _ => at += 1 + usize::from(option.starts_with("IF")),
            }
        }
    }

    /// The time for `number`, whose command or option is `name`: P at its beginning means milliseconds, and AT at its end a time of day.
    fn time(&mut self, name: &str, number: &[u8]) -> Option<Bytes> {
        let number: u64 = str::from_utf8(number).ok().filter(|digits| !digits.starts_with(['0', '+']))?.parse().ok()?;
        let time = number.checked_mul(if name.starts_with('P') { 1 } else { 1000 })?.checked_add(if name.ends_with("AT") {
            0
        } else {
            self.cut
        })?;
        Some(self.forward(time).to_string().into())
    }
}

fn with_times(entry: Entry, mut moved: impl FnMut(u64) -> u64) -> Entry {
    Entry { expiry: moved(entry.expiry), dump: dump::with_field_times(&entry.dump, moved).unwrap_or(entry.dump), ..entry }
}

const CENTURY_MS: u64 = 100 * 365 * 24 * 3600 * 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_expiry_counts_from_the_cut_and_can_be_moved_back() {
        let mut shift = Shift::new(5000, 105_000);
        for (command, moved) in [
            ("expire k 2 GT", "PEXPIREAT k 107000 GT"),
            ("PEXPIREAT k 4000", "PEXPIREAT k 4000"),
            ("HEXPIREAT k 6 FIELDS 1 f", "HPEXPIREAT k 106000 FIELDS 1 f"),
            ("PSETEX k 1 v", "SET k v PXAT 105001"),
            ("SET k EX IFEQ EX px 3", "SET k EX IFEQ EX PXAT 105003"),
            ("HSETEX k FIELDS 1 EX 3", "HSETEX k FIELDS 1 EX 3"),
            ("HSETEX k FIELDS 1 EX 3 PXAT 6000", "HSETEX k FIELDS 1 EX 3 PXAT 106000"),
            ("SET k v EX 0", "SET k v EX 0"),
            ("GETEX k EX", "GETEX k EX"),
        ] {
            assert_eq!(shift.command(&Vec::from_iter(command.split(' ').map(Bytes::from))), Vec::from_iter(moved.split(' ')));
        }
        assert_eq!([107_000, 4000].map(|expiry| shift.back(Entry { expiry, ..Entry::default() }).expiry), [7000, 4000]);
    }
}
