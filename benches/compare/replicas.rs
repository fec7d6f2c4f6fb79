//! `make bench NAME=replicas`: what `wait_replicas: auto` costs, compared with `0`.
//!
//! Clients make transfers by DECRBY and INCRBY over two shards with one replica each. A replica follows its primary directly, or through a
//! [relay](crate::ways::relay) that adds a millisecond to the round trip. Each figure is a median over the rounds. Each window
//! has a new weft and emptied shards, so that none deletes the records of another. All processes share the cores.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::args::Window;
use crate::client::Client;
use crate::keyspace::{self, Placement};
use crate::load::{self, Order, Sample};
use crate::operation::{A, B, Draw, Operation, Step};
use crate::process::{Server, free_address};
use crate::stats::Spread;
use crate::target::{self, Site};
use crate::ways::relay;

/// Measures, and prints a table.
pub(crate) fn run(window: &Window) -> Result<()> {
    println!("| To the replica | Clients | Transfers a second, `0` | `auto` | p50 in ms, `0` | `auto` |");
    println!("|---|---|---|---|---|---|");
    for is_far in [false, true] {
        let folder = tempfile::tempdir()?;
        let shards = Shards::start(folder.path(), is_far)?;
        let placement = shards.placement()?;
        for clients in [1, 32] {
            let mut samples = [Vec::new(), Vec::new()];
            for round in 0..window.rounds {
                // The two take turns at being first.
                for side in [round % 2, 1 - round % 2] {
                    samples[side].push(shards.measure(["0", "auto"][side], clients, &placement, window)?);
                }
            }
            println!("| {} ms | {clients} | {} |", u8::from(is_far), cells(&samples).context("a window has no transfers")?);
        }
    }
    Ok(())
}

/// The figures of a row, from the samples with `0` and those with `auto`.
fn cells(samples: &[Vec<Sample>; 2]) -> Option<String> {
    let figures = |figure: fn(&Sample) -> f64| samples.each_ref().map(|side| side.iter().map(figure).collect::<Vec<_>>());
    let (rates, times) = (figures(|one| one.operations as f64 / one.seconds), figures(|one| one.p50_us / 1000.0));
    let [[rate_off, rate_auto], [time_off, time_auto]] = [rates, times].map(|sides| sides.map(|side| Some(Spread::of(side)?.median)));
    Some(format!("{:.0} | {:.0} | {:.2} | {:.2}", rate_off?, rate_auto?, time_off?, time_auto?))
}

struct Shards<'a> {
    directory: &'a Path,
    primaries: [SocketAddr; 2],
    _servers: Vec<Server>,
}

impl<'a> Shards<'a> {
    fn start(directory: &'a Path, is_far: bool) -> Result<Self> {
        let start = |address: SocketAddr| {
            // A replica stores its copy under a fixed name.
            let own = directory.join(address.port().to_string());
            std::fs::create_dir(&own)?;
            let mut command = target::shard(address, &own)?;
            command.args(["--repl-diskless-sync-delay", "0"]);
            Server::start("server", command, address, &own)
        };
        let (primaries, mut servers) = ([free_address(), free_address()], Vec::new());
        for primary in primaries {
            let replica = free_address();
            servers.extend([start(primary)?, start(replica)?]);
            let followed = if is_far { relay::start(primary)? } else { primary };
            Client::connect(replica)?.call(&["REPLICAOF", &followed.ip().to_string(), &followed.port().to_string()])?;
        }
        Ok(Self { directory, primaries, _servers: servers })
    }

    /// Empties the shards, waits for their replicas, and starts a weft.
    fn weft(&self, wait_replicas: &str) -> Result<Server> {
        for mut primary in self.clients()? {
            primary.call(&["FLUSHALL"])?;
            ensure!(primary.call_as::<u32>(&["WAIT", "1", "8000"])? == 1, "a replica does not follow");
            primary.call(&["CONFIG", "RESETSTAT"])?;
        }
        let site = Site { listen: free_address(), shards: &self.primaries, is_cluster: false, workers: 2, directory: self.directory };
        Server::start("weft", target::weft::waiting_for(&site, wait_replicas)?, site.listen, self.directory)
    }

    fn clients(&self) -> Result<Vec<Client>> {
        self.primaries.into_iter().map(Client::connect).collect()
    }

    fn placement(&self) -> Result<Placement> {
        let weft = self.weft("0")?;
        keyspace::fill(&mut Client::connect(weft.address())?, KEYS, 1)?;
        Placement::learn(&mut self.clients()?, KEYS)
    }

    fn measure(&self, wait_replicas: &str, clients: usize, placement: &Placement, window: &Window) -> Result<Sample> {
        let weft = self.weft(wait_replicas)?;
        let hops = vec![vec![Step::Multi, Step::DecrBy(A), Step::IncrBy(B), Step::Exec]];
        let order = Order {
            addresses: vec![weft.address()],
            operation: Operation { hops, pipeline: 1, draw: Draw::TwoShards },
            clients,
            value_bytes: 1,
            anywhere: true,
            warmup_seconds: window.warmup_seconds,
            seconds: window.seconds,
            placement: placement.clone(),
            proxy_processes: Vec::new(),
            shard_processes: Vec::new(),
            counted_shards: Vec::new(),
            mixed: Vec::new(),
            seed: 0,
        };
        let sample = load::once(&order)?.map_err(|why| anyhow!(why))?;
        // A weft that has given up on a replica would look fast.
        for mut primary in self.clients()? {
            let stats: String = primary.call_as(&["INFO", "commandstats"])?;
            let waits = stats.lines().find_map(|line| line.strip_prefix("cmdstat_wait:calls=")?.split(',').next()?.parse::<u64>().ok());
            let has_waited = waits.unwrap_or(0) * 2 * clients as u64 >= sample.operations;
            ensure!(has_waited == (wait_replicas == "auto"), "{waits:?} waits for {} transfers with {wait_replicas}", sample.operations);
        }
        Ok(sample)
    }
}

const KEYS: u32 = 10_000;
