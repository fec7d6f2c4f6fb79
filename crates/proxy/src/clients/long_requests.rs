//! The requests of this process that take long now, and the transactions that they have begun.
//!
//! Each worker replaces its part a few times a second, so a request that ends sooner never comes here. One with a transaction stays for a
//! while after its end: its locks may outlast it, and an operator reads the id in an error or in the slow log only later.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weft_settings::threshold::Threshold;
use weft_txn::TxnId;

use super::call::{Call, Caller};

/// A client's oldest unanswered request: a command, a transaction, or the head of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LongRequest {
    pub(crate) caller: Caller,
    pub(crate) db: u32,
    /// When it began and ended, in milliseconds since 1970.
    pub(crate) begun_ms: u64,
    pub(crate) ended_ms: Option<u64>,
    /// Its first commands.
    pub(crate) calls: Vec<Call>,
    /// The names of the shards that have their keys.
    pub(crate) shards: Vec<String>,
    /// Its worker, and the sequence numbers of its transactions there.
    pub(crate) worker: u32,
    pub(crate) sequences: Vec<u64>,
}

/// The long requests of all workers.
#[derive(Debug, Default)]
pub(crate) struct LongRequests(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    running: BTreeMap<u32, Vec<LongRequest>>,
    /// The newest first.
    ended: VecDeque<LongRequest>,
}

impl LongRequest {
    /// Whether it has begun `tid`, which is a transaction of its own proxy.
    pub(crate) fn owns(&self, tid: TxnId) -> bool {
        self.worker == tid.incarnation && self.sequences.contains(&tid.sequence)
    }

    /// Its first keys, without those whose names are not known exactly.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Bytes> {
        let names = self.calls.iter().flat_map(|call| &call.keys);
        names.filter(|name| name.is_exact).map(|name| Bytes::from(name.text.clone()))
    }

    /// How long it has taken, or has taken until now.
    pub(crate) fn duration(&self) -> Duration {
        Duration::from_millis(self.ended_ms.unwrap_or_else(unix_ms).saturating_sub(self.begun_ms))
    }

    /// Whether it may have kept other clients waiting for its locks.
    fn has_long_transaction(&self) -> bool {
        !self.sequences.is_empty() && self.duration() >= LONG_TRANSACTION.duration()
    }
}

impl LongRequests {
    /// Replaces the requests of `worker`.
    pub(crate) fn set(&self, worker: u32, requests: Vec<LongRequest>) {
        let now_ms = unix_ms();
        let mut table = self.lock();
        let goes_on = |old: &LongRequest| requests.iter().any(|new| new.caller.id == old.caller.id && new.begun_ms == old.begun_ms);
        // Older requests may have crowded it out for a while.
        table.ended.retain(|old| !goes_on(old));
        for old in table.running.remove(&worker).unwrap_or_default() {
            if !goes_on(&old) && old.has_long_transaction() {
                table.ended.push_front(LongRequest { ended_ms: Some(now_ms), ..old });
            }
        }
        table.ended.truncate(ENDED_MAX);
        table.ended.retain(|request| request.ended_ms >= Some(now_ms.saturating_sub(ENDED_AGE_MAX_MS)));
        if !requests.is_empty() {
            table.running.insert(worker, requests);
        }
    }

    /// Those that still run, the oldest first.
    pub(crate) fn running(&self) -> Vec<LongRequest> {
        let mut running = Vec::from_iter(self.lock().running.values().flatten().cloned());
        running.sort_by_key(|request| request.begun_ms);
        running
    }

    /// Those with long transactions: first the running ones, then those that have ended.
    pub(crate) fn lock_owners(&self) -> Vec<LongRequest> {
        let mut owners = self.running();
        owners.retain(LongRequest::has_long_transaction);
        owners.extend(self.lock().ended.iter().cloned());
        owners
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The time of day in milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// A shorter transaction is over before an operator can ask about it.
pub(crate) const LONG_TRANSACTION: Threshold = Threshold::from_millis(100);

const ENDED_MAX: usize = 16;
const ENDED_AGE_MAX_MS: u64 = 5 * 60 * 1000;
