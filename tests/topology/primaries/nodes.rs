//! The nodes of a cluster change their addresses, and the nodes of other clusters get them.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::*;
use crate::support::{FaultProxy, Flavor, free_port};

/// The only node of a cluster with a high epoch, at which each of `keys` has the value `theirs`.
fn foreign(keys: &[&str]) -> Server {
    let foreign = Shards::removed_node(Flavor::main());
    let mut node = foreign.client();
    node.must_ok("CLUSTER ADDSLOTSRANGE 0 16383");
    eventually(PATIENCE, "the foreign node serves", || node.call("GET k") == Reply::Nil);
    keys.iter().for_each(|key| node.must_ok(&["SET", key, "theirs"]));
    node.must_ok("CONFIG RESETSTAT");
    foreign
}

/// Kills `node`, and leads its address to `foreign`.
fn displace(node: &mut Server, foreign: &Server) -> FaultProxy {
    node.process().kill();
    FaultProxy::start_at(node.address(), foreign.address())
}

/// How often `foreign` has run `command`.
fn calls(foreign: &Server, command: &str) -> usize {
    let (stats, line) = (foreign.client().call("INFO commandstats").text().unwrap(), format!("cmdstat_{command}:calls="));
    stats.lines().find_map(|text| text.strip_prefix(&line)?.split(',').next()?.parse().ok()).unwrap_or(0)
}

/// Returns when weft has had the view of `foreign` and has acted on it.
fn must_be_heard(foreign: &Server) {
    let goal = calls(foreign, "cluster|shards") + 2;
    eventually(PATIENCE, "weft asks the foreign node", || calls(foreign, "cluster|shards") >= goal);
}

fn must_be_unused(foreign: &Server) {
    for command in ["get", "set", "exists", "exec", "evalsha", "scan", "publish", "subscribe"] {
        assert_eq!(calls(foreign, command), 0, "{command}");
    }
}

fn setting(server: &Server, name: &str) -> String {
    server.client().call(&["CONFIG", "GET", name]).items().unwrap()[1].text().unwrap()
}

/// The file in which `node` keeps its ID and its view.
fn file_of(node: &Server) -> PathBuf {
    node.client().must_ok("CLUSTER SAVECONFIG");
    PathBuf::from(setting(node, "dir")).join("nodes.conf")
}

fn bus(node: &Server) -> SocketAddr {
    ([127, 0, 0, 1], setting(node, "cluster-port").parse().unwrap()).into()
}

fn must_serve(weft: &Weft, keys: &[String]) {
    let mut client = weft.client();
    eventually(PATIENCE, "all keys are served", || keys.iter().all(|key| client.call(&["SET", key, "ours"]) == Reply::ok()));
}

#[test]
fn a_foreign_node_at_the_address_of_a_primary_is_never_used() {
    let mut shards = Shards::cluster_with(Flavor::main(), 3, &["--cluster-require-full-coverage", "no"]);
    let [lost, kept] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let foreign = foreign(&[&lost, &kept]);
    // It is the seed too. No round comes before the first command.
    let weft = Weft::setup(&shards).believing_its_map().start();
    let mut client = weft.client();
    client.must_ok(&format!("SET {kept} ours"));
    let _address = displace(shards.server(0), &foreign);
    eventually(PATIENCE, "weft asks the foreign node", || {
        for command in [format!("SET {lost} ours"), format!("GET {lost}"), format!("MSET {lost} 1 {kept} 1"), "SCAN 0".to_owned()] {
            client.must_err(&command, "UNAVAILABLE");
        }
        client.must_bulk(&format!("GET {kept}"), "ours");
        calls(&foreign, "cluster|shards") >= 2
    });
    must_be_unused(&foreign);
}

#[test]
fn a_failover_is_followed_after_the_cluster_has_found_a_foreign_node_at_an_address() {
    let mut shards = Shards::cluster(Flavor::main(), 3);
    // Valkey would fail over by itself as soon as it forgets the address.
    let replica = shards.replica_with(1, Flavor::main(), &["--cluster-replica-no-failover", "yes"]);
    let key = shards.key_on(1, "k");
    let (foreign, weft) = (foreign(&[&key]), Weft::start(&shards));
    let dead = bus(&shards.servers()[1]);
    let _addresses = (displace(shards.server(1), &foreign), FaultProxy::start_at(dead, bus(&foreign)));
    let has_noticed = |node: &Server| node.client().call("CLUSTER NODES").text().unwrap().contains("noaddr");
    eventually(PATIENCE, "the nodes forget the address", || {
        [&shards.servers()[0], &shards.servers()[2], &replica].into_iter().all(has_noticed)
    });
    replica.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    must_serve(&weft, std::slice::from_ref(&key));
    replica.client().must_bulk(&format!("GET {key}"), "ours");
    must_be_unused(&foreign);
}

#[test]
fn a_foreign_node_at_the_address_of_a_replica_that_is_a_seed_is_never_used() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let (mut replica, key) = (shards.replica_of(0, Flavor::main()), shards.key_on(0, "k"));
    let foreign = foreign(&[&key]);
    let setup = Weft::setup(&shards).also_seeded_by(replica.address()).set("read_from", "replicas");
    let running = setup.clone().start();
    running.client().must_ok(&format!("SET {key} ours"));
    let _address = displace(&mut replica, &foreign);
    must_be_heard(&foreign);
    // A weft that starts now knows no cluster, but one of the two names both seeds.
    for weft in [running, setup.start()] {
        let mut client = weft.client();
        client.must_ok("READONLY");
        (0..20).for_each(|_| client.must_bulk(&format!("GET {key}"), "ours"));
    }
    must_be_unused(&foreign);
}

#[test]
fn a_cluster_that_is_only_silent_is_not_given_up_for_the_one_at_its_seed() {
    let (mut shards, foreign) = (Shards::cluster(Flavor::main(), 1), foreign(&["k"]));
    let seed = FaultProxy::start(shards.servers()[0].address());
    let setup = Weft::setup(&shards).seeded_by(seed.address()).also_seeded_by(seed.address());
    let weft = setup.set("upstream.connect_timeout_ms", 500).start();
    weft.client().must_ok("SET k ours");
    shards.server(0).process().pause();
    seed.lead_to(foreign.address());
    seed.cut_all();
    must_be_heard(&foreign);
    shards.server(0).process().resume();
    weft.client().must_bulk("GET k", "ours");
    must_be_unused(&foreign);
}

#[test]
fn a_seed_that_has_become_a_cluster_of_its_own_is_not_taken_for_the_silent_one() {
    let mut shards = Shards::cluster(Flavor::main(), 1);
    let spare = shards.replica_of(0, Flavor::main());
    let mut weft = Weft::setup(&shards).also_seeded_by(spare.address()).set("upstream.connect_timeout_ms", 500).start();
    weft.client().must_ok("SET k ours");
    let maps = |weft: &mut Weft| weft.process().log().matches("a new slot map").count();
    let before = maps(&mut weft);
    // The next round finds both changes.
    weft.process().pause();
    shards.server(0).process().pause();
    let mut node = spare.client();
    ["CLUSTER RESET SOFT", "CLUSTER ADDSLOTSRANGE 0 16383", "CONFIG RESETSTAT"].into_iter().for_each(|command| node.must_ok(command));
    weft.process().resume();
    must_be_heard(&spare);
    assert_eq!(maps(&mut weft), before);
    shards.server(0).process().resume();
    weft.client().must_bulk("GET k", "ours");
}

#[test]
fn a_cluster_that_shrinks_to_one_node_between_two_rounds_is_followed() {
    let mut shards = Shards::cluster(Flavor::main(), 2);
    let (mut weft, keys) = (Weft::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "k")));
    weft.process().pause();
    let gone = shards.servers()[1].client().call("CLUSTER MYID").text().unwrap();
    shards.server(1).process().kill();
    let mut last = shards.servers()[0].client();
    last.must_ok(&format!("CLUSTER FORGET {gone}"));
    last.must_ok(&format!("CLUSTER ADDSLOTSRANGE {} 16383", shards.slots(1).start));
    weft.process().resume();
    must_serve(&weft, &keys);
}

#[test]
fn a_cluster_that_comes_back_at_new_addresses_is_found_through_its_seed() {
    let mut shards = Shards::cluster(Flavor::main(), 1);
    let (seed, keys) = (FaultProxy::start(shards.servers()[0].address()), ["a", "b", "c"].map(str::to_owned));
    let weft = Weft::setup(&shards).seeded_by(seed.address()).start();
    let (file, bus) = (file_of(&shards.servers()[0]).display().to_string(), free_port().to_string());
    shards.server(0).process().kill();
    let mut same = Server::start(Flavor::main(), &["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-config-file", &file]);
    seed.lead_to(same.address());
    must_serve(&weft, &keys);

    // This one has no node in common with the first.
    same.process().kill();
    let anew = Shards::cluster(Flavor::main(), 2);
    seed.lead_to(anew.servers()[1].address());
    must_serve(&weft, &keys);
    assert_eq!(anew.client_keys().len(), keys.len());
}

#[test]
fn nodes_that_name_their_former_addresses_are_where_they_answer() {
    for count in [3, 1] {
        let mut shards = Shards::cluster_with(Flavor::main(), count, &["--cluster-announce-ip", ""]);
        let (running, keys) = (Weft::start(&shards), (0..count).map(|shard| shards.key_on(shard, "k")).collect::<Vec<_>>());
        for node in 0..count {
            // What a pod finds in its file after a restart with another IP address.
            let file = file_of(&shards.servers()[node]);
            shards.server(node).process().kill();
            let former = |line: &str| match line.split_once(' ').filter(|_| line.contains("myself")) {
                Some((id, rest)) => format!("{id} 127.0.0.9:{}\n", rest.split_once(':').unwrap().1),
                None => format!("{line}\n"),
            };
            std::fs::write(&file, std::fs::read_to_string(&file).unwrap().lines().map(former).collect::<String>()).unwrap();
            shards.server(node).restart();
        }
        eventually(PATIENCE, "the cluster is up", || shards.agree());
        assert!(shards.servers().iter().all(|node| node.client().call("CLUSTER NODES").text().unwrap().contains(" 127.0.0.9:")));
        must_serve(&running, &keys);
        let started = Weft::start(&shards);
        keys.iter().for_each(|key| started.client().must_bulk(&format!("GET {key}"), "ours"));
    }
}
