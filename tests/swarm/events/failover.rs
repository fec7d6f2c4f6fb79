//! A replica takes the place of its primary, at a moment when it has every write.

use std::thread::sleep;
use std::time::Duration;

use super::Conductor;
use crate::finding::Finding;
use crate::rig::{ask, info, insist};
use crate::support::{PATIENCE, Reply, Server, eventually};
use crate::world::Feature::{Cluster, Name, Sentinel};

impl Conductor<'_, '_> {
    /// Afterwards the former primary is the replica.
    pub(super) fn fail_over(&mut self, shard: usize) -> Result<(), Finding> {
        let world = self.stage.world;
        let shard = if world.has_any(&[Sentinel, Name]) { 0 } else { shard };
        // `docs/running.md` asks that a server is demoted before its name moves.
        if world.has(Name) || !world.has(Sentinel) && self.rng.bool() {
            self.hand_over(shard);
        } else {
            self.take_over(shard)?;
        }
        let servers = &mut self.rig.servers;
        std::mem::swap(servers.shards.server(shard), &mut servers.replicas[shard]);
        Ok(())
    }

    /// The two servers change their roles in agreement.
    fn hand_over(&mut self, shard: usize) {
        let (world, servers) = (self.stage.world, &self.rig.servers);
        let (old, new) = (servers.primary(shard), &servers.replicas[shard]);
        let has_changed = || role(new) == "master" && role(old) == "slave";
        let (asked, command) = if world.has(Cluster) { (new, "CLUSTER FAILOVER") } else { (old, "FAILOVER") };
        // A cluster gives up an attempt without a word.
        eventually(3 * PATIENCE, "the replica is the primary", || {
            if role(new) == "slave" {
                ask(asked.address(), command);
            }
            (0..8).any(|_| super::cue::wait(has_changed))
        });
        if world.has(Name) {
            servers.move_name();
        } else if !world.has(Cluster) {
            servers.wires[shard].lead_to(new.address());
        }
    }

    /// The primary dies, and comes back when its replica has taken over.
    fn take_over(&mut self, shard: usize) -> Result<(), Finding> {
        let servers = &mut self.rig.servers;
        let (old, new) = (servers.primary(shard).address(), servers.replicas[shard].address());
        insist(servers.primary(shard), "CLIENT PAUSE 60000 WRITE");
        eventually(PATIENCE, "the replica has everything", || {
            info(old, "replication", "master_repl_offset") == info(new, "replication", "slave_repl_offset")
        });
        servers.shards.server(shard).process().kill();
        self.meanwhile()?;
        let (servers, port) = (&mut self.rig.servers, new.port().to_string());
        if self.stage.world.has(Cluster) {
            insist(&servers.replicas[shard], "CLUSTER FAILOVER TAKEOVER");
            servers.shards.server(shard).restart();
            return Ok(());
        }
        if let Some((_, sentinel)) = servers.sentinel {
            eventually(3 * PATIENCE, "the sentinel has promoted the replica", || {
                let is_over = info(sentinel, "sentinel", "master0").contains(&format!("address={new},"));
                if !is_over && ask(sentinel, "SENTINEL FAILOVER shard") != Some(Reply::ok()) {
                    sleep(Duration::from_millis(50));
                }
                is_over
            });
        } else {
            insist(&servers.replicas[shard], "REPLICAOF NO ONE");
            servers.wires[shard].lead_to(new);
        }
        servers.shards.server(shard).restart_with(&["--replicaof", "127.0.0.1", &port]);
        Ok(())
    }
}

fn role(server: &Server) -> String {
    info(server.address(), "replication", "role")
}
