//! Short programs, and the check that some order of their commands on a plain server explains every reply.
//!
//! A few clients [`play`] a random [`program`] with keys of its own. When the round is over, another client reads all of these keys. Each
//! request becomes a [`step`]. Then [`search`] looks for an order of the steps that agrees with real time, and in which a [`plain`] server
//! gives exactly these replies. If there is none, weft has given replies that a single Redis could not give.
//!
//! The order must also keep the [`precedence`] among the requests of each pipeline.

mod account;
mod commands;
mod equivalence;
mod limits;
mod listings;
pub(super) mod normal;
mod plain;
mod play;
mod precedence;
mod program;
mod release;
mod search;
mod step;
mod templates;
mod tests;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use weft_redis::slot::Slot;

use crate::support::Reply;
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::histories::history::Outcome;
use crate::swarm::rig::{Rig, ask};
use crate::swarm::stage::Stage;
use crate::swarm::tally::{Count, Tally};
use crate::swarm::world::Feature::{Congestion, Crowd, InFlight, Scripts, Teams};
use crate::swarm::world::World;
use commands::{LIBRARY, Menu};
use limits::Circumstances;
use plain::Plain;
use play::{Actor, Request, What};
use program::Program;
use search::Verdict;

/// The programs of a world.
pub(crate) struct Programs<'a> {
    world: &'a World,
    menu: Menu,
    plain: Plain,
}

/// What the clients of a round have recorded.
pub(crate) struct Record {
    plays: Vec<(Program, Vec<Request>)>,
    flushes: Vec<Request>,
    /// Keys that exist during the whole round, unless it has a flush.
    bystanders: Vec<Vec<u8>>,
}

impl<'a> Programs<'a> {
    pub(crate) fn start(world: &'a World, rig: &mut Rig<'_>) -> Result<Self, Finding> {
        let mut refusable: BTreeSet<String> = world.denied().map(str::to_uppercase).into_iter().collect();
        for server in rig.servers.shards.servers() {
            let mut client = server.client();
            let is_missing = |name: &&str| client.call(&["COMMAND", "INFO", name]) == Reply::Array(vec![Reply::Nil]);
            refusable.extend(templates::newer_names().filter(is_missing).map(str::to_owned));
        }
        for server in rig.servers.shards.servers().iter().filter(|_| world.has_any(&[Scripts, InFlight])) {
            assert_eq!(ask(server.address(), &["FUNCTION", "LOAD", LIBRARY]), Some("swarm".into()));
        }
        rig.servers.heal();
        Ok(Self { world, menu: Menu::new(world, refusable), plain: Plain::start(world.newest_flavor()) })
    }

    /// Plays one program after the other in each team, until the round's events are over.
    pub(crate) fn play(&self, stage: &Stage<'_>) -> Record {
        let (world, menu, mut rng) = (self.world, &self.menu, self.world.dice("teams", stage.round));
        let is_crowd = world.has(Crowd) && rng.bool();
        let teams = if world.has(Teams) && !is_crowd { rng.usize(2..=10) } else { 1 };
        let (bystanders, is_done) = (listings::write_bystanders(stage), AtomicBool::new(false));
        let team = |team: usize| {
            let (mut rng, mut plays) = (world.dice(&format!("team {team}"), stage.round), Vec::new());
            let mut pipelines = world.dice(&format!("pipelines of team {team}"), stage.round);
            while (plays.is_empty() || !stage.is_over()) && !stage.is_spoilt() {
                let program = if world.has(InFlight) && !is_crowd && team < 3 && pipelines.u8(..4) > 0 {
                    Program::of_pipelines(world, menu, pipelines.fork())
                } else {
                    Program::draw(world, menu, is_crowd, rng.fork())
                };
                let requests = play::play(&program, stage);
                plays.push((program, requests));
                // The pauses grow, so that a long event leaves few programs to judge.
                sleep(Duration::from_millis((2 * teams * (plays.len() - 1)).min(200) as u64));
            }
            plays
        };
        std::thread::scope(|scope| {
            let teams: Vec<_> = (0..teams).map(|number| scope.spawn(move || team(number))).collect();
            if world.has(Congestion) {
                scope.spawn(|| play::congest(stage, &is_done));
            }
            let flushes = play::flush_now_and_then(stage);
            let plays: Vec<_> = teams.into_iter().map(|team| team.join()).collect();
            is_done.store(true, Ordering::Relaxed);
            Record { plays: plays.into_iter().flat_map(|team| team.expect("a team does not fail")).collect(), flushes, bystanders }
        })
    }

    /// Reads the final data, checks each program, and removes its keys.
    pub(crate) fn judge(&mut self, mut record: Record, stage: &Stage<'_>, rig: &mut Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
        for (program, requests) in &mut record.plays {
            requests.extend(play::read_all(program, stage)?);
        }
        if stage.is_spoilt() {
            return Ok(());
        }
        rig.settle()?;
        rig.proxies.check()?;
        let (has_lost_watches, moved) = (rig.proxies.have_lost_watches(), stage.moved.lock().unwrap().clone());
        let circumstances = Circumstances {
            ended: std::time::SystemTime::now(),
            world: self.world,
            refusable: &self.menu.refusable,
            has_lost_watches,
            moved,
            holds: stage.holds.lock().unwrap().clone(),
            restarts: stage.restarts.lock().unwrap().clone(),
        };
        let mut is_certain = true;
        for (program, requests) in &mut record.plays {
            requests.extend(record.flushes.iter().cloned());
            let outcomes: Vec<Outcome> = requests.iter().map(|request| circumstances.outcome(request)).collect();
            is_certain &= !outcomes.contains(&Outcome::Unknown);
            tally.count(Count::Programs, 1);
            tally.count(Count::Operations, requests.len());
            tally.count(Count::Heard, requests.iter().filter(|request| matches!(request.what, What::Heard(_))).count());
            tally.count(Count::Unknown, outcomes.iter().filter(|outcome| **outcome == Outcome::Unknown).count());
            tally.count(
                Count::Unprovoked,
                usize::from(self.world.is_calm() && requests.iter().any(Request::has_met_fault) && !is_starved()),
            );
            let case = step::Case::of(program, requests, &circumstances);
            self.plain.begin(program.resp3);
            match search::explain(&case, &mut self.plain) {
                Verdict::Explained => {}
                Verdict::Unexplained(_) if requests.iter().any(|request| circumstances.needs_its_reply(request)) => {
                    tally.count(Count::GivenUp, 1)
                }
                Verdict::GivenUp => tally.count(Count::GivenUp, 1),
                Verdict::Unexplained(impasse) => return Err(account::finding(case, impasse, requests, &mut self.plain)),
            }
        }
        listings::check(&record, &circumstances, stage, rig, is_certain)?;
        remove_keys(&record, stage, rig, is_certain)
    }
}

/// Whether more than three threads for each core have wanted to run in the last minute. Then a time-out may end without any fault.
pub(super) fn is_starved() -> bool {
    let load = std::fs::read_to_string("/proc/loadavg").ok().and_then(|text| text.split(' ').next()?.parse::<f64>().ok());
    load.is_some_and(|load| load > 3.0 * std::thread::available_parallelism().map_or(1, usize::from) as f64)
}

/// Deletes the keys of a round through weft. Any that a shard still has then were at a place where weft does not look.
///
/// A write of unknown outcome may still come later, so such a round is not checked.
fn remove_keys(record: &Record, stage: &Stage<'_>, rig: &Rig<'_>, is_certain: bool) -> Result<(), Finding> {
    let keys: Vec<&Vec<u8>> = record.plays.iter().flat_map(|(program, _)| &program.keys).chain(&record.bystanders).collect();
    let deletions: Vec<Vec<&[u8]>> = keys.iter().map(|key| vec![b"DEL", &key[..]]).collect();
    Actor::insist(stage, &deletions)?;
    match rig.servers.keys("*").into_iter().find(|(_, name)| is_certain && keys.contains(&name)) {
        Some((shard, name)) => {
            let evidence = format!("{} of slot {} at shard {shard}", name.escape_ascii(), Slot::of(&name));
            Err(Finding::new(Kind::LeftOver, "a client's key", evidence))
        }
        None => Ok(()),
    }
}
