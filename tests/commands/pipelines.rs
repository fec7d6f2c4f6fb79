//! One connection with many requests in flight: they share their round trips, keep their order, and each has its own fate.

mod batons;
mod clock;
mod direct;
mod fate;
mod held;
mod large_reads;
mod messages;

use weft_txn::Script;

use crate::support::{
    Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Way, Weft, encode, eventually,
};

const COUNT: &str = "return(redis.call('INCR',KEYS[1]))";
const TAGGED: &str = "return(redis.call('INCR',ARGV[1]..redis.call('INCR',KEYS[1])))";
const MOVE: &str = "redis.call('DECR',KEYS[1])return(redis.call('INCR',KEYS[2]))";
/// Counts at its own key, and at the one that its argument names.
const STRAY: &str = "redis.call('INCR',KEYS[1])return(redis.call('INCR',ARGV[1]))";
const FAIL: &str = "redis.call('INCR',KEYS[1])return(redis.call('LPOP',KEYS[1]))";
const FORGE: &str = "redis.call('INCR',KEYS[1])return(({error,assert})[ARGV[2]+0]({err=ARGV[1]..'\\32up'}))";
const READ: &str = "return(redis.call('GET',KEYS[1]))";

const ORDERS: [&str; 2] = ["all", "none"];
const OWNER: &str = "1-1-1-1";

fn setup(shards: &Shards, order: &str) -> Setup {
    Weft::setup(shards).set("workers", 1).set("pipeline_order", order).set("transactions.lock_wait_timeout_ms", 60_000)
}

/// Sends the commands of all `requests`, which semicolons separate, in one write. Returns their number.
pub(super) fn send(client: &mut Client, requests: impl IntoIterator<Item = String>) -> usize {
    let commands = Vec::from_iter(requests.into_iter().flat_map(|request| Vec::from_iter(request.split("; ").map(encode))));
    client.send_raw(commands.concat());
    commands.len()
}

pub(super) fn pipeline(client: &mut Client, requests: impl IntoIterator<Item = String>) -> Vec<Reply> {
    (0..send(client, requests)).map(|_| client.receive()).collect()
}

/// So many keys that take turns at three shards.
fn keys(shards: &Shards, prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| shards.key_on(number % 3, &format!("{prefix}{number}"))).collect()
}

fn counts(keys: &[String]) -> impl Iterator<Item = String> {
    keys.iter().map(|key| format!("EVAL {COUNT} 1 {key}"))
}

pub(crate) fn statistic(client: &mut Client, name: &str) -> u64 {
    let info = client.call("INFO stats weft").text().unwrap();
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).unwrap()
}

fn random_request(rng: &mut fastrand::Rng, kinds: &[usize], keys: usize) -> String {
    let [a, b, c] = [(); 3].map(|()| format!("k{}", rng.usize(..keys)));
    match *rng.choice(kinds).unwrap() {
        0 => format!("GET {a}"),
        1 => format!("INCRBY {a} {}", rng.u8(..)),
        2 => format!("EVAL {COUNT} 1 {a}"),
        3 => format!("EVAL {TAGGED} 1 {{{a}}}id {{{a}}}; EVAL_RO {READ} 1 {{{a}}}2"),
        4 => format!("EVAL {FAIL} 1 {a}"),
        5 => format!("EVAL {FORGE} 1 {a} {} {}", rng.choice(["NOSCRIPT", "MOVED", "READONLY", "OOM"]).unwrap(), rng.u8(1..=2)),
        6 => format!("MULTI; INCR {a}; SELECT 0; LPOP {a}; PING; GET {a}; EXEC; SELECT 0"),
        7 => format!("MULTI; HINCRBY h{a} f 1; HGETALL h{a}; EXEC; ZINCRBY z{b} 0.5 m"),
        8 => format!("MGET {a} {b} {c}"),
        9 => format!("MSET {a} 7 {b} 8; DEL {b} {c}"),
        10 => format!("MULTI; ECHO {c}; DECR {a}; UNWATCH; INCR {b}; PING {c}; EXEC"),
        11 => format!("EVAL {MOVE} 2 {a} {b}"),
        12 => format!("RPUSH l{a} {b}; PUBLISH news {a}; LPOP l{c}; PING"),
        13 => format!("EVALSHA {} 1 {a}; MULTI; INCR {a}; NOSUCH {a}; EXEC", "0".repeat(40)),
        _ => format!("EVAL {STRAY} 1 {a} {}", if rng.u8(..4) == 0 { &b } else { &a }),
    }
}

#[test]
fn any_mixture_is_answered_as_by_one_server() {
    let plain = Shards::start(Mode::Static, Flavor::main(), 1);
    let (plain, mut rng) = (&plain.servers()[0], fastrand::Rng::with_seed(60));
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for order in ORDERS {
            let weft = setup(&shards, order).start();
            [weft.client(), plain.client()].iter_mut().for_each(|client| client.must_ok("FLUSHALL"));
            for round in 0..24 {
                let connect = if round % 2 == 0 { Client::connect } else { Client::connect_resp3 };
                // With `none`, a key that a script does not declare has no order.
                let (kinds, keys) = ([(); 4].map(|()| rng.usize(..if order == "none" { 14 } else { 15 })), [3, 12, 100][round % 3]);
                let requests = Vec::from_iter((0..40).map(|_| random_request(&mut rng, &kinds, keys)));
                if round % 5 == 4 {
                    shards.servers()[round % 3].client().must_ok("SCRIPT FLUSH");
                }
                let [got, expected] = [weft.address(), plain.address()].map(|address| pipeline(&mut connect(address), requests.clone()));
                let commands = requests.iter().flat_map(|request| request.split("; "));
                let wrong = commands.zip(got.iter().zip(&expected)).enumerate().find(|(_, (_, (got, expected)))| got != expected);
                assert_eq!(wrong, None, "{mode:?}, {order}, round {round}: {requests:#?}");
            }
        }
    }
}

#[test]
fn requests_with_steps_of_their_own_keep_the_order_of_their_keys() {
    let library = format!("#!lua name=lib\nredis.register_function('count', function(KEYS) {COUNT} end)");
    let turn = [
        "DEL a b; MSETNX a 1 b 2; MSETNX b 3 c 4; FCALL count 1 a; FCALL absent 1 a".to_owned(),
        format!("MULTI; EVAL {COUNT} 1 b; SELECT 0; FCALL count 1 a; MGET a b; EXEC"),
        "MULTI; RENAME a c; PING; MGET a b c; EXEC".to_owned(),
        "RPUSH {a}l 2 1; LMOVE {a}l {b}l LEFT LEFT; SORT {b}l STORE {c}l; LRANGE {c}l 0 -1".to_owned(),
    ];
    let run = |mut client: Client| {
        client.must_ok("FLUSHALL");
        client.must_bulk(&["FUNCTION", "LOAD", "REPLACE", &library], "lib");
        pipeline(&mut client, vec![turn.join("; "); 3])
    };
    let plain = Shards::start(Mode::Static, Flavor::main(), 1);
    let expected = run(plain.servers()[0].client());
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for order in ORDERS {
            let weft = setup(&shards, order).start();
            assert_eq!(run(weft.client()), expected, "{mode:?}, {order}");
        }
    }
}

#[test]
fn a_computed_key_keeps_its_order_without_an_order_between_keys() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "none").start();
    let (mut client, [declared, computed]) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let in_branch = "if(redis.call('INCR',KEYS[1])>0)then--[[]]redis.call('INCR',ARGV[1])end";
    for call in [STRAY, in_branch].map(|script| format!("EVAL {script} 1 {declared} {computed}")) {
        for request in [call.clone(), format!("MULTI; {call}; EXEC")].iter().cycle().take(10) {
            client.must_ok(&["SET", &computed, "0"]);
            assert_eq!(pipeline(&mut client, [format!("{request}; GET {computed}")]).pop(), Some("1".into()), "{request}");
        }
    }
}

#[test]
fn an_undeclared_key_keeps_its_order_at_a_single_server() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = setup(&shards, "all").start();
    let (mut client, script) = (weft.client(), format!("EVAL {STRAY} 1 own other"));
    client.must_int(&script, 1);
    let replies = pipeline(&mut client, vec![format!("{script}; MULTI; INCR other; EXEC NX nothing"); 8]);
    let turn = |number: i64| [(2 * number).into(), Reply::ok(), Reply::Simple("QUEUED".into()), Reply::array([2 * number + 1])];
    assert_eq!(replies, Vec::from_iter((1..=8).flat_map(turn)));
}

#[test]
fn requests_of_each_kind_share_their_round_trips() {
    let kinds = [
        format!("EVAL {COUNT} 1 @"),
        format!("EVAL {COUNT} 1 same"),
        "EVAL return(redis.call('TIME')) 1 @".to_owned(),
        format!("EVAL {TAGGED} 1 {{@}}id {{@}}"),
        "MULTI; INCR @; PTTL @; EXEC".to_owned(),
        "MULTI; INCR @; EXEC IFNE @ 0".to_owned(),
        "MULTI; INCR @; EXPIRE @ 60; EXEC".to_owned(),
        "MULTI; DECR @a; INCR @b; EXEC".to_owned(),
        "SELECT 0; MULTI; INCR @; SELECT 0; PING; EXEC".to_owned(),
        "SELECT 0; INCR same".to_owned(),
        "MGET @a @b @c".to_owned(),
        "SET @ 1; GET @".to_owned(),
        "SET @ 1; PUBLISH news @".to_owned(),
        "EVAL redis.call('INCR',KEYS[1])redis.call('PUBLISH','news','') 1 @".to_owned(),
        "SET @ 1; LPUSH queue @".to_owned(),
    ];
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = setup(&shards, "all").start();
        let (mut client, mut direct) = (weft.client(), Vec::from_iter(shards.servers().iter().map(|server| server.client())));
        let mut writes = || direct.iter_mut().map(|shard| statistic(shard, "total_writes_processed")).sum::<u64>();
        for kind in &kinds {
            // The first pipelines load scripts and open connections, and chores of weft's own may fall into any.
            eventually(PATIENCE, kind, || {
                let before = writes();
                let replies = pipeline(&mut client, (0..96).map(|number| kind.replace('@', &format!("k{number}"))));
                assert_eq!(replies.iter().find(|reply| matches!(reply, Reply::Error(_))), None);
                writes() - before < 64
            });
        }
    }
}

#[test]
fn scripts_share_their_round_trips_whatever_words_their_comments_and_values_have() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    let mut shard = shards.servers()[shards.shard_of("post")].client();
    for script in ["return(redis.call('SET',KEYS[1],'draft'))--establish", "return(redis.call('SET',KEYS[1],'published'))"] {
        // The first pipelines load scripts and open connections, and chores of weft's own may fall into any.
        eventually(PATIENCE, script, || {
            let before = statistic(&mut shard, "total_writes_processed");
            assert_eq!(pipeline(&mut client, vec![format!("EVAL {script} 1 post"); 96]), vec![Reply::ok(); 96]);
            statistic(&mut shard, "total_writes_processed") - before < 64
        });
    }
}

#[test]
fn a_script_of_one_key_needs_no_watch_and_no_lock() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let (weft, server) = (setup(&shards, "all").start(), &shards.servers()[1]);
        let (mut client, call) = (weft.client(), format!("EVAL {COUNT} 1 {}", shards.key_on(1, "k")));
        client.must_int(&call, 1);
        let before = [server.calls("watch"), server.calls("mset")];
        client.must_int(&call, 2);
        assert_eq!(pipeline(&mut client, vec![call; 200]), Vec::from_iter((3..203).map(Reply::Integer)));
        assert_eq!([server.calls("watch"), server.calls("mset")], before);
        assert_eq!(shards.internal_keys().iter().find(|(_, name)| name.ends_with('q')), None, "the baton is gone");
    }
}

#[test]
fn each_order_lets_pass_what_it_says() {
    let script = format!("EVAL {COUNT} 1 @");
    let queued_script = format!("MULTI; {script}; SELECT 0; EXEC");
    // The first request waits at a lock. Only with `none` does the second pass it.
    let pairs = [
        ("SET @ 1", "SET @ 1"),
        ("LPUSH @ 1", "LPUSH @ 1"),
        ("HSET @ f 1", "LPUSH @ 1"),
        (&script, "SET @ 1"),
        ("MULTI; INCR @; EXEC", "SET @ 1"),
        ("MULTI; INCR @; EXEC", &script),
        ("XREAD STREAMS @ a b c 0 0 0 0", "SET @ 1"),
        ("MULTI; SUNIONSTORE @ a b c; EXEC", "SET @ 1"),
        (&queued_script, &queued_script),
    ];
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        for order in ORDERS {
            let passes = order == "none";
            let weft = setup(&shards, order).start();
            let [mut client, mut other] = [weft.client(), weft.client()];
            client.must_int(&script.replace('@', order), 1);
            for (row, (first, second)) in pairs.iter().enumerate() {
                let keys = keys(&shards, &format!("{order}{row}-"), 8);
                shards.lock(&keys[0], OWNER, u64::MAX / 2);
                let before = statistic(&mut other, "lock_waits");
                let later = keys[1..].iter().filter(|key| shards.shard_of(key) != 0).map(|key| second.replace('@', key));
                let sent = send(&mut client, [first.replace('@', &keys[0])].into_iter().chain(later));
                eventually(PATIENCE, "the first request waits", || statistic(&mut other, "lock_waits") > before + 8);
                let mut has_passed = || other.call(&["EXISTS", &keys[1]]) == Reply::Integer(1);
                if passes {
                    eventually(PATIENCE, "the second request passes", &mut has_passed);
                }
                assert_eq!(has_passed(), passes, "{mode:?}, {order}: {first}, then {second}");
                shards.unlock(&keys[0], OWNER);
                assert_eq!((0..sent).map(|_| client.receive()).find(|reply| matches!(reply, Reply::Error(_))), None);
                assert!(has_passed());
            }
        }
    }
}

#[test]
fn a_refusal_fails_its_own_request_only() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = setup(&shards, "all").start();
        let (mut client, keys) = (weft.client(), keys(&shards, "k", 9));
        pipeline(&mut client, counts(&keys));
        shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default -append"));
        let over_shards = format!("MULTI; INCR {}; APPEND {} 0; EXEC", keys[0], keys[1]);
        for (turn, refused, code) in [(1, format!("APPEND {} 0", keys[0]), "NOPERM"), (2, over_shards, "EXECABORT")] {
            let replies = pipeline(&mut client, counts(&keys).chain([refused]).chain(counts(&keys)));
            let (before, after) = replies.split_at(replies.len() - 9);
            assert!(matches!(before.last(), Some(Reply::Error(text)) if text.starts_with(code)), "{replies:?}");
            assert_eq!([&before[..9], after], [2 * turn, 2 * turn + 1].map(|count| vec![Reply::Integer(count); 9]));
        }
        // The read runs outside Lua, behind its write.
        shards.servers()[0].client().must_ok("ACL SETUSER default -pttl");
        let replies = pipeline(&mut client, keys.iter().map(|key| format!("MULTI; INCR {{{key}}}n; PTTL {key}; EXEC; EXISTS {{{key}}}n")));
        for (number, replies) in replies.chunks(5).enumerate() {
            assert_eq!(matches!(replies[3], Reply::Error(_)), number % 3 == 0, "{replies:?}");
            assert_eq!(replies[4], Reply::Integer(i64::from(number % 3 != 0)));
        }
        shards.servers()[1].client().must_ok("CONFIG SET maxmemory 1");
        let replies = pipeline(&mut client, keys.iter().map(|key| format!("INCR {key}; GET {key}; DEL {key}")));
        for (number, replies) in replies.chunks(3).enumerate() {
            let is_full = matches!(&replies[0], Reply::Error(text) if text.starts_with("OOM"));
            assert_eq!((is_full, &replies[1..]), (number % 3 == 1, &[if is_full { "5" } else { "6" }.into(), Reply::Integer(1)][..]));
        }
    }
}

#[test]
fn a_shard_that_has_just_frozen_or_died_fails_no_request_of_another() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let (mut client, keys) = (weft.client(), keys(&shards, "k", 12));
    pipeline(&mut client, counts(&keys));
    shards.server(2).process().pause();
    send(&mut client, counts(&keys));
    assert_eq!([client.receive(), client.receive()], [2, 2].map(Reply::Integer));
    weft.client().must_bulk(&["GET", &keys[3]], "1");
    shards.server(2).process().kill();
    for number in 2..12 {
        let reply = client.receive();
        assert!(if number % 3 == 2 { matches!(reply, Reply::Error(_)) } else { reply == Reply::Integer(2) }, "{number}: {reply:?}");
    }
}

#[test]
fn a_release_that_a_shard_leaves_unanswered_holds_up_no_later_request() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[2].address());
    let weft = setup(&shards, "all").through(&proxy, &shards.servers()[2]).set("upstream.reply_timeout_ms", 60_000).start();
    let (mut client, keys) = (weft.client(), keys(&shards, "k", 12));
    // The shard has the script before one of its connections stalls.
    (0..2).for_each(|_| client.must_nil(&format!("EVAL_RO {READ} 1 {}", keys[2])));
    proxy.set(Way::Requests, format!("EVALSHA\r\n$40\r\n{}", Script::Unlocks.sha1()), Fault::Hold);
    // A slow group may give up and release its keys first. Shared locks that stay do not stop the same reads then.
    let requests = keys.iter().map(|key| if shards.shard_of(key) == 2 { format!("EVAL_RO {READ} 1 {key}") } else { format!("INCR {key}") });
    assert_eq!(pipeline(&mut client, requests)[9..], [Reply::Integer(1), Reply::Integer(1), Reply::Nil]);
    proxy.must_spring();
    client.must_int(&["INCR", &keys[0]], 2);
}

#[test]
fn pipelines_of_several_wefts_share_a_popular_key() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let wefts = [(); 3].map(|()| Administered::with(setup(&shards, "all")));
    let mut turns = 0;
    // After a group has failed to get its locks, pipelines go without any for up to a few seconds.
    eventually(PATIENCE, "a pipeline holds its keys", || {
        std::thread::scope(|scope| {
            for (number, admin) in wefts.iter().enumerate() {
                let mut client = admin.weft.client();
                let mut keys = keys(&shards, &format!("w{number}-"), 24);
                keys[12] = "popular".to_owned();
                scope.spawn(move || {
                    for turn in turns + 1..=turns + 20 {
                        let mut replies = pipeline(&mut client, counts(&keys));
                        assert!(matches!(replies.remove(12), Reply::Integer(_)));
                        assert_eq!(replies, vec![Reply::Integer(turn); 23]);
                    }
                });
            }
        });
        turns += 20;
        wefts[0].weft.client().must_bulk("GET popular", &(3 * turns).to_string());
        wefts.iter().any(|admin| admin.metric("weft_ways_total{way=\"held_pipeline\"}") > 0.0)
    });
}

#[test]
fn commands_about_the_connection_keep_their_place_and_a_client_may_leave_at_once() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = setup(&shards, "all").start();
    let (mut client, keys) = (weft.client(), keys(&shards, "k", 6));
    pipeline(&mut client, counts(&keys));
    let between = ["SELECT 1".to_owned(), format!("WATCH {}", keys[0]), "MULTI; PING; EXEC; SELECT 0".to_owned()];
    let replies = pipeline(&mut client, between.into_iter().flat_map(|command| counts(&keys).chain([command])));
    assert_eq!([5, 12, 19, 22].map(|at| replies[at].clone()), [2.into(), 1.into(), 2.into(), Reply::NilArray]);
    send(&mut weft.client(), counts(&keys).chain(["SET job 1; LPUSH jobs job".to_owned()]));
    eventually(PATIENCE, "the last request has run", || client.call("LLEN jobs") == Reply::Integer(1));
    client.must_bulk(&["GET", &keys[5]], "3");
}

#[test]
fn commands_behind_one_that_meets_a_lock_still_share_their_round_trips() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let (weft, keys) = (setup(&shards, "all").start(), keys(&shards, "k", 2));
        let ([mut client, mut other], mut direct) = ([weft.client(), weft.client()], shards.servers()[0].client());
        for (command, count) in [("INCR", 1), ("GET", 0)] {
            // Chores of weft's own may fall into any try.
            eventually(PATIENCE, command, || {
                keys.iter().for_each(|key| client.must_ok(&format!("SET {key} 0")));
                let waits = statistic(&mut other, "lock_waits");
                shards.lock(&keys[0], OWNER, u64::MAX / 2);
                send(&mut client, (0..200).flat_map(|_| keys.iter().map(|key| format!("{command} {key}"))));
                eventually(PATIENCE, "the first one waits", || statistic(&mut other, "lock_waits") > waits);
                let before = statistic(&mut direct, "total_writes_processed");
                shards.unlock(&keys[0], OWNER);
                for number in (1..=200).flat_map(|number| [number; 2]) {
                    assert_eq!(client.receive(), if count == 1 { Reply::Integer(number) } else { "0".into() }, "{mode:?}");
                }
                statistic(&mut direct, "total_writes_processed") - before < 32
            });
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn large_reads_behind_a_lock_are_not_fetched_over_and_over_and_free_their_memory() {
    const SIZE: u64 = 2 << 20;
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").within(256 << 20).start();
    let ([locked, large], value) = (["locked", "large"].map(|name| shards.key_on(0, name)), "v".repeat(SIZE as usize));
    let ([mut client, mut other], mut direct) = ([weft.client(), weft.client()], shards.servers()[0].client());
    direct.must_ok(&["SET", &large, &value]);
    shards.lock(&locked, OWNER, u64::MAX / 2);
    send(&mut client, [&locked].into_iter().chain([&large; 120]).map(|key| format!("GET {key}")));
    eventually(PATIENCE, "the first one waits", || statistic(&mut other, "lock_waits") > 0);
    let before = statistic(&mut direct, "total_net_output_bytes");
    shards.unlock(&locked, OWNER);
    assert_eq!(client.receive(), Reply::Nil);
    for number in 0..120 {
        let reply = client.receive();
        assert!(reply == value.as_str().into(), "read {number}: {:.80}", format!("{reply:?}"));
    }
    assert!(statistic(&mut direct, "total_net_output_bytes") - before < 2 * 120 * SIZE);
}

#[test]
fn commands_that_are_sent_again_wait_for_no_lock_of_a_later_one() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let admin = Administered::with(setup(&shards, "all"));
    let [first, free, last] = ["first", "free", "last"].map(|name| shards.key_on(0, name));
    let [mut client, mut other] = [admin.weft.client(), admin.weft.client()];
    for (key, owner) in [(&first, OWNER), (&last, "2-2-2-2")] {
        shards.lock(key, owner, u64::MAX / 2);
    }
    send(&mut client, [&first].into_iter().chain([&free; 50]).chain([&last, &free]).map(|key| format!("INCR {key}")));
    eventually(PATIENCE, "the first one waits", || statistic(&mut other, "lock_waits") > 0);
    shards.unlock(&first, OWNER);
    assert_eq!(Vec::from_iter((0..51).map(|_| client.receive())), Vec::from_iter([1].into_iter().chain(1..=50).map(Reply::Integer)));
    other.must_bulk(&format!("GET {free}"), "50");
    shards.unlock(&last, "2-2-2-2");
    assert_eq!([client.receive(), client.receive()], [1, 51].map(Reply::Integer));
    assert!(admin.metric("weft_ways_total{way=\"repeated_together\"}") > 0.0);
}

#[test]
fn a_message_behind_a_read_that_meets_a_lock_is_published_once() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let (weft, key) = (setup(&shards, "all").start(), shards.key_on(0, "k"));
    let [mut client, mut other] = [weft.client(), weft.client()];
    shards.lock(&key, OWNER, u64::MAX / 2);
    client.must_int("PUBLISH news first", 0);
    send(&mut client, [format!("GET {key}; PUBLISH news second")]);
    eventually(PATIENCE, "the read waits", || statistic(&mut other, "lock_waits") > 0);
    shards.unlock(&key, OWNER);
    assert_eq!([client.receive(), client.receive()], [Reply::Nil, Reply::Integer(0)]);
    assert_eq!(shards.servers()[0].calls("publish"), 2);
}

#[test]
fn requests_between_scripts_over_shards_run_as_they_are_and_one_kill_ends_a_script() {
    const SPIN: &str = "while(ARGV[1])do(tostring)(1)end";
    let shards = Shards::start_with(Mode::Static, Flavor::main(), 3, &["--busy-reply-threshold", "50"]);
    let weft = setup(&shards, "all").start();
    let ([mut client, mut other], keys) = ([weft.client(), weft.client()], keys(&shards, "k", 6));
    let [first, second] = [0, 1].map(|at| format!("EVAL {MOVE} 2 {} {}", keys[at], keys[at + 1]));
    let spin = format!("EVAL {SPIN} 1 {}", keys[4]);
    pipeline(&mut client, [first.clone(), spin.clone()]);
    let replies = pipeline(&mut client, [first.clone(), format!("APPEND {} 1", keys[5]), second.clone()]);
    assert_eq!((replies, shards.servers()[2].calls("append")), ([2, 1, 1].map(Reply::Integer).to_vec(), 1));
    send(&mut client, [first, spin + " for-ever", second]);
    eventually(PATIENCE, "the script is killed", || other.call("SCRIPT KILL") == Reply::ok());
    let replies = [(); 3].map(|()| client.receive());
    assert!(matches!(&replies, [Reply::Integer(2), Reply::Error(text), Reply::Integer(2)] if text.contains("killed")), "{replies:?}");
}

#[test]
fn a_large_value_is_gone_when_the_script_that_deleted_it_has_failed() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = setup(&shards, "all").start();
    let mut client = weft.client();
    // The second call goes in a chain.
    for _ in 0..2 {
        client.must_ok(&["SET", "{a}large", &"x".repeat(100_000)]);
        client.must_err(&["EVAL", "redis.call('DEL', KEYS[1] .. 'large') error('late')", "1", "{a}"], "ERR");
        client.must_int("DBSIZE", 0);
    }
}

#[test]
fn publish_counts_each_subscriber_of_another_weft() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let [one, other] = [(); 2].map(|()| setup(&shards, "all").start());
    let (mut publisher, mut subscribers) = (one.client(), Vec::new());
    for count in 1..=20 {
        for (subscribe, publish) in [("SUBSCRIBE news", "PUBLISH news x"), ("SSUBSCRIBE news", "SPUBLISH news x")] {
            subscribers.push(if count % 7 == 0 { &one } else { &other }.client());
            subscribers.last_mut().unwrap().call(subscribe);
            assert_eq!(pipeline(&mut publisher, vec![publish.to_owned(); 2]), [count, count].map(Reply::Integer));
        }
    }
}

#[test]
fn a_script_that_has_run_exists_after_any_flush() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let [one, other] = [(); 2].map(|()| setup(&shards, "all").start());
    let (mut client, digest) = (one.client(), sha1_smol::Sha1::from(COUNT).digest().to_string());
    for (flush, count) in [("FLUSHALL", 1), ("FLUSHALL", 1), ("FLUSHDB", 1), ("SCRIPT FLUSH", 2)] {
        other.client().must_ok(flush);
        client.must_int(&["EVAL", COUNT, "1", "k"], count);
        assert_eq!(client.call(&["SCRIPT", "EXISTS", &digest]), Reply::Array(vec![Reply::Integer(1)]), "{flush}");
    }
}
