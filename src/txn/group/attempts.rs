//! Which attempts an admitted group makes, and for how long it waits for the locks of other proxies.

use tokio::time::Instant;

use super::Groups;
use crate::metrics::Counter;
use crate::resp::Proto;
use crate::txn::coordinator::{self, BRIEFLY, Setback};
use crate::txn::outcome::{ExecError, Executed};
use crate::txn::policy::Databases;
use crate::txn::protocol::part::Parts;
use crate::txn::state::Order;
use crate::txn::step::{ParticipantDriver, Role};
use crate::txn::wait::Admission;
use crate::txn::wait::latch::Want;

impl Groups {
    /// Carries out a group that has waited for `latch`. It waits until `deadline`.
    pub(super) async fn exec_contended(
        &self,
        latch: Want,
        parts: &Parts,
        proto: Proto,
        turn: Option<Admission>,
        deadline: Instant,
    ) -> Result<Executed, ExecError> {
        let first = if self.policy.borrow().orders_latch(latch.number) { Order::Ordered } else { Order::Parallel };
        self.shards.counts.add(Counter::WayOrderedFirst, u64::from(first == Order::Ordered));
        let mut last = first;
        let result = coordinator::exec(&self.waits, parts, proto, turn, &mut last, deadline).await.map_err(Setback::for_group);
        if last != first {
            self.policy.borrow_mut().note_contention(latch.number);
        }
        self.shards.counts.add(Counter::LockTimeouts, u64::from(matches!(result, Err(ExecError::LockWait))));
        result
    }

    /// Carries out a group that has waited for a permit over `places`. It waits [briefly](BRIEFLY).
    pub(super) async fn exec_briefly(
        &self,
        places: Databases,
        parts: &Parts,
        proto: Proto,
        mut turn: Option<Admission>,
    ) -> Result<Executed, ExecError> {
        if self.policy.borrow().orders_places(&places) {
            self.shards.counts.count(Counter::WayOrderedFirst);
        } else {
            let result = self.attempt_as_group(parts, proto, &mut turn).await;
            let met_lock = result == Err(ExecError::LockWait);
            self.policy.borrow_mut().note_attempt(places, met_lock);
            if !met_lock {
                return result;
            }
        }
        coordinator::exec(&self.waits, parts, proto, turn, &mut Order::Ordered, Instant::now() + BRIEFLY).await.map_err(Setback::for_group)
    }

    /// Makes one parallel attempt of a group. [`ExecError::LockWait`] says that something stood in its way.
    async fn attempt_as_group(&self, parts: &Parts, proto: Proto, turn: &mut Option<Admission>) -> Result<Executed, ExecError> {
        let mut members = Vec::with_capacity(parts.len());
        for (place, part) in parts {
            let batch = self.shards.batch_of_part(*place, part, proto)?;
            members.push(ParticipantDriver::new(batch, Role::Free, parts.len(), self.shards.abilities()));
        }
        coordinator::exec_once(&self.waits, self.shards.terms_of(parts, proto), parts, members, turn).await?.ok_or(ExecError::LockWait)
    }
}
