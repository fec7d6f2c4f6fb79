//! The questions to one primary that cost too much for each weft to ask.

use std::collections::BTreeSet;

use redis::RedisResult;
use redis::aio::MultiplexedConnection;

use super::Finding;
use super::Severity::{Fatal, Warning};
use crate::command;
use crate::config::Config;
use crate::topology::{AskError, Shard, Topology, introduce};

/// The findings at `shard`.
pub(super) async fn of(config: &Config, topology: &Topology, shard: &Shard) -> Vec<Finding> {
    let findings = ask(config, topology, shard).await.unwrap_or_else(|error| vec![Finding::unreachable(error.to_string())]);
    findings.into_iter().map(|finding| finding.at(&shard.address)).collect()
}

async fn ask(config: &Config, topology: &Topology, shard: &Shard) -> Result<Vec<Finding>, AskError> {
    let ((mut server, facts), mode) = (introduce(&config.upstream, &shard.address).await?, topology.current().mode());
    facts.check(mode)?;
    let mut findings = Vec::new();
    let mut note = |what: &str, asked: RedisResult<Vec<Finding>>| {
        let unasked =
            |error| Warning.of("unasked", format!("cannot check {what}: {error}"), "a fault there goes unseen", "check it by hand");
        findings.extend(asked.unwrap_or_else(|error| vec![unasked(error)]));
    };
    note("other clients", other_writers(&mut server).await.map(Vec::from_iter));
    note("where keys lie", strays(&mut server, topology, shard).await.map(Vec::from_iter));
    Ok(findings)
}

/// The addresses of the clients in `list`, a reply to CLIENT LIST, that write past weft. A server tells only the last command of each
/// client, so this misses one that has read since.
pub(crate) fn writers(list: &str) -> BTreeSet<&str> {
    BTreeSet::from_iter(list.lines().filter_map(|line| {
        let field = |name: &str| line.split(' ').find_map(|field| field.strip_prefix(name));
        let writes = command::named(field("cmd=")?.as_bytes()).is_some_and(|spec| spec.is_write() || spec.name == "exec");
        // Another node of a cluster hands a slot over.
        let writes = writes && field("cmd=")? != "restore-asking";
        field("addr=").filter(|_| writes && !matches!(field("name=").and_then(|name| name.split('-').next()), Some("weft" | "sentinel")))
    }))
}

async fn other_writers(server: &mut MultiplexedConnection) -> RedisResult<Option<Finding>> {
    let list: Vec<u8> = redis::cmd("CLIENT").arg(&["LIST", "TYPE", "normal"]).query_async(server).await?;
    let list = String::from_utf8_lossy(&list);
    let writers = writers(&list);
    let problem = format!("clients write past weft, such as {}", Vec::from_iter(writers.iter().copied().take(5)).join(", "));
    let (meaning, remedy) = ("they ignore the locks of transactions", "point them at weft; it can listen for cluster clients too");
    Ok((!writers.is_empty()).then(|| Warning.of("writers", problem, meaning, remedy)))
}

async fn strays(server: &mut MultiplexedConnection, topology: &Topology, shard: &Shard) -> RedisResult<Option<Finding>> {
    // A reshard has copies at other shards.
    let Some(register) = topology.register().filter(|register| register.layout().reshard.is_none()) else { return Ok(None) };
    let sample = register.sample(&register.layout(), &shard.name, server).await?;
    let severity = if sample.has_many() { Fatal } else { Warning };
    Ok(sample.finding().map(|problem| severity.of("strays", problem, "clients do not find these keys", "see `weft check --shards`")))
}
