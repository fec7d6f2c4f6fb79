//! Tests of the test kit: what it starts answers, what it stops is silent, and its decoder reads what servers send.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::{Flavor, Mode, PATIENCE, Process, Reply, Server, Shards, Weft, decode, eventually};

#[test]
fn a_server_can_be_paused_killed_and_started_again() {
    for flavor in Flavor::usual() {
        let mut server = Server::start(flavor, &["--databases", "4"]);
        let mut client = server.client();
        client.must_ok("SET k v");
        client.must_err("SELECT 4", "ERR DB index is out of range");

        server.process().pause();
        client.send("GET k");
        client.must_stay_silent(Duration::from_millis(50));
        server.process().resume();
        assert_eq!(client.receive(), Reply::from("v"));

        server.process().kill();
        client.must_be_closed();
        server.restart();
        server.must_answer();
        server.client().must_nil("GET k");
    }
}

#[test]
fn a_cluster_redirects_to_the_node_that_has_the_key() {
    for flavor in Flavor::usual() {
        let shards = Shards::cluster(flavor, 3);
        for (index, server) in shards.servers().iter().enumerate() {
            let key = shards.key_on(index, "k");
            assert_eq!(shards.shard_of(&key), index);
            server.client().must_ok(&format!("SET {key} v"));
            shards.servers()[(index + 1) % 3].client().must_err(&format!("GET {key}"), "MOVED");
        }
        assert!(shards.internal_keys().is_empty());
    }
}

#[test]
fn each_further_replica_of_a_shard_is_online_when_it_is_returned() {
    // Without pings the stream stands still, so WAIT counts all earlier replicas at once.
    let shards = Shards::fixed_with(Flavor::main(), 1, &["--repl-ping-replica-period", "3600"]);
    let mut primary = shards.servers()[0].client();
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(shards.follower_of(0));
        let info = primary.call("INFO replication").text().unwrap();
        assert_eq!(info.matches("state=online").count(), replicas.len(), "{info}");
        eventually(PATIENCE, "all have acknowledged the whole stream", || primary.call("WAIT 0 1") == (replicas.len() as i64).into());
    }
}

#[test]
fn no_two_tests_get_the_same_cluster() {
    let clusters = [(); 5].map(|()| Shards::cluster(Flavor::main(), 1));
    for shards in &clusters {
        shards.servers()[0].client().must_int("INCR visits", 1);
    }
}

#[test]
fn a_proxy_answers_is_paused_and_ends_when_asked_to() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let mut weft = Weft::setup(&shards).set("limits.clients_max", 100).set("isolation", "relaxed").start();
        for index in 0..2 {
            let key = shards.key_on(index, "k");
            weft.client().must_ok(&format!("SET {key} v"));
            weft.client_resp3().must_bulk(&format!("GET {key}"), "v");
            shards.servers()[index].client().must_bulk(&format!("GET {key}"), "v");
        }

        let mut client = weft.client();
        weft.process().pause();
        client.send("PING");
        client.must_stay_silent(Duration::from_millis(50));
        weft.process().resume();
        client.must_receive("+PONG\r\n");
        assert_eq!(weft.terminate().code(), Some(0), "{mode:?}");
    }
}

#[test]
#[should_panic(expected = "echo has logged a panic")]
fn a_panic_in_a_log_fails_the_test() {
    let folder = tempfile::tempdir().unwrap();
    let _process = logging("thread 'worker' panicked at", folder.path());
    // A folder may go before its process.
    drop(folder);
}

#[test]
fn an_expected_panic_fails_neither_its_process_nor_the_next_with_that_log() {
    let folder = tempfile::tempdir().unwrap();
    logging("thread 'worker' panicked at", folder.path()).expect_panic();
    assert!(logging("serving", folder.path()).log().contains("panicked"));
}

#[test]
fn another_program_at_the_port_does_not_pass_for_the_child() {
    let other = Server::start(Flavor::main(), &[]);
    let folder = tempfile::tempdir().unwrap();
    logging("Ready", folder.path());
    let mut command = Command::new(Flavor::main().program());
    command.args(["--bind", "127.0.0.1", "--port", &other.address().port().to_string()]);
    let mut child = Process::start("the second server", command, folder.path().join("log"));
    assert!(!child.comes_up(other.address(), "Ready"));
}

fn logging(line: &str, folder: &Path) -> Process {
    let mut command = Command::new("echo");
    command.arg(line);
    let mut process = Process::start("echo", command, folder.join("log"));
    process.must_succeed(PATIENCE);
    process
}

#[test]
fn a_client_compares_exact_bytes_and_decodes_resp3() {
    let server = Server::start(Flavor::main(), &[]);
    let mut client = server.client();
    client.send_raw("MULTI\r\nINCR n\r\n*2\r\n$3\r\nGET\r\n$1\r\nx\r\nEXEC\r\n");
    client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n$-1\r\n");
    client.must_int(&["HSET", "h", "a field", "1"], 1);
    assert!(matches!(client.call("HELLO 3"), Reply::Map(_)));
    client.must_reply("HGETALL h", Reply::Map(vec![("a field".into(), "1".into())]));
    client.must_nil("GET x");
    client.finish_sending();
    client.must_be_closed();
}

#[test]
fn an_incomplete_reply_is_not_a_reply() {
    let whole = b"*3\r\n:1\r\n$2\r\nab\r\n%1\r\n+k\r\n,1.5\r\n";
    for length in 0..whole.len() {
        assert!(decode(&whole[..length]).is_none(), "{length} bytes");
    }
    let (reply, length) = decode(whole).expect("complete");
    assert_eq!(length, whole.len());
    let map = Reply::Map(vec![(Reply::Simple("k".into()), Reply::Double("1.5".into()))]);
    assert_eq!(reply, Reply::Array(vec![1.into(), "ab".into(), map]));
}

#[test]
fn eventually_sees_what_comes_true_later() {
    let mut polls = 0;
    eventually(Duration::from_secs(5), "three polls", || {
        polls += 1;
        polls == 3
    });
}
