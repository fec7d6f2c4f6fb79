//! Whether a primary would commit a transaction now, and without delay. The doctor asks what a transaction asks, but without a key.
//!
//! These findings may pass by themselves, and moving keys away is one of their remedies. So they stop no other command, and no weft.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use weft_redis::resp::Info;
use weft_routing::slot_map::Shard;
use weft_settings::config::{Config, WaitConfig, WaitFsync};
use weft_shards::topology::{AskError, ServerFacts, Version, introduce, set_name};

use super::{Finding, access, problems};

/// The findings at `shard`, whose primary has these `facts`.
pub(super) async fn of(config: &Config, shard: &Shard, facts: Option<&ServerFacts>) -> Vec<Finding> {
    let Some(facts) = facts else { return Vec::new() };
    let findings = ask(config, shard, facts).await.unwrap_or_else(|error| vec![access::problem(&error).found(error.to_string())]);
    findings.into_iter().map(|finding| finding.at(&shard.address)).collect()
}

async fn ask(config: &Config, shard: &Shard, facts: &ServerFacts) -> Result<Vec<Finding>, AskError> {
    let (mut server, _) = introduce(&config.upstream, &shard.address).await?;
    // Without a name, a reshard or a migration could take this connection for a client that bypasses weft.
    let _ = set_name(&mut server, "weft-doctor").await;
    server.set_response_timeout(config.upstream.reply_timeout);
    let (wait, names) = (config.transactions.wait, ["io-threads", "repl-disable-tcp-nodelay", "appendfsync", "no-appendfsync-on-rewrite"]);
    let settings = Settings(redis::cmd("CONFIG").arg("GET").arg(&names).query_async(&mut server).await.unwrap_or_default());
    let mut findings = settings.slow_replicas(wait, facts);
    findings.extend(settings.slow_file(wait));
    if facts.cluster_enabled {
        findings.extend(cluster_down(&mut server).await);
        findings.extend(replicas_without_file(config, shard).await);
    }
    findings.extend(match refused_writes(&mut server).await? {
        None if wait.is_required() => unconfirmed(&mut server, wait, facts).await,
        refused => refused,
    });
    Ok(findings)
}

/// A server judges a script by its flags, before it runs. This one has those of a prepare.
async fn refused_writes(server: &mut MultiplexedConnection) -> RedisResult<Option<Finding>> {
    let Err(error) = redis::cmd("EVAL").arg("#!lua\nreturn 1").arg(0).exec_async(server).await else { return Ok(None) };
    let (problem, cause) = match error.code() {
        Some("OOM") => (problems::MEMORY_FULL, "its memory is full (OOM)"),
        Some("NOREPLICAS") => (problems::MIN_REPLICAS, "too few replicas are in step (NOREPLICAS)"),
        Some("MISCONF") => (problems::CANNOT_SAVE, "it cannot save (MISCONF)"),
        Some("READONLY") => (problems::WRITES_PAUSED, "it has become a replica (READONLY)"),
        Some("LOADING") => (problems::WRITES_PAUSED, "it loads its data (LOADING)"),
        _ if error.is_timeout() => (problems::WRITES_PAUSED, "they get no answer"),
        None | Some("BUSY") => return Err(error),
        // The probe reports a server that runs no scripts.
        Some(_) => return Ok(None),
    };
    Ok(Some(problem.found(format!("it takes no writes: {cause}"))))
}

async fn cluster_down(server: &mut MultiplexedConnection) -> Option<Finding> {
    let info: String = redis::cmd("CLUSTER").arg("INFO").query_async(server).await.ok()?;
    Info::new(&info).has("cluster_state", "fail").then(|| problems::CLUSTER_DOWN.found("it says that the cluster is down"))
}

async fn unconfirmed(server: &mut MultiplexedConnection, wait: WaitConfig, facts: &ServerFacts) -> Option<Finding> {
    if !facts.cluster_enabled {
        // Replicas get this message, so the waits have something to ask for. Without the right to it, they show less.
        let _ = redis::cmd("SPUBLISH").arg(&["__weft:doctor", ""]).exec_async(server).await;
    }
    let required = wait.replicas.unwrap_or(0);
    let problem = match confirming(server, wait).await {
        Err(error) => format!("it cannot wait as `transactions.wait_fsync` or `wait_replicas` requires: {error}"),
        // Replicas that are missing have their own finding.
        Ok(count) if count >= required || facts.probed.replicas.is_some_and(|listed| listed < required.into()) => return None,
        Ok(count) => format!("{count} replicas confirm in time, and `transactions.wait_replicas` is {required}"),
    };
    Some(problems::UNCONFIRMED.found(problem))
}

/// How many replicas confirm in the way that `wait` requires.
async fn confirming(server: &mut MultiplexedConnection, wait: WaitConfig) -> RedisResult<u16> {
    let (replicas, timeout) = (wait.replicas.unwrap_or(0), wait.timeout.as_millis() as u64);
    if wait.fsync != WaitFsync::None {
        let with_file = if wait.fsync == WaitFsync::All { replicas } else { 0 };
        let (_, count): (u16, u16) = redis::cmd("WAITAOF").arg(1).arg(with_file).arg(timeout).query_async(server).await?;
        if with_file == replicas {
            return Ok(count);
        }
    }
    redis::cmd("WAIT").arg(replicas).arg(timeout).query_async(server).await
}

/// A cluster replicates nothing but writes, so the doctor asks the replicas themselves.
async fn replicas_without_file(config: &Config, shard: &Shard) -> Option<Finding> {
    let required = config.transactions.wait.replicas.filter(|_| config.transactions.wait.fsync == WaitFsync::All)?;
    let lacks_file = async |replica| {
        let (mut replica, _) = introduce(&config.upstream, replica).await.ok()?;
        let info: String = redis::cmd("INFO").arg("persistence").query_async(&mut replica).await.ok()?;
        Info::new(&info).has("aof_enabled", "0").then_some(())
    };
    let lacking = join_all(shard.replicas.iter().map(lacks_file)).await.into_iter().flatten().count();
    let problem = format!("{lacking} of its replicas have no append-only file, and `transactions.wait_fsync` is all");
    (lacking > 0 && shard.replicas.len() - lacking < required.into()).then(|| problems::UNCONFIRMED.found(problem))
}

/// Settings of a server by their names. Empty if it refuses CONFIG.
struct Settings(HashMap<String, String>);

impl Settings {
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn slow_replicas(&self, wait: WaitConfig, facts: &ServerFacts) -> Vec<Finding> {
        let waits = wait.replicas != Some(0) && facts.probed.replicas > Some(0);
        let has_threads = facts.version >= THREADED_REPLICATION && !facts.is_valkey() && !["", "1"].contains(&self.get("io-threads"));
        let mut findings = Vec::new();
        if waits && has_threads {
            findings.push(problems::IO_THREADS.found("io-threads is above 1"));
        }
        if waits && self.get("repl-disable-tcp-nodelay") == "yes" {
            findings.push(problems::TCP_DELAY.found("repl-disable-tcp-nodelay is yes"));
        }
        findings
    }

    fn slow_file(&self, wait: WaitConfig) -> Option<Finding> {
        let (problem, cause) = match self.get("appendfsync") {
            _ if wait.fsync == WaitFsync::None => return None,
            "no" => (problems::NO_FSYNC, "appendfsync is no"),
            "everysec" if wait.timeout < Duration::from_secs(1) => (problems::NO_FSYNC, "appendfsync is everysec"),
            _ if self.get("no-appendfsync-on-rewrite") == "yes" => (problems::FSYNC_ON_REWRITE, "no-appendfsync-on-rewrite is yes"),
            "everysec" => (problems::SLOW_FSYNC, "appendfsync is everysec"),
            _ => return None,
        };
        Some(problem.found(format!("{cause}, and `transactions.wait_fsync` is set")))
    }
}

/// From this version on, Redis serves replicas in its I/O threads (redis/redis#14335).
const THREADED_REPLICATION: Version = Version { major: 8, minor: 6, patch: 0 };
