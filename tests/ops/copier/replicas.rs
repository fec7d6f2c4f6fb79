//! A copy with `--read replicas` has the primary's data, whatever becomes of the replica and whoever else follows the primary.

use super::*;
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
        let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::Redis, 1));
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
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::Redis, 1));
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
