//! dramatiq, unchanged, with Redis as its broker, through two proxies before independent shards.
//!
//! dramatiq does all its work with one script. This script declares one key, the name of its namespace, and builds all other names from it,
//! even a pattern for KEYS. The preset `dramatiq` keeps these keys on one shard.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::support::{Flavor, Process, Shards, Weft, eventually, in_tests, venv};

/// Workers are Python processes that start slowly, on a machine that runs many tests at once.
const PATIENCE: Duration = Duration::from_secs(180);

#[test]
fn every_job_runs_with_the_preset() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let proxies = [0, 1].map(|_| Weft::setup(&shards).set("affinity", "[dramatiq]").start());
    let folder = tempfile::tempdir().unwrap();
    let start = |act: &str, name: &str, weft: &Weft| {
        Process::start(name, drive(act, folder.path(), weft), folder.path().join(format!("{name}.log")))
    };
    start("send", "send", &proxies[0]).must_succeed(PATIENCE);
    let mut workers = [0, 1].map(|number: usize| start("work", &format!("worker-{number}"), &proxies[number]));
    start("check", "check", &proxies[1]).must_succeed(PATIENCE);
    for worker in &mut workers {
        // The other worker may have run all jobs before this one could handle the signal.
        eventually(PATIENCE, "the worker has started", || worker.log().contains("working"));
        worker.signal(Signal::TERM);
        worker.must_succeed(PATIENCE);
    }
    let home = shards.shard_of("dramatiq");
    assert!(shards.client_keys().iter().all(|(shard, _)| *shard == home));
}

fn drive(act: &str, folder: &Path, weft: &Weft) -> Command {
    let mut command = venv("python");
    command.arg(in_tests("libraries/dramatiq/drive.py")).arg(act).env("FOLDER", folder).env("URL", format!("redis://{}", weft.address()));
    command
}
