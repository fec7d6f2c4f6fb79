//! `make bench NAME=reshard`: how long `weft reshard --add` takes at full load, and what clients notice.
//!
//! Fifty clients send SETs as fast as they are answered, in windows of two seconds. A figure is the median of a phase's windows. The windows
//! have gaps, so one more client asks all the time, for the longest wait. Any error fails the run, and so does a wrong count of keys.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};

use crate::args::ReshardArgs;
use crate::client::Client;
use crate::keyspace::{self, Placement};
use crate::load::{self, Order, Sample};
use crate::machine::Machine;
use crate::process::{Server, free_address};
use crate::target::{self, Site, Target};
use crate::workload::Workload;

/// Measures, and writes the figures.
pub(crate) fn run(args: &ReshardArgs) -> Result<()> {
    let (machine, folder) = (Machine::look(&[Target::Direct, Target::WeftStrict]), tempfile::tempdir()?);
    let (directory, addresses) = (folder.path(), [free_address(), free_address(), free_address(), free_address()]);
    let start = |address| Server::start(&format!("shard-{address}"), target::shard(address, directory)?, address, directory);
    let _shards = addresses.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let site = Site { listen: free_address(), shards: &addresses[..3], is_cluster: false, workers: 2, directory };
    let serve = Target::WeftStrict.proxy(&site)?.context("weft has no command")?;
    let mut reshard = Command::new(serve.get_program());
    reshard.arg("reshard").args(serve.get_args()).arg("--add").arg(format!("new={}", addresses[3]));
    let _weft = Server::start("weft", serve, site.listen, directory)?;
    keyspace::fill(&mut Client::connect(site.listen)?, args.keys, VALUE_BYTES)?;

    let idle = || {
        thread::sleep(Duration::from_secs(15));
        Ok(())
    };
    let order = order(site.listen, args.keys)?;
    let before = phase("before", &order, idle)?;
    let during = phase("during", &order, || reshard.status()?.success().then_some(()).context("the reshard has failed"))?;
    let phases = [before, during, phase("after", &order, idle)?];
    let [all, moved] = [site.listen, addresses[3]].map(|address| Client::connect(address)?.call_as::<u32>(&["DBSIZE"]));
    ensure!(all? == args.keys, "keys are missing, or there twice");
    // One of the new shard's keys is the layout.
    let figures = json!({"machine": machine, "keys": args.keys, "moved": moved? - 1, "phases": phases});
    println!("{:#}", figures["phases"]);
    fs::create_dir_all(&args.out)?;
    Ok(fs::write(args.out.join("reshard.json"), format!("{figures:#}\n"))?)
}

fn order(address: SocketAddr, keys: u32) -> Result<Order> {
    Ok(Order {
        addresses: vec![address],
        operation: Workload::named("set-p1").context("no such workload")?.operation(),
        clients: 50,
        value_bytes: VALUE_BYTES,
        anywhere: true,
        warmup_seconds: 0.05,
        seconds: 2.0,
        placement: Placement::on_one_server(keys.min(WRITTEN_KEYS)),
        proxy_processes: Vec::new(),
        shard_processes: Vec::new(),
        counted_shards: Vec::new(),
        mixed: Vec::new(),
        seed: 0,
    })
}

/// The figures of the clients while `act` runs.
fn phase(name: &str, order: &Order, act: impl FnOnce() -> Result<()>) -> Result<Value> {
    let is_over = AtomicBool::new(false);
    let turns = || (0..).take_while(|turn| *turn == 0 || !is_over.load(Ordering::Relaxed));
    thread::scope(|scope| {
        let load = scope.spawn(|| turns().map(|_| load::once(order)?.map_err(|why| anyhow!(why))).collect::<Result<Vec<Sample>>>());
        let probe = scope.spawn(|| {
            let mut client = Client::connect(order.addresses[0])?;
            turns().try_fold(Duration::ZERO, |longest, turn: u32| {
                thread::sleep(Duration::from_millis(1));
                let start = Instant::now();
                client.call_as::<u32>(&["STRLEN", &turn.to_string()]).map(|_| longest.max(start.elapsed()))
            })
        });
        let start = Instant::now();
        let seconds = act().map(|()| start.elapsed().as_secs_f64());
        is_over.store(true, Ordering::Relaxed);
        let (Ok(samples), Ok(longest)) = (load.join(), probe.join()) else { return Err(anyhow!("a client has died")) };
        let samples = samples?;
        let median = |figure: fn(&Sample) -> f64| {
            let mut all: Vec<f64> = samples.iter().map(figure).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        let (rate, p99_ms) = (median(|one| one.operations as f64 / one.seconds), median(|one| one.p99_us / 1000.0));
        Ok(json!({"name": name, "seconds": seconds?, "rate": rate, "p99_ms": p99_ms, "longest_ms": longest?.as_secs_f64() * 1000.0}))
    })
}

const VALUE_BYTES: usize = 64;

/// The generator gets a list of its keys for each window.
const WRITTEN_KEYS: u32 = 500_000;
