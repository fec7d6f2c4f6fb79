//! The text of `/metrics`, in Prometheus's text format 0.0.4.
//!
//! Counters are the [rows](Snapshot::rows) of a snapshot. Gauges are read when they are asked for.

use std::fmt::{Display, Write as _};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_metrics::{FAILED_ASSERTIONS, Failure, Health, Latency, Snapshot, Timed};
use weft_routing::slot_map::Shard;
use weft_settings::config::Config;
use weft_settings::platform::{self, ProcessUsage};
use weft_settings::tls::Validity;
use weft_shards::topology::layout::Migration;

use super::status::Status;
use crate::scripts::usage::Usage;
use crate::server::Shared;

/// The media type of the format.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// All metrics of the process.
pub(super) fn text(shared: &Shared, status: &Status) -> String {
    let mut out = String::new();
    let snapshot = shared.metrics.snapshot();
    let mut last = "";
    for (metric, labels, value) in snapshot.rows() {
        if metric != last {
            last = metric;
            head(&mut out, last, "counter", help(last));
        }
        sample(&mut out, metric, labels, value);
    }
    head(&mut out, "weft_assertions_failed_total", "counter", "Bugs in weft that have ended a transaction or a connection.");
    sample(&mut out, "weft_assertions_failed_total", "", FAILED_ASSERTIONS.load(Ordering::Relaxed));
    problems(&mut out, shared, status);
    cross_shard_calls(&mut out, shared);
    [Timed::Command, Timed::Phase, Timed::LockWait].into_iter().for_each(|timed| latencies(&mut out, shared, timed));
    let (map, silent) = (shared.topology.current(), shared.topology.silent());
    head(&mut out, "weft_upstream_up", "gauge", "Whether the shard's primary answered the last health check.");
    for shard in map.shards() {
        let labels = format!("shard=\"{}\",address=\"{}\"", escaped(&shard.name), escaped(&shard.address.to_string()));
        sample(&mut out, "weft_upstream_up", &labels, u8::from(!silent.contains(&shard.address)));
    }
    let label = |shard: &Shard| format!("shard=\"{}\"", escaped(&shard.name));
    head(&mut out, "weft_shard_unprotected", "gauge", "Whether the shard has or had replicas, and none is in sync.");
    for shard in map.shards() {
        sample(&mut out, "weft_shard_unprotected", &label(shard), u8::from(shared.topology.replication().is_unprotected(&shard.address)));
    }
    head(&mut out, "weft_shard_replication_info", "gauge", "1, with the replication ID that the shard's primary has last told this weft.");
    for shard in map.shards() {
        let replication_id = shared.topology.replication().with(&shard.address, |server| server.replication_id().map(escaped));
        if let Some(replid) = replication_id.flatten() {
            sample(&mut out, "weft_shard_replication_info", &format!("{},replid=\"{replid}\"", label(shard)), 1);
        }
    }
    head(&mut out, "weft_shard_health", "gauge", "1 for the shard's current state: healthy, unable to commit, refused or silent.");
    for shard in map.shards() {
        let health = shared.metrics.health(&shard.name);
        for state in Health::ALL {
            sample(&mut out, "weft_shard_health", &format!("{},state=\"{}\"", label(shard), state.label()), u8::from(state == health));
        }
    }
    shards(&mut out, shared);
    certificates(&mut out, shared.config);
    scripts(&mut out, shared);
    for (name, help, value) in process_gauges(shared, &snapshot) {
        head(&mut out, name, "gauge", help);
        sample(&mut out, name, "", value);
    }
    if let Some(usage) = ProcessUsage::read() {
        head(&mut out, "process_cpu_seconds_total", "counter", "Processor time in user and kernel mode.");
        sample(&mut out, "process_cpu_seconds_total", "", usage.cpu_user + usage.cpu_system);
    }
    head(&mut out, "weft_proxy_info", "gauge", "The ID of this process, as in WEFT TXN and its connections' names, and its host.");
    let identity = format!("proxy_id=\"{}\",host=\"{}\"", shared.identity.proxy_id, escaped(&shared.identity.host));
    sample(&mut out, "weft_proxy_info", &identity, 1);
    head(&mut out, "weft_build_info", "gauge", "The version, as a label.");
    sample(&mut out, "weft_build_info", concat!("version=\"", env!("CARGO_PKG_VERSION"), "\""), 1);
    out
}

/// The gauges without labels: name, help and value.
pub(super) fn process_gauges(shared: &Shared, snapshot: &Snapshot) -> impl Iterator<Item = (&'static str, &'static str, f64)> {
    let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(shared.identity.started.elapsed());
    let gauges: [(&str, &str, f64); 8] = [
        ("weft_slots_covered", "Hash slots that have a shard, of 16384.", shared.topology.current().covered() as f64),
        ("weft_client_connections", "Clients that are connected.", shared.registry.connected() as f64),
        ("weft_client_connections_max", "The limit on connected clients.", shared.registry.clients_max() as f64),
        ("weft_txn_in_doubt", "Transactions that hold locks at the shards after their lease.", snapshot.doubts.count as f64),
        (
            "weft_txn_in_doubt_oldest_seconds",
            "The age of the oldest in-doubt transaction, or 0.",
            snapshot.doubts.oldest_age().as_secs_f64(),
        ),
        (
            "weft_migration_lag_seconds",
            "How far the side of a migration that does not serve is behind; -1 during its first copy, and 0 without a migration.",
            migration_lag(shared),
        ),
        ("weft_workers", "Worker threads.", shared.identity.workers as f64),
        ("process_start_time_seconds", "When the process started, in seconds since 1970.", started.as_secs_f64()),
    ];
    let memory = ProcessUsage::read().map(|usage| ("process_resident_memory_bytes", "Memory in use.", usage.resident as f64));
    let descriptors = platform::open_descriptors().map(|count| ("process_open_fds", "Open file descriptors.", count as f64));
    gauges.into_iter().chain(memory).chain(descriptors)
}

/// The lag that the mover has reported, in seconds. If its next report is overdue, the lag grows with the time.
fn migration_lag(shared: &Shared) -> f64 {
    let Some(layout) = shared.topology.register().map(|register| register.layout()) else { return 0.0 };
    let Some(Migration { standing, .. }) = &layout.migration else { return 0.0 };
    if standing.progress.is_some() {
        return -1.0;
    }
    let age = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_millis(standing.at_ms));
    (Duration::from_millis(standing.lag_ms) + age.saturating_sub(2 * Migration::REPORTS)).as_secs_f64()
}

fn problems(out: &mut String, shared: &Shared, status: &Status) {
    let findings = status.findings(shared);
    head(out, "weft_problem", "gauge", "Whether this weft finds the problem now. The console and weft doctor have details and remedies.");
    for problem in weft_doctor::problems::ALL {
        let found = findings.iter().find(|(found, _)| found.name == problem.name);
        // Some problems are less severe in front of a single server.
        let severity = found.map_or(problem.severity, |(_, finding)| finding.severity).label();
        let kind = problem.kind.label();
        let labels = format!("problem=\"{}\",severity=\"{severity}\",kind=\"{kind}\",summary=\"{}\"", problem.name, problem.summary);
        sample(out, "weft_problem", &labels, u8::from(found.is_some()));
    }
}

fn cross_shard_calls(out: &mut String, shared: &Shared) {
    let counted = shared.metrics.cross_shard_calls();
    if counted.is_empty() {
        return;
    }
    let name = "weft_cross_shard_calls_total";
    head(out, name, "counter", "Requests with keys in several static shards, slots or databases. A transaction counts once, as exec.");
    for (command, calls) in counted {
        sample(out, name, &format!("command=\"{}\"", escaped(command)), calls);
    }
}

/// The histograms of one family, as far as anything was timed.
fn latencies(out: &mut String, shared: &Shared, timed: Timed) {
    let latencies = shared.metrics.latencies(timed);
    if latencies.is_empty() {
        return;
    }
    let (name, label, help) = match timed {
        Timed::Command => (
            "weft_command_duration_seconds",
            "command",
            "How long commands took, from their dispatch to their reply. One in 32 is timed, and counts for 32.",
        ),
        Timed::Phase => (
            "weft_txn_phase_seconds",
            "phase",
            "How long a step took at one participant. One transaction in 32 is timed, and counts for 32.",
        ),
        Timed::LockWait => ("weft_lock_wait_seconds", "command", "How long commands waited for other transactions, if they did."),
    };
    head(out, name, "histogram", help);
    for (value, latency) in latencies {
        histogram(out, name, &format!("{label}=\"{}\"", escaped(value)), &latency);
    }
}

/// The requests, failures and round trips of each shard.
fn shards(out: &mut String, shared: &Shared) {
    let shards = Vec::from_iter(shared.metrics.shards().into_iter().map(|(name, shard)| (format!("shard=\"{}\"", escaped(&name)), shard)));
    head(out, "weft_shard_requests_total", "counter", "Commands and messages for the shard. One in 32 is sampled, and counts for 32.");
    for (label, shard) in &shards {
        sample(out, "weft_shard_requests_total", label, shard.requests);
    }
    head(out, "weft_shard_errors_total", "counter", "Connections to the shard that could not be obtained, or broke with a reply pending.");
    for (label, shard) in &shards {
        for (failure, kind) in Failure::ALL {
            sample(out, "weft_shard_errors_total", &format!("{label},kind=\"{kind}\""), shard.failures[failure as usize]);
        }
    }
    head(
        out,
        "weft_shard_round_trip_seconds",
        "histogram",
        "How long the shard took to answer. Each worker samples up to ten round trips per second.",
    );
    shards.iter().for_each(|(label, shard)| histogram(out, "weft_shard_round_trip_seconds", label, &shard.latency));
}

fn histogram(out: &mut String, name: &str, label: &str, latency: &Latency) {
    for (bound, count) in latency.buckets() {
        sample(out, &format!("{name}_bucket"), &format!("{label},le=\"{}\"", bound.as_secs_f64()), count);
    }
    sample(out, &format!("{name}_bucket"), &format!("{label},le=\"+Inf\""), latency.count());
    sample(out, &format!("{name}_sum"), label, latency.sum().as_secs_f64());
    sample(out, &format!("{name}_count"), label, latency.count());
}

/// What WEFT SCRIPTS counts. Anybody may read this page, so it has no names of keys.
fn scripts(out: &mut String, shared: &Shared) {
    let scripts = shared.scripts.usages.costliest();
    let mut counter = |name: &str, help: &str, value: fn(&Usage) -> f64| {
        head(out, name, "counter", help);
        scripts.iter().for_each(|(script, usage)| sample(out, name, &format!("script=\"{}\"", escaped(script)), value(usage)));
    };
    if !scripts.is_empty() {
        counter("weft_script_calls_total", "Calls of a script or function.", |usage| usage.calls as f64);
        counter("weft_script_spanning_calls_total", "Script calls that crossed shards or slots.", |usage| usage.cross_shard_calls as f64);
        counter("weft_script_runs_total", "How often a shard has run the script, with reruns.", |usage| usage.runs as f64);
        counter("weft_script_seconds_total", "Total duration of the script's calls.", |usage| usage.time.as_secs_f64());
    }
}

/// Each side with TLS: its name, the validity of weft's certificate there, and whether its new files are unusable.
pub(super) fn tls_sides(config: &Config) -> Vec<(&'static str, Option<Validity>, bool)> {
    let server = config.listen.tls.as_ref().map(|tls| ("clients", tls.validity(), tls.is_broken()));
    let all = config.upstream.all_tls();
    let first_to_end = all.iter().filter_map(|(_, tls)| tls.validity()).min_by_key(|validity| validity.end);
    let client = (!all.is_empty()).then(|| ("shards", first_to_end, all.iter().any(|(_, tls)| tls.is_broken())));
    server.into_iter().chain(client).collect()
}

fn certificates(out: &mut String, config: &Config) {
    let sides = tls_sides(config);
    let end = |validity: Option<Validity>| Some(validity?.end.duration_since(UNIX_EPOCH).ok()?.as_secs());
    let ends = sides.iter().filter_map(|(side, validity, _)| Some((*side, end(*validity)?)));
    gauges(out, "weft_tls_certificate_expiry_timestamp_seconds", "When weft's certificate expires, in seconds since 1970.", ends);
    let help = "Whether TLS files have changed and cannot be used, so that weft keeps the previous ones.";
    gauges(out, "weft_tls_files_broken", help, sides.iter().map(|(side, _, is_broken)| (*side, u64::from(*is_broken))));
}

/// A gauge for each side with TLS. Without samples, it has no head either.
fn gauges<'a>(out: &mut String, name: &str, help: &str, samples: impl Iterator<Item = (&'a str, u64)>) {
    let mut samples = samples.peekable();
    if samples.peek().is_some() {
        head(out, name, "gauge", help);
        samples.for_each(|(side, value)| sample(out, name, &format!("side=\"{side}\""), value));
    }
}

fn head(out: &mut String, name: &str, kind: &str, help: &str) {
    // Writing to a string does not fail.
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

fn sample(out: &mut String, name: &str, labels: &str, value: impl Display) {
    let _ = writeln!(out, "{} {value}", self::name(name, labels));
}

/// A metric with its labels.
pub(super) fn name(metric: &str, labels: &str) -> String {
    if labels.is_empty() { metric.to_owned() } else { format!("{metric}{{{labels}}}") }
}

/// `text` as the value of a label. Names of shards come from users.
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// What a counter's metric counts.
fn help(metric: &str) -> &'static str {
    match metric {
        "weft_commands_total" => "Commands that were answered, whatever the answer.",
        "weft_client_connections_accepted_total" => "Clients that were admitted.",
        "weft_client_moves_total" => "Clients that moved to another worker.",
        "weft_client_connections_rejected_total" => "Clients that were refused, by the reason.",
        "weft_client_bytes_total" => "Bytes read from clients and written to them.",
        "weft_upstream_connections_total" => {
            "Connections to shards that were opened, failed, were lost, or reached a server that was loading or busy."
        }
        "weft_upstream_nudges_total" => "PINGs to a Valkey 9 whose replies had stopped within a pipeline.",
        "weft_compute_retries_total" => "Commands over several shards that were computed again because a key had changed.",
        "weft_redirects_total" => "Redirections by nodes of a cluster.",
        "weft_txn_total" => "Transactions by their kind and outcome.",
        "weft_txn_in_doubt_total" => "Attempts of this process to resolve a transaction that began, and that ended.",
        "weft_txn_recovered_total" => "Transactions of other coordinators that this process finished.",
        "weft_txn_unvouched_spans_total" => "Periods in which transactions may be torn without being listed.",
        "weft_txn_reapplied_total" => "Parts of committed transactions that were reapplied on a shard that had lost them.",
        "weft_wait_rounds_total" => "Times that a shard was asked whether its replicas or its file have all writes.",
        "weft_wait_timeouts_total" => "Times that replicas or files did not confirm in time.",
        "weft_txn_torn_total" => "Committed transactions of which a shard lost its part for good.",
        "weft_txn_swept_total" => "Records that were deleted for their age.",
        "weft_locks_orphaned_total" => "Locks without a record that were taken away.",
        "weft_watch_aborts_total" => "EXECs that answered nil because a watched key had changed.",
        "weft_watches_lost_total" => "EXECs that answered nil because their watch was lost with its connection, server or slot.",
        "weft_ways_total" => "How often each way to prepare, commit or watch was taken, and each optimization.",
        "weft_lock_waits_total" => "Waits for a lock. A command counts again each time that it finds the key still locked.",
        "weft_lane_waits_total" => "Transactions that waited for a group commit with others on the same shards.",
        "weft_pipeline_locked_commands_total" => "Commands that took locks at the shards only because of pipeline_order.",
        "weft_doubted_first_total" => "Transactions that locked on one shard first because its replies were late.",
        "weft_requests_shed_total" => "Requests that were read and not run: in an overload, or of a killed or blocked client.",
        "weft_lock_timeouts_total" => "Commands that timed out waiting for a lock.",
        "weft_errors_total" => "Error replies by their code.",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_counter_says_what_it_counts() {
        let silent: Vec<&str> = weft_metrics::Metrics::default()
            .snapshot()
            .rows()
            .into_iter()
            .map(|(metric, ..)| metric)
            .filter(|metric| help(metric).is_empty())
            .collect();
        assert_eq!(silent, [""; 0]);
    }

    #[test]
    fn what_users_wrote_stays_text() {
        assert_eq!(escaped("a\"} 1\n\\"), r#"a\"} 1\n\\"#);
    }
}
