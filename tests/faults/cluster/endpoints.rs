//! The ways in which a cluster's nodes name themselves to clients (`cluster-preferred-endpoint-type`).

use super::*;
use crate::support::{Move, PATIENCE, eventually};

#[test]
fn redirects_are_followed_however_the_nodes_are_named() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    for (number, (kind, hostname, named)) in
        [("hostname", "", "?"), ("hostname", "localhost", "localhost"), ("unknown-endpoint", "localhost", "")].into_iter().enumerate()
    {
        for server in shards.servers() {
            server.client().must_ok(&["CONFIG", "SET", "cluster-announce-hostname", hostname]);
            server.client().must_ok(&["CONFIG", "SET", "cluster-preferred-endpoint-type", kind]);
        }
        // It asks for a new slot map only after MOVED.
        let key = shards.key_on(1, &format!("{number}-"));
        let weft = Weft::setup(&shards).believing_its_map().start();
        let mut client = weft.client();
        client.must_ok(&format!("SET {key} 1"));
        let moving = Move::begin(&shards, &key, 1, 2);
        moving.move_keys();
        let told = || shards.servers()[1].client().call(&format!("GET {key}"));
        eventually(
            PATIENCE,
            "the node names the other one so",
            || matches!(told(), Reply::Error(text) if text.starts_with("ASK ") && text.split(' ').nth(2).unwrap().starts_with(&format!("{named}:"))),
        );
        client.must_bulk(&format!("GET {key}"), "1");
        moving.finish();
        client.must_int(&format!("INCR {key}"), 2);
    }
}
