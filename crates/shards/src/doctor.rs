//! `weft doctor`: what stands between the shards and weft's guarantees. It writes no key.
//!
//! `described` and `differences` judge what the control plane knows anyway, so a weft that serves logs the same. `checkup`, `commits` and
//! `backups` ask each primary for more.

mod backups;
mod checkup;
mod commits;
mod described;
mod differences;
mod finding;
mod functions;
mod writers;

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow};
use futures::future::{join_all, select_ok};
use tokio::time::timeout;
use weft_redis::slot::SLOT_COUNT;

pub use self::finding::{Finding, Report, Severity};
pub use self::functions::log_function_differences;
pub use self::writers::{writers, writers_at};
use crate::config::{Config, StaticConfig, TopologyConfig};
use crate::topology::{Mode, ServerFacts, ServerKind, SlotMap, Topology, introduce};

/// Asks the shards of `config`.
///
/// # Errors
/// The system gives no runtime.
pub fn examine(config: &Config) -> std::io::Result<Report> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        match find_shards(config).await {
            Ok(topology) => {
                let (report, map, facts) = (report(config, &topology).await, topology.current(), topology.facts());
                let asked = join_all(map.shards().iter().map(|shard| commits::of(config, shard, facts.get(&shard.address)))).await;
                let unsaved = join_all(map.shards().iter().map(|shard| backups::of(config, &topology, shard))).await;
                let report = report.with(functions::of(config, &topology).await);
                report.with(Vec::from_iter(asked.into_iter().flatten().chain(unsaved.into_iter().flatten())))
            }
            Err(problem) => Report::unreachable(problem.to_string()),
        }
    }))
}

/// Asks the shards of `topology`.
pub async fn report(config: &Config, topology: &Topology) -> Report {
    let (map, facts) = (topology.current(), topology.facts());
    let asked = join_all(map.shards().iter().map(|shard| checkup::of(config, topology, shard))).await;
    let versions = BTreeSet::from_iter(facts.values().map(version));
    let findings = known(config, topology).into_iter().chain(asked.into_iter().flatten()).chain(uncovered(&map)).chain(mixed(&versions));
    Report::new(map.shards().len(), versions, findings)
}

/// The findings that need no question to the shards.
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
        let mut findings = known(config, topology);
        findings.retain(|finding| !(config.has_temporary_shards && ["replicas", "persistence"].contains(&finding.check)));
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
            let ask = async |seed| introduce(upstream, seed).await.map_err(|error| anyhow!("no seed answers; {seed}: {error}"));
            drop(select_ok(cluster.seeds.iter().map(|seed| Box::pin(ask(seed)))).await?);
            timeout(patience, Topology::start(&config.topology, upstream)).await.ok().context("no seed names a node that has slots")?
        }
    }?)
}

fn version(facts: &ServerFacts) -> String {
    facts.valkey_version.map_or_else(|| format!("Redis {}", facts.version), |version| format!("Valkey {version}"))
}

fn uncovered(map: &SlotMap) -> Option<Finding> {
    let missing = usize::from(SLOT_COUNT).checked_sub(map.covered()).filter(|missing| *missing > 0 && map.mode() == Mode::Cluster)?;
    Some(Severity::Fatal.of(
        "slots",
        format!("{missing} slots have no node"),
        "their keys get CLUSTERDOWN",
        "see `redis-cli --cluster check`",
    ))
}

fn mixed(versions: &BTreeSet<String>) -> Option<Finding> {
    let meaning = "a newer command fails at the older ones, and values may move between them as commands, which is slower than DUMP";
    (versions.len() > 1).then(|| Severity::Warning.of("versions", "the shards have different versions", meaning, "finish the upgrade"))
}
