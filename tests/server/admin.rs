//! The admin port: metrics, probes and the console over HTTP.

use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use crate::support::{Administered, Authority, Flavor, Mode, PATIENCE, Shards, Weft, answer_at, eventually, in_tests, reserved_port, venv};

mod alerts;
mod browser;
mod console;
mod crossing;
mod hot_keys;
mod incidents;
mod probes;
mod problems;
mod shards;

#[test]
fn metrics_tell_what_clients_and_transactions_do() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let administered = Administered::start(&shards);
        let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let mut client = administered.weft.client();
        let committed = "weft_txn_total{kind=\"two_phase\",outcome=\"committed\"}";
        let before = (administered.metric(committed), administered.metric("weft_commands_total"));
        for _ in 0..3 {
            client.must_ok("MULTI");
            client.must_queue(&format!("INCR {one}"));
            client.must_queue(&format!("INCR {other}"));
            client.call("EXEC");
        }
        assert_eq!(administered.metric(committed), before.0 + 3.0);
        assert_eq!(administered.metric("weft_commands_total"), before.1 + 12.0);
        assert_eq!(administered.metric("weft_client_connections"), 1.0);
        assert_eq!(administered.metric("weft_slots_covered"), 16384.0);
        assert!(administered.metric("process_resident_memory_bytes") > 1e6);
    }
}

/// One command in 32 is timed: of those that run alone, a random one.
#[test]
fn latencies_are_told_by_command() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let administered = Administered::start(&shards);
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = administered.weft.client();
    for _ in 0..3200 {
        client.call(&format!("GET {one}"));
    }
    for _ in 0..640 {
        client.call(&format!("MSET {one} v {other} v"));
    }
    let count = |command: &str| administered.metric(&format!("weft_command_duration_seconds_count{{command=\"{command}\"}}"));
    assert_eq!(count("get"), 3200.0);
    assert!((32.0..3200.0).contains(&count("mset")), "{}", count("mset"));
    let sum = administered.metric("weft_command_duration_seconds_sum{command=\"get\"}");
    let slowest = administered.metric("weft_command_duration_seconds_bucket{command=\"get\",le=\"10\"}");
    assert!(sum > 0.0 && slowest == 3200.0, "{sum} {slowest}");
}

#[test]
fn commands_that_alternate_are_both_timed() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let administered = Administered::start(&shards);
    let mut client = administered.weft.client();
    for _ in 0..3200 {
        client.must_ok("SET k v");
        client.must_bulk("GET k", "v");
    }
    let [gets, sets] =
        ["get", "set"].map(|name| administered.metric(&format!("weft_command_duration_seconds_count{{command=\"{name}\"}}")));
    assert!(gets + sets == 6400.0 && (3000.0..3400.0).contains(&gets), "{gets} and {sets}");
}

#[test]
fn phases_and_waits_for_locks_are_timed() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let administered = Administered::with(Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 2000));
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = administered.weft.client();
    (0..64).for_each(|_| client.must_int(&format!("DEL {one} {other}"), 0));
    let steps = ["prepare", "commit"].map(|phase| administered.metric(&format!("weft_txn_phase_seconds_count{{phase=\"{phase}\"}}")));
    assert_eq!(steps, [128.0; 2]);
    shards.lock(&one, "1-1-1-1", 9_999_999_999_999);
    client.must_err(&format!("GET {one}"), "LOCKWAIT");
    let waits = |part: &str| administered.metric(&format!("weft_lock_wait_seconds_{part}{{command=\"get\"}}"));
    assert!(waits("count") == 1.0 && waits("sum") > 0.0);
}

/// Prometheus's own client reads what weft writes.
#[test]
fn metrics_are_in_prometheus_format() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let administered = Administered::start(&shards);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("metrics");
    std::fs::write(&path, administered.answer("GET /metrics").1).unwrap();
    let read = venv("python").arg(in_tests("libraries/python/exposition.py")).arg(&path).output().unwrap();
    assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    let up = "weft_upstream_up gauge 2\n";
    assert!(String::from_utf8_lossy(&read.stdout).contains(up), "{}", String::from_utf8_lossy(&read.stdout));
}

#[test]
fn the_alert_rules_are_about_metrics_that_there_are() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let (authority, (port, _reservation)) = (Authority::new(), reserved_port());
    authority.issue("weft");
    let setup = Weft::setup(&shards).also_listening_on(&format!("tls:127.0.0.1:{port}")).set("tls_auth_clients", "no");
    let setup = setup.set("tls_cert_file", authority.file("weft.crt").display());
    let (_, metrics) = Administered::with(setup.set("tls_key_file", authority.file("weft.key").display())).answer("GET /metrics");
    let rules = std::fs::read_to_string(in_tests("../deploy/prometheus-alerts.yaml")).unwrap();
    let rules: serde_yaml::Value = serde_yaml::from_str(&rules).unwrap();
    let rules = rules["groups"][0]["rules"].as_sequence().expect("a list of rules");
    rules.iter().for_each(|rule| assert_told(rule["expr"].as_str().expect("an expression"), &metrics));
    assert!(rules.len() > 3);
}

#[test]
fn the_dashboard_shows_metrics_that_there_are() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let administered = Administered::start(&shards);
    let mut client = administered.weft.client();
    client.must_int(&["DEL", &shards.key_on(0, "k"), &shards.key_on(1, "k")], 0);
    // One of them is timed.
    (0..64).for_each(|_| drop(client.call("GET k")));
    let (_, metrics) = administered.answer("GET /metrics");
    let dashboard = std::fs::read_to_string(in_tests("../deploy/grafana-dashboard.json")).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard).unwrap();
    let panels = dashboard["panels"].as_array().expect("a list of panels");
    for target in panels.iter().flat_map(|panel| panel["targets"].as_array().expect("a list of targets")) {
        assert_told(target["expr"].as_str().expect("an expression"), &metrics);
    }
    assert!(panels.len() > 10);
    let manual = std::fs::read_to_string(in_tests("../docs/operate/monitoring.md")).unwrap();
    let listed = manual.lines().filter(|line| line.starts_with("- ")).flat_map(|line| line.split('`'));
    for name in listed.filter(|word| word.starts_with("weft_")) {
        assert!(dashboard.to_string().contains(name), "the manual calls {name} important");
    }
}

/// `metrics` has each metric that `expression` names.
fn assert_told(expression: &str, metrics: &str) {
    let words = expression.split(|c: char| c != '_' && !c.is_ascii_lowercase());
    let names = words.filter(|word| word.starts_with("weft_") || word.starts_with("process_"));
    let names: Vec<&str> = names.map(|name| name.strip_suffix("_bucket").unwrap_or(name)).collect();
    assert!(!names.is_empty(), "{expression}");
    names.iter().for_each(|name| assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}"));
}

#[test]
fn it_is_ready_while_any_shard_answers() {
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let administered = Administered::start(&shards);
        eventually(PATIENCE, "it is ready", || administered.answer("GET /readyz") == (200, "ready\n".to_owned()));
        // Otherwise the last node of the cluster would soon stop serving.
        shards.servers()[1].client().must_ok("CONFIG SET cluster-node-timeout 600000");
        let gone = shards.servers()[0].address();
        shards.server(0).process().kill();
        eventually(PATIENCE, "it names the shard", || {
            let (status, text) = administered.answer("GET /readyz");
            status == 200 && text.contains(&format!("at {gone} does not answer"))
        });
        shards.server(1).process().kill();
        eventually(PATIENCE, "it is not ready", || {
            let (status, text) = administered.answer("GET /readyz");
            status == 503 && text.starts_with("no shard answers\n")
        });
        assert_eq!(administered.answer("GET /livez"), (200, "alive\n".to_owned()), "a new start would not help");
        assert_eq!(administered.answer("GET /metrics").0, 200);
    }
}

#[test]
fn it_is_not_ready_while_it_stops() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let mut administered = Administered::start(&shards);
    let mut busy = administered.weft.client();
    busy.must_ok("MULTI");
    administered.weft.process().signal(Signal::TERM);
    eventually(PATIENCE, "it is not ready", || {
        administered.answer("GET /readyz") == (503, "stopping: no new clients are accepted\n".to_owned())
    });
    assert_eq!(administered.answer("GET /livez").0, 200);
    busy.must_ok("DISCARD");
    busy.must_be_closed();
    assert_eq!(administered.weft.process().must_exit().code(), Some(0));
}

#[test]
fn metrics_and_probes_are_only_read() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let administered = Administered::start(&shards);
    assert_eq!(administered.answer("GET /other").0, 404);
    assert_eq!(["POST /metrics", "POST /", "POST /console.json", "DELETE /transactions/1"].map(|ask| administered.answer(ask).0), [405; 4]);
    assert_eq!(administered.answer("HEAD /livez"), (200, String::new()));
    // A client of Redis, and a head without an end.
    let mut stream = TcpStream::connect(administered.address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"*1\r\n$4\r\nPING\r\n").unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400 "), "{answer}");
    let mut stream = TcpStream::connect(administered.address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let _ = stream.write_all(&[&b"GET /metrics HTTP/1.1\r\nx: "[..], &vec![b'x'; 1 << 20]].concat());
    let _ = stream.read_to_string(&mut answer);
    assert_eq!(administered.answer("GET /livez").0, 200);
}
