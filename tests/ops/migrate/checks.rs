//! What keeps a migration from beginning, or from switching.

use super::*;
use crate::ops::reshard::layout_at;
use crate::support::Server;

#[test]
fn it_does_not_begin_if_the_target_cannot_take_the_keys() {
    let (source, cluster) = (Shards::fixed(Flavor::Redis8, 1), Shards::cluster(Flavor::Redis7, 3));
    let (operator, mut client) = (Operator::of(&source), source.servers()[0].client());
    let address = client.local_address().to_string();
    for (writes, words) in [
        ("SELECT 2,SET k v,SELECT 0", "the source has keys in database 2"),
        ("VADD near VALUES 2 1 1 a", "cannot copy `near` in database 0"),
        ("HSET h a 1,HEXPIRE h 999 FIELDS 1 a", "its fields expire"),
        ("VADD near VALUES 2 1 1 a,SET k v", &address),
    ] {
        writes.split(',').for_each(|write| drop(client.call(write)));
        operator.must_fail(&to(&cluster), words);
        assert!(layout_at(&source.servers()[0]).is_none() && cluster.client_keys().is_empty());
        client.must_ok("FLUSHALL");
    }
    Operator::with(&format!("topology: {}\naffinity: [bullmq]", source.topology())).must_fail(&to(&cluster), "failed: affinity");
    operator.must_fail(&to(&source), "is a server of the source");
    operator.must_fail(&to(&Shards::fixed_with(Flavor::Redis8, 1, &["--databases", "2"])), "failed: databases");
    client.must_int("SETRANGE large 30000000 x", 30_000_001);
    operator.must_fail(&to(&Shards::fixed_with(Flavor::Redis8, 2, &["--maxmemory", "8mb"])), "failed: room");
    directly(&cluster, "SET theirs v");
    operator.must_fail(&to(&cluster), "is not empty: it has `theirs`");
    operator.must_fail(SWITCH, "no migration is under way");
}

#[test]
fn it_does_not_begin_beside_one_stray_among_many_keys() {
    let (source, target) = (Shards::fixed(Flavor::main(), 2), Shards::fixed(Flavor::main(), 1));
    drop(Weft::start(&source));
    let mut direct = source.servers()[0].client();
    let fill = "for number = 1, 100000 do redis.call('SET', ARGV[1] .. number, 1) end";
    direct.must_nil(&["EVAL", fill, "0", &format!("{{{}}}", source.key_on(0, "tag"))]);
    direct.must_ok(&["SET", &source.key_on(1, "stray"), "1"]);
    Operator::of(&source).must_fail(&to(&target), "failed: strays");
}

#[test]
fn a_database_that_only_the_sweeper_has_visited_is_not_in_use() {
    let source = Shards::fixed(Flavor::main(), 1);
    let target = Shards::cluster(Flavor::main(), 3);
    let weft = Weft::setup(&source).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).start();
    let mut direct = source.servers()[0].client();
    direct.must_ok("SELECT 15");
    // What a FLUSHALL leaves whose weft dies.
    direct.must_ok(&["SET", "__weft:x:__weft:", "1-0-1-1 1"]);
    eventually(PATIENCE, "the sweeper has deleted the flush lock", || direct.call("EXISTS __weft:x:__weft:") == Reply::Integer(0));
    drop(direct);
    let operator = Operator::of(&source);
    let _mover = operator.until(&to(&target), FOLLOWS);
    let mut client = weft.client();
    client.must_ok("SELECT 3");
    client.must_nil("GET k");
    operator.must_fail(SWITCH, "failed: databases");
}

#[test]
fn a_weft_of_an_earlier_version_makes_it_refuse() {
    let [source, target] = [0, 1].map(|_| Shards::fixed(Flavor::main(), 1));
    let mut earlier = source.servers()[0].client();
    earlier.must_ok("CLIENT SETNAME weft-0123456789abcdef-da39a3ee5e6b");
    Operator::of(&source).must_fail(&to(&target), &format!("the weft at {} follows no stored layout", earlier.local_address()));
    let scene = Scene::start(Mode::Cluster);
    let mut earlier = scene.target.servers()[1].client();
    earlier.must_ok("CLIENT SETNAME weft");
    scene.operator.must_fail(SWITCH, &format!("the weft at {} follows no stored layout", earlier.local_address()));
}

#[test]
fn no_reshard_and_no_other_migration_begins_meanwhile() {
    let (scene, other) = (Scene::start(Mode::Static), Server::start(Flavor::main(), &[]));
    scene.operator.must_fail(&format!("reshard --add new={}", other.address()), "a migration is under way");
    scene.operator.must_fail(&format!("migrate --to {}", other.address()), "a migration to other servers");
    scene.operator.must_run(SWITCH);
    scene.operator.must_fail("migrate --cancel", "clients work at the target");
}

#[test]
fn it_does_not_switch_while_a_weft_cannot_reach_the_target() {
    let scene = Scene::start(Mode::Static);
    scene.source.servers()[0].client().must_ok("ACL SETUSER only-here on >secret ~* &* +@all");
    let weft = Weft::setup(&scene.source).set("upstream.username", "only-here").set("upstream.password", "secret").start();
    weft.client().must_int("INCR n", 1);
    scene.operator.must_fail(SWITCH, "does not reach the servers that are to take over");
    weft.client().must_int("INCR n", 2);
}

#[test]
fn a_switch_finds_a_weft_whose_user_may_not_name_its_connections() {
    let user = ["--user", "app", "on", ">secret", "~*", "&*", "+@all", "-client|setname"];
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let [source, target] = [0, 1].map(|_| Shards::fixed_with(flavor, 1, &user));
        let mut weft = Weft::setup(&source).set("upstream.username", "app").set("upstream.password", "secret").start();
        let mut client = weft.client();
        client.must_int("INCR n", 1);
        client.must_bulk("GET n", "1");
        // Only its names show this weft to the mover, and its next request comes before its next look at the layout.
        weft.process().pause();
        Operator::of(&source).must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
        client.send("INCR n");
        weft.process().resume();
        let expected = if client.receive() == 2.into() { "2" } else { "1" };
        assert_eq!([&source, &target].map(|side| directly(side, "GET n")), ["1".into(), expected.into()]);
    }
}

#[test]
fn a_weft_whose_user_may_not_name_its_connections_follows_to_a_cluster_and_back() {
    let user = ["--user", "app", "on", ">secret", "~*", "&*", "+@all", "-client|setname"];
    let (source, target) = (Shards::fixed_with(Flavor::main(), 1, &user), Shards::start_with(Mode::Cluster, Flavor::main(), 3, &user));
    let weft = Weft::setup(&source).set("upstream.username", "app").set("upstream.password", "secret").start();
    let (mut client, operator) = (weft.client(), Operator::of(&source));
    let _mover = operator.until(&to(&target), FOLLOWS);
    for (order, side, count) in [(SWITCH, &target, 1), (BACK, &source, 2)] {
        operator.must_run(order);
        eventually(PATIENCE, "the weft serves", || !matches!(client.call("GET n"), Reply::Error(_)));
        client.must_int("INCR n", count);
        assert_eq!(directly(side, "GET n"), count.to_string().as_str().into());
    }
}
