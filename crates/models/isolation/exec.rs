//! EXEC, and transactions that compute under locks: which path they take, and what the client is told.
//!
//! This follows `crates/txn/src/engine.rs` and `crates/txn/src/hold.rs`. It concerns transactions over several participants that compute, or whose client watches
//! keys. If the client watches keys, the first attempt prepares at once (`at_once`), unless one connection watches several slots.
//! Otherwise, after such an attempt, and after one with conditions that was late, a transaction takes these steps:
//!
//! 1. It holds all of its keys.
//! 2. It reads them, or checks the watches where nothing will be prepared.
//! 3. It releases the locks that it only shares.
//! 4. The state machines of `txn::state` commit the rest. Each prepare goes on the watching connection, if there is one.
//!
//! weft's own [`Taking`] orders the attempts of step 1. An attempt that has released all its locks has left nothing, so the next one uses the
//! same transaction ID. `at_one` covers transactions whose keys are all at one participant.

use std::ops::Range;

use bytes::Bytes;

use super::client::{LEASED, SHARED, whole};
use super::pool::requests;
use super::transaction::value;
use super::world::{BEHIND, World, home, share, tid};
use super::{Key, Mutant, Op, Scenario};
use weft_redis::resp::{Frame, Proto, Request};
use weft_txn::protocol::hold::Taking;
use weft_txn::protocol::watch::Fate;
use weft_txn::protocol::{Batch, Terms, Unmet, guarded, hold, unlock};

/// What a transaction waits for that holds or shares keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// A step towards its locks.
    Taking(Taking),
    /// The release of its locks, after which it ends.
    GivingBack(End),
    /// The values from which it computes.
    Reading,
    /// Whether anything has changed at servers where it prepares nothing.
    Asking,
    /// The state machines of `txn::state`.
    Committing,
    /// `at_one`: the script whose EXEC uses up the watch.
    Once,
    /// `at_once`: the outcome of an attempt that prepares without holding the keys. Each prepare uses up a watch.
    AtOnce,
    /// The renewal of the watches that its EXEC has used up.
    Renewing,
    /// The lock that the script of `at_one` met.
    WaitingForLock,
}

/// Why a transaction did not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum End {
    /// EXEC answers nil: a watched key was written.
    Changed,
    /// Locks were taken away from it.
    Lost,
    /// A condition did not hold under its locks.
    Unmet(Unmet),
}

impl End {
    /// Why a transaction does not run, if its watch has this `fate`.
    pub(super) fn of(fate: Fate) -> Option<Self> {
        match fate {
            Fate::Unchanged => None,
            Fate::Lost => Some(Self::Lost),
            Fate::Changed => Some(Self::Changed),
        }
    }
}

impl World {
    pub(super) fn exec(&mut self, scenario: &Scenario, client: usize, op: Op) {
        let entry = self.entry(scenario, client);
        let relied = std::mem::take(&mut self.clients[client].relied);
        self.history.expect(entry, relied.into_iter().chain(op.unchanged().iter().map(|key| (*key, b'0'))));
        let holds = !self.clients[client].watched.is_empty() || matches!(op, Op::Compute { .. });
        match (holds, &self.places(scenario, client)[..]) {
            (false, [server]) => self.send(*server, client, SHARED, &[guarded::request(&whole(op), Proto::Resp2)]),
            (false, servers) => self.begin_transaction(scenario, client, op, servers.to_vec(), None),
            (true, [_]) => self.exec_at_one(scenario, client),
            (true, servers) if scenario.at_once && matches!(op, Op::Exec { .. }) => {
                self.clients[client].stage = Some(Stage::AtOnce);
                self.begin_transaction(scenario, client, op, servers.to_vec(), None);
            }
            (true, _) if scenario.has(Mutant::WatchesAskedFirst) => self.ask_watches(scenario, client, &[0, 1]),
            (true, _) if scenario.has(Mutant::ReadBeforeHold) => self.read_to_compute(scenario, client, op),
            (true, _) if scenario.has(Mutant::SharedForAMoment) => self.take_locks(scenario, client, Taking::From(0)),
            (true, _) => self.take_locks(scenario, client, Taking::All),
        }
    }

    /// The servers that have keys of `client`'s transaction.
    pub(super) fn places(&self, scenario: &Scenario, client: usize) -> Vec<usize> {
        let (op, watched) = (self.op(scenario, client).unwrap(), &self.clients[client].watched);
        (0..self.servers.len()).filter(|server| !share(&op, watched, *server, false).keys.is_empty()).collect()
    }

    /// The batch whose keys `client` holds at a server.
    pub(super) fn held(&self, scenario: &Scenario, client: usize, server: usize) -> Batch {
        let op = self.op(scenario, client).unwrap();
        share(&op, &self.clients[client].watched, server, scenario.has(Mutant::NothingShared))
    }

    /// Sends what the machine asks for at `step`.
    pub(super) fn take_locks(&mut self, scenario: &Scenario, client: usize, step: Taking) {
        let (terms, places, op) = (terms(self.entry(scenario, client)), self.places(scenario, client), self.op(scenario, client).unwrap());
        self.clients[client].stage = Some(Stage::Taking(step));
        for server in asked_at(step, places.len()).map(|at| places[at]) {
            let request = frame(&hold::request(&terms, &self.held(scenario, client, server), false));
            self.send(server, client, SHARED, &request);
        }
        match step {
            Taking::Release(_) => self.return_locks(scenario, client, &places, SHARED),
            Taking::Held if matches!(op, Op::Compute { .. }) && !scenario.has(Mutant::ReadBeforeHold) => {
                self.read_to_compute(scenario, client, op);
            }
            Taking::Held => self.exec_held(scenario, client, op),
            Taking::All | Taking::From(_) | Taking::Wait { .. } => {}
        }
    }

    /// Renews the lease of the locks that `client` holds.
    pub(super) fn renew(&mut self, scenario: &Scenario, client: usize) {
        let terms = terms(self.entry(scenario, client));
        for server in self.places(scenario, client) {
            let again = !scenario.has(Mutant::RenewalTakesAnew);
            let request = frame(&hold::request(&terms, &self.held(scenario, client, server), again));
            self.send(server, client, BEHIND, &request);
        }
    }

    pub(super) fn may_renew(&self, scenario: &Scenario, client: usize) -> bool {
        let is_idle = || self.servers.iter().all(|server| server.connections[3 * client + BEHIND].is_idle());
        scenario.renewals && self.clients[client].stage == Some(Stage::Reading) && is_idle()
    }

    pub(super) fn return_locks(&mut self, scenario: &Scenario, client: usize, servers: &[usize], kind: usize) {
        let tid = tid(self.entry(scenario, client));
        for server in servers {
            let Batch { participant, keys, .. } = self.held(scenario, client, *server);
            self.send(*server, client, kind, &frame(&unlock::request(tid, &participant, &keys)));
        }
    }

    pub(super) fn give_all_back(&mut self, scenario: &Scenario, client: usize, end: End) {
        self.return_locks(scenario, client, &self.places(scenario, client), SHARED);
        self.clients[client].stage = Some(Stage::GivingBack(end));
    }

    /// Continues when all replies that `client` waits for are there.
    pub(super) fn advance(&mut self, scenario: &Scenario, client: usize) {
        if let Some(Stage::AtOnce | Stage::Renewing) = self.clients[client].stage {
            return self.renew_watches(scenario, client);
        }
        let is_busy = |kind: usize| self.servers.iter().any(|server| !server.connections[3 * client + kind].is_idle());
        if is_busy(SHARED) || is_busy(LEASED) {
            return;
        }
        let Some(op) = self.op(scenario, client) else { return };
        match self.clients[client].stage.clone() {
            Some(Stage::Taking(step @ (Taking::All | Taking::From(_)))) => self.taken(scenario, client, op, step),
            Some(Stage::Taking(step @ Taking::Release(_))) => {
                (0..self.servers.len()).for_each(|server| drop(self.take(server, client, SHARED)));
                self.take_locks(scenario, client, step.next());
            }
            Some(Stage::GivingBack(end)) => {
                (0..self.servers.len()).for_each(|server| drop(self.take(server, client, SHARED)));
                self.end(scenario, client, Err(end));
            }
            Some(Stage::Reading) => self.computed(scenario, client, op),
            Some(Stage::Asking) => self.asked(scenario, client, op),
            Some(Stage::Once) => self.answered_at_one(scenario, client),
            Some(Stage::Taking(_) | Stage::WaitingForLock | Stage::Committing | Stage::AtOnce | Stage::Renewing) | None => {}
        }
    }

    fn taken(&mut self, scenario: &Scenario, client: usize, op: Op, step: Taking) {
        let places = self.places(scenario, client);
        let asked = asked_at(step, places.len());
        let is_refused = |at: &usize| hold::answer(&self.take(places[*at], client, SHARED).pop().unwrap()) != Ok(hold::Answer::Held);
        let next = match Vec::from_iter(asked.clone().filter(is_refused)).first() {
            Some(_) if scenario.has(Mutant::LockCountsAsNil) => return self.give_all_back(scenario, client, End::Changed),
            Some(at) if scenario.has(Mutant::WaitsOutOfOrder) => Taking::From(0).refused(*at, true),
            Some(at) => step.refused(*at, true),
            None => Taking::after(asked.end, places.len()),
        };
        let is_only_read = !op.writes().iter().any(|(key, _)| home(key) == places[asked.start]);
        if scenario.has(Mutant::SharedForAMoment) && matches!(next, Taking::From(_)) && is_only_read {
            self.return_locks(scenario, client, &[places[asked.start]], BEHIND);
        }
        self.take_locks(scenario, client, next);
    }

    /// The check of the locks that `client` holds at `server`.
    fn locks_at(&self, scenario: &Scenario, client: usize, server: usize) -> Vec<Request> {
        let held = self.held(scenario, client, server);
        let looks = hold::looks(tid(self.entry(scenario, client)), &held);
        looks.filter(|look| look.arg(0) != b"SISMEMBER" || !scenario.has(Mutant::LockSetTakenForGranted)).collect()
    }

    fn has_all(&self, scenario: &Scenario, client: usize, replies: &[Bytes]) -> bool {
        scenario.has(Mutant::LocksTakenForGranted) || hold::has_all(tid(self.entry(scenario, client)), replies)
    }

    /// As `Hold::read`.
    fn read_to_compute(&mut self, scenario: &Scenario, client: usize, op: Op) {
        for server in 0..self.servers.len() {
            let reads = op.read_at(server).map(|key| Request::new(&["GET", key]));
            let mut requests = Vec::from_iter(reads);
            if !requests.is_empty() && !scenario.has(Mutant::ReadBeforeHold) {
                requests.extend(self.locks_at(scenario, client, server));
            }
            self.send(server, client, SHARED, &requests);
        }
        self.clients[client].stage = Some(Stage::Reading);
    }

    fn computed(&mut self, scenario: &Scenario, client: usize, op: Op) {
        let (mut read, mut has_all) = (Vec::new(), true);
        for server in 0..self.servers.len() {
            let replies = self.take(server, client, SHARED);
            let (values, locks) = replies.split_at(op.read_at(server).count());
            has_all &= self.has_all(scenario, client, locks);
            read.extend(op.read_at(server).zip(values.iter().map(value)));
        }
        if !has_all {
            return self.give_all_back(scenario, client, End::Lost);
        }
        let computed = read[0].1;
        let writes = op.writes().iter().map(|(key, addend)| (*key, addend + computed)).collect();
        self.history.decide(self.entry(scenario, client), read, writes);
        self.clients[client].computed = Some(computed);
        if scenario.has(Mutant::ReadBeforeHold) {
            self.take_locks(scenario, client, Taking::All);
        } else {
            self.exec_held(scenario, client, op);
        }
    }

    /// As `Hold::exec`.
    fn exec_held(&mut self, scenario: &Scenario, client: usize, op: Op) {
        let watches = |server: &usize| self.clients[client].watched.iter().any(|key| home(key) == *server);
        let apart = Vec::from_iter((0..self.servers.len()).filter(|server| watches(server) && !op.stages_at(*server)));
        if apart.is_empty() || scenario.has(Mutant::WatchesAskedFirst) {
            self.commit_held(scenario, client, op);
        } else {
            self.ask_watches(scenario, client, &apart);
        }
    }

    /// As `Hold::ask`.
    fn ask_watches(&mut self, scenario: &Scenario, client: usize, servers: &[usize]) {
        for server in servers {
            self.send(*server, client, LEASED, &[Request::new(&["MULTI"]), Request::new(&["EXEC"])]);
            if !scenario.has(Mutant::WatchesAskedFirst) {
                self.send(*server, client, SHARED, &self.locks_at(scenario, client, *server));
            }
        }
        self.clients[client].stage = Some(Stage::Asking);
    }

    fn asked(&mut self, scenario: &Scenario, client: usize, op: Op) {
        let asked = [0, 1].map(|server| self.take(server, client, LEASED));
        let fate = asked.iter().filter(|replies| !replies.is_empty()).map(|replies| Fate::asked(replies)).max().unwrap_or_default();
        let locks = [0, 1].map(|server| self.take(server, client, SHARED)).concat();
        match End::of(fate.under_locks(self.has_all(scenario, client, &locks))) {
            Some(end) => self.give_all_back(scenario, client, end),
            None if scenario.has(Mutant::WatchesAskedFirst) => self.take_locks(scenario, client, Taking::All),
            None => self.commit_held(scenario, client, op),
        }
    }

    fn commit_held(&mut self, scenario: &Scenario, client: usize, op: Op) {
        let (staged, read): (Vec<_>, Vec<_>) = self.places(scenario, client).into_iter().partition(|server| op.stages_at(*server));
        self.return_locks(scenario, client, &read, BEHIND);
        self.clients[client].stage = Some(Stage::Committing);
        let computed = Some(self.clients[client].computed.unwrap_or_default());
        self.begin_transaction(scenario, client, op, staged, computed);
    }

    /// Tells `client` what it has read, or why nothing ran.
    pub(super) fn end(&mut self, scenario: &Scenario, client: usize, ended: Result<Vec<(Key, u8)>, End>) {
        let entry = self.entry(scenario, client);
        match ended {
            Ok(reads) => self.complete(entry, reads),
            Err(End::Unmet(unmet)) => {
                let read = self.unmet(entry, self.op(scenario, client).unwrap(), unmet);
                self.complete(entry, read);
            }
            Err(end) => {
                // A transaction that computes starts over. Only a client that watches gets nil.
                let may_lose = scenario.leases || scenario.resolvers > 0 || self.clients[client].watched.is_empty();
                self.nil_is_true &= self.clients[client].changed || end == End::Lost && may_lose;
                self.history.void(entry);
            }
        }
        for server in &mut self.servers {
            server.connections[3 * client + LEASED].unwatch();
        }
        self.clients[client].unwatch();
        self.next(scenario, client);
    }

    /// Whether the event that `client` waits for has happened.
    pub(super) fn may_come_again(&self, scenario: &Scenario, client: usize) -> bool {
        let is_free = |server: usize| {
            let (tid, batch) = (tid(self.entry(scenario, client)), self.held(scenario, client, server));
            self.servers[server].in_the_way(tid, &batch.keys).is_none()
        };
        match &self.clients[client].stage {
            Some(Stage::Taking(Taking::Wait { at, .. })) => is_free(self.places(scenario, client)[*at]),
            Some(Stage::WaitingForLock) => is_free(self.places(scenario, client)[0]),
            _ => false,
        }
    }

    pub(super) fn come_again(&mut self, scenario: &Scenario, client: usize) {
        match self.clients[client].stage {
            Some(Stage::Taking(step)) => self.take_locks(scenario, client, step.next()),
            _ => self.exec_at_one(scenario, client),
        }
    }
}

impl Op {
    /// Whether it has something to prepare at `server`.
    fn stages_at(&self, server: usize) -> bool {
        let reads = if let Self::Compute { .. } = self { &[] } else { self.reads() };
        reads.iter().chain(self.unchanged()).chain(self.writes().iter().map(|(key, _)| key)).any(|key| home(key) == server)
    }
}

/// Which of `count` participants `step` asks for their locks.
fn asked_at(step: Taking, count: usize) -> Range<usize> {
    match step {
        Taking::All => 0..count,
        Taking::From(at) => at..at + 1,
        Taking::Release(_) | Taking::Wait { .. } | Taking::Held => 0..0,
    }
}

/// The terms of the transaction that holds keys for an entry of the history.
pub(super) fn terms(entry: usize) -> Terms {
    Terms {
        tid: tid(entry),
        participants: Bytes::new(),
        lease_ms: 0,
        proto: Proto::Resp2,
        kept_reply_bytes_max: 0,
        is_frequent: false,
        deadline: None,
    }
}

/// The requests in a frame to send.
pub(super) fn frame(frame: &impl Frame) -> Vec<Request> {
    requests(&frame.pieces().concat().into())
}
