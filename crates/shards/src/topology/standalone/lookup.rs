//! Finds the primary of a static shard once, for callers that do not follow it.

use redis::aio::MultiplexedConnection;
use weft_routing::slot_map::Mode;
use weft_settings::config::{StaticShard, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::sentinels::Sentinels;
use crate::topology::facts::ServerFacts;
use crate::topology::inquiry::{AskError, ask_facts, connect};

/// A connection to the primary of `shard`, which no map needs to have.
///
/// # Errors
/// It gives no answer, or is not a primary that weft can use.
pub async fn connect_shard(upstream: &UpstreamConfig, shard: &StaticShard) -> Result<(MultiplexedConnection, ServerFacts), AskError> {
    let mut connection = connect(upstream, &primary_of(upstream, shard).await?).await?;
    ask_facts(&mut connection, Mode::Static).await.map(|facts| (connection, facts))
}

/// Where the primary of `shard` is.
pub(in crate::topology) async fn primary_of(upstream: &UpstreamConfig, shard: &StaticShard) -> Result<NodeAddr, AskError> {
    match &shard.sentinel {
        Some(config) => Sentinels::new(config, upstream, &Default::default()).primary(true).await,
        None => Ok(shard.address.clone()),
    }
}
