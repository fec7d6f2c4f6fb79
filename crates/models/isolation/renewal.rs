//! Drives [`Renewal`] for a client whose EXEC has consumed its watches although a lock was in its way.
//!
//! Each server is a matter of its own. Only the client waits until all are over. The model leaves out that a record may be forgotten before
//! it is inspected. The watch then counts as lost.

use std::time::Duration;

use bytes::Bytes;
use weft_settings::affinity::Affinity;
use weft_txn::protocol::TxnId;
use weft_txn::protocol::hold::Taking;
use weft_txn::protocol::renewal::{Call, Renewal};
use weft_txn::protocol::watch::Fate;

use super::client::{LEASED, SHARED};
use super::exec::{End, Stage, frame};
use super::transaction::{AT_ONCE, Sent};
use super::world::{World, home, tid};
use super::{Mutant, Scenario};

/// How far the watch of a client at one server is renewed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Renewing {
    /// The server has refused the transaction, beside these owners. The client begins when it knows the outcome.
    Refused(Vec<TxnId>),
    /// This step was sent. An abort may wait for it.
    At(Renewal, Option<Sent>),
}

impl Renewing {
    pub(super) fn over(fate: Fate) -> Self {
        Self::At(Renewal::Over(fate), None)
    }
}

impl World {
    /// Continues at each server that has answered.
    pub(super) fn renew_watches(&mut self, scenario: &Scenario, client: usize) {
        for server in 0..self.servers.len() {
            let is_idle = [SHARED, LEASED].iter().all(|kind| self.servers[server].connections[3 * client + kind].is_idle());
            let step = match self.clients[client].renewals.get(&server).cloned().filter(|_| is_idle) {
                Some(Renewing::Refused(owners)) if self.clients[client].stage == Some(Stage::Renewing) => {
                    if scenario.has(Mutant::SharedGivenBackEarly) {
                        self.send_renewal(scenario, client, server, Renewal::Release(Fate::Unchanged), None);
                    }
                    Renewal::Shared(if scenario.has(Mutant::OwnerNotAsked) { Vec::new() } else { owners })
                }
                None | Some(Renewing::Refused(_) | Renewing::At(Renewal::Over(_), _)) => continue,
                Some(Renewing::At(step, abort)) => {
                    self.steps.extend(abort);
                    self.next_renewal(scenario, client, server, step)
                }
            };
            self.send_renewal(scenario, client, server, step, None);
        }
        let this = &self.clients[client];
        let fate = |key| if let Some(Renewing::At(Renewal::Over(fate), _)) = this.renewals.get(&home(key)) { Some(*fate) } else { None };
        let fates: Option<Vec<Fate>> = this.watched.iter().copied().map(fate).collect();
        let Some(fates) = fates.filter(|_| this.stage == Some(Stage::Renewing)) else { return };
        self.clients[client].renewals.clear();
        match End::of(fates.into_iter().max().unwrap_or_default()) {
            Some(end) => self.end(scenario, client, Err(end)),
            None if self.places(scenario, client).len() == 1 => self.clients[client].stage = Some(Stage::WaitingForLock),
            None => self.take_locks(scenario, client, Taking::All),
        }
    }

    /// Sends what the machine asks for at `step`.
    pub(super) fn send_renewal(&mut self, scenario: &Scenario, client: usize, server: usize, step: Renewal, abort: Option<Sent>) {
        let is_at_one = self.places(scenario, client).len() == 1;
        let tid = tid(self.entry(scenario, client) + if is_at_one { 0 } else { AT_ONCE });
        match step.call(tid, &self.held(scenario, client, server), &self.watched_at(client, server), &Affinity::default()) {
            Some(Call::Watching(requests)) => self.send(server, client, LEASED, &requests),
            Some(Call::Script(_, request)) => self.send(server, client, SHARED, &frame(&request)),
            None => {}
        }
        self.clients[client].renewals.insert(server, Renewing::At(step, abort));
    }

    /// Gives the machine the replies to `step`, as the mutants change them.
    fn next_renewal(&mut self, scenario: &Scenario, client: usize, server: usize, step: Renewal) -> Renewal {
        let [watching, scripts] = [LEASED, SHARED].map(|kind| self.take(server, client, kind));
        let mut replies = if matches!(step, Renewal::Prepared | Renewal::Shared(_)) { watching } else { scripts };
        let (is_taken_for_granted, yes) = (scenario.has(Mutant::LocksTakenForGranted), Bytes::from_static(b":1\r\n"));
        match step {
            Renewal::Prepared if is_taken_for_granted => replies[1] = Bytes::from_static(b"$2\r\n2p\r\n"),
            Renewal::Shared(_) if is_taken_for_granted => replies[1..2 + self.watched_at(client, server).len()].fill(yes),
            Renewal::Shared(_) if scenario.has(Mutant::LockSetTakenForGranted) => replies[1] = yes,
            _ => {}
        }
        match step.next(&replies, Duration::ZERO) {
            Renewal::Release(Fate::Unchanged) if scenario.has(Mutant::SharedWhileItWaits) => Renewal::Over(Fate::Unchanged),
            next => next,
        }
    }

    /// The names of the keys that `client` watches at `server`.
    pub(super) fn watched_at(&self, client: usize, server: usize) -> Vec<Bytes> {
        let keys = self.clients[client].watched.iter().filter(|key| home(key) == server);
        keys.map(|key| Bytes::from_static(key.as_bytes())).collect()
    }
}
