//! The checker's findings as text: each anomaly with its name, its operations, and why each comes before the next.

use std::collections::BTreeMap;
use std::fmt;

use super::explain;
use crate::swarm::histories::history::{Key, Operation, Outcome};

/// How many anomalies of a kind are described; the others are only counted.
const TOLD_MAX: usize = 10;
/// How many operations of an anomaly are described, and how many reasons.
const LINES_MAX: usize = 20;

/// The name of what is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// None of the writes of an operation that took effect is in the final state, or in the last read of each key.
    LostAppend,
    /// One write of an operation that took effect is in the final state, and another is not.
    HalfApplied,
    /// A value is in a list twice.
    DuplicateAppend,
    /// A read saw a value that no operation appended, or that was appended to another key.
    GarbageRead,
    /// A read saw a value of an operation that failed (Adya's G1a).
    AbortedRead,
    /// A read saw a key in the middle of an operation that appends to it several times (G1b).
    IntermediateRead,
    /// Of two reads of a key, neither begins with the other.
    IncompatibleOrders,
    /// An operation contradicts itself. It does not see its own appends, or two of its reads disagree.
    Internal,
    /// Two operations each overwrite the other (G0).
    DirtyWrite,
    /// A cycle of information: each operation saw or overwrote the writes of the one before (G1c).
    CircularFlow,
    /// Two operations read the same version, and each wrote a new version based on it.
    LostUpdate,
    /// A read saw one append of an operation and not another.
    FracturedRead,
    /// Reads that no single state explains (G-single).
    ReadSkew,
    /// Operations that each miss a write of another (G2-item).
    WriteSkew,
    /// A write stands before another that was completed before it was invoked (G0-realtime).
    DirtyWriteInRealTime,
    /// A read saw a write that had not begun, or the like (G1c-realtime).
    CircularFlowInRealTime,
    /// A read missed a write that was completed before the read was invoked (G-single-realtime).
    StaleRead,
    /// Operations that each miss a write of another, in the order of real time (G2-item-realtime).
    WriteSkewInRealTime,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::LostAppend => "lost append",
            Kind::HalfApplied => "half-applied transaction",
            Kind::DuplicateAppend => "duplicate append",
            Kind::GarbageRead => "garbage read",
            Kind::AbortedRead => "aborted read (G1a)",
            Kind::IntermediateRead => "intermediate read (G1b)",
            Kind::IncompatibleOrders => "incompatible orders",
            Kind::Internal => "internal inconsistency",
            Kind::DirtyWrite => "dirty write (G0)",
            Kind::CircularFlow => "circular information flow (G1c)",
            Kind::LostUpdate => "lost update (G-single)",
            Kind::FracturedRead => "fractured read (G-single)",
            Kind::ReadSkew => "read skew (G-single)",
            Kind::WriteSkew => "write skew (G2-item)",
            Kind::DirtyWriteInRealTime => "writes against real time (G0-realtime)",
            Kind::CircularFlowInRealTime => "information against real time (G1c-realtime)",
            Kind::StaleRead => "stale read (G-single-realtime)",
            Kind::WriteSkewInRealTime => "write skew against real time (G2-item-realtime)",
        })
    }
}

/// A behaviour that no strictly serializable store can show.
#[derive(Debug, Clone)]
pub(crate) struct Anomaly {
    /// Its name.
    pub(crate) kind: Kind,
    /// The operations in it, by their place in the history. A cycle has them in its order.
    pub(crate) operations: Vec<usize>,
    /// The operations and the reasons why they are impossible, a line each.
    pub(crate) story: Vec<String>,
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n  {}", self.kind, self.story.join("\n  "))
    }
}

/// The checker's result for a history.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    /// How many operations had each outcome: ok, committed, failed, unknown.
    pub(crate) outcomes: [usize; 4],
    /// The anomalies, at most [`TOLD_MAX`] of each kind.
    pub(crate) anomalies: Vec<Anomaly>,
    /// How many anomalies of each kind there are.
    pub(crate) counts: BTreeMap<Kind, usize>,
}

impl Report {
    /// Whether a strictly serializable store can give these replies.
    pub(crate) fn is_clean(&self) -> bool {
        self.counts.is_empty()
    }

    /// The kinds of the anomalies, each once, in the order of [`Kind`].
    pub(crate) fn kinds(&self) -> Vec<Kind> {
        self.counts.keys().copied().collect()
    }
}

/// A report under construction.
pub(super) struct Findings<'h> {
    history: &'h [Operation],
    pub(super) report: Report,
}

impl<'h> Findings<'h> {
    pub(super) fn new(history: &'h [Operation]) -> Findings<'h> {
        let mut outcomes = [0; 4];
        for operation in history {
            outcomes[operation.outcome as usize] += 1;
        }
        Findings { history, report: Report { outcomes, anomalies: Vec::new(), counts: BTreeMap::new() } }
    }

    /// Adds an anomaly of `operations` that concerns `keys`. Calls `why` for its reasons, a line each, only if it is described.
    pub(super) fn add(&mut self, kind: Kind, operations: &[u32], keys: &[Key], why: impl FnOnce() -> Vec<String>) {
        let count = self.report.counts.entry(kind).or_default();
        *count += 1;
        if *count > TOLD_MAX {
            return;
        }
        let mut distinct: Vec<usize> = Vec::new();
        for number in operations.iter().map(|&number| number as usize) {
            if !distinct.contains(&number) {
                distinct.push(number);
            }
        }
        let mut story = shorten(distinct.iter().map(|&number| explain::operation(self.history, number, keys)).collect());
        story.extend(shorten(why()));
        self.report.anomalies.push(Anomaly { kind, operations: distinct, story });
    }
}

/// Leaves out the middle of a long list of lines.
fn shorten(mut lines: Vec<String>) -> Vec<String> {
    if lines.len() > LINES_MAX {
        let hidden = lines.len() - LINES_MAX;
        lines.splice(LINES_MAX / 2..LINES_MAX / 2 + hidden, [format!("... and {hidden} more ...")]);
    }
    lines
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [ok, committed, failed, unknown] = self.outcomes;
        let total = ok + committed + failed + unknown;
        write!(f, "{total} operations ({ok} ok, {committed} committed, {failed} failed, {unknown} unknown): ")?;
        if self.is_clean() {
            return f.write_str("no anomalies");
        }
        let counts: Vec<String> = self.counts.iter().map(|(kind, count)| format!("{kind}: {count}")).collect();
        write!(f, "{}", counts.join(", "))?;
        for anomaly in &self.anomalies {
            write!(f, "\n\n{anomaly}")?;
        }
        Ok(())
    }
}

// `Report::outcomes` is indexed by `Outcome`.
const _: () = assert!(Outcome::Ok as usize == 0 && Outcome::Unknown as usize == 3);
