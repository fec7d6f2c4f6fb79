//! Counts by command, and what corrects the shards' own counts of calls, for INFO.

use std::collections::BTreeMap;
use std::iter::Sum;

/// Corrections to the shards' own counts, by the names of the commands.
#[derive(Debug, Default)]
pub(super) struct Calls {
    pub(super) made: Tally,
    pub(super) tried: Tally,
    pub(super) joined: Joined,
    /// The error replies without a counter of their own, by their codes.
    pub(super) other_errors: BTreeMap<String, u64>,
}

impl Calls {
    /// Counts the error `text` as a server does. Scripts choose their own codes, so the number of codes is limited.
    pub(super) fn count_other_error(&mut self, text: &[u8]) {
        let end = text.iter().take(CODE_BYTES_MAX).position(|byte| *byte == b' ');
        let code = end.map_or(&b"ERR"[..], |end| &text[..end]);
        let code = String::from_utf8_lossy(code).replace(['#', ':', '\r', '\n'], "_");
        if self.other_errors.len() < CODES_MAX || self.other_errors.contains_key(&code) {
            *self.other_errors.entry(code).or_default() += 1;
        }
    }
}

/// How often each of a few names was counted.
#[derive(Debug, Default)]
pub(super) struct Tally(Vec<(&'static str, u64)>);

impl Tally {
    /// Counts `name`. It is compared by address, because it is always the text in the command table.
    pub(super) fn add(&mut self, name: &'static str) {
        match self.0.iter_mut().find(|(counted, _)| std::ptr::eq(*counted, name)) {
            Some((_, count)) => *count += 1,
            None => self.0.push((name, 1)),
        }
    }

    /// Adds its counts to `sums`.
    pub(super) fn add_to(&self, sums: &mut BTreeMap<&'static str, u64>) {
        for (name, count) in &self.0 {
            *sums.entry(*name).or_default() += count;
        }
    }
}

/// Clients' commands that are merged into MSETs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Joined {
    /// How many SETs without options.
    pub sets: u64,
    /// How many MSETs.
    pub msets: u64,
    /// The number of MSETs sent to shards for them.
    pub given: u64,
}

impl Sum for Joined {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, more| Self {
            sets: sum.sets + more.sets,
            msets: sum.msets + more.msets,
            given: sum.given + more.given,
        })
    }
}

/// The limits of Redis.
const CODE_BYTES_MAX: usize = 31;
const CODES_MAX: usize = 128;
