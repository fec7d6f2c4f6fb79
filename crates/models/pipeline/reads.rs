//! A model check of the reads that keep their order with a held group although they take no lock.
//!
//! A connection sends five requests, each with its own key and shard. The first is a read on the direct route. The others form a group: a
//! write, a read, a write and a read. Another client uses two of the keys in the opposite order, with or without holding them first. It
//! writes what the connection reads, and reads what that writes.
//!
//! One server could produce any outcome but this: the connection comes first at its later key, and second at its earlier one.

use stateright::{Checker, Model, Property};

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// The validation does not notice that a key has changed.
    NoWatch,
    /// It does not notice another client's lock.
    NoLockCheck,
    /// It begins before the group has all of its locks.
    ValidatesBeforeLocks,
    /// It begins before all shards have answered the group's reads.
    ValidatesBeforeReads,
    /// It begins before the direct route has answered the earlier read.
    ValidatesBeforeFastPath,
    /// The writes do not wait for it.
    WritesBeforeValidation,
}

struct Rules(Option<Mutant>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    Waiting,
    Locked,
    Watched,
    Done,
}

/// A key, and the connection's request for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Key {
    stage: Stage,
    is_locked_by_other: bool,
    is_used_by_other: bool,
    /// The request has run after that of the other client.
    came_second: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    keys: [Key; 5],
    /// The keys of the other client, in its order.
    other: [usize; 2],
    /// The group has released its locks and dropped its reads. The remaining requests run one by one.
    has_given_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    /// The request for this key takes its next step.
    Advance(usize),
    GiveUp,
    OtherLocks,
    OtherRuns(usize),
}

const FAST_READ: usize = 0;
const WRITES: [usize; 2] = [1, 3];
const READS: [usize; 2] = [2, 4];

impl Key {
    fn run(&mut self, stage: Stage) {
        self.came_second = self.is_used_by_other;
        self.stage = stage;
    }
}

impl World {
    fn have_begun(&self, numbers: &[usize]) -> bool {
        numbers.iter().all(|number| self.keys[*number].stage != Stage::Waiting)
    }

    fn is_validated(&self) -> bool {
        READS.iter().all(|number| self.keys[*number].stage == Stage::Done)
    }

    fn is_over(&self) -> bool {
        self.keys.iter().all(|key| key.stage == Stage::Done)
    }

    fn is_open_to_other(&self, number: usize) -> bool {
        self.keys[number].stage != Stage::Locked && !self.keys[number].is_used_by_other
    }

    fn give_up(&mut self) {
        self.has_given_up = true;
        for (number, key) in self.keys.iter_mut().enumerate() {
            if READS.contains(&number) || key.stage == Stage::Locked {
                key.stage = Stage::Waiting;
            }
        }
    }
}

impl Rules {
    fn has(&self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }

    fn may_validate(&self, world: &World) -> bool {
        (world.have_begun(&WRITES) || self.has(Mutant::ValidatesBeforeLocks))
            && (world.have_begun(&READS) || self.has(Mutant::ValidatesBeforeReads))
            && (world.have_begun(&[FAST_READ]) || self.has(Mutant::ValidatesBeforeFastPath))
    }

    /// The key `number` after the next step of its request, if that can happen now.
    fn advance(&self, world: &World, number: usize) -> Option<Key> {
        let mut key = world.keys[number];
        let is_free = !key.is_locked_by_other;
        let is_next = world.keys[..number].iter().all(|earlier| earlier.stage == Stage::Done);
        let runs_alone = number == FAST_READ || world.has_given_up;
        let is_unchanged = key.came_second == key.is_used_by_other || self.has(Mutant::NoWatch);
        let is_valid = is_unchanged && (is_free || self.has(Mutant::NoLockCheck));
        let is_validated = world.is_validated() || self.has(Mutant::WritesBeforeValidation);
        match key.stage {
            Stage::Waiting if runs_alone && is_next && is_free => key.run(Stage::Done),
            Stage::Waiting if !runs_alone && READS.contains(&number) => key.run(Stage::Watched),
            Stage::Waiting if !runs_alone && is_free => key.stage = Stage::Locked,
            Stage::Watched if self.may_validate(world) && is_valid => key.stage = Stage::Done,
            Stage::Locked if world.have_begun(&WRITES) && world.have_begun(&[FAST_READ]) && is_validated => key.run(Stage::Done),
            _ => return None,
        }
        Some(key)
    }
}

impl Model for Rules {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let pairs = (0..5).flat_map(|later| (0..later).map(move |earlier| [later, earlier]));
        pairs.map(|other| World { keys: Default::default(), other, has_given_up: false }).collect()
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        acts.extend((0..world.keys.len()).map(Act::Advance));
        if !world.has_given_up && !world.is_validated() {
            acts.push(Act::GiveUp);
        }
        let [first, second] = world.other;
        if world.is_open_to_other(first) {
            acts.push(Act::OtherRuns(first));
        }
        if world.is_open_to_other(second) {
            if world.is_open_to_other(first) {
                acts.push(Act::OtherLocks);
            }
            if world.keys[first].is_used_by_other || world.keys[first].is_locked_by_other {
                acts.push(Act::OtherRuns(second));
            }
        }
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        match act {
            Act::Advance(number) => next.keys[number] = self.advance(world, number)?,
            Act::GiveUp => next.give_up(),
            Act::OtherLocks => {
                for number in world.other {
                    next.keys[number].is_locked_by_other = true;
                }
            }
            Act::OtherRuns(number) => next.keys[number] = Key { is_locked_by_other: false, is_used_by_other: true, ..world.keys[number] },
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDER, |_, world: &World| {
                let [later, earlier] = world.other.map(|number| world.keys[number]);
                !world.is_over() || later.came_second || !earlier.came_second
            }),
            Property::sometimes("the snapshot counts", |_, world: &World| world.is_over() && !world.has_given_up),
            Property::sometimes("all run after a failed snapshot", |_, world: &World| world.is_over() && world.has_given_up),
        ]
    }
}

const ORDER: &str = "both clients keep their order";

#[test]
fn reads_without_locks_keep_their_order() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    for mutant in [NoWatch, NoLockCheck, ValidatesBeforeLocks, ValidatesBeforeReads, ValidatesBeforeFastPath, WritesBeforeValidation] {
        assert!(Rules(Some(mutant)).checker().spawn_bfs().join().discovery(ORDER).is_some(), "{mutant:?}");
    }
}
