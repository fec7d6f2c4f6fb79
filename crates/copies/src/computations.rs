//! The state that the computations of one worker share.

use std::rc::Rc;

use tokio::sync::Semaphore;
use weft_metrics::Limit;
use weft_redis::resp::error_reply;
use weft_routing::route::Place;
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::SandboxedScript;
use weft_txn::{Engine, ExecError, Shards};

use crate::budget::Loader;
use crate::room;
use crate::sent::SentScripts;

/// A worker's computations over several participants.
pub struct Computations {
    pub(crate) shards: Rc<Shards>,
    pub(crate) engine: Rc<Engine>,
    pub(crate) sent: SentScripts,
    loader: Loader,
    /// A permit for each round that has its keys. Only these rounds have large futures, and they wait for no other request.
    pub(crate) rounds: Semaphore,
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
            loader: Loader::default(),
            rounds: Semaphore::new(room::ROUNDS_MAX),
        }
    }

    /// Gives `script` its own sandbox at `shard`, if it has had enough calls in the runner, and the shard has room.
    pub async fn load_own_sandbox(&self, script: &SandboxedScript, shard: ShardId) {
        if script.demand().is_due_at(shard) {
            Box::pin(self.loader.load(&self.shards, shard, script)).await;
        }
    }

    /// Gives the script that is due at `shard` its own sandbox for later runs on copies, if the shard has room.
    pub(crate) async fn load_due_sandbox(&self, shard: ShardId) {
        let Some(script) = self.sent.due.borrow_mut().remove(&shard) else { return };
        Box::pin(self.load_own_sandbox(&script, shard)).await;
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
