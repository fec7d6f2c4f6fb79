//! The figures of INFO on which clients and operators base decisions.

use std::time::{Duration, Instant};

use weft_redis::resp::Info;

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, eventually};

fn figure(client: &mut Client, section: &str, name: &str) -> u64 {
    let info = client.call(&["INFO", section]).text().unwrap();
    Info::new(&info).number(name).unwrap_or_else(|| panic!("no {name} in {info}"))
}

#[test]
fn the_replicas_are_those_of_the_shard_with_the_fewest_and_have_no_address() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mut replicas = vec![shards.follower_of(0), shards.follower_of(0)];
    assert_eq!(figure(&mut client, "replication", "connected_slaves"), 0);
    replicas.push(shards.follower_of(1));
    // Clients share a report for 20 ms. After that, the very next INFO must be right.
    std::thread::sleep(Duration::from_millis(20));
    for section in ["replication", "default", "everything"] {
        assert_eq!(figure(&mut client, section, "connected_slaves"), 1);
        let info = client.call(&["INFO", section]).text().unwrap();
        assert!(!info.contains("slave0") && !info.contains("ip="), "{info}");
    }
    client.must_ok(&["SET", &shards.key_on(1, "k"), "v"]);
    client.must_int("WAIT 1 0", 1);

    // A client that connects during an outage must not conclude that there is nothing to wait for.
    let later = Weft::start(&shards);
    shards.server(1).process().kill();
    assert_eq!(figure(&mut later.client(), "replication", "connected_slaves"), 1);
}

#[test]
fn clients_that_ask_for_the_replicas_share_the_reports_of_the_shards() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, server) = (weft.client(), &shards.servers()[0]);
    let (start, before) = (Instant::now(), server.calls("info"));
    for _ in 0..500 {
        assert_eq!(figure(&mut client, "replication", "connected_slaves"), 0);
    }
    let asked = server.calls("info") - before;
    // Fifty reports a second, and a few INFOs of this test and of weft's background work.
    let allowed = 10 + start.elapsed().as_millis() as usize / 15;
    assert!(asked <= allowed, "{asked} INFOs at the shard, more than {allowed}");
}

#[test]
fn a_shard_that_withholds_its_report_hides_no_replica_of_another() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let mut replicas = vec![shards.follower_of(1)];
    let weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 600_000).through(&wire, &shards.servers()[1]).start();
    let mut client = weft.client();
    wire.set(Way::Requests, "replication", Fault::Hold);
    eventually(PATIENCE, "weft has asked for a report", || {
        figure(&mut client, "replication", "connected_slaves") == 0 && wire.has_sprung()
    });
    replicas.push(shards.follower_of(0));
    eventually(PATIENCE, "weft counts the new replica", || figure(&mut client, "replication", "connected_slaves") == 1);
}

#[test]
fn the_eviction_policy_is_the_least_safe_of_the_shards() {
    for policies in [["volatile-lru", "allkeys-lru", "noeviction"], ["noeviction", "allkeys-lru", "volatile-lru"]] {
        let shards = Shards::fixed(Flavor::main(), 3);
        for (server, policy) in shards.servers().iter().zip(policies) {
            server.client().must_ok(&["CONFIG", "SET", "maxmemory-policy", policy]);
        }
        let info = Weft::start(&shards).client().call("INFO memory").text().unwrap();
        assert!(Info::new(&info).has("maxmemory_policy", "allkeys-lru"), "{info}");
    }
}

#[test]
fn lock_checks_of_reads_are_no_misses() {
    const ROUNDS: u64 = 100;
    // weft's background work may miss a few keys of its own.
    const NOISE: u64 = 30;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let far = shards.key_on((shards.shard_of("{t}a") + 1) % 3, "far");
        for key in ["{t}a", "{t}b", &far] {
            client.must_ok(&["SET", key, "1"]);
        }
        let across = format!("MGET {{t}}a {{t}}b {far}");
        let commands = [("GET {t}a", 0), ("GET {t}none", 1), ("MGET {t}a {t}none {t}b", 1), (&across[..], 0)];
        for (command, misses) in commands {
            client.must_ok("CONFIG RESETSTAT");
            for _ in 0..ROUNDS {
                assert!(!matches!(client.call(command), Reply::Error(_)), "{command}");
            }
            let counted = figure(&mut client, "stats", "keyspace_misses");
            assert!(counted.abs_diff(misses * ROUNDS) < NOISE, "{mode:?}: {counted} misses for {command}");
        }

        // Checks that the shards have forgotten must not hide later misses.
        (0..ROUNDS).for_each(|_| client.must_bulk("GET {t}a", "1"));
        shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG RESETSTAT"));
        let before = figure(&mut client, "stats", "keyspace_misses");
        (0..ROUNDS).for_each(|_| client.must_nil("GET {t}none"));
        let counted = figure(&mut client, "stats", "keyspace_misses") - before;
        assert!(counted.abs_diff(ROUNDS) < NOISE, "{mode:?}: {counted} misses");
    }
}

#[test]
fn refused_writes_hide_no_misses() {
    const MISSES: u64 = 200;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for server in shards.servers() {
            server.client().must_ok("CONFIG SET maxmemory 1");
        }
        for _ in 0..MISSES {
            client.must_nil("GET none");
            client.must_err("SET {t}a 1", "OOM");
        }
        let counted = figure(&mut client, "stats", "keyspace_misses");
        assert!(counted >= MISSES, "{mode:?}: {counted} misses");
    }
}
