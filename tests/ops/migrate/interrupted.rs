//! A migration whose command, wefts or servers stall or die.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use super::*;
use crate::support::{Fault, FaultProxy, Move, Way};

#[test]
fn a_stalled_weft_is_cut_off_and_never_writes_to_the_side_that_is_left() {
    let mut scene = Scene::start(Mode::Cluster);
    let mut stalled = Weft::start(&scene.source);
    for (order, left, key) in [(SWITCH, &scene.source, "a"), (BACK, &scene.target, "b")] {
        let mut client = stalled.client();
        (1..=20).for_each(|value| client.must_int(&["INCR", key], value));
        stalled.process().pause();
        client.send(&["INCR", key]);
        scene.operator.must_run(order);
        scene.mover.kill();
        stalled.process().resume();
        let reply = client.receive();
        assert!(matches!(reply, Reply::Integer(21) | Reply::Error(_)), "{reply:?}");
        let value = Reply::from(if reply == 21.into() { "21" } else { "20" });
        scene.weft.client().must_reply(&["GET", key], value.clone());
        eventually(PATIENCE, "it follows", || client.call(&["GET", key]) == value);
        assert_eq!(directly(left, &format!("GET {key}")), "20".into());
    }
}

#[test]
fn an_order_without_a_mover_first_copies_what_was_missed() {
    let mut scene = Scene::start(Mode::Cluster);
    scene.mover.kill();
    let mut client = scene.weft.client();
    for (order, gone) in [(SWITCH, "k:1"), (BACK, "k:2")] {
        client.must_ok(&format!("RENAME {gone} new"));
        assert!(scene.operator.must_run("migrate --status").contains("no `weft migrate` runs"));
        assert!(scene.operator.must_run(order).contains("Run --resume"));
        client.must_bulk("GET new", gone);
        client.must_nil(&["GET", gone]);
    }
}

#[test]
fn clients_go_on_when_the_mover_dies_just_before_or_after_the_switch() {
    for (way, side) in [(Way::Requests, "source"), (Way::Replies, "target")] {
        let scene = Scene::start(Mode::Cluster);
        let wire = FaultProxy::start(scene.source.servers()[0].address());
        let behind = scene.source.topology().replace(&scene.source.servers()[0].address().to_string(), &wire.address().to_string());
        let operator = Operator::with(&format!("topology: {behind}"));
        let mut mover = operator.until("migrate --resume", FOLLOWS);
        wire.set(way, "\"is_switched\":true", Fault::Hold);
        let mut order = scene.operator.begin("migrate --switch --hold-ms 3000");
        wire.must_spring();
        [&mut order, &mut mover].into_iter().for_each(Process::kill);
        scene.weft.client().must_int("INCR n", 1);
        // Its last request comes too late, and switches nothing.
        wire.release();
        assert!(scene.operator.must_run("migrate --status").contains(&format!("Clients work at the {side}")));
        scene.operator.must_run(if side == "source" { SWITCH } else { BACK });
        scene.weft.client().must_int("INCR n", 2);
        must_be_filled(&mut scene.weft.client());
    }
}

#[test]
fn the_transaction_of_a_dead_weft_is_finished_before_the_way_back() {
    let scene = Scene::start(Mode::Cluster);
    scene.operator.must_run(SWITCH);
    let mut doomed = Weft::setup(&scene.source).env("WEFT_FAILPOINT", "before-commit").start();
    doomed.client().send("MSET a 1 b 2");
    doomed.process().must_exit();
    scene.operator.must_run(BACK);
    assert_eq!(directly(&scene.source, "MGET a b"), Reply::array(["1", "2"]));
}

#[test]
fn it_goes_on_when_servers_restart_and_the_slot_of_the_layout_moves() {
    let mut scene = Scene::start(Mode::Cluster);
    scene.target.server(1).process().kill();
    scene.weft.client().must_ok("MSET a 1 b 1 c 1");
    scene.target.server(1).restart();
    scene.operator.must_run(SWITCH);
    scene.source.server(0).process().kill();
    Move::begin(&scene.target, weft_redis::slot::Slot::FIRST.tag(), 0, 2).complete();
    // Its connections are new, and need no source.
    let late = Weft::start(&scene.target);
    ["a", "b", "c"].into_iter().for_each(|key| late.client().must_int(&["INCR", key], 2));
    scene.source.server(0).restart();
    scene.operator.must_run(&format!("{BACK} --verify"));
    assert_eq!(directly(&scene.source, "MGET a b c"), Reply::array(["2"; 3]));
    must_be_filled(&mut late.client());
}

#[test]
fn a_target_that_has_lost_its_keys_does_not_empty_the_source() {
    let mut scene = Scene::start(Mode::Static);
    scene.operator.must_run(SWITCH);
    scene.mover.pause();
    scene.weft.client().must_ok("FLUSHALL");
    scene.mover.resume();
    assert!(!scene.mover.must_exit().success() && scene.mover.log().contains("--accept deletions"), "{}", scene.mover.log());
    must_be_filled(&mut scene.source.servers()[0].client());
    scene.operator.must_run(&format!("{BACK} --accept deletions"));
    scene.weft.client().must_int("DBSIZE", 0);
}

#[test]
fn a_server_that_restarts_without_its_keys_does_not_take_their_copies_along() {
    let [mut source, target] = [0, 1].map(|_| Shards::fixed(Flavor::main(), 1));
    directly(&source, "SET k v");
    let operator = Operator::of(&source);
    let mut mover = operator.until(&to(&target), FOLLOWS);
    source.server(0).process().kill();
    source.server(0).restart();
    assert!(!mover.must_exit().success() && mover.log().contains("`s0` has restarted"), "{}", mover.log());
    assert_eq!(directly(&target, "GET k"), "v".into());
}

#[test]
fn a_library_that_was_deleted_without_a_mover_stays_deleted() {
    let mut scene = Scene::start(Mode::Static);
    let mut client = scene.weft.client();
    let library = |name: &str| format!("#!lua name={name}\nredis.register_function('f', function() return '{name}' end)");
    client.must_bulk(&["FUNCTION", "LOAD", &library("old")], "old");
    scene.operator.must_run(SWITCH);
    scene.mover.kill();
    client.must_ok("FUNCTION DELETE old");
    client.must_bulk(&["FUNCTION", "LOAD", &library("new")], "new");
    scene.operator.must_run(BACK);
    client.must_bulk("FCALL f 0", "new");
}

#[test]
fn the_file_of_a_cluster_serves_and_finishes_when_a_source_with_rules_is_lost() {
    let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::cluster(Flavor::main(), 3));
    directly(&source, "SET k v");
    let operator = Operator::with(&format!("topology: {}\naffinity: [bullmq]", source.topology()));
    operator.must_run(&format!("{} --accept affinity --switch --hold-ms 5000", to(&target)));
    drop(source);
    Weft::start(&target).client().must_bulk("GET k", "v");
    Operator::of(&target).must_fail(BACK, "other `affinity` rules");
    assert!(Operator::of(&target).must_run("migrate --finish").contains("No migration is under way"));
}

#[test]
fn a_source_that_restarts_from_its_snapshot_still_leads_to_the_target() {
    let (mut source, target) = (Shards::fixed_with(Flavor::main(), 1, &["--save", "3600 1"]), Shards::fixed(Flavor::main(), 1));
    let operator = Operator::with(&format!("topology: {}", source.topology().replace("{shards:", "{default_database: 2, shards:")));
    operator.must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
    assert!(operator.must_run("migrate --finish").ends_with("    default_database: 2\n"));
    source.server(0).restart();
    Weft::start(&source).client().must_ok("SET k v");
    assert_eq!([&source, &target].map(|side| directly(side, "GET k")), [Reply::Nil, "v".into()]);
}

#[test]
fn a_replica_that_lags_stops_the_switch_and_not_the_copy() {
    let scene = Scene::start(Mode::Static);
    let mut replica = scene.target.follower_of(1);
    replica.process().pause();
    scene.operator.must_fail(SWITCH, "is behind or gone; order it again");
    scene.weft.client().must_int("INCR n", 1);
    replica.process().resume();
    scene.operator.must_run(SWITCH);
    assert_eq!(directly(&scene.target, "GET n"), "1".into());
    assert!(!scene.mover.log().contains("beginning again"), "{}", scene.mover.log());
}

#[test]
fn a_switch_that_a_large_busy_key_prevents_names_that_key() {
    let scene = Scene::start(Mode::Static);
    let mut client = scene.weft.client();
    let _mover = scene.operator.until("migrate --resume --read scan", FOLLOWS);
    client.must_int(&["EVAL", "for i = 1, 200000 do redis.call('HSET', KEYS[1], i, i) end return 1", "1", "large"], 1);
    let (mut order, mut count) = (scene.operator.begin("migrate --switch --hold-ms 50"), 0);
    while order.exit_status().is_none() {
        count += 1;
        eventually(PATIENCE, "it is written", || matches!(client.call(&format!("HSET large n {count}")), Reply::Integer(_)));
    }
    assert!(order.log().contains("raise --hold-ms. Clients keep changing `large` in database 0"), "{}", order.log());
    scene.operator.must_run(SWITCH);
    assert_eq!(directly(&scene.target, "HGET large n"), count.to_string().as_str().into());
}

#[test]
fn a_source_that_is_slow_at_first_is_not_taken_for_a_restarted_one() {
    let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 2));
    let (server, wire) = (source.servers()[0].address(), FaultProxy::start(source.servers()[0].address()));
    let operator = Operator::with(&format!("topology: {}", source.topology().replace(&server.to_string(), &wire.address().to_string())));
    operator.until(&to(&target), FOLLOWS).kill();
    wire.set(Way::Requests, "GETRANGE", Fault::Hold);
    let told = operator.must_run("migrate --status");
    assert!(wire.has_sprung() && told.contains("Clients work at the source"), "{told}");
}

#[test]
fn wefts_hear_of_each_step_of_a_switch_and_do_not_poll_for_it() {
    let scene = Scene::start(Mode::Static);
    let (server, wire) = (&scene.source.servers()[0], FaultProxy::start(scene.source.servers()[0].address()));
    let behind = Weft::setup(&scene.source).through(&wire, server).start();
    let looks = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&looks);
    wire.mangle(move |bytes| {
        counted.fetch_add(String::from_utf8_lossy(bytes).matches("\r\n2 ").count(), Ordering::Relaxed);
        bytes.to_vec()
    });
    // The switch waits for a replica until it is refused, and all that time the wefts have to be ready for it.
    let mut replica = scene.target.follower_of(1);
    replica.process().pause();
    let start = Instant::now();
    scene.operator.must_fail(SWITCH, "is behind or gone");
    let looks = looks.load(Ordering::Relaxed) as u128;
    assert!(looks > 0 && looks < 20 + start.elapsed().as_millis() / 100, "{looks} looks in {:?}", start.elapsed());
    replica.process().resume();
    scene.operator.must_run(SWITCH);
    behind.client().must_int("INCR n", 1);
    assert_eq!(directly(&scene.target, "GET n"), "1".into());
}
