//! Widely used clients, unchanged: redis-py, with programs in `tests/libraries/python` in the style of its own tests, and `redis-cli`.
//!
//! Each program runs in the interpreter that `tests/setup.sh` installs, and gets the port of a weft as its argument. It ends with an error
//! if a result is wrong.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{Process, Stage, Weft, in_tests, on_each, on_each_alone, venv};

/// Runs the program `name` of `tests/libraries/python` before every kind of weft, with keys on three shards. It must succeed.
#[track_caller]
fn must_run(name: &str) {
    on_each(|stage| must_run_on(stage, name, &[]));
}

/// The same before the weft of `stage`. After the keys, the program gets the ports of `others`.
#[track_caller]
fn must_run_on(stage: &Stage<'_>, name: &str, others: &[&Weft]) {
    let folder = tempfile::tempdir().unwrap();
    let mut command = venv("python");
    let port = |weft: &Weft| weft.address().port().to_string();
    command
        .arg(in_tests("libraries/python").join(name))
        .arg(port(stage.weft()))
        .args(stage.keys())
        .args(others.iter().map(|weft| port(weft)));
    Process::start(name, command, folder.path().join("log")).must_succeed(Duration::from_secs(60));
}

#[test]
fn redis_py_pipelines_are_transactions_over_shards() {
    must_run("pipelines.py");
}

#[test]
fn redis_py_watch_loops_of_two_threads_lose_no_update() {
    must_run("watch_loops.py");
}

#[test]
fn redis_py_asyncio_shares_a_pool_of_connections() {
    must_run("with_asyncio.py");
}

#[test]
fn redis_py_locks_exclude_each_other() {
    must_run("locks.py");
}

#[test]
fn redis_py_keeps_no_value_that_another_proxy_has_changed() {
    on_each(|stage| must_run_on(stage, "caching.py", &[&Weft::start(stage.shards())]));
}

#[test]
fn redis_py_reads_the_slow_log() {
    on_each_alone(|stage| must_run_on(stage, "slow_log.py", &[]));
}

#[test]
fn redis_cli_reads_commands_from_a_pipe() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let script = format!("MSET {x} 1 {y} 2\nMULTI\nINCR {x}\nINCR {y}\nLPUSH {x} a\nEXEC\nMGET {x} {y} {z}\nNOSUCH\nPING\n");
        let said = redis_cli(stage, &[], script.as_bytes());
        let wrong = "WRONGTYPE Operation against a key holding the wrong kind of value";
        let expected = format!(
            "OK\nOK\nQUEUED\nQUEUED\nQUEUED\n2\n3\n{wrong}\n\n2\n3\n\nERR unknown command 'NOSUCH', with args beginning with: \n\nPONG\n"
        );
        assert_eq!(said, expected);
    });
}

#[test]
fn redis_cli_loads_a_mass_of_commands_with_pipe() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let commands: String = (0..3_000).map(|n| format!("INCR {}\r\n", [&x, &y, &z][n % 3])).collect();
        let said = redis_cli(stage, &["--pipe"], commands.as_bytes());
        assert!(said.contains("errors: 0, replies: 3000"), "{said}");
        stage.client().must_bulk(&format!("GET {z}"), "1000");
    });
}

#[track_caller]
fn redis_cli(stage: &Stage<'_>, options: &[&str], input: &[u8]) -> String {
    let port = stage.weft().address().port().to_string();
    let mut command = Command::new("timeout");
    command.args(["60", "redis-cli", "-p", &port]).args(options).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{}: {said}{}", output.status, String::from_utf8_lossy(&output.stderr));
    said
}
