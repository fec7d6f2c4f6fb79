//! Counts what one client's operation costs the shards: their instructions, and the bytes that they receive.
//!
//! Two servers run under callgrind, which counts only while they serve requests. It leaves out INFO, CLUSTER and KEYS, which weft and this
//! program send as time passes. The later deletion of records counts. weft itself runs at full speed, and its build does not matter.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use weft::topology::Mode;

use crate::client::Client;
use crate::cost::callgrind::{Callgrind, total};
use crate::cost::relay::Process;
use crate::cost::served::{KEYS, Stage};
use crate::keyspace::Placement;
use crate::operation::Step::{Eval, Exec, Get, MGet, MSet, Multi, Set};
use crate::operation::{A, B, Draw, Operation, Step, TRANSFER, WATCH_LOOP};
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
const OPERATIONS: [(&str, &[&[Step]], Draw, u64); 10] = [
    ("GET", &[&[Get(A)]], Draw::TwoShards, 1_000),
    ("SET", &[&[Set(A)]], Draw::TwoShards, 1_000),
    ("MGET of ten", &[&[MGet(10)]], Draw::Apart(2), 300),
    ("MSET of ten", &[&[MSet(10)]], Draw::Apart(2), 300),
    ("MULTI of two SETs", &[&[Multi, Set(A), Set(B), Exec]], Draw::TwoShards, 300),
    ("transfer on one server", TRANSFER, Draw::SameShard, 300),
    ("transfer", TRANSFER, Draw::TwoShards, 300),
    ("WATCH loop on one server", WATCH_LOOP, Draw::SameShard, 300),
    ("WATCH loop", WATCH_LOOP, Draw::TwoShards, 300),
    ("script", &[&[Eval]], Draw::TwoShards, 200),
];

/// weft checks its shards now and then, which would show in a short round. So rounds go on until they have taken this many instructions,
/// and the cheapest counts.
const INSTRUCTIONS_MIN: u64 = 50_000_000;

/// Counts each operation at shards of `mode`.
pub(super) fn count(mode: Mode, callgrind: &Callgrind) -> anyhow::Result<Vec<ShardCost>> {
    let (directory, dumps) = (tempfile::Builder::new().prefix("weft-cost").tempdir()?, tempfile::tempdir()?);
    let (directory, is_cluster) = (directory.path(), mode == Mode::Cluster);
    let server = if is_cluster { cluster::node } else { target::shard };
    let servers = ["shard-0", "shard-1"].map(|name| {
        let address = free_address();
        Server::start(name, callgrind.server(&server(address, directory)?, &dumps.path().join(name)), address, directory)
    });
    let servers = servers.into_iter().collect::<anyhow::Result<Vec<Server>>>()?;
    let addresses = Vec::from_iter(servers.iter().map(Server::address));
    if is_cluster {
        cluster::form(&addresses, &addresses)?;
    }
    let site = Site { listen: free_address(), shards: &addresses, is_cluster, workers: 1, directory };
    let weft = Server::start("weft", target::quiet_weft(&site)?, site.listen, directory)?;
    let direct = addresses.iter().map(|address| Client::connect(*address)).collect::<anyhow::Result<_>>()?;
    let mut stage = Stage { weft: Process::default(), client: Client::connect(weft.address())?, direct };
    stage.fill("1000")?;
    let placement = Placement::learn(&mut stage.direct, KEYS)?;

    let mut run = |hops: &[&[Step]], draw: Draw, times: u64| -> anyhow::Result<[u64; 2]> {
        stage.fill("1000")?;
        spent(&mut stage.direct, dumps.path())?;
        stage.load(&Operation { hops: hops.iter().map(|hop| hop.to_vec()).collect(), pipeline: 1, draw }, &placement, times)?;
        records::wait_until_deleted(&mut stage.direct)?;
        Ok(spent(&mut stage.direct, dumps.path())?.map(|sum| sum / times))
    };
    // The first calls send the script's text to each shard.
    run(&[&[Eval]], Draw::TwoShards, 20)?;
    let mut costs = Vec::new();
    for (name, hops, draw, times) in OPERATIONS {
        let name = format!("{name}, {}", if is_cluster { "cluster" } else { "static" });
        let (mut instructions, mut bytes, mut sum) = (u64::MAX, u64::MAX, 0);
        while sum < INSTRUCTIONS_MIN {
            let round = run(hops, draw, times).with_context(|| format!("counting {name}"))?;
            (instructions, bytes, sum) = (instructions.min(round[0]), bytes.min(round[1]), sum + round[0] * times);
        }
        eprintln!("{name:<36}{instructions:>10} instructions{bytes:>8} bytes at the shards");
        costs.push(ShardCost { name, instructions, bytes });
    }
    Ok(costs)
}

/// The instructions of `servers` since the last call, and the bytes that they have received. callgrind writes its files into `dumps`.
fn spent(servers: &mut [Client], dumps: &Path) -> anyhow::Result<[u64; 2]> {
    let (mut instructions, mut bytes) = (0_u64, 0_u64);
    for server in servers {
        let stats: String = server.call_as(&["INFO", "stats"])?;
        bytes +=
            stats.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:")).context("INFO lacks a field")?.parse::<u64>()?;
        server.call(&["CONFIG", "RESETSTAT"])?;
        server.call(&["LASTSAVE"])?;
    }
    for file in fs::read_dir(dumps)? {
        let path = file?.path();
        instructions += total(&fs::read_to_string(&path)?).unwrap_or(0);
        fs::remove_file(path)?;
    }
    ensure!(instructions > 0, "callgrind has counted nothing: it needs a redis-server that names its functions");
    Ok([instructions, bytes])
}
