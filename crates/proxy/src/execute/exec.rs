//! Runs the queued commands of an EXEC.

use std::pin::pin;

use weft_copies::{CrossShardCommand, Search};
use weft_routing::plan::{Pending, Plan, Way};
use weft_routing::route::Routed;
use weft_txn::watch::Watch;
use weft_txn::{Condition, ExecError, Executed, Transaction};

use super::{Executor, Work};

/// A [`Transaction`] whose commands are still plans. The scheduler may join several transactions without a watch into one.
pub(crate) struct Exec<'a> {
    pub(crate) work: Work<'a>,
    pub(crate) conditions: Vec<Condition>,
    pub(crate) watch: Option<Watch>,
}

impl Exec<'_> {
    pub(super) fn is_unconditional(&self) -> bool {
        self.watch.is_none() && self.conditions.is_empty()
    }

    /// Moves the conditions and the watch into a transaction of `commands`.
    pub(super) fn take_transaction(&mut self, commands: Vec<Routed>) -> Transaction {
        Transaction { commands, conditions: std::mem::take(&mut self.conditions), watch: self.watch.take() }
    }
}

impl Executor {
    /// Runs `exec`, and wakes the blocked clients whose keys it writes. The replies are as for [`run`](Self::run).
    pub(crate) async fn exec(&self, exec: &mut Exec<'_>) -> Result<Executed, ExecError> {
        let mut plans = exec.work.plans;
        if exec.work.way == Way::Copies {
            Box::pin(self.exec_on_copies(exec, false)).await
        } else if plans.iter().filter_map(|plan| plan.routed()).any(Routed::is_script) {
            Box::pin(self.exec_with_scripts(exec)).await
        } else if exec.is_unconditional() && exec.work.may_bypass_pause() {
            self.read_despite_pause(plans, true, pin!(self.exec_in_engine(exec))).await
        } else {
            self.services.blocking.writing(&mut plans, async |_| self.exec_in_engine(exec).await).await
        }
    }

    async fn exec_in_engine(&self, exec: &mut Exec<'_>) -> Result<Executed, ExecError> {
        let commands = exec.work.commands().await;
        // With NOLOOP, a client is not told about its own writes of keys that the same transaction reads.
        if self.noloop_client.is_some()
            && exec.is_unconditional()
            && !exec.work.is_scheduled
            && reads_and_writes(&commands)
            && let Some(echo) = self.echo(&commands)
            && let Some(replies) = Box::pin(self.without_echo(echo, &commands, true)).await?
        {
            return Ok(Executed::Replies(replies));
        }
        self.services.engine.execute(exec.take_transaction(commands), self.proto).await
    }

    /// Runs a whole transaction at one shard, on copies of its keys. If `is_for_scripts`, its other commands would not need them.
    pub(super) async fn exec_on_copies(&self, exec: &mut Exec<'_>, is_for_scripts: bool) -> Result<Executed, ExecError> {
        let mut commands = Vec::new();
        for plan in exec.work.plans {
            match plan {
                Plan::Copies(command) | Plan::Sort(_, command) => commands.push(command.clone().into()),
                Plan::Hello(Pending { spec, request }) => commands.push(CrossShardCommand::hello(request, spec)),
                _ => commands.extend(plan.commands().iter().cloned().map(CrossShardCommand::from)),
            }
        }
        let search = Search::on(exec.conditions.clone(), is_for_scripts);
        self.services.compute(search, commands, &mut exec.watch, self).await
    }
}

fn reads_and_writes(commands: &[Routed]) -> bool {
    commands.iter().any(Routed::writes) && !commands.iter().all(Routed::writes)
}
