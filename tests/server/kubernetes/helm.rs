//! The Helm chart, mostly as the dependency of the example `shop`, which adds a pod with the sidecar.

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use super::kubelet::{Kubelet, POD_NAME};
use super::{Manifests, must_back_up_two_keys, must_be_restricted, must_lead_to_the_wefts, must_serve_a_cluster, selects, text};
use crate::support::{Authority, Client, Flavor, Mode, Shards, in_tests, venv};

#[test]
fn the_manifests_for_kustomize_are_generated_from_it() {
    let folder = tempfile::tempdir().unwrap();
    assert!(script("manifests.sh").arg(folder.path()).status().unwrap().success());
    let mut diff = Command::new("diff");
    let output = diff.args(["-ru", "-x", "kustomization.yaml"]).arg(in_tests("../deploy/kubernetes")).arg(folder.path()).output().unwrap();
    assert!(output.status.success(), "run `make manifests`:\n{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn its_defaults_need_no_crd() {
    let manifests = Manifests::render(&mut template());
    let kinds = Vec::from_iter(manifests.0.iter().map(|object| text(&object["kind"])));
    assert_eq!(kinds, ["PodDisruptionBudget", "Service", "Deployment"]);
    for object in &manifests.0 {
        assert_eq!(object["metadata"]["labels"]["helm.sh/chart"], concat!("weft-", env!("CARGO_PKG_VERSION")));
    }
}

#[test]
fn it_serves_a_cluster() {
    let manifests = render("cluster.yaml", &["weft.podMonitor.enabled=true"]);
    must_lead_to_the_wefts(&manifests);
    must_be_restricted(&manifests);
    must_serve_a_cluster(&manifests);
}

#[test]
fn it_serves_static_shards_with_rules_and_tls() {
    let manifests = render("static.yaml", &[]);
    let authority = Authority::new();
    let (shards, ports) = Shards::with_tls(Mode::Static, 2, &authority);
    let mut kubelet = Kubelet::new(&manifests);
    kubelet.add_service("redis-0:6379", ports[0]);
    kubelet.add_service("redis-1:6379", ports[1]);
    kubelet.add_secret("weft", "password", "sesame");
    kubelet.add_secret("users", "users.acl", "user app on >secret ~* +@all");
    kubelet.add_secret("redis-tls", "ca.crt", &fs::read_to_string(authority.file("ca.crt")).unwrap());
    for secret in ["redis-tls", "weft-tls"] {
        let (certificate, key) = authority.certificate();
        kubelet.add_secret(secret, "tls.crt", &certificate);
        kubelet.add_secret(secret, "tls.key", &key);
    }

    let sidecar = kubelet.serve("shop");
    let mut client = Client::connect(sidecar.listen);
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "cart:7:"));
    client.must_ok(&format!("MSET {one} 1 {other} 2"));
    let explained = client.call(&format!("WEFT EXPLAIN MGET {one} {other}"));
    assert!(explained.items().unwrap().iter().any(|item| item.text().as_deref() == Some("one-shard")), "{explained:?}");

    let shared = kubelet.serve("weft");
    let mut cli = Command::new("redis-cli");
    cli.args(["-p", &shared.listen.port().to_string(), "--tls", "--cacert"]).arg(authority.file("ca.crt"));
    let output = cli.args(["--user", "app", "--pass", "secret", "GET", &other]).output().unwrap();
    assert_eq!(output.stdout, b"2\n", "{output:?}");

    must_back_up_two_keys(&kubelet);
}

#[test]
fn only_complete_backups_count_for_the_retention() {
    let manifests = render("cluster.yaml", &["weft.upstream.passwordSecret.name="]);
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut kubelet = Kubelet::new(&manifests);
    kubelet.add_service("redis-cluster:6379", shards.servers()[0].address().port());
    let oldest_first = ["by-hand", "weft-backup-1-failed", "weft-backup-2", "weft-backup-3", "weft-backup-4-failed"];
    for (name, second) in oldest_first.into_iter().zip(1..) {
        let folder = kubelet.claim().join(name);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(if name.ends_with("failed") { "incomplete-1.weft" } else { "backup.weft" }), "").unwrap();
        File::open(folder).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
    }
    kubelet.run_backup();
    let mut kept = Vec::from_iter(fs::read_dir(kubelet.claim()).unwrap().map(|entry| entry.unwrap().file_name()));
    kept.sort();
    assert_eq!(kept, ["by-hand", "weft-backup-3", "weft-backup-4-failed", POD_NAME]);
}

#[test]
fn a_job_mounts_the_new_claim_at_once() {
    let with = |value: &str| Manifests::render(template().args(["--set", "backup.enabled=true", "--set", value]));
    let job_of = |manifests: &Manifests| manifests.0.iter().find(|object| object["kind"] == "Job").cloned();
    let manifests = with("backup.nodeSelector.zone=a");
    let job = job_of(&manifests).unwrap();
    let pod = &job["spec"]["template"]["spec"];
    manifests.find("PersistentVolumeClaim", text(&pod["volumes"][0]["persistentVolumeClaim"]["claimName"]));
    assert_eq!(pod["nodeSelector"], json!({"zone": "a"}));
    assert_ne!(job_of(&with("backup.nodeSelector.zone=b")).unwrap()["metadata"]["name"], job["metadata"]["name"]);
    assert_eq!(job_of(&with("backup.existingClaim=mine")), None);
}

#[test]
fn its_alerts_and_its_dashboard_are_the_supplied_ones() {
    let manifests = Manifests::render(template().args(["--set", "prometheusRule.enabled=true,dashboard.enabled=true"]));
    let alerts = fs::read_to_string(in_tests("../deploy/prometheus-alerts.yaml")).unwrap();
    assert_eq!(manifests.find("PrometheusRule", "weft")["spec"], serde_yaml::from_str::<Value>(&alerts).unwrap());
    let dashboard = fs::read_to_string(in_tests("../deploy/grafana-dashboard.json")).unwrap();
    assert_eq!(text(&manifests.find("ConfigMap", "weft-dashboard")["data"]["weft.json"]).trim(), dashboard.trim());
}

#[test]
fn a_port_without_peers_is_closed() {
    let manifests = render("static.yaml", &[]);
    let policy = &manifests.find("NetworkPolicy", "weft")["spec"];
    assert!(selects(&policy["podSelector"], manifests.template("weft")));
    assert_eq!(policy["ingress"], json!([{"ports": [{"port": 6380}], "from": [{"podSelector": {}}]}]));
}

#[test]
fn a_changed_file_restarts_the_pods() {
    let before = render("static.yaml", &[]);
    let after = render("static.yaml", &["weft.config.log.level=warn"]);
    for deployment in ["weft", "shop"] {
        assert_ne!(before.template(deployment), after.template(deployment));
    }
}

#[test]
fn an_empty_value_keeps_its_default() {
    let defaults: Value = serde_yaml::from_str(&fs::read_to_string(in_tests("../deploy/helm/weft/values.yaml")).unwrap()).unwrap();
    let sections = Vec::from_iter(defaults.as_object().unwrap().keys().map(|key| format!("{key}=null"))).join(",");
    assert_eq!(Manifests::render(template().args(["--set", &sections])).0, Manifests::render(&mut template()).0);

    let keys = "securityContext extraEnv extraVolumeMounts config.upstream upstream.caSecret shared.podLabels shared.podAnnotations \
                shared.service shared.passwordSecret.key backup.extraArgs backup.schedule";
    let empty = Vec::from_iter(keys.split(' ').map(|key| format!("weft.{key}=null"))).join(",");
    assert_eq!(render("cluster.yaml", &["weft.enabled=true", &empty]).0, render("cluster.yaml", &[]).0);
}

#[test]
fn an_empty_retention_deletes_no_backup() {
    let manifests = Manifests::render(template().args(["--set", "backup.enabled=true,backup.keep=null,backup.fsGroup=null"]));
    let pod = &manifests.backup()["spec"];
    assert_eq!(pod["containers"][0]["name"], "backup");
    assert_eq!(pod["securityContext"], Value::Null);
}

#[test]
fn wrong_values_are_rejected() {
    for (value, told) in [
        ("shared.replicaz=2", "replicaz"),
        ("backup.keep=-1", "keep"),
        ("config.affinity={bullmq}", "config.affinity needs config.topology"),
        ("config.workers=2", "use shared.workers"),
        ("upstream.url=redis://:sesame@redis:6379", "upstream.passwordSecret"),
        ("upstream.caSecret.name=ca", "rediss://"),
        ("upstream.url=rediss://redis:6379,config.topology.cluster.seeds[0]=redis:6379", "config.upstream.tls"),
        ("upstream.url=redis://shop@redis:6379,config.topology.cluster.seeds[0]=redis:6379", "config.upstream.username"),
        ("shared.passwordSecret.name=", "clients must log in"),
    ] {
        let output = template().args(["--set", value]).output().unwrap();
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(told), "{value}: {output:?}");
    }
}

/// The command that renders the chart alone.
fn template() -> Command {
    let mut helm = venv("helm");
    helm.args(["template", "weft"]).arg(in_tests("../deploy/helm/weft"));
    helm
}

/// Renders `shop` with the values in `file`, and further `values`.
fn render(file: &str, values: &[&str]) -> Manifests {
    let mut command = script("render.sh");
    command.arg("--values").arg(in_tests("server/kubernetes").join(file));
    Manifests::render(command.args(values.iter().map(|value| format!("--set={value}"))))
}

fn script(name: &str) -> Command {
    let mut command = Command::new(in_tests("../deploy/helm").join(name));
    command.env("PATH", format!("{}:{}", in_tests(".venv/bin").display(), std::env::var("PATH").unwrap()));
    command
}
