//! Finds out who answers at the address that a replica announces.
//!
//! The replica chooses that address, and a NAT may give it another meaning. So weft logs in only if the shard's deciders name the address
//! too, and believes only a server that has the primary's history.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::timeout;

use super::{Replication, Report, Roll};
use crate::config::{Credentials, UpstreamConfig};
use crate::node_addr::NodeAddr;
use crate::topology::inquiry::{AskError, connect};
use crate::transport::resolve;

/// Who is at a replica's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// A replica of this primary.
    Replica { is_promotable: bool },
    /// A primary that has taken over this one's history.
    Successor,
    /// A server that tells nothing without a password.
    Guarded,
    /// The port refuses connections.
    Nobody,
    /// A program that only reads the stream. It is told from [`Nobody`](Self::Nobody) by the deciders, who know no such replica.
    Tool,
    /// Another server, or no answer.
    Unknown,
}

impl Replication {
    /// Asks the online replicas of `primary` whether a failover could promote them.
    pub async fn identify_replicas(&self, primary: &NodeAddr, upstream: &UpstreamConfig) {
        let addresses = self.with(primary, |server| server.replicas.addresses()).unwrap_or_default();
        let found = join_all(addresses.iter().map(|address| self.identify(primary, address, upstream, upstream.connect_timeout))).await;
        let told = found.iter().filter(|identity| matches!(identity, Identity::Replica { .. })).count();
        self.with(primary, |server| {
            let are_all = server.roll.as_ref().is_some_and(|roll| told + roll.unreached >= roll.replicas);
            for (address, &identity) in addresses.iter().zip(&found) {
                server.replicas.identify(address, if are_all && identity == Identity::Nobody { Identity::Tool } else { identity });
            }
        });
    }

    /// Asks the replicas that have just left `primary` whether they were promoted. Each has so long a `limit` to answer.
    pub async fn ask_departed(&self, primary: &NodeAddr, upstream: &UpstreamConfig, limit: Duration) {
        let unasked = self.with(primary, |server| server.replicas.unasked()).unwrap_or_default();
        join_all(unasked.iter().map(async |address| {
            let identity = self.identify(primary, address, upstream, limit).await;
            self.with(primary, |server| {
                // Without deciders, only this shows the promotion of a replica that has a password.
                let has_hung_up = identity == Identity::Guarded && server.roll.is_none() && !server.replicas.addresses().contains(address);
                server.replicas.set_promoted(address, identity == Identity::Successor || has_hung_up);
            });
        }))
        .await;
    }

    async fn identify(&self, primary: &NodeAddr, address: &NodeAddr, upstream: &UpstreamConfig, limit: Duration) -> Identity {
        let Some((Some(history), roll)) = self.with(primary, |server| (server.history.clone(), server.roll.clone())) else {
            return Identity::Unknown;
        };
        match timeout(limit, ask(address, &history, roll.as_ref(), upstream)).await {
            Ok(Ok(identity)) => identity,
            Ok(Err(AskError::Redis(error))) if error.is_connection_refusal() => Identity::Nobody,
            Ok(Err(error)) if error.is_lasting() => Identity::Guarded,
            _ => Identity::Unknown,
        }
    }
}

async fn ask(address: &NodeAddr, history: &str, roll: Option<&Roll>, upstream: &UpstreamConfig) -> Result<Identity, AskError> {
    let mut connection = match named(roll, address).await {
        Some(named) => connect(upstream, named).await?,
        None => connect(&UpstreamConfig { credentials: Credentials::default(), ..upstream.at(address) }, address).await?,
    };
    let info: String = redis::cmd("INFO").arg("replication").query_async(&mut connection).await?;
    if let Some(report) = Report::read(&info, Instant::now()) {
        return Ok(if report.predecessor.as_deref() == Some(history) { Identity::Successor } else { Identity::Unknown });
    }
    if !info.lines().any(|line| line.strip_prefix("master_replid:") == Some(history)) {
        return Ok(Identity::Unknown);
    }
    let declines = if roll.is_some_and(|roll| roll.sentinels.is_none()) {
        let nodes: String = redis::cmd("CLUSTER").arg("NODES").query_async(&mut connection).await.unwrap_or_default();
        nodes.lines().filter_map(|line| line.split(' ').nth(2)).any(|flags| flags.contains("myself") && flags.contains("nofailover"))
    } else {
        info.lines().any(|line| line == "slave_priority:0")
    };
    Ok(Identity::Replica { is_promotable: !declines })
}

/// The deciders' name for `address`. A cluster may have hostnames, while a primary lists IP addresses.
async fn named<'a>(roll: Option<&'a Roll>, address: &NodeAddr) -> Option<&'a NodeAddr> {
    for named in roll?.addresses.iter().filter(|named| named.port() == address.port()) {
        if named == address || resolve(named).await.is_ok_and(|all| all.iter().any(|server| server.ip().to_string() == address.host())) {
            return Some(named);
        }
    }
    None
}
