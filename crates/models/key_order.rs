//! A model check of the order on each key, while scripts and plain commands of one client are in flight on the direct route (protocol §7).
//!
//! The client sends any sequence of reads, writes and scripts on two keys of one participant. [`KeyOrder`] and [`Pipelined`] are weft's
//! own. Scripts have one connection and plain commands another, and any request may meet a lock. A request that is not admitted waits, as
//! it would in the scheduler. Of plain commands, only reads are in flight together; [`isolation`](crate::isolation) covers their paths.

use stateright::{Checker, Model, Property};
use weft_txn::key_order::{KeyOrder, Use};
use weft_txn::path::Pipelined;

struct Spec {
    without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A script waits for the plain commands on its key, and they for it.
    KeysOfPlainCommands,
    /// A read counts as in flight until all requests before it are answered.
    ReadsMayBeRetried,
    /// The retry of a script repeats no later read.
    ScriptsRetryAlone,
    /// The first script waits for the requests whose keys were not recorded.
    UnknownKeys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Read,
    Write,
    Script,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Sent,
    Again,
    Answered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    kind: Kind,
    key: u64,
    stage: Stage,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    requests: Vec<Request>,
    /// The number of the request from which on keys are recorded.
    recorded_from: usize,
    is_out_of_order: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Send(Kind, u64),
    Run(usize),
    MeetLock(usize),
}

impl World {
    fn first(&self, test: impl Fn(&Request) -> bool) -> Option<usize> {
        self.requests.iter().position(test)
    }
}

impl Spec {
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn may_send(&self, world: &World, kind: Kind, key: u64) -> bool {
        let is_plain_conflict = |other: &Request| {
            other.stage == Stage::Sent && matches!((other.kind, kind), (Kind::Write, Kind::Read) | (Kind::Read | Kind::Write, Kind::Write))
        };
        let next = world.requests.len();
        if next == REQUESTS || world.first(|other| other.stage == Stage::Again || is_plain_conflict(other)).is_some() {
            return false;
        }
        if next < world.recorded_from {
            return kind != Kind::Script;
        }
        let mut order = KeyOrder::new(if self.keeps(Rule::UnknownKeys) { world.recorded_from as u64 } else { 0 });
        for (ticket, earlier) in (0..).zip(&world.requests).skip(world.recorded_from) {
            let is_script = earlier.kind == Kind::Script;
            let is_forgotten = !is_script && !self.keeps(Rule::KeysOfPlainCommands)
                || earlier.stage == Stage::Answered && !self.keeps(Rule::ReadsMayBeRetried);
            if !is_forgotten {
                assert!(order.admit(Use { ticket, is_script }, &[earlier.key], ticket));
            }
        }
        let head = world.first(|other| other.stage != Stage::Answered).unwrap_or(next);
        order.admit(Use { ticket: next as u64, is_script: kind == Kind::Script }, &[key], head as u64)
    }

    /// Discards the replies to reads that have run ahead of a retry, as the window does.
    fn discard_reads(&self, requests: &mut [Request]) {
        let pipelined = |request: &Request| Pipelined {
            place: None,
            writes: request.kind != Kind::Read,
            is_repeated: request.stage == Stage::Again && !(request.kind == Kind::Script && self.keeps(Rule::ScriptsRetryAlone)),
        };
        for index in 0..requests.len() {
            if requests[index].stage == Stage::Answered
                && pipelined(&requests[index]).ran_ahead_of_retry(requests[..index].iter().map(pipelined))
            {
                requests[index].stage = Stage::Again;
            }
        }
    }
}

impl Model for Spec {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        (0..3).map(|recorded_from| World { recorded_from, ..World::default() }).collect()
    }

    fn actions(&self, world: &World, actions: &mut Vec<Act>) {
        for kind in [Kind::Read, Kind::Write, Kind::Script] {
            actions.extend((0..2).filter(|key| self.may_send(world, kind, *key)).map(|key| Act::Send(kind, key)));
        }
        // Even two reads may have different connections, so requests in flight run in any order.
        let sent = Vec::from_iter((0..world.requests.len()).filter(|index| world.requests[*index].stage == Stage::Sent));
        for index in &sent {
            actions.extend([Act::Run(*index), Act::MeetLock(*index)]);
        }
        if sent.is_empty() {
            actions.extend(world.first(|request| request.stage == Stage::Again).map(Act::Run));
        }
    }

    fn next_state(&self, world: &World, action: Act) -> Option<World> {
        let mut world = world.clone();
        match action {
            Act::Send(kind, key) => world.requests.push(Request { kind, key, stage: Stage::Sent }),
            Act::MeetLock(index) => world.requests[index].stage = Stage::Again,
            Act::Run(index) => {
                let Request { kind, key, .. } = world.requests[index];
                let has_passed =
                    |later: &Request| later.key == key && later.stage == Stage::Answered && (later.kind, kind) != (Kind::Read, Kind::Read);
                world.is_out_of_order |= world.requests[index + 1..].iter().any(has_passed);
                world.requests[index].stage = Stage::Answered;
            }
        }
        self.discard_reads(&mut world.requests);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(IN_ORDER, |_, world: &World| !world.is_out_of_order),
            Property::sometimes("two scripts are in flight", |_, world: &World| {
                world.requests.iter().filter(|request| request.kind == Kind::Script && request.stage == Stage::Sent).count() == 2
            }),
        ]
    }
}

const REQUESTS: usize = 5;
const IN_ORDER: &str = "the requests on a key take effect in their order";

#[test]
fn requests_on_one_key_keep_their_order() {
    Spec { without: None }.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for rule in [Rule::KeysOfPlainCommands, Rule::ReadsMayBeRetried, Rule::ScriptsRetryAlone, Rule::UnknownKeys] {
        let checker = Spec { without: Some(rule) }.checker().spawn_bfs().join();
        assert!(checker.discovery(IN_ORDER).is_some(), "{rule:?}");
    }
}
