//! One window: emptied shards, new proxies, the load, and the work that follows it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{array, io, thread};

use anyhow::{Context, Result, anyhow, ensure};
use tempfile::TempDir;

use super::work::Work;
use crate::args::Window;
use crate::client::Client;
use crate::cpus::Side;
use crate::info::Info;
use crate::keyspace::{self, NUMBER_BYTES, Placement};
use crate::load::{self, Order, Sample};
use crate::process::{Server, free_address};
use crate::target::{self, Site, Target};
use crate::ways::relay;
use crate::{cluster, fleet, procfs, records};

/// The servers behind the proxies.
pub(super) struct Shards {
    pub(super) kind: Kind,
    /// Each is behind a [`relay`], and there is one client.
    is_distant: bool,
    servers: Vec<Server>,
    /// Where the proxies reach them.
    announced: Vec<SocketAddr>,
    directory: TempDir,
}

/// What the servers are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// One server without a proxy.
    Server,
    Static,
    Cluster,
}

/// The CPU time of the proxies and of the shards in µs, and the commands at the shards.
pub(super) type Cost = [f64; 3];

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Static => "static",
            Self::Cluster => "cluster",
        }
    }

    /// The proxy that weft is compared with.
    pub(super) fn peer(self) -> Option<Target> {
        match self {
            Self::Server => None,
            Self::Static => Some(Target::Twemproxy),
            Self::Cluster => Some(Target::Predixy),
        }
    }
}

impl Shards {
    /// Starts servers of each kind.
    pub(super) fn start_all() -> Result<Vec<Self>> {
        [Kind::Server, Kind::Static, Kind::Cluster].into_iter().map(|kind| Self::start(kind, false)).collect()
    }

    pub(super) fn start(kind: Kind, is_distant: bool) -> Result<Self> {
        Self::start_behind(kind, is_distant.then_some(relay::DELAY))
    }

    /// Starts servers whose round trip is longer by `distance`.
    pub(super) fn start_behind(kind: Kind, distance: Option<Duration>) -> Result<Self> {
        let count = if kind == Kind::Server { 1 } else { USUAL_SHARDS };
        Self::start_with_count(kind, count, distance)
    }

    pub(super) fn start_with_count(kind: Kind, count: usize, distance: Option<Duration>) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("weft-bench").tempdir()?;
        let addresses: Vec<SocketAddr> = (0..count).map(|_| free_address()).collect();
        let servers = fleet::start_servers(&addresses, kind == Kind::Cluster, directory.path())?;
        let announce = |address: &SocketAddr| distance.map_or(Ok(*address), |delay| relay::start_with_delay(*address, delay));
        let announced = addresses.iter().map(announce).collect::<io::Result<Vec<_>>>()?;
        if kind == Kind::Cluster {
            cluster::form(&addresses, &announced)?;
        }
        Ok(Self { kind, is_distant: distance.is_some(), servers, announced, directory })
    }

    pub(super) fn count(&self) -> usize {
        self.servers.len()
    }

    /// Empties the shards, and starts `count` proxies before them. This weft gets the lines of `settings`.
    pub(super) fn deploy(&self, settings: &str, target: Target, count: usize) -> Result<Vec<Server>> {
        self.connect()?.iter_mut().try_for_each(|server| server.call(&["FLUSHALL"]).map(drop))?;
        let directory = self.directory.path();
        let start = |_| {
            let site =
                Site { listen: free_address(), shards: &self.announced, is_cluster: self.kind == Kind::Cluster, workers: 1, directory };
            let command = match target {
                Target::WeftStrict => target::weft::command(target.program()?, &site, "strict", settings)?,
                peer => peer.proxy(&site)?.context("it is no proxy")?,
            };
            Server::start(target.name(), Side::Measured.bind(command), site.listen, directory)
        };
        (0..count).map(start).collect()
    }

    /// The load grows with the shards, since a fixed number of clients would leave many shards nearly idle.
    fn clients(&self) -> usize {
        match self.kind {
            _ if self.is_distant => 1,
            Kind::Server => USUAL_SHARDS * CLIENTS_PER_SHARD,
            Kind::Static | Kind::Cluster => self.count() * CLIENTS_PER_SHARD,
        }
    }

    /// Where clients connect.
    fn addresses(&self, proxies: &[Server]) -> Vec<SocketAddr> {
        if proxies.is_empty() { self.announced.clone() } else { proxies.iter().map(Server::address).collect() }
    }

    /// Writes the keys, and runs one window of `work`.
    pub(super) fn load(&self, work: &Work, proxies: &[Server], window: &Window) -> Result<Sample> {
        load::once(&self.prepare(work, proxies, window)?)?.map_err(|why| anyhow!(why))
    }

    /// Writes the keys, and returns the generator's order for one window of `work`.
    pub(super) fn prepare(&self, work: &Work, proxies: &[Server], window: &Window) -> Result<Order> {
        let addresses = self.addresses(proxies);
        keyspace::fill(&mut Client::connect(addresses[0])?, work.keys, NUMBER_BYTES)?;
        Ok(Order {
            addresses,
            operation: work.operation.clone(),
            mixed: work.mixed.clone(),
            clients: self.clients(),
            value_bytes: NUMBER_BYTES,
            anywhere: false,
            warmup_seconds: window.warmup_seconds,
            seconds: window.seconds,
            placement: Placement::learn(&mut self.connect()?, work.keys)?,
            proxy_processes: ids(proxies),
            shard_processes: ids(&self.servers),
            counted_shards: self.servers.iter().map(Server::address).collect(),
            seed: 0,
        })
    }

    /// What the deletion of the records costs for each of `operations`, less what the idle processes take in that time. It waits for a
    /// fixed time, since looking for records would cost the shards more than deleting them.
    pub(super) fn deferred(&self, proxies: &[Server], operations: u64) -> Result<Cost> {
        let mut servers = self.connect()?;
        if records::count(&mut servers)? == 0 {
            return Ok(Cost::default());
        }
        let mut mark_after = |pause| -> Result<(Cost, Instant)> {
            thread::sleep(pause);
            let cpu_us = |servers| procfs::cpu_time(&ids(servers)).map(|time| time.as_secs_f64() * 1e6);
            Ok(([cpu_us(proxies)?, cpu_us(&self.servers)?, Info::sum(&mut servers)?.commands], Instant::now()))
        };
        let [(first, start), (deleted, middle), (last, end)] = [mark_after(Duration::ZERO)?, mark_after(DELETING)?, mark_after(IDLING)?];
        ensure!(records::count(&mut servers)? == 0, "records are left after {DELETING:?}");
        let idle = |index: usize| (last[index] - deleted[index]) * (middle - start).div_duration_f64(end - middle);
        Ok(array::from_fn(|index| (deleted[index] - first[index] - idle(index)).max(0.0) / operations as f64))
    }

    /// The mean share of a core that a shard uses, for a caller that sends no requests meanwhile.
    pub(super) fn idle_share(&self) -> Result<f64> {
        thread::sleep(SETTLING);
        let begun = Instant::now();
        let before = procfs::cpu_time(&ids(&self.servers))?;
        thread::sleep(IDLE_WINDOW);
        let used = procfs::cpu_time(&ids(&self.servers))?.saturating_sub(before);
        Ok(used.div_duration_f64(begun.elapsed()) / self.count() as f64)
    }

    /// The CPU time of each shard so far.
    pub(super) fn cpu_times(&self) -> io::Result<Vec<Duration>> {
        self.servers.iter().map(|server| procfs::cpu_time(&[server.id()])).collect()
    }

    pub(super) fn connect(&self) -> Result<Vec<Client>> {
        self.servers.iter().map(|server| Client::connect(server.address())).collect()
    }
}

fn ids(servers: &[Server]) -> Vec<u32> {
    servers.iter().map(Server::id).collect()
}

const USUAL_SHARDS: usize = 3;
const CLIENTS_PER_SHARD: usize = 16;

/// Enough for new proxies to greet and check their shards.
const SETTLING: Duration = Duration::from_secs(2);
/// Several periods of the health checks.
const IDLE_WINDOW: Duration = Duration::from_secs(4);
const DELETING: Duration = Duration::from_secs(6);
const IDLING: Duration = Duration::from_secs(1);
