//! Whether `weft backup` can work at a primary.

use weft_routing::slot_map::Shard;
use weft_settings::config::Config;
use weft_shards::topology::{ServerKind, Topology, introduce};

use super::{Finding, problems};

/// Why there can be no backup of `shard`.
pub(super) async fn of(config: &Config, topology: &Topology, shard: &Shard) -> Option<Finding> {
    let problem = if topology.facts().get(&shard.address)?.probed.kind == Some(ServerKind::Endpoint) {
        "the service hides its servers"
    } else if topology.is_shared() {
        "several pools share it"
    } else {
        let (mut server, _) = introduce(&config.upstream, &shard.address).await.ok()?;
        // Even a pause of no length cancels a move of slots. A server that allows the command complains of its timeout instead.
        let error = redis::cmd("CLIENT").arg(&["PAUSE", "never", "WRITE"]).exec_async(&mut server).await.err()?;
        let is_refused = matches!(error.code()?, "ERR" | "NOPERM") && !error.to_string().contains("timeout");
        is_refused.then_some("it refuses CLIENT PAUSE")?
    };
    Some(problems::NO_BACKUP.found(problem).at(&shard.address))
}
