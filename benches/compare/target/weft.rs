//! weft as built with the bench. It has its defaults, except for the settings under comparison (isolation, worker
//! threads) and the log, which is off for all targets. `WEFT_PROGRAM` selects another build. `WEFT_EARLIER` adds one as a peer.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

use crate::target::Site;

pub(crate) fn program() -> PathBuf {
    std::env::var_os("WEFT_PROGRAM").map_or_else(|| env!("CARGO_BIN_EXE_weft").into(), PathBuf::from)
}

pub(crate) fn earlier() -> anyhow::Result<PathBuf> {
    std::env::var_os("WEFT_EARLIER").map(PathBuf::from).context("set WEFT_EARLIER to another build of weft")
}

pub(crate) fn command(program: PathBuf, site: &Site<'_>, isolation: &str, more: &str) -> anyhow::Result<Command> {
    let path = site.directory.join(format!("weft-{isolation}.yaml"));
    fs::write(&path, configuration(site, isolation) + more)?;
    let mut command = Command::new(program);
    command.arg("--config").arg(path);
    Ok(command)
}

/// A strict weft with these further `settings`. Within a run it neither sweeps nor refreshes its map, nor treats a server as slow.
pub(crate) fn quiet(site: &Site<'_>, settings: &str) -> anyhow::Result<Command> {
    let refresh = if site.is_cluster { "    refresh_interval_ms: 600000\n" } else { "" };
    let mut weft = command(program(), site, "strict", &format!("{refresh}sweep: {{interval_ms: 3600000}}\n{settings}"))?;
    weft.env("WEFT_THRESHOLD_MIN_MS", "2000");
    Ok(weft)
}

/// A strict weft that serves its metrics at `admin`, with this value of `pipeline_order`.
pub(crate) fn with_admin(site: &Site<'_>, admin: SocketAddr, order: &str) -> anyhow::Result<Command> {
    command(program(), site, "strict", &format!("admin: \"{admin}\"\npipeline_order: {order}\n"))
}

/// A strict weft with this value of `wait_replicas`.
pub(crate) fn waiting_for(site: &Site<'_>, replicas: &str) -> anyhow::Result<Command> {
    command(program(), site, "strict", &format!("transactions: {{wait_replicas: {replicas}}}\n"))
}

/// It ends with the topology, so that `quiet` can add to that.
fn configuration(site: &Site<'_>, isolation: &str) -> String {
    let shard = |(index, address)| format!("      - {{name: shard-{index}, address: \"{address}\"}}\n");
    let shards: String = site.shards.iter().enumerate().map(shard).collect();
    let topology = match site.is_cluster {
        true => format!("  cluster:\n    seeds: [\"{}\"]\n", site.shards[0]),
        false => format!("  static:\n    shards:\n{shards}"),
    };
    format!("listen: \"{}\"\nworkers: {}\nisolation: {isolation}\nlog: {{level: error}}\ntopology:\n{topology}", site.listen, site.workers)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};
    use std::path::Path;

    use weft_settings::config::{Config, Isolation, TopologyConfig};

    use super::*;

    #[test]
    fn weft_understands_its_configuration() -> anyhow::Result<()> {
        let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let site = Site { listen: address(1), shards: &[address(2), address(3)], is_cluster: false, workers: 2, directory: Path::new("") };
        let config = Config::parse(&configuration(&site, "relaxed"), "bench")?;
        assert_eq!((config.isolation, config.listen.worker_count().get()), (Isolation::Relaxed, 2));
        assert!(matches!(config.topology, TopologyConfig::Static(topology) if topology.shards.len() == 2));
        Ok(())
    }
}
