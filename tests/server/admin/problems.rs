//! Each problem of the list is caused, and then found in the console, in the metrics and by `weft doctor`.
//!
//! Problems that need a larger scene are checked by the tests that have one.

use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use super::Administered;
use crate::faults::servers::troubled_servers::full_disk::fill_disk;
use crate::support::{Clock, Flavor, Mode, PATIENCE, Reply, Shards, Weft, binary, eventually, in_tests, think};

impl Administered {
    /// Waits until all three report the problems with these `names`, and compares what they say.
    #[track_caller]
    pub(crate) fn must_report(&self, names: &[&str]) {
        eventually(4 * PATIENCE, &format!("the console, the metrics and the doctor agree on {names:?}"), || {
            let console = self.overview("")["problems"].take();
            if !names.iter().all(|name| entry(&console, name).is_some()) {
                return false;
            }
            let metrics = self.answer("GET /metrics").1;
            let doctor = self.doctor();
            names.iter().all(|name| {
                let Some((shown, printed)) = entry(&console, name).zip(entry(&doctor, name)) else { return false };
                // For a shard that does not answer, the doctor gives the remedy for the failure of its own attempt.
                let fields: &[&str] = if *name == "unreachable" { &["severity", "meaning"] } else { &["severity", "meaning", "remedy"] };
                for &field in fields {
                    assert_eq!(shown[field], printed[field], "{name}");
                }
                let [severity, kind, summary] = ["severity", "kind", "summary"].map(|field| &shown[field]);
                metrics.contains(&format!("weft_problem{{problem=\"{name}\",severity={severity},kind={kind},summary={summary}}} 1\n"))
            })
        });
    }

    /// Checks that neither the console nor the doctor reports one of the problems with these `names`.
    #[track_caller]
    pub(crate) fn must_not_report(&self, names: &[&str]) {
        for findings in [self.doctor(), self.overview("")["problems"].take()] {
            assert!(names.iter().all(|name| entry(&findings, name).is_none()), "{findings}");
        }
    }

    /// The findings of `weft doctor` with this weft's configuration.
    fn doctor(&self) -> Value {
        let output =
            Command::new(binary()).args(["doctor", "--json", "--config"]).arg(self.weft.folder().join("proxy.yaml")).output().unwrap();
        let mut report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        report["findings"].take()
    }

    /// Whether the metrics have the problem `name`. Unlike the console, a scrape starts no check at once.
    pub(crate) fn has_problem(&self, name: &str) -> bool {
        let series = format!("weft_problem{{problem=\"{name}\",");
        self.answer("GET /metrics").1.lines().find(|line| line.starts_with(&series)).expect(name).ends_with(" 1")
    }
}

fn entry<'a>(findings: &'a Value, name: &str) -> Option<&'a Value> {
    findings.as_array().expect("a list of findings").iter().find(|finding| finding["name"] == name)
}

#[test]
fn every_problem_has_a_test() {
    let calls = Command::new("grep").args(["-rhF", "--include=*.rs", ".must_report("]).arg(in_tests("")).output().unwrap();
    let calls = String::from_utf8(calls.stdout).unwrap();
    for problem in weft_doctor::problems::ALL {
        assert!(calls.contains(&format!("\"{}\"", problem.name)), "no test causes the problem {}", problem.name);
    }
}

#[test]
fn healthy_shards_have_only_warnings_about_their_setup() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let admin = Administered::start(&shards);
        admin.must_report(&["no_replica", "no_aof"]);
        let shown = admin.overview("")["problems"].take();
        assert!(shown.as_array().unwrap().iter().all(|finding| finding["kind"] == "setup" && finding["severity"] == "warning"), "{shown}");
    }
}

#[test]
fn a_full_shard_is_found_without_the_console_until_it_has_room() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let admin = Administered::start(&shards);
        assert!(!admin.has_problem("memory_full"));
        shards.servers()[0].client().must_ok("CONFIG SET maxmemory 1");
        eventually(PATIENCE, "the metrics show it", || {
            admin.weft.client().must_err(&["SET", &shards.key_on(0, "k"), "v"], "OOM");
            admin.has_problem("memory_full")
        });
        admin.must_report(&["memory_full", "memory_low", "errors"]);
        assert_eq!(admin.overview("")["problems"][0]["summary"], "A shard is out of memory");
        shards.servers()[0].client().must_ok("CONFIG SET maxmemory 0");
        eventually(PATIENCE, "it has ended", || entry(&admin.overview("")["problems"], "memory_full").is_none());
    }
}

#[test]
fn shards_that_refuse_writes() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let admin = Administered::with(Weft::setup(&shards).set("upstream.reply_timeout_ms", 2000));
    shards.servers()[0].client().must_ok("CONFIG SET min-replicas-to-write 1");
    fill_disk(&shards.servers()[1]);
    shards.servers()[2].client().must_ok("CLIENT PAUSE 600000 WRITE");
    admin.must_report(&["min_replicas", "cannot_save", "writes_paused"]);
}

#[test]
fn a_shard_that_cannot_commit_and_then_dies() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::with(Weft::setup(&shards).set("transactions.wait_replicas", 1));
    admin.weft.client().must_err(&["MSET", &shards.key_on(0, "k"), "1", &shards.key_on(1, "k"), "1"], "NOREPLICAS");
    admin.must_report(&["too_few_replicas", "unhealthy"]);
    shards.server(1).process().kill();
    admin.must_report(&["unreachable"]);
    assert!(admin.doctor().to_string().contains("nothing listens at this port"));
}

#[test]
fn risky_settings() {
    let shards = Shards::mixed(Mode::Static, &[(Flavor::Redis7, &[]), (Flavor::Redis8, &[])]);
    let mut direct = shards.servers()[0].client();
    direct.must_ok("CONFIG SET maxmemory-policy allkeys-lfu maxclients 150 maxmemory-clients 10mb");
    direct.must_int("DEL k", 0);
    Administered::start(&shards).must_report(&["eviction", "maxclients", "output_limit", "versions", "commands", "writers"]);
    Administered::with(Weft::setup(&shards).set("transactions.allow_eviction", true)).must_report(&["evictable_locks"]);
}

#[test]
fn missing_rights() {
    let shards = Shards::fixed(Flavor::main(), 3);
    shards.servers()[1].client().must_ok("ACL SETUSER default -@scripting");
    shards.servers()[2].client().must_ok("ACL SETUSER default -smove -dump -client|list -client|pause");
    Administered::start(&shards).must_report(&["no_scripts", "essential_rights", "optional_rights", "unasked", "no_backup"]);
}

#[test]
fn a_library_at_only_one_shard() {
    let shards = Shards::fixed(Flavor::main(), 2);
    shards.servers()[0].client().must_bulk(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('f', function() end)"], "lib");
    let admin = Administered::start(&shards);
    eventually(PATIENCE, "the metrics show it", || admin.has_problem("functions"));
    admin.must_report(&["functions"]);
}

#[test]
fn wrong_clocks() {
    let shards = Shards::with_clocks(Mode::Static, [Clock::ahead_by(30), Clock::ahead_by(400)]);
    Administered::start(&shards).must_report(&["clock_drift", "wrong_clock"]);
}

#[test]
fn keys_on_the_wrong_shard() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::start(&shards);
    let mut direct = shards.servers()[0].client();
    for number in 0..100 {
        direct.must_ok(&["SET", &shards.key_on(0, &format!("own{number}:")), "v"]);
    }
    direct.must_ok(&["SET", &shards.key_on(1, "secret"), "v"]);
    shards.servers()[1].client().must_nil(&["EVAL", "for n = 1, 1000 do redis.call('SET', n, n) end", "0"]);
    admin.must_report(&["strays"]);
    assert!(admin.overview("").to_string().contains("secret"));
    admin.weft.client().must_ok("ACL SETUSER default resetkeys ~own*");
    assert!(!admin.overview("").to_string().contains("secret"));
}

#[test]
fn files_that_are_synced_too_late() {
    let shards = Shards::fixed_with(Flavor::Redis8, 4, &["--appendonly", "yes"]);
    for (server, setting) in shards.servers().iter().zip(["appendfsync no", "no-appendfsync-on-rewrite yes", "appendonly no"]) {
        server.client().must_ok(&format!("CONFIG SET {setting}"));
    }
    let setup = Weft::setup(&shards).set("transactions.wait_fsync", "primary").set("transactions.wait_timeout_ms", 1000);
    Administered::with(setup).must_report(&["no_fsync", "fsync_on_rewrite", "unconfirmed", "slow_fsync"]);
}

#[test]
fn settings_that_delay_replicas() {
    let shards = Shards::cluster_with(Flavor::Redis8, 1, &["--io-threads", "2", "--repl-disable-tcp-nodelay", "yes"]);
    let _replica = shards.replica_of(0, Flavor::Redis8);
    Administered::start(&shards).must_report(&["io_threads", "tcp_delay"]);
}

#[test]
fn a_loss_is_also_reported_by_a_weft_that_starts_later() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::start(&shards);
    admin.weft.client().must_ok(&["MSET", &shards.key_on(0, "k"), "1", &shards.key_on(1, "k"), "1"]);
    eventually(PATIENCE, "the records are deleted", || shards.internal_keys().is_empty());
    shards.server(1).process().kill();
    shards.server(1).restart();
    shards.declare_lost(1);
    admin.must_report(&["unvouched"]);
    drop(admin);
    Administered::start(&shards).must_report(&["unvouched"]);
}

#[test]
fn a_transaction_whose_weft_and_shard_have_died() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let mut doomed = Weft::setup(&shards).set("transactions.lease_ms", 100).env("WEFT_FAILPOINT", "before-commit").start();
    doomed.client().send(&["MSET", &shards.key_on(0, "k"), "1", &shards.key_on(1, "k"), "1"]);
    doomed.process().must_exit();
    shards.server(1).process().kill();
    Administered::start(&shards).must_report(&["in_doubt"]);
}

#[test]
fn a_weft_that_is_about_to_stop() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut admin = Administered::with(Weft::setup(&shards).set("transactions.patience_ms", 60_000));
    let mut busy = admin.weft.client();
    busy.must_ok("MULTI");
    admin.weft.process().signal(Signal::TERM);
    admin.must_report(&["not_ready"]);
}

#[test]
fn pipelines_that_lock_only_for_their_order() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let call = |number: usize| format!("EVAL return(redis.call([[INCR]],KEYS[1])) 1 {}", shards.key_on(number % 2, &format!("k{number}:")));
    let calls = Vec::from_iter((0..500).map(call));
    let send_pipeline = |admin: &Administered| {
        let mut client = admin.weft.client();
        for call in &calls {
            client.send(call);
        }
        for _ in &calls {
            assert!(matches!(client.receive(), Reply::Integer(_)));
        }
    };
    let ordered = Administered::start(&shards);
    eventually(PATIENCE, "enough commands have taken locks", || {
        send_pipeline(&ordered);
        ordered.has_problem("pipeline_order")
    });
    ordered.must_report(&["pipeline_order"]);
    let unordered = Administered::with(Weft::setup(&shards).set("pipeline_order", "none"));
    send_pipeline(&unordered);
    assert_eq!(unordered.metric("weft_pipeline_locked_commands_total"), 0.0);
}

#[test]
fn a_node_that_finds_its_cluster_down_is_in_every_scrape() {
    let shards = Shards::cluster_with(Flavor::main(), 2, &["--cluster-require-full-coverage", "no"]);
    let admin = Administered::start(&shards);
    // Only this node minds the slot that it has dropped, so the other one keeps weft ready.
    let mut node = shards.servers()[0].client();
    node.must_ok("CONFIG SET cluster-require-full-coverage yes");
    node.must_ok("CLUSTER DELSLOTS 1");
    let mut client = admin.weft.client();
    let write = format!("SET {} 1", shards.key_on(0, "k"));
    eventually(PATIENCE, "the node refuses writes", || client.call(&write) != Reply::ok());
    // A weft that is scraped checks its shards every 30 s.
    eventually(3 * PATIENCE, "a scrape has the problem", || admin.has_problem("cluster_down"));
    client.must_err(&write, "UNAVAILABLE");
    assert!(admin.has_problem("cluster_down"));
}

#[test]
fn scrapes_show_a_problem_that_no_client_has_met() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::start(&shards);
    shards.servers()[1].client().must_ok("CONFIG SET min-replicas-to-write 1");
    eventually(3 * PATIENCE, "a scrape has the problem", || admin.has_problem("min_replicas"));
}

#[test]
fn a_shard_that_holds_writes_back_stays_a_problem_while_weft_replaces_its_connections() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::with(Weft::setup(&shards).set("upstream.reply_timeout_ms", 3500).set("transactions.lease_ms", 2000));
    let mut client = admin.weft.client();
    let write = format!("SET {} 1", shards.key_on(0, "k"));
    client.must_ok(&write);
    shards.servers()[0].client().must_ok("CLIENT PAUSE 600000 WRITE");
    let writer = std::thread::spawn(move || [(); 2].map(|()| client.must_err(&write, "UNKNOWN")));
    eventually(PATIENCE, "a scrape has the problem", || admin.has_problem("unhealthy"));
    while !writer.is_finished() {
        assert!(admin.has_problem("unhealthy"));
        think();
    }
    writer.join().unwrap();
    shards.servers()[0].client().must_ok("CLIENT UNPAUSE");
    eventually(PATIENCE, "it has ended", || !admin.has_problem("unhealthy"));
}

#[test]
fn a_problem_stays_while_its_shard_turns_the_check_away() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::start(&shards);
    let mut direct = shards.servers()[0].client();
    direct.must_ok("CONFIG SET min-replicas-to-write 1");
    admin.must_report(&["min_replicas"]);
    direct.must_ok("CONFIG SET maxclients 1");
    // Each run of the check reads the settings of the other shard.
    let runs = || shards.servers()[1].calls("config|get");
    let goal = runs() + 2;
    eventually(PATIENCE, "the check has run twice", || {
        assert!(entry(&admin.overview("")["problems"], "min_replicas").is_some());
        runs() >= goal
    });
}
