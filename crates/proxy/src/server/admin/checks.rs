//! Runs the checks of `weft doctor` in a serving weft, and keeps their last results.
//!
//! The checks open connections, and a shard may have thousands of wefts. So a weft runs them often only while it has a reason:
//!
//! | checks | while the console is open | after a symptom or during an alert | while its metrics are scraped | otherwise |
//! |---|---|---|---|---|
//! | whether the shards can commit | every 5 s | every 30 s | every 30 s | hourly |
//! | the thorough ones, and the notes of torn transactions | every minute | every 5 minutes | every 5 minutes | hourly |

use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use weft_doctor::problems::{self, Kind, UNREACHABLE};
use weft_doctor::{Finding, Severity};
use weft_metrics::{Counter, Losses};

use crate::commands::operator::console::Question;
use crate::server::Shared;

/// The last results of the checks.
#[derive(Default)]
pub(super) struct Checks {
    commits: watch::Sender<Vec<Finding>>,
    thorough: watch::Sender<Vec<Finding>>,
    losses: watch::Sender<Losses>,
    /// When a console last asked for its data.
    viewed: watch::Sender<Option<Instant>>,
    /// When the metrics were last scraped.
    scraped: watch::Sender<Option<Instant>>,
}

impl Checks {
    /// Runs each check whenever it is due. It never returns.
    pub(super) async fn run(&self, shared: &Shared) {
        tokio::join!(self.check_commits(shared), self.check_thoroughly(shared));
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
        [self.commits.borrow().as_slice(), self.thorough.borrow().as_slice()].concat()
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
            if is_moving_keys(shared) {
                self.commits.send_replace(Vec::new());
            } else if schedule.is_due(self.audience(), is_troubled) {
                self.commits.send_replace(weft_doctor::commits(shared.running.current(), &shared.topology).await);
                checked = symptoms;
                schedule.note_run(is_troubled);
            }
        }
    }

    async fn check_thoroughly(&self, shared: &Shared) {
        let mut schedule = Schedule::new(Duration::from_secs(60), Duration::from_secs(300));
        loop {
            sleep(POLL).await;
            let is_troubled = has_alert(&self.thorough.borrow()) || library_counts_differ(shared);
            if is_moving_keys(shared) {
                self.thorough.send_replace(Vec::new());
            } else if schedule.is_due(self.audience(), is_troubled) {
                if let Some(losses) = ask_for_losses(shared).await {
                    self.losses.send_replace(losses);
                }
                let mut findings = weft_doctor::thorough(shared.running.current(), &shared.topology).await;
                // The control plane notices much sooner when a shard is back.
                findings.retain(|finding| finding.name != UNREACHABLE.name);
                self.thorough.send_replace(findings);
                schedule.note_run(is_troubled);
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

fn library_counts_differ(shared: &Shared) -> bool {
    let facts = shared.topology.facts();
    let counts = facts.values().map(|server| server.libraries);
    counts.clone().min() != counts.max()
}

/// Whether a reshard or a migration is under way. It could mistake the connection of a check for a client that writes past weft.
fn is_moving_keys(shared: &Shared) -> bool {
    let Some(register) = shared.topology.register() else { return false };
    let layout = register.layout();
    layout.reshard.is_some() || layout.migration.is_some()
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
