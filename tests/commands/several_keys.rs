//! Commands whose keys lie on several shards.

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, encode, on_each};

#[test]
fn mget_answers_in_the_order_of_its_keys_with_doubles_wrong_types_and_missing_ones() {
    on_each(|stage| {
        stage.must_agree(
            "MSET X 1 Y 2 Z 3; MGET X Y Z; MGET Z X X Y Z missing X; DEL Y; LPUSH Y a; MGET X Y Z; MGET Y; MGET missing; MGET; \
             MGET X",
        );
    });
}

#[test]
fn mset_sets_all_and_the_last_value_of_a_key_wins() {
    on_each(|stage| {
        stage.must_agree(
            "MSET X 1 Y 2 X 3 Z 4 Y 5; MGET X Y Z; LPUSH missing-list a; DEL missing-list; MSET X; MSET X 1 Y; MSET; MGET X Y; \
             DEL X; LPUSH X a; MSET X over Y over; MGET X Y",
        );
    });
}

#[test]
fn msetnx_sets_all_or_none() {
    on_each(|stage| {
        stage.must_agree(
            "MSETNX X 1 Y 2; MGET X Y Z; MSETNX Z 3 Y 4; MGET X Y Z; MSETNX Z 3; MSETNX X 1 Y; DEL X Y Z; MSETNX X 1 X 2 Y 3; \
             MGET X Y Z",
        );
    });
}

#[test]
fn del_unlink_exists_and_touch_count_over_shards() {
    on_each(|stage| {
        stage.must_agree(
            "MSET X 1 Y 2 Z 3; EXISTS X Y Z; EXISTS X X Y missing X; TOUCH X X missing Z; DEL X X Y; EXISTS X Y Z; \
             UNLINK Z Z X; EXISTS X Y Z; DEL X Y Z; UNLINK X missing Y; TOUCH X Y; RPUSH X a; SADD Y a; DEL X Y; EXISTS; DEL; \
             TOUCH; UNLINK",
        );
    });
}

#[test]
fn a_command_over_one_shard_but_several_slots_is_whole() {
    on_each(|stage| {
        let [x, ..] = stage.keys();
        let mut client = stage.client();
        let same: Vec<String> = (0..).map(|n| format!("{x}:{n}")).filter(|key| stage.shards().shard_of(key) == 0).take(5).collect();
        let pairs: Vec<String> = same.iter().flat_map(|key| [key.clone(), "v".to_owned()]).collect();
        client.must_ok(&format!("MSET {}", pairs.join(" ")));
        client.must_reply(&format!("MGET {}", same.join(" ")), Reply::array(["v"; 5]));
        client.must_int(&format!("DEL {}", same.join(" ")), 5);
    });
}

#[test]
fn ten_thousand_keys_are_set_read_and_deleted_by_one_command_each() {
    on_each(|stage| {
        let [x, ..] = stage.keys();
        let keys: Vec<String> = (0..5_000).map(|n| format!("{x}:{n}")).collect();
        let mset: Vec<&str> = std::iter::once("MSET").chain(keys.iter().flat_map(|key| [key.as_str(), "value"])).collect();
        let with = |name| std::iter::once(name).chain(keys.iter().map(String::as_str)).collect::<Vec<&str>>();
        // In a cluster this makes as many participants. The test does not measure speed, so the time limits are long.
        let [patience, wait, lease] = ["patience_ms", "lock_wait_timeout_ms", "lease_ms"].map(|key| format!("transactions.{key}"));
        let weft = Weft::setup(stage.shards()).set(&patience, 60_000).set(&wait, 60_000).set(&lease, 60_000).start();
        let mut client = weft.client();
        client.set_patience(PATIENCE * 4);
        client.must_ok(&mset[..]);
        client.must_reply(&with("MGET")[..], Reply::array(vec!["value"; 5_000]));
        client.must_int(&with("EXISTS")[..], 5_000);
        client.must_int(&with("DEL")[..], 5_000);
        client.must_int(&with("UNLINK")[..], 0);
    });
}

#[test]
fn hundreds_of_sets_streams_and_counters_are_one_command_each() {
    const KEYS: usize = 300;
    on_each(|stage| {
        let [x, y, ..] = stage.keys();
        let names = |kind: &str| (0..KEYS).map(|n| format!("{x}:{kind}{n}")).collect::<Vec<_>>();
        let (sets, streams, counters) = (names("set"), names("stream"), names("counter"));
        let mut client = stage.client();
        client.set_patience(PATIENCE * 4);
        for (number, (set, stream)) in sets.iter().zip(&streams).enumerate() {
            client.must_int(&format!("SADD {set} all {number}"), 2);
            client.must_bulk(&format!("XADD {stream} 1-1 number {number}"), "1-1");
        }
        let union = client.call(&format!("SUNION {}", sets.join(" ")));
        assert_eq!(union.items().map(<[Reply]>::len), Some(KEYS + 1));
        client.must_int(&format!("SUNIONSTORE {y} {}", sets.join(" ")), KEYS as i64 + 1);
        client.must_int(&format!("SCARD {y}"), KEYS as i64 + 1);
        let read = client.call(&format!("XREAD STREAMS {} {}", streams.join(" "), vec!["0"; KEYS].join(" ")));
        let found = read.items().unwrap().iter().map(|stream| stream.items().unwrap()[0].text().unwrap());
        assert!(found.eq(streams.iter().cloned()));
        let script = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return #KEYS";
        let count = KEYS.to_string();
        let eval: Vec<&str> = ["EVAL", script, &count].into_iter().chain(counters.iter().map(String::as_str)).collect();
        client.must_int(&eval[..], KEYS as i64);
        client.must_reply(&format!("MGET {}", counters.join(" ")), Reply::array(vec!["1"; KEYS]));
    });
}

/// Work that grows with the square of the keys takes minutes here, and the client gives up.
#[test]
fn the_reply_over_thousands_of_sets_or_streams_is_searched_once() {
    const KEYS: usize = 8_000;
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let names = |kind: &str| (0..KEYS).map(|number| format!("{kind}{number}")).collect::<Vec<_>>();
    let (sets, streams) = (names("set"), names("stream"));
    let fill = sets.iter().zip(&streams).flat_map(|(set, stream)| [format!("SADD {set} {set:x>200}"), format!("XADD {stream} 1-1 f v")]);
    client.send_raw(fill.flat_map(|command| encode(&command)).collect::<Vec<u8>>());
    client.must_receive(":1\r\n$3\r\n1-1\r\n".repeat(KEYS));
    let read = client.call(&format!("XREAD STREAMS {}{}", streams.join(" "), " 0".repeat(KEYS)));
    assert!(read.items().unwrap().iter().map(|stream| stream.items().unwrap()[0].text().unwrap()).eq(streams));
    assert_eq!(client.call(&format!("SUNION {}", sets.join(" "))).items().map(<[Reply]>::len), Some(KEYS));
}

/// The most keys that one WATCH in the slow log of `server` has.
fn longest_watch(server: &Server) -> usize {
    let log = server.client().call("SLOWLOG GET -1");
    let watched = log.items().unwrap().iter().filter_map(|entry| {
        let command: Vec<_> = entry.items()?[3].items()?.iter().filter_map(Reply::text).collect();
        let left_out = command.last()?.strip_prefix("... (").and_then(|text| text.split(' ').next()?.parse::<usize>().ok());
        (command[0] == "WATCH").then_some(command.len() - 1 + left_out.map_or(0, |count| count - 1))
    });
    watched.max().unwrap_or(0)
}

#[test]
fn a_computation_does_not_watch_all_of_its_keys_at_once() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--slowlog-log-slower-than", "0", "--slowlog-max-len", "100000"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let each = |form: fn(usize) -> String| (0..1_000).map(form).collect::<Vec<_>>().join(" ");
    let keys = each(|number| format!("k{number}"));
    client.must_int(&format!("RPUSH list {}", each(|number| number.to_string())), 1_000);
    for (command, count) in [
        (format!("SUNIONSTORE union {keys}"), 0),
        (format!("EVAL return(redis.call('INCR',KEYS[1])) 1000 {keys}"), 1),
        ("SORT list BY k* STORE sorted".to_owned(), 1_000),
    ] {
        client.must_int(&command, count);
        let most = shards.servers().iter().map(longest_watch).max().unwrap();
        assert!(most < 200, "{most} keys are watched by one command for {command:.12}");
    }
}

#[test]
fn many_keys_are_not_watched_by_one_connection() {
    // Redis 7.0 compares each key of a WATCH with all keys that the connection already watches. 20,000 keys keep it busy for a minute.
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--slowlog-log-slower-than", "0", "--slowlog-max-len", "100000"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let keys: Vec<String> = (0..3_000).map(|n| format!("k{n}")).collect();
    let tagged: Vec<String> = keys.iter().map(|key| format!("{{t}}{key}")).collect();
    let with = |head: &[&str], keys: &[String]| head.iter().map(ToString::to_string).chain(keys.iter().cloned()).collect::<Vec<_>>();
    let pairs: Vec<String> = keys.iter().flat_map(|key| [key.clone(), "v".to_owned()]).collect();
    client.must_ok(&with(&["MSET"], &pairs)[..]);
    client.must_reply(&with(&["MGET"], &keys)[..], Reply::array(vec!["v"; 3_000]));
    client.must_int(&with(&["EXISTS"], &keys)[..], 3_000);
    client.must_int(&with(&["EVAL", "return #KEYS", "3000"], &tagged)[..], 3_000);
    client.must_ok("WATCH {t}w");
    client.must_ok("MULTI");
    client.must_queue(&with(&["DEL"], &tagged)[..]);
    client.must_reply("EXEC", Reply::Array(vec![0.into()]));

    for server in shards.servers() {
        let most = longest_watch(server);
        assert!((100..200).contains(&most), "{most} keys are watched by one command");
    }
}

#[test]
fn more_keys_than_can_be_watched_are_read_under_locks() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        // One connection to each shard, for 1,024 keys.
        let weft = Weft::setup(&shards).set("upstream.leased_connections_max", 2).start();
        let mut client = weft.client();
        let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
        client.must_ok(&format!("MSET {a} 1 {b} 2"));
        let keys: Vec<String> = (0..3_000).map(|n| format!("none{n}")).chain([b, a]).collect();
        let mget: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
        let mut transactions = || {
            let info = client.call("INFO weft").text().unwrap();
            let count = info.lines().find_map(|line| line.strip_prefix("txn_two_phase_committed:")?.parse::<u32>().ok()).unwrap();
            (count, client.call(&mget[..]))
        };
        let (before, reply) = transactions();
        let found = vec![Reply::Nil; 3_000].into_iter().chain(["2".into(), "1".into()]).collect();
        assert_eq!(reply, Reply::Array(found));
        assert_eq!(transactions().0, before + 1);
    }
}

#[test]
fn several_shards_at_once_are_split_or_refused_where_the_configuration_says_so() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let split = Weft::setup(stage.shards()).set("transactions.multi_key", "split").start();
        let mut client = split.client();
        client.must_ok(&format!("MSET {x} 1 {y} 2"));
        client.must_reply(&format!("MGET {x} {z} {y}"), Reply::Array(vec!["1".into(), Reply::Nil, "2".into()]));
        client.must_int(&format!("MSETNX {x} 1 {z} 2"), 0);
        client.must_int(&format!("DEL {x} {y} {z}"), 2);
        let reject = Weft::setup(stage.shards()).set("transactions.multi_key", "reject").start();
        let mut client = reject.client();
        client.must_err(&format!("MSET {x} 1 {y} 2"), "CROSSSLOT Keys in request don't hash to the same slot");
        client.must_err(&format!("MGET {x} {y}"), "CROSSSLOT");
        client.must_ok(&format!("MSET {x} 1 {{{x}}}b 2"));
        client.must_err(&format!("XREAD STREAMS {x} {y} 0 0"), "CROSSSLOT");
    });
}

#[test]
fn each_class_of_commands_is_treated_as_the_configuration_says() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        for (setting, per_mset, per_del) in [("{deletes: split}", 1, 0), ("{writes: split, deletes: atomic}", 0, 1)] {
            let weft = Weft::setup(stage.shards()).set("transactions.multi_key", setting).start();
            let mut client = weft.client();
            let transactions = |client: &mut Client| {
                let info = client.call("INFO weft").text().unwrap();
                let count = info.lines().find_map(|line| line.strip_prefix("txn_two_phase_committed:")).map(str::to_owned);
                count.unwrap().parse::<u32>().unwrap()
            };
            client.must_ok(&format!("MSET {x} 1 {y} 2 {z} 3"));
            assert_eq!(transactions(&mut client), per_mset, "{setting}");
            client.must_int(&format!("DEL {x} {y} {z}"), 3);
            assert_eq!(transactions(&mut client), per_mset + per_del, "{setting}");
        }
        let commands = [
            ("reads", format!("MGET {x} {y}")),
            ("writes", format!("MSET {x} 1 {y} 2")),
            ("deletes", format!("UNLINK {y} {z}")),
            ("computed", format!("RENAME {x} {z}")),
            ("scripts", format!("EVAL return{{}} 2 {x} {y}")),
        ];
        for (class, _) in &commands {
            let weft = Weft::setup(stage.shards()).set("transactions.multi_key", format!("{{{class}: reject}}")).start();
            let mut client = weft.client();
            for (other, command) in &commands {
                let reply = client.call(command.as_str());
                let refused = matches!(&reply, Reply::Error(error) if error.starts_with("CROSSSLOT"));
                assert_eq!(refused, class == other, "{class} is refused: {command} is answered {reply:?}");
            }
        }
    });
}

#[test]
fn a_number_of_keys_that_is_none_reads_as_from_one_server() {
    on_each(|stage| {
        stage.must_agree(
            "SINTERCARD 1.0 X; ZUNION 1.0 Y; ZUNION 01 Z; ZUNION x X; ZUNION 5 Y; ZINTERSTORE X 2.0 Y Z; LMPOP 1.0 Z LEFT; EVAL x 1.5 Y; \
             BZMPOP 0 1.0 Z MIN; MULTI; SINTERCARD 1.0 Y; SINTERCARD 1.0 Z; EXEC",
        );
    });
}

#[test]
fn xread_tells_that_one_of_its_keys_is_no_stream() {
    on_each(|stage| stage.must_agree("XADD X 1-1 f v; SET Y v; XREAD STREAMS X Z 0 0; XREAD STREAMS X Y 0 0; XREAD STREAMS Z Y 0 0"));
}

#[test]
fn an_xread_of_many_streams_is_watched_in_parts() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, mut direct) = (weft.client(), shards.servers()[0].client());
    let names: Vec<String> = (0..1000).map(|number| format!("s{number}")).collect();
    let filled = [&names[3], &names[500], &names[999]];
    filled.iter().for_each(|name| client.must_bulk(&format!("XADD {name} 1-1 f v"), "1-1"));
    let reply = client.call(&format!("XREAD STREAMS {}{}", names.join(" "), " 0".repeat(names.len())));
    let found: Vec<String> = reply.items().unwrap().iter().filter_map(|stream| stream.items()?[0].text()).collect();
    assert_eq!(found, filled.map(String::clone));
    // A server takes quadratic time for the keys that one connection watches.
    assert!(direct.call("INFO commandstats").text().unwrap().contains("cmdstat_xread:calls=4,"));
}
