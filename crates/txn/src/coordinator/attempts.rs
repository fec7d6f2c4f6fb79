//! The loop of attempts at a transaction over several participants (protocol §9).
//!
//! The first attempt prepares everywhere at once, and aborts at any lock. Later attempts prepare in order, and wait for locks.

use std::rc::Rc;

use tokio::task::yield_now;
use tokio::time::Instant;
use weft_redis::resp::{Proto, error_reply};

use super::{Attempted, COMMANDS_AT_ONCE, Driver, Setback, Stuck};
use crate::outcome::{ExecError, Executed};
use crate::protocol::eviction;
use crate::protocol::part::Parts;
use crate::shards::health::Need;
use crate::state::Order;
use crate::step::{ParticipantDriver, Role};
use crate::wait::{Admission, GiveUp, Waits};

/// A transaction that has been admitted, and the state of its attempts.
pub(crate) struct Attempts<'a> {
    waits: &'a Rc<Waits>,
    parts: &'a Parts,
    proto: Proto,
    /// `None` after an attempt has outlasted its lease.
    admission: Option<Admission>,
    /// When it stops waiting for locks.
    deadline: Instant,
    is_group: bool,
    /// That of the next attempt.
    order: Order,
    /// How many attempts were aborted since it was admitted.
    aborted: u32,
}

impl<'a> Attempts<'a> {
    /// For the transaction of one client, which waits for locks until `deadline`.
    #[inline]
    pub(crate) fn new(waits: &'a Rc<Waits>, parts: &'a Parts, proto: Proto, admission: Admission, deadline: Instant) -> Self {
        Self { waits, parts, proto, admission: Some(admission), deadline, is_group: false, order: Order::Parallel, aborted: 0 }
    }

    /// The same for a group. A group waits neither for an unhealthy shard nor for a stuck owner. It fails
    /// with [`ExecError::Unreachable`], and its members go on alone, so that only those wait who have to.
    pub(crate) fn of_group(self) -> Self {
        Self { is_group: true, ..self }
    }

    /// Carries out the transaction on all its participants or on none.
    pub(crate) async fn run(&mut self) -> Result<Executed, ExecError> {
        let waits = self.waits;
        loop {
            let doubted = if self.aborted == 0 { waits.shards.doubted(self.parts.keys()) } else { None };
            let is_doubtful = doubted.is_some();
            let members = self.members().await?;
            let terms = waits.shards.terms_of(self.parts, self.proto);
            let started = Driver::new(waits, terms, members, self.order, Some(self.deadline), doubted).start();
            let setback = match started.finish(waits, self.parts, &mut self.admission).await? {
                Attempted::Executed(executed) => return Ok(executed),
                Attempted::Aborted(setback) => setback,
            };
            self.aborted += 1;
            // Neither a wait for a shard in doubt nor the refusal of a parallel attempt was a wait for a lock.
            let is_owed_a_wait = is_doubtful || self.order == Order::Parallel && matches!(setback, Setback::Locked);
            if Instant::now() >= self.deadline && !is_owed_a_wait {
                return Err(self.fail(&setback));
            }
            // Rare: boxed, so that not every transaction reserves room for it.
            Box::pin(self.get_past(setback)).await?;
        }
    }

    /// The participants of the next attempt.
    async fn members(&self) -> Result<Vec<ParticipantDriver>, ExecError> {
        let shards = &self.waits.shards;
        let mut members = Vec::with_capacity(self.parts.len());
        for (place, part) in self.parts {
            if members.len() % COMMANDS_AT_ONCE == COMMANDS_AT_ONCE - 1 {
                yield_now().await;
            }
            let batch = shards.batch_of_part(*place, part, self.proto)?;
            members.push(ParticipantDriver::new(batch, Role::Free, self.parts.len(), shards.abilities()));
        }
        Ok(members)
    }

    /// Returns when the next attempt may begin.
    async fn get_past(&mut self, setback: Setback) -> Result<(), ExecError> {
        let shards = &self.waits.shards;
        if let Some(admission) = &mut self.admission {
            admission.give_back_permit();
        }
        self.order = Order::Ordered;
        match setback {
            // The next attempt waits, at the participant that has the lock.
            Setback::Locked => {}
            Setback::Stuck(stuck) => return self.queue_again(Some(&stuck)).await,
            Setback::Fenced => shards.pause(self.aborted - 1).await,
            Setback::Moving => {
                shards.topology.request_refresh();
                shards.pause(self.aborted - 1).await;
            }
            Setback::AllLost if self.survives_eviction() => {}
            Setback::AllLost | Setback::ClockApart => return Err(self.fail(&setback)),
        }
        if !shards.admits(self.parts.keys(), Need::Votes) {
            return self.queue_again(None).await;
        }
        Ok(())
    }

    /// Releases the latches while it waits for a `stuck` owner, and for unhealthy shards.
    async fn queue_again(&mut self, stuck: Option<&Stuck>) -> Result<(), ExecError> {
        self.admission = None;
        if self.is_group {
            return Err(ExecError::Unreachable);
        }
        if let Some(Stuck { batch, owner }) = stuck {
            self.waits.await_resolution(batch, *owner, self.deadline).await?;
        }
        let wanted = self.waits.latches.wanted(self.parts);
        let latched = self.waits.turn(self.parts.keys(), Need::Votes, &wanted, self.parts, &mut self.deadline).await?;
        *self = Self::new(self.waits, self.parts, self.proto, latched.into(), self.deadline);
        Ok(())
    }

    /// The error of a transaction whose last attempt has had this `setback`.
    fn fail(&self, setback: &Setback) -> ExecError {
        match setback {
            // The members of a group may have time left.
            Setback::Locked | Setback::Stuck(_) | Setback::Fenced if self.is_group => ExecError::LockWait,
            Setback::AllLost if self.is_group && self.survives_eviction() => ExecError::Unreachable,
            Setback::Locked | Setback::Stuck(_) | Setback::Fenced => self.waits.unserved(GiveUp::TimedOut),
            Setback::Moving => ExecError::Unreachable,
            Setback::ClockApart => ExecError::Rejected(error_reply::CLOCK_APART.to_owned()),
            Setback::AllLost => ExecError::Rejected(error_reply::TXN_LOST.to_owned()),
        }
    }

    fn survives_eviction(&self) -> bool {
        self.waits.shards.abilities().evicts && eviction::is_harmless(self.parts)
    }
}
