//! `weft backup` runs while clients work. The judge of the round's history restores what it has saved.

use std::path::Path;
use std::time::Duration;

use fastrand::Rng;

use super::Conductor;
use super::command::{await_or_end, succeed};
use crate::support::{Flavor, Mode, Operator, Shards};
use crate::swarm::finding::Finding;

/// A whole backup.
pub(crate) struct Saved {
    /// When its command began and ended.
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    operator: Operator,
    rng: Rng,
}

impl Saved {
    /// New servers of any flavor with its keys. No world has so many shards.
    pub(crate) fn restore(&mut self) -> Result<Shards, Finding> {
        let (mode, count) = self.rng.choice([(Mode::Static, 1), (Mode::Static, 2), (Mode::Static, 4), (Mode::Cluster, 2)]).unwrap();
        let shards = Shards::mixed(mode, &vec![(self.rng.choice(FLAVORS).unwrap(), &[][..]); count]);
        let operator = Operator::of(&shards);
        succeed(&mut operator.begin(&format!("restore --from {}", self.operator.path("saved"))), "restore")?;
        Ok(shards)
    }
}

impl Conductor<'_, '_> {
    /// The command has to outlast the other events by itself. It runs again only if it was killed.
    pub(super) fn back_up(&mut self) -> Result<(), Finding> {
        let operator = self.operator();
        let has = |name| Path::new(&operator.path(name)).exists();
        let args = format!("backup --to saved --hold-ms 2000 --read {}{}", self.reading(), self.rng.choice(["", " --rate 1000"]).unwrap());
        let (mut from, mut run) = (self.stage.now(), operator.begin(&args));
        // It makes the folder when it has found the shards.
        await_or_end(&mut run, "backup", |_| has("saved"))?;
        self.disturb(&mut run)?;
        if self.rng.u8(..4) == 0 && self.kill_soon(&mut run, "the backup") {
            if !has("saved/backup.weft") {
                from = self.stage.now();
                succeed(&mut operator.begin(&args), "backup")?;
            }
        } else {
            succeed(&mut run, "backup")?;
        }
        self.rig.backups.push(Saved { from, until: self.stage.now(), operator, rng: self.rng.fork() });
        Ok(())
    }
}

pub(super) const FLAVORS: [Flavor; 3] = [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey];
