//! Commands about all keys of a database. They name no keys whose locks they could check, so each finds its place between transactions
//! in another way.

pub(super) mod by_slot;
mod claim;
pub(super) mod flush;
pub(super) mod listing;
mod owners;
pub mod scan;
pub(super) mod settle;
pub(super) mod swap;

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::error_reply;
use weft_routing::slot_map::ShardId;

use crate::outcome::ExecError;
use crate::shards::Shards;
use crate::shards::questions::Questions;
use crate::wait::Waits;

/// A worker's commands about all keys.
pub struct Keyspace {
    shards: Rc<Shards>,
    waits: Rc<Waits>,
    /// When the next flush may begin.
    next_flush: Cell<Instant>,
    flushes: Questions<flush::Order, Result<Vec<Bytes>, ExecError>>,
    /// The waits for prepared transactions, and the counts of keys.
    settlings: ByDatabase<()>,
    estimates: ByDatabase<Rc<[settle::Count]>>,
    counts: ByDatabase<Option<Rc<[settle::Count]>>>,
    /// Which slots the nodes have.
    claims: Questions<ShardId, Result<claim::Claim, ExecError>>,
}

/// Questions about one database, or about all.
type ByDatabase<A> = Questions<Option<u32>, Result<A, ExecError>>;

impl Keyspace {
    pub(super) fn new(waits: Rc<Waits>) -> Self {
        Self {
            shards: Rc::clone(&waits.shards),
            waits,
            next_flush: Cell::new(Instant::now()),
            flushes: Questions::default(),
            settlings: Questions::default(),
            estimates: Questions::default(),
            counts: Questions::default(),
            claims: Questions::default(),
        }
    }

    /// Refuses the command `name`, which is about all keys, if other twemproxy pools share the servers. No rule tells whose a key is.
    ///
    /// # Errors
    /// [`ExecError::Rejected`] then.
    pub fn refuse_shared(&self, name: &str) -> Result<(), ExecError> {
        if self.shards.topology.is_shared() {
            return Err(ExecError::Rejected(error_reply::refused(name, error_reply::SHARED_SERVERS)));
        }
        Ok(())
    }
}
