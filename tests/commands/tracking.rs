//! Client-side caching: a client's cached values are invalidated, whichever client changes them, and with whatever command.

use super::pipelines::{pipeline, send, statistic};
use crate::support::{Client, Clock, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, eventually};

/// Runs `test` with two proxies before three shards, in every mode.
fn everywhere(test: impl Fn(&mut Shards, &[Weft; 2])) {
    for mode in Mode::ALL {
        before(Shards::start(mode, Flavor::main(), 3), &test);
    }
}

fn before(mut shards: Shards, test: impl Fn(&mut Shards, &[Weft; 2])) {
    let proxies = [Weft::start(&shards), Weft::start(&shards)];
    test(&mut shards, &proxies);
}

/// A client with CLIENT TRACKING and these `options`.
#[track_caller]
fn keeper(weft: &Weft, options: &str) -> Client {
    let mut client = weft.client_resp3();
    client.must_ok(&format!("CLIENT TRACKING ON {options}"));
    client
}

fn keys(shards: &Shards) -> [String; 3] {
    [0, 1, 2].map(|index| shards.key_on(index, "kept"))
}

fn invalidation(keys: &[&str]) -> Reply {
    Reply::Push(vec!["invalidate".into(), Reply::array(keys.iter().copied())])
}

fn of_all() -> Reply {
    Reply::Push(vec!["invalidate".into(), Reply::Nil])
}

/// Receives an invalidation for each of the `expected` keys, in any order.
#[track_caller]
fn must_hear_of(client: &mut Client, expected: &[String]) {
    let mut heard: Vec<String> = expected.iter().map(|_| key_in(&client.receive())).collect();
    heard.sort();
    let mut expected = expected.to_vec();
    expected.sort();
    assert_eq!(heard, expected);
}

#[track_caller]
fn key_in(message: &Reply) -> String {
    match message.items() {
        Some([word, Reply::Array(keys)]) if *word == "invalidate".into() && keys.len() == 1 => keys[0].text().expect("a name"),
        _ => panic!("{message:?} instead of an invalidation of one key"),
    }
}

#[test]
fn what_is_kept_is_invalidated_by_a_write_through_another_proxy() {
    everywhere(|shards, proxies| {
        let names = keys(shards);
        let mut keeper = keeper(&proxies[0], "");
        let mut writer = proxies[1].client();
        for name in &names {
            writer.must_ok(&["SET", name, "1"]);
            keeper.must_bulk(&["GET", name], "1");
            writer.must_ok(&["SET", name, "2"]);
            assert_eq!(keeper.receive(), invalidation(&[name]));
            // No client caches the key any more, so there is no second invalidation.
            writer.must_ok(&["SET", name, "3"]);
        }
        let [x, y, z] = &names;
        assert_eq!(keeper.call(&["MGET", x, y, z]), Reply::array(["3", "3", "3"]));
        writer.must_ok("MULTI");
        names.iter().for_each(|name| writer.must_queue(&["SET", name, "4"]));
        assert_eq!(writer.call("EXEC"), Reply::Array(vec![Reply::ok(); 3]));
        must_hear_of(&mut keeper, &names);
        // Values that were read in a transaction are tracked too.
        keeper.must_ok("MULTI");
        names.iter().for_each(|name| keeper.must_queue(&["GET", name]));
        assert_eq!(keeper.call("EXEC"), Reply::array(["4", "4", "4"]));
        writer.must_int(&["DEL", x, y, z], 3);
        must_hear_of(&mut keeper, &names);
        keeper.must_reply("PING", Reply::Simple("PONG".into()));
    });
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs Linux")]
#[test]
fn what_expires_is_invalidated() {
    for mode in Mode::ALL {
        let clock = Clock::ahead_by(0);
        before(Shards::with_clocks(mode, [(); 3].map(|()| clock.clone())), |shards, proxies| {
            let mut keeper = keeper(&proxies[0], "");
            let mut writer = proxies[1].client();
            // The nodes must not take each other for dead when the test advances the clock.
            (0..3).for_each(|index| shards.server(index).set_option("cluster-node-timeout", "3600000"));
            for (name, minutes) in keys(shards).iter().zip(1..) {
                writer.must_ok(&["SET", name, "1", "EX", "60"]);
                keeper.must_bulk(&["GET", name], "1");
                clock.set(minutes * 60);
                assert_eq!(keeper.receive(), invalidation(&[name]));
            }
        });
    }
}

#[test]
fn what_is_flushed_is_invalidated() {
    everywhere(|shards, proxies| {
        let mut keeper = keeper(&proxies[0], "");
        let mut writer = proxies[1].client();
        for name in &keys(shards) {
            writer.must_ok(&["SET", name, "1"]);
            keeper.must_bulk(&["GET", name], "1");
        }
        writer.must_ok("FLUSHALL");
        assert_eq!(keeper.receive(), of_all());
    });
}

#[test]
fn when_a_shard_dies_everything_is_invalidated_and_nothing_is_kept_until_it_is_heard_again() {
    everywhere(|shards, proxies| {
        let names = keys(shards);
        let mut keeper = keeper(&proxies[0], "");
        for name in &names {
            keeper.must_nil(&["GET", name]);
        }
        shards.server(0).process().kill();
        assert_eq!(keeper.receive(), of_all());
        keeper.must_nil(&["GET", &names[1]]);
        assert_eq!(keeper.receive(), invalidation(&[&names[1]]));
        shards.server(0).restart();
        // While weft cannot hear a shard, each value comes with its invalidation. Later, the client may cache it.
        let mut writer = proxies[1].client();
        eventually(PATIENCE, "values are kept again", || {
            keeper.send(&["GET", &names[2]]);
            keeper.send("PING");
            let mut replies = vec![keeper.receive()];
            while replies.last() != Some(&Reply::Simple("PONG".into())) {
                replies.push(keeper.receive());
            }
            replies == [Reply::Nil, Reply::Simple("PONG".into())]
        });
        writer.must_ok(&["SET", &names[2], "1"]);
        assert_eq!(keeper.receive(), invalidation(&[&names[2]]));
    });
}

#[test]
fn a_client_never_keeps_what_it_has_overwritten() {
    everywhere(|shards, proxies| {
        let names = keys(shards);
        let mut keeper = keeper(&proxies[0], "");
        for name in &names {
            keeper.must_nil(&["GET", name]);
            keeper.must_ok(&["SET", name, "1"]);
            assert_eq!(keeper.receive(), invalidation(&[name]));
        }
        let [x, y, z] = &names;
        keeper.must_bulk(&["GET", x], "1");
        keeper.must_bulk(&["GET", y], "1");
        keeper.must_ok(&["MSET", x, "2", y, "2", z, "2"]);
        must_hear_of(&mut keeper, &[x.clone(), y.clone()]);
        keeper.must_reply("PING", Reply::Simple("PONG".into()));
    });
}

#[test]
fn with_noloop_a_client_is_spared_its_own_replacements_and_nobody_elses_changes() {
    everywhere(|shards, proxies| {
        let [x, y, z] = keys(shards);
        let mut keeper = keeper(&proxies[0], "NOLOOP");
        let mut writer = proxies[1].client();
        assert_eq!(keeper.call(&["MGET", &x, &y, &z]), Reply::Array(vec![Reply::Nil; 3]));
        keeper.must_ok(&["SET", &x, "1"]);
        keeper.must_ok(&["MSET", &x, "2", "other", "2"]);
        keeper.must_ok(&["EVAL", "return redis.call('set', KEYS[1], '3')", "1", &y]);
        keeper.must_reply("PING", Reply::Simple("PONG".into()));
        // This HDEL changes nothing, so the client's cached value stays valid.
        keeper.must_int(&["HDEL", &z, "field"], 0);
        writer.must_ok(&["SET", &z, "3"]);
        assert_eq!(keeper.receive(), invalidation(&[&z]));
    });
}

#[test]
fn with_noloop_and_prefixes_a_client_hears_of_its_own_values_when_they_are_replaced_or_gone() {
    everywhere(|shards, proxies| {
        let [x, y, z] = keys(shards);
        let mut keeper = keeper(&proxies[0], "BCAST NOLOOP");
        let mut writer = proxies[1].client();
        keeper.must_ok(&["SET", &x, "1"]);
        keeper.must_ok(&["SET", &x, "2"]);
        keeper.must_ok(&["MSET", &x, "3", &y, "3", &z, "3"]);
        keeper.must_ok(&["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", "1", &y, "4"]);
        // A report of these writes that came after the next ones would bring an invalidation too many, which is allowed. So the shards
        // must have applied them, and weft must have looked at the values: it does so before it reads a key that is reported later.
        assert_eq!(writer.call(&["MGET", &x, &y, &z]), Reply::array(["3", "4", "3"]));
        for later in [0, 1, 2].map(|shard| shards.key_on(shard, "later")) {
            writer.must_ok(&["SET", &later, "1"]);
            assert_eq!(keeper.receive(), invalidation(&[&later]));
            keeper.must_bulk(&["GET", &later], "1");
        }
        writer.must_ok(&["SET", &x, "5"]);
        writer.must_int(&["DEL", &y], 1);
        writer.must_int(&["APPEND", &z, "6"], 2);
        must_hear_of(&mut keeper, &[x.clone(), y.clone(), z.clone()]);
        // After it has read the key, the client is told of each change again.
        keeper.must_ok(&["SET", &x, "7"]);
        keeper.must_bulk(&["GET", &x], "7");
        writer.must_ok(&["SET", &x, "7"]);
        assert_eq!(keeper.receive(), invalidation(&[&x]));
    });
}

#[test]
fn a_script_that_reads_nothing_leaves_nothing_to_be_kept() {
    everywhere(|shards, proxies| {
        let [x, y, _] = keys(shards);
        let mut keeper = keeper(&proxies[0], "");
        let mut writer = proxies[1].client();
        keeper.must_nil(&["EVAL", "redis.call('set', KEYS[1], 1)", "2", &x, &x]);
        writer.must_ok(&["SET", &x, "2"]);
        keeper.must_nil(&["EVAL", "redis.call('get', KEYS[1])", "1", &y]);
        writer.must_ok(&["SET", &y, "2"]);
        assert_eq!(keeper.receive(), invalidation(&[&y]));
    });
}

#[test]
fn with_noloop_a_client_that_prolongs_its_key_hears_only_of_the_changes_of_others() {
    const PROLONG: &str = "redis.call('PEXPIRE', KEYS[1], 600000) return redis.call('GET', KEYS[1])";
    everywhere(|shards, proxies| {
        let mut writer = proxies[1].client();
        for (options, prefix) in [("NOLOOP", "read"), ("BCAST NOLOOP PREFIX all", "all")] {
            let [lock, later] = ["lock", "later"].map(|name| shards.key_on(1, &format!("{prefix}:{name}")));
            let mut keeper = keeper(&proxies[0], options);
            keeper.must_nil(&["GET", &later]);
            keeper.must_bulk(&["EVAL", "redis.call('INCR', KEYS[1]) return redis.call('GET', KEYS[1])", "1", &lock], "1");
            keeper.must_bulk(&["EVAL", PROLONG, "1", &lock], "1");
            keeper.must_int(&["PEXPIRE", &lock, "700000"], 1);
            keeper.must_ok("MULTI");
            keeper.must_queue(&["INCR", &lock]);
            keeper.must_queue(&["GET", &lock]);
            keeper.must_reply("EXEC", Reply::Array(vec![2.into(), "2".into()]));
            // A shard reports in order, so an echo would come first.
            for key in [&later, &lock] {
                writer.must_ok(&["SET", key, "theirs"]);
                assert_eq!(keeper.receive(), invalidation(&[key]), "{options}");
            }
        }
    });
}

#[test]
fn with_noloop_a_change_right_before_or_behind_the_clients_own_script_is_told() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let server = &shards.servers()[0];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).through(&wire, server).start();
    let mut keeper = keeper(&weft, "NOLOOP");
    for (way, key) in [(Way::Requests, "before"), (Way::Replies, "behind")] {
        keeper.must_nil(&["GET", key]);
        wire.set(way, "~held~", Fault::Hold);
        keeper.send(&["EVAL", "redis.call('INCR', KEYS[1]) return ARGV[1]", "1", key, "~held~"]);
        wire.must_spring();
        server.client().must_ok(&["SET", key, "7"]);
        wire.release();
        assert_eq!([keeper.receive(), keeper.receive()], ["~held~".into(), invalidation(&[key])]);
    }
}

#[test]
fn a_key_that_a_script_reads_without_declaring_it_is_tracked() {
    const FOLLOW: &str = "return redis.call('GET', redis.call('GET', KEYS[1]))";
    let test = |_: &mut Shards, proxies: &[Weft; 2]| {
        let mut writer = proxies[1].client();
        let library = format!("#!lua name=lib\nredis.register_function('follow', function(KEYS) {FOLLOW} end)");
        writer.must_bulk(&["FUNCTION", "LOAD", &library], "lib");
        let mut calls = Vec::new();
        for (verb, name) in [("EVAL_RO", FOLLOW), ("FCALL", "follow")] {
            for names in [["{page}:latest", "{page}:7"], ["{page}:next", "{other}:7"], ["latest", "page:7"]] {
                let [pointer, target] = names.map(|name| format!("{name}:{verb}"));
                writer.must_ok(&["SET", &pointer, &target]);
                writer.must_ok(&["SET", &target, "old"]);
                calls.push((verb, name, pointer, target));
            }
        }
        for (verb, name, pointer, target) in calls {
            let mut keeper = keeper(&proxies[0], "");
            keeper.must_bulk(&[verb, name, "1", &pointer], "old");
            writer.must_ok(&["SET", &target, "new"]);
            assert_eq!(keeper.receive(), invalidation(&[&target]));
        }
    };
    everywhere(test);
    before(Shards::fixed(Flavor::main(), 1), test);
}

#[test]
fn a_script_whose_text_and_arguments_name_its_keys_tracks_no_others() {
    everywhere(|_, proxies| {
        let mut keeper = keeper(&proxies[0], "");
        let mut writer = proxies[1].client();
        keeper.must_nil(&["EVAL", "return redis.call('GET', KEYS[1] .. ARGV[1])", "1", "{page}", ":7"]);
        writer.must_ok("SET {page}:8 new");
        writer.must_ok("SET {page}:7 new");
        assert_eq!(keeper.receive(), invalidation(&["{page}:7"]));
    });
}

/// A client's cache of one value. It holds the latest value, unless an invalidation came later.
#[derive(Default)]
struct Cache(Option<i64>);

impl Cache {
    fn take(&mut self, message: &Reply) {
        self.0 = match message {
            Reply::Push(_) => None,
            Reply::Array(values) => number(&values[0]),
            value => number(value),
        };
    }
}

fn number(value: &Reply) -> Option<i64> {
    Some(value.text().expect("a number").parse().expect("a number"))
}

#[test]
fn no_invalidation_is_lost_while_reads_are_in_flight() {
    const ROUNDS: i64 = 100;
    const READS: i64 = 3;
    everywhere(|shards, proxies| {
        let [x, name, _] = keys(shards);
        let mut writer = proxies[1].client();
        writer.must_ok(&["SET", &x, "0"]);
        let reads: [&[&str]; 3] = [&["GET", &name], &["MGET", &name, &x], &["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", &name]];
        for (options, read) in ["", "BCAST PREFIX kept"].into_iter().flat_map(|options| reads.map(|read| (options, read))) {
            let mut keeper = keeper(&proxies[0], options);
            let mut cache = Cache::default();
            writer.must_ok(&["SET", &name, "0"]);
            for round in 1..=ROUNDS {
                // The write runs before, between or after the reads. Its invalidation comes before or after their replies.
                (0..READS).for_each(|_| keeper.send(read));
                let (mut values, mut due) = (0, true);
                while values < READS {
                    if values == round % READS && std::mem::take(&mut due) {
                        writer.send(&["INCR", &name]);
                    }
                    let message = keeper.receive();
                    values += i64::from(!matches!(message, Reply::Push(_)));
                    cache.take(&message);
                }
                assert_eq!(writer.receive(), Reply::Integer(round));
                // The remaining invalidations come without a further request.
                while cache.0.is_some_and(|value| value != round) {
                    cache.take(&keeper.receive());
                }
            }
        }
    });
}

#[test]
fn one_client_is_told_in_place_of_others_in_either_protocol() {
    everywhere(|shards, proxies| {
        let [x, y, _] = keys(shards);
        let mut writer = proxies[1].client();
        for resp3 in [false, true] {
            let mut told = if resp3 { proxies[0].client_resp3() } else { proxies[0].client() };
            let Reply::Integer(id) = told.call("CLIENT ID") else { panic!("a number") };
            told.call("SUBSCRIBE __redis__:invalidate");
            let mut readers: Vec<Client> = (0..4).map(|_| proxies[0].client()).collect();
            for reader in &mut readers {
                reader.must_ok(&format!("CLIENT TRACKING ON REDIRECT {id}"));
                reader.must_int("CLIENT GETREDIR", id);
            }
            for (reader, name) in readers.iter_mut().zip([&x, &y, &x, &y]) {
                reader.call(&["GET", name]);
            }
            writer.must_ok(&["MSET", &x, "1", &y, "1"]);
            let heard: Vec<Reply> = (0..4).map(|_| told.receive()).collect();
            for name in [&x, &y] {
                let expected = match resp3 {
                    true => invalidation(&[name]),
                    false => Reply::Array(vec!["message".into(), "__redis__:invalidate".into(), Reply::array([name.as_str()])]),
                };
                assert_eq!(heard.iter().filter(|message| **message == expected).count(), 2, "{heard:?}");
            }
            readers.iter_mut().for_each(|reader| assert_eq!(reader.call("PING"), Reply::Simple("PONG".into())));
            drop(told);
            let mut reader = keeper(&proxies[0], "");
            eventually(PATIENCE, "the other is gone", || {
                matches!(reader.call(&format!("CLIENT TRACKING ON REDIRECT {id}")), Reply::Error(text)
                    if text == "ERR The client ID you want redirect to does not exist")
            });
        }
    });
}

#[test]
fn with_prefixes_a_client_hears_of_keys_that_it_has_not_read_and_of_none_of_wefts() {
    everywhere(|shards, proxies| {
        let names = keys(shards);
        let mut all = keeper(&proxies[0], "BCAST");
        let mut some = keeper(&proxies[0], "BCAST PREFIX kept PREFIX other");
        let mut writer = proxies[1].client();
        writer.must_ok("MULTI");
        names.iter().for_each(|name| writer.must_queue(&["SET", name, "1"]));
        writer.must_queue("SET unheard 1");
        assert_eq!(writer.call("EXEC"), Reply::Array(vec![Reply::ok(); 4]));
        writer.must_ok("SET other:1 1");
        let heard = |client: &mut Client, count: usize| {
            let mut keys: Vec<String> = Vec::new();
            while keys.len() < count {
                let message = client.receive();
                let Some([_, Reply::Array(names)]) = message.items() else { panic!("{message:?}") };
                keys.extend(names.iter().filter_map(Reply::text));
            }
            keys.sort();
            keys
        };
        let mut expected: Vec<String> = names.iter().cloned().chain(["other:1".to_owned()]).collect();
        expected.sort();
        assert_eq!(heard(&mut some, 4), expected);
        expected.push("unheard".to_owned());
        expected.sort();
        assert_eq!(heard(&mut all, 5), expected);
    });
}

#[test]
fn only_what_was_asked_for_is_kept_with_optin_and_optout() {
    everywhere(|shards, proxies| {
        let [x, y, z] = keys(shards);
        let mut opt_in = keeper(&proxies[0], "OPTIN");
        let mut opt_out = keeper(&proxies[0], "OPTOUT");
        let mut writer = proxies[1].client();
        for (keeper, word, first, second) in [(&mut opt_in, "YES", &y, &x), (&mut opt_out, "NO", &x, &y)] {
            keeper.must_ok(&format!("CLIENT CACHING {word}"));
            keeper.must_nil(&["GET", &x]);
            keeper.must_nil(&["GET", &y]);
            let kept = if word == "YES" { &x } else { &y };
            for name in [first, second, &z] {
                writer.must_ok(&["SET", name, "1"]);
            }
            assert_eq!(keeper.receive(), invalidation(&[kept]));
            keeper.must_reply("PING", Reply::Simple("PONG".into()));
            writer.must_int(&["DEL", &x, &y], 2);
        }
        // CLIENT CACHING applies to a whole transaction.
        opt_in.must_ok("CLIENT CACHING YES");
        opt_in.must_ok("MULTI");
        opt_in.must_queue(&["GET", &x]);
        opt_in.must_queue(&["GET", &y]);
        assert_eq!(opt_in.call("EXEC"), Reply::Array(vec![Reply::Nil; 2]));
        writer.must_ok(&["MSET", &x, "1", &y, "1"]);
        must_hear_of(&mut opt_in, &[x.clone(), y.clone()]);
    });
}

#[test]
fn when_there_are_too_many_keys_some_are_invalidated() {
    let shards = Shards::start(Mode::ALL[0], Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("limits.tracked_keys_max", 10).start();
    let mut keeper = keeper(&weft, "");
    for number in 0..25 {
        keeper.send(&["GET", &number.to_string()]);
    }
    let messages: Vec<Reply> = (0..40).map(|_| keeper.receive()).collect();
    let told = messages.iter().filter(|message| matches!(message, Reply::Push(_))).map(key_in).count();
    assert_eq!(told, 15, "{messages:?}");
    keeper.must_ok("CONFIG SET tracking-table-max-keys 9");
    key_in(&keeper.receive());
    let Reply::Verbatim(_, info) = keeper.call("INFO stats") else { panic!("a text") };
    assert!(String::from_utf8_lossy(&info).contains("\r\ntracking_total_keys:9\r\ntracking_total_items:9\r\n"));
}

#[test]
fn a_client_that_has_read_nothing_hears_once_of_each_flush() {
    everywhere(|_, proxies| {
        let mut client = keeper(&proxies[0], "");
        for (weft, flush) in proxies.iter().zip(["FLUSHALL", "FLUSHDB"]) {
            weft.client().must_ok(flush);
            assert_eq!(client.receive(), of_all());
            client.must_bulk("ECHO once", "once");
        }
    });
}

#[test]
fn requests_of_a_client_that_caches_share_their_round_trips() {
    // The first three are the cache misses of rueidis.
    let kinds = [
        ("OPTIN", "CLIENT CACHING YES; MULTI; PTTL @; GET @; EXEC"),
        ("OPTIN", "CLIENT CACHING YES; MULTI; PTTL @a; PTTL @b; MGET @a @b; EXEC"),
        ("BCAST PREFIX k", "ECHO nothing; MULTI; PTTL @; GET @; EXEC"),
        ("OPTIN", "MULTI; INCR w@; EXPIRE w@ 60; EXEC"),
        ("NOLOOP", "SET w@ 1; EXPIRE w@ 60; GET @"),
        ("", "EVAL_RO return(redis.call('GET',redis.call('GET',KEYS[1])or(KEYS[1]))) 1 {same}@"),
    ];
    everywhere(|shards, proxies| {
        let mut direct = Vec::from_iter(shards.servers().iter().map(|server| server.client()));
        let mut writes = || direct.iter_mut().map(|shard| statistic(shard, "total_writes_processed")).sum::<u64>();
        for (options, kind) in kinds {
            let mut keeper = keeper(&proxies[0], options);
            // The first pipelines open connections, and chores of weft's own may fall into any.
            eventually(PATIENCE, kind, || {
                let before = writes();
                let replies = pipeline(&mut keeper, (0..96).map(|number| kind.replace('@', &format!("k{number}"))));
                assert_eq!(replies.iter().find(|reply| matches!(reply, Reply::Error(_) | Reply::Push(_))), None);
                writes() - before < 80
            });
        }
    });
}

#[test]
fn each_transaction_of_a_pipeline_is_tracked_as_it_asks() {
    everywhere(|shards, proxies| {
        let [x, y, z] = keys(shards);
        let own = shards.key_on(0, "own");
        let mut keeper = keeper(&proxies[0], "OPTIN");
        let requests = [
            format!("CLIENT CACHING YES; MULTI; MGET {x} {y} {own}; EXEC"),
            format!("MULTI; GET {z}; EXEC"),
            format!("MULTI; INCR {own}; EXEC"),
        ];
        assert_eq!(pipeline(&mut keeper, requests).last(), Some(&Reply::array([1_i64])));
        assert_eq!(keeper.receive(), invalidation(&[&own]));
        let mut writer = proxies[1].client();
        for name in [&z, &x, &y] {
            writer.must_ok(&["SET", name, "1"]);
        }
        must_hear_of(&mut keeper, &[x, y]);
        keeper.must_bulk("ECHO last", "last");
    });
}

#[test]
fn a_change_while_a_read_waits_is_told_behind_its_reply() {
    const OWNER: &str = "1-1-1-1";
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("workers", 1).set("transactions.lock_wait_timeout_ms", 60_000).start();
    let mut writer = weft.client();
    let mut witness = keeper(&weft, "BCAST");
    let mut target = weft.client_resp3();
    let Reply::Integer(id) = target.call("CLIENT ID") else { panic!("a number") };
    let [locked, name, _] = keys(&shards);
    for options in [String::new(), "BCAST".to_owned(), format!("REDIRECT {id}")] {
        for first in [format!("GET {locked}"), format!("MULTI; GET {locked}; EXEC")] {
            let mut keeper = keeper(&weft, &options);
            let waits = statistic(&mut writer, "lock_waits");
            shards.lock(&locked, OWNER, u64::MAX / 2);
            let sent = send(&mut keeper, [first, format!("MULTI; EXISTS {name}; EXEC")]);
            eventually(PATIENCE, "the first read waits", || statistic(&mut writer, "lock_waits") > waits);
            writer.must_ok(&["SET", &name, "1"]);
            assert_eq!(witness.receive(), invalidation(&[&name]));
            target.must_bulk("ECHO untold", "untold");
            shards.unlock(&locked, OWNER);
            let replies = Vec::from_iter((0..sent).map(|_| keeper.receive()));
            assert_eq!(replies.last(), Some(&Reply::array([1_i64])), "{options}: {replies:?}");
            let told = if options.starts_with("REDIRECT") { &mut target } else { &mut keeper };
            assert_eq!(told.receive(), invalidation(&[&name]), "{options}");
        }
    }
}

#[test]
fn a_pipelined_script_tracks_the_keys_that_it_finds() {
    everywhere(|shards, proxies| {
        let [pointer, target, _] = keys(shards);
        let follow = format!("EVAL_RO return(redis.call('GET',redis.call('GET',KEYS[1]))) 1 {pointer}");
        let mut writer = proxies[0].client();
        writer.must_ok(&["MSET", &pointer, &pointer, &target, "old"]);
        writer.must_bulk(&follow, &pointer);
        writer.must_ok(&["SET", &pointer, &target]);
        let mut keeper = keeper(&proxies[0], "");
        assert_eq!(pipeline(&mut keeper, [follow, "ECHO old".to_owned()]), vec![Reply::from("old"); 2]);
        writer.must_ok(&["SET", &target, "new"]);
        assert_eq!(keeper.receive(), invalidation(&[&target]));
    });
}
