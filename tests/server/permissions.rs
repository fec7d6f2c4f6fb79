//! The permissions that weft's user needs on the shards. The manual lists them, and here weft does all kinds of work as exactly such a
//! user.

use weft_scripts::sandbox::Scope;

use crate::support::{Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, eventually};

/// Commands, one client a line. For each line, weft's user may call what the manual lists and the commands of that line, nothing else.
const WORK: &str = "\
SET a 1; SET b 1; SET c 1; GET a; INCR b; APPEND c x
MSET a 1 b 1 c 1 d 1; MGET a b c d; MSETNX a 1 b 1; DEL a b c d; EXISTS a b c; UNLINK a b c
WATCH a; GET a; MULTI; INCR a; EXEC; WATCH a b c; MULTI; INCR a; INCR b; EXEC; WATCH a; UNWATCH
MULTI; HSET h1 f v; HSET h2 f v; HGETALL h3; PFADD p1 a; EXEC
SET a 1; EXPIRE a 100; RENAME a b; RENAME b c; RENAME c d; RENAME d e; COPY e f; COPY f g
SADD s1 a; SADD s2 a; SADD s3 a; SUNIONSTORE s4 s1 s2 s3; SINTER s1 s2 s3; SMOVE s1 s2 a; SMOVE s2 s3 a
ZADD z1 1 a; ZADD z2 1 b; ZADD z3 1 c; ZUNION 3 z1 z2 z3; BZPOPMIN z1 z2 z3 1; BZPOPMAX z1 z2 z3 1; BZMPOP 1 3 z1 z2 z3 MIN
RPUSH l1 1 2 3; LMOVE l1 l2 LEFT LEFT; LMOVE l2 l3 LEFT RIGHT; BLMOVE l1 l4 RIGHT LEFT 1; RPOPLPUSH l1 l5
RPUSH m1 1 2 3; BLPOP m1 m2 m3 1; BRPOP m1 m2 m3 1; BLMPOP 1 3 m1 m2 m3 LEFT; BLPOP m1 m2 m3 0.01
RPUSH o1 3 1 2; SORT o1; SORT o1 BY w_*; SORT o1 BY w_* GET w_* STORE o2; SORT o1 STORE o3
XADD x1 * f v; XADD x2 * f v; XADD x3 * f v; XREAD STREAMS x1 x2 x3 0 0 0; XREAD BLOCK 10 STREAMS x1 x2 x3 $ $ $
EVAL return(redis.call('get',KEYS[1])) 1 a; EVAL return(redis.call('get',KEYS[2])) 2 a b; EVAL return(redis.call('get','u'..'v')) 0
XADD x4 1-1 f v; RPUSH x5 a; EVAL redis.call('xadd',KEYS[1],'2-1','f','v')redis.call('rpush','x5','b') 1 x4
PUBLISH n x; SPUBLISH n x; PUBSUB NUMSUB n
SUBSCRIBE n; UNSUBSCRIBE n
KEYS *; SCAN 0; RANDOMKEY; DBSIZE
WAIT 0 10; CONFIG GET maxmemory; INFO; WEFT TXN LIST; SAVE
SCRIPT LOAD x=1; SCRIPT FLUSH; CLIENT ID
FLUSHALL";

/// The command that makes the user at the main server.
fn described_user() -> String {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/access.md")).unwrap();
    let user = manual.lines().find(|line| line.starts_with("ACL SETUSER weft on >password ")).expect("the manual says it");
    let for_fields = format!("+{}", weft_shards::topology::rights::FIELD_EXPIRY_RIGHTS.join(" +"));
    assert!(manual.contains(&format!("add `{for_fields}`")));
    if Flavor::main() == Flavor::Redis7 { user.to_owned() } else { format!("{user} {for_fields}") }
}

/// Undoing a script's writes takes other commands for each type, size and command, which no short list of work reaches.
#[test]
fn the_manual_grants_each_command_that_the_sandbox_of_scripts_names() {
    let (server, user) = (Server::start(Flavor::main(), &[]), described_user());
    let granted = Vec::from_iter(user.split(" +").filter_map(|right| right.split('|').next()));
    let mut client = server.client();
    let sandboxes = [Scope::Declared, Scope::Copies, Scope::Alone].map(|scope| scope.linked(true));
    for text in sandboxes.iter().map(String::as_str).chain([include_str!("../../crates/copies/src/notes.lua")]) {
        let is_name = |word: &&str| word.len() > 2 && word.bytes().skip(1).all(|letter| letter.is_ascii_uppercase());
        for name in text.split('\'').filter(is_name).map(str::to_lowercase) {
            let is_command = client.call(&["COMMAND", "INFO", &name]) != Reply::Array(vec![Reply::Nil]);
            assert!(!is_command || granted.contains(&name.as_str()), "{name}");
        }
    }
}

#[test]
fn the_user_that_the_manual_describes_may_do_all_that_weft_does() {
    let user = described_user();
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let allow = |clients: &str| {
            let words = clients.split("; ").filter_map(|command| command.split(' ').next()).filter(|word| !["WEFT", ""].contains(word));
            let more: String = words.map(|word| format!(" +{}", word.to_lowercase())).collect();
            shards.servers().iter().for_each(|server| server.client().must_ok(&format!("{user}{more}")));
        };
        allow("");
        let weft = Weft::setup(&shards).set("upstream.username", "weft").set("upstream.password", "password").start();
        let names: Vec<String> = (0..200).map(|number| format!("n{number}")).collect();
        let many = format!("MSET {}; DEL {}", names.join(" 1 ") + " 1", names.join(" "));
        for work in WORK.lines().chain([many.as_str()]) {
            allow(work);
            let mut client = weft.client();
            for command in work.split("; ") {
                let reply = client.call(command);
                assert!(!matches!(reply, Reply::Error(_)), "{command} of {work}: {reply:?}");
            }
        }
        for server in shards.servers() {
            assert_eq!(server.client().call("ACL LOG"), Reply::Array(Vec::new()), "{mode:?}");
        }
    }
}

#[test]
fn a_missing_right_for_the_expiry_of_fields_is_named_and_costs_no_field_its_expiry() {
    for (flavor, right) in [(Flavor::Redis8, "hpexpiretime"), (Flavor::Valkey, "hpexpireat")] {
        // The sandbox saves a compact hash whole in any case.
        let shards = Shards::fixed_with(flavor, 2, &["--hash-max-listpack-entries", "0"]);
        let hash = shards.key_on(0, "hash");
        let mut direct = shards.servers()[0].client();
        direct.must_int(&["HSET", &hash, "f", "old"], 1);
        direct.must_reply(&["HPEXPIREAT", &hash, "9999999999999", "FIELDS", "1", "f"], Reply::array([1_i64]));
        direct.must_ok(&format!("ACL SETUSER default -{right}"));
        let mut weft = Weft::start(&shards);
        // The sandbox refuses FLUSHALL, and undoes the write before it.
        weft.client().must_err(&["EVAL", "redis.call('HSET', KEYS[1], 'f', 'new') redis.call('FLUSHALL')", "1", &hash], "CROSSSLOT");
        direct.must_bulk(&["HGET", &hash, "f"], "old");
        direct.must_reply(&["HEXPIRETIME", &hash, "FIELDS", "1", "f"], Reply::array([10_000_000_000_i64]));
        eventually(PATIENCE, "the right is named", || {
            weft.process().log().lines().any(|line| line.contains("grant") && line.contains(right))
        });
    }
}
