//! Blocking commands: BLPOP, BLMOVE, XREAD BLOCK and the like.
//!
//! A shard never receives these commands. A client that blocked there would need a connection of its own, and the shard would serve it
//! regardless of the locks of transactions. Instead, weft repeats the non-blocking form of the command until it succeeds, with the usual
//! lock check (protocol §7). Between two attempts, a client costs only a timer.
//!
//! A client makes an attempt when this process writes one of its keys, when a shard reports that another process did, and once more at
//! its timeout. While a shard does not report changes, the client polls. Clients that have found the same key empty form a queue, in which
//! only the first makes attempts.
//!
//! A pop takes an element only while weft waits for its reply ([`Pop`](weft_txn::pop::Pop)). If the client has left by then, weft gives
//! the element back. If the reply is lost, the command fails with an error that says so, because another attempt could take a second
//! element. A client gets nil only if all of its keys were found empty at its timeout.
//!
//! | module | its job |
//! |---|---|
//! | `form` | parses a blocking command, and builds its non-blocking form |
//! | `waiters` | the queue of each key, shared by all workers |
//! | `blocked` | the state of one blocked client, and the time of its next attempt |
//! | `attempt` | runs one attempt, by `take` for lists and sorted sets, or by `streams` |
//! | `store` | sends the requests of an attempt, and knows which shards are healthy |
//! | `deliveries` | the keys that have just delivered, and so need no probe |
//! | `emptiness` | finds out by reads alone whether the keys are empty, for a shard that has paused writes |
//! | `give_back` | undoes a pop whose client has left |
//! | `wake` | orders the writes of this process with the attempts that they affect |
//! | `alarm` | wakes clients after the writes of other processes |

mod alarm;
mod attempt;
mod blocked;
mod deliveries;
mod emptiness;
mod form;
mod give_back;
mod store;
mod streams;
mod take;
pub(crate) mod waiters;
pub(crate) mod wake;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::time::Instant;
use weft_metrics::{Metrics, WorkerMetrics};
use weft_redis::resp::Proto;
use weft_routing::plan::Pending;
use weft_routing::route::{self, Routing};
use weft_settings::config::{Config, Current};
use weft_shards::topology::{Topology, Version};
use weft_shards::upstream::Upstreams;
use weft_txn::{Engine, ExecError};

use self::alarm::Alarm;
use self::attempt::Attempt;
pub(crate) use self::blocked::Blocked;
use self::deliveries::Deliveries;
use self::store::Store;
use self::streams::Moment;
use self::waiters::WaitingRoom;
use crate::paused::Detours;

/// Runs the blocking commands of one worker's clients.
pub(crate) struct Blocking {
    waiting: Arc<WaitingRoom>,
    alarm: Alarm,
    deliveries: Deliveries,
    config: Current<Config>,
    engine: Rc<Engine>,
    detours: Rc<Detours>,
    upstreams: Rc<Upstreams>,
    topology: Topology,
    /// Tells which shards any worker finds unhealthy.
    metrics: Arc<Metrics>,
    counts: Arc<WorkerMetrics>,
}

/// Runs the non-blocking form of a blocked client's command if its keys are at several participants.
pub(crate) trait CrossShardRunner {
    /// Returns the reply to `command`, which is an LMOVE, XREAD or XREADGROUP.
    ///
    /// It must not use [`Blocking::writing`], which would wait for the very client that makes the attempt. Nor must it count the command
    /// as a cross-shard one: [`Blocking::register`] does that once for all attempts.
    fn run_attempt(&self, command: Pending) -> LocalBoxFuture<'_, Result<Bytes, ExecError>>;
}

impl Blocking {
    /// Creates the state of one worker. All workers share `waiting` and `metrics`.
    pub(crate) fn new(
        waiting: Arc<WaitingRoom>,
        config: &'static Config,
        engine: Rc<Engine>,
        detours: Rc<Detours>,
        topology: Topology,
        metrics: Arc<Metrics>,
        counts: Arc<WorkerMetrics>,
    ) -> Rc<Self> {
        let upstreams = Rc::clone(&engine.shards.upstreams);
        let alarm = Alarm::new(Rc::clone(&upstreams), Arc::clone(&waiting));
        Rc::new(Self {
            waiting,
            alarm,
            deliveries: Deliveries::default(),
            config: Current::new(config),
            engine,
            detours,
            upstreams,
            topology,
            metrics,
            counts,
        })
    }

    /// Applies a reloaded configuration.
    pub(crate) fn configure(&self, config: &'static Config) {
        self.config.set(config);
    }

    /// Closes the connections for change notifications that are unused or do not answer. The worker calls this periodically.
    pub(crate) fn check_timeouts(&self, now: std::time::Instant) {
        self.alarm.check_timeouts(now, self.config.upstream.reply_timeout);
    }

    /// Wakes all clients after a change of the topology, because their keys may be on other shards now.
    pub(crate) fn follow_topology(&self) {
        self.alarm.follow_topology();
    }

    /// The blocked clients of all workers.
    #[inline]
    pub(crate) fn waiting(&self) -> &WaitingRoom {
        &self.waiting
    }

    /// Parses the blocking command of `client`, and adds the client to the queue of each key.
    pub(crate) async fn register(&self, client: u64, db: u32, proto: Proto, mut command: Pending) -> Result<Blocked, ExecError> {
        command.request.detach();
        let Pending { spec, request } = &command;
        let mut form = form::form(spec.name, request).map_err(|text| {
            let text = if self.is_since_7_2() { form::in_newer_words(text, spec.name, request) } else { text };
            ExecError::Rejected(text.to_owned())
        })?;
        if matches!(route::route(&self.upstreams.map(), db, spec, request), Ok(Routing::Several(_))) {
            self.counts.count_cross_shard(spec.name);
        }
        let ticket = self.waiting.join(client, form.queues(db));
        let has_read = streams::resolve_last_ids(Store::new(self, db), &mut form, Moment::Request).await?;
        let expects_backlog = form.keys.iter().map(|key| self.deliveries.is_recent(db, key)).collect();
        let mut blocked = Blocked::new(command, form, ticket, expects_backlog, db, proto);
        blocked.attempts = u32::from(has_read);
        Ok(blocked)
    }

    /// Tries the command once. Returns its reply, or `None` if the client keeps waiting.
    ///
    /// `denied` is the error for a client that has lost its right to the command. `is_connected` tells whether the client can still take
    /// a reply. The caller must not drop the future, because the element that it fetches would be lost.
    pub(crate) async fn attempt(
        &self,
        blocked: &mut Blocked,
        denied: Option<String>,
        runner: &dyn CrossShardRunner,
        is_connected: &dyn Fn() -> bool,
    ) -> Option<Result<Bytes, ExecError>> {
        Attempt::new(self, blocked, runner, is_connected).run(denied).await
    }

    /// When the client makes its next attempt if nothing wakes it. `None` if other clients are ahead of it at all of its keys.
    pub(crate) fn next_poll(&self, blocked: &mut Blocked) -> Option<Instant> {
        blocked.next_poll(&self.alarm, self.waiting.len())
    }

    /// Whether all servers have version 7.2 or later.
    ///
    /// Such a server runs a blocked command again from its start when a key becomes ready. So it checks the client's rights again, and
    /// notices keys that have changed their type. Older servers serve the client directly from the ready key.
    pub(crate) fn is_since_7_2(&self) -> bool {
        let oldest = self.topology.facts().values().map(|facts| facts.version).min();
        oldest.is_some_and(|version| version >= Version { major: 7, minor: 2, patch: 0 })
    }
}

/// The longest time that one client waits for the attempts of others, which may need a shard that hangs.
const SERVING_MAX: Duration = Duration::from_secs(1);
