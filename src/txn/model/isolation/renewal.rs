//! The renewal of watches that an EXEC has used up although a lock was in its way: `txn/watch/shared.rs`, and `Renewable::renew` of
//! `txn/watch/at_once.rs`.
//!
//! Each server is a matter of its own. Only the client waits until all are over. The model leaves out that a record may be forgotten before
//! it is inspected. The watch then counts as lost.

use super::client::{LEASED, SHARED};
use super::exec::{End, Stage, frame};
use super::transaction::{AT_ONCE, Sent};
use super::world::{World, home, participant, tid};
use super::{Mutant, Scenario};
use crate::txn::protocol::{State, TxnId, fence, renewal, unlock};

/// How far the watch of a client at one server is renewed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Renewal {
    /// The transaction is prepared, and the keys are watched again before this abort is sent.
    Prepared(Option<Sent>),
    /// The transaction was refused. It shares the watched keys, of which these others had some for themselves.
    Refused(Vec<TxnId>),
    /// The keys are watched again under the shared locks.
    Watching(Vec<TxnId>),
    /// The record of the last of these, which have released their locks meanwhile.
    Inspecting(Vec<TxnId>),
    /// The shared locks are released.
    Releasing(Option<End>),
    /// The keys are watched again, or the watch has ended.
    Over(Option<End>),
}

impl World {
    /// The transaction whose locks protect the keys until they are watched again.
    fn sharer(&self, scenario: &Scenario, client: usize) -> TxnId {
        let is_at_one = self.places(scenario, client).len() == 1;
        tid(self.entry(scenario, client) + if is_at_one { 0 } else { AT_ONCE })
    }

    /// Continues at each server that has answered.
    pub(super) fn renew_watches(&mut self, scenario: &Scenario, client: usize) {
        for server in 0..self.servers.len() {
            let is_idle = [SHARED, LEASED].iter().all(|kind| self.servers[server].connections[3 * client + kind].is_idle());
            if let Some(renewal) = self.clients[client].renewals.get(&server).cloned().filter(|_| is_idle) {
                let next = self.renew_watch(scenario, client, server, renewal);
                self.clients[client].renewals.insert(server, next);
            }
        }
        let watched = Vec::from_iter(self.clients[client].watched.iter().map(|key| self.clients[client].renewals.get(&home(key))));
        let ends =
            Vec::from_iter(watched.iter().map_while(|renewal| if let Some(Renewal::Over(end)) = renewal { Some(*end) } else { None }));
        if self.clients[client].stage != Some(Stage::Renewing) || ends.len() < watched.len() {
            return;
        }
        self.clients[client].renewals.clear();
        match [End::Changed, End::Lost].into_iter().find(|end| ends.contains(&Some(*end))) {
            Some(end) => self.end(scenario, client, Err(end)),
            None if self.places(scenario, client).len() == 1 => self.clients[client].stage = Some(Stage::WaitingForLock),
            None => self.take_locks(scenario, client, None),
        }
    }

    fn renew_watch(&mut self, scenario: &Scenario, client: usize, server: usize, renewal: Renewal) -> Renewal {
        match renewal {
            Renewal::Prepared(abort) => {
                let is_renewed = self.take(server, client, LEASED) == renewal::RENEWED || scenario.has(Mutant::LocksTakenForGranted);
                self.steps.extend(abort);
                Renewal::Over((!is_renewed).then_some(End::Lost))
            }
            // The client begins when it knows the outcome.
            Renewal::Refused(owners) if self.clients[client].stage == Some(Stage::Renewing) => {
                if scenario.has(Mutant::SharedGivenBackEarly) {
                    self.release(scenario, client, server);
                }
                let watched = self.watched_at(client, server);
                self.send(server, client, LEASED, &renewal::shared(self.sharer(scenario, client), &participant(server), &watched));
                Renewal::Watching(owners)
            }
            Renewal::Watching(owners) => {
                let mut replies = self.take(server, client, LEASED);
                if scenario.has(Mutant::LocksTakenForGranted) {
                    let shares = 1..2 + self.watched_at(client, server).len();
                    replies[shares].fill(bytes::Bytes::from_static(b":1\r\n"));
                }
                if scenario.has(Mutant::GateTakenForGranted) {
                    replies[1] = bytes::Bytes::from_static(b":1\r\n");
                }
                match renewal::released(&replies, owners) {
                    Some(released) if !scenario.has(Mutant::OwnerNotAsked) => self.inspect(scenario, client, server, released),
                    Some(_) => self.end_renewal(scenario, client, server, None),
                    None => self.end_renewal(scenario, client, server, Some(End::Lost)),
                }
            }
            // As `Shared::fate`.
            Renewal::Inspecting(mut owners) => {
                let record = fence::answer(&self.take(server, client, SHARED).pop().unwrap()).unwrap();
                if let State::Committed(_) = record.state {
                    return self.end_renewal(scenario, client, server, Some(End::Changed));
                }
                owners.pop();
                self.inspect(scenario, client, server, owners)
            }
            Renewal::Releasing(end) => {
                self.take(server, client, SHARED);
                Renewal::Over(end)
            }
            Renewal::Refused(_) | Renewal::Over(_) => renewal,
        }
    }

    fn inspect(&mut self, scenario: &Scenario, client: usize, server: usize, owners: Vec<TxnId>) -> Renewal {
        let Some(owner) = owners.last() else { return self.end_renewal(scenario, client, server, None) };
        self.send(server, client, SHARED, &[fence::inspect(*owner, &participant(server))]);
        Renewal::Inspecting(owners)
    }

    fn end_renewal(&mut self, scenario: &Scenario, client: usize, server: usize, end: Option<End>) -> Renewal {
        if scenario.has(Mutant::SharedWhileItWaits) && end.is_none() {
            return Renewal::Over(None);
        }
        self.release(scenario, client, server);
        Renewal::Releasing(end)
    }

    /// As `Shared::release`.
    fn release(&mut self, scenario: &Scenario, client: usize, server: usize) {
        let batch = self.held(scenario, client, server);
        let request = unlock::request(self.sharer(scenario, client), &batch.participant, &batch.keys);
        self.send(server, client, SHARED, &frame(&request));
    }

    /// The names of the keys that `client` watches at `server`.
    pub(super) fn watched_at(&self, client: usize, server: usize) -> Vec<bytes::Bytes> {
        let keys = self.clients[client].watched.iter().filter(|key| home(key) == server);
        keys.map(|key| bytes::Bytes::from_static(key.as_bytes())).collect()
    }
}
