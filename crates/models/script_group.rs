//! A model check of the groups of scripts (protocol §9): each call is applied at most once, and is told the truth about that.
//!
//! Three clients of one proxy call a script that increments a common key, and answers its new value. The last call also increments a key
//! of its own. Another proxy increments either key while it is not locked. A group may lose its hold, be refused, find a member unfit, or
//! lose the answer to its commit.
//!
//! The model stands in for `crates/txn/src/hold/group.rs`, and runs none of its code. A hold and a commit are one step each here, which
//! `isolation` justifies.

use stateright::{Checker, Model, Property};

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A call joins a group that has its locks already.
    JoinsAfterStart,
    /// The group locks only the keys of its first member.
    LocksOfFirstMember,
    /// Members get their replies from the run, before the commit.
    AnswersBeforeCommit,
    /// The group commits although it has lost its locks.
    HoldUnchecked,
    /// The group commits the run from which an unfit member has left.
    KeepsRunOfUnfit,
    /// Members try again after a commit whose answer was lost.
    RepeatsUnknown,
}

struct Rules(Option<Mutant>);

const CALLS: usize = 3;
const COMMON: usize = 0;
const OWN: usize = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    Unsent,
    Waiting,
    InGroup,
    Answered(u8),
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Call {
    stage: Stage,
    /// The common key's value when its client sent it.
    value_at_start: u8,
    applied: u8,
}

/// The group that has its locks, or has lost them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Group {
    members: Vec<usize>,
    /// The copies of both keys, once they are fetched.
    copies: Option<[u8; 2]>,
    /// The members that have run on those copies.
    run: Option<Vec<usize>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    calls: [Call; CALLS],
    group: Option<Group>,
    values: [u8; 2],
    is_locked: [bool; 2],
    /// How often the other proxy has incremented each key.
    rival_writes: [u8; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Send(usize),
    /// So many of the waiting calls take a hold. Fewer than all are a part of a group that has failed.
    Hold(usize),
    Fetch,
    Run,
    Evict(usize),
    Commit {
        is_answered: bool,
    },
    Refuse,
    LoseHold,
    RivalWrites(usize),
}

fn keys_of(call: usize) -> &'static [usize] {
    if call == CALLS - 1 { &[COMMON, OWN] } else { &[COMMON] }
}

impl World {
    fn waiting(&self) -> Vec<usize> {
        (0..CALLS).filter(|call| self.calls[*call].stage == Stage::Waiting).collect()
    }

    /// Ends the group. Its members that are not answered wait again.
    fn dissolve(&mut self) {
        self.group = None;
        self.is_locked = [false; 2];
        for call in &mut self.calls {
            if call.stage == Stage::InGroup {
                call.stage = Stage::Waiting;
            }
        }
    }

    /// Gives each member the value that it has left in the run.
    fn answer(&mut self, group: &Group) {
        let (Some(copies), Some(run)) = (group.copies, &group.run) else { return };
        for (value, call) in (copies[COMMON] + 1..).zip(run) {
            if group.members.contains(call) {
                self.calls[*call].stage = Stage::Answered(value);
            }
        }
    }
}

impl Rules {
    fn lacks(&self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }

    fn commit(&self, world: &mut World, group: &Group, is_answered: bool) -> Option<()> {
        let mut copies = group.copies?;
        let run = group.run.as_ref()?;
        if !world.is_locked[COMMON] && !self.lacks(Mutant::HoldUnchecked) {
            return None;
        }
        for call in run {
            world.calls[*call].applied += 1;
            for key in keys_of(*call) {
                copies[*key] += 1;
                world.values[*key] = copies[*key];
            }
        }
        if is_answered {
            world.answer(group);
        } else if !self.lacks(Mutant::RepeatsUnknown) {
            for call in &group.members {
                world.calls[*call].stage = Stage::Unknown;
            }
        }
        world.dissolve();
        Some(())
    }
}

impl Model for Rules {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        // A mutant may repeat a call for ever.
        if world.calls.iter().any(|call| call.applied > 1) {
            return;
        }
        actions.extend((0..CALLS).filter(|call| world.calls[*call].stage == Stage::Unsent).map(Action::Send));
        actions.extend(
            [COMMON, OWN].into_iter().filter(|key| !world.is_locked[*key] && world.rival_writes[*key] == 0).map(Action::RivalWrites),
        );
        let Some(group) = &world.group else { return actions.extend((1..=world.waiting().len()).map(Action::Hold)) };
        actions.extend([Action::Refuse, Action::LoseHold]);
        if group.copies.is_none() {
            actions.push(Action::Fetch);
        } else if group.run.is_none() {
            actions.push(Action::Run);
        } else {
            actions.extend([true, false].map(|is_answered| Action::Commit { is_answered }));
            actions.extend(group.members.iter().copied().map(Action::Evict));
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut world = world.clone();
        match action {
            Action::Send(call) => {
                world.calls[call] = Call { stage: Stage::Waiting, value_at_start: world.values[COMMON], applied: 0 };
                if let Some(group) = world.group.as_mut().filter(|group| group.run.is_none() && self.lacks(Mutant::JoinsAfterStart)) {
                    group.members.push(call);
                    world.calls[call].stage = Stage::InGroup;
                }
            }
            Action::Hold(count) => {
                let members = world.waiting()[..count].to_vec();
                let lockers = if self.lacks(Mutant::LocksOfFirstMember) { 1 } else { count };
                for key in members[..lockers].iter().flat_map(|call| keys_of(*call)) {
                    world.is_locked[*key] = true;
                }
                for call in &members {
                    world.calls[*call].stage = Stage::InGroup;
                }
                world.group = Some(Group { members, copies: None, run: None });
            }
            Action::Fetch => world.group.as_mut()?.copies = Some(world.values),
            Action::Run => {
                let group = world.group.as_mut()?;
                group.run = Some(group.members.clone());
                if self.lacks(Mutant::AnswersBeforeCommit) {
                    let group = group.clone();
                    world.answer(&group);
                }
            }
            Action::Evict(call) if self.lacks(Mutant::KeepsRunOfUnfit) => {
                world.group.as_mut()?.members.retain(|member| *member != call);
                world.calls[call].stage = Stage::Waiting;
            }
            Action::Evict(_) | Action::Refuse => world.dissolve(),
            Action::Commit { is_answered } => {
                let group = world.group.clone()?;
                self.commit(&mut world, &group, is_answered)?;
            }
            Action::LoseHold => world.is_locked = [false; 2],
            Action::RivalWrites(key) => {
                world.values[key] += 1;
                world.rival_writes[key] += 1;
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(AT_MOST_ONCE, |_, world: &World| world.calls.iter().all(|call| call.applied <= 1)),
            Property::always(NO_LOST_WRITE, |_, world: &World| {
                [COMMON, OWN].into_iter().all(|key| {
                    let writers = (0..CALLS).filter(|call| keys_of(*call).contains(&key));
                    world.values[key] == world.rival_writes[key] + writers.map(|call| world.calls[call].applied).sum::<u8>()
                })
            }),
            Property::always(TRUE_REPLIES, |_, world: &World| {
                world.calls.iter().all(|call| match call.stage {
                    Stage::Answered(value) => call.applied == 1 && call.value_at_start < value && value <= world.values[COMMON],
                    _ => true,
                })
            }),
            Property::sometimes("all calls are answered", |_, world: &World| {
                world.calls.iter().all(|call| matches!(call.stage, Stage::Answered(_)))
            }),
        ]
    }
}

const AT_MOST_ONCE: &str = "no call is applied twice";
const NO_LOST_WRITE: &str = "each key has all writes that were applied";
const TRUE_REPLIES: &str = "a reply is that of an applied call, from a moment after it was sent";

#[test]
fn each_call_of_a_group_is_applied_once_and_told_the_truth() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for (mutant, broken) in [
        (Mutant::JoinsAfterStart, NO_LOST_WRITE),
        (Mutant::LocksOfFirstMember, NO_LOST_WRITE),
        (Mutant::AnswersBeforeCommit, TRUE_REPLIES),
        (Mutant::HoldUnchecked, NO_LOST_WRITE),
        (Mutant::KeepsRunOfUnfit, AT_MOST_ONCE),
        (Mutant::RepeatsUnknown, AT_MOST_ONCE),
    ] {
        let checker = Rules(Some(mutant)).checker().spawn_bfs().join();
        assert!(checker.discovery(broken).is_some(), "{mutant:?}");
    }
}
