//! What an admitted transaction has, and when the next one in the queue gets it.
//!
//! Usually that is after the answers to commit. The keys are then free for a round trip, in which another proxy takes its turn. But a turn
//! serves a whole group of transactions, or a whole convoy, and only one hold. A long queue of holds would time out, while newer requests
//! of other proxies pass.
//!
//! So a hold that has won its keys from another proxy [earns early releases](LatchGuard::earn_early_releases) for a part of its queue.
//! At an *early release*, the latches pass on as soon as the transaction is decided. The next request then travels right behind the commit,
//! and leaves no gap. It checks the locks like any other, so safety does not depend on that. This is known as lock cohorting.

use std::cell::Cell;
use std::rc::{Rc, Weak};

use weft_shards::ways::Optimization;

use super::latch::LatchGuard;
use super::permits::Permit;

/// The latches and the permit of a transaction. It drops them when it is over, or has lasted for too long.
pub(crate) struct Admission {
    latched: Latched,
    permit: Option<Permit>,
}

enum Latched {
    UntilOver {
        _guard: LatchGuard,
    },
    /// The task of the attempt has the [`EarlyRelease`].
    UntilDecided(Rc<Cell<Option<LatchGuard>>>),
}

/// The right to release the latches of an [`Admission`].
pub(crate) struct EarlyRelease(Weak<Cell<Option<LatchGuard>>>);

impl Admission {
    pub(crate) fn new(guard: LatchGuard, permit: Option<Permit>) -> Self {
        Self { latched: Latched::UntilOver { _guard: guard }, permit }
    }

    /// For the commit of a hold. It ends in an early release if its queue has one left.
    pub(crate) fn of_hold(guard: LatchGuard) -> Self {
        if !Optimization::EarlyRelease.is_taken(guard.spend_early_release()) {
            return guard.into();
        }
        Self { latched: Latched::UntilDecided(Rc::new(Cell::new(Some(guard)))), permit: None }
    }

    /// Its early release, if it ends in one.
    pub(crate) fn early_release(&self) -> Option<EarlyRelease> {
        match &self.latched {
            Latched::UntilOver { .. } => None,
            Latched::UntilDecided(guard) => Some(EarlyRelease(Rc::downgrade(guard))),
        }
    }

    /// Gives up the permit only.
    pub(crate) fn give_back_permit(&mut self) {
        self.permit = None;
    }
}

impl From<LatchGuard> for Admission {
    fn from(guard: LatchGuard) -> Self {
        Self::new(guard, None)
    }
}

impl EarlyRelease {
    /// Releases the latches, unless that has happened.
    pub(crate) fn release(&self) {
        if let Some(guard) = self.0.upgrade() {
            guard.set(None);
        }
    }
}
