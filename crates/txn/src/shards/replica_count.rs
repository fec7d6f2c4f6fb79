//! The number of replicas that every shard has, and so the most that a client can ask of WAIT.
//!
//! Clients ask for it once, while they connect. A number that is too low would make them send no WAIT, and a shard that fails must not hold
//! them up. So the number is the lowest in the last reports of the primaries. As soon as one primary confirms it, it cannot be too low.

use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout_at;
use weft_settings::threshold::Threshold;

use super::Shards;

impl Shards {
    /// Renews the reports that are not recent. Once one has confirmed the lowest number, it waits only briefly for the others.
    pub async fn renew_replica_counts(&self) {
        let start = Instant::now();
        let oldest = start.checked_sub(RECENT).unwrap_or(start);
        let map = self.upstreams.map();
        let mut counts = FuturesUnordered::new();
        for node in map.ids().filter_map(|shard| self.upstreams.primary(shard)) {
            if !node.is_stalled() {
                self.look_unless_asked(&node, RECENT);
                counts.push(async move { self.topology.replication().connected_since(node.address(), oldest).await });
            }
        }
        let mut end = start + WAIT_MAX.duration();
        while let Ok(Some(count)) = timeout_at(end.into(), counts.next()).await {
            // A primary that has never reported may have fewer.
            if count.is_some() && self.reported_replicas().into_iter().min() == Some(count) {
                end = end.min(start + 2 * start.elapsed() + GRACE);
            }
        }
    }

    /// The lowest number of replicas in the last reports.
    pub fn fewest_replicas(&self) -> usize {
        self.reported_replicas().into_iter().flatten().min().unwrap_or(0)
    }

    /// The number of replicas of each primary, if it has reported. A node without slots has no writes, and is left out.
    fn reported_replicas(&self) -> Vec<Option<usize>> {
        let (map, replication) = (self.upstreams.map(), self.topology.replication());
        map.shards().iter().filter_map(|shard| replication.with(&shard.address, |server| server.connected)).collect()
    }
}

/// Clients that ask within this time share a report.
const RECENT: Duration = Duration::from_millis(20);

/// After the lowest number is confirmed, the other shards get as long again, and this much more.
const GRACE: Duration = Duration::from_millis(10);

/// How long a client waits if no shard confirms the lowest number.
const WAIT_MAX: Threshold = Threshold::from_millis(250);
