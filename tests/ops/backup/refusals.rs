//! What a backup and a restore refuse, and that nothing is half done then.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use super::*;
use crate::ops::reshard::{fill, must_be_filled};
use crate::support::{Administered, binary};

/// The backup `b` of one server, after `write`.
pub(super) fn backup_of(flavor: Flavor, write: impl FnOnce(&mut Client)) -> Operator {
    let shards = Shards::fixed(flavor, 1);
    write(&mut shards.servers()[0].client());
    let operator = Operator::of(&shards);
    operator.must_run(&format!("{BACKUP} b"));
    operator.must_fail(&format!("{BACKUP} b"), "has a backup already");
    operator
}

#[track_caller]
pub(super) fn must_refuse(backup: &Operator, target: &Shards, words: &str) {
    let sizes = || Vec::from_iter(target.servers().iter().map(|server| server.client().call("INFO keyspace")));
    let before = sizes();
    Operator::of(target).must_fail(&format!("restore --from {}", backup.path("b")), words);
    assert_eq!(sizes(), before);
}

#[test]
fn a_backup_is_for_its_owner_and_is_refused_if_its_end_is_damaged_or_missing() {
    let (backup, target) = (backup_of(Flavor::main(), fill), Shards::fixed(Flavor::main(), 2));
    let file = backup.path("b/backup.weft");
    assert_eq!([backup.path("b"), file.clone()].map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o777), [0o700, 0o600]);
    assert!(backup.must_run("backup --verify b").contains("Records of keys: 2000;"));
    let whole = fs::read(&file).unwrap();
    for (bytes, words) in [([&whole[..whole.len() - 1], b"x"].concat(), "is damaged"), (whole[..whole.len() - 1].to_vec(), "is truncated")]
    {
        fs::write(&file, bytes).unwrap();
        backup.must_fail("backup --verify b", words);
        must_refuse(&backup, &target, words);
    }
}

#[test]
fn a_target_is_refused_if_it_has_data_or_cannot_hold_a_value() {
    let (target, cluster) = (Shards::fixed(Flavor::Redis7, 2), Shards::cluster(Flavor::Redis7, 3));
    must_refuse(&backup_of(Flavor::Redis8, |client| drop(values::fill(client, true))), &target, "`small` in database 0: its fields expire");
    must_refuse(&backup_of(Flavor::Redis8, |client| client.must_int("VADD near VALUES 2 1 1 a", 1)), &cluster, "cannot copy `near`");
    let in_database = |client: &mut Client| ["SELECT 3", "SET k v"].into_iter().for_each(|command| client.must_ok(command));
    let backup = backup_of(Flavor::main(), in_database);
    must_refuse(&backup, &cluster, "keys in database 3");
    in_database(&mut target.servers()[1].client());
    must_refuse(&backup, &target, "`s1` is not empty: it has `k` in database 3");
}

#[test]
fn no_weft_serves_a_restore_that_was_cut_short_and_the_next_one_replaces_it() {
    let other = backup_of(Flavor::main(), |client| (0..2000).for_each(|number| client.must_ok(&format!("SET other:{number} v"))));
    let backup = backup_of(Flavor::main(), fill);
    for mode in Mode::ALL {
        let target = Shards::start(mode, Flavor::main(), 3);
        let (operator, weft) = (Operator::of(&target), Weft::setup(&target).set("upstream.reply_timeout_ms", 3000).start());
        weft.client().must_nil("GET k:1");
        let mut run = operator.begin(&format!("restore --from {} --rate 20", other.path("b")));
        eventually(PATIENCE, "it writes", || !target.client_keys().is_empty());
        operator.must_fail(&format!("restore --from {}", backup.path("b")), "another `weft restore`");
        run.kill();
        weft.client().must_err("GET k:1", "UNAVAILABLE");
        operator.must_fail("--config proxy.yaml", "a restore into it is not complete");
        operator.must_fail(&format!("{BACKUP} b"), "a restore into it is not complete");
        operator.must_run(&format!("restore --from {}", backup.path("b")));
        weft.client().must_int("DBSIZE", 2000);
        must_be_filled(&mut weft.client());
    }
}

#[test]
fn a_restore_that_was_cut_short_is_a_problem_until_it_runs_again() {
    let backup = backup_of(Flavor::main(), fill);
    for mode in Mode::ALL {
        let target = Shards::start(mode, Flavor::main(), 2);
        let (operator, admin) = (Operator::of(&target), Administered::start(&target));
        admin.weft.client().must_nil("GET k:1");
        let mut run = operator.begin(&format!("restore --from {} --rate 20", backup.path("b")));
        eventually(PATIENCE, "it writes", || !target.client_keys().is_empty());
        admin.must_not_report(&["restore_stopped"]);
        run.kill();
        admin.must_report(&["restore_stopped"]);
        operator.must_run(&format!("restore --from {}", backup.path("b")));
        eventually(PATIENCE, "the problem has ended", || !admin.has_problem("restore_stopped"));
    }
}

#[test]
fn a_file_that_cannot_grow_leaves_no_backup() {
    let shards = Shards::fixed(Flavor::main(), 1);
    fill(&mut shards.servers()[0].client());
    let operator = Operator::of(&shards);
    let limited = format!("trap '' XFSZ; ulimit -f 1; exec \"$0\" {BACKUP} b");
    let ended = Command::new("bash").args(["-c", &limited]).arg(binary()).current_dir(operator.path("")).output().unwrap();
    assert!(ended.status.code() == Some(1) && String::from_utf8_lossy(&ended.stderr).contains("cannot write to b"), "{ended:?}");
    assert_eq!(fs::read_dir(operator.path("b")).unwrap().count(), 0);
    shards.servers()[0].client().must_ok("SET k v");
}

#[test]
fn functions_that_it_may_not_read_are_not_left_out() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut client = shards.servers()[0].client();
    values::fill(&mut client, false);
    client.must_ok("ACL SETUSER default -function");
    Operator::of(&shards).must_fail(&format!("{BACKUP} b"), "cannot read the functions");
}

#[test]
fn an_address_is_taken_for_no_path() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::of(&shards);
    operator.must_run(&format!("{BACKUP} ./s3://kept/at-12:30"));
    let options = "backup --verify,restore --from,--config,check --config,check --import,doctor --config,dev --server,\
        backup --to b --config,restore --from b --config,reshard --status --config,migrate --status --config,declare-lost s0 --config";
    let reading = options.split(',').map(|option| format!("{option} s3://kept/at-12:30"));
    let writing = ["gs://bucket/b", "gs:/bucket", "sftp://me:sesame@host/b", "me@host:/b"].map(|to| format!("backup --to {to}"));
    for args in writing.into_iter().chain(reading) {
        let mut run = operator.begin(&args);
        assert_eq!(run.must_exit().code(), Some(64), "{args}");
        assert!(run.log().contains("only local paths") && !run.log().contains("sesame"), "{}", run.log());
    }
    assert!(!Path::new(&operator.path("gs:")).exists());
}
