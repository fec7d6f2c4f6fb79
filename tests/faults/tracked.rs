//! Reads in a cluster without a lock check of their own: they still meet every lock, however it comes to their node.

use super::moves::Move;
use super::*;
use crate::support::{Fault, FaultProxy, PATIENCE, Way, encode, eventually};

const FLAVORS: [Flavor; 3] = [Flavor::Redis, Flavor::Redis8, Flavor::Valkey];
const OWNER: &str = "1-1-1-1";
const FOR_EVER: u64 = 9_999_999_999_999;

/// A weft that tracks from the first read on, and a key of the first node.
fn start(shards: &Shards) -> (Weft, Client, String) {
    let setup = Weft::setup(shards).believing_its_map().set("workers", 1).set("upstream.track_locks_from", 1);
    let weft = setup.set("transactions.lock_wait_timeout_ms", 500).start();
    let (client, key) = (weft.client(), shards.key_on(0, "k"));
    (weft, client, key)
}

/// The sum of the numbers after `name` in the first node's INFO.
fn counted(shards: &Shards, name: &str) -> usize {
    let info = shards.servers()[0].client().call("INFO all").text().unwrap();
    info.lines().filter_map(|line| line.strip_prefix(name)?.split(',').next()?.parse::<usize>().ok()).sum()
}

#[track_caller]
fn must_become_unchecked(shards: &Shards, client: &mut Client, key: &str) {
    eventually(PATIENCE, "a read goes without a check", || {
        let before = counted(shards, "cmdstat_exists:calls=");
        client.call(&["STRLEN", key]) == Reply::Integer(0) && counted(shards, "cmdstat_exists:calls=") == before
    });
}

fn behind_wires() -> (Shards, Vec<FaultProxy>) {
    let mut shards = Shards::cluster(Flavor::Redis, 2);
    let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&wires);
    (shards, wires)
}

#[test]
fn a_read_meets_a_lock_also_after_its_node_has_stopped_tracking() {
    for flavor in FLAVORS {
        let shards = Shards::cluster(flavor, 2);
        let (_weft, mut client, key) = start(&shards);
        for event in ["PING", "FLUSHALL", "CLIENT KILL TYPE normal"] {
            must_become_unchecked(&shards, &mut client, &key);
            shards.servers()[0].client().call(event);
            shards.lock(&key, OWNER, FOR_EVER);
            client.must_err(&["GET", &key], "LOCKWAIT");
            shards.unlock(&key, OWNER);
        }
    }
}

#[test]
fn a_read_meets_a_lock_whose_report_is_still_on_the_wire() {
    let (shards, wires) = behind_wires();
    let (_weft, mut client, key) = start(&shards);
    must_become_unchecked(&shards, &mut client, &key);
    wires[0].set(Way::Replies, "invalidate", Fault::Hold);
    shards.lock(&key, OWNER, FOR_EVER);
    wires[0].must_spring();
    client.send(&["LLEN", &key]);
    eventually(PATIENCE, "the node has answered", || counted(&shards, "cmdstat_llen:calls=") == 1);
    wires[0].release();
    assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("LOCKWAIT")));
}

#[test]
fn a_read_meets_a_lock_that_its_slot_has_brought_back_from_another_node() {
    for (flavor, in_one_piece) in [(Flavor::Redis, false), (Flavor::Redis8, false), (Flavor::Valkey, false), (Flavor::Valkey, true)] {
        let shards = Shards::cluster(flavor, 2);
        let (_weft, mut client, key) = start(&shards);
        let (slot, node) = (weft_redis::slot::Slot::of(key.as_bytes()), |index: usize| shards.servers()[index].client());
        let move_slot = |source, target| {
            if in_one_piece {
                let id = node(target).call("CLUSTER MYID").text().unwrap();
                node(source).must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"));
            } else {
                let moving = Move::begin(&shards, &key, source, target);
                moving.move_keys();
                moving.finish();
            }
            let has_it = |index| node(index).call(&["STRLEN", &key]) == Reply::Integer(0);
            eventually(PATIENCE, "the slot has moved", || has_it(target) && !has_it(source));
        };
        must_become_unchecked(&shards, &mut client, &key);
        move_slot(0, 1);
        node(1).must_int(&[&b"SADD"[..], &weft_txn::gate::of_slot(slot), OWNER.as_bytes()], 1);
        node(1).must_ok(&["SET", &shards.lock_of(&key), &format!("{OWNER} {FOR_EVER}")]);
        move_slot(1, 0);
        client.must_err(&["GET", &key], "LOCKWAIT");
    }
}

#[test]
fn later_commands_of_a_pipeline_do_not_overtake_a_read() {
    let (shards, wires) = behind_wires();
    let (weft, mut client, key) = start(&shards);
    must_become_unchecked(&shards, &mut client, &key);
    for (later, count) in [(format!("SMEMBERS {key}"), 0), (format!("SADD {key} a"), 0), (format!("DEL {key}"), 1)] {
        let calls = format!("cmdstat_{}:calls=", later.split(' ').next().unwrap().to_lowercase());
        let before = counted(&shards, &calls);
        wires[0].set(Way::Requests, "SCARD", Fault::Hold);
        client.send_raw([encode(&["SCARD", &key]), encode(&later)].concat());
        wires[0].must_spring();
        // This passes on the connection that the later command would have taken.
        weft.client().must_ok(&["SET", &shards.key_on(0, "other"), "1"]);
        assert_eq!(counted(&shards, &calls), before, "{later}");
        wires[0].release();
        assert_eq!(client.receive(), Reply::Integer(count));
        client.receive();
    }
}

#[test]
fn replies_are_the_nodes_own_in_both_protocols() {
    const READS: &str = "GET K;GETRANGE K 0 1;STRLEN K;GETBIT K 1;BITCOUNT K;EXISTS K K;TYPE K;TTL K;PTTL K;HGET K a;HGET K b;HEXISTS K a;\
        HLEN K;HKEYS K;HVALS K;LINDEX K 0;LINDEX K 9;LLEN K;LRANGE K 0 -1;SCARD K;SISMEMBER K a;SMISMEMBER K a b;ZCARD K;ZCOUNT K 0 9;\
        XLEN K;HGETALL K;ZSCORE K a;MGET K K;SMEMBERS K";
    for flavor in FLAVORS {
        let shards = Shards::cluster(flavor, 2);
        let ((weft, mut client, key), node) = (start(&shards), &shards.servers()[0]);
        must_become_unchecked(&shards, &mut client, &key);
        for fill in ["DEL K", "SET K abc", "HSET K a 1", "RPUSH K a", "SADD K a", "ZADD K 1.5 a", "XADD K 1 a 1"] {
            let on_key = |command: &str| command.replace(" K", &format!(" {key}"));
            ["DEL K", fill].into_iter().for_each(|command| drop(client.call(&on_key(command))));
            for mut pair in [[weft.client(), node.client()], [weft.client_resp3(), Client::connect_resp3(node.address())]] {
                for read in READS.split(';') {
                    pair.iter_mut().for_each(|client| client.send(&on_key(read)));
                    assert_eq!(pair[0].receive_frame(), pair[1].receive_frame(), "{flavor:?}: {fill}; {read}");
                }
            }
        }
    }
}

#[test]
fn a_node_that_refuses_to_track_gets_a_check_with_each_read() {
    let shards = Shards::cluster(Flavor::Redis, 2);
    let (_weft, mut client, key) = start(&shards);
    // weft would not ask a node that lacked the right at its start.
    shards.servers()[0].client().must_ok("ACL SETUSER default -client|tracking");
    client.must_nil(&["GET", &key]);
    eventually(PATIENCE, "the node was asked", || counted(&shards, "cmdstat_client|caching:calls=") > 0);
    shards.lock(&key, OWNER, FOR_EVER);
    client.must_err(&["GET", &key], "LOCKWAIT");
}

#[test]
fn one_long_pipeline_makes_a_node_track_its_slots_and_short_ones_do_not() {
    let shards = Shards::cluster(Flavor::Redis, 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let reads: Vec<Vec<u8>> = (0..2_000).map(|number| encode(&["STRLEN", &shards.key_on(0, &format!("k{number}:"))])).collect();
    let mut send = |pipeline: &[Vec<u8>]| {
        client.send_raw(pipeline.concat());
        pipeline.iter().for_each(|_| assert_eq!(client.receive(), Reply::Integer(0)));
    };
    reads.chunks(16).for_each(&mut send);
    assert_eq!(counted(&shards, "tracking_clients:"), 0);
    send(&reads);
    eventually(PATIENCE, "most slots are tracked", || counted(&shards, "tracking_total_keys:") > 1_000);
}

#[test]
fn a_read_behind_a_checked_one_keeps_its_place_and_its_protocol() {
    let shards = Shards::cluster(Flavor::Redis, 2);
    let (_weft, mut client, key) = start(&shards);
    must_become_unchecked(&shards, &mut client, &key);
    client.send_raw([encode(&["HGETALL", &key]), encode(&["GET", &key])].concat());
    client.must_receive("*0\r\n$-1\r\n");
}

#[test]
fn reads_of_slots_with_locks_share_the_connection_of_the_others() {
    let shards = Shards::cluster(Flavor::Redis, 2);
    let (weft, mut client, key) = start(&shards);
    must_become_unchecked(&shards, &mut client, &key);
    let (locked, beside) = (shards.key_on(0, "locked"), |key: &str| format!("{{{key}}}beside"));
    shards.lock(&locked, OWNER, FOR_EVER);
    client.send(&["HGET", &beside(&locked), "a"]);
    client.must_receive("$-1\r\n");
    let clients = shards.servers()[0].client().call("CLIENT LIST").text().unwrap();
    assert!(clients.lines().any(|line| line.contains(" flags=t ") && line.contains(" cmd=hget ")), "{clients}");
    let mut newer = weft.client_resp3();
    newer.send(&["GET", &beside(&locked)]);
    newer.must_receive("_\r\n");
    client.must_err(&["GET", &locked], "LOCKWAIT");
}
