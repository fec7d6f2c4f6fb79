//! A cluster of Valkey 9 with several databases: a slot is a participant in each of them.

use weft_redis::slot::Slot;

use super::*;
use crate::support::{PATIENCE, Server, eventually};

const DATABASES: usize = 3;

fn cluster() -> Shards {
    Shards::cluster_with(Flavor::Valkey, 3, &["--cluster-databases", &DATABASES.to_string()])
}

fn in_database(mut client: Client, db: usize) -> Client {
    client.must_ok(&format!("SELECT {db}"));
    client
}

/// Increments `keys` in databases 0 and 2.
fn in_two_databases(keys: &[String]) -> Vec<String> {
    ["SELECT 0", "SELECT 2"].iter().flat_map(|select| std::iter::once((*select).to_owned()).chain(increments(keys))).collect()
}

/// A command whose reply does not depend on the order of keys at the servers.
fn command(rng: &mut fastrand::Rng) -> String {
    let mut keys = |count: usize, value: &str| (0..count).map(|_| format!(" k{}{value}", rng.usize(..120))).collect::<String>();
    let (one, two, many, pairs) = (keys(1, ""), keys(2, ""), keys(100, ""), keys(100, " 7"));
    let db = rng.usize(..DATABASES);
    match rng.usize(..14) {
        0..=2 => format!("SELECT {db}"),
        3 | 4 => format!("INCR{one}"),
        5 => format!("GET{one}"),
        6 => format!("MSET{pairs}"),
        7 => format!("MGET{many}"),
        8 => format!("DEL{many}"),
        9 => format!("MOVE{one} {db}"),
        10 => format!("COPY{two} DB {db} REPLACE"),
        11 => format!("RENAME{two}"),
        12 => format!("EVAL return(redis.call('INCR',KEYS[1])+redis.call('INCR',ARGV[1])) 1{two}"),
        _ => format!("MSETNX{pairs}"),
    }
}

#[test]
fn the_databases_of_a_cluster_answer_as_those_of_one_server() {
    let (shards, plain) = (cluster(), Server::start(Flavor::Valkey, &["--databases", &DATABASES.to_string()]));
    let weft = Weft::setup(&shards).with_databases(DATABASES).start();
    let (mut ours, mut theirs, mut rng) = (weft.client(), plain.client(), fastrand::Rng::with_seed(19));
    let mut both = |command: &str| assert_eq!(ours.call(command), theirs.call(command), "{command}");
    for round in 0..120 {
        both(&command(&mut rng));
        both(&format!("WATCH k{}", rng.usize(..120)));
        both(&command(&mut rng));
        both("MULTI");
        (0..rng.usize(1..6)).for_each(|_| both(&command(&mut rng)));
        both("EXEC");
        both(match round {
            30 | 90 => "FLUSHDB",
            60 => "FLUSHALL",
            _ => "DBSIZE",
        });
    }
    both(&format!("SELECT {DATABASES}"));
    for db in 0..DATABASES {
        both(&format!("SELECT {db}"));
        both("DBSIZE");
        (0..120).for_each(|key| both(&format!("GET k{key}")));
    }
}

#[test]
fn a_read_waits_for_the_lock_in_its_own_database() {
    let shards = cluster();
    let weft = Weft::setup(&shards).with_databases(DATABASES).set("transactions.lock_wait_timeout_ms", 200).start();
    let key = shards.key_on(0, "k");
    let (mut free, mut locked) = (weft.client(), in_database(weft.client(), 1));
    // After some reads the node reports the locks of the slot, and weft no longer asks for them.
    (0..100).for_each(|_| [&mut free, &mut locked].into_iter().for_each(|client| client.must_nil(&format!("GET {key}"))));
    in_database(shards.servers()[0].client(), 1).must_ok(&["SET", &shards.lock_of(&key), "1-1-1-1 4294967295000"]);
    locked.must_err(&format!("GET {key}"), "LOCKWAIT");
    free.must_nil(&format!("GET {key}"));
}

#[test]
fn a_dead_coordinators_transaction_over_databases_is_finished_where_its_slot_has_moved() {
    let shards = cluster();
    let keys = keys(&shards, 2, "k");
    let mut doomed = short_lease(&shards).with_databases(DATABASES).env("WEFT_FAILPOINT", "after-commit").start();
    send_transaction(&mut doomed.client(), in_two_databases(&keys));
    doomed.process().must_exit();
    let (slot, mut target) = (Slot::of(keys[1].as_bytes()).index(), shards.servers()[2].client());
    let node = target.call("CLUSTER MYID").text().unwrap();
    shards.servers()[1].client().must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {node}"));
    eventually(PATIENCE, "the slot has moved", || target.call(&["EXISTS", &keys[1]]).text().is_none_or(|text| !text.contains("MOVED")));
    let survivor = short_lease(&shards).with_databases(DATABASES).start();
    for (db, value) in [(2, 2), (1, 1), (0, 2)] {
        let mut client = in_database(survivor.client(), db);
        keys.iter().for_each(|key| client.must_int(&format!("INCR {key}"), value));
    }
}

#[test]
fn the_sweeper_looks_into_every_database() {
    let shards = cluster();
    let keys = keys(&shards, 2, "k");
    let mut doomed = short_lease(&shards).with_databases(DATABASES).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut in_database(doomed.client(), 2), increments(&keys));
    doomed.process().must_exit();
    let _survivor = short_lease(&shards).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
    for (server, key) in shards.servers().iter().zip(&keys) {
        let mut node = in_database(server.client(), 2);
        eventually(PATIENCE, "it is applied", || node.call(&["GET", key]) == Reply::from("1"));
    }
}
