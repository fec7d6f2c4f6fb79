//! A server that cannot save refuses writes and PING, with `MISCONF`. It still reads.

use crate::support::{Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, eventually};

const READ: &str = "return redis.call('GET', KEYS[1])";

/// Snapshots fail, because a folder has the name of their file.
pub(crate) fn fill_disk(server: &Server) {
    let mut client = server.client();
    let folder = client.call("CONFIG GET dir").items().unwrap()[1].text().unwrap();
    std::fs::create_dir(std::path::Path::new(&folder).join("dump.rdb")).unwrap();
    client.must_ok(&["CONFIG", "SET", "save", "3600 1"]);
    client.call("BGSAVE");
    eventually(PATIENCE, "the snapshot has failed", || matches!(client.call("PING"), Reply::Error(_)));
}

#[test]
fn what_only_reads_is_answered() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let (weft, key) = (Weft::start(&shards), shards.key_on(0, "k"));
        let mut client = weft.client();
        client.must_ok(&["SET", &key, "v"]);
        fill_disk(&shards.servers()[0]);
        client.must_bulk(&["EVAL_RO", READ, "1", &key], "v");
        client.must_bulk(&["EVAL", READ, "1", &key], "v");
        client.must_bulk(&["EVAL_RO", READ, "2", &key, &shards.key_on(1, "k")], "v");
        client.must_ok("MULTI");
        client.must_queue(&["EVAL_RO", READ, "1", &key]);
        client.must_queue(&["GET", &key]);
        client.must_reply("EXEC", Reply::Array(vec![Reply::from("v"); 2]));
        client.must_err(&["SET", &key, "w"], "MISCONF");
    }
}

#[test]
fn a_user_without_echo_runs_scripts() {
    let shards = Shards::fixed(Flavor::main(), 2);
    shards.servers()[1].client().must_ok("ACL SETUSER default -echo");
    Weft::start(&shards).client().must_nil(&["EVAL", READ, "1", &shards.key_on(1, "k")]);
}

#[test]
fn a_tracking_client_keeps_its_cache() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let (weft, server) = (Weft::start(&shards), &shards.servers()[0]);
    let mut client = weft.client_resp3();
    client.must_ok("CLIENT TRACKING ON");
    client.must_nil("GET k");
    fill_disk(server);
    eventually(PATIENCE, "the connection that tracks has outlived two PINGs", || {
        let list = server.client().call("CLIENT LIST").text().unwrap();
        let age = |line: &str| line.split(' ').find_map(|field| field.strip_prefix("age=")?.parse::<u32>().ok());
        list.lines().any(|line| line.contains("flags=tB") && line.contains("cmd=ping") && age(line) > Some(3))
    });
    client.must_nil("GET k");
}

#[test]
fn an_endless_script_is_noticed() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--busy-reply-threshold", "10"]);
    let weft = Weft::start(&shards);
    let (mut stuck, mut client) = (weft.client(), weft.client());
    fill_disk(&shards.servers()[1]);
    stuck.send(&["EVAL_RO", "while true do end", "1", &shards.key_on(1, "k")]);
    eventually(PATIENCE, "PING tells", || matches!(client.call("PING"), Reply::Error(error) if error.starts_with("BUSY")));
    client.must_ok("SCRIPT KILL");
}
