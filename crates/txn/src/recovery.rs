//! Finishing the transactions of other proxies, and showing them.

mod inspector;
mod losses;
mod operator;
mod resolver;
mod sweeper;

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use crate::protocol::TxnId;
use crate::shards::Shards;
pub use operator::lost_shard::Stranded;
pub use operator::overview::{Decision, Found, Overview, ParticipantView, Resolution, Scope, TxnView};
pub use operator::owners::LockOwner;
pub use sweeper::TORN_AGE;

/// A worker's part in finishing transactions.
pub struct Recovery {
    shards: Rc<Shards>,
    /// The transactions of other proxies that this worker is resolving.
    resolving: Rc<RefCell<HashSet<TxnId>>>,
    journal: Rc<RefCell<losses::journal::Journal>>,
    trails: RefCell<losses::unvouched::Trails>,
    deletions: RefCell<losses::forget::Deletions>,
    /// The age from which sweepers delete committed records.
    committed_age: std::time::Duration,
}

impl Recovery {
    pub(super) fn new(shards: Rc<Shards>, sweep: &weft_settings::config::SweepConfig) -> Self {
        Self {
            shards,
            resolving: Rc::default(),
            journal: Rc::default(),
            trails: RefCell::default(),
            deletions: RefCell::default(),
            committed_age: sweep.committed_age,
        }
    }
}
