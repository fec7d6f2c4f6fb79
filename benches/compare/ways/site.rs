//! One window: emptied shards, new wefts, the load, and what the wefts have counted.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use redis::Value;
use tempfile::TempDir;

use super::relay;
use super::work::{Kind, Work};
use crate::args::Window;
use crate::client::Client;
use crate::cluster;
use crate::cpus::Side;
use crate::fleet;
use crate::keyspace::{self, Placement};
use crate::load::script::{JOB, LIMITER, STAMP};
use crate::load::{self, Order, Sample};
use crate::operation::Step;
use crate::process::{Server, free_address, run_by};
use crate::target::{self, Site};

/// Three static shards, or a cluster of three nodes.
pub(super) struct Shards {
    servers: Vec<Server>,
    /// The addresses of a [`relay`] to each.
    distant: Vec<SocketAddr>,
    is_cluster: bool,
    placement: Placement,
    directory: TempDir,
}

/// The result of one window.
pub(super) struct Reading {
    /// In the unit of the work's [`Kind`].
    pub(super) figure: f64,
    /// How much `weft_ways_total` of all wefts has grown, by label.
    pub(super) ways: BTreeMap<String, u64>,
}

struct Weft {
    server: Server,
    admin: SocketAddr,
}

impl Shards {
    /// Starts the servers, and learns where weft puts the keys.
    pub(super) fn start(is_cluster: bool) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("weft-bench").tempdir()?;
        let addresses: Vec<SocketAddr> = (0..3).map(|_| free_address()).collect();
        let servers = fleet::start_servers(&addresses, is_cluster, directory.path())?;
        if is_cluster {
            cluster::form(&addresses, &addresses)?;
        }
        let distant = addresses.iter().copied().map(relay::start).collect::<io::Result<_>>()?;
        let shards = Self { servers, distant, is_cluster, placement: Placement::default(), directory };
        let weft = shards.start_weft(&addresses, "all", None)?;
        keyspace::fill(&mut Client::connect(weft.server.address())?, KEYS, VALUE_BYTES)?;
        Ok(Self { placement: Placement::learn(&mut shards.connect()?, KEYS)?, ..shards })
    }

    /// Runs `work` through new wefts, in which the optimization `off` is switched off.
    pub(super) fn measure(&self, work: &Work, off: Option<&str>, window: &Window) -> Result<Reading> {
        let mut servers = self.connect()?;
        for server in &mut servers {
            server.call(&["FLUSHALL"])?;
        }
        let is_distant = matches!(work.kind, Kind::Distant | Kind::LongestWait);
        let shards = if is_distant { self.distant.clone() } else { self.servers.iter().map(Server::address).collect() };
        let wefts = (0..work.wefts).map(|_| self.start_weft(&shards, work.order, off)).collect::<Result<Vec<_>>>()?;
        let addresses: Vec<SocketAddr> = wefts.iter().map(|weft| weft.server.address()).collect();
        let steps = || work.operation.hops.iter().flatten();
        let has_scripts = steps().any(|step| matches!(step, Step::AddJob | Step::StampJob | Step::Eval | Step::EvalSha(_)));
        let value_bytes = if has_scripts { keyspace::NUMBER_BYTES } else { VALUE_BYTES };
        let mut client = Client::connect(addresses[0])?;
        if has_scripts {
            for script in [LIMITER, JOB, STAMP] {
                client.call(&["SCRIPT", "LOAD", script])?;
            }
        }
        if has_scripts || steps().any(|step| matches!(step, Step::Get(_) | Step::MGet(_))) {
            keyspace::fill(&mut client, KEYS, value_bytes)?;
        }
        let order = Order {
            addresses,
            operation: work.operation.clone(),
            clients: work.clients,
            value_bytes,
            anywhere: false,
            warmup_seconds: window.warmup_seconds,
            seconds: window.seconds,
            placement: self.placement.clone(),
            proxy_processes: Vec::new(),
            shard_processes: Vec::new(),
            counted_shards: Vec::new(),
            mixed: work.mixed.clone(),
            seed: 0,
        };
        let before = ways(&wefts)?;
        let figure = match work.kind {
            Kind::Plain | Kind::Distant => generate(&order).map(|sample| sample.operations as f64 / sample.seconds)?,
            Kind::LongestWait => generate(&order)?.drained_max_us / 1e3,
            Kind::BesideLargeReplies => beside_large_replies(&order)?.p99_us,
            Kind::IdleWatches => idle_watches(&order, &mut servers)? as f64,
        };
        let grown = |(way, count): (String, u64)| (way.clone(), count - before.get(&way).unwrap_or(&0));
        Ok(Reading { figure, ways: ways(&wefts)?.into_iter().map(grown).collect() })
    }

    fn connect(&self) -> Result<Vec<Client>> {
        self.servers.iter().map(|server| Client::connect(server.address())).collect()
    }

    fn start_weft(&self, shards: &[SocketAddr], order: &str, off: Option<&str>) -> Result<Weft> {
        let site = Site { listen: free_address(), shards, is_cluster: self.is_cluster, workers: 2, directory: self.directory.path() };
        let (admin, ways) = (free_address(), format!("WEFT_WAYS={}", off.map(|name| format!("{name}=off")).unwrap_or_default()));
        let command = run_by(Path::new("env"), &[&ways], &target::weft_with_admin(&site, admin, order)?);
        Ok(Weft { server: Server::start("weft", Side::Measured.bind(command), site.listen, site.directory)?, admin })
    }
}

/// Runs `order` once. A second window would find the records and the warm caches of the first.
fn generate(order: &Order) -> Result<Sample> {
    load::once(order)?.map_err(|why| anyhow!(why))
}

/// The sums of `weft_ways_total` over `wefts`, by label.
fn ways(wefts: &[Weft]) -> Result<BTreeMap<String, u64>> {
    let mut sums = BTreeMap::new();
    for weft in wefts {
        let mut stream = TcpStream::connect(weft.admin)?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n")?;
        let text = io::read_to_string(stream)?;
        for (way, count) in text.lines().filter_map(|line| line.strip_prefix("weft_ways_total{way=\"")?.split_once("\"} ")) {
            *sums.entry(way.to_owned()).or_default() += count.parse::<u64>()?;
        }
    }
    Ok(sums)
}

/// Runs `order` while other clients of the same wefts read a large value.
fn beside_large_replies(order: &Order) -> Result<Sample> {
    Client::connect(order.addresses[0])?.call(&["SETRANGE", "large", &(LARGE_BYTES - 1).to_string(), "x"])?;
    let is_over = AtomicBool::new(false);
    let read = |address: SocketAddr| -> io::Result<()> {
        let mut stream = BufReader::with_capacity(1 << 20, TcpStream::connect(address)?);
        while !is_over.load(Ordering::Relaxed) {
            stream.get_mut().write_all(b"*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n")?;
            let mut header = String::new();
            stream.read_line(&mut header)?;
            if !header.starts_with('$') {
                return Err(io::Error::other(header));
            }
            io::copy(&mut stream.by_ref().take(LARGE_BYTES + 2), &mut io::sink())?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let readers: Vec<_> = order.addresses.iter().cycle().take(LARGE_READERS).map(|address| scope.spawn(|| read(*address))).collect();
        let sample = generate(order);
        is_over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().ok().context("a reader has died")??;
        }
        sample
    })
}

/// How many of the clients of `order` can watch a key of one server, stay idle, and then run their EXEC.
fn idle_watches(order: &Order, servers: &mut [Client]) -> Result<usize> {
    let mut limit = |clients| servers.iter_mut().try_for_each(|server| server.call(&["CONFIG", "SET", "maxclients", clients]).map(drop));
    limit("600")?;
    let held = watch_and_exec(order);
    limit("10000").and(held)
}

fn watch_and_exec(order: &Order) -> Result<usize> {
    let (mut watching, numbers) = (Vec::new(), (0..order.clients).collect::<Vec<_>>());
    for wave in numbers.chunks(WAVE) {
        let mut clients = Vec::new();
        for number in wave {
            let (mut client, key) = (Client::connect(order.addresses[number % order.addresses.len()])?, format!("{{one}}{number}"));
            client.send(&redis::cmd("WATCH").arg(&key).get_packed_command())?;
            clients.push((client, key));
        }
        clients.retain_mut(|(client, _)| client.receive().is_ok());
        let is_full = clients.len() < wave.len();
        watching.append(&mut clients);
        if is_full {
            break;
        }
        thread::sleep(IDLE);
    }
    let exec =
        |(mut client, key): (Client, String)| client.call(&["MULTI"]).and(client.call(&["SET", &key, "1"])).and(client.call(&["EXEC"]));
    Ok(watching.into_iter().map(exec).filter(|reply| matches!(reply, Ok(Value::Array(_)))).count())
}

/// Enough that clients seldom meet, and few enough to write them before each window.
const KEYS: u32 = 20_000;
const VALUE_BYTES: usize = 64;

const LARGE_BYTES: u64 = 32 << 20;
const LARGE_READERS: usize = 4;

/// So many clients begin to watch together. Then all are idle for longer than weft waits before it parks a watch.
const WAVE: usize = 100;
const IDLE: Duration = Duration::from_millis(450);
