//! The client on whose behalf a session's requests run: its settings, its rights, its memory, and where its replies go.
//!
//! All parts of a session work for the [`Client`], which knows none of them.

mod permission;

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context as TaskContext;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_metrics::Limit;
use weft_redis::resp::{Limits, Proto, ReplyWriter, Request};
use weft_routing::order::{Jobs, Pipeline};
use weft_routing::plan::{Pending, Planner, Refusal};
use weft_routing::slot_map::SlotMap;
use weft_settings::config::ReadFrom;
use weft_txn::ExecError;

use super::context::Context;
use super::pace::Pace;
use super::replica_reads::ReplicaReads;
use crate::clients::ClientState;
use crate::clients::budget::Claim;
use crate::clients::state::ReplyMode;
use crate::commands::all_shards::Writes;
use crate::commands::local;
use crate::errors;
use crate::execute::Executor;
use crate::monitor::Monitoring;
use crate::pubsub::subscriptions::Subscriptions;
use crate::queue::Queue;
use crate::tracking::{CacheTracking, Tracking};
use crate::window::Window;

/// One client at its worker.
///
/// The fields that every request needs come first, and rare, large ones are boxed. With many clients, none of this is in the processor's
/// nearest cache when a request arrives.
#[repr(C)]
pub(super) struct Client {
    pub(super) context: Rc<Context>,
    pub(super) window: Rc<Window>,
    /// The client's share of the memory budget.
    pub(super) claim: Rc<Claim>,
    /// Set while the client is in MONITOR.
    pub(super) monitoring: Option<Box<Monitoring>>,
    /// Set if reads may go to replicas.
    pub(super) replica_reads: Option<Box<ReplicaReads>>,
    /// The session takes no more requests, and ends when all replies are written.
    pub(super) is_closing: bool,
    /// A muted request may have started since the last one that gets a reply.
    pub(super) follows_muted: bool,
    /// Its user, database, name and other settings.
    pub(super) state: ClientState,
    /// What WAIT has to know about the client's writes.
    pub(super) writes: Writes,
    pub(super) tracked: CacheTracking,
    pub(super) subscriptions: Subscriptions,
    /// Only a client that pipelines scripts, or has had jobs, needs one.
    pace: OnceCell<Rc<Pace>>,
}

impl Client {
    /// `has_past` says whether another worker has served the client before.
    pub(super) fn new(context: Rc<Context>, state: ClientState, writes: Writes, has_past: bool) -> Self {
        let budget = &context.clients.budget;
        let claim = Rc::new(Claim::new(Arc::clone(budget), Arc::clone(state.shared())));
        let window = Window::new(Arc::clone(&context.counts), Rc::downgrade(&context.upstreams));
        window.set_muted(state.reply_mode.mutes());
        window.log_slow_requests(&context.clients.slow_log, state.shared());
        window.writer_mut().limit(context.config.limits.client_output_bytes_max, &claim);
        context.barrier.add(&window);
        context.sockets.departed.add(&window, &claim);
        let subscriptions = Subscriptions::new(&context.services.pubsub, &state, Rc::clone(&window), budget);
        let tracked = CacheTracking::new(Rc::clone(&context.services.tracker), state.id(), Rc::clone(subscriptions.listener()), budget);
        let reads_replicas = context.config.replicas.read_from != ReadFrom::Primary;
        let replica_reads = reads_replicas.then(|| ReplicaReads::new(has_past));
        Self {
            context,
            window,
            claim,
            monitoring: None,
            replica_reads,
            is_closing: false,
            follows_muted: has_past,
            state,
            writes,
            tracked,
            subscriptions,
            pace: OnceCell::new(),
        }
    }

    #[inline(always)]
    pub(super) fn proto(&self) -> Proto {
        self.state.proto()
    }

    #[inline(always)]
    pub(super) fn db(&self) -> u32 {
        self.state.profile.db
    }

    /// The database that the request `select` names, if there is one of that number.
    pub(super) fn selected_by(&self, select: &Request) -> Option<u32> {
        local::selected(select, self.context.commands.settings.databases.get())
    }

    pub(super) fn pace(&self) -> &Rc<Pace> {
        self.pace.get_or_init(Rc::default)
    }

    /// The client's other requests, as the rules of order see them.
    #[inline(always)]
    pub(super) fn pipeline(&self, jobs: Jobs, has_more_input: bool) -> Pipeline {
        Pipeline {
            order: self.context.config.pipeline_order,
            is_idle: self.window.is_empty() && jobs == Jobs::None,
            has_more_input,
            has_direct: !self.window.is_settled(),
            has_direct_script: self.window.has_scripts(),
            jobs,
        }
    }

    /// Whether `select` names the database in use. StackExchange.Redis sends such a SELECT after each EXEC.
    pub(super) fn keeps_database(&self, select: &Request) -> bool {
        self.selected_by(select) == Some(self.db())
    }

    /// The planner for the client's next request, outside a transaction.
    #[inline(always)]
    pub(super) fn planner<'a>(&'a self, map: &'a SlotMap) -> Planner<'a> {
        Planner {
            map,
            multi_key: &self.context.config.transactions.multi_key,
            databases: self.context.commands.settings.databases.get().count(),
            db: self.db(),
            is_queued: false,
            is_cluster_client: self.state.cluster.is_some(),
        }
    }

    /// What runs a request for the client as it is now.
    pub(super) fn executor(&self) -> Executor {
        Executor {
            services: Rc::clone(&self.context.services),
            client_id: self.state.id(),
            databases: self.context.commands.settings.databases.get().count(),
            db: self.db(),
            proto: self.proto(),
            caller: self.caller(),
            is_tracked: self.state.profile.tracking.is_some(),
            noloop_client: self.state.profile.tracking.filter(|terms| terms.noloop).map(|_| self.state.id()),
            begun: Instant::now(),
            deferred_notes: None,
        }
    }

    /// The limits of the decoder. They are tighter before the client has authenticated.
    pub(super) fn limits(&self) -> &Limits {
        if self.state.authenticated { &self.context.engine.limits } else { &Limits::UNAUTHENTICATED }
    }

    /// Appends a reply that weft itself writes.
    pub(super) fn reply(&self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        let proto = self.proto();
        self.window.reply(|out| write(&mut ReplyWriter::new(out, proto)));
    }

    pub(super) fn reply_ok(&self) {
        self.reply(|reply| reply.simple("OK"));
    }

    pub(super) fn reply_error(&self, text: &str) {
        self.reply(|reply| reply.error(text));
    }

    /// Appends the reply of a shard, or the error that stands for it.
    pub(super) fn deliver(&self, result: Result<Bytes, ExecError>) {
        match result {
            Ok(reply) => self.window.reply_with([reply]),
            Err(ExecError::Refused(reply)) if !errors::is_unsent(&reply) => self.window.reply_with([reply]),
            Err(error) => self.reply(|reply| errors::exec(reply, &error, &self.context.upstreams)),
        }
    }

    /// Appends the error for a request that has no plan.
    pub(super) fn deliver_refusal(&self, refusal: &Refusal) {
        if refusal.crosses_shards {
            self.context.counts.count_cross_shard(refusal.pending.spec.name);
        }
        self.reply(|reply| reply.error(&refusal.text));
    }

    /// Refuses a request before it runs or is queued.
    pub(super) fn refuse_outright(&mut self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        self.reply(write);
        self.advance_reply_mode();
    }

    /// Notes that a request has its reply, or its entry in the window. CLIENT REPLY SKIP means the request after it.
    #[inline(always)]
    pub(super) fn advance_reply_mode(&mut self) {
        if self.state.reply_mode != ReplyMode::On {
            self.follows_muted = true;
            self.state.reply_mode = self.state.reply_mode.next();
            self.follow_reply_mode();
        }
    }

    /// Makes the window mute as CLIENT REPLY says now.
    #[inline(never)]
    pub(super) fn follow_reply_mode(&self) {
        self.window.set_muted(self.state.reply_mode.mutes());
    }

    /// Records for WAIT the shards that `pending` may write. For EXEC, the commands of the `queue` decide.
    pub(super) fn note_write(&mut self, pending: &Pending, queue: Option<&Queue>) {
        self.writes.note_request(pending, queue, self.state.profile.db, &self.context.upstreams);
    }

    /// Whether the client's settings let a read go to a replica. Invalidations come from the primary, so CLIENT TRACKING does not.
    pub(super) fn allows_replica(&self) -> bool {
        self.state.profile.tracking.is_none() && self.state.reads_replicas.unwrap_or(!self.context.is_strict())
    }

    /// Notes that the client does something at any of the primaries.
    pub(super) fn leave_replicas(&mut self) {
        if let Some(reads) = &mut self.replica_reads {
            reads.leave();
        }
    }

    /// The client's side of CLIENT TRACKING, with the `queue` of its MULTI.
    pub(super) fn tracking<'a>(&'a mut self, queue: Option<&'a Queue>) -> Tracking<'a> {
        Tracking { tracked: &self.tracked, client: &mut self.state, queue, window: &self.window, scripts: &self.context.services.scripts }
    }

    /// Tells the tracker which replies have left. Returns whether it waits for further ones.
    #[inline(always)]
    pub(super) fn tell_tracker(&self) -> bool {
        self.state.profile.tracking.is_some() && self.tracked.note_answered(&self.window)
    }

    /// If the client monitors, shows it the waiting lines.
    pub(super) fn drain_monitor(&self, cx: &TaskContext<'_>) {
        if let Some(monitoring) = &self.monitoring {
            monitoring.drain(&self.window, cx);
        }
    }

    /// Registers the session's running task, so that it is woken when there is something to do.
    pub(super) fn register(&self, cx: &TaskContext<'_>) {
        // `ClientShared::wake` consumes the waker that `is_served_by` registers. Only idle clients are woken that way more than once.
        if self.window.register(cx) || self.context.clients.registry.times().idle_timeout().is_some() {
            self.state.is_served_by(cx);
        }
    }

    /// Whether the session is to end now: the client was killed, or does not read what it is sent.
    pub(super) fn is_doomed(&mut self, cx: &TaskContext<'_>) -> bool {
        if self.window.writer().is_overrun() && !self.state.is_killed() {
            self.give_up(Limit::MessageBytes);
        }
        self.state.is_called() && self.attend(cx)
    }

    /// Disconnects the client, because it has exceeded `limit`.
    pub(super) fn give_up(&self, limit: Limit) {
        self.log_limit(limit);
        self.state.shared().kill();
    }

    pub(super) fn log_limit(&self, limit: Limit) {
        self.state.shared().log_limit(limit);
    }

    /// Whether the session is to end because the process is to stop.
    pub(super) fn is_leaving(&self) -> bool {
        let registry = &self.context.clients.registry;
        registry.is_draining() && self.state.shared().age(self.context.engine.now()) >= registry.newcomers()
    }

    /// Notes if the client has left while its last request waited. Called when the session goes on after a wait.
    pub(super) fn note_if_left_during_wait(&mut self) {
        let waited = self.context.engine.now().saturating_duration_since(self.state.profile.last_interaction);
        if waited >= LONG_WAIT && self.window.writer().is_closed_by_client() {
            self.state.is_long_gone = true;
        }
    }
}

/// More than one tick of the worker's clock. A plain round trip takes far less.
const LONG_WAIT: Duration = Duration::from_millis(150);
