//! A shard that sends a reply without a request. weft can then no longer match replies to requests. It closes the connection, and the
//! replies to its open requests count as lost. What a client's text makes of a reply costs no connection, and concerns only that client.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use weft_txn::Script;
use weft_txn::protocol::Step;

use super::*;
use crate::faults::wire::Wire;
use crate::support::{Fault, PATIENCE, Server, Way, eventually};

/// Bytes that no RESP server sends at the start of a reply.
const GARBAGE: [&[u8]; 6] = [b"\0\0\0\0", b"HTTP/1.1 400 Bad Request\r\n\r\n", b"$-7\r\n", b":12a\r\n", b"$3\r\nabcd\r\n", b"*1\r\n\r\n"];

#[test]
fn garbage_before_a_reply_costs_the_connection_and_never_misleads() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        for garbage in GARBAGE {
            client.must_ok(&format!("SET {} value", wire.keys[1]));
            // weft repeats a read.
            wire.proxy.set(Way::Replies, "$5\r\nvalue", Fault::Insert(garbage));
            client.must_bulk(&format!("GET {}", wire.keys[1]), "value");
            assert!(wire.proxy.has_sprung());
            // It does not repeat a write.
            wire.proxy.set(Way::Replies, "*1\r\n:6\r\n", Fault::Insert(garbage));
            client.must_err(&format!("APPEND {} x", wire.keys[1]), "UNKNOWN");
            client.must_bulk(&format!("GET {}", wire.keys[1]), "valuex");
        }
    }
}

#[test]
fn garbage_before_the_answer_to_a_step_is_an_answer_that_is_lost() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        let steps = [(Step::Prepare, "prepared\r\n"), (Step::Commit, "committed\r\n")];
        for ((garbage, (step, answer)), round) in GARBAGE.into_iter().flat_map(|garbage| steps.map(|step| (garbage, step))).zip(1..) {
            wire.proxy.set(Way::Replies, answer, Fault::Insert(garbage));
            send_transaction(&mut client, increments(&wire.keys));
            assert_eq!(client.receive(), integers([round, round]), "{step:?} {garbage:?}");
            assert!(wire.proxy.has_sprung());
            must_have_no_locks(&wire.shards);
        }
    }
}

#[test]
fn a_reply_too_many_is_never_taken_for_that_to_the_next_request() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        client.must_ok(&format!("SET {} value", wire.keys[1]));
        // A complete surplus reply, and a part of one, whose rest would come with the next reply.
        for surplus in [&b"$7\r\nforeign\r\n"[..], b"$7\r\nfor", b"$", b"-ERR foreign\r\n", b"*2\r\n:1\r\n"] {
            // On a shared connection.
            wire.proxy.set(Way::Replies, "$5\r\nvalue\r\n", Fault::Append(surplus));
            client.must_bulk(&format!("GET {}", wire.keys[1]), "value");
            assert!(wire.proxy.has_sprung());
            for _ in 0..20 {
                client.must_bulk(&format!("GET {}", wire.keys[1]), "value");
            }
            // On a leased connection, which returns to its pool and is then leased again.
            for _ in 0..2 {
                wire.proxy.set(Way::Replies, ":0\r\n+OK\r\n", Fault::Append(surplus));
                client.must_ok(&format!("WATCH {}", wire.keys[1]));
                client.must_ok("MULTI");
                client.must_queue(&format!("GET {}", wire.keys[1]));
                let reply = client.call("EXEC");
                assert!(reply == Reply::Array(vec!["value".into()]) || reply == Reply::NilArray, "{surplus:?}: {reply:?}");
            }
        }
    }
}

#[test]
fn a_shard_that_says_more_than_it_is_asked_in_the_handshake_is_not_believed() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    client.must_nil(&format!("GET {}", wire.keys[1]));
    wire.shards.servers()[1].client().must_ok("SCRIPT FLUSH");
    wire.proxy.set(Way::Replies, Script::Forget.sha1(), Fault::Append(b"$7\r\nforeign\r\n"));
    wire.proxy.cut_all();
    eventually(PATIENCE, "it is connected again", || {
        let reply = client.call(&format!("GET {}", wire.keys[1]));
        assert!(reply == Reply::Nil || matches!(reply, Reply::Error(_)), "{reply:?}");
        wire.proxy.has_sprung() && reply == Reply::Nil
    });
}

#[test]
fn a_reply_that_nobody_asked_for_is_logged() {
    let mut wire = Wire::start(Mode::Static);
    wire.proxy.set(Way::Replies, "$-1\r\n", Fault::Append(b"+MORE\r\n"));
    wire.weft.client().must_nil(&format!("GET {}", wire.keys[1]));
    eventually(PATIENCE, "it is logged", || wire.weft.process().log().contains("a reply that nobody asked for"));
}

/// What looks like a reply too many, like the head of a long one, like one that takes others in, and like no RESP at all.
const TEXTS: [&str; 4] = ["X\r\n+MORE", "X\r\n$999999\r\n", "X\r\n+A\r\n*3\r\n+B", "X\nY"];

/// Runs `disturb` while other clients of the same worker read and write `keys`. Each of their replies must be the right one.
fn beside_others(weft: &Weft, keys: &[String], disturb: impl FnOnce()) {
    /// Ends the others also when `disturb` fails.
    struct Ending<'a>(&'a AtomicBool);
    impl Drop for Ending<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for key in keys {
            let (mut client, is_over) = (weft.client(), &is_over);
            scope.spawn(move || {
                for count in (1..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    client.must_int(&format!("INCR {key}"), count);
                    client.must_bulk(&format!("GET {key}"), &count.to_string());
                }
            });
        }
        let _ending = Ending(&is_over);
        disturb();
    });
}

#[test]
fn a_line_break_that_a_server_repeats_stays_in_one_reply() {
    for (mode, flavor) in [(Mode::Static, Flavor::Redis8), (Mode::Cluster, Flavor::Redis8), (Mode::Static, Flavor::Valkey)] {
        let shards = Shards::start(mode, flavor, 3);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let (mine, mut client) = (keys(&shards, 3, "mine"), weft.client());
        let stored = "error({ err = redis.call('GET', KEYS[1]) })";
        beside_others(&weft, &keys(&shards, 3, "k"), || {
            for text in TEXTS {
                let (spaced, escaped) = (text.replace(['\r', '\n'], " "), text.escape_default());
                let (script, library) = (format!("#!lua \"{escaped}\"\nreturn"), format!("#!lua name=l \"{escaped}\"\nreturn"));
                client.must_ok(&["SET", &mine[0], text]);
                for command in [
                    &["FUNCTION", "LIST", text][..],
                    &["SCRIPT", "LOAD", &script],
                    &["FUNCTION", "LOAD", &library],
                    &["EVAL", "error(ARGV[1])", "0", text],
                    &["EVAL", stored, "1", &mine[0]],
                    &["EVAL", stored, "2", &mine[0], &mine[1]],
                ] {
                    let is_whole = |reply: &Reply| matches!(reply, Reply::Error(error) if error.contains(&spaced));
                    let reply = client.call(command);
                    assert!(is_whole(&reply), "{command:?}: {reply:?}");
                    // weft refuses it in a transaction.
                    if command[..2] == ["FUNCTION", "LOAD"] {
                        continue;
                    }
                    client.must_ok("MULTI");
                    client.must_queue(command);
                    client.must_queue(&["ECHO", "end"]);
                    client.must_queue(&["STRLEN", &mine[0]]);
                    let reply = client.call("EXEC");
                    let rest = ["end".into(), Reply::Integer(text.len() as i64)];
                    assert!(reply.items().is_some_and(|items| is_whole(&items[0]) && items[1..] == rest), "{command:?}: {reply:?}");
                }
            }
        });
    }
}

/// No server at hand does that in commands with keys, so a proxy puts the text into their errors.
#[test]
fn the_same_holds_for_commands_with_keys_and_for_those_of_modules() {
    for mode in Mode::ALL {
        let wire = Wire::before(Shards::start(mode, Flavor::Redis8, 3), |setup| setup.set("workers", 1));
        let [key, set, near, far] = [(1, "s"), (1, "v"), (1, "n"), (0, "f")].map(|(shard, prefix)| wire.shards.key_on(shard, prefix));
        let (mut client, mut direct) = (wire.weft.client(), wire.shards.servers()[1].client());
        client.must_ok(&["SET", &key, "1"]);
        client.must_int(&format!("VADD {set} VALUES 2 1 0 a"), 1);
        beside_others(&wire.weft, &["a", "b"].map(|prefix| wire.shards.key_on(1, prefix)), || {
            for text in TEXTS {
                let (write, read) = (["VADD", &set, "a", "b", "c"], ["VRANDMEMBER", &set, "a"]);
                for command in [&["SET", &key, "1", text][..], &["BITCOUNT", &key, text], &write, &read] {
                    let error = direct.must_err(command, "ERR");
                    let whole = Reply::Error(format!("{error} {}", text.replace(['\r', '\n'], " ")));
                    wire.proxy.mangle(move |bytes| {
                        let letters = String::from_iter(bytes.iter().copied().map(char::from));
                        letters.replace(&error, &format!("{error} {text}")).chars().map(|letter| letter as u8).collect()
                    });
                    let is_whole = |reply: &Reply| reply.text().unwrap().trim_end() == whole.text().unwrap().trim_end();
                    let reply = client.call(command);
                    assert!(is_whole(&reply), "{command:?}: {reply:?}");
                    for second in [&near, &far] {
                        client.must_ok("MULTI");
                        client.must_queue(command);
                        client.must_queue(&["SET", second, "1"]);
                        let reply = client.call("EXEC");
                        assert!(
                            reply.items().is_some_and(|items| is_whole(&items[0]) && items[1] == Reply::ok()),
                            "{command:?}: {reply:?}"
                        );
                    }
                }
            }
        });
    }
}

/// weft sends some commands without a delimiter, whatever their values are.
#[test]
fn no_server_repeats_a_line_break_in_a_command_that_has_no_delimiter() {
    let forms: Vec<Vec<&str>> = (1..=6)
        .flat_map(|count| (0..count).map(move |at| Vec::from_iter((0..count).map(|arg| if arg == at { TEXTS[0] } else { "1" }))))
        .collect();
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let server = Server::start(flavor, &[]);
        let mut client = server.client();
        for spec in weft_redis::command::all() {
            let (container, subcommand) = spec.name.split_once('|').map_or((spec.name, None), |(one, other)| (one, Some(other)));
            for form in &forms {
                let args = Vec::from_iter(subcommand.into_iter().chain(form.iter().copied()));
                if !spec.may_break_lines(args.iter().map(|arg| arg.as_bytes())) {
                    client.call(&[&[container], &args[..]].concat()[..]);
                    client.must_ok("FLUSHALL");
                }
            }
        }
    }
}

#[test]
fn a_wrong_length_does_not_take_the_replies_of_others_for_as_long_as_they_send() {
    // Reads would go round by another connection, and in strict isolation only one batch of writes is in flight.
    let wire = Wire::with(Mode::Static, |setup| setup.set("workers", 1).set("isolation", "relaxed").set("upstream.reply_timeout_ms", 300));
    let (mut client, write) = (wire.weft.client(), format!("INCR {}", wire.keys[1]));
    wire.proxy.set(Way::Replies, ":1\r\n", Fault::Insert(b"$99999999\r\n"));
    client.send(&write);
    wire.proxy.must_spring();
    let mut others = Vec::new();
    client.set_patience(Duration::from_millis(50));
    eventually(PATIENCE, "the write is answered", || {
        others.push(wire.weft.client());
        others.last_mut().unwrap().send(&write);
        client.try_receive().is_ok()
    });
}

#[test]
fn a_large_reply_is_waited_for_as_long_as_it_arrives_and_later_requests_follow_it() {
    let wire = Wire::with(Mode::Static, |setup| setup.set("workers", 1).set("upstream.reply_timeout_ms", 1000));
    let (mut client, value) = (wire.weft.client(), "v".repeat(8 << 20));
    wire.shards.servers()[1].client().must_ok(&["SET", &wire.keys[1], &value]);
    // A slow network: the pieces have a megabyte at most.
    wire.proxy.mangle(|bytes| {
        thread::sleep(Duration::from_micros(bytes.len() as u64 / 3));
        bytes.to_vec()
    });
    beside_others(&wire.weft, &[wire.shards.key_on(1, "other")], || client.must_bulk(&["GET", &wire.keys[1]], &value));
}
