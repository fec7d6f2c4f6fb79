//! What the sessions of one worker share. Only `session` and `server` see a [`Context`]; other modules get the parts that they use.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use weft_metrics::{Counter, Seldom, WorkerMetrics};
use weft_settings::config::{Config, Current, Isolation};
use weft_shards::upstream::{Replicas, Upstreams};
use weft_txn::Engine;

use super::closing::Closing;
use super::placement::{ActiveClients, Placement};
use super::schedule::contention::Contention;
use super::schedule::load::Load;
use crate::barrier::Barrier;
use crate::blocking::Blocking;
use crate::clients::Clients;
use crate::commands::Commands;
use crate::departed::Departed;
use crate::execute::Services;
use crate::monitor::Monitor;
use crate::window::IdleBuffers;

/// The parts of one worker.
///
/// `services` has the first six too. They are repeated here so that GET and SET reach them with one load.
pub(crate) struct Context {
    pub(crate) config: Current<Config>,
    /// Connections to the shards.
    pub(crate) upstreams: Rc<Upstreams>,
    /// The commit protocol.
    pub(crate) engine: Rc<Engine>,
    /// The counters of this worker.
    pub(crate) counts: Arc<WorkerMetrics>,
    pub(crate) blocking: Rc<Blocking>,
    pub(crate) monitor: Monitor,
    /// Runs requests with keys, and has the features.
    pub(crate) services: Rc<Services>,
    /// Runs commands without keys.
    pub(crate) commands: Commands,
    /// Connections to the shards' replicas.
    pub(crate) replicas: Replicas,
    /// Holds commands back while keys change their shard.
    pub(crate) barrier: Barrier,
    /// Which keys pipelines should not lock.
    pub(crate) contention: Rc<Contention>,
    /// The memory that pipelines take.
    pub(crate) load: Rc<Load>,
    pub(crate) clients: Clients,
    /// Which worker serves which client.
    pub(crate) placement: Arc<Placement>,
    pub(crate) active_clients: ActiveClients,
    pub(crate) sockets: ClientSockets,
    pub(crate) warnings: Warnings,
}

impl Context {
    /// A number that changes when a request of this worker's clients begins or ends.
    pub(crate) fn progress(&self) -> u64 {
        self.barrier.answered().wrapping_add(self.counts.get(Counter::Commands))
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.config.isolation == Isolation::Strict
    }

    /// Whether a transaction concerns only its client and its shard. That is so while no client blocks on a key, monitors or runs a long script,
    /// and replicas need not confirm transactions.
    pub(crate) fn is_undisturbed(&self) -> bool {
        let waits = !self.blocking.waiting().is_empty();
        !waits && !self.monitor.is_any() && !self.services.scripts.cache.running.is_long() && !self.config.transactions.wait.is_required()
    }
}

/// A worker's buffers for its clients' sockets, and what remains of closed connections.
pub(crate) struct ClientSockets {
    /// The buffer that sockets are read into, so that an idle session needs none.
    pub(super) scratch: RefCell<BytesMut>,
    /// Idle clients whose output buffers may be freed.
    pub(crate) idle_buffers: IdleBuffers,
    /// The sockets that wait to be closed.
    pub(super) closing: Closing,
    /// The clients that have left before their requests have run.
    pub(crate) departed: Departed,
}

impl ClientSockets {
    pub(crate) fn new(clients: &Clients) -> Self {
        Self {
            scratch: RefCell::default(),
            idle_buffers: IdleBuffers::default(),
            closing: Closing::default(),
            departed: Departed::new(&clients.registry, &clients.budget),
        }
    }
}

/// Rate limits for the warnings that any client can cause.
#[derive(Default)]
pub(crate) struct Warnings {
    pub(super) wrong_password: Seldom,
    /// A client speaks TLS on a port without it.
    pub(super) unexpected_tls: Seldom,
    /// A session has ended without running all its requests.
    pub(super) shed_requests: Seldom,
}
