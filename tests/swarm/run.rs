//! The life of one world: it starts, plays rounds until it has a finding or has had each of its events, and is swept.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::swarm::events::Conductor;
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::leavers;
use crate::swarm::rig::Rig;
use crate::swarm::stage::Stage;
use crate::swarm::tally::{Count, Tally};
use crate::swarm::world::{Event, Feature, World};
use crate::swarm::{fates, herds, histories, marks, orders, seekers, splits, workers};

/// How long a world plays.
#[derive(Clone, Copy)]
pub(crate) enum Length {
    Usual,
    /// The same, and until a history has each kind of operation or a replica was elected, for a few minutes at most.
    Thorough,
    /// For up to `time`, from the round `first` on. Every third round is that one again.
    UntilItFails {
        first: usize,
        time: Duration,
    },
}

/// Runs `world`. The findings are those of one round, likely causes first.
pub(crate) fn run(world: &World, length: Length) -> (Tally, Vec<Finding>) {
    let mut tally = Tally::default();
    tally.count(Count::Worlds, 1);
    let findings = catching(Kind::Rig, || live(world, length, &mut tally)).and_then(|findings| findings);
    (tally, findings.unwrap_or_else(|finding| vec![finding]))
}

fn live(world: &World, length: Length, tally: &mut Tally) -> Result<Vec<Finding>, Finding> {
    let mut rig = Rig::start(world)?;
    let has_own_clients =
        world.has_any(&[Feature::Histories, Feature::Seekers, Feature::EarlyClose, Feature::Fates, Feature::Splits]) || world.has_marks();
    let mut programs = if has_own_clients { None } else { Some(orders::Programs::start(world, &mut rig)?) };
    let rounds = if world.has(Feature::Fates) { fates::ROUNDS } else { world.events().len() };
    let began = Instant::now();
    for turn in 0.. {
        let has_worked = tally.of(Count::Operations) >= OPERATIONS || began.elapsed() > 6 * PLAY;
        let has_played = began.elapsed() > PLAY && turn >= rounds && has_worked;
        let is_rich = tally.has_each_operation() || tally.of(Count::Elections) > 0 || tally.of(Count::ForcedFailovers) > 0;
        let number = match length {
            Length::Usual if has_played => break,
            Length::Thorough if has_played && (is_rich || began.elapsed() > 80 * PLAY) => break,
            Length::Usual | Length::Thorough => turn,
            Length::UntilItFails { time, .. } if began.elapsed() > time => break,
            Length::UntilItFails { first, .. } => first + if turn % 3 == 0 { 0 } else { turn },
        };
        let stage = Stage::new(world, number, rig.proxies.addresses());
        let findings = round(&mut rig, stage, programs.as_mut(), tally);
        if !findings.is_empty() {
            return Ok(findings);
        }
    }
    // The sweep replaces the wefts.
    let logs = rig.proxies.logs();
    rig.sweep().map_err(|mut finding| {
        finding.evidence += &format!("\nthe logs:\n{logs}the sweeper's:\n{}", rig.proxies.logs());
        finding
    })?;
    rig.proxies.check()?;
    tally.ways = std::mem::take(&mut rig.proxies.ways);
    Ok(Vec::new())
}

/// Clients work while an event happens, and then the checks run.
fn round<'w>(rig: &mut Rig<'w>, stage: Stage<'w>, programs: Option<&mut orders::Programs<'_>>, tally: &mut Tally) -> Vec<Finding> {
    let timeline = match programs {
        Some(programs) => {
            let (record, timeline) = perform(rig, &stage, tally, || programs.play(&stage));
            check(&stage, || programs.judge(record?, &stage, rig, tally).err());
            timeline
        }
        None if stage.world.has_marks() => {
            let tags = marks::tags(rig);
            let (sent, timeline) = perform(rig, &stage, tally, || marks::play(&stage, &tags));
            check(&stage, || marks::judge(&sent?, &stage, rig, tally).err());
            timeline
        }
        None if stage.world.has(Feature::Seekers) => {
            let (records, timeline) = perform(rig, &stage, tally, || {
                std::thread::scope(|scope| {
                    let worker = scope.spawn(|| workers::play(&stage));
                    (seekers::play(&stage), worker.join().expect("a client does not fail"))
                })
            });
            let (sought, worked) = records.unzip();
            check(&stage, || seekers::judge(&sought?, &stage, rig, tally).err());
            check(&stage, || workers::judge(&worked?, &stage, tally).err());
            timeline
        }
        None if stage.world.has(Feature::EarlyClose) => {
            let (record, timeline) = perform(rig, &stage, tally, || leavers::play(&stage));
            check(&stage, || leavers::judge(&record?, &stage, rig, tally).err());
            timeline
        }
        None if stage.world.has(Feature::Splits) => {
            let (writes, timeline) = perform(rig, &stage, tally, || splits::play(&stage));
            check(&stage, || splits::judge(&writes?, &stage, rig, tally).err());
            timeline
        }
        None if stage.world.has(Feature::Fates) => {
            check(&stage, || fates::play(&stage, rig, tally).err());
            Vec::new()
        }
        None => {
            let (record, timeline) = perform(rig, &stage, tally, || histories::play(&stage));
            check(&stage, || histories::judge(record?, rig, tally).err());
            timeline
        }
    };
    tally.count(Count::Prompt, stage.prompt.load(Ordering::Relaxed) as usize);
    tally.count(Count::Elections, std::mem::take(&mut rig.servers.elections));
    tally.count(Count::ForcedFailovers, std::mem::take(&mut rig.servers.forced_failovers));
    let (number, mut findings) = (stage.round, stage.into_findings());
    if findings.first().is_some_and(|first| first.kind == Kind::Rig) {
        // What is still broken then is no fault of weft's.
        findings.truncate(1);
    }
    findings.extend(rig.proxies.check().err());
    findings.sort_by_key(|finding| finding.kind);
    for finding in &mut findings {
        finding.round = number;
        finding.evidence += &format!("\nthe events of the round:\n{}\nthe logs:\n{}", timeline.join("\n"), rig.proxies.logs());
        finding.evidence += &rig.servers.logs();
    }
    findings
}

/// Runs `clients` beside the round's event. Returns their record, and the timeline of the event.
fn perform<'w, T: Send>(
    rig: &mut Rig<'w>,
    stage: &Stage<'w>,
    tally: &mut Tally,
    clients: impl FnOnce() -> T + Send,
) -> (Option<T>, Vec<String>) {
    std::thread::scope(|scope| {
        let clients = scope.spawn(|| catching(Kind::Rig, clients).map_err(|finding| stage.report(finding)).ok());
        let herds = scope.spawn(|| catching(Kind::Rig, || herds::play(stage)).map_err(|finding| stage.report(finding)));
        let mut conductor = Conductor::new(rig, stage);
        check(stage, || event_of(stage.world, stage.round).and_then(|event| conductor.scenes(event).err()));
        let (happened, timeline) = (std::mem::take(&mut conductor.happened), std::mem::take(&mut conductor.timeline));
        drop(conductor);
        stage.end();
        let record = clients.join().expect("their panic is caught");
        tally.count(Count::InHerds, herds.join().expect("their panic is caught").unwrap_or(0));
        happened.into_iter().for_each(|event| tally.note_event(event, stage.longest_ms.load(Ordering::Relaxed)));
        (record, timeline)
    })
}

/// Reports the finding or the panic of `work`. Skips it if the round has a finding already.
fn check(stage: &Stage<'_>, work: impl FnOnce() -> Option<Finding>) {
    if !stage.is_spoilt() {
        catching(Kind::Rig, work).unwrap_or_else(Some).into_iter().for_each(|finding| stage.report(finding));
    }
}

/// The world's events take turns.
fn event_of(world: &World, round: usize) -> Option<Event> {
    let mut events = world.events();
    world.dice("order of events", 0).shuffle(&mut events);
    events.get(round % events.len().max(1)).copied()
}

/// How long a world plays at least, and how many operations it has. So a busy machine takes up to six times as long.
const OPERATIONS: u64 = 500;
const PLAY: Duration = Duration::from_secs(5);
