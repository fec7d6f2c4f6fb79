//! The probes while weft waits for its shards, and while it serves on after the signal to stop.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{Administered, answer_at};
use crate::support::{FaultProxy, Flavor, Mode, PATIENCE, Process, Reservation, Shards, Weft, binary, eventually, reserved_port};
use crate::topology::primaries::sentinel::start_sentinel;

/// An address at which nothing listens yet.
fn vacant() -> (SocketAddr, Reservation) {
    let (port, reservation) = reserved_port();
    (SocketAddr::from(([127, 0, 0, 1], port)), reservation)
}

/// Waits until `/readyz` answers with `status` and a text that begins with `text`. weft must be alive meanwhile.
#[track_caller]
fn must_become(admin: SocketAddr, status: u16, text: &str) {
    eventually(PATIENCE, "the admin port listens", || TcpStream::connect(admin).is_ok());
    eventually(PATIENCE, text, || {
        assert_eq!(answer_at(admin, "GET /livez", "").0, 200);
        let (answered, _, body) = answer_at(admin, "GET /readyz", "");
        answered == status && body.starts_with(text)
    });
}

#[test]
fn a_sidecar_names_the_server_that_it_waits_for() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let folder = tempfile::tempdir().unwrap();
    let [(server, _server), (listen, _listen), (admin, _admin)] = [vacant(), vacant(), vacant()];
    let mut command = Command::new(binary());
    command.args([format!("--upstream={server}"), format!("--listen={listen}"), format!("--admin={admin}")]);
    let _weft = Process::start("weft", command, folder.path().join("log"));
    must_become(admin, 503, &format!("starting: waiting for {server}"));
    let _late = FaultProxy::start_at(server, shards.servers()[0].address());
    must_become(admin, 200, "ready");
}

#[test]
fn a_late_sentinel_is_waited_for_and_one_that_refuses_is_not() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let folder = tempfile::tempdir().unwrap();
    let (sentinel, _reservation) = vacant();
    let setup = |master: &str, password: &str| {
        let named = format!("sentinel: {{master: {master}, sentinels: ['{sentinel}'], password: {password}}}");
        Weft::setup(&shards).naming(&shards.servers()[0], &named)
    };
    // The admin port is systemd's here.
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let admin = socket.local_addr().unwrap();
    let weft = setup("shard", "told").set("admin", admin).passing(socket).begin();
    must_become(admin, 503, &format!("starting: waiting for sentinels: {sentinel}: no sentinel names the primary of `shard`"));
    let _late = start_sentinel(&shards.servers()[0], sentinel.port(), folder.path());
    must_become(admin, 200, "ready");
    weft.client().must_ok(&format!("SET {} 1", shards.key_on(0, "k")));
    for wrong in [setup("shard", "wrong"), setup("other", "told")] {
        assert_eq!(wrong.begin().process().must_exit().code(), Some(1));
    }
}

#[test]
fn a_cluster_that_serves_no_key_keeps_weft_unready() {
    let node = Shards::removed_node(Flavor::main());
    node.client().must_ok("CONFIG SET cluster-require-full-coverage yes");
    let administered = Administered::with(Weft::setup(&Shards::fixed(Flavor::main(), 1)).seeded_by(node.address()));
    must_become(administered.address, 503, "no node of the cluster has slots");
    node.client().must_ok("CLUSTER ADDSLOTSRANGE 0 99");
    must_become(administered.address, 503, "the cluster is down");
    node.client().must_ok("CLUSTER ADDSLOTSRANGE 100 16383");
    must_become(administered.address, 200, "ready");
    administered.weft.client().must_ok("SET key 1");
}

#[test]
fn weft_is_unready_while_its_only_server_loads() {
    for mode in [Mode::Static, Mode::Cluster] {
        let mut shards = Shards::start(mode, Flavor::Valkey, 1);
        let administered = Administered::with(Weft::setup(&shards));
        let filler = "for i = 1, 5000 do redis.call('SET', '{k}' .. i, string.rep('x', 1024)) end return 1";
        shards.servers()[0].client().must_int(&["EVAL", filler, "1", "k"], 1);
        // A loading server answers once for each 1024 bytes of its file.
        shards.servers()[0].client().must_ok("CONFIG SET rdbcompression no");
        shards.server(0).save();
        shards.server(0).restart_loading(&["--key-load-delay", "20000", "--loading-process-events-interval-bytes", "1024"]);
        must_become(administered.address, 503, "no shard serves keys");
        shards.servers()[0].client().must_ok("CONFIG SET key-load-delay 0");
        must_become(administered.address, 200, "ready");
        administered.weft.client().must_int("STRLEN {k}7", 1024);
    }
}

#[test]
fn a_successor_that_waits_answers_probes_only_if_no_weft_serves() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("hand-over.sock");
    let [(seed, _seed), (admin, _admin)] = [vacant(), vacant()];
    let setup = Weft::setup(&shards).set("admin", admin).set("hand_over", path.display());
    let mut weft = setup.clone().start();
    let mut serving = weft.hand_over_to(setup.clone().seeded_by(seed));
    eventually(PATIENCE, "the successor waits", || weft.process().log().contains("no usable answer"));
    assert_eq!(answer_at(admin, "GET /readyz", "").0, 200);
    serving.kill();
    assert!(path.exists(), "the file of the socket is left");
    let _waiting = weft.hand_over_to(setup.seeded_by(seed));
    must_become(admin, 503, &format!("starting: waiting for {seed}"));
}

#[test]
fn clients_are_served_during_the_shutdown_delay_until_a_second_signal() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut administered = Administered::with(Weft::setup(&shards).set("shutdown_delay_ms", 600_000));
    let mut client = administered.weft.client();
    client.must_ok("SET lock me");
    administered.weft.process().signal(Signal::TERM);
    must_become(administered.address, 503, "stopping: clients are served");
    client.must_int("DEL lock", 1);
    administered.weft.client().must_int("EXISTS lock", 0);
    client.must_ok("MULTI");
    administered.weft.process().signal(Signal::TERM);
    must_become(administered.address, 503, "stopping: no new clients");
    client.must_ok("DISCARD");
    assert_eq!(administered.weft.process().must_exit().code(), Some(0));
}

#[test]
fn the_shutdown_delay_ends_by_itself_or_by_a_hand_over() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let folder = tempfile::tempdir().unwrap();
    let (admin, _reservation) = vacant();
    let setup = Weft::setup(&shards).set("admin", admin).set("hand_over", folder.path().join("hand-over.sock").display());
    let mut weft = setup.clone().set("shutdown_delay_ms", 600_000).start();
    weft.process().signal(Signal::TERM);
    must_become(admin, 503, "stopping");
    let mut before = weft.hand_over_to(setup.set("shutdown_delay_ms", 300));
    assert_eq!(before.must_exit().code(), Some(0));
    must_become(admin, 200, "ready");
    let signalled = Instant::now();
    assert_eq!(weft.terminate().code(), Some(0));
    assert!(signalled.elapsed() >= Duration::from_millis(300));
}
