//! Scripts whose undeclared keys are hard to find: each run names other ones, or ends at the first one that it lacks.

use super::{Reply, eval, must_refuse};
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, Shards, Way, Weft};

/// Runs `test` with a client before each kind of shards.
fn on_all_shards(test: impl Fn(&mut Client, &Shards)) {
    for (mode, flavor) in [(Mode::Static, Flavor::main()), (Mode::Cluster, Flavor::Valkey)] {
        let shards = Shards::start(mode, flavor, 3);
        test(&mut Weft::setup(&shards).set("transactions.patience_ms", 15_000).start().client(), &shards);
    }
}

/// Sets each of `count` keys that begin with `prefix` to its number.
fn fill(client: &mut Client, prefix: &str, count: usize) {
    client.must_ok(&format!("MSET {}", Vec::from_iter((1..=count).map(|number| format!("{prefix}{number} {number}"))).join(" ")));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn keys_that_are_named_after_the_time_or_a_new_id_are_written_once() {
    on_all_shards(|client, shards| {
        for name in ["table.concat(redis.call('TIME'), '.')", "redis.call('XADD', KEYS[1], '*', 'f', 1)", "tostring(math.random())"] {
            let script = format!("local name = {name} for i = 1, 9 do redis.call('SET', i .. ':' .. name, i, 'EX', 1000) end return name");
            let name = eval(client, &script, &["events"], &[]).text().unwrap();
            (1..=9).for_each(|number| client.must_bulk(&format!("GET {number}:{name}"), &number.to_string()));
            assert!(matches!(client.call(&format!("TTL 9:{name}")), Reply::Integer(900..=1000)));
        }
        client.must_int("XLEN events", 1);
        assert_eq!(shards.client_keys().len(), 1 + 3 * 9);
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_run_that_took_a_key_for_absent_does_not_count_if_it_exists() {
    on_all_shards(|client, _| {
        client.must_ok("SET n:5 10");
        let script = "local sum = 0 for i = 1, 9 do sum = sum + redis.call('INCR', 'n:' .. i) end return sum";
        assert_eq!(eval(client, script, &[], &[]), Reply::Integer(19));
        // The script shares a key with a command of its transaction.
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", "return redis.call('INCR', ARGV[1])", "1", "other", "shared"]);
        client.must_queue("INCR shared");
        client.must_queue("INCR n:5");
        client.must_reply("EXEC", Reply::array([1, 2, 12]));
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn keys_that_are_named_after_random_choices_are_found() {
    on_all_shards(|client, _| {
        fill(client, "job:", 2_000);
        let numbers = Vec::from_iter((1..=2_000).map(|number: i64| number.to_string()));
        let twice = numbers.iter().map(|number| format!("{number} {number}")).collect::<Vec<_>>().join(" ");
        for command in [format!("SADD set {}", numbers.join(" ")), format!("ZADD zset {twice}"), format!("HSET hash {twice}")] {
            client.must_int(&command, 2_000);
        }
        for (key, choice) in [
            ("set", "redis.call('SRANDMEMBER', KEYS[1], 10)"),
            ("zset", "redis.call('ZRANDMEMBER', KEYS[1], 5, 'WITHSCORES')"),
            ("hash", "redis.call('HRANDFIELD', KEYS[1], -10)"),
            ("set", "{} for i = 1, 10 do ids[i] = math.random(2000) end"),
            ("set", "{} for i = 1, 10 do ids[i] = redis.call('SPOP', KEYS[1]) end"),
            ("set", "redis.call('SPOP', KEYS[1], 10)"),
        ] {
            let script = format!(
                "local ids = {choice} for i, id in ipairs(ids) do ids[i] = {{ id .. '', redis.call('GET', 'job:' .. id) }} end return ids"
            );
            let reply = eval(client, &script, &[key], &[]);
            let pairs = reply.items().unwrap_or_else(|| panic!("{choice}: {reply:?}"));
            assert_eq!(pairs.len(), 10, "{choice}");
            for pair in pairs.iter().map(|pair| pair.items().unwrap()) {
                assert_eq!(pair[0], pair[1], "{choice}");
                if choice.contains("SPOP") {
                    client.must_int(&format!("SISMEMBER set {}", pair[0].text().unwrap()), 0);
                }
            }
        }
        client.must_int("SCARD set", 1_980);
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_that_computes_with_each_value_finds_many_keys_in_few_runs() {
    on_all_shards(|client, _| {
        fill(client, "price:", 300);
        let sum = "local sum = 0 for i = 1, 300 do sum = sum + cjson.decode(redis.call('GET', 'price:' .. i)) end return sum";
        assert_eq!(eval(client, sum, &[], &[]), Reply::Integer(45_150));
        let usage = client.call("WEFT SCRIPTS");
        assert!(matches!(usage.items().unwrap()[0].items().unwrap()[7], Reply::Integer(..30)), "too many runs: {usage:?}");
        // The keys behind the last one get stand-ins too, and stay absent.
        let count = "local i = 0 while redis.call('GET', 'price:' .. i + 1) do i = i + 1 redis.call('INCR', 'price:' .. i) end return i";
        assert_eq!(eval(client, count, &[], &[]), Reply::Integer(300));
        client.must_reply("MGET price:1 price:300 price:301", Reply::Array(vec!["2".into(), "301".into(), Reply::Nil]));
        client.must_int("DBSIZE", 300);
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_that_computes_with_each_listed_key_takes_few_runs() {
    on_all_shards(|client, _| {
        fill(client, "price:", 100);
        let sum = "local sum = 0 for _, key in ipairs(redis.call('KEYS', 'price:*')) do sum = sum + redis.call('GET', key) end return sum";
        assert_eq!(eval(client, sum, &[], &[]), Reply::Integer(5050));
        let usage = client.call("WEFT SCRIPTS");
        assert!(matches!(usage.items().unwrap()[0].items().unwrap()[7], Reply::Integer(..20)), "too many runs: {usage:?}");
    });
}

#[test]
fn a_search_that_takes_too_long_ends_with_nothing_applied() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.patience_ms", 1_000).start();
    let mut client = weft.client();
    let links = Vec::from_iter((0..3_000).map(|number| format!("link:{number} link:{}", number + 1)));
    links.iter().for_each(|link| client.must_ok(&format!("SET {link}")));
    let follow = "redis.call('INCR', KEYS[1]) local at = 'link:0' while at do at = redis.call('GET', at) end return 1";
    let text = must_refuse(&eval(&mut client, follow, &["count"], &[]), "ERR the script takes too long");
    assert!(text.ends_with("transactions.patience_ms is 1000"), "{text}");
    client.must_nil("GET count");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn an_entry_that_was_taken_back_leaves_its_id_to_the_next_run() {
    on_all_shards(|client, _| {
        client.must_bulk("XADD log 1-1 f v", "1-1");
        client.must_ok("XGROUP CREATE empty g 0 MKSTREAM");
        for (key, id, expected) in [("log", "1-*", "1-2"), ("log", "2-1", "2-1"), ("empty", "0-1", "0-1")] {
            let script = "local id = redis.call('XADD', KEYS[1], ARGV[1], 'f', 'v') redis.call('INCR', 'entries') return id";
            assert_eq!(eval(client, script, &[key], &[id]), expected.into());
        }
        client.must_bulk("GET entries", "3");
        client.must_int("XLEN log", 3);
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_in_a_transaction_may_need_another_key_after_it_never_did() {
    on_all_shards(|client, _| {
        let script = "if ARGV[1] ~= 'none' then redis.call('INCR', ARGV[1]) end return redis.call('INCR', KEYS[1])";
        for (round, other) in (1..).zip(["none", "none", "other"]) {
            client.must_ok("MULTI");
            client.must_queue("INCR own");
            client.must_queue(&["EVAL", script, "1", "own", other]);
            client.must_reply("EXEC", Reply::array([2 * round - 1, 2 * round]));
        }
        client.must_bulk("GET other", "1");
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_script_in_a_transaction_gets_another_key_however_much_it_reads() {
    on_all_shards(|client, _| {
        let script = "if ARGV[1] ~= 'none' then redis.call('INCR', ARGV[1]) end return #redis.call('GET', KEYS[1])";
        client.must_int("SETRANGE own 199999 v", 200_000);
        for other in ["none", "none", "other"] {
            client.must_ok("MULTI");
            client.must_queue(&["EVAL", script, "1", "own", other]);
            client.must_reply("EXEC", Reply::array([200_000]));
        }
        client.must_bulk("GET other", "1");
    });
}

#[test]
fn a_script_counts_and_scans_all_keys_where_keys_is_renamed() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--rename-command", "KEYS", "OTHERWISE"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    fill(&mut client, "k", 20);
    let script = "redis.call('SET', 'new', 1) return { redis.call('DBSIZE'), #redis.call('SCAN', 0, 'MATCH', 'k*', 'COUNT', 100)[2] }";
    assert_eq!(eval(&mut client, script, &["k1"], &[]), Reply::array([21, 20]));
}

#[test]
fn the_time_of_a_script_is_later_than_each_write_that_it_reads() {
    const AGE: &str =
        "local time = redis.call('TIME') return time[1] * 1e6 + time[2] - (redis.call('GET', redis.call('GET', KEYS[1])) or 0)";
    const STAMP: &str = "local time = redis.call('TIME') redis.call('SET', KEYS[1], string.format('%d', time[1] * 1e6 + time[2]))";
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[1];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).through(&wire, server).start();
    let (mut client, mut direct) = (weft.client(), server.client());
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "pointer"));
    let stamp = format!("{{{}}}", shards.key_on(1, "stamp"));
    // A call begins in place or on copies, and goes on with one more key there, or on copies.
    for (verb, pointer) in [("EVAL", &near), ("EVAL", &near), ("EVAL_RO", &near), ("EVAL", &format!("{{{far}}}"))] {
        client.must_ok(&["MSET", pointer, &stamp, &stamp, "0"]);
        wire.set(Way::Requests, &stamp, Fault::Hold);
        client.send(&[verb, AGE, "1", pointer]);
        wire.must_spring();
        eval(&mut direct, STAMP, &[&stamp], &[]);
        wire.release();
        let age = client.receive();
        assert!(matches!(age, Reply::Integer(0..1_000_000_000)), "{verb} {pointer}: {age:?}");
    }
}

#[test]
fn the_time_is_later_than_a_write_at_the_end_of_a_long_list() {
    const AGE: &str = "local time, name = redis.call('TIME'), KEYS[1] \
        for _ = 1, 6 do name = redis.call('GET', name) or 'none' end \
        return time[1] * 1e6 + time[2] - (redis.call('GET', name) or 0)";
    const STAMP: &str = "local time = redis.call('TIME') redis.call('SET', KEYS[1], string.format('%d', time[1] * 1e6 + time[2]))";
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[1];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).through(&wire, server).start();
    let mut client = weft.client();
    let stamp = shards.key_on(1, "stamp");
    let names = Vec::from_iter((0..6).map(|number| shards.key_on(0, &format!("node{number}:"))).chain([stamp.clone()]));
    for pair in names.windows(2) {
        client.must_ok(&["SET", &pair[0], &pair[1]]);
    }
    wire.set(Way::Requests, &stamp, Fault::Hold);
    client.send(&["EVAL", AGE, "1", &names[0]]);
    wire.must_spring();
    eval(&mut server.client(), STAMP, &[&stamp], &[]);
    wire.release();
    let age = client.receive();
    assert!(matches!(age, Reply::Integer(0..1_000_000_000)), "{age:?}");
}

#[test]
fn a_script_ends_although_each_new_time_leads_to_another_key_that_exists() {
    const LOOK: &str = "return redis.call('EXISTS', 'k' .. (redis.call('TIME')[2] % 50000 + 1))";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.undeclared_keys_max", 8).start();
    let mut client = weft.client();
    fill(&mut client, "k", 50_000);
    assert_eq!(eval(&mut client, LOOK, &["k1"], &[]), Reply::Integer(1));
}

#[test]
fn patterns_find_the_keys_that_a_script_has_made() {
    const FIND: &str = "for _, name in ipairs({ 'a.b:1', 'a*b:2', 'axb:3', 'b:a.b' }) do redis.call('SET', name, 1) end \
        local names = redis.call('KEYS', ARGV[1]) table.sort(names) return table.concat(names, ' ')";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for (pattern, names) in [("a.b*", "a.b:1"), ("*a.b", "b:a.b"), ("a\\*b:?", "a*b:2"), ("a[.x]b:*", "a.b:1 axb:3"), ("?:*", "b:a.b")] {
        client.must_ok("FLUSHALL");
        assert_eq!(eval(&mut client, FIND, &[], &[pattern]), names.into(), "{pattern}");
    }
}
