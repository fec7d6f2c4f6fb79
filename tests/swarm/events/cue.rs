//! The moments at which events happen, and the keys and shards that are busy then.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use weft_redis::slot::Slot;

use super::Conductor;
use crate::support::{Fault, FaultProxy, Way};
use crate::swarm::stage::Interlude;
use crate::swarm::world::Feature::{Histories, Keyspace, Watches};

/// Something that stands still until this is dropped.
pub(super) enum Hold<'a> {
    /// A client between WATCH and EXEC, with its watched keys.
    Client(&'a Interlude, Vec<Vec<u8>>),
    /// Bytes on this wire. A thread lets them go after [`HOLD_MAX`], since an event may need them: replicas use the wires too.
    Bytes(usize, Sender<()>, Option<JoinHandle<()>>),
}

impl Hold<'_> {
    pub(super) fn wire(&self) -> Option<usize> {
        if let Self::Bytes(wire, ..) = self { Some(*wire) } else { None }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        match self {
            Self::Client(interlude, _) => interlude.end(),
            Self::Bytes(_, release, thread) => {
                let _ = release.send(());
                drop(thread.take().map(JoinHandle::join));
            }
        }
    }
}

impl<'a> Conductor<'a, '_> {
    /// Lets go what stands still, and waits for the next moment.
    pub(super) fn cue(&mut self) {
        self.hold = None;
        match self.rng.u8(..10) {
            0..4 if self.stage.world.has_any(&[Watches, Keyspace, Histories]) => {
                self.hold = self.stage.interlude.begin(CUE_MAX).map(|keys| Hold::Client(&self.stage.interlude, keys));
                if self.hold.is_some() {
                    self.note("a client stands still");
                }
            }
            0..9 if !self.stage.world.is_faultless() && !self.stage.world.has_network() => self.hold = self.hold_step(),
            _ => sleep(Duration::from_millis(self.rng.u64(..30))),
        }
    }

    /// Holds one of the next requests or replies, on whichever wire it comes first.
    fn hold_step(&mut self) -> Option<Hold<'a>> {
        let wires = Arc::clone(&self.rig.servers.wires);
        let (way, patterns) = self.rng.choice(STEPS).unwrap();
        let passes = self.rng.usize(..4);
        wires.iter().for_each(|wire| wire.set_any_after(passes, way, patterns, Fault::Hold));
        wait(|| wires.iter().any(FaultProxy::has_sprung));
        let sprung = wires.iter().position(FaultProxy::has_sprung);
        for (_, wire) in wires.iter().enumerate().filter(|(index, _)| Some(*index) != sprung) {
            wire.disarm();
            wire.release();
        }
        let (wire, (release, released)) = (sprung?, channel());
        self.note(&format!("wire {wire} holds {way:?} with {patterns:?}"));
        let holds = Arc::clone(&self.stage.holds);
        let shard = wire % self.stage.world.shards();
        let start = self.stage.now();
        let began = Instant::now();
        let thread = std::thread::spawn(move || {
            let _ = released.recv_timeout(HOLD_MAX);
            wires[wire].release();
            holds.lock().unwrap().push((shard, start..start + began.elapsed()));
        });
        Some(Hold::Bytes(wire, release, Some(thread)))
    }

    /// Mostly the shard whose wire holds something.
    pub(super) fn pick_shard(&mut self) -> usize {
        let (any, is_held) = (self.rng.usize(..), self.rng.u8(..4) > 0);
        self.hold.as_ref().and_then(Hold::wire).filter(|_| is_held).unwrap_or(any) % self.stage.world.shards()
    }

    /// A slot of a cluster that is in use: that of a watched key, one with a lock, or that of any key of the clients.
    pub(super) fn pick_busy_slot(&mut self) -> Option<Slot> {
        let mut keys = match &self.hold {
            Some(Hold::Client(_, keys)) => keys.clone(),
            _ => self.rig.servers.keys("__weft:*}g").into_iter().map(|(_, lock_set)| lock_set).collect(),
        };
        if keys.is_empty() || self.rng.u8(..5) == 0 {
            keys = self.stage.keys.lock().unwrap().clone();
        }
        self.rng.choice(keys).map(|key| Slot::of(&key))
    }
}

/// Whether `condition` comes true within [`CUE_MAX`].
pub(super) fn wait(mut condition: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !condition() {
        if began.elapsed() > CUE_MAX {
            return false;
        }
        sleep(Duration::from_millis(1));
    }
    true
}

/// What a wire waits for: anything, a request that names a record or a lock, or the reply to prepare or commit.
const STEPS: [(Way, &[&str]); 8] = [
    (Way::Requests, &["\r\n"]),
    (Way::Replies, &["\r\n"]),
    (Way::Requests, &["__weft:t:", "}t:"]),
    (Way::Requests, &["__weft:t:", "}t:"]),
    (Way::Requests, &["__weft:x:", "}x:"]),
    (Way::Replies, &["prepared", ":1\r\n$"]),
    (Way::Replies, &["prepared"]),
    (Way::Replies, &["committed", "+OK\r\n:1\r\n:1\r\n"]),
];

/// An event waits so long for its moment, and then happens anyway.
const CUE_MAX: Duration = Duration::from_millis(250);
const HOLD_MAX: Duration = Duration::from_millis(1_200);
