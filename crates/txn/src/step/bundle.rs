//! Sends prepare, commit or abort to many participants of a node in one request.
//!
//! Every slot of a cluster is a participant, and an MSET may have keys in thousands of slots. The work of a step at one slot is small
//! compared with the cost of its script call, its reply and its future. So a transaction with many participants sends its steps in bundles.
//! The protocol does not change: each participant has a record of its own, and each answer is an event of its own.
//!
//! The scripts are those for one participant, but they declare no keys, so no server can redirect them. They leave out a slot that is
//! elsewhere, and the driver sends that step again alone. If the server refuses the whole bundle, all its steps are sent alone: some
//! services run no script without keys.

use std::borrow::Cow;
use std::rc::Rc;

use bytes::Bytes;
use weft_metrics::Counter;
use weft_redis::resp::elements;
use weft_routing::route::{Place, Site};
use weft_routing::slot_map::SlotMap;
use weft_shards::upstream::UpstreamError;

use super::{Failure, ParticipantDriver, Role};
use crate::failpoint::{self, Deed, Moment};
use crate::protocol::prepare::{Needs, Requires};
use crate::protocol::{Refused, Script, State, Step, Terms, abort, bundle, commit, part, prepare};
use crate::shards::Shards;
use crate::shards::target::Target;
use crate::state::{Event, Order};

/// The result of one step of a bundle.
pub(crate) enum StepResult {
    /// The same event as if the step had been sent alone.
    Event(Event),
    /// The participant was left out: the step must be sent alone.
    Alone(usize, Step),
}

impl ParticipantDriver {
    /// The site where `step` can join a bundle; `None` if it must be sent alone.
    pub(crate) fn bundles_at(&self, map: &SlotMap, step: Step) -> Option<Site> {
        self.is_bundled(step).then(|| part::place(map, &self.batch.participant))?.map(Place::site)
    }

    /// Whether `step` may join a bundle.
    fn is_bundled(&self, step: Step) -> bool {
        if !self.fits_bundle {
            return false;
        }
        match step {
            // A watch guards only a prepare on its own connection.
            Step::Prepare => matches!(self.role, Role::Free | Role::Held),
            Step::Commit => !self.is_native && self.batch_offset.get().is_some(),
            // That abort has to renew the watch first.
            Step::Abort => !matches!(self.role, Role::Watched(_)),
            Step::Reapply | Step::Fence | Step::Inspect | Step::Unlock => false,
        }
    }

    /// The event for the `answer` to `step`; `None` if the participant was left out.
    fn read(&self, shards: &Shards, at: usize, step: Step, answer: &Bytes) -> Option<Event> {
        match step {
            Step::Prepare => Some(Event::Prepare(at, prepare::answer(answer).ok()?)),
            Step::Abort => Some(Event::Abort(at, abort::answer(answer).ok()?)),
            _ => {
                let commit::Answer::Found(state) = commit::answer(answer, &self.batch.commands).ok()? else { return None };
                shards.counts.count_joined(self.joined());
                Some(Event::Commit(at, state))
            }
        }
    }
}

/// A participant with its number and its terms.
type Member<'a> = (usize, &'a ParticipantDriver, Cow<'a, Terms>);

/// Sends `step`, a prepare, commit or abort, to all `members` at once. They are at the same site.
///
/// If `order` is [`Order::Ordered`], a participant is prepared only if all before it are.
pub(crate) async fn send(shards: &Shards, step: Step, order: Order, members: &[Member<'_>]) -> Vec<StepResult> {
    let Some((_, first, _)) = members.first() else { return Vec::new() };
    assert!(members.iter().all(|(_, member, _)| member.is_bundled(step)), "a bundle's script knows neither watches nor native commands");
    assert!(members.iter().all(|(_, member, _)| member.role.is_held() == first.role.is_held()), "a transaction holds all its keys or none");
    members.iter().for_each(|_| failpoint::hit(Moment::Before(Deed::Step(step))));
    let map = shards.upstreams.map();
    let in_order = step == Step::Prepare && order == Order::Ordered;
    if step == Step::Prepare {
        shards.look_beside(&first.batch.participant);
    }
    let target = shards.target(&first.batch.participant, None);
    let answers = match &target {
        Some(target) => call(shards, target, step, in_order, members).await,
        None => Err(Failure::not_sent()),
    };
    members.iter().for_each(|_| failpoint::hit(Moment::After(Deed::Step(step))));
    let mut confirmation = None;
    let mut has_stopped = false;
    let mut results = Vec::with_capacity(members.len());
    for (index, (at, member, _)) in members.iter().enumerate() {
        if let Some(target) = &target {
            member.reached.replace(Some(Rc::clone(target.node())));
            member.run.replace(target.run());
        }
        let event = match &answers {
            Ok(_) if has_stopped => Some(Event::Skipped(*at)),
            Ok(answers) => answers.get(index).and_then(|answer| member.read(shards, *at, step, answer)),
            Err(failure) => Some(failure.clone().into_event(*at, step)),
        };
        has_stopped |= in_order && !matches!(event, Some(Event::Prepare(_, prepare::Answer::Found(State::Prepared))));
        match event {
            Some(Event::Prepare(..)) => shards.counts.count(Counter::PrepareBundled),
            Some(Event::Commit(..)) => shards.counts.count(Counter::CommitBundled),
            _ => {}
        }
        results.push(match event {
            Some(event) => StepResult::Event(member.settle(shards, *at, step, event, &map, &mut confirmation).await),
            None => StepResult::Alone(*at, step),
        });
    }
    results
}

/// Calls the script, and returns its answer for each of `members`; none if the server refused to run it.
async fn call(shards: &Shards, target: &Target, step: Step, in_order: bool, members: &[Member<'_>]) -> Result<Vec<Bytes>, Failure> {
    let Some((_, first, terms)) = members.first() else { return Ok(Vec::new()) };
    let drivers = members.iter().map(|(_, member, _)| *member);
    let (script, request) = match step {
        Step::Prepare => {
            let free = if in_order { Requires::Order } else { Requires::Free };
            let parts = Vec::from_iter(members.iter().map(|(_, member, terms)| (&**terms, &member.batch)));
            let requires = if first.role.is_held() { Requires::Held } else { free };
            let needs = Needs { is_native: drivers.clone().any(|member| member.is_native), ..first.needs(shards) };
            let call = prepare::bundle(&parts, &first.run_id(shards), requires, needs);
            drivers.zip(call.batch_offsets).for_each(|(member, offset)| member.batch_offset.set(Some(offset)));
            (call.script, call.request)
        }
        Step::Abort => (Script::Aborts, abort::bundle(terms.tid, &Vec::from_iter(drivers.map(|member| &member.batch)))),
        _ => {
            let parts = Vec::from_iter(drivers.map(|member| (&member.batch, member.batch_offset.take().unwrap_or_default())));
            (Script::Commits, commit::bundle(terms, &parts))
        }
    };
    let reply = match target.eval(terms.proto, script, &request).await {
        Ok(reply) => reply,
        // The shard has another server, which each step finds alone.
        Err(UpstreamError::NotSent) if target.node().is_closed() => return Ok(Vec::new()),
        Err(UpstreamError::NotSent) => return Err(Failure::not_sent()),
        Err(UpstreamError::MaybeApplied) => return Err(Failure::Lost),
    };
    match elements(&reply) {
        _ if bundle::has_not_run(&reply) => Ok(Vec::new()),
        // One word is the answer of all slots.
        _ if reply.starts_with(b"$") => Ok(vec![reply; members.len()]),
        Ok(Some(answers)) => Ok(answers),
        _ => match prepare::answer(&reply) {
            // The script has stopped half way. Fences follow as after a lost answer, but the client learns the reason.
            Err(refusal) if step == Step::Prepare && refusal.kind == Refused::Error => Err(Failure::Refused(refusal)),
            _ => Err(Failure::Lost),
        },
    }
}
