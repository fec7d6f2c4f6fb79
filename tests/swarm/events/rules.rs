//! Affinity rules come and go for the keys that clients are using.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::Conductor;
use crate::support::PATIENCE;
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::world::Feature;

impl Conductor<'_, '_> {
    /// Adds a rule, and removes it again, because the judges look for keys by their slots.
    pub(super) fn regroup(&mut self) -> Result<(), Finding> {
        let rule = self.rng.choice(if self.stage.world.has(Feature::Histories) { FOR_HISTORIES } else { FOR_PROGRAMS }).unwrap();
        self.change_rules(&format!("--affinity {rule}"), 1)?;
        self.meanwhile()?;
        self.change_rules(&format!("--remove-affinity {rule}"), 0)
    }

    /// Runs `weft reshard` until the layout has `count` rules. A run may be killed, and the next one goes on or cancels.
    fn change_rules(&mut self, change: &str, count: usize) -> Result<(), Finding> {
        let operator = self.operator();
        let began = Instant::now();
        let mut mishaps = 0..self.rng.usize(..5);
        loop {
            let layout = self.rig.servers.layout();
            let order = match layout.reshard {
                None if layout.affinity.as_ref().map_or(0, Vec::len) == count => return Ok(()),
                None => change,
                Some(_) => self.rng.choice(["--resume", "--resume", "--cancel"]).unwrap(),
            };
            let mut run = operator.begin(&format!("reshard {order}"));
            self.note(&format!("weft reshard {order}"));
            while run.exit_status().is_none() {
                if began.elapsed() > 9 * PATIENCE {
                    return Err(Finding::new(Kind::StuckMove, "weft reshard does not end", run.log()));
                }
                sleep(Duration::from_millis(self.rng.u64(..30)));
                // The command first waits for the wefts, and a mishap there would hit no key.
                let mishap = if run.log().contains("moving") { mishaps.next() } else { None };
                match mishap {
                    None => self.hold = None,
                    Some(_) if self.rng.u8(..3) == 0 => run.kill(),
                    Some(_) => self.meanwhile()?,
                }
            }
            for line in run.log().lines().filter(|line| line.contains("keys have moved")) {
                self.note(line);
            }
        }
    }
}

/// For keys such as `{h3:15}List`, and such as `k2.15.0` or `{p15}k2.15.0`. Each rule leaves the keys of a hash tag on one shard.
const FOR_HISTORIES: [&str; 3] = ["{round}:*", "{head}1*", "{head}2*"];
const FOR_PROGRAMS: [&str; 3] = ["k{index}.*", "{head}.*", "{head}1*"];
