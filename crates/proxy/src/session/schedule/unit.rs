//! Runs a *unit*: jobs of one client that go to their shards in the same request.
//!
//! A job must not fail because of another job in its unit. So after an error that has applied nothing, the jobs run again in smaller units
//! or exclusively, where each gets its own result.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use weft_metrics::Counter;
use weft_redis::command::returns_data;
use weft_redis::resp::is_error;
use weft_routing::order::profile::UnitKind;
use weft_shards::upstream::reply_room::{self, ReplyRoom as _};
use weft_txn::chain::{self, ChainKind, Form};
use weft_txn::{ExecError, Executed, single};

use super::job::{Job, Replies, Retry};
use super::share::{READ_BYTES_MAX, Share};
use crate::clients::budget::Claim;
use crate::errors;
use crate::execute::script::chain::{Chained, Ran};
use crate::execute::{Exec, Executor, Work, notes};
use crate::paused::or_detour;

/// Jobs of one client in their order, while they run.
pub(super) struct Unit<'a> {
    pub(super) executor: &'a Executor,
    pub(super) jobs: &'a [Rc<Job>],
    pub(super) share: Rc<Share>,
    /// The conditions of some job were unmet, so no job has run.
    pub(super) has_unmet: Cell<bool>,
}

impl<'a> Unit<'a> {
    /// A unit that only reads gets less memory, because the scheduler can cancel it and run its jobs again.
    pub(super) fn new(executor: &'a Executor, jobs: &'a [Rc<Job>], claim: &Rc<Claim>) -> Self {
        let reads_max = jobs.iter().all(|job| !job.profile.writes).then_some(READ_BYTES_MAX * jobs.len());
        Self { executor, jobs, share: Share::new(claim, reads_max), has_unmet: Cell::new(false) }
    }

    /// A unit that is never cancelled, and so has the memory of one that writes.
    pub(super) fn lasting(executor: &'a Executor, jobs: &'a [Rc<Job>], claim: &Rc<Claim>) -> Self {
        Self { executor, jobs, share: Share::new(claim, None), has_unmet: Cell::new(false) }
    }

    /// Runs `work` within the unit's memory. Reads that lack memory, or that a paused shard holds back, are left to run exclusively.
    pub(super) async fn supervise(&self, work: impl Future<Output = ()>) {
        let work = pin!(reply_room::within(Rc::<Share>::clone(&self.share), work));
        if !self.share.is_for_reads() {
            return work.await;
        }
        let is_paused = async || {
            let places = self.jobs.iter().flat_map(|job| job.places()).copied();
            self.executor.services.detours.is_any_paused(places, self.executor.proto).await.then(|| mark_exclusive(self.jobs))
        };
        tokio::select! {
            biased;
            () = self.share.refusal.notified() => mark_exclusive(self.jobs),
            () = or_detour(work, is_paused) => {}
        }
    }

    /// Runs the jobs, in the way that the [`UnitKind`] of the first one says.
    pub(super) async fn run(&self) {
        let services = &self.executor.services;
        let is_shared = self.jobs.len() > 1;
        let needs_replicas =
            services.config.transactions.wait.is_required() && self.jobs.iter().any(|job| job.is_exec && job.profile.writes);
        match self.jobs[0].profile.unit_kind {
            UnitKind::Message => Box::pin(self.publish()).await,
            UnitKind::Copies if is_shared => Box::pin(self.compute()).await,
            _ if self.jobs.iter().any(|job| job.call.is_some()) => Box::pin(self.chain(ChainKind::Pipeline)).await,
            UnitKind::Chained(_) if is_shared && self.needs_chain() => Box::pin(self.chain(ChainKind::Pipeline)).await,
            // The unit does not wait for a lock, because then each job would wait for the keys of the others.
            UnitKind::Chained(_) | UnitKind::Native(_) if is_shared && !needs_replicas && self.has_healthy_shards() => {
                self.try_once().await
            }
            _ => self.conclude(self.execute().await),
        }
    }

    /// Whether its plain commands must not be one atomic step. One job's conditions would stop the others, and a common reply that is too
    /// large would lose the replies of writes.
    fn needs_chain(&self) -> bool {
        let has_conditions = self.jobs.iter().any(|job| !job.conditions.is_empty());
        let writes = self.jobs.iter().any(|job| job.profile.writes);
        let mut commands = self.jobs.iter().flat_map(|job| job.commands());
        has_conditions || writes && commands.any(|command| returns_data(command.spec, &command.request))
    }

    /// Runs plain commands of one participant, unless they would have to wait. Then they go on in smaller units.
    async fn try_once(&self) {
        let Executor { services, proto, .. } = self.executor;
        let commands = Vec::from_iter(self.jobs.iter().flat_map(|job| job.unconditional_commands()).cloned());
        match services
            .blocking
            .writing(&mut { self.jobs }, async |_| Box::pin(single::try_batch(&services.engine.waits, &commands, *proto)).await)
            .await
        {
            Ok(replies) if self.may_hide_refusal(&replies) => mark_exclusive(self.jobs),
            Ok(replies) => {
                let mut replies = replies.into_iter();
                for job in self.jobs {
                    job.conclude(Ok(replies.by_ref().take(job.commands().count()).collect()), services);
                }
            }
            // All need this shard, so they wait for it together.
            Err(ExecError::LockWait) if !self.has_healthy_shards() => {}
            Err(ExecError::LockWait) => {
                for job in self.jobs {
                    job.retry(Retry::Together(self.jobs.len().div_ceil(4)));
                }
            }
            Err(error) => self.fail(self.jobs, &error),
        }
    }

    /// Runs reads as one snapshot, unless a key changes or is locked meanwhile.
    pub(super) async fn try_snapshot(&self) {
        let reads = Vec::from_iter(self.jobs.iter().flat_map(|job| job.unconditional_commands()).cloned());
        match self.executor.services.engine.snapshots.try_read_once(reads, self.executor.proto).await.transpose() {
            Some(Ok(replies)) if self.may_hide_refusal(&replies) => {}
            Some(replies) => self.conclude(replies),
            None => {}
        }
    }

    /// Whether an error among `replies` might have been an EXECABORT. A unit sends the reads of a transaction without MULTI, so the server
    /// has had no chance to refuse one of them when it was queued.
    fn may_hide_refusal(&self, replies: &[Bytes]) -> bool {
        self.share.is_for_reads() && self.jobs.iter().any(|job| job.is_exec) && replies.iter().any(|reply| is_error(reply))
    }

    /// Whether the shards of its jobs are healthy.
    fn has_healthy_shards(&self) -> bool {
        self.jobs[0].places().all(|place| self.executor.services.engine.shards.is_well(place.shard))
    }

    /// Lets the executor run the plans of all jobs as one.
    async fn execute(&self) -> Result<Vec<Bytes>, ExecError> {
        let plans = Vec::from_iter(self.jobs.iter().flat_map(|job| &job.plans));
        let work = Work { way: self.jobs[0].way, plans: &plans, is_scheduled: true };
        // With the allocation first, the large futures are built in place.
        let executed = if self.jobs.iter().any(|job| job.is_exec) {
            let conditions = self.jobs.iter().flat_map(|job| &job.conditions).cloned().collect();
            Box::into_pin(Box::write(Box::new_uninit(), self.executor.exec(&mut Exec { work, conditions, watch: None }))).await?
        } else {
            Box::into_pin(Box::write(Box::new_uninit(), self.executor.run(work))).await?
        };
        // Nothing is watched, so there are always replies.
        let Executed::Replies(replies) = executed else { return Err(ExecError::LockWait) };
        // The engine has counted one transaction.
        for counter in self.jobs.iter().filter_map(|job| counter(job)).skip(1) {
            self.executor.services.counts.count(counter);
        }
        Ok(replies)
    }

    /// Runs scripts as one group on copies. After an error with nothing applied, the first goes on alone, and the others in smaller units.
    async fn compute(&self) {
        let plans = Vec::from_iter(self.jobs.iter().flat_map(|job| &job.plans));
        match self.executor.compute_pipelined(&plans).await {
            Ok(Executed::Replies(replies)) => self.conclude(Ok(replies)),
            Err(error) if error.may_be_applied() => self.fail(self.jobs, &error),
            Ok(Executed::WatchBroken) | Err(_) => {
                self.jobs[0].retry(Retry::Together(1));
                for job in &self.jobs[1..] {
                    job.retry(Retry::Together(self.jobs.len().div_ceil(4)));
                }
            }
        }
    }

    async fn publish(&self) {
        let Executor { services, proto, .. } = self.executor;
        let messages = self.jobs.iter().filter_map(|job| job.plans[0].message());
        let requests = Vec::from_iter(messages.map(|message| message.request.clone()));
        let results = services.pubsub.publish(&requests, *proto).await;
        for (job, result) in self.jobs.iter().zip(results) {
            job.conclude(result.map(|reply| [reply].into()), services);
        }
    }

    /// Sends one chain. The jobs that it does not reach wait again.
    pub(super) async fn chain(&self, kind: ChainKind) {
        let services = &self.executor.services;
        let mut chained = Vec::from_iter(self.jobs.iter().map(|job| job.link_of(job.commands().cloned())));
        chained.truncate(chain::reach(chained.iter().map(Chained::link)));
        let mut sent = &self.jobs[..chained.len()];
        let Ran { results, messages, strayed } =
            match services.blocking.writing(&mut sent, async |_| self.executor.advance(&chained, kind, Form::Digest).await).await {
                Ok(ran) => ran,
                Err(error) if kind.follows() && !error.may_be_applied() => return,
                // No chain runs on a full server, but the script alone may.
                Err(ExecError::Refused(_)) => return mark_exclusive(sent),
                Err(error) => return self.fail(sent, &error),
            };
        let lost = self.executor.pass_on(notes::numbered(messages)).await;
        let next = sent.get(results.len());
        for (number, (job, result)) in sent.iter().zip(results).enumerate() {
            let result = if lost.contains(&number) { Err(notes::message_lost()) } else { result.map_err(ExecError::Unmet) };
            job.conclude(result.map(Replies::from), services);
        }
        if let Some((job, strayed)) = next.zip(strayed) {
            let result = Box::pin(self.executor.run_again(strayed)).await;
            job.conclude(result.map(|reply| [reply].into()), services);
        }
    }

    /// Gives each job its share of the `replies` to all commands.
    fn conclude(&self, replies: Result<Vec<Bytes>, ExecError>) {
        match replies {
            Ok(replies) => {
                let mut replies = replies.into_iter();
                self.jobs.iter().for_each(|job| job.answer(&mut replies));
            }
            Err(ExecError::Unmet(_)) if self.jobs.len() > 1 => self.has_unmet.set(true),
            Err(error) => self.fail(self.jobs, &error),
        }
    }

    /// Answers with `error` each of `jobs` that may have been applied, or that would fail by itself too. The others run again.
    fn fail(&self, jobs: &[Rc<Job>], error: &ExecError) {
        let services = &self.executor.services;
        let is_outage = matches!(error, ExecError::Unreachable) || matches!(error, ExecError::Refused(text) if errors::is_unsent(text));
        let needs_failed_shard = |job: &Job| is_outage && job.places().any(|place| !services.engine.shards.is_well(place.shard));
        let is_final =
            error.may_be_applied() || jobs.len() == 1 && (!self.share.was_refused() || jobs[0].profile.unit_kind == UnitKind::Split);
        let last_write = jobs.iter().rposition(|job| job.profile.writes);
        for (number, job) in jobs.iter().enumerate() {
            if error.may_be_applied() && last_write.is_some() && !job.profile.writes {
                // A read goes again, unless it could then see a later write.
                if Some(number) < last_write {
                    job.fail(&ExecError::Unreachable, &services.upstreams);
                }
            } else if is_final || needs_failed_shard(job) {
                job.fail(error, &services.upstreams);
            } else {
                job.retry(Retry::Exclusive);
            }
        }
    }
}

/// Leaves those of `jobs` that are not answered to run exclusively.
pub(super) fn mark_exclusive(jobs: &[Rc<Job>]) {
    for job in jobs {
        if job.is_running() {
            job.retry(Retry::Exclusive);
        }
    }
}

/// The counter of committed transactions that `job` would raise if it ran alone.
fn counter(job: &Job) -> Option<Counter> {
    match job.profile.unit_kind {
        UnitKind::TwoPhase(_) => Some(Counter::TwoPhaseCommitted),
        UnitKind::Chained(_) | UnitKind::Native(_) if job.is_exec => Some(Counter::OnePhaseCommitted),
        _ => None,
    }
}
