//! The scheduler of one connection: it runs many scripts, transactions and commands over shards at once, in the order that the client is owed.
//!
//! A request that the fast path cannot send becomes a [`Job`], and so does every request behind it. Each has its entry in the window at
//! once, so the order of replies is not this module's concern. Jobs begin when the fast path has nothing in flight.
//!
//! | module | job |
//! |---|---|
//! | `plan` | chooses the next round by the [rule](super::order) |
//! | `unit`, `held` | run a round: without locks, or under them |
//! | `again` | runs requests of the fast path that have met a lock |
//! | `contention` | which keys are better left unlocked |
//! | `share` | the memory of jobs that run |
//!
//! A job that meets anything unusual has changed nothing, and goes back to the session to run exclusively.

pub(super) mod again;
mod contention;
mod held;
mod job;
mod plan;
mod share;
mod unit;

use std::rc::Rc;
use std::task::Context as TaskContext;
use std::time::Instant;

use futures::future::{LocalBoxFuture, join_all};

pub use self::contention::Contention;
pub(super) use self::job::Job;
use self::job::Stage;
use self::plan::{Planner, Round, Span, Waiting};
use self::unit::Unit;
use crate::clients::budget::Claim;
use crate::session::Context;
use crate::session::barrier::Running;
use crate::session::executor::Executor;
use crate::session::order::Class;
use crate::session::window::Window;
use crate::txn::with_lock_time;
use crate::upstream::overload::on_behalf_of;
use crate::ways::Optimization;

/// The unfinished jobs of a connection.
pub(super) struct Schedule {
    window: Rc<Window>,
    claim: Rc<Claim>,
    /// In their order, each with the number of the round that has it. A job stays until that has released its locks.
    jobs: Vec<(Rc<Job>, Option<u64>)>,
    rounds: Vec<(u64, LocalBoxFuture<'static, ()>)>,
    begun: u64,
    weight: usize,
    /// A job has come or a round has ended since the last plan.
    has_changed: bool,
}

impl Schedule {
    pub(super) fn new(window: Rc<Window>, claim: Rc<Claim>) -> Self {
        Self { window, claim, jobs: Vec::new(), rounds: Vec::new(), begun: 0, weight: 0, has_changed: false }
    }

    pub(super) fn push(&mut self, job: Job) {
        (self.weight, self.has_changed) = (self.weight + job.weight, true);
        self.jobs.push((Rc::new(job), None));
    }

    /// How many jobs are unfinished.
    pub(super) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// The memory that they need.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn is_running(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Whether all jobs are of these `classes`.
    pub(super) fn has_only(&self, classes: Class) -> bool {
        self.jobs.iter().rev().all(|(job, _)| classes.contains(job.profile.class))
    }

    /// Lets the rounds go on. Returns whether a new one might begin.
    pub(super) fn poll_rounds(&mut self, cx: &mut TaskContext<'_>) -> bool {
        for (ended, _) in self.rounds.extract_if(.., |(_, round)| round.as_mut().poll(cx).is_ready()) {
            self.has_changed = true;
            self.jobs.retain_mut(|(job, round)| {
                match round.take_if(|round| *round == ended).map(|_| job.stage.get()) {
                    Some(Stage::Answered) => {
                        self.weight -= job.weight;
                        return false;
                    }
                    Some(Stage::Running) => job.stage.set(Stage::Waiting),
                    _ => {}
                }
                true
            });
        }
        self.has_changed && !self.jobs.is_empty() && self.rounds.len() < ROUNDS_MAX
    }

    /// Begins the next round, if there is one, or hands the first job to the window to run exclusively.
    pub(super) fn begin_round(&mut self, executor: Executor, running: Running) {
        let context = Rc::clone(&executor.context);
        let is_apart = |job: &Job| job.stage.get() == Stage::Apart || job.placement != context.barrier.placement();
        if self.rounds.is_empty() && self.jobs.first().is_some_and(|(job, _)| is_apart(job)) {
            let (job, _) = self.jobs.remove(0);
            self.weight -= job.weight;
            return self.window.run_again(job.ticket);
        }
        let mut keys = 0;
        let considered = self.jobs.iter().take(JOBS_MAX).take_while(|(job, _)| {
            keys += job.profile.keys.len();
            keys <= KEYS_MAX && !is_apart(job)
        });
        let waiting =
            considered.enumerate().map(|(number, (job, round))| Waiting { number, profile: &job.profile, is_running: round.is_some() });
        let now = Instant::now();
        let planner =
            Planner { order: context.config.pipeline_order, is_strict: context.is_strict(), group_max: context.contention.group_max(now) };
        let round = planner.next(&Vec::from_iter(waiting), |number| may_lock(&context, &self.jobs[number].0, now));
        let units = match &round {
            Round::Free(units) => &units[..],
            Round::Held(group) => std::slice::from_ref(group),
        };
        if units.is_empty() {
            self.has_changed = false;
            return;
        }
        self.begun += 1;
        let mut take = |number: &usize| {
            let (job, round) = &mut self.jobs[*number];
            *round = Some(self.begun);
            job.stage.set(Stage::Running);
            Rc::clone(job)
        };
        let (units, claim) = (Vec::from_iter(units.iter().map(|unit| Vec::from_iter(unit.iter().map(&mut take)))), Rc::clone(&self.claim));
        let work = async move {
            run(&executor, &round, &units, &claim).await;
            drop(running);
        };
        self.rounds.push((self.begun, Box::pin(on_behalf_of(Rc::<Window>::clone(&self.window), with_lock_time(work)))));
    }
}

async fn run(executor: &Executor, round: &Round, units: &[Vec<Rc<Job>>], claim: &Rc<Claim>) {
    let run = async |jobs: &[Rc<Job>]| {
        let unit = Unit::new(executor, jobs, claim, true);
        unit.supervise(unit.run()).await;
        if unit.has_unmet.get() {
            Box::pin(held::sort_out(executor, jobs, claim)).await;
        }
    };
    match round {
        Round::Held(_) => Box::pin(held::run(executor, &units[0], claim)).await,
        Round::Free(_) => drop(join_all(units.iter().map(|jobs| run(jobs))).await),
    }
}

/// Whether `job` may join a group: no other job should wait for its shards, or other clients for its keys.
fn may_lock(context: &Context, job: &Job, now: Instant) -> bool {
    let is_computed = matches!(job.profile.span, Span::Computed(_));
    if !Optimization::HeldPipelines.is_allowed() || is_computed && !Optimization::ComputedPipelines.is_allowed() {
        return false;
    }
    let shards = &context.engine.shards;
    let locks_anyway = job.writes && matches!(job.profile.span, Span::Transaction(_) | Span::Computed(_));
    job.places().all(|place| shards.is_well(place.shard))
        && (!shards.abilities().evicts || job.is_plain_read() || shards.may_lock(job.places()))
        && (locks_anyway || !job.profile.keys.iter().any(|key| context.contention.is_popular(*key, now)))
}

/// How far a plan looks. That also limits the locks of a connection, and the time for which it keeps the worker and the shards.
const JOBS_MAX: usize = 192;
const KEYS_MAX: usize = 1024;

/// With more rounds, jobs that come one by one wait for each other, and share their costs.
const ROUNDS_MAX: usize = 8;
