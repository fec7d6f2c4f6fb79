//! Earlier calls of a script may choose where a call begins, but not its result. A transaction applies all of its scripts or none.

use super::eval;
use crate::support::{Client, Flavor, Mode, Reply, Shards, Weft};

/// Increments its key, and one whose name no analysis can follow.
const BOTH: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', cjson.decode(ARGV[1]))";

/// Increments `key`, and then calls `script` for `key` and `other`, in one pipelined transaction. Returns the reply to `exec`.
fn transaction(client: &mut Client, script: [&str; 2], key: &str, other: &str, exec: &str) -> Reply {
    client.send("MULTI");
    client.send(&["INCR", key]);
    client.send(&[script[0], script[1], "1", key, &format!("\"{other}\"")]);
    client.send(exec);
    assert_eq!([client.receive(), client.receive(), client.receive()].map(|reply| reply.text().unwrap()), ["OK", "QUEUED", "QUEUED"]);
    client.receive()
}

#[test]
fn a_script_of_a_transaction_may_leave_its_group_after_it_never_did() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let library = format!("#!lua name=both\nredis.register_function('both', function(KEYS, ARGV) {BOTH} end)");
        client.must_bulk(&["FUNCTION", "LOAD", &library], "both");
        let watched = format!("{BOTH} -- watched");
        let checked = format!("{BOTH} -- checked");
        let ways =
            [(["EVAL", BOTH], "EXEC"), (["FCALL", "both"], "EXEC"), (["EVAL", &watched], "EXEC"), (["EVAL", &checked], "EXEC NX none")];
        for (number, (script, exec)) in ways.into_iter().enumerate() {
            let key = format!("{{{}}}{number}", shards.key_on(0, "tag"));
            let far = shards.key_on(1, &format!("far{number}-"));
            for (round, other, count) in [(1, format!("{key}:near"), 1), (2, format!("{key}:near"), 2), (3, far, 1)] {
                if script[1] == watched {
                    client.must_ok(&["WATCH", &key]);
                }
                assert_eq!(transaction(&mut client, script, &key, &other, exec), Reply::array([2 * round - 1, count]), "{script:?}");
                client.must_bulk(&["GET", &other], &count.to_string());
            }
        }
    }
}

#[test]
fn a_script_that_is_the_whole_transaction_starts_again() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for other in ["\"{a}:near\"", "\"far\""] {
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", BOTH, "1", "{a}", other]);
        client.must_reply("EXEC", Reply::array([1]));
    }
    client.must_reply("MGET {a} {a}:near far", Reply::array(["2", "1", "1"]));
}

#[test]
fn a_transaction_that_does_not_fit_on_copies_applies_nothing() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.compute_bytes_max", 1024).start();
    let mut client = weft.client();
    let key = format!("{{{}}}", shards.key_on(0, "tag"));
    let large = shards.key_on(1, "large");
    client.must_ok(&["SET", &large, &noise()]);
    let reply = transaction(&mut client, ["EVAL", BOTH], &key, &large, "EXEC");
    assert!(matches!(&reply, Reply::Error(text) if text.contains("compute_bytes_max")), "{reply:?}");
    client.must_nil(&["GET", &key]);
    // A client that has sent the text goes on with its digest.
    let digest = sha1_smol::Sha1::from(BOTH).digest().to_string();
    assert_eq!(transaction(&mut client, ["EVALSHA", &digest], &key, "small", "EXEC"), Reply::array([1, 1]));
}

#[test]
fn a_large_value_is_not_copied_because_a_later_script_of_the_transaction_finds_it() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.compute_bytes_max", 20_000).start();
    let mut client = weft.client();
    eval(&mut client, "for number = 1, 2000 do redis.call('RPUSH', KEYS[1], redis.sha1hex(number)) end", &["{q}wait"], &[]);
    client.must_ok("MULTI");
    client.must_queue("RPUSH {q}wait child");
    client.must_queue(&["EVAL", "return redis.call('RPUSH', cjson.decode(ARGV[1]), 'parent')", "1", "{q}", "\"{q}wait\""]);
    client.must_reply("EXEC", Reply::array([2001, 2002]));
}

#[test]
fn a_transaction_whose_scripts_keep_to_their_groups_runs_on_a_cache_and_without_undeclared_keys() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        for server in shards.servers() {
            server.client().must_ok("CONFIG SET maxmemory-policy allkeys-lru");
        }
        let weft = Weft::setup(&shards).set("transactions.undeclared_keys_max", 0).start();
        let mut client = weft.client();
        assert_eq!(transaction(&mut client, ["EVAL", BOTH], "{a}", "{a}:near", "EXEC"), Reply::array([1, 1]));
        client.must_ok("WATCH {a}");
        assert_eq!(transaction(&mut client, ["EVAL", BOTH], "{a}", "{a}:near", "EXEC"), Reply::array([3, 2]));
        client.must_ok("WATCH {a}");
        weft.client().must_int("INCR {a}", 5);
        assert_eq!(transaction(&mut client, ["EVAL", BOTH], "{a}", "{a}:near", "EXEC"), Reply::NilArray);
        let reply = transaction(&mut client, ["EVAL", BOTH], "{a}", "far", "EXEC");
        assert!(matches!(&reply, Reply::Error(text) if text.contains("undeclared_keys_max")), "{reply:?}");
        client.must_reply("MGET {a} {a}:near far", Reply::Array(vec!["5".into(), "2".into(), Reply::Nil]));
    }
}

#[test]
fn no_call_is_refused_because_earlier_calls_have_needed_copies() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.compute_bytes_max", 1024).start();
    let mut client = weft.client();
    let [small, large] = ["small", "large"].map(|name| shards.key_on(0, name));
    let far = shards.key_on(1, "far");
    client.must_ok(&["SET", &large, &noise()]);

    // The last call has needed copies.
    let reads = "return #(redis.call('GET', cjson.decode(ARGV[1])) or '')";
    assert_eq!(eval(&mut client, reads, &[&small], &[&format!("\"{far}\"")]), 0.into());
    assert_eq!(eval(&mut client, reads, &[&large], &[&format!("\"{large}\"")]), (noise().len() as i64).into());

    // An earlier call has needed the value at that position of KEYS.
    let skips = "if ARGV[1] == 'read' then redis.call('GET', KEYS[1]) end return redis.call('INCR', KEYS[2])";
    assert_eq!(eval(&mut client, skips, &[&small, &far], &["read"]), 1.into());
    assert_eq!(eval(&mut client, skips, &[&large, &far], &["skip"]), 2.into());

    // A script that has once needed copies leaves for them before it trims a long stream.
    let trims = "redis.call('GET', cjson.decode(ARGV[1])) return redis.call('XTRIM', KEYS[1], 'MAXLEN', 1100)";
    client.must_ok(&["SET", "{s}large", &noise()]);
    eval(&mut client, "for _ = 1, 1200 do redis.call('XADD', KEYS[1], '*', 'f', 1) end", &["{s}"], &[]);
    assert_eq!(eval(&mut client, trims, &[&small], &[&format!("\"{far}\"")]), 0.into());
    assert_eq!(eval(&mut client, trims, &["{s}"], &["\"{s}large\""]), 100.into());
}

/// A small value whose DUMP has more than 1 KiB.
fn noise() -> String {
    String::from_iter((0..100_u8).map(|number| sha1_smol::Sha1::from([number]).digest().to_string()))
}
