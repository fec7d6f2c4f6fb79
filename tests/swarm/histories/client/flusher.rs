//! The client that deletes everything when an event asks for that, while all others continue.

use fastrand::Rng;

use super::{Actor, Kind, Notes, Scene};
use crate::support::{PATIENCE, Reply};
use crate::swarm::finding::{self, Finding};
use crate::swarm::histories::flushes::Flush;
use crate::swarm::histories::history::Outcome;
use crate::swarm::told;

/// Sends FLUSHDB for each such event. A failed flush may have emptied some shards. The client then repeats it until it succeeds, and all
/// these attempts count as one flush.
pub(in super::super) fn flush_now_and_then(scene: &Scene<'_>) -> (Notes, Vec<Flush>) {
    let (stage, mut actor) = (scene.stage, Actor::new(scene, scene.progress.len()));
    let mut flushes = Vec::new();
    while stage.next_flush() {
        let _still = stage.moved.lock().unwrap();
        let from = actor.now();
        while !actor.flush() && !stage.is_spoilt() {
            if actor.now() > from + 6 * PATIENCE {
                stage.report(Finding::new(finding::Kind::Late, "no flush succeeds", actor.notes.surprises.join("\n")));
            }
            std::thread::sleep(crate::swarm::stage::RETRY);
        }
        flushes.push(Flush { from, until: actor.now() });
    }
    (actor.notes, flushes)
}

impl Actor<'_> {
    /// Sends FLUSHDB and returns whether it succeeded.
    fn flush(&mut self) -> bool {
        if self.connection.is_none() {
            self.connect(&mut Rng::new());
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
