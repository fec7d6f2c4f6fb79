//! No optimization changes what a bystander notices: broken watches, keyspace notifications, and the memory of weft and its shards.
//!
//! These show only where several requests use the same keys, so the requests come from tables here.

use weft_settings::ways::Optimization;

use crate::support::{Administered, Client, Flavor, Mode, Reply, Shards, Weft, encode};

/// A first write of the key `_`, the write that makes it large, and the calls of a pipeline. `+` is another key of the same shard.
const PIPELINES: [(&str, &str, &[&str]); 10] = [
    ("ZADD _ 1 m", "ZADD _ 0 #", &["ZADD _ 2 m", "ZADD _ 1 m", "ZADD _ 2 m", "ZADD _ 1 m"]),
    ("ZADD _ 1 m", "ZADD _ 0 #", &["ZADD _ 1 m", "ZADD _ 1 m", "ZADD _ 1 m"]),
    ("SETBIT _ 0 0", "APPEND _ #", &["SETBIT _ 0 1", "SETBIT _ 0 0"]),
    ("RPUSH _ a", "RPUSH _ #", &["RPUSH _ b", "DEL _", "RPUSH _ c", "RPUSH _ d"]),
    ("RPUSH _ a", "RPUSH _ #", &["RPUSH _ b", "LTRIM _ 0 -1"]),
    ("RPUSH + a", "RPUSH + #", &["RPUSH _ b", "LPOP _", "RPUSH + c"]),
    ("HSET _ a 0", "HSET _ b #", &["HSET _ a 1", "EXPIRE _ 9000", "PERSIST _", "HSET _ a 2"]),
    ("SADD _ a", "SADD _ #", &["SADD _ b", "INCR +", "SREM _ b", "INCR +", "SADD _ c"]),
    ("SET _ a", "APPEND _ #", &["SET _ b", "SET _ c", "SET _ d"]),
    ("SET _ a", "APPEND _ #", &["SET _ b NX", "APPEND _ c", "SET _ d NX"]),
];

/// The key `_` before a pipeline.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Before {
    Small,
    Large,
    Expiring,
}

#[test]
fn no_optimization_changes_a_watch_or_an_event_on_static_shards() {
    must_be_noticed_alike(Mode::Static);
}

#[test]
fn no_optimization_changes_a_watch_or_an_event_on_a_cluster() {
    must_be_noticed_alike(Mode::Cluster);
}

fn must_be_noticed_alike(mode: Mode) {
    let shards = Shards::start(mode, Flavor::main(), 3);
    let start_both = || ["off", "on"].map(|switch| start(&shards, switch));
    let mut differences = Vec::new();
    let mut round = 0;
    let mut compare = |wefts: &[Administered; 2], pipelines: &[(&str, &str, &[&str])]| {
        for pipeline in pipelines {
            for before in [Before::Small, Before::Large, Before::Expiring] {
                round += 1;
                let [off, on] = wefts.each_ref().map(|admin| notice(&shards, admin, *pipeline, before, round));
                differences.extend((off != on).then(|| format!("{:?} on {before:?}:\n{off}\n{on}\n", pipeline.2)));
            }
        }
    };
    let early = start_both();
    compare(&early, &PIPELINES[..3]);
    for server in shards.servers() {
        server.client().must_ok("CONFIG SET notify-keyspace-events KA");
    }
    // These wefts have found notifications switched off.
    compare(&early, &PIPELINES[3..4]);
    let late = start_both();
    compare(&late, &PIPELINES);
    assert!(differences.is_empty(), "{}", differences.concat());
    for [_, on] in [early, late] {
        assert!(on.metric("weft_ways_total{way=\"script_group\"}") >= 4.0);
    }
}

/// A weft with one worker, and the same `switch` for every optimization but proofs. These decide whether a lone call commits a new expiry
/// or the whole value, which has another event.
fn start(shards: &Shards, switch: &str) -> Administered {
    let switched = Optimization::ALL.iter().filter(|way| **way != Optimization::Proofs);
    let ways = Vec::from_iter(switched.map(|way| format!("{}={switch}", way.name())));
    Administered::with(Weft::setup(shards).set("workers", 1).env("WEFT_WAYS", &ways.join(",")))
}

/// The replies to a pipeline of scripts, the reply to an EXEC that has watched the key `_`, and the notifications.
fn notice(shards: &Shards, admin: &Administered, pipeline: (&str, &str, &[&str]), before: Before, round: usize) -> String {
    let (first, enlarging, writes) = pipeline;
    let [count, key, other] = [(0, "count"), (1, "key"), (1, "other")].map(|(shard, name)| shards.key_on(shard, name));
    let spelt = |command: &str| command.replace('_', &key).replace('+', &other);
    let mut client = admin.weft.client();
    client.call(&["DEL", &key, &other]);
    client.call(&spelt(first));
    match before {
        Before::Small => {}
        Before::Large => drop(client.call(&spelt(enlarging).replace('#', &"x".repeat(70_000)))),
        Before::Expiring => drop(client.call(&["EXPIRE", &key, "9000"])),
    }
    let mut calls = Vec::new();
    for write in writes {
        let words = Vec::from_iter(write.split(' '));
        let arguments = String::from_iter(words[2..].iter().map(|word| format!(", '{word}'")));
        // Each round has new scripts, so that no back-off keeps them out of groups.
        let text = format!("redis.call('INCRBY', KEYS[1], {round}) return redis.call('{}', KEYS[2]{arguments})", words[0]);
        let digest = client.call(&["SCRIPT", "LOAD", &text]).text().unwrap();
        calls.extend(encode(&["EVALSHA", &digest, "2", &count, &spelt(words[1])]));
    }

    let mut watcher = admin.weft.client();
    watcher.must_ok(&["WATCH", &key]);
    let mut subscriber = shards.servers()[1].client();
    for channel in [format!("__keyspace@0__:{key}"), format!("__keyspace@0__:{other}")] {
        subscriber.call(&["SUBSCRIBE", &channel]);
    }
    client.send_raw(calls);
    let replies = Vec::from_iter(writes.iter().map(|_| client.receive()));
    watcher.must_ok("MULTI");
    watcher.must_queue(&["EXISTS", &key, &other]);
    let executed = watcher.call("EXEC");
    subscriber.send("PING");
    let events = std::iter::repeat_with(|| subscriber.receive()).take_while(|message| *message != Reply::array(["pong", ""]));
    let words = events.flat_map(|event| Vec::from_iter(event.items().unwrap()[1..].iter().filter_map(Reply::text)));
    format!("{replies:?}, {executed:?}, {}", Vec::from_iter(words).join(" "))
}

#[test]
#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
fn no_optimization_multiplies_the_peak_memory() {
    const MIB: u64 = 1 << 20;
    // The size of a value, and what each call does with it. In the last one, it is the calls that make it large.
    const LOADS: [(usize, &str); 4] = [
        (100, "return redis.call('GET', KEYS[2])"),
        (1_000_000, "return #redis.call('GET', KEYS[2])"),
        (1_000_000, "redis.call('APPEND', KEYS[2], 'x') return #redis.call('GET', KEYS[2])"),
        (100, "redis.call('SETRANGE', KEYS[2], 1000000, 'x') return redis.call('GET', KEYS[2])"),
    ];
    let mut rng = fastrand::Rng::with_seed(1);
    let noise = String::from_iter((0..1_000_000).map(|_| rng.alphanumeric()));
    for (size, body) in LOADS {
        let script = format!("redis.call('INCR', KEYS[1]) {body}");
        let [off, on] = ["off", "on"].map(|switch| {
            let shards = Shards::fixed(Flavor::main(), 2);
            let [count, key] = [0, 1].map(|shard| shards.key_on(shard, "k"));
            let mut admin = start(&shards, switch);
            admin.weft.client().must_ok(&["SET", &key, &noise[..size]]);
            admin.weft.client().call(&["SCRIPT", "LOAD", &script]);
            let mut clients = Vec::from_iter((0..16).map(|_| admin.weft.client()));
            clients.iter_mut().for_each(|client| client.must_int("EXISTS absent", 0));
            let idle = admin.weft.process().memory();
            admin.weft.process().pause();
            for client in &mut clients {
                client.send(&["EVAL", &script, "2", &count, &key]);
            }
            admin.weft.process().resume();
            let error = clients.iter_mut().map(Client::receive).find(|reply| matches!(reply, Reply::Error(_)));
            assert_eq!(error, None, "{body}");
            let of_shards = shards.servers().iter().map(|server| passing_memory(server.client())).max().unwrap();
            [admin.weft.process().memory_peak() - idle, of_shards]
        });
        // weft may hold the replies that the test has not read yet.
        assert!(on[0] < off[0] + 24 * MIB && on[1] < off[1] + 10 * MIB, "weft and a shard take {off:?} and {on:?} for: {body}");
    }
}

/// By how much a server's memory has been above its present one.
fn passing_memory(mut server: Client) -> u64 {
    let info = server.call("INFO memory").text().unwrap();
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse::<u64>().unwrap();
    field("used_memory_peak:").saturating_sub(field("used_memory:"))
}
