//! A model check of the layout's switch (protocol §11 and §12): every schedule of small worlds, and a mutant for each rule.
//!
//! The [layouts] are weft's own. The [proxies](proxy) and [movers](mover) are models, with a step for each request to a server.
//! One key moves, and clients send any number of commands. A stall or a crash needs no action of its own. It is a schedule in which a
//! process takes no step, and every prefix of a schedule is checked.
//!
//! The model leaves out failovers and restarts, and the inventory of a reshard.

mod layouts;
mod mover;
mod proxy;
mod world;

use stateright::{Checker, HasDiscoveries, Model, Property};

use self::layouts::Move;
use self::world::{Act, Fault, World};

/// A world to explore.
#[derive(Clone, Copy, Debug)]
struct Spec {
    kind: Move,
    /// With 2, a migration takes the way back too.
    switches: u64,
    /// How many proxies may be late. One more is always on time.
    proxies: usize,
    /// How often a proxy may give a switch up.
    give_ups: u8,
    /// What else may happen.
    events: &'static [Event],
    /// The rule that a mutant lacks.
    without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// The proxies start at any moment, with the file of either side.
    LateStart,
    /// A proxy leaves a transaction prepared, whose client has its answer.
    Prepare,
    /// A proxy stops waiting for a write that is still on its way.
    Timeout,
    /// A second mover takes over at any moment.
    Successor,
    /// An operator finishes the migration at any moment.
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    NameBeforeReading,
    Fence,
    FreshLook,
    DrainAfterMissedSwitches,
    Spread,
    CutOff,
    Settle,
    FinalCopy,
    CompareAndSet,
    TrackBothSides,
    KillEarlierMover,
    CheckAfterConnecting,
    CheckEachCopy,
}

impl Spec {
    fn allows(&self, event: Event) -> bool {
        self.events.contains(&event)
    }

    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

impl Model for Spec {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        world.offer(self, acts);
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = *world;
        next.perform(self, act);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::<Self>::always(NO_STRAY_WRITE, |_, world| world.fault != Some(Fault::StrayWrite)),
            Property::<Self>::always(NO_LOSS, |_, world| world.has_every_write(world.newest().home)),
            Property::<Self>::always(NO_STALE_READ, |_, world| world.fault != Some(Fault::StaleRead)),
            Property::<Self>::always(NO_STRADDLING, |_, world| world.fault != Some(Fault::Straddling)),
            Property::<Self>::sometimes("clients work at the target", |spec, world| world.serves_after(spec, 1)),
        ];
        if self.switches > 1 {
            properties.push(Property::<Self>::sometimes("clients work at the source again", |spec, world| world.serves_after(spec, 2)));
        }
        if self.kind == Move::Reshard || self.allows(Event::Finish) {
            properties.push(Property::<Self>::sometimes("the move ends", |spec, world| {
                world.newest().mover() == 0 && world.serves_after(spec, spec.switches)
            }));
        }
        properties
    }
}

fn must_hold(spec: Spec) {
    let checker = spec.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{spec:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

fn must_break(spec: Spec, rule: Rule, property: &'static str) {
    let mutant = Spec { without: Some(rule), ..spec };
    let checker = mutant.checker().finish_when(HasDiscoveries::AnyOf([property].into())).spawn_bfs().join();
    let path = checker.discovery(property).unwrap_or_else(|| panic!("without {rule:?}, still {property}"));
    println!("without {rule:?}: {} states, {:?}", checker.unique_state_count(), path.into_actions());
}

const NO_STRAY_WRITE: &str = "no write is applied at the side that does not serve";
const NO_LOSS: &str = "no acknowledged write is lost";
const NO_STALE_READ: &str = "no read is stale";
const NO_STRADDLING: &str = "no command is routed before a switch and executed after it";

const STEP: Spec = Spec { kind: Move::Reshard, switches: 1, proxies: 1, give_ups: 0, events: &[], without: None };
const THERE: Spec = Spec { kind: Move::ToShard, ..STEP };
const THERE_AND_BACK: Spec = Spec { switches: 2, ..THERE };

#[test]
fn a_step_cuts_a_late_proxy_off() {
    must_hold(STEP);
    must_break(STEP, Rule::NameBeforeReading, NO_STRAY_WRITE);
    must_break(STEP, Rule::Fence, NO_STALE_READ);
    must_break(STEP, Rule::CutOff, NO_STRAY_WRITE);
    must_break(STEP, Rule::FinalCopy, NO_LOSS);
}

#[test]
fn a_step_finishes_the_transaction_of_a_dead_proxy() {
    let spec = Spec { events: &[Event::Prepare], ..STEP };
    must_hold(spec);
    must_break(spec, Rule::Settle, NO_LOSS);
}

#[test]
fn a_switch_is_either_made_or_given_up() {
    let spec = Spec { give_ups: 1, ..THERE };
    must_hold(spec);
    must_break(spec, Rule::CompareAndSet, NO_LOSS);
}

#[test]
fn a_source_that_does_not_decide_is_fenced_too() {
    let spec = Spec { kind: Move::FromTwoShards, ..THERE };
    must_hold(spec);
    must_break(spec, Rule::Spread, NO_STRAY_WRITE);
}

#[test]
fn a_proxy_may_stall_through_both_switches() {
    must_hold(THERE_AND_BACK);
    must_break(THERE_AND_BACK, Rule::DrainAfterMissedSwitches, NO_STRADDLING);
    must_break(THERE_AND_BACK, Rule::TrackBothSides, NO_LOSS);
}

#[test]
fn a_cluster_is_fenced_on_the_way_back() {
    let spec = Spec { kind: Move::ToCluster, events: &[Event::LateStart], ..THERE_AND_BACK };
    must_hold(spec);
    must_break(spec, Rule::FreshLook, NO_STRAY_WRITE);
}

#[test]
fn either_file_leads_to_the_keys_whenever_a_migration_is_finished() {
    must_hold(Spec { kind: Move::ToCluster, events: &[Event::LateStart, Event::Finish], ..THERE });
}

#[test]
fn a_stalled_mover_of_a_migration_overwrites_nothing() {
    let spec = Spec { proxies: 0, events: &[Event::Successor], ..THERE_AND_BACK };
    must_hold(spec);
    must_break(spec, Rule::KillEarlierMover, NO_LOSS);
    must_break(spec, Rule::CheckAfterConnecting, NO_LOSS);
}

#[test]
fn a_stalled_mover_of_a_reshard_overwrites_nothing() {
    let spec = Spec { proxies: 0, events: &[Event::Successor], ..STEP };
    must_hold(spec);
    must_break(spec, Rule::CheckEachCopy, NO_LOSS);
}

/// This is a limit of the switch. The proxy drains without the reply, and the mover spares the connections of a drained proxy.
#[test]
fn a_write_that_has_timed_out_may_reach_the_source_after_the_switch() {
    let checker = Spec { events: &[Event::Timeout], ..THERE }.checker().spawn_bfs().join();
    println!("{:?}", checker.assert_any_discovery(NO_STRAY_WRITE).into_actions());
    for property in [NO_LOSS, NO_STALE_READ] {
        checker.assert_no_discovery(property);
    }
}

#[test]
#[ignore = "explores 700,000 states"]
fn more_happens_together() {
    must_hold(Spec { proxies: 2, ..THERE });
    must_hold(Spec { give_ups: 1, events: &[Event::Prepare], ..STEP });
    must_hold(Spec { events: &[Event::Successor], ..THERE });
    must_hold(Spec { kind: Move::FromTwoShards, give_ups: 1, events: &[Event::LateStart], ..THERE_AND_BACK });
    must_hold(Spec { kind: Move::ToCluster, events: &[Event::LateStart, Event::Prepare, Event::Finish], ..THERE_AND_BACK });
}
