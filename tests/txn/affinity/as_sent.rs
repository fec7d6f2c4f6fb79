//! A transaction that runs on copies for its scripts copies only what they use, and makes no shard evict keys for that.

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Shards, Way, Weft, eventually};

/// A function never has a proof. This one calls its arguments.
const LIBRARY: &str = "#!lua name=lib\nredis.register_function('run', function(keys, words) return redis.call(unpack(words)) end)";

fn client_of(weft: &Weft) -> Client {
    let mut client = weft.client();
    client.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "lib");
    client
}

fn exec(client: &mut Client, commands: &[&str]) -> Reply {
    client.must_ok("MULTI");
    commands.iter().for_each(|command| client.must_queue(*command));
    client.call("EXEC")
}

#[test]
fn plain_commands_beside_a_script_have_their_own_replies_and_events() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let server = &shards.servers()[shards.shard_of("{t}")];
        server.client().must_ok("CONFIG SET notify-keyspace-events EA");
        let weft = Weft::start(&shards);
        let mut client = client_of(&weft);
        let mut listener = server.client();
        listener.call("PSUBSCRIBE __keyevent@0__:*");
        let near = "{t}near".to_owned();
        let far = shards.key_on(1 - shards.shard_of("{t}"), "far");
        for (other, count) in [(near, 1), (far, 2)] {
            let commands =
                ["SET {t}z v EX 100", "FCALL run 1 {t}n INCR {t}n", "RENAME {t}z {t}a", "LPOP {t}a", "GET {t}a", &format!("GET {other}")];
            let Reply::Array(mut replies) = exec(&mut client, &commands) else { panic!("no array") };
            assert!(matches!(replies.remove(3), Reply::Error(text) if text.starts_with("WRONGTYPE ")));
            assert_eq!(replies, [Reply::ok(), count.into(), Reply::ok(), "v".into(), Reply::Nil]);
            let messages = std::iter::repeat_with(|| Vec::from_iter(listener.receive().items().unwrap().iter().filter_map(Reply::text)));
            let events = messages.filter(|words| words[3].starts_with("{t}")).map(|words| words[2].replace("__keyevent@0__:", ""));
            assert_eq!(Vec::from_iter(events.take(5)), ["set", "expire", "incrby", "rename_from", "rename_to"], "{mode:?} {other}");
        }
    }
}

#[test]
fn a_script_sees_the_plain_commands_whose_keys_it_turns_out_to_use() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = client_of(&weft);
        let commands =
            ["SET {t}a 5", "RENAME {t}a {t}b", "INCR {t}c", "FCALL run 1 {t} INCR {t}b", "INCR {t}b", "FCALL run 1 {t} EXISTS {t}a"];
        assert_eq!(exec(&mut client, &commands), Reply::array([Reply::ok(), Reply::ok(), 1.into(), 6.into(), 7.into(), 0.into()]));
        client.must_reply("MGET {t}b {t}c", Reply::array(["7", "1"]));
        assert_eq!(exec(&mut client, &["INCR {t}d", "FCALL run 1 {t} KEYS *d"]), Reply::array([1.into(), Reply::array(["{t}d"])]));
        let refused = exec(&mut client, &["INCR {t}c", "FCALL run 1 {t} FLUSHALL"]);
        assert!(matches!(&refused, Reply::Error(text) if text.starts_with("CROSSSLOT ")), "{refused:?}");
        client.must_bulk("GET {t}c", "1");
    }
}

#[test]
fn a_command_with_an_invalid_number_of_keys_gets_the_error_of_a_server_and_writes_nothing() {
    const WRITE: &str = "return redis.call('INCR', '{t}a')";
    for (mode, count) in [(Mode::Static, 1), (Mode::Static, 2), (Mode::Cluster, 2)] {
        let shards = Shards::start(mode, Flavor::main(), count);
        let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::main(), &[]));
        let mut clients = [client_of(&weft), plain.client()];
        clients[1].must_bulk(&["FUNCTION", "LOAD", LIBRARY], "lib");
        let [digest, _] = clients.each_mut().map(|client| client.call(&["SCRIPT", "LOAD", WRITE]).text().unwrap());
        for number in ["3", "-1", "x", "", "+0", "00", "-0", "+1", "01", "4294967297"] {
            for head in [["EVAL", WRITE], ["EVALSHA", &digest], ["FCALL", "run"], ["ZUNIONSTORE", "{t}a"]] {
                let call = [head[0], head[1], number, "INCR", "{t}a"];
                let [through_weft, expected] = clients.each_mut().map(|client| {
                    let mut replies = vec![client.call(&call)];
                    for neighbour in ["PING", "INCR {t}b", "INCR far", "RENAME a b", "FCALL run 1 {t}b INCR {t}b"] {
                        client.must_ok("MULTI");
                        client.must_queue(neighbour);
                        client.must_queue(&call);
                        replies.push(client.call("EXEC"));
                    }
                    (replies, client.call("GET {t}a"))
                });
                assert_eq!(through_weft, expected, "{mode:?} of {count}: {call:?}");
            }
        }
    }
}

#[test]
fn keys_that_expire_together_are_alive_for_all_commands_or_for_none() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[shards.shard_of("{t}")];
    let wire = FaultProxy::start(server.address());
    // The commit may then come so late that these keys have expired.
    let weft = Weft::setup(&shards).through(&wire, server).set("transactions.patience_ms", 200_000).start();
    let (mut client, mut direct) = (client_of(&weft), server.client());
    client.must_ok("SET {t}session alive EX 100");
    client.must_ok("SET {t}count 10 EX 100");
    wire.set(Way::Requests, "INCRBY", Fault::Hold);
    client.must_ok("MULTI");
    client.must_queue("INCRBY {t}count 1");
    client.must_queue("FCALL run 1 {t}session GET {t}session");
    client.send("EXEC");
    wire.must_spring();
    direct.must_int("PEXPIRE {t}session 1", 1);
    direct.must_int("PEXPIRE {t}count 1", 1);
    eventually(PATIENCE, "the keys expire", || direct.call("EXISTS {t}session {t}count") == 0.into());
    wire.release();
    assert_eq!(client.receive(), Reply::array([Reply::from(11), "alive".into()]));
}

#[test]
fn copies_for_a_script_make_no_shard_evict_keys() {
    let noise = String::from_iter((0..50_000_u32).map(|number| sha1_smol::Sha1::from(number.to_be_bytes()).digest().to_string()));
    for policy in ["allkeys-lru", "volatile-lru"] {
        let shards = Shards::fixed_with(Flavor::main(), 2, &["--maxmemory-policy", policy]);
        let weft = Weft::start(&shards);
        let mut client = client_of(&weft);
        let mut server = shards.servers()[shards.shard_of("{t}")].client();
        client.must_ok("SET {t}cached v EX 1000");
        // Small pieces leave no large buffer behind.
        for piece in noise.as_bytes().chunks(20_000) {
            client.call(&["APPEND", "{t}new", str::from_utf8(piece).unwrap()]);
        }
        exec(&mut client, &["INCR {t}a", "FCALL run 1 {t}n INCR {t}n"]);
        let info = server.call("INFO memory").text().unwrap();
        let used: usize = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap();
        server.must_ok(&format!("CONFIG SET maxmemory {}", used + noise.len() / 2));

        assert_eq!(exec(&mut client, &["RENAME {t}new {t}doc", "FCALL run 1 {t}n INCR {t}n"]), Reply::array([Reply::ok(), 2.into()]));
        for call in ["FCALL run 1 {t}doc RENAME {t}doc {t}old", "FCALL run 1 {t} GET {t}doc"] {
            let refused = exec(&mut client, &["INCR {t}a", call]);
            assert!(matches!(&refused, Reply::Error(text) if text.starts_with("OOM ")), "{policy}: {call}");
        }
        client.must_reply("MGET {t}a {t}cached", Reply::array(["1", "v"]));
        client.must_int("STRLEN {t}doc", noise.len() as i64);
        assert!(server.call("INFO stats").text().unwrap().contains("evicted_keys:0\r"), "{policy}");
    }
}

#[test]
fn a_full_cache_runs_scripts_on_many_small_keys() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--maxmemory-policy", "volatile-lru"]);
    let weft = Weft::start(&shards);
    let mut client = client_of(&weft);
    let mut server = shards.servers()[shards.shard_of("{t}")].client();
    server.call(&["EVAL", "for i = 1, 5000 do redis.call('SET', '{t}fill' .. i, string.rep('x', 2000), 'EX', 1000) end", "0"]);
    let info = server.call("INFO memory").text().unwrap();
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap();
    server.must_ok(&["CONFIG", "SET", "maxmemory", used]);
    let calls = Vec::from_iter((0..100).map(|number| format!("FCALL run 1 {{t}}{number} INCR {{t}}{number}")));
    assert_eq!(exec(&mut client, &Vec::from_iter(calls.iter().map(String::as_str))), Reply::array([1; 100]));
}

#[test]
fn a_script_that_scans_its_key_in_a_transaction_needs_no_copy() {
    const SCAN: &str = "redis.call('HSET', KEYS[1], ARGV[1], 1) return redis.call('HSCAN', KEYS[1], 0)[1] ~= '0'";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.compute_bytes_max", 100_000).start();
    let mut client = weft.client();
    let noise = |number: u32| sha1_smol::Sha1::from(number.to_be_bytes()).digest().to_string();
    client.must_int(&format!("HSET h{}", String::from_iter((0..5000).map(|number| format!(" {number} {}", noise(number))))), 5000);
    for counter in ["{h}n".to_owned(), shards.key_on(1 - shards.shard_of("h"), "n")] {
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", SCAN, "1", "h", &counter]);
        client.must_queue(&["INCR", &counter]);
        client.must_reply("EXEC", Reply::array([1, 1]));
    }
    assert_eq!(shards.servers()[shards.shard_of("h")].calls("hscan"), 2);
}

#[test]
fn a_transaction_of_one_shard_waits_for_no_replica_although_it_has_a_function() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 2);
    let index = shards.shard_of("{t}");
    let _replica = shards.replica_of(index, Flavor::main());
    let weft = Weft::start(&shards);
    let mut client = client_of(&weft);
    let waits = shards.servers()[index].calls("wait");
    assert_eq!(exec(&mut client, &["FCALL run 1 {t}n INCR {t}n", "INCR {t}n"]), Reply::array([1, 2]));
    assert_eq!(shards.servers()[index].calls("wait"), waits);
}
