//! Gathers [evidence](super::evidence) for the shards that miss a replica, as long as transactions need it.
//!
//! Each voter is asked again and again on a connection of its own, so that a silent one delays no other. A voter that forbids weft's
//! questions vouches for nothing. Without voters, only the ports of the replicas are tried.
//!
//! Asking takes about a second with Sentinel, and a tenth in a cluster. If a node refuses SUBSCRIBE, as Redis 8.8 does while its memory is
//! full, weft waits up to eight seconds for the nodes' own pings instead. Sentinels that forbid SENTINEL MASTER are no voters.
//!
//! Without voters, a replica's port must have answered weft before. Otherwise the refusal lasts until the replica catches up, a new one
//! replaces it, or it has been disconnected for five minutes beside one that is in sync. A single server refuses nothing.

mod peers;
mod sentinels;

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use redis::RedisResult;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;

use super::Server;
use super::evidence::{Findings, Roll, Testimony, Word};
use crate::topology::inquiry::{AskError, patience};
use crate::topology::published::Published;
use crate::transport::dial;

/// Holds an inquest for each primary that wants evidence, until the task is aborted.
pub(in crate::topology) async fn hold_inquests(published: Arc<Published>, upstream: UpstreamConfig) {
    let (mut tasks, mut open) = (JoinSet::new(), HashMap::<NodeAddr, AbortHandle>::new());
    loop {
        open.retain(|_, task| !task.is_finished());
        for primary in published.replication.wanting_evidence() {
            let (published, upstream) = (Arc::clone(&published), upstream.clone());
            let inquest = Inquest { primary: primary.clone(), published, upstream, begun: Instant::now(), findings: Mutex::default() };
            open.entry(primary).or_insert_with(|| tasks.spawn(inquest.hold()));
        }
        tokio::select! {
            () = published.replication.evidence_wanted.notified() => {}
            Some(_) = tasks.join_next() => {}
        }
    }
}

/// The questions about one primary.
struct Inquest {
    primary: NodeAddr,
    published: Arc<Published>,
    upstream: UpstreamConfig,
    begun: Instant,
    findings: Mutex<Findings>,
}

/// A voter, and the way to ask it.
trait Voter {
    type Line;

    async fn connect(&self) -> Result<Self::Line, AskError>;

    async fn testify(&self, line: &mut Self::Line) -> Result<Testimony, AskError>;
}

impl Inquest {
    /// Ends when no evidence is wanted any more, or the voters may be others.
    async fn hold(self) {
        let mut maps = self.published.map.subscribe();
        let map = Arc::clone(&maps.borrow_and_update());
        let ask = async {
            match self.with(|server| server.roll.clone()).flatten() {
                Some(Roll { sentinels: Some(config), .. }) => sentinels::ask(&self, &config).await,
                Some(_) => peers::ask(&self, &map).await,
                None => self.await_voters().await,
            }
        };
        tokio::select! {
            () = ask => {}
            () = self.try_ports() => {}
            () = self.judge() => {}
            _ = maps.changed() => {}
        }
    }

    async fn await_voters(&self) {
        while !self.has_voters() {
            sleep(PAUSE).await;
        }
    }

    fn has_voters(&self) -> bool {
        self.with(|server| server.roll.is_some()) == Some(true)
    }

    async fn judge(&self) {
        let mut first = None;
        while self.with(|server| server.wants_evidence()) == Some(true) {
            sleep(HASTE / 2).await;
            let (findings, now) = (self.findings(), Instant::now());
            // An objection must not lose to faster answers.
            let have_all_spoken = findings.seats.iter().all(|seat| seat.word.is_some());
            let are_seated = !findings.seats.is_empty() || !self.has_voters();
            if are_seated && (have_all_spoken || now > *first.get_or_insert(now) + PAUSE) {
                self.with(|server| server.weigh(&findings, now));
            }
        }
    }

    /// Keeps the word of `voter`, which has the place `seat` in the findings, up to date.
    async fn question<D: Voter>(&self, seat: usize, voter: D) {
        let (mut kept, limit) = (None, patience(&self.upstream));
        loop {
            let asked = Instant::now();
            let asking = async {
                let mut line = match kept.take() {
                    Some(line) => line,
                    None => voter.connect().await?,
                };
                voter.testify(&mut line).await.inspect(|_| kept = Some(line))
            };
            let word = match timeout(limit, asking).await {
                Ok(Ok(testimony)) => Word::Given(testimony),
                Ok(Err(AskError::Redis(error))) if error.is_io_error() && !error.is_timeout() => Word::Closed,
                _ => Word::Silent,
            };
            self.findings().seats[seat].note(word, asked, Instant::now());
            self.pause().await;
        }
    }

    /// Finds the absent replicas whose ports refuse connections. It sends nothing.
    async fn try_ports(&self) {
        loop {
            let (tried, away) = (Instant::now(), self.with(|server| server.replicas.last_addresses()).unwrap_or_default());
            let closed = join_all(away.into_iter().map(|address| async move {
                let is_closed = dial(&address, &self.upstream).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
                is_closed.then_some(address)
            }));
            let closed = closed.await.into_iter().flatten().collect();
            self.findings().closed = Some((tried, closed));
            self.pause().await;
        }
    }

    /// The time between two questions. It is short while transactions wait for the answer.
    async fn pause(&self) {
        let end = Instant::now() + PAUSE;
        loop {
            sleep(HASTE).await;
            let now = Instant::now();
            let is_outdated = self.findings().is_outdated();
            if now >= end || is_outdated || self.with(|server| server.has_evidence(now) || server.is_refused()) != Some(true) {
                return;
            }
        }
    }

    fn with<T>(&self, visit: impl FnOnce(&mut Server) -> T) -> Option<T> {
        self.published.replication.with(&self.primary, visit)
    }

    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `None` if the server lacks or forbids the command, or refuses it because its memory is full, as Redis 8.8 does with SUBSCRIBE.
fn allowed<T>(reply: RedisResult<T>) -> RedisResult<Option<T>> {
    match reply {
        Err(error) if matches!(error.code(), Some("NOPERM" | "OOM" | "ERR")) && !error.to_string().contains("max number of clients") => {
            Ok(None)
        }
        reply => reply.map(Some),
    }
}

const PAUSE: Duration = Duration::from_millis(500);
const HASTE: Duration = Duration::from_millis(50);

/// A voter that has waited so many milliseconds for the answer to a PING misses the primary.
const OVERDUE_MS: u64 = 500;
