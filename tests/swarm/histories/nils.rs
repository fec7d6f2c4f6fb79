//! Checks that EXEC answers nil only if a watched key was written.

use std::collections::HashMap;
use std::time::Duration;

use super::flushes::Flush;
use super::history::{Key, Operation, Outcome, Step};

/// An EXEC that answered nil although its connection, and so its watch, was not lost.
#[derive(Clone, Debug)]
pub(crate) struct Nil {
    pub(crate) client: usize,
    pub(crate) watched: Vec<Key>,
    /// When WATCH was sent.
    pub(crate) since: Duration,
    /// When EXEC was answered.
    pub(crate) until: Duration,
}

/// Describes each of `nils` during which no operation in `history` can have written a watched key, a line each.
pub(crate) fn unfounded(history: &[Operation], nils: &[Nil], flushes: &[Flush]) -> Vec<String> {
    let mut writes: HashMap<Key, Vec<(Duration, Duration)>> = HashMap::new();
    for operation in history.iter().filter(|operation| operation.outcome != Outcome::Failed) {
        for step in operation.steps.iter().filter(|step| matches!(step, Step::Append { .. })) {
            writes.entry(step.key()).or_default().push((operation.invoked, operation.ended()));
        }
    }
    let is_founded = |nil: &&Nil| {
        let is_meanwhile = |(invoked, ended): &(Duration, Duration)| *invoked <= nil.until && nil.since <= *ended;
        flushes.iter().any(|flush| flush.overlaps(nil.since, nil.until))
            || nil.watched.iter().any(|key| writes.get(key).is_some_and(|writes| writes.iter().any(is_meanwhile)))
    };
    let tell = |Nil { client, watched, since, until }: &Nil| {
        let [since, until] = [since, until].map(Duration::as_secs_f64);
        format!("EXEC of client {client} answered nil, and none of {watched:?} was written from {since:.6} s to {until:.6} s")
    };
    nils.iter().filter(|nil| !is_founded(nil)).map(tell).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nil_without_a_write_is_reported() {
        let seconds = Duration::from_secs;
        let append = |invoked, completed, outcome| Operation {
            client: 1,
            steps: vec![Step::Append { key: 7, value: 1 }],
            invoked: seconds(invoked),
            completed: seconds(completed),
            outcome,
        };
        let nil = |key| Nil { client: 2, watched: vec![key, 9], since: seconds(10), until: seconds(20) };
        let count = |history: &[Operation], flushes: &[Flush]| unfounded(history, &[nil(7), nil(8)], flushes).len();
        assert_eq!(count(&[append(15, 16, Outcome::Ok)], &[]), 1, "that of the other key");
        assert_eq!(count(&[append(1, 11, Outcome::Committed)], &[]), 1);
        assert_eq!(count(&[append(1, 2, Outcome::Unknown)], &[]), 1, "it may have happened later");
        assert_eq!(count(&[append(1, 9, Outcome::Ok), append(21, 22, Outcome::Ok), append(15, 16, Outcome::Failed)], &[]), 2);
        assert_eq!(count(&[], &[Flush { from: seconds(5), until: seconds(11) }]), 0);
    }
}
