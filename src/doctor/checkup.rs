//! The questions to one primary.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use redis::RedisResult;
use redis::aio::MultiplexedConnection;

use super::Severity::{Fatal, Warning};
use super::{Finding, rights};
use crate::command;
use crate::config::Config;
use crate::topology::{AskError, Mode, Shard, Topology, introduce};

/// The findings at `shard`.
pub(super) async fn of(config: &Config, topology: &Topology, shard: &Shard) -> Vec<Finding> {
    let findings = ask(config, topology, shard).await.unwrap_or_else(|error| vec![Finding::unreachable(error.to_string())]);
    findings.into_iter().map(|finding| finding.at(&shard.address)).collect()
}

async fn ask(config: &Config, topology: &Topology, shard: &Shard) -> Result<Vec<Finding>, AskError> {
    let ((mut server, facts), mode) = (introduce(&config.upstream, &shard.address).await?, topology.current().mode());
    facts.check(mode)?;
    let info = Info(redis::cmd("INFO").query_async(&mut server).await?);
    let mut findings = Vec::from_iter([clock(&info), connections(&info), replicas(&info, config)].into_iter().flatten());
    let mut note = |what: &str, asked: RedisResult<Vec<Finding>>| {
        let unasked =
            |error| Warning.of("unasked", format!("cannot check {what}: {error}"), "a fault there goes unseen", "check it by hand");
        findings.extend(asked.unwrap_or_else(|error| vec![unasked(error)]));
    };
    note("persistence", persistence(&mut server, &info).await.map(Vec::from_iter));
    note("other clients", other_writers(&mut server).await.map(Vec::from_iter));
    note("where keys lie", strays(&mut server, topology, shard).await.map(Vec::from_iter));
    if topology.facts().get(&shard.address).is_none_or(|facts| facts.script_refusal.is_none()) {
        note("rights", rights::findings(&mut server, info.number("connected_slaves") > Some(0)).await);
        if mode == Mode::Cluster {
            note("the keys of scripts", undeclared_keys(&mut server).await.map(Vec::from_iter));
        }
    }
    Ok(findings)
}

struct Info(String);

impl Info {
    fn number(&self, field: &str) -> Option<u64> {
        self.0.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok())
    }
}

fn clock(info: &Info) -> Option<Finding> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_micros();
    let seconds = now.abs_diff(info.number("server_time_usec")?.into()) / 1_000_000;
    let (severity, meaning) = match seconds {
        0..2 => return None,
        2..300 => (Warning, "a key that moves between shards may expire early or late"),
        300.. => (Fatal, "transactions over shards are refused"),
    };
    Some(severity.of("clock", format!("its clock is {seconds} s from this machine's"), meaning, "set both by NTP"))
}

fn connections(info: &Info) -> Option<Finding> {
    let (open, max) = (info.number("connected_clients")?, info.number("maxclients")?);
    let (meaning, remedy) = ("each client that watches needs one more, and may get UNAVAILABLE", "raise maxclients; see docs/sizing.md");
    (open.max(CONNECTIONS_OF_A_WEFT) >= max / 2)
        .then(|| Warning.of("maxclients", format!("{open} of {max} connections are in use"), meaning, remedy))
}

/// What one busy worker may open.
const CONNECTIONS_OF_A_WEFT: u64 = 100;

fn replicas(info: &Info, config: &Config) -> Option<Finding> {
    match (info.number("connected_slaves")?, u64::from(config.transactions.wait.replicas.unwrap_or(0))) {
        (count, required) if count < required => {
            let problem = format!("it has {count} replicas, and `transactions.wait_replicas` is {required}");
            Some(Fatal.of("replicas", problem, "transactions are refused", "add replicas, or remove that setting"))
        }
        (0, _) => {
            let meaning = "while it is down, its unfinished transactions keep keys of other shards locked";
            Some(Warning.of("replicas", "it has no replica", meaning, "add one; see docs/durability.md"))
        }
        _ => None,
    }
}

async fn persistence(server: &mut MultiplexedConnection, info: &Info) -> RedisResult<Option<Finding>> {
    if info.number("aof_enabled") != Some(0) {
        return Ok(None);
    }
    let (_, rules): (String, String) = redis::cmd("CONFIG").arg(&["GET", "save"]).query_async(server).await?;
    let problem = if rules.is_empty() { "it keeps nothing on disk" } else { "it keeps only snapshots on disk" };
    let meaning = "a restart loses its part of transactions that other shards keep";
    Ok(Some(Warning.of("persistence", problem, meaning, "set `appendonly yes`; see docs/durability.md")))
}

/// A server tells only the last command of each client, so this misses one that has read since.
async fn other_writers(server: &mut MultiplexedConnection) -> RedisResult<Option<Finding>> {
    let list: Vec<u8> = redis::cmd("CLIENT").arg(&["LIST", "TYPE", "normal"]).query_async(server).await?;
    let list = String::from_utf8_lossy(&list);
    let writers = BTreeSet::from_iter(list.lines().filter_map(|line| {
        let field = |name: &str| line.split(' ').find_map(|field| field.strip_prefix(name));
        let writes = command::named(field("cmd=")?.as_bytes()).is_some_and(|spec| spec.is_write() || spec.name == "exec");
        field("addr=").filter(|_| writes && !matches!(field("name=").and_then(|name| name.split('-').next()), Some("weft" | "sentinel")))
    }));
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

/// weft's scripts for many slots declare no keys, and rely on the node to refuse a key that is elsewhere. Some services do not check.
async fn undeclared_keys(server: &mut MultiplexedConnection) -> RedisResult<Option<Finding>> {
    // A node that checks refuses one of the two, since their slots differ.
    const SCRIPT: &str = "#!lua flags=no-writes
        return type(redis.pcall('EXISTS', '__weft:{a}')) == 'table' or type(redis.pcall('EXISTS', '__weft:{b}')) == 'table'";
    let (problem, meaning) = match redis::cmd("EVAL").arg(SCRIPT).arg(0).query_async(server).await {
        Ok(true) => return Ok(None),
        Ok(false) => ("it does not check the slots of a script's keys".to_owned(), "acknowledged writes may reach the wrong shard"),
        Err(error) if error.code() == Some("ERR") => (format!("it refuses a script without keys: {error}"), "many commands fail"),
        Err(error) => return Err(error),
    };
    Ok(Some(Fatal.of("undeclared", problem, meaning, "weft does not support this service; use a Redis Cluster or single servers")))
}
