//! Transactions over hundreds of slots of a cluster, whose coordinator dies. The total size of their records grows in proportion to the
//! transaction. A client that meets one record finishes all.

use weft_txn::Script;

use super::*;
use crate::support::{Fault, FaultProxy, Move, PATIENCE, Way, eventually};

const KEYS: usize = 400;

/// An MSET whose weft died at `failpoint`: its cluster, a surviving weft, and its keys.
fn abandoned(failpoint: &str) -> (Shards, Weft, Vec<String>) {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number}")).collect();
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", failpoint).start();
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} v")).collect();
    doomed.client().send(&format!("MSET {}", pairs.join(" ")));
    doomed.process().must_exit();
    let survivor = short_lease(&shards).start();
    (shards, survivor, keys)
}

/// The total length of all records.
fn record_bytes(shards: &Shards) -> i64 {
    let records = shards.internal_keys().into_iter().filter(|(_, name)| kind(name) == 't');
    let length = |(shard, name): (usize, String)| match shards.servers()[shard].client().call(&format!("STRLEN {name}")) {
        Reply::Integer(length) => length,
        other => panic!("{other:?}"),
    };
    records.map(length).sum()
}

#[test]
fn records_of_many_slots_name_few_others_and_lead_to_all() {
    let (shards, survivor, keys) = abandoned("before-commit");
    let bytes = record_bytes(&shards);
    // If each record named all others, there would be two thousand bytes for each key.
    assert!((1..KEYS as i64 * 300).contains(&bytes), "{bytes} bytes");
    survivor.client().must_bulk(&format!("GET {}", keys[0]), "v");
    eventually(PATIENCE, "what one key has led to is finished", || shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
    survivor.client().must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["v"; KEYS]));
}

#[test]
fn what_was_committed_in_one_of_many_slots_is_committed_in_all() {
    let (shards, survivor, keys) = abandoned("after-commit:1");
    survivor.client().must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["v"; KEYS]));
    must_have_no_locks(&shards);
}

#[test]
fn what_was_prepared_in_some_of_many_slots_is_applied_in_none() {
    let (_shards, survivor, keys) = abandoned("after-prepare:200");
    let mut client = survivor.client();
    // These records lead to anchors, which were never prepared and name no other participant. So the client that meets a record finishes
    // only that one.
    keys.iter().step_by(25).for_each(|key| client.must_int(&format!("INCR {key}"), 1));
}

/// A cluster behind proxies, a weft that asks it for its map only when a redirect tells it to, and keys in hundreds of slots, each of them
/// 1.
fn counters() -> (Shards, Vec<FaultProxy>, Weft, Vec<String>) {
    let mut shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let proxies: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&proxies);
    let weft = short_lease(&shards).believing_its_map().start();
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number}")).collect();
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} 1")).collect();
    let mut client = weft.client();
    client.must_ok(&format!("MSET {}", pairs.join(" ")));
    // This waits for the commits, which follow the reply.
    client.must_reply("GET k0", "1");
    (shards, proxies, weft, keys)
}

/// One of `keys` that is on shard `index`.
fn one_on<'a>(shards: &Shards, index: usize, keys: &'a [String]) -> &'a str {
    keys.iter().find(|key| shards.shard_of(key) == index).unwrap()
}

/// The steps of many slots travel together, without a word to the server of which slots they are.
#[test]
fn one_of_many_slots_that_has_moved_since_is_found() {
    let (shards, _proxies, weft, keys) = counters();
    let moving = Move::begin(&shards, one_on(&shards, 1, &keys), 1, 2);
    moving.move_keys();
    moving.finish();
    let mut client = weft.client();
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([2; KEYS]));
    must_have_no_locks(&shards);
}

#[test]
fn one_of_many_slots_that_begins_to_move_is_committed_once_when_it_has_moved() {
    let (shards, proxies, weft, keys) = counters();
    let (mut client, key) = (weft.client(), one_on(&shards, 1, &keys));
    proxies[1].set(Way::Requests, Script::Commits.sha1(), Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    proxies[1].must_spring();
    // The record and the locks are at the source, the key is at the target.
    let moving = Move::begin(&shards, key, 1, 2);
    moving.move_key(key);
    proxies[1].release();
    client.must_stay_silent(Duration::from_millis(200));
    moving.move_keys();
    moving.finish();
    assert_eq!(client.receive(), integers([2; KEYS]));
    client.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["2"; KEYS]));
    must_have_no_locks(&shards);
}

#[test]
fn many_slots_whose_commits_are_lost_are_committed_once() {
    let (shards, proxies, weft, keys) = counters();
    let mut client = weft.client();
    proxies[1].set(Way::Replies, "*32\r\n$12\r\ncommitted", Fault::Cut);
    send_transaction(&mut client, increments(&keys));
    proxies[1].must_spring();
    assert_eq!(client.receive(), integers([2; KEYS]));
    must_have_no_locks(&shards);
}

/// MULTI of increments of `keys` through `client`, whose values were `before`.
#[track_caller]
fn must_increment(client: &mut Client, keys: &[String], before: i64) {
    send_transaction(client, increments(keys));
    assert_eq!(client.receive(), integers(vec![before + 1; keys.len()]));
}

#[test]
fn many_slots_wait_for_the_lock_on_one_and_release_the_others_meanwhile() {
    let (shards, proxies, weft, keys) = counters();
    // Two of the keys are locked by a transaction whose commit is held back.
    let (locked, free) = ([one_on(&shards, 0, &keys).to_owned(), one_on(&shards, 1, &keys).to_owned()], one_on(&shards, 2, &keys));
    let other = Weft::setup(&shards).set("transactions.lease_ms", 60_000).start();
    proxies[0].set(Way::Requests, Script::Commit.sha1(), Fault::Hold);
    let mut owner = other.client();
    send_transaction(&mut owner, increments(&locked));
    proxies[0].must_spring();
    // The first attempt has prepared other slots by then. An abort of some of them is lost.
    proxies[2].set(Way::Requests, Script::Aborts.sha1(), Fault::Cut);
    let mut client = weft.client();
    send_transaction(&mut client, increments(&keys));
    proxies[2].must_spring();
    client.must_stay_silent(Duration::from_millis(100));
    proxies[0].release();
    assert_eq!(owner.receive(), integers([2, 2]));
    let reply = client.receive();
    let expected = keys.iter().map(|key| if locked.contains(key) { 3 } else { 2 });
    assert_eq!(reply, integers(expected));
    weft.client().must_int(&format!("INCR {free}"), 3);
    must_have_no_locks(&shards);
}

#[test]
fn transactions_of_two_wefts_over_the_same_many_slots_follow_each_other() {
    let (shards, _proxies, _weft, keys) = counters();
    let wefts = [(); 2].map(|()| Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 20_000).start());
    std::thread::scope(|scope| {
        for client in wefts.iter().chain(&wefts).map(Weft::client) {
            let keys = &keys;
            scope.spawn(move || {
                let mut client = client;
                for _ in 0..3 {
                    send_transaction(&mut client, increments(keys));
                    let reply = client.receive();
                    let values = reply.items().unwrap_or_else(|| panic!("{reply:?}"));
                    assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
                }
            });
        }
    });
    wefts[0].client().must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["13"; KEYS]));
    must_have_no_locks(&shards);
}

#[test]
fn shards_that_have_forgotten_the_scripts_get_them_again_for_many_slots() {
    let (shards, _proxies, weft, keys) = counters();
    let mut client = weft.client();
    must_increment(&mut client, &keys, 1);
    shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
    must_increment(&mut client, &keys, 2);
    must_have_no_locks(&shards);
}

#[test]
fn keys_in_many_slots_can_be_deleted_though_memory_is_full() {
    let (shards, _proxies, weft, keys) = counters();
    let limit = |bytes: u32| shards.servers().iter().for_each(|server| server.client().must_ok(&format!("CONFIG SET maxmemory {bytes}")));
    let mut client = weft.client();
    limit(1);
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} 2")).collect();
    let refused = client.call(&format!("MSET {}", pairs.join(" ")));
    assert!(matches!(&refused, Reply::Error(text) if text.starts_with("OOM ")), "{refused:?}");
    client.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["1"; KEYS]));
    client.must_int(&format!("DEL {}", keys.join(" ")), KEYS as i64);
    limit(0);
    must_have_no_locks(&shards);
}

#[test]
fn a_key_that_the_shards_deny_to_weft_stops_the_transaction_over_many_slots() {
    let (shards, _proxies, weft, keys) = counters();
    shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default resetkeys ~k* ~__weft:*"));
    let mut client = weft.client();
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} 2")).collect();
    let refused = client.call(&format!("MSET {} other 2", pairs.join(" ")));
    assert!(matches!(&refused, Reply::Error(text) if text.starts_with("NOPERM ")), "{refused:?}");
    client.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["1"; KEYS]));
    must_have_no_locks(&shards);
}

/// A script that increments `keys`, and answers the sum of their values.
fn script_over(keys: &[String]) -> Vec<String> {
    let text = "local sum = 0 for _, key in ipairs(KEYS) do sum = sum + redis.call('INCR', key) end return sum";
    [&["EVAL".to_owned(), text.to_owned(), keys.len().to_string()], keys].concat()
}

fn script_calls(shards: &Shards) -> usize {
    let calls = |stats: String| stats.split_once("cmdstat_evalsha:calls=")?.1.split(',').next()?.parse::<usize>().ok();
    shards.servers().iter().map(|server| calls(server.client().call("INFO commandstats").text().unwrap()).unwrap_or(0)).sum()
}

#[test]
fn many_slots_are_held_prepared_and_released_in_few_requests() {
    for flavor in Flavor::usual() {
        let shards = Shards::start(Mode::Cluster, flavor, 3);
        let weft = Weft::setup(&shards).set("transactions.lease_ms", 60_000).start();
        let (mut client, keys) = (weft.client(), Vec::from_iter((0..KEYS).map(|number| format!("{{k{number}}}n"))));
        assert_eq!(client.call(&script_over(&keys)[..]), Reply::Integer(KEYS as i64));
        client.must_int(&format!("BITOP AND all {}", keys.join(" ")), 1);
        client.must_reply("GET all", "1");
        eventually(PATIENCE, "only records are left", || shards.internal_keys().iter().all(|(_, name)| !"xsgh".contains(kind(name))));
        // Both commands also read each slot by a script.
        assert!(script_calls(&shards) < 2 * KEYS + KEYS / 2, "{}", script_calls(&shards));
    }
}

#[test]
fn a_script_starts_again_if_one_of_many_held_slots_was_taken_away() {
    for taken in ["x:", "g"] {
        let (shards, proxies, weft, keys) = counters();
        let (mut client, key) = (weft.client(), one_on(&shards, 1, &keys));
        proxies[1].set(Way::Requests, Script::PreparesFull.sha1(), Fault::Hold);
        client.send(&script_over(&keys)[..]);
        proxies[1].must_spring();
        // As if another weft had found the lease over, and its client had written the key.
        let (_, lock) = shards.internal_keys().into_iter().find(|(_, name)| name.ends_with(&format!("}}x:{key}"))).unwrap();
        let mut node = shards.servers()[1].client();
        node.must_int(&format!("DEL {}", if taken == "g" { lock.replace(&format!("x:{key}"), "g") } else { lock }), 1);
        node.must_int(&format!("INCRBY {key} 100"), 101);
        proxies[1].release();
        assert_eq!(client.receive(), Reply::Integer(2 * KEYS as i64 + 100), "{taken}");
        must_have_no_locks(&shards);
    }
}

#[test]
fn scripts_of_two_wefts_hold_many_slots_in_turn_though_one_has_moved() {
    let (shards, _proxies, _weft, keys) = counters();
    let wefts = [(); 2].map(|()| Weft::setup(&shards).believing_its_map().set("transactions.lock_wait_timeout_ms", 20_000).start());
    let moving = Move::begin(&shards, one_on(&shards, 1, &keys), 1, 2);
    moving.move_keys();
    moving.finish();
    let mut clients = Vec::from_iter(wefts.iter().chain(&wefts).map(Weft::client));
    clients.iter_mut().for_each(|client| client.send(&script_over(&keys)[..]));
    let sums = Vec::from_iter(clients.iter_mut().map(Client::receive));
    assert!((2..6).all(|value| sums.contains(&Reply::Integer(value * KEYS as i64))), "{sums:?}");
    must_have_no_locks(&shards);
}

#[test]
fn sets_in_many_slots_keep_their_replies_for_a_commit_that_is_sent_again() {
    let (_shards, proxies, weft, keys) = counters();
    let mut client = weft.client();
    proxies[1].set(Way::Requests, Script::Commits.sha1(), Fault::Hold);
    send_transaction(&mut client, keys.iter().map(|key| format!("SET {key} 2")));
    proxies[1].must_spring();
    proxies[1].set(Way::Replies, "$9\r\ncommitted\r\n", Fault::Cut);
    proxies[1].release();
    proxies[1].must_spring();
    assert_eq!(client.receive(), Reply::Array(vec![Reply::ok(); KEYS]));
    client.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(vec!["2"; KEYS]));
}
