//! A request in the schedule. It owns all that it needs to run and to be answered.

use std::cell::Cell;
use std::hash::BuildHasher as _;
use std::rc::Rc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use smallvec::SmallVec;
use weft_redis::command::{Handling, returns_data};
use weft_redis::resp::{Proto, ReplyWriter, Request};
use weft_shards::config::MultiKey;
use weft_shards::metrics::Counter;
use weft_shards::route::{self, Place, Routed};
use weft_shards::topology::SlotMap;
use weft_shards::upstream::Upstreams;
use weft_txn::chain::{self, Link};
use weft_txn::{Condition, ExecError, part};

use super::pace::Sample;
use super::profile::{Profile, Span};
use crate::blocking::wake::{Effect, Writer};
use crate::errors;
use crate::execute::Executor;
use crate::execute::script::call::{ScriptCall, may_publish};
use crate::execute::script::chain::Chained;
use crate::order::Class;
use crate::queue::Element;
use crate::scripts::is_function;
use crate::session::Context;
use crate::split;
use crate::window::Window;

/// A command, or the commands of an EXEC.
pub(crate) struct Job {
    pub(super) elements: Vec<Element>,
    pub(super) conditions: Vec<Condition>,
    pub(super) is_exec: bool,
    /// Set for a script of one participant.
    pub(super) call: Option<ScriptCall>,
    pub(super) profile: Profile,
    /// Its kind for the [pace](super::pace), unless its reply is certainly small.
    pub(super) kind: Option<u64>,
    /// Limits its units, after one has met an obstacle.
    pub(super) unit_max: Cell<Option<usize>>,
    pub(super) stage: Cell<Stage>,
    /// The [placement](weft_shards::topology::Moves::placement) by which it was routed.
    pub(super) placement: u64,
    /// The memory that it needs while it runs.
    pub(crate) weight: usize,
    /// Its reply goes to this entry of the window.
    pub(super) ticket: u64,
    window: Rc<Window>,
    proto: Proto,
}

/// How far a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Waiting,
    /// A round has it. If that ends without it, nothing was applied, and it waits again.
    Running,
    /// Nothing was applied, and it has to run exclusively, where it gets its own verdict and all the memory that its client may have.
    Apart,
    Answered {
        reply_bytes: usize,
    },
}

impl Job {
    /// The job for the next entry of `window`. `None` if the request is large, or has to run exclusively for another reason.
    pub(crate) fn new(
        executor: &Executor,
        window: &Rc<Window>,
        elements: Vec<Element>,
        conditions: Vec<Condition>,
        is_exec: bool,
    ) -> Option<Self> {
        let (context, map) = (&executor.context, executor.context.upstreams.map());
        let requests = || elements.iter().flat_map(Element::requests);
        let checked = || conditions.iter().map(|condition| &condition.key[..]);
        let names = elements.iter().flat_map(Element::keys).map(|(_, name)| name).chain(checked());
        let mut keys: SmallVec<[u64; 4]> = names.take(KEYS_MAX + 1).map(|name| key_id(&map, name)).collect();
        let (count, bytes) = (keys.len(), requests().map(|(_, request)| request.bytes().len()).sum::<usize>());
        (count <= KEYS_MAX && bytes <= BYTES_MAX).then_some(())?;
        keys.dedup();
        let call = match &elements[..] {
            [Element::Single(script)] if script.is_script() && !is_exec => ScriptCall::new(executor, script),
            _ => None,
        };
        let span = if call.is_none() && elements.iter().any(needs_own_steps) {
            elements.iter().all(|element| names_its_keys(element, is_exec)).then_some(Span::Solo)?
        } else {
            span(executor, &elements, &conditions, is_exec)?
        };
        let writes = match &call {
            Some(call) => call.link.writes(),
            None => span == Span::Published || elements.iter().any(Element::writes),
        };
        let class = match &elements[..] {
            [Element::Local(_)] => Class::MESSAGE,
            [Element::Single(plain)] if !plain.is_script() && !is_exec => Class::of(plain.spec, writes),
            _ => Class::ATOMIC,
        };
        let publishes = match &call {
            Some(call) => call.publishes,
            None if span == Span::Solo => scripts_publish(context, &elements)?,
            None => span == Span::Published,
        };
        let used = match call {
            Some(_) => keys.clone(),
            None => elements.iter().flat_map(Element::keys).map(|(_, name)| name_id(name)).collect(),
        };
        let checked = checked().flat_map(|name| [name_id(name), key_id(&map, name)]).collect();
        let is_confined = call.as_ref().is_none_or(|call| call.is_confined);
        let profile = Profile { class, span, keys, used, checked, writes, is_script: call.is_some(), publishes, is_confined };
        let kind = if span == Span::Published { None } else { kind(&elements) };
        Some(Self {
            elements,
            conditions,
            is_exec,
            call,
            profile,
            kind,
            unit_max: Cell::new(None),
            stage: Cell::new(Stage::Waiting),
            placement: context.barrier.placement(),
            weight: bytes + (count + 1) * KEY_BYTES,
            ticket: window.next(),
            window: Rc::clone(window),
            proto: executor.proto,
        })
    }

    /// Whether it is a script that may publish.
    pub(crate) fn is_publishing_script(&self) -> bool {
        self.profile.publishes && self.profile.class == Class::ATOMIC
    }

    /// Whether a snapshot can answer it.
    pub(super) fn is_plain_read(&self) -> bool {
        !self.profile.writes && self.call.is_none() && self.profile.span != Span::Solo && self.conditions.is_empty()
    }

    /// The link for its `commands` at one participant.
    pub(super) fn link_of(&self, commands: Vec<Routed>) -> Chained<'_> {
        match &self.call {
            Some(call) => Chained::Script(call),
            None => Chained::Commands(Link::of_commands(commands, self.conditions.clone())),
        }
    }

    pub(super) fn is_answered(&self) -> bool {
        matches!(self.stage.get(), Stage::Answered { .. })
    }

    /// What the pace can learn from it.
    pub(super) fn sample(&self) -> Option<Sample> {
        let Stage::Answered { reply_bytes } = self.stage.get() else { return None };
        Some(Sample { kind: self.kind?, reply_bytes })
    }

    /// Its commands for participants.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Routed> + Clone {
        self.elements.iter().flat_map(Element::commands)
    }

    /// The places of its keys.
    pub(super) fn places(&self) -> impl Iterator<Item = &Place> {
        self.elements.iter().flat_map(Element::keys).map(|(place, _)| place).chain(self.conditions.iter().map(|condition| &condition.place))
    }

    /// The name of its command, if its keys are at several participants.
    fn cross_shard_name(&self) -> Option<&'static str> {
        if self.profile.class != Class::ATOMIC || !route::are_several(self.places()) {
            return None;
        }
        let (spec, _) = self.elements.first()?.requests().next()?;
        Some(if self.is_exec { "exec" } else { spec.name })
    }

    /// The request, if it is a message.
    pub(super) fn message(&self) -> Option<Request> {
        if let [Element::Local(message)] = &self.elements[..] { Some(message.request.clone()) } else { None }
    }

    /// Answers it with as many of `replies` as it has commands.
    pub(super) fn answer(&self, replies: &mut impl Iterator<Item = Bytes>) {
        let mut pieces = Vec::with_capacity(self.elements.len() + 1);
        if self.is_exec {
            pieces.push(self.written(|reply| reply.array(self.elements.len())));
        }
        for element in &self.elements {
            match element {
                Element::Split(plan) => {
                    pieces.extend(split::merge(plan, &Vec::from_iter(replies.by_ref().take(plan.commands.len())), self.proto));
                }
                Element::Answered(reply) => pieces.push(reply.clone()),
                _ => pieces.extend(replies.next()),
            }
        }
        self.finish(&pieces);
    }

    /// Answers it after it has run among others, where the engine counts no transaction of one participant.
    pub(super) fn conclude(&self, result: Result<Vec<Bytes>, ExecError>, context: &Context) {
        if self.is_exec && self.profile.span.place().is_some() {
            context.counts.count(match &result {
                Ok(_) => Counter::OnePhaseCommitted,
                Err(error) if error.may_be_applied() => Counter::OnePhaseUnknown,
                Err(_) => Counter::OnePhaseRefused,
            });
        }
        match result {
            Ok(replies) => self.answer(&mut replies.into_iter()),
            Err(error) => self.fail(&error, &context.upstreams),
        }
    }

    /// Answers it with `error`.
    pub(super) fn fail(&self, error: &ExecError, upstreams: &Upstreams) {
        let write = if self.is_exec { errors::transaction } else { errors::exec };
        self.finish(&[self.written(|reply| write(reply, error, upstreams))]);
    }

    fn finish(&self, pieces: &[Bytes]) {
        let answered = Stage::Answered { reply_bytes: pieces.iter().map(Bytes::len).sum() };
        assert_eq!(self.stage.replace(answered), Stage::Running, "a job is answered once, by the round that has it");
        if let Some(name) = self.cross_shard_name() {
            self.window.count_cross_shard(name);
        }
        self.window.answer(self.ticket, pieces);
    }

    fn written(&self, write: impl FnOnce(&mut ReplyWriter<'_>)) -> Bytes {
        let mut out = Vec::new();
        write(&mut ReplyWriter::new(&mut out, self.proto));
        out.into()
    }
}

impl Writer for &[Rc<Job>] {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        self.iter().flat_map(|job| job.commands()).flat_map(move |command| command.affected(effect))
    }
}

/// The number by which a [`Profile`] knows the key `name`. Keys with the same one only keep their order unnecessarily.
pub(super) fn key_id(map: &SlotMap, name: &[u8]) -> u64 {
    name_id(map.affinity().group(name).unwrap_or(name))
}

fn name_id(name: &[u8]) -> u64 {
    FixedState::default().hash_one(name)
}

/// A hash of the script of `elements`, or of the names of their commands that return stored data.
fn kind(elements: &[Element]) -> Option<u64> {
    let mut names = SmallVec::<[&[u8]; 4]>::new();
    for (spec, request) in elements.iter().flat_map(Element::requests) {
        if spec.handling == Handling::Script {
            names.push(request.arg(1));
        } else if returns_data(spec, request) && !names.contains(&spec.name.as_bytes()) {
            names.push(spec.name.as_bytes());
        }
    }
    (!names.is_empty()).then(|| FixedState::default().hash_one(&names[..]))
}

/// Where and how `elements` run. `None` if only a session can run them.
fn span(executor: &Executor, elements: &[Element], conditions: &[Condition], is_exec: bool) -> Option<Span> {
    let (context, commands) = (&executor.context, || elements.iter().flat_map(Element::commands));
    let places = || elements.iter().flat_map(Element::keys).map(|(place, _)| *place).chain(conditions.iter().map(|one| one.place));
    let shards = places().fold(0, |bits: u64, place| bits | 1 << (place.shard.index() % 64));
    match elements {
        _ if is_exec => {}
        [Element::Local(_)] => return Some(Span::Published),
        [Element::Single(script)] if script.is_script() => {
            return Some(if context.blocking.serves(script) { Span::Serving(script.place) } else { Span::Chained(script.place) });
        }
        [Element::Split(plan)] => match context.multi_key(plan.commands.first()?.spec) {
            MultiKey::Reject => return None,
            MultiKey::Split => {
                let fits = |one: &Routed| !context.blocking.serves(one) && (!one.writes() || part::reply_survives_lua(one, executor.proto));
                return commands().all(fits).then_some(Span::Scattered);
            }
            MultiKey::Atomic => {}
        },
        _ => {}
    }
    // As at one server, blocked clients are served before the next command runs.
    let is_plain = |command: &Routed| !command.keys.is_empty() && !context.blocking.serves(command);
    let fits = |element: &Element| matches!(element, Element::Single(_) | Element::Split(_) | Element::Answered(_));
    (elements.iter().all(fits) && commands().all(is_plain)).then_some(())?;
    let (place, writes) = (commands().next()?.place, commands().any(Routed::writes));
    let needs_replicas = is_exec && context.config.transactions.wait.is_required();
    Some(match (places().all(|other| other == place), writes) {
        (true, _) if writes && needs_replicas || !chain::can_carry(commands(), conditions, executor.proto) => Span::Native(place),
        (true, _) => Span::Chained(place),
        (false, true) => Span::Transaction(shards),
        (false, false) => Span::Snapshot(shards),
    })
}

/// Whether `element` is more than plain commands for participants.
fn needs_own_steps(element: &Element) -> bool {
    matches!(element, Element::CrossShardCommand(_)) || element.commands().iter().any(Routed::is_script)
}

/// Whether the plan can tell by the keys of `element` which requests must keep their order with it.
fn names_its_keys(element: &Element, is_exec: bool) -> bool {
    match element {
        Element::Single(command) => !command.keys.is_empty(),
        // Only a queued SORT can get here with patterns.
        Element::CrossShardCommand(command) => !(is_exec && matches!(command.spec.name, "sort" | "sort_ro")),
        Element::Split(_) | Element::Answered(_) => true,
        Element::Local(_) | Element::Greeting(_) | Element::Wrong(_) => false,
    }
}

/// Whether a script among `elements` may publish. `None` if a text is new: later requests may call it by its digest.
fn scripts_publish(context: &Context, elements: &[Element]) -> Option<bool> {
    let mut publishes = false;
    for (spec, request) in elements.iter().flat_map(Element::requests) {
        if is_function(spec) {
            // Only its shard knows its present text.
            publishes = true;
        } else if spec.handling == Handling::Script {
            let (_, text) = context.scripts.cache.known_text(spec, request)?;
            publishes |= may_publish(&text, request);
        }
    }
    Some(publishes)
}

/// A larger request fills its round trips by itself.
const KEYS_MAX: usize = 128;
const BYTES_MAX: usize = 64 * 1024;

/// A job, or a key that is routed and locked.
const KEY_BYTES: usize = 768;
