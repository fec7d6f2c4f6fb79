//! One client's connection: its state, its requests in flight and its transaction.
//!
//! The upper modules act on the session. A request passes them from top to bottom:
//!
//! | module | what it does |
//! |---|---|
//! | `task` | reads the socket, and drives the three ways below |
//! | `admission`, `permission` | which requests run at all, and when; what the client's user may do |
//! | `dispatch` | chooses the way of a command |
//! | `forward` | the fast path: sends plain commands to their shard or a replica, with the lock check that they need |
//! | `submit` | hands scripts, transactions, commands over shards and all that must follow them to the scheduler |
//! | `run_exclusive` | runs a request with nothing else in flight |
//!
//! `multi`, `pubsub`, `monitor`, `connection`, `all_shards` and `operator` each have one kind of commands that
//! need the connection's state. `placement` moves a session to another worker.
//!
//! The lower modules never see the session, and each uses only those below it; `tests/tidy.rs` checks that.
//!
//! | module | what it does |
//! |---|---|
//! | `schedule` | runs a connection's requests together, in the order that `order` demands |
//! | `blocking`, `tracking`, `subscriptions` | a client that waits for a key; what it caches; its channels |
//! | `keyed`, `cross_shard`, `script`, `publish` | run one request, for an `executor` |
//! | `paused`, `barrier` | let reads through while writes are paused; hold commands back while keys move |
//! | `hub` | the worker's subscriptions |
//! | `window` | puts replies in order, and writes them |
//! | `queue`, `wake`, `split`, `weight` | the commands of a MULTI; what a write owes to blocked clients; MGET and the like in parts; a request's memory |
//! | `local` | the commands that need no shard (pure) |
//! | `rescue` | the one place where an error becomes bytes |
//!
//! What concerns all clients of the process is in [`crate::clients`].

pub(crate) mod admission;
pub(crate) mod connection;
pub(crate) mod dispatch;
pub(crate) mod forward;
pub(crate) mod multi;
pub(crate) mod permission;
pub(crate) mod placement;
pub(crate) mod run_exclusive;
pub(crate) mod schedule;
pub(crate) mod submit;
pub(crate) mod task;

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context as TaskContext;
use std::time::Instant;

use bytes::BytesMut;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tracing::Instrument as _;
use weft_redis::command::{CommandSpec, Handling, MultiKeyClass};
use weft_redis::resp::{Limits, ReplyWriter, Request, error_reply};
use weft_shards::config::{Config, Current, Isolation, PipelineOrder, ReadFrom};
use weft_shards::metrics::{Counter, Metrics, Seldom, WorkerMetrics};
use weft_shards::plan::Pending;
use weft_shards::topology::Topology;
use weft_shards::upstream::{ConnIndex, Replicas, SharedConn, Upstreams};
use weft_txn::watch::Watch;
use weft_txn::{ContentionHint, Engine, lock_time};

use crate::clients::budget::{Claim, Kept, Running};
use crate::clients::slow_log::{Answered, Words};
use crate::clients::{Budget, ClientRegistry, ClientState, Registration, SlowLog, Users, pause};
use crate::commands::Commands;
use crate::execute::{Executor, Services};
use crate::monitor::{Monitor, Monitoring};
use crate::order::Lane;
use crate::paused::Detours;
use crate::pubsub::PubSub;
use crate::pubsub::pending_subscribes::Subscribing;
use crate::pubsub::subscriptions::Subscriptions;
use crate::queue::Queue;
use crate::scripts::Scripts;
use crate::tracking::tracker::Tracker;
use crate::tracking::{CacheTracking, Tracking};
use crate::weight::Weight;
use crate::window::{Room, Window};
use forward::WriteRuns;
use forward::apart::AppliedLimit;
use forward::replica_reads::ReplicaReads;
use placement::SessionState;
use schedule::{Pace, Schedule};

pub use crate::barrier::Barrier;
pub use crate::blocking::Blocking;
pub use crate::commands::local::info::ServerIdentity;
pub use crate::commands::local::weft::Inquiry;
pub use crate::commands::local::{Databases, LocalSettings};
pub use crate::commands::operator::console::{Operator, OperatorRefusal, Question, ShardReport, clients};
pub use crate::commands::operator::sight::Sight;
pub use crate::departed::Departed;
pub use crate::window::IdleBuffers;
pub use placement::{ActiveClients, MigratingClient, Placement};
pub use schedule::Contention;
pub use task::closing::Closing;

/// State that the sessions of a worker share.
pub struct Context {
    /// The configuration.
    pub config: Current<Config>,
    /// Connections to the shards.
    pub upstreams: Rc<Upstreams>,
    /// Connections to their replicas.
    pub replicas: Replicas,
    /// Holds commands back while keys change their shard.
    pub barrier: Barrier,
    /// Reads that go round the connections which a paused shard holds back.
    pub(crate) detours: Rc<Detours>,
    /// Which keys pipelines should not lock.
    pub contention: Rc<Contention>,
    /// Runs transactions.
    pub engine: Rc<Engine>,
    /// What executors need.
    pub(crate) services: Rc<Services>,
    /// The clients of all workers.
    pub registry: Arc<ClientRegistry>,
    /// The users that clients may be.
    pub users: Arc<Users>,
    /// How much memory the clients of all workers together may hold.
    pub budget: Arc<Budget>,
    /// The clients' scripts and functions.
    pub(crate) scripts: Rc<Scripts>,
    /// Runs blocking commands, and wakes their clients after writes.
    pub blocking: Rc<Blocking>,
    /// MONITOR.
    pub(crate) monitor: Monitor,
    /// Publish/subscribe.
    pub(crate) pubsub: Rc<PubSub>,
    /// CLIENT TRACKING for this worker's clients.
    pub(crate) tracker: Rc<Tracker>,
    /// The topology's control plane.
    pub topology: Topology,
    /// Which worker serves which client.
    pub placement: Arc<Placement>,
    /// How many of this worker's clients are active, and how many are to migrate.
    pub active_clients: ActiveClients,
    /// The buffer that sockets are read into; see `task`.
    pub scratch: RefCell<BytesMut>,
    /// Idle clients whose buffers may be freed.
    pub resting: IdleBuffers,
    /// The sockets of clients that have left.
    pub closing: Closing,
    /// The clients that have left before their requests have run.
    pub departed: Departed,
    /// What the configuration says about connections.
    pub settings: Rc<LocalSettings>,
    /// Clients that gave a wrong password, for the log.
    pub refused: Seldom,
    /// Clients that speak TLS on a port without it, for the log.
    pub misdirected: Seldom,
    /// Sessions that have ended without running all requests, for the log.
    pub cut_short: Seldom,
    /// The commands that took long.
    pub slow_log: Arc<SlowLog>,
    /// Runs the commands without keys.
    pub(crate) commands: Commands,
    /// The counters of all workers.
    pub metrics: Arc<Metrics>,
    /// The counters of this worker.
    pub counts: Arc<WorkerMetrics>,
}

impl Context {
    /// A number that changes when a request of this worker's clients begins or ends.
    pub fn progress(&self) -> u64 {
        self.barrier.answered().wrapping_add(self.counts.get(Counter::Commands))
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.config.isolation == Isolation::Strict
    }

    /// Whether a transaction concerns only its client and its shard. That is so while no client blocks on a key, monitors or runs a long script,
    /// and replicas need not confirm transactions.
    pub(crate) fn is_undisturbed(&self) -> bool {
        let waits = !self.blocking.waiting().is_empty();
        !waits && !self.monitor.is_any() && !self.scripts.cache.running.is_long() && !self.config.transactions.wait.is_required()
    }
}

/// A client's connection.
///
/// The order of the fields matters. What every request needs comes first, on as few cache lines as possible. What is rare and large is
/// boxed. With many clients, none of this is in the processor's nearest cache when it is needed.
#[repr(C)]
pub(crate) struct Session {
    pub(crate) context: Rc<Context>,
    pub(crate) window: Rc<Window>,
    /// The connection that the last request was sent on, if it was full then. The session takes no more requests until that connection has
    /// room.
    pub(crate) full_conn: Option<Rc<SharedConn>>,
    /// A request that could not be sent yet. The session does not look at the requests behind it.
    pub(crate) stalled: Option<Box<Pending>>,
    /// The unfinished jobs, if there are any.
    pub(crate) schedule: Option<Box<Schedule>>,
    /// What its earlier jobs have shown, if it has had any.
    pub(crate) pace: Option<Rc<Pace>>,
    pub(crate) mode: Mode,
    /// Set if reads may go to replicas.
    pub(crate) replica_reads: Option<Box<ReplicaReads>>,
    /// Set while the client is in MONITOR.
    pub(crate) monitoring: Option<Box<Monitoring>>,
    /// The worker that the client is to migrate to.
    pub(crate) leaving: Option<usize>,
    /// Set while commands of other clients wait for this one's SUBSCRIBE.
    pub(crate) subscribing: Option<Subscribing>,
    /// See [`ActiveClients`].
    pub(crate) seen: u32,
    /// Which write batcher sends the session's writes while any of them is in flight.
    pub(crate) conn_index: ConnIndex,
    /// The limit by which the requests in flight have got their connections.
    output_limit: AppliedLimit,
    /// The session reads no more, and ends when all replies are written.
    pub(crate) closing: bool,
    /// The client has sent more behind the request that is being dispatched.
    pub(crate) is_followed: bool,
    pub(crate) order: PipelineOrder,
    pub(crate) lane: Lane,
    /// Writes that were dispatched but not sent yet.
    pub(crate) runs: WriteRuns,
    pub(crate) client: ClientState,
    /// The client's share of the budget.
    pub(crate) claim: Rc<Claim>,
    /// The weight of the last heavy request, for the time in which it waits or runs.
    pub(crate) weight: Weight,
    /// What WAIT has to know about the client's writes.
    pub(crate) writes: crate::commands::all_shards::Writes,
    pub(crate) tracked: CacheTracking,
    /// The keys that EXEC depends on.
    pub(crate) watch: Option<Watch>,
    /// The memory for those keys.
    pub(crate) watch_kept: Kept,
    /// What the last EXEC over watched keys tells about the next one.
    pub(crate) contention_hint: ContentionHint,
    pub(crate) subscriptions: Subscriptions,
    /// The [pause](pause::Pause::number) during which the stalled request has turned out to only read.
    pub(crate) reads_in_pause: Option<u32>,
    /// Keeps the client in the registry.
    pub(crate) registration: Registration,
}

/// Whether commands run or are queued.
pub(crate) enum Mode {
    /// Commands run.
    Plain,
    /// After MULTI: commands are queued.
    Multi(Box<Queue>),
}

impl Mode {
    fn queue(&self) -> Option<&Queue> {
        match self {
            Self::Plain => None,
            Self::Multi(queue) => Some(queue),
        }
    }

    fn queue_mut(&mut self) -> Option<&mut Queue> {
        match self {
            Self::Plain => None,
            Self::Multi(queue) => Some(queue),
        }
    }
}

/// Serves a client until it has disconnected and its requests have run, it is disconnected, or it migrates to another worker.
///
/// This is not an `async fn`, because that would keep its arguments as long as it runs. An idle client costs mostly this future and the
/// session.
pub fn serve(context: Rc<Context>, client: ClientState, registration: Registration, stream: TcpStream) -> impl Future<Output = ()> {
    tracing::debug!(client = client.id(), address = %client.peer().addr, "a client has connected");
    begin(context, client, registration, stream, SessionState::default())
}

/// Continues to serve a client that migrates from another worker.
///
/// # Errors
/// When the runtime does not take its socket.
pub fn receive(context: Rc<Context>, migrant: MigratingClient) -> io::Result<impl Future<Output = ()>> {
    let MigratingClient { client, registration, stream, state } = migrant;
    let stream = TcpStream::from_std(stream)?;
    Ok(begin(context, client, registration, stream, state))
}

fn begin(
    context: Rc<Context>,
    client: ClientState,
    registration: Registration,
    stream: TcpStream,
    state: SessionState,
) -> impl Future<Output = ()> {
    let SessionState { input, decoder, stalled, contention_hint, writes, tls, has_past } = state;
    let window = Window::new(Arc::clone(&context.counts), Rc::downgrade(&context.upstreams));
    window.set_muted(client.reply_mode.mutes());
    context.barrier.add(&window);
    window.log_slow_requests(&context.slow_log, client.shared());
    let claim = Rc::new(Claim::new(Arc::clone(&context.budget), Arc::clone(client.shared())));
    window.charge_messages_to(&claim);
    context.departed.add(&window, &claim);
    let subscriptions = Subscriptions::new(&context.pubsub, &client, Rc::clone(&window), &context.budget);
    let seen = context.active_clients.turn();
    let session = Box::new(Session {
        tracked: CacheTracking::new(Rc::clone(&context.tracker), client.id(), Rc::clone(subscriptions.listener()), &context.budget),
        subscriptions,
        replica_reads: (context.config.replicas.read_from != ReadFrom::Primary).then(|| ReplicaReads::new(has_past)),
        claim,
        weight: Weight::default(),
        watch_kept: Kept::new(&context.budget),
        order: context.config.pipeline_order,
        lane: Lane::EMPTY,
        schedule: None,
        pace: None,
        is_followed: false,
        context,
        client,
        registration,
        window,
        mode: Mode::Plain,
        monitoring: None,
        watch: None,
        contention_hint,
        stalled,
        full_conn: None,
        runs: WriteRuns::default(),
        conn_index: ConnIndex::default(),
        output_limit: AppliedLimit::NONE,
        writes,
        closing: false,
        seen,
        leaving: None,
        subscribing: None,
        reads_in_pause: None,
    });
    // A span costs each poll of its task, so it exists only where the log asks for details.
    let span = tracing::debug_span!("client", id = session.client.id());
    task::run(session, stream, tls, input, decoder).instrument(span)
}

/// Tells a client that too many clients are connected.
pub async fn turn_away(mut stream: TcpStream) {
    // This is a courtesy: it does not matter whether the text arrives.
    let _ = stream.write_all(format!("-{}\r\n", error_reply::MAX_CLIENTS).as_bytes()).await;
}

impl Session {
    /// Appends a reply that weft itself writes.
    pub(crate) fn reply(&self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        let proto = self.client.proto();
        self.window.reply(|out| write(&mut ReplyWriter::new(out, proto)));
    }

    /// What runs a request for the client as it is now.
    pub(crate) fn executor(&self) -> Executor {
        Executor {
            services: Rc::clone(&self.context.services),
            databases: self.context.settings.databases.get().count(),
            db: self.client.profile.db,
            proto: self.client.proto(),
            caller: self.caller(),
            noloop_client: self.client.profile.tracking.filter(|terms| terms.noloop).map(|_| self.client.id()),
            begun: Instant::now(),
        }
    }

    pub(crate) fn tracking(&mut self) -> Tracking<'_> {
        Tracking {
            tracked: &self.tracked,
            client: &mut self.client,
            queue: self.mode.queue(),
            window: &self.window,
            scripts: &self.context.scripts,
        }
    }

    /// Tells the tracker which replies have left. Returns whether it waits for further ones.
    #[inline(always)]
    pub(crate) fn tell_tracker(&self) -> bool {
        self.client.profile.tracking.is_some() && self.tracked.note_answered(&self.window)
    }

    /// If the client monitors, shows it the waiting lines.
    pub(crate) fn drain_monitor(&self, cx: &TaskContext<'_>) {
        if let Some(monitoring) = &self.monitoring {
            monitoring.drain(&self.window, cx);
        }
    }

    /// The limits of the decoder. They are tighter before the client has authenticated.
    pub(crate) fn limits(&self) -> &Limits {
        if self.client.authenticated { &self.context.engine.limits } else { &Limits::UNAUTHENTICATED }
    }

    /// Notes that a request was sent on `conn`.
    #[inline(always)]
    pub(crate) fn note_sent(&mut self, conn: &Rc<SharedConn>) {
        if conn.is_full(self.context.config.upstream.pending_bytes_max) {
            self.full_conn = Some(Rc::clone(conn));
        }
    }

    /// Records the shards that `pending` may write, for WAIT.
    fn note_write(&mut self, pending: &Pending) {
        self.writes.note_request(pending, self.mode.queue(), self.client.profile.db, &self.context.upstreams);
    }

    /// Logs the command that began at `begun` and has its reply now, if it is slow. A large reply still has to go to the client.
    fn note_time(&self, begun: Instant, words: impl FnOnce() -> Words) {
        let log = &self.context.slow_log;
        if log.is_slow(begun.elapsed()) || self.window.with_out(|out| out.has_large()) {
            let answered = Answered::new(log, self.client.shared(), words(), begun, lock_time()).with_shards(&self.context.upstreams);
            self.window.with_out(|out| out.note_written(answered));
        }
    }

    /// Whether the session may take one more request. If not, the session's task is woken when that may have changed.
    #[inline(always)]
    pub(crate) fn has_room(&mut self, cx: &TaskContext<'_>) -> bool {
        let is_free = self.full_conn.is_none() && self.leaving.is_none() && self.room() == Room::Free;
        is_free || self.finds_room(cx)
    }

    #[inline(always)]
    pub(crate) fn room(&self) -> Room {
        self.window.room(self.context.config.limits.client_pending_commands_max)
    }

    #[cold]
    pub(crate) fn finds_room(&mut self, cx: &TaskContext<'_>) -> bool {
        if let Some(conn) = &self.full_conn {
            if conn.poll_room(cx, self.context.config.upstream.pending_bytes_max).is_pending() {
                return false;
            }
            self.full_conn = None;
        }
        if self.leaving.is_some() {
            return false;
        }
        match self.room() {
            Room::Free => true,
            Room::Shared => self.claim.poll_grow(self.buffered(), cx).is_ready(),
            Room::None => false,
        }
    }

    /// Registers the session's running task, so that it is woken when there is something to do.
    pub(crate) fn register(&self, cx: &TaskContext<'_>) {
        // `ClientShared::wake` consumes the waker that `is_served_by` registers. Only idle clients are woken that way more than once.
        if self.window.register(cx) || self.context.registry.times().idle_timeout().is_some() {
            self.client.is_served_by(cx);
        }
    }

    /// Whether anything may keep the session from taking requests: it is to end, to send requests again, or to migrate.
    #[inline]
    pub(crate) fn is_interrupted(&self) -> bool {
        self.window.is_interrupted() || self.client.is_called() || self.leaving.is_some()
    }

    /// Whether the session is to end now: the client was killed, or does not read what it is sent.
    pub(crate) fn is_doomed(&mut self, cx: &TaskContext<'_>) -> bool {
        if self.window.is_overrun() && !self.client.is_killed() {
            self.give_up(
                "disconnected: more messages wait for it than limits.client_output_bytes_max allows, or the memory of the process",
            );
        }
        self.client.is_called() && self.attend(cx)
    }

    /// Disconnects the client, and logs `why`.
    pub(crate) fn give_up(&self, why: &str) {
        tracing::warn!(client = self.client.id(), address = %self.client.peer().addr, bytes = self.window.buffered(), "{why}");
        self.client.shared().kill();
    }

    /// Whether the client has sent no request for so long that it is to be disconnected. Called when there is nothing to read from it.
    pub(crate) fn is_idle_for_long(&self) -> bool {
        let Some(timeout) = self.context.registry.times().idle_timeout() else { return false };
        self.window.len() == 0 && self.client.profile.is_idle(timeout, self.context.engine.now())
    }

    /// Whether the session is to end because the process is to stop.
    pub(crate) fn is_leaving(&self) -> bool {
        let registry = &self.context.registry;
        registry.is_draining() && self.client.shared().age(self.context.engine.now()) >= registry.newcomers()
    }

    /// Whether the process is to stop and this session is done: all requests are answered, and no transaction is under way.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_leaving()
            && self.window.len() == 0
            && self.window.out_len() == 0
            && matches!(self.mode, Mode::Plain)
            && self.watch.is_none()
    }

    /// Whether `pending` has to wait for the end of a CLIENT PAUSE or, if it was just read, for SUBSCRIBEs.
    pub(crate) fn is_paused(&mut self, pending: &Pending, is_new: bool) -> bool {
        let pause = self.context.registry.pause();
        let only_reads = self.reads_in_pause.take() == Some(pause.number());
        pause.holds(!only_reads && self.may_replicate(pending)) || is_new && self.is_behind_subscribes(pending)
    }

    /// Whether `pending`, which was just read, has to wait for SUBSCRIBEs from the client's host.
    fn is_behind_subscribes(&mut self, pending: &Pending) -> bool {
        if matches!(pending.spec.handling, Handling::Local | Handling::PubSub) {
            return false;
        }
        // The client's own SUBSCRIBEs are done, because they run exclusively.
        self.subscribing = None;
        self.context.pubsub.is_subscribing(self.client.peer().addr.host())
    }

    /// Whether CLIENT PAUSE counts `pending` as a write. For EXEC, the queued commands decide.
    pub(crate) fn may_replicate(&self, pending: &Pending) -> bool {
        match &self.mode {
            Mode::Multi(queue) if pending.spec.name == "exec" => queue.may_replicate(),
            _ => pause::may_replicate(pending.spec),
        }
    }

    /// Whether `pending` may run during CLIENT PAUSE WRITE, because its only possible writers are scripts with the flag `no-writes`. For
    /// EXEC, the queued commands decide. Finding a script's flags may need a shard.
    fn only_reads(&self, pending: &Pending) -> impl Future<Output = bool> + use<> {
        let writer = |(spec, request): (_, &Request)| pause::may_replicate(spec).then(|| (spec, request.clone()));
        let writers: Vec<(&'static CommandSpec, Request)> = match &self.mode {
            Mode::Multi(queue) if pending.spec.name == "exec" => queue.commands().filter_map(writer).collect(),
            _ => Vec::from_iter(writer((pending.spec, &pending.request))),
        };
        let scripts = Rc::clone(&self.context.scripts);
        async move {
            for (spec, request) in &writers {
                if !scripts.is_read_only(spec, request).await {
                    return false;
                }
            }
            true
        }
    }

    /// What `pending` may do if it runs now.
    pub(crate) fn running(&self, pending: &Pending) -> Running {
        if self.may_replicate(pending) { Running::Write } else { Running::Read }
    }

    /// How many bytes the session holds, beside input that is not decoded yet.
    #[inline(always)]
    pub(crate) fn buffered(&self) -> usize {
        let stalled = self.stalled.as_ref().map_or(0, |pending| pending.request.bytes().len());
        let queued = match &self.mode {
            Mode::Plain => 0,
            Mode::Multi(queue) => queue.bytes(),
        };
        stalled + queued + self.schedule.as_ref().map_or(0, |schedule| schedule.weight()) + self.window.sent() + self.window.buffered()
    }
}
