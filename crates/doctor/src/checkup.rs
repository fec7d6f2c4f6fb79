//! The questions to one primary that cost too much to be asked often.

use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use weft_redis::slot::Slot;
use weft_routing::slot_map::{Mode, Shard};
use weft_settings::config::Config;
use weft_shards::topology::{AskError, Extent, Topology, introduce};

use super::writers::other_writers;
use super::{AccessError, Finding, jobs, problems};

/// The findings at `shard`.
pub(super) async fn of(config: &Config, topology: &Topology, shard: &Shard) -> Vec<Finding> {
    let findings = match ask(config, topology, shard).await {
        Ok(findings) => findings,
        Err(error) => vec![AccessError::new(error.to_string(), &error, &config.upstream, &shard.address).finding()],
    };
    findings.into_iter().map(|finding| finding.at(&shard.address)).collect()
}

async fn ask(config: &Config, topology: &Topology, shard: &Shard) -> Result<Vec<Finding>, AskError> {
    let ((mut server, facts), mode) = (introduce(&config.upstream, &shard.address).await?, topology.current().mode());
    facts.check(mode)?;
    let mut findings = Vec::new();
    let mut note = |what: &str, asked: RedisResult<Vec<Finding>>| {
        let unasked = |error| problems::UNASKED.found(format!("cannot check {what}: {error}"));
        findings.extend(asked.unwrap_or_else(|error| vec![unasked(error)]));
    };
    note("other clients", other_writers(&mut server).await.map(Vec::from_iter));
    note("where keys lie", strays(&mut server, topology, shard).await.map(Vec::from_iter));
    let map = topology.current();
    if mode == Mode::Static || map.owner(Slot::FIRST) == map.shard_named(&shard.name) {
        // A refusal comes from a moving slot, or has a cause that another check reports.
        findings.extend(jobs::stopped_live_restore(&mut server).await.unwrap_or_default());
    }
    Ok(findings)
}

async fn strays(server: &mut MultiplexedConnection, topology: &Topology, shard: &Shard) -> RedisResult<Option<Finding>> {
    let Some(register) = topology.register() else { return Ok(None) };
    let layout = register.layout();
    // A switch has taken the shard out of service since the checks began.
    if layout.member(&shard.name).is_none() {
        return Ok(None);
    }
    let sample = register.search(&layout, &shard.name, Extent::Sample, server).await?;
    Ok(sample.finding().map(|detail| problems::STRAYS.found(detail)))
}
