//! Drives WATCH. `exec` and `at_one` model what EXEC does with it.

use weft_settings::affinity::Affinity;
use weft_txn::protocol::watch::WatchStep;

use super::client::{Course, LEASED, SHARED, plain_read};
use super::exec::frame;
use super::world::{World, home, place};
use super::{Key, Mutant, Op, Scenario};

impl World {
    /// Begins to watch those of `keys` that `server` has.
    pub(super) fn watch(&mut self, scenario: &Scenario, client: usize, keys: &'static [Key], server: usize) {
        let others = self.clients[client].watched.iter().any(|key| home(key) == server && !keys.contains(key));
        let step = WatchStep::first(others && !scenario.has(Mutant::WatchAnewAlways));
        if keys.iter().any(|key| home(key) == server) {
            self.watch_step(scenario, client, keys, server, if scenario.has(Mutant::WatchIgnoresLocks) { WatchStep::Watch } else { step });
        }
    }

    fn watch_step(&mut self, scenario: &Scenario, client: usize, keys: &'static [Key], server: usize, step: WatchStep) {
        let names = keys.iter().filter(|key| home(key) == server).map(|key| key.as_bytes().into()).collect();
        let mut requests = Vec::from_iter(step.requests(&Affinity::default(), &[(place(server), names)]).iter().flat_map(frame));
        if scenario.has(Mutant::WatchBeforeLook) {
            requests.reverse();
        }
        self.clients[client].watching.insert(server, step);
        self.send(server, client, LEASED, &requests);
    }

    /// Takes in the answers.
    pub(super) fn watched(&mut self, scenario: &Scenario, client: usize, keys: &'static [Key]) -> Course {
        for (server, step) in std::mem::take(&mut self.clients[client].watching) {
            match step.next(&self.take(server, client, LEASED)) {
                WatchStep::Watched => {}
                WatchStep::Locked(_) => self.watch(scenario, client, keys, server),
                next => self.watch_step(scenario, client, keys, server, next),
            }
        }
        if self.clients[client].watching.is_empty() { Course::Done(Vec::new()) } else { Course::Goes }
    }

    /// Sends reads without waiting for the answer to WATCH.
    pub(super) fn read_early(&mut self, scenario: &Scenario, client: usize) {
        let over = self.clients[client].over;
        let Some(Op::Reads(keys)) = scenario.clients[client].get(over + 1).filter(|_| scenario.has(Mutant::WatchIsNoBarrier)) else {
            return;
        };
        let entry = self.entry(scenario, client);
        for (index, key) in keys.iter().enumerate() {
            self.history.begin(entry + index);
            self.send(home(key), client, SHARED, &plain_read(scenario, key));
        }
        self.clients[client].early = true;
    }
}
