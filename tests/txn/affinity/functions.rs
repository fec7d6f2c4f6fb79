//! Functions before several shards: they may use only their keys, like scripts, and a library stays as the client loaded it.

use super::{Reply, must_refuse};
use crate::support::{Client, Flavor, Mode, PATIENCE, Shards, Weft, eventually};

const LIBRARY: &str = "#!lua name=keys
local function get(key) return redis.call('GET', key) end
redis.register_function('put', function(keys, args) redis.call('SET', args[1], args[2]) return {#keys, #args, get(args[1])} end)
redis.register_function('caught', function(keys, args)
  local read = redis.pcall('GET', args[1])
  redis.call('APPEND', keys[1], 'once')
  return read
end)
redis.register_function('late', function(keys, args)
  redis.call('APPEND', keys[1], 'once')
  return redis.call('SET', args[1], 1)
end)
redis.register_function{function_name='look', callback=function(keys, args) return get(args[1]) end, flags={'no-writes'}}";

fn load(client: &mut Client, library: &str) {
    client.must_bulk(&["FUNCTION", "LOAD", "REPLACE", library], "keys");
}

#[test]
fn a_function_finds_the_keys_that_it_makes_up_wherever_they_are() {
    Mode::ALL.into_iter().for_each(must_find_keys_of_functions);
}

fn must_find_keys_of_functions(mode: Mode) {
    let shards = Shards::start(mode, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    load(&mut client, LIBRARY);
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    for (key, home) in [(&one, 0), (&other, 1)] {
        let put = Reply::Array(vec![0.into(), 2.into(), "v".into()]);
        client.must_reply(&format!("FCALL put 0 {key} v"), put);
        client.must_bulk(&format!("FCALL_RO LOOK 0 {key}"), "v");
        shards.servers()[home].client().must_bulk(&format!("GET {key}"), "v");
        shards.servers()[1 - home].client().must_reply(&format!("KEYS {key}"), Reply::Array(vec![]));
        client.must_int(&format!("DEL {key}"), 1);
    }
    // When the function runs again, it does not repeat its write to its own key. The write that weft had kept back is really done.
    client.must_ok(&format!("SET {other} there"));
    client.must_bulk(&format!("FCALL caught 1 {one} {other}"), "there");
    client.must_bulk(&format!("GETDEL {one}"), "once");
    client.must_ok(&format!("FCALL late 1 {one} {other}"));
    client.must_bulk(&format!("GETDEL {one}"), "once");
    client.must_bulk(&format!("GETSET {other} there"), "1");
    shards.servers()[0].client().must_reply("KEYS k*", Reply::Array(vec![]));
    // The same holds in a transaction.
    client.must_ok("MULTI");
    client.must_queue(&format!("FCALL late 1 {one} {other}"));
    client.must_queue(&format!("FCALL late 1 {one} {one}"));
    client.must_queue("FCALL nothing 0");
    let Reply::Array(replies) = client.call("EXEC") else { panic!("no array") };
    assert_eq!(replies, [Reply::ok(), Reply::ok(), Reply::Error("ERR Function not found".into())]);
    client.must_bulk(&format!("GETDEL {one}"), "1");
}

#[test]
fn a_function_cannot_replace_what_servers_protect() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for attempt in ["setmetatable(_G, {})", "setmetatable(redis, {})", "redis = function() return 1 end", "_G = {}"] {
        load(&mut client, &format!("#!lua name=keys\nredis.register_function('try', function() {attempt} end)"));
        let Reply::Error(error) = client.call("FCALL try 0") else { panic!("{attempt}") };
        assert!(error.contains("Attempt to modify a readonly table"), "{error}");
    }
}

#[test]
fn a_function_is_what_its_library_is_now() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wefts = [Weft::start(&shards), Weft::start(&shards)];
    let [mut one, mut other] = wefts.each_ref().map(Weft::client);
    let version = |number: usize| format!("#!lua name=keys\nredis.register_function('version', function() return {number} end)");
    let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
    for number in 0..3 {
        load(&mut one, &version(number));
        for key in &keys {
            other.must_int(&format!("FCALL version 1 {key}"), number as i64);
        }
    }
    // The function moves to another library, and is then deleted.
    one.must_ok("FUNCTION DELETE keys");
    one.must_bulk(&["FUNCTION", "LOAD", &version(7).replace("name=keys", "name=moved")], "moved");
    other.must_int("FCALL version 0", 7);
    let Reply::Array(libraries) = other.call("FUNCTION LIST WITHCODE") else { panic!("no list") };
    assert!(format!("{libraries:?}").contains(&format!("{:?}", Reply::from(version(7).replace("name=keys", "name=moved").as_str()))));
    one.must_ok("FUNCTION FLUSH");
    other.must_err("FCALL version 0", "ERR Function not found");
    other.must_err("FCALL version x", "ERR Function not found");
}

#[test]
fn the_functions_of_a_large_library_soon_stop_sending_it() {
    const FUNCTIONS: usize = 20;
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, mut direct) = (weft.client(), shards.servers()[0].client());
    let functions = (0..FUNCTIONS).map(|number| format!("redis.register_function('f{number}', function() return 1 end)\n"));
    load(&mut client, &format!("#!lua name=keys\n{}--{}", String::from_iter(functions), "x".repeat(300_000)));
    let mut received = || {
        let info = direct.call("INFO stats").text().unwrap();
        info.lines().find_map(|line| line.trim_end().strip_prefix("total_net_input_bytes:")?.parse::<usize>().ok()).unwrap()
    };
    for number in 0..FUNCTIONS {
        let call = format!("FCALL f{number} 1 {}", shards.key_on(0, "k"));
        (0..40).for_each(|_| client.must_int(&call, 1));
        let before = received();
        client.must_int(&call, 1);
        assert!(received() - before < 100_000, "function {number}");
    }
}

#[test]
fn a_large_library_is_fetched_only_after_a_change() {
    let padded = |version: i64| format!("{}\n--{}", library("keys", version), "x".repeat(50_000));
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let (mut client, server) = (weft.client(), &shards.servers()[0]);
        let (mut direct, call) = (server.client(), format!("FCALL keys 1 {}", shards.key_on(0, "k")));
        load(&mut client, &padded(0));
        // Each change bypasses weft, and keeps the size of the library.
        for version in 1..=2 {
            load(&mut direct, &padded(version));
            (0..2).for_each(|_| client.must_int(&call, version));
            let fetches = server.calls("function|list");
            (0..5).for_each(|_| client.must_int(&call, version));
            assert_eq!(server.calls("function|list"), fetches, "{mode:?}");
        }
        client.must_int(&format!("FCALL keys 1 {}", shards.key_on(1, "k")), 0);
        for version in 3..=5 {
            load(&mut direct, &padded(version));
            direct.must_ok("CONFIG RESETSTAT");
            assert!(direct.call("FUNCTION LIST").items().is_some());
            (0..3).for_each(|_| client.must_int(&call, version));
        }
        direct.must_ok("ACL SETUSER default -info");
        load(&mut direct, &padded(6));
        client.must_int(&call, 6);
        direct.must_ok("ACL SETUSER default +info");
        direct.must_ok("FUNCTION FLUSH");
        client.must_err(&call, "ERR Function not found");
    }
}

#[test]
fn a_function_without_an_end_is_killed_as_one() {
    Mode::ALL.into_iter().for_each(must_kill_functions);
}

fn must_kill_functions(mode: Mode) {
    let shards = Shards::start(mode, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut stuck, mut client) = (weft.client(), weft.client());
    // Longer than the first run over shards, which counts its steps and ends by itself.
    client.must_ok("CONFIG SET busy-reply-threshold 1000");
    load(&mut client, "#!lua name=keys\nredis.register_function('endless', function() while true do end end)");
    for keys in [vec![0], vec![0, 1]] {
        let keys: Vec<String> = keys.iter().map(|shard| shards.key_on(*shard, "k")).collect();
        stuck.send(&format!("FCALL endless {} {}", keys.len(), keys.join(" ")));
        eventually(PATIENCE, "PING tells", || matches!(client.call("PING"), Reply::Error(error) if error.starts_with("BUSY")));
        let stats = client.call("FUNCTION STATS").items().expect("stats").to_vec();
        assert_eq!(stats[1].items().expect("a running function")[1], "endless".into());
        client.must_err("SCRIPT KILL", "BUSY Redis is busy running a script. You can only call FUNCTION KILL");
        client.must_ok("FUNCTION KILL");
        must_refuse(&stuck.receive(), "ERR Script killed by user with FUNCTION KILL");
        client.must_reply("PING", Reply::Simple("PONG".into()));
    }
    client.must_err("FUNCTION KILL", "NOTBUSY");
}

fn library(name: &str, version: i64) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return {version} end)")
}

#[test]
fn a_library_counts_as_loaded_only_if_all_shards_have_the_same_code() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let mut shard = shards.servers()[1].client();
        client.must_bulk(&["FUNCTION", "LOAD", &library("same", 1)], "same");
        client.must_bulk(&["FUNCTION", "LOAD", &library("price", 2)], "price");
        shard.must_bulk(&["FUNCTION", "LOAD", "REPLACE", &library("price", 1)], "price");
        for hello in ["HELLO 3", "HELLO 2"] {
            client.call(hello);
            shard.call(hello);
            for list in ["FUNCTION LIST", "FUNCTION LIST withcode"] {
                client.must_reply(list, shard.call(&format!("{list} LIBRARYNAME same")));
            }
            for list in ["FUNCTION LIST LIBRARYNAME", "FUNCTION LIST LIBRARYNAME withcode", "FUNCTION LIST WITHCODE WITHCODE"] {
                client.must_reply(list, shard.call(list));
            }
        }
        client.must_err(&["FUNCTION", "LOAD", &library("price", 2)], "ERR Library 'price' differs between shards");

        shard.must_ok("FUNCTION DELETE price");
        client.must_reply("FUNCTION LIST LIBRARYNAME price", Reply::Array(vec![]));
        client.must_err(&["FUNCTION", "LOAD", &library("price", 2)], "ERR Library 'price' already exists");
        assert_eq!(client.call("FUNCTION LIST").items().unwrap().len(), 2);
        client.must_int(&format!("FCALL price 1 {}", shards.key_on(1, "k")), 2);
    }
}

#[test]
fn a_shard_that_misses_a_load_is_logged_and_its_library_is_not_listed() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let mut weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_bulk(&["FUNCTION", "LOAD", &library("price", 1)], "price");
    shards.server(1).process().kill();
    assert_eq!(client.call("FUNCTION LIST").items().unwrap().len(), 1);
    client.must_err(&["FUNCTION", "LOAD", "REPLACE", &library("price", 2)], "UNAVAILABLE ");
    client.must_err("FUNCTION LIST", "UNAVAILABLE ");
    shards.server(1).restart();
    eventually(PATIENCE, "the library is left out", || client.call("FUNCTION LIST") == Reply::Array(vec![]));
    let line = format!("{}: it lacks the function library `price`", shards.servers()[1].address());
    eventually(PATIENCE, "the log names the shard", || weft.process().log().contains(&line));
}
