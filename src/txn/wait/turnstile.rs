//! Turnstiles (protocol §9): a writer stops new shared locks on its keys, so that readers of other proxies cannot overtake it for ever.
//!
//! A key's turnstile is a lock on the name of its shared locks. A step that takes a shared lock waits while that is held exclusively
//! (`lua/lib/locks.lua`), and nothing else looks at it. The writer [holds](crate::txn::hold) its turnstiles under a tid of their own, so
//! its step needs no change, and any proxy removes them after their lease.
//!
//! It holds the turnstiles of the keys that it reads too, shared. So no two writers stop each other.

use std::rc::Rc;

use futures::future::pending;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Waits;
use crate::metrics::Counter;
use crate::resp::Proto;
use crate::txn::protocol::hold::{self, Answer};
use crate::txn::protocol::{Batch, KeyLock, Locked, Script, Terms, TxnId, internal_keys, unlock};

/// The turnstiles of a waiter's keys at one participant. They open when this is dropped.
#[derive(Default)]
pub(in crate::txn) struct Turnstile {
    /// The oldest shared lock at the last look.
    reader: Option<TxnId>,
    /// How often that has changed.
    changes: u32,
    /// Ends the task that keeps them closed.
    closed: Option<oneshot::Sender<()>>,
}

impl Turnstile {
    /// Notes that `locked` blocks `batch`, and closes if readers keep coming. A single slow reader is no reason to stop the others.
    pub(in crate::txn) fn meet(&mut self, waits: &Waits, batch: &Batch, locked: Locked) {
        if self.closed.as_ref().is_some_and(oneshot::Sender::is_closed) {
            *self = Self::default();
        }
        if !locked.is_shared || self.closed.is_some() {
            return;
        }
        self.changes += u32::from(self.reader.replace(locked.owner).is_some_and(|before| before != locked.owner));
        if self.changes >= CHANGES_MAX {
            let (closed, opened) = oneshot::channel();
            self.closed = Some(closed);
            waits.shards.spawn(keep_closed(Rc::new(waits.clone()), turnstiles(batch), opened));
        }
    }
}

fn turnstiles(batch: &Batch) -> Batch {
    let turnstile = |lock: &KeyLock| KeyLock { key: internal_keys::shared_lock(&batch.participant, &lock.key), mode: lock.mode };
    Batch::new(batch.participant.clone(), batch.keys.iter().map(turnstile).collect(), Vec::new())
}

/// Holds the keys of `batch` until they are `opened`. A reader may get stuck meanwhile, so that lasts a quarter of a lease at most.
async fn keep_closed(waits: Rc<Waits>, batch: Batch, opened: oneshot::Receiver<()>) {
    let (shards, terms) = (&waits.shards, waits.shards.terms(Proto::Resp2));
    tokio::select! {
        _ = opened => {}
        () = sleep(shards.config.lease / 4) => {}
        () = close(&waits, &terms, &batch) => {}
    }
    if let Some(target) = shards.target(&batch.participant, None) {
        // A shard that does not answer keeps the locks until their lease is over.
        let _ = target.eval(Proto::Resp2, Script::Unlock, &unlock::request(terms.tid, &batch.participant, &batch.keys)).await;
    }
}

/// Takes the locks of `batch`. Returns only if the shard refuses them.
async fn close(waits: &Waits, terms: &Terms, batch: &Batch) {
    for tries in 0.. {
        let Some(target) = waits.shards.target(&batch.participant, None) else { return };
        let Ok(reply) = target.eval(Proto::Resp2, Script::Hold, &hold::request(terms, batch, false)).await else { return };
        match hold::answer(&reply) {
            Ok(Answer::Held) => {
                waits.shards.counts.count(Counter::TurnstilesClosed);
                return pending().await;
            }
            Ok(Answer::Locked(locked)) => waits.wait_for_lock(batch, Some(locked), tries).await,
            _ => return,
        }
    }
}

/// One change may be chance, and closing costs the shard two scripts.
const CHANGES_MAX: u32 = 2;
