//! The length of a run, and how often things happen in it.

use std::time::Duration;

use super::faults;
use crate::support::{Mode, Setup};

/// The terms of a run.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    pub(super) mode: Mode,
    /// The seed of the random choices of clients and faults.
    pub(super) seed: u64,
    pub(super) clients: usize,
    /// The run ends with the first round that ends after this time.
    pub(super) time: Duration,
    /// After this time, faults stop and the judge checks the round. The round lasts longer if some kind of fault has not happened, or too
    /// few operations were answered.
    pub(super) round: Duration,
    /// The fewest answered operations of a round.
    pub(super) answered_min: u64,
    /// The rough number of operations between two flushes.
    pub(super) flush_every: u64,
    /// The kinds of faults.
    pub(super) faults: Vec<faults::Kind>,
    /// Whether each round has a reshard among faults, and whether it has every kind of [move](super::moves).
    pub(super) reshards: bool,
    pub(super) moves: bool,
    /// The shortest and the longest duration of a fault.
    pub(super) fault_time: (Duration, Duration),
    pub(super) isolation: &'static str,
    pub(super) lease: Duration,
    /// The age at which weft deletes the records of transactions. It exceeds all delays; otherwise a record could be gone while a resolver
    /// still needs it.
    pub(super) record_age: Duration,
}

impl Terms {
    /// A run as part of the test suite.
    pub(super) fn short(mode: Mode) -> Self {
        Self {
            mode,
            seed: fastrand::u64(..),
            clients: 12,
            time: Duration::ZERO,
            round: Duration::from_secs(4),
            answered_min: 1_000,
            flush_every: 900,
            faults: faults::Kind::all(mode),
            reshards: mode == Mode::Static,
            moves: false,
            isolation: "strict",
            fault_time: (Duration::from_millis(50), Duration::from_millis(600)),
            lease: Duration::from_millis(400),
            record_age: Duration::from_secs(6),
        }
    }

    /// A run of `time`.
    pub(super) fn long(mode: Mode, time: Duration) -> Self {
        Self {
            clients: 16,
            moves: true,
            time,
            round: Duration::from_secs(100),
            answered_min: 5_000,
            flush_every: 5_000,
            fault_time: (Duration::from_millis(100), Duration::from_secs(6)),
            lease: Duration::from_secs(2),
            record_age: Duration::from_secs(25),
            ..Self::short(mode)
        }
    }

    /// Adds these terms to a weft's setup.
    pub(super) fn setup(&self, setup: Setup) -> Setup {
        setup
            .set("isolation", self.isolation)
            .set("transactions.lease_ms", self.lease.as_millis())
            .set("sweep.interval_ms", 500)
            .set("sweep.prepared_age_ms", 3 * self.lease.as_millis() / 2)
            .set("sweep.committed_age_ms", self.record_age.as_millis())
            .set("sweep.aborted_age_ms", self.record_age.as_millis())
    }
}
