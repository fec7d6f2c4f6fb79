//! The exclusive route: the session awaits a request while its client has no other one in flight. Such a request changes the connection's
//! state, is large, is tried again, or is simply the only one.
//!
//! The request is the head of the window, so its reply goes straight to the output, in as many pieces as it has.

mod exec;
mod keyless;
mod listings;

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Instant;

use weft_metrics::{ONE_IN, Timed};
use weft_redis::command::{self, CommandSpec, Handling};
use weft_redis::resp::{Request, error_reply};
use weft_routing::plan::{Pending, Plan, Refusal};
use weft_shards::upstream::overload::{Requester as _, on_behalf_of};
use weft_shards::upstream::reply_room;
use weft_txn::{ExecError, Executed, lock_time, with_lock_time};

use super::client::Client;
use super::intake::admission;
use super::transaction::Transaction;
use crate::blocking::Blocked;
use crate::clients::budget::{Claim, Running};
use crate::clients::slow_log::{Answered, Words};
use crate::execute::Work;
use crate::tracking::{TrackedCall, Tracking};
use crate::window::{Sent, Window};
use crate::{errors, pubsub};

/// Runs one request exclusively.
pub(super) struct Exclusive<'a> {
    pub(super) client: &'a mut Client,
    pub(super) transaction: &'a mut Transaction,
}

/// How a request has left the window. The fields are boxed, because each poll moves this several times.
pub(super) enum Outcome {
    Answered,
    /// It is a blocking command, and has to wait for a key.
    Blocked(Box<Blocked>),
    /// It is a read whose server has been chosen, so it can take the direct route now.
    Unstarted(Box<Pending>),
}

impl Exclusive<'_> {
    /// Runs a new request. The window must be empty.
    pub(super) fn start(&mut self, pending: Pending) -> impl Future<Output = Outcome> {
        self.client.window.push_exclusive();
        let head = Head::new(self.client, self.transaction.may_replicate(&pending));
        // With the allocation first, the large future is built in place. `Box::pin` would copy it from the stack.
        head.run(Box::into_pin(Box::write(Box::new_uninit(), self.run_new(pending))))
    }

    /// Runs the request at the head of the window again. It has been counted, shown and tracked at its first try.
    pub(super) async fn retry(&mut self) {
        let sent = self.client.window.make_head_exclusive();
        // The window no longer has the request, but it still counts if its client closes.
        let undispatched = self.client.claim.undispatched();
        self.client.claim.set_undispatched(undispatched + sent.size());
        self.client.leave_replicas();
        self.client.tracked.hold();
        let head = Head::new(self.client, sent.may_replicate());
        head.run(Box::pin(self.run_again(sent))).await;
        self.client.tracked.release();
        self.client.follow_reply_mode();
        self.client.claim.set_undispatched(undispatched);
    }

    async fn run_new(&mut self, mut pending: Pending) -> Outcome {
        if self.client.replica_reads.is_some()
            && let Some(outcome) = Box::pin(self.choose_replica(&pending)).await
        {
            return outcome;
        }
        if pending.spec.name.is_empty() {
            let learnt = Box::pin(admission::learn(self.client, self.transaction, pending.request)).await;
            let Some(learnt) = learnt else { return Outcome::Answered };
            pending = learnt;
        }
        self.client.note_write(&pending, self.transaction.queue());
        let spec = pending.spec;
        let request = pending.request.clone();
        let reply_start = self.client.window.writer().out.len();
        let mut turn = self.tracking().begin_turn(&pending);
        let begun = Instant::now();

        let mut blocked = self.plan_and_run(pending).await;

        if fastrand::u64(..ONE_IN) == 0 {
            self.client.context.counts.time(Timed::Command, spec.name, begun.elapsed());
        }
        self.note_lock_time(spec.name);
        if let Some(blocked) = &mut blocked {
            blocked.touched = turn.as_mut().map(TrackedCall::put_off).unwrap_or_default();
        } else {
            // EXEC has logged itself, with what was queued. WAIT and the like are slow on purpose.
            if spec.name != "exec" && !command::waits_for_servers(spec) {
                self.log_if_slow(begun, Words::Command(request));
            }
            self.client.advance_reply_mode();
        }
        // The transaction may have turned CLIENT TRACKING on. What the client has read in it was not recorded.
        if turn.is_none() && spec.name == "exec" {
            self.tracking().invalidate_all();
        }
        self.tracking().end_turn(turn, reply_start);
        self.tracking().forget_caching(spec);
        blocked.map_or(Outcome::Answered, Outcome::Blocked)
    }

    async fn run_again(&mut self, sent: Sent) {
        let name = sent.name();
        match sent {
            Sent::Command(pending) => {
                let begun = self.client.window.head_begun().unwrap_or_else(Instant::now);
                let words = Words::Command(pending.request.clone());
                let plan = self.client.planner(&self.client.context.upstreams.map()).plan(pending);
                let blocked = self.run_plan(plan).await;
                assert!(blocked.is_none(), "a blocking command is never direct or scheduled");
                self.log_if_slow(begun, words);
            }
            // Only an EXEC without a watch is direct or scheduled.
            Sent::Transaction(queue) => _ = self.exec_queue(*queue, None).await,
        }
        self.note_lock_time(name);
    }

    /// Chooses a replica if `pending` waits for that, or lets one answer a read that blocks its connection. `None` if `pending` is to run at
    /// the primary.
    async fn choose_replica(&mut self, pending: &Pending) -> Option<Outcome> {
        let may_use_replica = self.client.allows_replica() && !self.transaction.has_begun();
        let Client { replica_reads, state, context, .. } = &mut *self.client;
        let reads = replica_reads.as_mut()?;
        if may_use_replica && let Some(reply) = reads.read_blocking(pending, state, &context.upstreams, &context.replicas).await {
            self.client.deliver(Ok(reply));
            self.client.advance_reply_mode();
            return Some(Outcome::Answered);
        }
        let has_chosen = reads.choose(pending, state, &context.upstreams.map(), &context.replicas).await;
        has_chosen.then(|| Outcome::Unstarted(Box::new(pending.clone())))
    }

    async fn plan_and_run(&mut self, pending: Pending) -> Option<Box<Blocked>> {
        if self.transaction.queues(pending.spec) {
            // A server refuses to queue a command while a script keeps it busy.
            match Box::pin(self.client.context.services.scripts.busy_with(self.client.db(), &pending)).await {
                Some(busy) => {
                    self.transaction.flag_aborted();
                    self.client.deliver(Ok(busy));
                }
                None => self.transaction.enqueue(self.client, pending),
            }
            return None;
        }
        let plan = self.client.planner(&self.client.context.upstreams.map()).plan(pending);
        // EXEC runs some of its queued commands by `run_plan`, so it cannot be one of that function's cases.
        if let Ok(Plan::Exec(exec)) = &plan {
            self.exec(&exec.request).await;
            return None;
        }
        self.run_plan(plan).await
    }

    /// Hands a plan to the module that runs it. Most futures are boxed, because otherwise this one would be as large as the largest.
    async fn run_plan(&mut self, plan: Result<Plan, Box<Refusal>>) -> Option<Box<Blocked>> {
        match plan {
            Ok(Plan::Blocking(pending)) => return Box::pin(self.block(pending)).await.map(Box::new),
            Ok(Plan::Watch(watch)) => self.transaction.watch(self.client, watch).await,
            Ok(Plan::Proxy(pending)) if pending.spec.handling == Handling::PubSub && pubsub::is_confirmed(pending.spec) => {
                // As in Redis, a client that has turned replies off still gets the confirmations of its subscriptions.
                let was_muted = self.client.window.set_muted(false);
                Box::pin(self.run_local(pending)).await;
                self.client.window.set_muted(was_muted);
            }
            Ok(Plan::Proxy(pending) | Plan::Hello(pending) | Plan::AnyShard(pending)) => Box::pin(self.run_local(pending)).await,
            Ok(Plan::AllShards(pending)) if matches!(pending.spec.handling, Handling::Learnt(_)) => {
                Box::pin(self.run_learnt(pending)).await
            }
            Ok(Plan::AllShards(pending)) => Box::pin(self.run_everywhere(pending)).await,
            plan => {
                // As in Redis since 7.2, what a script publishes to its own client follows its reply.
                let may_hear_itself = self.client.state.profile.subscriptions.any() && script_call(&plan).is_some();
                let _messages = may_hear_itself.then(|| self.client.window.withhold());
                // With the allocation first, the large future is built in place.
                Box::into_pin(Box::write(Box::new_uninit(), self.run_with_keys(plan))).await;
            }
        }
        None
    }

    /// Lets the executor run a command with keys, and appends its reply.
    async fn run_with_keys(&self, plan: Result<Plan, Box<Refusal>>) {
        let context = &self.client.context;
        if let Some((spec, request)) = script_call(&plan)
            && context.services.scripts.cache.lacks_text(spec, request)
            && Box::pin(context.services.scripts.cannot_find(request.arg(1))).await
        {
            return self.client.reply_error(error_reply::NOSCRIPT);
        }
        let plan = match &plan {
            Ok(plan) => plan,
            Err(refusal) => return self.client.deliver_refusal(refusal),
        };
        if let Some((spec, _)) = plan.request().filter(|_| plan.crosses_shards()) {
            context.counts.count_cross_shard(spec.name);
        }
        let executor = self.client.executor();
        let work = Work { way: plan.way(), plans: &[plan], is_scheduled: false };
        let request = || plan.request().map(|(_, request)| request).into_iter();
        let executed = self.client.window.showing(executor.begun, request, pin!(executor.run(work))).await;
        match (executed, plan) {
            (Ok(Executed::Replies(replies)), Plan::Parts(_, parts)) => {
                self.client.window.reply_in_pieces(parts.merge(&replies, self.client.proto()))
            }
            (Ok(Executed::Replies(replies)), _) => self.client.window.reply_with(replies),
            // Nothing is watched.
            (Ok(Executed::WatchBroken), _) => self.client.deliver(Err(ExecError::Unreachable)),
            (Err(error), _) => self.client.deliver(Err(errors::of_plans(error, std::slice::from_ref(plan)))),
        }
    }

    /// Runs a blocking command as far as possible without waiting. `None` if it was answered; otherwise the client waits.
    async fn block(&mut self, pending: Pending) -> Option<Blocked> {
        let registered =
            self.client.context.blocking.register(self.client.state.id(), self.client.db(), self.client.proto(), pending).await;
        let mut blocked = registered.map_err(|error| self.client.deliver(Err(error))).ok()?;
        if self.attempt(&mut blocked).await {
            return None;
        }
        if !blocked.start_waiting(&self.client.context.clients.budget) {
            self.client.reply_error(error_reply::TOO_MUCH_KEPT);
            return None;
        }
        Some(blocked)
    }

    /// Tries once more for a client that waits. Returns true when the waiting is over, because the client was answered.
    pub(super) async fn attempt_again(&mut self, blocked: &mut Blocked) -> bool {
        let mut turn = self.tracking().resume_turn(std::mem::take(&mut blocked.touched));
        let reply_start = self.client.window.writer().out.len();
        let answered = self.attempt(blocked).await;
        if !answered && let Some(turn) = &mut turn {
            blocked.touched = turn.put_off();
        }
        self.tracking().end_turn(turn, reply_start);
        if answered {
            self.client.advance_reply_mode();
        }
        answered
    }

    async fn attempt(&mut self, blocked: &mut Blocked) -> bool {
        // Since 7.2, a server checks the client's rights at each try.
        let checks = !self.client.state.is_unrestricted && self.client.context.blocking.is_since_7_2();
        let denied = checks.then(|| self.client.denied(blocked.sent.spec, &blocked.sent.request, self.client.db())).flatten();
        let client = &*self.client;
        let is_connected = || !client.window.has_left() && !client.state.is_killed();
        let executor = client.executor();
        let request = blocked.sent.request.clone();
        let result = {
            let attempt = pin!(client.context.blocking.attempt(blocked, denied, &executor, &is_connected));
            client.window.showing(executor.begun, || std::iter::once(&request), attempt).await
        };
        let Some(result) = result else { return false };
        self.client.deliver(if blocked.sent.spec.is_write() { result } else { result.map_err(ExecError::of_read) });
        true
    }

    /// Counts how long the command `name`, which ends now, has waited for locks.
    fn note_lock_time(&self, name: &'static str) {
        let waited = lock_time();
        if !waited.is_zero() {
            self.client.context.counts.time(Timed::LockWait, name, waited);
        }
    }

    /// Logs the request that began at `begun` and has its reply now, if it is slow. A large reply counts until the client has read it.
    fn log_if_slow(&self, begun: Instant, words: Words) {
        let Client { context, window, state, .. } = &*self.client;
        let log = &context.clients.slow_log;
        if log.is_slow(begun.elapsed()) || window.writer().out.has_large() {
            let answered = Answered::new(log, state.shared(), words, begun).with_shards(&context.upstreams);
            window.writer_mut().out.note_written(answered);
        }
    }

    fn tracking(&mut self) -> Tracking<'_> {
        self.client.tracking(self.transaction.queue())
    }
}

/// The exclusive entry at the head of a window.
struct Head {
    window: Rc<Window>,
    claim: Rc<Claim>,
    running: Running,
}

impl Head {
    fn new(client: &Client, may_write: bool) -> Self {
        let running = if may_write { Running::Write } else { Running::Read };
        Self { window: Rc::clone(&client.window), claim: Rc::clone(&client.claim), running }
    }

    /// Runs its `request` with all the memory that the client may have, and then removes the entry.
    async fn run<F: Future>(self, request: Pin<Box<F>>) -> F::Output {
        let room = self.claim.begin(self.running);
        let output = on_behalf_of(Rc::<Window>::clone(&self.window), with_lock_time(reply_room::within(room, request))).await;
        self.claim.end();
        self.window.end_exclusive();
        output
    }
}

/// The request of `plan`, if it calls a script or a function.
fn script_call(plan: &Result<Plan, Box<Refusal>>) -> Option<(&'static CommandSpec, &Request)> {
    let (spec, request) = match plan {
        Ok(plan) => plan.request()?,
        Err(refusal) => (refusal.pending.spec, &refusal.pending.request),
    };
    matches!(spec.handling, Handling::Script).then_some((spec, request))
}
