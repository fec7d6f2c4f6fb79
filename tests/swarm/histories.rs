//! Long histories, which need no search because every value is written once.
//!
//! Clients append to keys of every type, and read them with every kind of command. They also pass elements through queues, and set keys
//! that expire. They record a [`history`], which [`flushes`] cuts into parts. In these, [`checker`] looks for replies that no strictly
//! serializable store could have given. [`queues`], [`expiry`] and [`nils`] check what appends and reads cannot show.

mod backups;
mod checker;
mod client;
mod expiry;
mod flushes;
pub(crate) mod history;
mod judge;
mod keys;
mod nils;
mod queues;
pub(crate) mod workload;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use crate::swarm::finding::{Finding, Kind};
use crate::swarm::rig::Rig;
use crate::swarm::stage::Stage;
use crate::swarm::tally::{Count, Tally};
use client::{Notes, Scene};
use flushes::Flush;
use judge::Judge;
use keys::Keys;

/// What the clients of a round have recorded.
pub(crate) struct Record {
    keys: Keys,
    /// The notes of each client, and then those of the flusher.
    notes: Vec<Notes>,
    flushes: Vec<Flush>,
    end: Duration,
}

/// Runs the clients of a round.
pub(crate) fn play(stage: &Stage<'_>) -> Record {
    let (keys, mut rng) = (Keys::new(), stage.world.dice("histories", stage.round));
    let progress: Vec<AtomicU64> = (0..rng.usize(8..=16)).map(|_| AtomicU64::new(0)).collect();
    let scene = &Scene { stage, keys: &keys, progress: &progress };
    let (notes, flushes) = std::thread::scope(|scope| {
        let start = |number| {
            let rng = rng.fork();
            scope.spawn(move || client::run(scene, number, rng))
        };
        let clients: Vec<_> = (0..progress.len()).map(start).collect();
        let (flusher, flushes) = client::flush_now_and_then(scene);
        (clients.into_iter().map(|client| client.join().expect("a client does not fail")).chain([flusher]).collect(), flushes)
    });
    Record { keys, notes, flushes, end: stage.now() }
}

/// Reads the final data when weft has released its locks, and checks `record`.
pub(crate) fn judge(record: Record, rig: &mut Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
    rig.settle()?;
    let mut saved = Vec::new();
    for backup in std::mem::take(&mut rig.backups) {
        tally.count(Count::Restored, usize::from(!record.flushes.iter().any(|flush| flush.overlaps(backup.from, backup.until))));
        saved.push(backups::read(backup, &record)?);
    }
    let wrong = Judge::new(&rig.servers, &record.keys, record.end, record.notes.len()).judge(record.notes, saved, &record.flushes, tally);
    if wrong.is_empty() { Ok(()) } else { Err(Finding::new(Kind::Unexplained, "a history", wrong[..wrong.len().min(10)].join("\n"))) }
}
