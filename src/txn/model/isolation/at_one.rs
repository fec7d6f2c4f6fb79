//! EXEC of a client that watches keys, if one participant has all its keys: `txn/exec/at_one.rs`.

use super::client::LEASED;
use super::exec::{End, Stage, frame, terms};
use super::renewal::Renewing;
use super::transaction::value;
use super::world::World;
use super::{Mutant, Scenario};
use crate::txn::protocol::guarded::{self, WatchingAnswer};
use crate::txn::protocol::watch::Conditional;

impl World {
    /// Sends the script in MULTI and EXEC on the watching connection, which uses up the watch.
    pub(super) fn exec_at_one(&mut self, scenario: &Scenario, client: usize) {
        let server = self.places(scenario, client)[0];
        let watched = self.watched_at(client, server);
        let call = guarded::watching(&terms(self.entry(scenario, client)), &self.held(scenario, client, server), &watched);
        self.send(server, client, LEASED, &Conditional::requests(&call).map(|request| frame(&request)).concat());
        self.clients[client].stage = Some(Stage::Once);
    }

    pub(super) fn answered_at_one(&mut self, scenario: &Scenario, client: usize) {
        let server = self.places(scenario, client)[0];
        let Conditional::Ran(answer) = Conditional::read(&self.take(server, client, LEASED)) else {
            return self.end(scenario, client, Err(End::Changed));
        };
        match guarded::watching_answer(&answer, &self.held(scenario, client, server).commands).unwrap() {
            WatchingAnswer::Done(replies) => {
                let reads = self.op(scenario, client).unwrap().reads().iter().copied();
                self.end(scenario, client, Ok(reads.zip(replies.iter().map(value)).collect()));
            }
            WatchingAnswer::Shared { .. } if scenario.has(Mutant::LockCountsAsNil) => {
                self.give_all_back(scenario, client, End::Changed);
            }
            WatchingAnswer::Shared { owners, .. } => {
                self.clients[client].renewals.insert(server, Renewing::Refused(owners));
                self.clients[client].stage = Some(Stage::Renewing);
                self.renew_watches(scenario, client);
            }
        }
    }
}
