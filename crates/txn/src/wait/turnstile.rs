//! Turnstiles (protocol §9): a waiting request stops new locks on its keys, so that other transactions cannot overtake it for ever.
//!
//! A step needs all of its keys at a participant to be free at one moment. That moment never comes if readers of one key overlap, or if
//! writers of different keys do.
//!
//! A key's turnstile is a lock on the name of its shared locks. The waiter [holds](crate::hold) the turnstiles of all its keys in one step,
//! in the modes that it wants for the keys, so no two waiters stop each other. They have a tid of their own. Thus the waiter's step needs no
//! change, and any proxy removes them after their lease. Only steps that take locks check them (`protocol/lua/lib/locks.lua`):
//!
//! - A new shared lock waits for an exclusive turnstile.
//! - A new exclusive lock waits for any turnstile of a waiter with several keys. Such a waiter also locks [`internal_keys::waiters`], so
//!   a step checks only that name while there is none.
//!
//! A waiter must pass its own turnstiles. So it exempts the writers of its proxy, which queue behind its latches anyway.

use std::time::Duration;

use futures::future::pending;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use weft_metrics::Counter;
use weft_redis::resp::Proto;
use weft_settings::affinity::Affinity;
use weft_settings::ways::Optimization;

use super::waiter::Rivals;
use super::{Poll, Stake, Waits};
use crate::protocol::hold::{self, Answer};
use crate::protocol::{Batch, KeyLock, LockMode, Script, Terms, internal_keys, unlock};

/// The turnstiles of a waiter's keys at one participant. Dropping this lets them open.
pub(super) struct Turnstile {
    /// Tells the task that keeps them closed after how long it opens them.
    open: Option<oneshot::Sender<Duration>>,
    /// When the request began to wait for its rivals.
    since: Instant,
    lingers: bool,
}

impl Turnstile {
    /// Begins to close the turnstiles of `batch` for a waiter with this `stake`. `None` if they are switched off, or would not stop these
    /// `rivals`.
    pub(super) fn close(waits: &Waits, batch: &Batch, rivals: Rivals, stake: Stake, since: Instant) -> Option<Self> {
        if !Optimization::Turnstiles.is_allowed() {
            return None;
        }
        let terms = waits.shards.terms(Proto::Resp2);
        let turnstile = |lock: &KeyLock| KeyLock { key: internal_keys::shared_lock(&batch.participant, &lock.key), mode: lock.mode };
        let mut locks: Vec<KeyLock> = batch.keys.iter().map(turnstile).collect();
        if has_several_keys(batch, waits.shards.upstreams.map().affinity()) {
            locks.push(KeyLock { key: internal_keys::waiters(&batch.participant), mode: LockMode::Shared });
            // A waiter without latches takes no exclusive lock, and has to stop the writers of its own proxy too.
            if stake != Stake::Nothing {
                locks.push(KeyLock { key: internal_keys::exemptions(&batch.participant, terms.tid.proxy), mode: LockMode::Shared });
            }
        } else if rivals == Rivals::Writers {
            // A single key is free between any two writers.
            return None;
        }
        let turnstiles = Batch::new(batch.participant.clone(), locks, Vec::new());
        let (open, passed) = oneshot::channel();
        waits.shards.spawn(keep_closed(waits.clone(), terms, turnstiles, passed));
        Some(Self { open: Some(open), since, lingers: false })
    }

    /// False once they have opened by themselves.
    pub(super) fn is_closed(&self) -> bool {
        self.open.as_ref().is_some_and(|open| !open.is_closed())
    }

    /// Keeps them closed behind a plain command for as long again as it has waited, so that more of its pipeline passes.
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

/// Whether `batch` locks more than one key and the group of that key.
fn has_several_keys(batch: &Batch, affinity: &Affinity) -> bool {
    let is_in = |member: &KeyLock, group: &KeyLock| affinity.group(&member.key) == Some(&group.key[..]);
    match &batch.keys[..] {
        [] | [_] => false,
        [first, second] => !is_in(first, second) && !is_in(second, first),
        _ => true,
    }
}

/// Holds the keys of `batch` until the waiter has `passed`, and then for the time that it names.
async fn keep_closed(waits: Waits, mut terms: Terms, batch: Batch, passed: oneshot::Receiver<Duration>) {
    // On a client's key, this tid's lock would block the waiter itself.
    assert!(batch.keys.iter().all(|lock| internal_keys::is_internal(&lock.key)), "a turnstile locks only names of weft's own");
    let shards = &waits.shards;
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
