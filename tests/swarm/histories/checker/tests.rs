//! Tests of the checker. In histories known to be bad it must name each anomaly; good ones must pass. The tests also use mutants of good
//! histories, and small ones whose verdict comes from trying all orders.

mod bad;
mod cycles;
mod exhaustive;
mod good;
mod long;
mod random;
mod sets;

use std::time::Duration;

use proptest::prelude::*;

use super::{Kind, Report, check};
use crate::swarm::histories::history::{Key, Operation, Outcome, SET, Step, Value};

const X: Key = 0;
const Y: Key = 1;

/// The time of operations that all run at once.
const ONCE: (u64, u64) = (0, 10);

/// Asserts that the checker finds exactly the anomalies of `kinds` in `history`, and returns its report.
#[track_caller]
fn must_find(history: &[Operation], kinds: &[Kind]) -> Report {
    let report = check(history);
    assert_eq!(report.kinds(), kinds, "{report}\n");
    report
}

#[track_caller]
fn must_pass(history: &[Operation]) {
    must_find(history, &[]);
}

/// An operation from `invoked` to `completed`, in seconds.
fn op(client: usize, (invoked, completed): (u64, u64), steps: &[Step]) -> Operation {
    let (invoked, completed) = (Duration::from_secs(invoked), Duration::from_secs(completed));
    Operation { client, steps: steps.to_vec(), invoked, completed, outcome: Outcome::Ok }
}

/// `operation` with another outcome.
fn but(outcome: Outcome, mut operation: Operation) -> Operation {
    operation.outcome = outcome;
    operation
}

fn append(key: Key, value: Value) -> Step {
    Step::Append { key, value }
}

fn read(key: Key, seen: &[Value]) -> Step {
    Step::Read { key, seen: seen.to_vec() }
}

/// The final read of all keys.
fn finally(lists: &[(Key, &[Value])]) -> Operation {
    let steps: Vec<Step> = lists.iter().map(|(key, seen)| read(*key, seen)).collect();
    op(99, (100_000_000, 100_000_001), &steps)
}

/// The final read of the keys from 0 on.
fn finally_all(lists: &[Vec<Value>]) -> Operation {
    let lists: Vec<(Key, &[Value])> = (0..).zip(lists).map(|(key, list)| (key, &list[..])).collect();
    finally(&lists)
}

/// `history` with a set in place of the list `wanted`: its reads no longer show the order of the values.
fn with_set(history: &[Operation], wanted: Key) -> Vec<Operation> {
    let mut history = history.to_vec();
    for step in history.iter_mut().flat_map(|operation| &mut operation.steps) {
        match step {
            Step::Append { key, .. } if *key == wanted => *key |= SET,
            Step::Read { key, seen } if *key == wanted => {
                *key |= SET;
                seen.sort_unstable();
            }
            _ => {}
        }
    }
    history
}

/// Random outcomes, each with whether an operation of unknown outcome takes effect.
fn outcomes() -> impl Strategy<Value = (Outcome, bool)> {
    let outcome = prop_oneof![
        8 => Just(Outcome::Ok), 1 => Just(Outcome::Committed), 1 => Just(Outcome::Failed), 2 => Just(Outcome::Unknown)
    ];
    (outcome, any::<bool>())
}

/// Whether real time orders `one` before `other`.
fn precedes(one: &Operation, other: &Operation) -> bool {
    one.happened() && one.completed < other.invoked
}

/// Pseudo-random numbers below a bound, the same in each run.
fn random(seed: u64) -> impl FnMut(usize) -> usize {
    let mut random = fastrand::Rng::with_seed(seed);
    move |below| random.usize(..below)
}
