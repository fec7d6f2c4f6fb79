//! `deploy/kubernetes`, as Kustomize renders it. The test stands in for the kubelet: it starts weft with each container's arguments and
//! variables, and changes only addresses and the folders of volumes.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use serde::Deserialize as _;
use serde_json::Value;
use tempfile::TempDir;

use super::admin::answer_at;
use crate::support::{Client, Flavor, Operator, PATIENCE, Process, Reservation, Shards, binary, eventually, in_tests, reserved_port, venv};

#[test]
fn each_container_does_its_job() {
    let manifests = Manifests::render();
    let shards = Shards::cluster(Flavor::Redis, 2);
    for server in shards.servers() {
        server.client().must_ok("CONFIG SET requirepass secret-of-redis");
    }
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));

    let sidecar = Pod::start(&manifests, manifests.template("shop"), &shards);
    let mut client = sidecar.client_when_ready();
    client.must_ok(&format!("MSET {one} 1 {other} 2"));
    assert!(client.call("INFO weft").text().unwrap().contains("workers:1\r"));

    let shared = Pod::start(&manifests, manifests.template("weft"), &shards);
    let mut client = shared.client_when_ready();
    client.must_err("PING", "NOAUTH");
    client.must_ok("AUTH secret-of-weft");
    client.must_bulk(&format!("GET {other}"), "2");

    let mut job = Pod::start(&manifests, &manifests.find("CronJob", "weft-backup")["spec"]["jobTemplate"]["spec"]["template"], &shards);
    job.process.must_succeed(5 * PATIENCE);
    assert!(job.process.log().contains("reading the replication stream"), "{}", job.process.log());
    let verified = Operator::with("").must_run(&format!("backup --verify {}/backups/{POD_NAME}", job.root.path().display()));
    assert!(verified.contains("Records of keys: 2;"), "{verified}");
}

#[test]
fn selectors_and_ports_lead_to_the_wefts() {
    let manifests = Manifests::render();
    let shared = manifests.template("weft");
    let service = &manifests.find("Service", "weft")["spec"];
    assert_eq!(service["selector"], shared["metadata"]["labels"]);
    assert_eq!(manifests.find("PodDisruptionBudget", "weft")["spec"]["selector"]["matchLabels"], shared["metadata"]["labels"]);
    must_expose(shared, &service["ports"][0]["targetPort"], "--listen");
    let monitor = &manifests.find("PodMonitor", "weft")["spec"];
    for template in [shared, manifests.template("shop")] {
        assert!(template["metadata"]["labels"][text(&monitor["selector"]["matchExpressions"][0]["key"])].is_string());
        must_expose(template, &monitor["podMetricsEndpoints"][0]["port"], "--admin");
    }
}

/// Checks that `option` opens the port with this `name` to other pods.
fn must_expose(template: &Value, name: &Value, option: &str) {
    let container = weft_of(template);
    let port = &named(&container["ports"], name)["containerPort"];
    let value = items(&container["args"]).iter().map(text).skip_while(|arg| *arg != option).nth(1).unwrap();
    assert_eq!(value, format!("0.0.0.0:{port}"));
}

struct Manifests(Vec<Value>);

impl Manifests {
    fn render() -> Self {
        let folder = in_tests("../deploy/kubernetes");
        let output = if in_tests(".venv/bin/kustomize").exists() {
            venv("kustomize").arg("build").arg(folder).output()
        } else {
            Command::new("kubectl").arg("kustomize").arg(folder).output()
        };
        let output = output.expect("Kustomize; run `make test`");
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
}

/// The weft of a pod. Each Secret has the key `password`, with `secret-of-` and its name.
struct Pod {
    process: Process,
    container: Value,
    /// What stands for the ports 6380 and 9380.
    listen: SocketAddr,
    admin: SocketAddr,
    root: TempDir,
    _ports: [(u16, Reservation); 2],
}

impl Pod {
    fn start(manifests: &Manifests, template: &Value, shards: &Shards) -> Self {
        let container = weft_of(template);
        let root = tempfile::tempdir().unwrap();
        let ports = [reserved_port(), reserved_port()];
        let listen = SocketAddr::from(([127, 0, 0, 1], ports[0].0));
        let admin = SocketAddr::from(([127, 0, 0, 1], ports[1].0));
        let mounts = items(&container["volumeMounts"]);
        let localize = |value: &Value| match text(value) {
            "127.0.0.1:6380" | "0.0.0.0:6380" => listen.to_string(),
            "0.0.0.0:9380" => admin.to_string(),
            url if url.starts_with("redis://") => format!("redis://{}", shards.servers()[0].address()),
            path if path.starts_with('/') => {
                assert!(mounts.iter().any(|mount| path.starts_with(text(&mount["mountPath"]))), "{path} is on no volume");
                format!("{}{path}", root.path().display())
            }
            other => other.to_owned(),
        };
        for mount in mounts {
            let folder = localize(&mount["mountPath"]);
            fs::create_dir_all(&folder).unwrap();
            let volume = named(&template["spec"]["volumes"], &mount["name"]);
            if let Some(secret) = volume["secret"]["secretName"].as_str() {
                fs::write(format!("{folder}/password"), format!("secret-of-{secret}")).unwrap();
            } else if volume["emptyDir"].is_null() {
                manifests.find("PersistentVolumeClaim", text(&volume["persistentVolumeClaim"]["claimName"]));
            }
        }
        let mut command = Command::new(binary());
        for source in items(&container["envFrom"]) {
            for (name, value) in manifests.find("ConfigMap", text(&source["configMapRef"]["name"]))["data"].as_object().unwrap() {
                command.env(name, localize(value));
            }
        }
        let mut args = Vec::from_iter(items(&container["args"]).iter().map(&localize));
        for variable in items(&container["env"]) {
            let name = text(&variable["name"]);
            let is_pod_name = variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name";
            let value = if is_pod_name { POD_NAME.to_owned() } else { localize(&variable["value"]) };
            for arg in &mut args {
                *arg = arg.replace(&format!("$({name})"), &value);
            }
            command.env(name, value);
        }
        // The root file system is read-only, so only a volume has room for temporary files.
        command.args(args).current_dir(root.path()).env("TMPDIR", root.path().join("tmp"));
        let process = Process::start("weft", command, root.path().join("log"));
        Self { process, container: container.clone(), listen, admin, root, _ports: ports }
    }

    /// Waits until all probes pass.
    fn client_when_ready(&self) -> Client {
        eventually(PATIENCE, "the admin port is open", || Client::try_connect(self.admin).is_ok());
        let probes = [&self.container["readinessProbe"], &self.container["livenessProbe"]];
        for probe in self.container.get("startupProbe").into_iter().chain(probes) {
            assert_eq!(probe["httpGet"]["port"], 9380);
            let request = format!("GET {}", text(&probe["httpGet"]["path"]));
            eventually(PATIENCE, &request, || answer_at(self.admin, &request, "Host: pod\r\n").0 == 200);
        }
        Client::connect(self.listen)
    }
}

fn weft_of(template: &Value) -> &Value {
    let image = concat!("weft:", env!("CARGO_PKG_VERSION"));
    let mut containers = items(&template["spec"]["initContainers"]).iter().chain(items(&template["spec"]["containers"]));
    containers.find(|container| container["image"] == image).expect("this version as newTag in kustomization.yaml")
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

const POD_NAME: &str = "pod-1";
