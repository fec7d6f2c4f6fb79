//! Which attempts an admitted transaction or group makes, and for how long it waits for the locks of other proxies.

use std::rc::Rc;

use tokio::time::Instant;

use super::{Admission, Databases};
use crate::metrics::Counter;
use crate::resp::Proto;
use crate::txn::coordinator::early_ack::PendingAcks;
use crate::txn::coordinator::{self, BRIEFLY, Parts};
use crate::txn::engine::{Engine, Executed};
use crate::txn::outcome::ExecError;
use crate::txn::state::Order;
use crate::txn::step::{ParticipantDriver, last_agent};
use crate::txn::wait::latch::Want;

impl Engine {
    /// Carries out one transaction. It waits until `deadline`.
    pub(in crate::txn) async fn exec_alone(
        self: &Rc<Self>,
        parts: &Parts,
        proto: Proto,
        turn: Admission,
        deadline: Instant,
        client: Option<&Rc<PendingAcks>>,
    ) -> Result<Executed, ExecError> {
        self.counting_timeout(coordinator::exec(self, parts, proto, Some(turn), &mut Order::Parallel, deadline, client).await)
    }

    /// Carries out a group that has waited for `latch`. It waits until `deadline`.
    pub(super) async fn exec_contended(
        self: &Rc<Self>,
        latch: Want,
        parts: &Parts,
        proto: Proto,
        turn: Option<Admission>,
        deadline: Instant,
    ) -> Result<Executed, ExecError> {
        let first = if self.recent.borrow().contended.contains(&latch) { Order::Ordered } else { Order::Parallel };
        let mut last = first;
        let result = coordinator::exec(self, parts, proto, turn, &mut last, deadline, None).await;
        self.recent.borrow_mut().contended.extend((last != first).then_some(latch));
        self.counting_timeout(result)
    }

    /// Carries out a group that has waited for a permit over `places`. It waits [briefly](BRIEFLY).
    pub(super) async fn exec_briefly(
        self: &Rc<Self>,
        places: Databases,
        parts: &Parts,
        proto: Proto,
        mut turn: Option<Admission>,
    ) -> Result<Executed, ExecError> {
        let aborted = self.recent.borrow().aborted.get(&places).copied().unwrap_or(0);
        if aborted < ABORTED_MAX {
            let result = self.attempt_as_group(parts, proto, &mut turn).await;
            if result != Err(ExecError::LockWait) {
                self.recent.borrow_mut().aborted.remove(&places);
                return result;
            }
            self.recent.borrow_mut().aborted.insert(places, aborted + 1);
        }
        coordinator::exec(self, parts, proto, turn, &mut Order::Ordered, Instant::now() + BRIEFLY, None).await
    }

    /// Makes one parallel attempt of a group. [`ExecError::LockWait`] says that something stood in its way.
    pub(super) async fn attempt_as_group(
        self: &Rc<Self>,
        parts: &Parts,
        proto: Proto,
        turn: &mut Option<Admission>,
    ) -> Result<Executed, ExecError> {
        let agent = last_agent::choose(self, parts);
        let (mut members, mut joined) = (Vec::with_capacity(parts.len()), Vec::with_capacity(agent.map_or(0, |_| parts.len())));
        for (place, part) in parts {
            let batch = self.batch_of_part(*place, part, proto)?;
            if agent == Some(place.site()) { joined.push(batch) } else { members.push(ParticipantDriver::eager(batch)) }
        }
        members.extend(agent.and_then(|site| ParticipantDriver::last_agent(site, joined)));
        coordinator::exec_once(self, self.terms(proto).tid, parts, members, proto, turn, None).await?.ok_or(ExecError::LockWait)
    }

    fn counting_timeout(&self, result: Result<Executed, ExecError>) -> Result<Executed, ExecError> {
        self.counts.add(Counter::LockTimeouts, u64::from(matches!(result, Err(ExecError::LockWait))));
        result
    }
}

/// A single abort may be chance, and an ordered attempt takes more round trips and has no last agent.
const ABORTED_MAX: u8 = 2;
