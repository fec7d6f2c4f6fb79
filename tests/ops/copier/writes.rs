//! Writes during a copy have the same effect at servers of another shape, version and time.

use super::*;

/// `#` stands for one of a few digits, so that commands meet each other's keys.
const WRITES: &str = "SET s# #,SET s# # NX GET,SET s# # EX 900#,SET s# # KEEPTTL,SETNX s# #,GETSET s# #,GETDEL s#,GETEX s# PERSIST,INCR s#,\
    INCRBYFLOAT s# 0.5,APPEND s# #,MSET s# # s# #,MSETNX s# # s# #,MSETEX 2 s# # s# # EX 9000,SET s# # IFEQ #,DELEX s#,DELIFEQ s# #,\
    BITOP OR s# s# s#,BITOP ONE s# s# s#,DEL s# l# e#,RENAME s# s#,RENAMENX l# l#,COPY z# z# REPLACE,EXPIRE l# 900# NX,EXPIRE z# 0,\
    RPUSH l# # # #,LPUSH l# # #,LMOVE l# l# LEFT RIGHT,RPOPLPUSH l# l#,LREM l# 1 #,LMPOP 2 l# l# LEFT,SORT l# STORE l#,\
    SORT l# BY nosort GET s* STORE l#,SADD e# # #,SPOP e#,SMOVE e# e# #,SUNIONSTORE e# e# e#,ZINCRBY z# # #,ZPOPMIN z#,\
    ZUNIONSTORE z# 2 z# e#,ZRANGESTORE z# z# 0 1,HINCRBY h# # #,HINCRBYFLOAT h# # 0.5,HDEL h# #,HGETDEL h# FIELDS 1 #,\
    XADD x# MAXLEN ~ 5 * a #,XADD x# * a #,XADD x# KEEPREF * a #,XGROUP CREATE x# g 0,XREADGROUP GROUP g c COUNT 1 STREAMS x# >,RENAME x# x#";

const OVER_DATABASES: &str = "SELECT 0,SELECT 1,MOVE s# 1,MOVE l# 0,COPY e# e# DB 1 REPLACE";

fn write(client: &mut Client, databases: usize, seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let all = Vec::from_iter(WRITES.split(',').chain(OVER_DATABASES.split(',').filter(|_| databases > 1)));
    for _ in 0..600 {
        let command = random.choice(&all).unwrap().chars();
        client.call(&String::from_iter(command.map(|letter| if letter == '#' { random.char('1'..='6') } else { letter })));
    }
}

fn state(client: &mut Client, databases: usize) -> Vec<(String, Reply)> {
    let reads = "GET s#,PEXPIRETIME s#,LRANGE l# 0 -1,PEXPIRETIME l#,SMISMEMBER e# 1 2 3 4 5 6,ZRANGE z# 0 -1 WITHSCORES,\
        HMGET h# 1 2 3 4 5 6,XRANGE x# - +,XPENDING x# g";
    let reads = reads.split(',').flat_map(|read| (1..=6).map(move |digit| read.replace('#', &digit.to_string())));
    let reads = (0..databases).flat_map(|db| [format!("SELECT {db}")].into_iter().chain(reads.clone()));
    reads.map(|read| (read.clone(), client.call(&read))).filter(|(_, reply)| !matches!(reply, Reply::Error(_))).collect()
}

#[track_caller]
fn must_be_same(found: &[(String, Reply)], expected: &[(String, Reply)]) {
    found.iter().zip(expected).for_each(|(found, expected)| assert_eq!(found, expected));
    assert_eq!(found.len(), expected.len());
}

const PAIRS: [(Flavor, Flavor, Mode, usize); 3] = [
    (Flavor::Redis7, Flavor::Valkey, Mode::Cluster, 1),
    (Flavor::Redis8, Flavor::Redis7, Mode::Static, 2),
    (Flavor::Valkey, Flavor::Redis8, Mode::Static, 2),
];

#[test]
fn all_kinds_of_writes_go_there_and_back() {
    for (from, into, mode, databases) in PAIRS {
        let (source, target) = (Shards::fixed(from, 1), Shards::start(mode, into, 3));
        let (operator, weft) = (Operator::of(&source), Weft::start(&source));
        let mover = operator.until(&to(&target), FOLLOWS);
        for (order, seed) in [(SWITCH, 1), (BACK, 2), (SWITCH, 3)] {
            write(&mut weft.client(), databases, seed);
            let before = state(&mut weft.client(), databases);
            operator.must_run(&format!("{order} --verify --accept writers"));
            must_be_same(&state(&mut weft.client(), databases), &before);
        }
        assert!(["SCAN", "beginning again", "has bypassed"].iter().all(|words| !mover.log().contains(words)), "{}", mover.log());
    }
}

#[test]
fn all_kinds_of_writes_go_into_a_backup() {
    for (from, into, mode, databases) in PAIRS {
        let (source, target) = (Shards::fixed(from, 1), Shards::start(mode, into, 3));
        let mut client = source.servers()[0].client();
        write(&mut client, databases, 4);
        let (wire, operator, mut backup) = crate::ops::backup::instant::held_before_cut(&source, "--read stream");
        write(&mut client, databases, 5);
        wire.release();
        backup.must_succeed(5 * PATIENCE);
        must_be_same(&state(&mut restored(&operator.path("b"), &target).client(), databases), &state(&mut client, databases));
    }
}

#[test]
fn writes_that_only_a_replica_takes_leave_a_backup_that_restores() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::Redis8, 1));
    let (server, mut client) = (&source.servers()[0], source.servers()[0].client());
    repeat(server, 250, "'XADD', 'capped', i, 'a', 1");
    repeat(server, 10_000, "'XADD', 'large', i, 'a', redis.sha1hex(i)");
    let (wire, operator, mut backup) = crate::ops::backup::instant::held_before_cut(&source, "--read stream");
    run(&mut client, "XADD capped MAXLEN ~ 1 LIMIT 100 * LIMIT 1,XTRIM capped MINID ~ 220 LIMIT 100,XADD capped * LIMIT 2");
    run(&mut client, "XADD large IDMP producer 1 * a 1");
    wire.release();
    backup.must_succeed(5 * PATIENCE);
    let weft = restored(&operator.path("b"), &target);
    for read in ["XRANGE capped - +", "XLEN large"] {
        weft.client().must_reply(read, client.call(read));
    }
}

#[test]
fn what_expires_at_the_target_before_its_prolongation_arrives_is_not_lost() {
    let (source, target) = (Shards::fixed(Flavor::Redis8, 1), Shards::fixed(Flavor::Redis8, 1));
    let (operator, [mut client, mut copies]) = (Operator::of(&source), [&source, &target].map(|side| side.servers()[0].client()));
    run(&mut client, "MSET a 1 b 1 c 1 d 1,RPUSH l x,HSET h f 1 g 1");
    let mover = operator.until(&to(&target), FOLLOWS);
    mover.pause();
    // The source's clock stands still within a script. At the target, these times are over when they arrive.
    let script = "for _, key in ipairs({'a', 'b', 'c', 'd', 'l'}) do redis.call('PEXPIRE', key, 200) end \
        redis.call('HPEXPIRE', 'h', 200, 'FIELDS', 1, 'f') redis.call('HINCRBY', 'h', 'f', 1) redis.call('HPERSIST', 'h', 'FIELDS', 1, 'f') \
        redis.call('EXPIRE', 'a', 9000) redis.call('INCR', 'b') redis.call('PERSIST', 'b') redis.call('INCR', 'c') \
        redis.call('RENAME', 'd', 'e') redis.call('PERSIST', 'e') redis.call('RPOPLPUSH', 'l', 'm')";
    client.must_nil(&["EVAL", script, "0"]);
    eventually(PATIENCE, "the time is over", || client.call("EXISTS c") == 0.into());
    mover.resume();
    operator.must_run("migrate --verify");
    ["MGET a b c d e", "HMGET h f g", "LRANGE m 0 -1"].into_iter().for_each(|read| copies.must_reply(read, client.call(read)));
    copies.must_reply("MGET a b e", Reply::array(["1", "2", "1"]));
}

#[test]
fn a_queue_whose_lists_land_apart_and_a_group_are_followed_without_reading_a_key() {
    let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::cluster(Flavor::main(), 3));
    let (operator, server) = (Operator::of(&source), &source.servers()[0]);
    repeat(server, 3000, "'RPUSH', 'waiting', i");
    run(&mut server.client(), "EXPIRE waiting 9000,XGROUP CREATE events g 0 MKSTREAM");
    let _mover = operator.until(&to(&target), FOLLOWS);
    repeat(server, 1000, "'RPOPLPUSH', 'waiting', 'active') redis.call(i % 3 == 0 and 'LPOP' or 'LLEN', 'active'");
    repeat(server, 50, "'RPOPLPUSH', 'active', 'waiting') redis.call('XADD', 'events', i, 'a', 1");
    run(&mut server.client(), "XREADGROUP GROUP g me COUNT 7 STREAMS events >,XACK events g 1");
    operator.must_run(&format!("{SWITCH} --accept writers"));
    assert_eq!(server.calls("dump"), 0);
    let weft = Weft::start(&source);
    for read in ["LRANGE waiting 0 -1", "LRANGE active 0 -1", "XINFO GROUPS events"] {
        weft.client().must_reply(read, server.client().call(read));
    }
}

#[test]
fn a_switch_discards_what_was_made_from_a_key_that_was_written_past_weft() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let (operator, [mut client, mut past]) = (Operator::of(&source), [&source, &target].map(|side| side.servers()[0].client()));
    client.must_int("RPUSH waiting a b", 2);
    let _mover = operator.until(&to(&target), FOLLOWS);
    past.must_bulk("RPOP waiting", "b");
    run(&mut client, "RPOPLPUSH waiting active,RENAME active done");
    operator.must_run(&format!("{SWITCH} --accept writers"));
    past.must_reply("LRANGE done 0 -1", Reply::array(["b"]));
}

#[test]
fn a_copy_that_begins_again_does_not_build_on_the_earlier_one() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let ((wire, operator), mut client) = (behind_wire(&source), source.servers()[0].client());
    run(&mut client, "RPUSH again old,SET gone v");
    operator.until(&to(&target), FOLLOWS).kill();
    wire.set(Way::Requests, "PSYNC", Fault::Hold);
    let mover = operator.begin("migrate --resume");
    wire.must_spring();
    client.must_int("DEL again gone", 2);
    wire.release();
    eventually(PATIENCE, FOLLOWS, || mover.log().contains(FOLLOWS));
    client.must_int("RPUSH again new", 1);
    operator.must_run("migrate --verify");
}

#[test]
fn a_cache_that_is_flushed_at_one_shard_again_and_again_ends_no_copy() {
    for way in WAYS {
        let [source, target, other] = [2, 3, 1].map(|count| Shards::fixed(Flavor::main(), count));
        let (operator, weft, mut cache) = (Operator::of(&source), Weft::start(&source), source.servers()[0].client());
        let [flushed, kept] = [0, 1].map(|shard| source.key_on(shard, "page"));
        crate::ops::reshard::fill(&mut weft.client());
        run(&mut weft.client(), &format!("SELECT 1,SET {flushed} v,SET {kept} v"));
        let mover = operator.until(&format!("{} {way}", to(&target)), FOLLOWS);
        let mut backup = operator.until(&format!("{BACKUP} b --rate 1000 {way}"), "reading ");
        for _ in 0..3 {
            run(&mut cache, &format!("SELECT 1,MULTI,SET {flushed} v,FLUSHDB,EXEC"));
            operator.must_run("migrate --verify");
        }
        backup.must_succeed(5 * PATIENCE);
        [&backup, &mover].iter().for_each(|run| assert!(!run.log().contains("beginning again"), "{}", run.log()));
        let restored = restored(&operator.path("b"), &other);
        let mut client = restored.client();
        crate::ops::reshard::must_be_filled(&mut client);
        client.must_ok("SELECT 1");
        client.must_reply("KEYS *", Reply::array([kept.as_str()]));
    }
}
