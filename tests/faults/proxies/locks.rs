//! Plain commands that meet a lock. They wait for a live owner, and finish the transaction of a dead one. In both cases they keep their
//! order.

use weft_txn::{Script, TxnId};

use super::*;
use crate::support::{Fault, FaultProxy, PATIENCE, Server, Way, eventually};

/// Two keys on different shards, both locked by a transaction that increments them. Its commits are held on the wire.
struct Held {
    keys: Vec<String>,
    proxies: Vec<FaultProxy>,
    owner: Client,
    other: Weft,
    _first: Weft,
    shards: Shards,
}

impl Held {
    /// The owner stays alive, and its lease is long.
    fn start(change: impl FnOnce(Setup) -> Setup) -> Self {
        let shards = static_shards(2);
        let keys = keys(&shards, 2, "k");
        let proxies: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        let through = |setup: Setup, (server, proxy): (&Server, &FaultProxy)| setup.through(proxy, server);
        let first = shards.servers().iter().zip(&proxies).fold(Weft::setup(&shards).set("transactions.lease_ms", 60_000), through).start();
        let other = change(Weft::setup(&shards)).start();
        let mut owner = first.client();
        proxies.iter().for_each(|proxy| proxy.set(Way::Requests, Script::Commit.sha1(), Fault::Hold));
        send_transaction(&mut owner, increments(&keys));
        proxies.iter().for_each(FaultProxy::must_spring);
        Self { keys, proxies, owner, other, _first: first, shards }
    }

    fn release(&mut self) {
        self.proxies.iter().for_each(FaultProxy::release);
        assert_eq!(self.owner.receive(), integers([1, 1]));
    }
}

/// The reply to each command when it comes right after the transaction, which set `{a}` and `{b}` to 1.
const COMMANDS: &[(&str, &str)] = &[
    ("GET {a}", "$1\r\n1\r\n"),
    ("SET {a} x", "+OK\r\n"),
    ("INCR {b}", ":2\r\n"),
    ("STRLEN {b}", ":1\r\n"),
    ("GETDEL {a}", "$1\r\n1\r\n"),
    ("MGET {a} {b}", "*2\r\n$1\r\n1\r\n$1\r\n1\r\n"),
    ("MGET {a} {a}", "*2\r\n$1\r\n1\r\n$1\r\n1\r\n"),
    ("EXISTS {a} {b}", ":2\r\n"),
    ("MSET {a} x {b} y", "+OK\r\n"),
    ("MSETNX {a} x {b} y", ":0\r\n"),
    ("DEL {a} {b}", ":2\r\n"),
    ("WATCH {a} {b}", "+OK\r\n"),
    ("LPOP {a} 1", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
    ("OBJECT ENCODING {a}", "$3\r\nint\r\n"),
];

#[test]
fn every_command_waits_for_a_live_owner_and_comes_after_it() {
    for (command, reply) in COMMANDS {
        let mut held = Held::start(|setup| setup);
        let command = command.replace("{a}", &held.keys[0]).replace("{b}", &held.keys[1]);
        let mut client = held.other.client();
        client.send(&command);
        client.must_stay_silent(Duration::from_millis(60));
        held.release();
        client.must_receive(reply);
        must_have_no_locks(&held.shards);
    }
}

#[test]
fn every_command_settles_a_dead_owner_and_comes_after_it() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let other = short_lease(&shards).start();
        let left: Vec<_> = (0..COMMANDS.len())
            .map(|index| {
                let keys = keys(&shards, 2, &format!("{index}-"));
                let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
                send_transaction(&mut doomed.client(), increments(&keys));
                doomed.process().must_exit();
                keys
            })
            .collect();
        for ((command, reply), keys) in COMMANDS.iter().zip(left) {
            let command = command.replace("{a}", &keys[0]).replace("{b}", &keys[1]);
            let mut client = other.client();
            client.send(&command);
            client.must_receive(reply);
        }
    }
}

#[test]
fn a_pipeline_that_meets_a_lock_keeps_its_order() {
    let mut held = Held::start(|setup| setup);
    let free = held.shards.key_on(0, "free");
    let (a, b) = (held.keys[0].clone(), held.keys[1].clone());
    let mut client = held.other.client();
    client.send_raw(format!(
        "SET {free} 1\r\nINCR {a}\r\nGET {a}\r\nINCR {free}\r\nGET {free}\r\nMGET {a} {b}\r\nINCR {b}\r\nINCR {a}\r\nGET {b}\r\nDEL {a} {b}\r\nGET {a}\r\nPING\r\n"
    ));
    client.must_receive("+OK\r\n");
    client.must_stay_silent(Duration::from_millis(60));
    held.release();
    client.must_receive(":2\r\n$1\r\n2\r\n:2\r\n$1\r\n2\r\n*2\r\n$1\r\n2\r\n$1\r\n1\r\n:2\r\n:3\r\n$1\r\n2\r\n:2\r\n$-1\r\n+PONG\r\n");
}

#[test]
fn a_transaction_that_meets_a_lock_waits_and_is_applied_once() {
    let mut held = Held::start(|setup| setup);
    let mut client = held.other.client();
    send_transaction(&mut client, increments(&held.keys));
    client.must_stay_silent(Duration::from_millis(60));
    held.release();
    assert_eq!(client.receive(), integers([2, 2]));
    must_have_no_locks(&held.shards);
}

/// At one participant the watched key has changed, which ends the transaction. The other one meets a lock after that, and lets the transaction
/// share the watched key for a watch that is over.
#[test]
fn an_exec_that_a_changed_key_ends_gives_back_what_it_shares() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let (locked, changed) = (&shards.servers()[0], &shards.servers()[1]);
    let proxy = FaultProxy::start(locked.address());
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 60_000).through(&proxy, locked).start();
    let (mut client, mut other) = (weft.client(), weft.client());
    client.must_ok(&format!("WATCH {} {}", keys[0], keys[1]));
    other.must_ok(&format!("SET {} 5", keys[1]));
    let owner = "1-1-1-1";
    shards.lock(&keys[0], owner, 9_999_999_999_999);
    proxy.set(Way::Requests, Script::Prepare.head()[1], Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    proxy.must_spring();
    let executed = || changed.client().call("INFO commandstats").text().is_some_and(|stats| stats.contains("cmdstat_exec:"));
    eventually(PATIENCE, "the changed key has ended the transaction", executed);
    proxy.release();
    assert_eq!(client.receive(), Reply::NilArray);
    shards.unlock(&keys[0], owner);
    eventually(PATIENCE, "the transaction has no lock", || shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
}

/// One participant meets a lock. Only then does the other one answer that the watched key has changed, which is no lost watch.
#[test]
fn a_key_that_has_changed_behind_a_lock_is_not_counted_as_a_lost_watch() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let changed = &shards.servers()[1];
    let proxy = FaultProxy::start(changed.address());
    let weft = Weft::setup(&shards).through(&proxy, changed).start();
    let (mut client, mut other) = (weft.client(), weft.client());
    client.must_ok(&format!("WATCH {} {}", keys[0], keys[1]));
    other.must_ok(&format!("SET {} 5", keys[1]));
    let owner = "1-1-1-1";
    shards.lock(&keys[0], owner, 9_999_999_999_999);
    proxy.set(Way::Requests, Script::Prepare.head()[1], Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    proxy.must_spring();
    let mut says = |field: &str| other.call("INFO weft").text().is_some_and(|info| info.contains(field));
    eventually(PATIENCE, "the lock has ended the attempt", || says("txn_two_phase_aborted:1\r\n"));
    proxy.release();
    assert_eq!(client.receive(), Reply::NilArray);
    assert!(says("watches_lost:0\r\n"));
    shards.unlock(&keys[0], owner);
}

/// Clients that watch a key share it for a moment when they meet a lock. On a slow network that is most of the time. When the lock is gone,
/// they must not refuse each other for ever.
#[test]
fn clients_with_a_watch_do_not_wait_for_each_other_when_the_lock_is_gone() {
    let shards = static_shards(2);
    let (key, server, owner) = (shards.key_on(0, "k"), &shards.servers()[0], "1-1-1-1");
    let links = [(); 2].map(|()| FaultProxy::start(server.address()));
    let wefts = links.each_ref().map(|link| Weft::setup(&shards).through(link, server).start());
    let mut clients: Vec<Client> = (0..8).map(|number| wefts[number % wefts.len()].client()).collect();
    clients.iter_mut().for_each(|client| client.must_ok(&format!("WATCH {key}")));
    shards.lock(&key, owner, 9_999_999_999_999);
    for link in &links {
        link.mangle(|reply| {
            std::thread::sleep(Duration::from_millis(10));
            reply.to_vec()
        });
    }
    clients.iter_mut().for_each(|client| send_transaction(client, [format!("INCR {key}")]));
    let shares = || shards.internal_keys().iter().any(|(_, name)| kind(name) == 's');
    eventually(PATIENCE, "a client has met the lock", shares);
    shards.unlock(&key, owner);
    let replies: Vec<Reply> = clients.iter_mut().map(Client::receive).collect();
    let executed = replies.iter().filter(|reply| **reply == integers([1])).count();
    let broken = replies.iter().filter(|reply| **reply == Reply::NilArray).count();
    assert_eq!((executed, broken), (1, 7), "{replies:?}");
}

#[test]
fn a_lock_that_is_held_for_too_long_is_an_error_that_applied_nothing() {
    let held = Held::start(|setup| setup.set("transactions.lock_wait_timeout_ms", 150));
    let (a, b) = (&held.keys[0], &held.keys[1]);
    let before = held.shards.internal_keys();
    let mut client = held.other.client();
    for command in ["GET {a}", "SET {a} x", "MGET {a} {b}", "DEL {a} {b}", "LPOP {a} 1", "MSET {a} x {b} y"] {
        client.must_err(&command.replace("{a}", a).replace("{b}", b), "LOCKWAIT");
    }
    send_transaction(&mut client, increments(&held.keys));
    assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("LOCKWAIT")));
    client.must_reply("PING", Reply::Simple("PONG".to_owned()));
    assert_eq!(held.shards.internal_keys(), before);
    let mut held = held;
    held.release();
    for key in &held.keys {
        held.other.client().must_bulk(&format!("GET {key}"), "1");
    }
}

#[test]
fn a_flush_of_all_databases_waits_for_a_prepared_transaction() {
    let mut held = Held::start(|setup| setup);
    let mut client = held.other.client();
    client.send("FLUSHALL");
    client.must_stay_silent(Duration::from_millis(100));
    held.release();
    assert_eq!(client.receive(), Reply::ok());
    client.must_int("DBSIZE", 0);
}

#[test]
fn a_lock_that_cannot_be_resolved_is_an_error_in_time() {
    let mut shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut doomed.client(), increments(&keys));
    doomed.process().must_exit();
    let other = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 1000).start();
    let mut client = other.client();
    shards.server(1).process().pause();
    let start = std::time::Instant::now();
    client.must_err(&format!("GET {}", keys[0]), "LOCKWAIT");
    assert!(start.elapsed() < Duration::from_secs(4), "{:?}", start.elapsed());
    // When the shard is back, the next client finds the transaction and finishes it.
    shards.server(1).process().resume();
    client.must_bulk(&format!("GET {}", keys[0]), "1");
    client.must_bulk(&format!("GET {}", keys[1]), "1");
    must_have_no_locks(&shards);
}

#[test]
fn readers_pass_a_shared_lock_and_writers_do_not() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let mut doomed = Weft::setup(&shards).set("transactions.lease_ms", 2_000).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut doomed.client(), [format!("GET {}", keys[0]), format!("INCR {}", keys[1])]);
    doomed.process().must_exit();
    assert_eq!(left(&shards, &[]), [(0, 's'), (0, 't'), (1, 't'), (1, 'x')]);
    let other = Weft::start(&shards);
    let mut client = other.client();
    client.must_nil(&format!("GET {}", keys[0]));
    assert_eq!(left(&shards, &[]), [(0, 's'), (0, 't'), (1, 't'), (1, 'x')], "the reader did not wait");
    client.must_ok(&format!("SET {} x", keys[0]));
    client.must_bulk(&format!("GET {}", keys[1]), "1");
    must_have_no_locks(&shards);
}

/// Requests of other proxies pause for up to 8 ms between their polls, and must find the first key free.
#[test]
fn a_hold_that_has_waited_in_vain_leaves_its_keys_free_before_it_begins_again() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 1_000).set("transactions.lock_wait_timeout_ms", 60_000).start();
    let mut client = weft.client();
    client.must_ok(&format!("SET {} 1", keys[0]));
    shards.lock(&keys[1], "1-1-1-1", 9_999_999_999_999);
    client.send(&format!("RENAME {} {}", keys[0], keys[1]));
    let mut shard = shards.servers()[0].client();
    let mut starts_ms: Vec<u64> = Vec::new();
    eventually(PATIENCE, "four attempts have locked the first key", || {
        let lock = shard.call(&format!("GET {}", shards.lock_of(&keys[0]))).text().unwrap_or_default();
        if let Some((owner, _)) = lock.split_once(' ') {
            starts_ms.push(owner.parse::<TxnId>().unwrap().start_ms);
            starts_ms.dedup();
        }
        starts_ms.len() == 4
    });
    // The first attempt may be the parallel one. Each other one waits for half a lease.
    assert!(starts_ms[1..].windows(2).all(|pair| pair[1] >= pair[0] + 500 + 16), "{starts_ms:?}");
    shards.unlock(&keys[1], "1-1-1-1");
    client.must_receive("+OK\r\n");
}
