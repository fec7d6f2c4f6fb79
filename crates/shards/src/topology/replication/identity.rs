//! Finds out who answers at the address that a replica announces. Transactions, reads and the operator's commands all go by this.
//!
//! The replica chooses that address, and a NAT may give it another meaning. So weft believes only a server that has the primary's history.
//! It asks without a password, unless the shard's voters name the address too. Where replicas are to be read, a server that wants a
//! password as Redis does then gets it, because nothing else could name the replicas of a plain address.
//!
//! A replica with `replica-priority 0` or `cluster-replica-no-failover` cannot be promoted, so no transaction waits for it.
//! A tool that reads the replication stream never counts as a replica. weft recognizes it because it announces no port, or because its port
//! refuses connections and the voters do not know it.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::timeout;
use weft_redis::resp::Info;
use weft_settings::config::{Credentials, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::{Replication, Report, Roll, Server};
use crate::topology::inquiry::{AskError, connect};
use crate::transport::dns;

/// Who is at a replica's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A replica of this primary.
    Replica {
        /// Whether a failover could choose it.
        is_promotable: bool,
        /// Whether it takes writes, and so may have keys that its primary lacks.
        is_writable: bool,
    },
    /// A primary that has taken over this one's history.
    Successor,
    /// A server that tells nothing without a password.
    Guarded,
    /// The port refuses connections.
    Nobody,
    /// A program that only reads the stream. It is told from [`Nobody`](Self::Nobody) by the voters, who know no such replica.
    Tool,
    /// Another server, or no answer.
    Unknown,
}

impl Replication {
    /// Asks the online replicas of `primary` whether a failover could promote them.
    pub async fn identify_replicas(&self, primary: &NodeAddr, upstream: &UpstreamConfig) {
        let known = self.with(primary, |server| (Examiner::of(server, upstream), server.replicas.addresses()));
        let Some((examiner, addresses)) = known else { return };
        let found = examiner.identify_all(addresses, upstream.connect_timeout).await;
        self.with(primary, |server| {
            for (address, identity) in found {
                server.replicas.identify(&address, identity);
            }
        });
    }

    /// The same at all shards without voters. Only a replica that has answered can be found dead there, so a proxy asks before it serves.
    pub async fn identify_without_voters(&self, upstream: &UpstreamConfig) {
        let primaries = Vec::from_iter(self.lock().servers.iter().filter(|(_, server)| server.roll.is_none()).map(|(at, _)| at.clone()));
        join_all(primaries.iter().map(|primary| self.identify_replicas(primary, upstream))).await;
    }

    /// Asks the replicas that have just left `primary` whether they were promoted. Each has so long a `limit` to answer.
    pub async fn ask_departed(&self, primary: &NodeAddr, upstream: &UpstreamConfig, limit: Duration) {
        let known = self.with(primary, |server| (Examiner::of(server, upstream), server.replicas.unasked()));
        let Some((examiner, unasked)) = known else { return };
        join_all(unasked.iter().map(async |address| {
            let identity = examiner.identify(address, limit).await;
            self.with(primary, |server| server.replicas.set_promoted(address, identity == Identity::Successor));
        }))
        .await;
    }

    /// Who is at each address that the `report` of `primary` lists, in the order of [`Report::addresses`]. One of them is to be read.
    pub async fn identify_listed(&self, primary: &NodeAddr, report: &Report, upstream: &UpstreamConfig) -> Vec<(NodeAddr, Identity)> {
        let examiner = Examiner { login: Login::WhereWanted, ..self.examiner(primary, report, upstream) };
        examiner.identify_all(report.addresses(), upstream.reply_timeout).await
    }

    /// Who is at one `address` that the `report` of `primary` lists, and that is to be read.
    pub async fn identify(&self, primary: &NodeAddr, report: &Report, address: &NodeAddr, upstream: &UpstreamConfig) -> Identity {
        let examiner = Examiner { login: Login::WhereWanted, ..self.examiner(primary, report, upstream) };
        examiner.identify(address, upstream.connect_timeout).await
    }

    /// The [tools](Identity::Tool) among the addresses that the `report` of `primary` lists.
    pub async fn find_tools(&self, primary: &NodeAddr, report: &Report, upstream: &UpstreamConfig) -> Vec<NodeAddr> {
        let examiner = self.examiner(primary, report, upstream);
        if examiner.roll.is_none() {
            return Vec::new();
        }
        let found = examiner.identify_all(report.addresses(), upstream.connect_timeout).await;
        found.into_iter().filter(|(_, identity)| *identity == Identity::Tool).map(|(address, _)| address).collect()
    }

    fn examiner<'a>(&self, primary: &NodeAddr, report: &Report, upstream: &'a UpstreamConfig) -> Examiner<'a> {
        let roll = self.with(primary, |server| server.roll.clone()).flatten();
        Examiner { replication_id: Some(report.replication_id.clone()), roll, upstream, login: Login::WhereNamed }
    }
}

/// Which addresses get the shard's password.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Login {
    /// Those that the voters name.
    WhereNamed,
    /// Also those at which a server asks for it.
    WhereWanted,
}

/// What the answers at the addresses of one primary's replicas are judged by.
struct Examiner<'a> {
    /// The primary's replication ID; `None` before its first report.
    replication_id: Option<String>,
    roll: Option<Roll>,
    upstream: &'a UpstreamConfig,
    login: Login,
}

impl<'a> Examiner<'a> {
    fn of(primary: &Server, upstream: &'a UpstreamConfig) -> Self {
        Self { replication_id: primary.replication_id.clone(), roll: primary.roll.clone(), upstream, login: Login::WhereNamed }
    }

    /// Who is at each of `addresses`, which are all that the primary lists.
    async fn identify_all(&self, addresses: Vec<NodeAddr>, limit: Duration) -> Vec<(NodeAddr, Identity)> {
        let found = join_all(addresses.iter().map(|address| self.identify(address, limit))).await;
        let told = found.iter().filter(|identity| matches!(identity, Identity::Replica { .. })).count();
        let are_all = self.roll.as_ref().is_some_and(|roll| told + roll.unreached >= roll.replicas);
        let found = found.into_iter().map(|identity| if are_all && identity == Identity::Nobody { Identity::Tool } else { identity });
        addresses.into_iter().zip(found).collect()
    }

    async fn identify(&self, address: &NodeAddr, limit: Duration) -> Identity {
        let Some(replication_id) = &self.replication_id else { return Identity::Unknown };
        match timeout(limit, self.ask(address, replication_id)).await {
            Ok(Ok(identity)) => identity,
            Ok(Err(AskError::Redis(error))) if error.is_connection_refusal() => Identity::Nobody,
            Ok(Err(error)) if error.is_lasting() => Identity::Guarded,
            _ => Identity::Unknown,
        }
    }

    async fn ask(&self, address: &NodeAddr, replication_id: &str) -> Result<Identity, AskError> {
        if let Some(named) = named(self.roll.as_ref(), address).await {
            return self.ask_with(self.upstream, named, replication_id).await;
        }
        let anonymous = UpstreamConfig { credentials: Credentials::default(), ..self.upstream.at(address) };
        match self.ask_with(&anonymous, address, replication_id).await {
            Err(error) if error.is_lasting() && self.login == Login::WhereWanted => {
                self.ask_with(self.upstream, address, replication_id).await
            }
            answer => answer,
        }
    }

    async fn ask_with(&self, upstream: &UpstreamConfig, address: &NodeAddr, replication_id: &str) -> Result<Identity, AskError> {
        let mut connection = connect(upstream, address).await?;
        let info: String = redis::cmd("INFO").arg("replication").query_async(&mut connection).await?;
        if let Some(report) = Report::read(&info, Instant::now()) {
            return Ok(if report.predecessor.as_deref() == Some(replication_id) { Identity::Successor } else { Identity::Unknown });
        }
        if !Info::new(&info).has("master_replid", replication_id) {
            return Ok(Identity::Unknown);
        }
        let declines = if self.roll.as_ref().is_some_and(|roll| roll.sentinels.is_none()) {
            let nodes: String = redis::cmd("CLUSTER").arg("NODES").query_async(&mut connection).await.unwrap_or_default();
            nodes.lines().filter_map(|line| line.split(' ').nth(2)).any(|flags| flags.contains("myself") && flags.contains("nofailover"))
        } else {
            Info::new(&info).has("slave_priority", "0")
        };
        let is_writable = Info::new(&info).has("slave_read_only", "0");
        Ok(Identity::Replica { is_promotable: !declines, is_writable })
    }
}

/// The voters' name for `address`. A cluster may have hostnames, while a primary lists IP addresses.
async fn named<'a>(roll: Option<&'a Roll>, address: &NodeAddr) -> Option<&'a NodeAddr> {
    for named in roll?.addresses.iter().filter(|named| named.port() == address.port()) {
        if named == address
            || dns::resolve(named, NAME_AGE_MAX).await.is_ok_and(|all| all.iter().any(|server| server.ip().to_string() == address.host()))
        {
            return Some(named);
        }
    }
    None
}

/// A replica that has restarted may have a new address, so an old answer would not match it.
const NAME_AGE_MAX: Duration = Duration::from_secs(1);
