//! The figures of a run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

use super::faults;
use super::workload::Kind;
use crate::histories::history::{Operation, Outcome};
use crate::support::Mode;

/// The figures of a run.
pub(super) struct Account {
    pub(super) mode: Mode,
    pub(super) seed: u64,
    /// How long clients ran.
    pub(super) time: Duration,
    pub(super) rounds: usize,
    /// The counts of each kind, indexed by [`Outcome`].
    operations: BTreeMap<Kind, [u64; 4]>,
    /// Transactions that committed on more than one shard.
    pub(super) across_shards: u64,
    /// How often EXEC answered nil, without those after which a watch may have been lost.
    pub(super) nils: usize,
    pub(super) faults: BTreeMap<faults::Kind, u64>,
    /// How often each kind of move happened, and the longest waits in seconds: through weft, and with redis-py's cluster client.
    pub(super) moves: BTreeMap<&'static str, (u64, Vec<f64>)>,
    /// The faults of this round, each with its start and end.
    pub(super) timeline: Vec<String>,
    /// Replies that no strictly serializable store could have given.
    pub(super) anomalies: Vec<String>,
    /// Replies that no server may give.
    pub(super) surprises: Vec<String>,
    /// Records and locks that still existed when all should have been gone.
    pub(super) unresolved: Vec<String>,
    /// For each dead coordinator, the time from its death until its last lock was gone.
    pub(super) recoveries: Vec<Duration>,
    /// The longest duration of an operation, and which operation it was.
    pub(super) longest_stall: (Duration, String),
}

impl Account {
    /// The account of a run that has not begun.
    pub(super) fn new(mode: Mode, seed: u64) -> Self {
        Self {
            mode,
            seed,
            time: Duration::ZERO,
            rounds: 0,
            operations: BTreeMap::new(),
            across_shards: 0,
            nils: 0,
            faults: BTreeMap::new(),
            moves: BTreeMap::new(),
            timeline: Vec::new(),
            anomalies: Vec::new(),
            surprises: Vec::new(),
            unresolved: Vec::new(),
            recoveries: Vec::new(),
            longest_stall: (Duration::ZERO, String::new()),
        }
    }

    /// Counts `operations`, and returns them without their kinds.
    pub(super) fn count<S>(&mut self, operations: Vec<(Kind, Operation<S>)>) -> Vec<Operation<S>> {
        for (kind, operation) in &operations {
            self.operations.entry(*kind).or_default()[operation.outcome as usize] += 1;
            let (invoked, took) = (operation.invoked.as_secs_f64(), operation.completed.saturating_sub(operation.invoked));
            if took > self.longest_stall.0 {
                self.longest_stall = (took, format!("{}, {:?}, sent at {invoked:.3} s", kind.name(), operation.outcome));
            }
        }
        operations.into_iter().map(|(_, operation)| operation).collect()
    }

    /// Counts those of `operations` that are committed transactions over several shards. `shard_of` returns the shard of a key.
    pub(super) fn count_across_shards(&mut self, operations: &[(Kind, Operation)], shard_of: impl Fn(u32) -> usize) {
        for (_, operation) in operations.iter().filter(|(kind, operation)| kind.is_transaction() && operation.happened()) {
            let mut shards = operation.steps.iter().map(|step| shard_of(step.key()));
            let first = shards.next();
            self.across_shards += u64::from(shards.any(|shard| Some(shard) != first));
        }
    }

    /// Whether the checkers found nothing wrong.
    pub(super) fn is_clean(&self) -> bool {
        self.anomalies.is_empty() && self.surprises.is_empty() && self.unresolved.is_empty()
    }

    /// How many operations had this outcome.
    pub(super) fn with_outcome(&self, outcome: Outcome) -> u64 {
        self.operations.values().map(|counts| counts[outcome as usize]).sum()
    }

    /// How many operations of this kind were answered.
    pub(super) fn answered(&self, kind: Kind) -> u64 {
        self.operations.get(&kind).map_or(0, |counts| counts[Outcome::Ok as usize])
    }

    /// The longest time from a coordinator's death until its last lock was gone.
    pub(super) fn slowest_recovery(&self) -> Duration {
        self.recoveries.iter().copied().max().unwrap_or_default()
    }

    /// All figures as JSON.
    pub(super) fn to_json(&self) -> Value {
        let outcomes =
            |counts: &[u64; 4]| -> BTreeMap<_, _> { OUTCOMES.iter().map(|(name, outcome)| (*name, counts[*outcome as usize])).collect() };
        let operations: BTreeMap<_, _> = self.operations.iter().map(|(kind, counts)| (kind.name(), outcomes(counts))).collect();
        let totals: BTreeMap<_, _> = OUTCOMES.iter().map(|(name, outcome)| (*name, self.with_outcome(*outcome))).collect();
        let faults: BTreeMap<_, _> = self.faults.iter().map(|(kind, count)| (kind.name(), *count)).collect();
        json!({
            "mode": self.mode_name(),
            "seed": self.seed,
            "seconds": self.time.as_secs(),
            "rounds": self.rounds,
            "operations": operations,
            "outcomes": totals,
            "transactions_across_shards": self.across_shards,
            "nils_judged": self.nils,
            "faults": faults,
            "moves": self.moves,
            "anomalies": self.anomalies,
            "surprises": self.surprises,
            "unresolved": self.unresolved,
            "recoveries": self.recoveries.len(),
            "slowest_recovery_ms": millis(self.slowest_recovery()),
            "longest_stall_ms": millis(self.longest_stall.0),
        })
    }

    /// `static` or `cluster`.
    pub(super) fn mode_name(&self) -> &'static str {
        match self.mode {
            Mode::Static => "static",
            Mode::Cluster => "cluster",
        }
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} shards, {} s in {} rounds, seed {}", self.mode_name(), self.time.as_secs(), self.rounds, self.seed)?;
        writeln!(f, "  {:<40}{:>10}{:>10}{:>10}{:>10}", "operations", "ok", "committed", "failed", "unknown")?;
        for (kind, counts) in &self.operations {
            write!(f, "  {:<40}", kind.name())?;
            counts.iter().try_for_each(|count| write!(f, "{count:>10}"))?;
            writeln!(f)?;
        }
        write!(f, "  {:<40}", "all")?;
        OUTCOMES.iter().try_for_each(|(_, outcome)| write!(f, "{:>10}", self.with_outcome(*outcome)))?;
        writeln!(f, "\n  {:<40}{:>10}", "transactions over several shards", self.across_shards)?;
        writeln!(f, "  {:<40}{:>10}", "nils of EXEC judged", self.nils)?;
        for (kind, count) in &self.faults {
            writeln!(f, "  {:<40}{count:>10}", kind.name())?;
        }
        writeln!(f, "  {:<40}{:>7} ms", format!("slowest of {} recoveries", self.recoveries.len()), millis(self.slowest_recovery()))?;
        writeln!(f, "  {:<40}{:>7} ms ({})", "longest stall of a client", millis(self.longest_stall.0), self.longest_stall.1)?;
        for (what, list) in [("anomalies", &self.anomalies), ("surprises", &self.surprises), ("unresolved", &self.unresolved)] {
            writeln!(f, "  {what:<40}{:>10}", list.len())?;
            list.iter().try_for_each(|text| writeln!(f, "{text}"))?;
        }
        if self.is_clean() { Ok(()) } else { writeln!(f, "the faults of the last round:\n{}", self.timeline.join("\n")) }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

const OUTCOMES: [(&str, Outcome); 4] =
    [("ok", Outcome::Ok), ("committed", Outcome::Committed), ("failed", Outcome::Failed), ("unknown", Outcome::Unknown)];
