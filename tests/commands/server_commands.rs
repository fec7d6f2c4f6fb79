//! Commands about the server. Behind weft there are several servers, and a client sees them as one.

use std::process::{Command, Output};

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, eventually};

const GET: &str = "return redis.call('get', KEYS[1])";

fn digest(client: &mut Client) -> String {
    client.call(&["SCRIPT", "LOAD", GET]).text().expect("a digest")
}

#[test]
fn a_script_is_loaded_on_every_shard() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let digest = digest(&mut client);
        client.must_reply(&format!("SCRIPT EXISTS {digest} nonsense"), Reply::Array(vec![1.into(), 0.into()]));
        for index in 0..3 {
            let key = shards.key_on(index, "k");
            client.must_ok(&format!("SET {key} {index}"));
            client.must_bulk(&format!("EVALSHA {digest} 1 {key}"), &index.to_string());
        }
        client.must_ok("SCRIPT FLUSH");
        client.must_reply(&format!("SCRIPT EXISTS {digest}"), Reply::Array(vec![0.into()]));
        client.must_err(&format!("EVALSHA {digest} 1 k"), "NOSCRIPT");
        // The flush has removed weft's own scripts too. weft loads them again.
        client.must_ok("SET k v");
        client.must_ok("SCRIPT FLUSH SYNC");
        client.must_ok("MULTI");
        (0..3).for_each(|index| client.must_queue(&format!("SET {} w", shards.key_on(index, "k"))));
        client.must_reply("EXEC", Reply::array([Reply::ok(), Reply::ok(), Reply::ok()]));
        client.must_err("SCRIPT KILL", "NOTBUSY");
        client.must_err("SCRIPT FLUSH NONSENSE", "ERR SCRIPT FLUSH only support SYNC|ASYNC option");
    }
}

#[test]
fn a_script_that_a_shard_forgot_is_given_back_to_it() {
    for flavor in Flavor::usual() {
        let mut shards = Shards::fixed(flavor, 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let key = shards.key_on(1, "k");
        let digest = digest(&mut client);
        client.must_nil(&format!("EVALSHA {digest} 1 {key}"));
        shards.server(1).restart();
        eventually(PATIENCE, "the shard is back", || {
            client.call(&format!("GET {key}")) == Reply::Nil && client.call(&format!("EVALSHA {digest} 1 {key}")) == Reply::Nil
        });

        // This script has only run by its text, on the other shard.
        let (other, body) = (shards.key_on(0, "k"), "return 'from ' .. KEYS[1]");
        client.must_bulk(&["EVAL", body, "1", &other], &format!("from {other}"));
        let digest = client.call(&["SCRIPT", "LOAD", body]).text().expect("a digest");
        shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
        client.must_bulk(&format!("EVALSHA {} 1 {key}", digest.to_uppercase()), &format!("from {key}"));
    }
}

#[test]
fn a_script_that_says_noscript_itself_is_not_run_twice() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let body = "redis.call('incr', KEYS[1]) return redis.error_reply('NOSCRIPT no')";
    let digest = client.call(&["SCRIPT", "LOAD", body]).text().expect("a digest");
    client.must_err(&format!("EVALSHA {digest} 1 n"), "NOSCRIPT no");
    client.must_bulk("GET n", "1");
}

#[test]
fn functions_are_the_same_on_every_shard() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let library = "#!lua name=lib\nredis.register_function('twice', function(keys, args) return args[1] * 2 end)";
        client.must_bulk(&["FUNCTION", "LOAD", library], "lib");
        client.must_err(&["FUNCTION", "LOAD", library], "ERR Library 'lib' already exists");
        client.must_bulk(&["FUNCTION", "LOAD", "REPLACE", library], "lib");
        let twice_everywhere = |client: &mut Client| {
            for index in 0..3 {
                client.must_int(&format!("FCALL twice 1 {} 21", shards.key_on(index, "k")), 42);
            }
        };
        twice_everywhere(&mut client);
        assert_eq!(client.call("FUNCTION LIST").items().map(<[_]>::len), Some(1));
        let Reply::Bulk(dump) = client.call("FUNCTION DUMP") else { panic!("a dump") };
        client.must_ok("FUNCTION DELETE lib");
        client.must_err("FCALL twice 1 k 21", "ERR Function not found");
        client.must_ok(&[&b"FUNCTION"[..], b"RESTORE", &dump]);
        twice_everywhere(&mut client);
        client.must_ok("FUNCTION FLUSH");
        client.must_reply("FUNCTION LIST", Reply::Array(vec![]));
        assert!(matches!(client.call("FUNCTION STATS"), Reply::Array(_)));
        client.must_err("FUNCTION KILL", "NOTBUSY");
    }
}

#[test]
fn weft_answers_like_a_single_server() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("limits.clients_max", 77).start();
    let mut client = weft.client();
    for command in ["CLUSTER INFO", "CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "CLUSTER KEYSLOT k", "READONLY", "ASKING"] {
        client.must_reply(command, Reply::Error("ERR This instance has cluster support disabled".into()));
    }
    client.must_err("CLUSTER NONSENSE", "ERR unknown subcommand 'NONSENSE'. Try CLUSTER HELP.");
    client.must_reply("ROLE", Reply::Array(vec!["master".into(), 0.into(), Reply::Array(vec![])]));
    client.must_bulk("ACL WHOAMI", "default");
    client.must_reply("ACL USERS", Reply::Array(vec!["default".into()]));
    client.must_reply("ACL LIST", Reply::Array(vec!["user default on nopass ~* &* +@all".into()]));
    let user = |flags: &[&str]| {
        let value = |text: &str| Reply::from(text);
        let flags = Reply::array(flags.iter().copied());
        let all = [("commands", "+@all"), ("keys", "~*"), ("channels", "&*")].into_iter().flat_map(|(name, all)| [value(name), value(all)]);
        let head = [value("flags"), flags, value("passwords"), Reply::Array(vec![])];
        Reply::Array(head.into_iter().chain(all).chain([value("selectors"), Reply::Array(vec![])]).collect())
    };
    client.must_reply("ACL GETUSER default", user(&["on", "nopass"]));
    client.must_nil("ACL GETUSER nobody");
    client.must_ok("ACL DRYRUN default GET k");
    client.must_err("ACL DRYRUN default GET", "ERR wrong number of arguments for 'get' command");
    client.must_err("ACL DRYRUN default NONSENSE", "ERR Command 'NONSENSE' not found");
    client.must_err("ACL DRYRUN nobody GET k", "ERR User 'nobody' not found");
    client.must_reply("ACL LOG", Reply::Array(vec![]));
    client.must_ok("ACL LOG RESET");
    client.must_err("ACL LOG x", "ERR value is not an integer or out of range");
    client.must_int("ACL DELUSER nobody", 0);
    client.must_err("ACL DELUSER nobody default", "ERR The 'default' user cannot be removed");
    client.must_err("ACL SAVE", "ERR This Redis instance is not configured to use an ACL file.");
    assert!(client.call("ACL CAT").items().expect("categories").contains(&"keyspace".into()));
    client.must_reply("MODULE LIST", shards.servers()[0].client().call("MODULE LIST"));
    client.must_err("MODULE LOAD x", "ERR MODULE command not allowed.");
    client.must_err("DEBUG SLEEP 0", "ERR DEBUG command not allowed.");

    client.must_reply("CONFIG GET maxclients", Reply::Array(vec!["maxclients".into(), "77".into()]));
    client.must_reply("CONFIG GET databases", Reply::Array(vec!["databases".into(), "1".into()]));
    client.must_reply("CONFIG GET appendonly", Reply::Array(vec!["appendonly".into(), "no".into()]));
    client.must_reply("CONFIG GET port", Reply::Array(vec!["port".into(), weft.address().port().to_string().as_str().into()]));
    client.must_reply("CONFIG GET requirepass masterauth dir logfile nonsense", Reply::Array(vec!["requirepass".into(), "".into()]));
    client.must_ok("CONFIG RESETSTAT");
    let mut resp3 = weft.client_resp3();
    resp3.must_reply("CONFIG GET save", Reply::Map(vec![("save".into(), "".into())]));
}

#[test]
fn what_was_called_is_told_of_all_shards_together() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
    client.must_ok("CONFIG RESETSTAT");
    client.must_ok(&format!("SET {a} 1"));
    client.must_ok(&format!("SET {b} 1"));
    client.must_nil(&["EVAL", "redis.call('set', KEYS[1], 2)", "1", &a]);
    client.must_err(&format!("LPUSH {b} x"), "WRONGTYPE");
    client.must_ok("MULTI");
    client.must_queue(&format!("SET {a} 3"));
    client.must_reply("EXEC", Reply::Array(vec![Reply::ok()]));
    let told = |client: &mut Client, section: &str| client.call(&format!("INFO {section}")).text().expect("text");
    let commands = told(&mut client, "commandstats");
    for (command, calls, failed) in [("set", 4, 0), ("eval", 1, 0), ("multi", 1, 0), ("exec", 1, 0), ("lpush", 1, 1)] {
        let line = commands.lines().find(|line| line.starts_with(&format!("cmdstat_{command}:calls={calls},")));
        assert!(line.is_some_and(|line| line.ends_with(&format!(",rejected_calls=0,failed_calls={failed}"))), "{command} in {commands}");
    }
    assert!(told(&mut client, "errorstats").contains("errorstat_WRONGTYPE:count=1\r\n"));
    // weft's own script returns such an error to weft, which does not pass it on to the client. So it must not be counted.
    client.must_ok(&["EVAL", "return redis.call('set', KEYS[1], redis.call('get', 'elsewhere') or 1)", "1", &a]);
    assert!(!told(&mut client, "errorstats").contains("errorstat_WEFT"));
    client.must_ok("CONFIG RESETSTAT");
    (0..5).for_each(|_| client.must_bulk(&format!("GET {a}"), "1"));
    client.must_nil("GET nothing");
    // weft's own reads of the layout are hits too, and may come at any time.
    let hits = |stats: &str| weft_redis::resp::Info::new(stats).number::<u64>("keyspace_hits").unwrap();
    let at_shards = || shards.servers().iter().map(|server| hits(&told(&mut server.client(), "stats"))).sum::<u64>();
    let before = at_shards();
    let stats = told(&mut client, "stats");
    assert!(before >= 5 && (before..=at_shards()).contains(&hits(&stats)), "{before} hits in {stats}");
    for field in ["keyspace_misses:1", "expired_keys:0", "evicted_keys:0"] {
        assert!(stats.contains(&format!("\r\n{field}\r\n")), "{field} in {stats}");
    }
    assert!(told(&mut client, "memory").contains("\r\nmem_fragmentation_ratio:"));
    assert!(!told(&mut client, "").contains("cmdstat_"));
    client.must_int(&format!("RPUSH l{a} x y"), 2);
    client.call(&format!("BRPOP l{a} 0"));
    client.must_bulk(&format!("RPOP l{a}"), "x");
    let commands = told(&mut client, "commandstats");
    assert!(commands.contains("cmdstat_brpop:calls=1,") && commands.contains("cmdstat_rpop:calls=1,"), "{commands}");
    client.must_ok("CONFIG RESETSTAT");
    client.must_int(&format!("RPUSH l{a} x"), 1);
    client.call(&format!("BRPOP l{a} 0"));
    let commands = told(&mut client, "commandstats");
    assert!(commands.contains("cmdstat_brpop:calls=1,") && !commands.contains("cmdstat_rpop:"), "{commands}");
    client.must_ok("CONFIG RESETSTAT");
    assert!(!told(&mut client, "everything").contains("cmdstat_set"));
    assert!(told(&mut client, "stats").contains("total_error_replies:0\r\n"));
}

/// How often `command` was called, according to the INFO that `client` gets.
fn calls(client: &mut Client, command: &str) -> i64 {
    let told = client.call("INFO commandstats").text().expect("text");
    let line = told.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls="))?.split_once(','));
    line.map_or(0, |(calls, _)| calls.parse().expect("a number"))
}

#[test]
fn sets_that_went_as_one_mset_are_told_as_sets() {
    for isolation in ["strict", "relaxed"] {
        let mut shards = Shards::fixed(Flavor::main(), 1);
        let weft = Weft::setup(&shards).set("workers", 1).set("isolation", isolation).start();
        let mut client = weft.client();
        let mut shard = shards.server(0).client();
        // With strict isolation, the first write opens the connection that sends later writes in batches.
        eventually(PATIENCE, "a batch of writes", || {
            client.must_ok("CONFIG RESETSTAT");
            (0..50).for_each(|key| client.send(&format!("SET {key} {key}")));
            (0..50).for_each(|_| assert_eq!(client.receive(), Reply::ok()));
            assert_eq!((calls(&mut client, "set"), calls(&mut client, "mset")), (50, 0));
            calls(&mut shard, "mset") > 0
        });
        client.must_ok("MSET a 1 b 2");
        assert_eq!(calls(&mut client, "mset"), 1);
        (0..50).for_each(|key| client.must_bulk(&format!("GET {key}"), &key.to_string()));
    }
}

#[test]
fn an_mset_over_shards_is_told_once_for_each_of_them() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let mut client = weft.client();
    let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
    client.must_ok("CONFIG RESETSTAT");
    (0..5).for_each(|value| client.must_ok(&format!("MSET {a} {value} {b} {value}")));
    assert_eq!([calls(&mut client, "mset"), calls(&mut client, "set")], [10, 0]);
}

#[test]
fn every_shard_saves_what_it_has() {
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let keys = [0, 1].map(|index| shards.key_on(index, "k"));
        keys.iter().for_each(|key| client.must_ok(&format!("SET {key} saved")));
        client.must_ok("SAVE");
        keys.iter().for_each(|key| client.must_ok(&format!("SET {key} lost")));
        let saves: Vec<Reply> = shards.servers().iter().map(|server| server.client().call("LASTSAVE")).collect();
        assert!(saves.contains(&client.call("LASTSAVE")), "{saves:?}");
        assert!(client.call("INFO persistence").text().expect("text").contains("rdb_last_bgsave_status:ok\r\n"));
        (0..2).for_each(|index| shards.server(index).restart());
        for key in keys {
            eventually(PATIENCE, "the shard is back", || client.call(&format!("GET {key}")) == "saved".into());
        }
        client.must_reply("BGSAVE", Reply::Simple("Background saving started".into()));
        eventually(PATIENCE, "they have saved", || {
            client.call("INFO persistence").text().expect("text").contains("rdb_bgsave_in_progress:0\r\n")
        });
    }
}

#[test]
fn memory_is_that_of_all_shards() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let value = "v".repeat(1 << 20);
    (0..2).for_each(|index| client.must_ok(&["SET", &shards.key_on(index, "k"), &value]));
    client.must_ok("CONFIG SET maxmemory 1gb");
    let told = client.call("INFO memory").text().expect("text");
    let field = |name: &str| told.lines().find_map(|line| line.strip_prefix(&format!("{name}:"))).map(str::to_owned);
    let used: u64 = field("used_memory").and_then(|used| used.parse().ok()).expect("a number");
    assert!(used > 2 << 20, "{told}");
    assert_eq!(field("maxmemory"), Some((2u64 << 30).to_string()), "{told}");
    assert_eq!(field("maxmemory_human").as_deref(), Some("2.00G"));
    let of_shard = shards.servers()[0].client().call("INFO memory").text().expect("text");
    let allocator = field("mem_allocator").expect("an allocator");
    assert!(of_shard.contains(&format!("\r\nmem_allocator:{allocator}\r\n")));
    assert_eq!(client.call("INFO weft").text().expect("text").contains("\r\nprocess_memory:"), cfg!(target_os = "linux"));
}

#[test]
fn waiting_asks_only_the_shards_that_were_written() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let _replica = shards.follower_of(0);
    let weft = Weft::start(&shards);
    let [safe, bare] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let forms = [
        "SET @ 1",
        "MSET ^ 1 @ 1",
        "MULTI;INCR @;EXEC",
        "MULTI;INCR ^;INCR @;EXEC",
        "EVAL redis.call('INCR',KEYS[1]) 1 @",
        "EVAL redis.call('INCR',ARGV[1]) 1 ^ @",
    ];
    for form in forms {
        for (key, wait, count) in [(&safe, "WAIT 1 4000", 1), (&bare, "WAIT 1 10", 0)] {
            let mut client = weft.client();
            client.must_int(&format!("EXISTS {{{bare}}}other"), 0);
            for command in form.replace('@', key).replace('^', &safe).split(';') {
                assert!(!matches!(client.call(command), Reply::Error(_)), "{command}");
            }
            assert_eq!(client.call(wait), Reply::Integer(count), "{form} of {key}");
            client.must_ok(&format!("SET {safe} 1"));
            assert_eq!(client.call(wait), Reply::Integer(count), "an unconfirmed write still counts: {form} of {key}");
        }
    }
    let second = shards.follower_of(1);
    let mut client = weft.client();
    client.must_ok(&format!("SET {bare} 1"));
    client.must_int("WAIT 1 4000", 1);
    drop(second);
    shards.server(1).process().kill();
    client.must_ok(&format!("SET {safe} 1"));
    client.must_int("WAIT 1 4000", 1);
    client.must_ok(&format!("SET {safe} 1"));
    client.must_err("WAIT 2 10", "UNAVAILABLE");
}

#[test]
fn waiting_counts_no_more_replicas_than_an_earlier_write_has() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let _replicas = [0, 0, 1].map(|shard| shards.follower_of(shard));
    let weft = Weft::start(&shards);
    let [with_two, with_one] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_ok(&format!("SET {with_two} 1"));
    client.must_int("WAIT 2 4000", 2);
    client.must_ok(&format!("SET {with_one} 1"));
    client.must_int("WAIT 1 4000", 1);
    // A server counts more replicas than were wanted only if they answer at the same moment.
    for _ in 0..50 {
        client.must_ok(&format!("SET {with_two} 1"));
        client.must_int("WAIT 1 4000", 1);
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn waiting_for_the_disk_asks_only_the_shards_that_were_written() {
    let mut shards = Shards::fixed_with(Flavor::Valkey, 2, &["--appendonly", "yes", "--appendfsync", "always"]);
    let weft = Weft::start(&shards);
    shards.server(1).process().kill();
    let mut client = weft.client();
    client.must_ok(&format!("SET {} 1", shards.key_on(0, "k")));
    client.must_reply("WAITAOF 1 0 4000", Reply::array([1, 0]));
}

#[test]
fn waiting_counts_the_replicas_of_the_shard_that_has_the_fewest() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        client.must_int("WAIT 1 50", 0);
        client.must_err("WAIT x 1", "ERR value is not an integer or out of range");
        client.must_err("WAIT 1 -1", "ERR timeout is negative");
        client.must_ok("MULTI");
        client.must_err("WAIT 1 1", "ERR Command not allowed inside a transaction");
        client.must_ok("DISCARD");
        if mode == Mode::Cluster {
            continue;
        }
        let replica = |index: usize| {
            let port = shards.servers()[index].address().port().to_string();
            Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &port, "--repl-diskless-sync-delay", "0"])
        };
        let (mut first, _second) = (replica(0), replica(1));
        eventually(PATIENCE, "both shards have a replica", || client.call("WAIT 1 500") == Reply::from(1));
        client.must_int("WAIT 2 1000", 1);
        first.process().pause();
        client.must_ok(&format!("SET {} v", shards.key_on(0, "k")));
        client.must_int("WAIT 1 100", 0);
        first.process().resume();
        client.must_int("WAIT 1 4000", 1);
        assert!(shards.internal_keys().is_empty());
    }
}

#[test]
fn latencies_are_reset_on_every_shard() {
    let shards = Shards::fixed(Flavor::main(), 2);
    Weft::start(&shards).client().must_int("LATENCY RESET", 0);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other programs")]
#[test]
fn tools_run_without_a_word() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let port = weft.address().port().to_string();
    let run = |program: &str, args: &[&str]| -> String {
        let Output { status, stdout, stderr } = Command::new(program).args(["-p", &port]).args(args).output().expect(program);
        let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        assert!(status.success() && stderr.is_empty(), "{program} {args:?}: {stdout}{stderr}");
        stdout.into_owned()
    };
    let figures = run("redis-benchmark", &["-q", "-n", "200", "-c", "5", "-t", "ping,set,get,incr,lpush,rpop,sadd,hset,mset", "-r", "100"]);
    assert!(!figures.to_lowercase().contains("error") && !figures.contains("WARNING"), "{figures}");
    assert_eq!(figures.matches("requests per second").count(), 10, "{figures}");
    assert!(run("redis-cli", &["--scan", "--pattern", "key:*"]).lines().count() > 50);
    assert!(run("redis-cli", &["--bigkeys"]).contains("Sampled"));
    assert_eq!(run("redis-cli", &["dbsize"]).trim(), run("redis-cli", &["--scan"]).lines().count().to_string());
}

#[test]
fn info_counts_a_transaction_that_finds_its_watch_broken_under_a_hold() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let (weft, [x, y]) = (Weft::start(&shards), ["x", "y"].map(|prefix| shards.key_on(0, prefix)));
    let mut client = weft.client();
    // With two watched slots at a node, EXEC holds its keys first.
    client.must_ok(&["WATCH", &x, &y]);
    client.must_ok(&["SET", &y, "w"]);
    client.must_ok("MULTI");
    client.must_queue(&["SET", &x, "v"]);
    client.must_reply("EXEC", Reply::NilArray);
    let info = client.call("INFO weft").text().expect("a text");
    assert!(info.contains("\ntxn_two_phase_aborted:1\r"), "{info}");
}

#[test]
fn info_counts_transactions_as_they_ended() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, mut other) = (weft.client(), weft.client());
    let (x, y) = (shards.key_on(0, "k"), shards.key_on(1, "k"));
    let mut exec = |watched: &str, between: &str, keys: &[&String]| {
        if !watched.is_empty() {
            client.must_ok(&format!("WATCH {watched}"));
        }
        if !between.is_empty() {
            other.must_ok(between);
        }
        client.must_ok("MULTI");
        keys.iter().for_each(|key| client.must_queue(&format!("SET {key} v")));
        client.call("EXEC")
    };
    let done = |count| Reply::array(vec![Reply::ok(); count]);
    assert_eq!(exec("", "", &[&x]), done(1));
    assert_eq!(exec("", "", &[&x, &y]), done(2));
    assert_eq!(exec(&y, "", &[&x, &y]), done(2));
    assert_eq!(exec(&y, &format!("SET {y} w"), &[&x, &y]), Reply::NilArray);
    let info = client.call("INFO weft").text().expect("a text");
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(&format!("{name}:"))).map(str::to_owned);
    for (name, count) in
        [("txn_one_phase_committed", "1"), ("txn_two_phase_committed", "2"), ("txn_two_phase_aborted", "1"), ("watch_aborts", "1")]
    {
        assert_eq!(field(name).as_deref(), Some(count), "{name} in {info}");
    }
    let opened: u32 = field("upstream_connections_opened").and_then(|count| count.parse().ok()).expect("a number");
    assert!(opened >= 2, "{info}");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn info_lists_the_modules_that_all_shards_have() {
    for (other, is_listed) in [(Flavor::Valkey, true), (Flavor::Redis7, false)] {
        let shards = Shards::mixed(Mode::Static, &[(Flavor::Valkey, &[]), (other, &[])]);
        let info = Weft::start(&shards).client().call("INFO modules").text().unwrap();
        assert_eq!(info.starts_with("# Modules\r\nmodule:name=lua,"), is_listed, "{info}");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn info_adds_up_the_expired_fields_of_all_shards() {
    let shards = Shards::fixed(Flavor::Valkey, 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    (0..2).for_each(|index| client.must_int(&format!("HSETEX {} PX 1 FIELDS 1 f v", shards.key_on(index, "k")), 1));
    eventually(PATIENCE, "both have expired", || client.call("INFO stats").text().unwrap().contains("expired_fields:2\r"));
}

#[test]
fn frequent_plain_infos_count_the_keys_once_a_second_and_other_counts_stay_exact() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let start = std::time::Instant::now();
    let mut exact = 0;
    for keys in 1..=50 {
        let line = format!("db0:keys={keys},");
        client.must_ok(&format!("SET key{keys} 1"));
        exact += u64::from(client.call("INFO").text().unwrap().contains(&line));
        assert!(client.call("INFO keyspace").text().unwrap().contains(&line));
        client.must_int("DBSIZE", keys);
    }
    assert!((2..=2 + 3 * start.elapsed().as_secs()).contains(&exact), "{exact}");
}
