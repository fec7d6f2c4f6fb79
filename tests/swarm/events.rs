//! What happens while clients work. Each event begins, lasts a while, and is repaired. Only a lossy failover and an election lose
//! acknowledged writes.
//!
//! An event has several parts, and each may wait for a [cue](cue): a step of the protocol on a wire, or a client between WATCH and EXEC.
//! That step or client stands still while the part happens. Between two parts, a whole other event may happen.

mod backup;
mod command;
mod cue;
mod failover;
mod migration;
mod moves;
mod partition;
mod rules;

use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::support::{Fault, PATIENCE, Way, eventually};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::rig::{Rig, ask, insist};
use crate::swarm::stage::Stage;
use crate::swarm::world::Event::{self, *};
use crate::swarm::world::Feature;
pub(crate) use backup::Saved;
use cue::Hold;

/// Makes the events of one round happen.
pub(crate) struct Conductor<'a, 'w> {
    rig: &'a mut Rig<'w>,
    stage: &'a Stage<'w>,
    rng: Rng,
    /// What stands still now.
    hold: Option<Hold<'a>>,
    /// The events that have begun and not ended.
    open: Vec<Event>,
    pub(crate) happened: Vec<Event>,
    pub(crate) timeline: Vec<String>,
}

impl<'a, 'w> Conductor<'a, 'w> {
    pub(crate) fn new(rig: &'a mut Rig<'w>, stage: &'a Stage<'w>) -> Self {
        let rng = stage.world.dice("events", stage.round);
        Self { rig, stage, rng, hold: None, open: Vec::new(), happened: Vec::new(), timeline: Vec::new() }
    }

    /// Makes `event` happen, a quick one several times.
    pub(crate) fn scenes(&mut self, event: Event) -> Result<(), Finding> {
        let began = self.stage.now();
        while self.timeline.is_empty() || self.stage.now() < began + REPEATS && !self.stage.is_spoilt() {
            self.scene(event)?;
        }
        Ok(())
    }

    /// Makes `event` happen, and returns when the servers are in order again.
    fn scene(&mut self, event: Event) -> Result<(), Finding> {
        self.cue();
        let result = self.happen(event);
        if self.rng.bool() {
            // weft has time to notice the change before the step or the client goes on.
            self.linger();
        }
        self.hold = None;
        result?;
        self.rig.servers.heal();
        // During a migration, the wefts may work at the other side.
        if self.stage.world.has(Feature::With(Failover)) && !self.open.contains(&Migration) { self.await_histories() } else { Ok(()) }
    }

    fn happen(&mut self, event: Event) -> Result<(), Finding> {
        let (weft_index, shard) = (self.rng.usize(..self.stage.world.wefts()), self.pick_shard());
        self.note(&format!("{event:?} begins; it may concern weft {weft_index} or shard {shard}"));
        self.open.push(event);
        match event {
            Delay => self.linger(),
            Cut => self.cut(shard),
            WeftKilled | WeftDies | WeftStopped => self.end_weft(event, weft_index)?,
            WeftPaused => self.pause_weft(weft_index)?,
            ShardRestarted => {
                self.rig.servers.shards.server(shard).process().kill();
                self.meanwhile()?;
                self.rig.servers.shards.server(shard).restart();
            }
            ShardPaused => {
                self.rig.servers.shards.server(shard).process().pause();
                self.linger();
                self.meanwhile()?;
                self.rig.servers.shards.server(shard).process().resume();
            }
            Failover => self.fail_over(shard)?,
            LossyFailover => self.fail_over_with_loss(shard, weft_index)?,
            Partition => self.partition(shard, weft_index)?,
            Outage => self.outage(shard)?,
            MoveByKeys | MoveAtOnce => self.move_slot(event)?,
            Reshard => self.reshard()?,
            Regroup => self.regroup()?,
            Backup => self.back_up()?,
            Migration => self.migrate()?,
            Flush => {
                self.stage.wants_flush.store(true, Ordering::Relaxed);
                self.linger();
            }
            FullMemory => self.fill_memory(shard)?,
            ScriptFlush => {
                let address =
                    if self.rng.bool() { self.rig.servers.primary(shard).address() } else { self.rig.proxies.addresses()[weft_index] };
                ask(address, "SCRIPT FLUSH");
            }
        }
        self.happened.extend(self.open.pop());
        self.note(&format!("{event:?} ends"));
        Ok(())
    }

    /// What lies between two parts of an event: nothing, some time, or the wait for another cue. Sometimes another event happens then.
    fn meanwhile(&mut self) -> Result<(), Finding> {
        match self.rng.u8(..6) {
            0 | 1 => {}
            2 => self.linger(),
            3 | 4 => {
                self.hold = None;
                self.linger();
            }
            _ => self.cue(),
        }
        match self.pick_inner() {
            Some(inner) if self.rng.u8(..4) == 0 => self.happen(inner),
            _ => Ok(()),
        }
    }

    /// One of the world's events that can happen within the open one.
    fn pick_inner(&mut self) -> Option<Event> {
        let mut possible = self.stage.world.events();
        possible.retain(|inner| matches!(self.open[..], [outer] if may_contain(outer, *inner)));
        // With a sentinel, each failover needs a pause of writes that the backup would end.
        possible.retain(|inner| !(*inner == Failover && self.open == [Backup] && self.stage.world.has(Feature::Sentinel)));
        self.rng.choice(possible)
    }

    /// Lets between 3 and 800 ms pass, short times as often as long ones.
    fn linger(&mut self) {
        sleep(Duration::from_secs_f64(0.003 * (8.0 * self.rng.f64()).exp2()));
    }

    fn note(&mut self, what: &str) {
        self.timeline.push(format!("  {:9.3} ms  {what}", self.stage.now().as_secs_f64() * 1_000.0));
    }

    /// Closes all connections of a wire and drops what it holds, or closes the next connection that passes something.
    fn cut(&mut self, shard: usize) {
        let wires = std::sync::Arc::clone(&self.rig.servers.wires);
        if self.rng.bool() {
            return wires[self.hold.as_ref().and_then(Hold::wire).unwrap_or(shard)].cut_all();
        }
        wires[shard].set(if self.rng.bool() { Way::Requests } else { Way::Replies }, "\r\n", Fault::Cut);
        cue::wait(|| wires[shard].has_sprung());
        wires[shard].disarm();
    }

    fn end_weft(&mut self, event: Event, weft_index: usize) -> Result<(), Finding> {
        if event == WeftDies {
            // Only at the first participant of the first transaction can no other participant have its commit already.
            let failpoint = format!("{}:{}", self.rng.choice(FAILPOINTS).unwrap(), self.rng.choice([1, 1, 2, 3, 5, 8]).unwrap());
            self.hold = None;
            self.replace_weft(weft_index, Some(&failpoint))?;
            let has_died = (0..4).any(|_| cue::wait(|| self.rig.proxies.process(weft_index).exit_status().is_some()));
            self.note(&format!("{failpoint} is {}", if has_died { "hit" } else { "not hit" }));
        } else if event == WeftStopped {
            self.rig.proxies.process(weft_index).signal(Signal::TERM);
            self.linger();
            self.hold = None;
            let process = self.rig.proxies.process(weft_index);
            catching(Kind::Late, || eventually(2 * PATIENCE, "weft ends after SIGTERM", || process.exit_status().is_some()))?;
        }
        self.rig.proxies.kill(weft_index);
        self.meanwhile()?;
        self.replace_weft(weft_index, None)
    }

    fn replace_weft(&mut self, weft_index: usize, failpoint: Option<&str>) -> Result<(), Finding> {
        self.rig.proxies.replace(weft_index, failpoint)?;
        *self.stage.weft_addresses.lock().unwrap() = self.rig.proxies.addresses();
        Ok(())
    }

    fn pause_weft(&mut self, weft_index: usize) -> Result<(), Finding> {
        self.rig.proxies.check()?;
        *self.stage.paused_until.lock().unwrap() = Duration::MAX;
        self.rig.proxies.process(weft_index).pause();
        self.linger();
        // Even after a panic the pause must end, or the clients would wait for ever.
        let result = catching(Kind::Rig, || self.meanwhile()).and_then(|result| result);
        self.rig.proxies.process(weft_index).resume();
        *self.stage.paused_until.lock().unwrap() = self.stage.now();
        result
    }

    /// Makes `shard` full, or all shards.
    fn fill_memory(&mut self, shard: usize) -> Result<(), Finding> {
        let full = if self.rng.bool() { shard..shard + 1 } else { 0..self.stage.world.shards() };
        full.clone().for_each(|index| insist(self.rig.servers.primary(index), "CONFIG SET maxmemory 1"));
        self.meanwhile()?;
        self.linger();
        let usual = if self.stage.world.has(Feature::Eviction) { "1gb" } else { "0" };
        full.for_each(|index| insist(self.rig.servers.primary(index), &format!("CONFIG SET maxmemory {usual}")));
        Ok(())
    }
}

/// Whether `inner` can happen and end while `outer` lasts. For example, no weft starts while a shard is frozen.
fn may_contain(outer: Event, inner: Event) -> bool {
    let is_of_weft = |event| matches!(event, WeftKilled | WeftDies | WeftStopped | WeftPaused);
    match outer {
        _ if outer == inner || matches!(inner, Migration | LossyFailover | Partition | Outage) => false,
        Backup => true,
        _ if matches!(inner, Reshard | Regroup) => false,
        Migration => inner != FullMemory,
        MoveByKeys if inner == Backup => true,
        _ if is_of_weft(outer) => !is_of_weft(inner) && inner != ScriptFlush,
        MoveByKeys | Reshard | Regroup if is_of_weft(inner) => true,
        Reshard | Regroup if matches!(inner, ShardRestarted | ShardPaused) => true,
        _ => matches!(inner, Delay | Cut | Flush | WeftPaused),
    }
}

const REPEATS: Duration = Duration::from_millis(700);

/// The steps at which a weft may die: those of every transaction, and some of a resolver's.
#[rustfmt::skip]
const FAILPOINTS: [&str; 12] = [
    "before-prepare", "after-prepare", "after-prepare", "before-commit", "before-commit", "before-commit", "after-commit", "after-hold",
    "before-abort", "after-abort", "after-fence", "after-close",
];
