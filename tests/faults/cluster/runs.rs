//! Writes to many slots of a node in one script call: each is applied once and in order, whatever happens to the others.

use super::*;
use crate::support::{PATIENCE, Server, Setup, encode, eventually};

/// A weft that sends a pipeline's writes to many slots directly.
fn unordered(shards: &Shards) -> Setup {
    Weft::setup(shards).set("pipeline_order", "none")
}

/// Keys in many slots of the first node.
fn many_keys(shards: &Shards) -> Vec<String> {
    (0..40).map(|number| shards.key_on(0, &format!("k{number}:"))).collect()
}

/// Sends in one write, for each key, two increments and a read.
fn send_round(client: &mut Client, keys: &[String]) {
    let commands = keys.iter().flat_map(|key| ["INCR", "INCR", "GET"].map(|name| encode(&format!("{name} {key}"))));
    client.send_raw(commands.flatten().collect::<Vec<u8>>());
}

#[track_caller]
fn must_receive_round(client: &mut Client, keys: &[String], round: i64) {
    for key in keys {
        let expected = [(2 * round - 1).into(), (2 * round).into(), (2 * round).to_string().as_str().into()];
        assert_eq!([(); 3].map(|()| client.receive()), expected, "{key}");
    }
}

#[track_caller]
fn must_do_round(client: &mut Client, keys: &[String], round: i64) {
    send_round(client, keys);
    must_receive_round(client, keys, round);
}

fn script_calls(server: &Server) -> usize {
    let stats = server.client().call("INFO commandstats").text().unwrap();
    stats.lines().find_map(|line| line.strip_prefix("cmdstat_evalsha:calls=")?.split(',').next()?.parse().ok()).unwrap_or(0)
}

#[test]
fn a_pipeline_is_one_call_that_replicas_follow_also_after_the_script_was_forgotten() {
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let shards = Shards::cluster(flavor, 2);
        let (weft, replica, node) = (unordered(&shards).start(), shards.replica_of(0, flavor), &shards.servers()[0]);
        let (mut client, keys) = (weft.client(), many_keys(&shards));
        must_do_round(&mut client, &keys, 1);
        node.client().must_ok("SCRIPT FLUSH");
        must_do_round(&mut client, &keys, 2);
        let before = script_calls(node);
        must_do_round(&mut client, &keys, 3);
        assert_eq!(script_calls(node), before + 1, "{flavor:?}");
        let mut reader = replica.client();
        reader.must_ok("READONLY");
        eventually(PATIENCE, "the replica has every write", || keys.iter().all(|key| reader.call(&format!("GET {key}")) == "6".into()));
    }
}

#[test]
fn a_lock_holds_back_only_the_writes_to_its_key() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let weft = unordered(&shards).set("transactions.lock_wait_timeout_ms", PATIENCE.as_millis()).start();
    let (mut client, mut direct, keys) = (weft.client(), shards.servers()[0].client(), many_keys(&shards));
    shards.lock(&keys[20], "1-1-1-1", 9_999_999_999_999);
    send_round(&mut client, &keys);
    must_receive_round(&mut client, &keys[..20], 1);
    direct.must_bulk(&format!("GET {}", keys[21]), "2");
    direct.must_nil(&format!("GET {}", keys[20]));
    shards.unlock(&keys[20], "1-1-1-1");
    must_receive_round(&mut client, &keys[20..], 1);
}

#[test]
fn sets_around_one_that_is_locked_or_denied_are_applied() {
    for (flavor, proto) in [(Flavor::Redis7, 2), (Flavor::Redis8, 3), (Flavor::Valkey, 3)] {
        let shards = Shards::cluster(flavor, 2);
        let weft = unordered(&shards).set("transactions.lock_wait_timeout_ms", PATIENCE.as_millis()).start();
        let (mut client, mut direct, mut keys) = (weft.client(), shards.servers()[0].client(), many_keys(&shards));
        client.call(&format!("HELLO {proto}"));
        direct.must_ok("ACL SETUSER default resetkeys ~k* ~__weft:*");
        keys[10] = shards.key_on(0, "denied");
        shards.lock(&keys[20], "1-1-1-1", 9_999_999_999_999);
        client.send_raw(keys.iter().flat_map(|key| encode(&format!("SET {key} {key}"))).collect::<Vec<u8>>());
        for (index, key) in keys.iter().enumerate() {
            if index == 20 {
                direct.must_nil(&format!("GET {key}"));
                shards.unlock(key, "1-1-1-1");
            }
            match (index, client.receive()) {
                (10, reply) => assert!(matches!(&reply, Reply::Error(text) if text.starts_with("NOPERM")), "{reply:?}"),
                (_, reply) => assert_eq!([reply, direct.call(&format!("GET {key}"))], [Reply::ok(), key.as_str().into()]),
            }
        }
    }
}

#[test]
fn no_write_is_lost_while_some_of_the_slots_move_in_one_piece() {
    let shards = Shards::cluster(Flavor::Valkey, 2);
    let weft = unordered(&shards).start();
    let (mut client, keys) = (weft.client(), many_keys(&shards));
    let [mut source, mut target] = [0, 1].map(|node| shards.servers()[node].client());
    let (id, mut rounds) = (target.call("CLUSTER MYID").text().unwrap(), 1..);
    must_do_round(&mut client, &keys, rounds.next().unwrap());
    source.must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 4000 NODE {id}"));
    eventually(PATIENCE, "the slots have moved", || {
        rounds.by_ref().take(5).for_each(|round| must_do_round(&mut client, &keys, round));
        keys.iter().any(|key| matches!(target.call(&format!("GET {key}")), Reply::Bulk(_)))
    });
    rounds.take(2).for_each(|round| must_do_round(&mut client, &keys, round));
}
