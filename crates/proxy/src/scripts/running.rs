//! The users' scripts that are running now, and what their shards last said about them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_redis::resp::Request;
use weft_routing::slot_map::ShardId;
use weft_settings::threshold::Threshold;

/// The users' scripts that are running, of all workers.
#[derive(Debug, Default)]
pub(crate) struct Running {
    count: AtomicUsize,
    calls: Mutex<Vec<Call>>,
}

/// The call of a function, or the calls of scripts that began together at one shard. So the list stays short with many calls in flight.
#[derive(Clone, Debug)]
struct Call {
    /// How many calls it stands for.
    count: usize,
    shard: ShardId,
    names_keys: bool,
    /// The request, if it calls a function. weft runs that as a script, so the shard takes it for one.
    function: Option<Request>,
    /// When the first of them was sent.
    since: Instant,
    /// The same, or when another script has ended at its shard. Until then it may only have waited.
    unheard_since: Instant,
    /// The shard's last answer, if that was `BUSY`.
    busy: Option<Bytes>,
}

/// Commands simply wait for a shorter script, as for any other command.
pub(crate) const LONG: Threshold = Threshold::from_millis(20);

/// Calls that begin within this time count as one.
const TOGETHER: Duration = Duration::from_millis(2);

impl Running {
    /// Notes that a script, or a function as a script, runs on `shard` until the returned guard is dropped.
    pub(crate) fn begin(self: &Arc<Self>, shard: ShardId, names_keys: bool, function: Option<&Request>) -> Guard {
        let since = Instant::now();
        let mut calls = self.lock();
        let is_alike = |call: &Call| call.shard == shard && call.names_keys == names_keys && call.function.is_none() && function.is_none();
        let index = calls.iter().rposition(is_alike).filter(|index| since - calls[*index].since < TOGETHER).unwrap_or(calls.len());
        if index == calls.len() {
            calls.push(Call { count: 0, shard, names_keys, function: function.cloned(), since, unheard_since: since, busy: None });
            self.count.store(calls.len(), Ordering::Relaxed);
        }
        calls[index].count += 1;
        Guard { running: Arc::clone(self), shard, since: calls[index].since }
    }

    /// Notes that `shard` has run a script to its end just `now`, so none keeps it busy.
    pub(crate) fn note_progress(&self, shard: ShardId, now: Instant) {
        for call in self.lock().iter_mut().filter(|call| call.shard == shard) {
            call.unheard_since = now;
        }
    }

    /// Whether any script runs.
    pub(crate) fn is_any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Whether any script has been running for long.
    #[inline]
    pub(crate) fn is_long(&self) -> bool {
        self.is_any() && self.is_any_long(Instant::now(), |_| true)
    }

    /// Whether a script had been running for long on `shard` `by` that time.
    pub(crate) fn is_long_at(&self, shard: ShardId, by: Instant) -> bool {
        self.is_any() && self.is_any_long(by, |call| call.shard == shard)
    }

    fn is_any_long(&self, by: Instant, counts: impl Fn(&Call) -> bool) -> bool {
        let before = by.checked_sub(LONG.duration());
        self.lock().iter().any(|call| Some(call.unheard_since) < before && counts(call))
    }

    /// Whether a function runs on `shard` as a script.
    pub(crate) fn has_function(&self, shard: ShardId) -> bool {
        self.lock().iter().any(|call| call.function.is_some() && call.shard == shard)
    }

    /// The call of a function that has been running as a script for long, and its start.
    pub(crate) fn long_function(&self) -> Option<(Request, Instant)> {
        let calls = self.lock();
        let long = calls.iter().filter(|call| call.function.is_some() && call.since.elapsed() > LONG.duration());
        long.min_by_key(|call| call.since).and_then(|call| Some((call.function.clone()?, call.since)))
    }

    /// The shards with scripts that have been running for long and concern `shards`.
    pub(crate) fn concerning(&self, shards: &[ShardId]) -> Vec<ShardId> {
        let concerns = |call: &Call| (!call.names_keys || shards.contains(&call.shard)) && call.since.elapsed() > LONG.duration();
        let mut found: Vec<ShardId> = self.lock().iter().filter(|call| concerns(call)).map(|call| call.shard).collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Notes the last answer of `shard`: its `BUSY` error, or `None`.
    pub(crate) fn note(&self, shard: ShardId, busy: Option<&Bytes>) {
        self.lock().iter_mut().filter(|call| call.shard == shard).for_each(|call| call.busy = busy.cloned());
    }

    /// The `BUSY` error of a shard whose last answer it was.
    pub(crate) fn last_heard(&self) -> Option<Bytes> {
        self.lock().iter().find_map(|call| call.busy.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Call>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running script.
pub(crate) struct Guard {
    running: Arc<Running>,
    shard: ShardId,
    since: Instant,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut calls = self.running.lock();
        let Some(index) = calls.iter().position(|call| call.shard == self.shard && call.since == self.since) else { return };
        calls[index].count -= 1;
        if calls[index].count == 0 {
            calls.remove(index);
            self.running.count.store(calls.len(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_stays_busy_until_it_says_otherwise_or_the_script_ends() {
        let (running, shard, busy) = (Arc::<Running>::default(), ShardId::new(1), Bytes::from_static(b"-BUSY x\r\n"));
        let script = running.begin(shard, false, None);
        running.note(ShardId::new(2), Some(&busy));
        assert_eq!(running.last_heard(), None);
        running.note(shard, Some(&busy));
        assert_eq!(running.last_heard(), Some(busy.clone()));
        running.note(shard, None);
        assert_eq!(running.last_heard(), None);
        running.note(shard, Some(&busy));
        drop(script);
        let _next = running.begin(shard, false, None);
        assert_eq!(running.last_heard(), None);
    }
}
