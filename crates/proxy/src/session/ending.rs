//! How a session ends, and what becomes of the requests that it has read.
//!
//! A server runs what it has read before it notices that the client has closed. Loggers and counters rely on that. So the end of a
//! connection ends only its input and its output. The session goes on until its *backlog* has run: the requests that were read and have
//! not begun, or have to be sent again.
//!
//! | what happens | the backlog |
//! |---|---|
//! | the client closes or resets its connection | runs; replies that the socket refuses are dropped |
//! | the process stops | runs; when the stop is overdue, the session takes no further input |
//! | the client leaves while a blocking command waits | is shed: it was to run after a reply that never comes |
//! | the client leaves, or the stop is overdue, during a CLIENT PAUSE | is shed, as by a server: a client that times out sends it again |
//! | weft fails to serve a muted request | is shed from the first request on that would get a reply |
//! | the client is killed | is shed |
//! | [departed clients](crate::departed) exceed their budget | is shed if it is among the newest, and has stopped moving |
//!
//! What is shed is counted and logged.
//!
//! A session also ends when its client [migrates](crate::session::placement). Its backlog then goes to the other worker.
//!
//! A mistake in a muted request, such as `WRONGTYPE`, and the `OOM` of a shard at its `maxmemory` pass in silence, as with Redis. They do
//! not count as a failure to serve it.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use weft_metrics::{Counter, Limit};
use weft_routing::plan::Pending;

use super::Session;
use super::placement::{MigratingClient, SessionState};
use super::socket::Socket;

impl Session {
    /// Ends the session, and sheds what is left of its backlog.
    pub(super) async fn end(mut self: Box<Self>) {
        if self.scheduler.is_running() {
            self.socket.close_output();
            poll_fn(|cx| self.poll_last_rounds(cx)).await;
        }
        self.note_shed(self.client.window.unsent());
        self.shed_input();
        if self.socket.has_ended() {
            let context = Rc::clone(&self.client.context);
            context.sockets.closing.close(self.into_socket()).await;
        }
    }

    /// Ready when the rounds that had begun have ended, and so have released their locks.
    fn poll_last_rounds(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.client.window.writer_mut().shut_down();
        // Either all jobs are answered, or the client was killed. So the scheduler begins nothing new.
        let _ = self.scheduler.poll(&mut self.client, cx);
        if self.scheduler.is_running() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Drops all other parts, so that the client no longer counts while its socket waits to be closed.
    fn into_socket(self: Box<Self>) -> Socket {
        self.socket
    }

    /// For a session that takes no more input: ready when all its replies are written, or its client has been disconnected.
    pub(super) fn poll_last_replies(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.socket.answer_oversize(&mut self.client, cx);
        self.note_undispatched(0);
        // A retry waits for room in the output. If the client does not read, only the periodic check makes that room.
        if self.client.window.has_retries() {
            if self.disconnect_if_stuck() {
                return Poll::Ready(());
            }
            self.client.window.note_wait(&self.client.context.sockets.idle_buffers);
        }
        if self.client.window.is_flushed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether the client has sent no request for so long that it is to be disconnected. Called when there is nothing to read from it.
    pub(super) fn is_idle_for_long(&self) -> bool {
        let Some(timeout) = self.client.context.clients.registry.times().idle_timeout() else { return false };
        self.client.window.is_empty() && self.client.state.profile.is_idle(timeout, self.client.context.engine.now())
    }

    /// Whether the process is to stop and this session is done: all requests are answered, and no transaction is under way.
    pub(super) fn is_drained(&self) -> bool {
        let is_done = self.client.window.is_flushed() && !self.transaction.has_begun() && !self.socket.has_input();
        is_done && self.client.is_leaving() && !self.socket.has_unread()
    }

    /// Disconnects a client that waits for weft to read more, and has read nothing itself for long. Returns whether it did.
    pub(super) fn disconnect_if_stuck(&self) -> bool {
        if !self.client.window.writer().flow.is_stuck() {
            return false;
        }
        let has_more = self.intake.waiting().is_some() || self.socket.has_input() || self.socket.has_unread();
        if has_more {
            self.client.give_up(Limit::OutputBytes);
        }
        has_more
    }

    /// Reads on behalf of a session that starts nothing now, until the input has `bytes_max` bytes.
    pub(super) fn read_ahead(&mut self, bytes_max: usize, cx: &mut Context<'_>) {
        while !self.socket.has_ended() && self.socket.input_len() < bytes_max && self.poll_input(cx).is_ready() {}
    }

    /// If the stop of the process is overdue, makes the session independent of its client: it waits neither for input nor for a reader.
    #[cold]
    pub(super) fn heed_stop(&mut self, cx: &mut Context<'_>) {
        if !self.client.context.clients.registry.is_overdue() {
            return;
        }
        // Such a client learns from missing replies which of its requests have not run. Any other relies on all that it has sent.
        let awaits_replies = !self.client.state.reply_mode.mutes() && !self.client.window.writer().is_closed_by_client();
        if !awaits_replies {
            self.read_ahead(LAST_INPUT_BYTES_MAX, cx);
        }
        if awaits_replies || self.socket.input_len() >= LAST_INPUT_BYTES_MAX || !self.socket.has_unread() {
            self.socket.end_input();
        }
        self.client.window.writer_mut().write_or_shut_down(cx);
    }

    /// Drops the requests that are not in the window yet, and lets the session end when those in the window have.
    pub(super) fn shed_input(&mut self) {
        // What follows QUIT or a protocol error is not meant to run.
        if self.client.is_closing {
            return;
        }
        self.client.is_closing = true;
        let mut requests = usize::from(self.intake.take_waiting().is_some());
        while let Ok(Some(_)) = self.socket.decode(self.client.limits()) {
            requests += 1;
        }
        self.note_shed(requests);
    }

    /// Whether `pending` is a blocking pop that comes too late. What it finds may have been pushed after its client left, and would be lost.
    /// At a server, such a pop has blocked and ended with the connection.
    pub(super) fn is_late_pop(&self, pending: &Pending) -> bool {
        self.client.state.is_long_gone && pending.spec.is_write() && self.transaction.may_block(pending)
    }

    /// Counts and logs that so many `requests` were read and will not run.
    fn note_shed(&self, requests: usize) {
        if requests == 0 {
            return;
        }
        self.client.context.counts.add(Counter::Shed, requests as u64);
        if let Some(times) = self.client.context.warnings.shed_requests.due(self.client.context.engine.now()) {
            tracing::warn!(
                client = self.client.state.id(),
                address = %self.client.state.peer().addr,
                requests,
                times,
                "requests were shed: their client was disconnected, left while it was blocked or paused, or left when too many others had"
            );
        }
    }

    /// Notes that the client is active, and decides whether it is to migrate.
    pub(super) fn note_activity(&mut self) {
        if self.migration.note_activity(&self.client.context.active_clients) && self.can_migrate() {
            self.migration.start(&self.client.context.active_clients);
        }
    }

    /// Whether the session goes on, and the worker holds nothing for the client except what is in flight.
    fn can_migrate(&self) -> bool {
        !self.transaction.has_begun()
            && self.client.monitoring.is_none()
            && self.client.state.profile.tracking.is_none()
            && !self.client.state.profile.subscriptions.any()
            && !self.client.is_closing
            && !self.client.context.clients.registry.is_draining()
    }

    /// The worker that the client migrates to now, if all its requests are answered.
    pub(super) fn migration_due(&self) -> Option<usize> {
        let worker = self.migration.target?;
        let is_idle = self.client.window.is_flushed() && !self.client.window.has_retries() && self.scheduler.is_idle();
        is_idle.then_some(worker)
    }

    /// Sends the client to `worker`.
    pub(super) fn migrate(self: Box<Self>, worker: usize) {
        let context = Rc::clone(&self.client.context);
        let Some(mut migrant) = self.into_migrant() else { return };
        context.counts.count(Counter::ClientsMoved);
        migrant.state.writes.follow(&context.upstreams);
        context.placement.send(worker, migrant);
    }

    /// Drops everything else that the session holds, before the next worker may claim it.
    fn into_migrant(self: Box<Self>) -> Option<MigratingClient> {
        let Self { socket, mut intake, client, transaction, registration, .. } = *self;
        let (stream, socket) = socket.into_parts()?;
        let has_failed_muted = client.window.writer().has_failed_muted;
        let state = SessionState {
            socket,
            waiting: intake.take_waiting(),
            contention_hint: transaction.contention_hint,
            writes: client.writes,
            has_past: true,
            has_failed_muted,
        };
        Some(MigratingClient { client: client.state, registration, stream, state })
    }
}

/// More than the buffers at both ends of a connection hold on Linux. A client that goes on sending cannot prolong a stop beyond it.
const LAST_INPUT_BYTES_MAX: usize = 16 * 1024 * 1024;
