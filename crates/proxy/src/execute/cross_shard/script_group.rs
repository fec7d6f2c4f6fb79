//! Calls of scripts that share one hold and one commit: those of clients that wait for the same key, and those of one pipeline.
//!
//! [`weft_txn::hold::HoldGroups`] forms the groups, and [`CopiesPlan`] says which calls may join. This module runs a
//! group as one computation, and gives each client its own replies and messages.
//!
//! A pipeline may have a call at one participant between such calls of the same script. That one runs on copies too, if common keys connect
//! the calls and the shards send no keyspace notifications.

use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use weft_copies::{CrossShardCommand, Mode, ScriptOnCopies, Search};
use weft_metrics::Counter;
use weft_redis::resp::Proto;
use weft_routing::plan::Plan;
use weft_routing::route::Place;
use weft_scripts::plan::{CallWay, CopiesPlan, Occasion, Ungrouped};
use weft_shards::upstream::reply_room;
use weft_txn::hold::{GroupFailure, HeldWork, Hold};
use weft_txn::{ExecError, Executed};

use super::compute::Notes;
use crate::execute::script::planning::call_of;
use crate::execute::{Executor, Services};
use crate::scripts::group_backoff::GroupBackoff;

/// The calls of one client, in their order. There are several if they come from a pipeline.
pub(crate) struct Calls {
    pub(super) services: Rc<Services>,
    pub(super) client_id: u64,
    pub(super) commands: Vec<CrossShardCommand>,
    pub(super) proto: Proto,
}

/// What a group has done for one client's calls.
pub(crate) struct Outcome {
    /// The calls, with the keys that they have reached.
    pub(super) commands: Vec<CrossShardCommand>,
    /// `None` if they have to queue again with these keys. Nothing was applied then.
    pub(super) answers: Option<Answers>,
}

/// The results of one client's calls.
pub(crate) struct Answers {
    pub(super) replies: Vec<Bytes>,
    pub(super) notes: Notes,
}

impl HeldWork for Calls {
    type Output = Outcome;

    fn keys(&self) -> impl Iterator<Item = (Place, Bytes, bool)> {
        self.commands.iter().flat_map(CrossShardCommand::locked_keys)
    }

    fn is_several(&self) -> bool {
        self.commands.len() > 1
    }

    fn fits_behind<'a>(&self, earlier: impl Iterator<Item = &'a Self>) -> bool {
        let mut count = self.commands.len();
        let mut bytes = self.bytes();
        for calls in earlier {
            count += calls.commands.len();
            bytes += calls.bytes();
        }
        bytes <= REQUEST_BYTES_MAX && self.services.admits(&self.commands, count)
    }

    async fn run_together(members: &[&Self], hold: Hold) -> Result<Vec<Outcome>, GroupFailure> {
        let Self { services, proto, .. } = members[0];
        let begun = Instant::now();
        let mut commands = Vec::from_iter(members.iter().flat_map(|calls| &calls.commands).cloned());
        let mut search = Search::default();
        search.mode = Mode::Group { has_pipeline: members.iter().any(|calls| calls.is_several()) };
        search.begin_with(hold);
        let mut watch = None;
        let computing = services.compute_finding_keys(&mut search, &mut commands, &mut watch, *proto);
        let computed = Box::pin(reply_room::capped(MEMORY_BYTES_MAX, computing)).await;
        if let Some(computed) = &computed {
            services.note_computed(&commands, &search, computed, begun);
        }
        let owners = Vec::from_iter(members.iter().enumerate().flat_map(|(member, calls)| calls.commands.iter().map(move |_| member)));
        let answers = match computed {
            None => Vec::new(),
            Some(Ok((Executed::Replies(replies), notes))) => share_out(&owners, replies, notes),
            // Nothing is watched.
            Some(Ok((Executed::WatchBroken, _))) => return Err(GroupFailure::Error(ExecError::LockWait)),
            Some(Err(error)) if search.unfit.is_empty() => return Err(GroupFailure::Error(error)),
            Some(Err(_)) => {
                services.note_unfit_calls(&commands, &search, |index| {
                    let member = members[owners[index]];
                    // A pipeline is split, so that its other calls can still share commits.
                    (!member.is_several()).then_some(member.client_id)
                });
                return Err(GroupFailure::Unfit(search.unfit.iter().map(|index| owners[*index]).collect()));
            }
        };
        let (mut commands, mut answers) = (commands.into_iter(), answers.into_iter());
        let outcome = |calls: &&Self| Outcome { commands: commands.by_ref().take(calls.commands.len()).collect(), answers: answers.next() };
        Ok(members.iter().map(outcome).collect())
    }
}

impl Calls {
    fn bytes(&self) -> usize {
        self.commands.iter().map(|command| command.request.bytes().len()).sum()
    }
}

impl Executor {
    /// The call of `plan` with all keys that it may use, if it begins on copies and could share that run with the next calls of its
    /// pipeline.
    pub(crate) fn groupable_call(&self, plan: &Plan) -> Option<CrossShardCommand> {
        let services = &self.services;
        let call = call_of(plan)?;
        // Later requests may call a new text by its digest.
        let script = services.scripts.cache.known_script(call.spec, call.request)?;
        let map = services.upstreams.map();
        let planner = self.call_planner(&map, Occasion::Pipeline);
        if planner.plan(Some(&script), &call).way != CallWay::OnCopies {
            return None;
        }
        let mut command = on_copies(plan)?;
        let plan = CopiesPlan::new(&script, &call, &planner.circumstances);
        command.set_script(ScriptOnCopies::new(script, plan, self.caller.clone()), &services.engine.shards);
        let obstacle = || services.scripts.cache.usages.of_backoff(&command.request, |backoff| backoff.obstacle(self.client_id));
        let may_join = command.plan()?.ungrouped.or_else(obstacle).is_none();
        let conditional = Vec::from_iter(command.conditional_keys().map(Bytes::copy_from_slice));
        command.add_hidden_keys(&conditional, &map).ok()?;
        let are_well = command.places().all(|place| services.engine.shards.is_well(place.shard));
        // As in Redis, blocked clients are served before the next command runs.
        (may_join && are_well && !services.blocking.serves(&command)).then_some(command)
    }

    /// Runs the scripts of `plans`, which follow each other in a pipeline, as one group.
    pub(crate) async fn compute_pipelined(&self, plans: &[&Plan]) -> Result<Executed, ExecError> {
        let commands: Vec<_> = plans.iter().map(|plan| on_copies(plan)).collect::<Option<_>>().ok_or(ExecError::Unreachable)?;
        if !self.services.admits(&commands, commands.len()) {
            // The scheduler makes smaller units.
            return Err(ExecError::LockWait);
        }
        self.services.compute(Search::default(), commands, &mut None, self).await
    }
}

impl Services {
    /// Whether the back-off of their scripts lets `commands` into a group of so many `calls`.
    fn admits(&self, commands: &[CrossShardCommand], calls: usize) -> bool {
        by_script(commands).all(|alike| calls <= self.scripts.cache.usages.of_backoff(&alike[0].request, GroupBackoff::calls_max))
    }

    /// Records how a group of `commands` has fared. If it had too many calls, the next groups of their scripts are smaller.
    pub(super) fn note_group(&self, commands: &[CrossShardCommand], search: &Search, has_succeeded: bool) {
        let usages = &self.scripts.cache.usages;
        if has_succeeded {
            self.counts.count(Counter::WayScriptGroup);
            for calls in by_script(&commands[1..]) {
                usages.with_backoff(&calls[0].request, |backoff| backoff.note_saving(calls.len() as u32));
            }
        } else if let Some(reason) = search.excess {
            for calls in by_script(commands) {
                usages.with_backoff(&calls[0].request, |backoff| backoff.note_excess(calls.len(), reason));
            }
        }
    }

    /// Charges the back-off of their scripts for those `commands` that had to leave their group. `client_of` gives the client whose next
    /// calls must run alone, by the index of such a call.
    pub(super) fn note_unfit_calls(&self, commands: &[CrossShardCommand], search: &Search, client_of: impl Fn(usize) -> Option<u64>) {
        let usages = &self.scripts.cache.usages;
        for index in &search.unfit {
            usages.with_backoff(&commands[*index].request, |backoff| backoff.note_unfit(client_of(*index), Ungrouped::Slow));
        }
    }
}

/// The stretches of `commands` that call one script.
fn by_script(commands: &[CrossShardCommand]) -> impl Iterator<Item = &[CrossShardCommand]> {
    let digest = |command: &CrossShardCommand| command.script.as_ref().map(|call| call.script.digest().clone());
    commands.chunk_by(move |one, next| digest(one) == digest(next))
}

fn on_copies(plan: &Plan) -> Option<CrossShardCommand> {
    match plan {
        Plan::Copies(call) => Some(call.clone().into()),
        Plan::OneShard(call) => Some(call.clone().into()),
        _ => None,
    }
}

/// Divides the `replies` and the `notes` of a group among its members. `owners` has the member of each call.
fn share_out(owners: &[usize], replies: Vec<Bytes>, notes: Notes) -> Vec<Answers> {
    let mut answers = Vec::new();
    for (owner, reply) in owners.iter().zip(replies) {
        answers.resize_with(owner + 1, || Answers { replies: Vec::new(), notes: Vec::new() });
        answers[*owner].replies.push(reply);
    }
    for (index, note) in notes {
        let owner = owners[index];
        let first = owners.partition_point(|other| *other < owner);
        answers[owner].notes.push((index - first, note));
    }
    answers
}

/// The requests of a group together.
const REQUEST_BYTES_MAX: usize = 256 * 1024;

/// The memory for a group's copies and replies. A call that needs more runs alone, with the memory of its own client.
const MEMORY_BYTES_MAX: usize = 16 * 1024 * 1024;
