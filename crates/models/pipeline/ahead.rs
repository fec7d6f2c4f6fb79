//! A model check of rounds that are under way together: no request takes effect after a later one of its connection could be seen.
//!
//! One connection has three rounds of one request each, on keys of their own. A request goes plain, or takes a lock first. Locks may be
//! refused or lost, plain requests may meet a foreign lock, and a round may lose its patience. The proxy's own [`Progress`] decides what is
//! sent, and what goes again.
//!
//! A request is *overtaken* once a later one is visible while its own key is not locked.

use stateright::{Checker, HasDiscoveries, Model, Property};
use weft_routing::order::progress::Progress;

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A plain request counts as fixed when it is sent.
    PlainIsFixedEarly,
    /// A request counts as fixed when it has asked for its lock.
    FixedBeforeLock,
    /// A round is sent although an earlier request goes again.
    SendsBehindUnrun,
    /// A request goes again although a later round was sent.
    AlwaysRepeats,
}

struct Rules(Option<Mutant>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Waiting,
    Locking,
    /// It waits for its turn.
    Ready,
    Sent,
    /// Its round has ended without it.
    Unrun,
    Applied,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    stage: Stage,
    needs_lock: bool,
    is_locked: bool,
    is_fixed: bool,
    is_overtaken: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    requests: [Request; 3],
    progress: Progress,
    is_out_of_order: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Begin {
        needs_lock: bool,
    },
    Lock,
    LoseLock,
    Send,
    Run,
    /// Its lock is refused, it meets a foreign one, or it no longer waits for its turn.
    GiveUp,
    /// All rounds have ended, and the requests that have not run wait again.
    Restart,
}

const WAITING: Request = Request { stage: Stage::Waiting, needs_lock: false, is_locked: false, is_fixed: false, is_overtaken: false };

impl Rules {
    fn has(&self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }

    fn leave_unrun(&self, world: &mut World, number: usize) {
        let may_repeat = world.progress.leave_unrun(number as u64) || self.has(Mutant::AlwaysRepeats);
        world.requests[number].stage = if may_repeat { Stage::Unrun } else { Stage::Failed };
        world.requests[number].is_locked = false;
    }

    fn send(&self, world: &mut World, number: usize) {
        if !world.progress.send(number as u64) && !self.has(Mutant::SendsBehindUnrun) {
            return self.leave_unrun(world, number);
        }
        let request = &mut world.requests[number];
        request.stage = Stage::Sent;
        request.is_fixed |= request.needs_lock || self.has(Mutant::PlainIsFixedEarly);
    }

    fn run(&self, world: &mut World, number: usize) {
        let request = &mut world.requests[number];
        if request.needs_lock && !request.is_locked {
            return self.leave_unrun(world, number);
        }
        world.is_out_of_order |= request.is_overtaken;
        *request = Request { stage: Stage::Applied, is_locked: false, is_fixed: true, ..*request };
    }
}

impl Model for Rules {
    type State = World;
    type Action = (usize, Act);

    fn init_states(&self) -> Vec<World> {
        vec![World { requests: [WAITING; 3], progress: Progress::default(), is_out_of_order: false }]
    }

    fn actions(&self, world: &World, acts: &mut Vec<(usize, Act)>) {
        if !world.requests.iter().any(|request| matches!(request.stage, Stage::Locking | Stage::Ready | Stage::Sent)) {
            acts.push((0, Act::Restart));
        }
        for (number, request) in world.requests.iter().enumerate() {
            let earlier = number.checked_sub(1).map(|before| world.requests[before]);
            let own: &[Act] = match request.stage {
                Stage::Waiting if world.progress.may_go_on() && earlier.is_none_or(|earlier| earlier.stage != Stage::Waiting) => {
                    &[Act::Begin { needs_lock: false }, Act::Begin { needs_lock: true }]
                }
                Stage::Locking => &[Act::Lock, Act::GiveUp],
                Stage::Ready if earlier.is_none_or(|earlier| earlier.is_fixed) => &[Act::Send, Act::GiveUp],
                Stage::Ready => &[Act::GiveUp],
                Stage::Sent if request.needs_lock => &[Act::Run],
                Stage::Sent => &[Act::Run, Act::GiveUp],
                _ => &[],
            };
            acts.extend(own.iter().map(|act| (number, *act)));
            acts.extend(request.is_locked.then_some((number, Act::LoseLock)));
        }
    }

    fn next_state(&self, world: &World, (number, act): (usize, Act)) -> Option<World> {
        let mut next = world.clone();
        let request = &mut next.requests[number];
        match act {
            Act::Begin { needs_lock } => {
                let stage = if needs_lock { Stage::Locking } else { Stage::Ready };
                *request = Request { stage, needs_lock, is_fixed: needs_lock && self.has(Mutant::FixedBeforeLock), ..*request };
            }
            Act::Lock => *request = Request { stage: Stage::Ready, is_locked: true, ..*request },
            Act::LoseLock => request.is_locked = false,
            Act::Send => self.send(&mut next, number),
            Act::Run => self.run(&mut next, number),
            Act::GiveUp => self.leave_unrun(&mut next, number),
            Act::Restart => {
                next.progress = Progress::default();
                for request in next.requests.iter_mut().filter(|request| request.stage == Stage::Unrun) {
                    *request = Request { is_overtaken: request.is_overtaken, ..WAITING };
                }
            }
        }
        let mut is_later_visible = false;
        for request in next.requests.iter_mut().rev() {
            request.is_overtaken |= is_later_visible && !request.is_locked;
            is_later_visible |= request.stage == Stage::Applied;
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDER, |_, world: &World| !world.is_out_of_order),
            Property::always(FATE, |_, world: &World| world.requests.iter().all(|one| one.stage != Stage::Failed || one.needs_lock)),
            Property::sometimes("a later request runs first", |_, world: &World| {
                world.requests[0].stage == Stage::Sent && world.requests[2].stage == Stage::Applied
            }),
        ]
    }
}

const ORDER: &str = "no request takes effect after it was overtaken";
const FATE: &str = "only a request under a lock fails for the order";

#[test]
fn rounds_that_overlap_keep_their_order() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    for mutant in [PlainIsFixedEarly, FixedBeforeLock, SendsBehindUnrun, AlwaysRepeats] {
        let checker = Rules(Some(mutant)).checker().finish_when(HasDiscoveries::AnyOf([ORDER].into()));
        assert!(checker.spawn_bfs().join().discovery(ORDER).is_some(), "{mutant:?}");
    }
}
