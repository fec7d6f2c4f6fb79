//! WEFT EXPLAIN, compared with what happens when the command runs.

mod random;

use super::operators::field;
use crate::support::{Client, Flavor, Mode, Reply, Shards, Turns, Weft, encode};

/// Commands by their ways. A word `name@n` is a key on shard `n`, and `MANY` stands for keys in 70 slots.
const ATOMIC: &[(&str, &str)] = &[
    ("one-shard", "GET k@0; SET k@0 1; MGET k@0 k@0; ZINCRBY z@0 1 a; BITFIELD b@0 INCRBY u8 0 1; EVAL WRITES 2 k@0 k@0; COMMAND COUNT"),
    ("one-shard", "FCALL writes 2 k@0 k@0"),
    ("two-phase", "MSET k@0 1 k@1 2; DEL d@0 d@1; MSETNX new@0 1 new@1 1; DEL MANY"),
    ("snapshot", "MGET k@0 k@1; EXISTS MANY; XREAD STREAMS x@0 x@1 0 0"),
    ("lock-first", "LMOVE l@0 l@1 LEFT LEFT; RPOPLPUSH {tag} l@0; RPOPLPUSH {tag}l l@0; XREADGROUP GROUP g c STREAMS x@0 x@1 > >"),
    ("copies", "SUNION s@0 s@1; SUNIONSTORE s@1 s@0; RENAME k@0 k@1; EVAL WRITES 2 k@0 k@1; EVAL_RO READS 2 k@0 k@1"),
    ("copies", "FCALL writes 2 k@0 k@1"),
    ("split", "WATCH k@0 k@1"),
];
const SPLIT: &[(&str, &str)] = &[
    ("split", "MGET k@0 k@1; MSET k@0 1 k@1 2; DEL MANY; XREAD STREAMS x@0 x@1 0 0; XREADGROUP GROUP g c STREAMS x@0 x@1 > >"),
    ("two-phase", "MSETNX new@0 1 new@1 1"),
];

/// Gives each command something to do.
const BEFORE_EACH: &str =
    "UNWATCH; SET k@0 1; DEL new@0; DEL new@1; RPUSH l@0 a; RPUSH {tag} a; RPUSH {tag}l a; SADD s@0 a; XADD x@0 * f v; XADD x@1 * f v";

const WRITES: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";

#[test]
fn round_trips_are_those_that_the_command_takes() {
    let mut wrong = Vec::new();
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        for (number, server) in shards.servers().iter().enumerate() {
            server.client().must_ok(&["XGROUP", "CREATE", &shards.key_on(number, "x"), "g", "0", "MKSTREAM"]);
            let library = format!("#!lua name=library\nredis.register_function('writes', function(KEYS) {WRITES} end)");
            server.client().must_bulk(&["FUNCTION", "LOAD", &library], "library");
        }
        for (setting, cases) in [("atomic", ATOMIC), ("split", SPLIT)] {
            let setup = Weft::setup(&shards).set("workers", 1).set("transactions.lease_ms", 60_000);
            let mut weft = setup.set("transactions.multi_key", setting).start();
            let mut client = weft.client();
            for (way, line) in cases.iter().flat_map(|(way, lines)| lines.split("; ").map(move |line| (*way, line))) {
                // The first calls open connections and load scripts.
                for earlier in [BEFORE_EACH, line, BEFORE_EACH, line, BEFORE_EACH].join("; ").split("; ") {
                    let reply = client.call(&words(&shards, earlier)[..]);
                    assert!(!matches!(reply, Reply::Error(_)), "{earlier}: {reply:?}");
                }
                let explained = client.call(&words(&shards, &format!("WEFT EXPLAIN {line}"))[..]);
                let told = (field(&explained, "way").text().unwrap(), field(&explained, "round-trips"));
                let counted = count_round_trips(&mut shards, &mut weft, &mut client, line);
                if told != (way.to_owned(), Reply::Integer(counted)) {
                    wrong.push(format!("{mode:?}, {setting}: {line} is {way} with {counted}, not {told:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn count_round_trips(shards: &mut Shards, weft: &mut Weft, client: &mut Client, line: &str) -> i64 {
    let request = encode(&words(shards, line)[..]);
    let turns = Turns::connect(shards, weft).count(shards, weft, client, &request, |reply| !reply.is_empty());
    let reply = client.receive();
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    turns as i64
}

fn words(shards: &Shards, line: &str) -> Vec<String> {
    let spelt = |word: &str| match (word, word.split_once('@')) {
        (_, Some((name, shard))) => vec![shards.key_on(shard.parse().unwrap(), name)],
        ("MANY", _) => (0..70).map(|number| format!("many{number}")).collect(),
        ("WRITES", _) => vec![WRITES.to_owned()],
        ("READS", _) => vec![WRITES.replace("INCR", "GET")],
        _ => vec![word.to_owned()],
    };
    line.split(' ').flat_map(spelt).collect()
}

#[test]
fn keys_are_where_it_says_and_nothing_runs() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("affinity", "[\"cart:{user}:*\"]").start();
    let mut client = weft.client_resp3();
    let command = "MSET cart:7:items 1 {tag}:name 1 plain 1 cart:7:total 1";
    let explained = client.call(&format!("WEFT EXPLAIN {command}"));
    client.must_int("DBSIZE", 0);
    client.must_ok(command);
    let keys = field(&explained, "keys").items().unwrap().to_vec();
    let groups = Vec::from_iter(keys.iter().map(|key| field(key, "group")));
    assert_eq!(groups, [Reply::from("cart:7"), Reply::from("{tag}"), Reply::Nil, Reply::from("cart:7")]);
    for key in &keys {
        let (number, _) = shards.client_keys().into_iter().find(|(_, name)| field(key, "key") == Reply::from(name.as_str())).unwrap();
        assert!(matches!(field(key, "slot"), Reply::Integer(slot) if shards.slots(number).contains(&(slot as usize))), "{key:?}");
        assert_eq!(field(key, "shard").text().unwrap(), format!("s{number}"));
    }
}

#[test]
fn a_script_that_has_needed_copies_is_explained_with_them() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let question = words(&shards, "WEFT EXPLAIN EVAL return(redis.call('INCR',ARGV[1])) 1 k@0 k@1");
    assert_eq!(field(&client.call(&question[..]), "way"), Reply::from("one-shard"));
    client.must_int(&question[2..], 1);
    assert_eq!(field(&client.call(&question[..]), "way"), Reply::from("copies"));
}

#[test]
fn refusals_are_those_of_the_command_and_rights_those_of_an_operator() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.multi_key", "reject").start();
    let mut client = weft.client();
    for line in ["NONSENSE a", "GET", "MSET k@0 1 k@1", "GET __weft:g", "MGET k@0 k@1", "RENAME k@0 k@1", "MOVE k 99", "SYNC"] {
        let question = words(&shards, &format!("WEFT EXPLAIN {line}"));
        let refusal = client.call(&question[2..]);
        assert!(matches!(refusal, Reply::Error(_)), "{line}: {refusal:?}");
        client.must_reply(&question[..], refusal);
    }
    client.must_err("WEFT EXPLAIN EVAL script 9 a", "ERR Invalid arguments");
    client.must_err("WEFT EXPLAIN EXEC", "ERR WEFT EXPLAIN takes one command");
    client.must_err(&format!("WEFT EXPLAIN DEL{}", " k".repeat(10_000)), "ERR WEFT EXPLAIN takes at most");
    for (line, way) in [("BLPOP k 0", "blocking"), ("FLUSHALL", "all-shards"), ("QUIT", "proxy")] {
        let explained = client.call(&format!("WEFT EXPLAIN {line}"));
        assert_eq!(["way", "round-trips"].map(|name| field(&explained, name)), [Reply::from(way), Reply::Nil]);
    }
    client.must_ok("ACL SETUSER application on nopass ~* +@all -@admin");
    client.must_ok("ACL SETUSER reader on nopass %R~own* +weft|explain");
    client.must_ok("AUTH application any");
    client.must_err("WEFT EXPLAIN GET own", "NOPERM");
    client.must_ok("AUTH reader any");
    assert_eq!(field(&client.call("WEFT EXPLAIN SET own 1"), "participants"), Reply::Integer(1));
    client.must_err("WEFT EXPLAIN GET other", "NOPERM");
}
