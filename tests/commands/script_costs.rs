//! A script costs its shards what it touches, so caches can be cleared by one.

use std::collections::BTreeSet;

use weft_redis::resp::Info;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

const DELETE_EACH: &str = "for _, name in ipairs(NAMES) do redis.call('DEL', name) end return 1";

/// The sum of a field of INFO over all shards.
fn total(shards: &Shards, field: &str) -> usize {
    let of = |info: String| Info::new(&info).fields().find(|(name, _)| *name == field).unwrap().1.parse::<usize>().unwrap();
    shards.servers().iter().map(|server| of(server.client().call("INFO").text().unwrap())).sum()
}

fn fill(client: &mut Client, count: usize) -> BTreeSet<String> {
    let names = BTreeSet::from_iter((0..count).map(|number| format!("page:{number}")));
    names.iter().for_each(|name| client.must_ok(&["SET", name, "stale"]));
    names
}

#[test]
fn a_new_text_costs_the_shards_a_few_kilobytes() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mut forget = |user: usize| {
        client.must_ok(&format!("SET seen:{user}:home 1"));
        let text = format!("return redis.call('DEL', 'none', unpack(redis.call('KEYS', 'seen:{user}:*')))");
        if user.is_multiple_of(2) {
            return client.must_int(&["EVAL", &text, "0"], 1);
        }
        let digest = client.call(&["SCRIPT", "LOAD", &text]).text().unwrap();
        client.must_int(&["EVALSHA", &digest, "0"], 1);
    };
    (0..10).for_each(&mut forget);
    let before = total(&shards, "used_memory_scripts");
    (10..60).for_each(&mut forget);
    assert!(total(&shards, "used_memory_scripts") - before < 50 * 5_000);
}

#[test]
fn own_sandboxes_stay_within_one_budget_for_all_wefts_and_leave_room_for_a_busy_script() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--maxmemory", "20mb"]);
    let wefts = [Weft::start(&shards), Weft::start(&shards)];
    let mut clients = wefts.each_ref().map(Weft::client);
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let generated = |number: usize| format!("return redis.call('INCR', KEYS[1]:sub(1)) + 0 * {number}{}", " ".repeat(12_000));
    let cached = |shard: usize| {
        let info = shards.servers()[shard].client().call("INFO memory").text().unwrap();
        Info::new(&info).number::<usize>("used_memory_scripts").unwrap()
    };
    let unused = cached(1);
    // Each text is called in place, or on copies, or both. A script is due after its second call.
    for (keys, texts) in [(vec!["1", &a], 0..24), (vec!["2", &a, &b], 16..40)] {
        for _ in 0..3 {
            for number in texts.clone() {
                let reply = clients[number % 2].call([&["EVAL", &generated(number)], &keys[..]].concat().as_slice());
                assert!(matches!(reply, Reply::Integer(_)), "{reply:?}");
            }
        }
        assert!(keys.len() == 3 || cached(1) < unused + 30_000, "a shard has got a sandbox that it does not run");
    }
    assert!(cached(0) + cached(1) < 1_700_000, "{} and {} bytes", cached(0), cached(1));

    let digest = clients[0].call(&["SCRIPT", "LOAD", "return redis.call('EXISTS', KEYS[1]:sub(1))"]).text().unwrap();
    for _ in 0..11 {
        clients[0].send_raw(format!("EVALSHA {digest} 1 {a}\r\n").repeat(100));
        clients[0].must_receive(":1\r\n".repeat(100));
    }
    // A call in the runner would ask whether the script still exists.
    let asked = shards.servers()[0].calls("script|exists");
    clients[0].must_int(&["EVALSHA", &digest, "1", &a], 1);
    assert_eq!(shards.servers()[0].calls("script|exists"), asked);
}

#[test]
fn a_script_has_the_same_errors_in_the_runner_and_in_its_own_sandbox() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let (mut client, mut direct) = (weft.client(), shards.servers()[0].client());
    let padding = " ".repeat(4_000);
    for flags in ["", "#!lua\n"] {
        for last in ["redis.call('INCRBY', key, 'x')", "error('mine')", "return key.a.b", "break"] {
            let text = format!("{flags}local key = table.concat({{KEYS[1]}}){padding}\n\n{last}");
            let expected = direct.call(&["EVAL", &text, "1", &a]);
            for _ in 0..10 {
                client.must_reply(&["EVAL", &text, "1", &a], expected.clone());
                client.must_reply(&["EVAL", &text, "2", &a, &b], expected.clone());
            }
        }
    }
}

#[test]
fn a_flushed_script_stays_unknown_although_another_has_brought_the_runner_back() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, other) = (Weft::start(&shards), Weft::start(&shards));
    let mut client = weft.client();
    let [flushed, later] = ["INCR", "DECR"].map(|command| format!("return redis.call('{command}', table.concat(KEYS))"));
    let digest = client.call(&["SCRIPT", "LOAD", &flushed]).text().unwrap();
    client.must_int(&["EVALSHA", &digest, "1", "k"], 1);
    other.client().must_ok("SCRIPT FLUSH");
    other.client().must_int(&["EVAL", &later, "1", "k"], 0);
    client.must_err(&["EVALSHA", &digest, "1", "k"], "NOSCRIPT");
}

#[test]
fn shards_that_evict_take_the_writes_of_a_script_that_a_lost_lock_cannot_make_wrong() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        fill(&mut client, 20);
        client.must_int(&["EVAL", &DELETE_EACH.replace("NAMES", "redis.call('KEYS', 'page:*')"), "0"], 1);
        client.must_int("DBSIZE", 0);

        let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        client.must_nil(&["EVAL", "redis.call('SET', KEYS[1], 1, 'EX', 1000) redis.call('SET', KEYS[2], 2)", "2", &a, &b]);
        for call in ["'SET', KEYS[1], redis.call('GET', KEYS[2])", "'GETDEL', KEYS[1]", "'EXPIRE', KEYS[2], 5", "'SET', KEYS[1], 3, 'XX'"] {
            client.must_err(&["EVAL", &format!("redis.call({call})"), "2", &a, &b], "TXNREFUSED");
        }
        client.must_reply(&["MGET", &a, &b], Reply::array(["1", "2"]));
    }
}

#[test]
fn a_script_fetches_no_value_that_it_only_deletes() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "page:"));
    let mut rng = fastrand::Rng::with_seed(1);
    let page = String::from_iter((0..60_000).map(|_| rng.alphanumeric()));
    // Only a run can tell which key the last of these reads.
    for (names, count) in [("KEYS", "2"), ("redis.call('SMEMBERS', 'tag')", "0"), ("redis.call('SMEMBERS', string.lower('TAG'))", "0")] {
        client.must_ok(&["MSET", &a, &page, &b, &page]);
        client.call(&["SADD", "tag", &a, &b]);
        // A fetch asks for the length of such a string.
        let measured = || shards.servers().iter().map(|server| server.calls("strlen")).sum::<usize>();
        client.must_int(&["EVAL", &DELETE_EACH.replace("NAMES", names), count, &a, &b], 1);
        client.must_int(&["EXISTS", &a, &b], 0);
        assert_eq!(measured(), 0, "{names}");
    }
}

#[test]
fn a_script_gets_a_value_that_it_reads_only_in_a_later_run() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_ok("MSET first 1 flag 1 page content");
    let script = "local page = redis.call('GET', 'first') and redis.call('GET', 'flag') and redis.call('GET', string.lower('PAGE')) \
        redis.call('DEL', 'page') return page";
    client.must_bulk(&["EVAL", script, "0"], "content");
    client.must_nil("GET page");
}

#[test]
fn scan_in_a_script_returns_pages_whose_cursors_outlive_the_call() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let mut left = fill(&mut client, 100);
        client.must_int("SADD page:set member", 1);
        let script = "local page = redis.call('SCAN', ARGV[1], 'MATCH', 'page:*', 'COUNT', 20, 'TYPE', 'string') \
            if page[2][1] then redis.call('DEL', page[2][1]) end return page";
        let mut cursor = "0".to_owned();
        let mut deleted = 0;
        for _ in 0..10 {
            let reply = client.call(&["EVAL", script, "0", &cursor]);
            let [next, names] = reply.items().unwrap() else { panic!("{reply:?}") };
            let names = Vec::from_iter(names.items().unwrap().iter().filter_map(Reply::text));
            assert!(names.len() <= 30 && names.iter().all(|name| name != "page:set"), "{names:?}");
            left.retain(|name| !names.contains(name));
            deleted += i64::from(!names.is_empty());
            cursor = next.text().unwrap();
            if cursor == "0" {
                break;
            }
        }
        assert_eq!((&cursor[..], left.len()), ("0", 0));
        client.must_int("DBSIZE", 101 - deleted);
    }
}

#[test]
fn the_first_page_of_a_scripts_scan_lists_neither_all_keys_nor_the_clients() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        fill(&mut client, 100);
        for server in shards.servers() {
            server.client().must_ok("ACL SETUSER default -client|list");
        }
        let listings = || shards.servers().iter().map(|server| server.calls("keys")).sum::<usize>();
        let before = listings();
        client.must_int(&["EVAL", "return #redis.call('SCAN', 0, 'COUNT', 10)[2] < 50 and 1 or 0", "0"], 1);
        assert_eq!(listings(), before, "{mode:?}");
    }
}

#[test]
fn a_script_shares_the_lock_of_a_key_that_it_only_reads_and_renews_it_while_another_shard_is_busy() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--busy-reply-threshold", "600000"]);
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 200).start();
    let [price, spent] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    // The script runs where most of its bytes are.
    client.must_ok(&["MSET", &price, "3", &spent, "1000000000000"]);
    let script = "local price = redis.call('GET', KEYS[1]) redis.call('GET', KEYS[2]) while ARGV[1] do end \
        return redis.call('INCRBY', KEYS[2], price)";
    client.must_int(&["EVAL", script, "2", &price, &spent], 1_000_000_000_003);
    let mut direct = shards.servers()[0].client();
    client.send(&["EVAL", script, "2", &price, &spent, "for ever"]);
    let mut deadlines = BTreeSet::new();
    eventually(PATIENCE, "the lease is renewed several times", || {
        deadlines.extend(direct.call(&format!("HVALS __weft:s:{price}")).items().unwrap().iter().map(Reply::text));
        deadlines.len() > 5
    });
    weft.client().must_bulk(&["GET", &price], "3");
}

#[test]
fn only_a_call_that_may_exceed_the_rights_of_its_user_gets_a_sandbox() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut operator, mut client) = (weft.client(), weft.client());
    operator.must_ok("ACL SETUSER app on >secret ~{q}id ~{q}job:* ~{q}other: +@all -@dangerous");
    client.must_ok("AUTH app secret");
    let script = "local id = redis.call('INCR', KEYS[1]) redis.call('SET', ARGV[1] .. id, 1) return id";
    for id in 1..=3 {
        client.must_int(&["EVAL", script, "1", "{q}id", "{q}job:"], id);
    }
    // weft would fetch the notes of a sandbox by LPOP.
    assert_eq!(shards.servers()[shards.shard_of("{q}")].calls("lpop"), 0);
    client.must_err(&["EVAL", script, "1", "{q}id", "{q}other:"], "ERR");
    operator.must_ok("ACL SETUSER app -set");
    client.must_err(&["EVAL", script, "1", "{q}id", "{q}job:"], "ERR");
    operator.must_int("DBSIZE", 4);
}

#[test]
fn a_multi_takes_more_than_65536_commands() {
    const COMMANDS: usize = 66_000;
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    fill(&mut client, 10);
    client.must_ok("MULTI");
    let chunk = String::from_iter((0..1000).map(|number| format!("DEL page:{number}\r\n")));
    for _ in 0..COMMANDS / 1000 {
        client.send_raw(&chunk);
        client.must_receive("+QUEUED\r\n".repeat(1000));
    }
    assert_eq!(client.call("EXEC").items().unwrap().len(), COMMANDS);
    client.must_int("DBSIZE", 0);
}
