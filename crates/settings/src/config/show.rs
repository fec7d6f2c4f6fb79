//! The configuration as `weft check` prints it: in the form of the file, with all defaults and without passwords.

use std::fmt::{self, Display, Formatter};

use super::secret::Origin;
use super::tls::{ClientLines, ServerLines};
use super::*;
use crate::tls::ClientTls;

impl Display for Config {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.listen.endpoints[..] {
            [one] => writeln!(f, "listen: \"{one}\"")?,
            several => {
                let names: Vec<String> = several.iter().map(|endpoint| format!("\"{endpoint}\"")).collect();
                writeln!(f, "listen: [{}]", names.join(", "))?;
            }
        }
        match &self.listen.cluster_announce {
            Some(address) => writeln!(f, "cluster_announce: \"{address}\"")?,
            None => writeln!(f, "cluster_announce: # none")?,
        }
        writeln!(f, "{}", password(&self.listen.credentials))?;
        writeln!(f, "allow_anonymous: {}", self.listen.allows_anonymous)?;
        match &self.listen.acl_file {
            Some(path) => writeln!(f, "acl_file: {:?}", path.display().to_string())?,
            None => writeln!(f, "acl_file: # none")?,
        }
        write!(f, "{}", ServerLines(&self.listen))?;
        writeln!(f, "workers: {}", self.listen.worker_count())?;
        writeln!(f, "spread: {}", word(self.listen.spread))?;
        writeln!(f, "admin: {}", self.admin.map_or_else(|| "# none".to_owned(), |address| address.to_string()))?;
        match &self.hand_over {
            Some(path) => writeln!(f, "hand_over: {path:?}")?,
            None => writeln!(f, "hand_over: # none")?,
        }
        writeln!(f, "shutdown_delay_ms: {}", self.shutdown_delay.as_millis())?;
        writeln!(f, "isolation: {}", word(self.isolation))?;
        writeln!(f, "pipeline_order: {}", word(self.pipeline_order))?;
        writeln!(f, "read_from: {}\nreplica_lag_ms_max: {}", word(self.replicas.read_from), self.replicas.lag_max.as_millis())?;
        writeln!(f, "topology:")?;
        match &self.topology {
            TopologyConfig::Cluster(cluster) => cluster.fmt(f)?,
            TopologyConfig::Static(fixed) => fixed.fmt(f)?,
        }
        self.upstream.fmt(f)?;
        self.transactions.fmt(f)?;
        writeln!(f, "sweep:")?;
        self.sweep.write_plain(f)?;
        writeln!(f, "limits:")?;
        self.limits.write_plain(f)?;
        writeln!(f, "log:\n  level: {}\n  format: {}", word(self.log.level), word(self.log.format))
    }
}

impl Display for ClusterConfig {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let seeds: Vec<String> = self.seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
        writeln!(f, "  cluster:\n    seeds: [{}]", seeds.join(", "))?;
        writeln!(f, "    refresh_interval_ms: {}\n    databases: {}", self.refresh_interval.as_millis(), self.databases)
    }
}

impl Display for StaticConfig {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "  static:\n    databases: {}\n    default_database: {}", self.databases, self.default_database)?;
        writeln!(f, "    distribution: {}", self.pool.as_ref().map_or_else(|| "slots".to_owned(), |pool| word(pool.distribution)))?;
        if let Some(pool) = &self.pool {
            writeln!(f, "    shared: {}\n    hash: {}", self.is_shared, word(pool.hash))?;
            writeln!(f, "    hash_char: {}", word(pool.hash_char.unwrap_or_default()))?;
            pool.hash_tag.iter().try_for_each(|tag| writeln!(f, "    hash_tag: {:?}", String::from_utf8_lossy(tag)))?;
        }
        writeln!(f, "    shards:")?;
        for (index, shard) in self.shards.iter().enumerate() {
            write!(f, "      - {{name: {}, ", shard.name)?;
            match &shard.sentinel {
                Some(sentinel) => sentinel.fmt(f)?,
                None => write!(f, "address: \"{}\"", shard.address)?,
            }
            if let Some((name, weight)) = self.pool.as_ref().and_then(|pool| pool.servers.get(index)) {
                write!(f, ", server_name: {name:?}, weight: {weight}")?;
            }
            if !shard.slots.is_empty() {
                let ranges: Vec<String> = shard.slots.iter().map(|range| format!("{}-{}", range.start(), range.end())).collect();
                write!(f, ", slots: [{}]", ranges.join(", "))?;
            }
            writeln!(f, "}}")?;
        }
        let rules: Vec<String> = self.affinity.iter().map(|rule| format!("{:?}", rule.to_string())).collect();
        writeln!(f, "affinity: [{}]", rules.join(", "))
    }
}

impl Display for SentinelConfig {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let sentinels: Vec<String> = self.sentinels.iter().map(|sentinel| format!("\"{sentinel}\"")).collect();
        write!(f, "sentinel: {{master: \"{}\", sentinels: [{}]", self.master, sentinels.join(", "))?;
        if let Some(Login { username, .. }) = self.credentials.login() {
            username.iter().try_for_each(|username| write!(f, ", username: \"{username}\""))?;
            write!(f, ", password: \"***\"")?;
        }
        f.write_str(if self.is_plain { ", plain: true}" } else { "}" })
    }
}

impl Display for UpstreamConfig {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "upstream:")?;
        write!(f, "{}{}", access(&self.credentials, self.tls.as_ref()), self.overrides)?;
        self.write_plain(f)
    }
}

impl Display for TransactionConfig {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "transactions:")?;
        self.write_plain(f)?;
        write!(f, "{}", self.multi_key)?;
        writeln!(f, "  wait_replicas: {}", self.wait.replicas.map_or("auto".to_owned(), |count| count.to_string()))?;
        writeln!(f, "  wait_lag_ms: {}", self.wait.lag.as_millis())?;
        writeln!(f, "  wait_fsync: {}", word(self.wait.fsync))?;
        writeln!(f, "  wait_timeout_ms: {}", self.wait.timeout.as_millis())
    }
}

impl Display for MultiKeys {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { reads, writes, deletes, computed, scripts } = *self;
        if *self == Self::all(reads) {
            return writeln!(f, "  multi_key: {}", word(reads));
        }
        writeln!(f, "  multi_key:")?;
        let classes = [("reads", reads), ("writes", writes), ("deletes", deletes), ("computed", computed), ("scripts", scripts)];
        classes.into_iter().try_for_each(|(class, what)| writeln!(f, "    {class}: {}", word(what)))
    }
}

/// A password's line. It says where the password comes from. An empty one would be refused, so a missing one is a comment.
fn password(credentials: &Credentials) -> String {
    let Some(Login { password, .. }) = credentials.login() else { return "# password: none".to_owned() };
    let origin = match password.origin() {
        Origin::Variable(name) => format!(" # from the environment variable {name}"),
        Origin::File(path) => format!(" # from the file {}", path.display()),
        Origin::Here => String::new(),
    };
    format!("password: \"***\"{origin}")
}

/// The lines about a server's login and TLS.
pub(super) fn access(credentials: &Credentials, tls: Option<&ClientTls>) -> String {
    let username = credentials.login().and_then(|login| login.username);
    format!("  username: {}\n  {}\n{}", username.as_deref().unwrap_or("# none"), password(credentials), ClientLines(tls))
}

/// A variant's name as the file has it.
pub(super) fn word(variant: impl fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}
