//! A copy of a shard leads no weft and no command to the live servers. A server that has only another address does.

use super::*;
use crate::support::{FaultProxy, Server};

/// A server that has started from a new snapshot of `original`.
fn copy_of(original: &Server) -> Server {
    let mut copy = Server::start(Flavor::main(), &[]);
    original.save();
    std::fs::copy(snapshot(original), snapshot(&copy)).unwrap();
    copy.restart();
    copy
}

fn snapshot(server: &Server) -> String {
    server.client().call("CONFIG GET dir").items().unwrap()[1].text().unwrap() + "/dump.rdb"
}

fn listing(servers: &[&Server]) -> String {
    let shards = servers.iter().enumerate().map(|(at, server)| format!("{{name: s{at}, address: '{}'}}", server.address()));
    format!("{{static: {{shards: [{}]}}}}", Vec::from_iter(shards).join(", "))
}

fn operator_of(servers: &[&Server]) -> Operator {
    Operator::with(&format!("listen: 127.0.0.1:0\ntopology: {}", listing(servers)))
}

#[track_caller]
fn must_refuse(operator: &Operator, args: &str, cause: &str) {
    let mut run = operator.begin(args);
    assert!(!run.must_exit().success() && run.log().contains(cause) && run.log().contains("to detach a copy"), "{args}: {}", run.log());
}

const SERVE: &str = "--config proxy.yaml";

/// A shard `s0` with keys, after a reshard has added `s1`.
fn resharded() -> (Shards, Server) {
    let (first, added) = (Shards::fixed(Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    fill(&mut first.servers()[0].client());
    Operator::of(&first).must_run(&format!("reshard --add s1={} --weights s0=9 --hold-ms 5000", added.address()));
    (first, added)
}

#[test]
fn a_snapshot_of_a_migration_is_refused_by_every_command_until_it_is_detached() {
    let mut scene = Scene::start(Mode::Static);
    let (early, cause) = (copy_of(&scene.source.servers()[0]), format!("a copy of the one at {}", scene.source.servers()[0].address()));
    let (tester, sidecar) = (operator_of(&[&early]), format!("--upstream redis://{} --listen 127.0.0.1:0", early.address()));
    for args in [SERVE, &sidecar, SWITCH, "migrate --cancel", "backup --to b", "reshard --status", "declare-lost s0"] {
        must_refuse(&tester, args, &cause);
    }
    ["doctor", "check --shards"].iter().for_each(|command| must_refuse(&tester, &format!("{command} {SERVE}"), &cause));
    let staging = Shards::fixed(Flavor::main(), 1);
    drop(Weft::start(&staging));
    let refreshed = &staging.servers()[0];
    scene.source.servers()[0].client().must_ok("CONFIG SET repl-diskless-sync-delay 0");
    refreshed.client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", scene.source.servers()[0].address().port()));
    eventually(PATIENCE, "it has the data", || refreshed.client().call("INFO").text().unwrap().contains("master_link_status:up"));
    refreshed.client().must_ok("REPLICAOF NO ONE");
    [SWITCH, "migrate --finish"].iter().for_each(|order| drop(scene.operator.must_run(order)));
    let late = copy_of(&scene.source.servers()[0]);
    [&early, &late].iter().for_each(|copy| must_refuse(&operator_of(&[copy]), SERVE, &cause));

    scene.source.server(0).restart();
    must_be_filled(&mut Weft::start(&scene.source).client());
    scene.source.server(0).process().kill();
    [&early, &late, refreshed].iter().for_each(|copy| must_refuse(&operator_of(&[copy]), SERVE, "the keys have left this shard"));

    tester.must_run("reshard --forget");
    let detached = Weft::setup(&scene.source).before(&listing(&[&early])).start();
    must_be_filled(&mut detached.client());
    detached.client().must_ok("FLUSHALL");
    must_be_filled(&mut scene.weft.client());
}

#[test]
fn a_server_behind_a_relay_or_at_a_new_address_serves_and_its_copy_does_not() {
    let (mut first, _added) = resharded();
    let (moved, relay) = (copy_of(&first.servers()[0]), FaultProxy::start(first.servers()[0].address()));
    first.server(0).restart();
    must_be_filled(&mut Weft::setup(&first).through(&relay, &first.servers()[0]).start().client());
    first.server(0).process().pause();
    must_refuse(&operator_of(&[&moved]), SERVE, "does not tell what it is");
    first.server(0).process().kill();
    must_be_filled(&mut Weft::setup(&first).before(&listing(&[&moved])).start().client());
    must_refuse(&operator_of(&[&copy_of(&moved)]), SERVE, &format!("a copy of the one at {}", moved.address()));
}

#[test]
fn a_server_at_a_new_address_serves_if_the_one_at_its_old_address_refuses_the_login() {
    let (first, added) = resharded();
    let moved = copy_of(&first.servers()[0]);
    for server in [&moved, &added] {
        server.client().must_ok("CONFIG SET requirepass secret");
    }
    let weft = Weft::setup(&first).before(&listing(&[&moved])).set("upstream.password", "secret").set("allow_anonymous", true).start();
    must_be_filled(&mut weft.client());
}

#[test]
fn a_promoted_replica_serves_also_after_the_former_primary_has_come_back() {
    let (mut first, _added) = resharded();
    let replica = first.follower_of(0);
    first.servers()[0].save();
    replica.client().must_ok("REPLICAOF NO ONE");
    must_refuse(&operator_of(&[&replica]), SERVE, "a copy of the one at");
    first.server(0).process().kill();
    for _ in 0..2 {
        must_be_filled(&mut Weft::setup(&first).before(&listing(&[&replica])).start().client());
        first.server(0).restart();
    }
}

#[test]
fn copies_of_all_shards_serve_but_neither_beside_originals_nor_for_a_change() {
    let (first, added) = resharded();
    let [a, b] = [&first.servers()[0], &added].map(copy_of);
    must_refuse(&operator_of(&[&a, &added]), SERVE, "a copy of the one at");
    let clone = Weft::setup(&first).before(&listing(&[&a, &b])).start();
    must_be_filled(&mut clone.client());
    must_refuse(&operator_of(&[&a, &b]), "reshard --remove s1", "a copy of the one at");
    clone.client().must_ok("FLUSHALL");
    must_be_filled(&mut Weft::start(&first).client());
}

#[test]
fn a_running_weft_does_not_follow_a_snapshot_that_its_server_loads() {
    let ((first, _added), mut test) = (resharded(), Shards::fixed(Flavor::main(), 1));
    let mut weft = Weft::setup(&test).set("upstream.reply_timeout_ms", 1000).start();
    first.servers()[0].save();
    std::fs::copy(snapshot(&first.servers()[0]), snapshot(&test.servers()[0])).unwrap();
    test.server(0).restart();
    eventually(PATIENCE, "weft says why", || weft.process().log().contains("a copy of the one at"));
    weft.client().must_err("SET k:1 test", "UNAVAILABLE");
    test.servers()[0].client().must_int("DEL __weft:m", 1);
    eventually(PATIENCE, "it serves the copy", || weft.client().call("FLUSHALL") == Reply::ok());
    must_be_filled(&mut Weft::start(&first).client());
}

#[test]
fn a_copy_of_a_cluster_that_takes_part_in_a_migration_is_refused() {
    let (scene, copy) = (Scene::start(Mode::Cluster), Shards::cluster(Flavor::main(), 1));
    let key = weft_shards::topology::layout::key_in(weft_redis::slot::Slot::FIRST);
    let layout = directly(&scene.target, &format!("GET {key}")).text().unwrap();
    copy.servers()[0].client().must_ok(&["SET", &key, &layout]);
    must_refuse(&Operator::of(&copy), "migrate --cancel", &format!("`DEL {key}`"));
}

#[test]
fn a_former_source_without_a_stamp_is_told_from_its_copy_and_gets_one() {
    let [mut source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let (operator, server) = (Operator::of(&source), &source.servers()[0]);
    fill(&mut server.client());
    operator.must_run(&format!("{} --switch --hold-ms 5000", to(&target)));
    operator.must_run("migrate --finish");
    // So version 0.2 has left it.
    server.client().must_ok(&["SET", "__weft:m", &crate::ops::reshard::layout_at(server).unwrap().text(u64::MAX)]);
    must_refuse(&operator_of(&[&copy_of(server)]), SERVE, "the keys have left this shard");
    for _ in 0..2 {
        must_be_filled(&mut Weft::start(&source).client());
        source.servers()[0].save();
        source.server(0).restart();
    }
}
