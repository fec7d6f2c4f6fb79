//! Slots move so that the shards of a cluster get another order, and shards come and go. Scans, watches and subscriptions go on.

use std::collections::HashSet;

use super::*;
use crate::support::{Flavor, Mode, earlier};

const KEYS: usize = 600;

/// A scan that the test continues page by page.
struct Scan {
    cursor: String,
    seen: Vec<String>,
}

impl Scan {
    /// Begins it, and reads until it is in the middle of the second of three shards.
    fn begin(weft: &Weft) -> Self {
        let mut scan = Self { cursor: "0".to_owned(), seen: Vec::new() };
        while scan.seen.len() < KEYS / 2 {
            assert!(scan.page(weft));
        }
        scan
    }

    /// Reads a page. Returns whether there are more.
    fn page(&mut self, weft: &Weft) -> bool {
        let page = weft.client().call(&format!("SCAN {} MATCH item* COUNT 30", self.cursor));
        let [cursor, keys] = page.items().unwrap_or_else(|| panic!("{page:?}")) else { panic!("{page:?}") };
        self.cursor = cursor.text().unwrap();
        assert!(self.cursor.parse::<u64>().unwrap() < 1 << 53, "a double holds it");
        self.seen.extend(keys.items().unwrap().iter().filter_map(Reply::text));
        self.cursor != "0"
    }

    /// Reads the rest through `wefts` in turn. Returns how many keys came twice.
    #[track_caller]
    fn must_find_all(mut self, wefts: &[&Weft]) -> usize {
        assert!(wefts.iter().cycle().take(KEYS).any(|weft| !self.page(weft)), "the scan ends");
        assert_eq!(self.seen.iter().collect::<HashSet<_>>().len(), KEYS);
        self.seen.len() - KEYS
    }
}

/// Writes the keys that scans look for. They are in no slot that moves.
fn fill(weft: &Weft) {
    let keys = (0..).map(|number| format!("item{number}")).filter(|key| weft_redis::slot::Slot::of(key.as_bytes()).index() > 1);
    let mut client = weft.client();
    keys.take(KEYS).for_each(|key| client.must_ok(&["SET", &key, "x"]));
}

fn id(node: &Server) -> String {
    node.client().call("CLUSTER MYID").text().unwrap()
}

/// A key of `slot`.
fn key_in(slot: u16) -> String {
    format!("{{{}}}", weft_redis::slot::Slot::new(slot).unwrap().tag())
}

/// Gives the empty `slot` to the first of `nodes`, and lets `wefts` learn it from a redirect.
fn give(slot: u16, nodes: &[&Server], wefts: &[&Weft]) {
    let owner = id(nodes[0]);
    nodes[0].client().must_ok(&format!("CLUSTER SETSLOT {slot} NODE {owner}"));
    eventually(PATIENCE, "the nodes agree", || {
        nodes[0].client().call("CLUSTER BUMPEPOCH");
        let moved = |node: &&Server| {
            node.client().call(&["GET", &key_in(slot)]).text().is_some_and(|text| text.ends_with(&nodes[0].address().to_string()))
        };
        nodes[1..].iter().all(moved)
    });
    wefts.iter().for_each(|weft| weft.client().must_nil(&["GET", &key_in(slot)]));
}

/// Runs a transaction on `key` at `client`.
fn exec(client: &mut Client, key: &str) -> Reply {
    client.must_ok("MULTI");
    client.must_queue(&["SET", key, "new"]);
    client.call("EXEC")
}

#[test]
fn scans_miss_nothing_and_watches_hold_when_the_shards_get_another_order() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let [a, b, c] = [0, 1, 2].map(|node| &shards.servers()[node]);
    let (weft, other) = (Weft::start(&shards), Weft::start(&shards));
    fill(&weft);
    for nodes in [[c, a, b], [b, a, c], [a, b, c]] {
        let scans = [(); 3].map(|()| Scan::begin(&weft));
        let mut watchers = [0, 1, 2].map(|shard| (weft.client(), keys(&shards, shard, 2)));
        watchers.iter_mut().for_each(|(client, keys)| client.must_ok(&["WATCH", &keys[0]]));
        give(0, &nodes, &[&weft, &other]);
        let [here, in_turn, at_a_new_one] = scans;
        here.must_find_all(&[&weft]);
        in_turn.must_find_all(&[&other, &weft]);
        at_a_new_one.must_find_all(&[&Weft::start(&shards), &weft]);
        assert_eq!(Scan::begin(&weft).must_find_all(&[&other, &weft]), 0, "without a move, no scan begins again");
        for (mut client, own) in watchers {
            (0..3).for_each(|shard| client.must_ok(&["WATCH", &keys(&shards, shard, 2)[1]]));
            assert_eq!(exec(&mut client, &own[0]), Reply::array([Reply::ok()]));
        }
    }
}

#[test]
fn a_scan_finds_all_keys_when_two_orders_of_the_nodes_have_the_same_short_hash() {
    // The cursors of version 0.4.0 have the same mark for these IDs before and after the last node gets slot 0.
    let folder = tempfile::tempdir().unwrap();
    let files = [2, 1, 328].map(|id| {
        let file = folder.path().join(format!("{id}.conf"));
        std::fs::write(&file, format!("{id:040} :0@0 myself,master - 0 0 0 connected\nvars currentEpoch 0 lastVoteEpoch 0\n")).unwrap();
        file.display().to_string()
    });
    let options = files.each_ref().map(|file| ["--cluster-config-file", file.as_str()]);
    // With such a file, Valkey also leaves itself out of its reply to CLUSTER SHARDS.
    let shards = Shards::mixed(Mode::Cluster, &options.each_ref().map(|options| (Flavor::Valkey, &options[..])));
    let weft = Weft::start(&shards);
    fill(&weft);
    let here = Scan::begin(&weft);
    let at_a_new_one = Scan::begin(&weft);
    give(0, &[2, 0, 1].map(|node| &shards.servers()[node]), &[&weft]);
    here.must_find_all(&[&weft]);
    at_a_new_one.must_find_all(&[&Weft::start(&shards)]);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn versions_continue_each_others_scans() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let release = Weft::setup(&shards).of(earlier()).start();
    fill(&weft);
    Scan::begin(&release).must_find_all(&[&weft]);
    Scan::begin(&weft).must_find_all(&[&release]);
}

#[test]
fn a_shard_that_comes_and_goes_leaves_the_others_alone() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let [a, b, c] = [0, 1, 2].map(|node| &shards.servers()[node]);
    let weft = Weft::start(&shards);
    fill(&weft);
    let new = shards.replica_of(0, Flavor::main());
    let (first, bus) = (a.address().port(), a.client().call("CONFIG GET cluster-port").items().unwrap()[1].text().unwrap());
    new.client().must_ok("CLUSTER RESET SOFT");
    new.client().must_ok(&format!("CLUSTER MEET 127.0.0.1 {first} {bus}"));
    eventually(PATIENCE, "the node is an empty primary", || new.client().call("CLUSTER INFO").text().unwrap().contains("state:ok"));
    for nodes in [[&new, a, b, c], [c, a, b, &new]] {
        let (scan, mut queued) = (Scan::begin(&weft), weft.client());
        let mut watchers = [0, 1, 2].map(|shard| (weft.client(), shards.key_on(shard, "k")));
        watchers.iter_mut().for_each(|(client, key)| client.must_ok(&["WATCH", key]));
        queued.must_ok("MULTI");
        queued.must_queue(&["DEL", &key_in(0)]);
        give(0, &nodes, &[&weft]);
        scan.must_find_all(&[&weft]);
        queued.must_reply("EXEC", Reply::array([Reply::Integer(0)]));
        watchers.iter_mut().for_each(|(client, key)| assert_eq!(exec(client, key), Reply::array([Reply::ok()])));
        weft.client().must_int("DBSIZE", KEYS as i64 + 3);
    }
}

#[test]
fn a_failover_hides_no_key_from_a_scan_and_ends_only_the_watches_of_its_shard() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let (replica, weft) = (shards.replica_of(1, Flavor::main()), Weft::start(&shards));
    fill(&weft);
    let (scan, mut lost, mut kept) = (Scan::begin(&weft), weft.client(), weft.client());
    let (there, elsewhere) = (keys(&shards, 1, 2), shards.key_on(2, "k"));
    lost.must_ok(&["WATCH", &there[0]]);
    kept.must_ok(&["WATCH", &elsewhere]);
    replica.begin_failover();
    eventually(PATIENCE, "the replica takes over", || !is_primary(&shards.servers()[1]));
    // Both workers learn it from a redirect.
    [&mut lost, &mut kept].into_iter().for_each(|client| client.must_int(&["DEL", &there[1]], 0));
    scan.must_find_all(&[&weft]);
    lost.must_ok(&["WATCH", &there[1]]);
    assert_eq!(exec(&mut lost, &there[0]), Reply::NilArray);
    assert_eq!(exec(&mut kept, &elsewhere), Reply::array([Reply::ok()]));
}

#[test]
fn a_subscriber_gets_each_message_once_while_slot_0_moves() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let [a, b, c] = [0, 1, 2].map(|node| &shards.servers()[node]);
    let (weft, stop) = (Weft::start(&shards), AtomicBool::new(false));
    let mut subscribers = ["SUBSCRIBE news", "PSUBSCRIBE *"].map(|command| {
        let mut subscriber = weft.client();
        subscriber.call(command);
        subscriber
    });
    let sent = std::thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            let (mut client, start) = (weft.client(), Instant::now());
            let more = |_: &usize| !stop.load(Ordering::Relaxed) && start.elapsed() < PATIENCE;
            (0..)
                .take_while(more)
                .inspect(|number| assert!(matches!(client.call(&format!("PUBLISH news {number}")), Reply::Integer(_))))
                .count()
        });
        [[b, a, c], [c, a, b]].iter().for_each(|nodes| give(0, nodes, &[&weft]));
        stop.store(true, Ordering::Relaxed);
        publisher.join().unwrap()
    });
    let mut client = weft.client();
    let counted = Reply::Array(vec!["news".into(), Reply::Integer(1)]);
    eventually(PATIENCE, "the new shard counts the subscriber", || client.call("PUBSUB NUMSUB news") == counted);
    client.must_int(&format!("PUBLISH news {sent}"), 2);
    for subscriber in &mut subscribers {
        let mut got: Vec<usize> =
            (0..=sent).map(|_| subscriber.receive().items().unwrap().last().unwrap().text().unwrap().parse().unwrap()).collect();
        // Two nodes pass messages on by two connections.
        got.sort_unstable();
        assert!(got.into_iter().eq(0..=sent));
    }
}
