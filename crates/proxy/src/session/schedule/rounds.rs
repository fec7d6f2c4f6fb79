//! Keeps a client's unfinished jobs, and begins the next retry or round whenever one can.

use std::cell::LazyCell;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use weft_metrics::Counter;
use weft_routing::order::Jobs;
use weft_routing::order::profile::{Profile, UnitKind};
use weft_routing::order::round::{Round, RoundPolicy, Waiting};
use weft_routing::route::Place;
use weft_settings::config::PipelineOrder;
use weft_settings::ways::Optimization;
use weft_shards::upstream::overload::on_behalf_of;
use weft_txn::chain::{ChainKind, LastingBaton};
use weft_txn::with_lock_time;

use super::contention::Contention;
use super::held;
use super::job::Job;
use super::load::Counted;
use super::turn::{Turn, Turns};
use super::unit::Unit;
use crate::barrier::Running;
use crate::clients::budget::Claim;
use crate::execute::{Executor, Services};
use crate::scripts::group_backoff;
use crate::session::client::Client;
use crate::session::pace::{self, Pace};

/// The unfinished jobs and retries of a client.
#[derive(Default)]
pub(super) struct Schedule {
    /// In their order.
    jobs: Vec<Entry>,
    /// Some of these jobs is no plain command.
    has_atomic: bool,
    /// The memory that they need.
    weight: usize,
    /// The units of each round. Each ends by itself, with its number.
    rounds: Vec<FuturesUnordered<LocalBoxFuture<'static, u64>>>,
    units_begun: u64,
    /// A job has come or a unit has ended since the last round was chosen.
    has_changed: bool,
    turns: Turns,
    /// Where the last round could have passed a baton on. Only the next one does, so that a single chain pays nothing.
    baton_place: Option<Place>,
    /// The baton of the rounds under way.
    baton: Option<LastingBaton>,
}

/// The head of the window has to be tried again exclusively, which only the session can do. It tells the scheduler when it
/// [ends](super::Scheduler::end_exclusive) that.
pub(in crate::session) struct ExclusiveRetry;

struct Entry {
    job: Rc<Job>,
    /// The number of the unit or group that has it. The job stays until that has released its locks.
    unit: Option<u64>,
}

/// How the jobs of a unit run.
#[derive(Clone, Copy)]
enum Manner {
    /// They keep their order by being sent together.
    Free,
    /// They lock their keys first.
    Held,
    /// They are a chain of this kind, whose order the shard keeps.
    Continued(ChainKind),
}

impl Schedule {
    pub(super) fn push(&mut self, job: Rc<Job>) {
        self.weight += job.weight;
        self.has_atomic |= !job.profile.is_plain;
        self.has_changed = true;
        self.jobs.reserve(JOBS_USUAL.saturating_sub(self.jobs.len()));
        self.jobs.push(Entry { job, unit: None });
    }

    /// See [`Scheduler::poll`](super::Scheduler::poll).
    pub(super) fn poll(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<ExclusiveRetry> {
        let window = &client.window;
        client.register(cx);
        loop {
            let job_count = self.jobs.len();
            self.poll_rounds(cx);
            if let Some(baton) = self.baton.take_if(|_| self.rounds.is_empty()) {
                baton.delete(&client.context.engine.shards);
            }
            if client.state.is_killed() {
                self.remove(|entry| entry.unit.is_none());
                return Poll::Pending;
            }
            // The session may be able to start further requests now.
            if window.end_retries() || self.jobs.len() < job_count {
                cx.waker().wake_by_ref();
            }
            if !self.may_begin(client) || !window.writer().has_room() {
                return Poll::Pending;
            }
            let running = ready!(client.context.barrier.poll_enter(cx));
            if window.has_retries() {
                self.take_over_retries(client);
                return Poll::Ready(ExclusiveRetry);
            }
            if self.rounds.is_empty() && self.jobs[0].job.is_exclusive(client.context.barrier.placement()) {
                self.remove(|entry| entry.job.ticket == window.head());
                return Poll::Ready(ExclusiveRetry);
            }
            self.begin_round(client, &self.runner(client, running));
        }
    }

    /// Whether a retry or a round might begin now.
    fn may_begin(&self, client: &Client) -> bool {
        let window = &client.window;
        if window.has_retries() {
            return window.is_settled() && self.rounds.is_empty();
        }
        let rounds_max = if client.context.config.pipeline_order == PipelineOrder::All { ORDERED_ROUNDS_MAX } else { UNORDERED_ROUNDS_MAX };
        let has_waiting = self.jobs.iter().rev().any(|entry| entry.unit.is_none());
        self.has_changed && has_waiting && self.rounds.len() < rounds_max && self.turns.may_go_on() && window.is_settled()
    }

    /// Makes jobs of the direct commands that have to go again behind the head of the window. They have often failed only for its sake.
    ///
    /// Direct requests go before all jobs. So this begins with the last one, and stops at the first that cannot be a job.
    fn take_over_retries(&mut self, client: &Client) {
        let Client { window, context, .. } = client;
        // A large reply needs all the memory of its client.
        if !Optimization::RepeatsTogether.is_allowed() || window.writer().flow.expected() > 0 || context.load.is_full() {
            return;
        }
        let (map, executor) = (context.upstreams.map(), client.executor());
        let job_count = self.jobs.len();
        let mut end = window.next_ticket();
        while let Some((ticket, pending)) = window.last_retry_before(end)
            && let Ok(plan) = client.planner(&map).by_keys(pending)
            && let Some(job) = Job::new(client, &executor, ticket, [plan].into(), None)
        {
            window.schedule_retry(ticket);
            self.push(job);
            end = ticket;
        }
        if self.jobs.len() > job_count {
            self.jobs.sort_by_key(|entry| entry.job.ticket);
            context.counts.count(Counter::WayRepeatedTogether);
        }
    }

    fn remove(&mut self, is_over: impl FnMut(&mut Entry) -> bool) {
        for entry in self.jobs.extract_if(.., is_over) {
            self.weight -= entry.job.weight;
        }
        self.has_atomic = self.jobs.iter().any(|entry| !entry.job.profile.is_plain);
    }

    /// How many jobs are unfinished.
    pub(super) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// The memory that they need.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn jobs(&self) -> Jobs {
        if self.rounds.is_empty() { Jobs::Waiting } else { Jobs::Running { are_plain: !self.has_atomic } }
    }

    /// Lets the rounds go on.
    fn poll_rounds(&mut self, cx: &mut Context<'_>) {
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
    }

    fn end_units(&mut self, ended: &[u64]) {
        for entry in &mut self.jobs {
            entry.unit.take_if(|unit| ended.binary_search(unit).is_ok());
        }
        self.remove(|entry| entry.unit.is_none() && entry.job.is_answered());
        self.rounds.retain(|round| !round.is_empty());
        if self.rounds.is_empty() {
            self.turns = Turns::default();
        }
        self.has_changed = true;
    }

    fn runner(&self, client: &Client, running: Running) -> Rc<Runner> {
        let under_way = self.jobs.iter().filter(|entry| entry.unit.is_some());
        Rc::new(Runner {
            executor: client.executor(),
            claim: Rc::clone(&client.claim),
            pace: Rc::clone(client.pace()),
            earlier_kinds: under_way.filter_map(|entry| entry.job.pace_key).collect(),
            contention: Rc::clone(&client.context.contention),
            _running: running,
            _counted: client.context.load.count(ROUND_BYTES),
        })
    }

    /// Begins the next round, if there is one.
    fn begin_round(&mut self, client: &Client, runner: &Rc<Runner>) {
        let (manner, units) = match self.next_round(client) {
            Round::Free(units) => (Manner::Free, units),
            Round::Held(group) => (Manner::Held, vec![group]),
            Round::Continued(chain) => (Manner::Continued(self.hand_over(&chain, &runner.executor)), vec![chain]),
        };
        if units.is_empty() {
            self.has_changed = false;
            return;
        }
        let round = units.iter().map(|unit| self.begin_unit(unit, runner, manner)).collect();
        self.rounds.push(round);
    }

    /// The kind of the `chain` that takes the baton over, or begins a new one.
    fn hand_over(&mut self, chain: &[usize], executor: &Executor) -> ChainKind {
        let Some(place) = self.baton_place else { unreachable!("the policy continues only a chain") };
        let baton = self.baton.get_or_insert_with(|| LastingBaton::new(&executor.services.engine.shards, place, executor.proto));
        ChainKind::Continued(baton.hand_over(chain.len()))
    }

    fn next_round(&self, client: &Client) -> Round {
        let context = &client.context;
        let now = Instant::now();
        let candidates = self.candidates(client);
        let has_messages = candidates.iter().any(|candidate| candidate.profile.publishes);
        let may_continue = self.rounds.is_empty() || self.baton.is_some();
        let has_batons = Optimization::LastingBatons.is_allowed() && Optimization::Chains.is_allowed();
        let policy = RoundPolicy {
            order: context.config.pipeline_order,
            is_strict: context.is_strict(),
            may_lock_ahead: Optimization::LockAhead.is_allowed(),
            baton_place: self.baton_place.filter(|_| may_continue && has_batons),
            may_defer_messages: has_messages && context.upstreams.map().ids().all(|shard| context.engine.shards.is_well(shard)),
            notifies_writes: context.engine.shards.abilities().notifies_writes,
            group_max: context.contention.group_max(now),
            script_group_max: group_backoff::CALLS_MAX,
        };
        let is_busy = |profile: &Profile| context.contention.is_any_busy(&profile.keys, now);
        let mut busy = candidates.iter().filter(|candidate| !candidate.is_running && is_busy(candidate.profile));
        let has_backlog = LazyCell::new(move || busy.nth(BUSY_JOBS_MAX).is_some());
        policy.next(&candidates, |number| {
            let job = &self.jobs[number].job;
            let locks_anyway = matches!(job.profile.unit_kind, UnitKind::TwoPhase(_));
            may_lock(&context.services, job) && (locks_anyway || !is_busy(&job.profile) || *has_backlog)
        })
    }

    /// The first jobs, as many as may be in flight together.
    fn candidates(&self, client: &Client) -> Vec<Waiting<'_>> {
        let placement = client.context.barrier.placement();
        let mut candidates = Vec::with_capacity(self.jobs.len());
        let is_ordered = client.context.config.pipeline_order == PipelineOrder::All;
        // In an ordered pipeline, the limits are those of each round.
        let uncounted = if is_ordered { self.jobs.iter().take_while(|entry| entry.unit.is_some()).count() } else { 0 };
        // Replies pile up behind a first job that waits.
        let count_max = if client.window.buffered() > pace::REPLY_BYTES_MAX { 1 } else { uncounted + JOBS_MAX };
        let mut keys = 0;
        let mut load = 0;
        // Behind a running round, no read can be repeated.
        let mut only_reads = uncounted == 0;
        for (number, Entry { job, unit }) in self.jobs.iter().take(count_max).enumerate() {
            keys += if number < uncounted { 0 } else { job.profile.keys.len() };
            // Reads that travel without a write can be dropped and repeated.
            only_reads &= job.is_plain_read();
            if !only_reads && let Some(kind) = job.pace_key {
                load += client.pace().load(kind);
            }
            if keys > KEYS_MAX || load > pace::CAPACITY || job.is_exclusive(placement) {
                break;
            }
            candidates.push(Waiting { number, profile: &job.profile, is_running: unit.is_some(), unit_max: job.unit_max() });
        }
        candidates
    }

    /// The future that runs the jobs with these `numbers`, and resolves to the number of their unit.
    fn begin_unit(&mut self, numbers: &[usize], runner: &Rc<Runner>, manner: Manner) -> LocalBoxFuture<'static, u64> {
        self.units_begun += 1;
        let number = self.units_begun;
        let mut jobs = Vec::with_capacity(numbers.len());
        for index in numbers {
            let Entry { job, unit } = &mut self.jobs[*index];
            *unit = Some(number);
            jobs.push(Rc::clone(job));
        }
        self.baton_place = jobs[jobs.len() - 1].profile.baton_place();
        let is_ordered = runner.executor.services.config.pipeline_order == PipelineOrder::All;
        let is_free = matches!(manner, Manner::Free);
        let turn = if is_ordered { self.turns.next(number, is_free) } else { Turns::default().next(number, is_free) };
        let way = if matches!(manner, Manner::Continued(_)) { Counter::WayLastingBaton } else { Counter::WayLockAhead };
        runner.executor.services.counts.add(way, u64::from(!turn.is_first()));
        let window = Rc::clone(&jobs[0].window);
        let runner = Rc::clone(runner);
        let work = async move {
            runner.run(&jobs, manner, &turn).await;
            if jobs.iter().all(|job| job.is_answered()) {
                turn.fix();
            } else {
                turn.leave_unrun();
            }
            number
        };
        Box::pin(on_behalf_of(window, with_lock_time(work)))
    }
}

/// What the units of a round have in common.
struct Runner {
    executor: Executor,
    claim: Rc<Claim>,
    pace: Rc<Pace>,
    /// What the pace calls the jobs that were under way when the round began.
    earlier_kinds: Vec<pace::Kind>,
    contention: Rc<Contention>,
    /// Keeps keys on their shards until the round has ended.
    _running: Running,
    _counted: Counted,
}

impl Runner {
    async fn run(&self, jobs: &[Rc<Job>], manner: Manner, turn: &Turn) {
        let begun = Instant::now();
        match manner {
            Manner::Held => Box::pin(held::run(&self.executor, jobs, &self.claim, &self.contention, turn)).await,
            Manner::Continued(kind) => {
                let unit = Unit::new(&self.executor, jobs, &self.claim);
                Box::pin(unit.supervise(unit.chain(kind))).await;
            }
            Manner::Free if !turn.take().await => return,
            Manner::Free => {
                let unit = Unit::new(&self.executor, jobs, &self.claim);
                Box::pin(unit.supervise(unit.run())).await;
                if unit.has_unmet.get() {
                    Box::pin(held::run_met_conditions(&unit, &self.contention, turn)).await;
                }
            }
        }
        let samples = jobs.iter().filter_map(|job| job.sample()).collect();
        self.pace.note(samples, &self.earlier_kinds, begun.elapsed(), self.executor.services.config.upstream.reply_timeout);
    }
}

/// Whether `job` may join a group: no other job should wait for its shards.
fn may_lock(services: &Services, job: &Job) -> bool {
    if !Optimization::HeldPipelines.is_allowed() {
        return false;
    }
    let shards = &services.engine.shards;
    let needs_records = matches!(job.profile.unit_kind, UnitKind::TwoPhase(_));
    let are_well = match job.profile.unit_kind.place() {
        Some(place) => shards.is_well(place.shard),
        None => job.places().all(|place| shards.is_well(place.shard)),
    };
    are_well && (!needs_records || shards.may_lock(job.places()))
}

/// How many jobs a round is chosen from. That also limits the locks of a connection, and the time for which it keeps the worker and the shards.
const JOBS_MAX: usize = 192;
const KEYS_MAX: usize = 1024;

const JOBS_USUAL: usize = 16;

/// The memory of a round's futures and requests, beside that of its jobs.
const ROUND_BYTES: usize = 16 * 1024;

/// So many waiting jobs with busy keys would each take a round trip, and more would arrive meanwhile. They ask for their locks all the same.
const BUSY_JOBS_MAX: usize = 12;

/// With more rounds, jobs that come one by one wait for each other, and share their costs.
const UNORDERED_ROUNDS_MAX: usize = 8;

/// Ordered rounds take twice as long, and share their holds anyway.
const ORDERED_ROUNDS_MAX: usize = 64;
