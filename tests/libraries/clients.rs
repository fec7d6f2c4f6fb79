//! Widely used client libraries, unchanged, each with the same list of [checks](CHECKS): connection and handshake, every type, MULTI and
//! WATCH over shards, pipelines, publish and subscribe, blocking commands, scripts.
//!
//! Each client has a program in `tests/libraries/clients`. Its arguments are the port of a weft and keys on three shards. It prints each check that
//! it has made, and ends with an error if a result is wrong. `redis-rs` is a module there, with a test for each check. `make test-all` installs
//! what the clients need. No client is skipped: a missing client or check is a failure.

mod cluster;
mod redis_rs;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use crate::support::{Process, Stage, in_tests, on_each, venv};

/// The checks that each client makes, in each version of the protocol that it speaks.
const CHECKS: [&str; 6] = ["handshake", "types", "transactions", "pubsub", "blocking", "scripts"];

/// The protocol versions of a client.
const RESP2: &[&str] = &["resp2"];
const BOTH: &[&str] = &["resp2", "resp3"];

#[test]
fn redis_py_finds_one_redis() {
    on_each(|stage| must_run(stage, BOTH, of(venv("python"), "libraries/clients/redis_py.py")));
}

#[test]
fn redis_py_with_asyncio_finds_one_redis() {
    on_each(|stage| must_run(stage, BOTH, of(venv("python"), "libraries/clients/redis_py_asyncio.py")));
}

#[test]
fn node_redis_finds_one_redis() {
    on_each(|stage| must_run(stage, BOTH, of(Command::new("node"), "libraries/clients/node/node_redis.js")));
}

#[test]
fn ioredis_finds_one_redis() {
    on_each(|stage| must_run(stage, RESP2, of(Command::new("node"), "libraries/clients/node/with_ioredis.js")));
}

#[test]
fn phpredis_finds_one_redis() {
    on_each(|stage| must_run(stage, RESP2, of(Command::new("php"), "libraries/clients/php_redis.php")));
}

#[test]
fn redis_rb_finds_one_redis() {
    on_each(|stage| must_run(stage, RESP2, of(Command::new("ruby"), "libraries/clients/ruby_redis.rb")));
}

#[test]
fn hiredis_finds_one_redis() {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("hiredis");
    let mut compiler = Command::new("cc");
    compiler.args(["-Wall", "-Wextra", "-Werror", "-o"]).arg(&program).arg(in_tests("libraries/clients/hiredis.c")).arg("-lhiredis");
    must_succeed(compiler);
    on_each(|stage| must_run(stage, RESP2, Command::new(&program)));
}

/// A program in the folder of the tests, run by `interpreter`.
fn of(mut interpreter: Command, path: &str) -> Command {
    interpreter.arg(in_tests(path));
    interpreter
}

/// Runs the program before weft, with keys on three shards. It must succeed and make each check in each of `protocols`.
#[track_caller]
fn must_run(stage: &Stage<'_>, protocols: &[&str], mut program: Command) {
    program.arg(stage.weft().address().port().to_string()).args(stage.keys());
    let said = must_succeed(program);
    // Some languages write `pub_sub`, others `pubSub`.
    let made: BTreeSet<String> = said.lines().map(|line| line.replace('_', "").to_lowercase()).collect();
    let all = protocols.iter().flat_map(|protocol| CHECKS.map(|check| format!("{check} {protocol}"))).collect();
    assert_eq!(made, all);
}

/// Runs the program, which must succeed, and returns its output.
#[track_caller]
fn must_succeed(command: Command) -> String {
    let (folder, name) = (tempfile::tempdir().unwrap(), format!("{command:?}; `make test-all` installs what it needs"));
    let mut process = Process::start(&name, command, folder.path().join("log"));
    process.must_succeed(Duration::from_secs(60));
    process.log()
}
