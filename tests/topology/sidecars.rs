//! What one weft among many asks of the shards: its connections, its scripts, and the reads of its clients. `make bench NAME=idle` has the times.

mod reads;

use weft_txn::Script;

use crate::support::{Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Shards, Way, Weft, eventually};

/// weft's scripts, their claim and their marker.
const ALL_LOADS: usize = Script::ALL.len() + 2;

/// The connections of others to the server of `observer`.
fn connections(observer: &mut Client) -> usize {
    observer.call("CLIENT LIST").text().unwrap().lines().count() - 1
}

#[test]
fn the_connections_of_a_burst_are_given_back_and_made_again() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let administered = Administered::with(Weft::setup(&shards).set("upstream.idle_timeout_ms", 300).set("workers", 2));
        let (weft, mut observer) = (&administered.weft, shards.servers()[0].client());
        let [a, b, watched] = [(0, "a"), (1, "b"), (0, "w")].map(|(shard, name)| shards.key_on(shard, name));
        let mut clients = Vec::from_iter((0..8).map(|number| if number % 2 == 0 { weft.client() } else { weft.client_resp3() }));
        for value in ["first", "second"] {
            for client in &mut clients {
                client.must_ok(&["MSET", &a, value, &b, "old"]);
                client.must_ok(&["SET", &b, value]);
                client.must_reply(&["MGET", &a, &b], Reply::array([value, value]));
                client.must_ok(&["WATCH", &watched]);
            }
            let mut subscriber = weft.client();
            subscriber.call("SUBSCRIBE news");
            assert!(connections(&mut observer) > 8);
            clients[1..].iter_mut().for_each(|client| client.must_ok("UNWATCH"));
            eventually(PATIENCE, "only the watch and the subscription keep theirs", || connections(&mut observer) <= 4);

            clients[1].must_int("PUBLISH news late", 1);
            assert_eq!(subscriber.receive(), Reply::array(["message", "news", "late"]));
            clients[0].must_ok("MULTI");
            clients[0].must_queue(&["GET", &a]);
            clients[0].must_reply("EXEC", Reply::array([value]));
            drop(subscriber);
            eventually(PATIENCE, "two are left", || connections(&mut observer) <= 2);
        }
        assert_eq!(administered.metric("weft_upstream_connections_total{event=\"lost\"}"), 0.0);
    }
}

#[test]
fn the_sweeper_opens_no_connection_for_each_database() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let (server, mut observer) = (&shards.servers()[0], shards.servers()[0].client());
    let _weft = Weft::setup(&shards).set("workers", 1).set("sweep.interval_ms", 100).start();
    for db in (1..8).rev() {
        observer.must_ok(&format!("SELECT {db}"));
        observer.must_ok("SET k 1");
    }
    let scans = server.calls("scan");
    eventually(PATIENCE, "three rounds have scanned all databases", || server.calls("scan") >= scans + 24);
    let clients = observer.call("CLIENT LIST").text().unwrap();
    assert_eq!(clients.lines().filter(|client| !client.contains(" db=0 ")).count(), 1, "only the observer's:\n{clients}");
}

#[test]
fn scripts_are_sent_only_to_a_server_that_lacks_them() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let server = &shards.servers()[0];
    let loads = || {
        let before = server.calls("script|load");
        Weft::setup(&shards).set("workers", 1).start().client().must_nil("GET k");
        // The control plane tries one script of its own.
        server.calls("script|load") - before - 1
    };
    assert_eq!([loads(), loads()], [ALL_LOADS, 0]);
    server.client().must_ok("SCRIPT FLUSH");
    assert_eq!(loads(), ALL_LOADS);
}

#[test]
fn of_wefts_that_come_together_one_sends_the_scripts_and_another_if_that_one_stalls() {
    for (stalls, reply_timeout_ms) in [(false, 60_000), (true, 2000)] {
        let shards = Shards::fixed(Flavor::main(), 1);
        let (server, wire) = (&shards.servers()[0], FaultProxy::start(shards.servers()[0].address()));
        let setup = || Weft::setup(&shards).set("workers", 1);
        wire.set(Way::Requests, Script::ALL[0].text(), Fault::Hold);
        let first = setup().set("upstream.reply_timeout_ms", 60_000).through(&wire, server).start();
        wire.must_spring();
        let questions = server.calls("script|exists");
        let second = setup().set("upstream.reply_timeout_ms", reply_timeout_ms).start();
        if !stalls {
            eventually(PATIENCE, "the second weft waits", || server.calls("script|exists") > questions + 2);
            wire.release();
            first.client().must_nil("GET k");
        }
        second.client().must_nil("GET k");
        // Each control plane tries one script, and the second weft has loaded the claim as well.
        assert_eq!(server.calls("script|load"), ALL_LOADS + 3, "stalls: {stalls}");
    }
}

#[test]
fn a_weft_keeps_its_connection_while_others_reach_the_server_and_follows_the_address_when_they_cease() {
    let (shards, next) = (Shards::fixed(Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    let (old, address) = (&shards.servers()[0], FaultProxy::start(shards.servers()[0].address()));
    let weft = Weft::setup(&shards).through(&address, old).start();
    let (mut client, mut observer) = (weft.client(), old.client());
    client.must_ok("SET k old");
    next.client().must_ok("SET k new");
    // Each question for the count is a new connection, as another weft would make.
    eventually(PATIENCE, "the control plane has used one connection for three seconds", || {
        client.must_bulk("GET k", "old");
        let list = observer.call("CLIENT LIST").text().unwrap();
        let age = |line: &str| line.split(' ').find_map(|field| field.strip_prefix("age=")?.parse::<u32>().ok());
        old.calls("getrange") > 0 && list.lines().any(|line| line.contains(" cmd=getrange ") && age(line) >= Some(3))
    });
    address.lead_to(next.address());
    eventually(PATIENCE, "the client reaches the next server", || client.call("GET k") == "new".into());
}

#[test]
fn an_idle_weft_asks_one_node_at_a_time_and_still_follows_the_slots() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let topology = format!("{{cluster: {{seeds: ['{}'], refresh_interval_ms: 100}}}}", shards.servers()[0].address());
    let administered = Administered::with(Weft::setup(&shards).before(&topology));
    // A whole round asks all nodes, so it leaves the difference between two of them as it is.
    let asked = |shard: usize| shards.servers()[shard].calls("cluster|shards") as i64;
    let mut differences = std::collections::BTreeMap::<i64, usize>::new();
    eventually(3 * PATIENCE, "each of two differences lasts", || {
        *differences.entry(asked(0) - asked(1)).or_default() += 1;
        differences.values().filter(|seen| **seen >= 30).count() >= 2
    });
    shards.servers().iter().for_each(|server| server.client().must_ok("CLUSTER DELSLOTS 0"));
    eventually(PATIENCE, "weft has the new map", || administered.metric("weft_slots_covered") == 16383.0);
}
