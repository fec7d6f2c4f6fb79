//! The checks that find the [`problems`] of the shards. They write no key.
//!
//! `weft doctor` and a serving weft run the same checks, in groups by their cost:
//!
//! | group | cost |
//! |---|---|
//! | [`observed`] | none: it judges what the control plane knows anyway |
//! | [`commits()`] | a connection and a few commands at each primary |
//! | [`thorough`] | it lists the clients of each primary, and samples its keys |
//! | [`Job::check`] | it lists the clients of a primary, and only while a job is stored |
//!
//! A check that gets no answer from a primary reports [`problems::UNREACHABLE`] there. Its other findings at that primary are then unknown.

mod access;
mod backups;
mod checkup;
mod commits;
mod described;
mod differences;
mod finding;
mod functions;
mod jobs;
pub mod problems;
mod transactions;
mod untested;
mod writers;

use std::collections::BTreeSet;

use anyhow::Context as _;
use futures::future::{join_all, select_ok};
use tokio::time::timeout;
use weft_redis::slot::SLOT_COUNT;
use weft_routing::slot_map::Mode;
use weft_settings::config::{Config, StaticConfig, TopologyConfig};
use weft_shards::topology::{ServerFacts, ServerKind, Topology, introduce};

pub use self::access::{AccessError, STALLED_REMEDY};
pub use self::finding::{Finding, Report, Severity, merged};
pub use self::functions::{library_counts_differ, log_function_differences};
pub use self::jobs::{Job, JobStatus, RESTORE_PREFIX, live_restore_key, reshard_name};
pub use self::transactions::of_transactions;
pub use self::writers::{writers, writers_at};

/// Asks the shards of `config`.
///
/// # Errors
/// The system gives no runtime.
pub fn examine(config: &Config) -> std::io::Result<Report> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        match find_shards(config).await {
            Ok(topology) => full_report(config, &topology).await,
            Err(problem) => failure_report(config, &problem).await,
        }
    }))
}

/// The report on shards that [`find_shards`] has failed to find with `error`.
pub async fn failure_report(config: &Config, error: &anyhow::Error) -> Report {
    Report::unreachable(error).with(Vec::from_iter(jobs::behind_seal(config, error).await))
}

/// Runs all groups of checks.
pub async fn full_report(config: &Config, topology: &Topology) -> Report {
    let mut findings = thorough(config, topology).await;
    // The thorough checks have reported the shards that do not answer.
    findings.extend(commits(config, topology).await.into_iter().filter(|finding| !finding.is_unanswered()));
    if let Some(job) = Job::of(topology) {
        findings.extend(job.check(config, topology).await.unwrap_or_default().stopped);
    }
    findings.extend(observed(config, topology));
    Report::new(topology.current().shards().len(), versions(topology), findings)
}

/// Runs the checks that matter before keys move to or from the shards of `topology`.
pub async fn report(config: &Config, topology: &Topology) -> Report {
    let mut findings = known(config, topology);
    findings.extend(checkups(config, topology).await);
    findings.extend(of_all_shards(topology));
    Report::new(topology.current().shards().len(), versions(topology), findings)
}

/// The findings that need no question to the shards.
pub fn observed(config: &Config, topology: &Topology) -> Vec<Finding> {
    let mut findings = known(config, topology);
    findings.extend(of_all_shards(topology));
    if let Some(register) = topology.register() {
        findings.extend(jobs::observed(&register.layout()));
    }
    findings
}

/// Asks each primary whether it would commit a transaction now.
pub async fn commits(config: &Config, topology: &Topology) -> Vec<Finding> {
    let map = topology.current();
    let facts = topology.facts();
    join_all(map.shards().iter().map(|shard| commits::of(config, shard, facts.get(&shard.address)))).await.concat()
}

/// Runs the checks that cost a primary most.
pub async fn thorough(config: &Config, topology: &Topology) -> Vec<Finding> {
    let map = topology.current();
    let mut findings = checkups(config, topology).await;
    findings.extend(join_all(map.shards().iter().map(|shard| backups::of(config, topology, shard))).await.into_iter().flatten());
    findings.extend(functions::of(config, topology).await);
    findings
}

async fn checkups(config: &Config, topology: &Topology) -> Vec<Finding> {
    let map = topology.current();
    join_all(map.shards().iter().map(|shard| checkup::of(config, topology, shard))).await.concat()
}

/// The findings in what each primary has reported about itself.
fn known(config: &Config, topology: &Topology) -> Vec<Finding> {
    let (map, mut findings) = (topology.current(), Vec::new());
    for (address, facts) in &*topology.facts() {
        // There only a transaction over two databases takes locks.
        let is_one_server = map.mode() == Mode::Static && map.shards().len() == 1 && facts.probed.kind != Some(ServerKind::Endpoint);
        for finding in described::of(config, facts).filter(|finding| !(is_one_server && finding.check == "eviction")) {
            let severity = if is_one_server && finding.check != "replicas" { Severity::Warning } else { finding.severity };
            findings.push(Finding { severity, ..finding }.at(address));
        }
    }
    findings.extend(differences::of(&topology.facts()));
    findings.retain(|finding| !(config.has_temporary_shards && ["replicas", "persistence"].contains(&finding.check)));
    findings
}

/// The first finding that keeps a weft from being ready. A replica that restarts must not take all wefts out of service.
pub fn fatal(config: &Config, topology: &Topology) -> Option<Finding> {
    known(config, topology).into_iter().find(|finding| finding.severity == Severity::Fatal && finding.check != "replicas")
}

/// Logs each finding that needs no question when it appears. It never returns.
pub async fn log_findings(config: &Config, topology: &Topology) {
    let (mut changes, mut logged) = (topology.subscribe_to_facts(), Vec::<Finding>::new());
    loop {
        let findings = known(config, topology);
        // The figures in a problem change all the time.
        let is_news =
            |new: &&Finding| !logged.iter().any(|old| (old.check, old.severity, &old.servers) == (new.check, new.severity, &new.servers));
        for finding @ Finding { severity, meaning, remedy, .. } in &finding::merged(findings.iter().filter(is_news).cloned()) {
            match severity {
                Severity::Fatal => tracing::error!(meaning, remedy, "{finding}"),
                Severity::Warning => tracing::warn!(meaning, remedy, "{finding}"),
            }
        }
        logged = findings;
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// The shards of `config`, for a command that must not wait for them. It stores no first layout.
pub async fn find_shards(config: &Config) -> anyhow::Result<Topology> {
    let upstream = &config.upstream;
    let patience = upstream.reply_timeout + 2 * upstream.connect_timeout;
    Ok(match &config.topology {
        TopologyConfig::Static(file) => {
            // The checkup reports strays.
            let file = StaticConfig { accepts_strays: true, ..file.clone() };
            timeout(4 * patience, Topology::observe(&file, upstream))
                .await
                .ok()
                .context("the servers that the layout names do not answer")?
        }
        TopologyConfig::Cluster(cluster) => {
            // The control plane would wait for a seed without saying why.
            let ask = async |seed| {
                let answer = introduce(upstream, seed).await;
                answer.map_err(|error| AccessError::new(format!("no seed answers; {seed}: {error}"), &error, upstream, seed))
            };
            drop(select_ok(cluster.seeds.iter().map(|seed| Box::pin(ask(seed)))).await?);
            timeout(patience, Topology::start(&config.topology, upstream)).await.ok().context("no seed names a node that has slots")?
        }
    }?)
}

fn versions(topology: &Topology) -> BTreeSet<String> {
    topology.facts().values().map(version).collect()
}

fn version(facts: &ServerFacts) -> String {
    facts.valkey_version.map_or_else(|| format!("Redis {}", facts.version), |version| format!("Valkey {version}"))
}

fn of_all_shards(topology: &Topology) -> Vec<Finding> {
    let map = topology.current();
    let mut findings = Vec::new();
    let missing = usize::from(SLOT_COUNT).saturating_sub(map.covered());
    if missing > 0 && map.mode() == Mode::Cluster {
        findings.push(problems::UNCOVERED_SLOTS.found(format!("{missing} slots have no node")));
    }
    if versions(topology).len() > 1 {
        findings.push(problems::VERSIONS.found("the shards have different versions"));
    }
    for (address, facts) in &*topology.facts() {
        findings.extend(untested::of(facts).map(|finding| finding.at(address)));
    }
    findings
}
