//! A copy with `--read replicas` has the primary's data, whatever becomes of the replica and whoever else follows the primary.

use super::*;
use crate::faults::replication::partition::start_sentinel;
use crate::faults::replication::strangers::{EVERYTHING, LOGIN, StatusPage, tool};
use crate::support::reserved_port;

#[track_caller]
fn must_have_only_the_primarys_data(target: &Shards) {
    target.servers()[0].client().must_reply("MGET n foreign", Reply::Array(vec!["2".into(), Reply::Nil]));
}

#[test]
fn a_backup_begins_again_if_its_replica_leaves_the_primary() {
    let (closed, _reserved) = reserved_port();
    let foreign = format!("REPLICAOF NO ONE,SET foreign {}", "x".repeat(1000));
    for departure in [&foreign, "REPLICAOF NO ONE", &format!("REPLICAOF 127.0.0.1 {closed}")] {
        let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
        let replica = source.follower_of(0);
        let mut primary = source.servers()[0].client();
        primary.must_int("INCR n", 1);
        let (wire, operator, mut backup) = held_before_cut(&source, "--read replicas");
        run(&mut replica.client(), departure);
        primary.must_int("INCR n", 2);
        wire.release();
        backup.must_succeed(2 * PATIENCE);
        drop(restored(&operator.path("b"), &target));
        must_have_only_the_primarys_data(&target);
    }
}

#[test]
fn a_switch_has_the_writes_that_a_promoted_replica_has_missed() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let replica = source.follower_of(0);
    let operator = Operator::of(&source);
    let weft = Weft::start(&source);
    weft.client().must_int("INCR n", 1);
    let _mover = operator.until(&format!("{} --read replicas", to(&target)), FOLLOWS);
    replica.client().must_ok("REPLICAOF NO ONE");
    replica.client().must_ok("SET foreign 1");
    repeat(&replica, 1000, "'SET', 'foreign', string.rep('x', 500)");
    weft.client().must_int("INCR n", 2);
    operator.must_run(&format!("{SWITCH} --accept writers"));
    must_have_only_the_primarys_data(&target);
}

/// Makes a backup by the `file`, and checks that the `page` hears no password meanwhile. Returns what the command has printed.
fn backup_beside(page: &StatusPage, file: &str) -> String {
    let operator = Operator::with(file);
    let mut backup = operator.begin(&format!("{BACKUP} b --read replicas"));
    during(&mut backup, || _ = page.must_hear_no_password());
    page.must_hear_no_password();
    backup.must_succeed(PATIENCE);
    backup.log()
}

#[test]
fn a_tool_is_not_read_and_only_a_replica_gets_the_password() {
    let source = Shards::fixed(Flavor::main(), 1);
    let primary = &source.servers()[0];
    let replica = source.follower_of(0);
    let page = StatusPage::open();
    let _tool = tool(primary, page.port(), EVERYTHING);
    let mut direct = replica.client();
    primary.client().must_ok(LOGIN);
    direct.must_ok(LOGIN);
    let (port, _reserved) = reserved_port();
    let _sentinel = start_sentinel(port, &primary.address().port().to_string(), 1, &[]);

    let login = "username: weft, password: sesame";
    let plain = format!("topology: {}\nupstream: {{{login}}}", source.topology());
    let told = backup_beside(&page, &plain);
    assert!(!told.contains("warning") && figure(&replica, "sync_full") == 1, "{told}");

    // From now on, the replica tells nothing without a password.
    direct.must_ok("AUTH weft sesame");
    direct.must_ok("ACL SETUSER default -info");
    let watched = format!("{{name: s0, sentinel: {{master: m, sentinels: ['127.0.0.1:{port}']}}}}");
    let watched = format!("topology: {{static: {{shards: [{watched}]}}}}\nupstream: {{{login}}}");
    for file in [plain, watched] {
        let told = backup_beside(&page, &file);
        assert!(!told.contains("warning"), "{file}: {told}");
    }
    assert!(direct.call("INFO stats").text().unwrap().contains("sync_full:3\r"));
}

#[test]
fn a_replica_with_writes_of_its_own_is_not_read() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let replica = source.follower_of(0);
    source.servers()[0].client().must_ok("SET n 2");
    run(&mut replica.client(), "CONFIG SET replica-read-only no,SET foreign 1");
    let operator = Operator::of(&source);
    let told = operator.must_run(&format!("{BACKUP} b --read replicas"));
    drop(restored(&operator.path("b"), &target));
    must_have_only_the_primarys_data(&target);
    assert!(told.contains("`replica-read-only no`"), "{told}");
}

#[test]
fn a_restore_waits_for_no_tool_that_a_transaction_would_not_wait_for() {
    let cluster = Shards::cluster(Flavor::main(), 1);
    let operator = Operator::of(&cluster);
    operator.must_run(&format!("{BACKUP} b"));
    let (closed, _reserved) = reserved_port();
    let _tool = tool(&cluster.servers()[0], closed, 1);
    let mut restore = operator.begin("restore --from b");
    restore.must_succeed(PATIENCE);
    assert!(!restore.log().contains("is behind"), "{}", restore.log());
}

#[test]
fn a_reader_that_comes_during_the_wait_does_not_stand_in_for_a_replica() {
    let page = StatusPage::open();
    for port in [0, page.port()] {
        let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
        let mut replica = target.follower_of(0);
        let (wire, operator) = behind_wire(&target);
        let backup = Operator::of(&source);
        source.servers()[0].client().must_ok("SET k v");
        backup.must_run(&format!("{BACKUP} b"));
        replica.process().pause();
        wire.set(Way::Requests, "WAIT\r\n$1\r\n1\r\n$4\r\n2000", Fault::Hold);
        let mut restore = operator.begin(&format!("restore --from {}", backup.path("b")));
        wire.must_spring();
        let _reader = tool(&target.servers()[0], port, EVERYTHING);
        wire.release();
        eventually(PATIENCE, "it waits or ends", || restore.log().contains("is behind") || restore.exit_status().is_some());
        assert!(restore.log().contains("is behind"), "{}", restore.log());
        replica.process().resume();
        restore.must_succeed(PATIENCE);
    }
}
