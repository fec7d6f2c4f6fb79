//! `weft doctor`, and what a weft that serves says of the same.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Output};

use serde_json::Value;

use crate::faults::servers::troubled_servers::full_disk::fill_disk;
use crate::support::{
    Administered, Authority, Clock, Flavor, Mode, Operator, PATIENCE, Reply, Server, Shards, Weft, binary, eventually, in_tests,
    reserved_port,
};

fn run(shards: &Shards, args: &[&str]) -> Output {
    run_with(shards, "", args)
}

fn run_with(shards: &Shards, settings: &str, args: &[&str]) -> Output {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("topology: {}\n{settings}", shards.topology())).unwrap();
    Command::new(binary()).args(args).arg("--config").arg(file.path()).output().unwrap()
}

/// Each finding as `severity check: problem`. The servers of the tests have no replica and no file, and may be of any
/// version. That is left out.
fn findings(shards: &Shards) -> Vec<String> {
    findings_with(shards, "")
}

fn findings_with(shards: &Shards, settings: &str) -> Vec<String> {
    let output = run_with(shards, settings, &["doctor", "--json"]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let all =
        report["findings"].as_array().unwrap().iter().map(|one| ["severity", "check", "problem"].map(|key| one[key].as_str().unwrap()));
    assert_eq!(output.status.code(), Some(all.clone().any(|[severity, ..]| severity == "fatal").into()), "{report}");
    let unusual = all.filter(|[_, check, _]| !["replicas", "persistence", "untested"].contains(check));
    unusual.map(|[severity, check, problem]| format!("{severity} {check}: {problem}")).collect()
}

#[test]
fn healthy_shards_pass_and_get_no_write() {
    for (mode, flavor) in
        Mode::ALL.into_iter().flat_map(|mode| [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey].map(|flavor| (mode, flavor)))
    {
        let shards = Shards::start(mode, flavor, 2);
        assert_eq!(findings(&shards), [""; 0], "{mode:?} {flavor:?}");
        assert!(run(&shards, &["check", "--shards"]).status.success());
        shards.servers().iter().for_each(|server| server.client().must_int("DBSIZE", 0));
        let weft = Weft::start(&shards);
        weft.client().must_int(&["DEL", &shards.key_on(0, "k"), &shards.key_on(1, "k")], 0);
        weft.client().must_ok("SET k v");
        assert_eq!(findings(&shards), [""; 0], "weft's own connections are no other writers");
    }
}

#[test]
fn each_way_to_miss_a_server_has_its_own_remedy() {
    let plain = Server::start(Flavor::main(), &[]);
    let guarded = Server::start(Flavor::main(), &["--requirepass", "sesame"]);
    let authority = Authority::new();
    let (_with_tls, tls_ports) = Shards::with_tls(Mode::Static, 1, &authority);
    let (closed, _reservation) = reserved_port();
    let stranger = Authority::new();
    let tls = format!("tls: true, tls_ca_cert_file: '{}'", stranger.file("ca.crt").display());
    for (port, upstream, remedy) in [
        (closed, "", "nothing listens at this port"),
        (guarded.address().port(), "", "put the server's password"),
        (guarded.address().port(), "password: wrong", "put the server's password"),
        (plain.address().port(), &format!("{tls}, reply_timeout_ms: 1000"), "if this port has no TLS"),
        (tls_ports[0], "", "if this port has TLS"),
        (tls_ports[0], &tls, "check that the server's certificate"),
    ] {
        for topology in ["static: {shards: [{name: a, address: '$'}]}", "cluster: {seeds: ['$']}"] {
            let topology = topology.replace('$', &format!("127.0.0.1:{port}"));
            let operator = Operator::with(&format!("topology: {{{topology}}}\nupstream: {{{upstream}}}"));
            operator.must_fail("doctor --config proxy.yaml", &format!("remedy:  {remedy}"));
        }
    }

    let shards = Shards::fixed(Flavor::main(), 2);
    let _weft = Weft::start(&shards);
    let alone = format!("doctor --upstream {}", shards.servers()[0].address());
    Operator::with("").must_fail(&alone, "remedy:  the configuration must fit the layout");
}

#[test]
fn a_shard_with_another_version_of_a_function_is_named() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let load = |shard: usize, version: i64| {
            let library = format!("#!lua name=shop\nredis.register_function('price', function() return {version} end)");
            shards.servers()[shard].client().must_bulk(&["FUNCTION", "LOAD", "REPLACE", &library], "shop");
        };
        let report = || String::from_utf8(run(&shards, &["doctor"]).stdout).unwrap();
        let address = shards.servers()[0].address();
        load(1, 2);
        load(2, 2);
        assert!(report().contains(&format!("warning: {address}: it lacks the function library `shop`")), "{}", report());
        load(0, 1);
        assert!(report().contains(&format!("warning: {address}: its function library `shop` differs")), "{}", report());
        load(0, 2);
        assert!(!report().contains("function library"), "{}", report());
    }
}

#[test]
fn an_address_is_enough() {
    let mut shards = Shards::cluster(Flavor::main(), 2);
    let url = format!("redis://{}", shards.servers()[0].address());
    let told = || String::from_utf8(Command::new(binary()).args(["doctor", "--upstream", &url]).output().unwrap().stdout).unwrap();
    let verdict = format!("weft can serve in front of 2 shards of {} ", if Flavor::main() == Flavor::Valkey { "Valkey" } else { "Redis" });
    for part in [": it has no replica\n  meaning: ", ": it has no append-only file\n", &verdict] {
        assert_eq!(told().matches(part).count(), 1, "{}", told());
    }
    shards.server(0).process().kill();
    assert!(told().starts_with("fatal: cannot use 127.0.0.1:"), "{}", told());
}

#[test]
fn each_fault_of_a_shard_is_found() {
    let clock = Clock::ahead_by(0);
    let mut shards = Shards::with_clocks(Mode::Static, [clock.clone(), Clock::ahead_by(0)]);
    let must_find = |shards: &Shards, expected: &str| {
        let found = findings(shards);
        assert!(matches!(&found[..], [one] if one.starts_with(expected)), "{expected}: {found:?}");
    };
    let mut client = shards.servers()[0].client();
    let writer = format!("warning writers: clients bypass weft, such as {}", client.local_address());
    for (fault, expected) in [
        ("ACL SETUSER default -@scripting", "fatal scripts: it runs no scripts"),
        ("ACL SETUSER default -mset -multi", "fatal rights: weft's user lacks +mset +multi"),
        ("ACL SETUSER default -dump -client|tracking", "warning rights: weft's user lacks +dump +client|tracking"),
        ("ACL SETUSER default -client|list", "warning unasked: cannot check other clients"),
        ("CONFIG SET maxmemory-policy allkeys-lfu", "warning eviction: maxmemory-policy is allkeys-lfu"),
        ("CONFIG SET maxclients 50", "warning maxclients: "),
        ("DEL k", &writer),
    ] {
        client.call(fault);
        must_find(&shards, expected);
        client.must_ok("ACL SETUSER default +@all");
        client.must_ok("CONFIG SET maxmemory-policy noeviction maxclients 500");
    }
    for (seconds, expected) in [(30, "warning clock: "), (400, "fatal clock: ")] {
        clock.set(seconds);
        must_find(&shards, expected);
    }
    clock.set(0);
    client.must_nil(&["EVAL", "for n = 1, 1000 do redis.call('SET', n, n) end", "0"]);
    // A connection whose last command is a script counts as a writer.
    client.must_int("EXISTS 1", 1);
    must_find(&shards, "fatal strays: ");
    shards.server(0).process().kill();
    must_find(&shards, "fatal access: ");
}

#[track_caller]
fn must_name(shards: &Shards, settings: &str, check: &str, cause: &str) {
    let found = findings_with(shards, settings);
    assert!(found.iter().any(|one| one.starts_with(check) && one.contains(cause)), "{check}, {cause}: {found:?}");
}

#[test]
fn a_shard_that_takes_no_writes_is_fatal() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let mut client = shards.servers()[1].client();
        for (fault, cause) in [
            ("CONFIG SET maxmemory 1", "OOM"),
            ("CONFIG SET min-replicas-to-write 1", "NOREPLICAS"),
            ("CLIENT PAUSE 60000 WRITE", "no answer"),
        ] {
            client.must_ok(fault);
            must_name(&shards, "upstream: {reply_timeout_ms: 2000}", "fatal writes", cause);
            client.must_ok("CONFIG SET maxmemory 0 min-replicas-to-write 0");
        }
        client.must_ok("CLIENT UNPAUSE");
        fill_disk(&shards.servers()[1]);
        must_name(&shards, "", "fatal writes", "MISCONF");
    }
}

#[test]
fn what_stops_or_slows_a_wait_is_named() {
    let synced = "transactions: {wait_fsync: primary}";
    must_name(&Shards::fixed_with(Flavor::Redis7, 1, &["--appendonly", "yes"]), synced, "fatal wait", "WAITAOF");
    must_name(&Shards::fixed(Flavor::Redis8, 1), synced, "fatal wait", "appendonly");
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::Redis8, 1, &["--appendonly", "yes", "--appendfsync", "always", "--io-threads", "2"]);
        assert_eq!(findings_with(&shards, synced), [""; 0]);
        let port = shards.servers()[0].address().port().to_string();
        shards.servers()[0].client().must_ok("CONFIG SET repl-diskless-sync-delay 0");
        let _replica = match mode {
            Mode::Cluster => shards.replica_of(0, Flavor::Redis8),
            Mode::Static => Server::start(Flavor::Redis8, &["--replicaof", "127.0.0.1", &port]),
        };
        eventually(PATIENCE, "the replica is found without a file", || {
            findings_with(&shards, "transactions: {wait_fsync: all, wait_replicas: 1}").iter().any(|one| one.starts_with("fatal wait"))
        });
        shards.servers()[0].client().must_ok("CONFIG SET repl-disable-tcp-nodelay yes appendfsync no");
        must_name(&shards, synced, "fatal wait", "appendfsync is no");
        must_name(&shards, "", "warning wait", "io-threads");
        must_name(&shards, "", "warning wait", "repl-disable-tcp-nodelay");
        assert_eq!(findings_with(&shards, "transactions: {wait_replicas: 0}"), [""; 0]);
    }
}

#[test]
fn a_shard_without_scripts_is_logged_and_fails_the_probe_and_the_check() {
    let shards = Shards::fixed(Flavor::main(), 2);
    shards.servers()[1].client().must_ok("ACL SETUSER default -@scripting");
    assert_eq!(run(&shards, &["check", "--shards"]).status.code(), Some(1));
    let (mut administered, cause) =
        (Administered::with(Weft::setup(&shards)), format!("{}: it runs no scripts", shards.servers()[1].address()));
    let (status, reason) = administered.answer("GET /readyz");
    assert!(status == 503 && reason.starts_with(&cause) && administered.weft.process().log().contains(&cause), "{reason}");
    shards.servers()[1].client().must_ok("ACL SETUSER default +@all");
    eventually(PATIENCE, "weft is ready", || administered.answer("GET /readyz").0 == 200);
}

#[test]
fn the_start_logs_what_the_doctor_finds_and_a_missing_right_fails_the_probe() {
    let shards = Shards::with_clocks(Mode::Cluster, [Clock::ahead_by(30), Clock::ahead_by(0)]);
    shards.servers()[1].client().must_ok("ACL SETUSER default -smove -dump");
    let mut administered = Administered::with(Weft::setup(&shards));
    let (status, reason) = administered.answer("GET /readyz");
    assert!(status == 503 && reason.contains("lacks +smove"), "{reason}");
    shards.servers()[1].client().must_ok("ACL SETUSER default +@all");
    eventually(PATIENCE, "weft is ready", || administered.answer("GET /readyz").0 == 200);
    let log = administered.weft.process().log();
    for problem in ["lacks +smove", "lacks +dump", "its clock is ", "it has no replica", "it has no append-only file"] {
        assert!(log.contains(problem), "{problem}: {log}");
    }
}

#[test]
fn a_server_whose_commands_differ_is_named_and_logged() {
    let common = ["--rename-command", "LCS", ""];
    let odd = [&common[..], &["--rename-command", "GETEX", "", "--rename-command", "GEOSEARCHSTORE", "secret"]].concat();
    let problem = "it lacks, has renamed or forbids commands that other shards have: geosearchstore, getex, incr, xinfo|groups";
    for (mode, flavor) in [(Mode::Cluster, Flavor::Valkey), (Mode::Cluster, Flavor::Redis7), (Mode::Static, Flavor::Redis8)] {
        let shards = Shards::mixed(mode, &[(flavor, &common[..]), (flavor, &odd[..])]);
        shards.servers()[1].client().must_ok("ACL SETUSER default -incr -xinfo|groups");
        assert_eq!(findings(&shards), [format!("warning commands: {problem}")], "{flavor:?}");
        let named = format!("{}: {problem}", shards.servers()[1].address());
        assert!(String::from_utf8(run(&shards, &["doctor"]).stdout).unwrap().contains(&format!("warning: {named}\n")));
        let mut weft = Weft::start(&shards);
        eventually(PATIENCE, "the server is logged", || weft.process().log().contains(&named));
        shards.servers()[1].client().must_reply("ACL LOG", Reply::Array(Vec::new()));
    }
}

#[test]
fn a_server_that_restarts_without_a_command_is_logged() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let mut weft = Weft::start(&shards);
    shards.server(1).process().kill();
    shards.server(1).restart_with(&["--rename-command", "GETEX", "other"]);
    let named = format!("{}: it lacks, has renamed or forbids commands that other shards have: getex", shards.servers()[1].address());
    eventually(PATIENCE, "the server is logged", || weft.process().log().contains(&named));
}

#[test]
fn an_older_server_lacks_only_the_newer_commands_and_modules() {
    let found = findings(&Shards::mixed(Mode::Static, &[(Flavor::Redis7, &[]), (Flavor::Redis8, &[])]));
    let [commands, modules, _versions] = &found[..] else { panic!("{found:?}") };
    assert!(commands.contains(" hexpire,") && !commands.contains(" zrank"), "{commands}");
    assert_eq!(modules, "warning commands: it lacks modules that other shards have: vectorset");
}

#[test]
fn it_asks_for_the_rights_of_the_manual() {
    let manual = std::fs::read_to_string(in_tests("../docs/reference/access.md")).unwrap();
    let line = manual.lines().find(|line| line.starts_with("ACL SETUSER weft on")).unwrap();
    let documented = line.split(' ').filter_map(|word| word.strip_prefix('+')?.split('|').next());
    assert_eq!(
        Vec::from_iter(documented),
        Vec::from_iter(weft_shards::topology::rights::RIGHTS.split(' ').filter_map(|name| name.split('|').next()))
    );
}

#[test]
fn a_server_that_withholds_the_pause_can_have_no_backup() {
    let shards = Shards::fixed(Flavor::main(), 2);
    shards.servers()[1].client().must_ok("ACL SETUSER default -client|pause");
    assert_eq!(findings(&shards), ["warning backup: it refuses CLIENT PAUSE"]);
}

/// An address that leads to `server`, but overwrites the start of a line of INFO by `line`.
fn with_info_line(server: SocketAddr, line: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let field = line.split(':').next().unwrap().as_bytes();
    let relay = move |mut from: TcpStream, mut to: TcpStream| {
        let mut bytes = vec![0; 1 << 20];
        while let Ok(len @ 1..) = from.read(&mut bytes) {
            if let Some(at) = bytes[..len].windows(line.len()).position(|window| window.starts_with(field)) {
                bytes[at..at + line.len()].copy_from_slice(line.as_bytes());
            }
            let _ = to.write_all(&bytes[..len]);
        }
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(server).unwrap();
            for (from, to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                std::thread::spawn(move || relay(from, to));
            }
        }
    });
    address
}

#[test]
fn a_server_that_is_newer_than_all_tested_ones_is_a_warning() {
    for (flavor, line, is_newer) in [
        (Flavor::Redis7, "redis_version:8.8.9", false),
        (Flavor::Redis7, "redis_version:8.9.0", true),
        (Flavor::Redis7, "redis_version:9.0.0", true),
        (Flavor::Valkey, "valkey_version:9.1.9", false),
        (Flavor::Valkey, "valkey_version:9.2.0", true),
    ] {
        let shards = Shards::fixed(flavor, 1);
        let address = with_info_line(shards.servers()[0].address(), line);
        let topology = format!("{{static: {{shards: [{{name: a, address: '{address}'}}]}}}}");
        let admin = Administered::with(Weft::setup(&shards).before(&topology));
        if is_newer {
            admin.must_report(&["untested_version"]);
        } else {
            admin.must_not_report(&["untested_version"]);
        }
    }
}
