//! INFO: Redis's sections and field names, with values that hold for weft and its shards together.
//!
//! Monitoring tools and clients read INFO by field name, so the fields that they need are there (`redis_version`, `role:master`,
//! `used_memory`). A field that would need a made-up value is left out. Parsers cope with a missing field, but a false value misleads
//! people. weft's own fields have a section of their own.
//!
//! A field on which clients base the safety of their data has the value of the least safe shard.
//!
//! | Field | Value |
//! |---|---|
//! | `connected_slaves` | the lowest count, which WAIT can reach at every shard. For a shard that does not answer, the last known count applies |
//! | `aof_enabled`, `rdb_last_save_time`, `redis_version` | the lowest |
//! | `rdb_last_bgsave_status`, `aof_last_write_status` | `ok` only if it is at all shards |
//! | `maxmemory_policy` | an `allkeys` policy if any shard has one, or else a `volatile` one |
//!
//! There are no `slave0` lines, and ROLE lists no replicas, so clients that discover replicas connect only to weft.

mod keyspace;
mod memory;
mod persistence;
mod sections;
mod statistics;

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use weft_metrics::Snapshot;
use weft_redis::resp::{Proto, ReplyWriter};
use weft_settings::affinity::Affinity;
use weft_settings::config::Isolation;
use weft_settings::platform::ProcessUsage;
use weft_shards::topology::ProxyId;

use crate::tracking::totals::Totals;
pub(crate) use keyspace::aggregate as aggregate_keyspace;
pub(crate) use memory::Memory;
pub(crate) use persistence::Persistence;
pub(crate) use sections::Sections;
pub(crate) use statistics::Statistics;

/// What INFO reports. The session collects it only when INFO is called.
#[derive(Clone, Debug)]
pub(crate) struct Facts<'a> {
    /// What does not change while the process runs.
    pub(crate) server: &'a ServerIdentity,
    /// What the shards report about themselves.
    pub(crate) shards: &'a ShardsFacts,
    /// Whether weft is a cluster for the client that asks.
    pub(crate) is_cluster: bool,
    /// Clients connected to all workers.
    pub(crate) connected_clients: usize,
    /// How many clients may connect.
    pub(crate) clients_max: usize,
    /// Clients that wait in a blocking command.
    pub(crate) blocked_clients: usize,
    /// The keys that they wait for: all, and those that must exist.
    pub(crate) blocking_keys: (usize, usize),
    /// Figures about CLIENT TRACKING.
    pub(crate) tracking: Totals,
    /// Users' scripts that weft remembers.
    pub(crate) cached_scripts: usize,
    /// The counters.
    pub(crate) metrics: &'a Snapshot,
    /// Memory and processor time of the process.
    pub(crate) usage: Option<ProcessUsage>,
    /// What the shards use. Needed only for [`Sections::MEMORY`].
    pub(crate) memory: &'a Memory,
    /// What the shards have on disk. Needed only for [`Sections::PERSISTENCE`].
    pub(crate) persistence: &'a Persistence,
    /// How many replicas the shard with the fewest has. Needed only for [`Sections::REPLICATION`].
    pub(crate) replicas: usize,
    /// The databases of all shards, from [`aggregate_keyspace`]. Needed only for [`Sections::KEYSPACE`].
    pub(crate) keyspace: &'a str,
    /// From [`common_modules`]. Needed only for [`Sections::MODULES`].
    pub(crate) modules: &'a str,
    /// Calls and errors. Needed only for [`Sections::ASKED_FOR_STATISTICS`].
    pub(crate) statistics: &'a Statistics,
    /// The time for ages.
    pub(crate) now: Instant,
    /// The time of day, since 1970.
    pub(crate) unix_time: Duration,
}

/// What does not change while the process runs.
#[derive(Clone, Debug)]
pub(crate) struct ServerIdentity {
    /// The name of this process, with which the IDs of its transactions begin.
    pub(crate) proxy_id: ProxyId,
    /// The name of its machine or container.
    pub(crate) host: String,
    /// Forty hexadecimal digits, new with every start.
    pub(crate) run_id: String,
    /// Operating system, as in `uname -srm`.
    pub(crate) os: String,
    /// The process id.
    pub(crate) process_id: u32,
    /// The port that clients connect to.
    pub(crate) tcp_port: u16,
    /// The path of the configuration file. Empty if there is none.
    pub(crate) config_file: String,
    /// When the process started.
    pub(crate) started: Instant,
    /// How many worker threads there are.
    pub(crate) workers: usize,
    /// Whether plain commands check the locks of transactions.
    pub(crate) isolation: Isolation,
}

/// What the shards report about themselves.
#[derive(Clone, Debug)]
pub(crate) struct ShardsFacts {
    /// The oldest Redis version among them.
    pub(crate) redis_version: String,
    /// Their eviction policy. If they differ, one that may evict the most keys.
    pub(crate) maxmemory_policy: String,
    /// How many shards there are.
    pub(crate) count: usize,
    /// `cluster` or `static`.
    pub(crate) topology: &'static str,
    /// The rules that place keys on them.
    pub(crate) affinity: Affinity,
}

/// The first shard's lines about the modules that all shards have, from the `INFO modules` of each. Any key may need them.
pub(crate) fn common_modules(infos: &[String]) -> String {
    let has = |info: &String, line: &str| info.lines().any(|other| other.split(',').next() == line.split(',').next());
    let lines = infos.iter().take(1).flat_map(|info| info.split_inclusive('\n'));
    lines.filter(|line| line.starts_with("module:") && infos.iter().all(|info| has(info, line))).collect()
}

/// Writes the reply to an INFO that asked for `sections`.
pub(crate) fn reply(out: &mut Vec<u8>, proto: Proto, sections: Sections, facts: &Facts<'_>) {
    ReplyWriter::new(out, proto).verbatim("txt", sections::text(sections, facts).as_bytes());
}
