//! Herds: more clients at once than a weft has room for in a pool, a queue or its memory budget. Each must be served.
//!
//! A herd comes beside the clients of a round. It uses keys that never exist, so the other checks need not know of it, and each of its replies
//! is known beforehand. Such a world has small pools, so that a small herd exceeds them.

use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;

use crate::support::{Args as _, Reply};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::orders::is_starved;
use crate::swarm::stage::Stage;
use crate::swarm::told;
use crate::swarm::world::Feature::{Congestion, LargeValues, ManyKeys, Stampedes};
use crate::swarm::world::World;

/// What the clients of a herd all need at once.
#[derive(Clone, Copy, Debug)]
enum Want {
    /// Leased connections at all shards.
    Leases,
    /// Several at each shard, a turn among the large snapshots, and memory.
    LargeSnapshots,
    /// A new connection each.
    Watches,
    /// Permits for transactions, on keys of their own.
    Permits,
    /// The latches of the same keys.
    Latches,
    /// The answers of all shards about their keys.
    Surveys,
}

/// A command of a herd's client.
struct Call {
    command: String,
    /// `None` if any reply but an error will do.
    reply: Option<Reply>,
}

/// The settings that make the pools of `world` small.
pub(crate) fn settings(world: &World) -> Vec<(&'static str, u64)> {
    let mut settings = Vec::new();
    if world.has(Stampedes) {
        settings.push(("upstream.leased_connections_max", 4));
        // weft rightly disconnects a client that holds much and does nothing while others wait for memory.
        if !world.has_any(&[LargeValues, Congestion, ManyKeys]) {
            settings.push(("limits.clients_bytes_max", 2 << 20));
        }
    }
    settings
}

/// Sends one herd after the other until the round is over. Returns how many of their clients were served.
pub(crate) fn play(stage: &Stage<'_>) -> usize {
    let mut rng = stage.world.dice("herds", stage.round);
    let mut served = 0;
    for turn in stage.round.. {
        if !stage.world.has(Stampedes) || stage.is_spoilt() {
            break;
        }
        served += stampede(stage, WANTS[turn % WANTS.len()], &mut rng);
        if stage.is_over() {
            break;
        }
        sleep(PAUSE);
    }
    served
}

fn stampede(stage: &Stage<'_>, want: Want, rng: &mut Rng) -> usize {
    let weft_index = rng.usize(..stage.world.wefts());
    let count = if matches!(want, Want::LargeSnapshots) { LARGE_CLIENTS } else { CLIENTS };
    let mut lines = Vec::from_iter((0..count).map_while(|_| stage.connect(weft_index, &["PING"])));
    let programs = Vec::from_iter((0..lines.len()).map(|client| calls(want, client, rng)));
    let pipelines = Vec::from_iter(programs.iter().map(|calls| Vec::from_iter(calls.iter().map(|call| call.command.args()))));
    for (line, pipeline) in lines.iter_mut().zip(&pipelines) {
        line.send(pipeline);
    }
    let mut served = 0;
    for (line, calls) in lines.iter_mut().zip(&programs) {
        let mut is_served = true;
        for call in calls {
            let name = call.command.split(' ').next().unwrap_or_default();
            let Some((reply, _)) = line.receive(name) else { return served };
            is_served &= !matches!(reply, Reply::Error(_));
            if let Some(kind) = fault(stage.world, call, &reply) {
                stage.report(Finding::new(kind, format!("{name} in a herd"), format!("{want:?} at weft {weft_index}: {reply:?}")));
                return served;
            }
        }
        served += usize::from(is_served);
    }
    served
}

fn calls(want: Want, client: usize, rng: &mut Rng) -> Vec<Call> {
    let keys = |owner: usize, count: usize| Vec::from_iter((0..count).map(|key| format!("herd:{owner}:{key}"))).join(" ");
    let mget = |count: usize| Call { command: format!("MGET {}", keys(client, count)), reply: Some(Reply::Array(vec![Reply::Nil; count])) };
    let del = |owner: usize| Call { command: format!("DEL {}", keys(owner, 4)), reply: Some(0.into()) };
    let ok = |command: String| Call { command, reply: Some(Reply::ok()) };
    match want {
        // Few keys share a snapshot with others.
        Want::Leases => vec![mget(if rng.bool() { 4 } else { 65 })],
        Want::LargeSnapshots => vec![mget(450)],
        Want::Watches => vec![ok(format!("WATCH {}", keys(client, 3))), ok("UNWATCH".to_owned())],
        Want::Permits => vec![del(client)],
        Want::Latches => vec![del(0)],
        Want::Surveys => vec![Call { command: rng.choice(["INFO", "DBSIZE", "SCAN 0"]).unwrap().to_owned(), reply: None }],
    }
}

/// What is wrong with `reply`. Errors have the same reasons as for the other clients.
fn fault(world: &World, call: &Call, reply: &Reply) -> Option<Kind> {
    match reply {
        Reply::Error(text) if told::outcome(text).is_some() => (world.is_calm() && !is_starved()).then_some(Kind::Unprovoked),
        Reply::Error(text) => (!told::is_refusal(text, world)).then_some(Kind::Unexplained),
        _ => call.reply.as_ref().is_some_and(|expected| expected != reply).then_some(Kind::Unexplained),
    }
}

const WANTS: [Want; 6] = [Want::Leases, Want::LargeSnapshots, Want::Watches, Want::Permits, Want::Latches, Want::Surveys];

/// Each of two workers gets more than the 16 connections that it makes at once.
const CLIENTS: usize = 48;

/// Together they claim more than the budget.
const LARGE_CLIENTS: usize = 12;

/// The other clients have the weft to themselves between two herds.
const PAUSE: Duration = Duration::from_millis(200);
