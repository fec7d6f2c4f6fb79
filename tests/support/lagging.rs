//! Shards of which the first has a replica that really lags, and the failover to that replica.

use std::process::Command;

use tempfile::TempDir;

use super::{Client, Flavor, Lag, Mode, PATIENCE, Process, Reply, Server, Setup, Shards, Weft, encode, eventually, free_port};

/// Three shards. With static shards, a sentinel watches the first.
pub(crate) struct Lagging {
    pub(crate) shards: Shards,
    pub(crate) replica: Server,
    pub(crate) lag: Lag,
    sentinel: Option<(Process, u16, TempDir)>,
}

impl Lagging {
    /// The replica is online, and does not lag yet.
    pub(crate) fn start(mode: Mode, flavor: Flavor) -> Self {
        let shards = Shards::start_with(mode, flavor, 3, &["--repl-diskless-sync-delay", "0"]);
        let primary = &shards.servers()[0];
        let lag = Lag::start(primary.address());
        let port = lag.address().port().to_string();
        let replica = match mode {
            Mode::Static => Server::start(flavor, &["--replicaof", "127.0.0.1", &port]),
            Mode::Cluster => {
                // Clients of the node pass the relay too, without a delay.
                primary.client().must_ok(&format!("CONFIG SET cluster-announce-port {port}"));
                let has_port = |node: &Server| node.client().call("CLUSTER NODES").text().unwrap().contains(&format!(":{port}@"));
                eventually(PATIENCE, "every node knows the relay", || shards.servers().iter().all(has_port));
                shards.replica_of(0, flavor)
            }
        };
        eventually(PATIENCE, "the replica follows the relay", || {
            let info = replication(&replica);
            info.contains(&format!("master_port:{port}\r")) && info.contains("master_link_status:up")
        });
        // A primary sends its stream only after the replica's first acknowledgement.
        let (mut direct, key) = (primary.client(), shards.key_on(0, "first"));
        direct.must_ok(&format!("SET {key} 1"));
        direct.must_int(&format!("DEL {key}"), 1);
        direct.must_int("WAIT 1 10000", 1);
        let sentinel = (mode == Mode::Static).then(|| start_sentinel(&port));
        Self { shards, replica, lag, sentinel }
    }

    /// A weft before these shards.
    pub(crate) fn setup(&self) -> Setup {
        match &self.sentinel {
            Some((_, port, _)) => {
                let named = format!("sentinel: {{master: shard, sentinels: [\"127.0.0.1:{port}\"]}}");
                Weft::setup(&self.shards).naming(&self.shards.servers()[0], &named)
            }
            None => Weft::setup(&self.shards).seeded_by_all(&self.shards),
        }
    }

    /// The primary of the first shard, before the failover.
    pub(crate) fn primary(&mut self) -> &mut Process {
        self.shards.server(0).process()
    }

    /// Has the sentinel promote the replica while its primary serves, and returns when it names the replica.
    pub(crate) fn switch_over(&self) {
        let (_, port, _) = self.sentinel.as_ref().expect("the shards are static");
        let mut sentinel = Client::try_connect(([127, 0, 0, 1], *port).into()).unwrap();
        sentinel.must_ok("SENTINEL FAILOVER shard");
        let promoted = Reply::array(["127.0.0.1", &self.replica.address().port().to_string()]);
        eventually(PATIENCE, "the sentinel names the replica", || sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME shard") == promoted);
    }

    /// Returns when the replica has replaced its primary, which must be dead or frozen. The sentinel finds that out by itself.
    pub(crate) fn fail_over(&self) {
        if self.sentinel.is_none() {
            self.replica.client().must_ok("CLUSTER FAILOVER FORCE");
        }
        eventually(PATIENCE, "the replica is promoted", || replication(&self.replica).contains("role:master"));
    }
}

/// The server's `INFO replication`; empty if a sentinel closes the connection, as it does when it promotes the server.
fn replication(server: &Server) -> String {
    let mut client = server.client();
    let reply = client.try_send_raw(encode("INFO replication")).and_then(|()| client.try_receive());
    reply.ok().and_then(|reply| reply.text()).unwrap_or_default()
}

/// A sentinel that watches the primary on `watched`, and knows its replica.
fn start_sentinel(watched: &str) -> (Process, u16, TempDir) {
    let (port, folder) = (free_port(), tempfile::tempdir().unwrap());
    let file = folder.path().join("sentinel.conf");
    let watch = format!("sentinel monitor shard 127.0.0.1 {watched} 1\nsentinel down-after-milliseconds shard 2000");
    std::fs::write(&file, format!("port {port}\nbind 127.0.0.1\n{watch}\nsentinel failover-timeout shard 5000\n")).unwrap();
    let mut command = Command::new(Flavor::main().program());
    command.arg(&file).arg("--sentinel");
    let process = Process::start("the sentinel", command, folder.path().join("log"));
    eventually(PATIENCE, "the sentinel has heard from the replica", || {
        let replicas = Client::try_connect(([127, 0, 0, 1], port).into()).map(|mut client| client.call("SENTINEL REPLICAS shard"));
        let is_linked = |replica: &Reply| replica.items().is_some_and(|fields| fields.contains(&Reply::from("ok")));
        replicas.is_ok_and(|replicas| replicas.items().is_some_and(|replicas| replicas.iter().any(is_linked)))
    });
    (process, port, folder)
}
