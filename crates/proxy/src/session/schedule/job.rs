//! A request in the schedule. It owns all that it needs to run and to be answered.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use smallvec::SmallVec;
use weft_metrics::Counter;
use weft_redis::command::{Flags, Handling, returns_data};
use weft_redis::resp::Proto;
use weft_routing::order::profile::{Profile, UnitKind};
use weft_routing::plan::{Plan, Way};
use weft_routing::route::{self, Place, Routed};
use weft_scripts::plan::Occasion;
use weft_shards::upstream::Upstreams;
use weft_txn::chain::Link;
pub(super) use weft_txn::hold::shared::Replies;
use weft_txn::{Condition, ExecError};

use super::load::Counted;
use super::planned::Planned;
use crate::blocking::wake::{Effect, Writer};
use crate::errors;
use crate::execute::script::call::ScriptCall;
use crate::execute::script::chain::Chained;
use crate::execute::{Executor, Services};
use crate::session::client::Client;
use crate::session::pace::{Kind, Sample};
use crate::window::{Window, written};

/// A command, or the commands of an EXEC.
pub(super) struct Job {
    pub(super) way: Way,
    pub(super) plans: SmallVec<Plan, 1>,
    pub(super) conditions: Vec<Condition>,
    pub(super) is_exec: bool,
    /// Set for a script of one participant.
    pub(super) call: Option<Box<ScriptCall>>,
    pub(super) profile: Profile,
    /// The key under which the [pace](crate::session::pace) records it, unless its reply is certainly small.
    pub(super) pace_key: Option<Kind>,
    /// Set after a try that has failed.
    retry: Cell<Option<Retry>>,
    /// The size of its reply, once it has one. If its round ends before that, it has applied nothing, and waits again.
    reply_bytes: Cell<Option<usize>>,
    /// The [placement](weft_routing::slot_map::Moves::placement) by which it was routed.
    placement: u64,
    /// The memory that it needs while it runs.
    pub(super) weight: usize,
    _counted: Counted,
    /// Its reply goes to this entry of the window.
    pub(super) ticket: u64,
    pub(super) window: Rc<Window>,
    proto: Proto,
}

/// How a job goes again after it has met a lock, a redirect or a lack of memory, and has applied nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// In a unit of at most so many jobs, and without locks that only keep their order.
    Together(usize),
    /// With nothing else of its client in flight. It may then wait for locks and for memory, and any error is its own.
    Exclusive,
}

impl Job {
    /// The job for the entry `ticket` of the window. It has one plan, or the `plans` and the `conditions` of an EXEC. Returns `None` if the request
    /// has to run exclusively.
    pub(super) fn new(
        client: &Client,
        executor: &Executor,
        ticket: u64,
        mut plans: SmallVec<Plan, 1>,
        conditions: Option<Vec<Condition>>,
    ) -> Option<Rc<Self>> {
        let is_exec = conditions.is_some();
        let conditions = conditions.unwrap_or_default();
        let bytes: usize = plans.iter().filter_map(Plan::request).map(|(_, request)| request.bytes().len()).sum();
        if bytes > REQUEST_BYTES_MAX {
            return None;
        }
        let way = if is_exec { Way::of_transaction(&plans, conditions.iter().map(|condition| &condition.place)) } else { plans[0].way() };
        let call = match &mut plans[..] {
            [Plan::OneShard(script)] if script.is_script() && !is_exec => call_of(executor, script).map(Box::new),
            _ => None,
        };
        let profile = Planned { way, plans: &plans, conditions: &conditions, is_exec, call: call.as_deref() }.profile(executor)?;
        let key_count = profile.used.len() + conditions.len();
        if key_count > KEYS_MAX {
            return None;
        }
        let weight = bytes + (key_count + 1) * KEY_BYTES;
        Some(Rc::new(Self {
            pace_key: pace_key(&plans),
            way,
            plans,
            conditions,
            is_exec,
            call,
            profile,
            retry: Cell::new(None),
            reply_bytes: Cell::new(None),
            placement: client.context.barrier.placement(),
            weight,
            _counted: client.context.load.count(weight),
            ticket,
            window: Rc::clone(&client.window),
            proto: executor.proto,
        }))
    }

    /// Notes that this try has applied nothing, and how the next one is to run.
    pub(super) fn retry(&self, retry: Retry) {
        self.retry.set(Some(retry));
    }

    /// The most jobs that a unit with it may have, if a larger unit has failed.
    pub(super) fn unit_max(&self) -> Option<usize> {
        match self.retry.get()? {
            Retry::Together(count_max) => Some(count_max),
            Retry::Exclusive => None,
        }
    }

    /// Whether it has to run exclusively. That plans it again, so it also does if keys have moved to a new `placement`.
    pub(super) fn is_exclusive(&self, placement: u64) -> bool {
        self.retry.get() == Some(Retry::Exclusive) || self.placement != placement
    }

    /// Whether its round may still answer it.
    pub(super) fn is_running(&self) -> bool {
        !self.is_answered() && self.retry.get() != Some(Retry::Exclusive)
    }

    /// Whether a snapshot can answer it.
    pub(super) fn is_plain_read(&self) -> bool {
        !self.profile.writes && self.call.is_none() && self.profile.unit_kind != UnitKind::Solo && self.conditions.is_empty()
    }

    /// What its participant gets, if it has only one.
    pub(super) fn sent_commands(&self) -> SmallVec<&Routed, 1> {
        match (&self.call, &self.plans[..]) {
            (Some(call), _) => call.link.commands().iter().collect(),
            (None, [Plan::OneShard(command)]) => [command].into(),
            (None, _) => self.commands().collect(),
        }
    }

    /// The link for its `commands` at one participant.
    pub(super) fn link_of(&self, commands: impl IntoIterator<Item = Routed>) -> Chained<'_> {
        match &self.call {
            Some(call) => Chained::Script(call),
            None => Chained::Commands(Link::of_commands(commands, self.conditions.clone())),
        }
    }

    pub(super) fn is_answered(&self) -> bool {
        self.reply_bytes.get().is_some()
    }

    /// What the pace can learn from it.
    pub(super) fn sample(&self) -> Option<Sample> {
        Some(Sample { kind: self.pace_key?, reply_bytes: self.reply_bytes.get()? })
    }

    /// Its commands for participants.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Routed> + Clone {
        self.plans.iter().flat_map(Plan::commands)
    }

    /// The same for a way of running them that checks no conditions.
    pub(super) fn unconditional_commands(&self) -> impl Iterator<Item = &Routed> {
        assert!(self.conditions.is_empty(), "the commands of a transaction never run without its conditions");
        self.commands()
    }

    /// The places of its keys.
    pub(super) fn places(&self) -> impl Iterator<Item = &Place> {
        self.plans.iter().flat_map(Plan::places).chain(self.conditions.iter().map(|condition| &condition.place))
    }

    /// The name of its command, if its keys are at several participants.
    fn cross_shard_name(&self) -> Option<&'static str> {
        if self.profile.is_plain || self.call.is_some() || !route::are_several(self.places()) {
            return None;
        }
        let (spec, _) = self.plans.first()?.request()?;
        Some(if self.is_exec { "exec" } else { spec.name })
    }

    /// Answers it with as many of `replies` as it has commands.
    pub(super) fn answer(&self, replies: &mut impl Iterator<Item = Bytes>) {
        let mut pieces = Vec::with_capacity(self.plans.len() + 1);
        if self.is_exec {
            pieces.push(written(self.proto, |reply| reply.array(self.plans.len())));
        }
        for plan in &self.plans {
            match plan {
                Plan::Parts(_, parts) => {
                    pieces.extend(parts.merge(&Vec::from_iter(replies.by_ref().take(parts.commands().len())), self.proto))
                }
                Plan::Reply(reply) => pieces.push(reply.clone()),
                _ => pieces.extend(replies.next()),
            }
        }
        self.finish(&pieces);
    }

    /// Answers it after it has run among others, where the engine counts no transaction of one participant.
    pub(super) fn conclude(&self, result: Result<Replies, ExecError>, services: &Services) {
        if self.is_exec && self.profile.unit_kind.place().is_some() {
            services.counts.count(match &result {
                Ok(_) => Counter::OnePhaseCommitted,
                Err(error) if error.may_be_applied() => Counter::OnePhaseUnknown,
                Err(_) => Counter::OnePhaseRefused,
            });
        }
        match result {
            Ok(replies) if !self.is_exec && matches!(self.plans[..], [Plan::OneShard(_)]) => self.finish(&replies),
            Ok(replies) => self.answer(&mut replies.into_iter()),
            Err(error) => self.fail(&error, &services.upstreams),
        }
    }

    /// Answers it with `error`.
    pub(super) fn fail(&self, error: &ExecError, upstreams: &Upstreams) {
        let write = if self.is_exec { errors::transaction } else { errors::exec };
        let error = errors::of_plans(error.clone(), &self.plans);
        self.finish(&[written(self.proto, |reply| write(reply, &error, upstreams))]);
    }

    fn finish(&self, pieces: &[Bytes]) {
        assert!(self.is_running(), "a job is answered once, by the round that has it");
        self.reply_bytes.set(Some(pieces.iter().map(Bytes::len).sum()));
        if let Some(name) = self.cross_shard_name() {
            self.window.count_cross_shard(name);
        }
        self.window.answer(self.ticket, pieces);
    }
}

impl Writer for &[Rc<Job>] {
    fn affected(&self, effect: Effect) -> impl Iterator<Item = (u32, Bytes)> {
        self.iter().flat_map(|job| job.commands()).flat_map(move |command| command.affected(effect))
    }
}

/// The call of `script` in a chain. If it has no proof without its computed keys, it gets to declare them.
fn call_of(executor: &Executor, script: &mut Routed) -> Option<ScriptCall> {
    let call = ScriptCall::new(executor, script);
    if call.as_ref().is_some_and(|call| call.plan.is_confined) {
        return call;
    }
    // The tracker learns of a job only after this, and would miss the groups of these keys.
    if executor.is_tracked {
        return call;
    }
    let Some(declared) = executor.call_planner(&executor.services.upstreams.map(), Occasion::Pipeline).declare(script) else { return call };
    *script = declared;
    ScriptCall::new(executor, script)
}

/// The kind of `plans`, by their script or by the names of their commands that return stored data.
fn pace_key(plans: &[Plan]) -> Option<Kind> {
    let mut names = SmallVec::<&[u8], 4>::new();
    for (spec, request) in plans.iter().filter(|plan| plan.message().is_none()).filter_map(Plan::request) {
        if spec.handling == Handling::Script {
            names.push(request.arg(1));
        } else if returns_data(spec, request) && !names.contains(&spec.name.as_bytes()) {
            names.push(spec.name.as_bytes());
        }
    }
    let is_quick_read = matches!(plans, [Plan::OneShard(read)] if read.spec.flags.contains(Flags::READONLY | Flags::FAST));
    (!names.is_empty()).then(|| Kind::new(&names, is_quick_read))
}

/// A larger request fills its round trips by itself.
const KEYS_MAX: usize = 128;
pub(in crate::session) const REQUEST_BYTES_MAX: usize = 64 * 1024;

/// A job, or a key that is routed and locked.
const KEY_BYTES: usize = 768;
