//! The previous release and this program serve the same shards, and each finishes what the other has left there.
//!
//! `make versions` builds each release from the project's history, and passes its path in `WEFT_EARLIER`. With older releases it runs only
//! the tests of [`stored`].

mod stored;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::proxies::{crash, sweep};
use super::*;
use crate::ops::reshard::{fill, must_be_filled};
use crate::support::{Clock, Operator, PATIENCE, earlier, eventually};

/// This program and the previous one, in both orders.
fn either_first(shards: &Shards) -> [[Setup; 2]; 2] {
    let (ours, theirs) = (short_lease(shards), short_lease(shards).of(earlier()));
    [[ours.clone(), theirs.clone()], [theirs, ours]]
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_release_finishes_a_transaction_with_conditions() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let release = short_lease(&shards).of(earlier()).start();
        for failpoint in ["after-prepare:3", "after-commit"] {
            // The first prepares of a new weft must keep their deadline, an eighth of the lease.
            let doomed = short_lease(&shards).set("transactions.lease_ms", 6_000).env("WEFT_FAILPOINT", failpoint);
            let (mut doomed, mut survivor) = (doomed.start(), release.client());
            let ([expiring, done, checked], mut client) = ([0, 1, 2].map(|shard| shards.key_on(shard, failpoint)), doomed.client());
            survivor.must_ok(&format!("SET {expiring} 5 EX 10"));
            client.must_ok("MULTI");
            [format!("INCR {expiring}"), format!("PERSIST {expiring}"), format!("INCR {done}")]
                .iter()
                .for_each(|one| client.must_queue(one));
            client.send(&format!("EXEC IFEQ {expiring} 5 NX {done} NX {checked}"));
            doomed.process().must_exit();
            [(checked, 1), (expiring, 7), (done, 2)].iter().for_each(|(key, count)| survivor.must_int(&["INCR", key], *count));
        }
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn what_one_version_leaves_the_other_finishes() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for (index, [doomed, survivor]) in either_first(&shards).into_iter().enumerate() {
            let survivor = survivor.start();
            let mut client = survivor.client();
            for failpoint in ["after-prepare", "after-prepare:3", "before-commit", "after-commit", "after-commit:3"] {
                let keys = keys(&shards, 3, &format!("{index}-{failpoint}"));
                let mut doomed = doomed.clone().env("WEFT_FAILPOINT", failpoint).start();
                send_transaction(&mut doomed.client(), increments(&keys));
                doomed.process().must_exit();
                let values: Vec<Reply> = keys.iter().map(|key| client.call(&format!("INCRBY {key} 10"))).collect();
                assert!(values.iter().all(|value| *value == values[0]), "{failpoint}: {values:?}");
                let decided = failpoint != "after-prepare";
                assert!(!decided || values[0] == Reply::Integer(11), "{failpoint}: {values:?}");
            }
        }
        eventually(PATIENCE, "no lock is left", || !shards.internal_keys().iter().any(|(_, name)| matches!(kind(name), 'x' | 's')));
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn keys_lie_where_the_other_version_looks_for_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for (index, versions) in either_first(&shards).into_iter().enumerate() {
            let wefts = versions.map(Setup::start);
            let [mut writer, mut reader] = wefts.each_ref().map(Weft::client);
            for number in 0..300 {
                writer.must_ok(&format!("SET {index}:{{{}}}:{number} {number}", number % 50));
            }
            for number in 0..300 {
                reader.must_bulk(&format!("GET {index}:{{{}}}:{number}", number % 50), &number.to_string());
            }
        }
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn transfers_through_both_versions_keep_the_sum() {
    for (mode, flavor) in [(Mode::Static, Flavor::main()), (Mode::Cluster, Flavor::main()), (Mode::Static, Flavor::Valkey)] {
        let shards = Shards::start(mode, flavor, 3);
        let [versions, _] = either_first(&shards);
        let wefts = versions.map(Setup::start);
        let accounts = keys(&shards, 3, "account");
        accounts.iter().for_each(|account| wefts[0].client().must_ok(&format!("SET {account} 100")));
        let over = AtomicBool::new(false);
        thread::scope(|scope| {
            let movers: Vec<_> = (0..6)
                .map(|number| {
                    let (mut client, accounts) = (wefts[number % 2].client(), &accounts);
                    scope.spawn(move || (0..60).for_each(|turn| transfer(&mut client, accounts, number + turn)))
                })
                .collect();
            for weft in &wefts {
                let (mut client, accounts, over) = (weft.client(), &accounts, &over);
                scope.spawn(move || {
                    while !over.load(Ordering::Relaxed) {
                        assert_eq!(sum(&mut client, accounts), 300);
                    }
                });
            }
            let ended: Vec<_> = movers.into_iter().map(thread::ScopedJoinHandle::join).collect();
            over.store(true, Ordering::Relaxed);
            assert!(ended.iter().all(Result::is_ok), "a transfer failed");
        });
        wefts.iter().for_each(|weft| assert_eq!(sum(&mut weft.client(), &accounts), 300));
    }
}

/// Moves an amount of one from an account to the next, in one of three ways.
#[track_caller]
fn transfer(client: &mut Client, accounts: &[String], turn: usize) {
    let (from, to) = (&accounts[turn % accounts.len()], &accounts[(turn + 1) % accounts.len()]);
    match turn % 5 {
        0 | 1 => {
            client.must_ok("MULTI");
            client.must_queue(&format!("DECR {from}"));
            client.must_queue(&format!("INCR {to}"));
            assert!(matches!(client.call("EXEC"), Reply::Array(_)));
        }
        2 | 3 => loop {
            client.must_ok(&format!("WATCH {from} {to}"));
            let [less, more] = [(from, -1), (to, 1)].map(|(account, change)| number(&client.call(&format!("GET {account}"))) + change);
            client.must_ok("MULTI");
            client.must_queue(&format!("SET {from} {less}"));
            client.must_queue(&format!("SET {to} {more}"));
            match client.call("EXEC") {
                Reply::Array(_) => break,
                reply => assert_eq!(reply, Reply::NilArray),
            }
        },
        _ => {
            let script = "redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])";
            let reply = client.call(&["EVAL", script, "2", from, to]);
            assert!(matches!(reply, Reply::Integer(_)), "{reply:?}");
        }
    }
}

#[track_caller]
fn sum(client: &mut Client, accounts: &[String]) -> i64 {
    match client.call(&format!("MGET {}", accounts.join(" "))) {
        Reply::Array(values) => values.iter().map(number).sum(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn number(reply: &Reply) -> i64 {
    reply.text().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{reply:?}"))
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_takes_listed_holds_away() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let ([[ours, theirs], _], keys) = (either_first(&shards), keys(&shards, 2, "k"));
        let (mut doomed, earlier) = (ours.clone().env("WEFT_FAILPOINT", "after-hold:2").start(), theirs.start());
        doomed.client().send(&format!("SUNIONSTORE {} {}", keys[0], keys[1]));
        doomed.process().must_exit();
        keys.iter().for_each(|key| earlier.client().must_int(&format!("SADD {key} a"), 1));
        let ours = ours.set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
        [&earlier, &ours].into_iter().for_each(|weft| weft.client().must_int("DBSIZE", 2));
        eventually(PATIENCE, "the list is gone", || !shards.internal_keys().iter().any(|(_, name)| kind(name) == 'h'));
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_brings_back_a_watched_key_that_has_expired_since_prepare() {
    let clock = Clock::ahead_by(0);
    let shards = Shards::with_clocks(Mode::Static, [clock.clone(), clock.clone()]);
    crate::faults::time::expiry::must_be_found_by(&shards, &clock, short_lease(&shards).of(earlier()));
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_follows_a_reshard_and_leads_one() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let [versions, _] = either_first(&shards);
    let wefts = versions.map(Setup::start);
    let mut clients = wefts.each_ref().map(Weft::client);
    (0..300).for_each(|number| clients[number % 2].must_ok(&format!("SET k{number} {number}")));
    crate::ops::reshard::must_reshard(&wefts[0], "--remove s1");
    let mut reshard = std::process::Command::new(earlier());
    let led = reshard.args(["reshard", "--config", "proxy.yaml", "--remove", "s2"]).current_dir(wefts[1].folder()).output().unwrap();
    assert!(led.status.success(), "{led:?}");
    for client in &mut clients {
        (0..300).for_each(|number| client.must_bulk(&format!("GET k{number}"), &number.to_string()));
    }
    assert!(shards.client_keys().iter().all(|(shard, _)| *shard == 0));
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_commits_a_script_over_large_values() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let ([[ours, theirs], _], keys) = (either_first(&shards), keys(&shards, 2, "k"));
        let (mut doomed, earlier) = (ours.env("WEFT_FAILPOINT", "before-commit").start(), theirs.start());
        for (at, add) in ["'SADD', KEYS[1]", "'XADD', KEYS[1], '*', 'f'"].iter().enumerate() {
            shards.servers()[at].client().must_nil(&["EVAL", &format!("for n = 1, 5000 do redis.call({add}, n) end"), "1", &keys[at]]);
        }
        let script = "return redis.call('XADD', KEYS[2], 'MAXLEN', 4990, '*', 'f', redis.call('SPOP', KEYS[1]))";
        doomed.client().send(&["EVAL", script, "2", &keys[0], &keys[1]]);
        doomed.process().must_exit();
        let mut client = earlier.client();
        client.must_int(&["SCARD", &keys[0]], 4999);
        client.must_int(&["XLEN", &keys[1]], 4990);
        let last = client.call(&["EVAL", "return redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1][2][2]", "1", &keys[1]]);
        client.must_int(&["SISMEMBER", &keys[0], &last.text().unwrap()], 0);
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_neither_counts_nor_deletes_the_turns_of_sweepers() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        sweep::populate(&shards, 200);
        let eager = short_lease(&shards).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100);
        let (ours, have_turns) = (eager.clone().start(), || shards.servers().iter().all(|server| sweep::turns(server).is_some()));
        eventually(PATIENCE, "turns are taken", have_turns);
        drop(ours);
        let (scans, theirs) = (shards.servers()[0].calls("scan"), eager.of(earlier()).start());
        eventually(PATIENCE, "the release has swept", || shards.servers()[0].calls("scan") > scans + 3);
        assert!(have_turns());
        let mut client = theirs.client();
        client.must_int("DBSIZE", 400);
        client.must_ok("FLUSHALL");
        client.must_int("DBSIZE", 0);
    }
}

/// Each way of [`send_ones`] with each failpoint that it passes, and whether a death there must leave the transaction applied.
fn deaths() -> impl Iterator<Item = (&'static str, (&'static str, Option<bool>))> {
    let steps = [
        ("before-prepare", Some(false)),
        ("after-prepare", None),
        ("before-commit", Some(true)),
        ("after-commit", Some(true)),
        ("after-commit:3", Some(true)),
    ];
    let others = [("EVAL", ("after-hold", Some(false))), ("MULTI", ("after-forget", Some(true)))];
    ["MULTI", "WATCH", "MSET", "EVAL"].into_iter().flat_map(move |way| steps.map(|step| (way, step))).chain(others)
}

/// Sends a transaction that makes each of the new `keys` 1, in the `way` that its first command names.
fn send_ones(client: &mut Client, keys: &[String], way: &str) {
    match way {
        "MSET" => client.send(&format!("MSET {} 1", keys.join(" 1 "))),
        "EVAL" => client.send(&["EVAL", "for _, key in ipairs(KEYS) do redis.call('INCR', key) end", "3", &keys[0], &keys[1], &keys[2]]),
        _ => {
            if way == "WATCH" {
                client.must_ok(&format!("WATCH {}", keys.join(" ")));
            }
            send_transaction(client, increments(keys));
        }
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_coordinator_of_either_version_may_die_at_each_step_of_each_way() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for (index, [doomed, survivor]) in either_first(&shards).into_iter().enumerate() {
            let survivor = survivor.start();
            for (way, (failpoint, is_applied)) in deaths() {
                let context = format!("{index}-{way}-{failpoint}-");
                let (keys, mut doomed) = (keys(&shards, 3, &context), doomed.clone().env("WEFT_FAILPOINT", failpoint).start());
                let mut client = doomed.client();
                send_ones(&mut client, &keys, way);
                doomed.process().must_exit();
                crash::must_be_all_or_nothing(&survivor, &keys, is_applied, &context);
            }
        }
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_resolver_of_either_version_may_die_at_each_step() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for (index, [one, other]) in either_first(&shards).into_iter().enumerate() {
            for failpoint in ["after-fence", "before-commit", "after-commit"] {
                let keys = keys(&shards, 3, &format!("{index}-{failpoint}-"));
                let mut coordinator = one.clone().env("WEFT_FAILPOINT", "before-commit").start();
                send_transaction(&mut coordinator.client(), increments(&keys));
                coordinator.process().must_exit();
                let mut resolver = other.clone().env("WEFT_FAILPOINT", failpoint).start();
                let mut client = resolver.client();
                client.send(&format!("GET {}", keys[0]));
                resolver.process().must_exit();
                crash::must_be_all_or_nothing(&one.clone().start(), &keys, Some(true), failpoint);
            }
        }
        must_have_no_locks(&shards);
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_follows_a_migration() {
    let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 2));
    let theirs = short_lease(&source).of(earlier()).start();
    let mut client = theirs.client();
    client.must_ok("MSET a 1 b 2");
    Operator::of(&source).must_run(&format!("{} --switch", crate::ops::migrate::to(&target)));
    client.must_ok("SET c 3");
    client.must_reply("MGET a b c", Reply::array(["1", "2", "3"]));
    assert_eq!(target.client_keys().len(), 3);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_earlier_version_follows_a_change_of_rules() {
    let shards = static_shards(3);
    let theirs = short_lease(&shards).of(earlier()).start();
    let mut client = theirs.client();
    fill(&mut client);
    Operator::of(&shards).must_run("reshard --affinity k:* --hold-ms 5000");
    must_be_filled(&mut client);
    let placed = shards.client_keys();
    assert!(placed.iter().all(|(shard, _)| *shard == placed[0].0));
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_scan_in_scripts_that_alternates_between_the_versions_finds_all_keys() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let all = BTreeSet::from_iter((0..200).map(|number| format!("page:{number}")));
        for versions in either_first(&shards) {
            let wefts = versions.map(Setup::start);
            let mut clients = wefts.each_ref().map(Weft::client);
            for (at, name) in all.iter().enumerate() {
                clients[at % 2].must_ok(&["SET", name, "1"]);
            }
            let mut cursor = "0".to_owned();
            let mut found = BTreeSet::new();
            for call in 0..20 {
                let reply = clients[call % 2].call(&["EVAL", "return redis.call('SCAN', ARGV[1], 'COUNT', 20)", "0", &cursor]);
                let [next, page] = reply.items().unwrap() else { panic!("{reply:?}") };
                found.extend(page.items().unwrap().iter().filter_map(Reply::text));
                cursor = next.text().unwrap();
                if cursor == "0" {
                    break;
                }
            }
            assert_eq!((&cursor[..], &found), ("0", &all));
        }
    }
}
