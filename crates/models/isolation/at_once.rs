//! EXEC over several participants that prepares at once although its client watches keys: `crates/txn/src/watch/exec/two_phase.rs`.
//!
//! The first answer of a participant that is no may come while other prepares are under way. What the client is told depends on that answer
//! alone. If it is told nil, nothing here concerns it any more, and shared locks are released without it.

use super::client::LEASED;
use super::exec::{End, Stage, frame};
use super::renewal::Renewing;
use super::transaction::{AT_ONCE, Sent, Transaction};
use super::world::{BEHIND, World, home, share, tid};
use super::{Mutant, Scenario};
use weft_txn::protocol::renewal::Renewal;
use weft_txn::protocol::watch::Fate;
use weft_txn::protocol::{Batch, KeyLock, LockMode, prepare, unlock};
use weft_txn::state::{Event, Reason};

impl World {
    /// Whether `transaction` prepares at `server` on a connection that watches keys there.
    pub(super) fn is_watched(&self, transaction: usize, server: usize) -> bool {
        transaction >= AT_ONCE && self.transactions[&transaction].watched.iter().any(|key| home(key) == server)
    }

    /// Whether the client of `transaction` still waits for its outcome or for its watches.
    fn is_awaited(&self, scenario: &Scenario, transaction: usize) -> bool {
        let client = self.transactions[&transaction].client;
        let awaits = matches!(self.clients[client].stage, Some(Stage::AtOnce | Stage::Renewing));
        awaits && self.entry(scenario, client) + AT_ONCE == transaction
    }

    /// As `LentWatch::prepare`.
    pub(super) fn prepare_watched(&mut self, scenario: &Scenario, Sent { transaction, server, at, .. }: Sent) -> Event {
        let is_awaited = self.is_awaited(scenario, transaction);
        let (client, tid) = (self.transactions[&transaction].client, tid(transaction));
        // A client that does not wait may use its connection for something else by now.
        if is_awaited && self.servers[server].connections[3 * client + LEASED].unwatch() && !scenario.has(Mutant::PrepareOutsideOfTheWatch)
        {
            self.clients[client].renewals.insert(server, Renewing::over(Fate::Changed));
            self.renew_watches(scenario, client);
            return Event::WatchBroken(at);
        }
        let (batch, watched) = self.staged(scenario, transaction, server);
        let (answer, owners) = self.servers[server].prepare_watched(tid, &batch, &watched, scenario);
        if let prepare::Answer::Locked(_) = answer {
            if is_awaited {
                self.clients[client].renewals.insert(server, Renewing::Refused(owners));
                self.renew_watches(scenario, client);
            } else {
                self.release_shared(scenario, transaction, server);
            }
        }
        Event::Prepare(at, answer)
    }

    /// Watches the keys again before the step `abort` is sent. False if nothing has to be watched again.
    pub(super) fn renews(&mut self, scenario: &Scenario, abort: Sent) -> bool {
        let Sent { transaction, server, resolver, .. } = abort;
        if resolver.is_some() || !self.is_watched(transaction, server) || !self.is_awaited(scenario, transaction) {
            return false;
        }
        let client = self.transactions[&transaction].client;
        if scenario.has(Mutant::AbortedWithoutRenewal) {
            self.clients[client].renewals.insert(server, Renewing::over(Fate::Unchanged));
            return false;
        }
        let is_first = scenario.has(Mutant::AbortedBeforeRenewal);
        self.send_renewal(scenario, client, server, Renewal::Prepared, (!is_first).then_some(abort));
        !is_first
    }

    /// The transaction was aborted. Its client is told nil if a watched key had changed; otherwise it waits until its keys are watched
    /// again.
    pub(super) fn aborted_at_once(&mut self, scenario: &Scenario, transaction: usize, reason: &Reason) {
        let client = self.transactions[&transaction].client;
        if *reason != Reason::WatchBroken {
            self.clients[client].stage = Some(Stage::Renewing);
            return self.renew_watches(scenario, client);
        }
        let refused = |(server, renewal): (&usize, &Renewing)| matches!(renewal, Renewing::Refused(_)).then_some(*server);
        for server in Vec::from_iter(self.clients[client].renewals.iter().filter_map(refused)) {
            self.release_shared(scenario, transaction, server);
        }
        self.end(scenario, client, Err(End::Changed));
    }

    /// The transaction is over. A watch that is neither renewed nor about to be was lost.
    pub(super) fn renew_no_more(&mut self, scenario: &Scenario, transaction: usize) {
        if transaction < AT_ONCE || !self.is_awaited(scenario, transaction) {
            return;
        }
        let client = self.transactions[&transaction].client;
        for server in 0..self.servers.len() {
            if self.is_watched(transaction, server) {
                self.clients[client].renewals.entry(server).or_insert(Renewing::over(Fate::Lost));
            }
        }
        self.renew_watches(scenario, client);
    }

    /// The batch of `transaction` at `server`, and the shared locks that protect the watched keys there.
    fn staged(&self, scenario: &Scenario, transaction: usize, server: usize) -> (Batch, Vec<KeyLock>) {
        let Transaction { op, watched, .. } = &self.transactions[&transaction];
        let locks = watched.iter().filter(|key| home(key) == server);
        let locks = locks.map(|key| KeyLock { key: key.as_bytes().into(), mode: LockMode::Shared }).collect();
        (share(op, watched, server, scenario.has(Mutant::NothingShared)), locks)
    }

    /// As `release_shared` in `crates/txn/src/watch/exec/two_phase.rs`.
    fn release_shared(&mut self, scenario: &Scenario, transaction: usize, server: usize) {
        if scenario.has(Mutant::SharesLeftBehind) {
            return;
        }
        let (batch, _) = self.staged(scenario, transaction, server);
        let request = frame(&unlock::request(tid(transaction), &batch.participant, &batch.keys));
        self.send(server, self.transactions[&transaction].client, BEHIND, &request);
    }
}
