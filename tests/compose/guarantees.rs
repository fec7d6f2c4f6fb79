//! Clients of two wefts see one Redis: WATCH, flushes, blocking commands, streams, scripts, the keyspace, events and full memory.

use std::collections::BTreeSet;

use super::{Node, clients, keys, must_count, says, send_increments};
use crate::support::{PATIENCE, Reply, eventually};

#[test]
#[ignore = "make test-compose"]
fn exec_answers_nil_only_after_a_write_to_a_watched_key() {
    let ([mut one, mut other], watched, counters) = (clients(), keys("watched").join(" "), keys("watching"));
    for (count, key) in (1..).zip(watched.split(' ')) {
        one.must_ok(&format!("WATCH {watched}"));
        other.must_int(&format!("EXISTS {watched}"), count - 1);
        must_count(&mut other, &counters, 2 * count - 1);
        must_count(&mut one, &counters, 2 * count);

        one.must_ok(&format!("WATCH {watched}"));
        other.must_ok(&["SET", key, "written"]);
        send_increments(&mut one, &counters);
        assert_eq!(one.receive(), Reply::NilArray);
    }
}

#[test]
#[ignore = "make test-compose"]
fn a_flush_takes_all_of_a_transaction_or_nothing() {
    let ([mut one, mut other], keys) = (clients(), keys("flushed"));
    for _ in 0..3 {
        one.must_ok(&format!("MSET {} 5", keys.join(" 5 ")));
        send_increments(&mut one, &keys);
        other.must_ok("FLUSHDB");
        let seen = (one.receive(), other.call(&format!("EXISTS {}", keys.join(" "))));
        assert!([(Reply::array([6; 3]), 0.into()), (Reply::array([1; 3]), 3.into())].contains(&seen), "{seen:?}");
    }
}

#[test]
#[ignore = "make test-compose"]
fn a_blocked_client_is_served_from_its_first_key() {
    let ([mut one, mut other], [x, y, z]) = (clients(), keys("queue"));
    one.must_reply(&format!("BLPOP {x} {y} {z} 0.05"), Reply::NilArray);
    one.send(&format!("BLPOP {x} {y} {z} 0"));
    other.must_ok("MULTI");
    other.must_queue(&format!("RPUSH {y} first"));
    other.must_queue(&format!("RPUSH {z} second"));
    other.must_reply("EXEC", Reply::array([1, 1]));
    assert_eq!(one.receive(), Reply::array([y.as_str(), "first"]));
    other.must_int(&format!("EXISTS {x} {y} {z}"), 1);
}

#[test]
#[ignore = "make test-compose"]
fn a_group_gets_each_entry_once_while_a_script_of_the_other_weft_adds_them() {
    let ([mut one, mut other], [stream, counter, _]) = (clients(), keys("stream"));
    one.must_ok(&format!("XGROUP CREATE {stream} group $ MKSTREAM"));
    let script = "return redis.call('XADD', KEYS[1], redis.call('INCR', KEYS[2]) .. '-0', 'field', 'value')";
    let sha = one.call(&["SCRIPT", "LOAD", script]).text().unwrap();
    (1..=30).for_each(|_| other.send(&format!("EVALSHA {sha} 2 {stream} {counter}")));
    for id in (1..=30).map(|number| format!("{number}-0")) {
        let entries = Reply::array([Reply::array([id.as_str().into(), Reply::array(["field", "value"])])]);
        let read = Reply::array([Reply::array([stream.as_str().into(), entries])]);
        one.must_reply(&format!("XREADGROUP GROUP group me COUNT 1 BLOCK 0 STREAMS {stream} >"), read);
        one.must_int(&format!("XACK {stream} group {id}"), 1);
        assert_eq!(other.receive(), id.as_str().into());
    }
    one.must_reply(&format!("XPENDING {stream} group - + 10"), Reply::Array(Vec::new()));
}

#[test]
#[ignore = "make test-compose"]
fn the_keys_of_a_large_write_are_found_once_although_replicas_have_them() {
    let [mut one, mut other] = clients();
    let names: Vec<String> = (0..500).map(|number| format!("many:{number:03}")).collect();
    one.must_ok("FLUSHDB");
    one.must_ok(&format!("MSET {} 1", names.join(" 1 ")));
    other.must_int("DBSIZE", 500);
    let mut listed = texts(&other.call("KEYS *"));
    listed.sort();
    assert_eq!(listed, names);
    let (mut scanned, mut cursor) = (BTreeSet::new(), None);
    while cursor.as_deref() != Some("0") {
        let reply = other.call(&["SCAN", cursor.as_deref().unwrap_or("0"), "COUNT", "100"]);
        let page = reply.items().unwrap();
        cursor = page[0].text();
        scanned.extend(texts(&page[1]));
    }
    assert_eq!(Vec::from_iter(scanned), names);
}

#[test]
#[ignore = "make test-compose"]
fn key_events_of_all_shards_reach_a_subscriber() {
    let ([mut one, mut other], channel) = (clients(), "__keyevent@0__:lpush");
    other.must_ok("CONFIG SET notify-keyspace-events El");
    one.must_reply(&["SUBSCRIBE", channel], Reply::array(["subscribe".into(), channel.into(), Reply::Integer(1)]));
    for key in keys("event") {
        other.must_int(&["LPUSH", &key, "x"], 1);
        assert_eq!(one.receive(), Reply::array(["message", channel, &key]));
    }
    other.must_ok(&["CONFIG", "SET", "notify-keyspace-events", ""]);
}

#[test]
#[ignore = "make test-compose"]
fn a_full_shard_refuses_a_whole_write_and_lets_keys_be_deleted() {
    let ([mut one, mut other], keys, [mut full, _]) = (clients(), keys("full"), Node::pair(1));
    must_count(&mut one, &keys, 1);
    eventually(PATIENCE, "the shard has its part", || says(&mut full.client, &format!("GET {}", keys[1]), "1"));
    full.client.must_ok("CONFIG SET maxmemory 1");
    one.must_err(&format!("MSET {} 2", keys.join(" 2 ")), "OOM");
    other.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(["1"; 3]));
    other.must_int(&format!("DEL {}", keys.join(" ")), 3);
    full.client.must_ok("CONFIG SET maxmemory 0");
}

fn texts(reply: &Reply) -> Vec<String> {
    reply.items().unwrap().iter().filter_map(Reply::text).collect()
}
