//! The checker of keys with a time to live. Transactions set them in pairs, both to the same value.
//!
//! Each key is a register, and each write has a new value. So its reads show when each value was there (Gibbons and Korach, "Testing Shared
//! Memories", 1997). A value that was there at two moments was there all the time between them. A value that was seen to be gone, or
//! replaced, does not come back.
//!
//! The clocks of two shards differ, so one key of a pair may expire before the other. But neither may be missing in a read whose reply
//! comes before the time to live is over, counted from when the transaction was sent. That holds however slow the machine is.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use super::flushes::Flush;
use super::history::{Key, Operation, Outcome, Value};

/// One part of an operation on such keys. `key ^ 1` is the other key of its pair.
#[derive(Clone, Debug)]
pub(crate) enum Access {
    Set { key: Key, value: Value, time: Duration },
    Get { key: Key, seen: Option<Value> },
}

impl Access {
    /// The key of this access.
    pub(crate) fn key(&self) -> Key {
        match self {
            Access::Set { key, .. } | Access::Get { key, .. } => *key,
        }
    }
}

/// What is wrong with a read or a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    FromNowhere,
    HalfOfTransaction,
    GoneTooEarly,
    CameBack,
}

/// A flaw and its description.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) flaw: Flaw,
    story: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keys with a time to live: {:?}: {}", self.flaw, self.story)
    }
}

type Act = Operation<Access>;

/// Finds what is wrong in `history`.
pub(crate) fn check(history: &[Act], flushes: &[Flush]) -> Vec<Finding> {
    let mut writes: HashMap<Key, Vec<Write<'_>>> = HashMap::new();
    for act in history.iter().filter(|act| act.outcome != Outcome::Failed) {
        for access in &act.steps {
            if let Access::Set { key, value, time } = *access {
                writes.entry(key).or_default().push(Write { act, value, time });
            }
        }
    }
    let mut findings = Vec::new();
    let mut stays: BTreeMap<Key, BTreeMap<Value, Stay>> = BTreeMap::new();
    let mut absences: BTreeMap<Key, Vec<Stay>> = BTreeMap::new();
    for (key, writes) in &writes {
        for write in writes.iter().filter(|write| write.act.happened()) {
            stays.entry(*key).or_default().entry(write.value).or_default().add(write.act);
        }
        absences.entry(*key).or_default().extend(flushes.iter().map(|flush| Stay { known: flush.until, last: flush.from }));
    }
    for act in history.iter().filter(|act| act.outcome == Outcome::Ok) {
        for access in &act.steps {
            let Access::Get { key, seen } = *access else { continue };
            match seen {
                Some(value) => stays.entry(key).or_default().entry(value).or_default().add(act),
                None => absences.entry(key).or_default().push(Stay { known: act.completed, last: act.invoked }),
            }
            let writes = writes.get(&key).map_or(&[][..], Vec::as_slice);
            findings.extend(
                flaw(act, key, seen, writes, flushes)
                    .map(|flaw| Finding { flaw, story: format!("key {key}: {:?} by {}", act.steps, act.when()) }),
            );
        }
    }
    for (key, stays) in &stays {
        let absences = absences.get(key).map_or(&[][..], Vec::as_slice);
        for (value, stay) in stays {
            let mut others = stays.iter().filter(|(other, _)| *other != value).map(|(_, other)| other).chain(absences);
            if let Some(other) = others.find(|other| stay.is_interrupted_by(other)) {
                let [known, last] = [stay.known, stay.last].map(|time| time.as_secs_f64());
                let story = format!("{value} was in key {key} at {known:.6} s and at {last:.6} s, and not between them: {other:?}");
                findings.push(Finding { flaw: Flaw::CameBack, story });
            }
        }
    }
    findings
}

/// A value that was set, with its time to live.
struct Write<'h> {
    act: &'h Act,
    value: Value,
    time: Duration,
}

/// The time in which a value, or no value, was seen.
#[derive(Clone, Copy, Debug)]
struct Stay {
    /// The end of the first operation that saw it.
    known: Duration,
    /// The start of the last operation that saw it.
    last: Duration,
}

impl Default for Stay {
    fn default() -> Self {
        Self { known: Duration::MAX, last: Duration::ZERO }
    }
}

impl Stay {
    fn add(&mut self, act: &Act) {
        self.known = self.known.min(act.completed);
        self.last = self.last.max(act.invoked);
    }

    /// Whether `other` was there at some moment between two moments of this one.
    fn is_interrupted_by(&self, other: &Stay) -> bool {
        self.known < self.last && other.known < self.last && self.known < other.last
    }
}

/// What is wrong if `act` has `seen` this in `key`.
fn flaw(act: &Act, key: Key, seen: Option<Value>, writes: &[Write<'_>], flushes: &[Flush]) -> Option<Flaw> {
    let sibling = act.steps.iter().find_map(|access| match access {
        Access::Get { key: other, seen } if *other == key ^ 1 => *seen,
        _ => None,
    });
    if let Some(value) = seen {
        if !writes.iter().any(|write| write.value == value && write.act.invoked <= act.completed) {
            return Some(Flaw::FromNowhere);
        }
        return sibling.is_some_and(|other| other != value).then_some(Flaw::HalfOfTransaction);
    }
    // The same transactions write both keys, so a value seen in the other key was written to this one too.
    let shown = writes.iter().find(|write| Some(write.value) == sibling);
    let answered =
        writes.iter().filter(|write| write.act.happened() && write.act.completed < act.invoked).max_by_key(|write| write.act.invoked);
    let is_there = |before: &Write<'_>| {
        let since = before.act.invoked;
        let may_be_last = |write: &&Write<'_>| write.act.ended() >= since && write.act.invoked <= act.completed;
        let may_be_over = |write: &Write<'_>| write.act.invoked + write.time <= act.completed + CLOCKS_APART;
        !writes.iter().filter(may_be_last).any(may_be_over) && !flushes.iter().any(|flush| flush.overlaps(since, act.completed))
    };
    if shown.is_some_and(is_there) {
        return Some(Flaw::HalfOfTransaction);
    }
    answered.is_some_and(is_there).then_some(Flaw::GoneTooEarly)
}

/// How far the clocks of this process and of a shard may drift apart during the life of a key.
const CLOCKS_APART: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    fn act((invoked, completed): (u64, u64), steps: &[Access]) -> Act {
        let (invoked, completed) = (Duration::from_secs(invoked), Duration::from_secs(completed));
        Operation { client: 0, steps: steps.to_vec(), invoked, completed, outcome: Outcome::Ok }
    }

    fn set(times: (u64, u64), value: Value) -> Act {
        act(times, &[0, 1].map(|key| Access::Set { key, value, time: Duration::from_secs(10) }))
    }

    fn get(times: (u64, u64), seen: [Option<Value>; 2]) -> Act {
        act(times, &[0, 1].map(|key| Access::Get { key, seen: seen[key as usize] }))
    }

    #[track_caller]
    fn must_find(history: &[Act], flaws: &[Flaw]) {
        let findings = check(history, &[Flush { from: Duration::from_secs(100), until: Duration::from_secs(110) }]);
        assert_eq!(findings.iter().map(|finding| finding.flaw).collect::<Vec<_>>(), flaws, "{findings:?}");
    }

    #[test]
    fn a_pair_is_there_until_its_time_is_over() {
        let set = set((0, 1), 1);
        must_find(&[set.clone(), get((2, 3), [Some(1); 2]), get((4, 11), [None, Some(1)]), get((12, 13), [None; 2])], &[]);
        must_find(&[set.clone(), get((2, 3), [None; 2])], &[Flaw::GoneTooEarly; 2]);
        must_find(&[set, get((0, 3), [None, Some(1)])], &[Flaw::HalfOfTransaction]);
    }

    #[test]
    fn a_pair_holds_one_transaction() {
        let sets = [set((0, 5), 1), set((0, 5), 2)];
        must_find(&[&sets[..], &[get((0, 5), [Some(1); 2]), get((6, 7), [Some(2); 2])]].concat(), &[]);
        must_find(&[&sets[..], &[get((0, 5), [Some(1), Some(2)])]].concat(), &[Flaw::HalfOfTransaction; 2]);
    }

    #[test]
    fn a_value_from_before_is_reported() {
        let old = [set((0, 1), 1), set((2, 3), 2)];
        must_find(&[&old[..], &[get((4, 5), [Some(1); 2])]].concat(), &[Flaw::CameBack; 2]);
        let gone = [set((0, 1), 1), get((15, 16), [None; 2])];
        must_find(&[&gone[..], &[get((17, 18), [Some(1); 2])]].concat(), &[Flaw::CameBack; 2]);
        must_find(&[get((0, 1), [Some(1), None])], &[Flaw::FromNowhere]);
        must_find(&[get((0, 1), [Some(1); 2]), set((2, 3), 1)], &[Flaw::FromNowhere; 2]);
    }

    #[test]
    fn a_pair_does_not_outlast_a_flush() {
        must_find(&[set((98, 99), 1), get((105, 106), [None, Some(1)]), get((111, 112), [None; 2])], &[]);
        must_find(&[set((98, 99), 1), get((111, 112), [Some(1); 2])], &[Flaw::CameBack; 2]);
    }
}
