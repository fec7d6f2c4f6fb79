//! `weft_redis::dump` against real servers: a value that commands build from a DUMP equals the original, also by the servers' own replies.

use bytes::Bytes;
use weft_redis::dump::{self, Content};

use crate::support::{Client, Flavor, Reply, Server};

#[test]
fn plain_values_of_every_encoding_are_copied_between_all_servers() {
    let numbers = "0 127 128 -1 4095 -4096 4096 -32768 32768 -8388608 8388608 -2147483648 2147483648 -9223372036854775808";
    let scores = "inf a -inf b 0.1 c -3 d 5e-324 e 1.7976931348623157e308 f 4611686018427387904 g -0 h";
    let many: String = (0..1200).map(|number| format!("{number} m{number} ")).collect();
    let long = [63, 64, 125, 126, 4095, 4096, 16_377, 16_378, 16_379, 30_000].map(|length| "x".repeat(length)).join(" ");
    let mut scripts = ["SET k ''", "SET k -7", "SET k 300", "SET k -70000", "SADD k 1 -2", "SADD k 70000"].map(String::from).to_vec();
    scripts.extend(["SETRANGE k 1200000 x".into(), format!("ZADD k {scores}"), format!("ZADD k {scores} {many}")]);
    for words in [numbers, "007 ''", &many, &long] {
        scripts.extend(["RPUSH", "SADD", "HSET"].map(|name| format!("{name} k {words}")));
    }
    scripts.push(format!("DEBUG QUICKLIST-PACKED-THRESHOLD 100; RPUSH k {long}"));
    let mut peers = FLAVORS.map(Peer::start);
    for script in scripts {
        must_copy(&script, &mut peers);
        assert!(peers.iter_mut().all(|peer| dump::format(&peer.dump("k")).unwrap().is_plain()));
    }
}

#[test]
fn fields_keep_their_expiry_and_are_compared_only_beyond_the_horizon() {
    const TIME: u64 = 4_000_000_000_000;
    const LATEST: u64 = (1 << 46) - 1;
    let mut peers = [Flavor::Redis8, Flavor::Valkey].map(Peer::start);
    for value in ["x".to_owned(), "x".repeat(100)] {
        let later = format!("HSET k c {value} d 4; HPEXPIREAT k {LATEST} FIELDS 1 c");
        let script = format!("{later}; HSET k a 1 b 2; HPEXPIREAT k {TIME} FIELDS 2 a b");
        must_copy(&format!("{script}; HPERSIST k FIELDS 3 a b c"), &mut peers);
        must_copy(&script, &mut peers);
        for peer in &mut peers {
            assert!(dump::format(&peer.dump("k")).is_some_and(|format| format.has_expiring_fields() && !format.is_plain()));
            assert_eq!(peer.make(&script).comparable(TIME), peer.make(&later).comparable(0));
            assert_ne!(peer.make(&script).comparable(TIME - 1), peer.make(&later).comparable(0));
            assert_eq!(peer.make(&format!("{script}; HDEL k d")).comparable(LATEST), None);
        }
    }
}

#[test]
fn unusual_streams_are_copied_between_all_servers() {
    let mut peers = FLAVORS.map(Peer::start);
    for script in [
        "XGROUP CREATE k g $ MKSTREAM",
        "XGROUP CREATE k g $ MKSTREAM; XGROUP DESTROY k g",
        "XADD k MAXLEN 0 5-5 a 1",
        "XADD k 1 a 1; XADD k 2 a 1; XDEL k 2; XTRIM k MINID 2",
        "XADD k 0-9 a 1 a 2; XADD k 18446744073709551615-18446744073709551615 '' ''",
        "XADD k 5 a 1; XADD k 9 a 1; XGROUP CREATE k '' 0; XREADGROUP GROUP '' '' STREAMS k >; XTRIM k MAXLEN 0; XSETID k 1; XADD k 2 b 2",
    ] {
        must_copy(script, &mut peers);
    }
}

#[test]
fn streams_with_random_histories_are_copied_between_all_servers() {
    let mut peers = FLAVORS.map(Peer::start);
    for seed in 0..25 {
        println!("seed {seed}");
        must_copy(&history(seed), &mut peers);
    }
}

#[test]
fn what_a_server_adjusts_in_a_copy_is_no_difference() {
    let content = Peer::start(Flavor::main()).make("XGROUP CREATE k g 5 MKSTREAM ENTRIESREAD 9");
    let mut target = Peer::start(Flavor::Redis8);
    target.build(&content);
    assert_eq!(target.content("copy").comparable(0), content.comparable(0));
}

#[test]
fn every_single_change_is_a_difference() {
    for mut peer in FLAVORS.map(Peer::start) {
        for (script, changes) in [
            ("SET k 1", "SET k 01"),
            ("RPUSH k a b", "LMOVE k k LEFT RIGHT, DEL k; SADD k a b"),
            ("SADD k a b", "SREM k a"),
            ("ZADD k 1 a", "ZADD k 1.0000000000000002 a, ZADD k 1 b"),
            ("HSET k a 1", "HSET k a 2, HSET k b 1"),
            ("XADD k 1 a 1", "DEL k; XADD k 1 a 2, XSETID k 2, XSETID k 1 ENTRIESADDED 5, XSETID k 1 MAXDELETEDID 0-1"),
            (DELIVERED, "XACK k g 1, XCLAIM k g d 0 1 JUSTID, XCLAIM k g c 0 1, XGROUP DELCONSUMER k g d, XGROUP CREATE k h 0"),
            (DELIVERED, "XGROUP SETID k g 2 ENTRIESREAD 1, XGROUP SETID k g 1 ENTRIESREAD 0, XTRIM k MAXLEN 0"),
        ] {
            for change in changes.split(',') {
                assert_ne!(peer.make(script).comparable(0), peer.make(&format!("{script}; {change}")).comparable(0), "{change}");
            }
        }
    }
}

#[test]
fn what_no_command_restores_is_refused_with_its_reason() {
    let mut peer = Peer::start(Flavor::Redis8);
    for (script, reason) in [
        ("XADD k IDMP p i * a 1; XADD k IDMP p j * a 1; XADD k IDMP q i * a 1", "it has idempotent producers"),
        (&format!("{DELIVERED}; XNACK k g FAIL IDS 1 1-0"), "it has a pending entry without a consumer"),
    ] {
        assert_eq!(peer.make(script).commands(&Bytes::new()).unwrap_err().to_string(), reason);
    }
    peer.client.must_int("ARSET array 0 a", 1);
    assert_eq!(Content::read(&peer.dump("array")).unwrap_err().to_string(), "it is an array");
}

/// Runs `script` on each server, and copies the key `k` to each: by commands, and by RESTORE where the target accepts that.
fn must_copy(script: &str, peers: &mut [Peer]) {
    for source in 0..peers.len() {
        let source = &mut peers[source];
        let (content, dump, seen, flavor) = (source.make(script), source.dump("k"), source.observe("k"), source.flavor);
        assert_eq!(dump::has_groups(&dump), source.client.call("XINFO GROUPS k").items().is_some_and(|groups| !groups.is_empty()));
        let expected = content.clone().comparable(0);
        for target in &mut *peers {
            let case = format!("{flavor:?} to {:?}: {script:.200}", target.flavor);
            target.build(&content);
            assert_eq!(target.observe("copy"), seen, "{case}");
            assert_eq!(target.content("copy").comparable(0), expected, "{case}");
            if flavor == Flavor::Redis7 || flavor == target.flavor {
                let reply = target.client.call(&[&b"RESTORE"[..], b"copy", b"0", &dump, b"REPLACE"]);
                // XTRIM MINID can leave a node with only deleted entries. Redis 8.8 refuses that even in its own DUMP.
                assert!(reply == Reply::ok() || target.flavor == Flavor::Redis8 && script.contains("MINID"), "{reply:?} from {case}");
                assert_eq!(target.content("copy").comparable(0), expected, "RESTORE from {case}");
            }
        }
    }
}

fn history(seed: u64) -> String {
    let (mut random, mut last) = (fastrand::Rng::with_seed(seed), 0);
    let mut steps = vec!["XGROUP CREATE k g0 0 MKSTREAM; XGROUP CREATE k g1 0".to_owned()];
    for _ in 0..random.u8(..70) {
        let (group, count, id) = (random.u8(..2), random.u8(..4), random.u32(..=last));
        steps.push(match random.u8(..14) {
            0..6 => {
                last += 1;
                format!("XADD k {last} f{group} {}", random.i64(..) >> random.u8(..64))
            }
            6..9 => format!("XREADGROUP GROUP g{group} c{count} COUNT {count} STREAMS k >"),
            9 => format!("XDEL k {id}"),
            10 => format!("XTRIM k MINID {id}"),
            11 => format!("XACK k g{group} {id}"),
            12 => format!("XCLAIM k g{group} c{count} 0 {id} TIME {} RETRYCOUNT {count} FORCE", random.u32(..)),
            _ => format!("XGROUP DELCONSUMER k g{group} c{count}"),
        });
    }
    steps.join(";")
}

struct Peer {
    flavor: Flavor,
    client: Client,
    _server: Server,
}

impl Peer {
    fn start(flavor: Flavor) -> Self {
        let server = Server::start(flavor, &["--stream-node-max-entries", "5"]);
        Self { flavor, client: Client::connect_resp3(server.address()), _server: server }
    }

    /// Makes the key `k` anew. Semicolons separate the commands, and `''` is the empty word.
    fn make(&mut self, script: &str) -> Content {
        self.client.call("DEL k");
        let words = |line: &str| line.split_whitespace().map(|word| word.replace("''", "").into()).collect();
        self.must_run(&script.split(';').map(words).collect::<Vec<_>>());
        self.content("k")
    }

    fn build(&mut self, content: &Content) {
        let commands = content.commands(&"copy".into()).unwrap();
        assert!(commands.iter().all(|words| words.len() < 1020 && words.concat().len() < 1_100_000));
        self.client.call("DEL copy");
        self.must_run(&commands);
    }

    fn must_run(&mut self, commands: &[Vec<Bytes>]) {
        commands.iter().for_each(|command| self.client.send(command.as_slice()));
        for command in commands {
            let reply = self.client.receive();
            assert!(!matches!(reply, Reply::Error(_)), "{:?}: {reply:?} to {command:?}", self.flavor);
        }
    }

    fn dump(&mut self, key: &str) -> Bytes {
        let Reply::Bulk(dump) = self.client.call(&["DUMP", key]) else { panic!("{key} does not exist") };
        dump.into()
    }

    fn content(&mut self, key: &str) -> Content {
        Content::read(&self.dump(key)).unwrap()
    }

    /// The value, as the server's own commands show it.
    fn observe(&mut self, key: &str) -> Reply {
        let mut ask = |words: &[&str]| portable(self.client.call(words));
        match ask(&["TYPE", key]).text().unwrap().as_str() {
            "string" => ask(&["GET", key]),
            "list" => ask(&["LRANGE", key, "0", "-1"]),
            "set" => ask(&["SMEMBERS", key]),
            "zset" => ask(&["ZRANGE", key, "0", "-1", "WITHSCORES"]),
            "hash" => {
                // Redis 7.0 answers an error, which has no items.
                let times = ask(&["HPEXPIRETIME", key, "FIELDS", "4", "a", "b", "c", "d"]);
                let times = times.items().unwrap_or_default().iter().filter(|&time| *time != Reply::Integer(-2));
                Reply::array(times.cloned().chain([ask(&["HGETALL", key])]))
            }
            _ => ask(&["XINFO", "STREAM", key, "FULL", "COUNT", "0"]),
        }
    }
}

/// `reply` without what depends on the server: the order of hash tables, the spelling of doubles, and some facts of XINFO.
fn portable(reply: Reply) -> Reply {
    const LOCAL: [&str; 8] = ["radix-tree-", "idmp-", "pids-", "iids-", "nacked-count", "seen-time", "active-time", "lag"];
    match reply {
        Reply::Array(items) => Reply::array(items.into_iter().map(portable)),
        // The addition turns -0 into 0.
        Reply::Double(text) => Reply::Double((text.parse::<f64>().unwrap() + 0.0).to_string()),
        Reply::Set(mut members) => {
            members.sort_by_cached_key(Reply::text);
            Reply::Set(members)
        }
        Reply::Map(mut pairs) => {
            pairs.retain(|(name, _)| name.text().is_some_and(|name| !LOCAL.iter().any(|start| name.starts_with(start))));
            pairs.sort_by_cached_key(|(name, _)| name.text());
            Reply::Map(pairs.into_iter().map(|(name, value)| (name, portable(value))).collect())
        }
        other => other,
    }
}

const FLAVORS: [Flavor; 3] = [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey];
const DELIVERED: &str = "XADD k 1 a 1; XGROUP CREATE k g 0; XGROUP CREATECONSUMER k g d; XREADGROUP GROUP g c STREAMS k >";
