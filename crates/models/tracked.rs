//! A model check of [`FreeSlots`]: a read without a lock check counts only if its slot had no lock when it ran. Such a read equals one that
//! is checked in the same step, which [`isolation`](super::isolation) explores.
//!
//! One slot moves between this node and another, with its gate. The reading proxy never learns of that, and other proxies lock the slot
//! wherever it is. Tables of different connections share nothing, so one stands for all maps that proxies may have.

use std::collections::VecDeque;

use stateright::{Checker, Model, Property};

use weft_redis::slot::Slot;
use weft_shards::upstream::FreeSlots;

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A read counts if its slot was free when it was sent.
    JudgedWhenSent,
    /// Replies may overtake a push, as they do on another connection or with BCAST.
    PushOvertaken,
    /// The table outlives its connection.
    KeptAfterLoss,
    /// A push without names is ignored.
    FlushIgnored,
    /// The node does not report a gate that arrives with its slot.
    SilentImport,
}

struct Rules(Option<Mutant>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    table: FreeSlots,
    is_elsewhere: bool,
    is_locked: bool,
    is_tracked: bool,
    requests: VecDeque<Act>,
    frames: VecDeque<Frame>,
    /// Whether the slot was locked for the last read that counted.
    counted: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Frame {
    NoGate,
    Reply { was_locked: bool },
    Push(Option<Slot>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Act {
    Ask,
    Read,
    Run,
    Receive,
    EndRest,
    LockOrUnlock,
    Move,
    /// The node's tracking table is full.
    Evict,
    Flush,
    Reconnect,
}

const SLOT: Slot = Slot::FIRST;

impl World {
    fn report(&mut self) {
        if std::mem::take(&mut self.is_tracked) {
            self.frames.push_back(Frame::Push(Some(SLOT)));
        }
    }

    fn run(&mut self, mutant: Option<Mutant>) -> Option<()> {
        let reply = Frame::Reply { was_locked: self.is_locked };
        match self.requests.pop_front()? {
            // MOVED.
            _ if self.is_elsewhere => {}
            Act::Ask => {
                self.is_tracked = true;
                self.frames.extend((!self.is_locked).then_some(Frame::NoGate));
            }
            _ if mutant == Some(Mutant::PushOvertaken) => self.frames.push_front(reply),
            _ => self.frames.push_back(reply),
        }
        Some(())
    }

    fn receive(&mut self, mutant: Option<Mutant>) -> Option<()> {
        match self.frames.pop_front()? {
            Frame::NoGate => self.table.found_free(SLOT),
            Frame::Push(None) if mutant == Some(Mutant::FlushIgnored) => {}
            Frame::Push(slot) => self.table.invalidate(slot),
            Frame::Reply { was_locked } if self.table.is_free(SLOT) || mutant == Some(Mutant::JudgedWhenSent) => {
                self.counted = Some(was_locked)
            }
            Frame::Reply { .. } => {}
        }
        Some(())
    }
}

impl Model for Rules {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, _: &World, acts: &mut Vec<Act>) {
        use Act::*;
        acts.extend([Ask, Read, Run, Receive, EndRest, LockOrUnlock, Move, Evict, Flush, Reconnect]);
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = World { counted: None, ..world.clone() };
        match act {
            Act::Ask => next.requests.push_back(next.table.ask(SLOT).map(|_| act)?),
            Act::Read => next.requests.push_back(next.table.is_free(SLOT).then_some(act)?),
            Act::Run => next.run(self.0)?,
            Act::Receive => next.receive(self.0)?,
            Act::EndRest => next.table.end_rest(),
            Act::LockOrUnlock => next.is_locked ^= true,
            Act::Move => next.is_elsewhere ^= true,
            Act::Evict => next.report(),
            Act::Flush => {
                (next.is_tracked, next.is_locked) = (false, next.is_locked && next.is_elsewhere);
                next.frames.push_back(Frame::Push(None));
            }
            // Requests that have not left go on the new connection.
            Act::Reconnect => (next.is_tracked, next.frames) = Default::default(),
        }
        if act == Act::Reconnect && self.0 != Some(Mutant::KeptAfterLoss) {
            next.table = FreeSlots::default();
        }
        let has_gate = |world: &World| world.is_locked && !world.is_elsewhere;
        if has_gate(world) != has_gate(&next) && (act, self.0) != (Act::Move, Some(Mutant::SilentImport)) {
            next.report();
        }
        (next.requests.len() + next.frames.len() <= 4).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(UNLOCKED, |_, world: &World| world.counted != Some(true)),
            Property::sometimes("a read counts", |_, world: &World| world.counted.is_some()),
        ]
    }
}

const UNLOCKED: &str = "a read counts only if its slot had no lock";

#[test]
fn no_read_of_a_locked_slot_counts_wherever_the_slot_has_been() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    for mutant in [JudgedWhenSent, PushOvertaken, KeptAfterLoss, FlushIgnored, SilentImport] {
        assert!(Rules(Some(mutant)).checker().spawn_bfs().join().discovery(UNLOCKED).is_some(), "{mutant:?}");
    }
}
