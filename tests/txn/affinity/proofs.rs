//! Scripts whose text proves that they keep to their keys. They run without the sandbox, so the sandbox must have no objection to any.

use std::sync::Arc;

use fastrand::Rng;
use weft_redis::command::script::{Analysis, Unproven};
use weft_redis::resp::Request;
use weft_routing::route::Reach;
use weft_routing::slot_map;
use weft_scripts::Script;
use weft_scripts::plan::proven_reach;
use weft_scripts::sandbox::source::Source;
use weft_scripts::sandbox::{Options, Sandbox, Setting, Token};
use weft_settings::affinity::Affinity;
use weft_txn::Participant;

use super::{RULES, eval};
use crate::support::{Flavor, Mode, Reply, Server, Shards, Weft};

/// What each `$` and letter may become: first the harmless forms, then those that may lead elsewhere. `|` separates them.
const GRAMMAR: [(char, &str, &str); 6] = [
    // A statement.
    (
        'S',
        "$C|$C|$C $S|$S $S|$V = $N|local $V = $N|do $S end|if ARGV[1] then $S else $S end|for i = 1, 2 do $S end|f($N)|\
         for _, $V in ipairs($L) do $C end|local function g($V) $S end g($N)|repeat local $V = $N until $C or true|$V, $V = $N, $N",
        "t.x, t.y, $V = $N, $N, $N|list = $L|($L)[1] = $N|table.insert($L, 1, $N)|rawset($L, 1, $N)|pcall(f, $N)|t.f = f t.f($N)|\
         -- note\r$S|--[=[ ]] ]=] $S|--[= \n$S|t.x = '\\'--' $S|t.x = [[\\]] $S|t.x = 1e-1--\n$S|local KEYS = $L|local unpack = tostring|\
         local arg = KEYS local function g(...) f(arg[1]) end g($N)|local self = KEYS function t:g() f(self[1]) end t:g()|\
         local function g(...) local l = ... l[1] = $N end g($L)|local _, l = pairs($L) l[1] = $N|for _, $V in ipairs(KEYS), $L, 0 do $C end|\
         for $V in pairs($L) do $C end|for _ in f, $N do break end|string.gsub($N, '.+', f)|t[$L] = 1 for l in pairs(t) do pcall(rawset, l, 1, 'x') end|\
         local _, l = pcall(function() return $L end) l[1] = $N|pcall($F, 'GET', $N)|math = $L math[1] = $N|\
         t.x = setmetatable({}, { __add = function(_, l) l[1] = 'x' end }) + $L|$V, $V = (function() return $N, $N end)()",
    ),
    // A call of a command.
    (
        'C',
        "$F('GET', $N)|$F('set', $N, 'x')|$F('DEL', $N, $N)|$F('MSET', $N, 'x', $N, 'y')|$F('EXISTS', unpack($L))|$F('RENAME', $N, $N)|\
         $F(ARGV[3], $N)|$F(ARGV[3], $N, $N)",
        "$F('ZUNION', 2, $N, $N)|$F('ZUNION', #KEYS, $N, $N)|$F(ARGV[9] and 'GET' or 'DEL', $N, $N)|$F('SORT', $N, 'STORE', $N)|\
         $F('BITOP', 'OR', $N, $N)|$F('OBJECT', 'ENCODING', $N)|$F'DBSIZE'|$F('G' .. 'ET', $N)|$F('MSET', $N, unpack($L))|\
         $F(ARGV[3], unpack($L))|$F(ARGV[3], 1, $N)|$F('M' .. ARGV[3], $N, $N)|$F(($L)[3], $N, $N)|$F(ARGV[#ARGV], $N)|$F(ARGV[9] or ARGV[3], $N)",
    ),
    // A name.
    (
        'N',
        "KEYS[1]|KEYS[2]|$V|$V|($L)[1]|($L)[#KEYS]|ARGV[1]|$N .. ':x'|$N .. #ARGV|($N)|same($N)|ARGV[9] and $N or $N",
        "'x'|'{t}x'|'\\123u}{t}'|ARGV[2]|$N .. $N|'user:' .. $N|'__weft:' .. $N|KEYS[9] or $N|($N):sub(2)|t[1]|7|unpack($L)|tostring(KEYS[9])|\
         $N .. setmetatable({}, { __concat = function() return 'x' end })|select(2, $N, $N)|KEYS[0x2]",
    ),
    ('L', "KEYS|list|same(KEYS)", "ARGV|t|{ $N }|ARGV[9] and $L or $L"),
    ('F', "redis.pcall|run", "redis.call|same(redis)['pcall']|_G.redis.pcall|same({ run })[1]"),
    ('V', "a|b", "a"),
];

/// Lua would take a statement that begins with a parenthesis for the arguments of the one before it. So `do end` precedes each.
fn expand(form: &str, depth: usize, rng: &mut Rng) -> String {
    let mut parts = form.split('$');
    let mut text = parts.next().unwrap().to_owned();
    for part in parts {
        let (symbol, harmless, misleading) = GRAMMAR.into_iter().find(|(symbol, ..)| part.starts_with(*symbol)).unwrap();
        let forms = Vec::from_iter(if depth < 4 && rng.u8(..5) == 0 { misleading } else { harmless }.split('|'));
        let form = forms[rng.usize(..if depth < 4 { forms.len() } else { 2 })];
        text += if symbol == 'S' { "do end " } else { "" };
        text += &expand(form, depth + 1, rng);
        text += &part[1..];
    }
    text
}

#[test]
fn the_sandbox_objects_to_no_generated_call_that_is_proven() {
    const SCRIPT: &str = "local a, b, t, list, run = KEYS[1], KEYS[2], { 'x' }, KEYS, redis.pcall \
                          local function same(x) return x end local function f(x) run('GET', x) end $S $C return 1";
    const WORDS: [&str; 8] = ["{t}", "{t}a", "{t}b", "user:7", "user:7:", "user:7:a", "user:{t}", "plain"];
    const COMMANDS: [&str; 10] = ["GET", "set", "Del", "LPUSH", "RENAME", "publish", "ZUNION", "KEYS", "SELECT", "MOVE"];
    let seed = std::env::var("WEFT_FUZZ_SEED").map_or(1, |seed| seed.parse().unwrap());
    eprintln!("WEFT_FUZZ_SEED={seed} repeats this");
    let mut rng = Rng::with_seed(seed);
    let server = Server::start(Flavor::main(), &[]);
    let mut client = server.client();
    let affinity = Affinity::new(vec!["user:{id}:*".parse().unwrap(), "user:{id}".parse().unwrap()]);
    let with_groups = Arc::new(Sandbox::new(&affinity, slot_map::Mode::Static));
    let without_groups = Arc::new(Sandbox::new(&Affinity::none(), slot_map::Mode::Static));
    let setting = Setting::new(Token::random(), 0, 0, &Participant::Shard { name: "a".into(), db: 0 });
    let setting = Setting { options: Options::MAY_WRITE | Options::MAY_PUBLISH, ..setting };
    let mut completed = 0;
    let mut refused = 0;
    for round in 0..2000 {
        let text = expand(SCRIPT, 0, &mut rng);
        let words = [(); 4].map(|()| WORDS[rng.usize(..WORDS.len())]);
        let command = COMMANDS[rng.usize(..COMMANDS.len())];
        let call = Request::new(&[&["EVAL", &text, "2"][..], &words, &[command]].concat());
        let reach = proven_reach(&Analysis::of(text.as_bytes()), &call, &affinity).ok();
        // A few unproven calls show that the sandbox does object.
        if reach.is_none() && round % 10 > 0 {
            continue;
        }
        let sandbox = if reach == Some(Reach::Keys) { &without_groups } else { &with_groups };
        let script = Script::new(Source::script(text.clone().into())).sandboxed(sandbox, false);
        let form = script.form_at(slot_map::ShardId::new(0));
        let by_digest = script.request(&form, &call, &setting);
        client.send_raw(Request::new(&Vec::from_iter([&b"EVAL"[..], &form.text].into_iter().chain(by_digest.args_from(2)))).bytes());
        let reply = client.receive_frame().into();
        let refusal = setting.token.refusal(&reply);
        assert!(reach.is_none() || refusal.is_none(), "{text:?} with {words:?} and {command}: {refusal:?}");
        assert!(!reply.starts_with(b"-ERR Error compiling"), "{text:?}: {reply:?}");
        completed += usize::from(reach.is_some() && reply == ":1\r\n");
        refused += usize::from(refusal.is_some());
    }
    assert!(completed > 150 && refused > 20, "{completed} proven calls ran to their ends, and {refused} others were refused");
}

#[test]
fn only_a_call_whose_arguments_may_lead_elsewhere_gets_an_undo_log() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("affinity", RULES).start();
    let mut client = weft.client();
    let has_dumped =
        || shards.servers().iter().any(|shard| shard.client().call("INFO commandstats").text().unwrap().contains("cmdstat_dump"));
    let job = "local call = redis.call local id = call('INCR', KEYS[1]) call('SET', ARGV[1] .. id, 'new') return id";
    let announced = format!("redis.call('PUBLISH', 'jobs', 'new') {job}");
    for prefix in ["{q}", "app:q:"] {
        for (id, script) in (1..).zip([job, job, &announced]) {
            assert_eq!(eval(&mut client, script, &[&format!("{prefix}id")], &[prefix]), Reply::Integer(id));
            client.must_bulk(&format!("GET {prefix}{id}"), "new");
        }
    }
    assert!(!has_dumped());
    assert_eq!(eval(&mut client, job, &["app:q:id"], &["app:q"]), Reply::Integer(4));
    client.must_bulk("GET app:q4", "new");
    assert!(has_dumped());
}

#[test]
fn no_later_request_overtakes_a_script_that_leaves_its_group() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("affinity", "['user:{id}:*', 'user:{id}']").start();
    let mut client = weft.client();
    for (head, name, key, other) in [
        ("", "KEYS[1] .. '_banned'", "user:7", "user:7_banned"),
        ("local job, key = {}, KEYS[1] job.id, job.queue, key = ARGV[1], KEYS[1], 'last' ", "key", "a", "last"),
        ("-- counts\r", "'full'", "b", "full"),
    ] {
        let script = format!("{head}if redis.call('INCR', KEYS[1]) > 1 then redis.call('SET', {name}, 'yes') end");
        assert_eq!(eval(&mut client, &script, &[key], &["1"]), Reply::Nil);
        let between = String::from_iter([0, 1, 2, 1].map(|shard| format!("MULTI\r\nINCR {}\r\nEXEC\r\n", shards.key_on(shard, "n"))));
        let later = format!("{between}GET {other}\r\nSET {other} no\r\n");
        client.send_raw([&Request::new(&["EVAL", &script, "1", key, "1"]).bytes()[..], later.as_bytes()].concat());
        let replies = [(); 15].map(|()| client.receive());
        assert_eq!(replies[13], "yes".into(), "{script}");
        client.must_bulk(&format!("GET {other}"), "no");
    }
}

#[test]
fn a_command_from_the_arguments_is_proven_for_each_call() {
    const CALL: &str = "redis.call(ARGV[1], KEYS[1], ARGV[2])";
    for (script, args, expected) in [
        (CALL, "lpush other", Ok(Reach::Keys)),
        (CALL, "PUBLISH other", Ok(Reach::Keys)),
        (CALL, "RENAME {q}b", Ok(Reach::Groups)),
        (CALL, "RENAME other", Err(Unproven::ForeignKey)),
        (CALL, "MOVE 1", Err(Unproven::Command("move"))),
        (CALL, "FLUSHALL", Err(Unproven::Command("flushall"))),
        (CALL, "nonsense", Err(Unproven::UnknownCommand)),
        (CALL, "object|freq", Err(Unproven::UnknownCommand)),
        (CALL, "get\0", Err(Unproven::UnknownCommand)),
        ("redis.call(ARGV[2] or 'GET', KEYS[1])", "FLUSHALL", Ok(Reach::Keys)),
        ("local function add(push) redis.call(push, KEYS[1], 1) end add(ARGV[1] .. 'PUSH')", "R", Ok(Reach::Keys)),
        ("redis.call(ARGV[1], KEYS[1], redis.call('GET', KEYS[1]))", "RPUSH", Ok(Reach::Keys)),
        ("redis.call(ARGV[1], KEYS[1], redis.call('GET', KEYS[1]))", "DEL", Err(Unproven::ComputedKey)),
        ("redis.call('PUB' .. ARGV[1], KEYS[1], 1)", "LISH", Err(Unproven::ComputedCommand)),
        ("redis.call(ARGV[1] .. #KEYS, KEYS[1])", "GET", Err(Unproven::ComputedCommand)),
        ("redis.call(ARGV[#ARGV], KEYS[1])", "GET", Err(Unproven::ComputedCommand)),
        ("table.remove(ARGV, 1) redis.call(ARGV[1], KEYS[1])", "GET KEYS", Err(Unproven::ComputedCommand)),
    ] {
        let call = Request::new(&Vec::from_iter(["EVAL", script, "1", "{q}a"].into_iter().chain(args.split(' '))));
        assert_eq!(proven_reach(&Analysis::of(script.as_bytes()), &call, &Affinity::default()), expected, "{script} with {args}");
    }
}

#[test]
fn a_key_does_not_count_if_an_empty_argument_certainly_skips_it() {
    const USE: &str = "if id ~= '' then redis.call('GET', ARGV[1]) end";
    let reach = |shape: &str, args: &[&str]| {
        let script = shape.replace('@', USE);
        let call = Request::new(&[&["EVAL", &script, "1", "{q}a", "other"], args].concat());
        proven_reach(&Analysis::of(script.as_bytes()), &call, &Affinity::default())
    };
    for shape in ["local id = (ARGV[2]) @", "local function add(_, id) @ end local given = ARGV[2] add(1, given)"] {
        assert_eq!(reach(shape, &[""]), Ok(Reach::Keys), "{shape}");
        assert_eq!(reach(shape, &["7"]), Err(Unproven::ForeignKey), "{shape}");
        assert_eq!(reach(shape, &[]), Err(Unproven::ForeignKey), "{shape}");
    }
    for shape in [
        "local id = ARGV[2] @ redis.call('GET', ARGV[1])",
        "local id = ARGV[2] id = nil @",
        "local id @ id = ARGV[2]",
        "local _, id = ARGV[2] @",
        "local id = false and ARGV[2] @",
        "for id in pairs(KEYS) do @ id = ARGV[2] end",
        "local function add(id) @ id = ARGV[2] end add()",
        "local function add(id) id = nil @ end add(ARGV[2])",
        "local function add(id) @ end add() add(ARGV[2])",
        "local function add(id) @ end add(ARGV[2]) pcall(add)",
        "local function add(id) @ add(id) end",
        "if ARGV[2] ~= '' then else redis.call('GET', 'x') end",
        "if ARGV[2] == '' then redis.call('GET', 'x') end",
        "if ARGV[2] ~= '' or true then redis.call('GET', 'x') end",
        "ARGV[2] = nil if ARGV[2] ~= '' then redis.call('GET', 'x') end",
        "local ARGV = {} if ARGV[2] ~= '' then redis.call('GET', 'x') end",
    ] {
        assert_eq!(reach(shape, &[""]), Err(Unproven::ForeignKey), "{shape}");
    }
}

#[test]
fn a_script_with_a_command_from_its_arguments_gets_the_sandbox_only_when_it_needs_it() {
    const SCRIPT: &str = "redis.call(ARGV[1], KEYS[1], ARGV[2]) return type(redis.call)";
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let [other, key] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let listed = || weft.client().call("WEFT SCRIPTS").items().unwrap()[0].items().unwrap()[16..20].to_vec();
        let mut subscriber = weft.client();
        subscriber.call(&["SUBSCRIBE", &key]);

        // Inside the sandbox, `redis.call` is a table.
        assert_eq!(eval(&mut client, SCRIPT, &[&key], &["RPUSH", &other]), "function".into());
        assert_eq!(eval(&mut client, SCRIPT, &[&key], &["PUBLISH", "free"]), "table".into());
        assert_eq!(subscriber.receive(), Reply::array(["message", &key, "free"]));
        let proven = ["proven".into(), Reply::Integer(1), "unproven-reason".into(), Reply::Nil];
        assert_eq!(listed(), proven);

        assert_eq!(eval(&mut client, SCRIPT, &[&key], &["RENAME", &other]), "table".into());
        client.must_int(&["LLEN", &other], 1);
        let reason = Unproven::ForeignKey.to_string();
        let unproven = ["proven".into(), Reply::Integer(0), "unproven-reason".into(), reason.as_str().into()];
        assert_eq!(listed(), unproven);
        assert_eq!(eval(&mut client, SCRIPT, &[&key], &["LPUSH", &other]), "function".into());

        let second = Weft::start(&shards);
        let digest = sha1_smol::Sha1::from(SCRIPT).digest();
        for (command, expected) in [("LPUSH", proven), ("RENAME", unproven)] {
            let explained = second.client().call(&format!("WEFT EXPLAIN EVALSHA {digest} 1 {key} {command} {other}"));
            assert_eq!(explained.items().unwrap()[8..], expected);
        }
    }
}
