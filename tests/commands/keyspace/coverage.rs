//! A flush or a listing covers exactly its keys, at its place in a transaction, or it fails.

use super::*;
use crate::support::{Move, Server, bus_port};

#[test]
fn a_slot_that_moves_key_by_key_is_listed_whole_and_not_flushed() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let tag = shards.key_on(0, "k");
    let keys = set((0..4).map(|number| format!("{{{tag}}}{number}")).chain([shards.key_on(1, "k")]));
    // Its records are in the slot too.
    client.must_ok(&format!("MSET{}", String::from_iter(keys.iter().map(|key| format!(" {key} v")))));
    let moving = Move::begin(&shards, &tag, 0, 1);
    moving.move_key(&format!("{{{tag}}}0"));
    client.must_int("DBSIZE", 5);
    for mut found in [names(&client.call("KEYS *")), scan(&mut client, "COUNT 2 TYPE string")] {
        found.sort_unstable();
        assert!(found.iter().eq(&keys), "{found:?}");
    }
    client.must_err("SCAN 0 NONSENSE", "ERR syntax error");
    client.must_err("FLUSHALL", "UNAVAILABLE the cluster is moving slots");
    moving.complete();
    assert_eq!(set(names(&client.call("KEYS *"))), keys);
    client.must_ok("FLUSHALL");
    client.must_int("DBSIZE", 0);
}

#[test]
fn a_failed_node_without_an_address_is_not_left_out() {
    let mut shards = Shards::cluster_with(Flavor::main(), 3, &["--cluster-require-full-coverage", "no"]);
    let key = shards.key_on(0, "k");
    let bus = bus_port(&shards.servers()[2]);
    shards.server(2).process().kill();
    let _stranger = Server::start(Flavor::main(), &["--cluster-enabled", "yes", "--cluster-port", &bus]);
    for node in &shards.servers()[..2] {
        eventually(PATIENCE, "the node has lost its address", || node.client().call("CLUSTER NODES").text().unwrap().contains("noaddr"));
    }
    let weft = Weft::start(&shards);
    let mut clients = ["FLUSHALL", "KEYS *", "DBSIZE", "SCAN 0 COUNT 1000", "RANDOMKEY"].map(|command| (command, weft.client()));
    weft.client().must_ok(&["SET", &key, "v"]);
    clients.iter_mut().for_each(|(command, client)| client.send(*command));
    for (command, client) in &mut clients {
        let reply = client.receive();
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("UNAVAILABLE")), "{command}: {reply:?}");
    }
    weft.client().must_bulk(&["GET", &key], "v");
}

#[test]
fn a_listing_in_a_transaction_sees_the_state_at_its_place() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mut exec = |commands: &[&str]| {
        client.must_ok("MULTI");
        commands.iter().for_each(|command| client.must_queue(*command));
        client.call("EXEC")
    };
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let [write, delete] = [format!("MSET {a} 1 {b} 2"), format!("DEL {a} {b}")];
    let empty = Reply::Array(vec![]);
    assert_eq!(exec(&["KEYS *", "RANDOMKEY", &write, "DBSIZE"]), Reply::Array(vec![empty, Reply::Nil, Reply::ok(), 2.into()]));

    let refusal = exec(&[&delete, "DBSIZE", &write]);
    assert!(matches!(&refusal, Reply::Error(text) if text.starts_with("EXECABORT") && text.contains("'dbsize' between")), "{refusal:?}");

    let replies = exec(&["SELECT 1", "DBSIZE", "SELECT 0", "DBSIZE", "INFO keyspace", &delete, "DBSIZE"]);
    let replies = replies.items().unwrap();
    assert_eq!([&replies[1], &replies[3], &replies[6]], [&0.into(), &2.into(), &0.into()]);
    assert!(replies[4].text().unwrap().contains("db0:keys=2,"), "{replies:?}");

    let exists = "SCRIPT EXISTS 930269f31393d0be681588b6ab08dccee7d6bb67";
    assert_eq!(exec(&[exists, "EVAL return(1) 0"]), Reply::Array(vec![Reply::array([0]), 1.into()]));
    assert!(matches!(exec(&["SCRIPT FLUSH", "EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0"]), Reply::Error(_)));
}
