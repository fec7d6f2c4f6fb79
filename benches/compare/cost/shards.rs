//! Counts what one client's operation costs the shards: their instructions, and the bytes that they receive.
//!
//! weft also sends requests as time passes, and a busy machine gives it more time for that. So it works in front of two servers at full
//! speed, while a [tape](super::tape) records its requests. Without those chores, the tape is played to two servers under callgrind.
//! The later deletion of records counts. The build of weft does not matter.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use weft_shards::topology::Mode;

use crate::client::Client;
use crate::cost::callgrind::{Callgrind, total};
use crate::cost::relay::Process;
use crate::cost::served::{KEYS, Stage};
use crate::cost::tape::{Player, Recorder};
use crate::keyspace::Placement;
use crate::load::script::JOB;
use crate::operation::Step::{Eval, Exec, Get, MGet, MSet, Multi, Set};
use crate::operation::{A, B, CHECKED_TRANSFER, Draw, Operation, Step, TRANSFER, WATCH_LOOP};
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

/// The operations, each with how often it is repeated.
const OPERATIONS: [(&str, &[&[Step]], Draw, u64); 11] = [
    ("GET", &[&[Get(A)]], Draw::TwoShards, 1_000),
    ("SET", &[&[Set(A)]], Draw::TwoShards, 1_000),
    ("MGET of ten", &[&[MGet(10)]], Draw::Apart(2), 300),
    ("MSET of ten", &[&[MSet(10)]], Draw::Apart(2), 300),
    ("MULTI of two SETs", &[&[Multi, Set(A), Set(B), Exec]], Draw::TwoShards, 300),
    ("transfer on one server", TRANSFER, Draw::SameShard, 300),
    ("transfer", TRANSFER, Draw::TwoShards, 300),
    ("transfer with conditions", CHECKED_TRANSFER, Draw::TwoShards, 300),
    ("WATCH loop on one server", WATCH_LOOP, Draw::SameShard, 300),
    ("WATCH loop", WATCH_LOOP, Draw::TwoShards, 300),
    ("script", &[&[Eval]], Draw::TwoShards, 200),
];

/// So many of each operation run before any is counted. They open the connections, and load the scripts.
pub(super) const WARM_UP: u64 = 20;

/// Counts each operation at static shards, and in a cluster.
pub(super) fn count_all(callgrind: &Callgrind) -> anyhow::Result<Vec<ShardCost>> {
    Ok([count(Mode::Static, callgrind)?, count(Mode::Cluster, callgrind)?].concat())
}

fn count(mode: Mode, callgrind: &Callgrind) -> anyhow::Result<Vec<ShardCost>> {
    let mut rig = Rig::start(mode, callgrind)?;
    rig.stage.fill("1000")?;
    let placement = Placement::learn(&mut rig.stage.direct, KEYS)?;
    for (_, hops, draw, _) in OPERATIONS {
        rig.stage.fill("1000")?;
        rig.stage.load(&Operation::new(hops, draw), &placement, WARM_UP)?;
    }
    records::wait_until_deleted(&mut rig.stage.direct)?;

    let mut costs = Vec::new();
    for (name, hops, draw, times) in OPERATIONS {
        rig.stage.fill("1000")?;
        costs.push(rig.count(name, times, |stage| stage.load(&Operation::new(hops, draw), &placement, times))?);
    }
    for script in &SCRIPTS {
        let digest: String = rig.stage.client.call_as(&["SCRIPT", "LOAD", script.text])?;
        script.repeat(&mut rig.stage.client, &digest, WARM_UP)?;
        costs.push(rig.count(script.name, SCRIPT_CALLS, |stage| script.repeat(&mut stage.client, &digest, SCRIPT_CALLS))?);
    }
    Ok(costs)
}

/// A script that stays on its shard.
struct LocalScript {
    name: &'static str,
    text: &'static str,
    /// What follows the digest in EVALSHA. `#` stands for one of ten numbers.
    arguments: &'static str,
}

impl LocalScript {
    fn repeat(&self, client: &mut Client, digest: &str, times: u64) -> anyhow::Result<()> {
        for call in 0..times {
            let request = format!("EVALSHA {digest} {}", self.arguments.replace('#', &(call % 10).to_string()));
            client.call_as::<i64>(&Vec::from_iter(request.split(' ')))?;
        }
        Ok(())
    }
}

/// A rate limiter, and a queue that makes the name of a job's key.
const SCRIPTS: [LocalScript; 2] = [
    LocalScript {
        name: "limit",
        text: "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], 3600000) end return n",
        arguments: "1 key:hits:#",
    },
    LocalScript { name: "job", text: JOB, arguments: "3 key:{#}:id key:{#}:wait key:{#}:due key:{#}: mail" },
];

/// Enough that half of the jobs replace an earlier one.
const SCRIPT_CALLS: u64 = 1_000;

/// A weft in front of two servers, and their twins under callgrind.
pub(super) struct Rig {
    pub(super) stage: Stage,
    mode: Mode,
    recorder: Recorder,
    player: Player,
    counted: Vec<Client>,
    _servers: Vec<Server>,
    dumps: TempDir,
    _directory: TempDir,
}

impl Rig {
    pub(super) fn start(mode: Mode, callgrind: &Callgrind) -> anyhow::Result<Self> {
        let (folder, dumps) = (tempfile::Builder::new().prefix("weft-cost").tempdir()?, tempfile::tempdir()?);
        let (directory, is_cluster) = (folder.path(), mode == Mode::Cluster);
        let (live_servers, live) = start("shard", mode, directory, |_, command| command)?;
        let (twins, counted) = start("counted", mode, directory, |name, command| callgrind.server(&command, &dumps.path().join(name)))?;
        let (recorder, player) = (Recorder::start(&live)?, Player::new(counted.clone()));
        if is_cluster {
            cluster::form(&live, &recorder.addresses)?;
            cluster::form(&counted, &counted)?;
        }
        let site = Site { listen: free_address(), shards: &recorder.addresses, is_cluster, workers: 1, directory };
        let weft = Server::start("weft", target::quiet_weft(&site)?, site.listen, directory)?;
        let connect = |servers: &[SocketAddr]| servers.iter().copied().map(Client::connect).collect::<anyhow::Result<Vec<_>>>();
        let stage = Stage { weft: Process::default(), client: Client::connect(weft.address())?, direct: connect(&live)? };
        let servers = [weft].into_iter().chain(twins).chain(live_servers).collect();
        Ok(Self { stage, mode, recorder, player, counted: connect(&counted)?, _servers: servers, dumps, _directory: folder })
    }

    /// The cost of an operation that `work` repeats so many `times`. What was sent before does not count.
    pub(super) fn count(
        &mut self,
        name: &str,
        times: u64,
        work: impl FnOnce(&mut Stage) -> anyhow::Result<()>,
    ) -> anyhow::Result<ShardCost> {
        let name = format!("{name}, {}", if self.mode == Mode::Cluster { "cluster" } else { "static" });
        let set_up = self.recorder.take();
        work(&mut self.stage).with_context(|| format!("recording {name}"))?;
        records::wait_until_deleted(&mut self.stage.direct)?;
        let work = self.recorder.take_work();
        self.player.play(&set_up)?;
        spent(&mut self.counted, self.dumps.path())?;
        let bytes = self.player.play(&work)? / times;
        let instructions = spent(&mut self.counted, self.dumps.path())? / times;
        ensure!(contents(&mut self.counted)? == contents(&mut self.stage.direct)?, "the tape of {name} has had another effect than weft");
        eprintln!("{name:<36}{instructions:>10} instructions{bytes:>8} bytes at the shards");
        Ok(ShardCost { name, instructions, bytes })
    }
}

/// Starts two servers, each by the command that `wrap` makes of its name and its own command.
fn start(
    role: &str,
    mode: Mode,
    directory: &Path,
    wrap: impl Fn(&str, Command) -> Command,
) -> anyhow::Result<(Vec<Server>, Vec<SocketAddr>)> {
    let start = |number| {
        let (name, address) = (format!("{role}-{number}"), free_address());
        let mut command = if mode == Mode::Cluster { cluster::node(address, directory)? } else { target::shard(address, directory)? };
        // Which commands a server logs as slow depends on the machine.
        command.args(["--slowlog-log-slower-than", "-1"]);
        Ok((Server::start(&name, wrap(&name, command), address, directory)?, address))
    };
    (0..2).map(start).collect()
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
fn contents(servers: &mut [Client]) -> anyhow::Result<(BTreeMap<String, String>, usize)> {
    let mut values = BTreeMap::new();
    for server in &mut *servers {
        for key in server.call_as::<Vec<String>>(&["KEYS", "[^_]*"])? {
            let [value]: [Option<String>; 1] = server.call_as(&["MGET", &key])?;
            values.insert(key, value.unwrap_or_default());
        }
    }
    Ok((values, records::count(servers)?))
}
