//! Scripts that wait for the same key share a hold and a commit, and none of them can notice that.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{counted, must_have_no_locks, number};
use crate::support::{Administered, Client, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Weft, encode, eventually};

/// Takes an item from the stock KEYS[1], and notes it at the buyer's own key.
const BUY: &str = "if tonumber(redis.call('GET', KEYS[1])) < 1 then return 'sold out' end \
    redis.call('INCR', KEYS[2]) return redis.call('DECR', KEYS[1])";

/// A transaction of another proxy, whose lease does not end during a test.
const OWNER: &str = "1-1-1-1";
const FAR_MS: u64 = 99_999_999_999_999;

/// Three shards, a weft with one worker, and a key that all calls use.
struct Sale {
    shards: Shards,
    admin: Administered,
    stock: String,
}

impl Sale {
    fn start(mode: Mode, items: i64) -> Self {
        Self::with(mode, items, |setup| setup)
    }

    /// For crowds with many slow calls, whose last one may wait for long on a busy machine.
    fn patient(mode: Mode, items: i64) -> Self {
        Self::with(mode, items, |setup| setup.set("transactions.lock_wait_timeout_ms", 600_000))
    }

    fn with(mode: Mode, items: i64, adjust: impl FnOnce(Setup) -> Setup) -> Self {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let admin = Administered::with(adjust(Weft::setup(&shards).set("workers", 1)));
        let stock = shards.key_on(0, "stock");
        admin.weft.client().must_ok(&format!("SET {stock} {items}"));
        Self { shards, admin, stock }
    }

    fn client(&self) -> Client {
        self.admin.weft.client()
    }

    /// The key of the buyer with this `number`, on another shard than the stock.
    fn buyer(&self, number: usize) -> String {
        self.shards.key_on(1, &format!("buyer{number}:"))
    }

    fn call(&self, script: &str, buyer: usize, args: &[&str]) -> Vec<u8> {
        encode(&[&["EVAL", script, "2", &self.stock, &self.buyer(buyer)], args].concat()[..])
    }

    fn groups(&self) -> f64 {
        self.admin.metric("weft_ways_total{way=\"script_group\"}")
    }

    /// The `field` of `script` in WEFT SCRIPTS.
    fn usage(&self, script: &str, field: &str) -> Reply {
        let digest = sha1_smol::Sha1::from(script).digest().to_string();
        let scripts = self.client().call("WEFT SCRIPTS");
        let row = scripts.items().unwrap().iter().filter_map(Reply::items).find(|row| row[1] == digest.as_str().into()).unwrap();
        row.chunks(2).find(|pair| pair[0] == field.into()).unwrap()[1].clone()
    }

    /// Lets each client send its request while the stock is locked, so that all of them wait together. Returns their replies.
    fn all_at_once(&self, requests: &mut [(Client, Vec<u8>)]) -> Vec<Reply> {
        self.while_locked(|| requests.iter_mut().for_each(|(client, request)| client.send_raw(request)));
        requests.iter_mut().map(|(client, _)| client.receive()).collect()
    }

    /// Keeps the stock locked until weft has read what `send` sends.
    fn while_locked(&self, send: impl FnOnce()) {
        self.shards.lock(&self.stock, OWNER, FAR_MS);
        let mut first = self.client();
        let polls = counted(&mut self.client(), "lock_waits");
        first.send_raw(self.call("return redis.call('EXPIRE', KEYS[2], 1) + redis.call('INCRBY', KEYS[1], 0)", usize::MAX, &[]));
        eventually(PATIENCE, "the first call has the latch", || counted(&mut self.client(), "lock_waits") > polls);
        send();
        // The only worker has read all calls by then.
        let polls = counted(&mut self.client(), "lock_waits");
        eventually(PATIENCE, "the first call has polled meanwhile", || counted(&mut self.client(), "lock_waits") > polls + 10);
        self.shards.unlock(&self.stock, OWNER);
        number(&first.receive());
    }
}

#[test]
fn a_crowd_of_buyers_shares_a_few_commits() {
    const BUYERS: usize = 150;
    for mode in Mode::ALL {
        let sale = Sale::start(mode, 100);
        let mut requests = Vec::from_iter((0..BUYERS).map(|buyer| (sale.client(), sale.call(BUY, buyer, &[]))));
        let replies = sale.all_at_once(&mut requests);
        let (refused, served): (Vec<_>, Vec<_>) = replies.iter().enumerate().partition(|(_, reply)| **reply == "sold out".into());
        assert_eq!(BTreeSet::from_iter(served.iter().map(|(_, reply)| number(reply))), (0..100).collect());
        assert_eq!(refused.len(), 50);
        let mut client = sale.client();
        for (buyer, reply) in replies.iter().enumerate() {
            client.must_int(&["EXISTS", &sale.buyer(buyer)], i64::from(*reply != "sold out".into()));
        }
        assert!((3.0..=5.0).contains(&sale.groups()), "{} groups", sale.groups());
        let digest = sha1_smol::Sha1::from(BUY).digest();
        assert_eq!(sale.admin.metric(&format!("weft_script_calls_total{{script=\"{digest}\"}}")), BUYERS as f64);
        must_have_no_locks(&sale.shards);
    }
}

#[test]
fn calls_that_reach_a_common_key_only_after_a_check_share_a_few_commits() {
    const BUYERS: usize = 100;
    const ORDER: &str = "if redis.call('INCR', KEYS[1]) > 1 then return 'again' end return redis.call('DECR', ARGV[1])";
    for mode in Mode::ALL {
        let sale = Sale::start(mode, BUYERS as i64);
        sale.client().call(&["SCRIPT", "LOAD", ORDER]);
        let order = |buyer| encode(&["EVAL", ORDER, "1", &sale.buyer(buyer), &sale.stock]);
        // The next calls begin on copies, where they find the stock only by running.
        let mut client = sale.client();
        client.send_raw(order(BUYERS));
        assert_eq!(client.receive(), Reply::Integer(BUYERS as i64 - 1));
        client.must_int(&["INCR", &sale.stock], BUYERS as i64);

        let mut requests = Vec::from_iter((0..BUYERS).map(|buyer| (sale.client(), order(buyer))));
        let replies = sale.all_at_once(&mut requests);
        assert_eq!(BTreeSet::from_iter(replies.iter().map(number)), (0..BUYERS as i64).collect());
        assert!(sale.groups() >= 1.0);
        for buyer in 0..BUYERS {
            client.must_bulk(&["GET", &sale.buyer(buyer)], "1");
        }
        must_have_no_locks(&sale.shards);
    }
}

#[test]
fn info_counts_no_error_of_a_run_that_is_repeated() {
    const PAY: &str = "if tonumber(redis.call('GET', ARGV[1]) or 0) < 1 then return redis.error_reply('POOR account') end \
        redis.call('DECR', ARGV[1]) return redis.call('INCR', ARGV[2])";
    let sale = Sale::start(Mode::Static, 100);
    let mut client = sale.client();
    let pay = |from: &str, to: &str| encode(&["EVAL", PAY, "0", from, to]);
    let (first, poor) = (sale.buyer(0), sale.buyer(99));
    client.must_int(&["EVAL", PAY, "0", &sale.stock, &first], 1);

    // Each call pays into an account that the next one pays from, so one run has all keys.
    let runs = || sale.shards.servers().iter().map(|server| server.calls("lrange")).sum::<usize>();
    let before = runs();
    client.send_raw([pay(&sale.stock, &first), pay(&first, &sale.stock)].concat().repeat(4));
    assert_eq!([(); 8].map(|()| client.receive()), [2, 99, 2, 99, 2, 99, 2, 99].map(Reply::Integer));
    assert_eq!(runs() - before, 8);

    // The group runs again for each further account that exists, and so do its calls that fail.
    for buyer in 1..=4 {
        client.must_ok(&["SET", &sale.buyer(buyer), "0"]);
    }
    client.send_raw(Vec::from_iter((1..=4).flat_map(|buyer| [pay(&sale.stock, &sale.buyer(buyer)), pay(&poor, &sale.stock)].concat())));
    for _ in 0..4 {
        assert_eq!([client.receive(), client.receive()], [Reply::Integer(1), Reply::Error("POOR account".to_owned())]);
    }
    assert!(sale.groups() >= 2.0);
    must_count_errors(&sale, "POOR", 4);
}

#[test]
fn info_counts_no_error_that_comes_of_a_key_which_the_run_has_lacked() {
    const TAKE: &str = "local name = table.concat(ARGV) if not redis.call('GET', name) then return redis.error_reply('MISSING key') end \
        redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2]) return redis.call('INCR', name)";
    for mode in Mode::ALL {
        let sale = Sale::start(mode, 0);
        let (mut client, [present, absent]) = (sale.client(), ["present", "absent"].map(|name| sale.shards.key_on(2, name)));
        client.must_ok(&["SET", &present, "0"]);
        for count in 1..=3 {
            client.send_raw(sale.call(TAKE, 0, &[&present]));
            assert_eq!(client.receive(), Reply::Integer(count));
        }
        for _ in 0..2 {
            client.send_raw(sale.call(TAKE, 0, &[&absent]));
            assert_eq!(client.receive(), Reply::Error("MISSING key".to_owned()));
        }
        must_count_errors(&sale, "MISSING", 2);
    }
}

#[test]
fn info_counts_any_error_once_beside_calls_that_need_further_keys() {
    let failures = [
        ("NOGROUP", "redis.call('XCLAIM', KEYS[2], 'absent', 'worker', 0, '0-1')"),
        ("RAISED", "error({ err = 'RAISED table' })"),
        ("MADE", "error(redis.error_reply('MADE table'))"),
        ("COMPUTED", "return { err = 'COMPUTED flag', ['ignore_error' .. '_stats_update'] = false }"),
        ("PROTECTED", "return setmetatable({ err = 'PROTECTED object' }, { __metatable = false })"),
        ("INHERITED", "error(setmetatable({}, { __index = { err = 'INHERITED object' } }))"),
        ("INSISTENT", "return { err = 'INSISTENT object', ignore_error_stats_update = false }"),
        ("BUSYGROUP", "redis.call('XGROUP', 'CREATE', KEYS[2], 'workers', '$')"),
        ("THE_BALANCE_IS_TOO_LOW_FOR_PAY", "return { err = 'THE_BALANCE_IS_TOO_LOW_FOR_PAY account' }"),
        ("INVALIDOBJ", r"redis.call('SET', KEYS[2], 'HYLL\1' .. string.rep('\0', 11)) redis.call('PFADD', KEYS[2], 'visitor')"),
    ];
    let sale = Sale::start(Mode::Static, 99);
    let (mut client, stream) = (sale.client(), sale.shards.key_on(2, "stream"));
    client.must_ok(&["XGROUP", "CREATE", &stream, "workers", "$", "MKSTREAM"]);
    client.must_ok(&["SET", &sale.buyer(1), "0"]);
    for (code, failure) in failures {
        let script = format!("if redis.call('DECR', KEYS[1]) % 3 > 0 then {failure} else return redis.call('INCR', ARGV[1]) end");
        client.call(&["SCRIPT", "LOAD", &script]);
        let call = |buyer: usize| encode(&["EVAL", &script, "2", &sale.stock, &stream, &sale.buyer(buyer)]);
        let groups = sale.groups();
        for round in 1..=3 {
            client.send_raw([call(2), call(2), call(1)].concat());
            for _ in 0..2 {
                let reply = client.receive();
                assert!(matches!(&reply, Reply::Error(text) if text.starts_with(code)), "{reply:?}");
            }
            number(&client.receive());
            must_count_errors(&sale, code, 2 * round);
        }
        // The analysis cannot tell the keys of a command with subcommands.
        assert_eq!(sale.groups() > groups, code != "BUSYGROUP", "{code}");
    }
}

/// Checks the `count` of `code` in the INFO of the sale's weft.
fn must_count_errors(sale: &Sale, code: &str, count: usize) {
    let text = sale.client().call("INFO errorstats").text().unwrap();
    assert!(text.contains(&format!("errorstat_{code}:count={count}\r\n")), "{code}: {text}");
}

#[test]
fn a_call_that_queues_again_leaves_the_key_that_it_had_only_from_its_group() {
    const GIVE: &str = "local left = redis.call('DECR', KEYS[1]) redis.call('INCR', KEYS[2]) \
        if ARGV[2] == 'yes' then redis.call('INCR', ARGV[1]) end return left";
    let mut sale = Sale::start(Mode::Static, 10);
    let (gift, busy, mut client) = (sale.shards.key_on(2, "gift"), sale.buyer(8), sale.client());
    client.call(&["SCRIPT", "LOAD", GIVE]);
    client.must_ok(&["SET", &gift, "0"]);
    let mut monitor = sale.shards.server(2).client();
    monitor.must_ok("MONITOR");

    // This request keeps the latch of a key, because another proxy has locked that.
    sale.shards.lock(&busy, OWNER, FAR_MS);
    let mut blocker = sale.client();
    blocker.send(&["MSET", &busy, "0", &sale.shards.key_on(0, "other"), "0"]);
    eventually(PATIENCE, "the blocker waits", || counted(&mut client, "lock_waits") > 0);

    // The first call reaches that key, so both queue again. The second skips the gift, which the first has declared.
    let (mut giver, mut skipper) = (sale.client(), sale.client());
    sale.while_locked(|| {
        giver.send(&["EVAL", GIVE, "2", &sale.stock, &gift, &busy, "yes"]);
        skipper.send(&["EVAL", GIVE, "2", &sale.stock, &sale.shards.key_on(2, "buyer"), &gift, "no"]);
    });
    assert_eq!(skipper.receive(), Reply::Integer(9));

    // Only the group has fetched the gift.
    sale.shards.server(2).client().call("ECHO answered");
    let lines = std::iter::repeat_with(|| monitor.receive().text().unwrap().to_lowercase()).take_while(|line| !line.contains("answered"));
    let lines = Vec::from_iter(lines.filter(|line| line.contains(&gift)));
    assert_eq!(lines.iter().filter(|line| line.ends_with(&format!("\"dump\" \"{gift}\""))).count(), 1, "{lines:#?}");

    sale.shards.unlock(&busy, OWNER);
    assert_eq!(giver.receive(), Reply::Integer(8));
}

#[test]
fn calls_with_two_busy_keys_share_commits() {
    const BUYERS: usize = 800;
    const ORDER: &str = "redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])";
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let setup = Weft::setup(&shards).set("workers", 1).set("transactions.lock_wait_timeout_ms", 600_000);
    let weft = setup.through(&wire, &shards.servers()[1]).start();
    wire.set_latency(Duration::from_millis(5));
    let orders = shards.key_on(1, "orders");
    let stocks = [0, 1].map(|item| shards.key_on(0, &format!("stock{item}:")));
    let mut buyers = Vec::from_iter((0..BUYERS).map(|_| weft.client()));
    for (buyer, stock) in buyers.iter_mut().zip(stocks.iter().cycle()) {
        buyer.send_raw(encode(&["EVAL", ORDER, "2", stock, &orders]));
    }
    let numbers = BTreeSet::from_iter(buyers.iter_mut().map(|buyer| number(&buyer.receive())));
    assert_eq!(numbers, (1..=BUYERS as i64).collect());
    // Each hold adds itself to the lock set.
    let holds = shards.servers()[1].calls("sadd");
    assert!(holds < BUYERS / 4, "{holds} holds");
}

#[test]
fn a_group_wakes_the_client_that_waits_for_a_key_which_it_reaches_after_a_check() {
    const SHIP: &str = "if redis.call('DECR', KEYS[1]) < 0 then return 0 end redis.call('INCR', KEYS[2]) \
        return redis.call('RPUSH', ARGV[1], 'parcel')";
    let sale = Sale::start(Mode::Static, 10);
    let lists = [0, 1, 2].map(|number| sale.shards.key_on(2, &format!("parcels{number}:")));
    let mut workers = lists.each_ref().map(|_| sale.client());
    for (worker, list) in workers.iter_mut().zip(&lists) {
        worker.send(&format!("BLPOP {list} 0"));
    }
    let mut client = sale.client();
    eventually(PATIENCE, "the workers are blocked", || client.call("INFO clients").text().unwrap().contains("blocked_clients:3"));
    let mut requests = Vec::from_iter(lists.iter().enumerate().map(|(buyer, list)| (sale.client(), sale.call(SHIP, buyer, &[list]))));
    assert_eq!(sale.all_at_once(&mut requests), [1; 3].map(Reply::Integer));
    assert_eq!(sale.groups(), 1.0);
    for (worker, list) in workers.iter_mut().zip(&lists) {
        client.must_int(&["LLEN", list], 0);
        assert_eq!(worker.receive(), Reply::array([list.as_str(), "parcel"]));
    }
}

#[test]
fn a_pipelined_call_does_not_wait_for_the_frozen_shard_of_a_later_one() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 600_000).start();
    let [stock, near, far] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_ok(&["SET", &stock, "10"]);
    client.must_int(&["EVAL", BUY, "2", &stock, &far], 9);
    client.must_bulk(&["GET", &far], "1");
    shards.server(2).process().pause();
    client.send_raw([&near, &far].map(|buyer| encode(&["EVAL", BUY, "2", &stock, buyer])).concat());
    assert_eq!(client.receive(), Reply::Integer(8));
    shards.server(2).process().resume();
    assert_eq!(client.receive(), Reply::Integer(7));
}

#[test]
fn each_call_of_a_group_has_its_own_error_rights_messages_and_random_numbers() {
    let sale = Sale::start(Mode::Static, 10);
    let mut operator = sale.client();
    operator.must_ok("ACL SETUSER guest on nopass ~* &* +@all -append");
    let mut guest = sale.client();
    guest.must_ok("AUTH guest any");
    let mut subscriber = sale.client();
    subscriber.call("SUBSCRIBE left");
    let append = "redis.call('DECR', KEYS[1]) return redis.call('APPEND', KEYS[2], 'x')";
    let announce = "local left = redis.call('DECR', KEYS[1]) redis.call('PUBLISH', 'left', left) return left";
    let draw = "redis.call('INCRBY', KEYS[1], 0) return math.random(1000000000)";
    let fail = "redis.call('SET', KEYS[2], 'kept') redis.call('INCRBY', KEYS[1], 'x')";
    let mut requests = vec![(guest, sale.call(append, 0, &[]))];
    for (buyer, script) in (1..).zip([append, fail, announce, announce, draw, draw, draw]) {
        requests.push((sale.client(), sale.call(script, buyer, &[])));
    }

    let replies = sale.all_at_once(&mut requests);
    assert_eq!(sale.groups(), 1.0);
    assert!(matches!(&replies[0], Reply::Error(text) if text.contains("can't run this command")), "{replies:?}");
    assert_eq!(replies[1], Reply::Integer(1));
    assert!(matches!(&replies[2], Reply::Error(text) if text.starts_with("ERR value is not an integer")), "{replies:?}");
    let mut left = [number(&replies[3]), number(&replies[4])];
    left.sort_unstable();
    for count in left.into_iter().rev() {
        assert_eq!(subscriber.receive(), Reply::array(["message", "left", &count.to_string()]));
    }
    assert_eq!(BTreeSet::from_iter(replies[5..].iter().map(number)).len(), 3);
    operator.must_bulk(&["GET", &sale.stock], "6");
    operator.must_nil(&["GET", &sale.buyer(0)]);
    operator.must_bulk(&["GET", &sale.buyer(2)], "kept");
    assert_eq!(operator.call("ACL LOG").items().unwrap().len(), 1);
}

#[test]
fn a_call_that_seeds_the_generator_does_not_fix_the_random_numbers_of_its_group() {
    const SEED: &str = "redis.call('INCRBY', KEYS[1], 0) math.randomseed(7) return math.random(1000000000)";
    const DRAW: &str = "redis.call('INCRBY', KEYS[1], 0) return math.random(1000000000)";
    let sale = Sale::start(Mode::Static, 10);
    let mut client = sale.client();
    for script in [SEED, DRAW] {
        client.call(&["SCRIPT", "LOAD", script]);
    }
    client.send_raw([sale.call(SEED, 0, &[]), sale.call(DRAW, 0, &[])].concat().repeat(8));
    let (seeded, drawn): (BTreeSet<_>, BTreeSet<_>) = (0..8).map(|_| (number(&client.receive()), number(&client.receive()))).unzip();
    assert!(sale.groups() >= 1.0);
    assert_eq!((seeded.len(), drawn.len()), (1, 8));
}

#[test]
fn a_slow_or_large_call_leaves_its_group_and_fails_no_other() {
    const SPIN: &str = "for _ = 1, tonumber(ARGV[1]) do end redis.call('INCR', KEYS[2]) return redis.call('DECR', KEYS[1])";
    const LARGE: &str = "redis.call('DECR', KEYS[1]) return redis.call('SETRANGE', KEYS[2], 0, 'x') .. redis.call('GET', KEYS[2])";
    const LARGE_BYTES: usize = 6_000_000;
    let sale = Sale::start(Mode::Static, 100);
    let mut rng = fastrand::Rng::with_seed(1);
    sale.client().must_ok(&["SET", &sale.buyer(9), &String::from_iter((0..LARGE_BYTES).map(|_| rng.alphanumeric()))]);
    let mut requests = Vec::from_iter((0..16).map(|buyer| match buyer {
        3 => (sale.client(), sale.call(SPIN, buyer, &["1000000"])),
        9 => (sale.client(), sale.call(LARGE, buyer, &[])),
        _ => (sale.client(), sale.call(SPIN, buyer, &["10"])),
    }));
    let mut replies = sale.all_at_once(&mut requests);
    assert!(replies.remove(9).text().unwrap().starts_with(&format!("{LARGE_BYTES}x")));
    assert_eq!(BTreeSet::from_iter(replies.iter().map(number)).len(), 15);
    assert!(sale.groups() >= 1.0);
    sale.client().must_bulk(&["GET", &sale.stock], "84");
    must_have_no_locks(&sale.shards);
}

#[test]
fn a_group_in_which_every_tenth_call_is_slow_runs_only_twice() {
    const COUNT: &str = "redis.call('GETBIT', KEYS[2], 0) redis.call('INCR', KEYS[2]) local count = redis.call('INCR', KEYS[1]) \
        if count % 10 == 1 then for _ = 1, 1000000 do end end return count";
    // With the larger crowd, other groups wait for the latch while the first one runs in parts.
    for buyers in [60, 180] {
        let sale = Sale::patient(Mode::Static, 5);
        let mut requests = Vec::from_iter((0..buyers).map(|buyer| (sale.client(), sale.call(COUNT, buyer, &[]))));
        let replies = sale.all_at_once(&mut requests);
        assert_eq!(BTreeSet::from_iter(replies.iter().map(number)), (6..6 + buyers as i64).collect());
        let runs: usize = sale.shards.servers().iter().map(|server| server.calls("getbit")).sum();
        // The first part of each group runs a third time, which shows that the positions decide.
        assert!(runs <= 2 * buyers + buyers / 4, "{runs} runs of {buyers} calls");
        assert_eq!(sale.usage(COUNT, "runs"), Reply::Integer(runs as i64));
        must_have_no_locks(&sale.shards);
    }
}

#[test]
fn a_pipeline_of_slow_calls_does_not_soon_try_a_group_again() {
    const SPIN: &str = "for _ = 1, tonumber(ARGV[1]) do end redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])";
    let sale = Sale::start(Mode::Static, 0);
    let mut client = sale.client();
    let mut count = 0;
    let mut send_pipeline = |steps: &str| {
        client.send_raw(Vec::from_iter((0..64).flat_map(|at| sale.call(SPIN, at, &[steps]))));
        for _ in 0..64 {
            count += 1;
            assert_eq!(client.receive(), Reply::Integer(count));
        }
        number(&sale.usage(SPIN, "runs"))
    };
    // The fast pipelines take the connection past its slow start.
    for steps in ["10", "10", "10"] {
        send_pipeline(steps);
    }
    let runs = send_pipeline("10000");
    for round in 1..=8 {
        assert_eq!(send_pipeline("10000"), runs + 64 * round);
    }
}

#[test]
fn a_client_whose_call_was_slow_wastes_no_run_of_the_next_group() {
    const SPIN: &str = "for _ = 1, tonumber(ARGV[1]) do end redis.call('INCR', KEYS[2]) return redis.call('DECR', KEYS[1])";
    let sale = Sale::start(Mode::Static, 100);
    let steps = |buyer: usize| if buyer == 3 { "1000000" } else { "10" };
    let mut requests = Vec::from_iter((0..10).map(|buyer| (sale.client(), sale.call(SPIN, buyer, &[steps(buyer)]))));
    sale.all_at_once(&mut requests);
    let (groups, runs) = (sale.groups(), number(&sale.usage(SPIN, "runs")));
    let replies = sale.all_at_once(&mut requests);
    assert_eq!(BTreeSet::from_iter(replies.iter().map(number)), (80..90).collect());
    assert_eq!(sale.usage(SPIN, "runs"), Reply::Integer(runs + 10));
    assert!(sale.groups() > groups);
}

#[test]
fn slow_calls_of_clients_that_connect_for_each_call_soon_stop_wasting_runs() {
    const SPIN: &str = "for _ = 1, tonumber(ARGV[1]) do end redis.call('INCR', KEYS[2]) return redis.call('DECR', KEYS[1])";
    let sale = Sale::start(Mode::Static, 1000);
    let steps = |buyer: usize| if buyer % 3 == 1 { "100000" } else { "10" };
    let mut runs = Vec::new();
    for _ in 0..5 {
        let mut requests = Vec::from_iter((0..30).map(|buyer| (sale.client(), sale.call(SPIN, buyer, &[steps(buyer)]))));
        sale.all_at_once(&mut requests);
        runs.push(number(&sale.usage(SPIN, "runs")));
    }
    assert_eq!(runs[4] - runs[0], 4 * 30, "{runs:?}");
    assert_eq!(sale.usage(SPIN, "ungrouped-reason"), "its calls take too long".into());
    sale.client().must_bulk(&["GET", &sale.stock], "850");
}

#[test]
fn a_pipeline_with_some_slow_calls_stops_trying_groups() {
    const SPIN: &str = "for _ = 1, tonumber(ARGV[1]) do end redis.call('INCR', KEYS[2]) return redis.call('DECR', KEYS[1])";
    let sale = Sale::start(Mode::Static, 100);
    let mut client = sale.client();
    client.call(&["SCRIPT", "LOAD", SPIN]);
    let steps = |at: usize| if at % 5 == 4 { "1000000" } else { "10" };
    let pipeline = Vec::from_iter((0..20).flat_map(|at| sale.call(SPIN, at, &[steps(at)])));
    let mut groups = Vec::new();
    for first in [99, 79] {
        client.send_raw(&pipeline);
        for at in 0..20 {
            assert_eq!(client.receive(), Reply::Integer(first - at));
        }
        groups.push(sale.groups());
    }
    assert_eq!(groups[0], groups[1]);
}

#[test]
fn a_lock_on_the_key_of_one_call_holds_up_none_before_it() {
    let sale = Sale::start(Mode::Static, 100);
    let stuck = sale.buyer(0);
    sale.shards.lock(&stuck, OWNER, FAR_MS);
    let mut client = sale.client();
    assert_eq!(client.call(&["SCRIPT", "LOAD", BUY]).text().unwrap().len(), 40);
    client.send_raw([sale.call(BUY, 1, &[]), sale.call(BUY, 0, &[])].concat());
    assert_eq!(client.receive(), Reply::Integer(99));
    sale.shards.unlock(&stuck, OWNER);
    assert_eq!(client.receive(), Reply::Integer(98));
}

#[test]
fn the_calls_of_one_pipeline_share_commits_and_keep_their_order() {
    const CALLS: i64 = 96;
    for mode in Mode::ALL {
        let sale = Sale::start(mode, CALLS);
        let mut client = sale.client();
        client.call(&["SCRIPT", "LOAD", BUY]);
        // On static shards, each third call has both keys at one participant.
        let call = |at: i64| encode(&["EVAL", BUY, "2", &sale.stock, &sale.shards.key_on(at as usize % 3, &format!("buyer{at}:"))]);
        client.send_raw(Vec::from_iter((0..CALLS).flat_map(call)));
        for left in (0..CALLS).rev() {
            assert_eq!(client.receive(), Reply::Integer(left));
        }
        assert!((2.0..=8.0).contains(&sale.groups()), "{} groups", sale.groups());
        must_have_no_locks(&sale.shards);
    }
}

#[test]
fn another_script_of_one_participant_stays_in_place_between_the_calls_of_a_group() {
    const WHERE: &str = "redis.call('DECR', KEYS[1]) return type(redis.call)";
    let sale = Sale::start(Mode::Static, 100);
    let mut client = sale.client();
    let in_place = encode(&["EVAL", WHERE, "1", &sale.stock]);
    // The first round teaches weft both texts.
    for _ in 0..3 {
        client.send_raw([sale.call(BUY, 0, &[]), sale.call(BUY, 1, &[]), in_place.clone(), sale.call(BUY, 2, &[])].concat());
        let replies = [(); 4].map(|()| client.receive());
        assert_eq!(replies[2], "function".into(), "{replies:?}");
    }
}

#[test]
fn a_call_of_one_participant_keeps_its_keyspace_events_between_the_calls_of_a_group() {
    const MARK: &str = "redis.call('INCR', KEYS[1]) return redis.call('SET', KEYS[2], 'paid')";
    let shards = Shards::fixed_with(Flavor::main(), 3, &["--notify-keyspace-events", "KA"]);
    let weft = Weft::start(&shards);
    let [count, near, far] = [(0, "count"), (0, "order"), (1, "order")].map(|(shard, name)| shards.key_on(shard, name));
    let channel = format!("__keyspace@0__:{near}");
    let mut subscriber = shards.servers()[0].client();
    subscriber.call(&["SUBSCRIBE", &channel]);
    let mut client = weft.client();
    client.call(&["SCRIPT", "LOAD", MARK]);
    let orders = [&far, &far, &near, &far];
    // Later pipelines are past the connection's slow start.
    for _ in 0..3 {
        client.send_raw(orders.map(|order| encode(&["EVAL", MARK, "2", &count, order])).concat());
        assert_eq!(orders.map(|_| client.receive()), orders.map(|_| Reply::ok()));
        assert_eq!(subscriber.receive(), Reply::array(["message", &channel, "set"]));
    }
}

#[test]
fn calls_through_two_proxies_lose_no_write() {
    const CLIENTS: usize = 24;
    const CALLS: usize = 10;
    for mode in Mode::ALL {
        let sale = Sale::start(mode, (CLIENTS * CALLS) as i64);
        let other = Weft::start(&sale.shards);
        let mut clients = Vec::from_iter((0..CLIENTS).map(|at| if at % 2 == 0 { sale.client() } else { other.client() }));
        let mut seen = BTreeSet::new();
        for _ in 0..CALLS {
            for (buyer, client) in clients.iter_mut().enumerate() {
                client.send_raw(sale.call(BUY, buyer, &[]));
            }
            seen.extend(clients.iter_mut().map(|client| number(&client.receive())));
        }
        assert_eq!(seen, (0..(CLIENTS * CALLS) as i64).collect());
        assert!(sale.groups() > 0.0);
    }
}

#[test]
fn a_script_that_reads_the_clock_joins_no_group_and_the_list_says_why() {
    const STAMP: &str = "local now = redis.call('TIME') redis.call('DECR', KEYS[1]) return now[1] .. '.' .. now[2]";
    let sale = Sale::start(Mode::Static, 100);
    let mut requests = Vec::from_iter((0..6).map(|buyer| (sale.client(), sale.call(STAMP, buyer, &[]))));
    let replies = sale.all_at_once(&mut requests);
    assert_eq!(BTreeSet::from_iter(replies.iter().map(Reply::text)).len(), 6);
    assert_eq!(sale.groups(), 0.0);
    let listed = sale.client().call("WEFT SCRIPTS");
    let reasons = listed.items().unwrap().iter().map(|script| script.items().unwrap().last().unwrap().text());
    let expected = [None, Some("it may read the server's clock, by TIME or INFO".to_owned())];
    assert_eq!(BTreeSet::from_iter(reasons), BTreeSet::from(expected));
}

#[test]
fn calls_that_turn_slow_without_a_loop_do_not_run_in_a_row() {
    // The pattern takes time in the square of the length.
    const SEARCH: &str = "redis.call('DECR', KEYS[1]) return string.find(redis.call('GET', KEYS[2]), '.-y') or 0";
    let sale = Sale::patient(Mode::Static, 100);
    let mut requests = Vec::from_iter((0..4).map(|_| (sale.client(), sale.call(SEARCH, 0, &[]))));
    for length in [10, 7000] {
        sale.client().must_ok(&["SET", &sale.buyer(0), &"x".repeat(length)]);
        assert_eq!(sale.all_at_once(&mut requests), vec![Reply::Integer(0); 4]);
        assert_eq!(sale.groups(), 1.0);
    }
    assert_eq!(sale.usage(SEARCH, "ungrouped-reason"), "together, its calls take too much time or memory".into());
    sale.client().must_bulk(&["GET", &sale.stock], "92");
    must_have_no_locks(&sale.shards);
}

#[test]
fn calls_with_a_costly_command_join_no_group() {
    const COMPARE: &str = "redis.call('DECR', KEYS[1]) return redis.call('LCS', KEYS[2], KEYS[2], 'LEN')";
    let sale = Sale::start(Mode::Static, 100);
    let mut requests = Vec::from_iter((0..6).map(|buyer| (sale.client(), sale.call(COMPARE, buyer, &[]))));
    assert_eq!(sale.all_at_once(&mut requests), vec![Reply::Integer(0); 6]);
    assert_eq!(sale.groups(), 0.0);
    sale.client().must_bulk(&["GET", &sale.stock], "94");
}

#[test]
fn calls_that_read_a_large_value_whole_share_no_commit() {
    const COUNT: &str = "redis.call('DECR', KEYS[1]) return #redis.call('SMEMBERS', KEYS[2])";
    const ADD_AND_COUNT: &str = "redis.call('DECR', KEYS[1]) redis.call('SADD', KEYS[2], 'new') return #redis.call('SMEMBERS', KEYS[2])";
    const TEST: &str = "redis.call('DECR', KEYS[1]) return redis.call('SISMEMBER', KEYS[2], 'new')";
    let sale = Sale::start(Mode::Static, 100);
    let members = Vec::from_iter((0..3000).map(|number| format!("member:{number:0400}")));
    sale.client().must_int(&format!("SADD {} {}", sale.buyer(0), members.join(" ")), 3000);
    for (script, reply, groups) in [(COUNT, 3000, 0.0), (ADD_AND_COUNT, 3001, 0.0), (TEST, 1, 1.0)] {
        let mut requests = Vec::from_iter((0..6).map(|_| (sale.client(), sale.call(script, 0, &[]))));
        assert_eq!(sale.all_at_once(&mut requests), vec![Reply::Integer(reply); 6]);
        assert_eq!(sale.groups(), groups, "{script}");
    }
    sale.client().must_bulk(&["GET", &sale.stock], "82");
}

#[test]
fn readers_that_wait_for_a_writer_keep_no_computation_from_running() {
    let sale = Sale::patient(Mode::Static, 0);
    let [locked, source, near, far] =
        [(0, "locked"), (1, "source"), (0, "near"), (1, "far")].map(|(shard, name)| sale.shards.key_on(shard, name));
    let [mut client, mut writer] = [(); 2].map(|()| sale.client());
    for key in [&locked, &source, &far] {
        client.must_int(&["SADD", key, "x"], 1);
    }
    sale.shards.lock(&locked, OWNER, FAR_MS);
    writer.send(&["SUNIONSTORE", &locked, &source]);
    eventually(PATIENCE, "the writer has the latch", || counted(&mut client, "lock_waits") > 0);
    let mut readers = Vec::from_iter((0..520).map(|_| sale.client()));
    for reader in &mut readers {
        reader.send(&["SINTERCARD", "2", &locked, &source]);
    }
    let polls = counted(&mut client, "lock_waits");
    eventually(PATIENCE, "the only worker has read all requests", || counted(&mut client, "lock_waits") > polls + 10);
    client.must_int(&["SUNIONSTORE", &near, &far], 1);
    client.must_int(&["SINTERCARD", "2", &near, &far], 1);
    sale.shards.unlock(&locked, OWNER);
    for waiting in readers.iter_mut().chain([&mut writer]) {
        assert_eq!(waiting.receive(), Reply::Integer(1));
    }
}
