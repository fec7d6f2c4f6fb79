//! Derives from the plans of a request with which other requests it may share a round trip, and which ones it has to follow.

use std::hash::BuildHasher as _;
use std::iter::once;

use foldhash::fast::FixedState;
use weft_redis::command::Handling;
use weft_redis::resp::is_error;
use weft_routing::order::profile::{Profile, UnitKind};
use weft_routing::plan::{Plan, Way};
use weft_routing::route::Routed;
use weft_routing::slot_map::SlotMap;
use weft_scripts::plan::{CallPlan, Occasion};
use weft_txn::{Condition, chain, part};

use crate::execute::Executor;
use crate::execute::script::call::ScriptCall;
use crate::execute::script::planning::call_of;
use crate::scripts::is_function;

/// A request that is to become a job.
pub(super) struct Planned<'a> {
    pub(super) way: Way,
    pub(super) plans: &'a [Plan],
    pub(super) conditions: &'a [Condition],
    pub(super) is_exec: bool,
    /// Set for a script that can be part of a chain.
    pub(super) call: Option<&'a ScriptCall>,
}

impl Planned<'_> {
    /// `None` if the request has to run exclusively.
    pub(super) fn profile(&self, executor: &Executor) -> Option<Profile> {
        let mut profile = match self.plans {
            [Plan::OneShard(command)] if !self.is_exec && !command.is_script() => {
                let is_fit = can_be_scheduled(&self.plans[0]) && !executor.services.blocking.serves(command);
                let fits_chain = chain::can_carry(once(command), &[], executor.proto);
                let unit_kind = if fits_chain { UnitKind::Chained(command.place) } else { UnitKind::Native(command.place) };
                Profile::plain(is_fit.then_some(unit_kind)?, command.writes())
            }
            [plan] if !self.is_exec && plan.message().is_some() => return Some(Profile::plain(UnitKind::Message, true)),
            _ => self.profile_of_atomic(executor)?,
        };
        let map = executor.services.upstreams.map();
        for_each_key(self.plans, |name| {
            let group = map.affinity().group(name);
            let key = name_id(group.unwrap_or(name));
            profile.keys.push(key);
            profile.used.push(if self.call.is_some() || group.is_none() { key } else { name_id(name) });
        });
        profile.keys.dedup();
        Some(profile)
    }

    /// The profile of a script, an EXEC or a command across participants, without the keys that its plans name.
    #[inline(never)]
    fn profile_of_atomic(&self, executor: &Executor) -> Option<Profile> {
        let on_copies = if self.is_exec || self.call.is_some() { None } else { executor.groupable_call(&self.plans[0]) };
        let unit_kind = if on_copies.is_some() { UnitKind::Copies } else { self.unit_kind(executor)? };
        let mut profile = Profile { is_plain: false, ..Profile::plain(unit_kind, self.plans.iter().any(Plan::writes)) };
        let map = executor.services.upstreams.map();
        if let Some(command) = &on_copies {
            profile.keys.extend(command.hidden_key_names().map(|name| key_id(&map, name)));
        }
        let unchained = if matches!(unit_kind, UnitKind::Copies | UnitKind::Solo) { call_plans(executor, self.plans)? } else { Vec::new() };
        for plan in self.call.map(|call| &call.plan).into_iter().chain(&unchained) {
            profile.keys.extend(plan.computed_keys.iter().map(|name| key_id(&map, &name.text)));
            profile.publishes |= plan.publishes;
        }
        for condition in self.conditions {
            let key = key_id(&map, &condition.key);
            profile.keys.push(key);
            profile.checked.extend([name_id(&condition.key), key]);
        }
        if let Some(call) = self.call {
            profile.is_script = true;
            profile.writes = call.link.writes();
            profile.reads_clock = call.link.reads_clock();
            profile.is_confined = call.plan.is_confined;
        }
        if on_copies.is_some() || self.call.is_some_and(|call| call.may_join_group(&executor.services)) {
            profile.script_on_copies = self.plans[0].request().map(|(_, call)| name_id(call.arg(1)));
        }
        Some(profile)
    }

    fn unit_kind(&self, executor: &Executor) -> Option<UnitKind> {
        if !self.plans.iter().all(can_be_scheduled) {
            return None;
        }
        if self.call.is_none() && self.plans.iter().any(needs_own_steps) {
            return Some(UnitKind::Solo);
        }
        let services = &executor.services;
        let commands = || self.plans.iter().flat_map(Plan::commands);
        let place = commands().next()?.place;
        // As in Redis, blocked clients are served before the next command runs.
        if commands().any(|command| services.blocking.serves(command)) {
            // Scripts in one chain could take what an earlier one has added. One with computed keys therefore runs exclusively.
            return self.call.filter(|call| !call.plan.declares_computed_keys()).map(|_| UnitKind::Waking(place));
        }
        match self.way {
            Way::OneShard if self.call.is_some() => Some(UnitKind::Chained(place)),
            Way::OneShard => {
                let needs_replicas = self.is_exec && services.config.transactions.wait.is_required() && commands().any(Routed::writes);
                let fits_chain = !needs_replicas && chain::can_carry(commands(), self.conditions, executor.proto);
                Some(if fits_chain { UnitKind::Chained(place) } else { UnitKind::Native(place) })
            }
            Way::Split => {
                commands().all(|part| !part.writes() || part::reply_survives_lua(part, executor.proto)).then_some(UnitKind::Split)
            }
            Way::Snapshot => Some(UnitKind::Snapshot(self.shard_bits())),
            Way::TwoPhase => Some(UnitKind::TwoPhase(self.shard_bits())),
            Way::LockFirst | Way::Copies | Way::Blocking | Way::AllShards | Way::Proxy => None,
        }
    }

    fn shard_bits(&self) -> u64 {
        let places = self.plans.iter().flat_map(Plan::places).chain(self.conditions.iter().map(|condition| &condition.place));
        places.fold(0, |bits, place| bits | 1 << (place.shard.index() % 64))
    }
}

/// Calls `visit` with each key of `plans`. Most plans are one command, whose keys are much cheaper to walk than those of any plan.
fn for_each_key(plans: &[Plan], mut visit: impl FnMut(&[u8])) {
    for plan in plans {
        if let Plan::OneShard(command) = plan {
            for name in command.key_names() {
                visit(name);
            }
        } else {
            for (_, name) in plan.keys() {
                visit(name);
            }
        }
    }
}

/// Whether `plan` runs without the session, and its keys tell which requests must keep their order with it.
fn can_be_scheduled(plan: &Plan) -> bool {
    match plan {
        Plan::OneShard(command) => !command.keys.is_empty() && !matches!(command.spec.handling, Handling::Cursor),
        Plan::Parts(..) | Plan::Streams(..) | Plan::Move(_) | Plan::Copies(_) => true,
        // Only the session counts the errors inside the reply to an EXEC.
        Plan::Reply(reply) => !is_error(reply),
        // This includes a queued PUBLISH. It goes to its shard after the commands with keys, and later requests have to wait for it.
        _ => false,
    }
}

/// Whether `plan` is more than plain commands for participants.
fn needs_own_steps(plan: &Plan) -> bool {
    match plan {
        Plan::OneShard(command) => command.is_script(),
        Plan::Parts(_, parts) => parts.needs_absent_keys(),
        _ => plan.placed().is_some(),
    }
}

/// The plans of the scripts and functions among `plans`. `None` if a text is new: later requests may call it by its digest.
fn call_plans(executor: &Executor, plans: &[Plan]) -> Option<Vec<CallPlan>> {
    let map = executor.services.upstreams.map();
    let planner = executor.call_planner(&map, Occasion::Pipeline);
    let mut call_plans = Vec::new();
    for call in plans.iter().filter_map(call_of) {
        // Only its shard knows the present text of a function.
        let script = executor.services.scripts.cache.known_script(call.spec, call.request);
        if script.is_none() && !is_function(call.spec) {
            return None;
        }
        call_plans.push(planner.plan(script.as_deref(), &call));
    }
    Some(call_plans)
}

/// The number by which a [`Profile`] knows the key `name`. Keys with the same one only keep their order unnecessarily.
pub(crate) fn key_id(map: &SlotMap, name: &[u8]) -> u64 {
    name_id(map.affinity().group(name).unwrap_or(name))
}

fn name_id(name: &[u8]) -> u64 {
    FixedState::default().hash_one(name)
}
