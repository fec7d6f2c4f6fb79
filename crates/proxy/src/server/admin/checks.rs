//! Runs the checks of `weft doctor` in a serving weft, and keeps their last results.
//!
//! The checks open connections, and a shard may have thousands of wefts. So a weft runs them often only while it has a reason:
//!
//! | checks | while the console is open | after a symptom or during an alert | while its metrics are scraped | otherwise |
//! |---|---|---|---|---|
//! | whether the shards can commit | every 5 s | every 30 s | every 30 s | hourly |
//! | the thorough ones, and the notes of torn transactions | every minute | every 5 minutes | every 5 minutes | hourly |
//! | whether the command of a stored job runs, and how far it is | every 5 s | every 30 s | every 30 s | hourly |
//!
//! A gap in a problem resets its alert. So the findings at a shard stay while that shard does not answer the check.
//!
//! `unreachable`, `unhealthy` and `unprotected` end half a lease and 3 s after their cause, for the same reason. Unless the console is
//! open, jobs are checked only every 5 minutes if a shard has over 500 connections.

use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use weft_doctor::problems::{self, Kind};
use weft_doctor::{Finding, Job, JobStatus, Severity};
use weft_metrics::{Counter, Losses};

use crate::commands::operator::console::Question;
use crate::server::Shared;

/// The last results of the checks.
#[derive(Default)]
pub(super) struct Checks {
    commits: watch::Sender<Vec<Finding>>,
    thorough: watch::Sender<Vec<Finding>>,
    job: watch::Sender<JobStatus>,
    losses: watch::Sender<Losses>,
    /// When a console last asked for its data.
    viewed: watch::Sender<Option<Instant>>,
    /// When the metrics were last scraped.
    scraped: watch::Sender<Option<Instant>>,
}

impl Checks {
    /// Runs each check whenever it is due. It never returns.
    pub(super) async fn run(&self, shared: &Shared) {
        tokio::join!(self.check_commits(shared), self.check_thoroughly(shared), self.check_job(shared));
    }

    /// Notes that a console is open.
    pub(super) fn note_view(&self) {
        self.viewed.send_replace(Some(Instant::now()));
    }

    /// Notes that the metrics are scraped. Alerts then depend on the checks, also for a problem that no client has met yet.
    pub(super) fn note_scrape(&self) {
        self.scraped.send_replace(Some(Instant::now()));
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        [self.commits.borrow().as_slice(), self.thorough.borrow().as_slice(), self.job.borrow().stopped.as_slice()].concat()
    }

    /// How much of a reshard is done, if its command has reported that.
    pub(super) fn reshard_percent(&self) -> Option<u8> {
        self.job.borrow().percent
    }

    pub(super) fn losses(&self) -> Losses {
        *self.losses.borrow()
    }

    async fn check_commits(&self, shared: &Shared) {
        let mut schedule = Schedule::new(Duration::from_secs(5), Duration::from_secs(30));
        let mut checked = Symptoms::default();
        loop {
            sleep(POLL).await;
            let symptoms = Symptoms::of(shared);
            let is_troubled = symptoms != checked || has_alert(&self.commits.borrow());
            forget_former_primaries(&self.commits, shared);
            if schedule.is_due(self.audience(), is_troubled) {
                renew(&self.commits, weft_doctor::commits(shared.running.current(), &shared.topology).await);
                checked = symptoms;
                schedule.note_run(is_troubled);
            }
        }
    }

    async fn check_thoroughly(&self, shared: &Shared) {
        let mut schedule = Schedule::new(Duration::from_secs(60), Duration::from_secs(300));
        loop {
            sleep(POLL).await;
            let is_troubled = has_alert(&self.thorough.borrow()) || weft_doctor::library_counts_differ(&shared.topology);
            forget_former_primaries(&self.thorough, shared);
            if schedule.is_due(self.audience(), is_troubled) {
                if let Some(losses) = ask_for_losses(shared).await {
                    self.losses.send_replace(losses);
                }
                renew(&self.thorough, weft_doctor::thorough(shared.running.current(), &shared.topology).await);
                schedule.note_run(is_troubled);
            }
        }
    }

    async fn check_job(&self, shared: &Shared) {
        let mut schedule = Schedule::new(Duration::from_secs(5), Duration::from_secs(30));
        let mut known = None;
        loop {
            sleep(POLL).await;
            let job = Job::of(&shared.topology);
            // The shards of a restore change while a weft notices its seals.
            let is_same = job == known || matches!((&job, &known), (Some(Job::Restore(_)), Some(Job::Restore(_))));
            if !is_same {
                self.job.send_replace(JobStatus::default());
                // All wefts learn of a job at the same moment, and must not list the clients together.
                schedule.note_run(false);
            }
            known = job;
            let Some(job) = &known else { continue };
            let is_costly = shared.topology.facts().values().any(|facts| facts.probed.has_many_connections);
            schedule.pause_for_alerts = Duration::from_secs(if is_costly { 300 } else { 30 });
            if schedule.is_due(self.audience(), false) {
                if let Ok(status) = job.check(shared.running.current(), &shared.topology).await {
                    self.job.send_replace(status);
                }
                schedule.note_run(false);
            }
        }
    }

    fn audience(&self) -> Audience {
        if self.viewed.borrow().is_some_and(|at| at.elapsed() < VIEW_LASTS) {
            Audience::Console
        } else if self.scraped.borrow().is_some_and(|at| at.elapsed() < SCRAPE_LASTS) {
            Audience::Scraper
        } else {
            Audience::Nobody
        }
    }
}

/// Who reads the results.
enum Audience {
    Console,
    Scraper,
    Nobody,
}

/// When one group of checks runs next.
struct Schedule {
    pause_if_viewed: Duration,
    /// The pause during trouble, and for a scraper.
    pause_for_alerts: Duration,
    started: Instant,
    last_run: Option<Instant>,
    /// Whether the last run was made during trouble. If not, the first symptom starts a run at once.
    was_troubled: bool,
    /// Shortens the routine pause at random, so that wefts which started together do not ask together.
    jitter: f64,
}

impl Schedule {
    fn new(pause_if_viewed: Duration, pause_for_alerts: Duration) -> Self {
        let jitter = 1.0 - fastrand::f64() / 4.0;
        Self { pause_if_viewed, pause_for_alerts, started: Instant::now(), last_run: None, was_troubled: false, jitter }
    }

    fn is_due(&self, audience: Audience, is_troubled: bool) -> bool {
        let pause = self.last_run.unwrap_or(self.started).elapsed();
        if is_troubled && (!self.was_troubled || pause >= self.pause_for_alerts) {
            return true;
        }
        match audience {
            Audience::Console => self.last_run.is_none() || pause >= self.pause_if_viewed,
            Audience::Scraper => pause >= self.pause_for_alerts.mul_f64(self.jitter),
            Audience::Nobody => pause >= ROUTINE_PAUSE.mul_f64(self.jitter),
        }
    }

    fn note_run(&mut self, is_troubled: bool) {
        self.last_run = Some(Instant::now());
        self.was_troubled = is_troubled;
    }
}

/// Figures that change when a shard may have begun to refuse writes.
#[derive(Default, PartialEq, Eq)]
struct Symptoms {
    refusals: [u64; REFUSALS.len()],
    nearly_full_shards: usize,
}

impl Symptoms {
    fn of(shared: &Shared) -> Self {
        let snapshot = shared.metrics.snapshot();
        let nearly_full_shards = shared.topology.facts().values().filter(|facts| facts.is_nearly_full).count();
        Self { refusals: REFUSALS.map(|counter| snapshot[counter]), nearly_full_shards }
    }
}

/// Whether one of `findings` raises an alert, which should end soon after its cause.
fn has_alert(findings: &[Finding]) -> bool {
    let is_incident =
        |finding: &Finding| problems::ALL.iter().any(|problem| problem.name == finding.name && problem.kind == Kind::Incident);
    findings.iter().any(|finding| finding.severity == Severity::Fatal || is_incident(finding))
}

/// Replaces the `kept` findings by the `new` ones, except at the shards that have not answered.
fn renew(kept: &watch::Sender<Vec<Finding>>, new: Vec<Finding>) {
    // The control plane reports such a shard, and notices much sooner when it is back.
    let (failures, new): (Vec<_>, Vec<_>) = new.into_iter().partition(Finding::is_unanswered);
    kept.send_modify(|findings| {
        findings.retain(|old| failures.iter().any(|failure| failure.servers == old.servers) && !new.contains(old));
        findings.extend(new);
    });
}

/// Drops the `kept` findings at servers that a failover, a reshard or a migration has taken out of service.
fn forget_former_primaries(kept: &watch::Sender<Vec<Finding>>, shared: &Shared) {
    let map = shared.topology.current();
    kept.send_modify(|findings| findings.retain(|finding| finding.servers.iter().all(|server| map.find(server).is_some())));
}

async fn ask_for_losses(shared: &Shared) -> Option<Losses> {
    let (answer, answered) = oneshot::channel();
    shared.questions.try_send(Question::Losses(answer)).ok()?;
    timeout(ANSWER_TIME_MAX, answered).await.ok()?.ok()
}

/// The errors with which a shard that answers refuses writes.
const REFUSALS: [Counter; 7] = [
    Counter::ErrorClusterDown,
    Counter::ErrorLoading,
    Counter::ErrorReadOnly,
    Counter::ErrorOom,
    Counter::ErrorMisconf,
    Counter::ErrorNoReplicas,
    Counter::TwoPhaseRefused,
];

const POLL: Duration = Duration::from_secs(1);
const ROUTINE_PAUSE: Duration = Duration::from_secs(3600);

/// An open console asks every two seconds.
const VIEW_LASTS: Duration = Duration::from_secs(5);

/// Prometheus takes a series for stale after this time, so scrapers come more often.
const SCRAPE_LASTS: Duration = Duration::from_secs(300);

const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
