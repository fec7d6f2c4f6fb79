//! A script on copies fetches only as much of each key as its commands need, and finds that out in a few runs.

use std::collections::BTreeSet;

use weft_redis::resp::Info;

use crate::support::{Client, Flavor, Mode, Reply, Shards, Weft};

const PAGE_BYTES: usize = 30_000;

/// Shards, and a client of a weft before them.
struct Setup {
    client: Client,
    _weft: Weft,
    shards: Shards,
}

/// What a call has cost.
#[derive(Debug)]
struct Cost {
    bytes: usize,
    commands: usize,
    runs: i64,
}

impl Setup {
    fn start(mode: Mode) -> Self {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::setup(&shards).set("transactions.patience_ms", 60_000).start();
        Self { client: weft.client(), _weft: weft, shards }
    }

    fn totals(&mut self) -> Cost {
        let infos = Vec::from_iter(self.shards.servers().iter().map(|server| server.client().call("INFO stats").text().unwrap()));
        let sum = |field| infos.iter().map(|info| Info::new(info).number::<usize>(field).unwrap()).sum::<usize>();
        let scripts = self.client.call("WEFT SCRIPTS");
        let runs = scripts.items().unwrap().iter().map(|script| match script.items().unwrap()[7] {
            Reply::Integer(runs) => runs,
            _ => panic!("{script:?}"),
        });
        Cost {
            bytes: sum("total_net_input_bytes") + sum("total_net_output_bytes"),
            commands: sum("total_commands_processed"),
            runs: runs.sum(),
        }
    }

    /// Calls `script` by `verb`, which must answer `expected`.
    #[track_caller]
    fn cost(&mut self, [verb, script]: [&str; 2], keys: &[String], expected: impl Into<Reply>) -> Cost {
        let before = self.totals();
        let words = [vec![verb.to_owned(), script.to_owned(), keys.len().to_string()], keys.to_vec()].concat();
        assert_eq!(self.client.call(words.as_slice()), expected.into(), "{script}");
        let after = self.totals();
        Cost { bytes: after.bytes - before.bytes, commands: after.commands - before.commands, runs: after.runs - before.runs }
    }

    /// Sends `commands` in one pipeline.
    fn send_all(&mut self, commands: impl Iterator<Item = String>) {
        let commands = Vec::from_iter(commands.map(|command| command + "\r\n"));
        self.client.send_raw(commands.concat());
        for command in &commands {
            assert!(!matches!(self.client.receive(), Reply::Error(_)), "{command}");
        }
    }

    /// Sets `count` keys to a value that DUMP cannot compress. Returns their names, and the value.
    fn pages(&mut self, count: usize) -> (Vec<String>, String) {
        let mut rng = fastrand::Rng::with_seed(1);
        let page = String::from_iter((0..PAGE_BYTES).map(|_| rng.alphanumeric()));
        let names = names("page:", count);
        self.send_all(names.iter().map(|name| format!("SET {name} {page} EX 5000")));
        (names, page)
    }
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|number| format!("{prefix}{number}")))
}

#[test]
fn a_script_that_computes_with_several_keys_for_each_member_takes_few_runs() {
    const TOTAL: &str = "local sum = 0 for _, id in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do \
        sum = sum + redis.call('HGET', 'order:' .. id, 'cents') - redis.call('SCARD', 'order:' .. id .. ':coupons') \
        + redis.call('GET', 'order:' .. id .. ':tax') + cjson.decode(redis.call('GET', 'order:' .. id .. ':fees')).post end return sum";
    let mut setup = Setup::start(Mode::Static);
    let mut rng = fastrand::Rng::with_seed(2);
    let words = Vec::from_iter((0..100).map(|_| String::from_iter((0..12).map(|_| rng.alphanumeric()))));
    for (list, ids, coupons) in [("numbers", names("", 100), 0), ("words", words, 1)] {
        for id in &ids {
            let fill = [
                "RPUSH LIST ID",
                "HSET order:ID cents 100",
                "SET order:ID:tax 7",
                r#"SET order:ID:fees '{"post":3}'"#,
                "SADD order:ID:coupons a",
            ];
            setup.send_all(fill[..4 + coupons].iter().map(|command| command.replace("LIST", list).replace("ID", id)));
        }
        let cost = setup.cost(["EVAL", TOTAL], &[list.to_owned()], 100 * (110 - coupons as i64));
        assert!(cost.runs <= 15, "{list}: {cost:?}");
    }
}

#[test]
fn a_purge_fetches_no_page_whatever_its_earlier_calls_were() {
    const PURGE: &str = "local gone = 0 for _, tag in ipairs(KEYS) do \
        for _, page in ipairs(redis.call('SMEMBERS', tag)) do gone = gone + redis.call('UNLINK', page) end \
        redis.call('DEL', tag) end return gone";
    const DROP: &str = "return redis.call('DEL', unpack(KEYS))";
    let mut setup = Setup::start(Mode::Static);
    let functions =
        [("purge", PURGE), ("drop", DROP)].map(|(name, code)| format!("redis.register_function('{name}', function(KEYS) {code} end)"));
    setup.client.must_bulk(&["FUNCTION", "LOAD", &format!("#!lua name=cache\n{}", functions.join("\n"))], "cache");
    for call in [["EVAL", PURGE], ["FCALL", "purge"]] {
        for tags in [2, 3, 20].map(|count| names("tag:", count)) {
            let (pages, _) = setup.pages(60);
            setup.send_all(pages.iter().zip(tags.iter().cycle()).map(|(page, tag)| format!("SADD {tag} {page}")));
            let cost = setup.cost(call, &tags, 60);
            assert!(cost.bytes < 30 * PAGE_BYTES, "{call:?} of {} tags: {cost:?}", tags.len());
        }
    }
    for count in [40, 80] {
        let (pages, _) = setup.pages(count);
        let cost = setup.cost(["FCALL", "drop"], &pages, count as i64);
        assert!(cost.bytes < 20 * PAGE_BYTES, "{count} keys: {cost:?}");
    }
    setup.client.must_int("DBSIZE", 0);
}

#[test]
fn a_script_sets_expiries_without_the_values() {
    for mode in Mode::ALL {
        let mut setup = Setup::start(mode);
        // So many calls exceed the room for their notes.
        let (pages, page) = setup.pages(300);
        setup.client.must_int(&format!("SADD all {}", pages.join(" ")), 300);
        for (list, keys) in [("KEYS", &pages[..]), ("redis.call('SMEMBERS', KEYS[1])", &["all".to_owned()][..])] {
            for (call, ttl) in
                [("'EXPIRE', name, 600", 500..=600), ("'PERSIST', name", -1..=-1), ("'PEXPIRE', name, 9e6, 'NX'", 8000..=9000)]
            {
                let script = format!(
                    "local n = 0 for _, name in ipairs({list}) do n = n + redis.call('EXISTS', name) * redis.call({call}) end return n"
                );
                let cost = setup.cost(["EVAL", &script], keys, 300);
                assert!(cost.bytes < 100 * PAGE_BYTES, "{script}: {cost:?}");
                for name in [&pages[0], &pages[299]] {
                    assert!(matches!(setup.client.call(&["TTL", name]), Reply::Integer(left) if ttl.contains(&left)), "{script}");
                    setup.client.must_bulk(&["GET", name], &page);
                }
            }
        }
        setup.cost(["EVAL", "return redis.call('EXPIRE', KEYS[1], 0) + redis.call('EXPIRE', KEYS[2], 5, 'GT')"], &pages[..20], 1);
        setup.client.must_int("DBSIZE", 300);
    }
}

#[test]
fn a_key_that_may_expire_before_commit_is_prolonged_with_its_value() {
    const PROLONG: &str = "return redis.call('EXPIRE', KEYS[1], 900) + redis.call('EXPIRE', KEYS[2], 900)";
    let mut setup = Setup::start(Mode::Static);
    let keys = [0, 1].map(|shard| setup.shards.key_on(shard, "session"));
    // Only the first such call takes a second run.
    for runs in [2, 1] {
        setup.send_all(keys.iter().map(|key| format!("SET {key} user EX 30")));
        assert_eq!(setup.cost(["EVAL", PROLONG], &keys, 2).runs, runs);
        setup.client.must_reply(&["MGET", &keys[0], &keys[1]], Reply::array(["user", "user"]));
        assert!(matches!(setup.client.call(&["TTL", &keys[0]]), Reply::Integer(800..=900)));
    }
}

#[test]
fn a_script_that_stops_early_does_not_pay_for_the_other_keys() {
    const FIND: &str = "for id = 0, 1499 do if redis.call('HGET', 'row:' .. id, 'state') == 'open' then return id end end return -1";
    let mut setup = Setup::start(Mode::Static);
    setup.send_all(names("row:", 1500).iter().map(|row| format!("HSET {row} state done")));
    for (open, commands_max) in [(1499, 60_000), (100, 15_000), (1, 3_000)] {
        setup.client.must_int(&format!("HSET row:{open} state open"), 0);
        let cost = setup.cost(["EVAL", FIND], &[], open);
        assert!(cost.commands < commands_max && cost.runs <= 6, "row {open}: {cost:?}");
    }
    for script in [
        "local found for id = 0, 1499 do if OPEN then found = id break end end return found",
        "local found for id = 0, 1499 do if not found and OPEN then found = id end end return found",
        "local id = 0 while id < 1500 and not (OPEN) do id = id + 1 end return id",
    ] {
        let cost = setup.cost(["EVAL", &script.replace("OPEN", "redis.call('HGET', 'row:' .. id, 'state') == 'open'")], &[], 1);
        assert!(cost.commands < 3_000, "{script}: {cost:?}");
    }
}

#[test]
fn a_script_that_ends_at_each_key_that_it_lacks_gets_its_declared_keys_in_few_runs() {
    const CHECK: &str = "for at, key in ipairs(KEYS) do if redis.call('GET', key) ~= key then return at end end return 0";
    let mut setup = Setup::start(Mode::Static);
    let keys = names("version:", 200);
    setup.cost(["EVAL", CHECK], &keys, 1);
    setup.send_all(keys.iter().map(|key| format!("SET {key} {key}")));
    for runs_max in [6, 1] {
        let cost = setup.cost(["EVAL", CHECK], &keys, 0);
        assert!(cost.runs <= runs_max, "{cost:?}");
    }
}

#[test]
fn a_script_that_tests_its_keys_before_it_reads_them_gets_their_values_at_once_in_later_calls() {
    const SUM: &str = "local sum = 0 for _, key in ipairs(redis.call('SMEMBERS', KEYS[1])) do \
        if redis.call('EXISTS', key) == 1 then sum = sum + redis.call('HGET', key, 'n') end end return sum";
    let mut setup = Setup::start(Mode::Static);
    setup.send_all(names("item:", 50).iter().flat_map(|key| [format!("HSET {key} n 2"), format!("SADD items {key}")]));
    for runs_max in [8, 2] {
        let cost = setup.cost(["EVAL", SUM], &["items".to_owned()], 100);
        assert!(cost.runs <= runs_max, "{cost:?}");
    }
}

#[test]
fn a_page_of_scan_costs_a_page_and_a_loop_takes_few_runs() {
    const WALK: &str = "local seen, count, cursor = {}, 0, 0 repeat local page = redis.call('SCAN', cursor, 'MATCH', 'page:*') \
        for _, name in ipairs(page[2]) do count = count + (seen[name] and 0 or 1) seen[name] = true end \
        cursor = tostring(tonumber(page[1])) until cursor == '0' return count";
    for mode in Mode::ALL {
        let mut setup = Setup::start(mode);
        let all = names("page:", 6000);
        setup.send_all(all.iter().map(|name| format!("SET {name} 1")));
        let page = "return #redis.call('SCAN', 0, 'COUNT', 50)[2] >= 25";
        let cheapest = (0..3).map(|_| setup.cost(["EVAL", page], &[], 1).bytes).min().unwrap();
        assert!(cheapest < 40_000, "{cheapest} bytes");
        let cost = setup.cost(["EVAL", WALK], &[], 6000);
        assert!(cost.runs <= 4 && cost.commands < 1100, "{cost:?}");

        // A cursor that means nothing begins the scan again.
        let mut cursor = "345678901".to_owned();
        let mut found = BTreeSet::new();
        while cursor != "0" {
            let reply = setup.client.call(&["EVAL", "return redis.call('SCAN', ARGV[1], 'COUNT', 700)", "0", &cursor]);
            let [next, page] = reply.items().unwrap() else { panic!("{reply:?}") };
            assert!(page.items().unwrap().len() < 900);
            found.extend(page.items().unwrap().iter().filter_map(Reply::text));
            cursor = next.text().unwrap();
        }
        assert_eq!(found, BTreeSet::from_iter(all));
    }
}

#[test]
fn a_scan_has_the_keys_that_its_script_has_made_in_pages() {
    const SCRIPT: &str = "for at = 1, 100 do redis.call('SET', 'new:' .. at, 1) end local count, cursor = 0, '0' \
        repeat local page = redis.call('SCAN', cursor, 'COUNT', 20) assert(#page[2] <= 30) \
        if page[2][1] then count = count + redis.call('DEL', unpack(page[2])) end cursor = page[1] until cursor == '0' return count";
    let mut setup = Setup::start(Mode::Static);
    setup.send_all(names("old:", 50).iter().map(|name| format!("SET {name} 1")));
    setup.cost(["EVAL", SCRIPT], &[], 150);
    setup.client.must_int("DBSIZE", 0);
}

#[test]
fn a_script_that_reads_all_of_its_undeclared_keys_finds_them_in_one_run_and_dumps_no_copy() {
    const SUM: &str = "local sum = 0 for id = 0, 199 do sum = sum + (redis.call('GET', 'row:' .. id) or 0) end return sum";
    let mut setup = Setup::start(Mode::Static);
    setup.send_all(names("row:", 200).iter().map(|row| format!("SET {row} 1")));
    assert_eq!(setup.cost(["EVAL", SUM], &[], 200).runs, 3);
    let calls = |command| setup.shards.servers().iter().map(|server| server.calls(command)).sum::<usize>();
    assert_eq!(calls("dump"), calls("restore"));
    assert!(calls("unlink") < 50, "{} calls of UNLINK", calls("unlink"));
}
