//! A target with its own user, password and TLS.

use super::*;
use crate::support::Authority;

/// The value of `upstream.overrides` for these ports.
fn overrides(ports: &[u16], settings: &str) -> String {
    format!("[{{addresses: {:?}, {settings}}}]", Vec::from_iter(ports.iter().map(|port| format!("127.*:{port}"))))
}

fn operator(source: &Shards, overrides: &str) -> Operator {
    Operator::with(&format!("topology: {}\nallow_anonymous: true\nupstream: {{overrides: {overrides}}}", source.topology()))
}

#[test]
fn a_weft_gets_the_targets_login_by_a_reload_and_no_server_stores_it() {
    let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 1));
    let (mut weft, mut admin) = (Weft::start(&source), target.servers()[0].client());
    ["ACL SETUSER mover on >s3cret ~* &* +@all", "CONFIG SET requirepass other"].into_iter().for_each(|command| admin.must_ok(command));
    admin.must_ok("AUTH other");
    weft.client().must_int("INCR k", 1);
    let login = |password| overrides(&[target.servers()[0].address().port()], &format!("username: mover, password: {password}"));
    let operator = operator(&source, &login("s3cret"));
    let mover = operator.until(&to(&target), FOLLOWS);
    operator.must_fail(SWITCH, "does not reach the servers that are to take over");

    weft.rewrite(Weft::setup(&source).set("upstream.overrides", login("s3cret")));
    assert!(weft.client().call("WEFT RELOAD").text().unwrap().contains("`allow_anonymous: true`"));
    let setup = Weft::setup(&source).set("allow_anonymous", true);
    weft.rewrite(setup.clone().set("upstream.overrides", login("s3cret")));
    assert_eq!(weft.client().call("WEFT RELOAD").items().unwrap()[1], Reply::array(["allow_anonymous", "upstream.overrides"]));
    let is_ready = || !source.servers()[0].client().call("CLIENT LIST").text().unwrap().contains(weft_shards::topology::Register::UNREADY);
    eventually(PATIENCE, "it reaches the target", is_ready);
    for (order, count) in [(SWITCH, 2), (BACK, 3), (SWITCH, 4)] {
        operator.must_run(order);
        weft.client().must_int("INCR k", count);
    }
    admin.must_bulk("GET k", "4");
    let layout = admin.call(&["GET", weft_shards::topology::layout::KEY]).text().unwrap();
    assert!([layout, mover.log(), operator.must_run("check --config proxy.yaml")].iter().all(|text| !text.contains("s3cret")));

    operator.must_run("migrate --finish");
    admin.must_ok("ACL SETUSER mover resetpass >next");
    weft.rewrite(setup.set("upstream.overrides", login("next")));
    weft.client().call("WEFT RELOAD");
    admin.call("CLIENT KILL USER mover");
    eventually(PATIENCE, "it logs in again", || weft.client().call("GET k") == "4".into());
}

#[test]
fn keys_go_from_a_plain_server_to_a_cluster_with_tls_and_back() {
    let (source, authority) = (Shards::fixed(Flavor::main(), 1), Authority::new());
    let (_target, ports) = Shards::with_tls(Mode::Cluster, 3, &authority);
    let [ca, certificate, key] = ["ca.crt", "shard.crt", "shard.key"].map(|name| authority.file(name));
    let tls = format!("tls: true, tls_ca_cert_file: {ca:?}, tls_cert_file: {certificate:?}, tls_key_file: {key:?}");
    let (begin, all) = (format!("migrate --to rediss://127.0.0.1:{}", ports[0]), overrides(&ports, &tls));
    Operator::of(&source).must_fail(&begin, "`upstream.overrides`");
    operator(&source, &overrides(&ports[..1], &tls)).must_fail(&begin, "needs the same entry of `upstream.overrides`");

    let (weft, operator) = (Weft::setup(&source).set("upstream.overrides", &all).start(), operator(&source, &all));
    fill(&mut weft.client());
    let _mover = operator.until(&begin, FOLLOWS);
    for (order, count) in [(SWITCH, 1), (BACK, 2)] {
        assert!(operator.must_run(&format!("{order} --verify")).contains("No key differs"));
        weft.client().must_int("INCR turns", count);
        must_be_filled(&mut weft.client());
    }
}
