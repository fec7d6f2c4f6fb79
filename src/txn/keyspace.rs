//! Commands about all keys of a database. They respect no locks, so each has to find its place between transactions in another way.

pub(super) mod flush;
mod owners;
pub(super) mod settle;
pub(super) mod swap;

use std::cell::Cell;
use std::rc::Rc;

use tokio::time::Instant;

use crate::txn::shards::Shards;
use crate::txn::wait::Waits;

/// A worker's commands about all keys.
pub struct Keyspace {
    shards: Rc<Shards>,
    waits: Rc<Waits>,
    /// When the next flush may begin.
    next_flush: Cell<Instant>,
}

impl Keyspace {
    pub(super) fn new(waits: Rc<Waits>) -> Self {
        Self { shards: Rc::clone(&waits.shards), waits, next_flush: Cell::new(Instant::now()) }
    }
}
