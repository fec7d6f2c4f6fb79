//! The load generator. This program runs itself as a child process, sends it one JSON document ([`Order`]) on stdin, and reads one
//! ([`Outcome`]) from its stdout.
//!
//! It is a process of its own, so that its CPU time does not mix with anything that is measured. It has one thread, so that it disturbs the
//! machine as little as redis-benchmark does. It samples the CPU time of the processes under test itself, at the start and the end of its
//! window.

mod connection;
mod generator;
pub(crate) mod random;
mod scan;
pub(crate) mod script;

use std::io::{Write, stdin, stdout};
use std::net::SocketAddr;
use std::process::{Command, ExitCode, Stdio};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::cpus::Side;
use crate::keyspace::Placement;
use crate::operation::Operation;

/// The argument that makes this program the generator.
pub(crate) const CHILD_ARGUMENT: &str = "generate-load";

/// The task of the generator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    /// The generator assigns connections to these addresses in turn.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) operation: Operation,
    /// Operations that take the place of `operation` at random, each with its part in percent.
    pub(crate) mixed: Vec<(usize, Operation)>,
    pub(crate) clients: usize,
    pub(crate) value_bytes: usize,
    /// The kernel chooses the generator's CPU.
    pub(crate) anywhere: bool,
    pub(crate) warmup_seconds: f64,
    pub(crate) seconds: f64,
    pub(crate) placement: Placement,
    /// The processes that count as "the proxy" for CPU time.
    pub(crate) proxy_processes: Vec<u32>,
    /// The processes that count as "the shards" for CPU time.
    pub(crate) shard_processes: Vec<u32>,
    /// The servers whose commands and connections are counted.
    pub(crate) counted_shards: Vec<SocketAddr>,
    /// Seeds the drawing of keys.
    pub(crate) seed: u64,
}

/// The result of one window. Times are in microseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) operations: u64,
    /// The same with those before and after the window.
    pub(crate) operations_in_all: u64,
    /// EXECs that answered nil; the generator then repeated the operation.
    pub(crate) retries: u64,
    pub(crate) seconds: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) max_us: f64,
    /// The same, including the operations still in flight when the window ended. A starved operation finishes only then.
    pub(crate) drained_max_us: f64,
    /// The operations of the slowest connection, relative to the mean: 1 is fair, 0 is starved.
    pub(crate) least_client_share: f64,
    /// CPU per operation; zero where there is no proxy.
    pub(crate) proxy_cpu_us: f64,
    pub(crate) shard_cpu_us: f64,
    pub(crate) generator_cpu_us: f64,
    /// Commands per operation at all counted shards.
    pub(crate) shard_commands: f64,
    /// The mean of their connections at the window's end.
    pub(crate) shard_connections: f64,
    /// The share of the machine's CPU time that the host gave to other guests.
    pub(crate) stolen_share: f64,
}

/// A sample, or the reason why there is none.
pub(crate) type Outcome = Result<Sample, String>;

/// Runs `order` until the host leaves a window undisturbed, `TRIES` times at most. Returns the least disturbed sample.
pub(crate) fn run(order: &Order) -> anyhow::Result<Outcome> {
    let mut best = once(order)?;
    for _ in 1..TRIES {
        let Ok(sample) = &best else { break };
        if sample.stolen_share <= STOLEN_SHARE_MAX {
            break;
        }
        let again = once(order)?;
        if again.as_ref().map_or(true, |again| again.stolen_share < sample.stolen_share) {
            best = again;
        }
    }
    Ok(best)
}

/// A shared machine mostly has seconds without disturbance, and then loses a fifth of its CPU time or more.
const STOLEN_SHARE_MAX: f64 = 0.02;
const TRIES: usize = 5;

/// Runs `order` in a child process.
pub(crate) fn once(order: &Order) -> anyhow::Result<Outcome> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(CHILD_ARGUMENT);
    let mut command = if order.anywhere { command } else { Side::Generator.bind(command) };
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("starting the load generator")?;
    let mut input = child.stdin.take().context("the load generator has no stdin")?;
    input.write_all(&serde_json::to_vec(order)?)?;
    drop(input);
    let output = child.wait_with_output()?;
    serde_json::from_slice(&output.stdout).context("the load generator said nothing that can be read")
}

/// The child's main: order in, outcome out.
pub(crate) fn child() -> anyhow::Result<ExitCode> {
    let order: Order = serde_json::from_reader(stdin().lock())?;
    let outcome: Outcome = generator::run(&order).map_err(|error| format!("{error:#}"));
    serde_json::to_writer(stdout().lock(), &outcome)?;
    Ok(ExitCode::SUCCESS)
}
