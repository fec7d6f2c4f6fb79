//! A proxy that starts before its shards are there, or before shards that it cannot use.

use std::net::{Ipv4Addr, TcpListener};

use crate::support::{Fault, FaultProxy, Flavor, Mode, PATIENCE, Shards, Way, Weft, eventually};

#[test]
fn a_cluster_that_does_not_answer_yet_is_waited_for() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let seed = FaultProxy::start(shards.servers()[0].address());
    for _ in 0..2 {
        seed.set(Way::Requests, "INFO", Fault::Cut);
    }
    let weft = Weft::setup(&shards).through(&seed, &shards.servers()[0]).start();
    assert!(seed.has_sprung(), "it has asked before");
    let mut client = weft.client();
    client.must_ok("MSET a 1 b 2 c 3");
    client.must_int("DBSIZE", 3);
}

#[test]
fn a_proxy_that_waits_for_its_cluster_ends_when_asked_to() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    // The seed accepts connections and never answers.
    let seed = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut weft = Weft::setup(&shards).seeded_by(seed.local_addr().unwrap()).begin();
    let _asked = seed.accept().unwrap();
    assert_eq!(weft.terminate().code(), Some(0));
}

#[test]
fn shards_that_refuse_the_proxy_are_named_with_the_reason() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let mut clients: Vec<_> = shards.servers().iter().map(|server| server.client()).collect();
        clients.iter_mut().for_each(|client| client.must_ok("CONFIG SET requirepass secret"));
        let setup = Weft::setup(&shards);
        for (setup, reason) in [(setup.clone(), "NOAUTH"), (setup.clone().set("upstream.password", "wrong"), "WRONGPASS")] {
            let mut weft = setup.begin();
            assert_eq!(weft.process().must_exit().code(), Some(1), "{mode:?}");
            let (log, shard) = (weft.process().log(), shards.servers()[0].address());
            let last = log.lines().last().unwrap();
            assert!(
                last.starts_with("weft: cannot use the shards: ") && last.contains(&format!("{shard}: ")) && last.contains(reason),
                "{log}"
            );
        }
        let weft = setup.set("upstream.password", "secret").start();
        let mut client = weft.client();
        client.must_ok("AUTH secret");
        client.must_ok("MSET a 1 b 2 c 3");
    }
}

#[test]
fn a_seed_that_was_removed_from_the_cluster_is_not_believed() {
    let (shards, removed) = (Shards::start(Mode::Cluster, Flavor::main(), 3), Shards::removed_node(Flavor::main()));
    let weft = Weft::setup(&shards).also_seeded_by(removed.address()).start();
    let mut client = weft.client();
    let asked = || removed.client().call("INFO commandstats").text().unwrap().matches("cmdstat_cluster|").count();
    eventually(PATIENCE, "the removed node is asked", || asked() > 0);
    (0..300).for_each(|number| client.must_ok(&format!("SET {number} x")));
}

#[test]
fn one_server_under_two_names_is_refused() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let alias = FaultProxy::start(shards.servers()[0].address());
    let mut weft = Weft::setup(&shards).through(&alias, &shards.servers()[1]).begin();
    assert_eq!(weft.process().must_exit().code(), Some(1));
    let log = weft.process().log();
    assert!(log.contains(&format!("{}: it is the same server as that of the shard `s0`", alias.address())), "{log}");
}

#[test]
fn the_level_trace_shows_commands_and_steps_without_keys_or_values() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut weft = Weft::setup(&shards).set("log.level", "trace").start();
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "secret"));
    weft.client().must_int(&format!("MSETNX {one} secret {other} secret"), 1);
    let lines = [
        "a client has connected",
        "command=\"msetnx\"",
        "participant=s0/0 step=\"prepare\"",
        "participant=s1/0 step=\"commit\"",
        "}:txn{tid=",
    ];
    eventually(PATIENCE, "the log has all lines", || lines.iter().all(|line| weft.process().log().contains(line)));
    assert!(!weft.process().log().contains("secret"));
}

#[test]
fn the_last_line_of_a_log_in_json_is_json() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut weft = Weft::setup(&shards).set("log.format", "json").set("admin", shards.servers()[0].address()).begin();
    assert_eq!(weft.process().must_exit().code(), Some(1));
    let last: serde_json::Value = serde_json::from_str(weft.process().log().lines().last().unwrap()).unwrap();
    assert!(last["level"] == "ERROR" && last["message"].as_str().unwrap().starts_with("cannot listen on"), "{last}");
}

#[test]
fn check_refuses_a_variable_inside_an_address() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for topology in ["cluster: {seeds: ['${HOST}:6379']}", "static: {shards: [{name: a, address: 'redis-${N}:6379'}]}"] {
        std::fs::write(&file, format!("topology:\n  {topology}")).unwrap();
        let output = std::process::Command::new(crate::support::binary()).args(["check", "--config"]).arg(file.path()).output().unwrap();
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(64) && told.contains(":2: topology.") && told.contains("an environment variable"), "{told}");
    }
}

#[test]
fn redis_6_is_refused_with_its_version() {
    use std::io::{Read as _, Write as _};
    // An imitation: it answers INFO without arguments, and everything else as 6.2 answers INFO with several.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (mut request, mut byte) = (Vec::new(), [0]);
            while stream.read_exact(&mut byte).is_ok() {
                request.extend(byte);
                if crate::support::decode(&request).is_some() {
                    let is_info = std::mem::take(&mut request) == b"*1\r\n$4\r\nINFO\r\n";
                    let _ = stream.write_all(if is_info { b"$20\r\nredis_version:6.2.14\r\n" } else { b"-ERR syntax error\r\n" });
                }
            }
        }
    });
    let shards = Shards::fixed(Flavor::main(), 1);
    for topology in
        [format!("{{static: {{shards: [{{name: a, address: '{address}'}}]}}}}"), format!("{{cluster: {{seeds: ['{address}']}}}}")]
    {
        let mut weft = Weft::setup(&shards).before(&topology).begin();
        assert_eq!(weft.process().must_exit().code(), Some(1));
        assert!(weft.process().log().contains("it is version 6.2.14, weft needs 7.0.0 or later"));
    }
}

#[test]
fn an_error_in_the_configuration_is_json_if_that_is_asked_for() {
    let must_tell = |log: &str, key: &str| {
        let line: serde_json::Value = serde_json::from_str(log).expect(log);
        assert!(line["level"] == "ERROR" && line["message"].as_str().unwrap().contains(key), "{line}");
    };
    let shards = Shards::fixed(Flavor::main(), 1);
    for (key, told) in [("workers", ": workers: "), ("unheard_of", "unknown key")] {
        let mut weft = Weft::setup(&shards).set("log.format", "json").set(key, 99_999).begin();
        assert_eq!(weft.process().must_exit().code(), Some(64));
        must_tell(&weft.process().log(), told);
    }
    let mut weft = std::process::Command::new(crate::support::binary());
    crate::support::without_test_variables(&mut weft);
    weft.args(["--upstream", &shards.servers()[0].address().to_string()]).envs([("WEFT_LOG_FORMAT", "json"), ("WEFT_WORKERS", "many")]);
    must_tell(&String::from_utf8_lossy(&weft.output().unwrap().stderr), "WEFT_WORKERS");
}
