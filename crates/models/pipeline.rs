//! A model check of the rules for chains and held groups (protocol §7): requests keep their order, and each has its own fate.
//!
//! One connection sends four requests, of all kinds, to two shards. Each has keys of its own. The first ones may run as a held group, and
//! the rest goes as chains. Any hold may be lost, one shard may stop answering, and the proxy may die with steps in flight.
//!
//! Other clients need no actions. A request is *overtaken* once a later one has taken effect while its own keys are not locked: a reader
//! could then see the later one without it. It must never take effect after that.
//!
//! The scheduler's own [`RoundPolicy`] chooses the group and the chains, and its [`Components`] say which requests share the commit. The
//! model supplies the shards and the steps of a group. A commit is one step here, which the main model justifies.
//! `routes` covers how requests start and are tried again, and `ahead` several rounds that are under way together.

mod ahead;
mod baton;
mod routes;

use stateright::{Checker, HasDiscoveries, Model, Property};
use weft_routing::order::components::{Components, Contents};
use weft_routing::order::profile::{Profile, UnitKind};
use weft_routing::order::round::{Round, RoundPolicy, Waiting};
use weft_routing::route::Place;
use weft_routing::slot_map::ShardId;
use weft_settings::config::PipelineOrder;

/// A rule that is left out. To take a rule from the real code, a mutant gives it a wrong [`Profile`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A link runs although the one before it has met a lock.
    NoBaton,
    /// A script that has strayed passes the baton.
    StrayPassesBaton,
    /// A script joins a group although it may stray.
    UnprovenScriptJoins,
    /// A shard runs its chain before the others are locked.
    RunsBeforeAllHolds,
    /// A chain does not check that its hold stands.
    HoldUnchecked,
    /// Chains do not wait for the group's transaction.
    ChainsBeforeCommit,
    /// Chains stop waiting for a transaction whose conditions may still fail.
    ChainsBeforeConditions,
    /// Writes of one participant join the transaction without a common key.
    StrangersCommit,
    /// A transaction joins a group that begins with another kind of request.
    TransactionJoinsLate,
    /// A request that has not run goes again, although a later one has written.
    AlwaysRepeats,
    /// It fails, although no later one has written.
    NeverRepeats,
    /// A read is answered although an earlier request goes again.
    AnswersOutOfOrder,
    /// A write whose reply is lost counts as not run.
    RepeatsUnknown,
}

struct Rules(Option<Mutant>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Read(usize),
    Write(usize),
    /// A script that needs a key which it has not declared. The sandbox undoes it, and it runs again by itself.
    Strays(usize),
    /// A write across both shards.
    Transaction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Reply {
    Done,
    Unknown,
    LockWait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    kind: Kind,
    /// The part of the group that has it.
    part: Option<usize>,
    writes_applied: u8,
    is_overtaken: bool,
    ran_overtaken: bool,
    /// What the group has heard from the shards.
    result: Option<Reply>,
    /// What the client has heard.
    reply: Option<Reply>,
}

/// The chain of a shard, or the transaction. Each has its own hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Part {
    phase: Phase,
    is_locked: bool,
    /// Its hold was lost, or has outlasted its lease.
    has_lapsed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    Locking,
    Held,
    Sent,
    #[default]
    Over,
}

/// What is known about the conditions of the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Conditions {
    Open,
    /// It has none, or the group has read them under its locks and their keys outlive the commit.
    Certain,
    /// A prepare has found one unmet, or has missed their deadline.
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    requests: [Request; REQUESTS],
    parts: [Part; 3],
    silent_shard: Option<usize>,
    /// The chains no longer wait for the transaction.
    is_impatient: bool,
    conditions: Conditions,
    is_dead: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Act {
    Lock(usize),
    LoseHold(usize),
    Send(usize),
    Run(usize),
    /// A part runs, and a shard's reply never comes.
    RunUnheard {
        part: usize,
        shard: usize,
    },
    /// A shard refuses the transaction, for the sake of any of its requests.
    Refuse,
    /// The group finds that the conditions cannot fail.
    ReadConditions,
    /// A shard refuses the transaction for a condition.
    FailCondition,
    /// The transaction takes longer than a lease.
    LosePatience,
    /// The group answers its requests, and ends.
    Settle,
    /// A chain without locks. Another client may have locked the key of one request.
    Chain {
        unit: Vec<usize>,
        blocked: Option<usize>,
    },
    Die,
}

/// Fewer requests of one participant each would never be worth a group.
const REQUESTS: usize = 4;

/// The number of the part that is the transaction. A chain has the number of its shard.
const COMMIT: usize = 2;

impl Request {
    fn shard(&self) -> Option<usize> {
        match self.kind {
            Kind::Read(shard) | Kind::Write(shard) | Kind::Strays(shard) => Some(shard),
            Kind::Transaction => None,
        }
    }

    fn writes(&self) -> bool {
        !matches!(self.kind, Kind::Read(_))
    }

    fn strays(&self) -> bool {
        matches!(self.kind, Kind::Strays(_))
    }

    fn run(&mut self) {
        self.writes_applied += u8::from(self.writes());
        self.ran_overtaken |= self.is_overtaken;
    }
}

impl World {
    fn new(kinds: [Kind; REQUESTS]) -> Self {
        let request =
            |kind| Request { kind, part: None, writes_applied: 0, is_overtaken: false, ran_overtaken: false, result: None, reply: None };
        Self {
            requests: kinds.map(request),
            parts: Default::default(),
            silent_shard: None,
            is_impatient: false,
            conditions: Conditions::Open,
            is_dead: false,
        }
    }

    fn has_group(&self) -> bool {
        self.requests[0].part.is_some()
    }

    fn end_part(&mut self, part: usize) {
        self.parts[part].phase = Phase::Over;
        self.parts[part].is_locked = false;
    }

    /// Ends the transaction with nothing applied. Chains that have waited for it are not sent.
    fn refuse(&mut self) {
        self.end_part(COMMIT);
        for chain in 0..COMMIT {
            if self.parts[chain].phase == Phase::Held && !self.is_impatient {
                self.end_part(chain);
            }
        }
    }

    fn note_overtaken(&mut self) {
        let mut is_later_visible = false;
        for request in self.requests.iter_mut().rev() {
            let is_locked = request.part.is_some_and(|part| self.parts[part].is_locked);
            request.is_overtaken |= is_later_visible && !is_locked;
            is_later_visible |= request.writes_applied > 0 || request.reply == Some(Reply::Done);
        }
    }

    fn has_own_fate(&self, number: usize) -> bool {
        let request = &self.requests[number];
        let is_followed_by_write = self.requests[number + 1..].iter().any(|later| later.writes_applied > 0);
        match request.reply {
            None | Some(Reply::Done) => true,
            Some(Reply::Unknown) => request.shard().is_none_or(|shard| self.silent_shard == Some(shard)),
            Some(Reply::LockWait) if request.kind == Kind::Transaction && self.conditions == Conditions::Failed => false,
            Some(Reply::LockWait) => self.parts[request.shard().unwrap_or(COMMIT)].has_lapsed && is_followed_by_write,
        }
    }
}

impl Rules {
    fn has(&self, mutant: Mutant) -> bool {
        self.0 == Some(mutant)
    }

    fn profile(&self, world: &World, number: usize) -> Profile {
        let request = &world.requests[number];
        let key = if request.writes() && self.has(Mutant::StrangersCommit) { REQUESTS } else { number };
        match request.kind {
            Kind::Read(shard) => profile(Class::Read, chained_at(shard), key),
            Kind::Write(shard) => profile(Class::Write, chained_at(shard), key),
            Kind::Strays(shard) => {
                Profile { is_confined: self.has(Mutant::UnprovenScriptJoins), ..profile(Class::Atomic, chained_at(shard), key) }
            }
            Kind::Transaction if self.has(Mutant::TransactionJoinsLate) => profile(Class::Atomic, UnitKind::Split, key),
            Kind::Transaction => profile(Class::Atomic, TWO_PHASE, key),
        }
    }

    /// The round that the scheduler chooses for the unanswered requests.
    fn next_round(&self, world: &World, may_lock: bool) -> Round {
        let unanswered = (0..REQUESTS).filter(|number| world.requests[*number].reply.is_none());
        let profiles = Vec::from_iter(unanswered.map(|number| (number, self.profile(world, number))));
        let waiting = profiles.iter().map(|(number, profile)| Waiting { number: *number, profile, is_running: false, unit_max: None });
        policy(PipelineOrder::All).next(&Vec::from_iter(waiting), |_| may_lock)
    }

    /// The world in which the first round has begun, if the scheduler makes that a group.
    fn with_group(&self, mut world: World) -> Option<World> {
        let Round::Held(group) = self.next_round(&world, true) else { return None };
        let mut components = Components::with_capacity(group.len());
        for number in &group {
            components.add(&self.profile(&world, *number));
        }
        for (position, number) in group.into_iter().enumerate() {
            let request = &mut world.requests[number];
            let commits = components.contents(position).contains(Contents::TRANSACTION);
            let part = if commits { COMMIT } else { request.shard().unwrap_or(COMMIT) };
            request.part = Some(part);
            world.parts[part].phase = Phase::Locking;
        }
        Some(world)
    }

    fn awaits_commit(&self, world: &World, part: usize) -> bool {
        let commit = world.parts[COMMIT];
        part != COMMIT && commit.phase != Phase::Over && !world.is_impatient && !self.has(Mutant::ChainsBeforeCommit)
    }

    fn run_part(&self, world: &mut World, part: usize, result: Option<Reply>) {
        if world.parts[part].is_locked || part != COMMIT && self.has(Mutant::HoldUnchecked) {
            let members = world.requests.iter_mut().filter(|request| request.part == Some(part));
            for request in members.take_while(|request| !request.strays()) {
                request.run();
                request.result = result;
            }
        } else if part == COMMIT {
            world.refuse();
        }
        world.end_part(part);
    }

    fn settle(&self, world: &mut World) {
        let last_write = world.requests.iter().rposition(|request| request.writes() && request.result.is_some());
        let mut is_repeating = false;
        for (number, request) in world.requests.iter_mut().enumerate() {
            if request.part.take().is_none() {
                break;
            }
            let must_fail = Some(number) < last_write && !self.has(Mutant::AlwaysRepeats) || self.has(Mutant::NeverRepeats);
            match request.result.take() {
                Some(_) if is_repeating && !request.writes() && !self.has(Mutant::AnswersOutOfOrder) => {}
                Some(reply) => request.reply = Some(reply),
                None if must_fail => request.reply = Some(Reply::LockWait),
                None => is_repeating = true,
            }
        }
    }

    fn run_chain(&self, world: &mut World, unit: &[usize], blocked: Option<usize>) {
        for &number in unit {
            let request = &mut world.requests[number];
            let passes_baton = if blocked == Some(number) {
                self.has(Mutant::NoBaton)
            } else if request.strays() && number > unit[0] {
                self.has(Mutant::StrayPassesBaton)
            } else {
                request.run();
                request.reply = Some(Reply::Done);
                !request.strays()
            };
            if !passes_baton {
                break;
            }
        }
    }

    /// What the shards and other proxies can do, also after the proxy's death.
    fn shard_actions(world: &World, acts: &mut Vec<Act>) {
        if world.parts[COMMIT].phase == Phase::Sent && world.conditions == Conditions::Open {
            acts.push(Act::FailCondition);
        }
        for (part, state) in world.parts.iter().enumerate() {
            if state.is_locked {
                acts.push(Act::LoseHold(part));
            }
            match state.phase {
                Phase::Locking => acts.push(Act::Lock(part)),
                Phase::Sent if part == COMMIT => acts.extend([Act::Run(part), Act::Refuse]),
                Phase::Sent => acts.push(Act::Run(part)),
                Phase::Held | Phase::Over => {}
            }
            if state.phase == Phase::Sent && world.silent_shard.is_none() {
                let shards = (0..COMMIT).filter(|shard| part == COMMIT || part == *shard);
                acts.extend(shards.map(|shard| Act::RunUnheard { part, shard }));
            }
        }
    }

    fn proxy_actions(&self, world: &World, acts: &mut Vec<Act>) {
        if !world.has_group() {
            let Round::Free(units) = self.next_round(world, false) else { unreachable!("a group needs locks") };
            for unit in units {
                acts.extend(unit.iter().map(|number| Act::Chain { unit: unit.clone(), blocked: Some(*number) }));
                acts.push(Act::Chain { unit, blocked: None });
            }
            return;
        }
        acts.push(Act::Die);
        let has_all = world.parts.iter().all(|part| part.phase != Phase::Locking) || self.has(Mutant::RunsBeforeAllHolds);
        for (part, state) in world.parts.iter().enumerate() {
            if has_all && state.phase == Phase::Held && !self.awaits_commit(world, part) {
                acts.push(Act::Send(part));
            }
        }
        if has_all && world.parts[COMMIT].phase == Phase::Held {
            acts.push(Act::ReadConditions);
        }
        let chains_write = world.requests.iter().any(|request| request.writes() && request.part.is_some_and(|part| part != COMMIT));
        let awaits_conditions = chains_write && world.conditions == Conditions::Open && !self.has(Mutant::ChainsBeforeConditions);
        if world.parts[COMMIT].phase == Phase::Sent && !awaits_conditions {
            acts.push(Act::LosePatience);
        }
        if world.parts.iter().all(|part| part.phase == Phase::Over) {
            acts.push(Act::Settle);
        }
    }
}

/// What a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Class {
    Read,
    Write,
    /// A script, a MULTI, or a command over several participants.
    Atomic,
    Message,
}

/// The profile of a request with one `key`.
fn profile(class: Class, unit_kind: UnitKind, key: usize) -> Profile {
    Profile {
        is_plain: class != Class::Atomic,
        unit_kind,
        keys: vec![key as u64].into(),
        writes: class != Class::Read,
        is_script: class == Class::Atomic && unit_kind.place().is_some(),
        publishes: class == Class::Message,
        ..Profile::plain(unit_kind, true)
    }
}

fn chained_at(shard: usize) -> UnitKind {
    UnitKind::Chained(Place { slot: None, shard: ShardId::new(shard as u16), db: 0 })
}

fn policy(order: PipelineOrder) -> RoundPolicy {
    RoundPolicy {
        order,
        is_strict: true,
        may_lock_ahead: false,
        baton_place: None,
        may_defer_messages: true,
        notifies_writes: false,
        group_max: usize::MAX,
        script_group_max: usize::MAX,
    }
}

/// The kind of a transaction over both shards.
const TWO_PHASE: UnitKind = UnitKind::TwoPhase(0b11);

impl Model for Rules {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        let kinds = [Kind::Transaction, Kind::Read(0), Kind::Write(0), Kind::Strays(0), Kind::Read(1), Kind::Write(1), Kind::Strays(1)];
        let mut worlds = Vec::new();
        // The shards are alike, so the first request needs only one of them.
        for first in &kinds[..4] {
            for second in kinds {
                for third in kinds {
                    for fourth in kinds {
                        let world = World::new([*first, second, third, fourth]);
                        worlds.extend(self.with_group(world.clone()));
                        worlds.push(world);
                    }
                }
            }
        }
        worlds
    }

    fn actions(&self, world: &World, acts: &mut Vec<Act>) {
        Self::shard_actions(world, acts);
        if !world.is_dead {
            self.proxy_actions(world, acts);
        }
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        match act {
            Act::Lock(part) => next.parts[part] = Part { phase: Phase::Held, is_locked: true, has_lapsed: false },
            Act::LoseHold(part) => next.parts[part] = Part { is_locked: false, has_lapsed: true, ..world.parts[part] },
            Act::Send(part) => next.parts[part].phase = Phase::Sent,
            Act::Run(part) => self.run_part(&mut next, part, Some(Reply::Done)),
            Act::RunUnheard { part, shard } => {
                next.silent_shard = Some(shard);
                self.run_part(&mut next, part, (!self.has(Mutant::RepeatsUnknown)).then_some(Reply::Unknown));
            }
            Act::Refuse => next.refuse(),
            Act::ReadConditions => next.conditions = Conditions::Certain,
            Act::FailCondition => {
                next.conditions = Conditions::Failed;
                next.refuse();
            }
            Act::LosePatience => {
                next.is_impatient = true;
                next.parts[COMMIT].has_lapsed = true;
            }
            Act::Settle => self.settle(&mut next),
            Act::Chain { unit, blocked } => self.run_chain(&mut next, &unit, blocked),
            Act::Die => next.is_dead = true,
        }
        next.note_overtaken();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ORDER, |_, world: &World| world.requests.iter().all(|request| !request.ran_overtaken)),
            Property::always(FATE, |_, world: &World| (0..world.requests.len()).all(|number| world.has_own_fate(number))),
            Property::always(ONCE, |_, world: &World| {
                world.requests.iter().all(|request| request.writes_applied <= u8::from(request.reply != Some(Reply::LockWait)))
            }),
            Property::always(NO_WAIT, |rules: &Rules, world: &World| {
                world.requests[0].part.is_none_or(|part| !rules.awaits_commit(world, part))
            }),
            Property::sometimes("all succeed after a lost hold", |_, world: &World| {
                world.parts[0].has_lapsed && world.requests.iter().all(|request| request.reply == Some(Reply::Done))
            }),
            Property::sometimes("a request fails for the order", |_, world: &World| world.requests[0].reply == Some(Reply::LockWait)),
            Property::sometimes("a dead proxy leaves a gap", |_, world: &World| {
                let first = &world.requests[0];
                world.is_dead && first.writes() && first.writes_applied == 0 && first.is_overtaken
            }),
        ]
    }
}

const ORDER: &str = "no request takes effect after it was overtaken";
const FATE: &str = "a request fails only for its own shard, or for the order after its own hold has lapsed";
const ONCE: &str = "a write is applied once at most, and not with LOCKWAIT";
const NO_WAIT: &str = "the first request waits for no commit of later ones";

#[test]
fn requests_keep_their_order_and_their_own_fate() {
    Rules(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    for (mutant, property) in [
        (NoBaton, ORDER),
        (StrayPassesBaton, ORDER),
        (UnprovenScriptJoins, FATE),
        (RunsBeforeAllHolds, ORDER),
        (HoldUnchecked, ORDER),
        (ChainsBeforeCommit, FATE),
        (ChainsBeforeConditions, FATE),
        (StrangersCommit, FATE),
        (TransactionJoinsLate, NO_WAIT),
        (AlwaysRepeats, ORDER),
        (NeverRepeats, FATE),
        (AnswersOutOfOrder, ORDER),
        (RepeatsUnknown, ONCE),
    ] {
        let checker = Rules(Some(mutant)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
        assert!(checker.spawn_bfs().join().discovery(property).is_some(), "{mutant:?}");
    }
}
