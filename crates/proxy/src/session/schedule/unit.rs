//! Runs jobs that travel together, and decides whose fate an error is.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use weft_redis::command::returns_data;
use weft_shards::metrics::Counter;
use weft_shards::upstream::reply_room::{self, ReplyRoom as _};
use weft_txn::chain::{self, ChainKind, Form};
use weft_txn::{ExecError, Executed};

use super::job::{Job, Stage};
use super::profile::Span;
use super::share::Share;
use crate::clients::budget::Claim;
use crate::errors;
use crate::execute::Executor;
use crate::execute::keyed::Reply;
use crate::execute::script::chain::{Chained, Ran};
use crate::paused::or_detour;
use crate::queue::Queue;

/// Jobs of one client in their order, while they run.
pub(super) struct Unit<'a> {
    pub(super) executor: &'a Executor,
    pub(super) jobs: &'a [Rc<Job>],
    pub(super) share: Rc<Share>,
    /// The conditions of some job were unmet, so no job has run.
    pub(super) has_unmet: Cell<bool>,
}

impl<'a> Unit<'a> {
    /// Reads get less memory, because they can be dropped half way.
    pub(super) fn new(executor: &'a Executor, jobs: &'a [Rc<Job>], claim: &Rc<Claim>) -> Self {
        let reads_max = jobs.iter().all(|job| !job.profile.writes).then_some(READ_BYTES_MAX * jobs.len());
        Self { executor, jobs, share: Share::new(claim, reads_max), has_unmet: Cell::new(false) }
    }

    /// Whether a reply was too large for the unit's memory.
    pub(super) fn has_lacked_room(&self) -> bool {
        self.share.was_refused()
    }

    /// Runs `work` within the unit's memory. Reads that lack memory, or that a paused shard holds back, are left to run exclusively.
    pub(super) async fn supervise(&self, work: impl Future<Output = ()>) {
        let work = pin!(reply_room::within(Rc::<Share>::clone(&self.share), work));
        if !self.share.is_for_reads() {
            return work.await;
        }
        let is_paused = async || {
            let places = self.jobs.iter().flat_map(|job| job.places()).copied();
            self.executor.context.detours.is_any_paused(places, self.executor.proto).await.then(|| set_apart(self.jobs))
        };
        tokio::select! {
            biased;
            () = self.share.refusal.notified() => set_apart(self.jobs),
            () = or_detour(work, is_paused) => {}
        }
    }

    /// Runs jobs of one span.
    pub(super) async fn run(&self) {
        let context = &self.executor.context;
        let is_shared = self.jobs.len() > 1;
        let needs_replicas =
            context.config.transactions.wait.is_required() && self.jobs.iter().any(|job| job.is_exec && job.profile.writes);
        match self.jobs[0].profile.span {
            Span::Published => Box::pin(self.publish()).await,
            Span::Solo => self.conclude(Box::pin(self.solo()).await),
            _ if self.jobs.iter().any(|job| job.call.is_some()) => Box::pin(self.chain()).await,
            Span::Chained(_) if is_shared && self.needs_chain() => Box::pin(self.chain()).await,
            // Together, each job would wait for the locks of all.
            Span::Chained(_) | Span::Native(_) if is_shared && !needs_replicas && self.is_well() => self.try_once().await,
            span => {
                let replies = context.blocking.writing(&mut { self.jobs }, async |_| self.commands(span).await).await;
                self.conclude(replies);
            }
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
    pub(super) async fn try_once(&self) {
        let Executor { context, proto, .. } = self.executor;
        let commands = Vec::from_iter(self.jobs.iter().flat_map(|job| job.commands()).cloned());
        match context.blocking.writing(&mut { self.jobs }, async |_| Box::pin(context.engine.try_batch(&commands, *proto)).await).await {
            Ok(replies) if self.may_hide_refusal(&replies) => set_apart(self.jobs),
            Ok(replies) => {
                let mut replies = replies.into_iter();
                for job in self.jobs {
                    job.conclude(Ok(replies.by_ref().take(job.commands().count()).collect()), context);
                }
            }
            // All need this shard, so they wait for it together.
            Err(ExecError::LockWait) if !self.is_well() => {}
            Err(ExecError::LockWait) => {
                for job in self.jobs {
                    job.unit_max.set(Some(self.jobs.len().div_ceil(4)));
                }
            }
            Err(error) => self.fail(self.jobs, &error),
        }
    }

    /// Runs reads as one snapshot, unless that would need locks.
    pub(super) async fn try_snapshot(&self) {
        let reads = Vec::from_iter(self.jobs.iter().flat_map(|job| job.commands()).cloned());
        match self.executor.context.engine.snapshots.try_read(reads, self.executor.proto).await.transpose() {
            Some(Ok(replies)) if self.may_hide_refusal(&replies) => {}
            Some(replies) => self.conclude(replies),
            None => {}
        }
    }

    /// Reads may run without MULTI. With it, a server might have refused to queue one that has failed, and discarded its transaction.
    fn may_hide_refusal(&self, replies: &[Bytes]) -> bool {
        self.share.is_for_reads() && self.jobs.iter().any(|job| job.is_exec) && replies.iter().any(|reply| reply.starts_with(b"-"))
    }

    /// Whether the shards of its span are healthy.
    fn is_well(&self) -> bool {
        self.jobs[0].places().all(|place| self.executor.context.engine.shards.is_well(place.shard))
    }

    async fn commands(&self, span: Span) -> Result<Vec<Bytes>, ExecError> {
        let Executor { context, proto, .. } = self.executor;
        let (engine, proto) = (&context.engine, *proto);
        let mut commands = Vec::from_iter(self.jobs.iter().flat_map(|job| job.commands()).cloned());
        let has_exec = self.jobs.iter().any(|job| job.is_exec);
        match span {
            _ if has_exec || matches!(span, Span::Transaction(_)) => {
                let conditions = self.jobs.iter().flat_map(|job| &job.conditions).cloned().collect();
                let replies = replies_of(Box::pin(engine.exec_if(commands, conditions, proto)).await)?;
                self.jobs.iter().filter_map(|job| counter(job)).skip(1).for_each(|counter| context.counts.count(counter));
                Ok(replies)
            }
            Span::Snapshot(_) => Box::pin(engine.snapshots.read_with_others(commands, proto)).await,
            Span::Scattered => Box::pin(engine.scatter(commands, proto)).await,
            _ if commands.len() > 1 => Box::pin(engine.batch(&commands, proto)).await,
            _ if context.is_strict() => Box::pin(engine.scatter(commands, proto)).await,
            _ => Box::pin(engine.single(commands.remove(0), proto, false)).await.map(|reply| vec![reply]),
        }
    }

    /// Runs its only job like a request with nothing else in flight.
    async fn solo(&self) -> Result<Vec<Bytes>, ExecError> {
        let executor = self.executor;
        let job = &self.jobs[0];
        if job.is_exec {
            let mut queue = Queue::new(executor.db, executor.proto, job.placement);
            queue.elements.clone_from(&job.elements);
            return replies_of(Box::pin(executor.exec_queued(&queue, job.conditions.clone(), None)).await);
        }
        let (pending, _) = job.elements[0].unrouted().ok_or(ExecError::Unreachable)?;
        match Box::pin(executor.command(pending, None)).await? {
            Reply::Whole(reply) => Ok(vec![reply]),
            Reply::Pieces(pieces) => Ok(vec![pieces.concat().into()]),
        }
    }

    async fn publish(&self) {
        let Executor { context, proto, .. } = self.executor;
        let messages = Vec::from_iter(self.jobs.iter().filter_map(|job| job.message()));
        self.jobs.iter().zip(context.pubsub.publish(&messages, *proto).await).for_each(|(job, result)| self.deliver(job, result));
    }

    /// Sends one chain. The jobs that it does not reach wait again.
    async fn chain(&self) {
        let Executor { context, caller, .. } = self.executor;
        let mut chained = Vec::from_iter(self.jobs.iter().map(|job| job.link_of(job.commands().cloned().collect())));
        chained.truncate(chain::reach(chained.iter().map(Chained::link)));
        let mut sent = &self.jobs[..chained.len()];
        let Ran { results, messages, strayed } = match context
            .blocking
            .writing(&mut sent, async |_| self.executor.advance(&chained, ChainKind::Pipeline, Form::Digest).await)
            .await
        {
            Ok(ran) => ran,
            // No chain runs on a full server, but the script alone may.
            Err(ExecError::Refused(_)) => return set_apart(sent),
            Err(error) => return self.fail(sent, &error),
        };
        context.pass_on(messages.concat(), caller.as_deref()).await;
        let next = sent.get(results.len());
        for (job, result) in sent.iter().zip(results) {
            job.conclude(result.map_err(ExecError::Unmet), context);
        }
        if let Some((job, strayed)) = next.zip(strayed) {
            self.deliver(job, Box::pin(self.executor.run_again(strayed)).await);
        }
    }

    fn deliver(&self, job: &Job, result: Result<Bytes, ExecError>) {
        match result {
            Ok(reply) => job.answer(&mut [reply].into_iter()),
            Err(error) => job.fail(&error, &self.executor.context.upstreams),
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

    /// Answers those of `jobs` whose own fate `error` is. The others have changed nothing, and run again.
    fn fail(&self, jobs: &[Rc<Job>], error: &ExecError) {
        let context = &self.executor.context;
        let is_outage = matches!(error, ExecError::Unreachable) || matches!(error, ExecError::Refused(text) if errors::is_unsent(text));
        let is_ill = |job: &Job| is_outage && job.places().any(|place| !context.engine.shards.is_well(place.shard));
        let is_final = error.may_be_applied() || jobs.len() == 1 && (!self.share.was_refused() || jobs[0].profile.span == Span::Scattered);
        let last_write = jobs.iter().rposition(|job| job.profile.writes);
        for (number, job) in jobs.iter().enumerate() {
            if error.may_be_applied() && last_write.is_some() && !job.profile.writes {
                // A read goes again, unless it could then see a later write.
                if Some(number) < last_write {
                    job.fail(&ExecError::Unreachable, &context.upstreams);
                }
            } else if is_final || is_ill(job) {
                job.fail(error, &context.upstreams);
            } else {
                job.stage.set(Stage::Apart);
            }
        }
    }
}

/// Leaves those of `jobs` that are not answered to run exclusively.
pub(super) fn set_apart(jobs: &[Rc<Job>]) {
    jobs.iter().filter(|job| job.stage.get() == Stage::Running).for_each(|job| job.stage.set(Stage::Apart));
}

/// The counter of committed transactions that `job` would raise if it ran alone.
fn counter(job: &Job) -> Option<Counter> {
    match job.profile.span {
        Span::Transaction(_) => Some(Counter::TwoPhaseCommitted),
        Span::Chained(_) | Span::Native(_) if job.is_exec => Some(Counter::OnePhaseCommitted),
        _ => None,
    }
}

fn replies_of(executed: Result<Executed, ExecError>) -> Result<Vec<Bytes>, ExecError> {
    match executed? {
        Executed::Replies(replies) => Ok(replies),
        // Nothing is watched.
        Executed::WatchBroken => Err(ExecError::LockWait),
    }
}

/// The room for the replies to one read that runs beside others.
const READ_BYTES_MAX: usize = 256 * 1024;
