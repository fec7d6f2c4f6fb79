//! A replica takes the place of its primary: at a moment when it has every write, or while it lags.

use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use super::Conductor;
use crate::support::{PATIENCE, Reply, Server, eventually};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::rig::{ask, info, insist};
use crate::swarm::world::Event::{Backup, WeftKilled};
use crate::swarm::world::Feature::{Cluster, Name, NoWait, Redis8, Sentinel, Valkey, With};

impl Conductor<'_, '_> {
    /// Afterwards the former primary is the replica.
    pub(super) fn fail_over(&mut self, shard: usize) -> Result<(), Finding> {
        let world = self.stage.world;
        let shard = if world.has_any(&[Sentinel, Name]) { 0 } else { shard };
        // `docs/operate/failover.md` demotes a server before its name moves. A backup would end the pause in `take_over`.
        let must_agree = world.has(Name) || self.open.contains(&Backup);
        let would_agree = must_agree || !world.has(Sentinel) && self.rng.bool();
        if would_agree && !has_stood_for_election(&self.rig.servers.replicas[shard]) {
            self.hand_over(shard);
        } else if must_agree {
            self.note("its replica cannot be elected again");
            return Ok(());
        } else {
            self.take_over(shard)?;
        }
        let servers = &mut self.rig.servers;
        std::mem::swap(servers.shards.server(shard), &mut servers.replicas[shard]);
        Ok(())
    }

    /// The primary is killed or frozen, and what is on the way to its replica never arrives. The weft at `weft_index` may die with it.
    pub(super) fn fail_over_with_loss(&mut self, shard: usize, weft_index: usize) -> Result<(), Finding> {
        let (world, lag) = (self.stage.world, Duration::from_millis(self.rng.u64(2..=50)));
        self.hold = None;
        self.rig.servers.lags.values().for_each(|relay| relay.set(lag));
        self.await_protection(shard)?;
        // The last failover may still hold the clients up, and an idle primary has nothing to lose.
        let stage = self.stage;
        let marked = || stage.marked.load(Ordering::Relaxed);
        let enough = marked() + self.rng.u64(20..100);
        catching(Kind::Late, || eventually(2 * PATIENCE, "transactions succeed again", || marked() >= enough || stage.is_spoilt()))?;
        match self.rng.u8(..4) {
            0 => {}
            1 => self.cue(),
            // On a busy machine a transaction takes longer than the lag. So the stream stops a moment before its primary does.
            _ => {
                self.rig.servers.lags[&self.rig.servers.primary(shard).address()].set(FOR_EVER);
                let enough = marked() + 40;
                super::cue::wait(|| marked() >= enough);
            }
        }
        let (is_frozen, ends_weft) = (self.rng.bool(), world.has(With(WeftKilled)) && self.rng.bool());
        let servers = &mut self.rig.servers;
        let (old, new) = (servers.primary(shard).address(), servers.replicas[shard].address());
        let process = servers.shards.server(shard).process();
        if is_frozen {
            process.pause()
        } else {
            process.kill()
        }
        servers.lags[&old].set(FOR_EVER);
        if ends_weft {
            self.rig.proxies.kill(weft_index);
            // No further event begins within two. One that pauses this weft would report its death as a finding.
            self.open.push(WeftKilled);
        }
        self.note(&format!("its primary is gone, {lag:?} ahead; frozen: {is_frozen}, with the weft: {ends_weft}"));
        self.meanwhile()?;
        if world.has(Cluster) {
            insist(&self.rig.servers.replicas[shard], "CLUSTER FAILOVER TAKEOVER");
        } else {
            insist(&self.rig.servers.replicas[shard], "REPLICAOF NO ONE");
            self.rig.servers.wires[shard].lead_to(new);
        }
        self.note("its replica is promoted");
        self.linger();
        let servers = &mut self.rig.servers;
        let port = servers.lags[&new].address().port().to_string();
        let follow = ["--replicaof", "127.0.0.1", &port];
        servers.shards.server(shard).restart_with(if world.has(Cluster) { &[] } else { &follow });
        std::mem::swap(servers.shards.server(shard), &mut servers.replicas[shard]);
        if ends_weft {
            servers.heal();
            self.replace_weft(weft_index, None)?;
            self.open.pop();
        }
        Ok(())
    }

    /// Returns when all wefts wait for the replica, and it has what they wrote before. weft promises nothing for an unprotected shard.
    pub(super) fn await_protection(&mut self, shard: usize) -> Result<(), Finding> {
        let (servers, proxies) = (&self.rig.servers, &mut self.rig.proxies);
        let offset = |server: &Server, name| info(server.address(), "replication", name).parse::<u64>().ok();
        let catch_up = || {
            let written = offset(servers.primary(shard), "master_repl_offset");
            eventually(PATIENCE, "the replica catches up", || offset(&servers.replicas[shard], "slave_repl_offset") >= written);
        };
        catch_up();
        if !self.stage.world.has(NoWait) {
            catching(Kind::Late, || eventually(PATIENCE, "each weft waits for the replicas again", || proxies.protect_all_shards()))?;
        }
        catch_up();
        Ok(())
    }

    /// Returns when each weft has heard from each primary. A server names only the history before its own, so a weft that misses one
    /// rightly reports an unvouched period: `faults::replication::torn` has that case.
    pub(super) fn await_histories(&mut self) -> Result<(), Finding> {
        for shard in 0..self.stage.world.shards() {
            let replid = info(self.rig.servers.primary(shard).address(), "replication", "master_replid");
            catching(Kind::Late, || {
                eventually(PATIENCE, "each weft hears from the primary", || self.rig.proxies.know_replication_id(&replid))
            })?;
        }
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
            let forced = self.force_failover(shard);
            self.rig.servers.shards.server(shard).restart();
            return forced;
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

    /// Promotes the replica of a dead node. Often the wefts then have to find it while the cluster still takes the dead node for healthy.
    fn force_failover(&mut self, shard: usize) -> Result<(), Finding> {
        // Within another event, a weft may be paused or dead.
        let stays_dead = self.open.len() == 1 && self.rng.u8(..3) > 0;
        let servers = &mut self.rig.servers;
        insist(&servers.replicas[shard], "CLUSTER FAILOVER TAKEOVER");
        if !stays_dead {
            return Ok(());
        }
        servers.forced_failovers += usize::from(self.stage.world.has_any(&[Redis8, Valkey]));
        let set_node_timeout = |millis: u32| {
            for node in servers.shards.servers().iter().chain(&servers.replicas) {
                ask(node.address(), &format!("CONFIG SET cluster-node-timeout {millis}"));
            }
        };
        set_node_timeout(60_000);
        let replid = info(servers.replicas[shard].address(), "replication", "master_replid");
        let found = catching(Kind::Late, || {
            eventually(PATIENCE, "each weft finds the promoted replica", || self.rig.proxies.know_replication_id(&replid))
        });
        set_node_timeout(5_000);
        found
    }
}

/// Redis counts the votes of such a node again. It then serves for a moment with its old epoch, and loses what it takes.
fn has_stood_for_election(node: &Server) -> bool {
    ask(node.address(), "CLUSTER INFO").and_then(|reply| reply.text()).is_some_and(|info| info.contains("auth-req_sent"))
}

fn role(server: &Server) -> String {
    info(server.address(), "replication", "role")
}

const FOR_EVER: Duration = Duration::from_secs(3_600);
