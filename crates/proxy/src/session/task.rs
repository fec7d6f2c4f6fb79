//! Hot path: the task of one session. It reads what the client sends, dispatches it, and writes the replies that the window has put in
//! order.
//!
//! On the **fast path**, requests are decoded and sent as they arrive, with many in flight. Scripts, transactions and commands over several
//! participants become jobs of the [scheduler](super::schedule), which this task drives too. A request that needs the session itself runs
//! **exclusively**: everything in flight is answered first, and the fast path goes on after it.
//!
//! The session outlasts its connection until the requests that it has read have run: see `ending`.

mod ending;
mod input;
mod socket;

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use futures::future::OptionFuture;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use weft_metrics::Limit;
use weft_redis::resp::RequestDecoder;
use weft_routing::plan::Pending;
use weft_settings::tls::TlsSession;
use weft_shards::upstream::overload::on_behalf_of;
use weft_shards::upstream::reply_room;
use weft_txn::with_lock_time;

use self::input::Oversize;
use self::socket::is_filled;
use super::Session;
use super::intake::departed::Verdict;
use super::schedule::retry::{self, Together};
use super::state::{Mode, Step};
use crate::blocking::Blocked;
use crate::clients::budget::FREE_BYTES;
use crate::queue::acts_at_once;
use crate::weight::{self, Weight};
use crate::window::Window;

/// The client's socket and the input that was read from it. Output goes through the window.
pub(super) struct Downstream {
    stream: OwnedReadHalf,
    _way_out: WayOut,
    input: BytesMut,
    decoder: RequestDecoder,
    is_tls: bool,
    /// How often something was read.
    reads: u32,
    /// The last read brought much, so the next one gets a buffer of its own.
    sends_much: bool,
    /// The last read has probably emptied the socket.
    is_emptied: bool,
    /// Nothing more is read: the client has closed, or the process stops.
    ended: bool,
    /// Set if weft has ended the input, because a request was too large.
    oversize: Option<Oversize>,
}

/// Closes the socket when the session ends, although requests in flight keep the window alive.
struct WayOut(Rc<Window>);

impl Drop for WayOut {
    fn drop(&mut self) {
        if let Some((client, Some(mut tls))) = self.0.writer_mut().detach() {
            tls.close(|bytes| client.try_write(bytes));
        }
    }
}

/// Why the fast path stopped.
enum FastPathExit {
    /// A request has to run exclusively.
    Exclusive(Pending),
    /// Requests have to be sent again.
    Again,
    /// Requests wait behind the large replies of other clients.
    Delayed,
    /// The next request has to wait for the end of a CLIENT PAUSE, or for SUBSCRIBEs.
    Paused,
    /// The client migrates to this worker.
    Move(usize),
    /// The session is over.
    Over,
}

impl FastPathExit {
    /// The size and the weight of the request that it contains.
    fn bytes(&self, session: &Session) -> usize {
        match self {
            Self::Exclusive(pending) if session.is_heavy(pending) => pending.request.bytes().len() + session.intake.weight.total(),
            Self::Exclusive(pending) => pending.request.bytes().len(),
            Self::Again | Self::Delayed | Self::Paused | Self::Move(_) | Self::Over => 0,
        }
    }
}

/// How far dispatching got.
enum DispatchResult {
    /// All complete requests were sent.
    Hungry,
    /// Enough is in flight, or waits to be written.
    Full,
    /// A reply has to come first, or other clients have to make room.
    Blocked,
    /// Everything is answered, and this request has to run exclusively.
    Exclusive(Pending),
    /// The next request has to wait for the end of a CLIENT PAUSE, or for SUBSCRIBEs.
    Paused,
}

/// Serves the client of `stream` until either side ends the session.
///
/// Rare futures are boxed, because an idle client pays for the largest thing that its task may ever wait for. If the client comes from
/// another worker, `input` and `decoder` contain what that worker has read.
pub(super) async fn run(
    mut session: Box<Session>,
    stream: TcpStream,
    tls: Option<Box<TlsSession>>,
    input: BytesMut,
    decoder: RequestDecoder,
) {
    let (is_tls, (stream, client)) = (tls.is_some(), stream.into_split());
    session.window.writer_mut().attach(client, tls);
    let mut downstream = Downstream {
        stream,
        _way_out: WayOut(Rc::clone(&session.window)),
        input,
        decoder,
        is_tls,
        reads: 0,
        sends_much: false,
        is_emptied: false,
        ended: false,
        oversize: None,
    };
    loop {
        match poll_fn(|cx| downstream.poll(&mut session, cx)).await {
            FastPathExit::Exclusive(pending) if session.is_late_pop(&pending) => downstream.shed_input(&mut session),
            FastPathExit::Exclusive(pending) => {
                let room = session.claim.begin(session.running(&pending));
                let running = session.context.barrier.pass(pending.spec);
                let client = Rc::clone(&session.window);
                // With the allocation first, the large future is built in place. `Box::pin` would copy it from the stack.
                let alone = Box::into_pin(Box::write(Box::new_uninit(), session.run_exclusively(pending)));
                let blocked = on_behalf_of(client, with_lock_time(reply_room::within(room, alone))).await;
                session.claim.end();
                drop(running);
                if let Some(blocked) = blocked {
                    Box::pin(downstream.wait_while_blocked(&mut session, blocked)).await;
                }
            }
            FastPathExit::Paused => Box::pin(downstream.wait_out_pause(&mut session)).await,
            FastPathExit::Again => {
                let mut count = 1;
                // Write the earlier replies first. They must not wait for this request, which may have to wait for a lock.
                while count > 0 && poll_fn(|cx| downstream.poll_room(&mut session, cx)).await {
                    count = Box::pin(run_again(&mut session, count)).await;
                }
            }
            FastPathExit::Delayed => Box::pin(session.overtake()).await,
            FastPathExit::Move(target) => return session.depart(target, downstream.stream, downstream.input, downstream.decoder),
            FastPathExit::Over => break,
        }
        session.look_back();
    }
    if session.pipeline.schedule.is_some() {
        drop(WayOut(Rc::clone(&session.window)));
        Box::pin(session.finish_rounds()).await;
    }
    session.note_shed(session.window.unsent());
    downstream.shed_input(&mut session);
    if downstream.ended {
        let context = Rc::clone(&session.context);
        drop(session);
        Box::pin(context.sockets.closing.close(downstream)).await;
    }
}

/// Runs the next requests that have to be sent again, at most `count`. Returns how many may go next, or 0 if there was none.
///
/// The count grows while they get through. So a pipeline whose keys are often locked sends little in vain.
async fn run_again(session: &mut Session, count: usize) -> usize {
    let _running = session.context.barrier.enter().await;
    let (client, more) = (Rc::clone(&session.window), (4 * count).min(AGAIN_MAX));
    // A large reply needs all the room of its client.
    if count > 1 && client.writer().flow.expected() == 0 {
        let executor = session.executor();
        let together = Box::pin(retry::together(&executor, &client, &session.claim, count, session.context.barrier.placement()));
        match on_behalf_of(Rc::<Window>::clone(&client), with_lock_time(together)).await {
            Together::Answered => return more,
            Together::Failed => return 1,
            Together::Alone => {}
        }
    }
    let Some(sent) = session.window.take_again() else { return 0 };
    // The request has left the window, but still counts if its client closes.
    let undispatched = session.claim.undispatched();
    session.claim.set_undispatched(undispatched + sent.size());
    let room = session.claim.begin(sent.running());
    on_behalf_of(client, with_lock_time(reply_room::within(room, Box::pin(session.again(sent))))).await;
    session.claim.end();
    session.claim.set_undispatched(undispatched);
    more
}

/// So many requests are sent again in one step, which keeps their shard from other clients.
const AGAIN_MAX: usize = 256;

impl Downstream {
    fn poll(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<FastPathExit> {
        let polled = self.poll_fast(session, cx);
        match &mut session.pipeline.schedule {
            Some(_) if polled.is_pending() => session.poll_schedule(cx),
            Some(schedule) => schedule.cancel_head_start(),
            None => {}
        }
        let present = self.input.len() + session.buffered();
        session.client.shared().set_buffered(present);
        match &polled {
            Poll::Pending => {
                if let Mode::Multi(queue) = &mut session.mode {
                    queue.detach();
                }
                // Everything that the client has sent behind a SUBSCRIBE is done.
                if session.intake.subscribing.is_some() && session.intake.stalled.is_none() {
                    session.intake.subscribing = None;
                }
                // Input that was not granted is not read, and so not held.
                let wanted = present + self.decoder.buffered();
                session.claim.set(wanted.min(session.claim.bytes()).max(present));
                let acted = self.reads.wrapping_add(session.window.writer().flow.taken());
                session.claim.rests(session.context.engine.now(), acted, !session.window.writer().out.is_empty());
                let awaits_shards = session.pipeline.schedule.is_some() || present > FREE_BYTES && !session.window.is_settled();
                if awaits_shards && session.window.writer().out.is_empty() {
                    session.claim.works();
                }
            }
            Poll::Ready(shift) => {
                let running = shift.bytes(session);
                session.claim.set(present + running);
                self.note_undispatched(session, running);
                session.claim.works();
            }
        }
        polled
    }

    /// How much memory the client takes: unread input, what the request in progress still needs, and everything else.
    fn buffered(&self, session: &Session) -> usize {
        self.input.len() + self.decoder.buffered() + session.buffered()
    }

    fn poll_fast(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<FastPathExit> {
        session.register(cx);
        session.drain_monitor(cx);
        session.report();
        loop {
            if session.is_interrupted() {
                if session.is_doomed(cx) {
                    return Poll::Ready(FastPathExit::Over);
                }
                self.heed_stop(session, cx);
                if session.window.wants_again() {
                    return Poll::Ready(FastPathExit::Again);
                }
                if session.window.take_delayed() {
                    return Poll::Ready(FastPathExit::Delayed);
                }
                if let Some(target) = session.departs() {
                    return Poll::Ready(FastPathExit::Move(target));
                }
            }
            let advance = self.dispatch(session, cx);
            session.flush_runs();
            let joined = match &advance {
                DispatchResult::Exclusive(pending) => session.answers_together(pending),
                _ => session.window.awaits_exec(),
            };
            if !joined {
                session.window.writer_mut().poll_write(cx);
            }
            let is_awaited = session.tell_tracker();
            match advance {
                // Requests that were in flight may be answered by now.
                DispatchResult::Full if session.departs().is_some() => continue,
                DispatchResult::Exclusive(pending) => return Poll::Ready(FastPathExit::Exclusive(pending)),
                DispatchResult::Paused => return Poll::Ready(FastPathExit::Paused),
                // Writing may have made room.
                DispatchResult::Full if session.has_room(cx) || session.window.writer_mut().widen(|| is_filled(self.stream.as_ref())) => {
                    continue;
                }
                DispatchResult::Full if self.is_stuck(session) => return Poll::Ready(FastPathExit::Over),
                DispatchResult::Full => {
                    self.note_undispatched(session, 0);
                    session.window.list(&session.context.sockets.idle_buffers);
                    return Poll::Pending;
                }
                DispatchResult::Blocked => {
                    self.note_undispatched(session, 0);
                    return Poll::Pending;
                }
                DispatchResult::Hungry => {}
            }
            if session.intake.closing || self.ended {
                self.answer_oversize(session, cx);
                self.note_undispatched(session, 0);
                let flushed = session.window.len() == 0 && session.window.writer().out.is_empty();
                return if flushed { Poll::Ready(FastPathExit::Over) } else { Poll::Pending };
            }
            if self.poll_input(session, cx).is_ready() {
                continue;
            }
            if session.is_idle_for_long() {
                session.log_limit(Limit::IdleTime);
                return Poll::Ready(FastPathExit::Over);
            }
            if self.input.is_empty() && session.is_drained() && !self.has_unread() {
                return Poll::Ready(FastPathExit::Over);
            }
            session.client.publish();
            // While the process stops, the session checks after each reply whether it can end. Its client may never pause for longer.
            let free = self.buffered(session) <= FREE_BYTES && !session.context.clients.registry.is_draining();
            session.window.rest(&session.context.sockets.idle_buffers, free && !is_awaited);
            return Poll::Pending;
        }
    }

    /// Handles a client in a blocking command until it is answered, or has gone.
    ///
    /// A try is never dropped halfway, because the element that it fetches could get lost.
    async fn wait_while_blocked(&mut self, session: &mut Session, mut blocked: Box<Blocked>) {
        // `blocked` keeps what the command needs from now on. Other clients must not wait for its weight until a key is written.
        session.claim.set(self.input.len() + session.buffered());
        session.client.profile.blocked = true;
        session.client.publish();
        let gives_up = |downstream: &Self, session: &Session| downstream.ended || session.is_leaving();
        let stays = loop {
            let next = session.context.blocking.next_poll(&mut blocked);
            tokio::select! {
                biased;
                () = poll_fn(|cx| self.poll_waiting(session, gives_up, cx)) => break false,
                () = blocked.sleep(next) => {}
            }
            let _running = session.context.barrier.enter().await;
            // The client may have left while keys moved, or behind more input than was read.
            if session.window.writer().is_closed_by_client() {
                break false;
            }
            // Boxed, so that waiting costs little: very many clients may wait.
            if Box::pin(session.attempt_again(&mut blocked)).await {
                break true;
            }
        };
        session.client.profile.blocked = false;
        session.client.publish();
        if !stays {
            self.shed_input(session);
        }
    }

    /// Handles a client until its next request may go on: after a CLIENT PAUSE, and after SUBSCRIBEs.
    async fn wait_out_pause(&mut self, session: &mut Session) {
        let registry = Arc::clone(&session.context.clients.registry);
        let subscribes_over = session.context.services.pubsub.wait_for_subscribes(session.client.peer().addr.host());
        let writes = session.intake.stalled.as_ref().is_some_and(|pending| session.may_replicate(pending));
        let (pause, number) = (registry.pause(), registry.pause().number());
        let only_reads =
            session.intake.stalled.as_ref().filter(|_| pause.holds(writes) && !pause.holds(false)).map(|next| session.only_reads(next));
        let over = async {
            let reads_in_pause = tokio::select! {
                biased;
                () = pause.over(writes) => None,
                Some(true) = OptionFuture::from(only_reads) => Some(number),
            };
            subscribes_over.await;
            reads_in_pause
        };
        session.client.profile.blocked = true;
        session.client.publish();
        tokio::select! {
            biased;
            () = poll_fn(|cx| self.poll_waiting(session, Self::leaves_pause, cx)) => self.shed_input(session),
            reads_in_pause = over => session.intake.reads_in_pause = reads_in_pause,
        }
        session.client.profile.blocked = false;
    }

    /// Serves a client whose request waits: it gets its earlier replies, and what it sends is kept. Ready when the session is doomed, or
    /// `gives_up` says so.
    fn poll_waiting(&mut self, session: &mut Session, gives_up: fn(&Self, &Session) -> bool, cx: &mut Context<'_>) -> Poll<()> {
        session.register(cx);
        session.drain_monitor(cx);
        session.poll_schedule(cx);
        if session.is_doomed(cx) {
            return Poll::Ready(());
        }
        session.window.writer_mut().poll_write(cx);
        session.tell_tracker();
        self.heed_stop(session, cx);
        self.read_ahead(session, WAITING_BYTES_MAX, cx);
        if gives_up(self, session) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Ready when the next request may be sent again. False means that the session is doomed.
    fn poll_room(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<bool> {
        session.register(cx);
        session.drain_monitor(cx);
        if session.is_doomed(cx) {
            return Poll::Ready(false);
        }
        session.window.writer_mut().poll_write(cx);
        session.tell_tracker();
        self.heed_stop(session, cx);
        if self.is_stuck(session) {
            return Poll::Ready(false);
        }
        let (buffered, expected) = (self.buffered(session), session.window.writer().flow.expected());
        // The client has read earlier replies, which must not count against the next one.
        session.claim.set(buffered.min(session.claim.bytes()));
        if session.window.writer().has_room() && (expected == 0 || session.claim.poll_expect(buffered, expected, cx).is_ready()) {
            return Poll::Ready(true);
        }
        let acted = self.reads.wrapping_add(session.window.writer().flow.taken());
        session.claim.rests(session.context.engine.now(), acted, !session.window.writer().out.is_empty());
        session.window.list(&session.context.sockets.idle_buffers);
        Poll::Pending
    }

    /// Whether the client waits for weft to read more, and reads nothing itself.
    fn is_stuck(&self, session: &Session) -> bool {
        let is_stuck =
            session.window.writer().flow.is_stuck() && (session.intake.stalled.is_some() || !self.input.is_empty() || self.has_unread());
        if is_stuck {
            session.give_up(Limit::OutputBytes);
        }
        is_stuck
    }

    /// Dispatches the input as far as possible now.
    fn dispatch(&mut self, session: &mut Session, cx: &mut Context<'_>) -> DispatchResult {
        while !session.intake.closing {
            if !session.has_room(cx) {
                return DispatchResult::Full;
            }
            let stalled = session.intake.stalled.take();
            let is_new = stalled.is_none();
            let pending = match stalled {
                Some(pending) => {
                    session.look_back();
                    *pending
                }
                None if self.input.is_empty() => return DispatchResult::Hungry,
                None => match self.decoder.decode(&mut self.input, session.limits()) {
                    Ok(Some(request)) => match session.admit(&request) {
                        Some(spec) => Pending { spec, request },
                        None => continue,
                    },
                    Ok(None) => return DispatchResult::Hungry,
                    Err(error) => {
                        session.protocol_error(&error);
                        break;
                    }
                },
            };
            let is_heavy = session.is_heavy(&pending);
            if is_heavy && is_new {
                let is_queued = matches!(session.mode, Mode::Multi(_));
                let is_weighed = !(is_queued && acts_at_once(pending.spec.name));
                session.intake.weight = if is_weighed {
                    weight::of_request(&session.context.upstreams.map(), pending.spec, &pending.request, is_queued)
                } else {
                    Weight::default()
                };
            }
            let mut verdict = Verdict::Admit;
            if session.context.clients.registry.may_hold() {
                if session.is_paused(&pending, is_new) {
                    session.intake.stalled = Some(Box::new(pending));
                    return DispatchResult::Paused;
                }
                verdict = session.judge_for_departed(&pending);
                if is_new && verdict == Verdict::Refuse {
                    session.refuse_for_departed(&pending);
                    continue;
                }
            }
            if session.context.barrier.holds_back(pending.spec, || session.watched.keys.is_none(), cx) {
                session.intake.stalled = Some(Box::new(pending));
                return DispatchResult::Blocked;
            }
            if is_heavy {
                match session.poll_afford(&pending, self.input.len(), cx) {
                    Poll::Ready(true) => {}
                    Poll::Ready(false) => continue,
                    Poll::Pending => {
                        session.intake.stalled = Some(Box::new(pending));
                        return DispatchResult::Blocked;
                    }
                }
            }
            session.intake.has_more_input = !self.input.is_empty();
            let step = if verdict == Verdict::Detour { Step::Exclusive(pending) } else { session.dispatch(pending) };
            match step {
                Step::Handled => {}
                Step::Exclusive(pending) if session.is_idle() => return DispatchResult::Exclusive(pending),
                Step::Exclusive(pending) | Step::Stalled(pending) => {
                    session.intake.stalled = Some(Box::new(pending));
                    return DispatchResult::Blocked;
                }
            }
        }
        DispatchResult::Hungry
    }
}

/// The most that is read from a client that waits.
const WAITING_BYTES_MAX: usize = 1024 * 1024;
