//! What a limit refuses or disconnects is in the log, and cannot flood it.

use crate::support::{Flavor, PATIENCE, Reply, Shards, Weft, encode, eventually};

/// How many lines of the log name `limit`.
fn lines(weft: &mut Weft, limit: &str) -> usize {
    weft.process().log().matches(&format!("limit=\"{limit}\"")).count()
}

#[test]
fn each_limit_of_a_request_is_answered_and_logged_once_for_many_clients() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let a = shards.key_on(0, "a");
    let b = shards.key_on(1, "b");
    let long = "v".repeat(3000);
    let pipeline = |commands: &[&str]| commands.iter().flat_map(|command| encode(*command)).collect::<Vec<u8>>();
    let requests = [
        ("limits.client_query_bytes_max", 1 << 20, b"PING\r\n*2\r\n$4\r\nECHO\r\n$2000000\r\nv".to_vec()),
        ("limits.bulk_bytes_max", 2048, b"*2\r\n$4\r\nECHO\r\n$3000\r\n".to_vec()),
        ("limits.inline_bytes_max", 2048, long.clone().into_bytes()),
        ("transactions.queue_commands_max", 1, pipeline(&["MULTI", "GET a", "GET b"])),
        ("transactions.queue_bytes_max", 2048, pipeline(&["MULTI", &format!("SET a {long}")])),
        ("transactions.watch_keys_max", 1, pipeline(&["WATCH a b"])),
        ("transactions.compute_bytes_max", 1024, {
            let members = Vec::from_iter((0..2000).map(|member| format!("m{member}"))).join(" ");
            pipeline(&[&format!("SADD {a} {members}"), &format!("SADD {b} {members}"), &format!("SUNIONSTORE {a} {a} {b}")])
        }),
    ];
    for (limit, value, request) in requests {
        let mut weft = Weft::setup(&shards).set("workers", 1).set(limit, value).start();
        for _ in 0..5 {
            let mut client = weft.client();
            client.send_raw(&request);
            while !matches!(client.receive(), Reply::Error(_)) {}
        }
        assert_eq!(lines(&mut weft, limit), 1, "{limit}");
    }
}

#[test]
fn the_requests_before_one_that_is_too_long_are_answered() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("limits.client_query_bytes_max", 1 << 20).start();
    let mut client = weft.client();
    client.send_raw("INCR k\r\nDBSIZE\r\nINCR k\r\n*2\r\n$4\r\nECHO\r\n$2000000\r\nv");
    client.must_receive(":1\r\n:1\r\n:2\r\n-ERR Protocol error: request is longer than limits.client_query_bytes_max\r\n");
    client.must_be_closed();
}

#[test]
fn the_limits_of_connections_are_logged() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut weft = Weft::setup(&shards).set("workers", 1).set("password", "secret").start();
    let mut stranger = weft.client();
    stranger.send_raw("*11\r\n");
    assert!(matches!(stranger.receive(), Reply::Error(_)));
    assert_eq!(lines(&mut weft, "unauthenticated"), 1);

    let mut admin = weft.client();
    admin.must_ok("AUTH secret");
    admin.must_ok("CONFIG SET maxclients 1");
    for _ in 0..5 {
        weft.client().must_receive("-ERR max number of clients reached\r\n");
    }
    assert_eq!(lines(&mut weft, "limits.clients_max"), 1);

    admin.must_ok("CONFIG SET timeout 1");
    admin.must_be_closed();
    eventually(PATIENCE, "the idle client is logged", || lines(&mut weft, "limits.client_idle_timeout_ms") == 1);
}
