//! EXEC over several participants where no lock is expected: they prepare at once, without [holding](crate::hold) the keys first.
//!
//! Prepare runs inside `MULTI … EXEC` on the watching connections, which consumes the watches. If the transaction fails although no watched
//! key has changed, each participant's watch is renewed before anything can change the keys:
//!
//! - A participant that has prepared keeps its locks until abort. The connection watches the keys again before abort is sent.
//! - A participant that refuses to prepare gives the transaction [shared locks](Renewal) on the watched keys in the same step.

use std::rc::Rc;

use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use weft_metrics::Counter;
use weft_redis::resp::Proto;

use crate::coordinator;
use crate::outcome::{ExecError, Executed};
use crate::protocol::part::Parts;
use crate::protocol::path::Redirect;
use crate::protocol::renewal::Renewal;
use crate::protocol::watch::{Conditional, Fate};
use crate::protocol::{Terms, TxnId};
use crate::step::{ParticipantDriver, Role};
use crate::wait::{Admission, Waits};
use crate::watch::Watch;
use crate::watch::connection::Watching;
use crate::watch::exec_start::ExecStart;
use crate::watch::prepare::{LentWatch, ReturnedWatch, SharedLocks};
use crate::watch::protection::Protection;

/// Makes one attempt at `parts`. `None`: it was aborted although no key has changed, and `watch` is as it was before.
pub(super) async fn exec(
    waits: &Rc<Waits>,
    parts: &Parts,
    watch: &mut Watch,
    proto: Proto,
    latches: Option<Admission>,
) -> Result<Option<Executed>, ExecError> {
    waits.shards.counts.count(Counter::ExecAtOnce);
    let exec_start = ExecStart::of(watch);
    let mut terms = waits.shards.terms_of(parts, proto);
    if parts.len() > 1 && watch.time_left().is_some() {
        terms.deadline = Some(waits.shards.deadline());
    }
    let (mut members, mut renewals) = (Vec::with_capacity(parts.len()), Vec::new());
    for (place, part) in parts {
        let batch = waits.shards.batch_of_part(*place, part, proto)?;
        let role = match watch.take_apart(*place) {
            Some(watching) => {
                let (lent, renewal) = LentWatch::new(watching);
                renewals.push(renewal);
                Role::Watched(Box::new(lent))
            }
            None => Role::Free,
        };
        members.push(ParticipantDriver::new(batch, role, parts.len(), waits.shards.abilities()));
    }
    assert!(watch.is_empty(), "a prepare vouches for each watching connection");
    let executed = coordinator::exec_once(waits, terms.clone(), parts, members, &mut { latches }).await;
    match executed {
        Ok(None) | Err(ExecError::Late) => {}
        // Every participant has prepared, so none shares anything.
        Ok(Some(Executed::Replies(_))) => return executed,
        Ok(Some(Executed::WatchBroken)) | Err(_) => {
            release_shared(waits, terms.tid, renewals);
            return executed;
        }
    }
    // Rare: boxed, so that not every EXEC reserves room for it.
    Box::pin(renew_all(waits, watch, &terms, renewals, &exec_start)).await
}

/// Returns the connections to `watch` when they watch their keys again; otherwise the result of EXEC.
async fn renew_all(
    waits: &Waits,
    watch: &mut Watch,
    terms: &Terms,
    renewals: Vec<oneshot::Receiver<ReturnedWatch>>,
    exec_start: &ExecStart,
) -> Result<Option<Executed>, ExecError> {
    // The wait for latches must not shorten this one, or a busy key would lose its watches.
    let deadline = Instant::now() + waits.shards.config.lock_wait_timeout;
    let renewed = renewals.into_iter().map(async |renewal| match timeout_at(deadline, renewal).await {
        Ok(Ok(ReturnedWatch::Watching(watching))) => Ok(Ok(watching)),
        Ok(Ok(ReturnedWatch::Locked(watching, locks))) => Ok(watch_again(waits, terms.tid, watching, *locks).await),
        Ok(Ok(ReturnedWatch::Ended(Conditional::Changed))) => Ok(Err(Fate::Changed)),
        Ok(Ok(ReturnedWatch::Ended(Conditional::Refused(error)))) if Redirect::parse(&error).is_none() => Err(ExecError::Refused(error)),
        _ => Ok(Err(Fate::Lost)),
    });
    let mut failed = Vec::new();
    for renewed in join_all(renewed).await {
        match renewed? {
            Ok(watching) => watch.connections.push(watching),
            Err(fate) => failed.push(fate),
        }
    }
    Ok(match () {
        () if failed.is_empty() => watch.has_expired().await.then_some(Executed::WatchBroken),
        () if failed.contains(&Fate::Changed) => Some(Executed::WatchBroken),
        () => Some(exec_start.lost(&waits.shards)?),
    })
}

/// Gives back what refusing participants share, although the watch is over: a key had changed at another participant, for example.
fn release_shared(waits: &Rc<Waits>, tid: TxnId, renewals: Vec<oneshot::Receiver<ReturnedWatch>>) {
    let shards = Rc::clone(&waits.shards);
    waits.shards.spawn(async move {
        // Each ends at the latest with the transaction's driver. No participant waits for another that does not answer.
        let released = renewals.into_iter().map(async |renewal| {
            if let Ok(ReturnedWatch::Locked(_, locks)) = renewal.await {
                Protection { shards: &shards, tid, batch: &locks.batch, since: locks.since }.release().await;
            }
        });
        join_all(released).await;
    });
}

/// Returns the connection when it watches the keys again, or else why it does not.
async fn watch_again(waits: &Waits, tid: TxnId, mut watching: Watching, locks: SharedLocks) -> Result<Watching, Fate> {
    let protection = Protection { shards: &waits.shards, tid, batch: &locks.batch, since: locks.since };
    let fate = protection.renew(Renewal::Shared(locks.owners), &mut watching).await;
    if fate == Fate::Unchanged { Ok(watching) } else { Err(fate) }
}
