//! The record of clients' operations: list-append histories (Kingsbury and Alvaro, "Elle", VLDB 2020).
//!
//! Every key holds a list, and every append has a value that no other append of the history has. So a read shows not only the values but
//! also the order in which they were written. The order of a key's versions needs no guess. A read of a [set](SET) shows only which values
//! were there. Several reads together then show the order, as far as they saw the set grow.

use std::time::Duration;

/// A key of the history. The generator chooses its name and type on the shards.
pub(crate) type Key = u32;

/// The bit of a [`Key`] whose reads do not show the order of its values.
pub(crate) const SET: Key = 1 << 31;

/// An appended value: unique in its history.
pub(crate) type Value = u64;

/// One part of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Appends `value` to `key`.
    Append { key: Key, value: Value },
    /// Reads all of `key`. `seen` is known only if the operation's [`Outcome`] is [`Outcome::Ok`].
    Read { key: Key, seen: Vec<Value> },
}

/// The outcome of an operation, as its client knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It happened, and its reads were answered.
    Ok,
    /// It happened, and every operation after its completion sees it; its reads were not answered. This is `TXNPENDING`: some shard still
    /// has to write, under locks that no reader passes.
    Committed,
    /// It did not happen and never will (EXEC answered nil, `LOCKWAIT`, `TXNREFUSED` ...).
    Failed,
    /// The client was not told (the connection broke, `UNKNOWN`, `TXNUNKNOWN`). It may have happened, may happen later, or never.
    Unknown,
}

/// An operation of one client: a plain command, a snapshot read, or a transaction. A correct store runs it atomically as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Operation<S = Step> {
    /// The client, which has one operation at a time.
    pub(crate) client: usize,
    /// The steps, in the order in which they took effect.
    pub(crate) steps: Vec<S>,
    /// When it was sent, since the start of the history. All clients share the machine's clock.
    pub(crate) invoked: Duration,
    /// When its outcome was known. Real time orders only known outcomes: an operation of unknown outcome never ends.
    pub(crate) completed: Duration,
    pub(crate) outcome: Outcome,
}

impl Step {
    /// The key of this step.
    pub(crate) fn key(&self) -> Key {
        match self {
            Step::Append { key, .. } | Step::Read { key, .. } => *key,
        }
    }
}

impl<S> Operation<S> {
    /// Whether it certainly happened.
    pub(crate) fn happened(&self) -> bool {
        matches!(self.outcome, Outcome::Ok | Outcome::Committed)
    }

    /// Its client, its time and its outcome, as text.
    pub(crate) fn when(&self) -> String {
        let [invoked, completed] = [self.invoked, self.completed].map(|time| time.as_secs_f64());
        format!("client {}, {invoked:.6} s to {completed:.6} s, {:?}", self.client, self.outcome)
    }

    /// The latest time at which it took effect; unbounded if its outcome is unknown.
    pub(crate) fn ended(&self) -> Duration {
        if self.outcome == Outcome::Unknown { Duration::MAX } else { self.completed }
    }
}

impl Operation {
    /// Whether one of its reads of `wanted` saw `value`.
    pub(crate) fn sees(&self, wanted: Key, value: Value) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Read { key, seen } if *key == wanted && seen.contains(&value)))
    }

    /// Whether one of its reads saw an append of `other`.
    pub(crate) fn sees_part_of(&self, other: &Operation) -> bool {
        other.steps.iter().any(|step| matches!(step, Step::Append { key, value } if self.sees(*key, *value)))
    }
}
