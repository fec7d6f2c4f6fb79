//! Independent servers, and what may name them.

use std::ops::RangeInclusive;

use super::{Credentials, TopologyConfig, UpstreamConfig};
use crate::affinity::Rule;
use crate::node_addr::NodeAddr;
use crate::ring::Pool;

/// Independent servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticConfig {
    /// How many databases `SELECT` offers; every shard must have as many.
    pub databases: u16,
    /// The one of them in which clients begin.
    pub default_database: u32,
    /// The shards in the order of the file, at least one.
    pub shards: Vec<StaticShard>,
    /// Rules for keys that are kept on one shard. The first rule that fits applies. A preset is here as its rules.
    pub affinity: Vec<Rule>,
    /// Places keys as twemproxy does, not by their slots. Its servers are `shards`.
    pub pool: Option<Pool>,
    /// Whether other pools place their keys on the same shards.
    pub is_shared: bool,
    /// Whether a first layout may leave many keys where weft does not look. The command line says so, not the file.
    pub accepts_strays: bool,
}

impl StaticConfig {
    /// The default number of databases: that of Redis.
    pub const DATABASES: u16 = 16;

    /// These `shards`, with the defaults.
    pub fn of(shards: Vec<StaticShard>) -> Self {
        let databases = Self::DATABASES;
        Self { databases, default_database: 0, shards, affinity: Vec::new(), pool: None, is_shared: false, accepts_strays: false }
    }

    /// The sentinels of a shard that the file does not list. weft connects to them as to those of the first shard that has some.
    pub fn other_sentinels(&self, master: String, sentinels: Vec<NodeAddr>) -> SentinelConfig {
        SentinelConfig { master, sentinels, ..self.shards.iter().find_map(|shard| shard.sentinel.clone()).unwrap_or_default() }
    }
}

/// One server and the slots it was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticShard {
    /// Unique, of letters, digits, `_`, `.` and `-`, at most 64 long. It appears in metrics and messages.
    pub name: String,
    /// Where the server listens. With `sentinel`, the first sentinel, until one has named the server.
    pub address: NodeAddr,
    /// What names the server, if the file does not.
    pub sentinel: Option<SentinelConfig>,
    /// Ascending and disjoint. Either every shard names its slots and they cover the keyspace exactly once, or none does and it is
    /// divided evenly.
    pub slots: Vec<RangeInclusive<u16>>,
}

impl StaticShard {
    /// Whether a shard may be called `name`.
    pub fn is_name(name: &str) -> bool {
        (1..=64).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
    }
}

/// Redis Sentinel, which names a shard's primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SentinelConfig {
    /// The name that the sentinels have for the primary and its replicas.
    pub master: String,
    /// The sentinels, at least one.
    pub sentinels: Vec<NodeAddr>,
    /// What weft authenticates with at the sentinels. Those of `upstream` are for the shards.
    pub credentials: Credentials,
    /// They speak no TLS, even if the shards do.
    pub is_plain: bool,
}

impl SentinelConfig {
    /// How to connect to the sentinels, if `servers` says it for the shards.
    pub fn upstream(&self, servers: &UpstreamConfig) -> UpstreamConfig {
        UpstreamConfig { credentials: self.credentials.clone(), tls: servers.tls.clone().filter(|_| !self.is_plain), ..servers.clone() }
    }
}

impl TopologyConfig {
    /// How many databases `SELECT` offers.
    pub fn databases(&self) -> u16 {
        match self {
            Self::Cluster(cluster) => cluster.databases,
            Self::Static(fixed) => fixed.databases,
        }
    }

    /// The database in which clients begin.
    pub fn default_database(&self) -> u32 {
        if let Self::Static(fixed) = self { fixed.default_database } else { 0 }
    }

    /// The sentinels of each shard that has some, with the shard's name.
    pub(super) fn sentinels(&self) -> impl Iterator<Item = (&str, &SentinelConfig)> {
        let shards = if let Self::Static(fixed) = self { &fixed.shards[..] } else { &[] };
        shards.iter().filter_map(|shard| Some((&*shard.name, shard.sentinel.as_ref()?)))
    }
}
