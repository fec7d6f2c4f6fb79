//! Sentinels that disagree, restart, or are in the middle of a failover.

use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::support::{Fault, FaultProxy, Flavor, Mode, Process, Reservation, Way, eventually_some, reserved_port};

/// A sentinel that starts no failover by itself.
struct Sentinel {
    process: Process,
    client: Client,
    port: u16,
    _kept: (Option<Reservation>, TempDir),
}

impl Sentinel {
    /// One that names the server on the port `primary`, with `epoch`.
    fn start(primary: u16, epoch: u64) -> Self {
        let (port, reservation) = reserved_port();
        Self::start_at(port, Some(reservation), primary, epoch)
    }

    fn start_at(port: u16, reservation: Option<Reservation>, primary: u16, epoch: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("sentinel.conf");
        let watch = format!("sentinel monitor m 127.0.0.1 {primary} 9\nsentinel config-epoch m {epoch}");
        std::fs::write(&file, format!("port {port}\nbind 127.0.0.1\n{watch}\n")).unwrap();
        let mut command = Command::new(Flavor::main().program());
        command.arg(&file).arg("--sentinel");
        let process = Process::start("a sentinel", command, folder.path().join("log"));
        let client = eventually_some(PATIENCE, "the sentinel listens", || Client::try_connect(([127, 0, 0, 1], port).into()).ok());
        Self { process, client, port, _kept: (reservation, folder) }
    }

    /// Starts it again without its file, so with epoch 0.
    fn restart(&mut self, primary: u16) {
        self.process.kill();
        *self = Self::start_at(self.port, self._kept.0.take(), primary, 0);
    }

    /// Returns when weft has asked it and has acted on the answers: it has begun to ask once more.
    fn must_be_asked(&mut self, primary: u16) {
        let connections = |client: &mut Client| -> usize {
            let info = client.call("INFO stats").text().unwrap();
            info.lines().find_map(|line| line.strip_prefix("total_connections_received:")?.parse().ok()).unwrap()
        };
        let goal = connections(&mut self.client) + 3;
        eventually(PATIENCE, "weft asks the sentinel", || {
            // Any event with the master's name is a hint.
            self.client.send_raw([encode("SENTINEL REMOVE m"), encode(&format!("SENTINEL MONITOR m 127.0.0.1 {primary} 9"))].concat());
            assert_eq!([self.client.receive(), self.client.receive()], [Reply::ok(), Reply::ok()]);
            connections(&mut self.client) >= goal
        });
    }
}

fn port(server: &Server) -> u16 {
    server.address().port()
}

fn weft_behind(shards: &Shards, sentinels: &[Sentinel]) -> Weft {
    let names: Vec<String> = sentinels.iter().map(|sentinel| format!("127.0.0.1:{}", sentinel.port)).collect();
    Weft::setup(shards).naming(&shards.servers()[0], &format!("sentinel: {{master: m, sentinels: {names:?}}}")).start()
}

/// Whether a write through `weft` arrives at `server`.
fn writes_at(weft: &Weft, server: &Server) -> bool {
    static WRITES: AtomicUsize = AtomicUsize::new(0);
    let value = WRITES.fetch_add(1, Ordering::Relaxed).to_string();
    weft.client().call(&["SET", "probe", &value]) == Reply::ok() && server.client().call("GET probe").text() == Some(value)
}

#[test]
fn a_stale_sentinel_is_outvoted_and_does_not_win_while_the_others_are_away() {
    let (shards, stray) = (Shards::start(Mode::Static, Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    let right = &shards.servers()[0];
    let mut sentinels = [Sentinel::start(port(&stray), 9), Sentinel::start(port(right), 1), Sentinel::start(port(right), 1)];
    let weft = weft_behind(&shards, &sentinels);
    assert!(writes_at(&weft, right));
    sentinels[0].must_be_asked(port(&stray));
    for away in [2, 1] {
        sentinels[away].process.kill();
        sentinels[0].must_be_asked(port(&stray));
        assert!(writes_at(&weft, right));
    }
    stray.client().must_int("DBSIZE", 0);

    // It is the only one that answers, and now it has news.
    let new = Server::start(Flavor::main(), &[]);
    sentinels[0].restart(port(&new));
    eventually(PATIENCE, "weft follows the last sentinel", || writes_at(&weft, &new));
}

#[test]
fn a_sentinel_whose_server_is_down_stops_no_write() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let (right, (dead, _reservation)) = (&shards.servers()[0], reserved_port());
    let mut sentinels = [Sentinel::start(dead, 9), Sentinel::start(port(right), 1), Sentinel::start(port(right), 1)];
    assert!(writes_at(&weft_behind(&shards, &sentinels), right));
    sentinels[2].process.kill();
    let weft = weft_behind(&shards, &sentinels);
    assert!(writes_at(&weft, right), "a tie");
    sentinels[1].process.kill();
    sentinels[0].must_be_asked(dead);
    assert!(writes_at(&weft, right), "the only answer");
}

#[test]
fn the_higher_epoch_breaks_a_tie_of_two_primaries() {
    let (shards, old) = (Shards::start(Mode::Static, Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    let sentinels = [Sentinel::start(port(&old), 1), Sentinel::start(port(&shards.servers()[0]), 2)];
    assert!(writes_at(&weft_behind(&shards, &sentinels), &shards.servers()[0]));
}

#[test]
fn sentinels_that_restart_with_epoch_0_are_believed_unless_they_name_a_replica() {
    let (shards, new) = (Shards::start(Mode::Static, Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    let old = &shards.servers()[0];
    let mut sentinels = [Sentinel::start(port(old), 5)];
    let weft = weft_behind(&shards, &sentinels);
    assert!(writes_at(&weft, old));
    sentinels[0].restart(port(&new));
    eventually(PATIENCE, "weft follows", || writes_at(&weft, &new));

    old.client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", port(&new)));
    sentinels[0].restart(port(old));
    sentinels[0].must_be_asked(port(old));
    assert!(writes_at(&weft, &new));
}

#[test]
fn a_planned_failover_is_followed_before_all_replicas_have_and_loses_no_write() {
    let shards = Shards::start_with(Mode::Static, Flavor::main(), 1, &["--repl-diskless-sync-delay", "0"]);
    let old = &shards.servers()[0];
    let [new, slow] = ["1", "0"].map(|priority| Server::start(Flavor::main(), &["--replica-priority", priority]));
    // The sentinel reaches the next primary through this, so that the test decides when the promotion arrives.
    let wire = FaultProxy::start(new.address());
    new.client().must_ok(&format!("CONFIG SET replica-announce-port {}", wire.address().port()));
    wire.set(Way::Requests, "SLAVEOF", Fault::Hold);
    [&new, &slow].iter().for_each(|replica| replica.client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", port(old))));
    let must_be_replicated = || {
        let mut client = old.client();
        client.must_ok("SET trace x");
        client.must_int("WAIT 2 0", 2);
    };
    must_be_replicated();
    // This stands for a long copy.
    new.client().must_ok("ACL SETUSER default -psync -sync");
    let mut sentinels = [Sentinel::start(port(old), 0)];
    let weft = weft_behind(&shards, &sentinels);
    let sentinel = &mut sentinels[0].client;
    let (work, named) = (Work::default(), Reply::array(["127.0.0.1", &wire.address().port().to_string()]));
    work.during(&weft, &keys(&shards, 0, 1), "other", false, || {
        work.must_go_on(20);
        eventually(PATIENCE, "the failover begins", || sentinel.call("SENTINEL FAILOVER m") == Reply::ok());
        wire.must_spring();
        eventually(PATIENCE, "weft leaves the old primary", || connections(old) == 0);
        must_be_replicated();
        wire.release();
        eventually(PATIENCE, "the replica is promoted", || sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME m") == named);
        eventually(PATIENCE, "weft follows", || writes_at(&weft, &new));
        work.must_go_on(20);
    });
    assert!(is_primary(old), "the failover has not ended");
}

#[test]
fn a_frozen_primary_does_not_keep_weft_from_hearing_the_sentinels() {
    let (shards, new) = (Shards::start(Mode::Static, Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    let wire = FaultProxy::start(shards.servers()[0].address());
    let mut sentinel = Sentinel::start(wire.address().port(), 1);
    let named = format!("sentinel: {{master: m, sentinels: [\"127.0.0.1:{}\"]}}", sentinel.port);
    let weft = Weft::setup(&shards)
        .naming(&shards.servers()[0], &named)
        .set("upstream.connect_timeout_ms", 60_000)
        .set("upstream.reply_timeout_ms", 60_000)
        .start();
    // Only weft's search for the primary asks for this section of INFO.
    wire.set(Way::Requests, "\r\ncluster\r\n", Fault::Hold);
    wire.must_spring();
    sentinel.must_be_asked(port(&new));
    eventually(PATIENCE, "weft follows the sentinel", || writes_at(&weft, &new));
}

#[test]
fn sentinels_without_tls_name_a_shard_with_it() {
    let authority = crate::support::Authority::new();
    let (shards, ports) = Shards::with_tls(crate::support::Mode::Static, 1, &authority);
    let sentinel = Sentinel::start(ports[0], 1);
    let named = format!("sentinel: {{master: m, sentinels: [127.0.0.1:{}], plain: true}}", sentinel.port);
    let mut setup = Weft::setup(&shards).naming(&shards.servers()[0], &named).set("upstream.tls", true);
    for (key, file) in [("tls_ca_cert_file", "ca.crt"), ("tls_cert_file", "shard.crt"), ("tls_key_file", "shard.key")] {
        setup = setup.set(&format!("upstream.{key}"), authority.file(file).display());
    }
    setup.start().client().must_int("INCR k", 1);
}
