//! The process before it has workers. Its shards may start later than it does, so the admin port opens first, and tells what it waits for.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use weft_settings::config::{Config, TopologyConfig, UpstreamConfig};
use weft_shards::topology::{ProxyId, Topology};

use super::admin::{AdminPort, Stage};
use super::hand_over::Predecessor;
use super::sockets::ListeningSockets;
use super::users;
use crate::clients::Users;

/// What the process has from its first moment.
pub(super) struct Startup {
    pub(super) sockets: ListeningSockets,
    pub(super) admin: AdminPort,
    /// Where to ask another weft for its sockets.
    pub(super) replaces: Option<String>,
}

impl Startup {
    /// Opens the admin port, unless this process `takes_over` from a weft that serves. That one answers the probes until the hand-over.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub(super) fn begin(config: &Config, takes_over: bool, mut sockets: ListeningSockets) -> Result<Self> {
        let replaces = config.hand_over.clone().filter(|_| takes_over);
        let mut admin = AdminPort::new(first_servers(&config.topology));
        if !replaces.as_deref().is_some_and(Predecessor::exists) {
            admin.open(config.admin, &mut sockets)?;
        }
        Ok(Self { sockets, admin, replaces })
    }

    /// Returns when the shards are known, and have told what the file of `users` needs.
    ///
    /// # Errors
    /// A server answers, and weft cannot use it.
    pub(super) async fn find_shards(&self, config: &'static Config, users: &Arc<Users>, proxy_id: ProxyId) -> Result<Topology> {
        let upstream = UpstreamConfig { proxy_id: Some(proxy_id.0), ..config.upstream.clone() };
        let mut has_warned = false;
        let topology = loop {
            let unfit = match Topology::start(&config.topology, &upstream).await {
                Ok(topology) => break topology,
                Err(unfit) => unfit,
            };
            let Some(late) = unfit.late_sentinels() else { return Err(unfit).context("cannot use the shards") };
            if !has_warned {
                tracing::warn!("waiting for sentinels: {late}");
                has_warned = true;
            }
            self.admin.enter(Stage::Starting(format!("sentinels: {late}")));
            tokio::time::sleep(SENTINEL_PAUSE).await;
        };
        if config.transactions.wait.is_auto() && topology.register().is_some() {
            topology.replication().identify_without_voters(&upstream).await;
        }
        if config.listen.acl_file.is_some() {
            self.admin.enter(Stage::Starting("all shards, to check the commands that `acl_file` names".to_owned()));
        }
        users::await_shards(users, config, &topology).await;
        Ok(topology)
    }
}

/// The servers that weft asks first, for `/readyz`.
fn first_servers(topology: &TopologyConfig) -> String {
    match topology {
        TopologyConfig::Cluster(cluster) => Vec::from_iter(cluster.seeds.iter().map(ToString::to_string)).join(" or "),
        TopologyConfig::Static(fixed) => Vec::from_iter(fixed.shards.iter().map(|shard| shard.address.to_string())).join(", "),
    }
}

/// The time between two attempts while sentinels do not answer. Each attempt asks all shards.
const SENTINEL_PAUSE: Duration = Duration::from_secs(1);
