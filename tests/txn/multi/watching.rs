//! What breaks a WATCH, and what does not.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::{Administered, Client, Flavor, Mode, Reply, Shards, Weft, encode, on_each};

#[test]
fn exec_is_nil_only_if_a_watched_key_was_written() {
    const ROUNDS: usize = 60;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let wefts = [Weft::start(&shards), Weft::start(&shards)];
        let key = |shard: usize, name: &str| shards.key_on(shard, name);
        let [watched, shared, apart] = ["watched", "shared", "apart"].map(|name| [0, 1].map(|shard| key(shard, name)));
        let over = AtomicBool::new(false);
        thread::scope(|scope| {
            for weft in &wefts {
                // These clients write keys that the watching clients write but do not watch.
                scope.spawn(|| {
                    let mut client = weft.client();
                    while !over.load(Ordering::Relaxed) {
                        client.must_ok("MULTI");
                        shared.iter().for_each(|key| client.must_queue(&format!("INCR {key}")));
                        assert!(matches!(client.call("EXEC"), Reply::Array(replies) if replies.len() == 2));
                    }
                });
            }
            let watchers: Vec<_> = [&watched[..], &watched[..1]]
                .into_iter()
                .zip(&wefts)
                .map(|(watched, weft)| {
                    let (shared, apart) = (&shared, &apart);
                    scope.spawn(move || {
                        let mut client = weft.client();
                        for round in 0..ROUNDS {
                            client.must_ok(&format!("WATCH {}", watched.join(" ")));
                            client.must_ok("MULTI");
                            watched.iter().zip(shared).for_each(|(_, key)| client.must_queue(&format!("INCR {key}")));
                            let replies = client.call("EXEC");
                            assert!(matches!(&replies, Reply::Array(all) if all.len() == watched.len()), "round {round}: {replies:?}");
                            client.must_ok(&format!("MSET {} {round} {} {round}", apart[0], apart[1]));
                        }
                    })
                })
                .collect();
            let ended: Vec<_> = watchers.into_iter().map(thread::ScopedJoinHandle::join).collect();
            over.store(true, Ordering::Relaxed);
            ended.into_iter().for_each(|watcher| watcher.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        });
        let mut client = wefts[0].client();
        for key in &watched {
            client.must_ok(&format!("WATCH {key}"));
            wefts[1].client().must_ok(&format!("SET {key} 1"));
            client.must_ok("MULTI");
            client.must_queue(&format!("SET {} never", apart[0]));
            client.must_reply("EXEC", Reply::NilArray);
        }
    }
}

#[test]
fn a_watch_outlasts_a_change_of_the_protocol() {
    on_each(|stage| {
        let keys = stage.keys();
        let exec = |client: &mut Client, keys: &[String]| {
            client.must_ok("MULTI");
            keys.iter().for_each(|key| client.must_queue(&format!("SET {key} mine")));
            client.call("EXEC")
        };
        for (proto, watched, set) in [(3, &keys[..], 3), (2, &keys[..], 3), (3, &keys[..1], 3), (3, &keys[..1], 1)] {
            let (mut client, mut other) = (stage.client(), stage.client());
            for written in [false, true] {
                client.must_ok(&format!("WATCH {}", watched.join(" ")));
                assert!(!matches!(client.call(&format!("HELLO {proto}")), Reply::Error(_)));
                if written {
                    other.must_ok(&format!("SET {} theirs", watched[0]));
                }
                let reply = exec(&mut client, &keys[..set]);
                assert_eq!(matches!(reply, Reply::Nil | Reply::NilArray), written, "HELLO {proto}: {reply:?}");
                assert!(written || reply == Reply::Array(vec![Reply::ok(); set]), "{reply:?}");
            }
        }
    });
}

#[test]
fn hundreds_who_watch_and_wait_disturb_nobody() {
    const CLIENTS: usize = 300;
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let mut watching: Vec<Client> = (0..CLIENTS).map(|_| stage.client()).collect();
        watching.iter_mut().for_each(|client| client.send(&format!("WATCH {x} {y}")));
        watching.iter_mut().for_each(|client| assert_eq!(client.receive(), Reply::ok()));
        let mut client = stage.client();
        client.must_ok(&format!("SET {z} 1"));
        client.must_reply(
            &format!("EVAL return{{redis.call('GET',KEYS[1]),redis.call('GET',KEYS[2])}} 2 {z} {x}"),
            Reply::Array(vec!["1".into(), Reply::Nil]),
        );
        client.must_int(&format!("COPY {z} {z}:copy"), 1);
        client.must_ok(&format!("WATCH {z}"));
        client.must_ok("MULTI");
        client.must_queue(&format!("INCR {z}"));
        client.must_reply("EXEC", Reply::Array(vec![Reply::Integer(2)]));
        for client in &mut watching {
            client.must_ok("MULTI");
            client.must_queue(&format!("GET {z}"));
            client.must_reply("EXEC", Reply::array(["2"]));
        }
    });
}

#[test]
fn keys_in_hundreds_of_slots_are_watched_at_once() {
    const KEYS: usize = 500;
    on_each(|stage| {
        let [x, ..] = stage.keys();
        let keys: Vec<String> = (0..KEYS).map(|n| format!("{x}:{n}")).collect();
        let (mut client, mut other) = (stage.client(), stage.client());
        for written in [None, Some(&keys[KEYS - 1])] {
            client.must_ok(&format!("WATCH {}", keys.join(" ")));
            written.into_iter().for_each(|key| other.must_ok(&format!("SET {key} 1")));
            client.must_ok("MULTI");
            client.must_queue(&format!("GET {x}"));
            client.must_reply("EXEC", if written.is_some() { Reply::NilArray } else { Reply::Array(vec![Reply::Nil]) });
        }
    });
}

#[test]
fn a_command_over_shards_that_changes_nothing_breaks_no_watch() {
    const MEMBERS: usize = 40;
    on_each(|stage| {
        let [set, hash, other] = stage.keys();
        let (mut client, mut busy) = (stage.client(), stage.client());
        let members: Vec<String> = (0..MEMBERS).map(|n| format!("member{n} {}", "v".repeat(80))).collect();
        client.must_int(&format!("SADD {set} {}", members.join(" ")), MEMBERS as i64 + 1);
        client.must_int(&format!("HSET {hash} {}", members.join(" ")), MEMBERS as i64);
        client.must_ok(&format!("WATCH {set} {hash}"));
        busy.must_int(&format!("SMOVE {set} {other} nobody"), 0);
        busy.must_int(&format!("EVAL redis.call('SET',KEYS[3],1)return(redis.call('HDEL',KEYS[1],'x')+redis.call('SREM',KEYS[2],'x')) 3 {hash} {set} {other}"), 0);
        client.must_ok("MULTI");
        client.must_queue(&format!("GET {other}"));
        client.must_reply("EXEC", Reply::array(["1"]));
    });
}

#[test]
fn a_write_over_shards_that_keeps_the_value_breaks_a_watch_as_on_one_server() {
    // Each line fills the watched key, and then leaves it as it was.
    const CASES: [(&str, &[&str]); 7] = [
        ("DEL X", &["SET X 1;DEL X", "DEL X", "SET X 1 XX", "SET X 1 XX GET", "SET X 1 GET;DEL X", "LTRIM X 0 1", "LPUSHX X a", "LPOP X"]),
        ("SET X 1", &["SET X 1", "SET X 1 GET", "SET X 2 NX", "SET X 2 NX GET", "SETNX X 1", "GETSET X 1", "INCR X;DECR X", "LPUSH X a"]),
        ("MSET X 1 Y 1", &["COPY Y X", "COPY Y X REPLACE", "COPY X Y REPLACE", "RENAME Y X", "RENAME X X", "BITOP OR X X Y", "GETEX X"]),
        (
            "SET X 1",
            &["SETRANGE X 0 1", "SETBIT X 0 0", "SETBIT X 0 1;SETBIT X 0 0", "EXPIRE X 100;PERSIST X", "PERSIST X", "MSET X 1 Y 2"],
        ),
        ("RPUSH X a", &["LSET X 0 a", "LMOVE X X LEFT RIGHT", "RPUSH X b;RPOP X", "LINSERT X BEFORE c d", "SORT X ALPHA"]),
        ("SADD X a", &["SADD X a", "SUNIONSTORE X X Y", "SMOVE X X a", "SMOVE X Y a;SMOVE Y X a", "SADD Y a;SMOVE Y X a"]),
        ("ZADD X 1 a", &["ZADD X 1 a", "ZINCRBY X 0 a", "ZINCRBY X 1 a;ZINCRBY X -1 a", "ZUNIONSTORE X 2 X Y", "ZREM X a;ZADD X 1 a"]),
    ];
    on_each(|stage| {
        for (fill, writes) in CASES.iter().flat_map(|(fill, cases)| cases.iter().map(move |writes| (fill, writes))) {
            let word = |word: &str| "XY".find(word).map_or(format!("'{word}'"), |at| format!("KEYS[{}]", at + 1));
            let call = |write: &str| format!("redis.pcall({})", write.split(' ').map(word).collect::<Vec<_>>().join(","));
            let script = format!("EVAL {} 2 X Y", writes.split(';').map(call).collect::<String>());
            for writes in [script, format!("MULTI;{writes};COPY Z Y;EXEC")] {
                let keys = stage.keys();
                let key = |word: &str| "XYZ".find(word).map_or(word.to_owned(), |at| keys[at].clone());
                let run = |client: &mut Client, commands: &str| {
                    commands.split(';').fold(Reply::Nil, |_, command| client.call(&command.split(' ').map(key).collect::<Vec<_>>()[..]))
                };
                let [ours, theirs] =
                    [[stage.client(), stage.client()], [stage.alone(); 2].map(Client::connect)].map(|[mut watcher, mut writer]| {
                        run(&mut watcher, &format!("{fill};WATCH X"));
                        run(&mut writer, &writes);
                        run(&mut watcher, "MULTI;EXISTS X;EXEC")
                    });
                assert_eq!(ours, theirs, "{fill};{writes}");
            }
        }
    });
}

#[test]
fn a_shard_that_refuses_unwatch_breaks_no_later_transaction() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER weft on >password ~* &* +@all -unwatch"));
        let weft = Weft::setup(&shards).set("upstream.username", "weft").set("upstream.password", "password").set("workers", 1).start();
        let (mut client, mut direct) = (weft.client(), shards.servers()[0].client());
        let [given_up, watched] = ["given-up", "watched"].map(|name| shards.key_on(0, name));
        for round in 1..=20 {
            client.must_ok(&format!("WATCH {given_up}"));
            // In every other round, weft needs a connection again before the shard's refusal can have arrived.
            if round % 2 == 0 {
                client.send_raw([encode("UNWATCH"), encode(&format!("WATCH {watched}"))].concat());
                client.must_receive("+OK\r\n+OK\r\n");
            } else {
                client.must_ok("UNWATCH");
                client.must_ok(&format!("WATCH {watched}"));
            }
            direct.must_ok(&format!("SET {given_up} changed"));
            client.must_ok("MULTI");
            client.must_queue(&format!("INCR {watched}"));
            client.must_reply("EXEC", Reply::Array(vec![Reply::Integer(round)]));
        }
    }
}

#[test]
fn exec_has_the_same_replies_whether_or_not_it_holds_its_keys_first() {
    let shards = Shards::fixed(Flavor::main(), 2);
    for (setting, times_at_once) in [("on", 2.0), ("off", 0.0)] {
        let proxy = Administered::with(Weft::setup(&shards).env("WEFT_WAYS", &format!("watch_at_once={setting}")));
        let mut client = proxy.weft.client();
        let [one, other] = [0, 1].map(|shard| shards.key_on(shard, setting));
        for (is_written, reply) in [(true, Reply::NilArray), (false, Reply::array([6_i64, 1]))] {
            client.must_ok(&format!("WATCH {one} {other}"));
            if is_written {
                client.must_ok(&format!("SET {one} 5"));
            }
            client.must_ok("MULTI");
            client.must_queue(&format!("INCR {one}"));
            client.must_queue(&format!("INCR {other}"));
            client.must_reply("EXEC", reply);
        }
        assert_eq!(proxy.metric(r#"weft_ways_total{way="watch_at_once"}"#), times_at_once);
    }
}
