//! The state that the computations of one worker share.

use std::rc::Rc;

use tokio::sync::{Mutex, Semaphore};
use weft_metrics::Limit;
use weft_redis::resp::error_reply;
use weft_routing::route::Place;
use weft_txn::{Engine, ExecError, Shards};

use crate::room;
use crate::sent::SentScripts;

/// A worker's computations over several participants.
pub struct Computations {
    pub(crate) shards: Rc<Shards>,
    pub(crate) engine: Rc<Engine>,
    pub(crate) sent: SentScripts,
    /// The request that loads a sandbox holds this.
    pub(crate) loading: Mutex<()>,
    /// A permit for each round that has locked its keys. Such a round has large futures, and waits for no other request.
    pub(crate) held_rounds: Semaphore,
    /// The same for the rounds without locks. These may wait for the others, and so must not take their permits.
    pub(crate) reading_rounds: Semaphore,
    /// How many bytes of a script's writes may commit as they were called (`replay.rs`).
    pub(crate) noted_bytes_max: usize,
}

impl Computations {
    /// Creates the computations of the worker that owns `engine`. All clients together may hold `clients_bytes_max`.
    pub fn new(engine: Rc<Engine>, clients_bytes_max: usize) -> Self {
        Self {
            noted_bytes_max: room::for_notes(clients_bytes_max).min(engine.shards.config.compute_bytes_max),
            shards: Rc::clone(&engine.shards),
            engine,
            sent: SentScripts::default(),
            loading: Mutex::default(),
            held_rounds: Semaphore::new(room::ROUNDS_MAX),
            reading_rounds: Semaphore::new(room::ROUNDS_MAX),
        }
    }

    /// By how much the clock of the shard of `place` is ahead of weft's. 0 if all shards agree on the time.
    pub(crate) fn clock_ahead_ms(&self, place: Place) -> i64 {
        if self.shards.abilities().clocks_differ { self.shards.clock_ahead_ms(place) } else { 0 }
    }

    pub(crate) fn within_bytes(&self, sizes: impl Iterator<Item = usize>) -> Result<(), ExecError> {
        let limit = self.shards.config.compute_bytes_max;
        if sizes.sum::<usize>() > limit {
            Limit::ComputeBytes.log();
            return Err(ExecError::Rejected(error_reply::compute_limit(limit)));
        }
        Ok(())
    }
}
