//! A backup is one instant of all shards, and a restore brings it into any shape.

mod bank;
mod files;
pub(crate) mod instant;
mod limits;
mod live;
mod refusals;
mod restarts;
pub(crate) mod values;
mod writes;

use std::path::Path;

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, Operator, PATIENCE, Process, Reply, Shards, Way, Weft, eventually};

/// The command before its folder. A machine that runs many tests needs a long pause.
pub(crate) const BACKUP: &str = "backup --hold-ms 4000 --to";

/// A weft before `target`, after the backup in `folder` is restored there.
#[track_caller]
pub(crate) fn restored(folder: &str, target: &Shards) -> Weft {
    let printed = Operator::of(target).must_run(&format!("restore --from {folder}"));
    assert!(!printed.contains("warning"), "{printed}");
    Weft::start(target)
}

#[test]
fn all_types_functions_and_scripts_go_from_redis_8_through_a_valkey_cluster_to_one_plain_server() {
    let (first, cluster, plain) = (Shards::fixed(Flavor::Redis8, 1), Shards::cluster(Flavor::Valkey, 3), Shards::fixed(Flavor::Redis8, 1));
    let before = values::fill(&mut Weft::start(&first).client(), true);
    let operators = [&first, &cluster, &plain].map(Operator::of);
    operators[0].must_run(&format!("{BACKUP} b"));
    before.must_be_at(&mut restored(&operators[0].path("b"), &cluster).client());
    operators[1].must_run(&format!("{BACKUP} b"));
    operators[2].must_run(&format!("restore --from {}", operators[1].path("b")));
    before.must_be_at(&mut plain.servers()[0].client());
    plain.servers()[0].client().must_reply("KEYS __weft:*", Reply::Array(Vec::new()));
}

#[test]
fn all_databases_go_into_a_cluster_that_has_them() {
    let (shards, target) = (Shards::fixed(Flavor::main(), 2), Shards::cluster_with(Flavor::Valkey, 3, &["--cluster-databases", "16"]));
    let (weft, operator) = (Weft::start(&shards), Operator::of(&shards));
    let mut client = weft.client();
    ["MSET a 0 b 0", "SELECT 9", "MSET a 9 c 9"].into_iter().for_each(|command| client.must_ok(command));
    operator.must_run(&format!("{BACKUP} b"));
    let file = format!("topology: {{cluster: {{seeds: ['{}'], databases: 16}}}}", target.servers()[0].address());
    Operator::with(&file).must_run(&format!("restore --from {}", operator.path("b")));
    let weft = Weft::setup(&target).with_databases(16).start();
    let mut client = weft.client();
    for (db, keys) in [("0", "a b"), ("9", "a c")] {
        client.must_ok(&["SELECT", db]);
        client.must_reply(&format!("MGET {keys}"), Reply::array([db, db]));
        client.must_int("DBSIZE", 2);
    }
}

/// Lets a weft die at `failpoint` in the transaction of `commands`, after it has run those `before`.
fn abandon(shards: &Shards, failpoint: &str, before: &[String], commands: &[String]) {
    let mut doomed = Weft::setup(shards).env("WEFT_FAILPOINT", failpoint).start();
    let mut client = doomed.client();
    before.iter().for_each(|command| assert!(!matches!(client.call(command), Reply::Error(_)), "{command}"));
    client.must_ok("MULTI");
    commands.iter().for_each(|command| client.must_queue(command));
    client.send("EXEC");
    doomed.process().must_exit();
}

#[test]
fn a_prepared_transaction_is_finished_from_the_backup_where_its_keys_lie_apart() {
    let (shards, target) = (Shards::fixed(Flavor::Redis8, 2), Shards::cluster(Flavor::Valkey, 3));
    let ([from, to, brief, tag], far) = (["from", "to", "brief", "tag"].map(|name| shards.key_on(0, name)), shards.key_on(1, "far"));
    // It computes the name of its key, so it runs on copies, and its write is staged among the other commands.
    let script = "return(redis.call('INCRBY',tostring(KEYS[1])..':n',ARGV[1]))";
    let call = format!("EVALSHA {} 1 {{{tag}}} 5", sha1_smol::Sha1::from(script).digest());
    let before = [format!("SCRIPT LOAD {script}"), call.clone(), format!("SET {from} v"), format!("SET {brief} 1 PX 600000")];
    let commands = [format!("RENAME {from} {to}"), call, format!("INCR {brief}"), format!("INCR {far}"), format!("BLPOP {{{far}}}list 0")];
    abandon(&shards, "before-commit", &before, &commands);
    // This script has a proof, so it is staged itself.
    let proven = format!("EVAL return(redis.call('INCRBY',KEYS[1]..':m',ARGV[1])) 1 {{{from}}} 7");
    abandon(&shards, "before-commit", &[], &[proven, format!("INCR {}", shards.key_on(1, "other"))]);
    // This one stages a DUMP that the target cannot read.
    let [here, there] = [0, 1].map(|shard| shards.key_on(shard, "list"));
    abandon(&shards, "before-commit", &[format!("RPUSH {here} a b")], &[format!("RENAME {here} {there}")]);
    let (operator, mut server) = (Operator::of(&shards), shards.servers()[0].client());
    server.must_int(&format!("PEXPIRE {brief} 8000"), 1);
    operator.must_run(&format!("{BACKUP} b"));
    eventually(PATIENCE, "it expires", || server.call(&format!("EXISTS {brief}")) == 0.into());

    let weft = restored(&operator.path("b"), &target);
    weft.client().must_reply(&format!("MGET {to} {{{tag}}}:n {{{from}}}:m {far}"), Reply::array(["v", "10", "7", "1"]));
    weft.client().must_reply(&format!("LRANGE {there} 0 -1"), Reply::array(["a", "b"]));
    weft.client().must_int(&format!("EXISTS {from} {brief} {here}"), 0);
}

#[test]
fn a_transaction_of_many_slots_is_there_whole_or_not_at_all() {
    let (shards, target) = (Shards::cluster(Flavor::main(), 3), Shards::fixed(Flavor::main(), 2));
    let cases = [("after-prepare:100", 0), ("before-commit", 200), ("after-commit:1", 200)];
    for (failpoint, _) in cases {
        abandon(&shards, failpoint, &[], &Vec::from_iter((0..200).map(|number| format!("INCR {failpoint}/{number}"))));
    }
    let operator = Operator::of(&shards);
    operator.must_run(&format!("{BACKUP} b"));
    let weft = restored(&operator.path("b"), &target);
    for (failpoint, count) in cases {
        let values = weft.client().call(&(0..200).fold("MGET".to_owned(), |words, number| format!("{words} {failpoint}/{number}")));
        assert_eq!(Vec::from_iter(values.items().unwrap().iter().filter_map(Reply::text)), vec!["1"; count], "{failpoint}");
    }
}

#[test]
fn the_expiries_of_a_prepared_transaction_count_from_the_cut() {
    let (shards, target) = (Shards::fixed(Flavor::Valkey, 2), Shards::fixed(Flavor::Valkey, 1));
    let before = ["SET a 1 EX 100", "SET b 1 EX 100", "HSET h f 5 g 5"];
    let commands = ["EXPIRE a 500 GT", "EXPIRE b 500 LT", "HINCRBY h f 1", "SET c 5 PX 50", "INCR c"];
    abandon(&shards, "before-commit", &before.map(str::to_owned), &commands.map(str::to_owned));
    let (operator, mut server) = (Operator::of(&shards), shards.servers()[shards.shard_of("h")].client());
    server.must_reply("HEXPIRE h 5 FIELDS 1 f", Reply::array([1]));
    operator.must_run(&format!("{BACKUP} b"));
    eventually(PATIENCE, "it expires", || server.call("HEXISTS h f") == 0.into());
    let weft = restored(&operator.path("b"), &target);
    let mut client = weft.client();
    let left = ["TTL a", "TTL b", "TTL c"].map(|command| client.call(command));
    assert!(matches!(left, [Reply::Integer(400..500), Reply::Integer(1..100), Reply::Integer(-2)]), "{left:?}");
    client.must_reply("HGETALL h", Reply::array(["g", "5"]));
}

#[test]
fn a_server_that_relies_on_snapshots_has_the_restore_in_one() {
    let (shards, mut target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed_with(Flavor::main(), 1, &["--save", "3600 1"]));
    shards.servers()[0].client().must_ok("SET k v");
    let operator = Operator::of(&shards);
    operator.must_run(&format!("{BACKUP} b"));
    drop(restored(&operator.path("b"), &target));
    target.server(0).restart();
    target.servers()[0].client().must_bulk("GET k", "v");
}

#[test]
fn a_restore_waits_for_a_replica_that_lags() {
    let (shards, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 1));
    let (operator, mut replica) = (Operator::of(&shards), target.follower_of(0));
    shards.servers()[0].client().must_ok("SET k v");
    operator.must_run(&format!("{BACKUP} b"));
    replica.process().pause();
    let restoring = Operator::of(&target);
    let mut restore = restoring.until(&format!("restore --from {}", operator.path("b")), "is behind or gone; waiting for it");
    replica.process().resume();
    restore.must_succeed(PATIENCE);
    replica.client().must_bulk("GET k", "v");
}
