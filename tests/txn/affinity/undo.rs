//! Each command that the undo log knows, with each of its options on the latest servers. A script that is undone leaves no trace, and one
//! that runs again has the effect of one run on a plain server.

use super::{Reply, eval, must_refuse};
use crate::support::{Client, Flavor, STATE, Server, Shards, Weft};

/// How to fill the key K: a command that is called so many times, with the number of the call for `#`, and further commands.
type Fill = (&'static str, usize, &'static str);

/// Values, and writes to them. `|` separates the scripts, `;` the commands of one. `BIG` is the greatest integer.
const ROWS: [(&[Fill], &str); 9] = [
    (
        &[
            ("SET K text", 1, "PEXPIREAT K 9999999999999"),
            ("SET K 5", 1, ""),
            ("SET K text", 1, "PEXPIREAT K 900000000000000000"),
            ("", 0, ""),
        ],
        "SET K w|SET K w NX|SET K w XX GET|SET K w KEEPTTL|SET K w PXAT 8888888888888|SET K w PXAT 1|SET K w IFEQ text|SET K w IFEQ q GET|\
         SET K w IFNE q|SET K w IFDNE 0000000000000000|SETNX K w|GETSET K w|INCR K|DECR K|INCRBY K 2|DECRBY K 2|INCRBYFLOAT K 1.5|APPEND K w|\
         SETRANGE K 9 w|GETDEL K|GETEX K PERSIST|GETEX K PXAT 1|DELEX K IFEQ text|DELIFEQ K text|INCREX K BYINT 2|MSETEX 1 K w KEEPTTL|\
         PERSIST K|EXPIRE K 0|EXPIRE K -1 LT|PEXPIRE K 5000 XX GT;PERSIST K|EXPIRE K 50 NX;PERSIST K|SETEX K 50 w;PERSIST K|PSETEX K 5000 w;DEL K",
    ),
    (
        &[
            ("HSET K f# #", 600, "HPEXPIREAT K 9999999999999 FIELDS 2 f1 f2;PEXPIREAT K 9999999999999"),
            ("HSET K f# #", 2, "HPEXPIREAT K 9999999999999 FIELDS 1 f1"),
        ],
        "HSET K f1 w new w|HSET K f1 1|HMSET K f1 w f1 x f3 y|HSET K f1|HSETNX K f1 w|HSETNX K new w|HINCRBY K f1 2|HINCRBYFLOAT K f2 1.5|\
         HDEL K f1 f2 f3 no|HDEL K f1;HSET K f1 1|HPERSIST K FIELDS 1 f1|HPEXPIREAT K 1 FIELDS 2 f1 f3|HSET K f3 w;HPEXPIREAT K 8888888888888 FIELDS 1 f3|\
         HGETDEL K FIELDS 1 f1|HGETEX K PERSIST FIELDS 1 f1|HSETEX K KEEPTTL FIELDS 1 f1 w|HSETEX K PXAT 8888888888888 FIELDS 1 new w;HDEL K f2",
    ),
    (
        &[("APPEND K text#", 600, "PEXPIREAT K 9999999999999"), ("SET K 5", 1, "")],
        "APPEND K w|APPEND K|SETRANGE K 0 www|SETRANGE K 4090 www|SETRANGE K 9000 w|SETRANGE K -1 w|SETRANGE K BIG w|SETRANGE K 1|SETBIT K 0 1|\
         SETBIT K 15 0|SETBIT K 90000 0|SETBIT K 8 2|APPEND K w;SETRANGE K 4091 xyz;SETBIT K 8 1|SETBIT K 8 1;DEL K;APPEND K w|\
         BITFIELD K SET i64 77 -1 INCRBY u8 90000 1|BITFIELD K GET u8 0|BITFIELD K SET u8 BIG 1|PEXPIREAT K 8888888888888|EXPIREAT K 1",
    ),
    (
        &[("SADD K m#", 600, "PEXPIREAT K 9999999999999")],
        "SADD K m1 new new|SREM K m1 no m1|SREM K m1;SADD K m1|SMOVE K O m1|SMOVE K O no|SMOVE K K m1|SMOVE K O|SADD O m1 new;SMOVE O K new;\
         SMOVE O K m1|SPOP K 0|SPOP K 9999|SPOP K -1|SPOP K;SPOP K 590;DEL K",
    ),
    (
        &[("ZADD K # m#", 200, "PEXPIREAT K 9999999999999")],
        "ZADD K 5 m1 7 new|ZADD K NX CH 5 m1 7 new|ZADD K xx gt 5 m1 1 m9|ZADD K LT INCR -1 m3|ZADD K +inf m1 -inf m2|ZADD K LATER 5 m1|ZADD K NX|\
         ZINCRBY K 0.1 m3|ZREM K m1 no|ZPOPMIN K|ZPOPMIN K 0|ZPOPMAX K 3|ZPOPMIN K BIG|ZPOPMAX K BIG|ZPOPMIN K nan|ZREMRANGEBYRANK K 5 BIG|\
         ZREMRANGEBYSCORE K (5 +inf|ZREMRANGEBYSCORE K -inf +inf|ZMPOP 2 O K MAX COUNT 3|ZMPOP 2 K K min|GEOADD K CH 1 2 m1 3 4 new",
    ),
    (
        &[("RPUSH K a-long-element-so-that-the-list-has-several-nodes-# e", 300, "PEXPIREAT K 9999999999999")],
        "LPUSH K a b|RPUSH K a b|LPUSHX K a|RPUSHX K a|LPOP K|RPOP K 3|LPOP K 0|LPOP K BIG|RPOP K BIG|LPOP K 1.5|LSET K -2 w|LSET K BIG w|\
         LTRIM K 5 -7|LTRIM K 5 BIG|LTRIM K -BIG 5|LTRIM K 1 1.5|LTRIM K 5 3|LREM K 0 e|LREM K -2 e|LREM K BIG e|LREM K -BIG e|RPOPLPUSH K K|\
         RPOPLPUSH K O|LMOVE K O left RIGHT|LMOVE K O UP DOWN|RPUSH O a;LMOVE O K RIGHT right|LINSERT K AFTER e w|LINSERT K BEFORE e e|\
         LINSERT K AFTER no w|LMPOP 2 O K RIGHT COUNT 3|LMPOP 2 K K left",
    ),
    (
        &[("XADD K #-1 f v", 250, "XDEL K 240-1;XGROUP CREATE K g 0;XREADGROUP GROUP g c COUNT 120 STREAMS K >;XACK K g 1-1 2-1")],
        "XADD K 999-1 f v|XADD K 999-* f v|XADD K 1-1 f v|XADD K NOMKSTREAM KEEPREF 999-1 f v|XADD K MAXLEN 1000 999-1 f v|XADD K MAXLEN 9 999-1 f v|\
         XADD K MAXLEN = 9 999-1 f v|XADD K MAXLEN ~ 100 999-1 f v|XADD K MAXLEN ~ 100 LIMIT 200 999-1 f v|XADD K LIMIT 200 MAXLEN ~ 100 999-1 f v|\
         XADD K MAXLEN ~ many 999-1 f v|XADD K MAXLEN ~ 100 1-1 f v|XADD K MINID 9 999-1 f v|XADD K MINID ~ 200 999-1 f v|\
         XADD K KEEPREF MAXLEN 9 999-1 f v|XADD K DELREF MAXLEN 9 999-1 f v|XADD K ACKED MAXLEN 9 999-1 f v|XADD K MAXLEN 9 DELREF 999-1 f v|\
         XADD K MAXLEN ~ 100 ACKED 999-1 f v|XADD K ACKED MINID 9 999-1 f v|XADD K 998-1 f v;XADD K MAXLEN 1 999-1 f v|XADD K LATER 999-1 f v|\
         XTRIM K MAXLEN 9 DELREF|XDELEX K DELREF IDS 1 3-1|XACKDEL K g IDS 1 3-1|XCFGSET K IDMP-MAXSIZE 5|XTRIM K MAXLEN 249|XTRIM K MAXLEN 248|\
         XTRIM K MAXLEN ~ 100|XTRIM K MAXLEN ~ BIG|XTRIM K LIMIT 999 MAXLEN ~ 9|XTRIM K MINID 1-1|XTRIM K MINID = 1-2|XTRIM K MINID 2|XTRIM K MINID|\
         XTRIM O MAXLEN 5;XADD O 1-1 f v|XACK K g 3-1 4-1 3-1 1-1 200-1|XACK K g 3|XACK K g 03-01|XACK K g 3-1 wrong|XACK K no 3-1|XACK K|\
         XACK K g 3-1;XDEL K 3-1|XACK K g 3-1;XADD K 999-1 f v",
    ),
    (
        &[
            ("RPUSH K e", 1, "PEXPIREAT K 9999999999999;RPUSH O a e;PEXPIREAT O 8888888888888"),
            ("HSET K f 1", 1, "PEXPIREAT K 9999999999999;ZADD O 1 m;PEXPIREAT O 8888888888888"),
        ],
        "RPOPLPUSH K K|RPOPLPUSH K O;LREM O 0 e;LPOP O|LPUSH K a;LREM K 1 a;LREM K -1 e;LPUSHX K b|HSET K f 2;RPOPLPUSH K O;HDEL K f|\
         ZADD O 2 m;RPOPLPUSH K O;PERSIST O|HINCRBY K f 1;ZADD O 2 n;RENAME K O|DEL {k}a {k}b K O|DEL K {k}a {k}b;RPOPLPUSH O K|\
         DEL O;DEL K O O;XADD O 1-1 f v",
    ),
    (&[("ARSET K # v", 5, "ARINSERT K w")], "ARSET K 1 w|ARDEL K 1|ARINSERT K x|ARSEEK K 9"),
];

const KEYS: [&str; 2] = ["{k}", "{k}other"];

/// Lua that calls `commands` and goes on after their errors.
fn calls(commands: &str) -> String {
    let word = |word: &str| match word {
        "K" => "KEYS[1]".to_owned(),
        "O" => "KEYS[2]".to_owned(),
        _ => format!("'{}'", word.replace('#', "'..number..'").replace("BIG", &i64::MAX.to_string())),
    };
    let call = |command: &str| format!("redis.pcall({}) ", Vec::from_iter(command.split_whitespace().map(word)).join(","));
    commands.split(';').filter(|command| !command.is_empty()).map(call).collect()
}

/// `script` with a call that never runs, but for which it needs the sandbox.
fn unproven(script: &str) -> String {
    format!("if false then redis.call('FLUSHALL') end {script}")
}

/// Runs `test` with a client of a weft before two shards of `flavor`, one of the shard of [`KEYS`], and a key of the other shard.
fn before_two(flavor: Flavor, test: impl FnOnce(&mut Client, &mut Client, &str)) {
    let shards = Shards::fixed(flavor, 2);
    let (weft, home) = (Weft::start(&shards), shards.shard_of(KEYS[0]));
    test(&mut weft.client(), &mut shards.servers()[home].client(), &shards.key_on(1 - home, "foreign"));
}

fn must_undo_every_row(flavor: Flavor) {
    let alone = Server::start(flavor, &[]);
    let mut plain = alone.client();
    before_two(flavor, |client, shard, foreign| {
        let mut faults = Vec::new();
        for ((each, times, then), cases) in ROWS.iter().flat_map(|(fills, cases)| fills.iter().map(move |fill| (fill, cases))) {
            let fill = format!("redis.call('DEL', unpack(KEYS)) for number = 1, {times} do {} end {}", calls(each), calls(then));
            let mut filled = None;
            for case in cases.split('|') {
                assert_eq!([&mut *shard, &mut plain].map(|server| eval(server, &fill, &KEYS, &[])), [Reply::Nil, Reply::Nil]);
                let before = filled.get_or_insert_with(|| eval(shard, STATE, &KEYS, &[]));
                assert!(before.items().is_some(), "{before:?}");
                let refused = eval(client, &format!("{} redis.call('FLUSHALL')", calls(case)), &KEYS, &[]);
                if !matches!(&refused, Reply::Error(text) if text.starts_with("CROSSSLOT")) || eval(shard, STATE, &KEYS, &[]) != *before {
                    faults.push(format!("{case} after {each} is not undone: {refused:?}"));
                }
                let script = format!("{} return redis.call('GET', ARGV[1])", calls(case));
                let replies = [&mut *client, &mut plain].map(|client| eval(client, &script, &KEYS, &[foreign]));
                if replies[0] != replies[1] || eval(shard, STATE, &KEYS, &[]) != eval(&mut plain, STATE, &KEYS, &[]) {
                    faults.push(format!("{case} after {each} differs: {replies:?}"));
                }
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn every_row_is_undone_on_redis_7() {
    must_undo_every_row(Flavor::Redis7);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn every_row_is_undone_on_redis_8() {
    must_undo_every_row(Flavor::Redis8);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn every_row_is_undone_on_valkey() {
    must_undo_every_row(Flavor::Valkey);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn an_idempotent_entry_is_added_once_and_its_duplicate_deletes_nothing() {
    before_two(Flavor::Redis8, |client, _, foreign| {
        for options in ["IDMP shop order", "IDMPAUTO shop", "MAXLEN 100 IDMP shop order", "NOMKSTREAM KEEPREF IDMP shop order"] {
            eval(client, &calls("DEL K;XADD K 1-1 f v"), &KEYS, &[]);
            let add = calls(&format!("XADD K {options} * f w"));
            for _original_and_duplicate in 0..2 {
                eval(client, &format!("{add} return redis.call('INCR', ARGV[1])"), &KEYS, &[foreign]);
                client.must_int(&["XLEN", KEYS[0]], 2);
                must_refuse(&eval(client, &format!("{add} redis.call('FLUSHALL')"), &KEYS, &[]), "CROSSSLOT");
                client.must_int(&["XLEN", KEYS[0]], 2);
            }
        }
    });
}

#[test]
fn a_long_stream_is_trimmed_roughly_without_a_dump() {
    before_two(Flavor::main(), |client, shard, _| {
        eval(shard, &format!("for number = 1, 1150 do {} end", calls("XADD K #-1 f v")), &KEYS, &[]);
        let add = "local key = KEYS[1] return redis.call('XADD', key, 'MAXLEN', '~', 1000, '*', 'f', 'v') and redis.call('XLEN', key)";
        assert_eq!(eval(client, &unproven(add), &KEYS, &[]), Reply::Integer(1051));
        assert!(!shard.call("INFO commandstats").text().unwrap().contains("cmdstat_dump"));
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn small_writes_to_large_values_are_undone_without_reading_them_whole() {
    let read = "XGROUP CREATE K g 0;XREADGROUP GROUP g c COUNT 9 STREAMS K >";
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let shards = Shards::fixed(flavor, 2);
        let (weft, server) = (Weft::start(&shards), &shards.servers()[shards.shard_of(KEYS[0])]);
        let (client, shard) = (&mut weft.client(), &mut server.client());
        for (each, then, writes) in [
            ("APPEND K text#", "", "SETBIT K 8 1;SETRANGE K 70 www;BITFIELD K SET u8 999 1;EXPIREAT K 9999999999"),
            (
                "ZADD K 0 m#;RPUSH O a-rather-long-element-#",
                "RPUSH O e",
                "ZREMRANGEBYLEX K [m2 (m21;ZMPOP 1 K MIN;LMPOP 1 O LEFT;LINSERT O AFTER e w",
            ),
            ("XADD K #-1 f v;XADD K #-2 f v", &format!("{read};XDEL K 9-1"), "XADD K MAXLEN ~ 1150 * f v;XADD K MAXLEN ~ 1050 * f v"),
            (
                "XADD K #-1 f v;XADD K #-2 f v",
                "XDEL K 9-1",
                "XTRIM K MAXLEN 1199;XADD K * f v;XADD K MAXLEN 1201 * f v;XADD K MAXLEN 1201 * f v",
            ),
            ("RPUSH K #", "", "LPUSH K a b;RPOPLPUSH K O;LREM K -1 7"),
            ("SADD K m#;SADD O o#", "", "SMOVE K O m1;SPOP K;SPOP O 3"),
            ("SADD K m#;SADD K n#;SADD O o#;SADD O p#", "EXPIREAT K 9999999999", "SREM K m1;UNLINK K O;SADD K new"),
            ("SADD K m#;SADD K n#;SADD O o#;SADD O p#", "EXPIREAT O 9999999999", "RENAMENX K O;RENAME K O;SREM O m1;RENAMENX O K;DEL K"),
            ("HSET K f# v", "HEXPIREAT K 9999999999 FIELDS 1 f2", "HEXPIRE K 50 FIELDS 1 f1;HPERSIST K FIELDS 1 f2;HGETDEL K FIELDS 1 f3"),
            (
                "XADD K #-1 f a-value-that-makes-the-stream-large",
                read,
                "XREADGROUP GROUP g new COUNT 2 STREAMS K >;XREADGROUP GROUP g c NOACK COUNT 1 STREAMS K >;XACK K g 10-1;\
                 XREADGROUP GROUP g c COUNT 3 STREAMS K 0;XCLAIM K g d 0 2-1 11-1;XAUTOCLAIM K g e 0 0 COUNT 2 JUSTID",
            ),
            ("XADD K #-1 f v", read, "XACK K g 1-1 2-1;XTRIM K MAXLEN ~ 1000;XTRIM K MINID 1-1"),
            ("XADD K #-1 f v;XADD K #-2 f v", read, "XTRIM K MAXLEN 1190;XTRIM K MAXLEN ~ 1050;XTRIM K MINID 60"),
            (
                "XADD K #-0 f v;XADD K #-2 f v",
                &format!("{read};XDEL K 9"),
                "XDEL K 2-2 600-2 300 7-7;XACK K g 3-0;XADD K MAXLEN 1100 700-1 f v;XDEL K 700-1",
            ),
        ] {
            eval(shard, &format!("redis.call('DEL', unpack(KEYS)) for number = 1, 600 do {} end {}", calls(each), calls(then)), &KEYS, &[]);
            let before = eval(shard, STATE, &KEYS, &[]);
            for resp in [2, 3] {
                let mut monitor = server.client();
                monitor.must_ok("MONITOR");
                must_refuse(
                    &eval(client, &format!("redis.setresp({resp}) {} redis.call('FLUSHALL')", calls(writes)), &KEYS, &[]),
                    "CROSSSLOT",
                );
                shard.call("ECHO over");
                let mut lines = std::iter::repeat_with(|| monitor.receive().text().unwrap()).take_while(|line| !line.ends_with("\"over\""));
                assert_eq!(lines.find(|line| line.contains("lua] \"dUMP\"") || line.contains("lua] \"gET\"")), None);
                assert_eq!(eval(shard, STATE, &KEYS, &[]), before, "{writes}");
            }
        }
    }
}

#[test]
fn a_large_value_that_a_script_deletes_leaves_nothing_and_has_its_usual_event() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, server) = (Weft::start(&shards), &shards.servers()[shards.shard_of(KEYS[0])]);
    let (client, mut listener) = (&mut weft.client(), server.client());
    client.must_int(&["SETRANGE", KEYS[0], "99999", "x"], 100_000);
    client.must_int(&["COPY", KEYS[0], KEYS[1]], 1);
    eval(client, &unproven(&calls("UNLINK K")), &KEYS, &[]);
    assert_eq!(shards.internal_keys(), []);
    // weft does not know of this yet, so the script still runs in place.
    listener.must_ok("CONFIG SET notify-keyspace-events KA");
    listener.call(&format!("SUBSCRIBE __keyspace@0__:{}", KEYS[1]));
    eval(client, &unproven(&calls("UNLINK O")), &KEYS, &[]);
    assert_eq!(listener.receive().items().unwrap()[2], "del".into());
    assert_eq!(shards.client_keys(), []);
}

#[test]
fn writes_are_undone_where_their_inverse_cannot_run() {
    before_two(Flavor::main(), |client, shard, _| {
        let fill = "SETRANGE O 5000 w;XADD K 1-1 f v;XADD K 2-1 f v;XGROUP CREATE K g 0;XREADGROUP GROUP g c STREAMS K >;XDEL K 1-1";
        eval(shard, &calls(fill), &KEYS, &[]);
        let before = eval(shard, STATE, &KEYS, &[]);
        for (rights, writes) in [("+@all", "XACK K g 2-1 1-1"), ("-setrange -xclaim", "XACK K g 2-1;SETBIT O 8 1")] {
            shard.must_ok(&format!("ACL SETUSER default {rights}"));
            must_refuse(&eval(client, &format!("{} redis.call('FLUSHALL')", calls(writes)), &KEYS, &[]), "CROSSSLOT");
            assert_eq!(eval(shard, STATE, &KEYS, &[]), before, "{writes}");
        }
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_that_fails_leaves_none_of_the_large_values_that_it_has_deleted() {
    let script = "for n = 1, 20 do redis.call('SETRANGE', KEYS[1] .. n, 99999, 'x') end";
    let deletes = &unproven("for n = 1, 20 do redis.call('UNLINK', KEYS[1] .. n) end\nreturn redis.call('INCR', KEYS[1], 'wrong')");
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        before_two(flavor, |client, shard, _| {
            let error = eval(shard, deletes, &KEYS, &[]);
            eval(shard, script, &KEYS, &[]);
            assert_eq!(eval(client, deletes, &KEYS, &[]), error);
            eval(shard, script, &KEYS, &[]);
            client.must_ok("MULTI");
            client.must_queue(&["EVAL", deletes.as_str(), "1", KEYS[0]]);
            client.must_reply("EXEC", Reply::array([error]));
            ["KEYS __weft:c:*", "KEYS {k}*"].into_iter().for_each(|keys| shard.must_reply(keys, Reply::Array(Vec::new())));
        });
    }
}

#[test]
fn a_trim_is_undone_beside_an_entry_of_thousands_of_fields() {
    before_two(Flavor::main(), |client, shard, _| {
        eval(shard, &format!("for number = 1, 1100 do {} end", calls("XADD K #-1 f v")), &KEYS, &[]);
        shard.must_bulk(&format!("XADD {} 2000-1{}", KEYS[0], String::from_iter((0..9000).map(|word| format!(" {word}")))), "2000-1");
        let before = eval(shard, STATE, &KEYS, &[]);
        must_refuse(&eval(client, &calls("XTRIM K MAXLEN 1090;FLUSHALL"), &KEYS, &[]), "CROSSSLOT");
        assert!(eval(shard, STATE, &KEYS, &[]) == before);
    });
}

#[test]
fn the_undo_log_needs_no_permission_that_weft_0_2_did_without() {
    before_two(Flavor::main(), |client, shard, foreign| {
        let fill = calls("XADD K #-1 f a-value-that-makes-the-stream-large;XGROUP CREATE K g 0;SETRANGE O 99999 x");
        eval(shard, &format!("for number = 1, 600 do {fill} end"), &KEYS, &[]);
        shard.must_ok("ACL SETUSER default -pexpire -rename -xack");
        let (before, writes) = (eval(shard, STATE, &KEYS, &[]), calls("XREADGROUP GROUP g c COUNT 2 STREAMS K >;XCLAIM K g d 0 1-1;DEL O"));
        must_refuse(&eval(client, &format!("{writes} redis.call('FLUSHALL')"), &KEYS, &[]), "CROSSSLOT");
        assert!(eval(shard, STATE, &KEYS, &[]) == before);
        assert_eq!(eval(client, &format!("{writes} return redis.call('INCR', ARGV[1])"), &KEYS, &[foreign]), 1.into());
        assert_eq!(client.call(&["XPENDING", KEYS[0], "g"]).items().unwrap()[0], 2.into());
        shard.must_reply("ACL LOG", Reply::Array(Vec::new()));
    });
}
