//! What decides how weft may use a server: parts of its `INFO`, and the result of the [probe].

pub(super) mod probe;

use std::fmt;
use std::str::FromStr;

use weft_redis::resp::Info;
use weft_routing::slot_map::Mode;

use super::facts::probe::Probed;
use super::layout::Mark;
use super::replication::report::Report;

/// A server's report about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerFacts {
    /// The Redis version whose behaviour the server has; Valkey reports 7.2.4.
    pub version: Version,
    /// Valkey's own version; `None` for Redis.
    pub valkey_version: Option<Version>,
    /// Changes with every start of the server.
    pub run_id: String,
    /// `noeviction`, `allkeys-lru`, `volatile-ttl` …; empty if the server does not report it.
    pub maxmemory_policy: String,
    /// Whether it uses more than nine tenths of its `maxmemory`.
    pub is_nearly_full: bool,
    /// Whether the server is a node of a Redis Cluster.
    pub cluster_enabled: bool,
    /// Whether the server is a primary, which accepts writes from clients.
    pub primary: bool,
    /// How many function libraries it has.
    pub libraries: u64,
    /// What it lets weft do, if it is a primary.
    pub probed: Probed,
    /// Whether the probe has found it loading its data.
    pub is_loading: bool,
    /// What its first slot says, if it is a cluster's primary.
    pub(super) mark: Mark,
    /// Whether it is a cluster's primary that has a slot, and does not answer CLUSTERDOWN for it.
    pub(super) serves_slots: bool,
    /// Its replication, if the control plane has asked a primary.
    pub(super) replication: Option<Report>,
    /// How many connections it has accepted, if it tells. Workers do not get this, because it changes all the time.
    pub(super) connections: Option<u64>,
}

impl ServerFacts {
    /// The sections of `INFO` that contain the facts. Each server is asked often, and the other sections are long.
    pub(super) fn sections(mode: Mode) -> &'static [&'static str] {
        match mode {
            Mode::Static => &["server", "memory", "replication", "cluster", "stats"],
            Mode::Cluster => &["server", "memory", "replication", "cluster"],
        }
    }

    /// Reads the text of `INFO`; `None` if it has no version.
    pub fn from_info(info: &str) -> Option<Self> {
        let [mut version, mut valkey_version, mut run_id, mut policy, mut cluster_enabled, mut role, mut connections] = [""; 7];
        let mut libraries = "";
        let mut used_memory = "";
        let mut maxmemory = "";
        for (name, value) in Info::new(info).fields() {
            let field = match name {
                "redis_version" => &mut version,
                "valkey_version" => &mut valkey_version,
                "run_id" => &mut run_id,
                "used_memory" => &mut used_memory,
                "maxmemory" => &mut maxmemory,
                "maxmemory_policy" => &mut policy,
                "cluster_enabled" => &mut cluster_enabled,
                "number_of_libraries" => &mut libraries,
                "role" => &mut role,
                "total_connections_received" => &mut connections,
                _ => continue,
            };
            *field = value.trim_end();
        }
        Some(Self {
            version: version.parse().ok()?,
            valkey_version: valkey_version.parse().ok(),
            run_id: run_id.to_owned(),
            maxmemory_policy: policy.to_owned(),
            is_nearly_full: maxmemory.parse::<u64>().is_ok_and(|max| max > 0 && used_memory.parse().ok() > Some(max / 10 * 9)),
            cluster_enabled: cluster_enabled == "1",
            primary: role != "slave",
            libraries: libraries.parse().unwrap_or(0),
            probed: Probed::default(),
            is_loading: false,
            mark: Mark::None,
            serves_slots: false,
            replication: None,
            connections: connections.parse().ok(),
        })
    }

    /// Whether weft can use the server in a topology of `mode`.
    pub fn check(&self, mode: Mode) -> Result<(), Unfit> {
        match mode {
            _ if self.version < OLDEST_VERSION => Err(Unfit::TooOld(self.version)),
            Mode::Cluster if !self.cluster_enabled => Err(Unfit::NotClustered),
            Mode::Static if self.cluster_enabled => Err(Unfit::Clustered),
            Mode::Static if !self.primary => Err(Unfit::Replica),
            Mode::Cluster | Mode::Static => Ok(()),
        }
    }

    /// Whether the server may evict records and locks, which never carry a TTL. Cross-shard transactions are not safe there.
    pub fn may_evict_records(&self) -> bool {
        self.maxmemory_policy.starts_with("allkeys-")
    }

    /// Whether single fields of a hash can expire: from Redis 7.4 and Valkey 9 on.
    pub fn expires_fields(&self) -> bool {
        (self.version.major, self.version.minor) >= (7, 4) || self.valkey_version.is_some_and(|version| version.major >= 9)
    }

    /// Whether it is a cluster's primary that a restore has sealed.
    pub fn is_sealed(&self) -> bool {
        self.mark == Mark::Seal
    }

    /// Whether this is Valkey.
    pub fn is_valkey(&self) -> bool {
        self.valkey_version.is_some()
    }
}

/// Why weft cannot use a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum Unfit {
    #[error("it is version {0}, weft needs {OLDEST_VERSION} or later")]
    TooOld(Version),
    #[error("it is not a node of a Redis Cluster; name it under `topology.static.shards`")]
    NotClustered,
    #[error("it is a node of a Redis Cluster; name it under `topology.cluster.seeds`")]
    Clustered,
    #[error("it is a replica; name its primary")]
    Replica,
    #[error("it is the same server as that of the shard `{0}`; each shard needs a server of its own")]
    SameAs(String),
    #[error("a restore into it is not complete; wait for `weft restore`, or run it again")]
    Sealed,
    #[error("{0}")]
    Layout(Disagreement),
}

/// The oldest server weft works with: the first with `#!lua` flags, sharded pub/sub and `CLUSTER SHARDS`.
pub const OLDEST_VERSION: Version = Version { major: 7, minor: 0, patch: 0 };

/// A version of three numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The first number.
    pub major: u16,
    /// The second number.
    pub minor: u16,
    /// The third number; pre-releases of Redis count it as 240 and above.
    pub patch: u16,
}

impl FromStr for Version {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // `7.4.0-rc1` counts as 7.4.0. A missing number is zero.
        let mut numbers = text.split('-').next().unwrap_or_default().split('.');
        let mut number = |default: &str| numbers.next().map_or(default, |part| part).parse();
        Ok(Self { major: number("")?, minor: number("0")?, patch: number("0")? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// How the file contradicts the shards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {remedy}")]
pub struct Disagreement {
    /// The shard of the file that it is about.
    pub shard: String,
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub remedy: String,
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        let version = |text: &str| text.parse::<Version>().unwrap();
        assert!(version("7.0.15") > version("7.0.9") && version("10.0") > version("9.1.2") && version("7.4.0-rc1") >= OLDEST_VERSION);
        assert!("".parse::<Version>().is_err() && "x.1".parse::<Version>().is_err());
    }

    #[test]
    fn facts_are_read_from_info() {
        let info = "# Server\r\nredis_version:7.2.4\r\nvalkey_version:9.1.2\r\nrun_id:ab\r\n# Memory\r\nmaxmemory_policy:allkeys-lru\r\n\
                    # Replication\r\nrole:slave\r\n# Cluster\r\ncluster_enabled:1\r\n";
        let facts = ServerFacts::from_info(info).unwrap();
        assert_eq!((facts.version.to_string(), facts.run_id.as_str()), ("7.2.4".to_owned(), "ab"));
        assert!(facts.is_valkey() && facts.may_evict_records() && facts.cluster_enabled && !facts.primary);
        assert_eq!((facts.check(Mode::Cluster), facts.check(Mode::Static)), (Ok(()), Err(Unfit::Clustered)));
        let facts = ServerFacts { cluster_enabled: false, ..facts };
        assert_eq!((facts.check(Mode::Cluster), facts.check(Mode::Static)), (Err(Unfit::NotClustered), Err(Unfit::Replica)));
        let old = Version { major: 6, minor: 2, patch: 14 };
        assert_eq!(ServerFacts { version: old, ..facts }.check(Mode::Static), Err(Unfit::TooOld(old)));
        assert_eq!(ServerFacts::from_info("HTTP/1.1 400 Bad Request"), None);
    }
}
