//! A transaction whose record is gone at one shard, and stays at another. After a failover, a sweeper must not take it for a torn one.

use std::path::PathBuf;

use weft_txn::Script;

use super::semi_sync::{counted, torn_keys};
use super::*;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Fault, Move, PATIENCE, Way, eventually};

fn with_files(mode: Mode) -> Shards {
    Shards::start_with(mode, Flavor::main(), 2, &["--appendonly", "yes", "--appendfsync", "always"])
}

/// Commits a transaction over the first `count` shards, and returns its keys. The records stay for five seconds.
fn commit(weft: &Weft, shards: &Shards, count: usize) -> Vec<String> {
    let (keys, mut client) = (keys(shards, count, "k"), weft.client());
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers(vec![1; count]));
    eventually(PATIENCE, "all shards have committed", || left(shards, &[]).iter().all(|(_, kind)| *kind == 't'));
    keys
}

fn restart(shards: &mut Shards, index: usize) {
    shards.server(index).process().kill();
    shards.server(index).restart();
}

fn file_of(shards: &Shards, index: usize) -> PathBuf {
    let folder = shards.servers()[index].client().call("CONFIG GET dir").items().unwrap()[1].text().unwrap();
    format!("{folder}/appendonlydir/appendonly.aof.1.incr.aof").into()
}

/// Waits until a sweeper has made whole rounds at the second shard, at a time when it believes what the first one lacks.
fn await_rounds(shards: &Shards) {
    let uptime = || {
        let info = shards.servers()[0].client().call("INFO server").text().unwrap();
        info.lines().find_map(|line| line.strip_prefix("uptime_in_seconds:")?.parse::<u32>().ok()).unwrap()
    };
    eventually(PATIENCE, "coordinators have had their time", || uptime() > 11);
    let before = shards.servers()[1].calls("scan");
    eventually(PATIENCE, "three rounds have passed", || shards.servers()[1].calls("scan") >= before + 3);
}

#[test]
fn a_shard_that_refuses_to_forget_is_no_witness_of_a_loss() {
    for mode in Mode::ALL {
        let mut shards = with_files(mode);
        let weft = short_lease(&shards).set("sweep.interval_ms", 100).start();
        commit(&weft, &shards, 2);
        shards.servers()[1].client().must_ok("CONFIG SET min-replicas-to-write 1");
        restart(&mut shards, 0);
        eventually(PATIENCE, "the first shard has forgotten", || left(&shards, &[]) == [(1, 't')]);
        await_rounds(&shards);
        assert_eq!(left(&shards, &[]), [(1, 't')]);
        shards.servers()[1].client().must_ok("CONFIG SET min-replicas-to-write 0");
        eventually(PATIENCE, "the coordinator forgets again", || shards.internal_keys().is_empty());
        assert_eq!((counted(&weft, "txn_torn"), torn_keys(&weft).len()), (0, 0));
    }
}

/// Plays a coordinator that has forgotten at the first shard, while the third refuses writes. Between the sweeper's two looks, the second
/// shard gets the `command` for its record. Returns what is left after that.
fn between_two_looks(command: impl Fn(&str) -> String) -> Vec<(usize, char)> {
    let mut shards = Shards::start_with(Mode::Static, Flavor::main(), 3, &["--appendonly", "yes", "--appendfsync", "always"]);
    let _sweeper = short_lease(&shards).set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 120_000).start();
    let mut doomed = short_lease(&shards).start();
    commit(&doomed, &shards, 3);
    doomed.process().kill();
    let ((_, record), enlisted) = (shards.internal_keys().pop().unwrap(), shards.servers()[1].calls("sadd"));
    shards.servers()[2].client().must_ok("CONFIG SET min-replicas-to-write 1");
    assert_eq!(shards.servers()[0].client().call(&["DEL", &record]), Reply::Integer(1));
    restart(&mut shards, 0);
    eventually(PATIENCE, "the sweeper suspects a loss", || shards.servers()[1].calls("sadd") > enlisted);
    shards.servers()[1].client().call(command(&record).as_str());
    await_rounds(&shards);
    left(&shards, &[])
}

#[test]
fn a_record_that_is_forgotten_while_the_sweeper_examines_it_is_no_witness() {
    assert_eq!(between_two_looks(|record| format!("DEL {record}")), [(2, 't')]);
}

#[test]
fn a_shard_that_begins_to_refuse_while_the_sweeper_examines_it_is_no_witness() {
    assert_eq!(between_two_looks(|_| "CONFIG SET min-replicas-to-write 1".to_owned()), [(1, 't'), (2, 't')]);
}

#[test]
fn a_missed_deletion_is_repeated_at_its_shard_alone_while_another_is_down() {
    for mode in Mode::ALL {
        let mut shards = Shards::start_with(mode, Flavor::main(), 3, &["--cluster-require-full-coverage", "no"]);
        let weft = short_lease(&shards).set("sweep.interval_ms", 600_000).start();
        commit(&weft, &shards, 3);
        shards.servers()[1].client().must_ok("CONFIG SET min-replicas-to-write 1");
        eventually(PATIENCE, "the others have forgotten", || left(&shards, &[]) == [(1, 't')]);
        let before = shards.servers()[0].calls("srem");
        shards.server(2).process().kill();
        let mut refusing = shards.servers()[1].client();
        refusing.must_ok("CONFIG SET min-replicas-to-write 0");
        eventually(PATIENCE, "the coordinator forgets again", || refusing.call("KEYS __weft:*t:*") == Reply::Array(Vec::new()));
        assert_eq!(shards.servers()[0].calls("srem"), before);
    }
}

#[test]
fn a_shard_that_hangs_keeps_no_other_from_forgetting() {
    for (mode, script) in [(Mode::Static, Script::Forget), (Mode::Cluster, Script::Forgets)] {
        let wire = Wire::before(Shards::start(mode, Flavor::main(), 3), |setup| setup.set("upstream.reply_timeout_ms", 60_000));
        wire.proxy.set(Way::Requests, call_of(script), Fault::Hold);
        commit(&wire.weft, &wire.shards, 3);
        eventually(PATIENCE, "the others have forgotten", || left(&wire.shards, &[]) == [(1, 't')]);
        wire.proxy.release();
        eventually(PATIENCE, "all have forgotten", || wire.shards.internal_keys().is_empty());
    }
}

#[test]
fn a_record_that_has_moved_with_its_slot_is_forgotten_there() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let keys = commit(&weft, &shards, 2);
    let moving = Move::begin(&shards, &keys[1], 1, 0);
    moving.move_keys();
    eventually(PATIENCE, "the other record is forgotten", || left(&shards, &[]) == [(0, 't')]);
    moving.finish();
    eventually(PATIENCE, "the coordinator forgets again", || shards.internal_keys().is_empty());
}

#[test]
fn a_record_that_a_restart_brings_back_is_forgotten_again() {
    for mode in Mode::ALL {
        let mut shards = with_files(mode);
        let weft = Weft::start(&shards);
        let (keys, file) = (commit(&weft, &shards, 2), file_of(&shards, 1));
        let with_record = std::fs::read(&file).unwrap();
        eventually(PATIENCE, "the coordinator forgets", || shards.internal_keys().is_empty());
        shards.server(1).process().kill();
        std::fs::write(&file, with_record).unwrap();
        shards.server(1).restart();
        eventually(PATIENCE, "the coordinator forgets again", || shards.internal_keys().is_empty());
        assert_eq!(shards.servers()[1].calls("del"), 1);
        keys.iter().for_each(|key| weft.client().must_bulk(&format!("GET {key}"), "1"));
    }
}

#[test]
fn a_record_that_comes_back_stays_for_a_shard_that_is_back_at_prepared() {
    let wire = Wire::before(with_files(Mode::Static), |setup| setup);
    let Wire { weft, proxy, mut shards, keys, .. } = wire;
    let (mut client, files) = (weft.client(), [0, 1].map(|shard| file_of(&shards, shard)));
    proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    proxy.must_spring();
    let prepared = std::fs::read(&files[1]).unwrap();
    proxy.release();
    assert_eq!(client.receive(), integers([1, 1]));
    let committed = std::fs::read(&files[0]).unwrap();
    eventually(PATIENCE, "the coordinator forgets", || shards.internal_keys().is_empty());
    for (shard, content) in [committed, prepared].into_iter().enumerate() {
        shards.server(shard).process().kill();
        std::fs::write(&files[shard], content).unwrap();
    }
    // No client meets the lock, so only the coordinator can finish the transaction in time.
    [0, 1].into_iter().for_each(|shard| shards.server(shard).restart());
    eventually(PATIENCE, "the coordinator forgets again", || shards.internal_keys().is_empty());
    assert_eq!(client.call(&["MGET", &keys[0], &keys[1]]), Reply::array(["1", "1"]));
}

#[test]
fn a_record_that_a_sweeper_has_deleted_by_its_age_is_no_loss() {
    let mut shards = with_files(Mode::Static);
    let sweeper = short_lease(&shards).set("sweep.interval_ms", 100).set("sweep.committed_age_ms", 5_000).start();
    let mut doomed = short_lease(&shards).start();
    commit(&doomed, &shards, 2);
    doomed.process().kill();
    // As if the second shard had committed much later. The record's time is its 3rd to 15th byte.
    let (_, record) = shards.internal_keys().pop().unwrap();
    assert!(matches!(shards.servers()[1].client().call(&["SETRANGE", &record, "2", "9"]), Reply::Integer(_)));
    restart(&mut shards, 0);
    eventually(PATIENCE, "the first record is swept", || left(&shards, &[]) == [(1, 't')]);
    await_rounds(&shards);
    assert_eq!((left(&shards, &[]), counted(&sweeper, "txn_torn")), (vec![(1, 't')], 0));
}

#[test]
fn a_quiet_weft_forgets_many_transactions_at_once() {
    let shards = static_shards(2);
    let weft = Weft::start(&shards);
    let (keys, mut client) = (keys(&shards, 2, "k"), weft.client());
    for count in 1..=15 {
        send_transaction(&mut client, increments(&keys));
        assert_eq!(client.receive(), integers([count; 2]));
        // The client's pace.
        std::thread::sleep(Duration::from_millis(100));
    }
    let before = shards.servers()[0].calls("srem");
    eventually(PATIENCE, "all are forgotten", || shards.internal_keys().is_empty());
    assert!(shards.servers()[0].calls("srem") <= before + 2);
}
