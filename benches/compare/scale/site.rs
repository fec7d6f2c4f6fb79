//! The three set-ups that do the work: a plain server, weft before static shards, weft before a cluster.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::Context;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weft::dev::{ShardOptions, Shards};
use weft_routing::slot_map::Mode;

use crate::client::Client;
use crate::process::{Server, free_address};
use crate::target;

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stand {
    Server,
    Static,
    Cluster,
}

/// The shards of one column, and a directory for the proxy before them.
pub(super) struct Site {
    stand: Stand,
    /// Held so that the shards run.
    shards: Option<Shards>,
    /// Empty where there is no proxy.
    pub(super) shard_processes: Vec<u32>,
    directory: TempDir,
}

/// The process that clients connect to.
pub(super) struct Serving {
    pub(super) address: SocketAddr,
    pub(super) process: u32,
    _server: Server,
}

impl Stand {
    pub(super) const ALL: [Self; 3] = [Self::Server, Self::Static, Self::Cluster];

    /// The name in the JSON.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Static => "static",
            Self::Cluster => "cluster",
        }
    }
}

impl Site {
    pub(super) fn start(stand: Stand) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("weft-bench").tempdir()?;
        let mode = match stand {
            Stand::Server => return Ok(Self { stand, shards: None, shard_processes: Vec::new(), directory }),
            Stand::Static => Mode::Static,
            Stand::Cluster => Mode::Cluster,
        };
        let shards = Runtime::new()?.block_on(Shards::start(&ShardOptions::new(SHARDS, mode)))?;
        let processes = shards.ports().into_iter().map(process_at).collect::<anyhow::Result<_>>()?;
        Ok(Self { stand, shards: Some(shards), shard_processes: processes, directory })
    }

    /// Where the shards are; empty without a proxy.
    pub(super) fn shard_addresses(&self) -> Vec<SocketAddr> {
        self.shards.iter().flat_map(Shards::ports).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect()
    }

    /// Starts a server, or a weft before empty shards.
    pub(super) fn serve(&self) -> anyhow::Result<Serving> {
        let address = free_address();
        let command = match &self.shards {
            None => target::shard(address, self.directory.path())?,
            Some(shards) => {
                shards
                    .ports()
                    .into_iter()
                    .try_for_each(|port| Client::connect(SocketAddr::from(([127, 0, 0, 1], port)))?.call(&["FLUSHALL"]).map(drop))?;
                self.weft(address, &shards.ports())?
            }
        };
        let server = Server::start(self.stand.name(), command, address, self.directory.path())?;
        Ok(Serving { address, process: server.id(), _server: server })
    }

    /// Starts a second weft. `None` where there is no proxy.
    pub(super) fn serve_again(&self) -> anyhow::Result<Option<Serving>> {
        let Some(shards) = &self.shards else { return Ok(None) };
        let address = free_address();
        let server = Server::start("second", self.weft(address, &shards.ports())?, address, self.directory.path())?;
        Ok(Some(Serving { address, process: server.id(), _server: server }))
    }

    fn weft(&self, listen: SocketAddr, ports: &[u16]) -> anyhow::Result<Command> {
        let topology = match self.stand {
            Stand::Cluster => format!("{{cluster: {{seeds: [\"127.0.0.1:{}\"]}}}}", ports[0]),
            Stand::Static | Stand::Server => {
                let shards: Vec<String> = ports.iter().map(|port| format!("{{name: s{port}, address: \"127.0.0.1:{port}\"}}")).collect();
                format!("{{static: {{shards: [{}]}}}}", shards.join(", "))
            }
        };
        let path = self.directory.path().join(format!("weft-{}.yaml", listen.port()));
        fs::write(&path, format!("listen: \"{listen}\"\nworkers: 1\nlog: {{level: error}}\ntopology: {topology}\n"))?;
        let mut command = Command::new(target::weft_program());
        command.arg("--config").arg(path);
        Ok(command)
    }
}

/// The process that listens on `port`, according to its INFO.
fn process_at(port: u16) -> anyhow::Result<u32> {
    let info: String = Client::connect(SocketAddr::from(([127, 0, 0, 1], port)))?.call_as(&["INFO", "server"])?;
    let id = info.lines().find_map(|line| line.strip_prefix("process_id:")).context("a server knows its process")?;
    Ok(id.trim().parse()?)
}

const SHARDS: u16 = 3;
