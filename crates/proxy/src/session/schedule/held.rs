//! Runs a group of jobs in their order, over several participants, by two-phase locking (protocol §7).
//!
//! 1. The group asks for all of its locks at once, and ends before the first job that does not get them. No other client can then see in
//!    which order its jobs run, so only jobs with a common key still have to run in order.
//! 2. It waits until the earlier rounds of its connection are fixed. If that takes long, it releases its locks and runs nothing.
//! 3. Its writes across participants commit as one transaction, with the writes that share their keys. That goes first, because a refusal
//!    releases its locks. Nothing of the group has run then, and the jobs go on separately.
//! 4. The other jobs run at their shards, in the hold's script or as chains, and release their own keys. They write no record, and need
//!    no other shard.
//!
//! Messages are sent in their order, when the jobs before them have run. If jobs follow one, all keys stay locked until then.
//!
//! `layout` divides the jobs, `locks` locks them, `chains` runs them, and `results` answers. `crates/models/pipeline.rs` checks the rules.
//!
//! A request fails, waits for a shard, or is applied only for its own reasons, or to keep its connection's order:
//!
//! - A write of one participant joins the commit only if common keys connect them, or it would need other shards. Reads never join, or
//!   records would keep what was read. Scripts only join a group of scripts.
//! - A condition shares no commit with an earlier command on its key, since prepare would judge it before that command.
//! - A group answers in order. A request whose hold is lost goes again. If a later one has written or a later round was sent, that would
//!   break the order, so it gets `LOCKWAIT`.
//! - Chains wait for the commit for a lease at most, or a failed shard would keep their keys locked. A later refusal counts as a lost hold.
//! - If chains write, the group reads its conditions before prepare. If such a key may expire within a lease and `patience_ms`, its
//!   transaction runs outside the group. Otherwise a slow prepare could fail for a condition after a later request has written.
//! - Locks wait for a message for a lease at most, and a PUBLISH that is not sent by then gets `LOCKWAIT`. A MULTI with messages runs
//!   alone, and first asks their shard whether it allows them.
//!
//! The model has no times, sizes, common keys or messages in a group. `tests/commands/pipelines.rs` and the swarm cover those.

mod chains;
mod layout;
mod locks;
mod results;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;

use futures::future::join;
use tokio::task::yield_now;
use tokio::time::timeout;
use weft_metrics::Counter;
use weft_routing::order::profile::UnitKind;
use weft_settings::threshold::Threshold;
use weft_shards::upstream::reply_room::ReplyRoom as _;
use weft_txn::hold::Hold;
use weft_txn::{ExecError, Executed, Unmet, condition};

use self::locks::{Claimed, Locks};
use self::results::Results;
use super::contention::Contention;
use super::job::{Job, Retry};
use super::share::Share;
use super::turn::Turn;
use super::unit::{Unit, mark_exclusive};
use crate::clients::budget::Claim;
use crate::execute::Executor;

/// Runs the jobs of a group in its `turn`. Those that it leaves unanswered have changed nothing.
pub(super) async fn run(executor: &Executor, jobs: &[Rc<Job>], claim: &Rc<Claim>, contention: &Contention, turn: &Turn) {
    let begun = Instant::now();
    let mut is_late = false;
    // If all reads see one snapshot, their order does not matter. A snapshot usually needs no locks.
    if turn.is_first() && jobs.iter().all(|job| job.is_plain_read()) {
        let unit = Unit::new(executor, jobs, claim);
        is_late = timeout(SNAPSHOT_PATIENCE.duration(), unit.supervise(Box::pin(unit.try_snapshot()))).await.is_err();
    }
    if jobs[0].is_running() && !is_late {
        // Reads that may be cancelled could not let later rounds go ahead.
        let unit = if turn.is_first() { Unit::new(executor, jobs, claim) } else { Unit::lasting(executor, jobs, claim) };
        if attempt(&unit, contention, Conditions::Assumed, turn).await == Attempt::Postponed {
            return;
        }
        if unit.has_unmet.get() {
            Box::pin(run_met_conditions(&unit, contention, turn)).await;
        }
    }
    let now = Instant::now();
    if turn.is_first() && jobs[0].is_running() && !contention.is_any_busy(&jobs[0].profile.keys, now) {
        // The group may have failed because of a later job's key or shard, so the first job runs alone next.
        jobs[0].retry(Retry::Together(1));
        contention.note_failure(jobs.len(), now - begun, now);
    }
}

/// Runs the jobs whose conditions hold, after a transaction of `unit` has found that some do not.
pub(super) async fn run_met_conditions(unit: &Unit<'_>, contention: &Contention, turn: &Turn) {
    attempt(unit, contention, Conditions::ReadFirst, turn).await;
    mark_exclusive(unit.jobs);
}

/// How an attempt of a group has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The jobs have run as far as they could.
    Made,
    /// No job has run, because earlier rounds were slow or a job had to leave. The jobs may form the next group.
    Postponed,
}

async fn attempt(unit: &Unit<'_>, contention: &Contention, conditions: Conditions, turn: &Turn) -> Attempt {
    let executor = unit.executor;
    let services = &executor.services;
    let mut attempt = Attempt::Made;
    let work = async {
        let locks = Locks::take(executor, unit.jobs, contention).await;
        let jobs = &unit.jobs[..locks.count];
        let is_whole = jobs.len() == unit.jobs.len();
        if !is_whole {
            turn.leave_unrun();
        }
        if jobs.is_empty() {
            return;
        }
        if timeout(locks.patience, turn.take()).await != Ok(true) {
            attempt = Attempt::Postponed;
            return;
        }
        services.counts.count(Counter::WayHeldPipeline);
        let group = Group { executor, jobs, share: &unit.share, turn, results: Results::new(jobs), conditions, releases: true.into() };
        let running = async {
            // Blocked clients are served only after the release, because they need the same keys.
            match services.blocking.writing(&mut { jobs }, async |_| group.run(locks).await).await {
                Ok(ended) => attempt = ended,
                Err(ExecError::LockWait) => {}
                Err(ExecError::Unmet(_) | ExecError::Late) => unit.has_unmet.set(true),
                Err(_) => mark_exclusive(jobs),
            }
            group.results.close(turn);
        };
        join(running, group.results.answer_in_order(executor, &unit.share)).await;
    };
    unit.supervise(Box::pin(work)).await;
    if unit.jobs.iter().any(|job| !job.is_answered()) {
        // Other tasks release the locks that are left. They run first, or the next round would meet those locks.
        yield_now().await;
    }
    attempt
}

/// One attempt of the locked jobs of a group.
struct Group<'a> {
    executor: &'a Executor,
    jobs: &'a [Rc<Job>],
    share: &'a Share,
    turn: &'a Turn,
    results: Results<'a>,
    conditions: Conditions,
    /// Each portion releases its locks when it has ended.
    releases: Cell<bool>,
}

/// How the transaction treats the conditions of its jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Conditions {
    /// The conditions are usually met, so only the prepare checks them where that is enough.
    Assumed,
    /// The group reads the conditions under its locks, and leaves out the jobs whose conditions are unmet.
    ReadFirst,
}

/// The jobs of the transaction, divided by their conditions.
#[derive(Default)]
struct Judged {
    met: Vec<usize>,
    unmet: Vec<(usize, Unmet)>,
    /// Their conditions are met, but a key may expire before the prepare checks it.
    expiring: Vec<usize>,
}

impl Group<'_> {
    /// Commits the transaction, and runs the chains. After an error, no job has run.
    async fn run(&self, locks: Locks<'_>) -> Result<Attempt, ExecError> {
        let Locks { sites, transaction, .. } = locks;
        match transaction {
            Some((staged, hold)) => return Box::pin(self.run_with_transaction(&staged, hold, sites)).await,
            None if self.jobs.iter().rev().skip(1).any(|job| job.profile.publishes) => Box::pin(self.run_with_messages(sites)).await,
            None => self.fix_and_run(sites).await,
        }
        Ok(Attempt::Made)
    }

    async fn run_with_transaction(&self, staged: &[usize], mut hold: Hold, sites: Vec<Claimed<'_>>) -> Result<Attempt, ExecError> {
        let lease = self.executor.services.config.transactions.lease;
        let judged = timeout(lease, self.judge_conditions(staged, &mut hold)).await.unwrap_or(Err(ExecError::LockWait))?;
        // If a condition failed after a chain has written, the transaction's other jobs could not go again in their order. Nor may the
        // chains keep their keys locked until a slow shard has voted. So these jobs run outside any group.
        if !judged.expiring.is_empty() {
            for number in &judged.expiring {
                self.jobs[*number].retry(Retry::Together(1));
            }
            return Ok(Attempt::Postponed);
        }
        let mut commit = Box::pin(self.commit(hold, &judged));
        match timeout(lease, &mut commit).await {
            Ok(Ok(())) => self.fix_and_run(sites).await,
            Ok(Err(refusal)) => return Err(refusal),
            // The chains must not keep their keys for a shard that has failed under the transaction. If that is refused after all, its
            // jobs are like those of a lost hold.
            Err(_) => drop(join(commit, self.run_chains(&sites)).await),
        }
        Ok(Attempt::Made)
    }

    /// Runs the chains. The next round need not wait for that, unless the group publishes a message or may be cancelled.
    async fn fix_and_run(&self, sites: Vec<Claimed<'_>>) {
        if !self.share.is_for_reads() && !self.jobs.iter().any(|job| job.profile.publishes) {
            self.turn.fix();
        }
        self.run_chains(&sites).await;
    }

    /// Runs the chains, and keeps all locks until the messages are sent, or for a lease.
    async fn run_with_messages(&self, sites: Vec<Claimed<'_>>) {
        self.releases.set(false);
        let mut work = pin!(async {
            self.run_chains(&sites).await;
            self.results.close(self.turn);
            self.results.until_answered().await;
        });
        if timeout(self.executor.services.config.transactions.lease, &mut work).await.is_err() {
            self.results.give_up_messages();
            self.begin_releasing(&sites);
            work.await;
        }
    }

    /// Reads the conditions of the transaction under its locks, unless the prepare alone may check them. It may not beside chains that
    /// write, because these run without waiting for a slow prepare.
    async fn judge_conditions(&self, staged: &[usize], hold: &mut Hold) -> Result<Judged, ExecError> {
        let services = &self.executor.services;
        let conditions = Vec::from_iter(staged.iter().flat_map(|number| &self.jobs[*number].conditions).cloned());
        // All staged jobs write.
        let chains_write = self.jobs.iter().filter(|job| job.profile.writes).count() > staged.len();
        if conditions.is_empty() || self.conditions == Conditions::Assumed && !chains_write {
            return Ok(Judged { met: staged.to_vec(), ..Judged::default() });
        }
        let replies = hold.probe(&conditions).await?.ok_or(ExecError::LockWait)?;
        let commit_max = services.config.transactions.lease + services.config.transactions.patience;
        let fields_expire = services.engine.shards.abilities().expire_fields;
        let mut judged = Judged::default();
        let mut replies = replies.into_iter();
        for &number in staged {
            let conditions = &self.jobs[number].conditions;
            let may_expire = condition::may_end_within(conditions, replies.as_slice(), commit_max, fields_expire);
            match condition::first_unmet(conditions, &mut replies).map_err(ExecError::Refused)? {
                Some(unmet) => judged.unmet.push((number, unmet)),
                None if may_expire && chains_write => judged.expiring.push(number),
                None => judged.met.push(number),
            }
        }
        Ok(judged)
    }

    /// Runs the transaction. After an error, nothing of it is applied, and its jobs have no result.
    async fn commit(&self, hold: Hold, judged: &Judged) -> Result<(), ExecError> {
        self.commit_jobs(hold, &judged.met).await?;
        for (number, unmet) in &judged.unmet {
            self.results.note(*number, None, Err(ExecError::Unmet(*unmet)));
        }
        Ok(())
    }

    async fn commit_jobs(&self, hold: Hold, staged: &[usize]) -> Result<(), ExecError> {
        let mut replies = match hold.exec_parts(&layout::parts(self.jobs, staged), None, self.executor.proto).await {
            Ok(Some(Executed::Replies(replies))) => replies.into_iter(),
            Ok(Some(Executed::WatchBroken) | None) => return Err(ExecError::LockWait),
            Err(refusal) if !refusal.may_be_applied() => return Err(refusal),
            Err(error) => {
                for number in staged {
                    self.results.note(*number, None, Err(error.clone()));
                }
                return Ok(());
            }
        };
        for number in staged {
            self.results.note(*number, None, Ok(replies.by_ref().take(self.jobs[*number].commands().count()).collect()));
        }
        // The coordinator has counted one of them.
        let transactions = staged.iter().filter(|number| matches!(self.jobs[**number].profile.unit_kind, UnitKind::TwoPhase(_)));
        self.executor.services.counts.add(Counter::TwoPhaseCommitted, transactions.skip(1).count() as u64);
        Ok(())
    }
}

/// A snapshot that takes longer probably waits for a shard or a key that only some of its reads need.
/// By then a silent shard counts as unhealthy, so the next group leaves it out.
const SNAPSHOT_PATIENCE: Threshold = Threshold::from_millis(1500);
