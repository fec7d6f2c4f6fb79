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
//! | the client is killed | is shed |
//! | [departed clients](crate::departed) exceed their budget | is shed if it is among the newest, and has stopped moving |
//!
//! What is shed is counted and logged.
//!
//! A session also ends when its client [migrates](crate::session::placement). Its backlog then goes to the other worker.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use rustix::net::{RecvFlags, recv};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use weft_metrics::Counter;
use weft_redis::command::{self, Handling};
use weft_redis::resp::RequestDecoder;
use weft_routing::plan::Pending;

use super::Downstream;
use crate::session::Session;
use crate::session::placement::{MigratingClient, SessionState};
use crate::session::state::{Intake, Mode, Watched};

impl Downstream {
    /// Reads on behalf of a session that dispatches nothing now, until the input has `bytes_max` bytes.
    pub(super) fn read_ahead(&mut self, session: &mut Session, bytes_max: usize, cx: &mut Context<'_>) {
        while !self.ended && self.input.len() < bytes_max && self.poll_input(session, cx).is_ready() {}
    }

    /// Records what the client would leave behind outside the window, including a `running` request of that many bytes.
    pub(super) fn note_undispatched(&self, session: &Session, running: usize) {
        let in_window = session.window.sent() + session.window.buffered();
        session.claim.set_undispatched(self.input.len() + running + session.buffered() - in_window);
    }

    /// Whether the socket has input. The runtime may not know that yet.
    pub(super) fn has_unread(&self) -> bool {
        let peeked = recv(self.stream.as_ref(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        peeked.is_ok_and(|(received, _)| received > 0)
    }

    /// If the stop of the process is overdue, makes the session independent of its client: it waits neither for input nor for a reader.
    #[cold]
    pub(super) fn heed_stop(&mut self, session: &mut Session, cx: &mut Context<'_>) {
        if !session.context.clients.registry.is_overdue() {
            return;
        }
        if session.awaits_replies() {
            self.ended = true;
        } else {
            self.read_ahead(session, LAST_INPUT_BYTES_MAX, cx);
            self.ended |= self.input.len() >= LAST_INPUT_BYTES_MAX || !self.has_unread();
        }
        session.window.writer_mut().write_or_shut_down(cx);
    }

    /// Whether to give up on a client because its next request waits for the end of a CLIENT PAUSE. Waits for SUBSCRIBEs are short.
    pub(super) fn leaves_pause(&self, session: &Session) -> bool {
        let registry = &session.context.clients.registry;
        let Some(next) = session.intake.stalled.as_ref().filter(|next| registry.pause().holds(session.may_replicate(next))) else {
            return false;
        };
        self.ended || session.may_block(next) && session.is_leaving()
    }

    /// Drops the requests that are not in the window yet, and lets the session end when those in the window have.
    pub(super) fn shed_input(&mut self, session: &mut Session) {
        // What follows QUIT or a protocol error is not meant to run.
        if std::mem::replace(&mut session.intake.closing, true) {
            return;
        }
        let mut requests = usize::from(session.intake.stalled.take().is_some());
        while let Ok(Some(_)) = self.decoder.decode(&mut self.input, session.limits()) {
            requests += 1;
        }
        session.note_shed(requests);
    }
}

impl Session {
    /// Whether the client learns from missing replies which of its requests have not run.
    fn awaits_replies(&self) -> bool {
        !self.client.reply_mode.mutes() && !self.window.writer().is_closed_by_client()
    }

    /// Whether `pending` is a blocking command that runs now, and not in a transaction.
    fn may_block(&self, pending: &Pending) -> bool {
        let is_keyed = matches!(pending.spec.handling, Handling::Blocking | Handling::Keyed);
        matches!(self.mode, Mode::Plain) && is_keyed && command::may_wait(pending.spec, &pending.request)
    }

    /// Notes if the client has left while its last request waited. Called when the session goes on after a wait.
    pub(super) fn look_back(&mut self) {
        let waited = self.context.engine.now().saturating_duration_since(self.client.profile.last_interaction);
        if waited >= LONG_WAIT && self.window.writer().is_closed_by_client() {
            self.client.is_long_gone = true;
        }
    }

    /// Whether `pending` is a blocking pop that comes too late. What it finds may have been pushed after its client left, and would be lost.
    /// At a server, such a pop has blocked and ended with the connection.
    pub(super) fn is_late_pop(&self, pending: &Pending) -> bool {
        self.client.is_long_gone && pending.spec.is_write() && self.may_block(pending)
    }

    /// Lets the rounds of jobs end that have begun, so that they release their locks.
    pub(super) async fn finish_rounds(&mut self) {
        poll_fn(|cx| {
            self.window.writer_mut().shut_down();
            self.poll_schedule(cx);
            if self.pipeline.schedule.is_some() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Counts and logs that so many `requests` were read and will not run.
    pub(super) fn note_shed(&self, requests: usize) {
        if requests == 0 {
            return;
        }
        self.context.counts.add(Counter::Shed, requests as u64);
        if let Some(times) = self.context.warnings.shed_requests.due(self.context.engine.now()) {
            tracing::warn!(
                client = self.client.id(),
                address = %self.client.peer().addr,
                requests,
                times,
                "requests were shed: their client was disconnected, left while it was blocked or paused, or left when too many others had"
            );
        }
    }

    /// Notes that the client is active, and decides whether it is to leave.
    pub(super) fn report(&mut self) {
        if self.migration.note_activity(&self.context.active_clients) && self.can_migrate() {
            self.migration.start(&self.context.active_clients);
        }
    }

    /// Whether the session goes on, and the worker holds nothing for the client except what is in flight.
    fn can_migrate(&self) -> bool {
        matches!(self.mode, Mode::Plain)
            && self.watched.keys.is_none()
            && self.monitoring.is_none()
            && self.client.profile.tracking.is_none()
            && !self.client.profile.subscriptions.any()
            && !self.intake.closing
            && !self.context.clients.registry.is_draining()
    }

    /// The worker that the client migrates to now, if all its requests are answered.
    pub(super) fn departs(&self) -> Option<usize> {
        self.migration.target.filter(|_| self.is_idle() && self.window.writer().out.is_empty() && !self.window.is_again())
    }

    /// Sends the client to worker `target`. `stream` is its socket; the rest was read from there.
    pub(super) fn depart(self: Box<Self>, target: usize, stream: OwnedReadHalf, input: BytesMut, decoder: RequestDecoder) {
        let context = Rc::clone(&self.context);
        // The connection would close if the socket could not be taken along, which does not happen.
        let Some((client, tls)) = self.window.writer_mut().detach() else { return };
        let Ok(Ok(stream)) = stream.reunite(client).map(TcpStream::into_std) else { return };
        context.counts.count(Counter::ClientsMoved);
        let mut migrant = self.into_migrant(stream, input, decoder);
        migrant.state.tls = tls;
        migrant.state.writes.follow(&context.upstreams);
        context.placement.send(target, migrant);
    }

    /// Drops everything else that the session holds, before the next worker may claim it.
    fn into_migrant(self: Box<Self>, stream: std::net::TcpStream, input: BytesMut, decoder: RequestDecoder) -> MigratingClient {
        let Self { client, registration, intake: Intake { stalled, .. }, watched: Watched { contention_hint, .. }, writes, .. } = *self;
        MigratingClient {
            client,
            registration,
            stream,
            state: SessionState { input, decoder, stalled, contention_hint, writes, tls: None, has_past: true },
        }
    }
}

/// More than one tick of the worker's clock. A plain round trip takes far less.
const LONG_WAIT: Duration = Duration::from_millis(150);

/// More than the buffers at both ends of a connection hold on Linux. A client that goes on sending cannot prolong a stop beyond it.
const LAST_INPUT_BYTES_MAX: usize = 16 * 1024 * 1024;
