//! Events in which keys get another shard. A move that weft keeps from finishing is a finding.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use weft_redis::slot::Slot;

use super::Conductor;
use crate::support::{Flavor, PATIENCE, Process, Reply, Server, binary, eventually};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::rig::{ask, covers, info, insist};
use crate::swarm::stage::Restart;
use crate::swarm::world::Event;

impl Conductor<'_, '_> {
    /// Moves a slot of a cluster. Mostly clients use it; otherwise it is a node's first or last, with which a rebalance would begin.
    pub(super) fn move_slot(&mut self, manner: Event) -> Result<(), Finding> {
        let (stage, flavors) = (self.stage, self.stage.world.flavors());
        // The flusher has the lock, and may need this thread to repair something first.
        let Ok(mut moved) = stage.moved.try_lock() else { return Ok(()) };
        let ranges = self.rig.servers.slots(self.rng.usize(..flavors.len())).concat();
        let outermost = usize::from(if self.rng.u8(..4) > 0 { ranges[0] } else { ranges[ranges.len() - 1] });
        let slot = self.pick_busy_slot().filter(|_| self.rng.u8(..4) > 0).or_else(|| Slot::all().nth(outermost)).expect("a slot");
        let source = self.rig.servers.owner(slot);
        let reads_its_values = |target: &usize| *target != source && [Flavor::Redis7, flavors[*target]].contains(&flavors[source]);
        let Some(target) = self.rng.choice((0..flavors.len()).filter(reads_its_values).collect::<Vec<_>>()) else { return Ok(()) };
        self.note(&format!("slot {slot} goes from shard {source} to shard {target}"));
        moved.push(slot);
        if manner == Event::MoveByKeys { self.move_by_keys(slot, source, target) } else { self.move_at_once(slot, source, target) }
    }

    /// As `redis-cli --cluster reshard` does it, but in any order and in batches of any size.
    fn move_by_keys(&mut self, slot: Slot, source: usize, target: usize) -> Result<(), Finding> {
        let [source_id, target_id] = [source, target].map(|index| id(self.rig.servers.primary(index)));
        let port = self.rig.servers.primary(target).address().port().to_string();
        insist(self.rig.servers.primary(target), &format!("CLUSTER SETSLOT {slot} IMPORTING {source_id}"));
        insist(self.rig.servers.primary(source), &format!("CLUSTER SETSLOT {slot} MIGRATING {target_id}"));
        let (mut client, mut pauses) = (self.rig.servers.primary(source).client(), 0..self.rng.choice([0, 2, 5]).unwrap());
        for batch in 0.. {
            let Reply::Array(mut names) = client.call(&format!("CLUSTER GETKEYSINSLOT {slot} 1000")) else { panic!("no keys are listed") };
            if names.is_empty() {
                break;
            }
            self.rng.shuffle(&mut names);
            names.truncate(if names.len() < 8 && self.rng.bool() { 1 } else { self.rng.usize(1..=names.len()) });
            let names = names.iter().filter_map(|name| if let Reply::Bulk(name) = name { Some(&name[..]) } else { None });
            let head = ["MIGRATE", "127.0.0.1", &port, "", "0", "15000", "KEYS"].map(str::as_bytes);
            if self.rng.u8(..4) == 0 && pauses.next().is_some() {
                self.meanwhile()?;
            }
            let request: Vec<&[u8]> = head.into_iter().chain(names).collect();
            let reply = client.call(&request[..]);
            let shown = request[head.len()..].join(&b' ').escape_ascii().to_string();
            self.note(&format!("MIGRATE {shown:.200}"));
            match reply {
                Reply::Error(text) => return Err(Finding::new(Kind::StuckMove, text, shown)),
                _ if batch > BATCHES_MAX => return Err(Finding::new(Kind::StuckMove, "the source gets new keys", shown)),
                _ if pauses.next().is_some() => self.meanwhile()?,
                _ => {}
            }
        }
        if pauses.next().is_some() {
            self.meanwhile()?;
        }
        let left = client.call(&format!("CLUSTER GETKEYSINSLOT {slot} 10"));
        if left != Reply::Array(Vec::new()) {
            return Err(Finding::new(Kind::StuckMove, "the source gets new keys", format!("{left:?}")));
        }
        for index in [target, source, 3 - target - source] {
            insist(self.rig.servers.primary(index), &format!("CLUSTER SETSLOT {slot} NODE {target_id}"));
        }
        Ok(())
    }

    fn move_at_once(&mut self, slot: Slot, source: usize, target: usize) -> Result<(), Finding> {
        let servers = &self.rig.servers;
        let (asked, command) = match self.stage.world.newest_flavor() {
            Flavor::Valkey => (source, format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", id(servers.primary(target)))),
            _ => (target, format!("CLUSTER MIGRATION IMPORT {slot} {slot}")),
        };
        let has_it = |index| covers(&servers.slots(index), slot);
        let attempt = || {
            // A node refuses the command while the move is under way, and takes it again after a failure.
            ask(servers.primary(asked).address(), &command);
            super::cue::wait(|| {
                sleep(Duration::from_millis(10));
                has_it(target) && !has_it(source)
            })
        };
        catching(Kind::StuckMove, || eventually(3 * PATIENCE, "the slot moves at once", attempt))
    }

    /// Adds a static shard, and removes it again.
    pub(super) fn reshard(&mut self) -> Result<(), Finding> {
        let (mut new, shards) = (self.rig.servers.another(), self.stage.world.shards());
        std::fs::write(self.rig.servers.folder.path().join("proxy.yaml"), format!("topology: {}", self.rig.servers.topology())).unwrap();
        self.change_shards(&format!("--add new={}", new.address()), shards + 1, &mut new)?;
        self.change_shards("--remove new", shards, &mut new)?;
        let has_let_go = |weft_index: &std::net::SocketAddr| info(*weft_index, "weft", "shards") == shards.to_string();
        let weft_addresses = self.rig.proxies.addresses();
        catching(Kind::StuckMove, || eventually(PATIENCE, "all wefts let the shard go", || weft_addresses.iter().all(has_let_go)))
    }

    /// Runs `weft reshard` until the layout has so many `members`. Meanwhile the command or the `new` server may be killed.
    fn change_shards(&mut self, change: &str, members: usize, new: &mut Server) -> Result<(), Finding> {
        let (began, mut mishaps) = (Instant::now(), 0..self.rng.usize(..5));
        let folder = self.rig.servers.folder.path().to_owned();
        loop {
            let layout = self.rig.servers.layout();
            if layout.reshard.is_none() && layout.members.len() == members {
                return Ok(());
            }
            let (mut command, change) = (Command::new(binary()), if layout.reshard.is_some() { "--resume" } else { change });
            command.current_dir(&folder).arg("reshard").args(change.split(' '));
            self.note(&format!("weft reshard {change}"));
            let mut run = Process::start("weft reshard", command, folder.join("reshard.log"));
            while run.exit_status().is_none() {
                if began.elapsed() > 9 * PATIENCE {
                    return Err(Finding::new(Kind::StuckMove, "weft reshard does not end", run.log()));
                }
                sleep(Duration::from_millis(self.rng.u64(..100)));
                match mishaps.next().map(|_| self.rng.u8(..6)) {
                    None => self.hold = None,
                    Some(0) => run.kill(),
                    // A server's append-only file does not restore all counters of consumer groups, and this world compares them.
                    Some(1) if crate::swarm::orders::normal::has_exact_groups(self.stage.world) => {}
                    Some(1) => {
                        self.note("the new server restarts");
                        self.restart_new_server(new);
                    }
                    Some(_) => self.meanwhile()?,
                }
            }
        }
    }

    /// Restarts the `new` server of a reshard, and tells the checkers which slots were out of reach meanwhile.
    fn restart_new_server(&self, new: &mut Server) {
        let own_slots = || self.rig.servers.layout().member("new").map_or_else(Vec::new, |member| member.slots.clone());
        let mut slots = own_slots();
        let start = self.stage.now();
        new.restart();
        let period = start..self.stage.now();
        // A step of the reshard may have ended meanwhile.
        slots.extend(own_slots());
        self.stage.restarts.lock().unwrap().push(Restart { slots, period });
    }
}

fn id(node: &Server) -> String {
    node.client().call("CLUSTER MYID").text().expect("a node has an id")
}

/// Each batch takes half of a slot's keys on average, so a few dozen are enough.
const BATCHES_MAX: usize = 500;
