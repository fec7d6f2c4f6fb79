//! A reshard whose command has stopped is a problem, and hides no other.

use super::*;
use crate::support::Administered;

/// Begins `change`, so slowly that it does not end. Returns when it copies keys.
fn begin_slowly(weft: &Weft, change: &str, servers: &[&Server]) -> Process {
    let run = begin(weft.folder(), &format!("{change} --rate 20"));
    eventually(PATIENCE, "keys are copied", || servers.iter().copied().map(count).sum::<usize>() > FILLED + 20);
    run
}

#[test]
fn a_reshard_or_a_change_of_rules_is_reported_from_its_death_until_it_is_resumed() {
    for changes_rules in [false, true] {
        let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
        let admin = Administered::start(&shards);
        fill(&mut admin.weft.client());
        let change = if changes_rules { "--affinity {k}:*".to_owned() } else { add(&new) };
        let mut run = begin_slowly(&admin.weft, &change, &[&shards.servers()[0], &shards.servers()[1], &new]);
        assert!(must_reshard(&admin.weft, "--status").contains(": copying;"));
        admin.must_not_report(&["reshard_stopped", "strays"]);

        run.kill();
        admin.must_report(&["reshard_stopped"]);
        assert!(must_reshard(&admin.weft, "--status").contains(": stopped;"));

        let _resumed = begin(admin.weft.folder(), "--resume");
        eventually(PATIENCE, "the problem has ended", || !admin.has_problem("reshard_stopped"));
        must_reshard(&admin.weft, "--pause");
        admin.must_report(&["reshard_paused"]);
        admin.must_not_report(&["reshard_stopped", "strays"]);
    }
}

#[test]
fn a_reshard_hides_no_fatal_problem_and_takes_no_check_for_a_writer() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let admin = Administered::start(&shards);
    fill(&mut admin.weft.client());
    let library = "#!lua name=lib\nredis.register_function('f', function() end)";
    admin.weft.client().must_bulk(&["FUNCTION", "LOAD", library], "lib");
    begin_slowly(&admin.weft, &add(&new), &[&shards.servers()[0], &shards.servers()[1], &new]).kill();
    new.client().must_ok("FUNCTION FLUSH");
    for number in 0..200 {
        shards.servers()[1].client().must_ok(&["SET", &staying(&format!("stray{number}:")), "v"]);
    }
    shards.servers()[0].client().must_ok("CONFIG SET maxmemory 1");
    admin.must_report(&["memory_full", "strays"]);
    admin.must_not_report(&["functions", "writers"]);
}
