//! Runs a group of jobs in their order, over several participants, by two-phase locking (protocol §7).
//!
//! 1. The group locks all of its keys. No other client can then see in which order its jobs run, so only jobs with a common key still have
//!    to run in order. Reads of many participants that share no key with a write take a `snapshot` instead of locks.
//! 2. Its writes across participants commit as one transaction, with the writes that share their keys. That goes first, because a refusal
//!    releases its locks. Nothing of the group has run then, and the jobs go on separately.
//! 3. Each shard runs the other jobs as chains, and releases their keys by itself. They write no record, and need no other shard.
//!
//! Messages are sent in their order, when the jobs before them have run. If jobs follow one, all keys stay locked until then.
//!
//! `layout` divides the jobs, `shard` runs the chains, and `results` answers. `crates/models/pipeline.rs` checks the rules.

mod layout;
mod results;
mod shard;
mod snapshot;

use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::future::{join, join_all, maybe_done};
use tokio::sync::oneshot;
use tokio::task::{spawn_local, yield_now};
use tokio::time::timeout;
use weft_metrics::Counter;
use weft_routing::order::profile::UnitKind;
use weft_routing::order::retry::Retry;
use weft_routing::route::Routed;
use weft_settings::threshold::Threshold;
use weft_txn::hold::Hold;
use weft_txn::part::Parts;
use weft_txn::{ExecError, Executed, Unmet, condition, lock_time, part, single};

use self::layout::{Layout, Reads, ShardChains};
use self::results::{Portion, Results};
use self::shard::HeldShard;
use self::snapshot::Snapshot;
use super::contention::Contention;
use super::job::Job;
use super::planned::key_id;
use super::share::Share;
use super::unit::{Unit, mark_exclusive};
use crate::clients::budget::Claim;
use crate::execute::Executor;

/// Resolves when the direct reads that came before a group are answered. The group only takes its locks until then.
pub(super) type EarlierReads = oneshot::Receiver<()>;

/// Runs the jobs of a group. Those that it leaves unanswered have changed nothing. If there are `earlier` reads, the first job must write.
pub(super) async fn run(
    executor: &Executor,
    jobs: &[Rc<Job>],
    claim: &Rc<Claim>,
    contention: &Rc<Contention>,
    earlier: Option<EarlierReads>,
) {
    let begun = Instant::now();
    let mut is_late = false;
    // If all reads see one snapshot, their order does not matter. A snapshot usually needs no locks.
    let only_reads = jobs.iter().all(|job| job.is_plain_read());
    if only_reads {
        let unit = Unit::new(executor, jobs, claim);
        is_late = timeout(SNAPSHOT_PATIENCE.duration(), unit.supervise(Box::pin(unit.try_snapshot()))).await.is_err();
    }
    if jobs[0].is_running() && !is_late {
        let unit = Unit::new(executor, jobs, claim);
        let reads =
            if !only_reads && !defers_messages(jobs) && contention.allows_snapshot(begun) { Reads::Unlocked } else { Reads::Locked };
        if attempt(&unit, contention, Conditions::Assumed, reads, earlier).await == Attempt::Postponed {
            return;
        }
        if unit.has_unmet.get() {
            Box::pin(run_met_conditions(&unit, contention)).await;
        }
    }
    if jobs[0].is_running() {
        // The group may have failed because of a later job's key or shard, so the first job runs alone next.
        jobs[0].retry(Retry::Together(1));
        contention.note_failure(jobs.len(), begun.elapsed(), Instant::now());
    }
}

/// Runs the jobs whose conditions hold, after a transaction of `unit` has found that some do not.
pub(super) async fn run_met_conditions(unit: &Unit<'_>, contention: &Rc<Contention>) {
    attempt(unit, contention, Conditions::ReadFirst, Reads::Locked, None).await;
    mark_exclusive(unit.jobs);
}

/// Whether some of `jobs` may run before an earlier one's message is sent.
fn defers_messages(jobs: &[Rc<Job>]) -> bool {
    jobs.iter().rev().skip(1).any(|job| job.profile.publishes)
}

/// How an attempt of a group has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The jobs have run as far as they could.
    Made,
    /// No job has run, because earlier reads were slow, the snapshot has failed, or a job had to leave. The jobs may form the next group.
    Postponed,
}

async fn attempt(
    unit: &Unit<'_>,
    contention: &Rc<Contention>,
    conditions: Conditions,
    reads: Reads,
    earlier: Option<EarlierReads>,
) -> Attempt {
    let Unit { executor, jobs, .. } = *unit;
    let services = &executor.services;
    let layout = Layout::of(jobs, &services.upstreams.map(), reads);
    let shards = &services.engine.shards;
    let committed = layout.staged.iter().flat_map(|portion| jobs[portion.job].places());
    if !shards.may_lock(jobs.iter().flat_map(|job| job.places())) || !shards.may_commit(committed) {
        return Attempt::Made;
    }
    let group = Group { executor, contention, jobs, share: &unit.share, layout, results: Results::new(jobs), conditions };
    let mut attempt = Attempt::Made;
    let work = async {
        // Blocked clients are served only after the release, because they need the same keys.
        match services.blocking.writing(&mut { jobs }, async |_| group.run(earlier).await).await {
            Ok(ended) => attempt = ended,
            Err(ExecError::LockWait) => {}
            Err(ExecError::Unmet(_) | ExecError::Late) => unit.has_unmet.set(true),
            Err(_) => mark_exclusive(jobs),
        }
        group.results.close();
    };
    let answered = async {
        join(work, group.results.answer_in_order(executor, &unit.share)).await;
    };
    unit.supervise(Box::pin(answered)).await;
    attempt
}

/// One attempt of a group.
struct Group<'a> {
    executor: &'a Executor,
    jobs: &'a [Rc<Job>],
    contention: &'a Rc<Contention>,
    share: &'a Share,
    layout: Layout<'a>,
    results: Results<'a>,
    conditions: Conditions,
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
struct Judged<'a> {
    met: Vec<&'a Portion>,
    unmet: Vec<(&'a Portion, Unmet)>,
    /// Their conditions are met, but a key may expire before the prepare checks it.
    expiring: Vec<&'a Portion>,
}

impl Group<'_> {
    /// Takes the locks and the snapshot, and then runs the other jobs. After an error, no job has run.
    async fn run(&self, earlier: Option<EarlierReads>) -> Result<Attempt, ExecError> {
        let begun = Instant::now();
        let snapshot = Snapshot { jobs: self.jobs, reads: &self.layout.unlocked, share: self.share };
        let (locked, when_locked) = oneshot::channel();
        let mut reading = pin!(maybe_done(snapshot.read(self.executor, when_locked)));
        let mut holding = pin!(self.hold());
        let holds = tokio::select! {
            biased;
            holds = &mut holding => holds,
            () = &mut reading => holding.await,
        };
        let holds = holds.ok_or(ExecError::LockWait)?;
        // From here on, the group must not keep its locks for a slow shard that only reads need.
        let patience = 4 * begun.elapsed() + PATIENCE.duration();
        if let Some(earlier) = earlier
            && timeout(patience, earlier).await != Ok(Ok(()))
        {
            release(holds, patience).await;
            return Ok(Attempt::Postponed);
        }
        // A snapshot that has ended no longer listens.
        let _ = locked.send(());
        let _ = timeout(patience, &mut reading).await;
        let Some(replies) = reading.take_output().flatten() else {
            release(holds, patience).await;
            self.contention.note_failed_snapshot(begun.elapsed(), Instant::now());
            return Ok(Attempt::Postponed);
        };
        snapshot.note(replies, &self.results);
        self.executor.services.counts.add(Counter::WayUnlockedRead, self.layout.unlocked.len() as u64);
        self.run_locked(holds, patience).await
    }

    /// Commits the transaction, and runs the chains.
    async fn run_locked(&self, mut holds: Vec<Hold>, patience: Duration) -> Result<Attempt, ExecError> {
        let Some(mut transaction) = holds.split_off(self.layout.shards.len()).pop() else {
            if defers_messages(self.jobs) {
                self.run_with_messages(holds, patience).await;
            } else {
                self.run_shards(holds, patience).await;
            }
            return Ok(Attempt::Made);
        };
        let lease = self.executor.services.config.transactions.lease;
        let judged = match timeout(lease, self.judge_conditions(&mut transaction)).await.unwrap_or(Err(ExecError::LockWait)) {
            Ok(judged) => judged,
            Err(error) => {
                release(holds.into_iter().chain([transaction]), patience).await;
                return Err(error);
            }
        };
        // If a condition failed after a chain has written, the transaction's other jobs could not go again in their order. Nor may the
        // chains keep their keys locked until a slow shard has voted. So these jobs run outside any group.
        if !judged.expiring.is_empty() {
            for portion in &judged.expiring {
                self.jobs[portion.job].retry(Retry::Together(1));
            }
            release(holds.into_iter().chain([transaction]), patience).await;
            return Ok(Attempt::Postponed);
        }
        let mut commit = Box::pin(self.commit(transaction, &judged));
        match timeout(lease, &mut commit).await {
            Ok(Ok(())) => self.run_shards(holds, patience).await,
            Ok(Err(refusal)) => {
                release(holds, patience).await;
                return Err(refusal);
            }
            // The chains must not keep their keys for a shard that has failed under the transaction. If that is refused after all, its
            // jobs are like those of a lost hold.
            Err(_) => drop(join(commit, self.run_shards(holds, patience)).await),
        }
        Ok(Attempt::Made)
    }

    /// Takes a hold for each shard with chains, and a last one for the transaction.
    async fn hold(&self) -> Option<Vec<Hold>> {
        let services = &self.executor.services;
        let mut sets = Vec::from_iter(self.layout.shards.values().map(ShardChains::parts));
        if !self.layout.staged.is_empty() {
            sets.push(self.parts(&Vec::from_iter(&self.layout.staged)));
        }
        self.find_popular_keys();
        let Some(holds) = Hold::of_each(&services.engine.waits, &sets).await else {
            // Other tasks release the locks that the group has taken. They run first, or the next round would meet those locks.
            yield_now().await;
            return None;
        };
        if !lock_time().is_zero() {
            self.contention.note_wait(Instant::now());
        }
        services.counts.count(Counter::WayHeldPipeline);
        services.counts.add(Counter::LockedForOrder, self.layout.chained_commands);
        Some(holds)
    }

    /// Asks the shards which of the keys other clients have locked, so that later groups leave those out. These requests are sent before
    /// the group takes its own locks.
    fn find_popular_keys(&self) {
        let services = &self.executor.services;
        let contention = Rc::clone(self.contention);
        if !contention.is_recent(Instant::now()) {
            return;
        }
        let map = services.upstreams.map();
        let ask = |command: &Routed| {
            (Vec::from_iter(command.key_names().map(|name| key_id(&map, name))), single::is_locked(&services.engine.waits, command))
        };
        let asked = Vec::from_iter(self.jobs.iter().flat_map(|job| job.commands()).map(ask));
        // The group must not keep its locks for the answer of a silent shard.
        spawn_local(async move {
            for (keys, is_locked) in asked {
                if is_locked.await {
                    contention.note_locked(&keys, Instant::now());
                }
            }
        });
    }

    /// The transaction of the `staged` jobs.
    fn parts(&self, staged: &[&Portion]) -> Parts {
        let jobs = || staged.iter().map(|portion| &*self.jobs[portion.job]);
        part::divide_if(jobs().flat_map(|job| job.commands()).cloned().collect(), jobs().flat_map(|job| &job.conditions).cloned())
    }

    /// Reads the conditions of the transaction under its locks, unless the prepare alone may check them. It may not beside chains that
    /// write, because these run without waiting for a slow prepare.
    async fn judge_conditions(&self, hold: &mut Hold) -> Result<Judged<'_>, ExecError> {
        let services = &self.executor.services;
        let staged = &self.layout.staged;
        let conditions = Vec::from_iter(staged.iter().flat_map(|portion| &self.jobs[portion.job].conditions).cloned());
        // All staged jobs write.
        let chains_write = self.jobs.iter().filter(|job| job.profile.writes).count() > staged.len();
        if conditions.is_empty() || self.conditions == Conditions::Assumed && !chains_write {
            return Ok(Judged { met: Vec::from_iter(staged), ..Judged::default() });
        }
        let replies = hold.probe(&conditions).await?.ok_or(ExecError::LockWait)?;
        let commit_max = services.config.transactions.lease + services.config.transactions.patience;
        let fields_expire = services.engine.shards.abilities().expire_fields;
        let mut judged = Judged::default();
        let mut replies = replies.into_iter();
        for portion in staged {
            let conditions = &self.jobs[portion.job].conditions;
            let may_expire = condition::may_end_within(conditions, replies.as_slice(), commit_max, fields_expire);
            match condition::first_unmet(conditions, &mut replies).map_err(ExecError::Refused)? {
                Some(unmet) => judged.unmet.push((portion, unmet)),
                None if may_expire && chains_write => judged.expiring.push(portion),
                None => judged.met.push(portion),
            }
        }
        Ok(judged)
    }

    /// Runs the transaction. After an error, nothing of it is applied, and its jobs have no result.
    async fn commit(&self, hold: Hold, judged: &Judged<'_>) -> Result<(), ExecError> {
        self.commit_jobs(hold, &judged.met).await?;
        for (portion, unmet) in &judged.unmet {
            self.results.note(portion, Err(ExecError::Unmet(*unmet)));
        }
        Ok(())
    }

    async fn commit_jobs(&self, hold: Hold, staged: &[&Portion]) -> Result<(), ExecError> {
        let mut replies = match hold.exec_parts(&self.parts(staged), None, self.executor.proto).await {
            Ok(Some(Executed::Replies(replies))) => replies.into_iter(),
            Ok(Some(Executed::WatchBroken) | None) => return Err(ExecError::LockWait),
            Err(refusal) if !refusal.may_be_applied() => return Err(refusal),
            Err(error) => {
                for portion in staged {
                    self.results.note(portion, Err(error.clone()));
                }
                return Ok(());
            }
        };
        for portion in staged {
            self.results.note(portion, Ok(replies.by_ref().take(portion.positions.len()).collect()));
        }
        // The coordinator has counted one of them.
        let transactions = staged.iter().filter(|portion| matches!(self.jobs[portion.job].profile.unit_kind, UnitKind::TwoPhase(_)));
        self.executor.services.counts.add(Counter::TwoPhaseCommitted, transactions.skip(1).count() as u64);
        Ok(())
    }

    async fn run_shards(&self, holds: Vec<Hold>, patience: Duration) {
        // Without contention the next round need not wait for the release, because its hold follows on the same connection.
        let awaits_release = self.contention.is_recent(Instant::now());
        let shards = self.layout.shards.values().zip(holds).map(|(shard, hold)| async move {
            self.shard(&hold).run(&shard.chains).await;
            if awaits_release {
                release([hold], patience).await;
            }
        });
        join_all(shards).await;
        // A dropped hold is released by another task, which has to send first.
        yield_now().await;
    }

    /// Runs the chains, and keeps all locks until the messages are sent, or for a lease.
    async fn run_with_messages(&self, holds: Vec<Hold>, patience: Duration) {
        let shards = Vec::from_iter(holds.iter().map(|hold| self.shard(hold)));
        let mut work = pin!(async {
            join_all(shards.iter().zip(self.layout.shards.values()).map(|(shard, own)| shard.run(&own.chains))).await;
            self.results.close();
            self.results.until_answered().await;
        });
        if timeout(self.executor.services.config.transactions.lease, &mut work).await.is_ok() {
            return release(holds, patience).await;
        }
        self.results.give_up_messages();
        join(release(holds, patience), work).await;
    }

    fn shard(&self, hold: &Hold) -> HeldShard<'_> {
        HeldShard { executor: self.executor, results: &self.results, share: self.share, holder: hold.tid() }
    }
}

/// Releases `holds`, and waits at most `patience` for that. A shard may have failed, and must not hold up the next round.
async fn release(holds: impl IntoIterator<Item = Hold>, patience: Duration) {
    let releases = join_all(holds.into_iter().map(|hold| spawn_local(hold.release())));
    drop(timeout(patience, releases).await);
}

/// How long a group waits for a shard that it can do without, beyond a few round trips.
const PATIENCE: Threshold = Threshold::from_millis(50);

/// A snapshot that takes longer probably waits for a shard or a key that only some of its reads need.
/// By then a silent shard counts as unhealthy, so the next group leaves it out.
const SNAPSHOT_PATIENCE: Threshold = Threshold::from_millis(1500);
