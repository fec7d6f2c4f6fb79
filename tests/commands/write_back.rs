//! What a computation over shards writes back. Only written keys go back, and only if every server takes its values.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, eventually};

/// Sends `commands`, which semicolons separate, with `keys` in place of X, Y and Z. Returns the last reply.
fn run(client: &mut Client, commands: &str, keys: &[String]) -> Reply {
    let key = |word: &str| ["X", "Y", "Z"].iter().position(|name| *name == word).map_or(word.to_owned(), |at| keys[at].clone());
    commands.split(';').fold(Reply::Nil, |_, command| client.call(&command.split_whitespace().map(key).collect::<Vec<_>>()[..]))
}

/// `commands` as a script with the keys X and Y.
fn as_script(commands: &str) -> String {
    let word = |word: &str| ["X", "Y"].iter().position(|name| *name == word).map_or(format!("'{word}'"), |at| format!("KEYS[{}]", at + 1));
    let call = |command: &str| format!("redis.pcall({})", command.split_whitespace().map(word).collect::<Vec<_>>().join(","));
    format!("EVAL {} 2 X Y", commands.split(';').map(call).collect::<String>())
}

/// `commands` as a script, and as a transaction that is computed on copies.
fn computed(commands: &str) -> [String; 2] {
    [as_script(commands), format!("MULTI;{commands};SINTERCARD 2 X Y;EXEC")]
}

fn dumps(client: &mut Client, keys: &[String]) -> Vec<Reply> {
    keys.iter().map(|key| client.call(&["DUMP", key])).collect()
}

/// Checks that `commands` end with an error that contains `cause`, and leave `keys` as they were.
#[track_caller]
fn must_apply_nothing(client: &mut Client, commands: &str, keys: &[String], cause: &str) {
    let before = dumps(client, keys);
    let reply = run(client, commands, keys);
    assert!(dumps(client, keys) == before, "{commands} has changed a key: {reply:?}");
    let is_clear = |text: &str| text.starts_with("ERR ") && text.contains(cause) && text.ends_with("nothing was applied");
    assert!(matches!(&reply, Reply::Error(text) if is_clear(text)), "{commands}: {reply:?}");
}

/// How to fill X, commands that take its value to Y, and a command that answers 1 when it has arrived.
const MOVES: [(&str, &str, &str); 9] = [
    ("SET X 1", "RENAME X Y", "STRLEN Y"),
    ("SET X 1", "COPY X Y", "STRLEN Y"),
    ("SADD X a b", "SMOVE X Y a", "SCARD Y"),
    ("SADD X a", "SUNIONSTORE Y X", "SCARD Y"),
    ("ZADD X 1 a", "ZUNIONSTORE Y 1 X", "ZCARD Y"),
    ("RPUSH X 1", "SORT X STORE Y", "LLEN Y"),
    ("SET X 1", "EVAL redis.call('DECR',KEYS[1])redis.call('INCR',KEYS[2]) 2 X Y", "STRLEN Y"),
    ("SET X 1", "FCALL move 2 X Y", "STRLEN Y"),
    ("SET X 1", "MULTI;INCR X;RENAME X Y;EXEC", "STRLEN Y"),
];

/// How to fill X, and commands that show all of it in the same way on each server.
const VALUES: [(&str, &str); 6] = [
    ("RPUSH X b a b 1", "LRANGE X 0 -1"),
    ("SADD X b a 1", "SORT X ALPHA"),
    ("HSET X b 1 a x", "HGETALL X"),
    ("ZADD X 0.5 a -inf b 0.1 c", "ZRANGE X 0 -1;ZCOUNT X 0.1 0.1"),
    ("XGROUP CREATE X g $ MKSTREAM", "XLEN X;XPENDING X g"),
    (
        "XADD X 1-1 f v;XADD X 9-1 f v g w;XADD X 10-1 f v;XADD X 11-1 f v;XADD X 12-1 f v;XGROUP CREATE X g 0;XGROUP CREATECONSUMER X g idle;\
         XREADGROUP GROUP g c COUNT 3 STREAMS X >;XDEL X 1-1 10-1 12-1",
        "XRANGE X - +;XPENDING X g;XGROUP CREATECONSUMER X g idle;XADD X 12-1 f v;XINFO GROUPS X",
    ),
];

const LIBRARY: &str = "#!lua name=moves\nredis.register_function('move', function(keys) return redis.call('RENAME', keys[1], keys[2]) end)";

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn between_servers_of_different_versions_values_arrive_in_both_directions() {
    // Redis and Valkey form no cluster together.
    for (mode, flavors) in [
        (Mode::Static, &[Flavor::Redis7, Flavor::Redis8, Flavor::Valkey][..]),
        (Mode::Cluster, &[Flavor::Redis7, Flavor::Redis8]),
        (Mode::Cluster, &[Flavor::Redis7, Flavor::Valkey]),
    ] {
        let shards = Shards::mixed(mode, &Vec::from_iter(flavors.iter().map(|flavor| (*flavor, &[][..]))));
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        client.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "moves");
        for (from, to) in (0..flavors.len()).flat_map(|from| (0..flavors.len()).map(move |to| (from, to))).filter(|(from, to)| from != to) {
            let keys = [shards.key_on(from, "from"), shards.key_on(to, "to")];
            for (fill, commands, arrived) in MOVES {
                run(&mut client, &format!("DEL X Y;{fill}"), &keys);
                assert_eq!(run(&mut client, &format!("{commands};{arrived}"), &keys), Reply::Integer(1), "{commands}");
            }
            for (fill, look) in VALUES {
                let before = run(&mut client, &format!("DEL X Y;{fill};PEXPIREAT X 9999999999999;MULTI;{look};PEXPIRETIME X;EXEC"), &keys);
                assert_eq!(run(&mut client, "RENAME X Y", &keys), Reply::ok(), "{fill}");
                assert_eq!(run(&mut client, &format!("MULTI;{look};PEXPIRETIME X;EXEC"), &keys[1..]), before, "{fill}");
            }
            if flavors[from] != Flavor::Redis7 {
                run(&mut client, "DEL X Y;HSET X a 1 b 2;HPEXPIREAT X 9999999999999 FIELDS 1 b", &keys);
                if flavors[to] == Flavor::Redis7 {
                    must_apply_nothing(&mut client, "RENAME X Y", &keys, "another version");
                } else {
                    assert_eq!(run(&mut client, "RENAME X Y;HPEXPIRETIME Y FIELDS 2 a b", &keys), Reply::array([-1, 9_999_999_999_999]));
                }
            }
        }
        eventually(PATIENCE, "nothing is left", || shards.internal_keys().is_empty());
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_reads_a_key_of_an_older_server_and_writes_one_of_a_newer() {
    let shards = Shards::mixed(Mode::Static, &[(Flavor::Redis7, &[]), (Flavor::Redis8, &[])]);
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    run(&mut client, "SADD X a;RPUSH Y most of the bytes", &keys);
    assert_eq!(run(&mut client, &as_script("SCARD X;SREM X nobody;SET X 1 XX NX;RPOP Y"), &keys), Reply::Nil);
    assert_eq!(run(&mut client, "LLEN Y", &keys), Reply::Integer(3));
    assert_eq!(run(&mut client, &format!("{};SCARD X", as_script("SADD X b;RPOP Y")), &keys), Reply::Integer(2));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_restores_its_dump_of_a_large_value_from_another_version() {
    let shards = Shards::mixed(Mode::Static, &[(Flavor::Valkey, &[]), (Flavor::Redis8, &[])]);
    let (weft, keys) = (Weft::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let commands = "SETRANGE X 99999 v;EVAL redis.call('RESTORE',KEYS[2],0,redis.call('DUMP',KEYS[1])) 2 X Y;STRLEN Y";
    assert_eq!(run(&mut weft.client(), commands, &keys), Reply::Integer(100_000));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn long_strings_move_between_versions_without_append_and_setrange() {
    // These two servers refuse each other's DUMPs.
    let options = &["--rename-command", "APPEND", "", "--rename-command", "SETRANGE", ""][..];
    let shards = Shards::mixed(Mode::Static, &[(Flavor::Redis8, options), (Flavor::Valkey, options)]);
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let mut rng = fastrand::Rng::with_seed(1);
    let values = [1_100_000, 600_000].map(|length| Vec::from_iter(std::iter::repeat_with(|| rng.u8(..)).take(length)));
    for (key, value) in keys.iter().zip(&values) {
        client.must_ok(&[b"SET", key.as_bytes(), value]);
    }
    let swap = "local values = redis.call('MGET', KEYS[1], KEYS[2]) return redis.call('MSET', KEYS[1], values[2], KEYS[2], values[1])";
    client.must_ok(&["EVAL", swap, "2", &keys[0], &keys[1]]);
    for (key, value) in keys.iter().rev().zip(values) {
        assert!(client.call(&["GET", key]) == Reply::Bulk(value), "{key}");
    }
}

#[test]
fn a_value_above_the_bulk_limit_of_a_server_is_refused_until_the_limit_is_raised() {
    let shards = Shards::mixed(Mode::Static, &[(Flavor::main(), &[]), (Flavor::main(), &["--proto-max-bulk-len", "1mb"])]);
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..3 {
        client.call(&[b"RPUSH", keys[0].as_bytes(), &Vec::from_iter(std::iter::repeat_with(|| rng.u8(..)).take(500_000))]);
    }
    let set_limit = |shard: usize, limit: &str| shards.servers()[shard].client().must_ok(&["CONFIG", "SET", "proto-max-bulk-len", limit]);
    for source_limit in ["512mb", "1mb"] {
        set_limit(0, source_limit);
        for commands in ["RENAME X Y".to_owned(), as_script("RENAME X Y")] {
            must_apply_nothing(&mut client, &commands, &keys, "proto-max-bulk-len is 1048576");
        }
    }
    set_limit(1, "2mb");
    assert_eq!(run(&mut client, "RENAME X Y;LLEN Y", &keys), Reply::Integer(3));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn the_copy_of_a_hash_whose_fields_have_all_expired_is_no_key() {
    let shards = Shards::fixed(Flavor::Valkey, 2);
    shards.servers().iter().for_each(|server| server.client().must_ok("DEBUG SET-ACTIVE-EXPIRE 0"));
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    run(&mut client, "HSET X f v;HPEXPIRE X 1 FIELDS 1 f;SET Y old", &keys);
    eventually(PATIENCE, "the field has expired", || run(&mut client, "HGET X f", &keys) == Reply::Nil);
    assert_eq!(run(&mut client, "MULTI;COPY X Y REPLACE;DEL X;EXEC", &keys), Reply::array([1, 1]));
    assert_eq!(run(&mut client, "EXISTS X Y", &keys), Reply::Integer(0));
}

/// The module of `series.c`, which the first test that needs it builds.
pub(crate) static SERIES: LazyLock<String> = LazyLock::new(|| {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("series.so");
    // The rename is atomic, since another run of the tests may load the module at this moment.
    let new = path.with_extension(std::process::id().to_string());
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/commands/series.c");
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&new).arg(source).status().expect("cc; run `make test`").success());
    std::fs::rename(new, &path).unwrap();
    path.display().to_string()
});

#[test]
fn a_value_does_not_leave_for_a_server_without_its_module() {
    let shards = Shards::mixed(Mode::Static, &[(Flavor::main(), &["--loadmodule", &SERIES]), (Flavor::main(), &[])]);
    let weft = Weft::start(&shards);
    let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
    shards.servers()[0].client().must_int(&["TS.ADD", &keys[0], "1", "5"], 1);
    must_apply_nothing(&mut weft.client(), "RENAME X Y", &keys, "other modules");
}

#[test]
fn commands_of_modules_take_keys_of_several_shards() {
    let alone = Server::start(Flavor::main(), &["--loadmodule", &SERIES]);
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--loadmodule", &SERIES]);
        let (weft, keys) = (Weft::start(&shards), [0, 1, 2].map(|shard| shards.key_on(shard, "k")));
        let mut clients = [weft.client(), alone.client()];
        for commands in [
            "DEL X Y Z;JSON.MSET X 1 5 Y 1 6",
            "JSON.MSET X 1 7 Z wrong 8",
            "JSON.MGET Y Z X Y 1",
            &format!("TS.CREATERULE X {{{}}}:compacted AGGREGATION avg 10;TS.MADD X 2 1 Z 3 2 X 4 3", keys[0]),
            "MULTI;TS.MADD Y 4 9 Z 4 8;JSON.MGET X Y Z 4;EXEC",
            "MULTI;JSON.MSET Y 2 4 Z 2 5;JSON.MGET X Y Z 2;EXEC",
        ] {
            let [ours, theirs] = clients.each_mut().map(|client| run(client, commands, &keys));
            assert_eq!(ours, theirs, "{commands}");
        }
        assert_eq!(run(&mut clients[0], "JSON.MGET X Y Z 2", &keys), Reply::array([1, 4, 5]));
        let rule = run(&mut clients[0], "TS.CREATERULE Y Z AGGREGATION avg 10", &keys);
        assert!(matches!(&rule, Reply::Error(text) if text.starts_with("CROSSSLOT")), "{rule:?}");
    }
}

#[test]
fn a_time_series_keeps_its_compaction_rules() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--loadmodule", &SERIES]);
        let weft = Weft::start(&shards);
        let (mut client, source) = (weft.client(), shards.key_on(0, "k"));
        let keys = [source.clone(), shards.key_on(1, "k"), format!("{{{source}}}:compacted")];
        // A series without rules loses nothing.
        for commands in computed("TS.ADD X 1 5") {
            assert_eq!(run(&mut client, &format!("DEL X;TS.ADD X 2 6;{commands};TS.RANGE X 0 9"), &keys).items().map(<[_]>::len), Some(2));
        }
        assert_eq!(run(&mut client, "TS.CREATERULE X Z AGGREGATION avg 10", &keys), Reply::ok());
        let state = |client: &mut Client| ["TS.INFO X", "TS.INFO Z", "TS.RANGE X 0 9"].map(|look| run(client, look, &keys));
        let before = state(&mut client);
        for commands in computed("TS.GET X;SADD Y a;EXPIRE X 5 XX") {
            assert_eq!(run(&mut client, &format!("DEL Y;{commands};SCARD Y"), &keys), Reply::Integer(1));
        }
        let destination = [keys[2].clone(), keys[1].clone()];
        for commands in computed("TS.ADD X 3 7;SADD Y b").into_iter().chain(["RENAME X Y".to_owned()]) {
            must_apply_nothing(&mut client, &commands, &keys, "compaction rules");
            must_apply_nothing(&mut client, &commands, &destination, "compaction rules");
        }
        assert_eq!(state(&mut client), before);
        // These scripts run where the series is, and are undone.
        for write in ["'TS.ADD',KEYS[1],3,7", "'TS.ADD',KEYS[1],1,7", "'TS.DEL',KEYS[1],0,9", "'DEL',KEYS[1]", "'DEL',KEYS[2]"] {
            let reply = run(&mut client, &format!("EVAL redis.call({write})redis.call('FLUSHALL') 2 X Z"), &keys);
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with("CROSSSLOT")), "{reply:?}");
            assert_eq!(state(&mut client), before, "{write}");
        }
    }
}

/// How to fill X, and commands that leave it with the same value. `WIDE` stands for enough to make a hash table, whose
/// growth the HMGET completes.
const UNCHANGED: [(&str, &str); 7] = [
    (
        "HSET X a 1 b 2 WIDE;HMGET X WIDE;HPEXPIREAT X 9999999999999 FIELDS 1 a",
        "HGET X a|HLEN X|HDEL X q|HSETNX X a 2|HINCRBY X a q|HPERSIST X FIELDS 1 b|HEXPIRE X 5 NX FIELDS 1 a|HGETEX X FIELDS 1 a|\
         HGETDEL X FIELDS 1 q|HSETEX X FNX FIELDS 1 a 1|HSETEX X KEEPTTL FIELDS 1 a 1|HPEXPIREAT X 9999999999999 FIELDS 1 a|\
         HGETEX X PXAT 9999999999999 FIELDS 1 a|HGETEX X PERSIST FIELDS 1 b|HEXPIRE X 50 FIELDS 1 b;HPERSIST X FIELDS 1 b|SET X 1 NX",
    ),
    ("VADD X VALUES 2 1 0 a;VADD X VALUES 2 0 1 b;VADD X VALUES 2 1 1 c", "VCARD X|VSIM X ELE a|PERSIST X|LPOP X|VADD X VALUES 2 1 0 a"),
    (
        "SET X 1",
        "MSETEX 2 X 1 Y 1|MSETEX 1 X 1 NX|MSETEX 1 X 1 XX KEEPTTL|SET X 1 IFEQ 1|SET X 1 IFEQ 2|SET X 2 IFEQ 2 GET|GETEX X PERSIST",
    ),
    ("SET X 1;DELEX X IFEQ 2", "DELEX X IFEQ 2|INCREX X BYINT 0|INCREX X BYINT 5 UBOUND 2|SET X 1 IFNE 2|SET X 1 IFNE 1"),
    ("SET X 1;DELIFEQ X 2", "DELIFEQ X 2|DELIFEQ X 1;SETNX X 1"),
    ("ARSET X 0 a", "ARSET X 0 a|ARMSET X 0 a|ARGET X 0|ARDEL X 5|ARDELRANGE X 4 5"),
    ("XADD X 1-1 f v;XGROUP CREATE X g 0;XDELEX X IDS 1 5-5", "XDELEX X IDS 1 5-5|XACKDEL X g IDS 1 1-1|XTRIM X MAXLEN 5|XACK X g 1-1"),
];

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn on_later_servers_just_the_keys_that_were_written_break_their_watches() {
    let wide = Vec::from_iter((0..40).map(|number| format!("f{number} {}", "v".repeat(80)))).join(" ");
    for flavor in [Flavor::Redis8, Flavor::Valkey] {
        let (shards, alone) = (Shards::fixed(flavor, 2), Server::start(flavor, &[]));
        let weft = Weft::start(&shards);
        let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let mut pairs = [[weft.client(), weft.client()], [alone.client(), alone.client()]];
        for (fill, cases) in UNCHANGED.map(|(fill, cases)| (format!("DEL X Y;{}", fill.replace("WIDE", &wide)), cases)) {
            // The other flavor has these commands.
            if matches!(run(&mut alone.client(), &fill, &keys), Reply::Error(text) if text.starts_with("ERR unknown command")) {
                continue;
            }
            // The last script begins where X is, is undone, and runs again on copies.
            let undone = |case: &str| as_script(&format!("{case};GET {}", keys[1])).replace(" 2 X Y", " 1 X");
            for commands in cases.split('|').flat_map(|case| computed(case).into_iter().chain([undone(case)])) {
                let [ours, theirs] = pairs.each_mut().map(|[watcher, writer]| {
                    run(watcher, &format!("{fill};WATCH X"), &keys);
                    [run(writer, &commands, &keys), run(watcher, "MULTI;EXISTS X;EXEC", &keys)]
                });
                assert_eq!(ours, theirs, "{flavor:?}: {commands}");
            }
        }
    }
}

#[test]
fn a_script_loses_no_write_that_looks_like_an_earlier_one() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    assert_eq!(run(&mut client, &format!("SET X 1;{};GET X", as_script("SET X 2 NX GET;SET X 3 XX GET")), &keys), "3".into());
    client.must_ok(&["MSET", "a b", "1", "c", "1", "a", "1", "b c", "1"]);
    client.must_int(
        &["EVAL", "redis.call('DEL', KEYS[1], KEYS[2]) return redis.call('DEL', KEYS[3], KEYS[4])", "4", "a b", "c", "a", "b c"],
        2,
    );
    client.must_int(&["EXISTS", "a b", "c", "a", "b c"], 0);
}

/// XDELEX answers -1 for an entry that is gone, and removes its references all the same.
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn references_to_a_deleted_entry_stay_removed() {
    let shards = Shards::fixed(Flavor::Redis8, 2);
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    for commands in computed("XDELEX X DELREF IDS 1 1-1") {
        run(&mut client, "DEL X;XADD X 1-1 f v;XGROUP CREATE X g 0;XREADGROUP GROUP g c STREAMS X >;XDEL X 1-1", &keys);
        run(&mut client, &commands, &keys);
        assert_eq!(run(&mut client, "XPENDING X g - + 9", &keys), Reply::Array(Vec::new()), "{commands}");
    }
}

#[test]
fn small_values_commit_as_the_commands_that_ran() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--notify-keyspace-events", "KA"]);
    let (weft, keys) = (Weft::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let (mut client, mut watcher) = (weft.client(), weft.client());
    for commands in computed("RPUSH X a b;LPOP X;XREADGROUP GROUP g c STREAMS Y >") {
        run(&mut watcher, "DEL X Y;XADD Y 1-1 f v;XGROUP CREATE Y g 0;WATCH Y", &keys);
        let mut listener = shards.servers()[0].client();
        listener.call(&format!("SUBSCRIBE __keyspace@0__:{}", keys[0]));
        run(&mut client, &commands, &keys);
        ["rpush", "lpop"].into_iter().for_each(|event| assert_eq!(listener.receive().items().unwrap()[2], event.into()));
        assert_eq!(run(&mut watcher, "MULTI;XACK Y g 1-1;EXEC", &keys), Reply::array([1]));
    }
}

#[test]
fn a_key_gets_the_value_of_its_copy_where_commands_do_not_serve() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, keys) = (Weft::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let mut client = weft.client();
    let long = "for n = 1, 3000 do redis.call('RPUSH', KEYS[1], ('x'):rep(30) .. n) redis.call('SREM', KEYS[2], n) end";
    run(&mut client, "SADD Y 2999 a", &keys);
    client.must_nil(&["EVAL", long, "2", &keys[0], &keys[1]]);
    assert_eq!(run(&mut client, "LINDEX X 2999", &keys).text(), Some("x".repeat(30) + "3000"));
    assert_eq!(run(&mut client, "SCARD Y", &keys), 1.into());
    assert_eq!(run(&mut client, &format!("{};SCARD Y", as_script("SADD Y b;EXPIREAT Y 1;SADD Y c;EXPIRE Y 500")), &keys), 1.into());
    shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default -zpopmin"));
    assert_eq!(run(&mut client, &format!("DEL X;ZADD X 1 a 2 b;{};ZCARD X", as_script("ZMPOP 1 X MIN")), &keys), 1.into());
}
