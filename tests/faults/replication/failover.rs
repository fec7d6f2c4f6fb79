//! A replica that replaces its primary while a transaction is prepared. Records and locks are replicated like data, so the transaction is
//! completed there.

use weft_txn::Script;

use super::*;
use crate::support::{Fault, FaultProxy, PATIENCE, Server, Way, eventually};

/// A cluster of three primaries, the second of which has a replica. It holds a transaction that was prepared on two of them and abandoned,
/// and a weft knows the topology from before the failover.
fn left_prepared() -> (Shards, Server, Weft, Vec<String>) {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let keys = keys(&shards, 2, "k");
    let replica = shards.replica_of(1, Flavor::main());
    let survivor = short_lease(&shards).start();
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut doomed.client(), increments(&keys));
    doomed.process().must_exit();
    let mut client = replica.client();
    eventually(PATIENCE, "the record is replicated", || client.call("DBSIZE") == Reply::Integer(3));
    (shards, replica, survivor, keys)
}

/// `left` are the kinds of weft's own keys that stay at `replica`, sorted. Only a resolver's commit leaves `k`.
#[track_caller]
fn must_be_committed(survivor: &Weft, replica: &Server, keys: &[String], left: &[char]) {
    let mut client = survivor.client();
    for key in keys.iter().rev() {
        eventually(PATIENCE, "the transaction is committed", || client.call(&format!("GET {key}")) == Reply::from("1"));
    }
    client.must_int(&format!("INCR {}", keys[1]), 2);
    let names = replica.client().call("KEYS *");
    let own = names.items().unwrap().iter().filter_map(Reply::text).filter(|name| name.starts_with("__weft:"));
    let mut kinds: Vec<char> = own.map(|name| kind(&name)).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, left, "{names:?}");
}

#[test]
fn a_prepared_transaction_survives_a_failover() {
    let (_shards, replica, survivor, keys) = left_prepared();
    replica.begin_failover();
    must_be_committed(&survivor, &replica, &keys, &['k', 'r', 't']);
}

#[test]
fn a_prepared_transaction_survives_the_death_of_a_primary() {
    let (mut shards, replica, survivor, keys) = left_prepared();
    shards.server(1).process().kill();
    replica.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    must_be_committed(&survivor, &replica, &keys, &['k', 'r', 't']);
}

/// The replica has nothing of the transaction. weft sent the commit to the primary, which died without a reply, so weft cannot know whether
/// the primary applied it. The failover shows that no trace of it is left.
#[test]
fn a_part_that_a_failover_lost_in_the_middle_of_commit_is_applied_again() {
    let mut shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let keys = keys(&shards, 2, "k");
    let proxies: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&proxies);
    let replica = shards.replica_of(1, Flavor::main());
    let follows = replica.client().call("INFO replication").text().unwrap();
    assert!(follows.contains(&format!("master_port:{}\r\n", proxies[1].address().port())), "{follows}");
    // A replica counts only when it has received data.
    let mut primary = shards.servers()[1].client();
    primary.must_ok(&format!("SET {} x", shards.key_on(1, "before")));
    eventually(PATIENCE, "what is written is sent on at once", || primary.call("WAIT 1 500") == Reply::Integer(1));
    let online = |server: &Server| {
        let mut client = server.client();
        client.send("CLUSTER SHARDS");
        String::from_utf8_lossy(&client.receive_frame()).matches("\r\nonline\r\n").count()
    };
    eventually(PATIENCE, "all know of the replica", || shards.servers().iter().all(|server| online(server) == 4));
    // The fault proxy keeps the dead primary's connection open. weft gives it up after this time, within its client's patience.
    let weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 1_000).start();
    let mut client = weft.client();
    // The fault proxy holds the record's replication first, then the commit.
    proxies[1].set(Way::Replies, "\r\n2p1", Fault::Hold);
    proxies[1].set(Way::Requests, Script::Commit.sha1(), Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    proxies[1].must_spring();
    shards.server(1).process().kill();
    assert_eq!(replica.client().call("KEYS __weft:*"), Reply::Array(Vec::new()));
    replica.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    assert_eq!(client.receive(), integers([1, 1]));
    must_be_committed(&weft, &replica, &keys, &['r', 't']);
    let counters = client.call("INFO weft").text().unwrap();
    assert!(counters.contains("txn_reapplied:1\r\n") && counters.contains("txn_torn:0\r\n"), "{counters}");
}

#[test]
fn a_dead_primary_makes_weft_ask_for_its_successor() {
    let mut shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let (replica, key) = (shards.replica_of(1, Flavor::main()), shards.key_on(1, "k"));
    let weft = Weft::setup(&shards).believing_its_map().start();
    shards.server(1).process().kill();
    replica.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    let mut client = weft.client();
    eventually(PATIENCE, "a plain write reaches the new primary", || client.call(&format!("SET {key} 1")) == Reply::ok());
    replica.client().must_bulk(&format!("GET {key}"), "1");
}

#[test]
fn a_forced_failover_counts_before_the_cluster_has_marked_the_old_primary_as_failed() {
    const PATIENT: [&str; 2] = ["--cluster-node-timeout", "600000"];
    for flavor in [Flavor::Redis8, Flavor::Valkey] {
        let mut shards = Shards::cluster_with(flavor, 3, &PATIENT);
        let replica = shards.replica_with(1, flavor, &PATIENT);
        let running = Weft::start(&shards);
        shards.server(1).process().kill();
        replica.client().must_ok("CLUSTER FAILOVER FORCE");
        let mset = format!("MSET {} 1", keys(&shards, 3, "k").join(" 1 "));
        for weft in [running, Weft::start(&shards)] {
            let mut client = weft.client();
            eventually(PATIENCE, "weft uses the new primary", || client.call(&mset) == Reply::ok());
            replica.client().must_int(&["DEL", &shards.key_on(1, "k")], 1);
        }
    }
}

#[test]
fn a_failed_primary_without_a_replica_stays_the_owner_of_its_keys() {
    let mut shards = Shards::cluster_with(Flavor::Redis8, 3, &["--cluster-require-full-coverage", "no", "--cluster-node-timeout", "1500"]);
    shards.server(2).process().kill();
    let knows = |node: &Server| node.client().call("CLUSTER NODES").text().unwrap().contains("master,fail ");
    eventually(PATIENCE, "the cluster marks the node as failed", || shards.servers()[..2].iter().all(knows));
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_err("DBSIZE", "UNAVAILABLE");
    client.must_err("KEYS *", "UNAVAILABLE");
    client.must_err(&["GET", &shards.key_on(2, "k")], "UNAVAILABLE");
    client.must_nil(&["GET", &shards.key_on(0, "k")]);
}

#[test]
fn subscribers_leave_a_former_primary_without_waiting_for_the_next_refresh() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let replica = shards.replica_of(1, Flavor::main());
    let weft = Weft::setup(&shards).believing_its_map().start();
    let (mut client, set) = (weft.client(), format!("SET {} 1", shards.key_on(1, "k")));
    replica.begin_failover();
    // The redirect makes weft ask for the map in the middle of the failover.
    eventually(PATIENCE, "the replica takes writes", || {
        client.call(&set);
        replica.client().call("ROLE").items().unwrap()[0] == "master".into()
    });
    client.must_ok(&set);
    eventually(PATIENCE, "a subscriber hears only the new primary", || {
        let mut listener = weft.client();
        listener.send("PSUBSCRIBE __keyspace@0__:*");
        let patterns = |server: &Server| server.client().call("PUBSUB NUMPAT");
        listener.try_receive().is_ok() && patterns(&replica) == 1.into() && patterns(&shards.servers()[1]) == 0.into()
    });
}

#[test]
fn commands_without_keys_follow_a_failover() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let replica = shards.replica_of(0, Flavor::main());
    let [scripting, loading] = [(); 2].map(|()| Weft::setup(&shards).believing_its_map().start());
    replica.begin_failover();
    let is_demoted = || shards.servers()[0].client().call("INFO replication").text().unwrap().contains("master_link_status:up");
    eventually(PATIENCE, "the primary follows its replica", is_demoted);
    scripting.client().must_int(&["EVAL", "#!lua\nreturn 7", "0"], 7);
    let made_up = scripting.client().call(&["EVAL", "return {err = 'READONLY made up'}", "0"]);
    assert_eq!(made_up, Reply::Error("READONLY made up".to_owned()));
    loading.client().must_bulk(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('f', function() return 7 end)"], "lib");
    replica.client().must_int("FCALL f 0", 7);
}

#[test]
fn a_watch_waits_for_the_next_primary() {
    let (shards, (nowhere, _kept)) = (static_shards(2), crate::support::reserved_port());
    let mut weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 20_000).start();
    let (keys, mut client, mut shard) = (keys(&shards, 2, "k"), weft.client(), shards.servers()[1].client());
    shard.must_ok(&format!("REPLICAOF 127.0.0.1 {nowhere}"));
    eventually(PATIENCE, "weft has left the server", || weft.process().log().contains("clients wait for a primary"));
    client.send(&format!("WATCH {}", keys[1]));
    client.must_stay_silent(Duration::from_millis(200));
    shard.must_ok("REPLICAOF NO ONE");
    assert_eq!(client.receive(), Reply::ok());
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([1, 1]));
}
