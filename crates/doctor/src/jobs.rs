//! Finds the jobs that are stored at the shards, and whose command has stopped.
//!
//! A migration reports its progress in the layout. A reshard and a restore show only in CLIENT LIST: each keeps a named connection in
//! use. So a command that is suspended, or whose machine is gone, counts as stopped although the server still lists its connection.
//! A reshard also reports its progress in that name.

use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::sleep;
use weft_redis::client_list::{Client, clients};
use weft_redis::slot::Slot;
use weft_routing::slot_map::Mode;
use weft_settings::config::Config;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::layout::{KEY, Layout, SEAL};
use weft_shards::topology::{AskError, Register, Topology, Unfit, UnfitShards, introduce};

use super::writers::list;
use super::{Finding, problems};

/// The name of the connection that a running `weft reshard` keeps to the deciding shard. It ends with the `percent` that are done.
pub fn reshard_name(percent: Option<u8>) -> String {
    percent.map_or_else(|| RESHARD_PREFIX.to_owned(), |percent| format!("{RESHARD_PREFIX}-{percent}"))
}

const RESHARD_PREFIX: &str = "weft-reshard";

/// How the names of a restore's connections begin.
pub const RESTORE_PREFIX: &str = "weft-restore-";

/// The key that exists while `weft restore --live` may have temporary keys at any shard. It is named like these, and deleted with them.
pub fn live_restore_key() -> String {
    format!("__weft:{{{}}}v:live", Slot::FIRST.tag())
}

/// A job whose command can only be found by asking the shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// A reshard or a change of the affinity rules, with the attempt that the layout names.
    Reshard(u64),
    /// A restore, if it has sealed one of these primaries.
    Restore(Vec<NodeAddr>),
}

/// What the shards tell about the command of a [`Job`].
#[derive(Clone, Debug, Default)]
pub struct JobStatus {
    /// The finding that it has stopped.
    pub stopped: Option<Finding>,
    /// How much of a running reshard is done, as its command prints it.
    pub percent: Option<u8>,
}

impl Job {
    /// The job that the shards of `topology` may have now.
    pub fn of(topology: &Topology) -> Option<Self> {
        let layout = topology.register().map(|register| register.layout());
        if let Some(reshard) = layout.as_ref().and_then(|layout| layout.reshard.as_ref()) {
            return (reshard.mover != 0).then_some(Self::Reshard(reshard.mover));
        }
        let map = topology.current();
        let mut suspects: Vec<NodeAddr> = map.shards().iter().map(|shard| shard.address.clone()).collect();
        if map.mode() == Mode::Cluster {
            let facts = topology.facts();
            suspects.retain(|node| facts.get(node).is_some_and(|facts| facts.is_sealed()));
        } else {
            // The control plane lists a sealed static shard among those without a usable answer.
            let silent = topology.silent();
            suspects.retain(|server| silent.contains(server));
        }
        (!suspects.is_empty()).then_some(Self::Restore(suspects))
    }

    /// Whether its command has stopped, or how far it is.
    ///
    /// # Errors
    /// The shards do not tell.
    pub async fn check(&self, config: &Config, topology: &Topology) -> Result<JobStatus, AskError> {
        match (self, topology.register()) {
            (Self::Reshard(_), None) => Ok(JobStatus::default()),
            (Self::Reshard(_), Some(register)) => reshard_status(register).await,
            (Self::Restore(suspects), _) => {
                let mut answers = join_all(suspects.iter().map(|server| stopped_restore(config, server))).await;
                // One finding stands for all shards, and a failure counts only if none has answered.
                answers.sort_by_key(|answer| answer.as_ref().ok().map(Option::is_some));
                let stopped = answers.pop().unwrap_or(Ok(None))?;
                Ok(JobStatus { stopped, percent: None })
            }
        }
    }
}

/// The findings about the jobs in `layout` that need no question.
pub(super) fn observed(layout: &Layout) -> Vec<Finding> {
    let mut findings = Vec::new();
    if layout.reshard.as_ref().is_some_and(|reshard| reshard.mover == 0) {
        findings.push(problems::RESHARD_PAUSED.found("`weft reshard --pause` has paused a reshard"));
    }
    let Some(migration) = &layout.migration else { return findings };
    if !migration.is_heard(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64) {
        findings.push(problems::MIGRATION_STOPPED.found("`weft migrate` no longer reports progress"));
    }
    if migration.bypassed > 0 {
        findings
            .push(problems::MIGRATION_BYPASSED.found(format!("writes that bypassed weft during the migration: {}", migration.bypassed)));
    }
    findings
}

/// The finding that a restore has stopped, if its seal is the `error` that has kept the doctor from finding the shards.
pub(super) async fn behind_seal(config: &Config, error: &anyhow::Error) -> Option<Finding> {
    let errors = error.downcast_ref::<UnfitShards>()?.errors();
    let (server, _) = errors.iter().find(|(_, error)| matches!(error, AskError::Unfit(Unfit::Sealed)))?;
    stopped_restore(config, server).await.ok()?
}

async fn reshard_status(register: &Register) -> Result<JobStatus, AskError> {
    let layout = register.layout();
    let mut server = register.connect(layout.decider()).await?;
    if let Some(status) = running_reshard(&list(&mut server).await?) {
        return Ok(status);
    }
    sleep(RECONNECT_TIME_MAX).await;
    if let Some(status) = running_reshard(&list(&mut server).await?) {
        return Ok(status);
    }
    let is_running = Register::has_newer(&layout, &mut server).await?;
    let stopped = (!is_running).then(|| problems::RESHARD_STOPPED.found("a reshard is under way, and no `weft reshard` works at it"));
    Ok(JobStatus { stopped, percent: None })
}

/// The status of the reshard whose connection is active in `list`, a reply to CLIENT LIST.
fn running_reshard(list: &str) -> Option<JobStatus> {
    let suffix = active(list).find_map(|client| client.field("name").strip_prefix(RESHARD_PREFIX))?;
    let percent = suffix.strip_prefix('-').and_then(|digits| digits.parse().ok());
    Some(JobStatus { stopped: None, percent })
}

/// Asks the primary at `address`. A cluster's node must be known to be sealed.
async fn stopped_restore(config: &Config, address: &NodeAddr) -> Result<Option<Finding>, AskError> {
    let (mut server, facts) = introduce(&config.upstream, address).await?;
    if !facts.cluster_enabled {
        let first: Vec<u8> = redis::cmd("GETRANGE").arg(KEY).arg(0).arg(0).query_async(&mut server).await?;
        if first != SEAL.as_bytes() {
            return Ok(None);
        }
    }
    let is_running = has_restore(&mut server).await?;
    Ok((!is_running).then(|| problems::RESTORE_STOPPED.found("a restore is not complete, and no `weft restore` works at it")))
}

/// The finding that `server` has the [`live_restore_key`], and no restore.
pub(super) async fn stopped_live_restore(server: &mut MultiplexedConnection) -> RedisResult<Option<Finding>> {
    let exists = redis::Cmd::exists(live_restore_key());
    if !exists.query_async::<bool>(server).await? || has_restore(server).await? {
        return Ok(None);
    }
    // The restore may have ended between the two questions.
    let is_left: bool = exists.query_async(server).await?;
    Ok(is_left.then(|| problems::LIVE_RESTORE_STOPPED.found("a restore with --live is not complete, and no `weft restore` works at it")))
}

async fn has_restore(server: &mut MultiplexedConnection) -> RedisResult<bool> {
    Ok(active(&list(server).await?).any(|client| client.field("name").starts_with(RESTORE_PREFIX)))
}

/// The clients in `list`, a reply to CLIENT LIST, that have sent a command of late or wait for a reply.
fn active(list: &str) -> impl Iterator<Item = Client<'_>> {
    clients(list).filter(|client| {
        let idle = Duration::from_secs(client.field("idle").parse().unwrap_or(0));
        idle < SILENCE_MAX || client.field("flags").contains('b')
    })
}

/// A running command sends something twice a second.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// How long a running reshard may be without its connection, after a failover or when another shard decides.
const RECONNECT_TIME_MAX: Duration = Duration::from_secs(2);
