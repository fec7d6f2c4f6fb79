//! The scheduler of one connection: it runs many scripts, transactions and commands over shards at once, in the order that the client is owed.
//!
//! A request that the fast path cannot send becomes a [`Job`], and so does every request behind it. Each has its entry in the window at
//! once, so the order of replies is not this module's concern. Jobs run when the fast path has nothing in flight.
//!
//! **Guarantee:** a request fails, waits for a shard, or is applied only for its own reasons, or to keep its order. Only writes across
//! participants share a commit, so these succeed or fail together.
//!
//! A *unit* is a list of jobs that go to their shards in the same request. A *round* is a set of units that begin together, or one *group*
//! of jobs that lock their keys first.
//!
//! | module | job |
//! |---|---|
//! | `pace` | how many jobs may be in flight |
//! | `planned` | describes a job for the [`RoundPolicy`], which chooses the next round |
//! | `unit`, `held` | run a round: without locks, or under them |
//! | `again` | runs requests of the fast path that have met a lock |
//! | `contention` | which keys are better left unlocked |
//! | `share` | the memory of jobs that run |
//!
//! A job that meets anything unusual has changed nothing, and goes on in a smaller unit, or back to the session to run exclusively.

mod contention;
mod held;
mod job;
mod planned;
pub(crate) mod retry;
mod share;
mod unit;

use std::mem::replace;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use weft_routing::order::Class;
use weft_routing::order::profile::UnitKind;
use weft_routing::order::round::{Round, RoundPolicy, Waiting};
use weft_settings::config::PipelineOrder;
use weft_settings::ways::Optimization;
use weft_shards::upstream::overload::on_behalf_of;
use weft_txn::with_lock_time;

pub(crate) use self::contention::Contention;
use self::held::EarlierReads;
pub(crate) use self::job::Job;
use self::job::Stage;
pub(crate) use self::planned::key_id;
use self::unit::Unit;
use super::pace;
pub(crate) use super::pace::{Pace, Permit};
use crate::barrier::Running;
use crate::clients::budget::Claim;
use crate::execute::cross_shard::script_group;
use crate::execute::{Executor, Services};
use crate::window::Window;

/// The unfinished jobs of a connection.
pub(crate) struct Schedule {
    window: Rc<Window>,
    claim: Rc<Claim>,
    pace: Rc<Pace>,
    /// In their order.
    jobs: Vec<Entry>,
    /// The units of each round. Each ends by itself, with its number.
    rounds: Vec<FuturesUnordered<LocalBoxFuture<'static, u64>>>,
    units_begun: u64,
    weight: usize,
    /// A job has come or a unit has ended since the last round was chosen.
    has_changed: bool,
    head_start: HeadStart,
}

/// The first group may take its locks while the reads before it are still on the fast path, which saves it a round trip.
enum HeadStart {
    Possible,
    /// The group runs no job until this tells it that the reads are answered.
    Taken(oneshot::Sender<()>),
    Over,
}

struct Entry {
    job: Rc<Job>,
    /// The number of the unit or group that has it. The job stays until that has released its locks.
    unit: Option<u64>,
}

impl Schedule {
    pub(crate) fn new(window: Rc<Window>, claim: Rc<Claim>, pace: Rc<Pace>) -> Self {
        Self {
            window,
            claim,
            pace,
            jobs: Vec::new(),
            rounds: Vec::new(),
            units_begun: 0,
            weight: 0,
            has_changed: false,
            head_start: HeadStart::Possible,
        }
    }

    pub(crate) fn push(&mut self, job: Job) {
        self.weight += job.weight;
        self.has_changed = true;
        self.jobs.push(Entry { job: Rc::new(job), unit: None });
    }

    /// Drops the jobs that have not begun, after their client was killed.
    pub(crate) fn abandon(&mut self) {
        self.remove(|entry| entry.unit.is_none());
    }

    fn remove(&mut self, is_over: impl FnMut(&mut Entry) -> bool) {
        for entry in self.jobs.extract_if(.., is_over) {
            self.weight -= entry.job.weight;
        }
    }

    /// How many jobs are unfinished.
    pub(crate) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// The memory that they need.
    pub(crate) fn weight(&self) -> usize {
        self.weight
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Whether all jobs are of these `classes`.
    pub(crate) fn has_only(&self, classes: Class) -> bool {
        self.jobs.iter().rev().all(|entry| classes.contains(entry.job.profile.class))
    }

    /// Whether the fast path is far enough for a round to begin.
    pub(crate) fn may_begin(&self) -> bool {
        self.window.is_settled() || matches!(self.head_start, HeadStart::Possible) && !self.window.has_writes()
    }

    /// Drops a group that waits for earlier reads, and with it its locks. The session is about to repeat a read, which may need those keys.
    pub(crate) fn cancel_head_start(&mut self) {
        if let HeadStart::Taken(_) = replace(&mut self.head_start, HeadStart::Over) {
            self.rounds.clear();
            self.end_units(&[self.units_begun]);
        }
    }

    /// Lets the rounds go on. Returns whether a new one might begin.
    pub(crate) fn poll_rounds(&mut self, cx: &mut Context<'_>) -> bool {
        if self.window.is_again() {
            self.cancel_head_start();
        } else if self.window.is_settled()
            && let HeadStart::Taken(group) = replace(&mut self.head_start, HeadStart::Over)
        {
            // The group may have given up.
            let _ = group.send(());
        }
        let mut ended = Vec::new();
        for round in &mut self.rounds {
            while let Poll::Ready(Some(unit)) = round.poll_next_unpin(cx) {
                ended.push(unit);
            }
        }
        if !ended.is_empty() {
            ended.sort_unstable();
            self.end_units(&ended);
        }
        if self.due_messages().next().is_some() {
            self.has_changed = true;
        }
        self.has_changed && !self.jobs.is_empty() && self.rounds.len() < ROUNDS_MAX
    }

    fn end_units(&mut self, ended: &[u64]) {
        for Entry { job, unit } in &mut self.jobs {
            if unit.take_if(|unit| ended.binary_search(unit).is_ok()).is_some() && job.stage.get() == Stage::Running {
                job.stage.set(Stage::Waiting);
            }
        }
        self.remove(|entry| entry.unit.is_none() && entry.job.is_answered());
        self.rounds.retain(|round| !round.is_empty());
        self.has_changed = true;
    }

    /// Begins the next round, if there is one, or hands the first job to the window to run exclusively.
    pub(crate) fn begin_round(&mut self, executor: Executor, contention: &Rc<Contention>, placement: u64, running: Running) {
        let services = &executor.services;
        let messages = Vec::from_iter(self.due_messages());
        let is_early = matches!(self.head_start, HeadStart::Possible) && !self.window.is_settled();
        if !is_early
            && messages.is_empty()
            && self.rounds.is_empty()
            && self.jobs.first().is_some_and(|entry| is_exclusive(placement, &entry.job))
        {
            let ticket = self.jobs[0].job.ticket;
            self.remove(|entry| entry.job.ticket == ticket);
            return self.window.run_again(ticket);
        }
        let now = Instant::now();
        let policy = RoundPolicy {
            order: services.config.pipeline_order,
            is_strict: services.is_strict(),
            group_max: contention.group_max(now),
            script_group_max: script_group::CALLS_MAX,
        };
        let round = if messages.is_empty() {
            policy.next(&self.candidates(placement, policy.order), |number| may_lock(services, contention, &self.jobs[number].job, now))
        } else {
            Round::Free(vec![messages])
        };
        let is_held = matches!(round, Round::Held(_));
        let units = match round {
            Round::Free(units) => units,
            Round::Held(group) => vec![group],
        };
        let mut earlier = None;
        if is_early {
            if !is_held || !self.jobs[0].job.profile.writes {
                self.head_start = HeadStart::Over;
                return;
            }
            let (sender, receiver) = oneshot::channel();
            self.head_start = HeadStart::Taken(sender);
            earlier = Some(receiver);
        }
        if units.is_empty() {
            self.has_changed = false;
            return;
        }
        let runner = Rc::new(Runner {
            executor,
            contention: Rc::clone(contention),
            claim: Rc::clone(&self.claim),
            pace: Rc::clone(&self.pace),
            is_held,
            _running: running,
        });
        let round = units.iter().map(|numbers| self.begin_unit(numbers, Rc::clone(&runner), earlier.take())).collect();
        self.rounds.push(round);
    }

    /// The messages before which all jobs are answered. They do not wait for the end of a group, whose later replies wait for theirs.
    fn due_messages(&self) -> impl Iterator<Item = usize> {
        let is_ready = |job: &Job| job.profile.is_message() && job.stage.get() == Stage::Waiting;
        let unanswered = self.jobs.iter().enumerate().filter(|(_, entry)| !entry.job.is_answered());
        unanswered.map_while(move |(number, entry)| is_ready(&entry.job).then_some(number)).take(JOBS_MAX)
    }

    /// The first jobs, as many as may be in flight together.
    fn candidates(&self, placement: u64, order: PipelineOrder) -> Vec<Waiting<'_>> {
        // Replies pile up behind a first job that waits.
        let count_max = if self.window.buffered() > pace::REPLY_BYTES_MAX { 1 } else { JOBS_MAX };
        let mut candidates = Vec::with_capacity(self.jobs.len().min(count_max));
        let mut keys = 0;
        let mut load = 0;
        let mut only_reads = true;
        for (number, Entry { job, unit }) in self.jobs.iter().take(count_max).enumerate() {
            keys += job.profile.keys.len();
            // Reads that travel without a write can be dropped and repeated.
            only_reads &= job.is_plain_read();
            if !only_reads && let Some(kind) = job.pace_key {
                load += self.pace.load(kind);
            }
            if keys > KEYS_MAX || load > pace::CAPACITY || is_exclusive(placement, job) {
                break;
            }
            let is_running = unit.is_some();
            candidates.push(Waiting { number, profile: &job.profile, is_running, unit_max: job.unit_max.get() });
            // No job can begin behind a running one that all have to follow.
            if is_running && job.profile.class.followers(order).is_all() {
                break;
            }
        }
        candidates
    }

    fn begin_unit(&mut self, numbers: &[usize], runner: Rc<Runner>, earlier: Option<EarlierReads>) -> LocalBoxFuture<'static, u64> {
        self.units_begun += 1;
        let unit = self.units_begun;
        let mut jobs = Vec::with_capacity(numbers.len());
        for number in numbers {
            let entry = &mut self.jobs[*number];
            entry.unit = Some(unit);
            entry.job.stage.set(Stage::Running);
            jobs.push(Rc::clone(&entry.job));
        }
        let work = async move {
            runner.run(&jobs, earlier).await;
            unit
        };
        Box::pin(on_behalf_of(Rc::<Window>::clone(&self.window), with_lock_time(work)))
    }
}

/// What the units of a round have in common.
struct Runner {
    executor: Executor,
    claim: Rc<Claim>,
    pace: Rc<Pace>,
    contention: Rc<Contention>,
    is_held: bool,
    _running: Running,
}

impl Runner {
    async fn run(&self, jobs: &[Rc<Job>], earlier: Option<EarlierReads>) {
        let begun = Instant::now();
        if self.is_held {
            Box::pin(held::run(&self.executor, jobs, &self.claim, &self.contention, earlier)).await;
        } else {
            let unit = Unit::new(&self.executor, jobs, &self.claim);
            unit.supervise(unit.run()).await;
            if unit.has_unmet.get() {
                Box::pin(held::run_met_conditions(&unit, &self.contention)).await;
            }
        }
        let samples = jobs.iter().filter_map(|job| job.sample()).collect();
        self.pace.note(samples, begun.elapsed(), self.executor.services.config.upstream.reply_timeout);
    }
}

/// Whether `job` has to run exclusively. It does if keys have moved since it was planned.
fn is_exclusive(placement: u64, job: &Job) -> bool {
    job.stage.get() == Stage::Exclusive || job.placement != placement
}

/// Whether `job` may join a group: no other job should wait for its shards, or other clients for its keys.
fn may_lock(services: &Services, contention: &Contention, job: &Job, now: Instant) -> bool {
    if !Optimization::HeldPipelines.is_allowed() {
        return false;
    }
    let shards = &services.engine.shards;
    let locks_anyway = matches!(job.profile.unit_kind, UnitKind::TwoPhase(_));
    let are_well = match job.profile.unit_kind.place() {
        Some(place) => shards.is_well(place.shard),
        None => job.places().all(|place| shards.is_well(place.shard)),
    };
    are_well
        && (!shards.abilities().evicts || job.is_plain_read() || shards.may_lock(job.places()))
        && (locks_anyway || !job.profile.keys.iter().any(|key| contention.is_popular(*key, now)))
}

/// How many jobs a round is chosen from. That also limits the locks of a connection, and the time for which it keeps the worker and the shards.
const JOBS_MAX: usize = 192;
const KEYS_MAX: usize = 1024;

/// With more rounds, jobs that come one by one wait for each other, and share their costs.
const ROUNDS_MAX: usize = 8;
