//! Commands about all keys of a database. They name no keys whose locks they could check, so each finds its place between transactions
//! in another way.

pub(super) mod flush;
pub(super) mod listing;
mod owners;
pub(super) mod settle;
pub(super) mod swap;

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use tokio::time::Instant;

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
    counts: ByDatabase<Rc<[settle::Count]>>,
    /// Which slots the nodes have.
    claims: Questions<(), Result<Vec<Bytes>, ExecError>>,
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
            counts: Questions::default(),
            claims: Questions::default(),
        }
    }
}
