//! A participant as the scripts see it.

use std::collections::{BTreeMap, BTreeSet};

use super::Mutant;
use super::world::tid;
use weft_txn::protocol::{Locked, State, prepare, reapply};

/// A participant: one key, its lock, and a record for each transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Shard {
    pub(super) lock: Option<usize>,
    /// The transactions that hold something here, for commands that check no lock. It may name refused ones too.
    pub(super) lock_set: BTreeSet<usize>,
    pub(super) records: Vec<Cell>,
    /// The transactions whose prepare was rolled back.
    pub(super) rolled_back: BTreeSet<usize>,
    /// The transactions that were applied, in order.
    pub(super) log: Vec<usize>,
    /// For each transaction that held the lock before it prepared: the length of `log` when it got the lock.
    pub(super) held: BTreeMap<usize, usize>,
    /// Another transaction was applied between that moment and the holder's own.
    pub(super) overtaken: bool,
    /// What its replica has, in worlds with failovers.
    pub(super) replica: Option<Box<Shard>>,
    pub(super) link: Link,
    /// The proxies have evidence that the voters hear from it.
    pub(super) is_vouched: bool,
}

/// Whom a primary reaches, besides the proxies. A second fault is left out: it tears what an unprotected shard has taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Link {
    #[default]
    All,
    /// Its replica has failed, and nobody promotes it.
    Voters,
    /// The voters may promote its replica at any moment.
    Nobody,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Cell {
    #[default]
    Absent,
    Prepared,
    Committed,
    Aborted,
}

impl Shard {
    /// The replica catches up.
    pub(super) fn replicate(&mut self) {
        self.replica = None;
        self.replica = Some(Box::new(Self { is_vouched: false, ..self.clone() }));
    }

    /// The replica takes over, and gets a replica of its own.
    pub(super) fn fail_over(&mut self) {
        *self = *self.replica.take().unwrap();
        self.replicate();
    }

    pub(super) fn state(&self, transaction: usize) -> State {
        match self.records[transaction] {
            Cell::Absent => State::Gone,
            Cell::Prepared => State::Prepared,
            Cell::Committed => State::Committed(None),
            Cell::Aborted => State::Aborted,
        }
    }

    pub(super) fn prepare(&mut self, mutant: Option<Mutant>, transaction: usize, age: u8, is_held: bool) -> prepare::Answer {
        if is_held && self.lock != Some(transaction) && mutant != Some(Mutant::HoldTakenForGranted) {
            return prepare::Answer::Found(State::Gone);
        }
        let met = self.records[transaction] != Cell::Absent || self.lock.is_some_and(|owner| owner != transaction);
        if met && !is_held && self.records[transaction] != Cell::Prepared {
            self.lock_set.remove(&transaction);
        }
        if self.records[transaction] != Cell::Absent {
            return prepare::Answer::Found(self.state(transaction));
        }
        if age > 0 && mutant != Some(Mutant::NoAgeCheck) {
            return prepare::Answer::ClockApart;
        }
        match self.lock {
            Some(owner) if owner == transaction => {}
            Some(_) if mutant == Some(Mutant::CommitWhenAnyPrepared) => return prepare::Answer::Found(State::Prepared),
            Some(owner) if mutant != Some(Mutant::NoLockCheck) => return prepare::Answer::Locked(locked(owner)),
            _ => {}
        }
        self.stage(transaction);
        prepare::Answer::Found(State::Prepared)
    }

    pub(super) fn reapply(&mut self, native: bool, transaction: usize, age: u8) -> reapply::Answer {
        match (self.records[transaction], self.lock) {
            (Cell::Committed | Cell::Prepared, _) => {}
            _ if age == 2 => return reapply::Answer::TooLate,
            (_, Some(owner)) if owner != transaction => return reapply::Answer::Locked(locked(owner)),
            _ if native => self.stage(transaction),
            _ => self.finish(transaction),
        }
        reapply::Answer::Found(self.state(transaction))
    }

    fn stage(&mut self, transaction: usize) {
        self.lock = Some(transaction);
        self.lock_set.insert(transaction);
        self.records[transaction] = Cell::Prepared;
    }

    /// Takes the lock without a record.
    pub(super) fn hold(&mut self, transaction: usize) {
        self.lock = Some(transaction);
        self.lock_set.insert(transaction);
        self.held.insert(transaction, self.log.len());
    }

    /// Releases a lock without a prepared record, for its owner or for a resolver.
    pub(super) fn unlock(&mut self, transaction: usize) {
        let cell = self.records[transaction];
        if cell != Cell::Prepared {
            self.take_back(transaction, cell);
        }
    }

    pub(super) fn finish(&mut self, transaction: usize) {
        self.overtaken |= self.held.remove(&transaction).is_some_and(|seen| seen != self.log.len());
        self.log.push(transaction);
        self.take_back(transaction, Cell::Committed);
    }

    pub(super) fn take_back(&mut self, transaction: usize, cell: Cell) {
        self.lock = self.lock.filter(|owner| *owner != transaction);
        self.lock_set.remove(&transaction);
        self.records[transaction] = cell;
    }

    pub(super) fn applied(&self, transaction: usize) -> usize {
        self.log.iter().filter(|applied| **applied == transaction).count()
    }
}

fn locked(owner: usize) -> Locked {
    Locked { owner: tid(owner), lease_left_ms: 1, is_shared: false }
}
