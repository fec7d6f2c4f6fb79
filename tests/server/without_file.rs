//! `weft --upstream`: the start from an address, options and variables.

use std::net::SocketAddr;
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{
    Authority, Client, Flavor, Mode, PATIENCE, Process, Reply, Reservation, Shards, Weft, binary, eventually, eventually_some, in_tests,
    reserved_port,
};

struct Started {
    process: Process,
    address: SocketAddr,
    _kept: (Reservation, TempDir),
}

impl Started {
    fn with(args: &[&str], variables: &[(&str, &str)]) -> Self {
        let ((port, reservation), folder, mut command) = (reserved_port(), tempfile::tempdir().unwrap(), Command::new(binary()));
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        command.args(args).env("WEFT_LISTEN", address.to_string()).envs(variables.iter().copied());
        Self { process: Process::start("weft", command, folder.path().join("log")), address, _kept: (reservation, folder) }
    }

    /// Runs a transaction with a key of each of `shards`, and returns `INFO weft`.
    fn must_serve(&self, shards: &Shards) -> String {
        let (mut client, count) =
            (eventually_some(PATIENCE, "weft listens", || Client::try_connect(self.address).ok()), shards.servers().len());
        client.must_ok("MULTI");
        (0..count).for_each(|shard| client.must_queue(&["INCR", &shards.key_on(shard, &self.address.to_string())]));
        client.must_reply("EXEC", Reply::array(vec![1; count]));
        client.call("INFO weft").text().unwrap()
    }
}

#[test]
fn it_finds_out_whether_the_address_is_a_cluster() {
    for (mode, count, topology) in [(Mode::Static, 1, "topology:static"), (Mode::Cluster, 3, "topology:cluster")] {
        let shards = Shards::start(mode, Flavor::Redis, count);
        shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER app on >p@ss ~* &* +@all"));
        let address = shards.servers()[0].address();
        let by_option = Started::with(&["--upstream", &format!("redis://app@{address}")], &[("WEFT_UPSTREAM_PASSWORD", "p@ss")]);
        let by_variable = Started::with(&[], &[("WEFT_UPSTREAM", &format!("redis://app:p%40ss@{address}/0")), ("WEFT_PORT", "tcp://a:1")]);
        assert!(by_option.must_serve(&shards).contains(topology) && by_variable.must_serve(&shards).contains(topology));
        let clients = shards.servers()[0].client().call("CLIENT LIST").text().unwrap();
        assert!(clients.lines().filter(|line| line.contains("name=weft")).all(|line| line.contains("user=app")), "{clients}");
    }
}

#[test]
fn it_speaks_tls_to_the_seed_that_answers() {
    let (authority, (dead, _reservation)) = (Authority::new(), reserved_port());
    let (shards, ports) = Shards::with_tls(Mode::Cluster, 2, &authority);
    let [ca, certificate, key] = ["ca.crt", "shard.crt", "shard.key"].map(|name| authority.file(name).display().to_string());
    let files =
        [("WEFT_UPSTREAM_TLS_CA_CERT_FILE", &*ca), ("WEFT_UPSTREAM_TLS_CERT_FILE", &certificate), ("WEFT_UPSTREAM_TLS_KEY_FILE", &key)];
    Started::with(&["--upstream", &format!("rediss://127.0.0.1:{dead},127.0.0.1:{}", ports[0])], &files).must_serve(&shards);
}

#[test]
fn it_waits_for_its_server_until_a_signal() {
    let mut shards = Shards::fixed(Flavor::Redis, 1);
    shards.server(0).process().kill();
    let [mut stopped, patient] = [(); 2].map(|()| Started::with(&["--upstream", &shards.servers()[0].address().to_string()], &[]));
    eventually(PATIENCE, "both wait", || [&stopped, &patient].iter().all(|weft| weft.process.log().contains("waiting for the server")));
    stopped.process.signal(Signal::TERM);
    assert!(stopped.process.must_exit().success());
    shards.server(0).restart();
    patient.must_serve(&shards);
}

#[test]
fn an_error_names_its_option_or_variable_and_no_password() {
    let shards = Shards::fixed(Flavor::Redis, 2);
    let (_others, [a, b]) = (Weft::start(&shards), [0, 1].map(|shard| shards.servers()[shard].address()));
    for (args, variable, told) in [
        (format!("redis://:secret@{a}"), None, "--upstream: other users can read a password"),
        (format!("http://secret@{a}"), None, "--upstream: not the URL"),
        (format!("{a} redis://:secret@{b}"), None, "***@"),
        (format!("redis://{a}/2"), None, "names a database"),
        (format!("redis://{a},rediss://{b}"), None, "another URL or a variable sets TLS"),
        (format!("{a} --upstream {b}"), None, "several servers that are no cluster"),
        (format!("{a}"), None, "a static shard of other wefts"),
        (format!("{a} --admin secret"), None, "--admin: not an IP address"),
        (format!("{a}"), Some(("WEFT_TRANSACTIONS_LEASE_MS", "1")), "WEFT_TRANSACTIONS_LEASE_MS: 1 is not between"),
        (format!("{a}"), Some(("WEFT_UPSTREAM_PASWORD", "secret")), "WEFT_UPSTREAM_PASWORD"),
    ] {
        let mut weft = Started::with(&Vec::from_iter(["--upstream"].into_iter().chain(args.split(' '))), variable.as_slice());
        let (code, log) = (weft.process.must_exit().code(), weft.process.log());
        assert!(code == Some(64) && log.contains(told) && !log.contains("secret"), "{args}: {code:?}, {log}");
    }
}

#[test]
fn the_sidecar_of_the_manifest_serves_with_one_worker() {
    let (shards, (admin, _reservation)) = (Shards::cluster(Flavor::Redis, 3), reserved_port());
    let manifest = std::fs::read_to_string(in_tests("../deploy/kubernetes-sidecar.yaml")).unwrap();
    let manifest = manifest.replace("redis-cluster:6379", &shards.servers()[0].address().to_string());
    let manifest: serde_json::Value = serde_yaml::from_str(&manifest.replace("0.0.0.0:9380", &format!("127.0.0.1:{admin}"))).unwrap();
    let list = |name: &str| manifest["spec"]["template"]["spec"]["initContainers"][0][name].as_array().unwrap().iter();
    let variables = Vec::from_iter(list("env").filter_map(|variable| variable["name"].as_str().zip(variable["value"].as_str())));
    let weft = Started::with(&Vec::from_iter(list("args").filter_map(|arg| arg.as_str())), &variables);
    assert!(weft.must_serve(&shards).contains("workers:1\r"));
    let mut probe = Client::connect(([127, 0, 0, 1], admin).into());
    probe.send_raw("GET /readyz HTTP/1.1\r\n\r\n");
    probe.must_receive("HTTP/1.1 200");
}

#[test]
fn no_error_repeats_a_password_of_the_command_line() {
    let (shards, file) = (Shards::fixed(Flavor::Redis, 2), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, format!("topology: {}", shards.topology())).unwrap();
    let (_weft, at) = (Weft::start(&shards), shards.servers()[0].address());
    for url in [
        format!("redis://:Sesame@{at}"),
        format!("me:Sesame@{at}"),
        format!("rediss://me:Sesame,@7@{at}"),
        format!("redis://{at}?password=Sesame"),
    ] {
        for command in
            ["reshard --add n=", "reshard --add ", "reshard --remove ", "migrate --to ", "declare-lost ", "restore --from ", "doctor "]
        {
            let words = format!("{command}{url}");
            let output = Command::new(binary()).args(words.split(' ')).arg("--config").arg(file.path()).output().unwrap();
            assert!(!output.status.success() && !format!("{output:?}").contains("Sesame"), "{words}: {output:?}");
        }
    }
}
