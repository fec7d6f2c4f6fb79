//! The whole keyspace through weft: every key of every shard, and none of weft's internal keys.

mod coverage;
#[cfg(feature = "all-tests")]
mod cursors;
mod moves;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

fn names(reply: &Reply) -> Vec<String> {
    reply.items().expect("an array of names").iter().map(|name| name.text().expect("a name")).collect()
}

/// The keys from all pages of a SCAN with these options.
fn scan(client: &mut Client, options: &str) -> Vec<String> {
    let (mut found, mut cursor) = (Vec::new(), "0".to_owned());
    loop {
        let page = client.call(&format!("SCAN {cursor} {options}"));
        let [next, page] = page.items().expect("a cursor and names") else { panic!("{page:?}") };
        found.extend(names(page));
        cursor = next.text().expect("a cursor");
        assert!(cursor.bytes().all(|byte| byte.is_ascii_digit()), "{cursor}");
        if cursor == "0" {
            return found;
        }
    }
}

fn set(names: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    names.into_iter().collect()
}

#[test]
fn a_scan_returns_every_key_that_stays_while_others_come_and_go() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let staying = set((0..500).map(|number| format!("stays{number}")));
        for name in &staying {
            client.must_ok(&format!("SET {name} v"));
        }
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut other = weft.client();
                for number in (0..1_000).cycle().take_while(|_| !done.load(Ordering::Relaxed)) {
                    other.must_ok(&format!("SET comes{number} v"));
                    other.call(&format!("DEL comes{}", (number + 500) % 1_000));
                }
            });
            for _ in 0..5 {
                let found = set(scan(&mut client, "COUNT 7 MATCH stays*"));
                assert_eq!(found, staying);
            }
            done.store(true, Ordering::Relaxed);
        });
    }
}

#[test]
fn a_scan_takes_the_options_of_redis_and_refuses_what_redis_refuses() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for number in 0..20 {
        client.must_ok(&format!("SET s{number} v"));
        client.must_int(&format!("RPUSH l{number} v"), 1);
    }
    assert_eq!(set(scan(&mut client, "TYPE list")), set((0..20).map(|number| format!("l{number}"))));
    assert_eq!(set(scan(&mut client, "MATCH s1*")), set([1].into_iter().chain(10..20).map(|number| format!("s{number}"))));
    client.must_err("SCAN x", "ERR invalid cursor");
    client.must_err("SCAN 0 COUNT 0", "ERR syntax error");
    client.must_err("SCAN 0 NONSENSE", "ERR syntax error");
    client.must_reply("SCAN 16383 MATCH l0 COUNT 100", Reply::Array(vec!["0".into(), Reply::array(["l0"])]));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn counting_naming_and_choosing_see_all_shards_and_one_database() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Valkey, 3);
        let weft = Weft::start(&shards);
        for mut client in [weft.client(), weft.client_resp3()] {
            client.must_int("DBSIZE", 0);
            client.must_nil("RANDOMKEY");
            client.must_reply("KEYS *", Reply::Array(vec![]));
            let keys: BTreeSet<String> = set((0..3).map(|index| shards.key_on(index, "k")));
            for key in &keys {
                client.must_ok(&format!("SET {key} v"));
            }
            client.must_int("DBSIZE", 3);
            assert_eq!(set(names(&client.call("KEYS k*"))), keys);
            let mut chosen = BTreeSet::new();
            eventually(PATIENCE, "RANDOMKEY has named each key", || {
                chosen.insert(client.call("RANDOMKEY").text().expect("a name"));
                chosen == keys
            });
            if mode == Mode::Static {
                client.must_ok("SELECT 1");
                client.must_int("DBSIZE", 0);
                client.must_ok("SET other v");
                client.must_ok("SELECT 0");
                client.must_int("DBSIZE", 3);
                client.must_ok("FLUSHDB");
                client.must_ok("SELECT 1");
                client.must_int("DBSIZE", 1);
            }
            client.must_ok("FLUSHALL ASYNC");
            client.must_int("DBSIZE", 0);
            client.must_ok("FLUSHALL SYNC");
            client.must_err("FLUSHALL NONSENSE", "ERR syntax error");
        }
    }
}

#[test]
fn what_a_dead_proxy_left_decided_is_found_and_its_records_are_not() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let (here, there) = (shards.key_on(0, "k"), shards.key_on(1, "k"));
        let mut dying = Weft::setup(&shards).set("transactions.lease_ms", 300).env("WEFT_FAILPOINT", "before-commit").start();
        let mut client = dying.client();
        client.must_ok("MULTI");
        client.must_queue(&format!("INCR {here}"));
        client.must_queue(&format!("INCR {there}"));
        client.send("EXEC");
        client.must_be_closed();
        dying.process().must_exit();

        let weft = Weft::start(&shards);
        let mut client = weft.client();
        client.must_int("DBSIZE", 2);
        client.must_ok("SET mine v");
        client.must_int("DBSIZE", 3);
        let all = set([here, there, "mine".to_owned()]);
        assert_eq!(set(names(&client.call("KEYS *"))), all);
        assert_eq!(set(scan(&mut client, "COUNT 1000")), all);
        for _ in 0..20 {
            assert!(all.contains(&client.call("RANDOMKEY").text().unwrap()));
        }
        assert!(!shards.internal_keys().is_empty(), "its records were there all the time");
        client.must_err("GET __weft:x:k", "ERR keys that begin with '__weft:'");
    }
}

#[test]
fn a_large_database_is_counted_without_wefts_own_keys() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        // On a busy machine, filling a node blocks it for seconds. The other node must not take it for dead.
        shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG SET cluster-node-timeout 60000"));
        // Nor must weft, whose patience with a silent shard is half a lease.
        let weft = Weft::setup(&shards).set("transactions.lease_ms", 30_000).start();
        for server in shards.servers() {
            server.client().must_ok("DEBUG POPULATE 150000");
        }
        let mut client = weft.client();
        let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
        client.must_ok(&format!("MSET {} v", keys.join(" v ")));
        client.must_ok("MULTI");
        keys.iter().for_each(|key| client.must_queue(&format!("APPEND {key} v")));
        assert!(matches!(client.call("EXEC"), Reply::Array(_)));
        assert!(!shards.internal_keys().is_empty(), "the records are kept for a while");
        client.must_int("DBSIZE", 300_040);
        let info = client.call("INFO keyspace").text().unwrap();
        assert!(info.contains("db0:keys=300040,"), "{info}");
    }
}

#[test]
fn locks_without_a_record_are_not_counted() {
    for (mode, others) in Mode::ALL.into_iter().flat_map(|mode| [(mode, 0), (mode, 25_000)]) {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let (here, there) = (shards.key_on(0, "k"), shards.key_on(1, "k"));
        let mut dying = Weft::setup(&shards).set("transactions.lease_ms", 60_000).env("WEFT_FAILPOINT", "after-hold").start();
        shards.servers().iter().for_each(|server| server.client().must_ok(&format!("DEBUG POPULATE {others}")));
        let mut client = dying.client();
        client.must_int(&format!("SADD {there} a"), 1);
        client.send(&format!("SINTERSTORE {here} {there}"));
        client.must_be_closed();
        dying.process().must_exit();

        Weft::start(&shards).client().must_int("DBSIZE", 1 + 2 * others);
        assert!(!shards.internal_keys().is_empty(), "its locks were there all the time");
    }
}

#[test]
fn a_large_database_is_counted_when_locks_without_a_record_are_gone() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 60_000).start();
    let (mut client, mut shard) = (weft.client(), shards.servers()[0].client());
    shard.must_ok("DEBUG POPULATE 150000");
    shard.must_int("HSET __weft:s:k 1-1-1-1 9999999999999", 1);
    shard.must_int("SADD __weft:g 1-1-1-1", 1);
    shard.must_ok("CONFIG RESETSTAT");
    client.send("DBSIZE");
    eventually(PATIENCE, "weft has counted once", || shard.call("INFO commandstats").text().unwrap().contains("cmdstat_dbsize"));
    shard.call("DEL __weft:g __weft:s:k");
    assert_eq!(client.receive(), Reply::from(150_000));
}

#[test]
fn a_small_database_is_counted_where_keys_is_forbidden() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default -keys"));
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        client.must_ok(&format!("MSET {} v {} v", shards.key_on(0, "k"), shards.key_on(1, "k")));
        client.must_int("DBSIZE", 2);
    }
}

#[test]
fn a_transaction_may_ask_about_all_keys_but_not_drop_them() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let key = shards.key_on(1, "k");
    client.must_ok("MULTI");
    client.must_queue(&format!("SET {key} v"));
    client.must_queue("DBSIZE");
    client.must_queue("SCRIPT EXISTS x");
    client.must_reply("EXEC", Reply::Array(vec![Reply::ok(), 1.into(), Reply::Array(vec![0.into()])]));
    client.must_ok("MULTI");
    client.must_queue(&format!("SET {key} w"));
    client.must_err("FLUSHALL", "ERR 'flushall' inside a transaction is refused by weft");
    client.must_err("EXEC", "EXECABORT");
    client.must_bulk(&format!("GET {key}"), "v");
    client.must_err("SWAPDB 0 1", "ERR 'swapdb' is refused by weft");
    let cluster = Shards::start(Mode::Cluster, Flavor::main(), 3);
    Weft::start(&cluster).client().must_err("SWAPDB 0 1", "ERR SWAPDB is not allowed in cluster mode");
}

#[test]
fn a_transaction_drops_all_keys_if_it_names_none() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let keys = [0, 1].map(|index| shards.key_on(index, "k"));
    for flush in ["FLUSHDB", "FLUSHALL ASYNC"] {
        keys.iter().for_each(|key| client.must_ok(&format!("SET {key} v")));
        client.must_ok("MULTI");
        client.must_queue("SELECT 0");
        client.must_queue(flush);
        client.must_queue("DBSIZE");
        client.must_reply("EXEC", Reply::Array(vec![Reply::ok(), Reply::ok(), 0.into()]));
    }
    client.must_ok("MULTI");
    client.must_queue("FLUSHDB");
    client.must_err("SET k v", "ERR 'flushdb' inside a transaction is refused by weft");
    client.must_err("EXEC", "EXECABORT");
    client.must_ok("WATCH k");
    client.must_ok("MULTI");
    client.must_err("FLUSHDB", "ERR 'flushdb' inside a transaction is refused by weft");
    client.must_err("EXEC", "EXECABORT");
}

#[test]
fn databases_of_a_single_shard_change_places_when_nothing_is_prepared_in_any() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 200).set("transactions.lease_ms", 60_000).start();
    let (mut client, mut other) = (weft.client(), weft.client());
    client.must_ok("SET k zero");
    other.must_ok("SELECT 1");
    other.must_ok("SET k one");
    other.must_ok("WATCH k");
    client.must_ok("SWAPDB 0 1");
    client.must_bulk("GET k", "one");
    other.must_bulk("GET k", "zero");
    other.must_ok("MULTI");
    other.must_queue("SET k two");
    other.must_reply("EXEC", Reply::NilArray);
    client.must_err("SWAPDB 0 x", "ERR invalid second DB index");
    client.must_err("SWAPDB 0 16", "ERR DB index is out of range");
    client.must_err("SWAPDB 0 -1", "ERR DB index is out of range");
    client.must_ok("MULTI");
    client.must_err("SWAPDB 0 1", "ERR 'swapdb' inside a transaction is refused by weft");
    client.must_err("EXEC", "EXECABORT");
    // The lock set is in a database that does not take part in the swap.
    let mut shard = shards.servers()[0].client();
    shard.must_ok("SELECT 5");
    shard.must_int("SADD __weft:g 1-1-1-1", 1);
    client.must_err("SWAPDB 0 1", "LOCKWAIT");
    client.must_bulk("GET k", "one");
    shard.must_int("DEL __weft:g", 1);
    client.must_ok("SWAPDB 1 0");
    client.must_bulk("GET k", "zero");
    // Plain writes continue although other clients' watches are older than the swap.
    client.must_ok("SET k three");
    other.must_bulk("GET k", "one");
}

#[test]
fn a_shard_that_is_gone_is_an_error_and_not_a_smaller_keyspace() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_int("DBSIZE", 0);
    shards.server(1).process().kill();
    for command in ["DBSIZE", "KEYS *", "RANDOMKEY", "SCAN 1"] {
        client.must_err(command, "UNAVAILABLE");
    }
    client.must_err("FLUSHALL", "UNAVAILABLE a shard cannot be reached; other shards may have carried the command out");
    client.must_err("SCRIPT FLUSH", "UNAVAILABLE");
}

#[test]
fn one_scan_with_a_large_count_finds_a_few_keys() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let (weft, keys) = (Weft::start(&shards), [0, 2].map(|shard| shards.key_on(shard, "k")));
        let mut client = weft.client();
        keys.iter().for_each(|key| client.must_ok(&["SET", key, "v"]));
        client.must_reply("SCAN 0 MATCH k* count 1000", Reply::Array(vec!["0".into(), Reply::array(keys.iter().map(String::as_str))]));
    }
}
