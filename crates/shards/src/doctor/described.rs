//! The findings in a server's description. They need no question, so a weft that serves has them too.

use super::Finding;
use super::Severity::{Fatal, Warning};
use crate::config::Config;
use crate::topology::{OutputLimit, Probed, ServerFacts, ServerKind, rights};

/// The findings at the server that has these `facts`.
pub(super) fn of(config: &Config, facts: &ServerFacts) -> impl Iterator<Item = Finding> + use<> {
    let found = &facts.probed;
    let able = [scripts(found), endpoint(facts), missing(found, true), missing(found, false), eviction(config, facts)];
    able.into_iter().chain([clock(found), connections(found), output(found), replicas(config, found), persistence(found)]).flatten()
}

fn scripts(found: &Probed) -> Option<Finding> {
    let problem = format!("it runs no scripts: {}", found.script_refusal.as_ref()?);
    let remedy = "allow weft's user +eval +evalsha +script ~__weft:*, or see docs/reference/services.md";
    Some(Fatal.of("scripts", problem, "transactions over shards are refused, and much else", remedy))
}

fn endpoint(facts: &ServerFacts) -> Option<Finding> {
    let problem = "it refuses a script without keys, or does not check the slots of undeclared ones";
    let meaning = "each request of weft keeps to one slot, which is slower";
    let is_endpoint = facts.cluster_enabled && facts.probed.kind == Some(ServerKind::Endpoint);
    is_endpoint.then(|| Warning.of("undeclared", problem, meaning, "none is needed; docs/reference/services.md has the limits"))
}

/// The missing rights that are `essential`, or the others.
fn missing(found: &Probed, essential: bool) -> Option<Finding> {
    let names = Vec::from_iter(found.missing.iter().copied().filter(|name| rights::is_essential(name) == essential));
    let (severity, meaning) = match essential {
        true => (Fatal, "transactions fail, or keep their keys locked"),
        false => (Warning, "what needs them fails or takes longer; without WAIT, a failover can tear a transaction"),
    };
    let remedy = "grant them, and the keys ~__weft:*; see \"Permissions on the shards\" in docs/reference/access.md";
    (!names.is_empty()).then(|| severity.of("rights", format!("weft's user lacks +{}", names.join(" +")), meaning, remedy))
}

fn eviction(config: &Config, facts: &ServerFacts) -> Option<Finding> {
    let meaning = match config.transactions.allow_eviction {
        true => "a full server may evict the locks of a transaction, which can then lose a part",
        false => "transactions over shards may only read, or only set, expire and delete",
    };
    let remedy = "none for a cache; otherwise use noeviction or volatile-*";
    facts.may_evict_records().then(|| Warning.of("eviction", format!("maxmemory-policy is {}", facts.maxmemory_policy), meaning, remedy))
}

fn clock(found: &Probed) -> Option<Finding> {
    let (severity, meaning) = match found.is_clock_unfit() {
        true => (Fatal, "transactions over shards are refused"),
        false => (Warning, "a key that moves between shards may expire early or late"),
    };
    Some(severity.of("clock", format!("its clock is {} s from this machine's", found.clock_apart()?), meaning, "set both by NTP"))
}

fn connections(found: &Probed) -> Option<Finding> {
    let (open, max) = found.scarce_connections?;
    let (meaning, remedy) =
        ("each client that watches needs one more, and may get UNAVAILABLE", "raise maxclients; see docs/operate/sizing.md");
    Some(Warning.of("maxclients", format!("{open} of {max} connections are in use"), meaning, remedy))
}

fn output(found: &Probed) -> Option<Finding> {
    let problem = "maxmemory-clients, or client-output-buffer-limit for normal clients, is below 256 MiB";
    let meaning = "weft keeps large replies apart from writes, which takes more connections and round trips";
    let remedy = "set both to 0; `limits.client_output_bytes_max` limits each client of weft";
    (found.output_limit == OutputLimit::Tight).then(|| Warning.of("output", problem, meaning, remedy))
}

fn replicas(config: &Config, found: &Probed) -> Option<Finding> {
    match (found.replicas?, u64::from(config.transactions.wait.replicas.unwrap_or(0))) {
        (count, required) if count < required => {
            let problem = format!("it has {count} replicas, and `transactions.wait_replicas` is {required}");
            Some(Fatal.of("replicas", problem, "transactions are refused", "add replicas, or remove that setting"))
        }
        (0, _) => {
            let meaning = "while it is down, its unfinished transactions keep keys of other shards locked";
            Some(Warning.of("replicas", "it has no replica", meaning, "add one; see docs/operate/failover.md"))
        }
        _ => None,
    }
}

fn persistence(found: &Probed) -> Option<Finding> {
    let meaning = "a restart loses its part of transactions that other shards keep";
    found
        .lacks_aof
        .then(|| Warning.of("persistence", "it has no append-only file", meaning, "set `appendonly yes`; see docs/use/guarantees.md"))
}
