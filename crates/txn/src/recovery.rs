//! Finishing the transactions of other proxies, and showing them.
//!
//! | what | when |
//! |---|---|
//! | [`resolve`](mod@resolve) | a transaction meets a lock whose lease is over: the owner is committed everywhere or aborted everywhere |
//! | [`journal`], [`forget`] | a few seconds after this worker has committed a transaction |
//! | [`repair`], [`effects`] | a shard has another history |
//! | [`torn`] | a lost part cannot be applied again |
//! | [`unvouched`] | a shard may have lost transactions that are forgotten already |
//! | [`sweeper`] | periodically, for the records that no lock leads to |
//! | [`doubt`] | periodically, for the gauges of the transactions that hold locks after their lease |
//! | [`turn`](mod@turn) | before these two, so that one proxy does them for all |
//! | [`loss`] | an operator declares a shard lost |
//! | [`overview`] | an operator asks which transactions are in doubt |
//! | [`owners`] | an operator asks who locks a key |
//! | [`scan`] | the sweeper and the overview look through the keys of a shard |

mod audit;
mod doubt;
mod effects;
mod forget;
mod journal;
mod loss;
mod overview;
mod owners;
mod repair;
mod resolve;
mod scan;
mod sweeper;
mod tally;
mod torn;
mod turn;
mod unvouched;

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use crate::protocol::TxnId;
use crate::shards::Shards;
pub use loss::Stranded;
pub use overview::{Decision, Found, Overview, ParticipantView, Resolution, Scope, TxnView};
pub use owners::LockOwner;
pub use sweeper::TORN_AGE;

/// A worker's part in finishing transactions.
pub struct Recovery {
    shards: Rc<Shards>,
    /// The transactions of other proxies that this worker is resolving.
    resolving: Rc<RefCell<HashSet<TxnId>>>,
    journal: Rc<RefCell<journal::Journal>>,
    trails: RefCell<unvouched::Trails>,
    deletions: RefCell<forget::Deletions>,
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
