//! The servers of a world, the wires before them, and how weft finds them. No restart loses a write that a server has acknowledged.

use std::collections::HashMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use weft_redis::slot::Slot;
use weft_shards::topology::layout::Layout;

use super::parties::{Parties, is_primary};
use crate::support::{Args, Client, FaultProxy, Flavor, Lag, Mode, PATIENCE, Process, Reply, Server, Setup, Shards, Weft};
use crate::support::{encode, eventually, free_port};
use crate::swarm::world::Event::{FullMemory, LossyFailover};
use crate::swarm::world::Feature::*;
use crate::swarm::world::World;

/// The servers and what stands before them.
pub(crate) struct Servers<'a> {
    world: &'a World,
    /// The present primaries.
    pub(crate) shards: Shards,
    /// The replica of each, if there are any.
    pub(crate) replicas: Vec<Server>,
    /// A wire to each primary, and then to each replica of a cluster or behind a name. A world that needs none has none.
    pub(crate) wires: Arc<Vec<FaultProxy>>,
    /// With lossy failovers, the relay through which each server feeds a replica, by the server's address.
    pub(crate) lags: HashMap<SocketAddr, Lag>,
    /// The sentinel of the first shard, and its address.
    pub(crate) sentinel: Option<(Process, SocketAddr)>,
    /// With partitions or outages, their network takes the place of the wires.
    parties: Option<Parties>,
    /// How often sentinels or nodes have replaced a primary by themselves.
    pub(crate) elections: usize,
    /// See `Count::ForcedFailovers`.
    pub(crate) forced_failovers: usize,
    /// Has the wefts' file of hosts, and the files of the sentinel and of `weft reshard`.
    pub(crate) folder: TempDir,
}

impl<'a> Servers<'a> {
    pub(super) fn start(world: &'a World) -> Self {
        let (count, flavors) = (world.shards(), world.flavors());
        let wired = if world.has_network() || world.events().is_empty() && !world.has_any(&[Congestion, Fates]) {
            0
        } else {
            count << usize::from(world.has(Cluster) && world.has_replicas())
        };
        // A node announces its wire from its start, so the wire must be there first.
        let mut wires: Vec<FaultProxy> = (0..wired).map(|_| FaultProxy::start(([127, 0, 0, 1], free_port()).into())).collect();
        let options: Vec<Vec<String>> = (0..2 * count).map(|node| options(world, node % count, wires.get(node))).collect();
        let options: Vec<Vec<&str>> = options.iter().map(|own| own.iter().map(String::as_str).collect()).collect();
        let shards =
            Shards::mixed(world.mode(), &flavors.iter().zip(&options).map(|(flavor, own)| (*flavor, &own[..])).collect::<Vec<_>>());
        let mut lags = HashMap::new();
        let mut relayed = |server: &Server| match world.has(With(LossyFailover)) {
            true => lags.entry(server.address()).or_insert_with(|| Lag::start(server.address())).address(),
            false => server.address(),
        };
        let followed: Vec<SocketAddr> = shards.servers().iter().map(&mut relayed).collect();
        wires.iter().zip(&followed).for_each(|(wire, address)| wire.lead_to(*address));
        let replica = |index: usize| match world.mode() {
            Mode::Cluster => shards.replica_with(index, flavors[index], &options[count + index]),
            Mode::Static => {
                let replica = Server::start(flavors[index], &options[index]);
                insist(&replica, &format!("REPLICAOF 127.0.0.1 {}", followed[index].port()));
                replica
            }
        };
        let replicas: Vec<Server> = std::thread::scope(|scope| {
            let starting: Vec<_> = (0..count).filter(|_| world.has_replicas()).map(|index| scope.spawn(move || replica(index))).collect();
            starting.into_iter().map(|replica| replica.join().expect("a replica starts")).collect()
        });
        let relays: Vec<SocketAddr> = replicas.iter().map(relayed).collect();
        wires.iter().skip(count).zip(relays).for_each(|(wire, address)| wire.lead_to(address));
        wires.iter().filter(|_| world.has(Congestion)).for_each(|wire| wire.slow_down(Duration::from_millis(30)));
        let folder = tempfile::tempdir().unwrap();
        if world.has(Name) {
            wires.push(FaultProxy::start_at(([127, 0, 0, 2], wires[0].address().port()).into(), replicas[0].address()));
            std::fs::write(folder.path().join("hosts"), "127.0.0.1 shard.test\n").unwrap();
        }
        let mut this = Self {
            world,
            shards,
            replicas,
            wires: Arc::new(wires),
            lags,
            sentinel: None,
            parties: None,
            elections: 0,
            forced_failovers: 0,
            folder,
        };
        this.parties = world.has_network().then(|| Parties::start(world, &mut this));
        this.heal();
        if world.has(Sentinel) && !world.has_network() {
            // It fails over only when it is told to.
            let port = this.primary(0).address().port();
            let watch = format!("sentinel monitor shard 127.0.0.1 {port} 1\nsentinel down-after-milliseconds shard 600000");
            this.sentinel = Some(start_sentinel(free_port(), &watch, &[], this.folder.path()));
        }
        this
    }

    /// A server like the first shard's, without data.
    pub(crate) fn another(&self) -> Server {
        Server::start(self.world.flavors()[0], &options(self.world, 0, None).iter().map(String::as_str).collect::<Vec<_>>())
    }

    pub(crate) fn primary(&self, index: usize) -> &Server {
        &self.shards.servers()[index]
    }

    /// The primaries, and then the replicas.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Server> {
        self.shards.servers().iter().chain(&self.replicas)
    }

    /// The primary of the shard at `index`, or its replica.
    pub(crate) fn member(&mut self, index: usize, is_replica: bool) -> &mut Server {
        if is_replica { &mut self.replicas[index] } else { self.shards.server(index) }
    }

    /// Restarts that server in its role.
    pub(crate) fn restart(&mut self, index: usize, is_replica: bool) {
        let (port, must_be_told) = (self.primary(index).address().port().to_string(), is_replica && !self.world.has(Cluster));
        let follow = ["--replicaof", "127.0.0.1", &port];
        self.member(index, is_replica).restart_with(if must_be_told { &follow } else { &[] });
    }

    pub(crate) fn parties(&self) -> &Parties {
        self.parties.as_ref().expect("the world has a network")
    }

    /// The last lines in which servers and sentinels tell of failures and elections.
    pub(crate) fn logs(&mut self) -> String {
        let Some(parties) = &self.parties else { return String::new() };
        let mut logs: Vec<_> = parties.sentinels.iter().map(|(process, address)| (address.port(), process.log())).collect();
        for (index, is_replica) in (0..self.replicas.len()).flat_map(|index| [(index, false), (index, true)]) {
            let server = self.member(index, is_replica);
            logs.push((server.address().port(), server.process().log()));
        }
        let tells = |line: &&str| {
            ["down master", "+promoted", "+convert", "FAIL", "election", "MASTER MODE"].iter().any(|word| line.contains(word))
        };
        let end = |(port, log): &(u16, String)| {
            let lines: Vec<_> = log.lines().filter(tells).map(|line| format!("  port {port}: {line:.160}\n")).collect();
            lines[lines.len().saturating_sub(6)..].concat()
        };
        logs.iter().map(end).collect()
    }

    /// The setup of a weft before these servers.
    pub(super) fn setup(&self) -> Setup {
        let setup = Weft::setup(&self.shards).with_shipped_times().before(&self.topology());
        match self.world.mode() {
            Mode::Static if self.world.has(Name) => setup.finding_names_in(&self.folder.path().join("hosts")),
            Mode::Static => setup,
            Mode::Cluster => setup.seeded_by_all(&self.shards),
        }
    }

    /// The value of `topology` in a `proxy.yaml`.
    pub(crate) fn topology(&self) -> String {
        let mut topology = self.shards.topology();
        if self.world.has(EagerMap) {
            return topology.replace("seeds:", "refresh_interval_ms: 100, seeds:");
        }
        for (index, server) in self.shards.servers().iter().enumerate().filter(|_| self.world.has_sentinels()) {
            let sentinels: Vec<String> = self.parties().sentinels.iter().map(|(_, address)| address.to_string()).collect();
            let found = format!("sentinel: {{master: s{index}, sentinels: {sentinels:?}}}");
            topology = topology.replace(&format!("address: \"{}\"", server.address()), &found);
        }
        for (index, (server, wire)) in self.shards.servers().iter().zip(self.wires.iter()).enumerate() {
            let found = match &self.sentinel {
                Some((_, sentinel)) if index == 0 => format!("sentinel: {{master: shard, sentinels: [\"{sentinel}\"]}}"),
                _ if index == 0 && self.world.has(Name) => format!("address: \"shard.test:{}\"", wire.address().port()),
                _ => format!("address: \"{}\"", wire.address()),
            };
            topology = topology.replace(&format!("address: \"{}\"", server.address()), &found);
        }
        topology
    }

    /// Lets the first shard's name lead to its other server. The file is overwritten in place, so that it never lacks the name.
    pub(crate) fn move_name(&self) {
        let hosts = self.folder.path().join("hosts");
        let other = if std::fs::read(&hosts).unwrap().starts_with(b"127.0.0.1") { b"127.0.0.2" } else { b"127.0.0.1" };
        std::fs::File::options().write(true).open(hosts).unwrap().write_all(other).unwrap();
    }

    /// Waits until every replica has its data, also in its file, and all nodes or sentinels have the same view.
    pub(crate) fn heal(&mut self) {
        let wanted = [("master_link_status", "up"), ("aof_rewrite_scheduled", "0"), ("aof_rewrite_in_progress", "0")];
        let follows = |replica: &Server| wanted.iter().all(|(name, value)| info(replica.address(), "default", name) == *value);
        eventually(3 * PATIENCE, "the replicas follow, and all agree on the primaries", || {
            self.follow_elections();
            self.agree() && self.replicas.iter().all(follows)
        });
    }

    fn follow_elections(&mut self) {
        for index in (0..self.replicas.len()).filter(|_| self.world.has(Elections)) {
            if is_primary(&self.replicas[index]) && !is_primary(&self.shards.servers()[index]) {
                std::mem::swap(self.shards.server(index), &mut self.replicas[index]);
                self.elections += 1;
            }
        }
    }

    fn agree(&self) -> bool {
        if self.world.has_sentinels() {
            return self
                .replicas
                .iter()
                .enumerate()
                .all(|(index, replica)| self.parties().sentinels_know(index, self.primary(index), replica));
        }
        let views: Vec<_> = self.all().filter(|_| self.world.has(Cluster)).map(view).collect();
        views.iter().all(|view| view.is_some() && *view == views[0])
    }

    /// The index of the shard that has `slot` now.
    pub(crate) fn owner(&self, slot: Slot) -> usize {
        (0..self.world.shards()).find(|index| covers(&self.slots(*index), slot)).expect("some shard has the slot")
    }

    /// The first and the last slot of each range that the shard at `index` has.
    pub(crate) fn slots(&self, index: usize) -> Vec<[u16; 2]> {
        if !self.world.has(Cluster) {
            return self.layout().members[index].slots.iter().map(|range| [*range.start(), *range.end()]).collect();
        }
        let nodes = self.primary(index).client().call("CLUSTER NODES").text().expect("a list of nodes");
        let own = nodes.lines().find(|line| line.contains("myself")).expect("a node knows itself");
        let range =
            |word: &str| word.split_once('-').or(Some((word, word))).and_then(|(from, to)| Some([from.parse().ok()?, to.parse().ok()?]));
        own.split(' ').skip(8).filter_map(range).collect()
    }

    /// The newest layout of static shards.
    pub(crate) fn layout(&self) -> Layout {
        let layout_at = |server: &Server| Layout::parse(server.client().call("GET __weft:m").text()?.as_bytes());
        self.shards.servers().iter().filter_map(layout_at).max_by_key(|layout| layout.epoch).expect("weft has stored a layout")
    }

    /// The keys that match `pattern` in any database, each with the index of its shard.
    pub(crate) fn keys(&self, pattern: &str) -> Vec<(usize, Vec<u8>)> {
        let mut keys = Vec::new();
        for (index, server) in self.shards.servers().iter().enumerate() {
            let mut client = server.client();
            for database in 0..=usize::from(self.world.has(SecondDatabase)) {
                client.must_ok(&format!("SELECT {database}"));
                let Reply::Array(names) = client.call(&["KEYS", pattern]) else { panic!("KEYS fails at shard {index}") };
                keys.extend(names.into_iter().filter_map(|name| if let Reply::Bulk(name) = name { Some((index, name)) } else { None }));
            }
        }
        keys
    }
}

/// Whether `slot` is in one of `ranges`.
pub(crate) fn covers(ranges: &[[u16; 2]], slot: Slot) -> bool {
    ranges.iter().any(|[from, to]| (*from..=*to).contains(&(slot.index() as u16)))
}

/// The reply of a server; `None` if it closes the connection, as it does when its role changes.
pub(crate) fn ask(address: SocketAddr, command: &(impl Args + ?Sized)) -> Option<Reply> {
    let mut client = Client::try_connect(address).ok()?;
    client.try_send_raw(encode(command)).and_then(|()| client.try_receive()).ok()
}

/// A field of a `section` of INFO; empty if it is missing.
pub(crate) fn info(address: SocketAddr, section: &str, name: &str) -> String {
    let text = ask(address, &["INFO", section]).and_then(|reply| reply.text()).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().to_owned()
}

/// Sends `command` until `server` accepts it. A node refuses some commands while it still has an earlier change to finish.
#[track_caller]
pub(crate) fn insist(server: &Server, command: &str) {
    eventually(PATIENCE, command, || matches!(ask(server.address(), command), Some(Reply::Simple(_))));
}

/// The command-line options of a server of the shard at `index`.
fn options(world: &World, index: usize, wire: Option<&FaultProxy>) -> Vec<String> {
    // The server writes each command to its file before it answers. With `no`, it never delays that write.
    let mut text = "--appendonly yes --appendfsync no --repl-diskless-sync-delay 0".to_owned();
    if world.has(Cluster) && world.has_network() {
        // By default, the failure of one shard would stop all nodes.
        text += " --cluster-require-full-coverage no";
    } else if world.has(Cluster) {
        // An election would lose writes, so a slow machine must not cause one. But `auto` waits only for a replica that may be elected.
        text += if world.has(With(LossyFailover)) { " --cluster-node-timeout 30000" } else { " --cluster-replica-no-failover yes" };
        text.extend(wire.map(|wire| format!(" --cluster-announce-port {}", wire.address().port())));
    }
    if world.has(Cluster) && world.has(Fates) {
        // The healthy nodes must serve while one is frozen.
        text += " --cluster-node-timeout 30000";
    }
    if world.has(Eviction) {
        // With `allkeys-*`, a full server would evict weft's records, and `docs/use/guarantees.md` then promises nothing.
        let keys = if world.has(With(FullMemory)) || world.dice("policy", 0).bool() { "volatile" } else { "allkeys" };
        text += &format!(" --maxmemory 1gb --maxmemory-policy {keys}-lru");
    }
    let mut rng = world.dice("right", 0);
    let (is_everywhere, shard, is_renamed) = (rng.bool(), rng.usize(..world.shards()), rng.bool());
    match world.denied().filter(|_| is_everywhere || shard == index) {
        // The last word is empty.
        Some(name) if is_renamed && !name.contains('|') => text += &format!(" --rename-command {name} "),
        Some(name) => text += &format!(" --user default on nopass ~* &* +@all -{name}"),
        None => {}
    }
    text.split(' ').map(str::to_owned).collect()
}

/// What a node knows of each node: its primary, or its epoch and slots. `None` while it sees a problem.
fn view(node: &Server) -> Option<Vec<String>> {
    ask(node.address(), "CLUSTER INFO")?.text().filter(|info| info.contains("cluster_state:ok"))?;
    let nodes = ask(node.address(), "CLUSTER NODES")?.text().filter(|nodes| !nodes.contains(",fail") && !nodes.contains("handshake"))?;
    let role = |line: &str| match &line.split(' ').collect::<Vec<_>>()[..] {
        [id, _, _, "-", _, _, epoch, _, slots @ ..] => format!("{id} {epoch} {slots:?}"),
        words => format!("{} {}", words[0], words[3]),
    };
    let mut roles: Vec<String> = nodes.lines().map(role).collect();
    roles.sort();
    Some(roles)
}

/// Starts a sentinel with the lines `watch` in its file.
pub(super) fn start_sentinel(port: u16, watch: &str, environment: &[(String, String)], folder: &Path) -> (Process, SocketAddr) {
    let file = folder.join(format!("sentinel-{port}.conf"));
    std::fs::write(&file, format!("port {port}\nbind 127.0.0.1\n{watch}\n")).unwrap();
    let mut command = Command::new(Flavor::main().program());
    command.arg(&file).arg("--sentinel").envs(environment.iter().cloned());
    let (process, address) = (Process::start("the sentinel", command, file.with_extension("log")), ([127, 0, 0, 1], port).into());
    eventually(PATIENCE, "the sentinel answers", || ask(address, "PING").is_some());
    (process, address)
}
