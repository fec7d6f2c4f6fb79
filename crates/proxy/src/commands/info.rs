//! Collects what INFO reports, from the shards and from weft's own state. [`local::info`](super::local::info) formats it.

mod keyspace_cache;

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::join_all;
use weft_metrics::Metrics;
use weft_redis::command::{self, CommandSpec, Flags, Handling};
use weft_routing::slot_map::Mode;
use weft_settings::config::Isolation;
use weft_settings::platform::ProcessUsage;
use weft_txn::Engine;

pub(crate) use self::keyspace_cache::KeyspaceCache;
use crate::blocking::waiters::WaitingRoom;
use crate::clients::{ClientRegistry, ClientState};
use crate::commands::local::LocalSettings;
use crate::commands::local::info::{
    self, Facts, Memory, Persistence, Sections, ServerIdentity, ShardsFacts, Statistics, aggregate_keyspace,
};
use crate::scripts::ScriptCache;
use crate::tracking::totals::TrackingTotals;

/// Runs INFO. It refers to each part of weft that INFO reports on.
pub(crate) struct InfoCommand {
    pub(crate) engine: Rc<Engine>,
    pub(crate) isolation: Isolation,
    pub(crate) identity: Arc<ServerIdentity>,
    pub(crate) settings: Rc<LocalSettings>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) registry: Arc<ClientRegistry>,
    pub(crate) waiting: Arc<WaitingRoom>,
    pub(crate) tracking: Arc<TrackingTotals>,
    pub(crate) scripts: Arc<ScriptCache>,
    pub(crate) keyspace_cache: Arc<KeyspaceCache>,
}

impl InfoCommand {
    /// The reply to an INFO for these `sections`.
    pub(crate) async fn run(&self, sections: Sections, client: &ClientState) -> Bytes {
        let keyspace = async {
            match sections {
                Sections::DEFAULT => self.keyspace_cache.get(Instant::now(), self.keyspace()).await,
                _ if sections.contains(Sections::KEYSPACE) => self.keyspace().await,
                _ => String::new(),
            }
        };
        let told = async |flag, name| if sections.contains(flag) { self.engine.shards.infos(name).await } else { Rc::default() };
        let statistics =
            async { if sections.intersects(Sections::ASKED_FOR_STATISTICS) { self.statistics().await } else { Statistics::default() } };
        let replication = async {
            if sections.contains(Sections::REPLICATION) {
                self.engine.shards.renew_replica_counts().await;
            }
        };
        let (keyspace, memory, persistence, modules, statistics, ()) = tokio::join!(
            keyspace,
            told(Sections::MEMORY, "memory"),
            told(Sections::PERSISTENCE, "persistence"),
            told(Sections::MODULES, "modules"),
            statistics,
            replication
        );
        let (memory, persistence, modules) =
            (Memory::of_shards(&memory), Persistence::of_shards(&persistence), info::common_modules(&modules));
        let facts = Facts {
            server: &self.identity,
            shards: &self.shards(),
            is_cluster: client.cluster.is_some(),
            connected_clients: self.registry.connected(),
            clients_max: self.registry.clients_max(),
            blocked_clients: self.waiting.blocked() + self.registry.pause().waiting(),
            blocking_keys: if sections.contains(Sections::CLIENTS) { self.waiting.keys() } else { (0, 0) },
            tracking: self.tracking.now(),
            cached_scripts: self.scripts.table.known_count(),
            metrics: &self.metrics.since_reset(),
            usage: ProcessUsage::read(),
            memory: &memory,
            persistence: &persistence,
            replicas: if sections.contains(Sections::REPLICATION) { self.engine.shards.fewest_replicas() } else { 0 },
            keyspace: &keyspace,
            modules: &modules,
            statistics: &statistics,
            now: self.engine.now(),
            unix_time: unix_time(),
        };
        let mut out = Vec::new();
        info::reply(&mut out, client.proto(), sections, &facts);
        out.into()
    }

    /// Facts about the shards. Until a shard has reported its version, this is the one that weft was written for.
    pub(crate) fn shards(&self) -> ShardsFacts {
        let facts = self.engine.shards.topology.facts();
        let map = self.engine.shards.upstreams.map();
        let version = facts.values().map(|facts| facts.version).min();
        let policies = facts.values().map(|facts| facts.maxmemory_policy.as_str()).filter(|policy| !policy.is_empty());
        let least_safe = policies.min_by_key(|policy| (*policy == "noeviction", policy.starts_with("volatile-")));
        ShardsFacts {
            redis_version: version.map_or_else(|| "7.0.0".to_owned(), |version| version.to_string()),
            maxmemory_policy: least_safe.unwrap_or("noeviction").to_owned(),
            count: map.shards().len(),
            topology: if map.mode() == Mode::Cluster { "cluster" } else { "static" },
            affinity: map.affinity().clone(),
        }
    }

    /// The `# Keyspace` section for all shards together. Empty if a shard does not answer.
    async fn keyspace(&self) -> String {
        let keyspaces = self.engine.shards.unless_outage(self.engine.keyspace.keyspaces(self.settings.databases.get().all())).await;
        aggregate_keyspace(&keyspaces.and_then(Result::ok).unwrap_or_default())
    }

    /// Calls and errors on all shards together, and what weft has counted.
    async fn statistics(&self) -> Statistics {
        let lookups = self.metrics.extra_lock_lookups();
        // Servers before 7.0 take only one section at a time.
        let sections = join_all(["stats", "commandstats"].map(|section| self.engine.shards.infos(section))).await;
        let texts = Vec::from_iter(sections.iter().flat_map(|texts| texts.iter()));
        let counted = |name: &str| command::all().any(|spec| spec.name == name && is_counted(spec));
        let mut of_shards = Statistics::of_shards(&texts);
        if self.isolation == Isolation::Strict {
            of_shards = of_shards.without_looks(|misses| self.metrics.without_lock_lookups(misses, lookups));
        }
        let of_shards = of_shards.with_sets(self.metrics.joined()).without(&self.metrics.tries());
        of_shards.with_own(&self.metrics.calls(), counted).with_errors(self.metrics.errors())
    }
}

/// Whether weft counts the calls of the command itself. It does if no shard sees the command unchanged, and as often as clients call it.
pub(crate) fn is_counted(spec: &CommandSpec) -> bool {
    match spec.handling {
        Handling::Learnt(_) => false,
        Handling::Keyed | Handling::Cursor | Handling::Split(_) | Handling::Move => spec.flags.contains(Flags::BLOCKING),
        _ => true,
    }
}

pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
