//! Counts by command, and what corrects the shards' own counts of calls, for INFO.

use std::collections::BTreeMap;
use std::iter::Sum;

/// Corrections to the shards' own counts, by the names of the commands.
#[derive(Debug, Default)]
pub(super) struct Calls {
    pub(super) made: Tally,
    pub(super) tried: Tally,
    pub(super) joined: Joined,
    pub(super) discarded: DiscardedErrors,
}

/// Errors of runs on copies that no client has got, by their codes.
#[derive(Debug, Default)]
pub(super) struct DiscardedErrors(BTreeMap<Vec<u8>, u64>);

impl DiscardedErrors {
    /// A server counts no more codes either.
    const CODES_MAX: usize = 128;

    pub(super) fn add(&mut self, code: &[u8]) {
        if self.0.len() < Self::CODES_MAX || self.0.contains_key(code) {
            *self.0.entry(code.to_vec()).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, code: &[u8]) {
        let Some(count) = self.0.get_mut(code) else { return };
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.0.remove(code);
        }
    }

    /// The shards' `count` of `code` without these errors. A shard that restarts forgets its count, so an excess is written off.
    pub(super) fn subtract_from(&mut self, code: &[u8], count: u64) -> u64 {
        let Some(discarded) = self.0.get_mut(code) else { return count };
        *discarded = count.min(*discarded);
        count - *discarded
    }
}

/// The code under which a server counts `reply`. `None` unless that is an error with a code of its own.
pub(super) fn error_code(reply: &[u8]) -> Option<&[u8]> {
    const CODE_BYTES_MAX: usize = 32;
    let text = reply.strip_prefix(b"-")?;
    let end = text.iter().take(CODE_BYTES_MAX).position(|byte| *byte == b' ')?;
    Some(&text[..end])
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
