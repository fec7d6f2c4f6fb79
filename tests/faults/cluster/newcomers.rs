//! A view of the cluster lists two primaries in one shard.

use weft_redis::slot::Slot;

use super::*;
use crate::support::{PATIENCE, Server, bus_port, eventually, slot_move::id};

/// Adds a replica of the node at `index`, and waits until all nodes list it in that node's shard.
fn listed_replica(shards: &Shards, index: usize) -> Server {
    let replica = shards.replica_of(index, shards.servers()[index].flavor());
    let count_shards = |server: &Server| server.client().call("CLUSTER SHARDS").items().unwrap().len();
    eventually(PATIENCE, "all nodes list it in its shard", || {
        shards.servers().iter().chain([&replica]).all(|server| count_shards(server) == shards.servers().len())
    });
    replica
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
