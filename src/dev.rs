//! `weft dev`: real shards in a temporary folder with weft in front of them. All of it is gone when the command ends.
//!
//! The integration tests use [`Shards`] too. This is a tool around the proxy, not a part of it: only the command line imports it.

mod demo;
pub(crate) mod locate;
mod process;
mod shards;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use redis::AsyncConnectionConfig;
use redis::aio::MultiplexedConnection;
use weft_proxy::server::Ports;
use weft_routing::slot_map::Mode;
use weft_settings::config::{Config, Endpoint, ListenConfig, Running};

pub use shards::{ShardOptions, Shards};

/// The options of `weft dev`.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// Shards to start.
    pub count: u16,
    /// Static servers or a cluster.
    pub mode: Mode,
    /// Where weft listens. It must be loopback, because there is no password.
    pub listen: SocketAddr,
    /// Where it serves the console, metrics and probes; on loopback too.
    pub admin: Option<SocketAddr>,
    /// Worker threads; `None` is one for each core.
    pub workers: Option<NonZeroUsize>,
    /// The server's executable; `None` searches PATH.
    pub server: Option<PathBuf>,
    /// Whether to move money between the shards once weft serves.
    pub demo: bool,
}

/// Starts the shards, and serves in front of them until weft is told to stop.
pub fn run(options: &DevOptions) -> anyhow::Result<()> {
    for address in std::iter::once(options.listen).chain(options.admin) {
        anyhow::ensure!(address.ip().is_loopback(), "{address} is open to other machines; `weft dev` listens on loopback only");
    }
    // The demonstration writes to whichever server has the port, so this process has to own it first.
    let mut ports = Ports::new()?;
    let mut endpoints = ListenConfig { workers: options.workers, ..ListenConfig::default() };
    let listen = bind(&mut ports, options.listen, endpoints.worker_count().get(), "`--listen PORT`, or `make run PORT=…`")?;
    endpoints.endpoints = vec![Endpoint::Ip(listen)];
    let admin = options.admin.map(|address| bind(&mut ports, address, 1, "`--admin PORT`")).transpose()?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("no runtime")?;
    let shard_options = ShardOptions { count: options.count, mode: options.mode, server: options.server.clone(), arguments: Vec::new() };
    let shards = runtime.block_on(Shards::start(&shard_options))?;
    println!("{} is serving on {}", shards.server().display(), list(&shards));
    if let Some(admin) = admin {
        println!("the console is at http://{admin}/");
    }
    let config = Config { listen: endpoints, admin, has_temporary_shards: true, ..Config::with_topology(shards.topology()) };
    let set_log_level = crate::telemetry::init(&config.log);
    let companion = {
        let accounts = options.demo.then(|| demo::accounts(&shards));
        thread::spawn(move || runtime.block_on(demo::accompany(listen, accounts)))
    };
    ports.run(Running::new(config, None, set_log_level), false)?;
    match companion.join() {
        Ok(outcome) => outcome,
        Err(_) => anyhow::bail!("the demonstration stopped half way"),
    }
}

/// Takes `address`. The error names the `option` that chooses another one.
fn bind(ports: &mut Ports, address: SocketAddr, threads: usize, option: &str) -> anyhow::Result<SocketAddr> {
    ports.bind(address, threads).map_err(|error| anyhow::anyhow!("cannot listen on {address}: {error}; choose another port by {option}"))
}

/// A connection to a shard or to weft. The library's own time-outs would end it when the machine stalls for half a second.
async fn connect(address: &str) -> anyhow::Result<MultiplexedConnection> {
    let client = redis::Client::open(format!("redis://{address}"))?;
    let config = AsyncConnectionConfig::new().set_connection_timeout(Some(REPLY_TIMEOUT)).set_response_timeout(Some(REPLY_TIMEOUT));
    client.get_multiplexed_async_connection_with_config(&config).await.with_context(|| format!("no connection to {address}"))
}

fn list(shards: &Shards) -> String {
    let addresses: Vec<String> = shards.addresses().map(|address| address.to_string()).collect();
    addresses.join(", ")
}

/// Longer than weft waits for a frozen shard.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
