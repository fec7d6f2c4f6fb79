//! The manifests for Kubernetes: here as Kustomize renders `deploy/kubernetes`, and in `helm` as Helm renders the chart.

mod helm;
mod kubelet;

use std::process::Command;

use serde::Deserialize as _;
use serde_json::{Value, json};

use self::kubelet::{Kubelet, POD_NAME};
use crate::support::{Client, Flavor, Operator, Shards, in_tests, venv};

#[test]
fn each_container_does_its_job() {
    must_serve_a_cluster(&kustomize());
}

#[test]
fn selectors_and_ports_lead_to_the_wefts() {
    let manifests = kustomize();
    must_lead_to_the_wefts(&manifests);
    // `kubectl apply` cannot change the selector of an installed Deployment.
    assert_eq!(manifests.find("Deployment", "weft")["spec"]["selector"], json!({"matchLabels": {"weft": "shared"}}));
}

#[test]
fn every_container_is_restricted() {
    must_be_restricted(&kustomize());
}

fn kustomize() -> Manifests {
    let folder = in_tests("../deploy/kubernetes");
    if in_tests(".venv/bin/kustomize").exists() {
        Manifests::render(venv("kustomize").arg("build").arg(folder))
    } else {
        Manifests::render(Command::new("kubectl").arg("kustomize").arg(folder))
    }
}

/// Writes through the sidecar, reads through the shared tier, and takes a backup.
fn must_serve_a_cluster(manifests: &Manifests) {
    let shards = Shards::cluster(Flavor::main(), 2);
    for server in shards.servers() {
        server.client().must_ok("CONFIG SET requirepass secret-of-redis");
    }
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut kubelet = Kubelet::new(manifests);
    kubelet.add_service("redis-cluster:6379", shards.servers()[0].address().port());
    kubelet.add_secret("redis", "password", "secret-of-redis");
    kubelet.add_secret("weft", "password", "secret-of-weft");

    let sidecar = kubelet.serve("shop");
    let mut client = Client::connect(sidecar.listen);
    client.must_ok(&format!("MSET {one} 1 {other} 2"));
    assert!(client.call("INFO weft").text().unwrap().contains("workers:1\r"));

    let shared = kubelet.serve("weft");
    let mut client = Client::connect(shared.listen);
    client.must_err("PING", "NOAUTH");
    client.must_ok("AUTH secret-of-weft");
    client.must_bulk(&format!("GET {other}"), "2");

    must_back_up_two_keys(&kubelet);
}

fn must_back_up_two_keys(kubelet: &Kubelet<'_>) {
    let log = kubelet.run_backup();
    assert!(log.contains("reading the replication stream"), "{log}");
    let verified = Operator::with("").must_run(&format!("backup --verify {}", kubelet.claim().join(POD_NAME).display()));
    assert!(verified.contains("Records of keys: 2;"), "{verified}");
}

fn must_lead_to_the_wefts(manifests: &Manifests) {
    let shared = manifests.template("weft");
    let sidecar = manifests.template("shop");
    let service = &manifests.find("Service", "weft")["spec"];
    let selector = &manifests.find("PodDisruptionBudget", "weft")["spec"]["selector"];
    assert_eq!(service["selector"], selector["matchLabels"]);
    assert!(selects(selector, shared) && !selects(selector, sidecar) && !selects(selector, manifests.backup()));
    must_expose(shared, &service["ports"][0]["targetPort"], "--listen");
    let monitor = &manifests.find("PodMonitor", "weft")["spec"];
    for template in [shared, sidecar] {
        assert!(selects(&monitor["selector"], template));
        must_expose(template, &monitor["podMetricsEndpoints"][0]["port"], "WEFT_ADMIN");
    }
}

fn selects(selector: &Value, template: &Value) -> bool {
    let labels = &template["metadata"]["labels"];
    let has_labels = selector["matchLabels"].as_object().into_iter().flatten().all(|(name, value)| labels[name] == *value);
    has_labels && items(&selector["matchExpressions"]).iter().all(|exists| labels[text(&exists["key"])].is_string())
}

/// Checks that an option or a variable, the `setting`, opens the port with this `name` to other pods, by IPv4 and IPv6.
fn must_expose(template: &Value, name: &Value, setting: &str) {
    let container = weft_of(template);
    let port = &named(&container["ports"], name)["containerPort"];
    let option = items(&container["args"]).iter().map(text).skip_while(|arg| *arg != setting).nth(1);
    let value = option.unwrap_or_else(|| text(&named(&container["env"], &json!(setting))["value"]));
    assert_eq!(value, format!("[::]:{port}"));
}

/// Checks the fields that the Pod Security level `restricted` requires. `make test-chart` asks a real API server.
fn must_be_restricted(manifests: &Manifests) {
    for container in [manifests.template("shop"), manifests.template("weft"), manifests.backup()].into_iter().flat_map(containers) {
        let context = &container["securityContext"];
        assert_eq!(context["allowPrivilegeEscalation"], false, "{container}");
        assert_eq!(context["runAsNonRoot"], true, "{container}");
        assert_eq!(context["capabilities"], json!({"drop": ["ALL"]}), "{container}");
        assert_eq!(context["seccompProfile"]["type"], "RuntimeDefault", "{container}");
    }
}

struct Manifests(Vec<Value>);

impl Manifests {
    fn render(command: &mut Command) -> Self {
        let output = command.output().expect("a tool is missing; run `make test-all`");
        assert!(output.status.success(), "{output:?}");
        let documents = serde_yaml::Deserializer::from_slice(&output.stdout);
        Self(documents.map(|document| Value::deserialize(document).unwrap()).collect())
    }

    fn find(&self, kind: &str, name: &str) -> &Value {
        let found = self.0.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    fn template(&self, deployment: &str) -> &Value {
        &self.find("Deployment", deployment)["spec"]["template"]
    }

    fn backup(&self) -> &Value {
        &self.find("CronJob", "weft-backup")["spec"]["jobTemplate"]["spec"]["template"]
    }
}

/// The containers of a pod, in the order in which they start.
fn containers(template: &Value) -> impl Iterator<Item = &Value> {
    items(&template["spec"]["initContainers"]).iter().chain(items(&template["spec"]["containers"]))
}

fn weft_of(template: &Value) -> &Value {
    let image = concat!("weft:", env!("CARGO_PKG_VERSION"));
    containers(template).find(|container| container["image"] == image).expect("this version in kustomization.yaml and Chart.yaml")
}

fn named<'a>(list: &'a Value, name: &Value) -> &'a Value {
    items(list).iter().find(|item| item["name"] == *name).unwrap_or_else(|| panic!("no {name} in {list}"))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string"))
}
