//! The shipped alert rules fire at real faults. Each rule's own expression is evaluated on what a weft exports.
//!
//! A rule must hold at every scrape for some seconds, which stand for its `for`.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::Administered;
use crate::support::{Authority, Clock, Flavor, Lagging, Mode, PATIENCE, Shards, Weft, eventually, in_tests, reserved_port};

/// A shipped rule, and the first scrape of the weft that it watches. That scrape is the beginning of every range.
struct Alert {
    expression: String,
    first: (Instant, String),
}

impl Alert {
    /// The rule `name`, which must not fire yet.
    #[track_caller]
    fn quiet(name: &str, admin: &Administered) -> Self {
        let rules = std::fs::read_to_string(in_tests("../deploy/prometheus-alerts.yaml")).unwrap();
        let rules: serde_yaml::Value = serde_yaml::from_str(&rules).unwrap();
        let rule = rules["groups"][0]["rules"].as_sequence().unwrap().iter().find(|rule| rule["alert"] == name).expect("the rule");
        let alert = Self { expression: rule["expr"].as_str().unwrap().to_owned(), first: (Instant::now(), admin.answer("GET /metrics").1) };
        assert!(!alert.holds(admin), "{name} fires without a fault");
        alert
    }

    #[track_caller]
    fn must_fire(&self, admin: &Administered) {
        eventually(PATIENCE, &self.expression, || self.holds(admin));
        let since = Instant::now();
        eventually(PATIENCE, "it has held for long enough", || {
            assert!(self.holds(admin), "{} flickers", self.expression);
            since.elapsed() > Duration::from_secs(2)
        });
    }

    fn holds(&self, admin: &Administered) -> bool {
        let (scrape, words) = (admin.answer("GET /metrics").1, self.expression.split(' ').collect::<Vec<_>>());
        let at = words.iter().position(|word| ["==", "<", ">"].contains(word)).expect("a comparison");
        let (left, right) = (self.values(&words[..at], &scrape), self.values(&words[at + 1..], &scrape)[0]);
        assert!(!left.is_empty(), "{} has no samples", self.expression);
        left.iter().any(|left| match words[at] {
            "==" => *left == right,
            "<" => *left < right,
            _ => *left > right,
        })
    }

    /// The values of one side of a comparison, one for each series.
    fn values(&self, words: &[&str], scrape: &str) -> Vec<f64> {
        let one = |word: &str| self.values(&[word], scrape)[0];
        let growth = |range: &str| {
            let name = range.split('[').next().unwrap();
            samples(scrape, name)[0] - samples(&self.first.1, name)[0]
        };
        match words {
            [left, "*", right] => vec![one(left) * one(right)],
            [left, "-", right] => self.values(&[left], scrape).iter().map(|left| left - one(right)).collect(),
            ["time()"] => vec![SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()],
            [word] => match word.split_once('(') {
                Some(("increase", range)) => vec![growth(range)],
                Some(("rate", range)) => vec![growth(range) / self.first.0.elapsed().as_secs_f64()],
                _ => word.parse().map_or_else(|_| samples(scrape, word), |number| vec![number]),
            },
            _ => panic!("this test cannot evaluate {words:?}"),
        }
    }
}

fn samples(scrape: &str, name: &str) -> Vec<f64> {
    let lines = scrape.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
}

#[test]
fn a_stuck_transaction_is_told_until_another_weft_resolves_it() {
    for mode in Mode::ALL {
        // The other node of a cluster is to go on serving.
        let mut shards = Shards::start_with(mode, Flavor::main(), 2, &["--cluster-node-timeout", "60000"]);
        let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let setup = Weft::setup(&shards).set("transactions.lease_ms", 100);
        let admin = Administered::with(setup.clone().set("transactions.lock_wait_timeout_ms", 300));
        let [doubt, down, waits] = ["WeftTransactionsInDoubt", "WeftShardDown", "WeftLockTimeouts"].map(|name| Alert::quiet(name, &admin));
        // So its transaction is 200 s old from the start.
        let (clock, other) = (Clock::ahead_by(-200), setup.clone().start());
        let mut doomed = setup.by(&clock).env("WEFT_FAILPOINT", "before-commit").start();
        doomed.client().send(&format!("MSET {} 1 {} 1", keys[0], keys[1]));
        doomed.process().must_exit();
        shards.server(1).process().pause();
        let mut clients: Vec<_> = (0..60).map(|_| admin.weft.client()).collect();
        clients.iter_mut().for_each(|client| client.send(&format!("GET {}", keys[0])));
        [&waits, &doubt, &down].iter().for_each(|alert| alert.must_fire(&admin));
        let mut client = admin.weft.client();
        let info = client.call("INFO weft").text().unwrap();
        assert!(info.contains("txn_in_doubt:1\r") && info.contains("txn_in_doubt_oldest_seconds:2"), "{info}");
        let mut listed = |options: &str| client.call(&format!("WEFT TXN LIST {options}")).items().unwrap()[3].items().unwrap().len();
        assert_eq!(listed("PREPARED"), 1);

        shards.server(1).process().resume();
        other.client().must_bulk(&format!("GET {}", keys[0]), "1");
        eventually(PATIENCE, "the doubt has ended", || !doubt.holds(&admin) && admin.metric("weft_txn_in_doubt") == 0.0);
        // The committed records are still there.
        assert_eq!([listed("PREPARED"), listed("")], [0, 1]);
    }
}

#[test]
fn slots_without_a_node_are_told() {
    let shards = Shards::cluster(Flavor::main(), 1);
    let admin = Administered::start(&shards);
    let alert = Alert::quiet("WeftSlotsUncovered", &admin);
    shards.servers()[0].client().must_ok("CLUSTER DELSLOTS 7");
    alert.must_fire(&admin);
    shards.servers()[0].client().must_ok("CONFIG SET cluster-require-full-coverage yes");
    admin.must_report(&["uncovered_slots", "cluster_down"]);
}

#[test]
fn a_failed_assertion_and_many_clients_are_told() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut admin = Administered::with(Weft::setup(&shards).set("limits.clients_max", 20).env("WEFT_FAILPOINT", "assert-before-commit"));
    admin.weft.process().expect_panic();
    let alerts = ["WeftAssertionFailed", "WeftClientsNearLimit"].map(|name| Alert::quiet(name, &admin));
    let mut clients: Vec<_> = (0..19).map(|_| admin.weft.client()).collect();
    clients[0].send(&format!("MSET {} 1 {} 1", shards.key_on(0, "k"), shards.key_on(1, "k")));
    alerts.iter().for_each(|alert| alert.must_fire(&admin));
    admin.must_report(&["assertion", "many_clients"]);
}

#[test]
fn a_certificate_that_ends_soon_and_a_damaged_one_are_told() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let (authority, (port, _reservation)) = (Authority::new(), reserved_port());
    authority.issue("weft");
    let [certificate, key] = ["weft.crt", "weft.key"].map(|name| authority.file(name));
    let setup = Weft::setup(&shards).also_listening_on(&format!("tls:127.0.0.1:{port}")).set("tls_auth_clients", "no");
    let admin = Administered::with(setup.set("tls_cert_file", certificate.display()).set("tls_key_file", key.display()));
    let [expires, unusable] = ["WeftCertificateExpires", "WeftCertificateUnusable"].map(|name| Alert::quiet(name, &admin));
    let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.not_after = (SystemTime::now() + Duration::from_secs(86400)).into();
    let pair = rcgen::KeyPair::generate().unwrap();
    std::fs::write(&key, pair.serialize_pem()).unwrap();
    std::fs::write(&certificate, params.self_signed(&pair).unwrap().pem()).unwrap();
    expires.must_fire(&admin);
    admin.must_report(&["certificate_expires"]);
    std::fs::write(&certificate, "damaged").unwrap();
    unusable.must_fire(&admin);
    // The doctor would refuse a configuration with the damaged file.
    let without_tls = format!("topology: {}\nadmin: {}", shards.topology(), admin.address);
    std::fs::write(admin.weft.folder().join("proxy.yaml"), without_tls).unwrap();
    admin.must_report(&["certificate_unusable"]);
}

#[test]
fn an_unprotected_shard_and_what_its_failover_tears_are_told() {
    let mut servers = Lagging::start(Mode::Static, Flavor::main());
    let admin = Administered::with(servers.setup());
    let [unprotected, torn] = ["WeftShardUnprotected", "WeftTransactionTorn"].map(|name| Alert::quiet(name, &admin));
    servers.lag.set(Duration::from_secs(600));
    admin.weft.client().must_ok(&format!("MSET {} 1 {} 1", servers.shards.key_on(0, "k"), servers.shards.key_on(1, "k")));
    unprotected.must_fire(&admin);
    assert!(admin.answer("GET /metrics").1.contains("weft_shard_unprotected{shard=\"s1\"} 0"));
    servers.primary().kill();
    servers.fail_over();
    torn.must_fire(&admin);
    admin.must_report(&["torn", "unprotected"]);
}

/// These expressions are about several wefts, so Prometheus's own tool evaluates them.
#[test]
fn promtool_finds_a_weft_that_is_gone_and_counts_a_dead_shard_once() {
    let dashboard = std::fs::read_to_string(in_tests("../deploy/grafana-dashboard.json")).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard).unwrap();
    let panel = dashboard["panels"].as_array().unwrap().iter().find(|panel| panel["title"] == "Shards that do not answer").unwrap();
    let dead_shards = panel["targets"][0]["expr"].as_str().unwrap().replace("$instance", ".*");
    let cases = std::fs::read_to_string(in_tests("server/admin/promtool.yaml")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("cases.yaml"), cases.replace("DEAD_SHARDS", &dead_shards)).unwrap();
    std::fs::copy(in_tests("../deploy/prometheus-alerts.yaml"), folder.path().join("alerts.yaml")).unwrap();
    let output = Command::new("promtool")
        .current_dir(folder.path())
        .args(["test", "rules", "cases.yaml"])
        .output()
        .expect("promtool; run `make test-all`");
    assert!(output.status.success(), "{output:?}");
}
