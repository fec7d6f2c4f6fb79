//! Each key counts once while its slot moves atomically.

use weft_redis::slot::Slot;
use weft_txn::Script;

use super::*;
use crate::support::{Fault, FaultProxy, Way};

/// Sets 50 keys with a time to live in one slot of the first node, and one without on each node. Returns their names and that slot.
fn fill(shards: &Shards, client: &mut Client) -> (BTreeSet<String>, Slot) {
    let tag = shards.key_on(0, "moves");
    let moving = set((0..50).map(|number| format!("{{{tag}}}{number}")));
    moving.iter().for_each(|key| client.must_ok(&format!("SET {key} v EX 10000")));
    let staying = [0, 1].map(|index| shards.key_on(index, "stays"));
    staying.iter().for_each(|key| client.must_ok(&format!("SET {key} v")));
    (set(moving.into_iter().chain(staying)), Slot::of(tag.as_bytes()))
}

/// Moves `slot` atomically, and waits until its new node owns it and the old one has let go.
fn move_slot(flavor: Flavor, slot: Slot, source: &mut Client, target: &mut Client) {
    if flavor == Flavor::Valkey {
        let id = target.call("CLUSTER MYID").text().unwrap();
        source.must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"));
    } else {
        assert!(target.call(&format!("CLUSTER MIGRATION IMPORT {slot} {slot}")).text().is_some());
    }
    eventually(PATIENCE, "the slot has moved", || has_slot(target, slot) && !has_slot(source, slot));
}

fn has_slot(node: &mut Client, slot: Slot) -> bool {
    node.call(&format!("EXISTS {{{}}}", slot.tag())) == 0.into()
}

#[track_caller]
fn must_see(client: &mut Client, keys: &BTreeSet<String>) {
    client.must_int("DBSIZE", 52);
    let info = client.call("INFO keyspace").text().unwrap();
    assert!(info.contains("db0:keys=52,expires=50,"), "{info}");
    for mut found in [names(&client.call("KEYS *")), scan(client, "COUNT 20")] {
        found.sort_unstable();
        assert!(found.iter().eq(keys), "{found:?}");
    }
    assert!(keys.contains(&client.call("RANDOMKEY").text().unwrap()));
    client.must_int(&["EVAL", "return redis.call('DBSIZE')", "0"], 52);
}

/// How many keys `node` stores, with those of slots that it does not own.
fn stored(node: &mut Client) -> i64 {
    weft_redis::resp::Info::new(&node.call("INFO keyspace").text().unwrap()).databases().map(|(_, count)| count).sum()
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn keys_that_the_target_has_received_do_not_count_yet() {
    let shards = Shards::cluster(Flavor::Redis8, 2);
    let weft = Weft::start(&shards);
    let (mut client, [mut source, mut target]) = (weft.client(), [0, 1].map(|index| shards.servers()[index].client()));
    let (keys, slot) = fill(&shards, &mut client);
    // Large values pass the source's buffer at once, and the snapshot outlasts the test.
    source.must_ok("CONFIG SET rdb-key-save-delay 900000 rdbcompression no");
    let large = "v".repeat(64 * 1024);
    keys.iter().for_each(|key| client.must_ok(&["SET", key, &large, "KEEPTTL"]));
    let before = stored(&mut target);
    target.call(&format!("CLUSTER MIGRATION IMPORT {slot} {slot}"));
    eventually(PATIENCE, "keys arrive", || stored(&mut target) > before);
    must_see(&mut client, &keys);
    target.call("CLUSTER MIGRATION CANCEL ALL");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn keys_that_the_source_has_not_deleted_yet_count_no_more() {
    let shards = Shards::cluster(Flavor::Redis8, 2);
    let weft = Weft::setup(&shards).believing_its_map().start();
    let (mut client, [mut source, mut target]) = (weft.client(), [0, 1].map(|index| shards.servers()[index].client()));
    let (keys, slot) = fill(&shards, &mut client);
    // A negative delay stops the deletion.
    source.must_ok("DEBUG ASM-TRIM-METHOD active -1");
    move_slot(Flavor::Redis8, slot, &mut source, &mut target);
    must_see(&mut client, &keys);
    assert!(stored(&mut source) > 50, "the source had them all the time");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_slot_that_moves_between_the_answers_of_two_nodes_counts_once() {
    for flavor in [Flavor::Redis8, Flavor::Valkey] {
        let mut shards = Shards::cluster(flavor, 2);
        let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        shards.announce(&wires);
        let weft = Weft::start(&shards);
        let (mut client, [mut first, mut second]) = (weft.client(), [0, 1].map(|index| shards.servers()[index].client()));
        let (keys, slot) = fill(&shards, &mut client);
        must_see(&mut client, &keys);
        let mut while_held = |command: &str, held: &str, meanwhile: &mut dyn FnMut()| {
            wires[1].set(Way::Requests, held, Fault::Hold);
            client.send(command);
            wires[1].must_spring();
            meanwhile();
            wires[1].release();
            client.receive()
        };
        // First both nodes have the slot when they answer, then neither has.
        let size = while_held("DBSIZE", Script::Keyspace.sha1(), &mut || move_slot(flavor, slot, &mut first, &mut second));
        assert_eq!(size, 52.into(), "{flavor:?}");
        let found = while_held("KEYS *?*", "*?*", &mut || move_slot(flavor, slot, &mut second, &mut first));
        assert_eq!(set(names(&found)), keys, "{flavor:?}");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn keys_count_and_are_flushed_at_a_node_that_had_no_slot_before() {
    let shards = Shards::cluster(Flavor::Valkey, 2);
    let wefts = [(); 4].map(|()| Weft::setup(&shards).believing_its_map().start());
    let (keys, slot) = fill(&shards, &mut wefts[0].client());
    let new = Shards::removed_node(Flavor::Valkey);
    let (mut source, mut target) = (shards.servers()[0].client(), new.client());
    let bus = target.call("CLUSTER NODES").text().unwrap().split(['@', ',', ' ']).nth(2).unwrap().to_owned();
    shards.servers().iter().for_each(|server| server.client().must_ok(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", new.address().port())));
    let id = target.call("CLUSTER MYID").text().unwrap();
    eventually(PATIENCE, "the node has joined", || {
        source.call("CLUSTER NODES").text().unwrap().contains(&id) && target.call("CLUSTER INFO").text().unwrap().contains("state:ok")
    });
    move_slot(Flavor::Valkey, slot, &mut source, &mut target);
    wefts[0].client().must_int("DBSIZE", 52);
    assert_eq!(set(names(&wefts[1].client().call("KEYS *"))), keys);
    assert_eq!(set(scan(&mut wefts[2].client(), "")), keys);
    wefts[3].client().must_ok("FLUSHALL");
    wefts[0].client().must_int("DBSIZE", 0);
}

/// Sends FLUSHDB to a cluster, and calls `meanwhile` when the first node has flushed and the second has not.
fn flush_around(meanwhile: impl FnOnce(&mut Shards, Slot)) -> (Reply, Shards) {
    let mut shards = Shards::cluster(Flavor::Valkey, 2);
    let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&wires);
    let weft = Weft::setup(&shards).believing_its_map().set("transactions.lock_wait_timeout_ms", 2000).start();
    let (mut flushing, moving) = (weft.client(), shards.key_on(1, "k"));
    flushing.must_ok(&["MSET", &shards.key_on(0, "k"), "1", &moving, "1"]);
    wires[1].set(Way::Requests, Script::Flush.sha1(), Fault::Hold);
    flushing.send("FLUSHDB");
    wires[1].must_spring();
    eventually(PATIENCE, "the first node has flushed", || shards.servers()[0].calls("flushdb") == 1);
    meanwhile(&mut shards, Slot::of(moving.as_bytes()));
    wires[1].release();
    (flushing.receive(), shards)
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_slot_that_moves_to_a_node_which_has_flushed_is_flushed_too() {
    let (reply, shards) = flush_around(|shards, slot| {
        move_slot(Flavor::Valkey, slot, &mut shards.servers()[1].client(), &mut shards.servers()[0].client());
    });
    assert_eq!(reply, Reply::ok());
    shards.servers().iter().for_each(|server| server.client().must_int("DBSIZE", 0));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_flush_neither_repeats_nor_fails_because_a_node_does_not_tell_its_slots_afterwards() {
    let refuse = |shards: &mut Shards, _| shards.servers()[0].client().must_ok("ACL SETUSER default -eval");
    let kill = |shards: &mut Shards, _| shards.server(0).process().kill();
    for (reply, shards) in [flush_around(refuse), flush_around(kill)] {
        assert_eq!((reply, shards.servers()[1].calls("flushdb")), (Reply::ok(), 1));
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_flush_by_an_old_map_keeps_transactions_out_of_a_slot_that_has_moved() {
    let mut shards = Shards::cluster(Flavor::Valkey, 2);
    let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&wires);
    let stale = Weft::setup(&shards).believing_its_map().start();
    let (mut flushing, [mut source, mut target]) = (stale.client(), [0, 1].map(|index| shards.servers()[index].client()));
    let (_, slot) = fill(&shards, &mut flushing);
    move_slot(Flavor::Valkey, slot, &mut source, &mut target);
    wires[1].set(Way::Requests, Script::Flush.sha1(), Fault::Hold);
    flushing.send("FLUSHDB");
    wires[1].must_spring();
    // A prepare would find it.
    target.must_int(&format!("EXISTS __weft:{{{0}}}x:__weft:{{{0}}}", slot.tag()), 1);
    wires[1].release();
    assert_eq!(flushing.receive(), Reply::ok());
    flushing.must_int("DBSIZE", 0);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn writes_behind_a_script_move_with_their_slot() {
    let shards = Shards::cluster(Flavor::Valkey, 2);
    let weft = Weft::start(&shards);
    let (mut client, [mut source, mut target]) = (weft.client(), [0, 1].map(|index| shards.servers()[index].client()));
    let ((_, slot), other) = (fill(&shards, &mut client), shards.key_on(1, "stays"));
    let [one, two, watched, long] = ["one", "two", "watched", "long"].map(|name| format!("{{{}}}{name}", slot.tag()));
    client.must_ok(&["SET", &long, "the longest value makes its slot the home"]);
    source.must_ok("CONFIG SET rdb-key-save-delay 100000");
    let id = target.call("CLUSTER MYID").text().unwrap();
    source.must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"));
    let mut is_in_snapshot = || source.call("INFO stats").text().unwrap().contains("total_forks:1") && !has_slot(&mut target, slot);
    eventually(PATIENCE, "the snapshot has begun", &mut is_in_snapshot);

    let script = "return redis.call('EXISTS', KEYS[1])";
    for (key, second) in [(&one, &one), (&two, &other), (&watched, &watched)] {
        if *key == watched {
            client.must_ok(&["WATCH", key]);
        }
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", script, "1", key]);
        client.must_queue(&["INCR", key]);
        client.must_queue(&["APPEND", second, ""]);
        client.must_reply("EXEC", Reply::array([0, 1, 1]));
    }
    client.must_int(&["EVAL", script, "2", &long, &other], 1);
    assert!(is_in_snapshot(), "the writes have come too late to prove anything");

    eventually(PATIENCE, "the slot has moved", || has_slot(&mut target, slot));
    client.must_reply(&["MGET", &one, &two, &watched], Reply::array(["1", "1", "1"]));
    client.must_int("DBSIZE", 56);
}

/// Writes a key at each of two nodes, by a weft that dies before it forgets the records.
fn leave_records(shards: &Shards) {
    let mut doomed = Weft::start(shards);
    let mut client = doomed.client();
    client.must_ok("MULTI");
    (0..2).for_each(|shard| drop(client.call(&["INCR", &shards.key_on(shard, "k")])));
    assert_eq!(client.call("EXEC"), Reply::Array(vec![Reply::Integer(1); 2]));
    doomed.process().kill();
}

#[test]
fn a_node_that_a_failover_replaces_during_a_count_does_not_count() {
    for flavor in Flavor::usual() {
        let mut shards = Shards::cluster(flavor, 2);
        let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        shards.announce(&wires);
        let replica = shards.replica_of(0, flavor);
        leave_records(&shards);
        let weft = Weft::setup(&shards).believing_its_map().set("upstream.reply_timeout_ms", 60_000).start();
        let (mut client, mut old, mut new) = (weft.client(), shards.servers()[0].client(), replica.client());
        client.must_int("DBSIZE", 2);
        wires[0].set(Way::Requests, Script::Keyspace.sha1(), Fault::Hold);
        client.send("DBSIZE");
        wires[0].must_spring();
        eventually(PATIENCE, "the replica has all keys", || new.call("DBSIZE") == old.call("DBSIZE"));
        new.must_ok("CLUSTER FAILOVER TAKEOVER");
        eventually(PATIENCE, "the primary steps down", || old.call("INFO replication").text().unwrap().contains("master_link_status:up"));
        wires[0].release();
        assert_eq!(client.receive(), Reply::Integer(2), "{flavor:?}");
    }
}

#[test]
fn a_count_waits_for_a_node_that_is_down_after_its_start() {
    for flavor in Flavor::usual() {
        let mut shards = Shards::cluster_with(flavor, 2, &["--appendonly", "yes"]);
        leave_records(&shards);
        let weft = Weft::start(&shards);
        shards.server(1).process().kill();
        shards.server(1).restart();
        let mut count = Reply::Nil;
        eventually(PATIENCE, "weft reaches the node", || {
            count = weft.client().call("DBSIZE");
            matches!(count, Reply::Integer(_))
        });
        assert_eq!(count, Reply::Integer(2), "{flavor:?}");
    }
}

#[test]
fn a_count_does_not_wait_for_a_node_that_serves_reads_while_it_is_down() {
    for flavor in Flavor::usual() {
        let shards = Shards::cluster_with(flavor, 2, &["--cluster-allow-reads-when-down", "yes"]);
        leave_records(&shards);
        for server in shards.servers() {
            server.client().must_ok("CLUSTER DELSLOTS 0");
        }
        let mut node = shards.servers()[0].client();
        eventually(PATIENCE, "the cluster is down", || node.call("CLUSTER INFO").text().unwrap().contains("cluster_state:fail"));
        let (weft, before) = (Weft::start(&shards), shards.servers()[0].calls("eval"));
        weft.client().must_int("DBSIZE", 2);
        let looks = shards.servers()[0].calls("eval") - before;
        assert!(looks <= 4, "{flavor:?}: {looks} looks");
    }
}
