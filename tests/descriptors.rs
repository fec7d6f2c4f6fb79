//! The limit of clients follows the descriptors that the process may open.

use crate::support::{Client, Flavor, Shards, Weft};

#[test]
fn idle_clients_leave_descriptors_for_the_shards() {
    let shards = Shards::fixed(Flavor::Redis, 2);
    let mut weft = Weft::setup(&shards).with_descriptors(128).start();
    let mut first = weft.client();
    first.must_bulk("PING x", "x");
    let admitted = |mut client: Client| client.answers().then_some(client);
    let idle: Vec<Client> = (0..140).filter_map(|_| admitted(weft.client())).collect();
    assert!((32..128).contains(&idle.len()), "{} clients are admitted", idle.len());
    weft.client().must_receive("-ERR max number of clients reached\r\n");
    // WATCH opens a connection to each shard.
    first.must_ok(&["WATCH", &shards.key_on(0, "k"), &shards.key_on(1, "k")]);
    assert!(weft.process().log().contains("too few descriptors"));
}
