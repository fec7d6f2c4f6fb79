//! EXEC where one participant has all watched keys and all queued commands: usually one step.
//!
//! The commands run as a guarded script inside `MULTI … EXEC` on the watching connection. If another transaction's lock blocks them, EXEC
//! has consumed the watch. So the transaction takes [shared locks](Renewal) on the watched keys until the connection watches them
//! again. Then it waits without locks until the other transaction's lock is gone. If the server lacks the script, the watch is renewed
//! likewise, and the next call carries the text.

use bytes::Bytes;
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::resp::{Proto, Request};
use weft_routing::route::Place;

use crate::one_phase::refused;
use crate::outcome::{ExecError, Executed};
use crate::protocol::guarded::{self, Answer};
use crate::protocol::part::Parts;
use crate::protocol::protect::After;
use crate::protocol::renewal::Renewal;
use crate::protocol::watch::{Conditional, Fate, Safeguard};
use crate::protocol::{Batch, Command, Refusal, Refused};
use crate::shards::target::Attempt;
use crate::single;
use crate::wait::{Poll, Stake, Waits};
use crate::watch::Watch;
use crate::watch::connection::Watching;
use crate::watch::exec_start::ExecStart;
use crate::watch::protection::Protection;

/// Carries out EXEC as one step at the only participant of `parts`.
pub(super) async fn exec(waits: &Waits, parts: &Parts, mut watch: Watch, proto: Proto) -> Result<Executed, ExecError> {
    let shards = &waits.shards;
    shards.counts.count(Counter::ExecAtOne);
    let exec_start = ExecStart::of(&watch);
    let only = parts.first_key_value().and_then(|(place, part)| Some((place, part, watch.take_apart(*place)?)));
    let Some((place, part, watching)) = only else { unreachable!("the only participant has the watched keys") };
    let batch = shards.batch_of_part(*place, part, proto)?;
    let node = part.commands.iter().any(|(_, command)| command.writes()).then(|| shards.upstreams.primary(place.shard)).flatten();
    if node.is_some() {
        shards.refuse_unconfirmable(std::iter::once(place)).await?;
    }
    let executed = watching.exec(waits, &batch, proto, &exec_start, &watch.expiring).await;
    single::counted(waits, single::confirmed(waits, executed, node, &batch.participant).await)
}

impl Watching {
    /// Carries out `batch`, which has every watched key, if none of them has changed.
    async fn exec(
        mut self,
        waits: &Waits,
        batch: &Batch,
        proto: Proto,
        exec_start: &ExecStart,
        expiring: &[(Place, Bytes)],
    ) -> Result<Executed, ExecError> {
        assert!(self.is_apart() && !batch.is_native(), "one script at one participant vouches for all watched keys");
        let deadline = Instant::now() + waits.shards.config.lock_wait_timeout;
        if std::mem::replace(&mut self.proto, proto) != proto {
            // The client has changed its protocol version since WATCH. Poisoned, the connection goes to no other client. If this call
            // fails, so does the next one.
            self.leased.poison();
            let _ = Box::pin(self.leased.call(&[Request::new(&["HELLO", if proto == Proto::Resp3 { "3" } else { "2" }])])).await;
        }
        // A server that forbids digests has no transactions over shards, but this one can run.
        let mut by_text = waits.shards.refuse_unfit(self.keys.iter().map(|(place, _)| place), || false).is_err();
        // Each refusal leaves shared locks for some round trips. If clients sent their commands again whatever the state of the locks,
        // they would refuse each other long after the first lock was gone.
        let mut wait = waits.begin(Stake::Nothing, Poll::Probe, deadline);
        loop {
            let terms = waits.shards.terms(proto);
            let safeguard = Safeguard::new(&terms, &batch.participant, After::Guarded, waits.shards.upstreams.map().affinity(), &self.keys);
            let (reply, owners) = match self.run_if_unchanged(&guarded::watching(batch, proto, by_text), Some(&safeguard)).await {
                Conditional::Ran(reply) | Conditional::Refused(reply) => return result(waits, batch, reply),
                Conditional::Protected(reply, owners) => (reply, owners),
                Conditional::Changed => return Ok(Executed::WatchBroken),
                Conditional::Lost => return Ok(waits.shards.watch_lost()),
                Conditional::Unknown | Conditional::Unwatched => return Err(ExecError::OutcomeUnknown),
            };
            // Locks are rare: boxed, so that not every EXEC reserves room for them.
            let protection = Protection { shards: &waits.shards, tid: terms.tid, batch, since: Instant::now() };
            let locked = match guarded::watching_answer(&reply, &batch.commands) {
                Ok(Answer::Locked(locked)) => Some(locked),
                Err(Refusal { kind: Refused::NoScript, .. }) if !by_text => None,
                _ => {
                    Box::pin(protection.release()).await;
                    return result(waits, batch, reply);
                }
            };
            match Box::pin(protection.renew(Renewal::Shared(owners), &mut self)).await {
                Fate::Unchanged if !Box::pin(self.has_expired(expiring)).await => {}
                Fate::Unchanged | Fate::Changed => return Ok(Executed::WatchBroken),
                Fate::Lost => return exec_start.lost(&waits.shards),
            }
            let Some(locked) = locked else {
                by_text = true;
                continue;
            };
            waits.until_retry(&mut wait, batch, Some(locked)).await.map_err(|reason| waits.unserved(reason))?;
        }
    }
}

/// The result of an EXEC whose last call has got `reply`.
fn result(waits: &Waits, batch: &Batch, reply: Bytes) -> Result<Executed, ExecError> {
    match guarded::watching_answer(&reply, &batch.commands) {
        Ok(Answer::Done(replies)) => {
            if guarded::mset_argc(&batch.commands).is_some() {
                waits.shards.counts.count_joined(Command::joined_as_one(&batch.commands));
            }
            Ok(Executed::Replies(replies))
        }
        Ok(Answer::Unmet(unmet)) => Err(ExecError::Unmet(unmet)),
        // The server has refused to protect the keys, so the transaction cannot wait.
        Ok(Answer::Locked(_)) => Err(ExecError::LockWait),
        Err(refusal) if refusal.kind == Refused::Malformed => Err(ExecError::OutcomeUnknown),
        Err(_) => match refused::<()>(reply) {
            Attempt::Failed(error) => Err(error),
            Attempt::Done(()) | Attempt::Locked(_) | Attempt::Redirected(_) => Ok(waits.shards.watch_lost()),
        },
    }
}
