//! What a primary lists as a replica may be a tool, and the address that it announces may be another server's.

use std::io::Read as _;
use std::net::TcpListener;

use super::semi_sync::{counted, must_wait_for, patient, replica, transfer, unreplicated};
use super::*;
use crate::support::{Operator, PATIENCE, Server, eventually, reserved_port};

/// A program that gets the stream of `primary`, announces `port`, and acknowledges `offset` once.
pub(crate) fn tool(primary: &Server, port: u16, offset: u64) -> Client {
    let mut tool = primary.client();
    tool.must_ok(&format!("REPLCONF listening-port {port}"));
    tool.send("PSYNC ? -1");
    let is_listed = |text: String| primary.client().call("INFO replication").text().unwrap().contains(&text);
    eventually(PATIENCE, "the tool is online", || is_listed(format!("port={port},state=online")));
    tool.send(&format!("REPLCONF ACK {offset}"));
    eventually(PATIENCE, "it has acknowledged", || is_listed(format!("port={port},state=online,offset={offset},")));
    tool
}

pub(crate) const EVERYTHING: u64 = 1 << 40;

#[test]
fn no_transaction_waits_for_a_tool() {
    let shards = unreplicated();
    let _tool = tool(&shards.servers()[0], 0, 1);
    let weft = Weft::start(&shards);
    transfer(&mut weft.client(), &keys(&shards, 2, "k"));
    assert_eq!(counted(&weft, "replica_waits"), 0);
}

#[test]
fn the_doctor_counts_no_reader_as_a_replica() {
    let shards = static_shards(1);
    let _tool = tool(&shards.servers()[0], 0, 1);
    let told = Operator::of(&shards).must_run("doctor --config proxy.yaml");
    assert!(told.contains("it has no replica"), "{told}");
}

#[test]
fn a_tool_with_a_port_is_no_node_of_its_cluster() {
    let (shards, (port, _reserved)) = (Shards::cluster(Flavor::main(), 2), reserved_port());
    let mut tool = tool(&shards.servers()[0], port, EVERYTHING);
    let weft = Weft::start(&shards);
    eventually(PATIENCE, "a transaction does not wait", || {
        tool.send(&format!("REPLCONF ACK {EVERYTHING}"));
        let waits = counted(&weft, "replica_waits");
        transfer(&mut weft.client(), &keys(&shards, 2, "k"));
        counted(&weft, "replica_waits") == waits
    });
}

#[test]
fn a_tool_stands_in_for_no_replica() {
    let shards = unreplicated();
    let ((lag, mut replica), _other) = (replica(&shards, &[]), shards.follower_of(1));
    let (_tool, keys) = (tool(&shards.servers()[0], 0, EVERYTHING), keys(&shards, 2, "k"));
    let numbered = Weft::setup(&shards).set("transactions.wait_replicas", 1);
    for setup in [Weft::setup(&shards), numbered.clone().set("transactions.wait_timeout_ms", 20_000)] {
        must_wait_for(&lag, &mut patient(setup).start().client(), &keys);
    }
    replica.process().kill();
    let reply = numbered.start().client().call(&format!("MSET {} 0 {} 0", keys[0], keys[1]));
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("NOREPLICAS ")), "{reply:?}");
}

#[test]
fn a_tool_that_comes_during_the_wait_stands_in_for_no_replica() {
    for wanted in ["auto", "1"] {
        let shards = unreplicated();
        let ((lag, _replica), _other) = (replica(&shards, &[]), shards.follower_of(1));
        let setup = Weft::setup(&shards).set("transactions.wait_replicas", wanted).set("transactions.wait_timeout_ms", 20_000);
        let weft = patient(setup).start();
        let (primary, keys, mut client) = (&shards.servers()[0], keys(&shards, 2, "k"), weft.client());
        transfer(&mut client, &keys);

        lag.set(Duration::from_secs(600));
        send_transaction(&mut client, increments(&keys));
        let is_waiting = || primary.client().call("INFO clients").text().unwrap().contains("blocked_clients:1");
        eventually(PATIENCE, "weft waits for the replica", is_waiting);
        let _tool = tool(primary, 0, EVERYTHING);
        client.must_stay_silent(Duration::from_millis(300));
        lag.set(Duration::ZERO);
        assert_eq!(client.receive(), integers([2, 2]), "{wanted}");
    }
}

#[test]
fn the_priority_of_another_shards_replica_does_not_count() {
    let shards = unreplicated();
    let other = shards.follower_of(1);
    other.client().must_ok("CONFIG SET replica-priority 0");
    let (lag, _replica) = replica(&shards, &["--replica-announce-port", &other.address().port().to_string()]);
    let weft = patient(Weft::setup(&shards)).start();
    let (keys, mut client) = (keys(&shards, 2, "k"), weft.client());
    eventually(PATIENCE, "weft has asked at that address", || {
        let waits = shards.servers()[1].calls("wait");
        transfer(&mut client, &keys);
        shards.servers()[1].calls("wait") == waits
    });
    must_wait_for(&lag, &mut client, &keys);
}

/// The port that a tool announces, with a program behind it that is no Redis.
pub(crate) struct StatusPage(TcpListener);

impl StatusPage {
    pub(crate) fn open() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    pub(crate) fn port(&self) -> u16 {
        self.0.local_addr().unwrap().port()
    }

    /// Hangs up on those that have called, none of which may have sent the password of [`LOGIN`]. Returns their number.
    #[track_caller]
    pub(crate) fn must_hear_no_password(&self) -> usize {
        let mut callers = 0;
        while let Ok((mut caller, _)) = self.0.accept() {
            let mut sent = [0; 1000];
            caller.set_read_timeout(Some(PATIENCE)).unwrap();
            let count = caller.read(&mut sent).unwrap_or(0);
            let sent = String::from_utf8_lossy(&sent[..count]);
            assert!(!sent.contains("sesame"), "{sent}");
            callers += usize::from(sent.contains("weft") || sent.contains("replication"));
        }
        callers
    }
}

pub(crate) const LOGIN: &str = "ACL SETUSER weft on >sesame ~* &* +@all";

#[test]
fn an_address_that_only_a_replica_names_gets_no_password() {
    let shards = static_shards(1);
    let page = StatusPage::open();
    let _tool = tool(&shards.servers()[0], page.port(), 1);
    shards.servers()[0].client().must_ok(LOGIN);
    let setup = Weft::setup(&shards).set("upstream.username", "weft").set("upstream.password", "sesame");
    let weft = setup.clone().start();
    eventually(PATIENCE, "weft asks who is there", || page.must_hear_no_password() > 0);
    drop(weft);
    page.must_hear_no_password();

    let weft = setup.set("transactions.wait_replicas", 0).set("read_from", "replicas").set("isolation", "relaxed").start();
    let mut client = weft.client();
    eventually(PATIENCE, "a read makes weft ask", || {
        client.must_nil("GET k");
        page.must_hear_no_password() > 0
    });
}
