//! SPOP and MOVE commit as other commands, and subscribers still get their events.

use std::collections::BTreeMap;

use weft_txn::Script;

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, Reply, Server, Shards, Way, Weft};

/// The events that reach a subscriber, in their order for each of its topics and each key.
type Events = BTreeMap<String, Vec<String>>;

fn subscribe(mut listener: Client, topics: &[String]) -> Client {
    for topic in topics {
        listener.call(&[if topic.contains('*') { "PSUBSCRIBE" } else { "SUBSCRIBE" }, topic]);
    }
    listener
}

/// Writes the keys `ends`, one at each shard, and returns the events before theirs.
fn receive(listener: &mut Client, writer: &mut Client, ends: &[String]) -> Events {
    for end in ends {
        writer.must_int(&["SADD", end, "last"], 1);
        writer.must_int(&["DEL", end], 1);
    }
    let mut events = Events::new();
    let mut open = Vec::from_iter(ends);
    while !open.is_empty() {
        let words = Vec::from_iter(listener.receive().items().unwrap().iter().filter_map(Reply::text));
        let [.., channel, text] = &words[..] else { panic!("{words:?}") };
        let (head, subject) = channel.split_once(':').unwrap();
        let (key, event) = if head.starts_with("__keyspace") { (subject, &text[..]) } else { (&text[..], subject) };
        if ends.iter().any(|end| end == key) {
            open.retain(|end| *end != key);
        } else {
            events.entry(format!("{} {head} {key}", words[1])).or_default().push(event.to_owned());
        }
    }
    events
}

#[test]
fn spop_on_copies_has_the_events_of_one_server() {
    let script = "redis.call('SREM', KEYS[1], 'absent') redis.call('SPOP', KEYS[1], ARGV[1]) return redis.call('INCR', KEYS[2])";
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--notify-keyspace-events", "KA"]);
        let (wefts, plain) = ([Weft::start(&shards), Weft::start(&shards)], Server::start(Flavor::main(), &[]));
        let [set, count] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let ends = [0, 1].map(|shard| shards.key_on(shard, "end"));
        let members = Vec::from_iter((0..3000).map(|number| format!("member {number}")));
        let topics = ["__key*__:*".to_owned(), format!("__keyspace@0__:{set}"), "__keyevent@0__:spop".into(), "__keyevent@0__:srem".into()];
        for flags in ["KEA", "Ks", "Eg"] {
            let sides = [(wefts[0].client(), wefts[1].client()), (plain.client(), plain.client())];
            let [through_weft, expected] = sides.map(|(mut client, listener)| {
                client.must_ok(&["CONFIG", "SET", "notify-keyspace-events", flags]);
                let mut listener = subscribe(listener, &topics);
                client.call(&[&["SADD".to_owned(), set.clone()][..], &members].concat()[..]);
                for popped in ["1", "0", "2500", "498", "5", "1"] {
                    assert!(matches!(client.call(&["EVAL", script, "2", &set, &count, popped]), Reply::Integer(_)));
                }
                receive(&mut listener, &mut client, &ends)
            });
            assert_eq!(through_weft, expected, "{mode:?} {flags}");
        }
    }
}

#[test]
fn a_pop_that_a_further_run_repeats_has_one_event() {
    let events = ["--notify-keyspace-events", "KA"];
    let shards = Shards::fixed_with(Flavor::main(), 2, &events);
    let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::main(), &events));
    let [set, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let ends = [0, 1].map(|shard| shards.key_on(shard, "end"));
    for (size, script) in [
        (5, "R('SPOP', KEYS[1]) R('INCR', ARGV[1])"),
        (5, "R('SPOP', KEYS[1], 2) R('SREM', KEYS[1], 'absent') R('SPOP', KEYS[1]) R('RENAME', KEYS[1], ARGV[1])"),
        (5, "R('SPOP', KEYS[1], 5) R('SUNIONSTORE', ARGV[1], KEYS[1])"),
        (5, "R('sREM', KEYS[1], 'member 1') R('srEM', KEYS[1], 'member 2') R('INCR', ARGV[1])"),
        (300, "for _ = 1, 300 do R('SADD', ARGV[1], R('SPOP', KEYS[1])) end"),
        (3000, "R('SPOP', KEYS[1], 2000) R('SPOP', KEYS[1], 900) R('INCR', ARGV[1])"),
    ] {
        let sides = [(weft.client(), weft.client()), (plain.client(), plain.client())];
        let [through_weft, expected] = sides.map(|(mut client, listener)| {
            client.must_ok("FLUSHALL");
            let members = (0..size).map(|number| format!("member {number}"));
            client.must_int(&Vec::from_iter(["SADD".to_owned(), set.clone()].into_iter().chain(members))[..], size);
            let mut listener = subscribe(listener, &["__keyspace@0__:*".to_owned()]);
            client.must_nil(&["EVAL", &script.replace("R(", "redis.call("), "1", &set, &other]);
            (receive(&mut listener, &mut client, &ends), client.call(&["SCARD", &set]))
        });
        assert_eq!(through_weft, expected, "{script}");
    }
}

#[test]
fn a_move_inside_multi_has_the_events_of_one_server() {
    let events = ["--notify-keyspace-events", "KEAn"];
    let shards = Shards::fixed_with(Flavor::main(), 2, &events);
    let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::main(), &events));
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let ends = [0, 1].map(|shard| shards.key_on(shard, "end"));
    let topics = ["__key*__:*".to_owned(), "__keyevent@1__:move_to".into(), "__keyevent@0__:del".into()];
    for commands in [
        "SET @ 1|MOVE @ 1|MOVE @ 1",
        "RPUSH @ a b|EXPIRE @ 1000|MOVE @ 1|SET # 1|SELECT 1|LPOP @|SELECT 0",
        "SADD @ a|SADD # b|MOVE @ 1|MOVE # 2|SELECT 1|MOVE @ 0|SELECT 0|SPOP @",
        "SELECT 1|SET @ taken|SELECT 0|SET @ 1|MOVE @ 1",
    ] {
        let sides = [(weft.client(), weft.client()), (plain.client(), plain.client())];
        let [through_weft, expected] = sides.map(|(mut client, listener)| {
            client.must_ok("FLUSHALL");
            let mut listener = subscribe(listener, &topics);
            client.must_ok("MULTI");
            for command in commands.split('|') {
                client.must_queue(&command.replace('@', &near).replace('#', &far));
            }
            let replies = client.call("EXEC");
            let events = receive(&mut listener, &mut client, &ends);
            client.must_ok("SELECT 1");
            (events, replies, client.call(&["TYPE", &near]), client.call(&["PERSIST", &near]))
        });
        assert_eq!(through_weft, expected, "{commands}");
    }
}

#[test]
fn a_resolver_sends_the_event_of_a_pop_too() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--notify-keyspace-events", "KA"]);
    let server = &shards.servers()[0];
    let wire = FaultProxy::start(server.address());
    let (dying, other) = (Weft::setup(&shards).through(&wire, server).start(), Weft::start(&shards));
    let [set, count] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let (mut client, mut reader) = (dying.client(), other.client());
    client.must_int(&["SADD", &set, "a", "b"], 2);
    let mut listener = subscribe(other.client(), &["__keyspace@0__:*".to_owned()]);

    wire.set(Way::Requests, Script::Commit.head()[1], Fault::Hold);
    client.send(&["EVAL", "redis.call('SPOP', KEYS[1]) return redis.call('INCR', KEYS[2])", "2", &set, &count]);
    wire.must_spring();
    drop(dying);
    reader.must_int(&["SCARD", &set], 1);
    let events = receive(&mut listener, &mut reader, &[shards.key_on(0, "end")]);
    assert_eq!(events[&format!("__keyspace@0__:* __keyspace@0__ {set}")], ["spop"]);
}

#[test]
fn a_pop_commits_at_a_shard_that_forbids_the_notices() {
    for denied in ["-publish", "-config"] {
        let shards = Shards::fixed_with(Flavor::main(), 2, &["--notify-keyspace-events", "KA"]);
        let weft = Weft::start(&shards);
        let [set, count] = [1, 0].map(|shard| shards.key_on(shard, "k"));
        let mut client = weft.client();
        client.must_int(&["SADD", &set, "a", "b"], 2);
        let _listener = subscribe(weft.client(), &["__keyspace@0__:*".to_owned()]);
        shards.servers()[1].client().must_ok(&["ACL", "SETUSER", "default", denied]);
        client.must_int(&["EVAL", "redis.call('SPOP', KEYS[1]) return redis.call('INCR', KEYS[2])", "2", &set, &count], 1);
        client.must_int(&["SCARD", &set], 1);
    }
}
