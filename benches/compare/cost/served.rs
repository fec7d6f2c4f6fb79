//! Counts the commands of one client that waits for each reply. They run through a weft with one worker under callgrind, before two real
//! servers.
//!
//! weft deletes the records of a transaction over several shards some seconds after its reply, and that work belongs to the transaction. So
//! a run ends when the servers hold only the users' keys.
//!
//! weft also spends instructions as time passes, with or without requests, and a slower machine gives it more time for that. Most of them
//! are the control plane's, whose thread sees no request and is not counted. The worker's are measured and subtracted ([`idle`]). Sweeps,
//! refreshes of the map and entries of the slow log depend on time too, so these runs have none.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use weft_routing::slot_map::Mode;

use crate::client::Client;
use crate::cost::callgrind::{Callgrind, instructions};
use crate::cost::relay::{self, Process, Turn, wait_until_asleep};
use crate::cost::traffic::{Traffic, UNORDERED};
use crate::keyspace::{self, Placement};
use crate::load::random::Random;
use crate::load::script::Script;
use crate::operation::Operation;
use crate::probe::must_succeed;
use crate::process::{Server, free_address};
use crate::target::{self, Site};
use crate::workload::Workload;
use crate::{cluster, records};

pub(super) const KEYS: u32 = 100;
const VALUE_BYTES: usize = 64;
/// How long the idle weft is measured.
const IDLE: Duration = Duration::from_secs(6);

/// The instructions and the time of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) instructions: u64,
    pub(super) time: Duration,
}

/// Counts `operations` of `workload`.
pub(super) fn total(workload: &str, mode: Mode, operations: u64, callgrind: &Callgrind, path: &Path) -> anyhow::Result<Run> {
    let workload = Workload::named(workload).context("no such workload")?;
    let operation = workload.operation();
    let settings = if workload.pipeline > 1 { UNORDERED } else { "" };
    run(mode, settings, callgrind, path, |stage| {
        let placement = Placement::learn(&mut stage.direct, KEYS)?;
        stage.load(&operation, &placement, operations)?;
        records::wait_until_deleted(&mut stage.direct)
    })
}

/// Counts `operations` of `traffic`, which must leave no records, in a weft with these `settings`.
pub(super) fn total_of_traffic(
    traffic: Traffic,
    settings: &str,
    operations: u64,
    callgrind: &Callgrind,
    path: &Path,
) -> anyhow::Result<Run> {
    run(Mode::Static, settings, callgrind, path, |stage| {
        let placement = Placement::learn(&mut stage.direct, KEYS)?;
        traffic.prepare(stage)?;
        traffic.send(stage, &placement, operations)
    })
}

/// The instructions that weft spends in one second without requests.
pub(super) fn idle(callgrind: &Callgrind, path: &Path) -> anyhow::Result<f64> {
    let none = run(Mode::Static, "", callgrind, path, |_| Ok(()))?;
    let some = run(Mode::Static, "", callgrind, path, |_| {
        thread::sleep(IDLE);
        Ok(())
    })?;
    Ok(some.instructions.saturating_sub(none.instructions) as f64 / some.time.saturating_sub(none.time).as_secs_f64())
}

/// A weft with a filled keyspace, and the connections to weft and to the servers behind it.
pub(super) struct Stage {
    pub(super) weft: Process,
    pub(super) client: Client,
    pub(super) direct: Vec<Client>,
}

fn run(
    mode: Mode,
    settings: &str,
    callgrind: &Callgrind,
    path: &Path,
    work: impl FnOnce(&mut Stage) -> anyhow::Result<()>,
) -> anyhow::Result<Run> {
    let directory = tempfile::Builder::new().prefix("weft-cost").tempdir()?;
    let directory = directory.path();
    let is_cluster = mode == Mode::Cluster;
    let server = if is_cluster { cluster::node } else { target::shard };
    let shards = ["shard-0", "shard-1"].map(|name| {
        let address = free_address();
        Server::start(name, server(address, directory)?, address, directory)
    });
    let shards = shards.into_iter().collect::<anyhow::Result<Vec<Server>>>()?;
    let (process, turn) = (Process::default(), Turn::default());
    let relays = shards.iter().map(|shard| relay::start(&process, shard.address(), shard.id(), &turn));
    let relays = relays.collect::<anyhow::Result<Vec<SocketAddr>>>()?;
    if is_cluster {
        cluster::form(&shards.iter().map(Server::address).collect::<Vec<_>>(), &relays)?;
    }

    let site = Site { listen: free_address(), shards: &relays, is_cluster, workers: 1, directory };
    let weft = target::quiet_weft(&site, settings)?;
    let started = Instant::now();
    let weft = Server::start("weft", callgrind.command(&weft, path), site.listen, directory)?;
    process.store(weft.id(), Ordering::Relaxed);
    let direct = shards.iter().map(|shard| Client::connect(shard.address())).collect::<anyhow::Result<_>>()?;
    let mut stage = Stage { weft: Arc::clone(&process), client: Client::connect(weft.address())?, direct };
    stage.client.call(&["CONFIG", "SET", "slowlog-log-slower-than", "3600000000"])?;
    stage.fill(&"x".repeat(VALUE_BYTES))?;
    work(&mut stage)?;
    drop(stage);
    weft.finish()?;
    let of_worker = instructions(path)?.iter().skip(1).sum();
    anyhow::ensure!(of_worker > 0, "callgrind left nothing of the worker");
    Ok(Run { instructions: of_worker, time: started.elapsed() })
}

impl Stage {
    /// Sets every key in order. A set-up that differed from run to run would count as work.
    pub(super) fn fill(&mut self, value: &str) -> anyhow::Result<()> {
        (0..KEYS).try_for_each(|id| {
            wait_until_asleep(&self.weft);
            self.client.call(&["SET", &String::from_utf8_lossy(&keyspace::key(id)), value]).map(drop)
        })
    }

    pub(super) fn load(&mut self, operation: &Operation, placement: &Placement, operations: u64) -> anyhow::Result<()> {
        let mut script = Script::new(operation, VALUE_BYTES, b'x');
        let (mut ids, mut random) = (vec![0; script.key_count()], Random::new(1));
        for _ in 0..operations / operation.pipeline as u64 {
            placement.draw(operation.draw, (0, 1), &mut random, &mut ids);
            script.aim(&ids);
            for hop in &script.hops {
                wait_until_asleep(&self.weft);
                self.client.send(&hop.bytes)?;
                hop.expected.iter().try_for_each(|_| must_succeed(&self.client.receive()?))?;
            }
        }
        Ok(())
    }
}
