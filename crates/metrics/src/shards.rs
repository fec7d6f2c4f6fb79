//! Requests, round trips, failures and health by shard. Only the shards of the present map have an entry, so the labels are bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Latency, Metrics, WorkerMetrics, lock};

/// What the connections to one shard's primary have met.
#[derive(Debug, Default)]
pub struct ShardMetrics {
    /// The clients' commands that go to the shard, estimated from a sample.
    pub requests: u64,
    /// The round trips that were timed.
    pub latency: Latency,
    /// The count of each [`Failure`].
    pub failures: [u64; Failure::ALL.len()],
}

/// Why requests got no reply from a shard.
#[derive(Clone, Copy, Debug)]
pub enum Failure {
    /// A connection could not be made.
    Connect,
    /// A connection broke or timed out while a reply was due.
    Lost,
    /// No leased connection became free in time.
    Exhausted,
}

impl Failure {
    /// Each, with its label.
    pub const ALL: [(Self, &str); 3] = [(Self::Connect, "connect"), (Self::Lost, "lost"), (Self::Exhausted, "exhausted")];
}

/// The state of a shard, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Nothing is known against it.
    #[default]
    Healthy,
    /// It answers, but cannot commit: it refuses writes or holds them back, or its replicas confirm none.
    Unable,
    /// It refuses connections.
    Refused,
    /// It does not answer.
    Silent,
}

impl Health {
    /// All states.
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Unable, Self::Refused, Self::Silent];

    /// Its name in metrics and the console.
    pub fn label(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unable => "unable",
            Self::Refused => "refused",
            Self::Silent => "silent",
        }
    }
}

impl Metrics {
    /// Notes the states of the `shards` as `worker` finds them now.
    pub fn set_health<'a>(&self, worker: usize, shards: impl Iterator<Item = (&'a str, Health)>) {
        let found = Vec::from_iter(shards.filter(|(_, health)| *health != Health::Healthy));
        let mut unhealthy = lock(&self.unhealthy);
        unhealthy.retain(|(other, ..)| *other != worker);
        unhealthy.extend(found.into_iter().map(|(name, health)| (worker, name.to_owned(), health)));
    }

    /// The names of the shards that some worker finds unhealthy.
    pub fn unhealthy_shards(&self) -> Vec<String> {
        lock(&self.unhealthy).iter().map(|(_, name, _)| name.clone()).collect()
    }

    /// The worst state that a worker finds `shard` in.
    pub fn health(&self, shard: &str) -> Health {
        lock(&self.unhealthy).iter().filter(|(_, name, _)| name == shard).map(|(.., health)| *health).max().unwrap_or_default()
    }

    /// The sums over all workers, by the names of the shards.
    pub fn shards(&self) -> BTreeMap<String, ShardMetrics> {
        let mut sums: BTreeMap<String, ShardMetrics> = BTreeMap::new();
        for worker in lock(&self.workers).iter() {
            for (name, shard) in lock(&worker.shards).iter() {
                let sum = sums.entry(name.clone()).or_default();
                sum.requests += shard.requests;
                sum.latency.merge(&shard.latency);
                sum.failures.iter_mut().zip(shard.failures).for_each(|(sum, more)| *sum += more);
            }
        }
        sums
    }
}

impl WorkerMetrics {
    /// Counts for the shards with these `names` from now on, and forgets the others.
    pub fn set_shards<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let mut shards = lock(&self.shards);
        *shards = names.map(|name| (name.to_owned(), shards.remove(name).unwrap_or_default())).collect();
    }

    /// Counts so many requests for `shard`.
    pub fn add_shard_requests(&self, shard: &str, count: u64) {
        if let Some(shard) = lock(&self.shards).get_mut(shard) {
            shard.requests += count;
        }
    }

    /// Notes how long a round trip to `shard` took.
    pub fn time_shard(&self, shard: &str, took: Duration) {
        if let Some(shard) = lock(&self.shards).get_mut(shard) {
            shard.latency.add(took, 1);
        }
    }

    /// Counts a `failure` at `shard`.
    pub fn count_failure(&self, shard: &str, failure: Failure) {
        if let Some(shard) = lock(&self.shards).get_mut(shard) {
            shard.failures[failure as usize] += 1;
        }
    }
}
