//! Three shards and their wefts: the start, the burst and the outage. With TLS, each shard keeps a plain port for the bench's questions.

#[path = "../../../tests/support/certificates.rs"]
#[expect(clippy::unwrap_used, reason = "shared with the tests")]
mod certificates;

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result};
use serde::Serialize;

use self::certificates::Authority;
use super::{Setup, side_by_side};
use crate::client::Client;
use crate::process::{Server, free_address};
use crate::{cluster, keyspace, procfs, target};

/// The processes of one setup.
pub(super) struct Site {
    pub(super) setup: Setup,
    pub(super) wefts: Vec<Server>,
    pub(super) shards: Vec<Server>,
    /// What starts each shard again.
    commands: Vec<Command>,
    /// Where weft reaches each shard.
    announced: Vec<SocketAddr>,
    /// A key of each shard.
    keys: Vec<String>,
    /// Its folder holds all files of the site.
    authority: Authority,
}

/// The figures of wefts that start at once.
#[derive(Default, Serialize)]
pub(super) struct Start {
    pub(super) seconds: f64,
    /// The longest wait for a PING at any shard.
    pub(super) ping_ms: f64,
}

/// The figures of wefts that lose a shard at once.
#[derive(Default, Serialize)]
pub(super) struct Outage {
    /// Of the busier other shard while one is down, with the bench's PINGs.
    pub(super) shard_cpu_percent: f64,
    /// The longest wait for a PING at the other shards, until all wefts serve again.
    pub(super) ping_ms: f64,
    /// `None` if a weft does not serve again.
    pub(super) return_seconds: Option<f64>,
}

impl Site {
    /// Starts the shards, and gives `keys` keys to each.
    pub(super) fn new(setup: Setup, keys: u32) -> Result<Self> {
        let authority = Authority::new();
        authority.issue("site");
        let addresses = [free_address(), free_address(), free_address()];
        let announced = addresses.map(|address| if setup.has_tls { free_address() } else { address }).to_vec();
        let mut site = Self { setup, wefts: Vec::new(), shards: Vec::new(), commands: Vec::new(), announced, keys: Vec::new(), authority };
        for (index, address) in addresses.into_iter().enumerate() {
            site.commands.push(site.shard_command(address, site.announced[index])?);
            site.shards.push(site.start_shard(index, address)?);
        }
        if setup.is_cluster {
            cluster::form(&addresses, &site.announced)?;
        }
        // One weft stores the layout, and shows which keys belong where.
        let mut weft = site.spawn_weft()?;
        weft.wait_for(&["GET", "ready"])?;
        keyspace::fill(&mut Client::connect(weft.address())?, 100, 1)?;
        drop(weft);
        site.keys = side_by_side(addresses, |address| {
            let mut shard = Client::connect_patiently(address, FILLING)?;
            let key = shard.call_as::<Vec<String>>(&["KEYS", "key:*"])?.pop().context("a shard has no key")?;
            shard.call(&["DEBUG", "POPULATE", &keys.to_string(), &format!("{{{key}}}")]).map(|_| key)
        })?;
        Ok(site)
    }

    /// Starts `count` wefts without waiting between them.
    pub(super) fn start_wefts(&mut self, count: u32) -> Result<Start> {
        let ((wefts, seconds), ping_ms) = beside_pings(&self.shards, || {
            let start = Instant::now();
            let mut wefts = (0..count).map(|_| self.spawn_weft()).collect::<Result<Vec<_>>>()?;
            for weft in &mut wefts {
                self.keys.iter().try_for_each(|key| weft.wait_for(&["GET", key])).context("a weft does not start")?;
            }
            Ok((wefts, start.elapsed().as_secs_f64()))
        })?;
        self.wefts = wefts;
        Ok(Start { seconds, ping_ms })
    }

    /// Makes each weft open connections: clients subscribe, watch, read and write at the same time, and then leave.
    pub(super) fn burst(&self) -> Result<()> {
        let burst = |weft: &Server| {
            let mut subscriber = Client::connect(weft.address())?;
            subscriber.call(&["SUBSCRIBE", "news"])?;
            side_by_side(0..BURST_CLIENTS, |number| {
                let mut client = Client::connect(weft.address())?;
                let [a, b, c] = &[0, 1, 2].map(|shard| format!("{{{}}}burst:{}:{number}", self.keys[shard], weft.id()));
                let reads: [&[&str]; 3] = [&["SET", c, "1"], &["WATCH", a, b, c], &["MGET", a, b, c]];
                let writes: [&[&str]; 4] = [&["MULTI"], &["INCR", a], &["INCR", b], &["EXEC"]];
                reads.into_iter().chain(writes).try_for_each(|request| client.call(request).map(drop))
            })
        };
        self.wefts.chunks(BURST_WEFTS).try_for_each(|wefts| side_by_side(wefts, burst).map(drop))
    }

    /// Kills the last shard, and starts it again after `down`, empty.
    pub(super) fn outage(mut self, down: Duration) -> Result<Outage> {
        let victim = self.shards.pop().context("there is no shard")?;
        let (index, address) = (self.shards.len(), victim.address());
        let clients =
            self.wefts.iter().map(|weft| Client::connect_patiently(weft.address(), down + PATIENCE)).collect::<Result<Vec<_>>>()?;
        let cpu = || self.shards.iter().map(|shard| Ok(procfs::cpu_time(&[shard.id()])?)).collect::<Result<Vec<_>>>();
        let (outage, ping_ms) = beside_pings(&self.shards, || {
            let (before, start) = (cpu()?, Instant::now());
            drop(victim);
            thread::scope(|scope| {
                let asking =
                    scope.spawn(|| side_by_side(clients, |client| ask_until_served(client, &self.keys[index], start + down + PATIENCE)));
                thread::sleep(down);
                let most = cpu()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before)).max().unwrap_or_default();
                let shard_cpu_percent = 100.0 * most.div_duration_f64(start.elapsed());
                let (back, _shard) = (Instant::now(), self.start_shard(index, address)?);
                let served = asking.join().ok().context("a client has died")?;
                let last = served.inspect_err(|error| eprintln!("a weft does not serve again: {error:#}")).into_iter().flatten().max();
                Ok(Outage { shard_cpu_percent, return_seconds: last.map(|last| (last - back).as_secs_f64()), ..Outage::default() })
            })
        })?;
        Ok(Outage { ping_ms, ..outage })
    }

    fn shard_command(&self, address: SocketAddr, announced: SocketAddr) -> Result<Command> {
        let mut command = if self.setup.is_cluster { cluster::node } else { target::shard }(address, self.authority.folder())?;
        let port = announced.port().to_string();
        command.args(["--enable-debug-command", "local", "--cluster-announce-port", &port]);
        if self.setup.has_tls {
            command.args(["--tls-port", &port]);
            for (setting, file) in TLS_FILES {
                command.arg(format!("--{}", setting.replace('_', "-"))).arg(self.authority.file(file));
            }
        }
        Ok(command)
    }

    fn start_shard(&self, index: usize, address: SocketAddr) -> Result<Server> {
        let mut command = Command::new(self.commands[index].get_program());
        command.args(self.commands[index].get_args());
        let mut shard = Server::spawn(&format!("shard-{index}"), command, address, self.authority.folder())?;
        shard.wait_for(&["PING"]).context("a shard does not start").map(|()| shard)
    }

    fn spawn_weft(&self) -> Result<Server> {
        let listen = free_address();
        let directory = &self.authority.file(&listen.port().to_string());
        fs::create_dir_all(directory)?;
        let files = TLS_FILES.map(|(setting, file)| format!("{setting}: ../{file}")).join(", ");
        let tls = if self.setup.has_tls { format!("upstream: {{tls: true, {files}}}\n") } else { String::new() };
        let site = target::Site { listen, shards: &self.announced, is_cluster: self.setup.is_cluster, workers: 1, directory };
        Server::spawn("weft", target::weft::command(target::weft_program(), &site, "strict", &tls)?, listen, directory)
    }
}

/// Runs `act`, and returns with its result the longest wait for a PING at `shards` meanwhile, in milliseconds.
fn beside_pings<T>(shards: &[Server], act: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let is_over = AtomicBool::new(false);
    let ping = |shard: &Server| {
        let (mut client, mut longest) = (Client::connect_patiently(shard.address(), PATIENCE)?, Duration::ZERO);
        while !is_over.load(Ordering::Relaxed) {
            let start = Instant::now();
            client.call(&["PING"]).context("a shard is down")?;
            longest = longest.max(start.elapsed());
            thread::sleep(PING_PAUSE);
        }
        Ok(longest)
    };
    thread::scope(|scope| {
        let pings = scope.spawn(|| side_by_side(shards, ping));
        let result = act();
        is_over.store(true, Ordering::Relaxed);
        let longest = pings.join().ok().context("a client has died")??.into_iter().max().unwrap_or_default();
        Ok((result?, longest.as_secs_f64() * 1e3))
    })
}

/// Returns the moment at which `client` could read and write `key`.
fn ask_until_served(mut client: Client, key: &str, deadline: Instant) -> Result<Instant> {
    loop {
        match client.call(&["GET", key]).and_then(|_| client.call(&["SET", key, "1"])) {
            Ok(_) => return Ok(Instant::now()),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => thread::sleep(ASK_PAUSE),
        }
    }
}

const TLS_FILES: [(&str, &str); 3] = [("tls_cert_file", "site.crt"), ("tls_key_file", "site.key"), ("tls_ca_cert_file", "ca.crt")];

/// Each opens up to two connections to each shard. With more, the handshakes of TLS would take most of a run.
const BURST_CLIENTS: usize = 2;

/// So many wefts get their burst at the same time.
const BURST_WEFTS: usize = 2;

const ASK_PAUSE: Duration = Duration::from_millis(100);
const PING_PAUSE: Duration = Duration::from_millis(20);
const FILLING: Duration = Duration::from_secs(600);

/// Several times the limits, so that a miss still has a figure.
const PATIENCE: Duration = Duration::from_secs(20);
