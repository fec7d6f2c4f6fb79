//! Keys that lie on a shard where weft does not look for them are named, and no reshard deletes or overwrites them.

use super::interrupted::held_at;
use super::layout::{listing, must_refuse};
use super::*;
use crate::support::{Way, without_test_variables};

/// The exit code of `weft check --shards` with the file of `weft`, and its complaints.
fn check(weft: &Weft, more: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary());
    without_test_variables(&mut command);
    let output = command.current_dir(weft.folder()).args(["check", "--shards", "--config", "proxy.yaml"]).args(more).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn in_database(mut client: Client, db: u32) -> Client {
    client.must_ok(&format!("SELECT {db}"));
    client
}

#[test]
fn a_filled_server_beside_empty_ones_gets_no_layout_until_it_is_listed_alone() {
    for db in [0, 9] {
        let shards = Shards::fixed(Flavor::main(), 3);
        let [a, b, c] = shards.servers() else { unreachable!() };
        fill(&mut in_database(a.client(), db));
        let mut refused = Weft::setup(&shards).begin();
        assert_eq!(refused.process().must_exit().code(), Some(64));
        let ((code, checked), mut reshard) = (check(&refused, &[]), begin(refused.folder(), "--remove s1 --remove s2"));
        assert_eq!([code, reshard.must_exit().code()], [Some(64); 2]);
        for told in [refused.process().log(), checked, reshard.log()] {
            let parts = ["shards[0]", &format!("in database {db}"), "one shard first", "`weft reshard --add`", "`--accept-strays`"];
            assert!(parts.iter().all(|part| told.contains(part)), "{told}");
        }
        assert!(shards.servers().iter().all(|server| layout_at(server).is_none()));

        let weft = Weft::setup(&shards).before(&listing(&[("a", a)])).start();
        must_reshard(&weft, &format!("--add b={} --add c={}", b.address(), c.address()));
        must_be_filled(&mut in_database(weft.client(), db));
        assert_eq!(check(&weft, &[]), (Some(0), String::new()));
    }
}

#[test]
fn the_flag_overrides_the_refusal_and_is_needed_only_once() {
    let shards = Shards::fixed(Flavor::Valkey, 2);
    fill(&mut shards.servers()[0].client());
    let mut weft = Weft::setup(&shards).begin();
    weft.process().must_exit();
    let (code, told) = check(&weft, &["--accept-strays"]);
    assert!(code == Some(0) && told.contains("warning: shard `s0`"), "{told}");
    let mut command = Command::new(binary());
    command.current_dir(weft.folder()).args(["--config", "proxy.yaml", "--accept-strays"]);
    let mut accepting = Process::start("weft", command, weft.folder().join("accepting.log"));
    eventually(PATIENCE, "the layout is stored", || shards.servers().iter().all(|server| layout_at(server).is_some()));
    accepting.kill();
    weft.start_again();
}

#[test]
fn a_server_that_lacks_the_layout_of_the_others_gets_it_unless_it_has_many_strays() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let (mut weft, server) = (Weft::start(&shards), &shards.servers()[0]);
    let mut first = server.client();
    fill(&mut weft.client());
    first.must_int("DEL __weft:m", 1);
    eventually(PATIENCE, "the layout is stored again", || layout_at(server).is_some());
    must_be_filled(&mut weft.client());

    fill(&mut first);
    first.must_int("DEL __weft:m", 1);
    eventually(PATIENCE, "weft says why", || weft.process().log().contains("the other shards have a layout"));
    let mut next = Weft::setup(&shards).begin();
    assert_eq!(next.process().must_exit().code(), Some(64));
    assert!(next.process().log().contains("the other shards have a layout"));
    assert_eq!(layout_at(server), None);
}

#[test]
fn a_filled_server_that_starts_late_gets_no_layout_and_is_not_used() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    fill(&mut shards.servers()[0].client());
    shards.servers()[0].save();
    shards.server(0).process().kill();
    let mut weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 1000).start();
    shards.server(0).restart();
    eventually(PATIENCE, "weft says why", || weft.process().log().contains("`--accept-strays`"));
    assert!(shards.servers().iter().all(|server| layout_at(server).is_none()));
}

#[test]
fn a_few_strays_and_a_shard_that_withholds_scan_are_warnings() {
    let without_scan = ["--user", "default", "on", "nopass", "~*", "&*", "+@all", "-scan"];
    for (options, told) in
        [(&[][..], "3 of 3 sampled keys"), (&without_scan, "cannot sample"), (&["--rename-command", "scan", ""], "cannot sample")]
    {
        let shards = Shards::fixed_with(Flavor::main(), 2, options);
        ["a", "b", "c"].iter().for_each(|name| shards.servers()[1].client().must_ok(&format!("SET {} v", staying(name))));
        let mut weft = Weft::start(&shards);
        eventually(PATIENCE, "weft warns", || weft.process().log().contains(told));
        assert!(shards.servers().iter().all(|server| layout_at(server).is_some()));
        let (code, checked) = check(&weft, &[]);
        assert!(code == Some(0) && checked.contains(told), "{checked}");
    }
}

#[test]
fn keys_are_sampled_by_the_affinity_rules_of_the_file() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let setup = Weft::setup(&shards).set("affinity", "[\"k:*\"]");
    let mut weft = setup.clone().start();
    fill(&mut weft.client());
    weft.process().kill();
    must_reshard(&weft, "--forget");
    assert_eq!(Weft::setup(&shards).begin().process().must_exit().code(), Some(64));
    must_be_filled(&mut setup.start().client());
}

/// Three shards with a layout, the first of which has all keys of [`fill`].
fn with_layout_over_filled_server() -> (Shards, Weft) {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    fill(&mut shards.servers()[0].client());
    (shards, weft)
}

#[test]
fn removing_the_empty_shards_brings_the_keys_of_a_filled_one_back_and_overwrites_none() {
    let (shards, weft) = with_layout_over_filled_server();
    let (code, told) = check(&weft, &[]);
    assert!(code == Some(64) && told.contains("have this layout already"), "{told}");
    let (mut client, mut first, both) = (weft.client(), shards.servers()[0].client(), shards.key_on(2, "k:"));
    client.must_ok(&format!("SET {both} later"));

    must_refuse(&weft, "--remove s1 --remove s2", &format!("clients use `{both}` in database 0 at `s2`, and `s0` has a stray key"));
    client.must_bulk(&format!("GET {both}"), "later");
    first.must_ok(&format!("RENAME {both} {{{both}}}earlier"));
    assert!(must_reshard(&weft, "--resume").contains("clients find them after the switch"));
    client.must_bulk(&format!("GETDEL {{{both}}}earlier"), &both);
    client.must_bulk(&format!("SET {both} {both} GET"), "later");
    must_be_filled(&mut client);
    assert_eq!(shards.internal_keys().iter().filter(|(_, name)| name == "__weft:o").count(), 0);
}

#[test]
fn strays_are_deleted_on_request() {
    let (shards, weft) = with_layout_over_filled_server();
    let (mut client, both) = (weft.client(), shards.key_on(2, "k:"));
    client.must_ok(&format!("SET {both} later"));
    let before = client.call("MGET k:0 k:1 k:2 k:3 k:4 k:5 k:6 k:7 k:8 k:9");
    must_reshard(&weft, "--remove s1 --remove s2 --delete-strays");
    client.must_reply("MGET k:0 k:1 k:2 k:3 k:4 k:5 k:6 k:7 k:8 k:9", before);
    client.must_bulk(&format!("GET {both}"), "later");
}

#[test]
fn a_shard_that_is_removed_keeps_its_strays_and_says_so() {
    let (shards, weft) = with_layout_over_filled_server();
    assert!(must_reshard(&weft, "--remove s0").contains("warning: `s0` is not empty"));
    assert_eq!(shards.servers().iter().map(count).sum::<usize>(), FILLED);
}

#[test]
fn strays_at_a_target_outlast_a_kill_and_a_cancel_that_delete_the_copies_beside_them() {
    for order in ["--cancel", "--resume --rate 0"] {
        let shards = Shards::fixed(Flavor::main(), 2);
        let (weft, target) = (Weft::start(&shards), &shards.servers()[1]);
        fill(&mut weft.client());
        must_be_filled(&mut weft.client());
        let (before, [early, late]) = (count(target), ["early", "late"].map(|name| key_in(4200..6000, name)));
        target.client().must_ok(&format!("SET {early} v"));
        let mut run = begin(weft.folder(), "--weights s1=3 --rate 5");
        eventually(PATIENCE, "keys are copied", || count(target) > before);
        run.kill();
        in_database(target.client(), 7).must_ok(&format!("SET {late} v"));
        must_reshard(&weft, order);
        target.client().must_bulk(&format!("GET {early}"), "v");
        in_database(target.client(), 7).must_bulk(&format!("GET {late}"), "v");
        assert_eq!(shards.servers().iter().map(count).sum::<usize>(), FILLED);
    }
}

#[test]
fn a_run_that_takes_over_after_the_switch_deletes_only_what_was_copied() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let (weft, source) = (Weft::start(&shards), &shards.servers()[0]);
    fill(&mut weft.client());
    let (_wire, _file, mut run) = held_at(&shards, &new, "cleaning", Way::Replies);
    run.kill();
    source.client().must_ok(&format!("SET {} v", moving("stray")));
    must_reshard(&weft, "--resume");
    source.client().must_bulk(&format!("GET {}", moving("stray")), "v");
    assert_eq!(shards.servers().iter().chain([&new]).map(count).sum::<usize>(), FILLED);
}

#[test]
fn a_step_that_was_begun_without_an_inventory_is_finished() {
    for phase in ["fenced", "cleaning"] {
        let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
        let weft = Weft::start(&shards);
        fill(&mut weft.client());
        let (_wire, _file, mut run) = held_at(&shards, &new, phase, Way::Replies);
        run.kill();
        [&shards.servers()[0], &new].iter().for_each(|server| drop(server.client().call("DEL __weft:o")));
        must_reshard(&weft, "--resume");
        must_be_filled(&mut weft.client());
        assert_eq!(shards.servers().iter().chain([&new]).map(count).sum::<usize>(), FILLED);
    }
}
