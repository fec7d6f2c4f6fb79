//! A backup of shards that restart, fail over, or cannot save.

use super::*;
use crate::ops::copier::WAYS;
use crate::ops::reshard::{FILLED, must_be_filled};

/// A backup into `b` that is stopped when it has read the first of `shards`.
fn stopped_midway(shards: &Shards, way: &str) -> (Operator, Process) {
    let operator = Operator::of(shards);
    let run = operator.begin(&format!("{BACKUP} b --rate 1000 {way}"));
    let has_snapshots = || shards.servers().iter().all(|server| server.calls("replconf") > 1) && run.log().contains("reading ");
    eventually(PATIENCE, "it reads the second shard", || shards.servers()[1].calls("dump") > 0 || has_snapshots());
    run.pause();
    (operator, run)
}

fn filled(mode: Mode, options: &[&str]) -> Shards {
    let shards = Shards::start_with(mode, Flavor::main(), 3, options);
    let mut servers = Vec::from_iter(shards.servers().iter().map(|server| server.client()));
    (0..FILLED).map(|number| format!("k:{number}")).for_each(|key| servers[shards.shard_of(&key)].must_ok(&["SET", &key, &key]));
    shards
}

#[track_caller]
fn must_report_loss(operator: &Operator, run: &mut Process) {
    run.resume();
    assert!(run.must_exit().code() == Some(1) && run.log().contains("may have lost data"), "{}", run.log());
    operator.must_fail("backup --verify b", "has no backup");
}

#[test]
fn a_shard_that_restarts_empty_ends_the_backup_and_its_keys_are_kept() {
    for (mode, way) in Mode::ALL.into_iter().flat_map(|mode| WAYS.map(|way| (mode, way))) {
        let (mut shards, target) = (filled(mode, &[]), Shards::fixed(Flavor::main(), 1));
        let lost = Vec::from_iter(shards.client_keys().into_iter().filter(|(shard, _)| *shard == 0).map(|(_, key)| key));
        let (operator, mut run) = stopped_midway(&shards, way);
        shards.server(0).restart();
        must_report_loss(&operator, &mut run);
        let kept = run.log().lines().find_map(|line| Some(operator.path(line.split_once(" has the keys that were read")?.0))).unwrap();
        if mode == Mode::Static {
            shards.declare_lost(0);
        }
        operator.must_run(&format!("{BACKUP} b"));
        operator.must_fail(&format!("backup --verify {kept}"), "keys may be missing");
        assert!(Operator::of(&target).must_run(&format!("restore --from {kept}")).contains("warning"));
        target.servers()[0].client().must_reply(&format!("MGET {}", lost.join(" ")), Reply::array(lost.iter().map(String::as_str)));
    }
}

#[test]
fn so_does_one_whose_stream_was_read_to_its_end() {
    for way in ["--read stream", "--read replicas"] {
        let mut shards = filled(Mode::Static, &[]);
        let _replica = shards.follower_of(0);
        let (wire, operator, mut run) = instant::held_before_cut(&shards, way);
        shards.server(0).restart();
        wire.cut_all();
        must_report_loss(&operator, &mut run);
        let kept = run.log().lines().find_map(|line| Some(operator.path(line.split_once(" has the keys that were read")?.0))).unwrap();
        let target = Shards::fixed(Flavor::main(), 1);
        Operator::of(&target).must_run(&format!("restore --from {kept}"));
        must_be_filled(&mut target.servers()[0].client());
    }
}

#[test]
fn so_does_an_older_snapshot_with_as_many_keys_at_a_shard_that_was_not_read_yet() {
    let mut shards = filled(Mode::Static, &[]);
    shards.servers()[2].save();
    shards.servers()[2].client().must_ok(&format!("SET {} new XX", shards.key_on(2, "k:")));
    let (operator, mut run) = stopped_midway(&shards, "--read scan");
    shards.server(2).restart();
    must_report_loss(&operator, &mut run);
}

#[test]
fn so_does_a_new_append_only_file() {
    let mut shards = filled(Mode::Static, &["--appendonly", "yes"]);
    let (operator, mut run) = stopped_midway(&shards, "--read stream");
    shards.server(1).restart_with(&["--appenddirname", "new"]);
    must_report_loss(&operator, &mut run);
}

#[test]
fn shards_that_restart_with_all_their_keys_do_not() {
    for (mode, way) in Mode::ALL.into_iter().flat_map(|mode| WAYS.map(|way| (mode, way))) {
        let (mut shards, target) = (filled(mode, &[]), Shards::fixed(Flavor::main(), 1));
        shards.servers()[0].save();
        let (operator, mut run) = stopped_midway(&shards, way);
        shards.servers()[2].save();
        [0, 2].into_iter().for_each(|index| shards.server(index).restart());
        run.resume();
        run.must_succeed(PATIENCE);
        assert_eq!(std::fs::read_dir(operator.path("b")).unwrap().count(), 1);
        shards.servers().iter().for_each(|server| server.client().must_reply("KEYS __weft:*", Reply::Array(Vec::new())));
        must_be_filled(&mut restored(&operator.path("b"), &target).client());
    }
}

#[test]
fn shards_that_cannot_save_or_are_paused_are_read() {
    for mode in Mode::ALL {
        let (shards, target) = (filled(mode, &["--save", "9999 9999"]), Shards::fixed(Flavor::main(), 1));
        let (operator, mut server) = (Operator::of(&shards), shards.servers()[0].client());
        std::fs::create_dir(server.call("CONFIG GET dir").items().unwrap()[1].text().unwrap() + "/dump.rdb").unwrap();
        server.call("BGSAVE");
        eventually(PATIENCE, "it refuses", || matches!(server.call("PING"), Reply::Error(text) if text.starts_with("MISCONF")));
        operator.must_run("migrate --status");
        shards.servers()[1].client().must_ok("CLIENT PAUSE 600000 WRITE");
        operator.must_run(&format!("{BACKUP} b"));
        must_be_filled(&mut restored(&operator.path("b"), &target).client());
    }
}

#[test]
fn a_promoted_replica_must_have_the_writes_of_before_the_backup() {
    for is_behind in [false, true] {
        let shards = Shards::fixed(Flavor::main(), 1);
        let (replica, mut primary) = (shards.follower_of(0), shards.servers()[0].client());
        if is_behind {
            replica.client().must_ok("REPLICAOF NO ONE");
        }
        primary.must_ok("SET k v");
        eventually(PATIENCE, "the replica has it", || is_behind || replica.client().call("EXISTS k") == 1.into());
        let (wire, operator, mut run) = instant::held_before_cut(&shards, "--read auto");
        replica.client().must_ok("REPLICAOF NO ONE");
        wire.lead_to(replica.address());
        wire.cut_all();
        if is_behind { must_report_loss(&operator, &mut run) } else { run.must_succeed(PATIENCE) }
    }
}
