//! Several servers that share the keyspace: independent servers, or a Redis Cluster.

use std::ops::Range;
use std::sync::Arc;

use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_txn::{Participant, internal_keys};

use super::spares::Spares;
use super::{Authority, Clock, FaultProxy, Flavor, PATIENCE, Reply, Server, eventually, free_port};

/// Whether weft or the nodes know the slot map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Only weft knows it: `topology.static`.
    Static,
    /// The nodes know it: `topology.cluster`.
    Cluster,
}

impl Mode {
    /// Both modes, for tests that hold in either.
    pub(crate) const ALL: [Self; 2] = [Self::Static, Self::Cluster];
}

/// Servers, each with an equal part of the slots.
pub(crate) struct Shards {
    mode: Mode,
    servers: Vec<Server>,
    /// Keeps the spare clusters for later tests. `None` for containers, whose shards are never dropped.
    _spares: Option<Arc<Spares>>,
}

impl Shards {
    /// Starts `count` shards and waits until they agree on the slots.
    #[track_caller]
    pub(crate) fn start(mode: Mode, flavor: Flavor, count: usize) -> Self {
        match mode {
            Mode::Static => Self::fixed(flavor, count),
            Mode::Cluster => Self::cluster(flavor, count),
        }
    }

    /// The same with command-line options for the servers.
    #[track_caller]
    pub(crate) fn start_with(mode: Mode, flavor: Flavor, count: usize, options: &[&str]) -> Self {
        match mode {
            Mode::Static => Self::fixed_with(flavor, count, options),
            Mode::Cluster => Self::cluster_with(flavor, count, options),
        }
    }

    /// A shard for each of `servers`: its flavor and its command-line options.
    #[track_caller]
    pub(crate) fn mixed(mode: Mode, servers: &[(Flavor, &[&str])]) -> Self {
        match mode {
            Mode::Static => Self::new(mode, servers.iter().map(|(flavor, options)| Server::start(*flavor, options)).collect()),
            Mode::Cluster => Self::cluster_of(servers.iter().map(|(flavor, options)| node(*flavor, options, None)).collect()),
        }
    }

    /// Independent servers.
    #[track_caller]
    pub(crate) fn fixed(flavor: Flavor, count: usize) -> Self {
        Self::fixed_with(flavor, count, &[])
    }

    /// Independent servers with these command-line options.
    #[track_caller]
    pub(crate) fn fixed_with(flavor: Flavor, count: usize, options: &[&str]) -> Self {
        Self::new(Mode::Static, (0..count).map(|_| Server::start(flavor, options)).collect())
    }

    /// A shard for each of `clocks`, which uses that clock.
    #[track_caller]
    pub(crate) fn with_clocks(mode: Mode, clocks: impl IntoIterator<Item = Clock>) -> Self {
        let clocks = clocks.into_iter().map(Some);
        match mode {
            Mode::Static => Self::new(mode, clocks.map(|clock| Server::start_with(Flavor::main(), &[], clock)).collect()),
            Mode::Cluster => Self::cluster_of(clocks.map(|clock| node(Flavor::main(), &[], clock)).collect()),
        }
    }

    /// A cluster of primaries.
    #[track_caller]
    pub(crate) fn cluster(flavor: Flavor, count: usize) -> Self {
        Self::cluster_with(flavor, count, &[])
    }

    /// A cluster of primaries with these command-line options.
    #[track_caller]
    pub(crate) fn cluster_with(flavor: Flavor, count: usize, options: &[&str]) -> Self {
        if let Some((timeout, others)) = split_node_timeout(options) {
            let mut shards = Self::cluster_with(flavor, count, &others);
            shards.servers.iter_mut().for_each(|server| server.set_option("cluster-node-timeout", timeout));
            return shards;
        }
        let start = || introduced((0..count).map(|_| node(flavor, options, None)).collect());
        let (spares, is_common) = (Spares::shared(), flavor == Flavor::main() && options.is_empty() && count <= 3);
        Self::once_formed(if is_common { spares.take(count, start) } else { start() })
    }

    /// Servers that speak only TLS, and their ports. `authority` issues their certificate, `shard.crt`. Only weft reaches them.
    #[track_caller]
    pub(crate) fn with_tls(mode: Mode, count: usize, authority: &Authority) -> (Self, Vec<u16>) {
        authority.issue("shard");
        let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let [certificate, key, ca] = ["shard.crt", "shard.key", "ca.crt"].map(|name| authority.file(name).display().to_string());
        let files = ["--tls-cert-file", &certificate, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
        let servers = ports.iter().map(|port| {
            let port = port.to_string();
            let options = [&files[..], &["--tls-port", &port]].concat();
            match mode {
                Mode::Static => Server::start(Flavor::main(), &options),
                Mode::Cluster => node(Flavor::main(), &[&options[..], &["--tls-cluster", "yes"]].concat(), None),
            }
        });
        let servers = servers.collect();
        let shards = if mode == Mode::Static { Self::new(mode, servers) } else { Self::cluster_of(servers) };
        shards.servers.iter().for_each(|server| server.client().must_ok("CONFIG SET port 0"));
        (shards, ports)
    }

    /// The primaries of a cluster that exists already, with slots as [`Self::slots`] says.
    pub(super) fn formed(servers: Vec<Server>) -> Self {
        Self { mode: Mode::Cluster, servers, _spares: None }
    }

    fn new(mode: Mode, servers: Vec<Server>) -> Self {
        Self { mode, servers, _spares: Some(Spares::shared()) }
    }

    #[track_caller]
    fn cluster_of(servers: Vec<Server>) -> Self {
        Self::once_formed(introduced(servers))
    }

    #[track_caller]
    fn once_formed(servers: Vec<Server>) -> Self {
        let shards = Self::new(Mode::Cluster, servers);
        eventually(PATIENCE, "the nodes form a cluster", || shards.agree());
        shards
    }

    /// Puts `proxies` before the nodes of a cluster. The nodes announce the proxies' ports to clients in place of their own, also after a
    /// restart.
    #[track_caller]
    pub(crate) fn announce(&mut self, proxies: &[FaultProxy]) {
        let ports: Vec<u16> = proxies.iter().map(|proxy| proxy.address().port()).collect();
        for (server, port) in self.servers.iter_mut().zip(&ports) {
            server.set_option("cluster-announce-port", &port.to_string());
        }
        // A node learns the port from the reply to its MEET. Its next ping may be seconds away.
        for server in &self.servers {
            self.servers.iter().filter(|other| other.address() != server.address()).for_each(|other| meet(server, other));
        }
        eventually(PATIENCE, "every node knows the announced ports", || {
            let views: Vec<String> = self.servers.iter().filter_map(|server| server.client().call("CLUSTER NODES").text()).collect();
            views.iter().all(|view| !view.contains("handshake") && ports.iter().all(|port| view.contains(&format!(":{port}@"))))
        });
    }

    /// A node without a cluster, like one that was removed from its own.
    #[track_caller]
    pub(crate) fn removed_node(flavor: Flavor) -> Server {
        let removed = node(flavor, &[], None);
        removed.client().must_ok("CLUSTER SET-CONFIG-EPOCH 99");
        removed
    }

    /// Adds a replica of the static shard at `index`, and waits until it confirms writes.
    #[track_caller]
    pub(crate) fn follower_of(&self, index: usize) -> Server {
        let mut primary = self.servers[index].client();
        primary.must_ok("CONFIG SET repl-diskless-sync-delay 0");
        let replica =
            Server::start(self.servers[index].flavor(), &["--replicaof", "127.0.0.1", &self.servers[index].address().port().to_string()]);
        // WAIT counts the shard's earlier replicas too, so only the list tells that this one is online.
        let entry = format!("port={},state=online", replica.address().port());
        eventually(PATIENCE, "the replica is online", || {
            let is_confirmed = matches!(primary.call("WAIT 1 100"), Reply::Integer(1..));
            is_confirmed && primary.call("INFO replication").text().is_some_and(|info| info.contains(&entry))
        });
        // Valkey lists a replica as online before that has loaded the snapshot.
        eventually(PATIENCE, "the replica has loaded the snapshot", || {
            replica.client().call("INFO replication").text().is_some_and(|info| info.contains("master_link_status:up"))
        });
        replica
    }

    /// Adds a replica of the node at `index`, and waits until it has all data.
    #[track_caller]
    pub(crate) fn replica_of(&self, index: usize, flavor: Flavor) -> Server {
        self.replica_with(index, flavor, &[])
    }

    /// The same with these command-line options.
    #[track_caller]
    pub(crate) fn replica_with(&self, index: usize, flavor: Flavor, options: &[&str]) -> Server {
        if let Some((timeout, others)) = split_node_timeout(options) {
            let mut replica = self.replica_with(index, flavor, &others);
            replica.set_option("cluster-node-timeout", timeout);
            return replica;
        }
        let (replica, primary) = (node(flavor, options, None), &self.servers[index]);
        let id = primary.client().call("CLUSTER MYID").text().expect("a node has an id");
        let mut client = replica.client();
        self.servers.iter().for_each(|server| meet(&replica, server));
        // A replica can follow only a node that it knows, and take over only slots that it knows. A node that does not know the replica
        // would ignore its claim.
        eventually(PATIENCE, "the replica may follow", || client.call(&format!("CLUSTER REPLICATE {id}")) == Reply::ok());
        // A MEET tells of the new role. The next ping may be seconds away.
        self.servers.iter().for_each(|server| meet(&replica, server));
        eventually(PATIENCE, "the replica has everything", || {
            client.call("INFO replication").text().is_some_and(|text| text.contains("master_link_status:up"))
        });
        eventually(PATIENCE, "the replica knows all slots", || knows_slots(&replica));
        eventually(PATIENCE, "the replica has met all", || !client.call("CLUSTER NODES").text().unwrap_or_default().contains("handshake"));
        let own = client.call("CLUSTER MYID").text().expect("a node has an id");
        let is_known = |server: &Server| {
            let nodes = server.client().call("CLUSTER NODES").text().unwrap_or_default();
            nodes.lines().any(|line| line.starts_with(&own) && line.contains(&id) && line.contains("slave"))
        };
        eventually(PATIENCE, "every primary knows the replica", || self.servers.iter().all(is_known));
        replica
    }

    /// Whether all servers are there. In a cluster, they must also agree on this.
    pub(crate) fn agree(&self) -> bool {
        self.mode == Mode::Static || self.servers.iter().all(|server| knows_all(server, self.servers.len()))
    }

    /// The mode of these shards.
    pub(crate) fn mode(&self) -> Mode {
        self.mode
    }

    /// The servers, in the order of their slots.
    pub(crate) fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// One of the servers, to kill or pause it.
    pub(crate) fn server(&mut self, index: usize) -> &mut Server {
        &mut self.servers[index]
    }

    /// Lets weft use the static shard at `index` again, which has lost its data while another one has keys.
    #[track_caller]
    pub(crate) fn declare_lost(&self, index: usize) {
        super::Operator::of(self).must_run(&format!("declare-lost s{index} --apply"));
    }

    /// The slots of the shard at `index`, as assigned at the start.
    pub(crate) fn slots(&self, index: usize) -> Range<usize> {
        slots_of(index, self.servers.len())
    }

    /// The index of the shard that has `key`.
    pub(crate) fn shard_of(&self, key: &str) -> usize {
        let slot = Slot::of(key.as_bytes()).index();
        (0..self.servers.len()).find(|&index| self.slots(index).contains(&slot)).expect("every slot was dealt")
    }

    /// A key that begins with `prefix` and belongs to the shard at `index`. Each call returns the same one.
    pub(crate) fn key_on(&self, index: usize, prefix: &str) -> String {
        (0..).map(|number| format!("{prefix}{number}")).find(|key| self.shard_of(key) == index).expect("some key is there")
    }

    /// The participant that has `key`.
    pub(crate) fn participant(&self, key: &str) -> Participant {
        match self.mode {
            Mode::Static => Participant::Shard { name: format!("s{}", self.shard_of(key)).into(), db: 0 },
            Mode::Cluster => Participant::Slot(Slot::of(key.as_bytes()), 0),
        }
    }

    /// The name of the exclusive lock of `key`.
    pub(crate) fn lock_of(&self, key: &str) -> String {
        let lock = internal_keys::exclusive_lock(&self.participant(key), key.as_bytes());
        String::from_utf8(lock.to_vec()).expect("a text")
    }

    /// Locks `key` for `owner`, directly on the shard.
    #[track_caller]
    pub(crate) fn lock(&self, key: &str, owner: &str, deadline: u64) {
        let mut shard = self.servers[self.shard_of(key)].client();
        let (lock, value) = (self.lock_of(key), format!("{owner} {deadline}"));
        eventually(PATIENCE, "nobody holds the key", || shard.call(&["SET", &lock, &value, "NX"]) == Reply::ok());
        shard.must_int(&[b"SADD", &internal_keys::lock_set(&self.participant(key))[..], owner.as_bytes()], 1);
    }

    /// Undoes [`Self::lock`].
    #[track_caller]
    pub(crate) fn unlock(&self, key: &str, owner: &str) {
        let mut shard = self.servers[self.shard_of(key)].client();
        shard.must_int(&format!("DEL {}", self.lock_of(key)), 1);
        shard.must_int(&[b"SREM", &internal_keys::lock_set(&self.participant(key))[..], owner.as_bytes()], 1);
    }

    /// weft's internal keys on the shards, each with the index of its shard. There are none when no transaction is in progress. The texts
    /// of scripts are left out, and so are record indexes, which exist wherever a closed record does.
    pub(crate) fn internal_keys(&self) -> Vec<(usize, String)> {
        let stays = |name: &str| {
            ["l:loaded", "l:run", "}r", "}k", "}u"].iter().any(|end| name.ends_with(end))
                || ["__weft:r", "__weft:k", "__weft:m", "__weft:u"].contains(&name)
        };
        let mut keys: Vec<_> = self.keys_like("__weft:*").into_iter().filter(|(_, name)| !stays(name)).collect();
        // The order of KEYS changes while a server rehashes.
        keys.sort();
        keys
    }

    /// The keys of clients, with the index of their shard.
    pub(crate) fn client_keys(&self) -> Vec<(usize, String)> {
        self.keys_like("*").into_iter().filter(|(_, name)| !name.starts_with("__weft:")).collect()
    }

    fn keys_like(&self, pattern: &str) -> Vec<(usize, String)> {
        let keys = |(index, server): (usize, &Server)| {
            let reply = server.client().call(&["KEYS", pattern]);
            let names: Vec<_> = reply.items().expect("KEYS answers an array").iter().filter_map(Reply::text).collect();
            names.into_iter().map(move |name| (index, name))
        };
        self.servers.iter().enumerate().flat_map(keys).collect()
    }

    /// The `topology:` part of a `proxy.yaml`, in flow style.
    pub(crate) fn topology(&self) -> String {
        match self.mode {
            Mode::Cluster => format!("{{cluster: {{seeds: [\"{}\"]}}}}", self.servers[0].address()),
            Mode::Static => {
                let shard = |(index, server): (usize, &Server)| {
                    let (slots, address) = (self.slots(index), server.address());
                    format!("{{name: s{index}, address: \"{address}\", slots: [\"{}-{}\"]}}", slots.start, slots.end - 1)
                };
                let shards: Vec<_> = self.servers.iter().enumerate().map(shard).collect();
                format!("{{static: {{shards: [{}]}}}}", shards.join(", "))
            }
        }
    }
}

fn slots_of(index: usize, count: usize) -> Range<usize> {
    let border = |index| index * usize::from(SLOT_COUNT) / count;
    border(index)..border(index + 1)
}

/// The value of `--cluster-node-timeout` among `options`, and the other options.
///
/// Valkey waits for a share of that time-out before it connects again after a broken handshake. So a node gets a test's own time-out only
/// once it has joined its cluster.
fn split_node_timeout<'a>(options: &[&'a str]) -> Option<(&'a str, Vec<&'a str>)> {
    let at = options.iter().position(|option| *option == "--cluster-node-timeout")?;
    Some((options[at + 1], [&options[..at], &options[at + 2..]].concat()))
}

/// Gives the nodes their slots, and lets them meet. They form a cluster some time later.
#[track_caller]
fn introduced(nodes: Vec<Server>) -> Vec<Server> {
    for (index, node) in nodes.iter().enumerate() {
        let (mut client, slots) = (node.client(), slots_of(index, nodes.len()));
        client.must_ok(&format!("CLUSTER ADDSLOTSRANGE {} {}", slots.start, slots.end - 1));
        // Distinct epochs from the start, so that the nodes need not resolve a collision later.
        client.must_ok(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1));
        // Gossip can take seconds to tell one node of another.
        nodes[..index].iter().for_each(|other| meet(node, other));
    }
    nodes
}

#[track_caller]
fn meet(node: &Server, other: &Server) {
    node.client().must_ok(&format!("CLUSTER MEET {} {} {}", other.address().ip(), other.address().port(), bus_port(other)));
}

fn node(flavor: Flavor, options: &[&str], clock: Option<Clock>) -> Server {
    // A free port stays reserved only for a while.
    super::admission::wait();
    let bus = free_port().to_string();
    let cluster =
        ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-announce-ip", "127.0.0.1", "--cluster-node-timeout", "5000"];
    // The replica does not wait for further replicas that also need a copy.
    Server::start_with(flavor, &[&cluster[..], &["--repl-diskless-sync-delay", "0"], options].concat(), clock)
}

/// The port on which a node of a cluster listens for the others.
pub(crate) fn bus_port(server: &Server) -> String {
    let nodes = server.client().call("CLUSTER MYID").text().expect("a node has an id");
    let line = server.client().call("CLUSTER NODES").text().expect("a node knows itself");
    let (_, rest) = line.lines().find(|line| line.starts_with(&nodes)).and_then(|line| line.split_once('@')).expect("the bus port");
    rest.split([',', ' ']).next().expect("the bus port").to_owned()
}

fn knows_all(server: &Server, count: usize) -> bool {
    let info = server.client().call("CLUSTER INFO").text().unwrap_or_default();
    info.contains("cluster_state:ok") && info.contains(&format!("cluster_known_nodes:{count}\r")) && knows_slots(server)
}

/// Whether the server knows an owner of every slot.
fn knows_slots(server: &Server) -> bool {
    let info = server.client().call("CLUSTER INFO").text().unwrap_or_default();
    info.contains(&format!("cluster_slots_assigned:{SLOT_COUNT}\r"))
}
