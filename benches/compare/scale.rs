//! `make scale`: whether time and memory grow in proportion to the work, and whether other clients wait meanwhile.
//!
//! Each kind of [`work`] runs at its usual size, at ten times and at a hundred times that size. A plain server does it, then weft before
//! three static shards, then weft before a cluster of three. The point is how a row grows compared with the server's row. The figures
//! themselves are those of one client that waits for each reply.
//!
//! - *time*: from the first byte of the requests to the last byte of the replies; the median of some rounds.
//! - *memory*: the peak memory meanwhile (`VmHWM`, reset before each size), of weft and of its largest shard. Each kind of work has a new
//!   process.
//! - *others*: the longest latency of a PING or a GET of another client meanwhile; the median of the rounds. weft has one worker, so that
//!   no client can run on another one.
//! - *shards*: the same for clients that ask each shard directly. So much of the others' wait is the shards' own work.
//! - *CPU*: the servers' CPU time meanwhile, with that for the other clients. Behind weft, also as a multiple of the plain server's.

mod site;
mod work;

use std::fs;
use std::net::SocketAddr;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use redis::{Cmd, cmd};
use serde::Serialize;
use serde_json::json;

use crate::args::ScaleArgs;
use crate::client::Client;
use crate::machine::Machine;
use crate::probe::must_succeed;
use crate::procfs;
use crate::scale::site::{Site, Stand};
use crate::target::Target;

pub(crate) use work::WORKS;

/// What the client does at one size.
pub(crate) enum Act {
    /// Requests that are all written before the first reply is read.
    Commands(Vec<Cmd>),
    /// A request with this many replies.
    Subscription(Cmd, usize),
    /// This many clients read the first key at once.
    Readers(usize),
    /// This many clients wait for a list each, and all are served.
    Blocked(usize),
}

/// The figures of one size.
#[derive(Clone, Copy, Debug, Serialize)]
struct Figures {
    time_ms: f64,
    memory_mb: f64,
    /// The memory of the largest shard behind a proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    shard_memory_mb: Option<f64>,
    others_waited_ms: f64,
    shards_took_ms: f64,
    servers_cpu_ms: f64,
}

/// Measures the selected kinds of work and writes the figures.
pub(crate) fn run(args: &ScaleArgs) -> anyhow::Result<()> {
    let machine = Machine::look(&[Target::Direct, Target::WeftStrict]);
    let mut rows = Vec::new();
    let works: Vec<_> = WORKS.iter().filter(|work| args.only.is_empty() || args.only.iter().any(|name| name == work.name)).collect();
    let mut outcomes = vec![Vec::new(); works.len()];
    let mut direct = vec![Vec::new(); works.len()];
    for stand in Stand::ALL {
        let site = Site::start(stand).with_context(|| format!("starting {}", stand.name()))?;
        for ((work, outcomes), direct) in works.iter().zip(&mut outcomes).zip(&mut direct) {
            let figures = measure(&site, work, args.rounds);
            report(work, stand, &figures, direct);
            if let (Stand::Server, Ok(figures)) = (stand, &figures) {
                direct.clone_from(figures);
            }
            outcomes.push(match figures {
                Ok(figures) => json!({"stand": stand.name(), "figures": figures}),
                Err(error) => json!({"stand": stand.name(), "failed": format!("{error:#}")}),
            });
        }
    }
    for (work, outcomes) in works.iter().zip(outcomes) {
        rows.push(json!({"name": work.name, "title": work.title, "sizes": work.sizes, "outcomes": outcomes}));
    }
    let path = args.out.join("scale.json");
    if args.only.is_empty() {
        fs::create_dir_all(&args.out)?;
        fs::write(&path, serde_json::to_string_pretty(&json!({"machine": machine, "rounds": args.rounds, "rows": rows}))? + "\n")?;
        eprintln!("written to {}", path.display());
    }
    Ok(())
}

/// Measures one kind of work at all its sizes, in a new process.
fn measure(site: &Site, work: &work::Work, rounds: usize) -> anyhow::Result<Vec<Figures>> {
    let server = site.serve()?;
    let is_purge = work.name == work::PURGE;
    let second = if is_purge { site.serve_again()? } else { None };
    let servers = if site.shard_processes.is_empty() { vec![server.process] } else { site.shard_processes.clone() };
    let at_size = |&size: &usize| -> anyhow::Result<Figures> {
        procfs::forget_peak(server.process)?;
        site.shard_processes.iter().try_for_each(|shard| procfs::forget_peak(*shard))?;
        let mut taken = Vec::new();
        for _ in 0..rounds {
            let mut client = Client::connect_patiently(server.address, PATIENCE)?;
            carry_out(server.address, &mut client, Act::Commands((work.fill)(size))).context("before it")?;
            let mut act = || carry_out(server.address, &mut client, (work.act)(size));
            let cpu_before = procfs::cpu_time(&servers)?;
            let [time, others, shards] = others_waiting(server.address, &site.shard_addresses(), || {
                if is_purge { beside_reader(second.as_ref().unwrap_or(&server).address, act) } else { act() }
            })?;
            taken.push([time, others, shards, procfs::cpu_time(&servers)? - cpu_before]);
            ensure!(!is_purge || client.call_as::<usize>(&["DBSIZE"])? == 0, "the purge has left keys");
        }
        let median = |figure: usize| {
            let mut all: Vec<Duration> = taken.iter().map(|figures| figures[figure]).collect();
            all.sort_unstable();
            all[all.len() / 2].as_secs_f64() * 1000.0
        };
        let [time_ms, others_waited_ms, shards_took_ms, servers_cpu_ms] = [0, 1, 2, 3].map(median);
        let shard_memory_mb = site.shard_processes.iter().map(|shard| peak_mb(*shard)).collect::<anyhow::Result<Vec<_>>>()?;
        Ok(Figures {
            time_ms,
            memory_mb: peak_mb(server.process)?,
            shard_memory_mb: shard_memory_mb.into_iter().reduce(f64::max),
            others_waited_ms,
            shards_took_ms,
            servers_cpu_ms,
        })
    };
    work.sizes.iter().map(|size| at_size(size).with_context(|| format!("at {size}"))).collect()
}

/// Runs `act` while a client of `address` reads the keys of the work.
fn beside_reader(address: SocketAddr, act: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut client = Client::connect_patiently(address, PATIENCE)?;
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for number in (0..KEYS_ASKED).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                client.send(&cmd("GET").arg(work::key(number)).get_packed_command())?;
                // The reader may run into its time-out, because its key stays locked until the work ends.
                client.skip()?;
                thread::sleep(PAUSE);
            }
            anyhow::Ok(())
        });
        let acted = act();
        is_over.store(true, Ordering::Relaxed);
        acted.and(reader.join().map_err(|_| anyhow::anyhow!("the reader has died"))?)
    })
}

fn peak_mb(process: u32) -> anyhow::Result<f64> {
    Ok(procfs::peak_memory(process)? as f64 / f64::from(1 << 20))
}

/// Returns how long `act` took, and the longest latencies meanwhile: of other clients, and of clients of the `shards` themselves.
fn others_waiting(address: SocketAddr, shards: &[SocketAddr], act: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<[Duration; 3]> {
    let asked: Vec<_> = [(address, "PING"), (address, "GET")].into_iter().chain(shards.iter().map(|shard| (*shard, "PING"))).collect();
    let (is_ready, is_over) = (Barrier::new(1 + asked.len()), AtomicBool::new(false));
    thread::scope(|scope| {
        let others: Vec<_> = asked.iter().map(|(at, word)| scope.spawn(|| keep_asking(*at, &[word], &is_ready, &is_over))).collect();
        is_ready.wait();
        let began = Instant::now();
        let acted = act();
        let took = began.elapsed();
        is_over.store(true, Ordering::Relaxed);
        let waits = others.into_iter().map(|other| other.join().map_err(|_| anyhow::anyhow!("a client that asks has died"))?);
        let waits = waits.collect::<anyhow::Result<Vec<_>>>()?;
        let longest = |waits: &[Duration]| waits.iter().copied().max().unwrap_or_default();
        acted.map(|()| [took, longest(&waits[..2]), longest(&waits[2..])])
    })
}

/// Returns the longest latency of `words`. A GET asks for one key after the other, so that it reaches every shard.
fn keep_asking(address: SocketAddr, words: &[&str], is_ready: &Barrier, is_over: &AtomicBool) -> anyhow::Result<Duration> {
    let connected = Client::connect_patiently(address, PATIENCE);
    let ask = |client: &mut Client, number: usize| {
        let key = format!("other:{}", number % KEYS_ASKED);
        let words: Vec<&str> = words.iter().copied().chain((words == ["GET"]).then_some(key.as_str())).collect();
        let began = Instant::now();
        client.call(&words).context("another client").map(|_| began.elapsed())
    };
    // The first requests open the connections to the shards.
    let begun = connected.and_then(|mut client| (0..KEYS_ASKED).try_for_each(|number| ask(&mut client, number).map(drop)).map(|()| client));
    is_ready.wait();
    let (mut client, mut longest) = (begun?, Duration::ZERO);
    for number in 0.. {
        longest = longest.max(ask(&mut client, number)?);
        if is_over.load(Ordering::Relaxed) {
            break;
        }
        thread::sleep(PAUSE);
    }
    Ok(longest)
}

fn carry_out(address: SocketAddr, client: &mut Client, act: Act) -> anyhow::Result<()> {
    match act {
        Act::Commands(commands) => {
            client.send(&commands.iter().flat_map(Cmd::get_packed_command).collect::<Vec<u8>>())?;
            commands.iter().try_for_each(|_| must_succeed(&client.receive()?))
        }
        Act::Subscription(command, replies) => {
            client.send(&command.get_packed_command())?;
            (0..replies).try_for_each(|_| client.receive().map(drop))
        }
        Act::Readers(count) => {
            let mut readers = (0..count).map(|_| Client::connect_patiently(address, PATIENCE)).collect::<anyhow::Result<Vec<_>>>()?;
            readers.iter_mut().try_for_each(|client| client.send(&cmd("GET").arg(work::key(0)).get_packed_command()))?;
            readers.iter_mut().try_for_each(|client| client.receive().map(drop))
        }
        Act::Blocked(count) => {
            let mut waiting = (0..count).map(|_| Client::connect_patiently(address, PATIENCE)).collect::<anyhow::Result<Vec<_>>>()?;
            for (number, client) in waiting.iter_mut().enumerate() {
                client.send(&cmd("BLPOP").arg(work::key(number)).arg(0).get_packed_command())?;
            }
            let push = |number| cmd("RPUSH").arg(work::key(number)).arg(number).get_packed_command();
            client.send(&(0..count).flat_map(push).collect::<Vec<u8>>())?;
            (0..count).try_for_each(|_| client.receive().map(drop))?;
            waiting.iter_mut().try_for_each(|client| client.receive().map(drop))
        }
    }
}

fn report(work: &work::Work, stand: Stand, figures: &anyhow::Result<Vec<Figures>>, direct: &[Figures]) {
    let figures = match figures {
        Ok(figures) => figures,
        Err(error) => return eprintln!("{:<12}{:<9}{error:#}", work.name, stand.name()),
    };
    for (at, (size, of)) in work.sizes.iter().zip(figures).enumerate() {
        let multiple = direct.get(at).map_or(String::new(), |direct| format!(" ({:.0} x)", of.servers_cpu_ms / direct.servers_cpu_ms));
        let shard = of.shard_memory_mb.map_or(String::new(), |memory| format!(", shard {memory:.0} MB"));
        eprintln!(
            "{:<12}{:<9}{size:>6}: {:>9.1} ms, {:.0} MB{shard}, others waited {:.1} ms, {:.1} at the shards, CPU {:.1} ms{multiple}",
            work.name,
            stand.name(),
            of.time_ms,
            of.memory_mb,
            of.others_waited_ms,
            of.shards_took_ms,
            of.servers_cpu_ms
        );
    }
}

/// The time-out of a measured request.
const PATIENCE: Duration = Duration::from_secs(60);
/// Enough keys for every shard to have some.
const KEYS_ASKED: usize = 32;
/// The pause between two requests of the clients that measure latency.
const PAUSE: Duration = Duration::from_micros(500);
