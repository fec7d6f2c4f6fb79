//! A key whose name weft can compute from a call counts as declared, but a call does not depend on one that it skips.

use super::eval;
use crate::support::{Administered, Client, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Weft, encode, eventually};

const CREDIT: &str = "return redis.call('HINCRBY', 'accounts:' .. ARGV[1], 'balance', 1)";

/// How often a shard has run a script on copies. Each such run ends with a script that reads its notes by LRANGE.
fn runs_on_copies(shards: &Shards) -> usize {
    shards.servers().iter().map(|server| server.calls("lrange")).sum()
}

/// A script that increments its two keys, and also the key `audit` if its argument is "audit".
fn auditing(audit: &str) -> String {
    format!("redis.call('INCR', KEYS[1]) if ARGV[1] == 'audit' then redis.call('INCR', '{audit}') end return redis.call('INCR', KEYS[2])")
}

/// A script that adds the lengths of its two keys, and also that of the key `extra` if its argument is "all".
fn measuring(extra: &str) -> String {
    format!(
        "local size = redis.call('STRLEN', KEYS[1]) + redis.call('STRLEN', KEYS[2]) \
        if ARGV[1] == 'all' then size = size + redis.call('STRLEN', '{extra}') end return size"
    )
}

/// A weft that waits for a reply for longer than any client does.
fn patient(shards: &Shards) -> Setup {
    Weft::setup(shards).set("workers", 1).set("upstream.reply_timeout_ms", 600_000)
}

#[test]
fn a_script_whose_only_key_is_computed_runs_in_place_in_each_way() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for account in ["1", "2", "3", "4"] {
            assert_eq!(eval(&mut client, CREDIT, &[], &[account]), Reply::Integer(1));
            assert_eq!(eval(&mut client, CREDIT, &[], &[account]), Reply::Integer(2));
        }
        client.send_raw(Vec::from_iter(["1", "2", "1", "3"].into_iter().flat_map(|account| encode(&["EVAL", CREDIT, "0", account]))));
        assert_eq!([(); 4].map(|()| client.receive()), [3, 3, 4, 3].map(Reply::Integer));
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", CREDIT, "0", "1"]);
        client.must_queue(&["EVAL", CREDIT, "0", "2"]);
        client.must_reply("EXEC", Reply::Array(vec![Reply::Integer(5), Reply::Integer(4)]));
        client.must_bulk("HGET accounts:1 balance", "5");
        assert_eq!(runs_on_copies(&shards), 0);

        let explained = client.call(&["WEFT", "EXPLAIN", "EVAL", CREDIT, "0", "7"]);
        let explained = explained.items().unwrap();
        assert_eq!(explained[1], "one-shard".into());
        assert_eq!(explained[7].items().unwrap()[0].items().unwrap()[1], "accounts:7".into());
        assert_eq!(explained[9], Reply::Integer(1));
    }
}

#[test]
fn a_script_does_not_see_its_computed_keys_in_keys() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for seen in ["#KEYS", "KEYS[1] and 1 or 0", "table.getn(KEYS)", "select('#', unpack(KEYS))"] {
        let script = format!("redis.call('INCR', 'n:' .. ARGV[1]) return {seen}");
        for _ in 0..3 {
            assert_eq!(eval(&mut client, &script, &[], &["a"]), Reply::Integer(0), "{seen}");
        }
    }
    client.must_bulk("GET n:a", "12");
}

#[test]
fn a_call_that_skips_its_foreign_key_stays_in_place() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [own, alarms] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let script = format!("if ARGV[1] == 'rare' then redis.call('INCR', '{alarms}') end return redis.call('INCR', KEYS[1])");
    let mut count = 0;
    let mut runs_of = |calls: &[&str]| {
        let before = runs_on_copies(&shards);
        for arg in calls {
            count += 1;
            assert_eq!(eval(&mut client, &script, &[&own], &[arg]), Reply::Integer(count));
        }
        runs_on_copies(&shards) - before
    };
    assert_eq!(runs_of(&["usual"; 3]), 0);
    assert_eq!(runs_of(&["rare"]), 1);
    // A call that begins on copies has to ask for the key.
    assert_eq!(runs_of(&["rare"; 3]), 6);
    // Only a run on copies can show that the calls have changed.
    assert_eq!(runs_of(&["usual"; 5]), 1);
    weft.client().must_bulk(&["GET", &alarms], "4");
}

#[test]
fn a_script_that_raises_errors_without_its_foreign_key_returns_to_its_shard() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [own, alarms] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let script = format!("if ARGV[1] == 'rare' then return redis.call('INCR', '{alarms}') end return redis.call('LPOP', KEYS[1])");
    client.must_ok(&["SET", &own, "no list"]);
    assert_eq!(eval(&mut client, &script, &[&own], &["rare"]), Reply::Integer(1));
    client.must_err(&["EVAL", &script, "1", &own, "usual"], "WRONGTYPE");
    let runs = runs_on_copies(&shards);
    client.must_err(&["EVAL", &script, "1", &own, "usual"], "WRONGTYPE");
    assert_eq!(runs_on_copies(&shards), runs);
}

#[test]
fn a_pipeline_of_calls_with_computed_keys_on_several_shards_shares_commits() {
    const MOVE: &str = "redis.call('DECR', ARGV[1]) return redis.call('INCR', ARGV[2])";
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let admin = Administered::start(&shards);
        let mut client = admin.weft.client();
        let [from, to] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        assert_eq!(eval(&mut client, MOVE, &[], &[&from, &to]), Reply::Integer(1));
        client.send_raw(encode(&["EVAL", MOVE, "0", &from, &to]).repeat(40));
        for count in 2..=41 {
            assert_eq!(client.receive(), Reply::Integer(count));
        }
        client.must_bulk(&["GET", &from], "-41");
        assert!(admin.metric("weft_ways_total{way=\"script_group\"}") >= 2.0);
    }
}

#[test]
fn a_blocked_client_is_served_before_the_next_script_of_a_pipeline() {
    const PUSH: &str = "return redis.call('RPUSH', 'jobs:' .. ARGV[1], 'job')";
    const POP: &str = "return redis.call('LPOP', 'jobs:' .. ARGV[1])";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, mut worker) = (weft.client(), weft.client());
    for script in [PUSH, POP] {
        client.call(&["SCRIPT", "LOAD", script]);
    }
    for _ in 0..3 {
        worker.send("BLPOP jobs:1 0");
        eventually(PATIENCE, "the worker is blocked", || client.call("INFO clients").text().unwrap().contains("blocked_clients:1"));
        client.send_raw([encode(&["EVAL", PUSH, "0", "1"]), encode(&["EVAL", POP, "0", "1"])].concat());
        assert_eq!([client.receive(), client.receive()], [Reply::Integer(1), Reply::Nil]);
        assert_eq!(worker.receive(), Reply::array(["jobs:1", "job"]));
    }
}

#[test]
fn a_computed_key_gives_a_user_no_right_and_no_lock() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_ok("ACL SETUSER app on nopass ~accounts:1 +@all");
    client.must_ok("AUTH app any");
    // A call that locked this key would wait.
    shards.lock("accounts:2", "1-1-1-1", 99_999_999_999_999);
    for balance in 1..=3 {
        assert_eq!(eval(&mut client, CREDIT, &[], &["1"]), Reply::Integer(balance));
        client.must_err(&["EVAL", CREDIT, "0", "2"], "ERR The user executing the script can't access");
    }
}

#[test]
fn a_call_that_skips_a_computed_key_does_not_need_its_shard() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [first, second, audit] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    let script = auditing(&audit);
    assert_eq!(eval(&mut client, &script, &[&first, &second], &["audit"]), Reply::Integer(1));
    shards.server(2).process().kill();
    for count in 2..=4 {
        assert_eq!(eval(&mut client, &script, &[&first, &second], &["plain"]), Reply::Integer(count));
    }
    client.must_err(&["EVAL", &script, "2", &first, &second, "audit"], "UNAVAILABLE");
    client.must_bulk(&["GET", &first], "4");
}

#[test]
fn the_first_call_that_meets_the_dead_shard_of_a_key_that_it_skips_succeeds() {
    for is_watching in [false, true] {
        let mut shards = Shards::fixed(Flavor::main(), 3);
        let weft = patient(&shards).start();
        let mut client = weft.client();
        let [first, second, extra] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        let script = measuring(&extra);
        client.must_ok(&["MSET", &first, "a", &second, "bb", &extra, "cccc"]);
        client.must_int(&["EVAL_RO", &script, "2", &first, &second, "all"], 7);
        shards.server(2).process().kill();
        let call = ["EVAL_RO", &script, "2", &first, &second, "some"];
        if !is_watching {
            client.must_int(&call, 3);
            continue;
        }
        client.must_ok(&["WATCH", &first]);
        client.must_ok("MULTI");
        client.call(&call);
        client.must_reply("EXEC", Reply::Array(vec![Reply::Integer(3)]));
    }
}

#[test]
fn a_call_that_skips_a_computed_key_does_not_wait_for_its_frozen_shard() {
    for (command, step) in [("INCR", 1), ("STRLEN", 0)] {
        let mut shards = Shards::fixed(Flavor::main(), 3);
        let weft = patient(&shards).start();
        let mut client = weft.client();
        let [first, second, audit] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        let script = format!(
            "redis.call('{command}', KEYS[1]) if ARGV[1] == 'audit' then redis.call('{command}', '{audit}') end \
            return redis.call('{command}', KEYS[2])"
        );
        assert_eq!(eval(&mut client, &script, &[&first, &second], &["audit"]), Reply::Integer(step));
        shards.server(2).process().pause();
        assert_eq!(eval(&mut client, &script, &[&first, &second], &["plain"]), Reply::Integer(2 * step));

        // A call that needs the key still waits for its shard.
        client.send_raw(encode(&["EVAL", &script, "2", &first, &second, "audit"]));
        shards.server(2).process().resume();
        assert_eq!(client.receive(), Reply::Integer(3 * step));
    }
}

#[test]
fn a_call_does_not_lock_a_computed_key_that_it_skips_although_all_earlier_calls_have_used_it() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let [first, second, audit] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        let script = auditing(&audit);
        for count in 1..=5 {
            assert_eq!(eval(&mut client, &script, &[&first, &second], &["audit"]), Reply::Integer(count));
        }
        // This read waits for the last commit.
        client.must_bulk(&["GET", &audit], "5");
        shards.lock(&audit, "1-1-1-1", 99_999_999_999_999);
        assert_eq!(eval(&mut client, &script, &[&first, &second], &["plain"]), Reply::Integer(6));
    }
}

#[test]
fn a_call_on_copies_has_the_keys_of_every_path_in_its_first_run() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [from, to] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    client.must_ok(&["MSET", &from, "100", &to, "100"]);
    for (check, runs) in [("", 1), ("if left < 0 then return 'empty' end", 2)] {
        let script = format!("local left = redis.call('DECR', ARGV[1]) {check} return left + redis.call('INCR', ARGV[2])");
        assert_eq!(eval(&mut client, &script, &[], &[&from, &to]), Reply::Integer(200));
        let before = runs_on_copies(&shards);
        assert_eq!(eval(&mut client, &script, &[], &[&from, &to]), Reply::Integer(200));
        assert_eq!(runs_on_copies(&shards) - before, runs, "{script}");
    }
}

#[test]
fn a_call_without_keys_that_begins_on_copies_needs_no_particular_shard() {
    const SCRIPT: &str = "if ARGV[1] == 'skip' then return 0 end redis.call('INCR', ARGV[2]) return redis.call('INCR', ARGV[3])";
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [own, first, second] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    assert_eq!(eval(&mut client, SCRIPT, &[], &["go", &first, &second]), Reply::Integer(1));
    shards.server(0).process().kill();
    client.must_err(&["GET", &own], "UNAVAILABLE");
    client.send_raw(["go", "go", "skip", "go"].map(|way| encode(&["EVAL", SCRIPT, "0", way, &first, &second])).concat().repeat(2));
    assert_eq!([(); 8].map(|()| client.receive()), [2, 3, 0, 4, 5, 6, 0, 7].map(Reply::Integer));
}

#[test]
fn a_call_without_keys_does_not_take_its_first_key_for_absent() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [count, cached, fallback] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    let scripts = [
        "return redis.call('GET', ARGV[1]) or redis.call('GET', ARGV[2])",
        "local function get(key) return redis.call('GET', key) end return get(ARGV[1]) or get(ARGV[2])",
        "if #ARGV < 2 then return end if redis.call('SETNX', ARGV[1], 'new') == 0 then return 'hit' end return redis.call('INCR', ARGV[2])",
        "if ARGV[1] and not redis.call('GET', ARGV[1]) then redis.call('INCR', ARGV[2]) end redis.call('INCR', ARGV[3]) return 'hit'",
    ];
    let must_hit = |client: &mut Client| {
        for script in scripts {
            let call = encode(&["EVAL", script, "0", &cached, &fallback, &count]);
            for calls in [1, 1, 1, 8] {
                client.send_raw(call.repeat(calls));
                for _ in 0..calls {
                    assert_eq!(client.receive(), "hit".into(), "{script}");
                }
            }
        }
    };
    // A pipeline begins on copies. A run that has ended at its second key must not count there, although the first key is absent.
    assert_eq!(eval(&mut client, scripts[2], &[], &[&format!("{{{cached}}}0"), &fallback]), Reply::Integer(1));
    client.send_raw([1, 2, 3, 4].map(|new| encode(&["EVAL", scripts[2], "0", &format!("{{{cached}}}{new}"), &fallback])).concat());
    assert_eq!([(); 4].map(|()| client.receive()), [2, 3, 4, 5].map(Reply::Integer));
    client.must_ok(&["SET", &cached, "hit"]);
    shards.lock(&fallback, "1-1-1-1", 99_999_999_999_999);
    must_hit(&mut client);
    shards.server(2).process().kill();
    client.must_err(&["GET", &fallback], "UNAVAILABLE");
    must_hit(&mut client);
}

#[test]
fn the_calls_of_a_group_do_not_share_the_limit_on_undeclared_keys() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let admin = Administered::with(Weft::setup(&shards).set("transactions.undeclared_keys_max", 2));
    let mut client = admin.weft.client();
    let script = "if redis.call('INCR', ARGV[1]) < 0 then return 0 end return redis.call('INCR', ARGV[2])";
    let [first, second] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    assert_eq!(eval(&mut client, script, &[], &[&first, &second]), Reply::Integer(1));
    client.send_raw(encode(&["EVAL", script, "0", &first, &second]).repeat(20));
    for count in 2..=21 {
        assert_eq!(client.receive(), Reply::Integer(count));
    }
    assert!(admin.metric("weft_ways_total{way=\"script_group\"}") >= 1.0);
}

#[test]
fn a_pipelined_call_does_not_share_the_failure_of_one_that_needs_a_computed_key() {
    for is_frozen in [false, true] {
        let mut shards = Shards::fixed(Flavor::main(), 3);
        let weft = patient(&shards).start();
        let mut client = weft.client();
        let [first, second, audit] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        let script = auditing(&audit);
        assert_eq!(eval(&mut client, &script, &[&first, &second], &["audit"]), Reply::Integer(1));
        if is_frozen {
            shards.server(2).process().pause();
        } else {
            shards.server(2).process().kill();
        }
        client.send_raw(["plain", "audit", "plain"].map(|way| encode(&["EVAL", &script, "2", &first, &second, way])).concat());
        assert_eq!(client.receive(), Reply::Integer(2));
        if is_frozen {
            shards.server(2).process().resume();
            assert_eq!([client.receive(), client.receive()], [3, 4].map(Reply::Integer));
        } else {
            let reply = client.receive();
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with("UNAVAILABLE")), "{reply:?}");
            assert_eq!(client.receive(), Reply::Integer(3));
        }
    }
}

#[test]
fn a_call_that_skips_a_computed_key_is_not_refused_by_its_full_shard() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [first, second, audit] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    let script = format!(
        "redis.call('INCR', KEYS[1]) if ARGV[1] == 'audit' then redis.call('APPEND', '{audit}', 'x') end return redis.call('INCR', KEYS[2])"
    );
    // The largest value makes its shard the first choice for the run.
    client.must_ok(&["SET", &audit, "the longest value of all three keys"]);
    assert_eq!(eval(&mut client, &script, &[&first, &second], &["audit"]), Reply::Integer(1));
    shards.servers()[2].client().must_ok("CONFIG SET maxmemory 1");
    for count in 2..=4 {
        assert_eq!(eval(&mut client, &script, &[&first, &second], &["plain"]), Reply::Integer(count));
    }
    client.must_err(&["EVAL", &script, "2", &first, &second, "audit"], "OOM");
    client.must_bulk(&["GET", &first], "4");
}

#[test]
fn a_call_without_keys_does_not_need_the_failed_shard_of_a_key_that_it_skips() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let alarms = shards.key_on(2, "k");
    let script = format!("if ARGV[1] == 'rare' then redis.call('INCR', '{alarms}') end return 7");
    assert_eq!(eval(&mut client, &script, &[], &["usual"]), Reply::Integer(7));
    shards.server(2).process().kill();
    eventually(PATIENCE, "weft has noticed the failure", || eval(&mut client, &script, &[], &["usual"]) == Reply::Integer(7));
    client.must_err(&["EVAL", &script, "0", "rare"], "UNAVAILABLE");
}

#[test]
fn a_conditional_key_is_locked_only_by_the_calls_that_reach_it() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let [first, second, audit] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        let script = format!(
            "redis.call('INCR', KEYS[1]) if ARGV[1] == 'audit' then redis.call('INCR', '{audit}') end return redis.call('INCR', ARGV[2])"
        );
        client.must_ok(&["SET", &audit, "10"]);
        shards.lock(&audit, "1-1-1-1", 99_999_999_999_999);
        for count in 1..=7 {
            assert_eq!(eval(&mut client, &script, &[&first], &["plain", &second]), Reply::Integer(count));
        }

        // In a group, the call that needs the key waits for it, and holds up none before it.
        client.send_raw(["plain", "audit", "audit"].map(|way| encode(&["EVAL", &script, "1", &first, way, &second])).concat());
        assert_eq!(client.receive(), Reply::Integer(8));
        weft.client().must_bulk(&["GET", &first], "8");
        shards.unlock(&audit, "1-1-1-1");
        assert_eq!([client.receive(), client.receive()], [9, 10].map(Reply::Integer));
        client.must_reply(&["MGET", &first, &audit], Reply::array(["10", "12"]));
    }
}
