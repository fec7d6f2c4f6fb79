//! The [`problems`] that a serving weft has now. The console's headline and the metric `weft_problem` show this one list.
//!
//! Most findings follow from the state of the process, and are computed for each request. The others come from [`Checks`].

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use weft_doctor::problems::{self, Problem};
use weft_doctor::{Finding, Severity};
use weft_metrics::{Counter, FAILED_ASSERTIONS, Health, Losses, Snapshot};
use weft_settings::threshold::Threshold;
use weft_shards::topology::Silence;
use weft_txn::TORN_AGE;

use super::checks::Checks;
use super::{exposition, readiness};
use crate::clients::long_requests::{LongRequest, unix_ms};
use crate::server::Shared;

/// What a weft remembers to judge its state.
#[derive(Default)]
pub(super) struct Status {
    pub(super) checks: Checks,
    history: Mutex<History>,
    /// The findings of [`of_shards`], each with the time when it was last seen.
    sightings: Mutex<Vec<(Finding, Instant)>>,
}

impl Status {
    /// Keeps the history and the results of the checks up to date. It never returns.
    pub(super) async fn follow(&self, shared: &Shared) {
        let record = async {
            loop {
                tokio::time::sleep(SNAPSHOT_INTERVAL).await;
                self.history().push(shared.metrics.snapshot());
            }
        };
        let watch_shards = async {
            loop {
                tokio::time::sleep(SIGHTING_INTERVAL).await;
                self.of_shards_lately(shared);
            }
        };
        tokio::join!(record, watch_shards, self.checks.run(shared));
    }

    /// All findings with their problems, the most urgent first.
    pub(super) fn findings(&self, shared: &Shared) -> Vec<(&'static Problem, Finding)> {
        let mut findings = weft_doctor::observed(shared.running.current(), &shared.topology);
        findings.extend(self.checks.findings());
        findings.extend(self.of_shards_lately(shared));
        findings.extend(of_process(shared));
        findings.extend(self.history().findings(&shared.metrics.snapshot(), self.checks.losses()));
        if findings.iter().all(|finding| finding.severity != Severity::Fatal)
            && let Err(reason) = readiness(shared)
        {
            findings.push(problems::NOT_READY.found(reason));
        }
        let mut findings = weft_doctor::merged(findings);
        let mut sorted = Vec::new();
        for problem in problems::ALL {
            sorted.extend(findings.extract_if(.., |finding| finding.name == problem.name).map(|finding| (problem, finding)));
        }
        sorted.sort_by_key(|(_, finding)| finding.severity);
        sorted
    }

    /// The findings of [`of_shards`], and those that have ended only a moment ago. The text of these says so.
    ///
    /// A shard that holds writes back looks well whenever weft has replaced a stuck connection, until the new one has been silent for
    /// half a lease. An alert would begin again after each such gap.
    fn of_shards_lately(&self, shared: &Shared) -> Vec<Finding> {
        let gap_max = Threshold::new(shared.config.transactions.lease / 2).duration() + GAP_MARGIN;
        let present = of_shards(shared);
        let mut sightings = self.sightings.lock().unwrap_or_else(PoisonError::into_inner);
        let is_present = |old: &Finding| {
            present.iter().any(|new| {
                // A busy shard is silent until its script has run for `busy-reply-threshold`.
                (new.name == old.name || new.name == problems::BUSY_SCRIPT.name) && new.servers == old.servers
            })
        };
        sightings.retain(|(old, seen)| seen.elapsed() < gap_max && !is_present(old));
        let mut findings = Vec::from_iter(sightings.iter().map(|(old, _)| old.clone()));
        for old in &mut findings {
            if present.iter().all(|new| new.servers != old.servers) {
                old.problem = format!("until a few seconds ago: {}", old.problem);
            }
        }
        sightings.extend(present.iter().map(|finding| (finding.clone(), Instant::now())));
        findings.extend(present);
        findings
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the control plane and the workers have noticed about each shard.
fn of_shards(shared: &Shared) -> Vec<Finding> {
    let mut findings = Vec::new();
    for shard in shared.topology.current().shards() {
        if let Some(silence) = shared.topology.silence(&shard.address) {
            findings.push(of_silence(shared, &shard.name, silence).at(&shard.address));
            continue;
        }
        let mut report = |problem: &Problem, state: &str| {
            findings.push(problem.found(format!("shard {} {state}", shard.name)).at(&shard.address));
        };
        match shared.metrics.health(&shard.name) {
            Health::Healthy => {}
            Health::Unable => report(&problems::UNHEALTHY, &format!("is unable to commit{}", suspect(shared, &shard.name))),
            Health::Refused => report(&problems::UNHEALTHY, "refuses connections"),
            Health::Silent => report(&problems::UNHEALTHY, &format!("is silent{}", suspect(shared, &shard.name))),
        }
        if shared.topology.replication().is_unprotected(&shard.address) {
            report(&problems::UNPROTECTED, "has no replica in sync");
        }
    }
    findings
}

fn of_silence(shared: &Shared, shard: &str, silence: Silence) -> Finding {
    match silence {
        Silence::Refused => problems::UNREACHABLE.found(format!("shard {shard} does not answer")),
        Silence::Stalled => {
            let finding = problems::UNREACHABLE.found(format!("shard {shard} does not answer{}", suspect(shared, shard)));
            Finding { remedy: weft_doctor::STALLED_REMEDY, ..finding }
        }
        Silence::Busy => {
            // A busy shard refuses later calls at once, so they do not stay among the long requests.
            let which = match requests_at(shared, shard).find_map(script_of) {
                Some(script) => format!("; the oldest call that this weft has there is of {script}"),
                None => ", which may have come through another weft".to_owned(),
            };
            problems::BUSY_SCRIPT.found(format!("shard {shard} is busy with a script{which}"))
        }
    }
}

/// A clause that names the script for which `shard` has owed a reply longest. Until `busy-reply-threshold`, a script looks like a stall.
fn suspect(shared: &Shared, shard: &str) -> String {
    let oldest = requests_at(shared, shard).next().filter(|request| unix_ms().saturating_sub(request.begun_ms) < BUSY_WITHIN_MS);
    oldest
        .and_then(script_of)
        .map(|script| format!("; it may be busy with the script {script}, which SCRIPT KILL would end"))
        .unwrap_or_default()
}

/// By then a server with the default `busy-reply-threshold` has said that it runs a script.
const BUSY_WITHIN_MS: u64 = 7000;

/// The long requests that may wait for `shard`, the oldest first.
fn requests_at(shared: &Shared, shard: &str) -> impl Iterator<Item = LongRequest> {
    let requests = shared.long_requests.running().into_iter();
    requests.filter(move |request| request.shards.is_empty() || request.shards.iter().any(|name| name == shard))
}

fn script_of(request: LongRequest) -> Option<String> {
    request.calls.into_iter().find_map(|call| call.script)
}

fn of_process(shared: &Shared) -> Vec<Finding> {
    let mut findings = Vec::new();
    let clients = shared.registry.connected();
    let clients_max = shared.registry.clients_max();
    if clients as f64 > 0.9 * clients_max as f64 {
        findings.push(problems::MANY_CLIENTS.found(format!("{clients} of {clients_max} possible clients are connected")));
    }
    for (side, validity, is_broken) in exposition::tls_sides(shared.config) {
        if validity.is_some_and(|validity| validity.end < SystemTime::now() + CERTIFICATE_NOTICE) {
            findings.push(problems::CERTIFICATE_EXPIRES.found(format!("the certificate for {side} has less than a week left")));
        }
        if is_broken {
            findings.push(problems::CERTIFICATE_UNUSABLE.found(format!("the TLS files for {side} have changed, and do not load")));
        }
    }
    findings
}

/// The recent past of the counters. It turns an event into a problem that lasts for a while.
#[derive(Default)]
struct History {
    /// The oldest first.
    snapshots: VecDeque<Snapshot>,
    /// The counters of a minute ago. `None` during the first minute.
    baseline: Option<Snapshot>,
    torn: Burst,
    unvouched: Burst,
    assertions: Burst,
}

impl History {
    fn push(&mut self, snapshot: Snapshot) {
        self.note_events(&snapshot);
        self.snapshots.push_back(snapshot);
        if self.snapshots.len() > SNAPSHOTS_MAX {
            self.baseline = self.snapshots.pop_front();
        }
    }

    fn note_events(&mut self, snapshot: &Snapshot) {
        let now = Instant::now();
        self.torn.update(snapshot[Counter::Torn], TORN_AGE, now);
        self.unvouched.update(snapshot[Counter::Unvouched], TORN_AGE, now);
        self.assertions.update(FAILED_ASSERTIONS.load(Ordering::Relaxed), ASSERTION_AGE, now);
    }

    /// The findings in the counters. The losses that were `noted` at the shards include those that other wefts have counted.
    fn findings(&mut self, snapshot: &Snapshot, noted: Losses) -> Vec<Finding> {
        self.note_events(snapshot);
        let losses = Losses { torn: noted.torn.max(self.torn.count), has_unvouched: noted.has_unvouched || self.unvouched.count > 0 };
        let mut findings = weft_doctor::of_transactions(losses, snapshot.doubts.count);
        if self.assertions.count > 0 {
            findings.push(problems::ASSERTION.found("an assertion has failed within the last ten minutes"));
        }
        let increase = |counter: Counter| snapshot[counter].saturating_sub(self.baseline.as_ref().map_or(0, |before| before[counter]));
        let codes = Vec::from_iter(SERVER_ERRORS.into_iter().filter(|counter| increase(*counter) > 0).filter_map(Counter::error_code));
        if !codes.is_empty() {
            findings.push(problems::ERRORS.found(format!("within the last minute, clients have got {}", codes.join(", "))));
        }
        let locked = increase(Counter::LockedForOrder);
        let percent = 100 * locked / increase(Counter::Commands).max(locked).max(1);
        if locked >= LOCKED_COMMANDS_MIN && percent >= LOCKED_PERCENT_MIN {
            let detail = format!("{percent} % of the last minute's commands took locks only because of `pipeline_order`");
            findings.push(problems::PIPELINE_ORDER.found(detail));
        }
        findings
    }
}

/// The increase of a counter since it last stood still for a given time.
#[derive(Default)]
struct Burst {
    count: u64,
    total: u64,
    increased: Option<Instant>,
}

impl Burst {
    fn update(&mut self, total: u64, lasts: Duration, now: Instant) {
        if total > self.total {
            self.count += total - self.total;
            self.total = total;
            self.increased = Some(now);
        } else if self.increased.is_some_and(|at| now - at >= lasts) {
            self.count = 0;
        }
    }
}

/// Errors that are not the fault of the client that gets them.
const SERVER_ERRORS: [Counter; 16] = [
    Counter::ErrorClusterDown,
    Counter::ErrorOom,
    Counter::ErrorReadOnly,
    Counter::ErrorLoading,
    Counter::ErrorBusy,
    Counter::ErrorMisconf,
    Counter::ErrorNoReplicas,
    Counter::ErrorUnavailable,
    Counter::ErrorUnknown,
    Counter::ErrorLockWait,
    Counter::ErrorTxnRefused,
    Counter::ErrorTxnLost,
    Counter::ErrorTxnPending,
    Counter::ErrorTxnTorn,
    Counter::ErrorTxnUnconfirmed,
    Counter::ErrorTxnUnknown,
];

/// Together these make a minute.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(5);
const SNAPSHOTS_MAX: usize = 11;

const SIGHTING_INTERVAL: Duration = Duration::from_secs(1);

/// Covers the interval between two sightings, a new connection, and the breaker's least patience of a second.
const GAP_MARGIN: Duration = Duration::from_secs(3);

const ASSERTION_AGE: Duration = Duration::from_secs(600);
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(7 * 24 * 3600);

/// Locking and unlocking take several commands at a shard. So from this share on, they are a large part of its work.
const LOCKED_PERCENT_MIN: u64 = 20;

/// Fewer commands in a minute are no load.
const LOCKED_COMMANDS_MIN: u64 = 1000;

#[cfg(test)]
mod tests {
    use weft_metrics::Metrics;

    use super::*;

    #[test]
    fn errors_are_a_problem_for_a_minute() {
        let metrics = Metrics::default();
        let mut history = History::default();
        metrics.worker().count(Counter::ErrorOom);
        for step in 0..20 {
            let findings = history.findings(&metrics.snapshot(), Losses::default());
            assert_eq!(findings.iter().any(|finding| finding.name == "errors"), step < 12, "{step}");
            history.push(metrics.snapshot());
        }
    }

    #[test]
    fn a_burst_ends_when_its_counter_stands_still() {
        let start = Instant::now();
        let mut burst = Burst::default();
        for (second, total, expected) in [(0, 0, 0), (1, 2, 2), (9, 3, 3), (18, 3, 3), (19, 3, 0), (20, 4, 1)] {
            burst.update(total, Duration::from_secs(10), start + Duration::from_secs(second));
            assert_eq!(burst.count, expected, "{second}");
        }
    }
}
