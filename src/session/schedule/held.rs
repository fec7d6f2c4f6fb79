//! Runs a group of jobs in their order, over several participants, by two-phase locking (protocol §7).
//!
//! The group first holds all of its keys. No other client can then see in which order its jobs run, so only those with a common key need
//! one. The group is not atomic: each shard runs its chains and releases its keys by itself, and no record is written for them.
//!
//! Writes over several participants must be atomic. They commit as one transaction, with the jobs that share their keys, and on
//! copies if one of them needs that. It goes first, because a refusal releases its locks. Nothing of the group is applied then,
//! and it can start again in smaller parts.
//!
//! That transaction carries the conditions of all jobs, which mostly hold. If one does not, or its key expires soon, the group
//! starts again, and reads them first.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::{join, join_all};
use tokio::task::{spawn_local, yield_now};
use tokio::time::timeout;

use super::job::{Job, Stage, key_id};
use super::plan::{Span, components};
use super::unit::{Unit, counter, may_be_applied, replies_of, set_apart};
use crate::clients::budget::Claim;
use crate::metrics::Counter;
use crate::route::{Place, Routed};
use crate::session::executor::Executor;
use crate::session::script::call::{Outcome, Strayed};
use crate::session::script::chain::Chained;
use crate::threshold::Threshold;
use crate::topology::ShardId;
use crate::txn::chain::{self, ChainKind, Form, Link};
use crate::txn::compute::{CrossShardCommand, Search};
use crate::txn::hold::Hold;
use crate::txn::part::Parts;
use crate::txn::{ExecError, Executed, TxnId, condition, lock_time, part};

/// Runs `jobs`. Those that it leaves unanswered have changed nothing.
pub(super) async fn run(executor: &Executor, jobs: &[Rc<Job>], claim: &Rc<Claim>) {
    let (context, begun) = (&executor.context, Instant::now());
    if jobs.iter().all(|job| job.is_plain_read()) {
        let unit = Unit::new(executor, jobs, claim, true);
        unit.supervise(Box::pin(snapshot(&unit))).await;
    }
    if jobs[0].stage.get() == Stage::Running && attempt(executor, jobs, claim, false).await {
        Box::pin(sort_out(executor, jobs, claim)).await;
    }
    if jobs[0].stage.get() == Stage::Running {
        context.contention.note_failure(jobs.len(), begun.elapsed(), Instant::now());
    }
}

/// Runs those of `jobs` whose conditions hold, after an attempt has found that some do not.
pub(super) async fn sort_out(executor: &Executor, jobs: &[Rc<Job>], claim: &Rc<Claim>) {
    attempt(executor, jobs, claim, true).await;
    set_apart(jobs);
}

/// Runs `jobs` under locks. Returns whether an unmet condition has kept all from running.
async fn attempt(executor: &Executor, jobs: &[Rc<Job>], claim: &Rc<Claim>, reads_conditions: bool) -> bool {
    let (context, gathered) = (&executor.context, jobs.iter().map(|job| Gathered::of(job)).collect());
    let round = HeldRound { unit: Unit::new(executor, jobs, claim, false), gathered, reads_conditions };
    if context.engine.shards.may_lock(jobs.iter().flat_map(|job| job.places())) {
        round.unit.supervise(Box::pin(context.writing(&mut { jobs }, async |_| round.run().await))).await;
    }
    round.unit.has_unmet.get()
}

/// Reads of one moment are in any order, and mostly need no locks.
async fn snapshot(unit: &Unit<'_>) {
    let reads = Vec::from_iter(unit.jobs.iter().flat_map(|job| job.commands()).cloned());
    match unit.executor.context.engine.snapshots.try_read(reads, unit.executor.proto).await.transpose() {
        // A server might have refused to queue that command, and discarded its transaction.
        Some(Ok(replies)) if unit.jobs.iter().any(|job| job.is_exec) && replies.iter().any(|reply| reply.starts_with(b"-")) => {}
        Some(replies) => unit.conclude(replies),
        None => {}
    }
}

struct HeldRound<'a> {
    unit: Unit<'a>,
    /// For each job.
    gathered: Vec<RefCell<Gathered>>,
    reads_conditions: bool,
}

/// What the participants of a job have answered so far.
#[derive(Default)]
struct Gathered {
    replies: Vec<Bytes>,
    missing: usize,
    error: Option<ExecError>,
    messages: Vec<[Bytes; 3]>,
    strayed: Option<Box<Strayed>>,
}

impl Gathered {
    fn of(job: &Job) -> RefCell<Self> {
        let missing = job.commands().count();
        RefCell::new(Self { replies: vec![Bytes::new(); missing], missing, ..Self::default() })
    }
}

/// Links at one participant. Each belongs to the job with a number, and has the commands at some positions of that.
#[derive(Default)]
struct Chain<'a> {
    links: Vec<Chained<'a>>,
    owners: Vec<(usize, Vec<usize>)>,
}

/// The chains of one shard, by participant and by the component of their scripts.
type Chains<'a> = BTreeMap<(Place, Option<usize>), Chain<'a>>;

impl<'a> HeldRound<'a> {
    async fn run(&self) {
        let (jobs, context) = (self.unit.jobs, &self.unit.executor.context);
        let (staged, shards) = self.divide();
        let (parts, computed) = match jobs.iter().any(|job| job.is_computed()) {
            true => (Parts::new(), Vec::from_iter(staged.iter().flat_map(|number| jobs[*number].spread()))),
            false => (self.parts(&staged), Vec::new()),
        };
        let sets = shards.values().map(|chains| chains.values().flat_map(|chain| &chain.links).flat_map(|one| one.link().commands()));
        let sets = Vec::from_iter(sets.map(Vec::from_iter));
        self.find_popular_keys();
        let begun = Instant::now();
        let Some(mut holds) = context.engine.hold_each(&sets, &parts, &computed).await else {
            // The locks that it has got are released first, or the next round would meet them.
            return yield_now().await;
        };
        // The next round waits for a release, but not for a shard that has failed since its last reply.
        let patience = 4 * begun.elapsed() + RELEASE_PATIENCE.duration();
        let release = |hold: Hold| timeout(patience, spawn_local(hold.release()));
        if !lock_time().is_zero() {
            context.contention.note_wait(Instant::now());
        }
        context.counts.count(Counter::WayHeldPipeline);
        let hold = holds.split_off(shards.len()).pop();
        let mut commit = pin!(async {
            let result = match hold {
                Some(hold) if self.reads_conditions => Box::pin(self.commit_met(hold, &staged)).await,
                Some(hold) if computed.is_empty() => Box::pin(self.commit(hold, &staged, &parts)).await,
                Some(hold) => Box::pin(self.compute(hold, &staged, computed)).await,
                None => Ok(()),
            };
            let Err(error) = result else { return Ok(()) };
            let failed = staged.iter().map(|number| &jobs[*number]).filter(|job| may_be_applied(&error) || job.was_killed.get());
            failed.filter(|job| job.stage.get() == Stage::Running).for_each(|job| job.fail(&error, &context.upstreams));
            if may_be_applied(&error) { Ok(()) } else { Err(error) }
        });
        // The other jobs need not wait for a shard that has failed under the transaction.
        let early = if shards.is_empty() { Ok((&mut commit).await) } else { timeout(context.config.transactions.lease, &mut commit).await };
        if let Ok(Err(error)) = &early {
            match error {
                ExecError::LockWait => {}
                ExecError::Unmet(_) | ExecError::Late => self.unit.has_unmet.set(true),
                _ => set_apart(jobs),
            }
            return drop(join_all(holds.into_iter().map(release)).await);
        }
        let late = async {
            if early.is_err()
                && let Err(error) = commit.await
            {
                // The condition may be another job's.
                let error = if matches!(error, ExecError::Unmet(_)) { ExecError::LockWait } else { error };
                let failed = staged.iter().map(|number| &jobs[*number]).filter(|job| job.stage.get() == Stage::Running);
                failed.for_each(|job| job.fail(&error, &context.upstreams));
            }
        };
        let shards = shards.values().zip(holds).map(async |(chains, hold)| {
            join_all(chains.values().map(|chain| self.run_chain(chain, hold.tid()))).await;
            drop(release(hold).await);
        });
        join(late, join_all(shards)).await;
        self.publish().await;
    }

    /// The jobs for the transaction, and the chains of the others.
    fn divide(&self) -> (Vec<usize>, BTreeMap<ShardId, Chains<'a>>) {
        let (jobs, map) = (self.unit.jobs, self.unit.executor.context.upstreams.map());
        let ((components, is_staged), mut has_script) =
            (components(&Vec::from_iter(jobs.iter().map(|job| &job.profile))), vec![false; jobs.len()]);
        jobs.iter().zip(&components).for_each(|(job, component)| has_script[*component] |= job.call.is_some());
        let (staged, chained): (Vec<usize>, Vec<usize>) = (0..jobs.len()).partition(|number| is_staged[*number]);
        let mut shards: BTreeMap<ShardId, Chains<'a>> = BTreeMap::new();
        for number in chained {
            for (place, part) in part::divide(jobs[number].commands().cloned().collect()) {
                // A script that fails ends its chain, so those with other keys have their own.
                let name = (place, Some(components[number]).filter(|component| has_script[*component]));
                let chain = shards.entry(place.followed(&map).shard).or_default().entry(name).or_default();
                let (positions, commands) = part.commands.into_iter().unzip();
                chain
                    .links
                    .push(jobs[number].call.as_ref().map_or_else(|| Chained::Commands(Link::of_commands(commands)), Chained::Script));
                chain.owners.push((number, positions));
            }
        }
        (staged, shards)
    }

    /// Notes which keys others have locked. The questions travel ahead of the group's own locks.
    fn find_popular_keys(&self) {
        let context = Rc::clone(&self.unit.executor.context);
        if !context.contention.is_recent(Instant::now()) {
            return;
        }
        let map = context.upstreams.map();
        let ask =
            |command: &Routed| (Vec::from_iter(command.key_names().map(|name| key_id(&map, name))), context.engine.is_locked(command));
        let asked = Vec::from_iter(self.unit.jobs.iter().flat_map(|job| job.commands()).map(ask));
        // The group must not keep its locks for the answer of a silent shard.
        spawn_local(async move {
            for (keys, is_locked) in asked {
                if is_locked.await {
                    context.contention.note_locked(&keys, Instant::now());
                }
            }
        });
    }

    /// Runs the `staged` jobs on copies, and commits the result.
    async fn compute(&self, hold: Hold, staged: &[usize], commands: Vec<CrossShardCommand>) -> Result<(), ExecError> {
        let Executor { context, proto, caller, .. } = self.unit.executor;
        context.counts.count(Counter::WayComputedPipeline);
        let mut replies =
            replies_of(context.compute_from(Search::under(hold), commands, &mut None, *proto, caller.clone()).await)?.into_iter();
        staged.iter().for_each(|number| self.unit.jobs[*number].answer(&mut replies));
        Ok(())
    }

    /// The transaction of the `staged` jobs.
    fn parts(&self, staged: &[usize]) -> Parts {
        let jobs = || staged.iter().map(|number| &*self.unit.jobs[*number]);
        part::divide_if(jobs().flat_map(staged_commands).collect(), jobs().flat_map(|job| &job.conditions).cloned())
    }

    /// Commits those of the `staged` jobs whose conditions hold, and answers the others.
    async fn commit_met(&self, mut hold: Hold, staged: &[usize]) -> Result<(), ExecError> {
        let (Unit { executor, jobs, .. }, mut met, mut others) = (&self.unit, Vec::new(), Vec::new());
        let conditions = Vec::from_iter(staged.iter().flat_map(|number| &jobs[*number].conditions).cloned());
        let mut replies = hold.probe(&conditions).await?.ok_or(ExecError::LockWait)?.into_iter();
        for number in staged {
            match condition::first_unmet(&jobs[*number].conditions, &mut replies).map_err(ExecError::Refused)? {
                Some(unmet) => others.push((&jobs[*number], ExecError::Unmet(unmet))),
                None => met.push(*number),
            }
        }
        let committed = self.commit(hold, &met, &self.parts(&met)).await;
        // After a refusal the earlier jobs run later, so these verdicts would be out of order.
        if committed.as_ref().err().is_none_or(may_be_applied) {
            others.iter().for_each(|(job, unmet)| job.fail(unmet, &executor.context.upstreams));
        }
        committed
    }

    /// Commits the `staged` jobs as they are.
    async fn commit(&self, hold: Hold, staged: &[usize], parts: &Parts) -> Result<(), ExecError> {
        let (Unit { executor, jobs, .. }, begun) = (&self.unit, Instant::now());
        let Some(Executed::Replies(replies)) = hold.exec_parts(parts, None, executor.proto).await? else {
            return Err(ExecError::LockWait);
        };
        let mut replies = replies.into_iter();
        // The coordinator has counted one transaction.
        let counted = staged.iter().find(|number| matches!(jobs[**number].profile.span, Span::Transaction(_)));
        for number in staged {
            let (job, mut gathered) = (&jobs[*number], self.gathered[*number].borrow_mut());
            let count = job.call.as_ref().map_or(gathered.missing, |call| call.link.commands().len());
            (gathered.replies, gathered.missing) = (replies.by_ref().take(count).collect(), 0);
            match job.call.as_ref().map(|call| call.read(executor, &gathered.replies, begun)) {
                Some(Outcome::Answered(answer)) => {
                    gathered.replies = vec![answer.reply];
                    gathered.messages = answer.messages;
                }
                Some(Outcome::Strayed(strayed)) => gathered.strayed = Some(strayed),
                None => {}
            }
            self.conclude(job, &mut gathered, Some(number) != counted);
        }
        Ok(())
    }

    async fn run_chain(&self, chain: &Chain<'_>, holder: TxnId) {
        let (mut next, mut form) = (0, Form::Digest);
        while next < chain.links.len() {
            let count = if form == Form::Bare { 1 } else { chain::reach(chain.links[next..].iter().map(Chained::link)) };
            let result = self.unit.executor.advance(&chain.links[next..next + count], ChainKind::Held(holder), form).await;
            let mut gather = |change: &mut dyn FnMut(&mut Gathered, &[usize])| {
                let (number, positions) = &chain.owners[next];
                let mut gathered = self.gathered[*number].borrow_mut();
                change(&mut gathered, positions);
                (gathered.missing, next) = (gathered.missing - positions.len(), next + 1);
                if gathered.missing == 0 {
                    self.conclude(&self.unit.jobs[*number], &mut gathered, true);
                }
            };
            match result {
                Ok(mut ran) => {
                    for (replies, mut messages) in ran.replies.into_iter().zip(ran.messages) {
                        gather(&mut |gathered, positions| {
                            positions.iter().zip(&replies).for_each(|(at, reply)| gathered.replies[*at] = reply.clone());
                            gathered.messages.append(&mut messages);
                        });
                    }
                    if ran.strayed.is_some() {
                        gather(&mut |gathered, _| gathered.strayed = ran.strayed.take());
                        // The jobs behind it wait again.
                        return;
                    }
                }
                // The server may refuse one link only, or only the MULTI around them.
                Err(ExecError::Refused(_)) if form != Form::Bare => form = Form::Bare,
                Err(error) => (0..count).for_each(|_| gather(&mut |gathered, _| gathered.error = Some(error.clone()))),
            }
        }
    }

    /// Answers `job`, which has run everywhere, unless [`publish`](Self::publish) has to.
    fn conclude(&self, job: &Job, gathered: &mut Gathered, counts: bool) {
        let context = &self.unit.executor.context;
        if let Some(error) = &gathered.error {
            job.fail(error, &context.upstreams);
        } else if gathered.messages.is_empty() && gathered.strayed.is_none() {
            counter(job).filter(|_| counts).into_iter().for_each(|counter| context.counts.count(counter));
            job.answer(&mut gathered.replies.drain(..));
        }
    }

    /// Publishes the scripts' messages in their order, and answers these scripts.
    async fn publish(&self) {
        let Unit { executor, jobs, .. } = &self.unit;
        let mut gathered = Vec::from_iter(self.gathered.iter().map(RefCell::take));
        let messages = gathered.iter_mut().flat_map(|gathered| gathered.messages.drain(..)).collect();
        executor.context.pass_on(messages, executor.caller.as_deref()).await;
        for (job, Gathered { replies, strayed, missing, .. }) in
            jobs.iter().zip(gathered).filter(|(job, _)| job.stage.get() == Stage::Running)
        {
            match strayed {
                // Its text has misled the plan, so later jobs with other keys have passed it. That happens once to a script.
                Some(strayed) => self.unit.deliver(job, Box::pin(executor.run_again(strayed)).await),
                None if missing == 0 => job.answer(&mut replies.into_iter()),
                None if job.writes && missing < replies.len() => job.fail(&ExecError::OutcomeUnknown, &executor.context.upstreams),
                None => {}
            }
        }
    }
}

const RELEASE_PATIENCE: Threshold = Threshold::from_millis(50);

/// What a record keeps of `job`.
fn staged_commands(job: &Job) -> Vec<Routed> {
    job.call.as_ref().map_or_else(|| job.commands().cloned().collect(), |call| call.by_text())
}
