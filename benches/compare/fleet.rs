//! The servers and proxies of a run. Each starts when it is first needed and runs to the end, so that rounds can alternate between them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use tempfile::TempDir;

use crate::args::Stage;
use crate::client::Client;
use crate::cluster;
use crate::cpus::Side;
use crate::keyspace::{self, Placement};
use crate::process::{Server, free_address};
use crate::records;
use crate::target::{self, Role, Site, Target};

/// All servers and proxies of a run.
pub(crate) struct Fleet {
    stage: Stage,
    deployments: HashMap<(Target, Behind, usize), Result<Deployment, String>>,
    /// The one server that all targets share.
    common: Server,
    /// The nodes that all proxies share in a run before a cluster.
    nodes: Vec<Server>,
    directory: TempDir,
}

/// A target that is ready to be measured, with its keys in place.
pub(crate) struct Deployment {
    /// The addresses of its proxies, or of the server itself.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) placement: Placement,
    proxies: Vec<Server>,
    /// The servers behind this target alone; held so that they run as long as it does.
    shards: Vec<Server>,
    shard_processes: Vec<u32>,
}

/// The servers behind a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Behind {
    /// The server that all targets share.
    Common,
    /// This many servers of its own.
    OwnShards(usize),
    /// The cluster that all proxies share.
    Cluster,
}

impl Fleet {
    /// Starts the common server and fills it.
    pub(crate) fn start(stage: Stage) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("weft-bench").tempdir()?;
        let common = stage.start_shard("common", directory.path())?;
        keyspace::fill(&mut Client::connect(common.address())?, stage.keys, stage.value_bytes)?;
        let nodes = if stage.cluster { stage.start_cluster(directory.path())? } else { Vec::new() };
        Ok(Self { stage, deployments: HashMap::new(), common, nodes, directory })
    }

    /// `target` before the servers of `behind`, as this many proxies. An error says why it does not run. `Direct` is always the common
    /// server.
    pub(crate) fn deployment(&mut self, target: Target, behind: Behind, proxies: usize) -> Result<&Deployment, String> {
        let behind = match target.role() {
            Role::Direct => Behind::Common,
            _ if self.stage.cluster => Behind::Cluster,
            _ => behind,
        };
        let deployment = match self.deployments.entry((target, behind, proxies)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let builder = Builder { stage: &self.stage, common: &self.common, nodes: &self.nodes, directory: self.directory.path() };
                entry.insert(builder.build(target, behind, proxies).map_err(|error| format!("{error:#}")))
            }
        };
        deployment.as_ref().map_err(Clone::clone)
    }

    /// Returns when the transactions of earlier windows cause no more work.
    pub(crate) fn settle(&self) -> anyhow::Result<()> {
        let servers = self.deployments.values().flatten().flat_map(|deployment| &deployment.shards).chain(&self.nodes);
        records::wait_until_deleted(&mut servers.map(|server| Client::connect(server.address())).collect::<anyhow::Result<Vec<_>>>()?)
    }
}

impl Deployment {
    /// The first of its addresses.
    pub(crate) fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// The ids of the proxy processes; none for `Direct`.
    pub(crate) fn proxy_processes(&self) -> Vec<u32> {
        self.proxies.iter().map(Server::id).collect()
    }

    /// The ids of the server processes behind it.
    pub(crate) fn shard_processes(&self) -> Vec<u32> {
        self.shard_processes.clone()
    }
}

/// Starts a server at each of `addresses`, on the CPUs of the measured processes. Nodes still need [`cluster::form`].
pub(crate) fn start_servers(addresses: &[SocketAddr], is_cluster: bool, directory: &Path) -> anyhow::Result<Vec<Server>> {
    let command = if is_cluster { cluster::node } else { target::shard };
    let start =
        |&address: &SocketAddr| Server::start(&address.to_string(), Side::Measured.bind(command(address, directory)?), address, directory);
    addresses.iter().map(start).collect()
}

struct Builder<'a> {
    stage: &'a Stage,
    common: &'a Server,
    nodes: &'a [Server],
    directory: &'a Path,
}

impl Builder<'_> {
    fn build(&self, target: Target, behind: Behind, proxies: usize) -> anyhow::Result<Deployment> {
        let directory = self.directory.join(format!("{}-{behind:?}-{proxies}", target.name()));
        fs::create_dir_all(&directory)?;
        let shards = match behind {
            Behind::Common | Behind::Cluster => Vec::new(),
            Behind::OwnShards(count) => {
                (0..count).map(|index| self.stage.start_shard(&format!("shard-{index}"), &directory)).collect::<anyhow::Result<_>>()?
            }
        };
        let servers: Vec<&Server> = if behind == Behind::Common { vec![self.common] } else { shards.iter().chain(self.nodes).collect() };
        let shard_processes = servers.iter().map(|shard| shard.id()).collect();
        let servers: Vec<SocketAddr> = servers.iter().map(|shard| shard.address()).collect();

        let mut started = Vec::new();
        for index in 0..proxies {
            let directory = directory.join(index.to_string());
            fs::create_dir_all(&directory)?;
            started.extend(self.start_proxy(target, &servers, &directory)?);
        }
        let mut addresses: Vec<SocketAddr> = started.iter().map(Server::address).collect();
        if addresses.is_empty() {
            addresses.push(self.common.address());
        }
        let placement = match behind {
            Behind::Common => Placement::on_one_server(self.stage.keys),
            Behind::OwnShards(_) => self.fill_through(addresses[0], &servers)?,
            Behind::Cluster => self.fill_through(addresses[0], &servers)?.in_slots(),
        };
        Ok(Deployment { addresses, placement, proxies: started, shards, shard_processes })
    }

    fn start_proxy(&self, target: Target, shards: &[SocketAddr], directory: &Path) -> anyhow::Result<Option<Server>> {
        let site = Site { listen: free_address(), shards, is_cluster: self.stage.cluster, workers: self.stage.workers, directory };
        let Some(command) = target.proxy(&site)? else { return Ok(None) };
        Server::start(target.name(), self.stage.place(command), site.listen, directory).map(Some)
    }

    fn fill_through(&self, proxy: SocketAddr, shards: &[SocketAddr]) -> anyhow::Result<Placement> {
        keyspace::fill(&mut Client::connect(proxy)?, self.stage.keys, self.stage.value_bytes).context("filling the keyspace")?;
        let mut clients = shards.iter().map(|&shard| Client::connect(shard)).collect::<anyhow::Result<Vec<_>>>()?;
        Placement::learn(&mut clients, self.stage.keys)
    }
}

impl Stage {
    fn start_shard(&self, name: &str, directory: &Path) -> anyhow::Result<Server> {
        let address = free_address();
        Server::start(name, self.place(target::shard(address, directory)?), address, directory)
    }

    fn start_cluster(&self, directory: &Path) -> anyhow::Result<Vec<Server>> {
        let addresses = [free_address(), free_address(), free_address()];
        let start = |address| Server::start(&format!("node-{address}"), self.place(cluster::node(address, directory)?), address, directory);
        let nodes = addresses.into_iter().map(start).collect::<anyhow::Result<_>>()?;
        cluster::form(&addresses, &addresses).map(|()| nodes)
    }

    /// `command` bound to the CPUs of proxies and shards.
    fn place(&self, command: Command) -> Command {
        if self.anywhere { command } else { Side::Measured.bind(command) }
    }
}
