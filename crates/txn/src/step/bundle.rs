//! Sends prepare, commit or abort to many participants of a node in one request.
//!
//! Every slot of a cluster is a participant, and an MSET may have keys in thousands of slots. The work of a step at one slot is small
//! compared with the cost of its script call, its reply and its future. So a transaction with many participants sends its steps in bundles.
//! The protocol does not change: each participant has a record of its own, and each answer is an event of its own.
//!
//! A bundle's script leaves out each slot where something stands in the way: a lock, a slot that is elsewhere, a command that must run
//! natively. The driver sends that step again alone, and its answer tells the reason. If the server refuses the whole bundle, all its steps
//! are sent alone: some services run no script without keys.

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
use crate::protocol::bundle::{self, DONE, Requires};
use crate::protocol::{Batch, Command, Refused, Script, State, Step, Terms, memory, part, prepare};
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
            Step::Commit => !self.is_native,
            // That abort has to renew the watch first.
            Step::Abort => !matches!(self.role, Role::Watched(_)),
            Step::Reapply | Step::Fence | Step::Inspect | Step::Unlock => false,
        }
    }

    /// The event for the `answer` to `step`; `None` if the participant was left out.
    fn read(&self, shards: &Shards, at: usize, step: Step, answer: &Bytes) -> Option<Event> {
        match step {
            Step::Prepare if answer == DONE => Some(Event::Prepare(at, prepare::Answer::Found(State::Prepared))),
            Step::Prepare if answer.starts_with(b"-") => prepare::answer(answer).err().map(|refusal| Event::Refused(at, step, refusal)),
            Step::Prepare => bundle::refusal(answer).map(|refusal| Event::Prepare(at, refusal)),
            Step::Abort => (answer == DONE).then_some(Event::Abort(at, State::Gone)),
            _ if answer == DONE => {
                shards.counts.count_joined(Command::joined_as_one(&self.batch.commands));
                Some(Event::Commit(at, State::Committed(Some(vec![Bytes::from_static(b"+OK\r\n"); self.batch.commands.len()]))))
            }
            _ => {
                let replies = elements(answer).ok()??;
                shards.counts.count_joined(Command::joined(&self.batch.commands));
                Some(Event::Commit(at, State::Committed(Some(replies)).restored(&self.batch.commands)))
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
        Some(target) => match call(shards, target, step, in_order, members).await {
            // The shard has another server, which each step finds alone.
            Err(UpstreamError::NotSent) if target.node().is_closed() => Ok(Vec::new()),
            answers => answers,
        },
        None => Err(UpstreamError::NotSent),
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
            Err(UpstreamError::MaybeApplied) => Some(Event::Lost(*at, step)),
            Err(UpstreamError::NotSent) => Some(Failure::not_sent().into_event(*at, step)),
        };
        has_stopped |= in_order && event.is_none();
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
async fn call(shards: &Shards, target: &Target, step: Step, in_order: bool, members: &[Member<'_>]) -> Result<Vec<Bytes>, UpstreamError> {
    let Some((_, first, terms)) = members.first() else { return Ok(Vec::new()) };
    let (batches, each): (Vec<&Batch>, Vec<&Terms>) = members.iter().map(|(_, member, terms)| (&member.batch, &**terms)).unzip();
    let requires = match () {
        () if first.role.is_held() => Requires::Held,
        () if in_order => Requires::Order,
        () => Requires::Free,
    };
    let request = |script| match script {
        Script::Commits => bundle::commits(terms, &batches),
        Script::Aborts => bundle::aborts(terms.tid, &batches),
        _ => bundle::prepares(script, &batches, &each, &first.run_id(shards), requires),
    };
    let script = match step {
        Step::Prepare if batches.iter().all(|batch| memory::needs_no_memory(batch)) => Script::PreparesFull,
        Step::Prepare => Script::Prepares,
        Step::Abort => Script::Aborts,
        _ => Script::Commits,
    };
    let reply = target.eval(terms.proto, script, &request(script)).await?;
    match elements(&reply) {
        _ if bundle::has_not_run(script, &reply) => Ok(Vec::new()),
        // The number of slots says that all are done.
        _ if reply.starts_with(b":") => Ok(vec![Bytes::from_static(DONE); members.len()]),
        Ok(Some(answers)) => Ok(answers),
        // The script has stopped half way. Fences follow as after a lost answer, but the client learns the reason.
        _ if step == Step::Prepare && prepare::answer(&reply).is_err_and(|refusal| refusal.kind == Refused::Error) => {
            Ok(vec![reply; members.len()])
        }
        _ => Err(UpstreamError::MaybeApplied),
    }
}
