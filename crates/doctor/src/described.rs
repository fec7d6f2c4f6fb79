//! The findings in a server's description. They need no question, so a weft that serves has them too.

use weft_settings::config::Config;
use weft_shards::topology::{OutputLimit, Probed, ServerFacts, ServerKind, rights};

use super::{Finding, problems};

/// The findings at the server that has these `facts`.
pub(super) fn of(config: &Config, facts: &ServerFacts) -> impl Iterator<Item = Finding> + use<> {
    abilities(facts).into_iter().chain(capacity(config, facts)).chain(durability(config, &facts.probed))
}

/// What the server does not let weft do.
fn abilities(facts: &ServerFacts) -> Vec<Finding> {
    let found = &facts.probed;
    let mut findings = Vec::new();
    if let Some(refusal) = &found.script_refusal {
        findings.push(problems::NO_SCRIPTS.found(format!("it runs no scripts: {refusal}")));
    }
    if facts.cluster_enabled && found.kind == Some(ServerKind::Endpoint) {
        findings.push(problems::ENDPOINT.found("it refuses a script without keys, or does not check the slots of undeclared ones"));
    }
    let (essential, optional): (Vec<&str>, Vec<&str>) = found.missing.iter().partition(|name| rights::is_essential(name));
    for (problem, names) in [(problems::ESSENTIAL_RIGHTS, essential), (problems::OPTIONAL_RIGHTS, optional)] {
        if !names.is_empty() {
            findings.push(problem.found(format!("weft's user lacks +{}", names.join(" +"))));
        }
    }
    if let Some(seconds) = found.clock_apart() {
        let problem = if found.is_clock_unfit() { problems::WRONG_CLOCK } else { problems::CLOCK_DRIFT };
        findings.push(problem.found(format!("its clock is {seconds} s from this machine's")));
    }
    findings
}

/// The server's limits on memory and connections.
fn capacity(config: &Config, facts: &ServerFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    if facts.may_evict_records() {
        let problem = if config.transactions.allow_eviction { problems::EVICTABLE_LOCKS } else { problems::EVICTION };
        findings.push(problem.found(format!("maxmemory-policy is {}", facts.maxmemory_policy)));
    } else if facts.is_nearly_full {
        findings.push(problems::MEMORY_LOW.found("it uses more than 90 % of its maxmemory"));
    }
    if let Some((open, max)) = facts.probed.scarce_connections {
        findings.push(problems::MAXCLIENTS.found(format!("{open} of {max} connections are in use")));
    }
    if facts.probed.output_limit == OutputLimit::Tight {
        findings
            .push(problems::OUTPUT_LIMIT.found("maxmemory-clients, or client-output-buffer-limit for normal clients, is below 256 MiB"));
    }
    findings
}

/// What the server lacks to survive a failure.
fn durability(config: &Config, found: &Probed) -> Vec<Finding> {
    let required = u64::from(config.transactions.wait.replicas.unwrap_or(0));
    let mut findings = Vec::new();
    match found.replicas {
        Some(count) if count < required => {
            let detail = format!("it has {count} replicas, and `transactions.wait_replicas` is {required}");
            findings.push(problems::TOO_FEW_REPLICAS.found(detail));
        }
        Some(0) => findings.push(problems::NO_REPLICA.found("it has no replica")),
        _ => {}
    }
    if found.lacks_aof {
        findings.push(problems::NO_AOF.found("it has no append-only file"));
    }
    findings
}
