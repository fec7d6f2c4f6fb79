//! A stand-in for the kubelet. It starts each container as a process with its arguments, variables and files, and changes only addresses
//! and the folders of volumes.

use std::collections::HashMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use super::{Manifests, containers, items, named, text, weft_of};
use crate::support::{Client, PATIENCE, Process, Reservation, answer_at, binary, eventually, reserved_port, without_test_variables};

pub(super) const POD_NAME: &str = "weft-backup-9-pod";

pub(super) struct Kubelet<'a> {
    manifests: &'a Manifests,
    /// The addresses in the manifests, each with the one on loopback that replaces it.
    services: Vec<(String, String)>,
    /// The keys and contents of each Secret.
    secrets: HashMap<&'a str, Vec<(&'a str, String)>>,
    claim: TempDir,
}

pub(super) struct Container {
    process: Process,
    /// What stands for the ports 6380 and 9380.
    pub(super) listen: SocketAddr,
    admin: SocketAddr,
    _root: TempDir,
    _ports: [(u16, Reservation); 2],
}

impl<'a> Kubelet<'a> {
    pub(super) fn new(manifests: &'a Manifests) -> Self {
        Self { manifests, services: Vec::new(), secrets: HashMap::new(), claim: tempfile::tempdir().unwrap() }
    }

    pub(super) fn add_service(&mut self, address: &str, port: u16) {
        self.services.push((address.to_owned(), format!("127.0.0.1:{port}")));
    }

    pub(super) fn add_secret(&mut self, name: &'a str, key: &'a str, content: &str) {
        self.secrets.entry(name).or_default().push((key, content.to_owned()));
    }

    /// The folder of the persistent volume.
    pub(super) fn claim(&self) -> &Path {
        self.claim.path()
    }

    /// Starts the weft of a Deployment, and waits until all its probes pass.
    pub(super) fn serve(&self, deployment: &str) -> Container {
        let template = self.manifests.template(deployment);
        let spec = weft_of(template);
        let container = self.start(template, spec);
        eventually(PATIENCE, "the admin port is open", || Client::try_connect(container.admin).is_ok());
        for probe in spec.get("startupProbe").into_iter().chain([&spec["readinessProbe"], &spec["livenessProbe"]]) {
            assert_eq!(probe["httpGet"]["port"], 9380);
            let request = format!("GET {}", text(&probe["httpGet"]["path"]));
            eventually(PATIENCE, &request, || answer_at(container.admin, &request, "Host: [2001:db8::1]:9380\r\n").0 == 200);
        }
        assert!(!container.process.log().contains("has no effect"));
        container
    }

    /// Runs the containers of the CronJob one after the other, and returns their output.
    pub(super) fn run_backup(&self) -> String {
        let template = self.manifests.backup();
        assert_eq!(items(&template["spec"]["containers"]).len(), 1, "they would run at the same time");
        let mut log = String::new();
        for spec in containers(template) {
            let mut container = self.start(template, spec);
            container.process.must_succeed(5 * PATIENCE);
            log += &container.process.log();
        }
        log
    }

    fn start(&self, template: &Value, spec: &Value) -> Container {
        let root = tempfile::tempdir().unwrap();
        let ports = [reserved_port(), reserved_port()];
        let listen = SocketAddr::from(([127, 0, 0, 1], ports[0].0));
        let admin = SocketAddr::from(([127, 0, 0, 1], ports[1].0));
        let mut replacements = vec![
            ("127.0.0.1:6380".to_owned(), listen.to_string()),
            ("[::]:6380".to_owned(), listen.to_string()),
            ("[::]:9380".to_owned(), admin.to_string()),
        ];
        replacements.extend_from_slice(&self.services);
        let localize = |value: &Value| {
            let rooted = format!(" {}", text(value)).replace(" /", &format!(" {}/", root.path().display()));
            replacements.iter().fold(rooted[1..].to_owned(), |text, (address, local)| text.replace(address, local))
        };
        for mount in items(&spec["volumeMounts"]) {
            let volume = named(&template["spec"]["volumes"], &mount["name"]);
            self.mount(volume, Path::new(&localize(&mount["mountPath"])), &localize);
        }

        let mut words = items(&spec["command"]).iter().map(text);
        let mut command = words.next().map_or_else(|| Command::new(binary()), Command::new);
        without_test_variables(&mut command).args(words);
        for source in items(&spec["envFrom"]) {
            for (name, value) in self.config_map(&source["configMapRef"]) {
                command.env(name, localize(value));
            }
        }
        let mut args = Vec::from_iter(items(&spec["args"]).iter().map(&localize));
        for variable in items(&spec["env"]) {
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
        let process = Process::start(text(&spec["name"]), command, root.path().join("log"));
        Container { process, listen, admin, _root: root, _ports: ports }
    }

    fn mount(&self, volume: &Value, folder: &Path, localize: &dyn Fn(&Value) -> String) {
        if let Some(claim) = volume.get("persistentVolumeClaim") {
            self.manifests.find("PersistentVolumeClaim", text(&claim["claimName"]));
            std::os::unix::fs::symlink(self.claim(), folder).unwrap();
            return;
        }
        fs::create_dir_all(folder).unwrap();
        if let Some(secret) = volume.get("secret") {
            for (key, content) in &self.secrets[text(&secret["secretName"])] {
                fs::write(folder.join(key), content).unwrap();
            }
        } else if let Some(reference) = volume.get("configMap") {
            for (key, content) in self.config_map(reference) {
                fs::write(folder.join(key), localize(content)).unwrap();
            }
        }
    }

    fn config_map(&self, reference: &Value) -> &serde_json::Map<String, Value> {
        self.manifests.find("ConfigMap", text(&reference["name"]))["data"].as_object().unwrap()
    }
}
