//! A cursor that outlives a move or a restart misses nothing, and its scan ends while keys keep moving.

use super::*;
use crate::ops::reshard::must_reshard;
use crate::support::{Move, Turns};

/// Fetches the page at a cursor.
type Pages<'a> = dyn Fn(&mut Client, &str) -> Reply + 'a;

/// A scan in progress, whose pages come from `page`.
struct Walk<'a> {
    page: Box<Pages<'a>>,
    cursor: String,
    found: BTreeSet<String>,
    is_over: bool,
}

impl<'a> Walk<'a> {
    fn new(page: impl Fn(&mut Client, &str) -> Reply + 'a) -> Self {
        Self { page: Box::new(page), cursor: "0".to_owned(), found: BTreeSet::new(), is_over: false }
    }

    /// Takes up to `pages` pages.
    fn go(&mut self, client: &mut Client, pages: usize) {
        for _ in 0..pages {
            if self.is_over {
                return;
            }
            let page = (self.page)(client, &self.cursor);
            let Some([next, items]) = page.items() else { panic!("{page:?}") };
            self.found.extend(names(items).into_iter().filter(|name| name.starts_with('e')));
            self.cursor = next.text().unwrap();
            assert!(self.cursor.parse::<u64>().unwrap() < 1 << 53, "{}", self.cursor);
            self.is_over = self.cursor == "0";
        }
    }
}

const LENGTH: usize = 1000;

/// Fills a set, a hash and a sorted set in the slot of `tag`, and returns walks over them in all ways. `far` is at another shard.
fn walks<'a>(client: &mut Client, tag: &'a str, far: &'a str) -> Vec<Walk<'a>> {
    const PAGE: &str = "return redis.call('SSCAN', KEYS[1], tonumber(ARGV[1]), 'COUNT', 100)";
    let key = move |name: &str| format!("{{{tag}}}{name}");
    let words = |form: &str| String::from_iter((0..LENGTH).map(|number| form.replace('#', &format!("e{number}"))));
    for (add, name, form) in [("SADD", "set", " #"), ("HSET", "hash", " # v"), ("ZADD", "sorted", " 1 #")] {
        client.must_int(&format!("{add} {}{}", key(name), words(form)), LENGTH as i64);
    }
    vec![
        Walk::new(move |client, cursor| client.call(&format!("SSCAN {} {cursor} COUNT 100", key("set")))),
        Walk::new(move |client, cursor| {
            client.send_raw(format!("PING\r\nHSCAN {} {cursor} COUNT 100\r\nPING\r\n", key("hash")));
            [(); 3].map(|()| client.receive())[1].clone()
        }),
        Walk::new(move |client, cursor| {
            client.send_raw(format!("MULTI\r\nZSCAN {} {cursor} COUNT 100\r\nEXEC\r\n", key("sorted")));
            [(); 3].map(|()| client.receive())[2].items().unwrap()[0].clone()
        }),
        Walk::new(move |client, cursor| client.call(&["EVAL", PAGE, "1", &key("set"), cursor])),
        Walk::new(move |client, cursor| client.call(&["EVAL", PAGE, "2", &key("set"), far, cursor])),
    ]
}

fn key_walks(client: &mut Client) -> Vec<Walk<'static>> {
    client.must_ok(&format!("MSET{}", String::from_iter((0..LENGTH).map(|number| format!(" e{number} v")))));
    vec![
        Walk::new(|client, cursor| client.call(&format!("SCAN {cursor} COUNT 100 MATCH e* TYPE string"))),
        Walk::new(|client, cursor| client.call(&["EVAL", "return redis.call('SCAN', ARGV[1], 'COUNT', 100)", "0", cursor])),
    ]
}

#[track_caller]
fn must_finish(walks: &mut [Walk<'_>], client: &mut Client) {
    for (index, walk) in walks.iter_mut().enumerate() {
        walk.go(client, 100);
        assert_eq!((walk.is_over, walk.found.len()), (true, LENGTH), "walk {index}");
    }
}

#[test]
fn elements_are_found_after_their_key_has_moved() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let wefts = [(); 2].map(|()| Weft::start(&shards));
        let [tag, far] = [1, 2].map(|shard| shards.key_on(shard, "k"));
        let mut client = wefts[0].client();
        let mut walks = walks(&mut client, &tag, &far);
        walks.iter_mut().for_each(|walk| walk.go(&mut client, 4));
        if mode == Mode::Static {
            must_reshard(&wefts[0], "--remove s1 --hold-ms 5000");
        } else {
            Move::begin(&shards, &tag, 1, 0).complete();
        }
        must_finish(&mut walks, &mut wefts[1].client_resp3());
    }
}

#[test]
fn each_bit_of_a_long_tag_counts_and_clients_and_scripts_continue_each_others_scans() {
    const PAGE: &str = "return redis.call('SSCAN', KEYS[1], tonumber(ARGV[1]), 'COUNT', 100)";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_int(&format!("SADD set{}", String::from_iter((0..LENGTH).map(|number| format!(" e{number}")))), LENGTH as i64);
    // A table that is being resized gives other pages from one call to the next.
    let mut direct = shards.servers()[shards.shard_of("set")].client();
    (0..LENGTH).for_each(|_| direct.must_int("SISMEMBER set e0", 1));
    let cursor_of = |page: &Reply| page.items().unwrap()[0].text().unwrap().parse::<u64>().unwrap();
    let first = client.call("SSCAN set 0 COUNT 100");
    for bit in 46..52 {
        client.must_reply(&format!("SSCAN set {} COUNT 100", cursor_of(&first) ^ 1 << bit), first.clone());
    }

    let second = client.call(&format!("SSCAN set {} COUNT 100", cursor_of(&first)));
    let third = client.call(&format!("SSCAN set {} COUNT 100", cursor_of(&second)));
    let of_script = client.call(&["EVAL", PAGE, "1", "set", &cursor_of(&first).to_string()]);
    client.must_reply(&format!("SSCAN set {} COUNT 100", cursor_of(&of_script)), third);
}

#[test]
fn keys_and_elements_are_found_after_a_restart() {
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let [tag, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let mut walks = walks(&mut client, &tag, &far);
        walks.extend(key_walks(&mut client));
        walks.iter_mut().for_each(|walk| walk.go(&mut client, 2));
        for index in 0..2 {
            shards.servers()[index].save();
            shards.server(index).restart();
        }
        eventually(PATIENCE, "weft uses the restarted servers", || client.call(&["EXISTS", "e1", &tag, &far]) == 1.into());
        must_finish(&mut walks, &mut client);
    }
}

#[test]
fn a_scan_ends_and_finds_all_keys_although_a_slot_moves_after_each_page() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mut walks = key_walks(&mut client);
    for number in 0..40 {
        walks.iter_mut().for_each(|walk| walk.go(&mut client, 1));
        let key = format!("e{number}");
        let source = shards.shard_of(&key);
        let moving = Move::begin(&shards, &key, source, 1 - source);
        moving.move_keys();
        walks.iter_mut().for_each(|walk| walk.go(&mut client, usize::from(number > 2)));
        moving.finish();
        if walks.iter().all(|walk| walk.is_over) {
            return must_finish(&mut walks, &mut client);
        }
    }
    panic!("the scans do not end");
}

#[test]
fn a_value_of_one_page_is_scanned_in_one_round_trip() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let mut weft = Weft::setup(&shards).set("workers", 1).start();
    let mut client = weft.client();
    client.must_int("SADD set e", 1);
    client.call("SSCAN set 0");
    let mut turns = Turns::connect(&shards, &weft);
    let is_page = |reply: &[u8]| reply == b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\ne\r\n";
    assert_eq!(turns.count(&mut shards, &mut weft, &mut client, b"SSCAN set 0\r\n", is_page), 1);
}
