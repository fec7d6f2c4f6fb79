//! Keys that lie on a shard where weft does not look for them are named, and no reshard adopts, deletes or overwrites them.

use super::emptied::must_not_start;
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
fn a_cache_that_lacks_the_layout_of_the_others_gets_it_unless_it_has_strays() {
    let shards = Shards::fixed_with(Flavor::main(), 3, &["--maxmemory-policy", "allkeys-lru"]);
    let (mut weft, server) = (Weft::start(&shards), &shards.servers()[0]);
    weft.process().kill();
    fill(&mut server.client());
    server.client().must_int("DEL __weft:m", 1);
    must_not_start(Weft::setup(&shards), "the other shards have a layout");
    assert_eq!(layout_at(server), None);
}

#[test]
fn one_stray_among_many_keys_is_found_and_wefts_that_start_together_search_once() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (server, stray) = (&shards.servers()[0], shards.key_on(1, "stray"));
    let many = "for n = 1, 100000 do redis.call('SET', '{' .. ARGV[1] .. '}' .. n, n) end";
    server.client().must_nil(&["EVAL", many, "0", &staying("k")]);
    server.client().must_ok(&format!("SET {stray} v"));
    let refused = must_not_start(Weft::setup(&shards), &stray);
    assert!(matches!(check(&refused, &[]), (Some(64), told) if told.contains(&stray)));

    server.client().must_int(&format!("DEL {stray}"), 1);
    server.client().must_ok("CONFIG RESETSTAT");
    let wefts: Vec<Weft> = std::thread::scope(|scope| {
        let setups = [(); 6].map(|()| Weft::setup(&shards));
        setups.map(|setup| scope.spawn(|| setup.start())).map(|start| start.join().unwrap()).into()
    });
    wefts.iter().for_each(|weft| weft.client().must_int("DBSIZE", 100_000));
    assert!(server.calls("scan") < 400, "a search takes 100 pages, and there were {}", server.calls("scan"));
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
fn a_shard_that_withholds_scan_is_a_warning() {
    let without_scan = ["--user", "default", "on", "nopass", "~*", "&*", "+@all", "-scan"];
    let told = "cannot check";
    for options in [&without_scan[..], &["--rename-command", "scan", ""]] {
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
fn a_reshard_brings_no_stray_to_light_and_deletes_strays_on_request() {
    let (shards, weft) = with_layout_over_filled_server();
    let (code, told) = check(&weft, &[]);
    assert!(code == Some(64) && told.contains("have this layout already"), "{told}");
    let (mut client, both) = (weft.client(), shards.key_on(2, "k:"));
    client.must_ok(&format!("SET {both} later"));
    let read = format!("MGET {}", filled().join(" "));
    let before = client.call(&read);

    must_refuse(&weft, "--remove s1 --remove s2", "`s0` has stray keys of the moving slots");
    assert_eq!((client.call(&read), count(&shards.servers()[0])), (before.clone(), FILLED));
    must_reshard(&weft, "--resume --delete-strays");
    client.must_reply(&read, before);
    assert_eq!(shards.internal_keys().iter().filter(|(_, name)| name == "__weft:o").count(), 0);
}

#[test]
fn a_shard_that_is_removed_keeps_its_strays_and_says_so() {
    let (shards, weft) = with_layout_over_filled_server();
    assert!(must_reshard(&weft, "--remove s0").contains("warning: `s0` is not empty"));
    assert_eq!(shards.servers().iter().map(count).sum::<usize>(), FILLED);
}

#[test]
fn strays_at_a_target_outlast_a_kill_and_a_cancel_that_delete_the_copies_beside_them() {
    for is_resumed in [false, true] {
        let shards = Shards::fixed(Flavor::main(), 2);
        let (weft, target) = (Weft::start(&shards), &shards.servers()[1]);
        fill(&mut weft.client());
        must_be_filled(&mut weft.client());
        let (before, late) = (count(target), key_in(4200..6000, "late"));
        let mut run = begin(weft.folder(), "--weights s1=3 --rate 5");
        eventually(PATIENCE, "keys are copied", || count(target) > before);
        run.kill();
        in_database(target.client(), 7).must_ok(&format!("SET {late} v"));
        if is_resumed {
            must_refuse(&weft, "--resume --rate 0", &format!("`{late}` in database 7"));
        }
        must_reshard(&weft, "--cancel");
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
