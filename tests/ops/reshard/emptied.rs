//! A server that lacks the layout which the other shards have does not serve until an operator says so.

use super::layout::listing;
use super::*;
use crate::support::{Mode, Setup};

const CACHE: [&str; 2] = ["--maxmemory-policy", "allkeys-lru"];

#[track_caller]
pub(super) fn must_not_start(setup: Setup, why: &str) -> Weft {
    let mut weft = setup.begin();
    let code = weft.process().must_exit().code();
    assert!(code == Some(64) && weft.process().log().contains(why), "{}", weft.process().log());
    weft
}

fn impatient(shards: &Shards) -> Setup {
    Weft::setup(shards).set("upstream.reply_timeout_ms", 1000).set("transactions.lease_ms", 500)
}

#[test]
fn a_shard_that_restarts_empty_or_is_flushed_serves_when_it_is_declared_lost() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let mut weft = impatient(&shards).start();
    let [kept, lost] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    for restarts in [true, false] {
        weft.client().must_ok(&format!("MSET {kept} v {lost} v"));
        if restarts {
            shards.server(1).restart()
        } else {
            shards.servers()[1].client().must_ok("FLUSHALL")
        }
        let named = "`weft declare-lost s1 --apply`";
        eventually(PATIENCE, "weft refuses the server, and names the command", || {
            matches!(weft.client().call(&format!("GET {lost}")), Reply::Error(_)) && weft.process().log().contains(named)
        });
        must_not_start(Weft::setup(&shards), named);
        weft.client().must_err(&format!("GET {lost}"), "UNAVAILABLE");
        weft.client().must_bulk(&format!("GET {kept}"), "v");
        for command in ["doctor", "check --shards"] {
            let mut run = Operator::begin_in(weft.folder(), &format!("{command} --config proxy.yaml"));
            assert!(!run.must_exit().success() && run.log().contains("declare-lost"), "{}", run.log());
        }
        assert_eq!(layout_at(&shards.servers()[1]), None);
        shards.declare_lost(1);
        weft.client().must_nil(&format!("GET {lost}"));
    }
}

#[test]
fn the_error_names_one_command_for_all_empty_shards() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let kept = shards.key_on(2, "k");
    Weft::start(&shards).client().must_ok(&["SET", &kept, "v"]);
    shards.server(0).restart();
    shards.server(1).restart();
    must_not_start(Weft::setup(&shards), "`weft declare-lost s0 s1 --apply`");
    Operator::of(&shards).must_run("declare-lost s0 s1 --apply");
    Weft::start(&shards).client().must_bulk(&["GET", &kept], "v");
}

#[test]
fn declaring_an_empty_server_lost_settles_its_transactions() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
    Weft::start(&shards).client().must_ok(&format!("SET {} v", shards.key_on(0, "kept")));
    let mut doomed = impatient(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    doomed.client().send(&format!("MSET {} 1 {} 1", keys[0], keys[1]));
    doomed.process().must_exit();
    shards.server(1).restart();
    let printed = Operator::of(&shards).must_run("declare-lost s1 --apply");
    assert!(printed.contains(&keys[0]), "{printed}");
    let is_committed = printed.lines().any(|line| line.starts_with("commit "));
    let mut direct = shards.servers()[0].client();
    direct.must_int(&["EXISTS", &keys[0]], is_committed.into());
    direct.must_int(&["EXISTS", &shards.lock_of(&keys[0])], 0);
}

#[test]
fn a_wrong_address_is_refused_also_if_the_shards_are_empty_caches() {
    let (shards, wrong) = (Shards::fixed_with(Flavor::main(), 2, &CACHE), Server::start(Flavor::main(), &CACHE));
    let _right = Weft::start(&shards);
    let why = format!("the server at {} has it", shards.servers()[1].address());
    let refused = must_not_start(Weft::setup(&shards).before(&listing(&[("s0", &shards.servers()[0]), ("s1", &wrong)])), &why);
    let mut run = Operator::begin_in(refused.folder(), "declare-lost s1 --apply --config proxy.yaml");
    assert!(!run.must_exit().success() && run.log().contains(&why), "{}", run.log());
    assert_eq!(layout_at(&wrong), None);
}

#[test]
fn a_wrong_address_is_refused_if_it_leads_to_the_same_shard_of_another_deployment() {
    let [production, staging] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 2));
    let _wefts = [&production, &staging].map(Weft::start);
    let mixed = listing(&[("s0", &production.servers()[0]), ("s1", &staging.servers()[1])]);
    must_not_start(Weft::setup(&production).before(&mixed), "belongs to another deployment");
}

#[test]
fn shards_whose_layouts_spell_the_same_addresses_differently_serve() {
    let shards = Shards::fixed(Flavor::main(), 2);
    drop(Weft::start(&shards));
    for (at, server) in shards.servers().iter().enumerate() {
        let other = shards.servers()[1 - at].address().to_string();
        let stored = server.client().call("GET __weft:m").text().unwrap();
        assert!(stored.contains(&other), "{stored}");
        server.client().must_ok(&["SET", "__weft:m", &stored.replace(&other, &other.replace("127.0.0.1", "localhost"))]);
    }
    Weft::start(&shards).client().must_nil("GET k");
}

#[test]
fn a_cache_and_shards_that_are_all_empty_recover_by_themselves() {
    for (policy, restarted) in [("allkeys-lru", 1..2), ("noeviction", 0..3)] {
        let mut shards = Shards::fixed_with(Flavor::main(), 3, &["--maxmemory-policy", policy]);
        let weft = impatient(&shards).start();
        let keys = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
        keys.iter().for_each(|key| weft.client().must_ok(&["SET", key, "v"]));
        restarted.clone().for_each(|shard| shards.server(shard).restart());
        for key in &keys[restarted] {
            eventually(PATIENCE, "the shard serves", || weft.client().call(&["SET", key, "v"]) == Reply::ok());
        }
    }
}

#[test]
fn a_cache_takes_the_place_only_of_a_cache() {
    let mut shards = Shards::mixed(Mode::Static, &[(Flavor::main(), &[]), (Flavor::main(), &[]), (Flavor::main(), &CACHE)]);
    let mut weft = impatient(&shards).start();
    let [kept, lost, cached] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    weft.client().must_ok(&["SET", &kept, "v"]);
    shards.server(2).restart();
    eventually(PATIENCE, "the cache serves", || weft.client().call(&["SET", &cached, "v"]) == Reply::ok());
    shards.server(1).restart_with(&CACHE);
    let named = "`weft declare-lost s1 --apply`";
    must_not_start(Weft::setup(&shards), named);
    eventually(PATIENCE, "weft names the command", || weft.process().log().contains(named));
    weft.client().must_err(&format!("GET {lost}"), "UNAVAILABLE");
}

#[test]
fn empty_servers_wait_for_the_only_shard_with_data() {
    for count in [2, 3] {
        let mut shards = Shards::fixed(Flavor::main(), count);
        let [kept, lost] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        Weft::start(&shards).client().must_ok(&format!("MSET {kept} v {lost} v"));
        shards.servers()[0].save();
        shards.server(0).process().kill();
        (1..count).for_each(|shard| shards.server(shard).restart());
        let mut weft = impatient(&shards).start();
        weft.client().must_err(&format!("GET {lost}"), "UNAVAILABLE");
        shards.server(0).restart();
        eventually(PATIENCE, "weft names the command", || weft.process().log().contains("declare-lost s1"));
        weft.client().must_err(&format!("GET {lost}"), "UNAVAILABLE");
    }
}
