//! A model check of the routes: under each `pipeline_order`, requests take effect in the order that the manual promises, and all of them end.
//!
//! One connection sends three requests with keys of their own, which arrive together or one by one. The proxy's own rules start them: the
//! table of routes, the [`Lane`] and the scheduler's policy. Any request may meet a lock, and then applies nothing.
//!
//! A unit or a held group is one step here, which the parent model justifies. `crates/models/isolation/window.rs` checks the order of plain
//! commands at one participant, and `crates/models/key_order.rs` that on common keys.

use stateright::{Checker, HasDiscoveries, Model, Property};
use weft_routing::order::lane::{Destination, Lane};
use weft_routing::order::profile::{Profile, UnitKind};
use weft_routing::order::round::{Round, Waiting};
use weft_routing::order::route::{Kind, Obstacle, Route, Situation};
use weft_routing::order::{Jobs, Pipeline};
use weft_settings::config::PipelineOrder;

use super::{Class, TWO_PHASE, chained_at, policy, profile};

/// A duty of the session that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A direct request does not ask the lane.
    NoLane,
    /// A job does not close the lane.
    LaneStaysOpen,
    /// Nor does a retry.
    LaneStaysOpenAtRetry,
    /// The session starts new requests while an earlier one waits for its retry.
    StartsBeforeRetries,
    /// The scheduler begins a round while a direct request is in flight.
    RoundBeforeReplies,
    /// The scheduler begins a round while a direct request waits for its retry.
    RoundBeforeRetries,
}

struct Rules {
    order: PipelineOrder,
    mutant: Option<Mutant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    class: Class,
    /// `None` for a message, and for a write across shards.
    shard: Option<usize>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Unread,
    Direct,
    Retry,
    Job,
    /// In the unit that begins with the request of this number.
    InUnit(usize),
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    requests: [Request; 3],
    lane: Lane,
    is_out_of_order: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Start {
        has_more_input: bool,
    },
    /// A shard gets the direct request with this number, or the unit that begins with it.
    Arrive {
        number: usize,
        is_locked: bool,
    },
    /// The first request that has met a lock runs, and the plain commands behind it may become jobs.
    Retry {
        makes_jobs: bool,
    },
    BeginRound,
}

impl Request {
    fn kind(self) -> Kind {
        match (self.class, self.shard) {
            (Class::Atomic, Some(_)) => Kind::Atomic,
            (Class::Atomic, None) => Kind::CrossShard,
            _ => Kind::Plain,
        }
    }

    fn destination(self) -> Destination {
        match (self.class, self.shard.and_then(|shard| chained_at(shard).place())) {
            (Class::Read | Class::Write, Some(place)) => Destination::Participant(place),
            (Class::Message, _) => Destination::Channel,
            _ => Destination::Own,
        }
    }

    fn profile(self, number: usize) -> Profile {
        let unit_kind = if self.class == Class::Message { UnitKind::Message } else { self.shard.map_or(TWO_PHASE, chained_at) };
        profile(self.class, unit_kind, number)
    }
}

impl World {
    fn numbers(&self, is_wanted: impl Fn(Stage) -> bool) -> Vec<usize> {
        (0..self.requests.len()).filter(|number| is_wanted(self.requests[*number].stage)).collect()
    }

    fn classes(&self, is_wanted: impl Fn(Stage) -> bool) -> Vec<Class> {
        self.requests.iter().filter(|request| is_wanted(request.stage)).map(|request| request.class).collect()
    }

    fn has(&self, stage: Stage) -> bool {
        self.requests.iter().any(|request| request.stage == stage)
    }

    fn jobs(&self) -> Jobs {
        let waiting = self.classes(|stage| stage == Stage::Job);
        let running = self.classes(|stage| matches!(stage, Stage::InUnit(_)));
        match (running.is_empty(), waiting.is_empty()) {
            (true, true) => Jobs::None,
            (true, false) => Jobs::Waiting,
            (false, _) => Jobs::Running { are_plain: !running.contains(&Class::Atomic) && !waiting.contains(&Class::Atomic) },
        }
    }
}

impl Rules {
    fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// The promise of `docs/use/pipelines.md`. The direct route keeps the order of the plain commands of one shard, and that of messages.
    fn must_follow(&self, earlier: Request, later: Request) -> bool {
        let are_direct = [earlier, later].iter().all(|request| matches!(request.stage, Stage::Direct | Stage::Retry));
        let are_plain = earlier.class != Class::Atomic && later.class != Class::Atomic;
        self.order == PipelineOrder::All && !(are_direct && are_plain && earlier.shard == later.shard)
    }

    fn apply(&self, world: &mut World, number: usize) {
        let mut unapplied = world.requests[..number].iter().filter(|earlier| earlier.stage != Stage::Done);
        world.is_out_of_order |= unapplied.any(|earlier| self.must_follow(*earlier, world.requests[number]));
        world.requests[number].stage = Stage::Done;
    }

    fn start(&self, world: &mut World, has_more_input: bool) {
        let number = world.numbers(|stage| stage == Stage::Unread)[0];
        let request = world.requests[number];
        let direct = world.classes(|stage| stage == Stage::Direct);
        let pipeline = Pipeline {
            order: self.order,
            is_idle: world.requests[..number].iter().all(|earlier| earlier.stage == Stage::Done),
            has_more_input,
            has_direct: !direct.is_empty(),
            has_direct_script: direct.contains(&Class::Atomic),
            jobs: world.jobs(),
        };
        let mut situation =
            Situation { kind: request.kind(), obstacle: None, pipeline, is_tracked: false, reads_replicas: false, is_backing_off: false };
        if situation.route() == Route::Direct {
            let may_send = world.lane.enter(request.destination(), pipeline);
            if !may_send && !self.has(Mutant::NoLane) {
                situation.obstacle = Some(Obstacle::Order);
            }
        }
        match situation.route() {
            Route::Direct => world.requests[number].stage = Stage::Direct,
            Route::Scheduled => {
                world.requests[number].stage = Stage::Job;
                if !self.has(Mutant::LaneStaysOpen) {
                    world.lane.close();
                }
            }
            Route::Exclusive => self.apply(world, number),
            Route::Wait => {}
            Route::Local => unreachable!("all requests need a shard"),
        }
    }

    fn arrive(&self, world: &mut World, first: usize, is_locked: bool) {
        let is_direct = world.requests[first].stage == Stage::Direct;
        let numbers = if is_direct { vec![first] } else { world.numbers(|stage| stage == Stage::InUnit(first)) };
        for number in numbers {
            if is_locked {
                world.requests[number].stage = if is_direct { Stage::Retry } else { Stage::Job };
            } else {
                self.apply(world, number);
            }
        }
    }

    fn retry(&self, world: &mut World, makes_jobs: bool) {
        let numbers = world.numbers(|stage| stage == Stage::Retry);
        for number in numbers[1..].iter().rev() {
            let request = &mut world.requests[*number];
            if !makes_jobs || !matches!(request.class, Class::Read | Class::Write) {
                break;
            }
            request.stage = Stage::Job;
        }
        if !self.has(Mutant::LaneStaysOpenAtRetry) {
            world.lane.close();
        }
        self.apply(world, numbers[0]);
    }

    fn begin_round(&self, world: &mut World) {
        let numbers = world.numbers(|stage| matches!(stage, Stage::Job | Stage::InUnit(_)));
        let profiles = Vec::from_iter(numbers.iter().map(|number| world.requests[*number].profile(*number)));
        let mut jobs = Vec::new();
        for (number, profile) in numbers.into_iter().zip(&profiles) {
            jobs.push(Waiting { number, profile, is_running: world.requests[number].stage != Stage::Job, unit_max: None });
        }
        let units = match policy(self.order).next(&jobs, |_| true) {
            Round::Free(units) => units,
            Round::Held(unit) | Round::Continued(unit) => vec![unit],
        };
        for unit in units {
            for number in &unit {
                world.requests[*number].stage = Stage::InUnit(unit[0]);
            }
        }
    }
}

impl Model for Rules {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let request = |class, shard| Request { class, shard, stage: Stage::Unread };
        let mut kinds = vec![request(Class::Atomic, None), request(Class::Message, None)];
        for shard in 0..2 {
            kinds.extend([Class::Read, Class::Write, Class::Atomic].map(|class| request(class, Some(shard))));
        }
        let mut worlds = Vec::new();
        // The shards are alike, so the first request needs only one of them.
        for &first in kinds.iter().filter(|first| first.shard != Some(1)) {
            for &second in &kinds {
                for &third in &kinds {
                    worlds.push(World { requests: [first, second, third], lane: Lane::EMPTY, is_out_of_order: false });
                }
            }
        }
        worlds
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        let has_direct = world.has(Stage::Direct);
        let has_retries = world.has(Stage::Retry);
        if world.has(Stage::Unread) && (!has_retries || self.has(Mutant::StartsBeforeRetries)) {
            acts.extend([false, true].map(|has_more_input| Act::Start { has_more_input }));
        }
        for (number, request) in world.requests.iter().enumerate() {
            if request.stage == Stage::Direct || request.stage == Stage::InUnit(number) {
                acts.extend([false, true].map(|is_locked| Act::Arrive { number, is_locked }));
            }
        }
        if has_retries && !has_direct {
            acts.extend([false, true].map(|makes_jobs| Act::Retry { makes_jobs }));
        }
        let awaits_replies = has_direct && !self.has(Mutant::RoundBeforeReplies);
        let awaits_retries = has_retries && !self.has(Mutant::RoundBeforeRetries);
        if world.has(Stage::Job) && !awaits_replies && !awaits_retries {
            acts.push(Act::BeginRound);
        }
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        match act {
            Act::Start { has_more_input } => self.start(&mut next, has_more_input),
            Act::Arrive { number, is_locked } => self.arrive(&mut next, number, is_locked),
            Act::Retry { makes_jobs } => self.retry(&mut next, makes_jobs),
            Act::BeginRound => self.begin_round(&mut next),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDER, |_, world: &World| !world.is_out_of_order),
            Property::always("some request can go on until all are done", |rules: &Rules, world: &World| {
                let is_over = world.requests.iter().all(|request| request.stage == Stage::Done);
                is_over || rules.next_states(world).iter().any(|next| next.requests != world.requests)
            }),
            Property::sometimes("a job waits behind a retry", |_, world: &World| world.has(Stage::Retry) && world.has(Stage::Job)),
        ]
    }
}

const ORDER: &str = "no request takes effect before one that it must follow";

#[test]
fn every_route_keeps_the_promised_order() {
    for order in [PipelineOrder::All, PipelineOrder::None] {
        Rules { order, mutant: None }.checker().spawn_bfs().join().assert_properties();
    }
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    for mutant in [NoLane, LaneStaysOpen, LaneStaysOpenAtRetry, StartsBeforeRetries, RoundBeforeReplies, RoundBeforeRetries] {
        let rules = Rules { order: PipelineOrder::All, mutant: Some(mutant) };
        let checker = rules.checker().finish_when(HasDiscoveries::AnyOf([ORDER].into()));
        assert!(checker.spawn_bfs().join().discovery(ORDER).is_some(), "{mutant:?}");
    }
}
