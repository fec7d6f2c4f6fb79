//! What a backup and a migration share: commands that must succeed, and what happens while they run.

use std::thread::sleep;
use std::time::Duration;

use super::Conductor;
use crate::support::{Operator, PATIENCE, Process, eventually};
use crate::swarm::finding::{Finding, Kind, catching};

impl Conductor<'_, '_> {
    /// An operator with the wefts' topology.
    pub(super) fn operator(&self) -> Operator {
        Operator::with(&format!("topology: {}", self.rig.servers.topology()))
    }

    /// A value for `--read`. The swarm's servers allow their streams to be read.
    pub(super) fn reading(&mut self) -> &'static str {
        let reading = self.rng.choice(["auto", "auto", "scan"]).unwrap();
        self.note(&format!("--read {reading}"));
        reading
    }

    /// Lets up to two other events happen while `run` lasts, each at its cue.
    pub(super) fn disturb(&mut self, run: &mut Process) -> Result<(), Finding> {
        for _ in 0..self.rng.usize(..3) {
            if let Some(inner) = self.pick_inner().filter(|_| run.exit_status().is_none()) {
                self.scene(inner)?;
            }
        }
        Ok(())
    }

    /// Kills `run` at a random moment. `false` if it has ended before.
    pub(super) fn kill_soon(&mut self, run: &mut Process, name: &str) -> bool {
        sleep(Duration::from_secs_f64(0.001 * (7.0 * self.rng.f64()).exp2()));
        let is_running = run.exit_status().is_none();
        if is_running {
            run.kill();
            self.note(&format!("{name} is killed"));
        }
        is_running
    }
}

/// Waits until `condition` holds, or `run` has ended.
pub(super) fn await_or_end(run: &mut Process, name: &str, mut condition: impl FnMut(&Process) -> bool) -> Result<(), Finding> {
    catching(Kind::Command, || eventually(6 * PATIENCE, name, || run.exit_status().is_some() || condition(run)))
        .map_err(|late| Finding::new(Kind::Command, format!("weft {name} is stuck"), format!("{}\n{}", late.evidence, run.log())))
}

/// Waits until `run` has ended with code 0.
pub(super) fn succeed(run: &mut Process, name: &str) -> Result<(), Finding> {
    await_or_end(run, name, |_| false)?;
    match run.must_exit() {
        status if status.success() => Ok(()),
        status => Err(Finding::new(Kind::Command, format!("weft {name}, {status}"), run.log())),
    }
}
