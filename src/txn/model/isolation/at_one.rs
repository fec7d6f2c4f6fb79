//! EXEC of a client that watches keys, if one participant has all its keys: `txn/exec/at_one.rs`.

use super::client::LEASED;
use super::exec::{End, Stage, frame, terms};
use super::renewal::Renewing;
use super::transaction::value;
use super::world::World;
use super::{Mutant, Scenario};
use crate::affinity::Affinity;
use crate::txn::protocol::guarded::{self, Answer};
use crate::txn::protocol::protect::{self, After};
use crate::txn::protocol::watch::Conditional;

impl World {
    /// Sends the script in MULTI and EXEC on the watching connection, which uses up the watch.
    pub(super) fn exec_at_one(&mut self, scenario: &Scenario, client: usize) {
        let server = self.places(scenario, client)[0];
        let watched = self.watched_at(client, server);
        let (terms, batch) = (terms(self.entry(scenario, client)), self.held(scenario, client, server));
        let call = guarded::watching(&batch, terms.proto, false);
        let protect = protect::request(&terms, &batch.participant, After::Guarded, &protect::names(&Affinity::default(), watched.iter()));
        self.send(server, client, LEASED, &Vec::from_iter(Conditional::requests(&call, Some(&protect)).iter().map(frame)).concat());
        self.clients[client].stage = Some(Stage::Once);
    }

    pub(super) fn answered_at_one(&mut self, scenario: &Scenario, client: usize) {
        let server = self.places(scenario, client)[0];
        match Conditional::read(&self.take(server, client, LEASED)) {
            Conditional::Ran(answer) => {
                let answer = guarded::watching_answer(&answer, &self.held(scenario, client, server).commands);
                let Ok(Answer::Done(replies)) = answer else { panic!("{answer:?} without protection") };
                let reads = self.op(scenario, client).unwrap().reads().iter().copied();
                self.end(scenario, client, Ok(reads.zip(replies.iter().map(value)).collect()));
            }
            Conditional::Protected(..) if scenario.has(Mutant::LockCountsAsNil) => {
                self.give_all_back(scenario, client, End::Changed);
            }
            Conditional::Protected(_, owners) => {
                self.clients[client].renewals.insert(server, Renewing::Refused(owners));
                self.clients[client].stage = Some(Stage::Renewing);
                self.renew_watches(scenario, client);
            }
            _ => self.end(scenario, client, Err(End::Changed)),
        }
    }
}
