//! Detects the parts of committed transactions that a shard has lost by a failover or a restart.
//!
//! The [`journal`] keeps a transaction until no shard can lose it any more, and then [`forget`] deletes its records. If a shard gets
//! another replication ID before that, [`repair`] checks its [`effects`], and applies a lost part again or notes it as [`torn`].
//! [`unvouched`] reports the losses that come later.

pub(super) mod effects;
mod forget;
pub(super) mod journal;
mod repair;
mod tally;
pub(super) mod torn;
mod unvouched;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::{Inspector, Resolver};
use crate::shards::Shards;

/// Follows the transactions that a worker has committed.
pub struct LossDetector {
    pub(super) shards: Rc<Shards>,
    pub(super) inspector: Rc<Inspector>,
    pub(super) resolver: Rc<Resolver>,
    pub(super) journal: Rc<RefCell<journal::Journal>>,
    pub(super) trails: RefCell<unvouched::Trails>,
    pub(super) deletions: RefCell<forget::Deletions>,
    /// The age from which sweepers delete committed records.
    pub(super) committed_age: Duration,
}
