//! Some keys of a backup go back into shards that serve.

use super::refusals::backup_of;
use super::*;
use crate::support::Administered;

#[test]
fn selected_keys_replace_those_that_serve_and_wait_for_their_locks() {
    let backup = backup_of(Flavor::Redis8, |client| client.must_ok("MSET user:1 10 user:2 20 other old"));
    for mode in Mode::ALL {
        let target = Shards::start(mode, Flavor::main(), 3);
        let far = target.key_on((target.shard_of("user:1") + 1) % 3, "far");
        abandon(&target, "before-commit", &["SET other new".into(), "SET user:3 3".into()], &["INCR user:1".into(), format!("INCR {far}")]);
        let (operator, restore) = (Operator::of(&target), format!("restore --from {} --match user:*", backup.path("b")));
        operator.must_fail(&restore, "--live");
        let log = operator.must_run(&format!("{restore} --live"));
        assert!(log.contains("restored `user:2` in database 0") && log.contains("2 keys restored, 0 expired, 1 left out"), "{log}");
        // A write past the lock would have been incremented.
        Weft::start(&target)
            .client()
            .must_reply(&format!("MGET user:1 user:2 user:3 other {far}"), Reply::array(["10", "20", "3", "new", "1"]));
    }
}

#[test]
fn a_pending_transaction_is_finished_for_the_selected_keys_only() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let far = shards.key_on(1 - shards.shard_of("k"), "far");
    let commands = ["INCR {k}from".into(), "RENAME {k}from k".into(), "LPOP k".into(), format!("INCR {far}")];
    abandon(&shards, "before-commit", &["SET {k}from 5 PXAT 4000000000000".into()], &commands);
    let operator = Operator::of(&shards);
    operator.must_run(&format!("{BACKUP} b"));
    for flag in ["", " --live"] {
        let target = Shards::fixed(Flavor::main(), 3);
        let log = Operator::of(&target).must_run(&format!("restore --from {} --match k{flag} --dry-run", operator.path("b")));
        assert!(log.contains("would create `k` in database 0, unless") && log.contains("and 1 created"), "{log}");
        assert!(target.internal_keys().is_empty() && target.client_keys().is_empty());
        Operator::of(&target).must_run(&format!("restore --from {} --match k{flag}", operator.path("b")));
        let weft = Weft::start(&target);
        weft.client().must_bulk("GET k", "6");
        weft.client().must_int("PEXPIRETIME k", 4_000_000_000_000);
        weft.client().must_int("DBSIZE", 1);
    }
}

#[test]
fn a_dry_run_names_the_keys_and_changes_none() {
    let backup = backup_of(Flavor::main(), |client| client.must_ok("MSET user:1 old user:2 old other old"));
    for mode in Mode::ALL {
        let target = Shards::start(mode, Flavor::main(), 2);
        let mut client = target.servers()[target.shard_of("user:1")].client();
        client.must_ok("SET user:1 new");
        let log = Operator::of(&target).must_run(&format!("restore --from {} --match user:* --live --dry-run", backup.path("b")));
        for line in ["would replace `user:1` in database 0\n", "would create `user:2`", "1 key would be replaced, and 1 created"] {
            assert!(log.contains(line), "{log}");
        }
        client.must_bulk("GET user:1", "new");
        assert!(target.internal_keys().is_empty() && target.client_keys().len() == 1);
    }
}

#[test]
fn a_missing_temporary_folder_is_found_before_anything_is_restored() {
    let backup = backup_of(Flavor::main(), |client| client.must_ok("SET key 1"));
    let target = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::of(&target);
    let mut command = std::process::Command::new(crate::support::binary());
    command.args(["restore", "--live", "--match", "*", "--config", &operator.path("proxy.yaml"), "--from", &backup.path("b")]);
    let output = command.env("TMPDIR", operator.path("missing")).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && printed.contains("nothing is restored") && printed.contains("set TMPDIR"), "{printed}");
    target.servers()[0].client().must_int("EXISTS key", 0);
}

#[test]
fn a_killed_restore_that_needs_drafts_is_reported_until_it_is_repeated() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let far = shards.key_on(1 - shards.shard_of("k"), "far");
    let others = Vec::from_iter((0..300).map(|number| format!("SET other:{number} 1")));
    abandon(&shards, "before-commit", &others, &["INCR k".into(), format!("INCR {far}")]);
    let backup = Operator::of(&shards);
    backup.must_run(&format!("{BACKUP} b"));
    for mode in Mode::ALL {
        let target = Shards::start(mode, Flavor::main(), 2);
        let operator = Operator::of(&target);
        let is_reported = || operator.must_run("doctor --config proxy.yaml --json").contains("live_restore_stopped");
        let restore = format!("restore --from {} --live", backup.path("b"));
        let mut run = operator.until(&format!("{restore} --rate 1"), "restored `other:");
        assert!(!is_reported());
        run.kill();
        let admin = Administered::start(&target);
        admin.must_report(&["live_restore_stopped"]);
        operator.must_run(&restore);
        assert!(!is_reported());
        admin.weft.client().must_int("DBSIZE", 302);
    }
}
