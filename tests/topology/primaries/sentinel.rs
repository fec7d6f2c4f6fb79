//! Redis Sentinel promotes a replica.

use std::path::Path;
use std::process::Command;

use super::*;
use crate::faults::replication::partition;
use crate::faults::replication::semi_sync::patient;
use crate::faults::replication::strangers::tool;
use crate::support::{Fault, FaultProxy, Flavor, Mode, Process, Way, free_port};

/// A sentinel on `port` that watches `primary` under the name `shard`. Its file is in `folder`.
pub(crate) fn start_sentinel(primary: &Server, port: u16, folder: &Path) -> Process {
    let file = folder.join("sentinel.conf");
    let watch = format!("sentinel monitor shard 127.0.0.1 {} 1", primary.address().port());
    let text = format!(
        "port {port}\nbind 127.0.0.1\nrequirepass told\nsentinel sentinel-pass told\n{watch}\nsentinel down-after-milliseconds shard 500\nsentinel failover-timeout shard 5000\n"
    );
    std::fs::write(&file, text).unwrap();
    let mut command = Command::new(Flavor::main().program());
    command.arg(&file).arg("--sentinel");
    Process::start("the sentinel", command, folder.join("log"))
}

#[test]
fn a_reader_of_the_stream_that_a_sentinel_remembers_is_not_missed() {
    let (shards, port, folder) = (Shards::fixed(Flavor::main(), 2), free_port(), tempfile::tempdir().unwrap());
    let (primary, mut reader) = (&shards.servers()[0], shards.servers()[0].client());
    reader.send("PSYNC ? -1");
    eventually(PATIENCE, "it is listed", || primary.client().call("INFO replication").text().unwrap().contains("port=0,"));
    let sentinel = start_sentinel(primary, port, folder.path());
    eventually(PATIENCE, "the sentinel knows it", || sentinel.log().contains("+slave"));
    drop(reader);
    let named = format!("sentinel: {{master: shard, sentinels: ['127.0.0.1:{port}'], password: told}}");
    let weft = Weft::setup(&shards).naming(primary, &named).start();
    // No sentinel can vouch for the primary from now on, and what it has said runs out.
    sentinel.pause();
    let (mut client, start) = (weft.client(), std::time::Instant::now());
    eventually(PATIENCE, "that time is over", || {
        client.must_ok(&format!("MSET {} 1 {} 1", shards.key_on(0, "k"), shards.key_on(1, "k")));
        start.elapsed().as_secs() >= 3
    });
}

#[test]
fn a_remembered_reader_is_not_taken_for_a_hidden_replica_when_another_dies() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let primary = &shards.servers()[0];
    let _kept = shards.follower_of(0);
    let mut dying = shards.follower_of(0);
    let reader = tool(primary, 0, 0);
    let (sentinel, port, _folder) = partition::start_sentinel(free_port(), &primary.address().port().to_string(), 2, &[]);
    drop(reader);
    dying.process().kill();
    let mut asker = Client::connect(([127, 0, 0, 1], port).into());
    eventually(PATIENCE, "the sentinel has lost the reader and a replica", || {
        let known = asker.call("SENTINEL REPLICAS m");
        known.items().unwrap().iter().filter(|one| one.items().unwrap().contains(&"slave,disconnected".into())).count() == 2
    });

    let wire = FaultProxy::start(([127, 0, 0, 1], port).into());
    let named = format!("sentinel: {{master: m, sentinels: ['{}']}}", wire.address());
    // The test waits for two of weft's questions, which are five seconds apart. So a busy machine must not make one time out.
    let weft = patient(Weft::setup(&shards)).set("upstream.connect_timeout_ms", 10_000).naming(primary, &named).start();
    let mut client = weft.client();
    let write = format!("MSET {} 1 {} 1", shards.key_on(0, "k"), shards.key_on(1, "k"));
    eventually(PATIENCE, "the sentinel vouches for the primary", || client.call(&write) == Reply::ok());
    // That has written the dead replica off, so no evidence is needed when the sentinel's runs out. That also holds if the
    // sentinel fails between its count of the replicas and their list.
    wire.set_after(1, Way::Requests, "REPLICAS", Fault::Cut);
    wire.must_spring();
    sentinel.pause();
    let start = std::time::Instant::now();
    eventually(PATIENCE, "that time is over", || {
        client.must_ok(&write);
        start.elapsed().as_secs() >= 3
    });
}

#[test]
fn clients_follow_the_sentinels() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let replica = Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &shards.servers()[0].address().port().to_string()]);
    must_have_a_replica(&shards.servers()[0]);
    let (port, absent, folder) = (free_port(), free_port(), tempfile::tempdir().unwrap());
    let mut sentinel = start_sentinel(&shards.servers()[0], port, folder.path());
    let ask = |question: &str| {
        let mut client = Client::try_connect(([127, 0, 0, 1], port).into()).ok()?;
        client.call("AUTH told");
        client.call(question).items().map(<[_]>::to_vec)
    };
    eventually(PATIENCE, "the sentinel knows the replica", || ask("SENTINEL REPLICAS shard").is_some_and(|replicas| replicas.len() == 1));

    let sentinels = format!("sentinel: {{master: shard, sentinels: [\"127.0.0.1:{absent}\", \"127.0.0.1:{port}\"], password: told}}");
    let setup = Weft::setup(&shards).naming(&shards.servers()[0], &sentinels);
    let weft = setup.clone().start();
    let (work, keys) = (Work::default(), keys(&shards, 0, 3));
    let wait = work.during(&weft, &keys, "other", true, || {
        work.must_go_on(100);
        shards.server(0).process().kill();
        eventually(PATIENCE, "the replica is promoted", || is_primary(&replica));
        // It has no replica that could confirm anything.
        let mut client = weft.client();
        eventually(PATIENCE, "clients go on", || client.call("SET after x") == Reply::ok());
    });
    eprintln!("the longest wait before the failover: {wait:?}");
    assert!(connections(&replica) > 0);

    sentinel.kill();
    weft.client().must_ok("SET after y");
    let mut another = setup.begin();
    eventually(PATIENCE, "a new weft waits", || another.process().log().contains("no sentinel names the primary of `shard`"));
    assert_eq!(another.terminate().code(), Some(0));
}
