//! Long silence: busy shards, idle clients, and connections that a device on the way has forgotten.

use std::net::SocketAddr;
use std::time::Duration;

use crate::support::{Fault, FaultProxy, Flavor, PATIENCE, Reply, Shards, Way, Weft, eventually};

#[test]
fn what_a_busy_shard_carries_out_is_waited_for() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 1000).set("workers", 1).start();
    let [mut writer, mut other, mut beside] = [(); 3].map(|()| weft.client());
    writer.must_ok("SET k 0");
    other.must_bulk("GET k", "0");
    // The shard sleeps for longer than the time-out, and answers on no connection meanwhile.
    let mut direct = shards.servers()[0].client();
    direct.send("DEBUG SLEEP 1.5");
    writer.send("INCR k");
    other.send("GET k");
    beside.must_reply("PING", Reply::Simple("PONG".into()));
    assert_eq!(writer.receive(), Reply::Integer(1));
    assert!(matches!(other.receive(), Reply::Bulk(_)));
    assert_eq!(direct.receive(), Reply::ok());
}

#[test]
fn a_new_connection_to_a_busy_shard_is_waited_for() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("upstream.connect_timeout_ms", 300).set("upstream.reply_timeout_ms", 2000).start();
    let ([mut client, mut other, mut writer], mut direct) = ([(); 3].map(|()| weft.client()), shards.servers()[0].client());
    // Longer than both time-outs.
    direct.send("DEBUG SLEEP 2.5");
    writer.send("INCR n");
    // Scripts and watches use connections of their own.
    client.send(&["EVAL", "return 1", "0"]);
    other.must_ok("WATCH k");
    assert_eq!(writer.receive(), Reply::Integer(1));
    assert_eq!(client.receive(), Reply::Integer(1));
    assert_eq!(direct.receive(), Reply::ok());
}

#[test]
fn a_script_may_run_for_longer_than_a_reply_may_take() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 300).start();
    let (mut client, mut other) = (weft.client(), weft.client());
    client.must_ok("CONFIG SET busy-reply-threshold 100");
    client.send(&["EVAL", "while true do end", "0"]);
    // weft answers PING at once, whatever the shards do.
    other.set_patience(Duration::from_secs(1));
    assert!(matches!(other.call("PING"), Reply::Simple(_) | Reply::Error(_)));
    client.must_stay_silent(Duration::from_secs(2));
    other.must_ok("SCRIPT KILL");
    assert!(matches!(client.receive(), Reply::Error(error) if error.contains("Script killed by user")));
}

#[test]
fn a_connection_that_was_forgotten_on_its_way_costs_no_write() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[0]).set("workers", 1).start();
    let mut client = weft.client();
    (0..3).for_each(|_| client.must_ok("SET k v"));
    client.must_stay_silent(Duration::from_millis(2500));
    // The fault proxy accepts the bytes and does not pass them on.
    proxy.set(Way::Requests, "PING", Fault::Hold);
    client.set_patience(Duration::from_secs(3));
    client.must_ok("SET k w");
    client.must_bulk("GET k", "w");
    assert!(proxy.has_sprung());
}

#[test]
fn a_client_that_asks_for_nothing_is_sent_away_if_that_is_wanted() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("limits.client_idle_timeout_ms", 1000).start();
    let [mut idle, mut waiting, mut listening] = [(); 3].map(|()| weft.client());
    idle.must_reply("CONFIG GET timeout", Reply::array(["timeout", "1"]));
    waiting.send("BLPOP q 0");
    assert!(matches!(listening.call("SUBSCRIBE news"), Reply::Array(_)));
    idle.must_be_closed();
    let mut other = weft.client();
    other.must_int("PUBLISH news text", 1);
    other.must_int("RPUSH q a", 1);
    assert_eq!(waiting.receive(), Reply::array(["q", "a"]));
    assert_eq!(listening.receive(), Reply::array(["message", "news", "text"]));
}

#[test]
fn the_kernel_probes_idle_connections_to_clients_and_to_shards() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let (weft, shard) = (Weft::start(&shards), &shards.servers()[0]);
    let (mut client, mut direct) = (weft.client(), shard.client());
    // A shared connection, and a leased one.
    client.must_nil("GET k");
    client.must_ok("WATCH k");
    // While bytes are not acknowledged, the kernel shows their timer instead.
    eventually(PATIENCE, "weft's end of the client's connection is probed", || is_probed(weft.address(), client.local_address()));
    assert!(!is_probed(client.local_address(), weft.address()), "the client has not asked for probes");
    eventually(PATIENCE, "weft's ends of its connections to the shard are probed", || {
        let list = direct.call("CLIENT LIST").text().unwrap();
        let ends = list.split(' ').filter_map(|field| field.strip_prefix("addr=")?.parse().ok());
        let ends: Vec<SocketAddr> = ends.filter(|end| *end != direct.local_address()).collect();
        ends.len() >= 2 && ends.iter().all(|end| is_probed(*end, shard.address()))
    });
}

/// Whether the keepalive timer runs on the socket at `local` that is connected to `remote`.
fn is_probed(local: SocketAddr, remote: SocketAddr) -> bool {
    let [local, remote] = [local, remote].map(|end| format!(":{:04X}", end.port()));
    std::fs::read_to_string("/proc/net/tcp").unwrap().lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&local) && fields[2].ends_with(&remote) && fields[5].starts_with("02:")
    })
}
