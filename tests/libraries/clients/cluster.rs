//! Clients that expect a cluster, at a `cluster:` endpoint.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use redis::Commands as _;

use super::{must_succeed, of};
use crate::support::{Client, Flavor, Mode, Reply, Setup, Shards, Weft, reserved_port, venv};

fn start(setup: Setup) -> (Weft, SocketAddr) {
    let (port, _reservation) = reserved_port();
    (setup.also_listening_on(&format!("cluster:127.0.0.1:{port}")).start(), (Ipv4Addr::LOCALHOST, port).into())
}

#[test]
fn redis_py_ioredis_node_redis_and_redis_rs_reach_all_shards_through_one_node() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let ((weft, address), keys) = (start(Weft::setup(&shards)), [0, 1, 2].map(|shard| shards.key_on(shard, "k")));
        let port = address.port().to_string();
        let run = |mut program: Command, args: &[&str]| {
            program.args(args);
            must_succeed(program)
        };
        // Each of their four clients adds 3 to each key.
        for program in
            [of(venv("python"), "libraries/clients/redis_py_cluster.py"), of(Command::new("node"), "libraries/clients/node/cluster.js")]
        {
            run(program, &[&port, &keys[0], &keys[1], &keys[2]]);
        }
        let mut redis_rs = redis::cluster::ClusterClient::new([format!("redis://{address}")]).unwrap().get_connection().unwrap();
        for (key, server) in keys.iter().zip(shards.servers()) {
            assert_eq!(redis_rs.incr(key, 1), Ok(13));
            assert_eq!(run(Command::new("redis-cli"), &["-c", "-p", &port, "INCR", key]), "14\n");
            server.client().must_bulk(&["GET", key], "14");
        }
        let benchmark = crate::support::in_tests(".venv/bin/valkey-server").canonicalize().unwrap().with_file_name("valkey-benchmark");
        run(Command::new(benchmark), &["--cluster", "-p", &port, "-c", "1", "-n", "100", "INCR", "counted"]);
        weft.client().must_bulk("GET counted", "100");
    }
}

#[test]
fn the_replies_are_those_of_a_cluster_of_one_node() {
    // weft answers as Redis does. Valkey adds the shard's ID to CLUSTER SHARDS.
    let shards = Shards::cluster(Flavor::Redis8, 1);
    let node = shards.servers()[0].address();
    let (_weft, address) = start(Weft::setup(&shards).set("cluster_announce", node));
    let told = |mut client: Client| {
        let id = client.call("CLUSTER MYID").text().unwrap();
        let commands = "CLUSTER SLOTS;CLUSTER SHARDS;CLUSTER KEYSLOT a{b};READONLY;READWRITE;ASKING;INFO cluster;CONFIG GET cluster-enabled;\
                        MULTI;CLUSTER KEYSLOT k;SET k v;EXEC";
        Vec::from_iter(commands.split(';').map(|command| {
            client.send(command);
            String::from_utf8(client.receive_frame()).unwrap().replace(&id, "ID")
        }))
    };
    for connect in [Client::connect, Client::connect_resp3] {
        assert_eq!(told(connect(address)), told(connect(node)));
    }
}

#[test]
fn transactions_span_slots_there_and_other_endpoints_are_no_cluster() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, address) = start(Weft::setup(&shards));
    let mut client = Client::connect(address);
    client.must_ok("MULTI");
    (0..2).for_each(|shard| client.must_queue(&["INCR", &shards.key_on(shard, "k")]));
    client.must_reply("EXEC", Reply::array([1, 1]));
    client.call("RESET");
    assert!(client.call("CLUSTER NODES").text().unwrap().ends_with(&format!(" {address}@0 myself,master - 0 0 1 connected 0-16383\n")));
    client.must_err("CLUSTER FLUSHSLOTS", "ERR 'cluster|flushslots' is refused");
    weft.client().must_err("CLUSTER SLOTS", "ERR This instance has cluster support disabled");
    for (mut client, mode) in [(client, "cluster"), (weft.client(), "standalone")] {
        assert!(client.call("HELLO").items().unwrap().contains(&mode.into()));
        assert!(client.call("INFO server").text().unwrap().contains(&format!("redis_mode:{mode}")));
    }
}
