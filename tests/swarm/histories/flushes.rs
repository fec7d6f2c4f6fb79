//! Flushes cut a history into parts. Each part begins with empty keys.
//!
//! A write that was completed before a flush began is gone when the flush is over. A later part does not contain it, so the checker finds
//! such a value there as one without an append. A transaction that ran at the same time as a flush is in one part or in the other, as a
//! whole. Its reads are not checked: during a flush, one shard may be empty and the next not yet.

use std::collections::HashMap;
use std::time::Duration;

use super::history::{Operation, Outcome, Step, Value};

/// The time of a flush. At its end, all keys are gone.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flush {
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

impl Flush {
    /// Whether the flush ran at some moment between these two.
    pub(crate) fn overlaps(&self, from: Duration, until: Duration) -> bool {
        self.from <= until && from <= self.until
    }
}

/// The parts of `history` before, between and after `flushes`. An operation that may stand on either side of a flush is in both parts, with
/// unknown outcome, unless some read shows its place.
pub(crate) fn split(history: Vec<Operation>, flushes: &[Flush]) -> Vec<Vec<Operation>> {
    let parts_of = |operation: &Operation| {
        let first = flushes.partition_point(|flush| flush.until < operation.invoked);
        (first, flushes.partition_point(|flush| flush.from <= operation.ended()).max(first))
    };
    let mut seen: HashMap<Value, usize> = HashMap::new();
    for operation in history.iter().filter(|operation| operation.outcome == Outcome::Ok) {
        let (first, last) = parts_of(operation);
        for step in operation.steps.iter().filter(|_| first == last) {
            let Step::Read { seen: values, .. } = step else { continue };
            for value in values {
                seen.entry(*value).and_modify(|part| *part = first.min(*part)).or_insert(first);
            }
        }
    }
    let mut parts = vec![Vec::new(); flushes.len() + 1];
    for mut operation in history {
        let (first, last) = parts_of(&operation);
        if first == last {
            parts[first].push(operation);
            continue;
        }
        if operation.outcome != Outcome::Failed {
            operation.outcome = Outcome::Unknown;
        }
        let seen_in = |step: &Step| if let Step::Append { value, .. } = step { seen.get(value).copied() } else { None };
        match operation.steps.iter().filter_map(seen_in).min() {
            Some(part) if (first..=last).contains(&part) => parts[part].push(operation),
            _ => parts[first..=last].iter_mut().for_each(|part| part.push(operation.clone())),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::histories::checker::{Kind, check};

    const FLUSH: Flush = Flush { from: Duration::from_secs(10), until: Duration::from_secs(20) };

    fn op((invoked, completed): (u64, u64), steps: &[Step]) -> Operation {
        let (invoked, completed) = (Duration::from_secs(invoked), Duration::from_secs(completed));
        Operation { client: 0, steps: steps.to_vec(), invoked, completed, outcome: Outcome::Ok }
    }

    fn transaction(times: (u64, u64)) -> Operation {
        op(times, &[Step::Append { key: 0, value: 1 }, Step::Append { key: 1, value: 2 }])
    }

    fn reads(times: (u64, u64), first: &[Value], second: &[Value]) -> Operation {
        op(times, &[Step::Read { key: 0, seen: first.to_vec() }, Step::Read { key: 1, seen: second.to_vec() }])
    }

    #[track_caller]
    fn must_find(history: &[Operation], kinds: &[Kind]) {
        let found: Vec<Kind> = split(history.to_vec(), &[FLUSH]).iter().flat_map(|part| check(part).kinds()).collect();
        assert_eq!(found, kinds);
    }

    #[test]
    fn a_flush_takes_what_was_answered_before_it() {
        let before = [transaction((1, 2)), reads((3, 4), &[1], &[2])];
        must_find(&[&before[..], &[reads((12, 13), &[], &[2]), reads((30, 31), &[], &[])]].concat(), &[]);
        must_find(&[&before[..], &[reads((30, 31), &[1], &[2])]].concat(), &[Kind::GarbageRead]);
    }

    #[test]
    fn what_was_seen_before_a_flush_and_after_it_has_survived() {
        let at_once = [transaction((5, 15)), reads((6, 7), &[1], &[2])];
        must_find(&[&at_once[..], &[reads((30, 31), &[], &[])]].concat(), &[]);
        must_find(&[&at_once[..], &[reads((30, 31), &[1], &[2])]].concat(), &[Kind::GarbageRead]);
    }

    #[test]
    fn a_flush_takes_no_part_of_a_transaction() {
        must_find(&[transaction((5, 15)), reads((30, 31), &[1], &[2])], &[]);
        must_find(&[transaction((5, 15)), reads((30, 31), &[], &[])], &[]);
        must_find(&[transaction((5, 15)), reads((30, 31), &[1], &[])], &[Kind::HalfApplied]);
        must_find(&[transaction((21, 22)), reads((30, 31), &[], &[])], &[Kind::LostAppend]);
    }
}
