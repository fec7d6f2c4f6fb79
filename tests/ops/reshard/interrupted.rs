//! A reshard is paused, or something dies or stalls in the middle of it.

use super::*;
use crate::support::{Fault, FaultProxy, Way};

/// Two shards with the keys of [`fill`], an empty server, and a weft.
fn scene() -> (Shards, Server, Weft) {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--appendonly", "yes", "--appendfsync", "no"]);
    let weft = Weft::start(&shards);
    fill(&mut weft.client());
    (shards, Server::start(Flavor::main(), &[]), weft)
}

#[track_caller]
fn must_be_done(shards: &Shards, new: &Server, weft: &Weft) {
    must_be_filled(&mut weft.client());
    assert_eq!(shards.servers().iter().chain([new]).map(count).sum::<usize>(), FILLED);
    assert!(count(new) > 600 && layout_at(new).unwrap().reshard.is_none());
}

#[test]
fn copies_are_hidden_during_a_pause_and_bring_no_deleted_key_back() {
    let (shards, new, weft) = scene();
    let mut run = begin(weft.folder(), &format!("{} --rate 5", add(&new)));
    eventually(PATIENCE, "keys are copied", || count(&new) > 1);
    must_reshard(&weft, "--pause");
    run.must_succeed(PATIENCE);
    assert!(must_reshard(&weft, "--status").contains("paused; 0 of 5461 slots"));
    let (mut client, copied) = (weft.client(), new.client().call("KEYS k:*").items().unwrap()[0].text().unwrap());
    must_be_filled(&mut client);
    client.must_int("DBSIZE", FILLED as i64);
    client.must_int(&format!("DEL {copied}"), 1);

    must_reshard(&weft, "--resume --rate 0");
    client.must_ok(&format!("SET {copied} {copied} NX"));
    must_be_done(&shards, &new, &weft);
}

#[test]
fn a_cancelled_reshard_leaves_no_copies_and_needs_no_dead_newcomer() {
    let (shards, mut new, weft) = scene();
    for (change, target) in [("--weights s1=3".to_owned(), &shards.servers()[1]), (add(&new), &new)] {
        let (before, mut run) = (count(target), begin(weft.folder(), &format!("{change} --rate 5")));
        eventually(PATIENCE, "keys are copied", || count(target) > before);
        run.kill();
        if before > 0 {
            must_reshard(&weft, "--cancel");
            assert_eq!(count(target), before);
        }
    }
    new.process().kill();
    assert!(!must_reshard(&weft, "--cancel").contains("name: new"));
    must_be_filled(&mut weft.client());
}

#[test]
fn a_step_begins_again_when_its_source_or_its_target_has_died() {
    let (mut shards, mut new, weft) = scene();
    let wire = FaultProxy::start(new.address());
    wire.set_after(1, Way::Requests, "ABSTTL", Fault::Hold);
    let mut run = begin(weft.folder(), &format!("--add new={}", wire.address()));
    for server in [&mut new, shards.server(0)] {
        wire.must_spring();
        server.process().kill();
        server.restart();
        wire.release();
        wire.set_after(1, Way::Requests, "ABSTTL", Fault::Hold);
    }
    wire.disarm();
    wire.release();
    run.must_succeed(10 * PATIENCE);
    assert!(run.log().contains("beginning the step again"));
    must_be_done(&shards, &new, &weft);
}

/// Starts a reshard whose request to enter `phase`, or the reply to it, is held on its `way`.
pub(super) fn held_at(shards: &Shards, new: &Server, phase: &str, way: Way) -> (FaultProxy, Weft, Process) {
    let wire = FaultProxy::start(shards.servers()[0].address());
    let mut file = Weft::setup(shards).through(&wire, &shards.servers()[0]).start();
    file.process().kill();
    wire.set(way, format!("\"phase\":\"{phase}\""), Fault::Hold);
    let run = begin(file.folder(), &format!("{} --hold-ms 2000", add(new)));
    wire.must_spring();
    (wire, file, run)
}

#[test]
fn clients_go_on_when_the_command_dies_in_a_switch() {
    for (phase, way) in [("fenced", Way::Requests), ("cleaning", Way::Requests), ("cleaning", Way::Replies)] {
        let (shards, new, weft) = scene();
        let (wire, _file, mut run) = held_at(&shards, &new, phase, way);
        run.kill();
        let (mut client, key) = (weft.client(), moving("n"));
        client.must_int(&format!("INCR {key}"), 1);
        // Its last request comes too late, and switches nothing.
        wire.release();
        client.must_int(&format!("INCR {key}"), 2);
        must_reshard(&weft, "--resume");
        client.must_int(&format!("INCR {key}"), 3);
        must_be_done(&shards, &new, &weft);
    }
}

#[test]
fn other_shards_serve_when_the_deciding_one_dies_in_a_switch() {
    let (mut shards, new, weft) = scene();
    let (_wire, _file, mut run) = held_at(&shards, &new, "cleaning", Way::Requests);
    shards.server(0).process().kill();
    run.kill();
    weft.client().must_ok(&format!("SET {} v", shards.key_on(1, "n")));
    assert!(matches!(weft.client().call(&format!("GET {}", moving("k:"))), Reply::Error(_)));
    shards.server(0).restart();
    must_reshard(&weft, "--resume");
    must_be_done(&shards, &new, &weft);
}

#[test]
fn a_stalled_weft_is_cut_off_and_never_uses_the_old_place() {
    let (shards, new, weft) = scene();
    let mut stalled = Weft::start(&shards);
    let (mut client, key) = (stalled.client(), moving("n"));
    (1..=20).for_each(|value| client.must_int(&format!("INCR {key}"), value));
    stalled.process().pause();
    client.send(&format!("INCR {key}"));
    let mut bystander = shards.servers()[0].client();
    assert!(must_reshard(&weft, &add(&new)).contains("does not answer; it is cut off from `s0`"));
    bystander.must_bulk("ECHO connected", "connected");
    stalled.process().resume();
    let reply = client.receive();
    assert!(matches!(reply, Reply::Integer(21) | Reply::Error(_)), "{reply:?}");
    eventually(PATIENCE, "it has the new layout", || stalled.process().log().contains("a new layout"));
    client.must_bulk(&format!("GET {key}"), if reply == 21.into() { "21" } else { "20" });
    shards.servers()[0].client().must_nil(&format!("GET {key}"));
    must_be_done(&shards, &new, &stalled);
}

#[test]
fn a_decided_transaction_of_a_dead_weft_moves_whole() {
    let (shards, new, weft) = scene();
    let mut dying = Weft::setup(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    let (mut client, here, there) = (dying.client(), moving("n"), shards.key_on(1, "n"));
    client.send(&format!("MSET {here} v {there} v"));
    dying.process().must_exit();
    must_reshard(&weft, &add(&new));
    weft.client().must_reply(&format!("MGET {here} {there}"), Reply::array(["v", "v"]));
}

#[test]
fn servers_that_restart_from_their_snapshots_show_each_key_once() {
    let saving = ["--save", "3600 1"];
    let (mut shards, mut new) = (Shards::fixed_with(Flavor::main(), 2, &saving), Server::start(Flavor::main(), &saving));
    let weft = Weft::start(&shards);
    fill(&mut weft.client());
    must_be_filled(&mut weft.client());
    shards.servers()[0].save();
    must_reshard(&weft, &add(&new));
    for server in [&mut new, shards.server(0)] {
        server.process().kill();
        server.restart();
    }
    must_be_filled(&mut Weft::start(&shards).client());
}

#[test]
fn a_reshard_goes_on_at_the_replica_that_replaces_its_source() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--repl-diskless-sync-delay", "0"]);
    let (old, new) = (&shards.servers()[0], Server::start(Flavor::main(), &[]));
    let (next, address) = (Server::start(Flavor::main(), &[]), FaultProxy::start(old.address()));
    next.client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", old.address().port()));
    let weft = Weft::setup(&shards).through(&address, old).start();
    fill(&mut weft.client());
    eventually(PATIENCE, "the replica follows", || count(&next) > 0 && old.client().call("WAIT 1 100") == 1.into());
    address.set_after(1, Way::Requests, "PEXPIRETIME", Fault::Hold);
    let mut run = begin(weft.folder(), &format!("{} --hold-ms 5000", add(&new)));
    address.must_spring();
    let copied = new.client().call("KEYS k:*").items().unwrap()[0].text().unwrap();
    old.client().must_ok("FAILOVER");
    eventually(PATIENCE, "the replica is the primary", || next.client().call(&format!("SET {copied} changed")) == Reply::ok());
    address.lead_to(next.address());
    address.release();
    run.must_succeed(10 * PATIENCE);
    weft.client().must_bulk(&format!("SET {copied} {copied} GET"), "changed");
    must_be_filled(&mut weft.client());
}

#[test]
fn no_reshard_begins_while_a_weft_that_knows_no_layout_is_connected() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut unaware = shards.servers()[0].client();
    unaware.must_ok("CLIENT SETNAME weft-id:2000000000000");
    Operator::of(&shards).must_fail("reshard --remove s1", "cannot follow keys that move; stop it first");
}
