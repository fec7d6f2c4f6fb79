//! What the analysis proves, and what it must not. `tests/txn/affinity/proofs.rs` compares it with real runs.

use super::*;

/// The names that `source` may use beside the KEYS `k1 k2`, with the ARGV `a1 a2`. An asterisk follows a prefix.
fn names(source: &str) -> Option<String> {
    let names = Analysis::of(source.as_bytes()).names(&[b"k1", b"k2"], &[b"a1", b"a2"]).ok()?;
    let shown = names.iter().map(|name| format!("{}{}", name.text.escape_ascii(), if name.is_prefix { "*" } else { "" }));
    Some(Vec::from_iter(shown).join(" "))
}

#[test]
fn a_script_that_uses_only_its_keys_is_proven() {
    for source in [
        "",
        "#!lua flags=no-writes\nreturn redis.call('get', KEYS[1])",
        "local key, most = KEYS[1], tonumber(ARGV[1]) return server.call([[INCR]], key) <= most",
        "for _, key in ipairs(KEYS) do redis.call('DEL', key, KEYS[#KEYS]) end -- redis.call(x)",
        "local r = redis local run = r['pcall'] run(ARGV[1] and 'DEL' or 'UNLINK', unpack(KEYS))",
        "redis.call('MSET', KEYS[1], 'v', KEYS[2], 'w') redis.call('HSET', KEYS[1], unpack(ARGV))",
        "redis.call('ZUNIONSTORE', KEYS[1], 1, KEYS[2], 'WEIGHTS', 2)",
        "local function key(at) return KEYS[at] end redis.call('GET', key(1)) return { KEYS = redis.call'TIME', load = 1e-3 }",
        "local key = KEYS[1] do local key = 'other' end redis.call('GET', key)",
        // These must get the server's own errors.
        "redis = function() return 1 end",
        "redis.call = function() return 1 end",
        "_G = {}",
        "setmetatable(_G, {})",
        "local g = getmetatable(_G) g.__index = {}",
    ] {
        assert!(Analysis::of(source.as_bytes()).uses_only_keys(), "{source}");
    }
}

#[test]
fn other_names_are_told_in_terms_of_the_call() {
    for (source, expected) in [
        ("redis.call('GET', 'job:{' .. ARGV[2] .. '}')", "job:{a2}"),
        ("redis.call('DEL', KEYS[1], unpack(ARGV))", "a1 a2"),
        ("redis.call('GET', KEYS[2] or 'other') redis.call('GET', ARGV[3])", "other"),
        ("local id = redis.call('INCR', KEYS[1]) redis.call('HSET', ARGV[2] .. id, 'a', 'b')", "a2*"),
        ("for at = 1, #KEYS do redis.call('GET', KEYS[at] .. ':' .. at) end", "k1:* k2:*"),
        ("local function get(_, key) return redis.call('GET', key) end get(1, KEYS[1]) get(2, ARGV[1])", "a1"),
        ("local key = KEYS[1] while redis.call('GET', key) do key = key .. 'x' end", "k1x k1xx k1xxx k1xxx*"),
        ("local job, key = {}, KEYS[1] job.id, job.queue, key = ARGV[1], KEYS[1], 'last' redis.call('GET', key)", "last"),
        ("-- counts\rredis.call('GET', 'a') --[=[ ]] ]=] redis.call('GET', 'b') --[= \nredis.call('GET', 'c')", "a b c"),
        ("local key = KEYS[1] repeat local key = 'inner' until redis.call('GET', key)", "inner"),
        ("local key = 'outer' local key = key redis.call('GET', key)", "outer"),
    ] {
        assert_eq!(names(source).as_deref(), Some(expected), "{source}");
    }
}

#[test]
fn a_key_is_certain_only_if_every_path_uses_it() {
    for (source, expected) in [
        ("redis.call('GET', 'a') local key = 'n:' .. ARGV[1] return redis.call('MSET', key, 1, ARGV[2], 2)", "a n:a1 a2"),
        ("if redis.call('GET', 'a') then redis.call('DEL', 'b') elseif redis.call('GET', 'c') then end redis.call('DEL', 'd')", "a d"),
        ("if ARGV[1] then redis.call('GET', 'a') else redis.call('DEL', 'b') end redis.call('DEL', 'a')", "a"),
        ("if not redis.call('GET', 'a') then return 0 end redis.call('DEL', 'b')", "a"),
        ("local old = redis.call('GET', 'a') assert(old) redis.call('DEL', 'b')", "a"),
        ("local function check() error('no') end pcall(check) redis.call('DEL', 'a')", ""),
        ("local function get() return redis.call('GET', 'a') end redis.call('DEL', 'b')", "b"),
        ("return (redis.call('GET', 'a') or redis.call('GET', 'b')) .. redis.call('GET', 'c')", "a c"),
        ("for _ = 1, redis.call('LLEN', 'a') do redis.call('LPOP', 'b') end while false do redis.call('DEL', 'c') end", "a"),
        ("redis.call('GET', ARGV[1] == 'x' and 'a' or 'b') redis.call('GET', ARGV[#ARGV]) redis.call('DEL', unpack(ARGV, 2))", ""),
        ("redis.call(ARGV[1] == 'x' and 'DEL' or 'SET', 'a', 'b')", ""),
        ("redis.call('ZUNIONSTORE', 'a', ARGV[1], 'b', 'WEIGHTS', ARGV[2])", "a"),
    ] {
        let names = Analysis::of(source.as_bytes()).names(&[], &[b"a1", b"a2"]);
        assert!(names.is_ok(), "{source}");
        let certain = names.iter().flatten().filter(|name| name.is_certain).map(|name| name.text.escape_ascii().to_string());
        assert_eq!(Vec::from_iter(certain).join(" "), expected, "{source}");
    }
}

#[test]
fn what_cannot_be_followed_is_unproven() {
    for source in [
        "redis.call('GET', redis.call('GET', KEYS[1]))",
        "redis.call('GET', KEYS[1]:sub(2))",
        "redis.call('GET', 'a\\98')",
        "redis.call(ARGV[1], KEYS[1])",
        "redis.call('KEYS', '*')",
        "redis.call('SORT', KEYS[1], 'BY', 'w*')",
        "redis.call('nonsense', KEYS[1])",
        "pcall(redis.call, 'GET', ARGV[1])",
        "_G.redis.call('GET', 'k')",
        "loadstring(ARGV[1])()",
        "for _, run in pairs(redis) do run('GET', 'k') end",
        "local x KEYS[1], x = 'other', 1 redis.call('GET', KEYS[1])",
        "local other = KEYS other[1] = 'x' redis.call('GET', KEYS[1])",
        "table.insert(KEYS, 'other') redis.call('GET', KEYS[2])",
        "local KEYS = { 'other' } redis.call('GET', KEYS[1])",
        "local function get(key) redis.call('GET', key) end get(KEYS[1]) pcall(get, 'other')",
        "local arg = KEYS local function get(...) redis.call('GET', arg[1]) end get('other')",
        "redis.call('GET', KEYS[1] .. setmetatable({}, { __concat = function() return 'other' end }))",
        "redis.call('GET', KEYS[1]",
    ] {
        assert_eq!(names(source), None, "{source}");
    }
}

#[test]
fn the_commands_tell_whether_a_script_may_read_or_look_around() {
    for (source, may_read, may_look_around) in [
        ("redis.log(redis.LOG_NOTICE, 'keys') redis.call('set', tostring(1), 1) return type(redis.call)", false, false),
        ("local call = redis.call call('HKEYS', ARGV[1]) table.sort(KEYS)", true, false),
        ("redis.call('object', 'encoding', KEYS[1])", true, false),
        ("local call = redis.call call('nonsense')", true, false),
        ("redis.pcall('scan', 0)", true, true),
        ("redis.call('KE' .. 'YS', '*')", true, true),
        ("redis.call(unpack(ARGV))", true, true),
        ("_G['red' .. 'is'].call('set', KEYS[1], 1)", true, true),
    ] {
        let analysis = Analysis::of(source.as_bytes());
        assert_eq!((analysis.may_read(), analysis.may_look_around(None)), (may_read, may_look_around), "{source}");
    }
}

#[test]
fn a_shard_is_asked_about_what_is_called_and_not_known() {
    let asked = |source: &str| Vec::from_iter(Analysis::of(source.as_bytes()).questions().iter().map(|question| question.arg(2).to_vec()));
    assert_eq!(asked("redis.call('GET', KEYS[1]) redis.pcall( \"X1.GET\", KEYS[1]) f(redis)"), [b"x1.get"]);
    assert_eq!(asked(&String::from_iter((0..99).map(|number| format!("redis.call('x{number}') ")))).len(), UNKNOWN_MAX);
}

#[test]
fn a_script_that_is_one_call_is_that_command() {
    let called = |source: &str| Analysis::of(source.as_bytes()).only_call(&[b"k"], &[b"a", b"b"]).map(|(_, call)| call.bytes().clone());
    assert_eq!(called("return redis.call( 'set', KEYS[1], ARGV[2] ) ;").as_ref(), Some(Request::new(&["set", "k", "b"]).bytes()));
    for source in [
        "redis.call('get', KEYS[1])",
        "if ARGV[3] then return redis.call('get', KEYS[1]) end",
        "return redis.pcall('get', KEYS[1])",
        "return redis.call('get', KEYS[1]) .. 'x'",
        "return redis.call('get', KEYS[1]), 1",
        "return redis.call('get', KEYS[2])",
        "return redis.call('get', KEYS[0])",
        "return redis.call('get', KEYS[ARGV[1]])",
        "return redis.call('get')",
        "return redis.call()",
    ] {
        assert_eq!(called(source), None, "{source}");
    }
}

#[test]
fn nesting_and_chains_of_any_length_need_little_stack() {
    let analyse = || {
        for opening in ["(", "{", "- ", "1 .. ", "2 ^ ", "f(", "f{", "t[", "function() return ", "function() for k in t do local a = "] {
            assert_eq!(names(&format!("return {}", opening.repeat(20_000))), None, "{opening}");
        }
        for opening in ["do ", "if a then ", "local function f() "] {
            assert_eq!(names(&opening.repeat(20_000)), None, "{opening}");
        }
        for link in [" + 1", ".a", "()", " or a"] {
            assert_eq!(names(&format!("return a{}", link.repeat(20_000))).as_deref(), Some(""), "{link}");
            assert_eq!(names(&format!("return a{}", link.repeat(70_000))), None, "{link}");
        }
    };
    assert!(std::thread::Builder::new().stack_size(512 * 1024).spawn(analyse).is_ok_and(|thread| thread.join().is_ok()));
}

#[test]
fn a_script_that_takes_too_many_steps_is_unproven() {
    let functions = |count| names(&format!("local f {}", "f = function() return f end f() ".repeat(count)));
    assert_eq!(functions(3).as_deref(), Some(""));
    assert_eq!(functions(5000), None);
}

#[test]
fn a_script_with_too_many_keys_to_check_is_unproven() {
    let call = format!("redis.call(ARGV[1] and 'del' or 'unlink'{}) ", ", 'k'".repeat(200));
    assert_eq!(names(&call.repeat(10)).as_deref(), Some("k"));
    assert_eq!(names(&call.repeat(100)), None);
}

#[test]
fn it_tells_which_keys_a_call_may_write_or_open() {
    for (script, written, opened) in [
        ("return redis.call('INCRBY', KEYS[2], redis.call('GET', KEYS[1]))", "b", "a b"),
        ("for _, key in ipairs(redis.call('SMEMBERS', KEYS[1])) do redis.call('DEL', key) end", "a b c", "a"),
        ("redis.call('DEL', unpack(redis.call('KEYS', '*')))", "a b c", ""),
        ("redis.call('SET', ARGV[1] .. redis.call('GET', KEYS[2]), 1)", "a", "a b"),
        ("for _, key in ipairs(KEYS) do redis.call('INCR', key) end", "a b", "a b"),
        ("redis.call('SORT', KEYS[1], 'STORE', KEYS[2])", "a b c", "a b c"),
        ("redis.call('XGROUP', 'CREATE', KEYS[1], 'g', 0)", "a b c", "a b c"),
        ("redis.call(ARGV[1], KEYS[1])", "a b c", "a b c"),
        ("redis.call('UNKNOWN', KEYS[1])", "a b c", "a b c"),
        ("KEYS[2] = KEYS[1] redis.call('INCR', KEYS[2])", "a b c", "a b c"),
    ] {
        let analysis = Analysis::of(script.as_bytes());
        let among = |set: Option<super::KeySet>| {
            Vec::from_iter(["a", "b", "c"].into_iter().filter(|key| set.as_ref().is_none_or(|set| set.contains(key.as_bytes())))).join(" ")
        };
        assert_eq!(among(analysis.written(&[b"a", b"b"], &[b"a"])), written, "{script}");
        assert_eq!(among(analysis.opened(&[b"a", b"b"], &[b"a"])), opened, "{script}");
    }
}
