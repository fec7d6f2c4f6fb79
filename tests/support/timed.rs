//! Keeps a busy machine from changing the way that weft takes.
//!
//! weft takes a server for slow after tens of milliseconds (`crates/settings/src/threshold.rs`), and any process may wait that long for a core. So the
//! wefts of a test get patient thresholds. The *timed* tests are about the thresholds, and keep the usual ones. `tests/timed.txt` lists
//! them, and `tests/run.sh` runs them when all others have ended.
//!
//! For the same reason, the wefts of a test get long time-outs and a long lease.

use std::process::Command;
use std::thread;

/// What a weft of the calling test needs in its environment.
pub(super) fn environment() -> Vec<(String, String)> {
    if is_timed() { Vec::new() } else { vec![(VARIABLE.to_owned(), THRESHOLD_MIN_MS.to_string())] }
}

/// The settings that replace the short ones of weft's default times, in milliseconds. `is_set` tells which keys the test has set itself.
pub(super) fn long_times(is_set: impl Fn(&str) -> bool) -> Vec<(&'static str, u32)> {
    let mut times = vec![("upstream.connect_timeout_ms", 4_000), ("transactions.wait_lag_ms", 2_500)];
    // A request waits for a lock until well after its lease, so that it can finish what a dead weft has left.
    times.extend([("transactions.lease_ms", 5_000), ("transactions.lock_wait_timeout_ms", 10_000)]);
    // In a slow test, the sweeper would delete the locks that the test has set by hand, because they have no record.
    times.push(("sweep.interval_ms", 3_600_000));
    // weft demands that this one is shorter than the time-out of a reply.
    if !is_set("upstream.reply_timeout_ms") {
        times.push(("transactions.wait_timeout_ms", 4_000));
    }
    times.retain(|(key, _)| !is_set(key));
    times
}

/// Whether the calling test is timed. The harness names a thread after its test, and selects tests by a part of the name, as this does.
pub(super) fn is_timed() -> bool {
    let thread = thread::current();
    let test = thread.name().unwrap_or_default();
    listed().any(|part| test.contains(part))
}

fn listed() -> impl Iterator<Item = &'static str> {
    include_str!("../timed.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

pub(super) const VARIABLE: &str = "WEFT_THRESHOLD_MIN_MS";

/// Longer than a busy machine stalls a process, and shorter than weft's time-outs.
const THRESHOLD_MIN_MS: u32 = 2_000;

#[cfg(feature = "all-tests")]
#[test]
fn each_line_of_the_list_names_a_test() {
    let output = Command::new(std::env::current_exe().unwrap()).arg("--list").output().unwrap();
    let tests = String::from_utf8(output.stdout).unwrap();
    let stale = Vec::from_iter(listed().filter(|part| !tests.contains(part)));
    assert!(stale.is_empty(), "tests/timed.txt names no test by {stale:?}");
}
