//! The parties of a world with partitions or outages: the network between them, their sentinels, and who is a primary now.

use std::net::SocketAddr;
use std::ops::Range;

use super::servers::start_sentinel;
use super::{Servers, ask, info};
use crate::support::{Network, Process, Reply, Server, bus_port, reserved_port};
use crate::swarm::world::Feature::{Cluster, Elections};
use crate::swarm::world::World;

/// The wefts are the first parties, by their index. The servers follow, and then the sentinels.
pub(crate) struct Parties {
    pub(crate) network: Network,
    /// Those on which each party listens for the others. The first is that for clients.
    ports: Vec<Vec<u16>>,
    /// Each watches all shards.
    pub(super) sentinels: Vec<(Process, SocketAddr)>,
}

impl Parties {
    /// Restarts `servers` inside a network, and starts their sentinels there.
    pub(super) fn start(world: &World, servers: &mut Servers<'_>) -> Self {
        let reserved: Vec<_> = (0..SENTINELS).filter(|_| world.has_sentinels()).map(|_| reserved_port()).collect();
        let bus = |server| world.has(Cluster).then(|| bus_port(server).parse().unwrap());
        let mut ports = vec![Vec::new(); world.wefts()];
        ports.extend(servers.all().map(|server| [server.address().port()].into_iter().chain(bus(server)).collect()));
        ports.extend(reserved.iter().map(|(port, _)| vec![*port]));
        let mut this = Self { network: Network::start(&ports), ports, sentinels: Vec::new() };
        let mut watches = String::new();
        for shard in 0..world.shards() {
            for is_replica in [false, true].into_iter().filter(|is_replica| !is_replica || world.has_replicas()) {
                let server = servers.member(shard, is_replica);
                server.set_environment(Network::environment(this.of(server)));
                server.set_option("cluster-node-timeout", &failure_timeout_ms(world).to_string());
                servers.restart(shard, is_replica);
            }
            watches += &format!("sentinel monitor s{shard} 127.0.0.1 {} 2\n", servers.primary(shard).address().port());
            watches += &format!("sentinel down-after-milliseconds s{shard} {}\n", failure_timeout_ms(world));
            watches += &format!("sentinel failover-timeout s{shard} 4000\n");
        }
        for (party, (port, _)) in (this.ports.len() - reserved.len()..).zip(&reserved) {
            let (process, address) = start_sentinel(*port, &watches, &Network::environment(party), servers.folder.path());
            // Otherwise it takes up to ten seconds to find a replica, and eight to demote a primary that has come back.
            assert_eq!(ask(address, "SENTINEL DEBUG info-period 1000 publish-period 500"), Some(Reply::ok()));
            this.sentinels.push((process, address));
        }
        this
    }

    pub(crate) fn all(&self) -> Range<usize> {
        0..self.ports.len()
    }

    pub(crate) fn of(&self, server: &Server) -> usize {
        self.ports.iter().position(|ports| ports.contains(&server.address().port())).expect("each server is a party")
    }

    pub(crate) fn of_sentinels(&self) -> Range<usize> {
        self.ports.len() - self.sentinels.len()..self.ports.len()
    }

    /// Whether each sentinel knows the others, finds both servers of `shard` well and in these roles, and leads no failover.
    pub(super) fn sentinels_know(&self, shard: usize, primary: &Server, replica: &Server) -> bool {
        let has = |entry: &Reply, name: &str, value: &str| {
            entry.items().is_some_and(|fields| fields.chunks(2).any(|field| field == [Reply::from(name), Reply::from(value)]))
        };
        let is =
            |entry: &Reply, server: &Server, role| has(entry, "port", &server.address().port().to_string()) && has(entry, "flags", role);
        self.sentinels.iter().all(|(_, sentinel)| {
            let [master, replicas] =
                ["MASTER", "REPLICAS"].map(|what| ask(*sentinel, &format!("SENTINEL {what} s{shard}")).unwrap_or(Reply::Nil));
            is(&master, primary, "master")
                && has(&master, "num-other-sentinels", &(SENTINELS - 1).to_string())
                && matches!(replicas.items(), Some([only]) if is(only, replica, "slave") && has(only, "master-link-status", "ok"))
        })
    }
}

/// After how long a silence the sentinels or the nodes take a server for failed. Without [`Elections`], no event lasts so long.
fn failure_timeout_ms(world: &World) -> u64 {
    if world.has(Elections) { 2_000 } else { 300_000 }
}

pub(crate) fn is_primary(server: &Server) -> bool {
    info(server.address(), "replication", "role") == "master"
}

const SENTINELS: usize = 3;
