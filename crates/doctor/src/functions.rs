//! Finds the shards whose function libraries differ from those of the others.
//!
//! FUNCTION LOAD is not atomic across shards, and a server may restart from an older file. weft cannot know which version the application
//! wants, so it repairs nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::future::join_all;
use sha1_smol::{Digest, Sha1};
use tokio::time::{sleep, timeout};
use weft_settings::config::Config;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{Facts, Topology, introduce};

use super::{Finding, problems};

/// The digest of the code of each library of one server, by the library's name.
type Libraries = BTreeMap<String, Digest>;

/// The findings among the shards that answer.
pub(super) async fn of(config: &Config, topology: &Topology) -> Vec<Finding> {
    let mut shards = read_all(config, topology).await;
    shards.retain(|(address, _)| !is_joining(topology, address));
    compare(&shards)
}

/// Whether the primaries have different numbers of libraries, which needs no question.
pub fn library_counts_differ(topology: &Topology) -> bool {
    let facts = topology.facts();
    let counts = facts.iter().filter(|(address, _)| !is_joining(topology, address)).map(|(_, server)| server.libraries);
    counts.clone().min() != counts.max()
}

/// Whether the shard at `address` has no slots yet. A reshard copies the libraries there before it gets any.
fn is_joining(topology: &Topology, address: &NodeAddr) -> bool {
    let Some(register) = topology.register() else { return false };
    let layout = register.layout();
    let map = topology.current();
    let member = map.find(address).and_then(|id| layout.member(&map.shard(id)?.name));
    layout.reshard.is_some() && member.is_some_and(|member| member.slots.is_empty())
}

/// Logs the shards that differ, whenever a primary has changed, restarted, or gained or lost a library. It never returns.
pub async fn log_function_differences(config: &Config, topology: &Topology) {
    let mut facts = topology.subscribe_to_facts();
    let mut retry_delay = SETTLING_TIME;
    loop {
        let servers = fingerprint(&facts.borrow_and_update());
        let mut is_complete = true;
        if servers.len() > 1 && servers.iter().any(|(_, libraries)| *libraries > 0) {
            sleep(SETTLING_TIME).await;
            let shards = read_all(config, topology).await;
            is_complete = shards.len() == topology.current().shards().len();
            for finding in compare(&shards) {
                tracing::warn!(meaning = finding.meaning, remedy = finding.remedy, "{finding}");
            }
        }
        tokio::select! {
            true = async { facts.wait_for(|facts| fingerprint(facts) != servers).await.is_ok() } => retry_delay = SETTLING_TIME,
            () = sleep(retry_delay), if !is_complete => retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay),
            else => return std::future::pending().await,
        }
    }
}

/// The run ID and the number of libraries of each primary.
fn fingerprint(facts: &Facts) -> BTreeSet<(String, u64)> {
    facts.values().map(|server| (server.run_id.clone(), server.libraries)).collect()
}

async fn read_all(config: &Config, topology: &Topology) -> Vec<(NodeAddr, Libraries)> {
    let map = topology.current();
    let reads = map.shards().iter().map(|shard| read(config, &shard.address));
    join_all(reads).await.into_iter().flatten().collect()
}

async fn read(config: &Config, address: &NodeAddr) -> Option<(NodeAddr, Libraries)> {
    let (mut server, _) = introduce(&config.upstream, address).await.ok()?;
    let mut command = redis::cmd("FUNCTION");
    command.arg("LIST").arg("WITHCODE");
    let reply = timeout(config.upstream.reply_timeout, command.query_async(&mut server)).await.ok()?;
    let list: Vec<HashMap<String, redis::Value>> = reply.ok()?;
    let mut libraries = Libraries::new();
    for library in list {
        let redis::Value::BulkString(name) = library.get("library_name")? else { return None };
        let redis::Value::BulkString(code) = library.get("library_code")? else { return None };
        libraries.insert(String::from_utf8_lossy(name).into_owned(), Sha1::from(code).digest());
    }
    Some((address.clone(), libraries))
}

/// One finding for each library and each shard that does not have its most common version.
fn compare(shards: &[(NodeAddr, Libraries)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for name in BTreeSet::from_iter(shards.iter().flat_map(|(_, libraries)| libraries.keys())) {
        let versions = Vec::from_iter(shards.iter().filter_map(|(_, libraries)| libraries.get(name)));
        let common = versions.iter().copied().max_by_key(|version| versions.iter().filter(|other| *other == version).count());
        for (address, libraries) in shards {
            let problem = match libraries.get(name) {
                version if version == common => continue,
                Some(_) => format!("its function library `{name}` differs from that of other shards"),
                None => format!("it lacks the function library `{name}`, which other shards have"),
            };
            findings.push(problems::FUNCTIONS.found(problem).at(address));
        }
    }
    findings
}

/// Lets a FUNCTION LOAD that is under way reach all shards before they are compared.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// The longest time between two comparisons while a shard does not answer.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
