//! Runs plans. A request with keys comes here, alone or in a batch of the scheduler, unless the fast path or a pipeline has completed it.
//! Those two only make quick attempts, and give back a request that they cannot finish.
//!
//! What only some plans need is boxed, so that the futures of the others do not reserve room for it.

use std::pin::pin;

use bytes::Bytes;
use weft_routing::plan::{Pending, Plan, Way};
use weft_routing::route::{self, Routed};
use weft_scripts::{CrossShardCommand, Search};
use weft_shards::upstream::give_way_after;
use weft_txn::watch::Watch;
use weft_txn::{Condition, ExecError, Executed};

use super::Executor;
use crate::paused::{self, or_detour};
use crate::tracking::sets_expiry;

/// Plans that run as one: a command, the commands of a transaction, or requests of one way that the scheduler has batched.
#[derive(Clone, Copy)]
pub(crate) struct Work<'a> {
    pub(crate) way: Way,
    pub(crate) plans: &'a [&'a Plan],
    /// Other requests of the client may be in flight. The scheduler then handles paused shards itself. It takes no request
    /// whose invalidations NOLOOP has to suppress.
    pub(crate) is_scheduled: bool,
}

/// What must hold for an EXEC to run its commands.
pub(crate) struct Preconditions {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) watch: Option<Watch>,
}

impl Executor {
    /// Runs `work`, and wakes the blocked clients whose keys it writes. An EXEC always has `preconditions`, even if they are empty.
    ///
    /// A [`Plan::Parts`] gets one reply for each part. Any other plan that needs a shard gets one reply.
    pub(crate) async fn run(&self, work: Work<'_>, preconditions: Option<&mut Preconditions>) -> Result<Executed, ExecError> {
        let Self { services, proto, .. } = self;
        let blocking = &services.blocking;
        let mut plans = work.plans;
        let reply = match (work.plans, preconditions) {
            (_, Some(preconditions)) if work.way == Way::Copies => return Box::pin(self.exec_on_copies(plans, preconditions)).await,
            (_, Some(preconditions)) if has_scripts(plans) => return Box::pin(self.exec_with_scripts(plans, preconditions)).await,
            ([Plan::OneShard(call)], None) if call.is_script() => Box::pin(self.script(call.clone())).await,
            ([Plan::Copies(command)], None) => Box::pin(self.compute(command.clone().into())).await,
            ([Plan::Move(command)], None) => {
                Box::pin(blocking.writing(&mut plans, async |_| services.transfer(command, *proto).await)).await
            }
            ([Plan::Sort(way, command)], None) => {
                Box::pin(blocking.writing(&mut plans, async |_| services.computations.sort(*way, command, *proto).await)).await
            }
            ([Plan::Streams(way, command)], None) => Box::pin(services.read_streams(*way, command, *proto)).await,
            ([Plan::Malformed(command)], None) => Box::pin(self.ask_for_error(command)).await,
            (_, preconditions) if may_bypass_pause(work, preconditions.as_deref()) => {
                let is_exec = preconditions.is_some();
                if services.detours.is_pause_known(plans)
                    && let Some(executed) = Box::pin(self.read_during_pause(plans, is_exec)).await
                {
                    return Ok(executed);
                }
                return or_detour(pin!(self.run_in_engine(work, preconditions)), async || {
                    self.read_during_pause(plans, is_exec).await.map(Ok)
                })
                .await;
            }
            (_, preconditions) => return blocking.writing(&mut plans, async |_| self.run_in_engine(work, preconditions).await).await,
        };
        Ok(Executed::Replies(vec![reply?]))
    }

    /// Hands commands that participants run by themselves to the engine.
    async fn run_in_engine(&self, work: Work<'_>, preconditions: Option<&mut Preconditions>) -> Result<Executed, ExecError> {
        let engine = &self.services.engine;
        let mut commands = match work.plans {
            [Plan::Parts(_, parts)] => {
                // Routing and dividing a very large command each take long, so other clients get a turn after either.
                give_way_after(parts.whole.keys.len()).await;
                let commands = parts.to_commands();
                give_way_after(commands.len()).await;
                if parts.needs_absent_keys() {
                    assert!(preconditions.is_none(), "a queued MSETNX runs on copies");
                    return Box::pin(self.set_if_absent(commands)).await;
                }
                commands
            }
            plans => commands_of(plans),
        };
        if let Some(Preconditions { conditions, watch }) = preconditions {
            if let Some(watch) = watch.take() {
                return engine.exec_watching(commands, std::mem::take(conditions), watch, self.proto).await;
            }
            if !conditions.is_empty() {
                return Box::pin(engine.exec_if(work.way, commands, std::mem::take(conditions), self.proto)).await;
            }
            // With NOLOOP, a client is not told about its own writes of keys that the same transaction reads.
            if self.noloop_client.is_some()
                && !work.is_scheduled
                && reads_and_writes(&commands)
                && let Some(echo) = self.echo(&commands)
                && let Some(replies) = Box::pin(self.without_echo(echo, &commands, true)).await?
            {
                return Ok(Executed::Replies(replies));
            }
            return engine.exec(work.way, commands, self.proto).await;
        }
        let is_strict = self.services.is_strict();
        let replies = match work.way {
            Way::TwoPhase => return engine.exec(work.way, commands, self.proto).await,
            Way::Snapshot => engine.snapshots.read_with_others(commands, self.proto).await?,
            Way::Split => engine.scatter(commands, self.proto).await?,
            Way::OneShard if commands.len() > 1 => Box::pin(engine.batch(&commands, self.proto)).await?,
            // A scheduled command has met no lock yet, so it first tries with its lock check in the same round trip.
            Way::OneShard if work.is_scheduled && is_strict => engine.scatter(commands, self.proto).await?,
            Way::OneShard if !work.is_scheduled && sets_expiry(commands[0].spec.name) => {
                vec![Box::pin(self.single_without_echo(&commands[0])).await?]
            }
            Way::OneShard => vec![Box::pin(engine.single(commands.remove(0), self.proto, is_strict)).await?],
            Way::LockFirst | Way::Copies | Way::Blocking | Way::AllShards | Way::Proxy => {
                unreachable!("participants cannot run it by themselves")
            }
        };
        Ok(Executed::Replies(replies))
    }

    /// Runs the parts of an MSETNX. If one of its keys exists, there are no replies.
    async fn set_if_absent(&self, parts: Vec<Routed>) -> Result<Executed, ExecError> {
        let keys = parts.iter().flat_map(Routed::written);
        let conditions = keys.map(|(place, key)| Condition::absent(*place, Bytes::copy_from_slice(key))).collect();
        match self.services.engine.exec_if(Way::TwoPhase, parts, conditions, self.proto).await {
            Err(ExecError::Unmet(_)) => Ok(Executed::Replies(Vec::new())),
            executed => executed,
        }
    }

    /// Runs a whole transaction at one shard, on copies of its keys.
    pub(super) async fn exec_on_copies(&self, plans: &[&Plan], preconditions: &mut Preconditions) -> Result<Executed, ExecError> {
        let mut commands = Vec::new();
        for plan in plans {
            match plan {
                Plan::Copies(command) | Plan::Sort(_, command) => commands.push(command.clone().into()),
                Plan::Hello(Pending { spec, request }) => commands.push(CrossShardCommand::hello(request, spec)),
                _ => commands.extend(plan.commands().iter().cloned().map(CrossShardCommand::from)),
            }
        }
        let search = Search::on(preconditions.conditions.clone());
        self.services.compute(search, commands, &mut preconditions.watch, self).await
    }

    /// Lets some shard refuse a malformed `command`.
    async fn ask_for_error(&self, command: &Pending) -> Result<Bytes, ExecError> {
        let services = &self.services;
        let routed = route::anywhere(&services.upstreams.map(), command.spec, command.request.clone()).ok_or(ExecError::Unreachable)?;
        services.detours.single_command(&routed, self.proto, services.is_strict()).await
    }

    /// Sends late reads again on connections of their own, if one of their shards has paused its writes.
    async fn read_during_pause(&self, plans: &[&Plan], is_exec: bool) -> Option<Executed> {
        if plans.iter().flat_map(|plan| plan.places()).count() > paused::KEYS_MAX {
            return None;
        }
        let replies = self.services.detours.read(&commands_of(plans), self.proto).await?;
        // Inside MULTI, the server might have given another error in place of QUEUED, and discarded the transaction.
        let has_run = |reply: &Bytes| !reply.starts_with(b"-") || reply.starts_with(b"-WRONGTYPE ");
        (!is_exec || replies.iter().all(has_run)).then_some(Executed::Replies(replies))
    }
}

/// Whether `work` only reads, so that a shard under CLIENT PAUSE WRITE must not hold it back.
fn may_bypass_pause(work: Work<'_>, preconditions: Option<&Preconditions>) -> bool {
    let is_unconditional = preconditions.is_none_or(|checks| checks.watch.is_none() && checks.conditions.is_empty());
    !work.is_scheduled && is_unconditional && !work.plans.iter().any(|plan| plan.writes())
}

fn commands_of(plans: &[&Plan]) -> Vec<Routed> {
    let mut commands = Vec::with_capacity(plans.len());
    for plan in plans {
        commands.extend_from_slice(plan.commands());
    }
    commands
}

fn has_scripts(plans: &[&Plan]) -> bool {
    plans.iter().filter_map(|plan| plan.routed()).any(Routed::is_script)
}

fn reads_and_writes(commands: &[Routed]) -> bool {
    commands.iter().any(Routed::writes) && !commands.iter().all(Routed::writes)
}
