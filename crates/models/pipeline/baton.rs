//! A model check of chains that follow each other by a lasting baton: each request runs once, and only after all earlier ones.
//!
//! One connection has four scripts, which it sends in chains of one or two. These reach the shard in any order. A link may meet a lock, or
//! run and keep the baton, as after an error. The baton may be lost at any moment. The proxy's own [`Progress`] decides when no further
//! chain is sent.

use stateright::{Checker, HasDiscoveries, Model, Property};
use weft_routing::order::progress::Progress;

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A link only looks whether the baton exists.
    AnyValueCounts,
    /// The next chains use the baton of those that have ended.
    BatonIsReused,
    /// A link that meets a lock passes the baton on.
    LockedLinkPasses,
}

struct Rules(Option<Mutant>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Chain {
    /// The number of its first request.
    first: usize,
    len: usize,
    links_before: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    runs: [u8; REQUESTS],
    under_way: Vec<Chain>,
    /// The first request that no chain has had since the last restart, and how many links these chains have had.
    next: usize,
    links_sent: usize,
    baton: Option<usize>,
    progress: Progress,
    is_out_of_order: bool,
}

/// What happens to one link of a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mishap {
    Locked(usize),
    KeepsBaton(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Send {
        len: usize,
    },
    Run {
        chain: usize,
        mishap: Option<Mishap>,
    },
    LoseBaton,
    /// All chains have ended, and the requests that have not run wait again.
    Restart,
}

impl Rules {
    fn has(&self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }

    fn run(&self, world: &mut World, chain: Chain, mishap: Option<Mishap>) {
        for link in 0..chain.len {
            let awaited = chain.links_before + link;
            let has_baton = awaited == 0 || world.baton == Some(awaited) || self.has(Mutant::AnyValueCounts) && world.baton.is_some();
            let is_locked = mishap == Some(Mishap::Locked(link));
            if has_baton && !is_locked {
                let number = chain.first + link;
                world.is_out_of_order |= world.runs[number] > 0 || world.runs[..number].contains(&0);
                world.runs[number] += 1;
            } else {
                world.progress.leave_unrun(chain.first as u64);
            }
            let passes = if is_locked { self.has(Mutant::LockedLinkPasses) } else { mishap != Some(Mishap::KeepsBaton(link)) };
            if has_baton && passes {
                world.baton = Some(awaited + 1);
            }
        }
    }
}

impl Model for Rules {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        if world.is_out_of_order {
            return;
        }
        if world.progress.may_go_on() {
            acts.extend([1, 2].into_iter().filter(|len| world.next + len <= REQUESTS).map(|len| Act::Send { len }));
        }
        for (chain, Chain { len, .. }) in world.under_way.iter().enumerate() {
            let mishaps = (0..*len).flat_map(|link| [Some(Mishap::Locked(link)), Some(Mishap::KeepsBaton(link))]);
            acts.extend(mishaps.chain([None]).map(|mishap| Act::Run { chain, mishap }));
        }
        acts.extend(world.baton.map(|_| Act::LoseBaton));
        acts.extend(world.under_way.is_empty().then_some(Act::Restart));
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        match act {
            Act::Send { len } => {
                next.under_way.push(Chain { first: world.next, len, links_before: world.links_sent });
                next.next += len;
                next.links_sent += len;
            }
            Act::Run { chain, mishap } => {
                let chain = next.under_way.remove(chain);
                self.run(&mut next, chain, mishap);
            }
            Act::LoseBaton => next.baton = None,
            Act::Restart => {
                let first_unrun = world.runs.iter().take_while(|runs| **runs > 0).count();
                let baton = world.baton.filter(|_| self.has(Mutant::BatonIsReused));
                next = World { runs: world.runs, next: first_unrun, baton, ..World::default() };
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDER, |_, world: &World| !world.is_out_of_order),
            Property::sometimes("all run by one baton", |_, world: &World| world.baton == Some(REQUESTS)),
        ]
    }
}

const REQUESTS: usize = 4;
const ORDER: &str = "each request runs once, after all earlier ones";

#[test]
fn chains_that_overlap_keep_their_order() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for mutant in [Mutant::AnyValueCounts, Mutant::BatonIsReused, Mutant::LockedLinkPasses] {
        let checker = Rules(Some(mutant)).checker().finish_when(HasDiscoveries::AnyOf([ORDER].into()));
        assert!(checker.spawn_bfs().join().discovery(ORDER).is_some(), "{mutant:?}");
    }
}
