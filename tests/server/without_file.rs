//! `weft --upstream`: the start from an address, options and variables.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{
    Authority, Client, Flavor, Mode, Operator, PATIENCE, Process, Reply, Reservation, Shards, Weft, answer_at, binary, eventually,
    eventually_some, reserved_port,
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
        let shards = Shards::start(mode, Flavor::main(), count);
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
    let mut shards = Shards::fixed(Flavor::main(), 1);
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
    let shards = Shards::fixed(Flavor::main(), 2);
    let (_others, [a, b]) = (Weft::start(&shards), [0, 1].map(|shard| shards.servers()[shard].address()));
    for (args, variable, told) in [
        (format!("redis://:secret@{a}"), None, "--upstream: other users can read a password"),
        (format!("http://secret@{a}"), None, "--upstream: not the URL"),
        (format!("{a} redis://:secret@{b}"), None, "***@"),
        (format!("redis://{a}?password=secret"), None, "--upstream: the URL has a query"),
        (format!("redis://{a}/2"), None, "names a database"),
        (format!("redis://{a},rediss://{b}"), None, "another URL or a variable sets TLS"),
        (format!("{a} --upstream {b}"), None, "several servers that are no cluster"),
        (format!("{a}"), None, "a static shard of other wefts"),
        (format!("{a} --admin secret"), None, "--admin: not an IP address"),
        (format!("{a}"), Some(("WEFT_TRANSACTIONS_LEASE_MS", "1")), "WEFT_TRANSACTIONS_LEASE_MS: 1 is not between"),
        (format!("{a}"), Some(("WEFT_UPSTREAM_PASWORD", "secret")), "_PASWORD: unknown key; did you mean `WEFT_UPSTREAM_PASSWORD`"),
        (format!("{a}"), Some(("WEFT_UPSTREAM_PASS", "secret")), "_PASS: unknown key; did you mean `WEFT_UPSTREAM_PASSWORD`"),
        (format!("{a}"), Some(("WEFT_UPSTREAM_TLS_CA_CERT_FILE", "ca.crt")), "set `WEFT_UPSTREAM_TLS=true`, or unset it"),
        (format!("{a} --listen tls:{a}"), None, "set `WEFT_TLS_CERT_FILE` and `WEFT_TLS_KEY_FILE`"),
        (format!("{a}"), Some(("WEFT_ACL_FILE", "missing.acl")), "without a file: WEFT_ACL_FILE: "),
    ] {
        let mut weft = Started::with(&Vec::from_iter(["--upstream"].into_iter().chain(args.split(' '))), variable.as_slice());
        let (code, log) = (weft.process.must_exit().code(), weft.process.log());
        assert!(code == Some(64) && log.contains(told) && !log.contains("secret"), "{args}: {code:?}, {log}");
    }
}

#[test]
fn every_command_takes_the_options_and_the_variables() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let [source, target] = [0, 1].map(|shard| shards.servers()[shard].address());
    let mut clients = [0, 1].map(|shard| shards.servers()[shard].client());
    for client in &mut clients {
        client.must_ok("CONFIG SET requirepass sesame");
    }
    clients[0].must_ok("SET k v");
    let folder = tempfile::tempdir().unwrap();
    let must_tell = |args: &str, code: i32, told: &str| {
        let mut command = Command::new(binary());
        command.current_dir(folder.path()).env("WEFT_UPSTREAM", source.to_string()).env("WEFT_UPSTREAM_PASSWORD", "sesame");
        let output = command.args(args.split(' ')).output().unwrap();
        assert!(output.status.code() == Some(code) && format!("{output:?}").contains(told), "{args}: {output:?}");
    };
    must_tell("check --admin 9380", 0, "admin: 127.0.0.1:9380");
    must_tell("check --listen 7 --admin 7", 64, "--admin: it overlaps");
    must_tell("check --shards", 0, "main");
    must_tell("reshard --status", 0, "main");
    must_tell("migrate --status", 0, "main");
    must_tell("declare-lost main", 1, "no shard would be left");
    must_tell("backup --to b", 0, "has the backup");
    must_tell(&format!("restore --from b --upstream {target}"), 0, "1 key restored");
    clients[1].must_bulk("GETDEL k", "v");

    fs::write(
        folder.path().join("proxy.yaml"),
        format!("{}upstream: {{password: sesame}}", file_of(&format!("{{name: a, address: '{target}'}}"))),
    )
    .unwrap();
    must_tell("reshard --status", 0, "using ./proxy.yaml and not WEFT_UPSTREAM");
    for change in ["restore --from b", "reshard --forget", "migrate --cancel", "declare-lost a --apply"] {
        must_tell(change, 64, "WEFT_UPSTREAM: ./proxy.yaml names shards too");
    }
    must_tell("restore --from b --config proxy.yaml", 0, "1 key restored");
    clients[1].must_bulk("GET k", "v");

    let (dead, _reservation) = reserved_port();
    must_tell(&format!("check --upstream 127.0.0.1:{dead}"), 0, "assumes a cluster");
    must_tell(&format!("doctor --upstream 127.0.0.1:{dead}"), 1, "nothing listens at this port");
    must_tell(&format!("doctor --upstream redis://stranger@{source}"), 1, "an ACL user in `WEFT_UPSTREAM_USERNAME`");
}

#[test]
fn clients_log_in_with_the_password_of_the_url_unless_a_variable_says_otherwise() {
    let shards = Shards::fixed(Flavor::main(), 1);
    shards.servers()[0].client().must_ok("CONFIG SET requirepass ${sesame}");
    let url = format!("redis://:%24%7Bsesame%7D@{}", shards.servers()[0].address());
    Started::with(&[], &[("WEFT_UPSTREAM", &url), ("WEFT_ALLOW_ANONYMOUS", "true")]).must_serve(&shards);
    let sidecar = Started::with(&[], &[("WEFT_UPSTREAM", &url)]);
    let mut client = eventually_some(PATIENCE, "weft listens", || Client::try_connect(sidecar.address).ok());
    client.must_err("GET k", "NOAUTH");
    client.must_ok("AUTH ${sesame}");
    assert!(sidecar.process.log().contains("`WEFT_ALLOW_ANONYMOUS=true`"));
}

fn file_of(shards: &str) -> String {
    format!("topology: {{static: {{shards: [{shards}]}}}}\n")
}

#[test]
fn a_later_file_is_told_the_name_of_the_sidecars_shard() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let spare = Shards::fixed(Flavor::main(), 1);
    let [old, new] = [&shards, &spare].map(|shards| shards.servers()[0].address());
    Started::with(&["--upstream", &old.to_string()], &[]).must_serve(&shards);
    for address in [old.to_string(), format!("localhost:{}", old.port())] {
        let operator = Operator::with(&file_of(&format!("{{name: b, address: '{new}'}}, {{name: a, address: '{address}'}}")));
        operator.until("check --shards --config proxy.yaml", "call it `main`");
    }

    let operator = Operator::with(&file_of(&format!("{{name: main, address: '{new}'}}, {{name: old, address: '{old}'}}")));
    let steps = format!("call it `main`, then take the other `main` out of the file, then run `weft reshard --add NAME={new} --config");
    operator.until("check --shards --config proxy.yaml", &steps);
}

#[test]
fn the_first_refusal_of_more_servers_names_every_step() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let spares = Shards::fixed(Flavor::main(), 2);
    let old = shards.servers()[0].address();
    let [b, c] = [0, 1].map(|index| spares.servers()[index].address());
    let mut first = Started::with(&["--upstream", &old.to_string()], &[]);
    first.must_serve(&shards);
    first.process.signal(Signal::TERM);
    first.process.must_exit();

    let all = file_of(&format!("{{name: a, address: '{old}'}}, {{name: b, address: '{b}'}}, {{name: c, address: '{c}'}}"));
    let command = format!("reshard --add b={b} --add c={c} --config");
    let steps = format!("call it `main`, then take `b` and `c` out of the file, then run `weft {command} FILE`");
    Operator::with(&all).until(&format!("--config proxy.yaml --listen {}", first.address), &steps);
    Operator::with(&file_of(&format!("{{name: main, address: '{old}'}}"))).must_run(&format!("{command} proxy.yaml --hold-ms 5000"));
    let weft = Weft::setup(&shards).before(all.replace("name: a", "name: main").trim_start_matches("topology: ")).start();
    weft.client().must_bulk(&["GET", &shards.key_on(0, &first.address.to_string())], "1");
}

#[test]
fn sidecars_follow_a_change_whose_file_has_another_name_for_their_server() {
    for commands in [&["reshard --hold-ms 5000 --add b=NEW"][..], &["migrate --switch --hold-ms 5000 --to b=NEW", "migrate --finish"]] {
        let shards = Shards::fixed(Flavor::main(), 2);
        let [old, new] = [0, 1].map(|shard| shards.servers()[shard].address().to_string());
        let connect = |weft: &Started| eventually_some(PATIENCE, "weft listens", || Client::try_connect(weft.address).ok());
        let running = Started::with(&["--upstream", &old], &[]);
        let mut client = connect(&running);
        client.must_ok("MSET a 1 b 1");
        let operator = Operator::with(&file_of(&format!("{{name: a, address: '{old}'}}")));
        for command in commands {
            operator.must_run(&command.replace("NEW", &new));
        }
        client.must_int("EXISTS a b", 2);
        client.must_ok("MSET a 2 b 2");
        let later = Started::with(&["--upstream", &old], &[]);
        connect(&later).must_int("INCR a", 3);
        connect(&later).must_int("INCR b", 3);
        shards.servers()[1].client().must_bulk("GET a", "3");
    }
}

#[test]
fn dev_serves_the_admin_port() {
    let ports = [reserved_port(), reserved_port()];
    let operator = Operator::with("");
    let mut dev = operator.until(&format!("dev --shards 1 --listen {} --admin {}", ports[0].0, ports[1].0), "weft is serving");
    let admin = SocketAddr::from(([127, 0, 0, 1], ports[1].0));
    eventually(PATIENCE, "it is ready", || answer_at(admin, "GET /readyz", "Host: weft\r\n").0 == 200);
    operator.must_fail(&format!("dev --listen {} --admin 0.0.0.0:{}", ports[0].0, ports[1].0), "loopback only");
    dev.signal(Signal::TERM);
    dev.must_succeed(PATIENCE);
}

#[test]
fn no_error_repeats_a_password_of_the_command_line() {
    let (shards, file) = (Shards::fixed(Flavor::main(), 2), tempfile::NamedTempFile::new().unwrap());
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

/// What `weft check` warns about, with `args` and only one variable.
fn warnings_about(args: &str, name: &str, value: &str) -> String {
    let output = Command::new(binary()).arg("check").args(args.split(' ')).env_clear().env(name, value).output().unwrap();
    assert!(output.status.success(), "{name}: {output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    said.lines().filter(|line| line.contains("WEFT_")).collect()
}

#[test]
fn a_variable_without_effect_gets_a_warning() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let sidecar = format!("--upstream {} --admin 7", shards.servers()[0].address());
    for (name, reason) in [
        ("WEFT_PASWORD", "did you mean `WEFT_PASSWORD`?"),
        ("WEFT_SHUTDOWN_DELAY", "did you mean `WEFT_SHUTDOWN_DELAY_MS`?"),
        ("WEFT_TRANSACTION_WAIT_REPLICAS", "did you mean `WEFT_TRANSACTIONS_WAIT_REPLICAS`?"),
        ("WEFT_LEASE_MS", "did you mean `WEFT_TRANSACTIONS_LEASE_MS`?"),
        ("WEFT_LOGLEVEL", "did you mean `WEFT_LOG_LEVEL`?"),
        ("WEFT_PORT", "did you mean `WEFT_LISTEN`?"),
        ("WEFT_AFFINITY", "only a file for --config can set `affinity`"),
        ("WEFT_TOPOLOGY_CLUSTER_DATABASES", "only a file for --config can set `topology`"),
        ("WEFT_ADMIN", "--admin replaces it"),
        ("WEFT_UPSTREAM", "--upstream replaces it"),
        ("WEFT_XYZ", "no setting has this name"),
    ] {
        assert_eq!(warnings_about(&sidecar, name, "secret"), format!("warning: {name} has no effect: {reason}"));
    }
    for name in ["PASSWORD", "PORT", "SERVICE_HOST", "SERVICE_PORT_REDIS", "PORT_6380_TCP_ADDR", "UPSTREAM_SERVICE_HOST", "LOG_PORT"] {
        assert_eq!(warnings_about(&sidecar, &format!("WEFT_{name}"), "tcp://a:1"), "");
    }
    let mut alone = Started::with(&[], &[("WEFT_UPSTRAEM", "secret")]);
    assert_eq!(alone.process.must_exit().code(), Some(64));
    assert!(alone.process.log().contains("did you mean `WEFT_UPSTREAM`?"));
}

#[test]
fn beside_a_file_only_the_variables_that_it_names_have_an_effect() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let setup = Weft::setup(&shards).set("log.format", "json").set("limits.clients_max", "'${WEFT_MINE}'");
    let mut weft = setup.env("WEFT_MINE", "50").env("WEFT_PASSWORD", "sesame").start();
    weft.client().must_ok("SET k v");
    let log = weft.process().log();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("has no effect")));
    assert_eq!(warnings.len(), 1, "{log}");
    let event: serde_json::Value = serde_json::from_str(warnings[0]).unwrap();
    let message = event["message"].as_str().unwrap();
    assert!(message.starts_with("WEFT_PASSWORD ") && message.ends_with("set `password` there") && !log.contains("sesame"), "{log}");
}

#[test]
fn a_refused_login_names_the_setting_to_change() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let [guarded, open] = [0, 1].map(|shard| shards.servers()[shard].address().to_string());
    shards.servers()[0].client().must_ok("CONFIG SET requirepass sesame");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "mistyped").unwrap();
    for (url, variable, remedy) in [
        (&guarded, None, "set `WEFT_UPSTREAM_PASSWORD`"),
        (&guarded, Some(("WEFT_UPSTREAM_PASSWORD", "mistyped")), "correct `WEFT_UPSTREAM_PASSWORD`"),
        (&open, Some(("WEFT_UPSTREAM_PASSWORD_FILE", file.path().to_str().unwrap())), "`WEFT_UPSTREAM_PASSWORD_FILE`, or unset it"),
        (&format!("redis://:mistyped@{guarded}"), None, "the password in `WEFT_UPSTREAM`"),
    ] {
        let mut weft = Started::with(&[], &Vec::from_iter(variable.into_iter().chain([("WEFT_UPSTREAM", url.as_str())])));
        assert_eq!(weft.process.must_exit().code(), Some(1));
        let log = weft.process.log();
        assert!(log.lines().last().unwrap().contains(remedy) && !log.contains("mistyped"), "{log}");
    }

    let file_for = |address: &str| file_of(&format!("{{name: a, address: '{address}'}}"));
    for (file, remedy) in [
        (file_for(&guarded), "set `upstream.password`"),
        (file_for(&guarded) + "upstream: {overrides: [{addresses: ['*:*'], password: mistyped}]}", "under `upstream.overrides`"),
        (file_of(&format!("{{name: a, sentinel: {{master: m, password: x, sentinels: ['{guarded}']}}}}")), "under the shard's `sentinel`"),
    ] {
        Operator::with(&file).must_fail("backup --to b", remedy);
    }
    for command in ["migrate --to", "reshard --add"] {
        Operator::with(&file_for(&open)).must_fail(&format!("{command} b={guarded}"), "under `upstream.overrides`");
    }
}
