//! Executes the [plans](weft_routing::plan) of requests with keys. An [`Executor`] borrows nothing from its session, so many requests of
//! one client can run at once.
//!
//! | module | contents |
//! |---|---|
//! | `run`, `exec` | [`Executor::run`] starts a plan, and [`Executor::exec`] a transaction |
//! | `script` | scripts and functions whose keys are at one participant |
//! | `cross_shard` | commands and scripts that need the values of several participants |
//! | `cursors` | SSCAN, HSCAN and ZSCAN |
//! | `noloop`, `notes` | writes that must not invalidate their own client's cache; what a script has published |

pub(crate) mod cross_shard;
pub(crate) mod cursors;
mod exec;
mod noloop;
pub(crate) mod notes;
mod run;
pub(crate) mod script;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use weft_copies::Computations;
use weft_metrics::WorkerMetrics;
use weft_redis::acl::User;
use weft_redis::resp::Proto;
use weft_routing::plan::{Pending, Plan, Planner};
use weft_routing::slot_map::SlotMap;
use weft_scripts::sandbox::Caller;
use weft_settings::config::{Config, Current, Isolation};
use weft_shards::upstream::Upstreams;
use weft_txn::hold::HoldGroups;
use weft_txn::{Engine, ExecError};

use self::cross_shard::script_group::Calls;
use self::cross_shard::transfer::TransferGroups;
pub(crate) use self::exec::Exec;
pub(crate) use self::run::Work;
use crate::blocking::{Blocking, CrossShardRunner};
use crate::clients::Users;
use crate::clients::budget::Kept;
use crate::monitor::Monitor;
use crate::paused::Detours;
use crate::pubsub::PubSub;
use crate::scripts::Scripts;
use crate::tracking::tracker::Tracker;

/// Runs commands with keys for one client, and returns their replies.
pub(crate) struct Executor {
    pub(crate) services: Rc<Services>,
    pub(crate) client_id: u64,
    pub(crate) db: u32,
    /// How many databases the shards have.
    pub(crate) databases: u16,
    pub(crate) proto: Proto,
    /// The rights to which scripts are held. `None` if the client may do everything.
    pub(crate) caller: Option<Arc<Caller>>,
    /// The client uses CLIENT TRACKING.
    pub(crate) is_tracked: bool,
    /// The client's id, if it uses CLIENT TRACKING with NOLOOP.
    pub(crate) noloop_client: Option<u64>,
    /// When its requests began to run.
    pub(crate) begun: Instant,
    /// Set for an EXEC that has a PUBLISH before a script. The session then sends the messages of both in the order of the commands.
    pub(crate) deferred_notes: Option<Box<notes::DeferredNotes>>,
}

/// The parts of a worker that running a request needs.
pub(crate) struct Services {
    pub(crate) config: Current<Config>,
    pub(crate) upstreams: Rc<Upstreams>,
    pub(crate) counts: Arc<WorkerMetrics>,
    /// The commit protocol.
    pub(crate) engine: Rc<Engine>,
    /// Runs commands on copies of their keys.
    pub(crate) computations: Computations,
    /// The moves between participants that wait for their sources.
    pub(crate) transfers: TransferGroups,
    /// The scripts on copies that wait for their keys.
    pub(crate) script_groups: Rc<HoldGroups<Calls>>,
    /// The memory of the requests that wait for a computation.
    pub(crate) waiting_calls: Kept,
    /// Reads from shards that have paused their writes.
    pub(crate) detours: Rc<Detours>,
    /// The texts of scripts and functions.
    pub(crate) scripts: Rc<Scripts>,
    /// The clients that a write may wake.
    pub(crate) blocking: Rc<Blocking>,
    /// Learns which keys a script has used.
    pub(crate) tracker: Rc<Tracker>,
    /// Delivers what a script has published.
    pub(crate) pubsub: Rc<PubSub>,
    /// Shows what a script has called.
    pub(crate) monitor: Monitor,
    /// Logs what a script was denied.
    pub(crate) users: Arc<Users>,
}

impl Services {
    /// Whether plain commands respect locks.
    pub(crate) fn is_strict(&self) -> bool {
        self.config.isolation == Isolation::Strict
    }

    /// Whether a client may get keyspace notifications. A shard may hide its setting, or have got it since the last probe.
    #[inline]
    pub(crate) fn may_notify(&self) -> bool {
        self.engine.shards.abilities().notifies || self.pubsub.has_notification_subscribers()
    }
}

impl Executor {
    /// Its client's user, unless that may do everything.
    pub(crate) fn restricted_user(&self) -> Option<&User> {
        self.caller.as_ref().map(|caller| &*caller.user)
    }

    /// The planner for its client's commands with keys, outside a transaction.
    pub(crate) fn planner<'a>(&'a self, map: &'a SlotMap) -> Planner<'a> {
        let multi_key = &self.services.config.transactions.multi_key;
        Planner { map, multi_key, databases: self.databases, db: self.db, is_queued: false, is_cluster_client: false }
    }
}

impl CrossShardRunner for Executor {
    /// Unlike [`Executor::run`], this does not wait for blocked clients, because its own client is one of them.
    fn run_attempt(&self, command: Pending) -> LocalBoxFuture<'_, Result<Bytes, ExecError>> {
        let plan = self.planner(&self.services.upstreams.map()).by_keys(command);
        Box::pin(async move {
            match plan.map_err(|refusal| ExecError::Rejected(refusal.text))? {
                Plan::Move(command) => self.services.transfer(&command, self.proto).await,
                Plan::Streams(way, command) => self.services.read_streams(way, &command, self.proto).await,
                _ => unreachable!("any other attempt pops from one key"),
            }
        })
    }
}
