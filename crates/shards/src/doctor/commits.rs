//! Whether a primary would commit a transaction now, and without delay. The doctor asks what a transaction asks, but without a key.
//!
//! These findings may pass by themselves, and moving keys away is one of their remedies. So they stop no other command, and no weft.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;

use super::Finding;
use super::Severity::{Fatal, Warning};
use crate::config::{Config, WaitConfig, WaitFsync};
use crate::topology::{ServerFacts, Shard, Version, introduce};

/// The findings at `shard`, whose primary has these `facts`. The checkup reports one that does not answer.
pub(super) async fn of(config: &Config, shard: &Shard, facts: Option<&ServerFacts>) -> Vec<Finding> {
    let (Some(facts), Ok((mut server, _))) = (facts, introduce(&config.upstream, &shard.address).await) else { return Vec::new() };
    server.set_response_timeout(config.upstream.reply_timeout);
    let (wait, names) = (config.transactions.wait, ["io-threads", "repl-disable-tcp-nodelay", "appendfsync", "no-appendfsync-on-rewrite"]);
    let settings = Settings(redis::cmd("CONFIG").arg("GET").arg(&names).query_async(&mut server).await.unwrap_or_default());
    let mut findings = Vec::from_iter(settings.slow_replicas(wait, facts).chain(settings.slow_file(wait)));
    if facts.cluster_enabled {
        findings.extend(cluster_down(&mut server).await);
        findings.extend(replicas_without_file(config, shard).await);
    }
    findings.extend(match refused_writes(&mut server).await {
        None if wait.is_required() => unconfirmed(&mut server, wait, facts).await,
        refused => refused,
    });
    findings.into_iter().map(|finding| finding.at(&shard.address)).collect()
}

/// A server judges a script by its flags, before it runs. This one has those of a prepare.
async fn refused_writes(server: &mut MultiplexedConnection) -> Option<Finding> {
    let error = redis::cmd("EVAL").arg("#!lua\nreturn 1").arg(0).exec_async(server).await.err()?;
    let (cause, remedy) = match error.code() {
        Some("OOM") => ("its memory is full (OOM)", "delete keys, raise maxmemory, or add shards"),
        Some("NOREPLICAS") => ("too few replicas are in step (NOREPLICAS)", "mend the replicas, or lower min-replicas-to-write"),
        Some("MISCONF") => ("it cannot save (MISCONF)", "see its log and its disk"),
        Some("READONLY") => ("it has become a replica (READONLY)", "ask again after the failover"),
        Some("LOADING") => ("it loads its data (LOADING)", "ask again when it has ended"),
        _ if error.is_timeout() => ("they get no answer", "end a pause by CLIENT UNPAUSE, or a failover by FAILOVER ABORT"),
        // The probe reports a server that runs no scripts.
        _ => return None,
    };
    Some(Fatal.of("writes", format!("it takes no writes: {cause}"), "writes and transactions with its keys are refused", remedy))
}

async fn cluster_down(server: &mut MultiplexedConnection) -> Option<Finding> {
    let info: String = redis::cmd("CLUSTER").arg("INFO").query_async(server).await.ok()?;
    let (problem, remedy) = ("it says that the cluster is down", "see `redis-cli --cluster check`");
    info.contains("cluster_state:fail").then(|| Fatal.of("slots", problem, "its keys get CLUSTERDOWN", remedy))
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
    Some(Fatal.of("wait", problem, REFUSED, WAIT_REMEDY))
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
        info.contains("aof_enabled:0").then_some(())
    };
    let lacking = join_all(shard.replicas.iter().map(lacks_file)).await.into_iter().flatten().count();
    let problem = format!("{lacking} of its replicas have no append-only file, and `transactions.wait_fsync` is all");
    (lacking > 0 && shard.replicas.len() - lacking < required.into()).then(|| Fatal.of("wait", problem, REFUSED, WAIT_REMEDY))
}

/// Settings of a server by their names. Empty if it refuses CONFIG.
struct Settings(HashMap<String, String>);

impl Settings {
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn slow_replicas(&self, wait: WaitConfig, facts: &ServerFacts) -> impl Iterator<Item = Finding> {
        let waits = wait.replicas != Some(0) && facts.probed.replicas > Some(0);
        let has_threads = facts.version >= THREADED_REPLICATION && !facts.is_valkey() && !["", "1"].contains(&self.get("io-threads"));
        let meaning = "each wait for its replicas, and so each transaction over shards, may take tens of milliseconds";
        let threads = has_threads.then_some(("io-threads is above 1", "time SET and WAIT there; if they are slow, set `io-threads 1`"));
        let nagle = (self.get("repl-disable-tcp-nodelay") == "yes")
            .then_some(("repl-disable-tcp-nodelay is yes", "set it to no, and let the replicas connect again"));
        threads.into_iter().chain(nagle).filter(move |_| waits).map(move |(problem, remedy)| Warning.of("wait", problem, meaning, remedy))
    }

    fn slow_file(&self, wait: WaitConfig) -> Option<Finding> {
        let (severity, cause, meaning) = match self.get("appendfsync") {
            _ if wait.fsync == WaitFsync::None => return None,
            "no" => (Fatal, "appendfsync is no", REFUSED),
            "everysec" if wait.timeout < Duration::from_secs(1) => {
                (Fatal, "appendfsync is everysec", "waits end before it syncs, and transactions fail")
            }
            _ if self.get("no-appendfsync-on-rewrite") == "yes" => {
                (Warning, "no-appendfsync-on-rewrite is yes", "transactions fail during a rewrite")
            }
            "everysec" => (Warning, "appendfsync is everysec", "each transaction takes up to a second"),
            _ => return None,
        };
        let remedy = "set `appendfsync always` and `no-appendfsync-on-rewrite no`";
        Some(severity.of("wait", format!("{cause}, and `transactions.wait_fsync` is set"), meaning, remedy))
    }
}

const REFUSED: &str = "transactions are refused";
const WAIT_REMEDY: &str = "mend the replicas, grant +wait +waitaof, or wait for less; wait_fsync needs Redis 7.2 and `appendonly yes`";

/// From this version on, Redis serves replicas in its I/O threads (redis/redis#14335).
const THREADED_REPLICATION: Version = Version { major: 8, minor: 6, patch: 0 };
