//! The shards store their layout, and a weft whose file disagrees with it does not serve.

use super::*;
use crate::support::FaultProxy;

/// The value of `topology` for `servers`, each in a line of its own from line 5 on.
pub(super) fn listing(servers: &[(&str, &Server)]) -> String {
    let lines = servers.iter().map(|(name, server)| format!("\n      - {{name: {name}, address: \"{}\"}}", server.address()));
    format!("\n  static:\n    shards:{}", lines.collect::<String>())
}

#[test]
fn a_file_that_places_keys_otherwise_is_refused_at_its_line() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let [a, b, c] = [0, 1, 2].map(|index| (["a", "b", "c"][index], &shards.servers()[index]));
    let setup = |servers: &[(&str, &Server)]| Weft::setup(&shards).before(&listing(servers));
    let mut first = setup(&[a, b]).start();
    first.client().must_ok("FLUSHALL");
    fill(&mut first.client());
    first.terminate();
    for (servers, told) in [
        (&[b, a][..], "proxy.yaml:5: topology.static.shards[0]: its server is shard `b` of a layout that places keys otherwise: a at"),
        (&[a], "proxy.yaml:5: topology.static.shards[0]: its server is shard `a`"),
        (&[a, b, c], "proxy.yaml:7: topology.static.shards[2]: the layout at the shards has no shard `c`"),
    ] {
        let mut wrong = setup(servers).begin();
        assert_eq!(wrong.process().must_exit().code(), Some(64));
        let check =
            Command::new(binary()).current_dir(wrong.folder()).args(["check", "--shards", "--config", "proxy.yaml"]).output().unwrap();
        assert_eq!(check.status.code(), Some(64));
        for log in [wrong.process().log(), String::from_utf8(check.stderr).unwrap()] {
            assert!(log.contains(told) && log.contains("`weft reshard"), "{log}");
        }
    }
    assert_eq!(layout_at(c.1), None);

    // Other names move no key.
    let mut renamed = setup(&[("x", a.1), ("y", b.1)]).start();
    must_be_filled(&mut renamed.client());
    must_refuse(&renamed, "--forget", "stop it first");
    renamed.process().kill();
    must_reshard(&renamed, "--forget");
    [a, b].iter().for_each(|(_, server)| server.client().must_ok("FLUSHALL"));
    setup(&[c, b, a]).start().client().must_ok("SET k v");
}

#[track_caller]
pub(super) fn must_refuse(weft: &Weft, args: &str, why: &str) {
    let mut run = begin(weft.folder(), args);
    assert!(run.must_exit().code() == Some(1) && run.log().contains(why), "{}", run.log());
}

#[test]
fn an_address_that_comes_to_lead_to_another_shards_server_is_not_used() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let mut weft = Weft::setup(&shards).through(&wire, &shards.servers()[1]).set("upstream.reply_timeout_ms", 1000).start();
    wire.lead_to(shards.servers()[0].address());
    wire.cut_all();
    eventually(PATIENCE, "weft says why", || weft.process().log().contains("its server is shard `s0`"));
    weft.client().must_err(&format!("SET {} v", shards.key_on(1, "k")), "UNAVAILABLE");
    assert_eq!(shards.client_keys(), []);
}

#[test]
fn a_server_that_has_lost_the_layout_gets_it_again_and_swapdb_leaves_it() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let (mut weft, server) = (Weft::start(&shards), &shards.servers()[0]);
    server.client().must_ok("FLUSHALL");
    eventually(PATIENCE, "the layout is back", || layout_at(server).is_some());
    weft.client().must_ok("SWAPDB 0 3");
    weft.process().kill();
    assert!(layout_at(server).is_some() && !server.client().call("INFO keyspace").text().unwrap().contains("db3"));
}

#[test]
fn a_change_that_would_lose_keys_is_refused_before_it_begins() {
    let (shards, new) = (Shards::fixed(Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let weft = Weft::start(&shards);
    new.client().must_ok("SET theirs v");
    must_refuse(&weft, &add(&new), "it has 1 key");
    must_refuse(&weft, &add(&shards.servers()[1]), "it is the server of another shard");
    must_refuse(&weft, "--remove s0 --remove s1", "no shard would be left");
    must_refuse(&weft, "--weights s2=2", "there is no shard `s2`");
    must_refuse(&weft, "--resume", "no reshard is under way");
    must_refuse(&weft, "--remove-affinity bullmq", "there is no rule `bull:{queue}:*`");
    must_refuse(&weft, "--affinity cart:* --affinity cart:{user}:*", "`cart:*` comes first");
    must_refuse(&weft, &Vec::from_iter((0..65).map(|number| format!("--affinity r{number}:*"))).join(" "), "more than 64 rules");
    assert_eq!(layout_at(&shards.servers()[0]).unwrap().epoch, 1);
}
