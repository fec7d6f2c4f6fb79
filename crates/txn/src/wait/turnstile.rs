//! Turnstiles (protocol §9): a writer stops new shared locks on its keys, so that readers of other proxies cannot overtake it for ever.
//!
//! A key's turnstile is a lock on the name of its shared locks. A step that takes a shared lock waits while that is held exclusively
//! (`protocol/lua/lib/locks.lua`), and nothing else looks at it. The writer [holds](crate::hold) its turnstiles under a tid of
//! their own, so its step needs no change, and any proxy removes them after their lease.
//!
//! It holds the turnstiles of the keys that it reads too, shared. So no two writers stop each other.

use std::time::Duration;

use futures::future::pending;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use weft_redis::resp::Proto;
use weft_shards::metrics::Counter;
use weft_shards::ways::Optimization;

use super::{Poll, Stake, Waits};
use crate::protocol::hold::{self, Answer};
use crate::protocol::{Batch, KeyLock, Script, Terms, internal_keys, unlock};

/// The turnstiles of a waiter's keys at one participant. Dropping this lets them open.
pub(super) struct Turnstile {
    /// Tells the task that keeps them closed after how long it opens them.
    open: Option<oneshot::Sender<Duration>>,
    /// When the writer began to wait for readers.
    since: Instant,
    lingers: bool,
}

impl Turnstile {
    /// Begins to close the turnstiles of `batch`, unless they are switched off.
    pub(super) fn close(waits: &Waits, batch: &Batch, since: Instant) -> Option<Self> {
        if !Optimization::Turnstiles.is_allowed() {
            return None;
        }
        let (open, passed) = oneshot::channel();
        waits.shards.spawn(keep_closed(waits.clone(), turnstiles(batch), passed));
        Some(Self { open: Some(open), since, lingers: false })
    }

    /// False once they have opened by themselves.
    pub(super) fn is_closed(&self) -> bool {
        self.open.as_ref().is_some_and(|open| !open.is_closed())
    }

    /// Keeps them closed behind a plain write for as long again as it has waited, so that more of its pipeline passes.
    ///
    /// A transaction has its queue in its group, and would only keep the keys idle.
    pub(super) fn lingering(mut self) -> Self {
        self.lingers = true;
        self
    }
}

impl Drop for Turnstile {
    fn drop(&mut self) {
        if self.lingers
            && let Some(open) = self.open.take()
        {
            // The task may have ended.
            let _ = open.send(self.since.elapsed());
        }
    }
}

fn turnstiles(batch: &Batch) -> Batch {
    let turnstile = |lock: &KeyLock| KeyLock { key: internal_keys::shared_lock(&batch.participant, &lock.key), mode: lock.mode };
    Batch::new(batch.participant.clone(), batch.keys.iter().map(turnstile).collect(), Vec::new())
}

/// Holds the keys of `batch` until the writer has `passed`, and then for the time that it names.
async fn keep_closed(waits: Waits, batch: Batch, passed: oneshot::Receiver<Duration>) {
    // On a client's key, this tid's lock would block the writer itself.
    assert!(batch.keys.iter().all(|lock| internal_keys::is_internal(&lock.key)), "a turnstile locks only names of weft's own");
    let shards = &waits.shards;
    let mut terms = shards.terms(Proto::Resp2);
    // A reader may get stuck meanwhile, or this proxy may die. Neither must stop the other readers for long.
    let longest = Duration::from_millis((terms.lease_ms / 4).into());
    // The lease outlasts that. Otherwise a waiting reader would come before the unlock, and report this proxy as dead.
    terms.lease_ms /= 2;
    let lingered = async {
        if let Ok(linger) = passed.await {
            sleep(linger).await;
        }
    };
    tokio::select! {
        () = lingered => {}
        () = sleep(longest) => {}
        () = take(&waits, &terms, &batch) => {}
    }
    if let Some(target) = shards.target(&batch.participant, None) {
        // A shard that does not answer keeps the locks until their lease is over.
        let _ = target.eval(Proto::Resp2, Script::Unlock, &unlock::request(terms.tid, &batch.participant, &batch.keys)).await;
    }
}

/// Takes the locks of `batch`. Returns only if the shard refuses them.
async fn take(waits: &Waits, terms: &Terms, batch: &Batch) {
    let mut wait = waits.begin(Stake::Borrowed, Poll::Retry, Instant::now() + waits.shards.config.lease);
    loop {
        let Some(target) = waits.shards.target(&batch.participant, None) else { return };
        let Ok(reply) = target.eval(Proto::Resp2, Script::Hold, &hold::request(terms, batch, false)).await else { return };
        match hold::answer(&reply) {
            Ok(Answer::Held) => {
                waits.shards.counts.count(Counter::WayTurnstile);
                return pending().await;
            }
            Ok(Answer::Locked(locked)) => {
                let Ok(()) = waits.until_retry(&mut wait, batch, Some(locked)).await else { return };
            }
            _ => return,
        }
    }
}
