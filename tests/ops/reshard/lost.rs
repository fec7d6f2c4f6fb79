//! A shard is lost for good. The commands are those of `docs/operate/failover.md`.

use std::process::Command;

use super::layout_at;
use crate::support::{Flavor, Lagging, Mode, PATIENCE, Process, Reply, Shards, Weft, binary, eventually, in_tests};
use crate::txn::operators::leave;

/// Runs command number `step` of the page for `shard`. Returns whether it has succeeded, and its output.
fn run(weft: &Weft, step: usize, shard: &str, failpoint: &str) -> (bool, String) {
    let (page, folder) = (std::fs::read_to_string(in_tests("../docs/operate/failover.md")).unwrap(), tempfile::tempdir().unwrap());
    let line = page.split("```\nweft ").nth(step).unwrap().lines().next().unwrap().replace("s0", shard);
    let mut command = Command::new(binary());
    command.current_dir(weft.folder()).args(line.split(' ')).env("WEFT_FAILPOINT", failpoint);
    let mut process = Process::start(&line, command, folder.path().join("log"));
    eventually(5 * PATIENCE, "the command ends", || process.exit_status().is_some());
    (process.must_exit().success(), process.log())
}

/// Loses the first shard with a transaction prepared on all three, and one that is committed. Then declares it lost.
fn declared(mode: Mode) -> (Shards, Weft) {
    let mut shards =
        Shards::start_with(mode, Flavor::main(), 3, &["--cluster-require-full-coverage", "no", "--cluster-node-timeout", "1500"]);
    let [keys, done] = ["open", "done"].map(|name| [0, 1, 2].map(|shard| shards.key_on(shard, name)));
    leave(&shards, &[done[1].clone(), done[0].clone()], "after-commit:2");
    let mut doomed = Weft::setup(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    doomed.client().send(&format!("MSET {} 1 {} 1 {} 1", keys[0], keys[1], keys[2]));
    doomed.process().must_exit();
    let weft = if mode == Mode::Static { Weft::start(&shards) } else { Weft::setup(&shards).seeded_by_all(&shards).start() };
    let shard = shards.servers()[0].address().to_string();
    assert!(matches!(run(&weft, 2, &shard, ""), (false, text) if text.contains("is not lost")));
    shards.server(0).process().kill();

    let (before, (is_done, text)) = (shards.servers()[1].client().call("DBSIZE"), run(&weft, 1, &shard, ""));
    assert!(is_done && ["abort ", "torn ", &keys[1], &keys[2], &done[1]].iter().all(|word| text.contains(word)), "{text}");
    assert_eq!(shards.servers()[1].client().call("DBSIZE"), before);
    assert!(!run(&weft, 2, &shard, "after-abort").0);
    let (is_done, text) = run(&weft, 2, &shard, "");
    assert!(is_done && text.contains("abort "), "{text}");
    keys[1..].iter().for_each(|key| weft.client().must_nil(&format!("GET {key}")));
    (shards, weft)
}

#[test]
fn a_lost_node_of_a_cluster_frees_the_other_keys() {
    declared(Mode::Cluster);
}

#[test]
fn a_lost_deciding_shard_is_replaced_and_removed() {
    let (mut shards, weft) = declared(Mode::Static);
    let set = format!("SET {} 1", shards.key_on(0, "new"));
    let epoch = |shards: &Shards, shard: usize| layout_at(&shards.servers()[shard]).unwrap().epoch;
    let vacant = epoch(&shards, 1);
    shards.server(0).restart();
    eventually(PATIENCE, "the empty server serves", || weft.client().call(&set) == Reply::ok());
    // The declaration covers no second loss.
    eventually(PATIENCE, "the declaration has ended", || (0..3).all(|shard| epoch(&shards, shard) > vacant));
    weft.client().must_ok(&format!("SET {} 1", shards.key_on(1, "other")));
    shards.server(0).restart();
    super::emptied::must_not_start(Weft::setup(&shards), "declare-lost s0 --apply");
    shards.declare_lost(0);
    let (is_done, text) = run(&weft, 3, "s0", "");
    assert!(is_done, "{text}");
    shards.server(0).process().kill();
    weft.client().must_ok(&set);
}

#[test]
fn a_lost_server_that_comes_back_is_used_only_without_its_layout() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let (mut weft, key) = (Weft::start(&shards), shards.key_on(1, "k"));
    weft.client().must_ok(&format!("SET {key} old"));
    shards.servers()[1].save();
    shards.server(1).process().kill();
    assert!(run(&weft, 2, "s1", "").0);
    shards.server(1).restart();
    eventually(PATIENCE, "weft has seen it", || weft.process().log().contains("has other keys"));
    assert!(matches!(weft.client().call(&format!("GET {key}")), Reply::Error(_)));
    shards.servers()[1].client().must_int("DEL __weft:m", 1);
    eventually(PATIENCE, "it serves", || weft.client().call(&format!("GET {key}")) == Reply::from("old"));
}

#[test]
fn a_shard_of_sentinels_is_lost_only_with_its_replica() {
    let mut servers = Lagging::start(Mode::Static, Flavor::main());
    let weft = servers.setup().start();
    // It cannot be promoted now, but has the data.
    servers.replica.process().pause();
    servers.primary().kill();
    let refusal = format!("is not lost: {} accepts", servers.replica.address());
    let Lagging { lag, mut replica, .. } = servers;
    drop(lag);
    let (is_done, text) = run(&weft, 2, "s0", "");
    assert!(!is_done && text.contains(&refusal), "{text}");
    replica.process().kill();
    let (is_done, text) = run(&weft, 2, "s0", "");
    assert!(is_done && text.contains("keys are free"), "{text}");
}
