//! Failovers and restarts that really lose writes, while 32 clients make transfers through two wefts. Each transfer has keys of its own, so
//! the shards show afterwards which parts of it they have.
//!
//! `WEFT_FAILOVERS=n` repeats each failover so often.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use super::semi_sync::{counted, torn_keys};
use super::*;
use crate::support::{Lagging, PATIENCE, Server, earlier, eventually};

/// A transaction that writes a new key at the first shard, and one at another.
struct Transfer {
    keys: [String; 2],
    reply: Reply,
}

/// What has become of the transfers.
#[derive(Debug, Default)]
struct Damage {
    /// The keys of those that only one shard has.
    torn: Vec<[String; 2]>,
    /// Those that were acknowledged, and that no shard has.
    lost: usize,
}

/// Runs transfers until `fault` has returned and the first shard serves again. `write` makes a command of a key. `fault` gets a
/// function that waits for some more transfers.
fn transfers(wefts: &[Weft; 2], tags: &[String], write: fn(&str) -> String, fault: impl FnOnce(&dyn Fn())) -> Vec<Transfer> {
    let (is_over, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    let run = |number: usize| {
        let (mut client, mut transfers) = (wefts[number % 2].client(), Vec::new());
        while !is_over.load(Relaxed) {
            let keys = [0, 1 + number % 2].map(|shard| format!("{{{}}}{number}:{}", tags[shard], transfers.len()));
            send_transaction(&mut client, keys.iter().map(|key| write(key)));
            let reply = client.receive();
            match reply {
                Reply::Array(_) => drop(done.fetch_add(1, Relaxed)),
                // As a client would, before its next try.
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
            transfers.push(Transfer { keys, reply });
        }
        transfers
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..32).map(|number| scope.spawn(move || run(number))).collect();
        let faulted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let go_on = || {
                let before = done.load(Relaxed);
                eventually(2 * PATIENCE, "transfers run", || done.load(Relaxed) > before + 100);
            };
            go_on();
            go_on();
            fault(&go_on);
            go_on();
        }));
        is_over.store(true, Relaxed);
        faulted.unwrap();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

/// What the three `primaries` have of `transfers`. No part may be applied twice.
fn damage(primaries: [&Server; 3], transfers: &[Transfer]) -> Damage {
    let mut present = HashSet::new();
    for mut client in primaries.map(Server::client) {
        let keys: Vec<String> = client.call("KEYS {*").items().unwrap().iter().filter_map(Reply::text).collect();
        for keys in keys.chunks(500) {
            keys.iter().for_each(|key| client.send(&format!("GET {key}")));
            keys.iter().for_each(|key| assert_eq!(client.receive(), Reply::from("1"), "{key}"));
        }
        present.extend(keys);
    }
    let mut damage = Damage::default();
    for Transfer { keys, reply } in transfers {
        let has = keys.each_ref().map(|key| present.contains(key));
        let may_have = |text: &str| ["TXNUNKNOWN", "TXNPENDING", "TXNTORN"].iter().any(|code| text.starts_with(code));
        assert!(has == [false; 2] || !matches!(reply, Reply::Error(text) if !may_have(text)), "{keys:?} after {reply:?}");
        damage.lost += usize::from(has == [false; 2] && matches!(reply, Reply::Array(_)));
        damage.torn.extend((has[0] != has[1]).then(|| keys.clone()));
    }
    damage
}

fn increment(key: &str) -> String {
    format!("INCR {key}")
}

fn set(key: &str) -> String {
    format!("SET {key} 1")
}

/// What happens to the primary that is replaced.
#[derive(Clone, Copy, PartialEq)]
enum Primary {
    Dies,
    Freezes,
    /// It freezes, and goes on when its replica has been promoted.
    Wakes,
    /// It serves throughout: an operator asks for the failover.
    Lives,
}

/// Transfers during a failover of the first shard, whose replica is `lag_ms` behind. `judge` gets the wefts and a look at the damage.
fn fail_over(
    mode: Mode,
    (lag_ms, primary): (u64, Primary),
    wait: &str,
    write: fn(&str) -> String,
    judge: fn(&[Weft; 2], &dyn Fn() -> Damage),
) {
    for _ in 0..std::env::var("WEFT_FAILOVERS").map_or(1, |count| count.parse().unwrap()) {
        let mut servers = Lagging::start(mode, Flavor::main());
        let setup = if wait == "default" { servers.setup() } else { servers.setup().set("transactions.wait_replicas", wait) };
        let (wefts, tags) = ([setup.clone().start(), setup.start()], keys(&servers.shards, 3, "t"));
        servers.lag.set(Duration::from_millis(lag_ms));
        let transfers = transfers(&wefts, &tags, write, |go_on| {
            if wait == "0" {
                // So something is lost, however slow the machine is.
                servers.lag.set(Duration::from_secs(600));
                go_on();
            }
            match primary {
                Primary::Lives => return servers.switch_over(),
                Primary::Dies => servers.primary().kill(),
                Primary::Freezes | Primary::Wakes => {
                    servers.primary().pause();
                    // What a frozen machine has not sent stays there.
                    servers.lag.set(Duration::from_secs(600));
                }
            }
            servers.fail_over();
            if primary == Primary::Wakes {
                servers.primary().resume();
            }
        });
        judge(&wefts, &|| damage([&servers.replica, &servers.shards.servers()[1], &servers.shards.servers()[2]], &transfers));
    }
}

fn sum(wefts: &[Weft; 2], name: &str) -> u64 {
    wefts.iter().map(|weft| counted(weft, name)).sum()
}

/// Nothing is lost, and nothing had to be applied again.
fn must_be_whole(wefts: &[Weft; 2], damage: &dyn Fn() -> Damage) {
    // A part that the replica has only as prepared is committed when its lease has ended.
    eventually(PATIENCE, "every transfer is whole", || matches!(damage(), Damage { torn, lost: 0 } if torn.is_empty()));
    assert_eq!([sum(wefts, "txn_torn"), sum(wefts, "txn_reapplied")], [0, 0]);
}

fn must_be_repaired(wefts: &[Weft; 2], damage: &dyn Fn() -> Damage) {
    eventually(PATIENCE, "every transfer is whole", || damage().torn.is_empty());
    assert!(sum(wefts, "txn_reapplied") > 0);
    assert_eq!(sum(wefts, "txn_torn"), 0);
}

/// The listed keys are exactly those of the torn transfers. Transfers that committed as a group are one transaction.
fn must_be_reported(wefts: &[Weft; 2], damage: &dyn Fn() -> Damage) {
    eventually(PATIENCE, "every torn transfer is listed and counted", || {
        let (torn, listed) = (damage().torn, torn_keys(&wefts[0]));
        let torn: HashSet<&String> = torn.iter().flatten().collect();
        !torn.is_empty() && torn == listed.iter().flatten().collect() && sum(wefts, "txn_torn") == listed.len() as u64
    });
}

#[test]
fn by_default_a_killed_node_tears_nothing() {
    [50, 2].into_iter().for_each(|lag_ms| fail_over(Mode::Cluster, (lag_ms, Primary::Dies), "default", set, must_be_whole));
}

#[test]
fn by_default_a_frozen_node_tears_nothing() {
    fail_over(Mode::Cluster, (50, Primary::Freezes), "default", increment, must_be_whole);
}

#[test]
fn by_default_a_killed_primary_of_sentinels_tears_nothing() {
    fail_over(Mode::Static, (50, Primary::Dies), "default", increment, must_be_whole);
}

#[test]
fn by_default_a_frozen_primary_of_sentinels_tears_nothing() {
    fail_over(Mode::Static, (50, Primary::Freezes), "default", set, must_be_whole);
}

#[test]
fn by_default_a_primary_that_wakes_after_its_failover_tears_nothing() {
    Mode::ALL.into_iter().for_each(|mode| fail_over(mode, (2, Primary::Wakes), "default", set, must_be_whole));
}

#[test]
fn by_default_a_primary_that_serves_during_its_failover_tears_nothing() {
    fail_over(Mode::Static, (2, Primary::Lives), "default", set, must_be_whole);
}

#[test]
fn without_waiting_lost_increments_are_applied_again() {
    Mode::ALL.into_iter().for_each(|mode| fail_over(mode, (50, Primary::Dies), "0", increment, must_be_repaired));
}

#[test]
fn without_waiting_other_lost_parts_are_listed() {
    Mode::ALL.into_iter().for_each(|mode| fail_over(mode, (50, Primary::Dies), "0", set, must_be_reported));
}

/// The first shard restarts without the end of its append-only file.
fn restart_from_an_older_file(mode: Mode, write: fn(&str) -> String, judge: fn(&[Weft; 2], &dyn Fn() -> Damage)) {
    let mut shards = Shards::start_with(mode, Flavor::main(), 3, &["--appendonly", "yes"]);
    let (wefts, tags) = ([Weft::start(&shards), Weft::start(&shards)], keys(&shards, 3, "t"));
    let folder = shards.servers()[0].client().call("CONFIG GET dir").items().unwrap()[1].text().unwrap();
    let transfers = transfers(&wefts, &tags, write, |_| {
        shards.server(0).process().kill();
        let file = std::fs::File::options().write(true).open(format!("{folder}/appendonlydir/appendonly.aof.1.incr.aof")).unwrap();
        // Some fifty transfers.
        file.set_len(file.metadata().unwrap().len() - 20_000).unwrap();
        shards.server(0).restart();
    });
    judge(&wefts, &|| damage([0, 1, 2].map(|index| &shards.servers()[index]), &transfers));
}

#[test]
fn increments_that_a_restart_has_lost_are_applied_again() {
    Mode::ALL.into_iter().for_each(|mode| restart_from_an_older_file(mode, increment, must_be_repaired));
}

#[test]
fn other_parts_that_a_restart_has_lost_are_listed() {
    Mode::ALL.into_iter().for_each(|mode| restart_from_an_older_file(mode, set, must_be_reported));
}

/// The coordinator dies too, so another weft finds the loss by the record of the other shard.
fn lose_with_the_coordinator(version: fn(Setup) -> Setup) {
    let mut servers = Lagging::start(Mode::Static, Flavor::main());
    let (survivor, other) = (servers.setup().start(), version(servers.setup()).start());
    let mut doomed = version(servers.setup()).set("transactions.wait_replicas", 0).start();
    let keys = keys(&servers.shards, 2, "k");
    servers.lag.set(Duration::from_secs(600));
    let mut client = doomed.client();
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([1, 1]));
    doomed.process().kill();
    servers.primary().kill();
    servers.fail_over();
    eventually(2 * PATIENCE, "the loss is listed", || torn_keys(&survivor) == [[keys[1].clone()]]);
    let mut client = other.client();
    assert_eq!(client.call("WEFT TXN LIST").items().unwrap()[3].items().unwrap().len(), 1);
    client.must_int("DBSIZE", 1);
    client.must_ok(&format!("MSET {} 2 {} 2", keys[0], keys[1]));
    eventually(PATIENCE, "one weft has counted it", || counted(&survivor, "txn_torn") + counted(&other, "txn_torn") == 1);
}

#[test]
fn the_loss_of_a_dead_coordinator_is_listed() {
    lose_with_the_coordinator(|setup| setup);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn versions_like_the_later_releases_serve_beside_the_note_of_a_loss() {
    lose_with_the_coordinator(|setup| setup.of(earlier()));
}
