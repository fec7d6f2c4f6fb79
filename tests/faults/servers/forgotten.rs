//! A shard that loses its scripts right before a step of the protocol, as after `SCRIPT FLUSH` or a restart. weft loads them again, and the
//! step runs once.

use weft_txn::Script;

use super::*;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Fault, PATIENCE, Server, Way, eventually};

/// Removes every script from the second shard right before the next call of `script`.
fn forget_before(wire: &Wire, script: Script, begin: impl FnOnce()) {
    wire.proxy.set(Way::Requests, call_of(script), Fault::Hold);
    begin();
    wire.proxy.must_spring();
    wire.shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
    wire.proxy.release();
}

#[test]
fn scripts_that_a_shard_has_forgotten_are_loaded_again_at_any_step() {
    for mode in Mode::ALL {
        for script in [Script::Prepare, Script::Commit] {
            let wire = Wire::start(mode);
            let mut client = wire.weft.client();
            forget_before(&wire, script, || send_transaction(&mut client, increments(&wire.keys)));
            assert_eq!(client.receive(), integers([1, 1]), "{mode:?} {script:?}");
            forget_before(&wire, Script::Runs, || client.send(&format!("INCR {}", wire.keys[1])));
            assert_eq!(client.receive(), Reply::Integer(2), "{mode:?} {script:?}");
            must_have_no_locks(&wire.shards);
        }
    }
}

#[test]
fn a_script_that_is_forgotten_while_it_is_loaded_again_is_loaded_once_more() {
    let wire = Wire::start(Mode::Cluster);
    let mut client = wire.weft.client();
    let [a, b] = ["a", "b"].map(|name| format!("{{{}}}{name}", wire.keys[1]));
    client.must_ok(&["SET", &a, "1"]);
    wire.proxy.set_after(1, Way::Requests, call_of(Script::Keyspace), Fault::Hold);
    let flush = || wire.shards.servers()[1].client().must_ok("SCRIPT FLUSH");
    client.must_ok(&["SET", &b, "1"]);
    flush();
    client.send("DBSIZE");
    wire.proxy.must_spring();
    flush();
    wire.proxy.release();
    assert_eq!(client.receive(), Reply::Integer(2));
}

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('run', function(keys, words) return redis.call(unpack(words)) end)";

#[test]
fn a_function_in_a_transaction_runs_although_its_shard_forgets_its_scripts() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let (mut client, key) = (wire.weft.client(), format!("{{{}}}counter", wire.keys[1]));
        client.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "lib");
        for count in 1..=3 {
            wire.proxy.set(Way::Requests, "7654321", Fault::Hold);
            send_transaction(&mut client, [format!("INCR {key}"), format!("FCALL run 1 {key} INCRBY {key} 7654321")]);
            wire.proxy.must_spring();
            wire.shards.servers()[1].client().must_ok("SCRIPT FLUSH");
            wire.proxy.release();
            assert_eq!(client.receive(), integers([(count - 1) * 7_654_322 + 1, count * 7_654_322]), "{mode:?}");
        }
    }
}

#[test]
fn a_function_in_a_transaction_goes_by_its_digest_and_all_commands_run_or_none() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let mut server = shards.servers()[shards.shard_of("{k}")].client();
        let add = "FCALL run 1 {k} INCR {k}";
        client.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "lib");
        client.must_int(add, 1);
        let mut exec = |commands: &[&str]| {
            send_transaction(&mut client, commands.iter().map(ToString::to_string));
            client.receive()
        };
        let mixed = ["SET {k} 0", add, "STRLEN {k}", "FCALL run 1 {k} LPOP {k}", add];
        // The first calls share the runner, and bring their text.
        for _ in 0..10 {
            exec(&mixed);
            exec(&[add]);
        }
        server.must_ok("CONFIG RESETSTAT");
        for _ in 0..10 {
            let Reply::Array(mut replies) = exec(&mixed) else { panic!("no array") };
            assert!(matches!(replies.remove(3), Reply::Error(text) if text.starts_with("WRONGTYPE ")));
            assert_eq!(replies, [Reply::ok(), 1.into(), 1.into(), 2.into()]);
        }
        // These run on copies.
        assert!(!server.call("INFO commandstats").text().unwrap().contains("cmdstat_eval:"), "{mode:?}");
        server.must_ok("CONFIG RESETSTAT");
        for count in 3..13 {
            assert_eq!(exec(&[add]), integers([count]));
        }
        let stats = server.call("INFO stats").text().unwrap();
        let bytes: usize = stats.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:")).unwrap().parse().unwrap();
        assert!(bytes < 10 * 2000, "{mode:?}: {bytes} bytes for 10 calls");

        server.must_ok("ACL SETUSER default -append");
        for denied in ["APPEND {k} 0", "APPEND {k}other 0"] {
            assert!(matches!(exec(&[add, denied]), Reply::Error(text) if text.starts_with("EXECABORT ")), "{denied}");
            server.must_bulk("GET {k}", "12");
        }
    }
}

#[test]
fn a_script_that_was_queued_by_its_digest_runs_although_it_is_flushed_before_commit() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    let mut client = doomed.client();
    let digest = client.call(&["SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"]).text().unwrap();
    send_transaction(&mut client, [0, 0, 1].map(|shard| format!("EVALSHA {digest} 1 {}", keys[shard])));
    doomed.process().must_exit();
    shards.servers()[0].client().must_ok("SCRIPT FLUSH");
    short_lease(&shards).start().client().must_reply(&["MGET", &keys[0], &keys[1]], Reply::array(["2", "1"]));
}

#[test]
fn an_abort_and_a_fence_are_loaded_again() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        // A lock on the first shard aborts the transaction, which the second shard has prepared.
        wire.shards.lock(&wire.keys[0], "1-1-1-1", 9_999_999_999_999);
        forget_before(&wire, Script::Abort, || send_transaction(&mut client, increments(&wire.keys)));
        wire.shards.unlock(&wire.keys[0], "1-1-1-1");
        assert_eq!(client.receive(), integers([1, 1]), "{mode:?}");

        // weft sends a fence after a prepare whose connection breaks.
        wire.proxy.set(Way::Requests, call_of(Script::Prepare), Fault::Cut);
        forget_before(&wire, Script::Fence, || send_transaction(&mut client, increments(&wire.keys)));
        assert_eq!(client.receive(), integers([2, 2]), "{mode:?}");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_resolvers_steps_are_loaded_again() {
    for mode in Mode::ALL {
        for script in [Script::Unlock, Script::Fence, Script::Commit] {
            let wire = Wire::start(mode);
            let mut doomed = short_lease(&wire.shards).env("WEFT_FAILPOINT", "before-commit").start();
            send_transaction(&mut doomed.client(), increments(&wire.keys));
            doomed.process().must_exit();
            let mut client = wire.weft.client();
            forget_before(&wire, script, || client.send(&format!("INCR {}", wire.keys[1])));
            assert_eq!(client.receive(), Reply::Integer(2), "{mode:?} {script:?}");
            client.must_bulk(&format!("GET {}", wire.keys[0]), "1");
            must_have_no_locks(&wire.shards);
        }
    }
}

#[test]
fn what_is_applied_again_is_loaded_again() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    wire.proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
    send_transaction(&mut client, increments(&wire.keys));
    wire.proxy.must_spring();
    wire.shards.servers()[1].lose_keys();
    forget_before(&wire, Script::Reapply, || wire.proxy.release());
    assert_eq!(client.receive(), integers([1, 1]));
    assert_eq!(wire.on_shards(), ["1".into(), "1".into()]);
    must_have_no_locks(&wire.shards);
}

#[test]
fn the_forgetting_of_records_is_loaded_again() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    forget_before(&wire, Script::Forget, || {
        send_transaction(&mut client, increments(&wire.keys));
        assert_eq!(client.receive(), integers([1, 1]));
    });
    eventually(PATIENCE, "the coordinator forgets", || wire.shards.internal_keys().is_empty());
}

#[test]
fn a_watch_is_not_broken_by_scripts_that_shards_have_forgotten() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        // With more workers, another one could open a connection meanwhile, which would load the scripts.
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let (mut client, mut other) = (weft.client(), weft.client());
        let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
        let mut sets = |keys: &[&String]| {
            client.must_ok(&format!("WATCH {}", keys[0]));
            client.must_ok("MULTI");
            keys.iter().for_each(|key| client.must_queue(&format!("SET {key} v")));
            client.call("EXEC") == Reply::Array(vec![Reply::ok(); keys.len()])
        };
        for keys in [&[&a][..], &[&a, &b]] {
            assert!(sets(keys), "{mode:?} {keys:?}");
            shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
            assert!(sets(keys), "{mode:?} {keys:?}");
            other.must_ok("SCRIPT FLUSH");
            assert!(sets(keys), "{mode:?} {keys:?}: flushed through weft");
        }
    }
}

#[test]
fn an_exec_whose_script_is_forgotten_after_watch_answers_nil_only_after_a_write() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let (mut client, mut other) = (wire.weft.client(), wire.weft.client());
        for (script, keys) in [(Script::Guarded, &wire.keys[1..]), (Script::Prepare, &wire.keys[..])] {
            for is_written in [false, true] {
                keys.iter().for_each(|key| client.must_ok(&["SET", key, "0"]));
                client.must_ok(&format!("WATCH {}", keys.join(" ")));
                forget_before(&wire, script, || {
                    send_transaction(&mut client, increments(keys));
                    if is_written {
                        wire.proxy.must_spring();
                        other.must_ok(&["SET", &wire.keys[1], "0"]);
                    }
                });
                let expected = if is_written { Reply::NilArray } else { Reply::array(vec![1; keys.len()]) };
                assert_eq!(client.receive(), expected, "{mode:?} {script:?}");
                // A nil does not wait for the other shard's abort, but these writes wait for every lock.
                keys.iter().for_each(|key| client.must_int(&["INCR", key], if is_written { 1 } else { 2 }));
            }
        }
    }
}

#[test]
fn a_script_over_shards_travels_once_and_again_when_it_is_forgotten() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, keys) = (Weft::start(&shards), keys(&shards, 2, "k"));
    let (mut client, text) = (weft.client(), "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])");
    let received = |server: &Server| -> usize {
        let stats = server.client().call("INFO stats").text().unwrap();
        stats.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:")).unwrap().parse().unwrap()
    };
    for round in [0, 20] {
        (1..=10).for_each(|count| client.must_int(&["EVAL", text, "2", &keys[0], &keys[1]], round + count));
        shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG RESETSTAT"));
        (11..=20).for_each(|count| client.must_int(&["EVAL", text, "2", &keys[0], &keys[1]], round + count));
        let bytes = shards.servers().iter().map(received).sum::<usize>() / 10;
        assert!(bytes < 20_000, "{bytes} bytes for each call");
        shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
    }
}

#[test]
fn a_loaded_script_that_needs_a_sandbox_runs_before_a_single_server() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let digest = client.call(&["SCRIPT", "LOAD", "return redis.call(unpack(ARGV))"]).text().unwrap();
    client.must_int(&["EVALSHA", &digest, "1", "k", "INCR", "k"], 1);
}

#[test]
fn a_flush_keeps_the_tombstone_that_refuses_a_late_prepare() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, mut server, record) = (weft.client(), shards.servers()[0].client(), "__weft:t:1-1-1-1");
    server.call(&["EVAL", Script::Fence.text(), "1", record]);
    let tombstone = server.call(&["GET", record]).text().unwrap();
    for flush in ["FLUSHDB", "FLUSHALL"] {
        client.must_ok(flush);
        server.must_bulk(&["GET", record], &tombstone);
        client.must_int("DBSIZE", 0);
    }
}
