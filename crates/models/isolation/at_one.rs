//! EXEC of a client that watches keys, if one participant has all its keys: `crates/txn/src/watch/exec/one_phase.rs`.

use weft_settings::affinity::Affinity;
use weft_txn::protocol::guarded::{self, Answer};
use weft_txn::protocol::protect::After;
use weft_txn::protocol::watch::{Conditional, Safeguard};

use super::client::LEASED;
use super::exec::{End, Stage, frame, terms};
use super::renewal::Renewing;
use super::transaction::value;
use super::world::{World, place};
use super::{Mutant, Scenario};

impl World {
    /// Sends the script in MULTI and EXEC on the watching connection, which uses up the watch.
    pub(super) fn exec_at_one(&mut self, scenario: &Scenario, client: usize) {
        let server = self.places(scenario, client)[0];
        let watched = self.watched_at(client, server);
        let (terms, batch) = (terms(self.entry(scenario, client)), self.held(scenario, client, server));
        let call = guarded::watching(&batch, terms.proto, false);
        let safeguard = Safeguard::new(&terms, &batch.participant, After::Guarded, &Affinity::default(), &[(place(server), watched)]);
        let mut requests = Vec::from_iter(Conditional::requests(&call, Some(&safeguard)).iter().flat_map(frame));
        if scenario.has(Mutant::SharedGivenBackEarly) {
            // The WATCH behind EXEC would come before the release.
            requests.truncate(4);
        }
        self.send(server, client, LEASED, &requests);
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
