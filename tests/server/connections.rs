//! How many connections weft keeps to a shard, and which requests share one.

use crate::support::{Client, Flavor, Setup, Shards, Weft};

const DATABASES: usize = 64;

fn with_databases(shards: &Shards) -> Setup {
    let topology = shards.topology().replace("shards:", &format!("databases: {DATABASES}, shards:"));
    // The sweeper would connect to all databases too.
    Weft::setup(shards).before(&topology).set("sweep.interval_ms", 600_000).set("upstream.idle_timeout_ms", 600_000)
}

/// Runs a write, a script and a WATCH in each database, which all use different connections.
fn visit_databases(client: &mut Client, key: &str) {
    for db in (0..DATABASES).map(|db| db.to_string()) {
        client.must_ok(&["SELECT", &db]);
        client.must_ok(&["SET", key, &db]);
        client.must_bulk(&["EVAL", "return redis.call('GET', KEYS[1])", "1", key], &db);
        client.must_ok(&["WATCH", key]);
        client.must_ok("UNWATCH");
    }
}

fn info_number(server: &mut Client, field: &str) -> usize {
    let info = server.call("INFO").text().unwrap();
    info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok()).unwrap()
}

#[test]
fn idle_connections_of_other_databases_close_only_near_the_limit_of_a_server() {
    let shards = Shards::fixed_with(Flavor::Redis, 2, &["--databases", &DATABASES.to_string()]);
    let [mut tight, mut roomy] = [0, 1].map(|shard| shards.servers()[shard].client());
    tight.must_ok("CONFIG SET maxclients 150");
    let weft = with_databases(&shards).start();
    for mut client in [weft.client(), weft.client_resp3()] {
        visit_databases(&mut client, &shards.key_on(0, "k"));
    }
    assert_eq!(info_number(&mut tight, "rejected_connections"), 0);

    visit_databases(&mut weft.client(), &shards.key_on(1, "k"));
    assert!(info_number(&mut roomy, "connected_clients") > 2 * DATABASES);
}

#[test]
fn idle_connections_of_other_databases_close_before_descriptors_run_out() {
    let shards = Shards::fixed_with(Flavor::Redis, 2, &["--databases", &DATABASES.to_string()]);
    let weft = with_databases(&shards).with_descriptors(200).start();
    for shard in 0..2 {
        visit_databases(&mut weft.client(), &shards.key_on(shard, "k"));
    }
}
