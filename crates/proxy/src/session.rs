//! One client connection. A session reads requests from its socket, starts them, and keeps their order. It also has the client's MULTI.
//!
//! A request passes these modules from top to bottom:
//!
//! | module | job |
//! |---|---|
//! | `task` | reads and decodes requests, writes replies, and ends the session |
//! | `admission`, `permission` | look up the command, check the user's ACL rules, and reserve memory for large requests |
//! | `dispatch` | makes the request's plan, and passes it to one of the next three |
//! | `forward` | the fast path: writes a plain command to a shared connection, with its lock check |
//! | `submit` | hands a pipelined script, transaction or cross-shard command to the scheduler |
//! | `run_exclusive` | awaits a request while the client has no other one in flight |
//!
//! `multi` handles MULTI and EXEC. `connection` passes commands without keys to their handlers.
//!
//! The other modules do not see the [`Session`]:
//!
//! | module | job |
//! |---|---|
//! | `schedule` | the scheduler: runs a client's pipelined requests in batches |
//! | `placement` | balances clients between the workers |
//! | `context` | what the sessions of a worker share |
//! | `state` | the parts of a session that several modules use |

mod closing;
mod context;
mod direct;
mod dispatch;
mod exclusive;
mod intake;
mod local;
mod pace;
mod permission;
mod placement;
mod replica_reads;
mod schedule;
mod state;
mod submit;
mod task;
mod transaction;

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context as TaskContext;
use std::time::Instant;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tracing::Instrument as _;
use weft_metrics::Limit;
use weft_redis::command::{CommandSpec, Handling};
use weft_redis::resp::{Limits, ReplyWriter, Request, error_reply};
use weft_routing::plan::Pending;
use weft_shards::upstream::SharedConn;
use weft_txn::lock_time;

pub(crate) use self::context::{ClientSockets, Context, Warnings};
use self::direct::Forwarding;
pub(crate) use self::placement::{ActiveClients, MigratingClient, Placement};
use self::placement::{Migration, SessionState};
use self::state::{Intake, Mode, Watched};
use self::submit::Pipeline;
use crate::clients::budget::{Claim, Kept, Running};
use crate::clients::slow_log::{Answered, Words};
use crate::clients::{ClientState, Registration, pause};
use crate::commands::all_shards::Writes;
use crate::execute::Executor;
use crate::monitor::Monitoring;
use crate::pubsub::subscriptions::Subscriptions;
use crate::tracking::{CacheTracking, Tracking};
use crate::window::Window;
use crate::writer::Room;

/// A client's connection.
///
/// The order of the fields matters. What every request needs comes first, on as few cache lines as possible. What is rare and large is
/// boxed. With many clients, none of this is in the processor's nearest cache when it is needed.
#[repr(C)]
struct Session {
    context: Rc<Context>,
    window: Rc<Window>,
    mode: Mode,
    /// Set while the client is in MONITOR.
    monitoring: Option<Box<Monitoring>>,
    forwarding: Forwarding,
    pipeline: Pipeline,
    migration: Migration,
    intake: Intake,
    client: ClientState,
    /// The client's share of the budget.
    claim: Rc<Claim>,
    /// What WAIT has to know about the client's writes.
    writes: Writes,
    tracked: CacheTracking,
    watched: Watched,
    subscriptions: Subscriptions,
    /// Keeps the client in the registry.
    registration: Registration,
}

/// Serves a client until it has disconnected and its requests have run, it is disconnected, or it migrates to another worker.
///
/// This is not an `async fn`, because that would keep its arguments as long as it runs. An idle client costs mostly this future and the
/// session.
pub(crate) fn serve(context: Rc<Context>, client: ClientState, registration: Registration, stream: TcpStream) -> impl Future<Output = ()> {
    tracing::debug!(client = client.id(), address = %client.peer().addr, "a client has connected");
    begin(context, client, registration, stream, SessionState::default())
}

/// Continues to serve a client that migrates from another worker.
///
/// # Errors
/// When the runtime does not take its socket.
pub(crate) fn receive(context: Rc<Context>, migrant: MigratingClient) -> io::Result<impl Future<Output = ()>> {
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
    window.log_slow_requests(&context.clients.slow_log, client.shared());
    let claim = Rc::new(Claim::new(Arc::clone(&context.clients.budget), Arc::clone(client.shared())));
    window.writer_mut().limit(context.config.limits.client_output_bytes_max, &claim);
    context.sockets.departed.add(&window, &claim);
    let subscriptions = Subscriptions::new(&context.services.pubsub, &client, Rc::clone(&window), &context.clients.budget);
    let session = Box::new(Session {
        tracked: CacheTracking::new(
            Rc::clone(&context.services.tracker),
            client.id(),
            Rc::clone(subscriptions.listener()),
            &context.clients.budget,
        ),
        subscriptions,
        forwarding: Forwarding::new(context.config.replicas.read_from, has_past),
        pipeline: Pipeline::new(context.config.pipeline_order),
        migration: Migration::new(&context.active_clients),
        intake: Intake { stalled, ..Intake::default() },
        watched: Watched { keys: None, memory: Kept::new(&context.clients.budget), contention_hint },
        mode: Mode::Plain,
        monitoring: None,
        context,
        window,
        client,
        claim,
        writes,
        registration,
    });
    // A span costs each poll of its task, so it exists only where the log asks for details.
    let span = tracing::debug_span!("client", id = session.client.id());
    task::run(session, stream, tls, input, decoder).instrument(span)
}

/// Tells a client that too many clients are connected.
pub(crate) async fn turn_away(mut stream: TcpStream) {
    // This is a courtesy: it does not matter whether the text arrives.
    let _ = stream.write_all(format!("-{}\r\n", error_reply::MAX_CLIENTS).as_bytes()).await;
}

impl Session {
    /// Appends a reply that weft itself writes.
    fn reply(&self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        let proto = self.client.proto();
        self.window.reply(|out| write(&mut ReplyWriter::new(out, proto)));
    }

    /// What runs a request for the client as it is now.
    fn executor(&self) -> Executor {
        Executor {
            services: Rc::clone(&self.context.services),
            databases: self.context.commands.settings.databases.get().count(),
            db: self.client.profile.db,
            proto: self.client.proto(),
            caller: self.caller(),
            is_tracked: self.client.profile.tracking.is_some(),
            noloop_client: self.client.profile.tracking.filter(|terms| terms.noloop).map(|_| self.client.id()),
            begun: Instant::now(),
            deferred_notes: None,
        }
    }

    fn tracking(&mut self) -> Tracking<'_> {
        Tracking {
            tracked: &self.tracked,
            client: &mut self.client,
            queue: self.mode.queue(),
            window: &self.window,
            scripts: &self.context.services.scripts,
        }
    }

    /// Tells the tracker which replies have left. Returns whether it waits for further ones.
    #[inline(always)]
    fn tell_tracker(&self) -> bool {
        self.client.profile.tracking.is_some() && self.tracked.note_answered(&self.window)
    }

    /// If the client monitors, shows it the waiting lines.
    fn drain_monitor(&self, cx: &TaskContext<'_>) {
        if let Some(monitoring) = &self.monitoring {
            monitoring.drain(&self.window, cx);
        }
    }

    /// The limits of the decoder. They are tighter before the client has authenticated.
    fn limits(&self) -> &Limits {
        if self.client.authenticated { &self.context.engine.limits } else { &Limits::UNAUTHENTICATED }
    }

    /// Notes that a request was sent on `conn`.
    #[inline(always)]
    fn note_sent(&mut self, conn: &Rc<SharedConn>) {
        if conn.is_full(self.context.config.upstream.pending_bytes_max) {
            self.forwarding.full_conn = Some(Rc::clone(conn));
        }
    }

    /// Records the shards that `pending` may write, for WAIT.
    fn note_write(&mut self, pending: &Pending) {
        self.writes.note_request(pending, self.mode.queue(), self.client.profile.db, &self.context.upstreams);
    }

    /// Logs the command that began at `begun` and has its reply now, if it is slow. A large reply still has to go to the client.
    fn note_time(&self, begun: Instant, words: impl FnOnce() -> Words) {
        let log = &self.context.clients.slow_log;
        if log.is_slow(begun.elapsed()) || self.window.writer().out.has_large() {
            let answered = Answered::new(log, self.client.shared(), words(), begun, lock_time()).with_shards(&self.context.upstreams);
            self.window.writer_mut().out.note_written(answered);
        }
    }

    /// Whether the session may take one more request. If not, the session's task is woken when that may have changed.
    #[inline(always)]
    fn has_room(&mut self, cx: &TaskContext<'_>) -> bool {
        let is_free = self.forwarding.full_conn.is_none() && self.migration.target.is_none() && self.room() == Room::Free;
        is_free || self.finds_room(cx)
    }

    #[inline(always)]
    fn room(&self) -> Room {
        self.window.room(self.context.config.limits.client_pending_commands_max)
    }

    #[cold]
    fn finds_room(&mut self, cx: &TaskContext<'_>) -> bool {
        if let Some(conn) = &self.forwarding.full_conn {
            if conn.poll_room(cx, self.context.config.upstream.pending_bytes_max).is_pending() {
                return false;
            }
            self.forwarding.full_conn = None;
        }
        if self.migration.target.is_some() {
            return false;
        }
        match self.room() {
            Room::Free => true,
            Room::Shared => self.claim.poll_grow(self.buffered(), cx).is_ready(),
            Room::None => false,
        }
    }

    /// Registers the session's running task, so that it is woken when there is something to do.
    fn register(&self, cx: &TaskContext<'_>) {
        // `ClientShared::wake` consumes the waker that `is_served_by` registers. Only idle clients are woken that way more than once.
        if self.window.register(cx) || self.context.clients.registry.times().idle_timeout().is_some() {
            self.client.is_served_by(cx);
        }
    }

    /// Whether anything may keep the session from taking requests: it is to end, to send requests again, or to migrate.
    #[inline]
    fn is_interrupted(&self) -> bool {
        self.window.is_interrupted() || self.client.is_called() || self.migration.target.is_some()
    }

    /// Whether the session is to end now: the client was killed, or does not read what it is sent.
    fn is_doomed(&mut self, cx: &TaskContext<'_>) -> bool {
        if self.window.writer().is_overrun() && !self.client.is_killed() {
            self.give_up(Limit::MessageBytes);
        }
        self.client.is_called() && self.attend(cx)
    }

    /// Disconnects the client, because it has exceeded `limit`.
    fn give_up(&self, limit: Limit) {
        self.log_limit(limit);
        self.client.shared().kill();
    }

    fn log_limit(&self, limit: Limit) {
        self.client.shared().log_limit(limit);
    }

    /// Whether the client has sent no request for so long that it is to be disconnected. Called when there is nothing to read from it.
    fn is_idle_for_long(&self) -> bool {
        let Some(timeout) = self.context.clients.registry.times().idle_timeout() else { return false };
        self.window.len() == 0 && self.client.profile.is_idle(timeout, self.context.engine.now())
    }

    /// Whether the session is to end because the process is to stop.
    fn is_leaving(&self) -> bool {
        let registry = &self.context.clients.registry;
        registry.is_draining() && self.client.shared().age(self.context.engine.now()) >= registry.newcomers()
    }

    /// Whether the process is to stop and this session is done: all requests are answered, and no transaction is under way.
    fn is_drained(&self) -> bool {
        self.is_leaving()
            && self.window.len() == 0
            && self.window.writer().out.is_empty()
            && matches!(self.mode, Mode::Plain)
            && self.watched.keys.is_none()
    }

    /// Whether `pending` has to wait for the end of a CLIENT PAUSE or, if it was just read, for SUBSCRIBEs.
    fn is_paused(&mut self, pending: &Pending, is_new: bool) -> bool {
        let pause = self.context.clients.registry.pause();
        let only_reads = self.intake.reads_in_pause.take() == Some(pause.number());
        pause.holds(!only_reads && self.may_replicate(pending)) || is_new && self.is_behind_subscribes(pending)
    }

    /// Whether `pending`, which was just read, has to wait for SUBSCRIBEs from the client's host.
    fn is_behind_subscribes(&mut self, pending: &Pending) -> bool {
        if matches!(pending.spec.handling, Handling::Local | Handling::PubSub) {
            return false;
        }
        // The client's own SUBSCRIBEs are done, because they run exclusively.
        self.intake.subscribing = None;
        self.context.services.pubsub.is_subscribing(self.client.peer().addr.host())
    }

    /// Whether CLIENT PAUSE counts `pending` as a write. For EXEC, the queued commands decide.
    fn may_replicate(&self, pending: &Pending) -> bool {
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
        let scripts = Rc::clone(&self.context.services.scripts);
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
    fn running(&self, pending: &Pending) -> Running {
        if self.may_replicate(pending) { Running::Write } else { Running::Read }
    }

    /// How many bytes the session holds, beside input that is not decoded yet.
    #[inline(always)]
    fn buffered(&self) -> usize {
        let stalled = self.intake.stalled.as_ref().map_or(0, |pending| pending.request.bytes().len());
        let queued = match &self.mode {
            Mode::Plain => 0,
            Mode::Multi(queue) => queue.bytes(),
        };
        stalled
            + queued
            + self.pipeline.schedule.as_ref().map_or(0, |schedule| schedule.weight())
            + self.window.sent()
            + self.window.buffered()
    }
}
