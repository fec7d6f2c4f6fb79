//! Keeps count of the transactions in doubt, for the gauges that wake an operator.
//!
//! A transaction is *in doubt* while it is prepared at a participant and its lease there is over. It holds locks that its coordinator should
//! have released. That is a state of the shards, so every proxy finds the same, whichever has begun the transaction and whichever ends it.
//! A transaction stays in doubt until each such participant has answered that it is no longer prepared. Silence ends no doubt.
//!
//! The lock sets name the prepared transactions, so a look takes one script at each shard. That visits thousands of lock sets in a cluster.
//! So proxies [take turns](super::turn) at it, and the others read what the last one has found.
//!
//! | when | looks |
//! |---|---|
//! | a transaction is in doubt, a shard is silent, or this proxy has met trouble | every second |
//! | otherwise | once in `sweep.interval_ms` |
//!
//! The look of each interval also resolves what is older than `sweep.prepared_age_ms`. So that does not wait for the proxy whose
//! turn it is to sweep.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep};
use weft_metrics::{Counter, Doubts, Metrics, Snapshot};
use weft_routing::slot_map::ShardId;
use weft_settings::config::SweepConfig;

use super::Sweeper;
use super::turn::{Chore, Turn};
use crate::protocol::{Participant, State, TxnId, part};
use crate::shards::ground::Standing;

impl Sweeper {
    /// Tells `metrics` which transactions are in doubt, for ever.
    pub async fn count_doubts(&self, config: &SweepConfig, metrics: &Metrics) {
        // Random, so that proxies do not look in step.
        let next_round = || Instant::now() + config.interval.mul_f64(0.5 + fastrand::f64());
        let (mut doubts, mut round, mut pause) = (BTreeSet::new(), next_round(), PAUSE_MIN);
        let mut seen = troubles(&metrics.snapshot());
        loop {
            sleep(pause).await;
            let (snapshot, begun) = (metrics.snapshot(), Instant::now());
            let has_met_trouble = std::mem::replace(&mut seen, troubles(&snapshot)) != seen || snapshot.resolving() > 0;
            let is_shard_silent = self.shards.upstreams.map().ids().any(|shard| self.inspector.is_silent(shard));
            let is_calm = doubts.is_empty() && !has_met_trouble && !is_shard_silent;
            if begun < round && is_calm {
                pause = PAUSE_MIN;
                continue;
            }
            // What is due to be resolved was prepared long before so recent a look.
            let recent = if is_calm { config.interval.min(config.prepared_age) / 4 } else { PAUSE_MIN };
            doubts = self.in_doubt(doubts, recent).await;
            metrics.set_doubts(summary(&doubts));
            pause = (begun.elapsed() * LOOK_SHARE).clamp(PAUSE_MIN, PAUSE_MAX);
            if begun >= round {
                round = next_round();
                // While a shard is silent, most resolutions would only wait for it.
                let old = doubts.iter().filter(|(_, tid)| !is_shard_silent && self.shards.is_older(*tid, config.prepared_age));
                old.take(RESOLVED_AT_ONCE).for_each(|(at, tid)| drop(self.resolver.begin(*tid, at, Vec::new())));
            }
        }
    }

    /// The transactions that are in doubt now, with their participants. Those that were `known` before need no second proof.
    async fn in_doubt(&self, known: BTreeSet<Standing>, recent: Duration) -> BTreeSet<Standing> {
        let answering = self.shards.upstreams.map().ids().filter(|shard| !self.inspector.is_silent(*shard));
        let found = BTreeSet::from_iter(join_all(answering.map(|shard| self.look(shard, recent))).await.into_iter().flatten().flatten());
        let checks = found.symmetric_difference(&known).map(async |standing| {
            let is_in_doubt = self.is_in_doubt(standing.1, &standing.0).await.unwrap_or_else(|| known.contains(standing));
            is_in_doubt.then(|| standing.clone())
        });
        let proven = stream::iter(checks).buffer_unordered(INSPECTED_AT_ONCE).filter_map(std::future::ready);
        proven.chain(stream::iter(&found & &known)).collect().await
    }

    /// The transactions that have been prepared at `shard` for a while, by a look of any proxy that is so `recent`.
    async fn look(&self, shard: ShardId, recent: Duration) -> Option<Vec<Standing>> {
        let turn = self.turn(shard, Chore::Look, recent).await?;
        if let Turn::Other(note) = &turn {
            let standing = |(tid, at): (&str, &str)| Some((at.parse().ok()?, tid.parse().ok()?));
            return Some(std::str::from_utf8(note).ok()?.lines().filter_map(|line| standing(line.split_once(' ')?)).collect());
        }
        let mut found = self.inspector.prepared(shard).await?;
        // Younger transactions are many, and end by themselves.
        found.retain(|(_, tid)| self.shards.is_older(*tid, PAUSE_MIN));
        if let Turn::Own(claim, _) = &turn {
            let note = String::from_iter(found.iter().map(|(at, tid)| format!("{tid} {at}\n")));
            self.inspector.unless_silent(shard, async { Some(self.keep_turn(claim, &note).await) }).await;
        }
        Some(found)
    }

    /// Whether `tid` is prepared at `at`, with a lease that is over; `None` if `at` does not tell.
    async fn is_in_doubt(&self, tid: TxnId, at: &Participant) -> Option<bool> {
        let Some(place) = part::place(&self.shards.upstreams.map(), at) else {
            return self.shards.is_removed(at).then_some(false);
        };
        if self.inspector.is_silent(place.shard) {
            return None;
        }
        let record = self.inspector.unless_silent(place.shard, self.inspector.inspect(tid, at)).await?;
        let is_late = record.staged.is_some_and(|staged| u64::try_from(record.age_ms).is_ok_and(|age_ms| age_ms >= staged.lease_ms));
        Some(record.state == State::Prepared && is_late)
    }
}

/// A number that grows whenever this proxy meets a transaction that does not end.
fn troubles(snapshot: &Snapshot) -> u64 {
    [Counter::TwoPhasePending, Counter::TwoPhaseUnknown, Counter::LockTimeouts].iter().map(|counter| snapshot[*counter]).sum()
}

fn summary(doubts: &BTreeSet<Standing>) -> Doubts {
    let tids: BTreeSet<TxnId> = doubts.iter().map(|(_, tid)| *tid).collect();
    let first_ms = tids.iter().map(|tid| tid.start_ms).min();
    Doubts { count: tids.len() as u64, since: first_ms.and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms))) }
}

/// The bounds of the time between two looks.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Within these bounds, one part in so many of the time is spent on looking.
const LOOK_SHARE: u32 = 10;

const INSPECTED_AT_ONCE: usize = 16;

/// Each is a task. The next round takes the others.
const RESOLVED_AT_ONCE: usize = 1024;
