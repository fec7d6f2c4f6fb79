//! Hot path: one client's session. Its task reads requests, admits them, starts each on its route, and writes the replies.
//!
//! The parts own the state, and none of them sees the [`Session`]. A request passes them from top to bottom:
//!
//! | part | job |
//! |---|---|
//! | `socket` | reads and decodes requests |
//! | `intake` | looks up the command, and checks rights, pauses and memory; keeps a request that has to wait |
//! | `transaction` | WATCH, and the commands between MULTI and EXEC |
//! | `local`, `direct`, `schedule`, `exclusive` | the four [routes](weft_routing::order::route); the scheduler also makes all retries |
//! | [`window`](crate::window) | has an entry for each unanswered request, and puts the replies in order |
//!
//! All of them work for the `client`. This file and three others connect them: `dispatch` chooses the route, `waiting` serves a client whose
//! request waits for long, and `ending` closes the session or moves it to another worker.

mod client;
mod closing;
mod context;
mod direct;
mod dispatch;
mod ending;
mod exclusive;
mod intake;
mod local;
mod pace;
mod placement;
mod replica_reads;
mod schedule;
mod socket;
mod transaction;
mod waiting;

use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Context as TaskContext, Poll, ready};

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tracing::Instrument as _;
use weft_metrics::Limit;
use weft_redis::resp::error_reply;
use weft_routing::plan::Pending;

use self::client::Client;
pub(crate) use self::context::{ClientSockets, Context, Warnings};
use self::direct::Direct;
use self::dispatch::Dispatched;
use self::exclusive::{Exclusive, Outcome};
use self::intake::{Intake, Next, Wait};
pub(crate) use self::placement::{ActiveClients, MigratingClient, Placement};
use self::placement::{Migration, SessionState};
pub(crate) use self::schedule::load::Load;
use self::schedule::{ExclusiveRetry, Scheduler};
use self::socket::Socket;
use self::transaction::Transaction;
use crate::clients::budget::FREE_BYTES;
use crate::clients::{ClientState, Registration};
use crate::writer::Room;

/// The parts of one client's session. They stay in this order, so that what every request needs is on few cache lines.
#[repr(C)]
struct Session {
    socket: Socket,
    intake: Intake,
    direct: Direct,
    scheduler: Scheduler,
    migration: Migration,
    client: Client,
    transaction: Transaction,
    /// Keeps the client in the registry.
    registration: Registration,
}

/// What makes the task stop polling the session, and await something else.
enum Event {
    /// A new request takes the exclusive route.
    Exclusive(Pending),
    /// The scheduler wants the head of the window to be tried again exclusively.
    Retry,
    /// Direct reads wait behind the large replies of other clients.
    Delayed,
    /// The next request has to wait for the end of a CLIENT PAUSE, or for SUBSCRIBEs.
    Paused,
    /// The client migrates to the worker with this index.
    Migrate(usize),
    /// The session is over.
    End,
}

/// Why the session starts no further request now.
enum Stop {
    /// All complete requests have started.
    NoInput,
    /// No request will follow: the input has ended, or QUIT or an error has made the rest void.
    Closing,
    /// Enough is in flight, or waits to be tried again or to be written.
    Full,
    /// The next request waits in the intake.
    Wait(Wait),
    /// This request has to run first.
    Exclusive(Pending),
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

/// Tells a client that too many clients are connected.
pub(crate) async fn turn_away(mut stream: TcpStream) {
    // This is a courtesy: it does not matter whether the text arrives.
    let _ = stream.write_all(format!("-{}\r\n", error_reply::MAX_CLIENTS).as_bytes()).await;
}

fn begin(
    context: Rc<Context>,
    client: ClientState,
    registration: Registration,
    stream: TcpStream,
    state: SessionState,
) -> impl Future<Output = ()> {
    let SessionState { socket, waiting, contention_hint, writes, has_past, has_failed_muted } = state;
    // A span costs each poll of its task, so it exists only where the log asks for details.
    let span = tracing::debug_span!("client", id = client.id());
    let client = Client::new(context, client, writes, has_past);
    client.window.writer_mut().has_failed_muted = has_failed_muted;
    let session = Box::new(Session {
        socket: Socket::new(stream, socket, &client.window),
        intake: Intake::new(waiting),
        direct: Direct::new(),
        scheduler: Scheduler::default(),
        migration: Migration::new(&client.context.active_clients),
        transaction: Transaction::new(&client, contention_hint),
        client,
        registration,
    });
    session.run().instrument(span)
}

impl Session {
    /// The session's task. Rare futures are boxed, because an idle client pays for the largest thing that its task may ever wait for.
    async fn run(mut self: Box<Self>) {
        loop {
            match poll_fn(|cx| self.poll(cx)).await {
                Event::Exclusive(pending) if self.is_late_pop(&pending) => self.shed_input(),
                Event::Exclusive(pending) => {
                    let running = self.client.context.barrier.pass(pending.spec);
                    let outcome = self.exclusive().start(pending).await;
                    drop(running);
                    match outcome {
                        Outcome::Answered => {}
                        Outcome::Blocked(blocked) => Box::pin(self.wait_while_blocked(blocked)).await,
                        Outcome::Unstarted(pending) => self.intake.keep(*pending),
                    }
                }
                Event::Retry => Box::pin(self.retry_exclusively()).await,
                Event::Delayed => Box::pin(direct::overtake(&self.client)).await,
                Event::Paused => Box::pin(self.wait_out_pause()).await,
                Event::Migrate(worker) => return self.migrate(worker),
                Event::End => return Box::pin(self.end()).await,
            }
            self.client.note_if_left_during_wait();
        }
    }

    async fn retry_exclusively(&mut self) {
        // The earlier replies are written first, because this request may have to wait for a lock.
        if poll_fn(|cx| self.poll_room_for_retry(cx)).await {
            let _running = self.client.context.barrier.enter().await;
            self.exclusive().retry().await;
        }
        self.scheduler.end_exclusive(&self.client);
    }

    fn exclusive(&mut self) -> Exclusive<'_> {
        Exclusive { client: &mut self.client, transaction: &mut self.transaction }
    }

    /// Does all that needs no waiting: first for the client's socket, then for its retries and jobs.
    fn poll(&mut self, cx: &mut TaskContext<'_>) -> Poll<Event> {
        let mut polled = self.poll_requests(cx);
        if polled.is_pending()
            && let Poll::Ready(ExclusiveRetry) = self.scheduler.poll(&mut self.client, cx)
        {
            self.direct.note_retry();
            polled = Poll::Ready(Event::Retry);
        }
        match &polled {
            Poll::Ready(event) => self.prepare_to_await(event),
            Poll::Pending => self.prepare_to_sleep(),
        }
        polled
    }

    /// Starts requests, writes replies and reads more input, until none of that can go on.
    fn poll_requests(&mut self, cx: &mut TaskContext<'_>) -> Poll<Event> {
        self.client.register(cx);
        self.client.drain_monitor(cx);
        self.note_activity();
        loop {
            let is_interrupted = self.client.window.is_interrupted() || self.client.state.is_called() || self.migration.target.is_some();
            if is_interrupted && let Some(event) = self.interruption(cx) {
                return Poll::Ready(event);
            }
            let stop = self.start_requests(cx);
            self.direct.flush(&self.client);
            if !self.is_output_for_exec(&stop) {
                self.client.window.writer_mut().poll_write(cx);
            }
            let is_tracker_waiting = self.client.tell_tracker();
            match stop {
                Stop::Closing => {
                    self.show_wait();
                    ready!(self.poll_last_replies(cx));
                    return Poll::Ready(Event::End);
                }
                Stop::NoInput if self.poll_input(cx).is_ready() => {}
                Stop::NoInput => return self.rest(is_tracker_waiting),
                Stop::Exclusive(pending) => return Poll::Ready(Event::Exclusive(pending)),
                Stop::Wait(Wait::Pause) => return Poll::Ready(Event::Paused),
                Stop::Wait(Wait::EarlierReplies | Wait::Memory | Wait::Reshard) => break,
                // The write may have made room, or have been all that a migration waited for.
                Stop::Full if self.migration_due().is_some() || self.has_room(cx) => {}
                Stop::Full if self.client.window.writer_mut().widen(|| self.socket.is_filled()) => {}
                Stop::Full if self.disconnect_if_stuck() => return Poll::Ready(Event::End),
                Stop::Full => break,
            }
        }
        self.show_wait();
        self.note_undispatched(0);
        Poll::Pending
    }

    /// Looks at what other tasks want of the session.
    #[cold]
    fn interruption(&mut self, cx: &mut TaskContext<'_>) -> Option<Event> {
        if self.client.is_doomed(cx) {
            return Some(Event::End);
        }
        self.heed_stop(cx);
        if self.client.window.take_delayed() {
            return Some(Event::Delayed);
        }
        self.migration_due().map(Event::Migrate)
    }

    /// Starts as many of the requests in the input as possible.
    fn start_requests(&mut self, cx: &TaskContext<'_>) -> Stop {
        while !self.client.is_closing {
            if !self.has_room(cx) {
                return Stop::Full;
            }
            match self.intake.next(&mut self.socket, &mut self.client, &mut self.transaction, &self.scheduler, cx) {
                Next::Admitted(pending, obstacle) => match self.dispatch(pending, obstacle) {
                    Dispatched::Started => {}
                    Dispatched::Exclusive(pending) => return Stop::Exclusive(pending),
                    Dispatched::Waits => return Stop::Wait(Wait::EarlierReplies),
                },
                Next::Refused => {}
                Next::Unanswerable => self.shed_input(),
                Next::Waits(wait) => return Stop::Wait(wait),
                Next::Incomplete if self.socket.has_ended() => break,
                Next::Incomplete => return Stop::NoInput,
            }
        }
        Stop::Closing
    }

    /// Whether the session may start one more request. If not, its task is woken when that may have changed.
    #[inline(always)]
    fn has_room(&mut self, cx: &TaskContext<'_>) -> bool {
        if self.direct.poll_room(&self.client, cx).is_pending() || self.migration.target.is_some() {
            return false;
        }
        match self.client.window.room(self.client.context.config.limits.client_pending_commands_max) {
            Room::Free => true,
            Room::Shared => self.client.claim.poll_grow(self.buffered(), cx).is_ready(),
            Room::None => false,
        }
    }

    /// Whether the output has only the replies to MULTI and to the queued commands, and their EXEC is under way. All replies can then leave
    /// in one write, because a client that has already sent EXEC did not wait for the others.
    fn is_output_for_exec(&self, stop: &Stop) -> bool {
        let Stop::Exclusive(pending) = stop else { return self.client.window.awaits_exec() };
        self.transaction.queue_run_by(pending).is_some_and(|queue| self.client.window.writer().out.len() <= queue.answers_len())
    }

    /// Ready when there is more input, or the input has ended.
    #[inline(always)]
    fn poll_input(&mut self, cx: &mut TaskContext<'_>) -> Poll<()> {
        if self.socket.has_input() && self.socket.poll_reserve(&self.client, self.buffered(), cx).is_pending() {
            self.note_undispatched(0);
            return Poll::Pending;
        }
        self.socket.poll_read(&self.client, cx)
    }

    /// Waits for the client's next request, unless the session is to end instead.
    fn rest(&mut self, is_tracker_waiting: bool) -> Poll<Event> {
        if self.is_idle_for_long() {
            self.client.log_limit(Limit::IdleTime);
            return Poll::Ready(Event::End);
        }
        // While the process stops, the session checks after each reply whether it can end.
        let is_stopping = self.client.context.clients.registry.is_draining();
        if is_stopping && self.is_drained() {
            return Poll::Ready(Event::End);
        }
        self.client.state.publish();
        let holds_budget = self.socket.buffered() + self.buffered() > FREE_BYTES;
        let must_see_replies = is_stopping || is_tracker_waiting || holds_budget;
        self.client.window.rest(&self.client.context.sockets.idle_buffers, !must_see_replies);
        Poll::Pending
    }

    /// Releases what a sleeping session must not keep, and tells the memory budget what the client holds, and who has to act.
    fn prepare_to_sleep(&mut self) {
        if let Some(queue) = self.transaction.queue_mut() {
            queue.detach();
        }
        self.intake.end_subscribing();
        let Client { claim, window, state, .. } = &self.client;
        let buffered = self.buffered();
        let held = buffered + self.socket.input_len();
        state.shared().set_buffered(held);
        // The rest of an unfinished request counts only as far as it was granted, because it is not read before that.
        let wanted = buffered + self.socket.buffered();
        claim.set(wanted.min(claim.bytes()).max(held));
        if !claim.is_holder() {
            return;
        }
        self.note_wait_for_client();
        let awaits_shards = !self.scheduler.is_idle() || held > FREE_BYTES && !window.is_settled();
        if awaits_shards && window.writer().out.is_empty() {
            claim.works();
        }
    }

    /// The same before the task handles `event`.
    fn prepare_to_await(&mut self, event: &Event) {
        self.show_wait();
        let running = match event {
            Event::Exclusive(pending) => self.intake.memory_of(&self.transaction, pending),
            _ => 0,
        };
        let held = self.buffered() + self.socket.input_len();
        self.client.state.shared().set_buffered(held);
        self.client.claim.set(held + running);
        self.client.claim.works();
        self.note_undispatched(running);
    }

    /// Lets CLIENT LIST and the worker's periodic check see a session that waits in the middle of its input.
    fn show_wait(&mut self) {
        self.client.state.publish();
        self.client.window.note_wait(&self.client.context.sockets.idle_buffers);
    }

    /// Tells the budget that weft waits for the client to send or read. One that does neither may lose its memory to others.
    fn note_wait_for_client(&self) {
        let writer = self.client.window.writer();
        let actions = self.socket.reads().wrapping_add(writer.flow.taken());
        self.client.claim.rests(self.client.context.engine.now(), actions, !writer.out.is_empty());
    }

    /// Records what the client would leave behind outside the window if it closed now, including a `running` request of that many bytes.
    fn note_undispatched(&self, running: usize) {
        let waiting = self.socket.input_len() + self.intake.buffered() + self.transaction.buffered() + self.scheduler.weight();
        self.client.claim.set_undispatched(waiting + running);
    }

    /// How many bytes the session holds, beside input that is not decoded yet.
    #[inline(always)]
    fn buffered(&self) -> usize {
        let window = &self.client.window;
        self.intake.buffered() + self.transaction.buffered() + self.scheduler.weight() + window.sent() + window.buffered()
    }
}
