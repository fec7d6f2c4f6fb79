//! `weft migrate` takes the keys to other servers and back. Each order is given once, and has to outlast the other events by itself.

use std::sync::atomic::Ordering;

use weft_shards::topology::layout::{Migration, Phase};

use super::backup::FLAVORS;
use super::command::{await_or_end, succeed};
use super::{Conductor, cue};
use crate::support::{Mode, Operator, PATIENCE, Process, Shards, eventually};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::world::Event::{Flush, ShardRestarted};
use crate::swarm::world::Feature::{Histories, SecondDatabase, With};

/// The processes of one migration.
struct Trip {
    mover: Process,
    is_mover_killed: bool,
    operator: Operator,
    target: Shards,
}

impl Conductor<'_, '_> {
    /// Afterwards the world's own shards serve again.
    pub(super) fn migrate(&mut self) -> Result<(), Finding> {
        let (operator, target) = (self.operator(), self.start_target());
        let named = target.servers().iter().take(if target.mode() == Mode::Cluster { 1 } else { usize::MAX });
        let to = Vec::from_iter(named.map(|server| format!("--to redis://{}", server.address()))).join(" ");
        let mut trip = Trip { mover: self.start_mover(&operator, &to)?, is_mover_killed: false, operator, target };
        self.go_there_and_back(&mut trip).map_err(|mut finding| {
            finding.evidence += &format!("\nthe last mover:\n{}", trip.mover.log());
            finding
        })
    }

    fn go_there_and_back(&mut self, trip: &mut Trip) -> Result<(), Finding> {
        self.disturb(&mut trip.mover)?;
        for (switch, is_switched) in [("--switch", true), ("--back", false)] {
            let asked = self.migration().asked;
            self.order(trip, "--verify", "No key differs", |now| now.asked != asked)?;
            self.cue();
            let words = if is_switched { "Clients work at the target" } else { "Clients work at the source" };
            self.order(trip, switch, words, |now| now.switch.is_some() || now.is_switched == is_switched)?;
            self.await_work()?;
        }
        if self.migration().bypassed > 0 {
            return Err(Finding::new(Kind::Command, "the mover reports writes that bypassed weft", ""));
        }
        succeed(&mut self.begin(&trip.operator, "--finish"), "migrate --finish")?;
        trip.end_mover()
    }

    /// Short programs are compared with a plain server of the world's flavor, so only histories go to another.
    fn start_target(&mut self) -> Shards {
        let world = self.stage.world;
        let flavor = self.rng.choice(FLAVORS).filter(|_| world.has(Histories)).unwrap_or(world.newest_flavor());
        let mode = if self.rng.bool() && !world.has(SecondDatabase) { Mode::Cluster } else { Mode::Static };
        let count = self.rng.usize(if mode == Mode::Cluster { 2..=3 } else { 1..=4 });
        self.note(&format!("the target is {mode:?}, {count} of {flavor:?}"));
        Shards::start_with(mode, flavor, count, &["--appendonly", "yes", "--appendfsync", "no"])
    }

    /// Returns when the mover has passed its checks.
    fn start_mover(&mut self, operator: &Operator, args: &str) -> Result<Process, Finding> {
        let mut mover = self.begin(operator, args);
        await_or_end(&mut mover, "migrate", |mover| mover.log().lines().any(|line| line.starts_with("copying ")))?;
        match mover.exit_status() {
            Some(status) => Err(Finding::new(Kind::Command, format!("the mover does not begin, {status}"), mover.log())),
            None => Ok(mover),
        }
    }

    /// Gives `order`, which must print `words`. Faults begin when the layout shows that it `has_begun`.
    fn order(&mut self, trip: &mut Trip, order: &str, words: &str, has_begun: impl Fn(&Migration) -> bool) -> Result<(), Finding> {
        let (name, mut run) = (format!("migrate {order}"), self.begin(&trip.operator, order));
        await_or_end(&mut run, &name, |_| has_begun(&self.migration()))?;
        if self.rng.bool() {
            cue::wait(|| self.migration().switch != Some(Phase::Copying));
        }
        match self.rng.u8(..6) {
            0 => trip.is_mover_killed |= self.kill_soon(&mut trip.mover, "the mover"),
            1 if self.stage.world.has(With(ShardRestarted)) => {
                let index = self.rng.usize(..trip.target.servers().len());
                self.note(&format!("server {index} of the target restarts"));
                trip.target.server(index).restart();
                eventually(3 * PATIENCE, "the target's nodes agree", || trip.target.agree());
            }
            _ => self.disturb(&mut run)?,
        }
        succeed(&mut run, &name)?;
        self.hold = None;
        if !run.log().contains(words) {
            return Err(Finding::new(Kind::Command, format!("weft {name} does not say `{words}`"), run.log()));
        }
        // Without a mover, the next order copies by itself.
        if self.rng.bool() && trip.mover.exit_status().is_some() {
            trip.end_mover()?;
            (trip.mover, trip.is_mover_killed) = (self.start_mover(&trip.operator, "--resume")?, false);
        }
        Ok(())
    }

    fn begin(&mut self, operator: &Operator, args: &str) -> Process {
        self.note(&format!("weft migrate {args}"));
        // To the mover, a flush at the target looks like a loss of its keys.
        let accepted = if self.stage.world.has(With(Flush)) { " --accept deletions" } else { "" };
        operator.begin(&format!("migrate {args} --hold-ms 2000{accepted} --read {}", self.reading()))
    }

    /// Waits until the side that serves has answered some requests.
    fn await_work(&mut self) -> Result<(), Finding> {
        let stage = self.stage;
        let served = || stage.served.load(Ordering::Relaxed);
        let enough = served() + self.rng.u64(20..200);
        catching(Kind::Late, || eventually(3 * PATIENCE, "clients work after a switch", || served() >= enough || stage.is_spoilt()))
    }

    fn migration(&self) -> Migration {
        self.rig.servers.layout().migration.expect("the source knows of the migration")
    }
}

impl Trip {
    /// Waits for the mover's end. An order takes its place if it finds the mover without a connection.
    fn end_mover(&mut self) -> Result<(), Finding> {
        await_or_end(&mut self.mover, "migrate", |_| false)?;
        if self.is_mover_killed || self.mover.log().contains("has taken over") { Ok(()) } else { succeed(&mut self.mover, "migrate") }
    }
}
