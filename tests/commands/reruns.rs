//! Scripts that run more than once for a call: they get their turn, end, and answer as if they had run once.

use std::collections::BTreeSet;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

fn eval(client: &mut Client, script: &str, keys: &[&str], args: &[&str]) -> Reply {
    client.call(&[&["EVAL", script, &keys.len().to_string()], keys, args].concat()[..])
}

/// Three shards, a weft, and a key of each shard.
fn start(mode: Mode, flavor: Flavor) -> (Shards, Weft, [String; 3]) {
    let shards = Shards::start(mode, flavor, 3);
    // The sandbox stops a loop after a number of steps, which take a busy machine seconds.
    let weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 60_000).start();
    let keys = [0, 1, 2].map(|at| shards.key_on(at, "k"));
    (shards, weft, keys)
}

/// Gives `key` the elements `e1` to `e<length>`, by SADD, HSET or ZADD.
fn fill(client: &mut Client, command: &str, key: &str, length: i64) {
    let element = |number| match command {
        "SADD" => format!(" e{number}"),
        "HSET" => format!(" e{number} {number}"),
        _ => format!(" {number} e{number}"),
    };
    client.call(&["DEL", key]);
    client.must_int(&format!("{command} {key}{}", String::from_iter((1..=length).map(element))), length);
}

/// How often `weft` has run `script`.
fn runs(weft: &Weft, script: &str) -> i64 {
    let (all, digest) = (weft.client().call("WEFT SCRIPTS"), sha1_smol::Sha1::from(script).digest().to_string());
    match all.items().unwrap().iter().filter_map(Reply::items).find(|fields| fields[1] == digest.as_str().into()).unwrap()[7] {
        Reply::Integer(runs) => runs,
        _ => panic!("{all:?}"),
    }
}

#[test]
fn contention_costs_a_script_that_finds_its_keys_no_runs() {
    const ORDER: &str = "local id = redis.call('INCR', KEYS[1]) redis.call('HSET', 'order:' .. id, 'state', 'new') return id";
    const CROSSWISE: &str = "return redis.call('INCR', KEYS[1]) - redis.call('INCR', ARGV[1])";
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let wefts = [0, 1].map(|_| Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 20_000).start());
        let keys = &[0, 1].map(|at| shards.key_on(at, "k"));
        std::thread::scope(|scope| {
            for number in 0..8 {
                let mut client = wefts[number / 4].client();
                scope.spawn(move || {
                    for _ in 0..15 {
                        let Reply::Integer(id) = eval(&mut client, ORDER, &["orders"], &[]) else { panic!("an order has failed") };
                        client.must_bulk(&format!("HGET order:{id} state"), "new");
                    }
                    (0..5).for_each(|_| assert_eq!(eval(&mut client, CROSSWISE, &[&keys[number % 2]], &[&keys[1 - number % 2]]), 0.into()));
                });
            }
        });
        wefts[0].client().must_reply(&["MGET", "orders", &keys[0]], Reply::array(["120", "40"]));
        let runs: i64 = wefts.iter().map(|weft| runs(weft, ORDER)).sum();
        assert!(runs <= 3 * 120, "{runs} runs");
    }
}

#[test]
fn no_run_on_missing_data_hangs_a_shard_or_fills_its_memory() {
    let (shards, weft, [a, b, c]) = start(Mode::Static, Flavor::main());
    let mut client = weft.client();
    client.must_int(&["RPUSH", &c, "x"], 1);
    for spin in [
        "while n == 0 do end",
        "while n == 0 do pcall(function() while true do end end) end",
        "loadstring('local n = ... --[[ \" ]] repeat until n > 0')(n)",
        "while redis.call('DBSIZE') < 1 do end",
        "local text = 'x' while n == 0 do text = text .. text end",
        "local text = ('x'):rep(2e5) while n == 0 do redis.sha1hex(text) end",
        "local text = ('x'):rep(1e6) while n == 0 do redis.call('RPUSH', KEYS[1], text) end",
        "local text = string.rep('xx', (1 - n) * 1e9)",
        "local text = string['rep']('xx', (1 - n) * 1e9)",
        "local many = string.rep local text = many('xx', (1 - n) * 1e9)",
        "redis.call('SETBIT', KEYS[1], (1 - n) * 4e9, 1)",
    ] {
        let script = format!("local n = redis.call('LLEN', ARGV[1]) {spin} return n");
        // A script's first call differs from the later ones.
        (0..2).for_each(|_| assert_eq!(eval(&mut client, &script, &[&a, &b], &[&c]), 1.into(), "{spin}"));
    }
    for _ in 0..2 {
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", "return redis.call('SET', KEYS[1], redis.call('LLEN', ARGV[1]))", "2", &a, &b, &c]);
        client.must_queue(&["EVAL", "while redis.call('INCRBY', KEYS[1], 0) == 0 do end for _ = 1, 2e6 do end return 1", "1", &a]);
        client.must_reply("EXEC", Reply::Array(vec![Reply::ok(), 1.into()]));
    }
    super::heavy::must_peak_below(&shards, 64 << 20);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_cursor_passes_between_scripts_and_plain_commands() {
    const PAGE: &str = "return redis.call(ARGV[1], KEYS[1], ARGV[2], 'COUNT', ARGV[3])";
    const MOVE: &str = "local page = redis.call('SSCAN', KEYS[1], ARGV[1], 'COUNT', ARGV[2]) \
        for _, member in ipairs(page[2]) do redis.call('SMOVE', KEYS[1], KEYS[2], member) end return page";
    const MADE: &str = "redis.call('SUNIONSTORE', KEYS[2], KEYS[1]) local page = redis.call('SSCAN', KEYS[2], ARGV[1], 'COUNT', ARGV[2]) \
        redis.call('DEL', KEYS[2]) return page";
    let compact = ["--hash-max-listpack-entries", "4", "--zset-max-listpack-entries", "4"];
    let shards = Shards::mixed(Mode::Static, &[(Flavor::Redis7, &compact), (Flavor::Valkey, &compact)]);
    let (weft, [a, b]) = (Weft::start(&shards), [0, 1].map(|at| shards.key_on(at, "k")));
    let client = &mut weft.client();
    for (length, count) in [(40, "5"), (1500, "300")] {
        let must_find_all = |next: &mut dyn FnMut(&str, usize) -> Reply| {
            let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
            for turn in 0..100 {
                let page = next(&cursor, turn);
                let Some([next, Reply::Array(items)]) = page.items() else { panic!("{page:?}") };
                assert!(items.len() < 1000, "a page of {} elements", items.len());
                found.extend(items.iter().filter_map(Reply::text).filter(|item| item.starts_with('e')));
                cursor = next.text().unwrap();
                if cursor == "0" {
                    break;
                }
            }
            assert_eq!((found.len() as i64, &cursor[..]), (length, "0"));
        };
        for (add, scan) in [("HSET", "HSCAN"), ("ZADD", "ZSCAN"), ("SADD", "SSCAN")] {
            fill(client, add, &a, length);
            must_find_all(&mut |cursor, turn| match turn {
                0 | 2 => client.call(&[scan, &a, cursor, "COUNT", count]),
                4 => {
                    client.must_ok("MULTI");
                    client.must_queue(&[scan, &a, cursor, "COUNT", count]);
                    client.must_queue(&["RENAME", &b, "other"]);
                    client.must_queue(&["EVAL", "return 1", "2", &a, &b]);
                    client.call("EXEC").items().unwrap()[0].clone()
                }
                _ => eval(client, PAGE, &[&a, &b], &[scan, cursor, count]),
            });
        }
        [MADE, MOVE].iter().for_each(|script| must_find_all(&mut |cursor, _| eval(client, script, &[&a, &b], &[cursor, count])));
        client.must_int(&["DEL", &a, &b], 1);
    }
}

/// Each run writes its draw to the servers' log. The first one must count.
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn chance_is_drawn_once() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let shards = Shards::fixed_with(Flavor::Redis8, 3, &["--logfile", log.path().to_str().unwrap()]);
    let (weft, [a, b, c]) = (Weft::start(&shards), [0, 1, 2].map(|at| shards.key_on(at, "k")));
    let client = &mut weft.client();
    client.must_ok(&["MSET", &b, "0", &c, "0"]);
    let draws = [
        ("SADD", "math.random(1e9) .. math.random()"),
        ("SADD", "redis.call('SRANDMEMBER', KEYS[1])"),
        ("SADD", "redis.call('SPOP', KEYS[1])"),
        ("SADD", "redis.setresp(3) or next(redis.call('SPOP', KEYS[1], 1).set)"),
        ("HSET", "redis.call('HRANDFIELD', KEYS[1], -2, 'WITHVALUES')[3]"),
        ("ZADD", "redis.setresp(3) or redis.call('ZRANDMEMBER', KEYS[1], 2, 'WITHSCORES')[2][1]"),
    ];
    for (number, ((add, draw), length)) in draws.iter().flat_map(|draw| [(draw, 100), (draw, 3000)]).enumerate() {
        fill(client, add, &a, length);
        let script = format!(
            "local drawn = {draw} redis.log(redis.LOG_WARNING, 'draw {number}: ' .. drawn) \
             redis.call('INCR', ARGV[1]) redis.call('INCR', ARGV[2]) return drawn"
        );
        let (reply, mark) = (eval(client, &script, &[&a], &[&b, &c]), format!("draw {number}: "));
        let lines = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(Some(reply), lines.lines().find_map(|line| Some(line.split_once(&mark)?.1.into())), "{draw} of {length}");
        if draw.contains("SPOP") {
            client.must_int(&["SCARD", &a], length - 1);
        }
    }
}

#[test]
fn elements_that_the_arguments_name_cost_no_run_each() {
    let (_shards, weft, [a, b, _]) = start(Mode::Static, Flavor::main());
    let numbers = Vec::from_iter((101..=150).map(|number: u32| number.to_string()));
    let (client, json) = (&mut weft.client(), format!("[{}]", numbers.join(",")));
    for (add, read) in [("HSET", "HGET"), ("SADD", "SISMEMBER"), ("ZADD", "ZSCORE")] {
        fill(client, add, &a, 20_000);
        for (list, args) in [("ARGV", Vec::from_iter(numbers.iter().map(String::as_str))), ("cjson.decode(ARGV[1])", vec![&json])] {
            let script = format!(
                "for _, n in ipairs({list}) do if (redis.call('{read}', KEYS[1], 'e' .. n) or 0) == 0 then return 0 end end return 1"
            );
            assert_eq!((eval(client, &script, &[&a, &b], &args), runs(&weft, &script)), (1.into(), 3), "{script}");
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_stream_whose_dump_its_server_refuses_commits_whole() {
    let (_shards, weft, [a, b, _]) = start(Mode::Static, Flavor::Redis8);
    let client = &mut weft.client();
    (1..=3).for_each(|id| client.must_bulk(&format!("XADD {a} {id}-0 f v"), &format!("{id}-0")));
    client.must_int(&["XDEL", &a, "3"], 1);
    assert_eq!(eval(client, "return redis.call('INCRBY', KEYS[2], redis.call('XTRIM', KEYS[1], 'MINID', 3))", &[&a, &b], &[]), 2.into());
    client.must_int(&["XLEN", &a], 0);
    // No undo could bring such a stream back.
    (4..=6).for_each(|id| client.must_bulk(&format!("XADD {a} {id}-0 f v"), &format!("{id}-0")));
    client.must_int(&["XDEL", &a, "6"], 1);
    client.must_int(&["XTRIM", &a, "MINID", "6"], 2);
    assert_eq!(eval(client, "return redis.call('INCRBY', ARGV[1], redis.call('DEL', KEYS[1]))", &[&a], &[&b]), 3.into());
}

#[test]
fn an_intersection_changes_no_source() {
    let (_shards, weft, [a, b, _]) = start(Mode::Static, Flavor::main());
    let client = &mut weft.client();
    fill(client, "ZADD", &a, 2000);
    fill(client, "ZADD", &b, 50);
    client.must_int(&["ZINTERCARD", "2", &a, &b], 50);
    assert_eq!(eval(client, "redis.call('ZDIFF', 2, KEYS[2], KEYS[1]) return redis.call('ZREM', KEYS[2], 'e1')", &[&a, &b], &[]), 1.into());
    client.must_bulk(&["OBJECT", "ENCODING", &b], "listpack");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn legal_lua_stays_legal() {
    let (_shards, weft, [a, b, _]) = start(Mode::Static, Flavor::Valkey);
    let locals = String::from_iter((0..200).map(|number| format!("local name{number} = 1 ")));
    for script in [
        "(function() redis.call('GET', tostring(KEYS[1])) end)() return 1 -- the end",
        &format!("{locals} redis.call('GET', tostring(KEYS[1])) return name1"),
        &format!("{locals} return name1"),
        "local own = {} for name, item in pairs(server) do own[name] = item end own.call('PING') return own.pcall('PING') and 1",
        "return rawget(redis, 'call')('INFO', 'server') and redis.call('LASTSAVE') and select('#', ...) + 1;",
        "return redis.call('COPY', KEYS[1], KEYS[1] .. 'copy', 'DB', 0) + 1",
        "local function rep(text) return text end math.randomseed(1) return redis.call('INFO') and rep(math.random(1))",
    ] {
        [&[&a[..]][..], &[&a, &b], &[&a]]
            .iter()
            .for_each(|keys| assert_eq!(eval(&mut weft.client(), script, keys, &[]), 1.into(), "{script}"));
    }
}

#[test]
fn no_text_travels_twice_and_a_forgotten_one_leaves_no_copy() {
    let (shards, weft, [a, b, c]) = start(Mode::Cluster, Flavor::main());
    // Each worker sends a text once, so all calls stay on one connection.
    let mut client = weft.client();
    let mut call = || eval(&mut client, "return redis.call('INCR', ARGV[1])", &[&a, &b], &[&c]);
    let each = |command| String::from_iter(shards.servers().iter().map(|server| server.client().call(command).text().unwrap()));
    (1..=2).for_each(|count| assert_eq!(call(), count.into()));
    each("SCRIPT FLUSH");
    (3..=4).for_each(|count| assert_eq!(call(), count.into()));
    each("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 9999");
    each("SLOWLOG RESET");
    assert_eq!(call(), 5.into());
    for log in shards.servers().iter().map(|server| server.client().call("SLOWLOG GET -1")) {
        for words in log.items().unwrap().iter().map(|entry| entry.items().unwrap()[3].items().unwrap()) {
            assert!(words[0] != "EVAL".into() || words.iter().filter_map(Reply::text).all(|word| !word.contains("}c:")), "{words:?}");
        }
    }
    eventually(PATIENCE, "no copy is left", || shards.internal_keys().iter().all(|(_, name)| !name.contains("}c:")));
}

/// After one call with two slots in Lua, a node of Valkey 9.1 fails the scripts of all connections.
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_malformed_command_shows_no_node_a_second_slot() {
    let (_shards, weft, [a, b, c]) = start(Mode::Cluster, Flavor::Valkey);
    let mut client = weft.client();
    for (command, error) in [
        (format!("ZUNION 2.0 {a} {b}"), "not an integer"),
        (format!("ZUNIONSTORE {a} +1 {b}"), "not an integer"),
        (format!("GEORADIUS {a} 0 0 1 km COUNT STORE {b}"), "not an integer"),
        (format!("GEORADIUS {a} 0 0 1 STORE {b}"), "ERR"),
    ] {
        for before in [String::new(), format!("EVAL return(redis.call(unpack(ARGV))) 1 {a} ")] {
            let refusal = client.must_err(&format!("{before}{command}"), "ERR");
            assert!(refusal.contains(error), "{before}{command}: {refusal}");
            [&a, &b, &c].iter().for_each(|key| client.must_int(&format!("EVAL return(redis.call('DEL',KEYS[1])) 1 {key}"), 0));
        }
    }
}
