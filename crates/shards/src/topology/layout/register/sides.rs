//! Reaches servers that the control plane does not follow: the standby of a migration, and the place of the layout in a cluster.

use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_routing::slot_map::SlotMap;
use weft_settings::config::{Renewal, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::Register;
use crate::topology::inquiry::{AskError, ask_view, connect, patience, renew_login, set_name};
use crate::topology::layout::{CLUSTER, Side, key_in};
use crate::topology::standalone::lookup::{connect_shard, primary_of};
use crate::transport::dns;

/// The map of a cluster, from the first of `seeds` that knows a node for each slot.
///
/// # Errors
/// None does.
pub async fn cluster_map(upstream: &UpstreamConfig, seeds: &[NodeAddr]) -> Result<SlotMap, AskError> {
    let (mut failure, limit) = (AskError::NoPrimary, patience(upstream));
    dns::prefetch(seeds).await;
    for seed in seeds {
        let view = async { ask_view(upstream, connect(upstream, seed).await?, seed).await };
        let report = timeout(limit, view).await.unwrap_or(Err(AskError::TimedOut(limit))).map(|view| view.report);
        match report.map(|report| report.map(|id| report.nodes.get(id)?.clone())) {
            Ok(map) if map.covered() == usize::from(SLOT_COUNT) => return Ok(map),
            Ok(_) => failure = AskError::Uncovered,
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// A connection to the node that has the layout of the cluster at `seeds`. While its slot moves, that may be the importing one.
pub(in crate::topology) async fn connect_cluster(upstream: &UpstreamConfig, seeds: &[NodeAddr]) -> Result<MultiplexedConnection, AskError> {
    let map = cluster_map(upstream, seeds).await?;
    let address = |shard: Option<_>| shard.and_then(|id| map.shard(id)).map(|shard| &shard.address).ok_or(AskError::NoPrimary);
    let mut owner = connect(upstream, address(map.owner(Slot::FIRST))?).await?;
    let Err(error) = redis::cmd("EXISTS").arg(key_in(Slot::FIRST)).exec_async(&mut owner).await else { return Ok(owner) };
    match error.redirect_node() {
        Some((node, _)) => connect(upstream, address(map.redirected_to(node))?).await,
        None => Err(error.into()),
    }
}

impl Register {
    /// The map of `side`, with the servers that it has now.
    ///
    /// # Errors
    /// Its sentinels or its seeds do not answer.
    pub async fn map_of(&self, side: &Side) -> Result<SlotMap, AskError> {
        if let Some(cluster) = &side.cluster {
            return cluster_map(&self.upstream, &cluster.seeds).await;
        }
        let mut side = side.clone();
        for member in &mut side.members {
            member.address = primary_of(&self.upstream, &self.shard(member)).await?;
        }
        Ok(side.map(&self.file.affinity))
    }

    /// A connection to `keeper`, one of [those that store the layout](crate::topology::layout::Layout::keepers).
    ///
    /// # Errors
    /// It gives no answer, or is not a primary that weft can use.
    pub async fn connect(&self, keeper: &str) -> Result<MultiplexedConnection, AskError> {
        let layout = self.layout();
        match (layout.keeper(keeper), layout.cluster.as_ref().or_else(|| layout.standby()?.cluster.as_ref())) {
            (Some(member), _) => Ok(connect_shard(&self.upstream, &self.shard(member)).await?.0),
            (None, Some(cluster)) if keeper == CLUSTER => connect_cluster(&self.upstream, &cluster.seeds).await,
            _ => Err(AskError::NoPrimary),
        }
    }

    /// For a connection that is about to be made to `keeper`, or to any node of the cluster.
    ///
    /// # Errors
    /// Its login depends on its address, and its sentinels do not answer.
    pub async fn renewal(&self, keeper: &str) -> Result<Renewal, AskError> {
        let (layout, upstream) = (self.layout(), &self.upstream);
        let address = match (layout.keeper(keeper), layout.cluster.as_ref().or_else(|| layout.standby()?.cluster.as_ref())) {
            _ if upstream.overrides.is_empty() => None,
            (Some(member), _) => Some(primary_of(upstream, &self.shard(member)).await?),
            (None, cluster) => cluster.and_then(|cluster| cluster.seeds.first().cloned()),
        };
        Ok(Renewal::new(&address.map_or_else(|| upstream.clone(), |address| upstream.at(&address)).credentials))
    }

    /// Whether a connection to a cluster's node may be used, which has its name by now.
    ///
    /// A node has no layout of its own. So while a switch is possible, this waits for a new look at the cluster's.
    pub async fn admits_to_cluster(&self) -> bool {
        self.looks_asked.send_modify(|count| *count += 1);
        let (asked, mut looks, mut known) = (*self.looks_asked.borrow(), self.looks.subscribe(), self.known.subscribe());
        let is_current = tokio::select! {
            biased;
            _ = known.wait_for(|layout| layout.migration.is_none()) => true,
            looks = looks.wait_for(|looks| looks.get(CLUSTER).is_some_and(|look| look.asked >= asked)) => {
                looks.is_ok_and(|looks| looks.get(CLUSTER).is_some_and(|look| look.is_answered))
            }
        };
        is_current && self.layout().fence() <= *self.obeyed.borrow()
    }

    /// Whether the last look at each keeper of the standby was answered.
    pub(in crate::topology) fn reaches_standby(&self) -> bool {
        let is_reached = |keeper| self.looks.borrow().get(keeper).is_some_and(|look| look.is_answered);
        self.layout().standby().is_none_or(|standby| standby.keepers().all(is_reached))
    }

    /// Compares layouts with `keeper` until the task is aborted. A side that has lost the switch by a failover learns it from the other.
    pub(in crate::topology) async fn scout(self: Arc<Self>, keeper: String) {
        let (mut line, mut asks) = (None, self.looks_asked.subscribe());
        loop {
            let asked = *asks.borrow_and_update();
            // The connection may only have been cut off, or its slot may have moved.
            let is_answered =
                line.is_some() && self.look_at(&keeper, &mut line).await.is_ok() || self.look_at(&keeper, &mut line).await.is_ok();
            self.looks.send_modify(|looks| _ = looks.insert(keeper.clone(), Look { asked, is_answered }));
            if !is_answered {
                tokio::time::sleep(INTERVAL / 10).await;
            }
            let _ = timeout(INTERVAL, asks.wait_for(|count| keeper == CLUSTER && *count > asked)).await;
        }
    }

    /// Compares layouts with `keeper` on `line`, or on a new connection.
    pub(in crate::topology) async fn look_at(
        &self,
        keeper: &str,
        line: &mut Option<(MultiplexedConnection, Renewal)>,
    ) -> Result<(), AskError> {
        let look = async {
            let (mut server, mut renewal) = match line.take() {
                Some(line) => line,
                None => {
                    let (renewal, mut server) = (self.renewal(keeper).await?, self.connect(keeper).await?);
                    // A switch then waits for this proxy although no client uses it.
                    set_name(&mut server, self.name()).await?;
                    (server, renewal)
                }
            };
            renew_login(&mut server, &mut renewal).await?;
            self.compare(keeper, "", &mut server).await?;
            *line = Some((server, renewal));
            Ok(())
        };
        let limit = 3 * patience(&self.upstream);
        timeout(limit, look).await.unwrap_or(Err(AskError::TimedOut(limit)))
    }
}

/// The last look at the layout of a keeper.
#[derive(Clone, Copy, Debug)]
pub(in crate::topology) struct Look {
    /// How many looks had been asked for when it began.
    asked: u64,
    is_answered: bool,
}

const INTERVAL: Duration = Duration::from_secs(1);
