//! The figures of INFO on which clients and operators base decisions.

use weft_redis::resp::Info;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

fn figure(client: &mut Client, section: &str, name: &str) -> u64 {
    let info = client.call(&["INFO", section]).text().unwrap();
    Info::new(&info).number(name).unwrap_or_else(|| panic!("no {name} in {info}"))
}

#[test]
fn the_replicas_are_those_of_the_shard_with_the_fewest_and_have_no_address() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mut replicas = vec![shards.follower_of(0), shards.follower_of(0)];
    assert_eq!(figure(&mut client, "replication", "connected_slaves"), 0);
    replicas.push(shards.follower_of(1));
    for section in ["replication", "default", "everything"] {
        assert_eq!(figure(&mut client, section, "connected_slaves"), 1);
        let info = client.call(&["INFO", section]).text().unwrap();
        assert!(!info.contains("slave0") && !info.contains("ip="), "{info}");
    }
    client.must_ok(&["SET", &shards.key_on(1, "k"), "v"]);
    client.must_int("WAIT 1 0", 1);

    // A client that connects during an outage must not conclude that there is nothing to wait for.
    let later = Weft::start(&shards);
    shards.server(1).process().kill();
    assert_eq!(figure(&mut later.client(), "replication", "connected_slaves"), 1);
}

#[test]
fn the_eviction_policy_is_the_least_safe_of_the_shards() {
    for policies in [["volatile-lru", "allkeys-lru", "noeviction"], ["noeviction", "allkeys-lru", "volatile-lru"]] {
        let shards = Shards::fixed(Flavor::main(), 3);
        for (server, policy) in shards.servers().iter().zip(policies) {
            server.client().must_ok(&["CONFIG", "SET", "maxmemory-policy", policy]);
        }
        let info = Weft::start(&shards).client().call("INFO memory").text().unwrap();
        assert!(Info::new(&info).has("maxmemory_policy", "allkeys-lru"), "{info}");
    }
}
