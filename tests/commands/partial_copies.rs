//! Calls on large values over shards: they act as on a plain server, and move only what they touch.

use fastrand::Rng;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, STATE, Server, Shards, Weft, eventually};

/// For each type: a command that adds element `#` to the key K, further commands for it, and calls that a partial copy serves.
///
/// K and L are two keys of that type, S a small one. `E` is an element, `I` an index, `N` a small number, `R` a score or offset, `D` an ID.
const TYPES: [(&str, &str, &str); 6] = [
    (
        "HSET K e# #",
        "",
        "HSET K E N E N;HGET K E;HMGET K E E;HDEL K E E;HINCRBY K E N;HINCRBYFLOAT K E 0.5;HSETNX K E x;HMSET K E x;HLEN K;HEXISTS K E;HSTRLEN K E",
    ),
    (
        "SADD K e#",
        "",
        "SADD K E E;SREM K E E;SCARD K;SISMEMBER K E;SMISMEMBER K E E;SMOVE K L E;SMOVE S K E;SMOVE K S E;SMOVE K K E;SINTERCARD 2 K S;\
         SINTERSTORE S K L S;SDIFFSTORE S S K;ZINTER 2 S K;SINTERSTORE K K S;SPOP K 0",
    ),
    (
        "RPUSH K e#",
        "LPUSH K e3 e1;RPUSH K e1 e2",
        "LPUSH K E E;RPUSH K E;LPUSHX K E;LPOP K;RPOP K N;LLEN K;LINDEX K I;LSET K I E;LRANGE K N N;LRANGE K -N -1;LTRIM K N -2;LTRIM K 0 END;\
         LREM K N E;LREM K -1 E;LINSERT K BEFORE E E;LINSERT K AFTER E E;RPOPLPUSH K L;RPOPLPUSH K K;LMOVE S K LEFT RIGHT;LMOVE K S LEFT LEFT;\
         LMPOP 2 K L RIGHT COUNT 2;LMPOP 2 S K LEFT;LRANGE K END -1",
    ),
    (
        "ZADD K # e#",
        "",
        "ZADD K R E R E;ZADD K GT CH R E;ZINCRBY K N E;ZREM K E E;ZCARD K;ZSCORE K E;ZMSCORE K E E;ZRANK K E;ZREVRANK K E;ZCOUNT K R +inf;\
         ZPOPMIN K;ZPOPMAX K N;ZMPOP 2 K L MAX COUNT 2;ZRANGE K 0 N WITHSCORES;ZREVRANGE K N N;ZRANGE K END -1 REV;ZRANGEBYSCORE K R +inf LIMIT N N;\
         ZRANGE K R -inf BYSCORE REV LIMIT 0 N;ZREVRANGEBYSCORE K N 0;ZREMRANGEBYSCORE K -inf N;ZREMRANGEBYRANK K 0 -END;ZREMRANGEBYRANK K N N;\
         ZINTER 2 K S WEIGHTS 2 3 WITHSCORES;ZDIFF 2 S K;ZINTERSTORE S 3 K L S;ZRANGESTORE S K 0 N;GEOADD K N N E;GEOHASH K E",
    ),
    (
        "XADD K #-0 f #",
        "XGROUP CREATE K g 0;XREADGROUP GROUP g c COUNT 6 STREAMS K >;XDEL K 2-0",
        "XADD K NEW f v;XADD K NOMKSTREAM MAXLEN END NEW f v;XADD K MINID N NEW f v;XTRIM K MAXLEN = END;XTRIM K MINID N;XLEN K;XDEL K D D;\
         XRANGE K D + COUNT N;XREVRANGE K + - COUNT N;XACK K g D D;XREADGROUP GROUP g d COUNT 2 STREAMS K >;XCLAIM K g d 0 D D;\
         XAUTOCLAIM K g e 0 0 COUNT 2 JUSTID;XCLAIM K g c 999999 4-0;XGROUP CREATE K h $;XGROUP DESTROY K h;XTRIM K MAXLEN ~ 99999;\
         XREAD COUNT 2 STREAMS K D;XREADGROUP GROUP g c COUNT 2 STREAMS K 2;XPENDING K g;XGROUP CREATECONSUMER K g c;\
         XCLAIM K g d 0 D RETRYCOUNT 7 FORCE JUSTID;XGROUP DELCONSUMER K g c;XGROUP SETID K g D",
    ),
    (
        "APPEND K twenty-bytes-of-text-#",
        "",
        "APPEND K E;STRLEN K;SETRANGE K R E;GETRANGE K 60 70;BITCOUNT K N 70;SETBIT K BIT 1;SETBIT K BIT 0;GETBIT K BIT;\
         BITFIELD K SET u16 BIT N OVERFLOW SAT INCRBY i8 #70 N GET u32 BIT",
    ),
];

/// Calls for any type. Many need the whole value, or are wrong.
const OTHERS: &str = "EXISTS K L;TYPE K;DEL K;SET K x NX;SET K x;MGET K S;PEXPIREAT K 9999999999999;PERSIST K;PEXPIRETIME K;EXPIRE K 0;\
    PEXPIREAT K 1;RENAME S K;RENAME K L;COPY S K;RENAMENX S K;LRANGE K I I;LTRIM K I I;LPOS K E;ZRANGE K I I;ZREMRANGEBYRANK K I I;\
    ZREVRANGE K I I;SUNIONSTORE S K S;SINTERCARD 2 K L;SDIFFSTORE L K S;BITCOUNT K;GETRANGE K I I;XRANGE K - +;XADD K 1-0 f v;LPOP K x;\
    HGET K __weft:;SREM K __weft:;LPOP K 999;ZADD K nan E;XTRIM K MAXLEN 0;SORT K ALPHA LIMIT 0 2";

const EXPIRING_FIELDS: &str = ";HPEXPIREAT K 9999999999999 FIELDS 2 E E;HPERSIST K FIELDS 1 E;HPEXPIRETIME K FIELDS 1 E;HGETDEL K FIELDS 3 none E E;\
    HSETEX K PXAT 8888888888888 FIELDS 1 E N;HGETEX K FIELDS 1 E;HGETEX K PERSIST FIELDS 2 E E;HPEXPIREAT K 1 FIELDS 1 E";

/// Runs the commands in ARGV after the protocol version, each after the number of its words.
const SCRIPT: &str = "redis.setresp(ARGV[1]) local at, replies = 2, {} while at <= #ARGV do local past = at + ARGV[at] \
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, past)) or 'nil' at = past + 1 end return replies";

/// Three shards with a key each, and a plain server.
struct Bench {
    shards: Shards,
    weft: Weft,
    alone: Server,
    keys: [String; 3],
}

impl Bench {
    fn start(mode: Mode, flavor: Flavor, small_bytes: &str) -> Self {
        let shards = Shards::start(mode, flavor, 3);
        let (weft, keys) = (Weft::setup(&shards).env("WEFT_SMALL_BYTES", small_bytes).start(), [0, 1, 2].map(|at| shards.key_on(at, "k")));
        Self { shards, weft, alone: Server::start(flavor, &[]), keys }
    }

    /// Gives the first two keys `length` elements, and the third one three.
    fn fill(&self, (each, then, _): (&str, &str, &str), length: usize) {
        let word = |word: &str| if word == "K" { "KEYS[1]".to_owned() } else { format!("'{}'", word.replace('#', "'..n..'")) };
        let call = |command: &str| format!("redis.call({})", Vec::from_iter(command.split(' ').map(word)).join(","));
        let then = String::from_iter(then.split_terminator(';').map(call));
        let script = format!("redis.call('DEL', KEYS[1]) for n = 1, ARGV[1] do {} end {then}", call(each));
        for ((server, key), length) in self.shards.servers().iter().zip(&self.keys).zip([length, length, 3]) {
            [server, &self.alone].iter().for_each(|server| server.client().must_nil(&["EVAL", &script, "1", key, &length.to_string()]));
        }
    }

    /// The call of `template` on values of `length`, as the `number`-th. Its elements and indexes lie within `reach` of either end.
    fn draw(&self, template: &str, (length, reach): (i64, i64), number: usize, rng: &mut Rng) -> Vec<String> {
        let first = usize::from(rng.u8(..5) == 0);
        let word = |word: &str| {
            let near = if rng.bool() { rng.i64(0..reach) } else { length + 2 - rng.i64(0..reach) };
            match word {
                "K" => self.keys[first].clone(),
                "L" => self.keys[1 - first].clone(),
                "S" => self.keys[2].clone(),
                "E" => format!("e{near}"),
                "D" => format!("{near}-0"),
                "R" => near.to_string(),
                "I" => (if rng.bool() { near } else { -near }).to_string(),
                "BIT" => (near * 190 + rng.i64(0..200)).to_string(),
                "NEW" => format!("{}-*", 100_000 + number),
                "N" => rng.u8(..5).to_string(),
                "-N" => (-rng.i8(1..5)).to_string(),
                "END" | "-END" => word.replace("END", &(length - rng.i64(0..5)).to_string()),
                _ => word.to_owned(),
            }
        };
        template.split_whitespace().map(word).collect()
    }

    /// The replies to `calls` from a script that speaks `proto`, or without one from a transaction that weft has to compute.
    fn run(&self, client: &mut Client, calls: &[Vec<String>], proto: Option<&str>) -> Reply {
        let [a, b, c] = self.keys.each_ref().map(String::as_str);
        if let Some(proto) = proto {
            let words = calls.iter().flat_map(|call| [vec![call.len().to_string()], call.clone()].concat());
            return client.call(&Vec::from_iter(["EVAL", SCRIPT, "3", a, b, c, proto].map(str::to_owned).into_iter().chain(words))[..]);
        }
        client.must_ok("MULTI");
        calls.iter().for_each(|call| client.must_queue(&call[..]));
        client.must_queue(&["EVAL", "return 1", "2", a, b]);
        client.call("EXEC")
    }

    #[track_caller]
    fn must_have_the_same_data(&self, story: &str) {
        for (server, key) in self.shards.servers().iter().zip(&self.keys) {
            let [ours, theirs] = [server, &self.alone].map(|server| server.client().call(&["EVAL", STATE, "1", key]));
            assert!(ours == theirs, "{key} after {story}:\n{:.3000}\n{:.3000}", format!("{ours:?}"), format!("{theirs:?}"));
        }
    }

    /// About how many bytes the shards have sent during `work`. weft's periodic INFO does not count, because it grows with the time.
    fn sent_during<T>(&self, work: impl FnOnce() -> T) -> (T, u64) {
        let sent = |server: &Server| {
            let info = server.client().call("INFO stats commandstats").text().unwrap();
            let number = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.split(',').next()?.parse::<i64>().ok());
            number("total_net_output_bytes:").unwrap() - INFO_BYTES * number("cmdstat_info:calls=").unwrap_or(0)
        };
        let total = || self.shards.servers().iter().map(sent).sum::<i64>();
        let before = total();
        let result = work();
        (result, u64::try_from(total() - before).unwrap_or(0))
    }

    /// The reply to `script` with all three keys, which must not move a large value.
    #[track_caller]
    fn eval_cheaply(&self, script: &str) -> Reply {
        let [a, b, c] = &self.keys;
        let (reply, sent) = self.sent_during(|| self.weft.client().call(&["EVAL", script, "3", a, b, c]));
        assert!(sent < CHEAP_BYTES, "{sent} bytes for {script}: {reply:?}");
        reply
    }
}

/// The DUMP of so many elements exceeds [`CHEAP_BYTES`].
const LARGE: usize = 60_000;
const CHEAP_BYTES: u64 = 80_000;
/// About the length of a reply to weft's INFO.
const INFO_BYTES: i64 = 5_000;

/// `WEFT_SEED` and `WEFT_ROUNDS` draw other calls, and more.
fn seeds(rounds: u64) -> impl Iterator<Item = u64> {
    let number = |name: &str, default: u64| std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default);
    (number("WEFT_SEED", 0)..).take(number("WEFT_ROUNDS", rounds) as usize)
}

fn random_calls_act_as_on_a_plain_server(mode: Mode, flavor: Flavor, small_bytes: &str) {
    let bench = Bench::start(mode, flavor, small_bytes);
    let mut clients = [Client::connect, Client::connect_resp3].map(|connect| [bench.weft.address(), bench.alone.address()].map(connect));
    for seed in seeds(60) {
        let (mut rng, kind) = (Rng::with_seed(seed * 3 + flavor as u64), TYPES[seed as usize % TYPES.len()]);
        let own = [kind.2, if kind == TYPES[0] && flavor != Flavor::Redis7 { EXPIRING_FIELDS } else { "" }].concat();
        let (length, templates) = ([12, 60, 200][rng.usize(..3)], [&own[..], OTHERS].map(|all| Vec::from_iter(all.split(';'))));
        bench.fill(kind, length as usize);
        for turn in 0..4 {
            let reach = [4, 8, length][rng.usize(..3)];
            let calls = Vec::from_iter((0..rng.usize(1..8)).map(|at| {
                let templates = &templates[usize::from(rng.u8(..8) == 0)];
                bench.draw(templates[rng.usize(..templates.len())], (length, reach), 10 * turn + at, &mut rng)
            }));
            let proto = [Some("2"), Some("3"), None][rng.usize(..3)];
            let story = format!(
                "seed {seed}, turn {turn}, length {length}, {proto:?}: {:?}",
                Vec::from_iter(calls.iter().map(|call| call.join(" ")))
            );
            let [ours, theirs] = clients[rng.usize(..2)].each_mut().map(|client| bench.run(client, &calls, proto));
            assert_eq!(ours, theirs, "{story}");
            bench.must_have_the_same_data(&story);
        }
    }
}

#[test]
fn random_calls_act_as_on_redis_7() {
    random_calls_act_as_on_a_plain_server(Mode::Static, Flavor::main(), "0");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn random_calls_act_as_on_redis_8() {
    random_calls_act_as_on_a_plain_server(Mode::Cluster, Flavor::Redis8, "0");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn random_calls_act_as_on_valkey() {
    random_calls_act_as_on_a_plain_server(Mode::Static, Flavor::Valkey, "0");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn random_calls_on_whole_copies_act_as_on_redis_8() {
    random_calls_act_as_on_a_plain_server(Mode::Static, Flavor::Redis8, "1000000");
}

/// Lua that gives `scan(name, key, count)` the sorted elements of a full scan, with their values.
const SCAN: &str = "local function scan(name, key, count) local cursor, seen, all, width = 0, {}, {}, name == 'SSCAN' and 1 or 2 repeat \
    local page = redis.pcall(name, key, cursor, 'MATCH', '*[^7]', 'COUNT', count) if page.err then return page end cursor = page[1] \
    for at = 1, #page[2], width do seen[page[2][at]] = tonumber(page[2][at + width - 1]) or 0 end until cursor == '0' \
    for element, value in pairs(seen) do all[#all + 1] = element .. '=' .. value + 1 end table.sort(all) return all end";

/// Numbers that servers spell in ways of their own.
const ODD: [&str; 9] = ["math.ceil(-0.4)", "0.1", "1/3", "-2.5", "1e8", "1e15", "1e17", "2^53", "1e-7"];

/// The scripts declare some of their keys, pass numbers as such, and scan.
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn random_scripts_that_find_their_keys_act_as_on_a_plain_server() {
    for (mode, flavor) in [(Mode::Cluster, Flavor::Redis7), (Mode::Static, Flavor::Redis8), (Mode::Static, Flavor::Valkey)] {
        let bench = Bench::start(mode, flavor, "");
        let mut clients = [bench.weft.client(), bench.alone.client()];
        for seed in seeds(24) {
            let (mut rng, kind) = (Rng::with_seed(seed * 3 + flavor as u64), TYPES[seed as usize % TYPES.len()]);
            let (length, templates) = ([12, 140, 1500][rng.usize(..3)], [kind.2, OTHERS].map(|all| Vec::from_iter(all.split(';'))));
            bench.fill(kind, length as usize);
            for turn in 0..3 {
                let calls = Vec::from_iter((0..rng.usize(2..7)).map(|at| {
                    if "HSZ".contains(&kind.0[..1]) && rng.u8(..5) == 0 {
                        return format!("scan('{}SCAN', '{}', {})", &kind.0[..1], bench.keys[rng.usize(..3)], rng.i64(3..length));
                    }
                    let templates = &templates[usize::from(rng.u8(..6) == 0)];
                    let words = bench.draw(templates[rng.usize(..templates.len())], (length, 8), 10 * turn + at, &mut rng);
                    // Such offsets would make huge strings, and SPOP would pick at random.
                    let odd = if words[0].contains("BIT") || ["SETRANGE", "SPOP"].contains(&&words[0][..]) { &ODD[..4] } else { &ODD[..] };
                    let lua = |word: &String| match word.parse::<i64>() {
                        _ if (word.starts_with('e') || word.parse::<u8>().is_ok()) && rng.u8(..5) == 0 => {
                            odd[rng.usize(..odd.len())].to_owned()
                        }
                        Ok(_) => word.clone(),
                        Err(_) => format!("'{word}'"),
                    };
                    format!("redis.pcall({}) or 'nil'", Vec::from_iter(words.iter().map(lua)).join(", "))
                }));
                let (calls, declared) = (calls.join(", "), &bench.keys[..rng.usize(..4)]);
                let request = [&["EVAL".to_owned(), format!("{SCAN} return {{ {calls} }}"), declared.len().to_string()], declared].concat();
                let story = format!("{flavor:?}, seed {seed}, turn {turn}, length {length}, {declared:?}: {calls}");
                let [ours, theirs] = clients.each_mut().map(|client| client.call(&request[..]));
                assert!(ours == theirs, "{story}:\n{:.3000}\n{:.3000}", format!("{ours:?}"), format!("{theirs:?}"));
                bench.must_have_the_same_data(&story);
            }
        }
    }
}

#[test]
fn no_call_with_a_rule_moves_a_large_value_even_after_a_write() {
    let (bench, mut rng) = (Bench::start(Mode::Static, Flavor::main(), ""), Rng::with_seed(1));
    let (mut client, mut plain) = (bench.weft.client(), bench.alone.client());
    for kind in TYPES {
        bench.fill(kind, LARGE);
        let (_, whole) = bench.sent_during(|| bench.shards.servers()[0].client().call(&["DUMP", &bench.keys[0]]));
        assert!(whole > CHEAP_BYTES, "a copy of {whole} bytes would not be noticed");
        let write = kind.2.split(';').next().unwrap();
        for (number, template) in kind.2.split(';').enumerate() {
            for proto in [Some("2"), None] {
                let calls = [write, template].map(|template| bench.draw(template, (LARGE as i64, 8), number, &mut rng));
                let (reply, sent) = bench.sent_during(|| bench.run(&mut client, &calls, proto));
                assert_eq!(reply, bench.run(&mut plain, &calls, proto), "{calls:?}");
                assert!(sent < CHEAP_BYTES, "{sent} bytes for {calls:?}");
            }
        }
    }
}

#[test]
fn a_key_that_a_script_does_not_use_is_only_locked() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    let ([a, b, _], mut client, mut shard) = (&bench.keys, bench.weft.client(), bench.shards.servers()[0].client());
    let call = |which| ["EVAL", "return redis.call('INCR', KEYS[0 + ARGV[1]])", "2", a, b, which];
    client.must_ok(&["SET", a, "7"]);
    client.must_int(&call("2"), 1);
    shard.must_ok("CONFIG RESETSTAT");
    client.must_int(&call("2"), 2);
    let stats = shard.call("INFO commandstats").text().unwrap();
    assert!(["dump", "memory", "pexpiretime"].iter().all(|read| !stats.contains(read)), "{stats}");
    client.must_int(&call("1"), 8);
}

#[test]
fn loops_end_although_a_partial_copy_lacks_their_elements() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(TYPES[2], LARGE);
    let drain = "local last while redis.call('LLEN', KEYS[1]) > 59900 do last = redis.call('LPOP', KEYS[1]) end return last";
    assert_eq!(bench.weft.client().call(&["EVAL", drain, "2", &bench.keys[0], &bench.keys[1]]), "e102".into());
    bench.fill(TYPES[0], LARGE);
    let sum = "local sum = 0 for n = 1, 100 do sum = sum + (redis.call('HGET', KEYS[1], 'e' .. n) or 0) end return sum";
    assert_eq!(bench.eval_cheaply(sum), 5050.into());
    for spin in [
        "while n < 100 do n = n + step end",
        "repeat n = n + step pcall(redis.call, 'PING') until n >= 100",
        "for _ = 100, 1, -step do n = n + 7 end",
        "local function add() n = n + step if n < 100 then return add() end end xpcall(add, function() end)",
    ] {
        assert_eq!(bench.eval_cheaply(&format!("local step, n = redis.call('HGET', KEYS[1], 'e7') or 0, 0 {spin} return n")), 105.into());
    }
    let fails = "local n = redis.call('HLEN', KEYS[1])\nfor _ = 1, 1e6 do n = n + 1 end\nreturn redis.call('LPUSH', KEYS[1], n)";
    assert_eq!(bench.eval_cheaply(fails), bench.alone.client().call(&["EVAL", fails, "1", &bench.keys[0]]));
    let pages = "local page = redis.call('HSCAN', KEYS[2], 0) redis.call('HDEL', KEYS[2], page[2][1]) \
        return redis.call('HDEL', KEYS[2], redis.call('HSCAN', KEYS[2], page[1])[2][1]) + redis.call('HLEN', KEYS[2])";
    assert_eq!(bench.eval_cheaply(pages), (LARGE as i64 - 1).into());
    // Each field names the next one.
    let chain = "local n = 0 while n < 3000 do n = 0 + redis.call('HGET', KEYS[1], 'e' .. n + 1) end return n";
    bench.weft.client().must_int(&["EVAL", chain, "2", &bench.keys[0], &bench.keys[1]], 3000);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn what_depends_on_chance_or_time_commits_as_the_script_saw_it() {
    let bench = Bench::start(Mode::Cluster, Flavor::Redis8, "");
    let ([a, b, _], mut client) = (&bench.keys, bench.weft.client());
    bench.fill(TYPES[1], LARGE);
    let popped = bench.eval_cheaply("local some = redis.call('SPOP', KEYS[1], 3) redis.call('SREM', KEYS[2], unpack(some)) return some");
    for key in [a, b] {
        client.must_int(&["SCARD", key], LARGE as i64 - 3);
        popped.items().unwrap().iter().for_each(|member| client.must_int(&["SISMEMBER", key, &member.text().unwrap()], 0));
    }
    bench.fill(TYPES[3], LARGE);
    let window = "local now = redis.call('TIME') now = now[1] * 1e6 + now[2] redis.call('ZADD', KEYS[1], now, 0.1) \
        return redis.call('ZCOUNT', KEYS[1], 11, now)";
    assert_eq!(bench.eval_cheaply(window), (LARGE as i64 - 9).into());
    assert_eq!(client.call(&["ZRANGE", a, "-1", "-1"]), bench.alone.client().call(&["EVAL", "return {redis.call('ECHO', 0.1)}", "0"]));
    bench.fill(TYPES[4], LARGE);
    let id = bench.eval_cheaply("return redis.call('XADD', KEYS[1], 'MAXLEN', '~', 59850, '*', 'f', 'v')");
    client.must_reply(&["XREVRANGE", a, "+", "-", "COUNT", "1"], Reply::array([Reply::array([id, Reply::array(["f", "v"])])]));
    client.must_int(&["XLEN", a], 59_900);
}

#[test]
fn only_a_write_that_counts_breaks_a_watch() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    let mut watcher = bench.weft.client();
    bench.fill(TYPES[0], LARGE);
    watcher.must_int(&["EXPIRE", &bench.keys[0], "1000"], 1);
    // The first run finds no field, and writes.
    for (field, executed) in [("e5", Reply::Array(Vec::new())), ("new", Reply::NilArray)] {
        watcher.must_ok(&["WATCH", &bench.keys[0]]);
        bench.eval_cheaply(&format!("return redis.call('HGET', KEYS[1], '{field}') or redis.call('HSET', KEYS[1], 'missed', 1)"));
        watcher.must_ok("MULTI");
        watcher.must_reply("EXEC", executed);
    }
}

#[test]
fn a_commit_after_the_expiry_of_a_large_key_leaves_it_whole_or_gone() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    let ([a, b, _], mut client) = (&bench.keys, bench.weft.client());
    for (then, length) in [("", 0), ("redis.call('PERSIST', KEYS[1])", 1001)] {
        bench.fill(TYPES[0], 1000);
        let mut dying = Weft::setup(&bench.shards).env("WEFT_FAILPOINT", "before-commit").start();
        client.must_int(&["PEXPIRE", a, "1500"], 1);
        let (mut doomed, script) = (dying.client(), format!("for n = 1, 2 do redis.call('HSET', KEYS[n], 'new', 1) end {then}"));
        doomed.send(&["EVAL", &script, "2", a, b]);
        dying.process().must_exit();
        eventually(PATIENCE, "the key has expired", || bench.shards.servers()[0].client().call(&["EXISTS", a]) == 0.into());
        client.must_int(&["HLEN", b], 1001);
        client.must_int(&["HLEN", a], length);
    }
}

#[test]
fn a_refused_read_has_the_error_that_a_script_gets() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(TYPES[3], 3000);
    let templates = ["ZRANK K E WITHSCORE", "ZRANK L E WITHSCORE", "ZLEXCOUNT K x y", "HGETALL K", "HTTL K FIELDS 1 E"];
    let calls = templates.map(|template| bench.draw(template, (3000, 8), 0, &mut Rng::with_seed(0)));
    assert_eq!(bench.run(&mut bench.weft.client(), &calls, Some("2")), bench.run(&mut bench.alone.client(), &calls, Some("2")));
}

#[test]
fn without_the_rights_for_a_partial_copy_the_whole_value_serves() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(TYPES[4], 3000);
    bench.shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default -xrange -xgroup -memory"));
    let calls = ["XTRIM K MAXLEN 2990", "XACK K g 1-0"].map(|template| bench.draw(template, (3000, 8), 0, &mut Rng::with_seed(0)));
    assert_eq!(bench.run(&mut bench.weft.client(), &calls, Some("2")), bench.run(&mut bench.alone.client(), &calls, Some("2")));
    bench.must_have_the_same_data("a trim");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_field_that_expires_during_the_call_does_not_stay() {
    let bench = Bench::start(Mode::Static, Flavor::Redis8, "");
    bench.fill(TYPES[0], 2000);
    for number in 1..=40 {
        bench.eval_cheaply(&format!("return redis.call('HPEXPIRE', KEYS[1], 1, 'FIELDS', 1, 'e{number}')"));
        assert_ne!(bench.weft.client().call(&format!("HPTTL {} FIELDS 1 e{number}", bench.keys[0])), Reply::array([-1]));
    }
    bench.eval_cheaply("redis.setresp(3) redis.call('HGETDEL', KEYS[1], 'FIELDS', 2, 'none', 'e99')");
    bench.weft.client().must_nil(&["HGET", &bench.keys[0], "e99"]);
}

#[test]
fn a_rough_trim_keeps_to_its_limit_and_to_the_nodes_of_large_entries() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(("XADD K #-0 f #", "", ""), LARGE);
    assert_eq!(bench.eval_cheaply("return redis.call('XTRIM', KEYS[1], 'MINID', '~', 59000, 'LIMIT', 100)"), 100.into());
    bench.fill((&format!("XADD K #-0 f {}", "v".repeat(5000)), "", ""), 90);
    assert_eq!(bench.eval_cheaply("return redis.call('XTRIM', KEYS[1], 'MAXLEN', '~', 88)"), 2.into());
}

#[test]
fn a_full_shard_takes_a_script_whose_first_write_frees_memory() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(TYPES[2], 5000);
    bench.shards.servers()[0].client().must_ok("CONFIG SET maxmemory 1");
    assert_eq!(bench.eval_cheaply("redis.call('LPOP', KEYS[1], 5) return redis.call('LPUSH', KEYS[1], 'a')"), 5000.into());
    let refused = bench.eval_cheaply("redis.call('LLEN', KEYS[1]) return redis.call('LPUSH', KEYS[1], 'a')");
    assert!(matches!(&refused, Reply::Error(text) if text.starts_with("OOM")), "{refused:?}");
    bench.weft.client().must_int(&["LLEN", &bench.keys[0]], 5000);
}

#[test]
fn an_endless_script_that_only_reads_can_be_killed() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG SET busy-reply-threshold 50"));
    for length in [3, 2000] {
        bench.fill(TYPES[0], length);
        let (mut client, script) = (bench.weft.client(), format!("redis.call('HGET', KEYS[1], 'e{length}') while true do end"));
        client.send(&["EVAL", &script, "2", &bench.keys[0], &bench.keys[1]]);
        let kills = |server: &Server| server.client().call("SCRIPT KILL") == Reply::ok();
        eventually(PATIENCE, "a shard kills the script", || bench.shards.servers().iter().any(kills));
        assert!(matches!(client.receive(), Reply::Error(text) if text.contains("killed")));
    }
}

#[test]
fn an_intersection_with_a_small_set_runs_once() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(TYPES[1], 2000);
    bench.weft.client().must_int(&["SINTERCARD", "2", &bench.keys[0], &bench.keys[2]], 3);
    let stats = String::from_iter(bench.shards.servers().iter().map(|server| server.client().call("INFO commandstats").text().unwrap()));
    assert_eq!([stats.matches("sintercard:").count(), stats.matches("sintercard:calls=1,").count()], [1, 1], "{stats}");
}

/// In Redis 7.0, MEMORY USAGE of a hash table that is growing takes time in proportion to its length.
#[test]
fn a_long_hash_or_set_is_neither_measured_nor_copied() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    for (kind, read) in [(TYPES[0], "HEXISTS"), (TYPES[1], "SISMEMBER")] {
        bench.fill(kind, 10_000);
        let script = format!("return redis.call('{read}', KEYS[1], 'e7') + redis.call('{read}', KEYS[2], 'e9')");
        bench.weft.client().must_int(&["EVAL_RO", &script, "2", &bench.keys[0], &bench.keys[1]], 2);
    }
    for server in bench.shards.servers() {
        assert_eq!(server.calls("dump"), 0);
        // Later versions measure in constant time.
        assert!(Flavor::main() != Flavor::Redis7 || server.calls("memory|usage") == 0);
    }
}

/// Without those members, no count would be above 0. With them, each is 0 less than once in a billion runs.
#[test]
fn a_pick_may_be_a_member_that_the_call_has_added_or_picked() {
    let bench = Bench::start(Mode::Static, Flavor::main(), "");
    bench.fill(TYPES[1], 1500);
    let script = "local new, seen, again, own = {}, {}, 0, 0 for n = 1, 300 do new[n] = 'new' .. n end \
        for _, member in ipairs(redis.call('SRANDMEMBER', KEYS[1], 200)) do seen[member] = 1 end \
        for _, member in ipairs(redis.call('SRANDMEMBER', KEYS[1], 200)) do again = again + (seen[member] or 0) end \
        redis.call('SADD', KEYS[2], unpack(new)) \
        for _, member in ipairs(redis.call('SPOP', KEYS[2], 200)) do own = own + (member:find('new') or 0) end return {again, own}";
    let reply = bench.weft.client().call(&["EVAL", script, "2", &bench.keys[0], &bench.keys[1]]);
    assert!(matches!(reply.items(), Some([Reply::Integer(1..100), Reply::Integer(1..100)])), "{reply:?}");
    bench.weft.client().must_int(&["SCARD", &bench.keys[1]], 1600);
}
