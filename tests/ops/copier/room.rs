//! No copy makes a server evict keys, or succeeds although one has. Only a cache may.

use super::*;
use crate::ops::reshard::layout_at;

const KEYS: usize = 4000;

fn evicting(count: usize) -> Shards {
    Shards::fixed_with(Flavor::main(), count, &["--maxmemory-policy", "volatile-lru"])
}

/// Writes about 4 MB of keys that expire.
fn fill(weft: &Weft, prefix: &str) {
    let (mut client, value) = (weft.client(), "x".repeat(1000));
    (0..KEYS).for_each(|number| client.send(&format!("SET {prefix}{number} {value} EX 9999")));
    (0..KEYS).for_each(|_| client.must_receive("+OK\r\n"));
}

/// Leaves `server` so many `bytes`.
fn limit(server: &Server, bytes: u64) {
    server.client().must_ok(&format!("CONFIG SET maxmemory {}", figure(server, "used_memory") + bytes));
}

#[test]
fn a_reshard_does_not_begin_without_room_unless_the_shard_is_a_cache() {
    let (shards, new) = (evicting(2), evicting(1));
    let (weft, operator) = (Weft::start(&shards), Operator::of(&shards));
    fill(&weft, "k:");
    let add = format!("reshard --add new={}", new.servers()[0].address());
    shards.servers().iter().chain(new.servers()).for_each(|server| limit(server, 1_500_000));
    for change in [&add, "reshard --remove s1", "reshard --weights s0=9", "reshard --affinity {k}:*"] {
        operator.must_fail(change, "the reshard has not begun: not enough memory");
        assert!(layout_at(&shards.servers()[0]).unwrap().reshard.is_none());
    }
    weft.client().must_int("DBSIZE", KEYS as i64);
    new.servers()[0].client().must_ok("CONFIG SET maxmemory-policy allkeys-lru");
    assert!(operator.must_run(&add).contains("may evict keys by its policy, allkeys-lru"));
}

#[test]
fn a_server_that_does_not_evict_needs_no_room_for_the_peak_of_a_large_value() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, large) = (Weft::start(&shards), shards.key_on(1, "large"));
    let mut random = fastrand::Rng::with_seed(1);
    let value = String::from_iter((0..4_000_000).map(|_| random.alphanumeric()));
    weft.client().must_ok(&["SET", &large, &value]);
    limit(&shards.servers()[0], 14_000_000);
    Operator::of(&shards).must_run("reshard --remove s1");
    weft.client().must_int(&["STRLEN", &large], 4_000_000);
}

#[test]
fn a_migration_switches_to_a_cache_that_is_too_small() {
    let source = evicting(1);
    let target = Shards::fixed_with(Flavor::main(), 1, &["--maxmemory-policy", "allkeys-lru"]);
    let weft = Weft::start(&source);
    fill(&weft, "k:");
    limit(&target.servers()[0], 3_000_000);
    let told = Operator::of(&source).must_run(&format!("{} --switch --hold-ms 4000 --accept writers", to(&target)));
    assert!(told.contains("has evicted"), "{told}");
}

#[test]
fn a_reshard_stops_before_a_target_that_fills_up_evicts_its_own_keys() {
    let shards = evicting(2);
    let (weft, (wire, operator)) = (Weft::start(&shards), behind_wire(&shards));
    let target = &shards.servers()[0];
    fill(&weft, "k:");
    wire.set(Way::Requests, "memory\r\n$5\r\nstats", Fault::Hold);
    let mut run = operator.begin("reshard --remove s1");
    wire.must_spring();
    limit(target, 2_000_000);
    wire.release();
    assert_eq!(run.must_exit().code(), Some(1));
    assert!(run.log().contains("raise its `maxmemory`"), "{}", run.log());
    assert_eq!(figure(target, "evicted_keys"), 0);
    assert_eq!(
        shards.servers().iter().map(|server| server.client().call("KEYS k:*").items().unwrap().len()).sum::<usize>(),
        KEYS,
        "copies are left"
    );
    target.client().must_ok("CONFIG SET maxmemory 0");
    operator.must_run("reshard --resume");
    weft.client().must_int("DBSIZE", KEYS as i64);
}

#[test]
fn there_is_no_switch_to_a_target_that_has_evicted_copies() {
    for is_migration in [false, true] {
        let (shards, target) = (evicting(1), evicting(1));
        let (weft, operator) = (Weft::start(&shards), Operator::of(&shards));
        fill(&weft, "k:");
        let wire = crate::support::FaultProxy::start(target.servers()[0].address());
        // Both ask for this setting after their first pass.
        wire.set(Way::Requests, "GET\r\n$4\r\nsave", Fault::Hold);
        let command = if is_migration { "migrate --to redis://" } else { "reshard --add new=" };
        let mut run = operator.begin(&format!("{command}{}", wire.address()));
        wire.must_spring();
        run_out_of_memory(&target.servers()[0]);
        wire.release();
        assert_eq!(run.must_exit().code(), Some(1));
        assert!(run.log().contains("has evicted") && !run.log().contains(FOLLOWS), "{}", run.log());
        weft.client().must_int("DBSIZE", KEYS as i64);
    }
}

fn run_out_of_memory(server: &Server) {
    server.client().must_ok("CONFIG SET maxmemory 1");
    eventually(PATIENCE, "it evicts", || figure(server, "evicted_keys") > 0);
    server.client().must_ok("CONFIG SET maxmemory 0");
}

#[test]
fn a_live_restore_evicts_no_key_of_a_client() {
    let (source, target) = (evicting(1), evicting(1));
    let (backup, weft) = (Operator::of(&source), Weft::start(&target));
    fill(&Weft::start(&source), "old:");
    fill(&weft, "k:");
    backup.must_run(&format!("{BACKUP} b"));
    let (wire, operator) = behind_wire(&target);
    let restore = format!("restore --live --from {}", backup.path("b"));
    limit(&target.servers()[0], 2_000_000);
    operator.must_fail(&restore, "nothing is restored: not enough memory");

    target.servers()[0].client().must_ok("CONFIG SET maxmemory 0");
    wire.set(Way::Requests, "memory\r\n$5\r\nstats", Fault::Hold);
    let mut run = operator.begin(&restore);
    wire.must_spring();
    limit(&target.servers()[0], 2_000_000);
    wire.release();
    assert_eq!(run.must_exit().code(), Some(1));
    assert_eq!(figure(&target.servers()[0], "evicted_keys"), 0);
}

#[test]
fn a_dry_run_tells_what_a_reshard_would_move_and_writes_nothing() {
    let (shards, new) = (evicting(2), evicting(1));
    let (weft, operator) = (Weft::start(&shards), Operator::of(&shards));
    fill(&weft, "k:");
    weft.client().must_int("SETRANGE large 3000000 x", 3_000_001);
    let before = layout_at(&shards.servers()[0]).map(|layout| layout.epoch);
    let add = format!("reshard --add new={}", new.servers()[0].address());
    limit(&new.servers()[0], 500_000);
    operator.must_fail(&format!("{add} --dry-run"), "its `maxmemory` would lack");
    limit(&new.servers()[0], 20_000_000);
    let told = operator.must_run(&format!("{add} --dry-run"));
    assert!(told.contains("its `maxmemory` would leave") && told.contains("a large key, `large` in database 0"), "{told}");
    assert_eq!(layout_at(&shards.servers()[0]).map(|layout| layout.epoch), before);
    new.servers()[0].client().must_int("DBSIZE", 0);

    let moves = told.lines().filter(|line| line.contains("would move"));
    let foretold: usize = moves.map(|line| line.split(' ').next().unwrap().parse::<usize>().unwrap()).sum();
    assert!(operator.must_run(&add).contains(&format!(" {foretold} keys have moved")), "{told}");
}

#[test]
fn a_switch_warns_if_the_source_has_little_room_to_follow() {
    for (free, is_warned) in [(1_500_000, true), (20_000_000, false)] {
        let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 1));
        let weft = Weft::start(&source);
        fill(&weft, "k:");
        limit(&source.servers()[0], free);
        let told = Operator::of(&source).must_run(&format!("{} --switch --hold-ms 4000 --accept writers", to(&target)));
        assert_eq!(told.contains("the way back ends"), is_warned, "{told}");
    }
}
