//! Hot path: takes a client's next request, and checks whether it may start. [`Intake::next`] has the checks in their order.
//!
//! A request that cannot start yet waits here, and the session does not look at the requests behind it.

pub(super) mod admission;
mod departed;
mod sample;

use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::OptionFuture;
use weft_metrics::Limit;
use weft_redis::command::Handling;
use weft_redis::resp::{error_reply, is_option};
use weft_routing::order::route::Obstacle;
use weft_routing::plan::Pending;

use self::departed::Verdict;
use super::client::Client;
use super::schedule::Scheduler;
use super::socket::Socket;
use super::transaction::Transaction;
use crate::clients::budget::FREE_BYTES;
use crate::clients::pause;
use crate::pubsub::pending_subscribes::Subscribing;
use crate::queue::{Queue, acts_at_once};
use crate::weight::{self, Weight};

/// The request at the front of a client's input.
#[derive(Default)]
pub(super) struct Intake {
    /// A request that was admitted, and could not start yet.
    waiting: Option<Box<Pending>>,
    /// The [pause](crate::clients::pause::Pause::number) during which the waiting request has turned out to only read.
    reads_in_pause: Option<u32>,
    /// The weight of the last heavy request, for the time in which it waits or runs.
    weight: Weight,
    /// Set while commands of other clients wait for this one's SUBSCRIBE.
    subscribing: Option<Subscribing>,
}

/// What has become of the next request.
pub(super) enum Next {
    /// It may start. The intake may already know an obstacle to its usual route.
    Admitted(Pending, Option<Obstacle>),
    /// The client has got an error for it.
    Refused,
    /// The intake keeps it.
    Waits(Wait),
    /// Its reply could not be delivered, because a muted request has failed. The intake keeps it.
    Unanswerable,
    /// It has not arrived completely.
    Incomplete,
}

/// What a request waits for in the intake.
#[derive(Clone, Copy)]
pub(super) enum Wait {
    /// The end of a CLIENT PAUSE, or of SUBSCRIBEs from its client's host.
    Pause,
    /// Keys that change their shard.
    Reshard,
    /// Other clients have to give back memory.
    Memory,
    /// Earlier requests of its client have to end.
    EarlierReplies,
}

impl Intake {
    /// A client that comes from another worker may bring a `waiting` request.
    pub(super) fn new(waiting: Option<Box<Pending>>) -> Self {
        Self { waiting, ..Self::default() }
    }

    /// Checks the waiting request again, or else decodes and checks a new one. If it has to wait for memory or a reshard, the task is woken
    /// when that may have changed.
    #[inline(always)]
    pub(super) fn next(
        &mut self,
        socket: &mut Socket,
        client: &mut Client,
        transaction: &mut Transaction,
        scheduler: &Scheduler,
        cx: &Context<'_>,
    ) -> Next {
        let is_new = self.waiting.is_none();
        let pending = match self.waiting.take() {
            Some(pending) => {
                client.note_if_left_during_wait();
                *pending
            }
            None if !socket.has_input() => return Next::Incomplete,
            None => match socket.decode(client.limits()) {
                Ok(Some(request)) => match admission::admit(client, transaction, &request) {
                    Some(spec) => Pending { spec, request },
                    None => return Next::Refused,
                },
                Ok(None) => return Next::Incomplete,
                Err(error) => {
                    admission::protocol_error(client, &error);
                    return Next::Refused;
                }
            },
        };
        let is_heavy = is_heavy(transaction, &pending);
        if is_heavy && is_new {
            self.weight = weigh(client, transaction, &pending);
        }
        let mut obstacle = None;
        if client.context.clients.registry.may_hold() {
            if self.is_paused(client, transaction, &pending) || is_new && self.is_behind_subscribes(client, &pending) {
                self.keep(pending);
                return Next::Waits(Wait::Pause);
            }
            match departed::judge(client, transaction, &pending) {
                Verdict::Refuse if is_new => {
                    departed::refuse(client, transaction, &pending);
                    return Next::Refused;
                }
                Verdict::Detour => obstacle = Some(Obstacle::NeedsSession),
                Verdict::Admit | Verdict::Refuse => {}
            }
        }
        if client.context.barrier.holds_back(pending.spec, || !transaction.is_watching(), cx) {
            self.keep(pending);
            return Next::Waits(Wait::Reshard);
        }
        if client.follows_muted && gets_reply(client, &pending) {
            // A muted request that fails ends the output. What this request takes, such as a job, would then be lost.
            if client.window.writer().has_failed_muted {
                self.keep(pending);
                return Next::Unanswerable;
            }
            if !client.window.is_empty() {
                self.keep(pending);
                return Next::Waits(Wait::EarlierReplies);
            }
            client.follows_muted = false;
        }
        if is_heavy {
            match self.poll_afford(client, transaction, &pending, socket.input_len() + scheduler.weight(), cx) {
                Poll::Ready(true) => {}
                Poll::Ready(false) => return Next::Refused,
                Poll::Pending => {
                    self.keep(pending);
                    return Next::Waits(Wait::Memory);
                }
            }
        }
        Next::Admitted(pending, obstacle)
    }

    /// Makes `pending` the next request again.
    pub(super) fn keep(&mut self, pending: Pending) {
        self.waiting = Some(Box::new(pending));
    }

    pub(super) fn waiting(&self) -> Option<&Pending> {
        self.waiting.as_deref()
    }

    pub(super) fn take_waiting(&mut self) -> Option<Box<Pending>> {
        self.waiting.take()
    }

    /// The size of the waiting request.
    pub(super) fn buffered(&self) -> usize {
        self.waiting().map_or(0, |pending| pending.request.bytes().len())
    }

    /// The memory that `pending`, which was admitted last, needs while it runs.
    pub(super) fn memory_of(&self, transaction: &Transaction, pending: &Pending) -> usize {
        let weight = if is_heavy(transaction, pending) { self.weight.total() } else { 0 };
        pending.request.bytes().len() + weight
    }

    /// If `pending` subscribes, makes the commands of other clients on the same host wait for it.
    pub(super) fn begin_subscribing(&mut self, client: &Client, pending: &Pending) {
        if self.subscribing.is_none() {
            self.subscribing = client.context.services.pubsub.begin_subscribing(pending, client.state.peer().addr.host());
        }
    }

    /// Lets those commands go on, if everything is done that the client has sent behind its SUBSCRIBE.
    pub(super) fn end_subscribing(&mut self) {
        if self.subscribing.is_some() && self.waiting.is_none() {
            self.subscribing = None;
        }
    }

    /// Resolves when the request that waits for a [pause](Wait::Pause) may go on. The result is for [`resume`](Self::resume).
    pub(super) fn pause_over(&self, client: &Client, transaction: &Transaction) -> impl Future<Output = Option<u32>> + use<> {
        let registry = Arc::clone(&client.context.clients.registry);
        let subscribes_over = client.context.services.pubsub.wait_for_subscribes(client.state.peer().addr.host());
        let writes = self.waiting().is_some_and(|pending| transaction.may_replicate(pending));
        let number = registry.pause().number();
        let is_held_as_write = registry.pause().holds(writes) && !registry.pause().holds(false);
        let only_reads = match self.waiting() {
            Some(pending) if is_held_as_write => Some(only_reads(client, transaction, pending)),
            _ => None,
        };
        async move {
            let reads_in_pause = tokio::select! {
                biased;
                () = registry.pause().over(writes) => None,
                Some(true) = OptionFuture::from(only_reads) => Some(number),
            };
            subscribes_over.await;
            reads_in_pause
        }
    }

    /// Notes the number of the pause that the waiting request may pass because it only reads.
    pub(super) fn resume(&mut self, reads_in_pause: Option<u32>) {
        self.reads_in_pause = reads_in_pause;
    }

    /// Whether `pending` has to wait for the end of a CLIENT PAUSE.
    fn is_paused(&mut self, client: &Client, transaction: &Transaction, pending: &Pending) -> bool {
        let pause = client.context.clients.registry.pause();
        let only_reads = self.reads_in_pause.take() == Some(pause.number());
        pause.holds(!only_reads && transaction.may_replicate(pending))
    }

    /// Whether `pending`, which was just read, has to wait for SUBSCRIBEs from the client's host.
    fn is_behind_subscribes(&mut self, client: &Client, pending: &Pending) -> bool {
        if matches!(pending.spec.handling, Handling::Local | Handling::PubSub) {
            return false;
        }
        // The client's own SUBSCRIBEs are done, because they run exclusively.
        self.subscribing = None;
        client.context.services.pubsub.is_subscribing(client.state.peer().addr.host())
    }

    /// Ready with true when the client has room for `pending`, which was weighed last, beside the `other_bytes` of its input and
    /// its jobs. False means that the client has got an error instead.
    #[cold]
    fn poll_afford(
        &mut self,
        client: &mut Client,
        transaction: &mut Transaction,
        pending: &Pending,
        other_bytes: usize,
        cx: &Context<'_>,
    ) -> Poll<bool> {
        let more = match transaction.queue() {
            None => self.weight.total(),
            // The queue has claimed what EXEC needs, except for conditions.
            Some(_) if acts_at_once(pending.spec.name) && (pending.spec.name != "exec" || pending.request.argc() == 1) => {
                return Poll::Ready(true);
            }
            Some(queue) => queue.weight.and(self.weight).total() - queue.weight.total(),
        };
        let wanted = other_bytes + transaction.buffered() + pending.request.bytes().len() + more;
        // What is in flight makes room by itself. A client that has no room left to read its next request into would be disconnected.
        if !client.claim.may_ever_hold(wanted + NEXT_REQUEST_BYTES) {
            if let Some(queue) = transaction.queue_mut() {
                queue.forget();
            }
            client.claim.stop_waiting();
            client.log_limit(Limit::RequestMemory);
            transaction.refuse(client, pending.spec, error_reply::REQUEST_TOO_LARGE);
            return Poll::Ready(false);
        }
        ready!(client.claim.poll_grow(wanted + client.window.sent() + client.window.buffered(), cx));
        if let Some(queue) = transaction.queue_mut() {
            queue.weight = queue.weight.and(std::mem::take(&mut self.weight));
        }
        Poll::Ready(true)
    }
}

/// Whether the client expects a reply to `pending`, under its present CLIENT REPLY.
#[inline(never)]
fn gets_reply(client: &Client, pending: &Pending) -> bool {
    match pending.spec.name {
        "client|reply" => !pending.request.args_from(2).any(|mode| is_option(mode, "OFF") || is_option(mode, "SKIP")),
        "reset" => true,
        _ => !client.state.reply_mode.mutes(),
    }
}

/// Whether `pending` has to claim its weight. All other requests fit into what a client may hold without being counted.
#[inline(always)]
fn is_heavy(transaction: &Transaction, pending: &Pending) -> bool {
    let Pending { spec, request } = pending;
    request.argc() > LIGHT_ARGS
        || transaction.queue().is_some_and(Queue::is_heavy)
        || request.bytes().len() > FREE_BYTES && weight::of_long_names(spec, request) > FREE_BYTES
}

fn weigh(client: &Client, transaction: &Transaction, pending: &Pending) -> Weight {
    if transaction.is_open() && acts_at_once(pending.spec.name) {
        return Weight::default();
    }
    weight::of_request(&client.context.upstreams.map(), pending.spec, &pending.request, transaction.is_open())
}

/// Whether `pending` may run during CLIENT PAUSE WRITE, because its only possible writers are scripts with the flag `no-writes`. For
/// EXEC, the queued commands decide. Finding a script's flags may need a shard.
fn only_reads(client: &Client, transaction: &Transaction, pending: &Pending) -> impl Future<Output = bool> + use<> {
    let commands = match transaction.queue_run_by(pending) {
        Some(queue) => Vec::from_iter(queue.commands().map(|(spec, request)| Pending { spec, request: request.clone() })),
        None => vec![pending.clone()],
    };
    let scripts = Rc::clone(&client.context.services.scripts);
    async move {
        for Pending { spec, request } in &commands {
            if pause::may_replicate(spec) && !scripts.is_read_only(spec, request).await {
                return false;
            }
        }
        true
    }
}

/// A request with so many arguments or fewer, the command's name included, is weighed only if it has long names.
const LIGHT_ARGS: usize = 16;

/// The room that a heavy request leaves for reading the next one.
const NEXT_REQUEST_BYTES: usize = 256 * 1024;
