//! The client that sometimes deletes everything, while all others continue.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::{Actor, Kind, Notes, Scene, told};
use crate::histories::flushes::Flush;
use crate::histories::history::Outcome;
use crate::support::{PATIENCE, Reply};

/// Sends FLUSHDB after roughly every `every` answered operations, until the scene is over. A failed flush may have emptied some shards. The
/// client then repeats it until it succeeds, and all these attempts count as one flush.
///
/// It holds `slots` meanwhile, because a flush does not keep transactions out of a slot that moves key by key.
pub(in super::super) fn flush_now_and_then(scene: &Scene<'_>, every: u64, slots: &Mutex<()>, mut rng: Rng) -> (Notes, Vec<Flush>) {
    let mut actor = Actor::new(scene, scene.progress.len());
    let mut flushes = Vec::new();
    let mut next = || every / 2 + rng.u64(..=every / 3);
    let mut due = next();
    while !scene.over.load(Ordering::Relaxed) {
        if scene.progress.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>() < due {
            std::thread::sleep(POLL);
            continue;
        }
        let _still = slots.lock().unwrap();
        let (from, began) = (actor.now(), Instant::now());
        while !actor.flush() {
            assert!(began.elapsed() < 6 * PATIENCE, "no flush succeeds: {:?}", actor.notes.surprises);
        }
        flushes.push(Flush { from, until: actor.now() });
        due = scene.progress.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>() + next();
    }
    (actor.notes, flushes)
}

impl Actor<'_> {
    /// Sends FLUSHDB and returns whether it succeeded.
    fn flush(&mut self) -> bool {
        if self.connection.is_none() {
            self.connection = self.connect(&mut Rng::new());
        }
        let invoked = self.now();
        let reply = self.call(&[vec!["FLUSHDB".to_owned()]]).pop();
        let outcome = match &reply {
            Some(reply) if *reply == Reply::ok() => Outcome::Ok,
            Some(Reply::Error(text)) if told::outcome(text).is_some() => Outcome::Unknown,
            None => Outcome::Unknown,
            Some(other) => {
                self.surprise(&format!("{other:?} to FLUSHDB"));
                Outcome::Unknown
            }
        };
        self.note(Kind::Flush, Vec::new(), invoked, outcome);
        outcome == Outcome::Ok
    }
}

const POLL: Duration = Duration::from_millis(5);
