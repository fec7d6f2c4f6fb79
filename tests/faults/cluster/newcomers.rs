//! A view of the cluster lists two primaries in one shard.

use std::collections::BTreeSet;

use weft_redis::slot::Slot;

use super::*;
use crate::support::{PATIENCE, Server, bus_port, eventually, slot_move::id};

/// Adds a replica of the node at `index`, and waits until all nodes agree on the IDs of the shards. A node makes one up for each node
/// that it meets, until a ping tells it the true one.
fn listed_replica(shards: &Shards, index: usize) -> Server {
    let replica = shards.replica_of(index, shards.servers()[index].flavor());
    eventually(PATIENCE, "all nodes know the IDs of the shards", || {
        let own = shard_ids(&replica);
        own.len() <= shards.servers().len() && shards.servers().iter().all(|server| shard_ids(server) == own)
    });
    replica
}

/// Only the file of `node` has them. Redis 7.0 has none.
fn shard_ids(node: &Server) -> BTreeSet<String> {
    let mut client = node.client();
    client.must_ok("CLUSTER SAVECONFIG");
    let folder = client.call("CONFIG GET dir").items().unwrap()[1].text().unwrap();
    let file = std::fs::read_to_string(format!("{folder}/nodes.conf")).unwrap();
    file.split([',', ' ']).filter_map(|field| field.strip_prefix("shard-id=")).map(str::to_owned).collect()
}

/// Makes `replica` a primary without slots, as `redis-cli --cluster del-node` and `add-node` do.
fn rejoin_as_primary(shards: &Shards, replica: &Server) {
    replica.client().must_ok("CLUSTER RESET SOFT");
    for server in shards.servers() {
        replica.client().must_ok(&format!("CLUSTER MEET 127.0.0.1 {} {}", server.address().port(), bus_port(server)));
    }
    eventually(PATIENCE, "all nodes know it as a primary", || {
        shards.servers().iter().chain([replica]).all(|server| {
            let [nodes, info] = ["CLUSTER NODES", "CLUSTER INFO"].map(|command| server.client().call(command).text().unwrap());
            nodes.matches("master").count() == shards.servers().len() + 1 && info.contains("cluster_state:ok")
        })
    });
}

#[test]
fn keys_are_served_while_the_first_slot_moves_to_a_former_replica() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let newcomer = listed_replica(&shards, 0);
    let earlier = Weft::setup(&shards).believing_its_map().start();
    rejoin_as_primary(&shards, &newcomer);
    let later = Weft::start(&shards);
    for (shard, source) in shards.servers().iter().enumerate() {
        let key = shards.key_on(shard, "k");
        let slot = Slot::of(key.as_bytes()).index();
        source.client().must_ok(&["SET", &key, "0"]);
        newcomer.client().must_ok(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", id(source)));
        source.client().must_ok(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", id(&newcomer)));
        source.client().must_ok(&format!("MIGRATE 127.0.0.1 {} {key} 0 5000", newcomer.address().port()));
        for weft in [&earlier, &later] {
            weft.client().must_bulk(&["GET", &key], "0");
            assert!(weft.client().call("KEYS k*").items().unwrap().contains(&key.as_str().into()));
        }
    }
}

/// Redis 7.0 lists the dead primary in a shard of its own, which weft takes for one that is about to get slots.
#[test]
fn a_dead_primary_beside_its_successor_is_no_shard_before_it_is_known_to_have_failed() {
    let mut shards = Shards::cluster_with(Flavor::Redis8, 2, &["--cluster-node-timeout", "30000"]);
    let successor = listed_replica(&shards, 1);
    let weft = Weft::start(&shards);
    shards.server(1).process().kill();
    successor.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    let mut client = weft.client();
    eventually(PATIENCE, "the successor serves", || client.call(&["SET", &shards.key_on(1, "k"), "v"]) == Reply::ok());
    eventually(PATIENCE, "all shards answer", || client.call("DBSIZE") == 1.into());
}
