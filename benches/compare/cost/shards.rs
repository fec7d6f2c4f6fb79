//! Counts what one client's operation costs the shards: their instructions, and the bytes that they receive.
//!
//! weft also sends requests as time passes, and a busy machine gives it more time for that. So it works in front of two servers at full
//! speed, while a [tape](super::tape) records its requests. Without those chores, the tape is played to two servers under callgrind.
//! The later deletion of records counts. The build of weft does not matter.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use weft_routing::slot_map::Mode;

use crate::client::Client;
use crate::cost::callgrind::{Callgrind, total};
use crate::cost::relay::Process;
use crate::cost::served::{KEYS, Stage};
use crate::cost::tape::{Player, Recorder};
use crate::cost::traffic::{COUNT, JOB, LIMIT, MGET, ORDER, SANDBOXED_JOB, Traffic, UNORDERED, WEB};
use crate::keyspace::Placement;
use crate::operation::Step::{Eval, Exec, Get, MSet, Multi, Set};
use crate::operation::{A, B, CHECKED_TRANSFER, Draw, TRANSFER, WATCH_LOOP};
use crate::process::{Server, free_address};
use crate::target::{self, Site};
use crate::{cluster, records};

/// The name of these counts for `--only`.
pub(crate) const NAME: &str = "shards";

/// What one operation costs all shards together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ShardCost {
    pub(super) name: String,
    pub(super) instructions: u64,
    pub(super) bytes: u64,
}

/// A name, its traffic, and how many operations are counted.
type Row = (&'static str, Traffic, u64);

pub(super) const GET: Traffic = Traffic::drawn(&[&[Get(A)]], Draw::TwoShards);
pub(super) const SET: Traffic = Traffic::drawn(&[&[Set(A)]], Draw::TwoShards);

/// The rows that are also counted at one Redis without weft.
const COMMON_ROWS: &[Row] = &[
    ("GET", GET, 500),
    ("SET", SET, 500),
    ("MGET of ten", MGET, 100),
    ("MSET of ten", Traffic::drawn(&[&[MSet(10)]], Draw::Apart(2)), 300),
    ("transfer", Traffic::drawn(TRANSFER, Draw::TwoShards), 300),
    ("limit", LIMIT, 200),
    // Half of these jobs replace an earlier one.
    ("job", JOB, 1_000),
    ("count", COUNT, 200),
    ("GET, pipelined", GET.pipelined(64), 3_200),
    ("SET, pipelined", SET.pipelined(64), 3_200),
    ("limit, pipelined", LIMIT.pipelined(64), 640),
    ("web, pipelined", WEB.pipelined(64), 1_920),
    ("count, pipelined", COUNT.pipelined(64), 640),
    ("transfer, pipelined", Traffic::drawn(TRANSFER, Draw::Apart(2)).pipelined(32), 320),
];

const SHARDED_ROWS: &[Row] = &[
    ("MULTI of two SETs", Traffic::drawn(&[&[Multi, Set(A), Set(B), Exec]], Draw::TwoShards), 300),
    ("MULTI of six commands", ORDER, 300),
    ("transfer on one server", Traffic::drawn(TRANSFER, Draw::SameShard), 300),
    ("transfer with conditions", Traffic::drawn(CHECKED_TRANSFER, Draw::TwoShards), 300),
    ("WATCH loop on one server", Traffic::drawn(WATCH_LOOP, Draw::SameShard), 300),
    ("WATCH loop", Traffic::drawn(WATCH_LOOP, Draw::TwoShards), 300),
    ("script", Traffic::drawn(&[&[Eval]], Draw::TwoShards), 200),
    ("script, pipelined", Traffic::drawn(&[&[Eval]], Draw::Apart(2)).pipelined(16), 320),
    ("job, sandboxed", SANDBOXED_JOB, 1_000),
];

const UNORDERED_ROWS: &[Row] = &[
    ("GET, pipelined, unordered", GET.pipelined(64), 3_200),
    ("SET, pipelined, unordered", SET.pipelined(64), 3_200),
    ("limit, pipelined, unordered", LIMIT.pipelined(64), 640),
    ("count, pipelined, unordered", COUNT.pipelined(64), 1_600),
];

/// So many of each operation run before any is counted. They open the connections, and load the scripts.
pub(super) const WARM_UP: u64 = 20;

/// At least so many pipelines do, which also ends a new connection's slow start.
const WARM_UP_PIPELINES: u64 = 4;

/// The scripts of these rows share the runner at first. After so many more calls, each has its own sandbox.
const SANDBOXED_ROWS: [&str; 2] = ["job, sandboxed", "script"];
const RUNNER_CALLS: u64 = 100;

/// Counts each operation at static shards, in a cluster, and at one Redis.
pub(super) fn count_all(callgrind: &Callgrind) -> anyhow::Result<Vec<ShardCost>> {
    // Both threads mostly wait until records are deleted.
    thread::scope(|scope| {
        let in_cluster = scope.spawn(|| count_through_weft(Mode::Cluster, callgrind));
        let mut costs = count_through_weft(Mode::Static, callgrind)?;
        costs.extend(count(Setup::OneRedis, COMMON_ROWS, callgrind)?);
        costs.extend(in_cluster.join().ok().context("counting in a cluster has panicked")??);
        Ok(costs)
    })
}

fn count_through_weft(mode: Mode, callgrind: &Callgrind) -> anyhow::Result<Vec<ShardCost>> {
    let mut costs = count(Setup::Weft(mode, ""), &[COMMON_ROWS, SHARDED_ROWS].concat(), callgrind)?;
    costs.extend(count(Setup::Weft(mode, UNORDERED), UNORDERED_ROWS, callgrind)?);
    Ok(costs)
}

fn count(setup: Setup, rows: &[Row], callgrind: &Callgrind) -> anyhow::Result<Vec<ShardCost>> {
    let mut rig = Rig::start(setup, callgrind)?;
    rig.stage.fill("1000")?;
    let placement = Placement::learn(&mut rig.stage.direct, KEYS)?;
    for (name, traffic, _) in rows {
        traffic.prepare(&mut rig.stage)?;
        traffic.send(&mut rig.stage, &placement, WARM_UP.max(WARM_UP_PIPELINES * traffic.depth))?;
        if SANDBOXED_ROWS.contains(name) {
            traffic.send(&mut rig.stage, &placement, RUNNER_CALLS)?;
        }
    }
    records::wait_until_deleted(&mut rig.stage.direct)?;

    let mut costs = Vec::new();
    for &(name, traffic, times) in rows {
        rig.stage.fill("1000")?;
        costs.push(rig.count(name, times, |stage| traffic.send(stage, &placement, times))?);
    }
    Ok(costs)
}

/// What the client connects to.
#[derive(Clone, Copy)]
pub(super) enum Setup {
    OneRedis,
    /// A weft in front of two servers, with these lines in its configuration.
    Weft(Mode, &'static str),
}

impl Setup {
    fn name(self) -> &'static str {
        match self {
            Self::OneRedis => "one Redis",
            Self::Weft(Mode::Static, _) => "static",
            Self::Weft(Mode::Cluster, _) => "cluster",
        }
    }

    fn is_cluster(self) -> bool {
        matches!(self, Self::Weft(Mode::Cluster, _))
    }
}

/// The processes of a [`Setup`], and a twin of each server under callgrind.
pub(super) struct Rig {
    pub(super) stage: Stage,
    setup: Setup,
    recorder: Recorder,
    player: Player,
    counted: Vec<Client>,
    _servers: Vec<Server>,
    dumps: TempDir,
    _directory: TempDir,
}

impl Rig {
    pub(super) fn start(setup: Setup, callgrind: &Callgrind) -> anyhow::Result<Self> {
        let (folder, dumps) = (tempfile::Builder::new().prefix("weft-cost").tempdir()?, tempfile::tempdir()?);
        let (directory, is_cluster) = (folder.path(), setup.is_cluster());
        let (live_servers, live) = start("shard", setup, directory, |_, command| command)?;
        let (twins, counted) = start("counted", setup, directory, |name, command| callgrind.server(&command, &dumps.path().join(name)))?;
        let (recorder, player) = (Recorder::start(&live_servers)?, Player::new(counted.clone()));
        if is_cluster {
            cluster::form(&live, &recorder.addresses)?;
            cluster::form(&counted, &counted)?;
        }
        let mut servers = Vec::new();
        let mut front = recorder.addresses[0];
        if let Setup::Weft(_, settings) = setup {
            front = free_address();
            let site = Site { listen: front, shards: &recorder.addresses, is_cluster, workers: 1, directory };
            servers.push(Server::start("weft", target::quiet_weft(&site, settings)?, front, directory)?);
        }
        let connect = |servers: &[SocketAddr]| servers.iter().copied().map(Client::connect).collect::<anyhow::Result<Vec<_>>>();
        let stage = Stage { weft: Process::default(), client: Client::connect(front)?, direct: connect(&live)? };
        servers.extend(twins);
        servers.extend(live_servers);
        Ok(Self { stage, setup, recorder, player, counted: connect(&counted)?, _servers: servers, dumps, _directory: folder })
    }

    /// The cost of an operation that `work` repeats so many `times`. What was sent before does not count.
    pub(super) fn count(
        &mut self,
        name: &str,
        times: u64,
        work: impl FnOnce(&mut Stage) -> anyhow::Result<()>,
    ) -> anyhow::Result<ShardCost> {
        let name = format!("{name}, {}", self.setup.name());
        let set_up = self.recorder.take();
        work(&mut self.stage).with_context(|| format!("recording {name}"))?;
        records::wait_until_deleted(&mut self.stage.direct)?;
        let work = self.recorder.take_work();
        self.player.play(&set_up)?;
        // Otherwise a row would pay for collecting the Lua garbage of the row before it.
        for server in &mut self.counted {
            server.call(&["EVAL", "collectgarbage()", "0"])?;
        }
        spent(&mut self.counted, self.dumps.path())?;
        let bytes = self.player.play(&work)? / times;
        let instructions = spent(&mut self.counted, self.dumps.path())? / times;
        ensure!(contents(&mut self.counted)? == contents(&mut self.stage.direct)?, "the tape of {name} has had another effect than weft");
        eprintln!("{name:<40}{instructions:>10} instructions{bytes:>8} bytes at the shards");
        Ok(ShardCost { name, instructions, bytes })
    }
}

/// Starts the servers of `setup`, each by the command that `wrap` makes of its name and its own command.
fn start(
    role: &str,
    setup: Setup,
    directory: &Path,
    wrap: impl Fn(&str, Command) -> Command,
) -> anyhow::Result<(Vec<Server>, Vec<SocketAddr>)> {
    let start = |number| {
        let (name, address) = (format!("{role}-{number}"), free_address());
        let mut command = if setup.is_cluster() { cluster::node(address, directory)? } else { target::shard(address, directory)? };
        // Which commands a server logs as slow depends on the machine.
        command.args(["--slowlog-log-slower-than", "-1"]);
        Ok((Server::start(&name, wrap(&name, command), address, directory)?, address))
    };
    let count = if matches!(setup, Setup::OneRedis) { 1 } else { 2 };
    (0..count).map(start).collect()
}

/// The instructions of `servers` since the last call. callgrind writes its files into `dumps`.
fn spent(servers: &mut [Client], dumps: &Path) -> anyhow::Result<u64> {
    servers.iter_mut().try_for_each(|server| server.call(&["LASTSAVE"]).map(drop))?;
    let mut instructions = 0;
    for file in fs::read_dir(dumps)? {
        let path = file?.path();
        instructions += total(&fs::read_to_string(&path)?).unwrap_or(0);
        fs::remove_file(path)?;
    }
    ensure!(instructions > 0, "callgrind has counted nothing: it needs a redis-server that names its functions");
    Ok(instructions)
}

/// The clients' strings at `servers` with their values, and the number of records.
fn contents(servers: &mut [Client]) -> anyhow::Result<(BTreeMap<String, redis::Value>, usize)> {
    let mut values = BTreeMap::new();
    for server in &mut *servers {
        let keys: Vec<String> = server.call_as(&["KEYS", "[^_]*"])?;
        let requests = Vec::from_iter(keys.iter().flat_map(|key| redis::cmd("MGET").arg(key).get_packed_command()));
        server.send(&requests)?;
        for key in keys {
            values.insert(key, server.receive()?);
        }
    }
    Ok((values, records::count(servers)?))
}
