//! How the commands of one participant queue. They take latches only after they have met a lock.
//!
//! The first in the queue polls. When that is a write and gets through, the commands behind it follow at once, as a convoy. One by one,
//! each would take a round trip or more, and the last of a long queue would time out.

use std::sync::Arc;

use tokio::time::Instant;
use weft_metrics::Counter;
use weft_settings::ways::Optimization;

use super::latch::{Grant, LatchGuard};
use super::lock_time::note_lock_owner;
use super::turnstile::Turnstile;
use super::waiter::Rivals;
use super::{GiveUp, Poll, Stake, Wait, Waits};
use crate::outcome::ExecError;
use crate::protocol::{Batch, KeyLock, Locked, part};

/// A command's place in the queue. A reader may wait at its turnstile with the same latches, so it gives up both together.
pub(super) enum Position {
    Outside,
    /// It has the latches, and polls.
    Leader {
        latched: LatchGuard,
        wait: Box<Wait>,
    },
    /// It shares a leader's latch and turnstile, for one try. It has followed so many `convoys`.
    Follower {
        _latched: LatchGuard,
        _turnstile: Option<Arc<Turnstile>>,
        convoys: u32,
    },
}

impl Position {
    /// Returns when `batch`, which has just met a lock, should be sent again.
    pub(super) async fn until_retry(
        &mut self,
        waits: &Waits,
        batch: &Batch,
        locked: Option<Locked>,
        deadline: Instant,
    ) -> Result<(), ExecError> {
        let Self::Leader { wait, .. } = self else { return self.queue(waits, batch, locked, deadline).await };
        match waits.until_retry(wait, batch, locked).await {
            Ok(()) => Ok(()),
            Err(GiveUp::Stuck(owner)) => {
                *self = Self::Outside;
                waits.await_resolution(batch, owner, deadline).await
            }
            Err(reason) => Err(waits.unserved(reason)),
        }
    }

    /// The command has got through. A follower leads no convoy, or convoys could keep transactions from the latch for ever.
    pub(super) fn pass(self) {
        if let Self::Leader { latched, wait } = self {
            let turnstile = wait.turnstile.map(Turnstile::lingering).map(Arc::new);
            latched.lead(turnstile.as_ref());
        }
    }

    /// Goes to the end of the queue, and waits for the latches or for a convoy.
    async fn queue(&mut self, waits: &Waits, batch: &Batch, locked: Option<Locked>, deadline: Instant) -> Result<(), ExecError> {
        let convoys = if let Self::Follower { convoys, .. } = self { *convoys } else { 0 };
        *self = Self::Outside;
        if let Some(locked) = locked {
            note_lock_owner(locked.owner);
        }
        if Instant::now() >= deadline {
            return Err(waits.unserved(GiveUp::TimedOut));
        }
        // A participant without a place redirects the next try.
        let Some(place) = part::place(&waits.shards.upstreams.map(), &batch.participant) else { return Ok(()) };
        waits.shards.counts.count(Counter::LockWaits);
        let wanted = waits.latches.wanted_at(&place, &batch.keys);
        let may_follow = convoys < CONVOYS_MAX && Optimization::Convoys.is_allowed();
        let timer = waits.time_batch(batch);
        let taken = waits.latches.take_or_follow(&wanted, deadline, may_follow).await;
        if let Err(unserved) = &taken {
            waits.find_owner(timer.key(), *unserved).await;
        }
        let (latched, grant) = taken.map_err(|unserved| waits.unserved(unserved))?;
        *self = match grant {
            Grant::Convoy(turnstile) => {
                waits.shards.counts.count(Counter::WayConvoy);
                Self::Follower { _latched: latched, _turnstile: turnstile, convoys: convoys + 1 }
            }
            Grant::Turn => {
                let mut wait = Box::new(waits.begin(Stake::Latches, Poll::suiting(batch), deadline));
                // A reader may have come between the last leader and its convoy. The turnstile keeps this convoy whole.
                let may_be_reader = locked.is_none_or(|locked| locked.is_shared);
                if convoys > 0 && may_be_reader && batch.keys.iter().any(KeyLock::is_exclusive) {
                    wait.turnstile = Turnstile::close(waits, batch, Rivals::Readers, Stake::Latches, Instant::now());
                }
                Self::Leader { latched, wait }
            }
        };
        Ok(())
    }
}

/// A command that so many convoys have not taken through keeps its place in the queue. It may wait for another key than their leaders.
const CONVOYS_MAX: u32 = 8;
