//! Clients' scripts: EVAL and EVALSHA with their keys on one participant.

use crate::support::{Flavor, Mode, PATIENCE, Reply, Shards, Weft, encode, eventually, on_each};

/// EVAL of `script` with one key.
fn eval(script: &str, key: &str, args: &[&str]) -> Vec<Vec<u8>> {
    let words = ["EVAL", script, "1", key];
    words.iter().chain(args).map(|word| word.as_bytes().to_vec()).collect()
}

#[test]
fn a_script_replies_as_it_does_on_one_server() {
    let none = |script: &str| ["EVAL", script, "0"].map(|word| word.as_bytes().to_vec()).to_vec();
    let words = |line: &str| line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
    on_each(|stage| {
        stage.must_agree_on(&[
            eval("return redis.call('set', KEYS[1], ARGV[1])", "X", &["1"]),
            eval("return redis.call('get', KEYS[1])", "X", &[]),
            eval("return {1, 'two', false, {3, {err='FOUR four'}}, 3.99}", "Y", &[]),
            eval("return redis.error_reply('MY own error')", "Y", &[]),
            eval("return {err='MOVED 1 10.0.0.66:6379'}", "Y", &[]),
            eval("return redis.status_reply('FINE')", "Y", &[]),
            eval("redis.setresp(3); return redis.call('hgetall', KEYS[1])", "Z", &[]),
            eval("return redis.call('incr', KEYS[1])", "X", &[]),
            eval("return redis.pcall('lpush', KEYS[1], 1)", "X", &[]),
            eval("return", "X", &[]),
            none("return 1"),
            none("return {KEYS, ARGV}"),
            words("EVALSHA ffffffffffffffffffffffffffffffffffffffff 1 X"),
            words("EVALSHA ffffffffffffffffffffffffffffffffffffffff 0"),
            words("EVAL return 5 X"),
            words("EVAL return x X"),
            words("EVAL return -1 X"),
            words("MULTI"),
            eval("return redis.call('incr', KEYS[1])", "X", &[]),
            words("INCR Y"),
            eval("return redis.call('nonsense', KEYS[1])", "Y", &[]).into_iter().take(2).chain(words("0")).collect(),
            none("return 'no key'"),
            words("EVALSHA ffffffffffffffffffffffffffffffffffffffff 1 Z"),
            words("EXEC"),
            words("MGET X Y Z"),
        ]);
    });
}

/// ioredis sends this at a script's first use: EVAL, and then EVALSHA in the same transaction.
#[test]
fn a_transaction_calls_by_digest_what_it_has_brought_itself() {
    let sha = |script: &str| sha1_smol::Sha1::from(script).digest().to_string();
    let words = |line: &str| line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
    on_each(|stage| {
        let own = stage.keys().concat();
        let none = format!("return #[[own {own}]]");
        let one = format!("return redis.call('incrby', KEYS[1], #[[own {own}]])");
        let loaded = format!("return #[[loaded {own}]]");
        let late = format!("return #[[late {own}]]");
        stage.must_agree_on(&[
            words("MULTI"),
            words(&format!("EVALSHA {} 0", sha(&late))),
            ["EVAL", &late, "0"].map(|word| word.as_bytes().to_vec()).to_vec(),
            words("EXEC"),
            words("MULTI"),
            ["EVAL", &none, "0"].map(|word| word.as_bytes().to_vec()).to_vec(),
            words(&format!("EVALSHA {} 0", sha(&none))),
            words(&format!("EVALSHA_RO {} 0", sha(&none).to_uppercase())),
            eval(&one, "X", &[]),
            words(&format!("EVALSHA {} 1 X", sha(&one))),
            words(&format!("EVALSHA {} 1 Y", sha(&one))),
            words("EXEC"),
            words("MULTI"),
            ["SCRIPT", "LOAD", &loaded].map(|word| word.as_bytes().to_vec()).to_vec(),
            words(&format!("EVALSHA {} 0", sha(&loaded))),
            words("EXEC"),
        ]);
    });
}

#[test]
fn a_script_of_a_transaction_that_has_not_run_is_not_known() {
    on_each(|stage| {
        let [x, ..] = stage.keys();
        let script = format!("return #[[unknown {x}]]");
        let sha = sha1_smol::Sha1::from(&script).digest().to_string();
        let mut client = stage.client();
        client.must_ok(&format!("WATCH {x}"));
        stage.client().must_ok(&format!("SET {x} 1"));
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", &script, "0"]);
        client.must_queue(&format!("EVALSHA {sha} 0"));
        client.must_reply("EXEC", Reply::NilArray);
        client.must_err(&format!("EVALSHA {sha} 0"), "NOSCRIPT ");
    });
}

#[test]
fn evalsha_finds_what_eval_has_left_at_any_shard() {
    on_each(|stage| {
        let [x, y, _] = stage.keys();
        let mut client = stage.client();
        let script = format!("return redis.call('incrby', KEYS[1], {})", x.len());
        let sha = {
            let shard = &stage.shards().servers()[0];
            shard.client().call(&["SCRIPT", "LOAD", script.as_str()]).text().unwrap()
        };
        // weft needs the script's text, which it has not seen.
        client.must_err(&format!("EVALSHA {sha} 1 {x}"), "NOSCRIPT No matching script.");
        client.must_err(&format!("EVALSHA {sha} 1 {y}"), "NOSCRIPT No matching script.");
        client.must_int(&["EVAL", script.as_str(), "1", y.as_str()], x.len() as i64);
        client.must_int(&format!("EVALSHA {sha} 1 {y}"), 2 * x.len() as i64);
        client.must_int(&format!("EVALSHA {sha} 1 {x}"), x.len() as i64);
        client.must_ok("MULTI");
        client.must_queue(&format!("EVALSHA {sha} 1 {x}"));
        client.must_queue(&format!("EVALSHA {sha} 1 {y}"));
        client.must_reply("EXEC", Reply::array([2 * x.len() as i64, 3 * x.len() as i64]));
    });
}

#[test]
fn a_transaction_finds_what_eval_has_left_at_another_shard() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let mut client = stage.client();
        let scripts = ["SET", "APPEND"].map(|command| format!("return redis.call('{command}', KEYS[1], '{x}')"));
        let [set, append] = scripts.each_ref().map(|script| sha1_smol::Sha1::from(script).digest().to_string());
        client.must_ok(&["EVAL", &scripts[0], "1", &x]);
        client.must_ok("MULTI");
        client.must_queue(&format!("EVALSHA {set} 1 {y}"));
        client.must_queue(&["EVAL", &scripts[1], "1", &x]);
        client.must_reply("EXEC", Reply::Array(vec![Reply::ok(), (2 * x.len() as i64).into()]));
        client.must_ok("MULTI");
        client.must_queue(&format!("EVALSHA {append} 1 {y}"));
        client.must_queue(&format!("EVALSHA {append} 1 {z}"));
        client.must_queue(&format!("EVALSHA {} 1 {z}", "0".repeat(40)));
        client.must_queue(&format!("STRLEN {z}"));
        let Reply::Array(replies) = client.call("EXEC") else { panic!("no array") };
        let length = x.len() as i64;
        assert_eq!([&replies[0], &replies[1], &replies[3]], [&(2 * length).into(), &length.into(), &length.into()]);
        assert!(matches!(&replies[2], Reply::Error(text) if text.starts_with("NOSCRIPT ")), "{replies:?}");
    });
}

#[test]
fn a_watched_key_that_a_script_changes_breaks_the_watch() {
    on_each(|stage| {
        let [x, y, _] = stage.keys();
        let mut client = stage.client();
        client.must_ok(&format!("WATCH {x} {y}"));
        stage.client().must_ok(&["EVAL", "return redis.call('set', KEYS[1], 'theirs')", "1", x.as_str()]);
        client.must_ok("MULTI");
        client.must_queue(&format!("SET {y} mine"));
        client.must_reply("EXEC", Reply::NilArray);
        client.must_ok(&format!("WATCH {x} {y}"));
        client.must_ok("MULTI");
        client.must_reply(&["EVAL", "return redis.call('get', KEYS[1])", "1", x.as_str()], Reply::Simple("QUEUED".into()));
        client.must_queue(&format!("SET {y} mine"));
        client.must_reply("EXEC", Reply::Array(vec!["theirs".into(), Reply::ok()]));
    });
}

#[test]
fn an_error_that_a_script_makes_up_is_no_redirect() {
    const FORGED: &str = "redis.call('INCR', KEYS[1]) return {err = 'MOVED 1 127.0.0.1:1'}";
    const FORGED_RO: &str = "return {err = 'MOVED 1 127.0.0.1:1'}";
    on_each(|stage| {
        for isolation in ["strict", "relaxed"] {
            let weft = Weft::setup(stage.shards()).set("isolation", isolation).start();
            let mut client = weft.client();
            let [key, other, _] = stage.keys();
            client.must_err(&["EVAL", FORGED, "1", &key], "MOVED 1 127.0.0.1:1");
            client.must_bulk(&format!("GET {key}"), "1");
            client.must_err(&["EVAL_RO", FORGED_RO, "1", &key], "MOVED 1 127.0.0.1:1");
            client.must_err(&["EVAL_RO", FORGED_RO, "0"], "MOVED 1 127.0.0.1:1");
            client.must_err(&["EVAL", FORGED_RO, "0"], "MOVED 1 127.0.0.1:1");
            // Over several shards this is also an ordinary reply, and the transaction runs once.
            client.must_ok("MULTI");
            client.must_queue(&["EVAL", FORGED, "1", &key]);
            client.must_queue(&format!("INCR {other}"));
            let Reply::Array(replies) = client.call("EXEC") else { panic!("no array") };
            assert!(matches!(&replies[0], Reply::Error(text) if text.starts_with("MOVED 1 ")), "{replies:?}");
            assert_eq!(replies[1], Reply::Integer(1));
            client.must_bulk(&format!("GET {key}"), "2");
        }
    });
}

#[test]
fn a_script_that_raises_what_a_server_says_of_a_call_that_has_not_run_runs_once() {
    for flavor in Flavor::usual() {
        let shards = Shards::fixed(flavor, 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let mut runs = 0;
        for ending in ["error({err = ARGV[1]})", "return {err = ARGV[1]}", "redis.call(ARGV[2]) error({err = ARGV[1]})"] {
            let script = format!("redis.call('INCR', KEYS[1]) {ending}");
            for error in ["MOVED 1 127.0.0.1:1", "NOSCRIPT No matching script.", "TRYAGAIN later"] {
                client.must_err(&["EVAL", &script, "1", "runs", error, "PING"], error);
                runs += 1;
                client.must_bulk("GET runs", &runs.to_string());
            }
        }
    }
}

#[test]
fn the_server_judges_a_wrong_first_line_before_the_code() {
    on_each(|stage| {
        stage.must_agree_on(&["#!lua", "#!js\nreturn (", "#!lua\nreturn ("].map(|script| eval(script, "X", &[])));
    });
}

#[test]
fn a_script_can_catch_the_error_of_a_publish_without_a_message() {
    on_each(|stage| {
        stage.must_agree_on(&[eval("return redis.pcall('publish', 'channel').err ~= nil", "X", &[])]);
    });
}

#[test]
fn a_text_that_compiles_only_inside_the_guard_does_not_run() {
    on_each(|stage| {
        let call = eval("return 1 end, function() return 2", "X", &[]);
        stage.must_agree_on(&[call.clone(), vec![b"MULTI".to_vec()], call.clone(), vec![b"EXEC".to_vec()], call]);
    });
}

#[test]
fn evalsha_finds_the_script_of_an_eval_before_it_after_a_flush_through_another_weft() {
    const COUNT: &str = "return(redis.call('INCR',KEYS[1]))";
    let digest = sha1_smol::Sha1::from(COUNT).digest();
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let wefts = [Weft::start(&shards), Weft::start(&shards)];
        let [mut client, mut other] = wefts.each_ref().map(Weft::client);
        let [x, y] = [0, 1].map(|shard| shards.key_on(shard, "first"));
        let alone = format!("EVAL {COUNT} 1 {x}");
        client.must_int(&alone, 1);
        for (first, count) in [format!("EVAL {COUNT} 2 {x} {y}"), format!("MULTI; {alone}; INCR {y}; EXEC"), alone].iter().zip(1..) {
            other.must_ok("SCRIPT FLUSH");
            let calls = (0..9).map(|number| format!("EVALSHA {digest} 1 {}", shards.key_on(number % 3, &format!("k{number}:"))));
            let requests = Vec::from_iter(first.split("; ").map(str::to_owned).chain(calls));
            client.send_raw(Vec::from_iter(requests.iter().flat_map(encode)));
            let replies = Vec::from_iter(requests.iter().map(|_| client.receive()));
            assert_eq!(replies[replies.len() - 9..], vec![Reply::Integer(count); 9], "{mode:?} {first}");
        }
        client.must_int(&format!("EVAL {COUNT} 1 {x}"), 5);
        other.must_ok("SCRIPT FLUSH");
        client.must_err(&format!("EVALSHA {digest} 1 {x}"), "NOSCRIPT ");
    }
}

/// A second write could arrive after the reply, and undo a SCRIPT FLUSH.
#[test]
fn a_slow_write_of_a_script_to_the_store_is_not_repeated() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let mut client = weft.client();
    // The first shard has the store, so the script runs while only the write of its text waits.
    let store = &shards.servers()[0];
    let key = shards.key_on(1, "k");
    client.must_int(&["EVAL", "return 1", "1", &key], 1);
    let before = store.calls("hset");
    // The pause spans two rounds of the task that retries failed writes.
    store.client().must_ok("CLIENT PAUSE 1200 WRITE");
    client.must_int(&["EVAL", "return 2", "1", &key], 2);
    client.must_ok("SCRIPT FLUSH");
    client.must_err(&format!("EVALSHA {} 1 {key}", sha1_smol::Sha1::from("return 2").digest()), "NOSCRIPT ");
    assert_eq!(store.calls("hset"), before + 1);
}

#[test]
fn the_retry_of_a_failed_write_to_the_store_does_not_undo_a_flush() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let store = &shards.servers()[0];
    store.client().must_ok("ACL SETUSER default -hset");
    let digest = client.call(&["SCRIPT", "LOAD", "return 1"]).text().unwrap();

    // The flush empties the store, and then waits for the other shard during three rounds of the task that retries failed writes.
    let before = store.calls("unlink");
    shards.servers()[1].client().must_ok("CLIENT PAUSE 1700 ALL");
    client.send("SCRIPT FLUSH");
    eventually(PATIENCE, "the store is empty", || store.calls("unlink") > before);
    store.client().must_ok("ACL SETUSER default +hset");
    assert_eq!(client.receive(), Reply::ok());
    client.must_err(&["EVALSHA", &digest, "0"], "NOSCRIPT ");
}

#[test]
fn every_kind_of_eval_after_a_flush_makes_its_script_known_to_other_wefts() {
    for (mode, count) in [(Mode::Static, 3), (Mode::Cluster, 3), (Mode::Static, 1)] {
        let shards = Shards::start(mode, Flavor::main(), count);
        let wefts = [Weft::start(&shards), Weft::start(&shards)];
        let [mut client, mut other] = wefts.each_ref().map(Weft::client);
        let x = shards.key_on(count - 1, "x");
        let y = shards.key_on(0, "y");
        let mut number = 0;
        for keys in ["0".to_owned(), format!("1 {x}"), format!("2 {x} {y}")] {
            for form in ["CALL", "CALL; CALL", "MULTI; CALL; EXEC", "MULTI; CALL; INCR n; EXEC", "WATCH w; MULTI; CALL; EXEC"] {
                number += 1;
                let script = format!("return(KEYS[1]and(redis.call('INCR',KEYS[1]))or(1))and({number})");
                let requests = form.replace("CALL", &format!("EVAL {script} {keys}"));
                let mut run = || {
                    client.send_raw(Vec::from_iter(requests.split("; ").flat_map(encode)));
                    for _ in requests.split("; ") {
                        assert!(!matches!(client.receive(), Reply::Error(_)), "{requests}");
                    }
                };
                run();
                run();
                other.must_ok("SCRIPT FLUSH");
                run();
                let reply = other.call(&format!("EVALSHA {} {keys}", sha1_smol::Sha1::from(&script).digest()));
                assert_eq!(reply, Reply::Integer(number), "{count} shards, {mode:?}: {requests}");
            }
        }
    }
}

#[test]
fn script_exists_reports_exactly_the_scripts_that_evalsha_can_run() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for rejected in ["#!lua flags=nonsense\nreturn 1", "#!lua nonsense\nreturn 1", "#!js\nreturn 1"] {
        client.must_err(&["SCRIPT", "LOAD", rejected], "ERR ");
        client.must_err(&["EVAL", rejected, "1", "k"], "ERR ");
        client.must_reply(&format!("SCRIPT EXISTS {}", sha1_smol::Sha1::from(rejected).digest()), Reply::array([0]));
    }
    let too_long_to_cache = format!("return 7 --{}", "x".repeat(1024 * 1024));
    let digest = client.call(&["SCRIPT", "LOAD", &too_long_to_cache]).text().unwrap();
    client.must_err("SCRIPT FLUSH NONSENSE", "ERR ");
    client.must_reply(&format!("SCRIPT EXISTS {digest}"), Reply::array([1]));
    client.must_int(&format!("EVALSHA {digest} 1 k"), 7);
}
