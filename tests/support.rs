//! The test kit: servers, clusters and proxies that live as long as the value that owns them, and clients whose methods assert.
//!
//! Three rules hold here. Nothing hangs: every wait has a deadline, and a test that exceeds it says what it waited for. Nothing sleeps to
//! let something happen: [`eventually`] polls a condition. Nothing is shared: each test has its own processes, folders and ports.

#![allow(dead_code, unused_imports, reason = "a kit: not every tool is used by a test yet")]

mod admin;
mod admission;
mod certificates;
mod client;
mod clock;
pub(crate) mod compose;
mod fault_proxy;
mod flavor;
mod fleet;
mod lag;
mod lagging;
mod network;
mod operator;
mod ports;
mod process;
mod programs;
mod reply;
mod server;
mod shards;
pub(crate) mod slot_move;
mod spares;
mod state;
mod timed;
mod turns;
mod weft;

use std::time::{Duration, Instant};

pub(crate) use self::state::STATE;
pub(crate) use admin::{Administered, answer_at, metric_at};
pub(crate) use certificates::Authority;
pub(crate) use client::{Args, Client, encode, read_some};
pub(crate) use clock::Clock;
pub(crate) use fault_proxy::{Fault, FaultProxy, Way};
pub(crate) use flavor::Flavor;
pub(crate) use fleet::{Fleet, Stage, on_each, on_each_alone, on_each_isolation, on_one};
pub(crate) use lag::Lag;
pub(crate) use lagging::Lagging;
pub(crate) use network::{Cut, Cuts, Network};
pub(crate) use operator::Operator;
pub(crate) use ports::{Reservation, free_port, reserved_port};
pub(crate) use process::Process;
pub(crate) use programs::{in_tests, library, venv};
pub(crate) use reply::{Reply, decode};
pub(crate) use server::Server;
pub(crate) use shards::{Mode, Shards, bus_port};
pub(crate) use slot_move::Move;
pub(crate) use turns::Turns;
pub(crate) use weft::{Setup, Weft, binary, earlier, without_test_variables};

/// The time limit for operations that take milliseconds on an idle machine. Two cores run many tests at once.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Polls `condition` until it holds; fails with `what` when `deadline` passes first.
#[track_caller]
pub(crate) fn eventually(deadline: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    eventually_some(deadline, what, || condition().then_some(()));
}

/// Polls `attempt` until it gives a value; fails with `what` when `deadline` passes first.
#[track_caller]
pub(crate) fn eventually_some<T>(deadline: Duration, what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(start.elapsed() < deadline, "not within {deadline:?}: {what}");
        std::thread::sleep((start.elapsed() / 8).clamp(POLL_MIN, POLL_MAX));
    }
}

/// The pause between the turns of a client that works in the background. Without it, that client would take a core for as long as its
/// test waits. The pauses vary, so that clients do not fall into step.
pub(crate) fn think() {
    std::thread::sleep(Duration::from_micros(fastrand::u64(..20_000)));
}

/// A long wait polls less often, since most polls open a connection.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(50);
