//! Shards at their `maxmemory`. weft runs what a single server still runs, and refuses the rest with the server's errors.

use crate::support::{Flavor, Mode, PATIENCE, Reply, Shards, Stage, Weft, eventually, on_each_isolation};

/// Sets the limit directly on all shards.
fn limit(shards: &Shards, bytes: u32) {
    shards.servers().iter().for_each(|server| server.client().must_ok(&format!("CONFIG SET maxmemory {bytes}")));
}

/// Checks that weft and a plain server reply alike to `filling`, and to `commands` when memory is full.
#[track_caller]
fn must_agree_when_full(stage: &Stage<'_>, filling: &str, commands: &str) {
    stage.must_agree(&format!("{filling}; CONFIG SET maxmemory 300; {commands}; CONFIG SET maxmemory 0"));
}

#[test]
fn a_full_queue_can_be_drained() {
    on_each_isolation(|stage| {
        must_agree_when_full(
            stage,
            "RPUSH X a b c d e f g h; RPUSH Y a; ZADD Z 1 a 2.5 b 3 c 4 d 5 e 6 f",
            "LPOP X; LPOP X 2; LMOVE X Y LEFT LEFT; BLPOP X 1; BRPOP Y X 1; BRPOP Y X 1; LMPOP 1 X LEFT; LMPOP 2 Y X LEFT; LPOP Y; LPOP Y 2; \
             LMPOP 1 Y LEFT; BLPOP Y 0.01; ZPOPMIN Z; ZPOPMAX Z 2; BZPOPMIN Z 1; ZMPOP 1 Z MIN; BZMPOP 1 1 Z MAX; ZPOPMIN Z; ZMPOP 1 Z MIN; \
             RPUSH X i; ZADD Z 1 a; DEL X; EXISTS X Y Z",
        );
        must_agree_when_full(
            stage,
            "XADD X 1-0 f 1; XADD X 2-0 f 2; XGROUP CREATE X g 0; XADD Y 1-0 f 1; XGROUP CREATE Y g 0",
            "XREADGROUP GROUP g c COUNT 1 STREAMS X >; XREADGROUP GROUP g c BLOCK 10 STREAMS X >; XREADGROUP GROUP g c STREAMS X >; \
             XACK X g 1-0; XCLAIM X g d 0 2-0; XAUTOCLAIM X g c 0 0; XREADGROUP GROUP g c STREAMS X 0; XDEL X 2-0; XTRIM X MAXLEN 0; \
             XADD X * f 3; XGROUP DESTROY Y g",
        );
    });
}

#[test]
fn what_needs_no_memory_is_carried_out_and_the_rest_refused() {
    on_each_isolation(|stage| {
        must_agree_when_full(
            stage,
            "SET X 1; SET Y 1; SET Z 1",
            "EXPIRE X 100; PERSIST X; GETEX X PERSIST; GETDEL X; MGET X Y; INCR X; MSET X 1 Y 2; MSETNX X 1 Z 2; RENAME Y X; RENAMENX X Z; \
             COPY X Y; DEL X Y Z; EXISTS X Y Z",
        );
        must_agree_when_full(
            stage,
            "SADD X a; SADD Y a b; HSET Z f 1 g 2",
            "SMOVE X Y a; SPOP X; SPOP X 2; SREM Y a; SINTER X Y; SUNIONSTORE X X Y; SINTERCARD 2 X Y; HDEL Z f; SADD X b; HSET Z f 1; \
             HGETALL Z; UNLINK X Y Z",
        );
    });
}

#[test]
fn any_number_of_keys_can_be_deleted_at_once() {
    on_each_isolation(|stage| {
        let [x, y, _] = stage.keys();
        let names: Vec<String> = (0..20_000).map(|number| format!("{{{}}}{number}", if number % 2 == 0 { &x } else { &y })).collect();
        let mut client = stage.client();
        for some in names.chunks(1000) {
            let pairs = some.iter().flat_map(|name| [name.as_str(), "1"]);
            client.must_ok(&std::iter::once("MSET").chain(pairs).collect::<Vec<_>>()[..]);
        }
        let elements: Vec<String> = (0..10_000).map(|number| number.to_string()).collect();
        client.must_int(&[&["SADD".to_owned(), x.clone()], &elements[..]].concat()[..], 10_000);
        limit(stage.shards(), 1);
        client.must_int(&[&["SREM".to_owned(), x], &elements[..]].concat()[..], 10_000);
        client.must_int(&[&["DEL".to_owned()], &names[..]].concat()[..], 20_000);
        limit(stage.shards(), 0);
    });
}

#[test]
fn a_script_is_for_the_server_to_decide_about() {
    on_each_isolation(|stage| {
        let mut scripts: Vec<Vec<Vec<u8>>> = Vec::new();
        let mut add = |words: &[&str]| scripts.push(words.iter().map(|word| word.as_bytes().to_vec()).collect());
        add(&["RPUSH", "X", "a", "b", "c", "d", "e", "f", "g"]);
        add(&["RPUSH", "Y", "a", "b", "c"]);
        add(&["SCRIPT", "LOAD", "return redis.call('RPOP', KEYS[1])"]);
        add(&["CONFIG", "SET", "maxmemory", "300"]);
        add(&["EVAL", "return redis.call('LPOP', KEYS[1])", "1", "X"]);
        add(&["EVALSHA", "8186207057b36d81e1cd19223f5ba217d0fa6b30", "1", "X"]);
        add(&["EVALSHA", "ffffffffffffffffffffffffffffffffffffffff", "1", "X"]);
        add(&["EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", "1", "X", "1"]);
        add(&["EVAL", "#!lua\nreturn redis.call('LPOP', KEYS[1])", "1", "X"]);
        add(&["EVAL", "#!lua flags=allow-oom\nreturn redis.call('RPUSH', KEYS[1], ARGV[1])", "1", "X", "h"]);
        add(&["EVAL", "#!lua flags=no-writes\nreturn redis.call('LRANGE', KEYS[1], 0, -1)", "1", "X"]);
        add(&["EVAL", "redis.call('LPOP', KEYS[1]) return redis.call('RPUSH', KEYS[1], ARGV[1])", "1", "X", "i"]);
        add(&["EVAL", "local key = tostring(KEYS[1]) return {redis.call('LPOP', key), #KEYS, #ARGV, ARGV[1]}", "1", "X", "j"]);
        add(&["EVAL", "return {redis.call('LPOP', KEYS[1]), redis.call('LPOP', KEYS[2])}", "2", "X", "Y"]);
        add(&["EVAL", "return redis.call('LPOP', ARGV[1])", "0", "Y"]);
        add(&["EVAL_RO", "return {redis.call('LLEN', KEYS[1]), redis.call('MGET', 'none1', 'none2', 'none3')}", "1", "X"]);
        add(&["EVAL", "redis.call('PUBLISH', 'news', 1) return redis.call('DEL', 'none1', 'none2', 'none3')", "1", "X"]);
        add(&["EVAL", "return redis.pcall('MSET', 'none1', 1, 'none2', 2, 'none3', 3) and 1", "1", "X"]);
        add(&["EXISTS", "none1", "none2", "none3"]);
        add(&["EVAL", "return redis.call('DEL', KEYS[1])", "1", "X"]);
        add(&["CONFIG", "SET", "maxmemory", "0"]);
        add(&["LRANGE", "Y", "0", "-1"]);
        stage.must_agree_on(&scripts);
    });
}

#[test]
fn a_transaction_that_was_queued_before_is_carried_out_if_it_needs_no_memory() {
    on_each_isolation(|stage| {
        for connect in [Stage::client, Stage::client_resp3] {
            let (mut client, [x, y, z]) = (connect(stage), stage.keys());
            client.must_int(&format!("RPUSH {x} a b c d e f"), 6);
            client.must_int(&format!("RPUSH {y} a b c"), 3);
            client.must_int(&format!("RPUSH {z} a"), 1);
            let elements = |elements: &[&str]| Reply::Array(elements.iter().map(|element| Reply::from(*element)).collect());
            let mut exec = |commands: &[String], replies: Result<Vec<Reply>, &str>| {
                client.must_ok("MULTI");
                commands.iter().for_each(|command| client.must_queue(command));
                limit(stage.shards(), 1);
                match replies {
                    Ok(replies) => client.must_reply("EXEC", Reply::Array(replies)),
                    Err(error) => drop(client.must_err("EXEC", error)),
                }
                limit(stage.shards(), 0);
            };
            exec(&[format!("LPOP {x}"), format!("LLEN {x}")], Ok(vec!["a".into(), 5.into()]));
            exec(&[format!("LPOP {x} 2"), format!("LLEN {x}")], Ok(vec![elements(&["b", "c"]), 3.into()]));
            exec(&[format!("LPOP {x}"), format!("LPOP {y}"), format!("DEL {z}")], Ok(vec!["d".into(), "a".into(), 1.into()]));
            exec(&[format!("LPOP {x}"), format!("RPOP {y} 2")], Ok(vec!["e".into(), elements(&["c", "b"])]));
            exec(&[format!("LPOP {x}"), format!("SET {y} 1")], Err(REFUSED));
            exec(&[format!("LPOP {x}"), format!("SET {x} 1")], Err(REFUSED));
            client.must_reply(&format!("LRANGE {x} 0 -1"), elements(&["f"]));
            client.must_int(&format!("EXISTS {x} {y} {z}"), 1);
            assert!(!stage.shards().internal_keys().iter().any(|(_, name)| name.contains("x:") || name.contains("c:")));
        }
    });
}

/// Keys of one shard, named behind `K`, with replies that have nulls, maps, sets and doubles.
const FILLING: &str = "XADD Ks 1-0 f 1; XADD Ks 2-0 f 2; XGROUP CREATE Ks g 0; XGROUP CREATE Ks unused 0; \
    XREADGROUP GROUP g c STREAMS Ks >; XDEL Ks 1-0; XADD Kt 1-0 f 1; XADD Ku 1-0 groups consumers; XADD Kv 1-0 f 1; \
    XGROUP CREATE Ke g 0 MKSTREAM; HSET Kh z 1 a 2 y 3 b 4 x 5; SADD Km 5 1 4 2 3 9 8; SADD Kn 9 1 2 4; ZADD Kz 0.1 a 1e30 b inf c; \
    GEOADD Kg 13.361389 38.115556 a 15.087269 37.502669 b; MSET Ka ohmytext Kb mynewtext; RPUSH Kl 2 1";

/// `~` is a line break, with which more commands run natively.
const NATIVE: &str = "XINFO GROUPS Ks; XINFO GROUPS Kt; XINFO GROUPS K0; XINFO CONSUMERS Ks g; XINFO STREAM Ks; XINFO STREAM Ke; \
    XINFO STREAM Ku; XINFO STREAM Ks FULL; XINFO STREAM Ke FULL; XPENDING Ks unused; XPENDING Ks g; XREAD STREAMS Kv Ks Ku Kt 0 0 0 0; \
    XREAD STREAMS Kt Kt 0 0; XREAD STREAMS K0 0; XREADGROUP GROUP g c STREAMS Ks Ke 0 0; XREADGROUP GROUP g c STREAMS Ks >; \
    HGETALL Kh; HGETALL K0; HGETALL Km; HMGET Kh q a; SMEMBERS Km; SMEMBERS K0; SINTER Km Kn; SUNION Kn Km; SDIFF Km Kn; SPOP K0 2; \
    ZMSCORE Kz a q b c; ZSCORE Kz a; ZSCORE Kz q; ZRANGE Kz 0 -1 WITHSCORES; ZPOPMIN K0; ZMPOP 1 K0 MIN; LPOP K0 2; \
    GEOPOS Kg a q b; GEOPOS K0 a; GEOHASH Kg q a; GEOSEARCH Kg FROMLONLAT 15 37 BYRADIUS 200 km ASC; \
    GEOSEARCH Kg FROMLONLAT 15 37 BYRADIUS 200 km ASC WITHCOORD WITHDIST WITHHASH; GEORADIUS_RO Kg 15 37 200 km ASC WITHCOORD; \
    GEORADIUSBYMEMBER_RO Kg a 200 km ASC WITHDIST; LCS Ka Kb IDX WITHMATCHLEN; MGET K0 Ka; SORT_RO Kl GET # LIMIT 0 2; \
    BITFIELD_RO Ka GET u8 0; TTL Ka; OBJECT ENCODING K0~; GEODIST Kg a q~q; ZPOPMIN K0 2; LMPOP 1 K0 LEFT; BLPOP K0 K1 1; \
    BRPOP Kh 1; BLPOP Kl x; BZPOPMAX K0 0; BZPOPMIN Kz -1; BLMPOP 1 1 K0 LEFT; BZMPOP 1 1 K0 MIN";

/// `reply` without the idle times of consumers.
fn timeless(reply: Reply) -> Reply {
    let value =
        |name: &Reply, value| if matches!(name.text().as_deref(), Some("idle" | "inactive")) { Reply::Nil } else { timeless(value) };
    match reply {
        Reply::Map(pairs) => Reply::Map(pairs.into_iter().map(|(name, other)| (name.clone(), value(&name, other))).collect()),
        Reply::Array(items) => {
            Reply::array(std::iter::once(&Reply::Nil).chain(&items).zip(&items).map(|(before, item)| value(before, item.clone())))
        }
        other => other,
    }
}

#[test]
fn a_reply_that_lua_would_change_is_the_usual_one() {
    on_each_isolation(|stage| {
        let (mut client, [here, there, _]) = (stage.client(), stage.keys());
        let named = |command: &str| command.trim().replace(" K", &format!(" {{{here}}}"));
        for command in FILLING.split(';').map(named) {
            assert!(!matches!(client.call(&command), Reply::Error(_)), "{command}");
        }
        for mut client in [stage.client(), stage.client_resp3()] {
            // In one step, and by the commit of a transaction over shards.
            for (command, other) in NATIVE.split(';').map(named).flat_map(|command| [(command.clone(), &here), (command, &there)]) {
                let [usual, when_full] = [0, 1].map(|bytes| {
                    client.must_ok("MULTI");
                    client.must_queue(&Vec::from_iter(command.split(' ').map(|word| word.replace('~', "\n")))[..]);
                    client.must_queue(&format!("PERSIST {other}"));
                    limit(stage.shards(), bytes);
                    timeless(client.call("EXEC"))
                });
                limit(stage.shards(), 0);
                assert!(usual.items().is_some(), "{command}: {usual:?}");
                assert_eq!(when_full, usual, "{command}; PERSIST {other}");
            }
        }
    });
}

#[test]
fn an_integer_that_lua_would_round_is_exact_or_refused() {
    const WIDE: i64 = (1 << 62) + 1;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let [key, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let stream = format!("{{{key}}}s");
        client.must_reply(&format!("BITFIELD {key} SET u63 0 {WIDE}"), Reply::array([0]));
        client.must_int(&format!("PEXPIREAT {key} {WIDE}"), 1);
        client.must_bulk(&format!("XADD {stream} 1-0 f 1"), "1-0");
        client.must_ok(&format!("XSETID {stream} 1-0 ENTRIESADDED {WIDE}"));
        for read in [format!("BITFIELD_RO {key} GET u63 0"), format!("PEXPIRETIME {key}"), format!("XINFO STREAM {stream}")] {
            for (written, exec, bytes) in [(&stream, format!("EXEC XX {key}"), 0), (&stream, "EXEC".into(), 1), (&other, "EXEC".into(), 1)]
            {
                client.must_ok("MULTI");
                client.must_queue(&read);
                client.must_queue(&format!("PERSIST {written}"));
                limit(&shards, bytes);
                let reply = format!("{:?}", client.call(&exec));
                limit(&shards, 0);
                let is_refused = reply.contains("OOM") || reply.contains("cannot read its reply exactly");
                assert!(reply.contains(&WIDE.to_string()) || bytes > 0 && is_refused, "{read}; {exec}: {reply}");
            }
        }
    }
}

#[test]
fn a_slot_that_moves_key_by_key_can_be_drained() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let (weft, list) = (Weft::start(&shards), shards.key_on(0, "l"));
    let mut client = weft.client();
    client.must_int(&format!("RPUSH {list} a b c"), 3);
    let [mut source, mut target] = [0, 1].map(|shard| shards.servers()[shard].client());
    let [from, to] = [&mut source, &mut target].map(|node| node.call("CLUSTER MYID").text().unwrap());
    let Reply::Integer(slot) = source.call(&format!("CLUSTER KEYSLOT {list}")) else { panic!("no slot") };
    target.must_ok(&format!("CLUSTER SETSLOT {slot} IMPORTING {from}"));
    source.must_ok(&format!("CLUSTER SETSLOT {slot} MIGRATING {to}"));
    limit(&shards, 1);
    client.must_bulk(&format!("LPOP {list}"), "a");
    client.must_err(&format!("RPUSH {list} d"), "OOM");
    client.must_reply(&format!("LRANGE {list} 0 -1"), Reply::array(["b", "c"]));
    client.must_int(&format!("DEL {list}"), 1);
}

#[test]
fn a_lock_that_a_dead_proxy_has_left_does_not_keep_a_full_memory_full() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let [x, y] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let survivor = Weft::setup(&shards).set("transactions.lease_ms", 500).start();
        let mut client = survivor.client();
        client.must_ok(&format!("MSET {x} 1 {y} 1"));
        let mut doomed = Weft::setup(&shards).set("transactions.lease_ms", 500).env("WEFT_FAILPOINT", "before-commit").start();
        doomed.client().send(&format!("MSET {x} 2 {y} 2"));
        doomed.process().must_exit();
        limit(&shards, 1);
        eventually(PATIENCE, "it is deleted", || client.call(&format!("DEL {x}")) == Reply::Integer(1));
        client.must_reply(&format!("GET {y}"), "2");
    }
}

const REFUSED: &str = "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'.";

#[test]
fn a_transaction_of_one_command_over_shards_is_aborted_like_any_other() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, [a, b]) = (Weft::start(&shards), [0, 1].map(|index| shards.key_on(index, "k")));
    let mut client = weft.client();
    client.must_ok(&["SET", &a, "1"]);
    limit(&shards, 300);
    client.must_ok("MULTI");
    client.must_queue(&["COPY", &a, &b]);
    assert!(client.must_err("EXEC", "EXECABORT").contains("OOM"));
    client.must_err(&["COPY", &a, &b], "OOM");
    client.must_nil(&["GET", &b]);
}

#[test]
fn a_transaction_of_one_native_command_is_aborted_like_any_other() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    limit(&shards, 300);
    for command in ["BITFIELD k INCRBY u4 1 1", "SORT {k}a ALPHA STORE {k}b"] {
        client.must_ok("MULTI");
        client.must_queue(command);
        assert!(client.must_err("EXEC", "EXECABORT").contains("OOM"));
        client.must_err(command, "OOM");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_command_that_a_full_shard_lacks_aborts_a_transaction_over_shards() {
    let shards = Shards::fixed(Flavor::Redis7, 2);
    let (weft, [a, b]) = (Weft::start(&shards), [0, 1].map(|index| shards.key_on(index, "k")));
    let mut client = weft.client();
    client.must_ok(&["SET", &a, "1"]);
    limit(&shards, 300);
    client.must_ok("MULTI");
    client.must_queue(&["EVAL", "return redis.call('DEL', KEYS[1], KEYS[2])", "2", &a, &b]);
    client.must_queue(&["HPERSIST", &b, "FIELDS", "1", "f"]);
    client.must_err("EXEC", "EXECABORT");
    client.must_bulk(&["GET", &a], "1");
}

#[test]
fn blocking_commands_in_a_transaction_neither_wait_nor_fail() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, [stream, here, there]) =
        (weft.client(), [(0, "s"), (0, "a"), (1, "b")].map(|(shard, name)| shards.key_on(shard, name)));
    client.must_ok(&format!("XGROUP CREATE {stream} block 0 MKSTREAM"));
    limit(&shards, 1);
    let reads = [format!("XREAD COUNT 1 BLOCK 0 STREAMS {stream} 0"), format!("XREADGROUP GROUP block 5 BLOCK 0 STREAMS {stream} >")];
    let pops = [format!("BLPOP {here} {there} 0"), format!("BZMPOP 0 2 {here} {there} MIN")];
    // At one shard, over two, and computed on copies.
    for other in [format!("DEL {here}"), format!("DEL {there}"), format!("SMOVE {here} {there} m")] {
        for command in reads.iter().chain(&pops) {
            client.must_ok("MULTI");
            [command, &other].into_iter().for_each(|command| client.must_queue(command));
            client.must_reply("EXEC", Reply::Array(vec![Reply::NilArray, 0.into()]));
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_full_primary_whose_replica_is_frozen_still_deletes_across_shards() {
    let options = ["--cluster-node-timeout", "600000"];
    let shards = Shards::cluster_with(Flavor::Redis8, 3, &options);
    let mut replica = shards.replica_with(0, Flavor::Redis8, &options);
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut primary = shards.servers()[0].client();
    primary.must_ok(&["SET", &a, "1"]);
    primary.must_int("WAIT 1 15000", 1);
    shards.servers()[1].client().must_ok(&["SET", &b, "2"]);
    let weft = Weft::setup(&shards).set("transactions.patience_ms", 60_000).start();

    limit(&shards, 1);
    primary.must_err("SUBSCRIBE channel", "OOM");
    replica.process().pause();
    let mut client = weft.client();
    client.set_patience(3 * PATIENCE);
    client.must_int(&["DEL", &a, &b], 2);
}
