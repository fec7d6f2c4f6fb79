//! What the requests have cost the temporary shards, compared with the reference.
//!
//! The report compares the commands and the CPU time of all shards with the reference's, without the replay's own questions. weft has
//! little to batch in a replay, so the multiple is that of sidecars. weft's own CPU time is not included. Memory is each server's
//! `used_memory_dataset` at the end.

use anyhow::{Context as _, Result};
use serde::Serialize;
use weft_redis::resp::{Info, Request};

use super::link::Link;

#[derive(Debug, Serialize)]
pub(super) struct Measured {
    /// Of all shards, as multiples of the reference's. `None` if the replay was too short.
    pub(super) commands: Option<f64>,
    pub(super) cpu: Option<f64>,
    /// What the data takes at the end.
    pub(super) server_bytes: u64,
    pub(super) shard_bytes: Vec<u64>,
}

/// What the replay has asked the reference for its own purposes.
#[derive(Clone, Copy, Default)]
pub(super) struct Overhead {
    round_trips: u64,
    pub(super) commands: u64,
}

/// The counters of one server.
pub(super) struct Usage {
    commands: f64,
    cpu_seconds: f64,
    bytes: u64,
}

impl Overhead {
    /// Counts a round trip with so many `commands`.
    pub(super) fn add(&mut self, commands: usize) {
        self.round_trips += 1;
        self.commands += commands as u64;
    }

    /// Its CPU time, measured by repeating a part of it.
    async fn cpu_seconds(self, reference: &mut Link) -> Result<f64> {
        let repeats = self.round_trips.min(REPEATS_MAX);
        let before = Usage::of(reference).await?;
        for _ in 0..repeats {
            reference.ask((0..self.commands / self.round_trips).map(|_| (0, Request::new(&["PTTL", "weft-replay"])))).await?;
        }
        let spent = Usage::of(reference).await?.cpu_seconds - before.cpu_seconds;
        Ok(spent * self.round_trips as f64 / repeats.max(1) as f64)
    }
}

impl Usage {
    /// That of each of `servers`.
    pub(super) async fn of_all(servers: &mut [Link]) -> Result<Vec<Self>> {
        futures::future::try_join_all(servers.iter_mut().map(Self::of)).await
    }

    async fn of(server: &mut Link) -> Result<Self> {
        let text = server.info("default").await?.context("a temporary server does not answer")?;
        let number = |name| Info::new(&text).number(name).unwrap_or(0.0);
        let cpu_seconds = number("used_cpu_sys") + number("used_cpu_user");
        Ok(Self { commands: number("total_commands_processed"), cpu_seconds, bytes: number("used_memory_dataset") as u64 })
    }
}

impl Measured {
    /// Compares `servers` with their usage `before`. The first one is the reference.
    pub(super) async fn since(before: &[Usage], servers: &mut [Link], overhead: Overhead) -> Result<Self> {
        let after = Usage::of_all(servers).await?;
        let overhead_seconds = overhead.cpu_seconds(&mut servers[0]).await?;
        let multiple = |counter: fn(&Usage) -> f64, overhead: f64, least: f64| {
            let spent = Vec::from_iter(after.iter().zip(before).map(|(after, before)| counter(after) - counter(before)));
            let of_reference = spent[0] - overhead;
            (of_reference >= least).then(|| spent[1..].iter().sum::<f64>() / of_reference)
        };
        Ok(Self {
            commands: multiple(|usage| usage.commands, overhead.commands as f64, COMMANDS_MIN),
            cpu: multiple(|usage| usage.cpu_seconds, overhead_seconds, CPU_SECONDS_MIN),
            server_bytes: after[0].bytes,
            shard_bytes: after[1..].iter().map(|usage| usage.bytes).collect(),
        })
    }
}

const REPEATS_MAX: u64 = 2000;

/// With less, the figures would show what weft and idle servers do in the background.
const COMMANDS_MIN: f64 = 500.0;
const CPU_SECONDS_MIN: f64 = 0.02;
