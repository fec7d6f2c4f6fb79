//! How many connections weft keeps to a shard, and which requests share one.

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Setup, Shards, Way, Weft, eventually};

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
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--databases", &DATABASES.to_string()]);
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
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--databases", &DATABASES.to_string()]);
    let weft = with_databases(&shards).with_descriptors(200).start();
    for shard in 0..2 {
        visit_databases(&mut weft.client(), &shards.key_on(shard, "k"));
    }
}

#[test]
fn no_request_waits_behind_the_vector_search_of_another_client() {
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::Redis8, 2);
        let wires = [0, 1].map(|shard| FaultProxy::start(shards.servers()[shard].address()));
        if mode == Mode::Cluster {
            shards.announce(&wires);
        }
        let [vectors, near, far] = [(0, "vectors"), (0, "near"), (1, "far")].map(|(shard, name)| shards.key_on(shard, name));
        shards.servers()[0].client().must_int(&format!("VADD {vectors} VALUES 2 1 0 ~held~"), 1);
        for isolation in ["strict", "relaxed"] {
            let setup = Weft::setup(&shards).through(&wires[0], &shards.servers()[0]).set("isolation", isolation).set("workers", 1);
            let weft = setup.set("upstream.leased_connections_max", 1).set("upstream.reply_timeout_ms", 60_000).start();
            let mut searcher = weft.client();
            let mut other = weft.client();
            // The first search makes weft learn the command, so the second one is dispatched differently.
            for value in ["1", "2"] {
                wires[0].set(Way::Requests, "~held~", Fault::Hold);
                searcher.send(&["VSIM", &vectors, "ELE", "~held~"]);
                wires[0].must_spring();
                other.must_ok(&["MSET", &near, value, &far, value]);
                other.must_bulk(&["GET", &near], value);
                other.must_reply(&["MGET", &near, &far], Reply::array([value, value]));
                wires[0].release();
                assert_eq!(searcher.receive(), Reply::array(["~held~"]), "{mode:?} {isolation}");
            }
        }
    }
}

#[test]
fn a_replica_runs_a_vector_search_on_a_connection_of_its_own() {
    let shards = Shards::fixed(Flavor::Redis8, 1);
    let port = shards.servers()[0].address().port().to_string();
    let replica = Server::start(Flavor::Redis8, &["--replicaof", "127.0.0.1", &port]);
    let weft = Weft::setup(&shards).set("read_from", "replicas").set("isolation", "relaxed").set("workers", 1).start();
    let mut client = weft.client();
    client.must_int("VADD vectors VALUES 2 1 0 a CAS", 1);
    let mut monitor = replica.client();
    monitor.must_ok("MONITOR");
    eventually(PATIENCE, "the replica answers both kinds of read", || {
        client.must_reply("VSIM vectors ELE a", Reply::array(["a"]));
        client.must_nil("GET absent");
        replica.calls("VSIM") > 0 && replica.calls("get") > 0
    });

    let mut searcher = None;
    let mut reader = None;
    while searcher.is_none() || reader.is_none() {
        let Reply::Simple(line) = monitor.receive() else { panic!("MONITOR sends status lines") };
        let connection = line.split(['[', ']']).nth(1).map(str::to_owned);
        if line.contains(r#""VSIM""#) {
            searcher = connection;
        } else if line.contains(r#""GET" "absent""#) {
            reader = connection;
        }
    }
    assert_ne!(searcher, reader);
}
