//! Turnstiles (protocol §9): a writer stops new shared locks on its keys, so that readers of other proxies cannot overtake it for ever.
//!
//! A key's turnstile is a lock on the name of its shared locks. A step that takes a shared lock waits while that is held exclusively
//! (`txn/protocol/lua/lib/locks.lua`), and nothing else looks at it. The writer [holds](crate::txn::hold) its turnstiles under a tid of
//! their own, so its step needs no change, and any proxy removes them after their lease.
//!
//! It holds the turnstiles of the keys that it reads too, shared. So no two writers stop each other.

use std::rc::Rc;
use std::time::Duration;

use futures::future::{FutureExt as _, OptionFuture, pending};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::Waits;
use crate::metrics::Counter;
use crate::resp::Proto;
use crate::txn::protocol::hold::{self, Answer};
use crate::txn::protocol::{Batch, KeyLock, Locked, Script, Terms, TxnId, internal_keys, unlock};
use crate::ways::Optimization;

/// The turnstiles of a waiter's keys at one participant. Dropping this lets them open.
#[derive(Default)]
pub(in crate::txn) struct Turnstile {
    lingers: bool,
    /// The oldest shared lock at the last look, and when the wait for readers began.
    readers: Option<(TxnId, Instant)>,
    /// How often the oldest one has changed.
    changes: u32,
    /// Ends the task that keeps them closed.
    closed: Option<oneshot::Sender<()>>,
}

impl Turnstile {
    /// For a plain write. The turnstiles stay closed behind it for as long as it has waited, so that more of its pipeline passes.
    ///
    /// A transaction has its queue in its group, and would only keep the keys idle.
    pub(super) fn of_plain_write() -> Self {
        Self { lingers: true, ..Self::default() }
    }

    /// Notes that `locked` blocks `batch`, and closes if readers keep coming. A single slow reader is no reason to stop the others.
    pub(in crate::txn) fn meet(&mut self, waits: &Waits, batch: &Batch, locked: Locked) {
        self.closed.take_if(|closed| closed.is_closed());
        if !locked.is_shared || self.closed.is_some() {
            return;
        }
        let (oldest, since) = self.readers.unwrap_or((locked.owner, Instant::now()));
        (self.readers, self.changes) = (Some((locked.owner, since)), self.changes + u32::from(oldest != locked.owner));
        if self.changes >= CHANGES_MAX {
            self.close(waits, batch);
        }
    }

    /// Begins to close the turnstiles of `batch`.
    pub(super) fn close(&mut self, waits: &Waits, batch: &Batch) {
        if !Optimization::Turnstiles.is_allowed() {
            return;
        }
        let ((closed, passed), since) = (oneshot::channel(), self.readers.filter(|_| self.lingers).map(|(_, since)| since));
        *self = Self { lingers: self.lingers, closed: Some(closed), ..Self::default() };
        waits.shards.spawn(keep_closed(Rc::new(waits.clone()), turnstiles(batch), passed, since));
    }
}

fn turnstiles(batch: &Batch) -> Batch {
    let turnstile = |lock: &KeyLock| KeyLock { key: internal_keys::shared_lock(&batch.participant, &lock.key), mode: lock.mode };
    Batch::new(batch.participant.clone(), batch.keys.iter().map(turnstile).collect(), Vec::new())
}

/// Holds the keys of `batch` until the writer has `passed`, and then for as long as it has waited `since` a time.
async fn keep_closed(waits: Rc<Waits>, batch: Batch, passed: oneshot::Receiver<()>, since: Option<Instant>) {
    // On a client's key, this tid's lock would block the writer itself.
    assert!(batch.keys.iter().all(|lock| internal_keys::is_internal(&lock.key)), "a turnstile locks only names of weft's own");
    let (shards, mut terms) = (&waits.shards, waits.shards.terms(Proto::Resp2));
    // A reader may get stuck meanwhile, or this proxy may die. Neither must stop the other readers for long.
    let longest = Duration::from_millis((terms.lease_ms / 4).into());
    // The lease outlasts that. Otherwise a waiting reader would come before the unlock, and report this proxy as dead.
    terms.lease_ms /= 2;
    tokio::select! {
        () = passed.then(|_| OptionFuture::from(since.map(|since| sleep(since.elapsed())))).map(drop) => {}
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
    for tries in 0.. {
        let Some(target) = waits.shards.target(&batch.participant, None) else { return };
        let Ok(reply) = target.eval(Proto::Resp2, Script::Hold, &hold::request(terms, batch, false)).await else { return };
        match hold::answer(&reply) {
            Ok(Answer::Held) => {
                waits.shards.counts.count(Counter::WayTurnstile);
                return pending().await;
            }
            Ok(Answer::Locked(locked)) => waits.wait_for_lock(batch, Some(locked), tries).await,
            _ => return,
        }
    }
}

/// One change may be chance, and closing costs the shard two scripts.
const CHANGES_MAX: u32 = 2;
