//! Scripts do all of their work or none, on whatever shard they find their keys. They see all keys except weft's internal ones.

use std::collections::BTreeSet;

use super::{Reply, eval, must_refuse};
use crate::support::{Client, Flavor, Mode, PATIENCE, Shards, Weft, eventually};

/// Writes of a script to small values, and to large ones, which servers encode differently.
const WRITES: &str = "SET s w; SET s w KEEPTTL; SET S 1; APPEND S z; INCR n; GETDEL s; SETRANGE S 3 abc; SETBIT s 5 1; EXPIRE s 5; PERSIST s; \
    EXPIRE H 5; PERSIST H; EXPIRE Z -1; PEXPIREAT s 1; DEL s h H m M z Z l L x X; UNLINK L; HSET h a 9 c 3; HSET H f1 z new 1; HDEL H f1 f2 no; \
    HINCRBY H f3 5; HINCRBY h q 5; HSETNX H f1 1; SADD M m1 new; SREM M m1 m2 no; SPOP M 5; SMOVE M m m5; SADD new 1; ZADD Z 5 m1 7 new; \
    ZADD Z NX CH 5 m1 7 new; ZADD Z INCR 5 m1; ZINCRBY Z 2 m3; ZREM Z m1 no m2; ZPOPMIN Z; ZPOPMAX Z 3; ZREMRANGEBYRANK Z -5 -1; \
    ZREMRANGEBYSCORE Z (5 20; ZREMRANGEBYLEX z - +; ZUNIONSTORE Z 2 z Z; LPUSH L a b c; RPUSH L a b; LPOP L 5; RPOP L 4; RPOP L; LSET L 5 q; \
    LTRIM L 5 -7; LTRIM L 5 3; LTRIM L -10 -1; LREM L 0 e3; LREM L 2 e3; LREM L -3 e3; LREM L 0 e0; LREM L 0 e49; LINSERT L BEFORE e4 q; \
    RPOPLPUSH L l; RPOPLPUSH l L; RPOPLPUSH L L; LMOVE L l LEFT LEFT; LMOVE L new RIGHT LEFT; XADD X * b 1; XADD X MAXLEN ~ 100 * b 1; \
    XADD X MAXLEN 10 * b 1; XADD X NOMKSTREAM MAXLEN 1000 * b 1; XADD x * c 1; XDEL X 5-1 30-1; XTRIM X MAXLEN 5; XACK x g 1-1; \
    XGROUP CREATE X g 0; RENAME L l; COPY Z z REPLACE; SORT L ALPHA STORE new; GETEX s PERSIST; BITOP NOT n S; MSET s 1 n 2 new 3; LPUSH s 1; \
    HSET L a 1; ZADD L 1 a; SADD H a";

/// Creates these values; `{K}` is a hash tag.
const VALUES: &str = "
    local function fill(command, key, first, last, item)
        for i = first, last do redis.call(command, KEYS[1] .. key, unpack(item(i))) end
    end
    redis.call('SET', KEYS[1] .. 's', 'v', 'EX', 1000) redis.call('INCRBY', KEYS[1] .. 'n', 5)
    redis.call('SET', KEYS[1] .. 'S', string.rep('x', 5000))
    for small, large in pairs({ h = 'H', m = 'M', z = 'Z', l = 'L', x = 'X' }) do
        local command = ({ h = 'HSET', m = 'SADD', z = 'ZADD', l = 'RPUSH', x = 'XADD' })[small]
        local function item(i)
            return ({ h = { 'f' .. i, i }, m = { 'm' .. i }, z = { i, 'm' .. i }, l = { 'e' .. i % 50 }, x = { i .. '-1', 'a', i } })[small]
        end
        fill(command, small, 1, 2, item) fill(command, large, 1, small == 'l' and 4000 or 600, item)
    end
    redis.call('EXPIRE', KEYS[1] .. 'H', 5000)
    redis.call('XGROUP', 'CREATE', KEYS[1] .. 'x', 'g', 0) redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', KEYS[1] .. 'x', '>')";

/// Returns the complete state of these keys.
const STATE: &str = "
    local state = {}
    for _, key in ipairs(ARGV) do
        key = KEYS[1] .. key
        local kind = redis.call('TYPE', key).ok
        local value = kind == 'string' and redis.call('GET', key) or kind == 'hash' and redis.call('HGETALL', key) or kind == 'set'
            and redis.call('SMEMBERS', key) or kind == 'zset' and redis.call('ZRANGE', key, 0, -1, 'WITHSCORES') or kind == 'list'
            and redis.call('LRANGE', key, 0, -1) or kind == 'stream' and { redis.call('XRANGE', key, '-', '+'), redis.call('XINFO', 'GROUPS', key) } or 'none'
        if kind == 'hash' then
            local pairs = {}
            for i = 1, #value, 2 do pairs[#pairs + 1] = value[i] .. '=' .. value[i + 1] end
            value = pairs
        end
        if kind == 'hash' or kind == 'set' then table.sort(value) end
        state[#state + 1] = { key, kind, value, redis.call('PEXPIRETIME', key), redis.call('OBJECT', 'ENCODING', key) }
    end
    return state";

const NAMES: [&str; 14] = ["s", "n", "S", "h", "H", "m", "M", "z", "Z", "l", "L", "x", "X", "new"];

#[test]
fn what_a_script_has_written_is_taken_back_if_it_may_not_go_on() {
    for flavor in Flavor::usual() {
        let shards = Shards::fixed(flavor, 2);
        let weft = Weft::setup(&shards).set("transactions.undeclared_keys_max", 0).start();
        let mut client = weft.client();
        let tag = "{k}";
        let foreign = (0..).map(|number| format!("foreign{number}")).find(|key| shards.shard_of(key) != shards.shard_of(tag)).unwrap();
        eval(&mut client, VALUES, &[tag], &[]);
        let before = eval(&mut client, STATE, &[tag], &NAMES);
        assert_eq!(before.items().unwrap().len(), NAMES.len());
        let lines: Vec<&str> = WRITES.split(';').map(str::trim).collect();
        // Each write alone, then several in one script.
        let alone = lines.iter().map(|line| vec![*line]);
        let together = (0..lines.len()).step_by(4).map(|at| [1, 7, 5, 3].map(|step| lines[(at * step + step) % lines.len()]).to_vec());
        for writes in alone.chain(together) {
            let name = |word: &str| if NAMES.contains(&word) { format!("{tag}{word}") } else { word.to_owned() };
            let call = |line: &&str| format!("redis.pcall('{}')", line.split(' ').map(name).collect::<Vec<_>>().join("','"));
            let script = format!("{} return redis.call('GET', '{foreign}')", writes.iter().map(call).collect::<Vec<_>>().join(" "));
            must_refuse(&eval(&mut client, &script, &[tag], &[]), "CROSSSLOT a script cannot use");
            assert!(eval(&mut client, STATE, &[tag], &NAMES) == before, "{writes:?}");
        }
        assert_eq!(shards.internal_keys(), []);
    }
}

#[test]
fn a_script_does_all_of_its_work_with_keys_anywhere() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for number in 0..12 {
            let key = format!("thing:{number}");
            let script = "redis.call('SET', KEYS[1], 'v') redis.call('SADD', 'index', KEYS[1]) return redis.call('SCARD', 'index')";
            assert_eq!(eval(&mut client, script, &[&key], &[]), Reply::Integer(number + 1));
            client.must_bulk(&format!("GET {key}"), "v");
        }
        for number in 0..300 {
            client.must_ok(&format!("SET page:{number} 1"));
            client.must_int(&format!("SADD tag {number}"), 1);
        }
        let untag = "for _, name in ipairs(redis.call('SMEMBERS', KEYS[1])) do redis.call('DEL', ARGV[1] .. name) end return redis.call('DEL', KEYS[1])";
        assert_eq!(eval(&mut client, untag, &["tag"], &["page:"]), Reply::Integer(1));
        assert!(shards.client_keys().iter().all(|(_, name)| !name.starts_with("page:")));
        // A script that searches for a key finds it, although the first run took it for absent.
        client.must_ok("SET slot:9 1");
        let search = "local i = 0 repeat i = i + 1 until redis.call('EXISTS', 'slot:' .. i) == 1 return i";
        assert_eq!(eval(&mut client, search, &[], &[]), Reply::Integer(9));
    }
}

/// The messages that `listener` receives before the final `end`.
fn heard(listener: &mut Client, publisher: &mut Client) -> Vec<String> {
    publisher.call("PUBLISH news end");
    let message = |reply: Reply| reply.items().and_then(|items| items[2].text()).unwrap();
    std::iter::repeat_with(|| message(listener.receive())).take_while(|text| text != "end").collect()
}

#[test]
fn what_a_script_publishes_is_heard_once_when_it_has_happened() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let wefts = [Weft::start(&shards), Weft::start(&shards)];
        let [mut client, mut listener] = wefts.each_ref().map(Weft::client);
        listener.call("SUBSCRIBE news");
        let [x, y, z] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        for key in [&x, &y, &z] {
            let script = "redis.call('INCR', KEYS[1]) return redis.call('PUBLISH', 'news', KEYS[1])";
            assert_eq!(eval(&mut client, script, &[key], &[]), Reply::Integer(1));
            // The script runs a second time for the undeclared key; it publishes only once.
            let late = "redis.call('PUBLISH', 'news', 'late') redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])";
            eval(&mut client, late, &[key], &[&x]);
            assert_eq!(heard(&mut listener, &mut client), [key.as_str(), "late"]);
        }
        eval(&mut client, "return redis.call('PUBLISH', 'news', #KEYS)", &[&x, &y], &[]);
        eval(&mut client, "return redis.call('publish', 'news', 'none')", &[], &[]);
        client.must_ok("MULTI");
        for key in [&x, &y, &x] {
            client.must_queue(&["EVAL", "return redis.call('PUBLISH', 'news', 'in')", "1", key]);
        }
        client.must_reply("EXEC", Reply::array([1, 1, 1]));
        assert_eq!(heard(&mut listener, &mut client), ["2", "none", "in", "in", "in"]);
        must_refuse(&eval(&mut client, "redis.call('PUBLISH', 'news', 1) return redis.call('FLUSHALL')", &[&x], &[]), "CROSSSLOT");
        assert_eq!(heard(&mut listener, &mut client), [""; 0]);
        eventually(PATIENCE, "nothing is left", || shards.internal_keys().is_empty());
    }
}

#[test]
fn a_script_sees_the_keys_of_all_shards_as_it_leaves_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        (0..30).for_each(|number| client.must_ok(&format!("SET post_{number} 1")));
        client.must_int("SADD other 1", 1);
        for keys in [&["post_1"][..], &["post_1", "post_2"], &[]] {
            let count = |client: &mut Client, script: &str| eval(client, script, keys, &["post_*"]);
            assert_eq!(count(&mut client, "return #redis.call('KEYS', ARGV[1])"), Reply::Integer(30));
            assert_eq!(count(&mut client, "return #redis.call('SCAN', 0, 'COUNT', 50, 'MATCH', ARGV[1])[2]"), Reply::Integer(30));
            assert_eq!(count(&mut client, "return redis.call('SCAN', 0, 'TYPE', 'set')[2]"), Reply::array(["other"]));
            assert_eq!(count(&mut client, "return redis.call('DBSIZE')"), Reply::Integer(31));
            let known = "return redis.call('EXISTS', redis.call('RANDOMKEY'))";
            assert_eq!(count(&mut client, known), Reply::Integer(1));
            let changed = "redis.call('DEL', 'post_1') redis.call('SET', 'post_new', 1) redis.call('SET', 'post_newer', 1)
                local seen = { #redis.call('KEYS', ARGV[1]), redis.call('DBSIZE') }
                redis.call('DEL', 'post_new', 'post_newer') redis.call('SET', 'post_1', 1) return seen";
            assert_eq!(count(&mut client, changed), Reply::array([31, 32]));
            assert_eq!(count(&mut client, "redis.call('SELECT', 0) return redis.call('GET', 'post_2')"), "1".into());
        }
        let clean = "for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('DEL', key) end return redis.call('DBSIZE')";
        assert_eq!(eval(&mut client, clean, &[], &[]), Reply::Integer(0));
        assert_eq!(shards.client_keys(), []);
    }
}

#[test]
fn a_script_lists_the_keys_as_the_earlier_commands_of_its_transaction_have_left_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for (before, strings, hashes) in [
            (&["DEL job1"][..], "job2 job3", ""),
            (&["GET job1"][..], "job1 job2 job3", ""),
            (&["RENAME job1 job4"][..], "job2 job3 job4", ""),
            (&["DEL job1", "HSET job1 f v"][..], "job2 job3", "job1"),
            (&["EVAL return(redis.call('DEL','job2')) 0"][..], "job1 job3", ""),
            (&["EVAL return(redis.call('SET','job'..4,1)) 0"][..], "job1 job2 job3 job4", ""),
            (&["EVAL return(redis.call('TTL',KEYS[1])) 1 job2"][..], "job1 job2 job3", ""),
        ] {
            client.call("DEL job1 job4");
            client.must_ok("MSET job1 1 job2 1 job3 1");
            client.must_ok("MULTI");
            before.iter().for_each(|command| client.must_queue(*command));
            for list in
                ["'KEYS', 'job*')", "'SCAN', 0, 'COUNT', 99)[2]", "'SCAN', 0, 'TYPE', 'string')[2]", "'SCAN', 0, 'TYPE', 'hash')[2]"]
            {
                let script = format!("local names = redis.call({list} table.sort(names) return table.concat(names, ' ')");
                client.must_queue(&["EVAL", &script, "0"]);
            }
            let all = format!("{hashes} {strings}");
            let expected = [all.trim(), all.trim(), strings, hashes].map(Reply::from);
            assert_eq!(client.call("EXEC").items().unwrap()[before.len()..], expected, "{before:?}");
        }
    }
}

#[test]
fn a_script_finds_its_new_keys_by_the_same_patterns_as_at_a_server() {
    let script = "for at = 2, #ARGV do redis.call('SET', ARGV[at], 1) end
        local listed, scanned = redis.call('KEYS', ARGV[1]), redis.call('SCAN', 0, 'MATCH', ARGV[1], 'COUNT', 1000)[2]
        redis.call('DEL', unpack(ARGV, 2)) table.sort(listed) table.sort(scanned) return { listed, scanned }";
    let names = ["a", "b", "ab", "abb", "abab", "a*", "a]", "a-", "a\\", "a%", "a\0b", "^", "é"];
    let patterns = r"* a a* *b *ab a*b* ? ?? a?b [ab] [^a] [b-a]* a[\]] a[*-] a\* a\ a[ [a a[] a% a. [\^] é **b*";
    let (shards, plain) = (Shards::fixed(Flavor::main(), 2), Shards::fixed(Flavor::main(), 1));
    let weft = Weft::start(&shards);
    let mut clients = [weft.client(), plain.servers()[0].client()];
    for pattern in patterns.split(' ') {
        let args = [&[pattern][..], &names].concat();
        let [ours, theirs] = clients.each_mut().map(|client| eval(client, script, &[], &args));
        assert_eq!(ours, theirs, "{pattern}");
    }
}

#[test]
fn a_script_that_one_proxy_has_loaded_is_known_to_all() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let mut one = Weft::start(&shards);
        let mut client = one.client();
        let loaded = client.call(&["SCRIPT", "LOAD", "local key = tostring(KEYS[1]) return redis.call('INCR', key)"]).text().unwrap();
        (0..1_100).for_each(|number| assert_eq!(eval(&mut client, &format!("return {number}"), &[], &[]), Reply::Integer(number)));
        client.must_int(&format!("EVALSHA {loaded} 1 n"), 1);
        client.must_ok("FLUSHALL");
        one.terminate();
        let late = Weft::start(&shards);
        let mut client = late.client();
        client.must_reply(&format!("SCRIPT EXISTS {loaded} {}", "0".repeat(40)), Reply::array([1, 0]));
        client.must_int(&format!("EVALSHA {loaded} 1 n"), 1);
        client.must_ok("MULTI");
        client.must_queue(&format!("EVALSHA {loaded} 1 n"));
        client.must_reply("EXEC", Reply::array([2]));
    }
}

#[test]
fn no_script_sees_or_changes_keys_of_wefts_own() {
    for count in [1, 2] {
        let shards = Shards::fixed(Flavor::main(), count);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        client.must_int("RPUSH {l}list __weft:x: a", 2);
        shards.lock("{l}held", "somebody", u64::MAX >> 20);
        let kept = || shards.internal_keys().into_iter().collect::<BTreeSet<_>>();
        let before = kept();
        assert!(!before.is_empty());
        for (script, expected) in [
            ("return redis.call('KEYS', '*')", Reply::array(["{l}list"])),
            ("return redis.call('KEYS', '*{l}*')", Reply::array(["{l}list"])),
            ("return redis.call('SCAN', 0, 'COUNT', 1000)[2]", Reply::array(["{l}list"])),
            ("return redis.call('KE' .. 'YS', '*')", Reply::array(["{l}list"])),
            ("local ask = redis.call return ask(ARGV[1], '*')", Reply::array(["{l}list"])),
            ("return redis.call('DBSIZE')", Reply::Integer(1)),
            ("return redis.call('RANDOMKEY')", "{l}list".into()),
            ("for _, key in ipairs(redis.call(ARGV[1], '*')) do redis.call('RENAME', key, key) end return 1", Reply::Integer(1)),
        ] {
            assert_eq!(eval(&mut client, script, &["{l}list"], &["KEYS"]), expected, "{script}");
        }
        for script in ["return redis.call('GET', ARGV[1])", "return redis.call('SORT', KEYS[1], 'BY', 'nosort', 'GET', '*{l}held')"] {
            assert!(matches!(eval(&mut client, script, &["{l}list"], &["__weft:x:{l}held"]), Reply::Error(_)), "{script}");
        }
        assert_eq!(kept(), before);
    }
}

#[test]
fn a_script_may_have_keys_in_any_number_of_slots() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let keys: Vec<String> = (0..2_000).map(|number| format!("k{number}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let sum = "local n = 0 for _, key in ipairs(KEYS) do n = n + (redis.call('GET', key) or 0) end return n";
    assert_eq!(
        eval(&mut client, "for i, key in ipairs(KEYS) do redis.call('SET', key, i) end return #KEYS", &keys, &[]),
        Reply::Integer(2_000)
    );
    assert_eq!(eval(&mut client, sum, &keys, &[]), Reply::Integer(2_001_000));
    let read = [&["EVAL_RO", sum, "2000"], &keys[..]].concat();
    client.must_reply(read.as_slice(), Reply::Integer(2_001_000));
    eventually(PATIENCE, "the records are forgotten", || shards.internal_keys().is_empty());
}

#[test]
fn a_script_finds_its_keys_inside_of_a_transaction() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let [x, y] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        for number in 1..4 {
            client.must_ok("MULTI");
            client.must_queue(&format!("APPEND {x} a"));
            client.must_queue(&["EVAL", "redis.call('INCR', ARGV[1]) return redis.call('APPEND', KEYS[1], 'b')", "1", &x, &y]);
            client.must_reply("EXEC", Reply::array([2 * number - 1, 2 * number]));
            client.must_bulk(&format!("GET {y}"), &number.to_string());
        }
    }
}
