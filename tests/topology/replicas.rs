//! Reads from replicas: only for clients that accept them, never too old, and never older than what the client knows.

use std::time::{Duration, Instant};

use crate::faults::replication::strangers::LOGIN;
use crate::support::{Client, Fault, FaultProxy, Flavor, PATIENCE, Reply, Server, Shards, Way, Weft, eventually};

/// A shard with a replica behind a wire. The key `where` tells which of them answers.
fn scene() -> (Shards, FaultProxy, Server) {
    let shards = Shards::fixed_with(Flavor::main(), 1, &["--repl-diskless-sync-delay", "0"]);
    let (wire, mut primary) = (FaultProxy::start(shards.servers()[0].address()), shards.servers()[0].client());
    let port = wire.address().port().to_string();
    let replica = Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &port, "--replica-read-only", "no"]);
    primary.must_ok("MSET where primary k old");
    eventually(PATIENCE, "the replica has everything", || {
        primary.call("WAIT 1 100") == 1.into() && replica.client().call("GET k") == "old".into()
    });
    replica.client().must_ok("SET where replica");
    (shards, wire, replica)
}

#[track_caller]
fn must_come_to(client: &mut Client, server: &str) {
    eventually(PATIENCE, &format!("the {server} answers"), || client.call("GET where") == server.into());
}

/// Checks `GET key` for several times as long as weft takes to try a replica again.
#[track_caller]
fn must_keep_reading(client: &mut Client, key: &str, value: &str) {
    let start = Instant::now();
    eventually(PATIENCE, "the time is over", || {
        client.must_bulk(&format!("GET {key}"), value);
        start.elapsed() > Duration::from_millis(400)
    });
}

#[test]
fn a_strict_client_reads_from_a_replica_only_if_it_asks_and_watches_nothing() {
    let (shards, _wire, _replica) = scene();
    Weft::start(&shards).client().must_err("READONLY", "ERR This instance has cluster support disabled");
    let weft = Weft::setup(&shards).set("read_from", "replicas").start();
    let mut client = weft.client();
    must_keep_reading(&mut client, "where", "primary");
    for back in ["READWRITE", "RESET", "WATCH k"] {
        client.must_ok("READONLY");
        must_come_to(&mut client, "replica");
        client.call(back);
        must_keep_reading(&mut client, "where", "primary");
    }
}

#[test]
fn a_client_reads_nothing_older_than_it_has_written_or_read() {
    let (shards, wire, _replica) = scene();
    let weft = Weft::setup(&shards).set("read_from", "replicas").set("isolation", "relaxed").set("replica_lag_ms_max", 600_000).start();
    let mut clients: [Client; 4] = std::array::from_fn(|_| weft.client());
    clients.iter_mut().for_each(|client| must_come_to(client, "replica"));
    let [writer, queuer, reader, other] = &mut clients;
    wire.set(Way::Replies, "new", Fault::Hold);
    writer.send_raw("GET k\r\nSET k new\r\nGET k\r\n");
    writer.must_receive("$3\r\nold\r\n+OK\r\n$3\r\nnew\r\n");
    queuer.send_raw("MULTI\r\nSET k new\r\nEXEC\r\n");
    queuer.must_receive("+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n");
    reader.must_bulk(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "k"], "new");
    other.must_bulk("GET k", "old");
    clients[..3].iter_mut().for_each(|client| must_keep_reading(client, "k", "new"));
    wire.release();
    for client in &mut clients[..3] {
        must_come_to(client, "replica");
        client.must_bulk("GET k", "new");
    }
}

#[test]
fn the_primary_answers_for_a_replica_that_lags_stalls_or_dies() {
    let (shards, wire, mut replica) = scene();
    let weft = Weft::setup(&shards).set("read_from", "replicas").set("isolation", "relaxed").set("replica_lag_ms_max", 500).start();
    let mut client = weft.client();
    must_come_to(&mut client, "replica");
    wire.set(Way::Replies, "new", Fault::Hold);
    weft.client().must_ok("SET k new");
    let written = Instant::now();
    eventually(PATIENCE, "the write is seen", || {
        let (age, is_seen) = (written.elapsed(), client.call("GET k") == "new".into());
        assert!(is_seen || age <= Duration::from_millis(500), "a value was read {age:?} after it was overwritten");
        is_seen
    });
    wire.release();
    must_come_to(&mut client, "replica");
    replica.process().pause();
    must_come_to(&mut client, "primary");
    replica.process().resume();
    must_come_to(&mut client, "replica");
    replica.process().kill();
    must_keep_reading(&mut client, "where", "primary");
}

#[test]
fn the_nearest_server_answers() {
    let (shards, _wire, _replica) = scene();
    let far = FaultProxy::start(shards.servers()[0].address());
    far.mangle(|replies| {
        std::thread::sleep(Duration::from_millis(30));
        replies.to_vec()
    });
    let weft = Weft::setup(&shards).through(&far, &shards.servers()[0]).set("read_from", "nearest").set("isolation", "relaxed").start();
    must_come_to(&mut weft.client(), "replica");
}

#[test]
fn a_connection_leaves_its_replica_when_another_server_has_become_nearer() {
    let (shards, _wire, replica) = scene();
    let to_primary = FaultProxy::start(shards.servers()[0].address());
    let to_replica = FaultProxy::start(replica.address());
    let port = to_replica.address().port();
    replica.client().must_ok(&format!("CONFIG SET replica-announce-port {port}"));
    let mut primary = shards.servers()[0].client();
    primary.must_int("CLIENT KILL TYPE replica", 1);
    eventually(PATIENCE, "the replica is back", || {
        primary.call("INFO replication").text().unwrap().contains(&format!("={port},state=online"))
    });
    let setup = Weft::setup(&shards).through(&to_primary, &shards.servers()[0]).set("replica_lag_ms_max", 4000);
    let weft = setup.set("read_from", "nearest").set("isolation", "relaxed").start();
    to_primary.set_latency(Duration::from_millis(100));
    to_replica.set_latency(Duration::from_millis(30));
    let mut client = weft.client();
    must_come_to(&mut client, "replica");
    to_primary.set_latency(Duration::ZERO);
    must_come_to(&mut client, "primary");
}

#[test]
fn a_replica_of_a_cluster_answers_reads() {
    for flavor in Flavor::usual() {
        let shards = Shards::cluster(flavor, 1);
        let replica = shards.replica_of(0, flavor);
        let weft = Weft::setup(&shards).set("read_from", "replicas").start();
        let mut client = weft.client_resp3();
        client.must_ok("READONLY");
        client.must_int("RPUSH k v", 1);
        eventually(2 * PATIENCE, "the replica has answered", || {
            client.must_reply("LRANGE k 0 -1", Reply::array(["v"]));
            let calls = replica.client().call("INFO commandstats").text().unwrap();
            calls.contains("cmdstat_lrange:") && !calls.contains("cmdstat_lrange:calls=0")
        });
    }
}

#[test]
fn a_replica_that_wants_a_password_answers_reads() {
    let (shards, _wire, replica) = scene();
    shards.servers()[0].client().must_ok(LOGIN);
    let mut direct = replica.client();
    direct.must_ok(LOGIN);
    direct.must_ok("ACL SETUSER default off");
    let setup = Weft::setup(&shards).set("upstream.username", "weft").set("upstream.password", "sesame");
    let weft = setup.set("read_from", "replicas").set("isolation", "relaxed").start();
    must_come_to(&mut weft.client(), "replica");
}
