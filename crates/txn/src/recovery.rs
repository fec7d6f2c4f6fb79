//! Finishing the transactions of other proxies, and showing them.

mod inspector;
mod losses;
mod operator;
mod resolver;
mod sweeper;

use std::cell::RefCell;
use std::rc::Rc;

use weft_settings::config::SweepConfig;

use self::inspector::Inspector;
use self::losses::LossDetector;
use self::operator::Operator;
pub use self::operator::lost_shard::Stranded;
pub use self::operator::overview::{Decision, Found, Overview, ParticipantView, Resolution, Scope, TxnView};
pub use self::operator::owners::LockOwner;
use self::resolver::Resolver;
use self::sweeper::Sweeper;
pub use self::sweeper::TORN_AGE;
use crate::shards::Shards;

/// The parts of a worker's recovery. Each calls only those before it.
pub struct Recovery {
    pub(crate) inspector: Rc<Inspector>,
    /// Acts when a request meets a lock whose lease is over.
    pub(crate) resolver: Rc<Resolver>,
    /// Acts in the seconds after a commit, and when a shard has another replication ID.
    pub losses: Rc<LossDetector>,
    /// Acts periodically, for the records that no lock leads to.
    pub sweeper: Sweeper,
    /// Acts when an operator asks.
    pub operator: Operator,
}

impl Recovery {
    pub(super) fn new(shards: Rc<Shards>, sweep: &SweepConfig) -> Self {
        let inspector = Rc::new(Inspector { shards: shards.clone() });
        let resolver = Rc::new(Resolver { shards: shards.clone(), resolving: Rc::default(), journal: Rc::default() });
        let losses = Rc::new(LossDetector {
            shards: shards.clone(),
            inspector: inspector.clone(),
            resolver: resolver.clone(),
            journal: resolver.journal.clone(),
            trails: RefCell::default(),
            deletions: RefCell::default(),
            committed_age: sweep.committed_age,
        });
        let sweeper = Sweeper { shards: shards.clone(), inspector: inspector.clone(), resolver: resolver.clone(), losses: losses.clone() };
        let operator = Operator { shards, inspector: inspector.clone(), resolver: resolver.clone(), losses: losses.clone() };
        Self { inspector, resolver, losses, sweeper, operator }
    }
}
