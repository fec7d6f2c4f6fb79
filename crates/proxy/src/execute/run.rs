//! Runs the plans of exclusive requests with keys, and of the scheduler's units that need more than one step.
//! The direct route and the scheduler's own steps only make quick attempts, and give back a request that they cannot finish.
//!
//! What only some plans need is boxed, so that the futures of the others do not reserve room for it.

use std::pin::{Pin, pin};

use bytes::Bytes;
use weft_redis::command::{Handling, Keys};
use weft_redis::resp::{ServerError, is_error};
use weft_routing::plan::{Pending, Placed, Plan, Way};
use weft_routing::route::{self, Routed};
use weft_shards::upstream::give_way_after;
use weft_txn::{Condition, ExecError, Executed, Transaction, single};

use super::{Executor, cursors};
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

impl Work<'_> {
    /// Whether it only reads, so that a shard under CLIENT PAUSE WRITE must not hold it back.
    pub(super) fn may_bypass_pause(self) -> bool {
        !self.is_scheduled && !self.plans.iter().any(|plan| plan.writes())
    }

    /// The commands that participants run for it.
    pub(super) async fn commands(self) -> Vec<Routed> {
        let [Plan::Parts(_, parts)] = self.plans else { return commands_of(self.plans) };
        // Routing and dividing a very large command each take long, so other clients get a turn after either.
        give_way_after(parts.whole.keys.len()).await;
        let commands = parts.to_commands();
        give_way_after(commands.len()).await;
        commands
    }
}

impl Executor {
    /// Runs `work` outside MULTI, and wakes the blocked clients whose keys it writes.
    ///
    /// A [`Plan::Parts`] gets one reply for each part. Any other plan that needs a shard gets one reply.
    pub(crate) async fn run(&self, work: Work<'_>) -> Result<Executed, ExecError> {
        let Self { services, proto, .. } = self;
        let blocking = &services.blocking;
        let mut plans = work.plans;
        let reply = match work.plans {
            [Plan::OneShard(call)] if call.is_script() => Box::pin(self.script(call.clone())).await,
            [Plan::OneShard(scan)] if matches!(scan.spec.handling, Handling::Cursor) => {
                Box::pin(cursors::page(&services.engine.keyspace, scan, async |scan| self.read_one(scan).await)).await
            }
            [Plan::Copies(command)] if command.spec.name == "move" => Box::pin(self.move_key(command, plans)).await,
            [Plan::Copies(command)] => Box::pin(self.compute(command.clone().into())).await,
            [Plan::Move(command)] => Box::pin(blocking.writing(&mut plans, async |_| services.transfer(command, *proto).await)).await,
            [Plan::Sort(way, command)] => {
                Box::pin(blocking.writing(&mut plans, async |_| services.computations.sort(*way, command, *proto).await)).await
            }
            [Plan::Streams(way, command)] => Box::pin(services.read_streams(*way, command, *proto)).await,
            [Plan::Malformed(command)] => Box::pin(self.ask_for_error(command)).await,
            _ if work.may_bypass_pause() => return self.read_despite_pause(plans, false, pin!(self.run_in_engine(work))).await,
            _ => return blocking.writing(&mut plans, async |_| self.run_in_engine(work).await).await,
        };
        Ok(Executed::Replies(vec![reply?]))
    }

    /// Runs `command`, the MOVE in `plans`. A commit of copies cannot send its key events, so a static shard that may send some runs it itself.
    async fn move_key(&self, command: &Placed, mut plans: &[&Plan]) -> Result<Bytes, ExecError> {
        let services = &self.services;
        if let [(key, source), (_, destination)] = command.keys[..]
            && source.slot.is_none()
            && services.may_notify()
        {
            let routed = Routed::new(command.spec, command.request.clone(), source, Keys::inline([key]));
            match services.blocking.writing(&mut plans, async |_| services.engine.move_key(routed, destination, self.proto).await).await {
                // A server whose memory is full may refuse the MULTI, and still run MOVE on copies.
                Err(ExecError::Refused(_)) => {}
                reply => return reply,
            }
        }
        self.compute(command.clone().into()).await
    }

    /// Runs the `read` of one key exclusively.
    async fn read_one(&self, read: Routed) -> Result<Bytes, ExecError> {
        let plan = Plan::OneShard(read);
        // Like a scheduled command, it has met no lock yet, and its caller handles a paused shard.
        let work = Work { way: Way::OneShard, plans: &[&plan], is_scheduled: true };
        match self.read_despite_pause(work.plans, false, pin!(self.run_in_engine(work))).await? {
            Executed::Replies(mut replies) => replies.pop().ok_or(ExecError::Unreachable),
            Executed::WatchBroken => Err(ExecError::Unreachable),
        }
    }

    /// Hands commands that participants run by themselves to the engine.
    async fn run_in_engine(&self, work: Work<'_>) -> Result<Executed, ExecError> {
        let engine = &self.services.engine;
        let mut commands = work.commands().await;
        if matches!(work.plans, [Plan::Parts(_, parts)] if parts.needs_absent_keys()) {
            return Box::pin(self.set_if_absent(commands)).await;
        }
        let is_strict = self.services.is_strict();
        let replies = match work.way {
            Way::TwoPhase => return engine.execute(Transaction::of(commands), self.proto).await,
            Way::Snapshot => engine.snapshots.read_with_others(commands, self.proto).await?,
            Way::Split => single::scatter(&engine.waits, commands, self.proto).await?,
            Way::OneShard if commands.len() > 1 => Box::pin(single::batch(&engine.waits, &commands, self.proto)).await?,
            // A scheduled command has met no lock yet, so it first tries with its lock check in the same round trip.
            Way::OneShard if work.is_scheduled && is_strict => single::scatter(&engine.waits, commands, self.proto).await?,
            Way::OneShard if !work.is_scheduled && sets_expiry(commands[0].spec.name) => {
                vec![Box::pin(self.single_without_echo(&commands[0])).await?]
            }
            Way::OneShard => vec![Box::pin(single::command(&engine.waits, commands.remove(0), self.proto, is_strict)).await?],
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
        match self.services.engine.execute(Transaction { commands: parts, conditions, watch: None }, self.proto).await {
            Err(ExecError::Unmet(_)) => Ok(Executed::Replies(Vec::new())),
            executed => executed,
        }
    }

    /// Lets some shard refuse a malformed `command`.
    async fn ask_for_error(&self, command: &Pending) -> Result<Bytes, ExecError> {
        let services = &self.services;
        let routed = route::anywhere(&services.upstreams.map(), command.spec, command.request.clone()).ok_or(ExecError::Unreachable)?;
        services.detours.single_command(&routed, self.proto, services.is_strict()).await
    }

    /// Awaits the `usual` run of `plans`, which only read, unless a paused shard holds it back.
    pub(super) async fn read_despite_pause(
        &self,
        plans: &[&Plan],
        is_exec: bool,
        usual: Pin<&mut impl Future<Output = Result<Executed, ExecError>>>,
    ) -> Result<Executed, ExecError> {
        if self.services.detours.is_pause_known(plans)
            && let Some(executed) = Box::pin(self.read_during_pause(plans, is_exec)).await
        {
            return Ok(executed);
        }
        or_detour(usual, async || self.read_during_pause(plans, is_exec).await.map(Ok)).await
    }

    /// Sends late reads again on connections of their own, if one of their shards has paused its writes.
    async fn read_during_pause(&self, plans: &[&Plan], is_exec: bool) -> Option<Executed> {
        if plans.iter().flat_map(|plan| plan.places()).count() > paused::KEYS_MAX {
            return None;
        }
        let replies = self.services.detours.read(&commands_of(plans), self.proto).await?;
        // Inside MULTI, the server might have given another error in place of QUEUED, and discarded the transaction.
        let has_run = |reply: &Bytes| !is_error(reply) || ServerError::WrongType.matches(reply);
        (!is_exec || replies.iter().all(has_run)).then_some(Executed::Replies(replies))
    }
}

fn commands_of(plans: &[&Plan]) -> Vec<Routed> {
    let mut commands = Vec::with_capacity(plans.len());
    for plan in plans {
        commands.extend_from_slice(plan.commands());
    }
    commands
}
