//! Static shards come and go while clients work, and the shards know which of them has which keys.

mod emptied;
mod interrupted;
mod layout;
mod lost;
mod progress;
mod rules;
mod stopped;
mod strays;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use weft_redis::slot::Slot;
use weft_shards::topology::layout::Layout;

use crate::support::{Client, Flavor, Operator, PATIENCE, Process, Reply, Server, Shards, Weft, binary, eventually};

/// Starts `weft reshard` with the `proxy.yaml` in `folder`.
pub(crate) fn begin(folder: &Path, args: &str) -> Process {
    Operator::begin_in(folder, &format!("reshard {args}"))
}

/// Runs `weft reshard` with the file of `weft`, and returns what it has printed.
#[track_caller]
pub(crate) fn must_reshard(weft: &Weft, args: &str) -> String {
    let mut run = begin(weft.folder(), args);
    run.must_succeed(10 * PATIENCE);
    run.log()
}

/// The layout that `server` has.
pub(crate) fn layout_at(server: &Server) -> Option<Layout> {
    Layout::parse(server.client().call("GET __weft:m").text()?.as_bytes())
}

fn add(server: &Server) -> String {
    format!("--add new={}", server.address())
}

/// A key of the first of two shards that goes to a third one in the first step, and one that stays.
fn moving(prefix: &str) -> String {
    key_in(5500..7500, prefix)
}

fn staying(prefix: &str) -> String {
    key_in(0..5000, prefix)
}

fn key_in(slots: std::ops::Range<usize>, prefix: &str) -> String {
    (0..u32::MAX).map(|number| format!("{prefix}{number}")).find(|key| slots.contains(&Slot::of(key.as_bytes()).index())).unwrap()
}

pub(crate) const FILLED: usize = 2000;

fn filled() -> Vec<String> {
    (0..FILLED).map(|number| format!("k:{number}")).collect()
}

pub(crate) fn fill(client: &mut Client) {
    client.must_ok(&format!("MSET {}", filled().iter().map(|key| format!("{key} {key}")).collect::<Vec<_>>().join(" ")));
}

/// Checks that clients see each key of [`fill`] once.
#[track_caller]
pub(crate) fn must_be_filled(client: &mut Client) {
    client.must_reply(&format!("MGET {}", filled().join(" ")), Reply::array(filled().iter().map(String::as_str)));
    assert_eq!(client.call("KEYS k:*").items().unwrap().len(), FILLED);
}

/// How many keys of [`fill`] the server has, with copies.
fn count(server: &Server) -> usize {
    server.client().call("KEYS k:*").items().unwrap().len()
}

/// Runs `change` while clients of `wefts` count in several ways. Each reply has to be the next number.
pub(crate) fn while_counting(wefts: &[&Weft], change: impl FnOnce()) {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (number, mut client) in wefts.iter().map(|weft| weft.client()).enumerate() {
            let [a, b, stream] = ["a", "b", "stream"].map(|name| moving(&format!("{name}{number}-")));
            let (over, c) = (&over, key_in(9000..10000, &format!("c{number}-")));
            client.must_ok(&format!("XGROUP CREATE {stream} group 0 MKSTREAM"));
            client.must_nil(&["EVAL", "for i = 1, 6000 do redis.call('XADD', KEYS[1], i, 'n', i) end", "1", &stream]);
            scope.spawn(move || {
                for turn in (1..=6000).take_while(|_| !over.load(Ordering::Relaxed)) {
                    client.must_int(&format!("INCR {a}"), turn);
                    client.must_ok("MULTI");
                    [&b, &c].into_iter().for_each(|key| client.must_queue(&format!("INCR {key}")));
                    client.must_reply("EXEC", Reply::array([turn, turn]));
                    // Tracking reports neither of these.
                    client.call(&format!("XREADGROUP GROUP group me COUNT 1 STREAMS {stream} >"));
                    client.must_int(&format!("XACK {stream} group {turn}"), 1);
                    crate::support::think();
                }
            });
        }
        let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(change));
        over.store(true, Ordering::Relaxed);
        changed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

#[test]
fn a_shard_comes_and_another_goes_and_no_client_notices() {
    for (flavor, isolation) in [(Flavor::main(), "strict"), (Flavor::Valkey, "relaxed")] {
        let (mut shards, new) = (Shards::fixed(flavor, 2), Server::start(flavor, &[]));
        let setup = Weft::setup(&shards).set("isolation", isolation);
        let wefts = [setup.clone().start(), setup.clone().start()];
        fill(&mut wefts[0].client());
        let mut printed = String::new();
        while_counting(&wefts.each_ref(), || {
            assert!(must_reshard(&wefts[0], &format!("{} --hold-ms 5000", add(&new))).contains("5461 of 5461 slots"));
            let counts = [&shards.servers()[0], &shards.servers()[1], &new].map(count);
            assert!(counts.iter().sum::<usize>() == FILLED && counts.iter().all(|count| *count > 600), "{counts:?}");
            printed = must_reshard(&wefts[1], "--remove s0 --weights new=3 --hold-ms 5000");
        });
        assert!(count(&shards.servers()[0]) == 0 && count(&new) > 1400);
        shards.server(0).process().kill();
        // A file of before serves, and so does one with the shards as they were printed.
        let listed = printed.split_once("shards:").unwrap().1.replace('\n', "\n    ");
        let later = [setup.clone().start(), setup.before(&format!("\n  static:\n    shards:{listed}")).start()];
        wefts.iter().chain(&later).for_each(|weft| must_be_filled(&mut weft.client()));
    }
}

#[test]
fn subscribers_whose_channel_gets_another_shard_are_disconnected() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let weft = Weft::start(&shards);
    let [mut moved, mut notified, mut stayed] = std::array::from_fn(|_| weft.client());
    moved.call(&["SSUBSCRIBE", &moving("news")]);
    notified.call("SUBSCRIBE __keyevent@0__:del");
    stayed.call(&["SSUBSCRIBE", &staying("news")]);
    stayed.call("SUBSCRIBE news");
    must_reshard(&weft, &add(&new));
    moved.must_be_closed();
    notified.must_be_closed();
    weft.client().must_int("PUBLISH news x", 1);
    assert_eq!(stayed.receive(), Reply::array(["message", "news", "x"]));
}

#[test]
fn what_clients_have_begun_before_goes_on_afterwards() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let weft = Weft::start(&shards);
    let [mut client, mut queued, mut blocked, mut kept, mut lost, mut subscriber] = std::array::from_fn(|_| weft.client());
    let ([a, b, list, watched], far) = (["a", "b", "list", "watched"].map(moving), key_in(9000..10000, "far"));
    fill(&mut client);
    let page = client.call("SCAN 0 MATCH k:* COUNT 100");
    queued.must_ok("MULTI");
    for command in [format!("MSET {a} 1 {far} 2"), format!("COPY {far} {b}"), format!("MGET {a} {} {b}", staying("none"))] {
        queued.must_queue(&command);
    }
    blocked.send(&format!("BLPOP {list} 0"));
    kept.must_ok(&format!("WATCH {}", staying("watched")));
    lost.must_ok(&format!("WATCH {watched}"));
    shards.servers().iter().chain([&new]).for_each(|server| server.client().must_ok("CONFIG SET notify-keyspace-events Eg"));
    subscriber.call("SUBSCRIBE __keyevent@0__:del");

    must_reshard(&weft, &add(&new));

    // It has heard no event of a copy.
    subscriber.must_be_closed();
    subscriber = weft.client();
    subscriber.call("SUBSCRIBE __keyevent@0__:del");
    client.must_ok(&format!("SET {watched} v"));
    client.must_int(&format!("DEL {watched}"), 1);
    assert_eq!(subscriber.receive(), Reply::array(["message", "__keyevent@0__:del", &watched]));
    let replies = queued.call("EXEC");
    let values: Vec<_> = replies.items().unwrap()[2].items().unwrap().iter().map(Reply::text).collect();
    assert_eq!(values, [Some("1".into()), None, Some("2".into())]);
    client.must_bulk(&format!("GET {b}"), "2");
    new.client().must_bulk(&format!("GET {a}"), "1");
    client.must_int(&format!("RPUSH {list} job"), 1);
    assert_eq!(blocked.receive(), Reply::array([&list, "job"]));
    [&mut kept, &mut lost].into_iter().for_each(|client| client.must_ok("MULTI"));
    kept.must_reply("EXEC", Reply::Array(Vec::new()));
    lost.must_reply("EXEC", Reply::NilArray);
    assert_eq!(scan_on(&mut client, page).len(), FILLED);

    // This scan has passed the first shard, which now gets the keys of the others.
    let page = client.call("SCAN 0 MATCH k:* COUNT 100000");
    must_reshard(&weft, "--weights s0=4");
    assert_eq!(scan_on(&mut client, page).len(), FILLED);
}

#[test]
fn a_scan_misses_no_key_when_a_shard_joins_that_has_no_slots_yet() {
    // Read as a cursor of four shards, one of three skips ahead.
    let (shards, new) = (Shards::fixed(Flavor::main(), 3), Server::start(Flavor::main(), &[]));
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    fill(&mut client);
    // Once keys have moved, a cursor has its shard and its position in one number.
    must_reshard(&weft, "--weights s0=2");
    let mut pages = vec![client.call("SCAN 0 MATCH k:* COUNT 20")];
    while let Some(cursor) = pages.last().unwrap().items().unwrap()[0].text().filter(|cursor| cursor != "0") {
        pages.push(client.call(&format!("SCAN {cursor} MATCH k:* COUNT 20")));
    }
    let switches = || layout_at(&shards.servers()[0]).unwrap().switches;
    let before = switches();

    let _reshard = begin(weft.folder(), &format!("{} --rate 1", add(&new)));
    eventually(PATIENCE, "weft uses the new shard", || {
        client.call("INFO weft").text().unwrap().contains("\nshards:4\r") && client.call("KEYS none").items().is_some()
    });

    let mut seen = BTreeSet::new();
    for page in pages {
        seen.extend(page.items().unwrap()[1].items().unwrap().iter().filter_map(Reply::text));
        assert_eq!(scan_on(&mut client, page).union(&seen).count(), FILLED);
    }
    assert_eq!(switches(), before);
}

/// The keys of `page` and of all pages after it.
pub(crate) fn scan_on(client: &mut Client, mut page: Reply) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    loop {
        let [cursor, found] = page.items().unwrap() else { panic!("{page:?}") };
        keys.extend(found.items().unwrap().iter().filter_map(Reply::text));
        match &*cursor.text().unwrap() {
            "0" => return keys,
            cursor => page = client.call(&format!("SCAN {cursor} MATCH k:* COUNT 100")),
        }
    }
}

#[test]
fn a_single_server_grows_with_its_databases_expiries_groups_scripts_and_functions() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    let setup = Weft::setup(&shards).set("affinity", "[\"app:{user}:*\"]");
    let weft = setup.clone().start();
    let (mut client, sum) =
        (weft.client(), "local sum = 0 for i = 1, 50 do sum = sum + redis.call('GET', 'app:' .. i .. ':n') end return sum");
    client.must_ok("SELECT 5");
    (1..=50).for_each(|number| client.must_ok(&format!("SET app:{number}:n {number} PXAT 99999999999999")));
    client.must_int("SETRANGE large 3000000 x", 3_000_001);
    let library = "#!lua name=lib\nredis.register_function('len', function(keys) return redis.call('STRLEN', keys[1]) end)";
    client.must_bulk(&["FUNCTION", "LOAD", library], "lib");
    client.must_int(&["EVAL", sum, "0"], 1275);

    must_reshard(&weft, &add(&new));
    client.must_int(&["EVAL", sum, "0"], 1275);
    let digest = client.call(&["SCRIPT", "LOAD", sum]).text().unwrap();
    let third = Server::start(Flavor::main(), &[]);
    must_reshard(&weft, &format!("--remove s0 --add third={}", third.address()));

    // Its file lists only the server that is gone, which leads to the others.
    let later = setup.start();
    let mut client = later.client();
    client.must_ok("SELECT 5");
    client.must_int(&format!("EVALSHA {digest} 0"), 1275);
    client.must_int("FCALL len 1 large", 3_000_001);
    client.must_int("PEXPIRETIME app:7:n", 99_999_999_999_999);
    client.must_int("DBSIZE", 51);
}

#[test]
fn a_parked_watch_whose_key_moves_counts_as_lost() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let administered = crate::support::Administered::with(Weft::setup(&shards).set("workers", 1).env("WEFT_WAYS", "parking=on"));
    let mut clients = Vec::from_iter((0..12).map(|_| administered.weft.client()));
    for (key, client) in clients.iter_mut().enumerate() {
        client.must_ok(&format!("SET {key} v"));
        client.must_ok(&format!("WATCH {key}"));
    }
    eventually(PATIENCE, "all are parked", || administered.metric("weft_ways_total{way=\"parked_watch\"}") == 12.0);
    must_reshard(&administered.weft, &format!("--add new={}", new.address()));
    let mut moved = 0;
    for (key, client) in clients.iter_mut().enumerate() {
        let has_moved = new.client().call(&format!("EXISTS {key}")) == 1.into();
        client.must_ok("MULTI");
        client.must_queue(&format!("GET {key}"));
        client.must_reply("EXEC", if has_moved { Reply::NilArray } else { Reply::array(["v"]) });
        moved += usize::from(has_moved);
    }
    let info = clients[0].call("INFO weft").text().unwrap();
    assert!(moved > 0 && info.contains(&format!("watches_lost:{moved}\r")), "{moved} have moved: {info}");
}

#[test]
fn a_shard_of_redis_8_gives_its_keys_to_one_of_valkey() {
    let (shards, new) = (Shards::fixed(Flavor::Redis8, 1), Server::start(Flavor::Valkey, &[]));
    let weft = Weft::start(&shards);
    let before = crate::ops::backup::values::fill(&mut weft.client(), true);
    must_reshard(&weft, &format!("{} --remove s0 --hold-ms 5000", add(&new)));
    before.must_be_at(&mut weft.client());
}

#[test]
fn an_added_shard_sends_the_key_events_of_the_others_or_is_refused() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, new) = (Weft::start(&shards), Server::start(Flavor::main(), &[]));
    weft.client().must_ok("CONFIG SET notify-keyspace-events Eg");
    new.client().must_ok("ACL SETUSER default -config|set");
    Operator::of(&shards).must_fail(&format!("reshard {}", add(&new)), "set its `notify-keyspace-events` to `Eg`");

    new.client().must_ok("ACL SETUSER default +config|set");
    must_reshard(&weft, &add(&new));
    let (mut client, mut subscriber, key) = (weft.client(), weft.client(), moving("k"));
    client.must_ok(&["SET", &key, "v"]);
    subscriber.call("SUBSCRIBE __keyevent@0__:del");
    new.client().must_int(&["DEL", &key], 1);
    assert_eq!(subscriber.receive(), Reply::array(["message", "__keyevent@0__:del", &key]));
}
