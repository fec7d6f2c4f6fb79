//! Runs requests with nothing else of the session in flight. Such a request changes the connection's state, is large, has to be sent again,
//! or is simply the only one.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use weft_metrics::{Limit, ONE_IN, Timed};
use weft_redis::command::{self, CommandSpec, Handling, KeyRef};
use weft_redis::resp::{Request, error_reply};
use weft_routing::plan::{Pending, Placed, Plan, Refusal};
use weft_routing::route::Place;
use weft_txn::watch::Watch;
use weft_txn::{ExecError, Executed, lock_time};

use super::Session;
use super::state::Mode;
use crate::blocking::Blocked;
use crate::clients::slow_log::Words;
use crate::execute::Work;
use crate::tracking::TrackedCall;
use crate::window::Sent;
use crate::{errors, pubsub, queue, weight};

impl Session {
    /// Runs `pending` and appends its reply.
    ///
    /// If the client has to wait in a blocking command, this returns [`Blocked`], which the session's task then handles. It is boxed,
    /// because each poll of this future moves its result several times.
    pub(super) async fn run_exclusively(&mut self, mut pending: Pending) -> Option<Box<Blocked>> {
        if self.forwarding.replica_reads.is_some() {
            pending = Box::pin(self.choose_replica(pending)).await?;
        }
        if pending.spec.name.is_empty() {
            pending = Box::pin(self.learn(pending.request)).await?;
        }
        self.note_write(&pending);
        let before = self.window.writer().out.len();
        let is_transaction = pending.spec.name == "exec" && matches!(self.mode, Mode::Multi(_));
        let (mut turn, spec) = (self.tracking().begin_turn(&pending), pending.spec);
        let (begun, sent) = (Instant::now(), pending.request.clone());
        let mut blocked = self.plan_and_run(pending).await;
        if fastrand::u64(..ONE_IN) == 0 {
            self.context.counts.time(Timed::Command, spec.name, begun.elapsed());
        }
        self.note_lock_time(spec.name);
        // EXEC notes itself, with what was queued. Others may wait on purpose.
        if blocked.is_none() && !is_transaction && !command::waits_for_servers(spec) {
            self.note_time(begun, || Words::Command(sent));
        }
        if blocked.is_none() {
            self.advance_reply_mode();
        }
        if let Some(blocked) = &mut blocked {
            blocked.touched = turn.as_mut().map(TrackedCall::put_off).unwrap_or_default();
        }
        match turn {
            Some(turn) => self.tracking().end_turn(Some(turn), before),
            // The transaction may have turned CLIENT TRACKING on. What the client has read in it was not recorded.
            None if spec.name == "exec" => self.tracking().invalidate_all(),
            None => {}
        }
        self.tracking().forget_caching(spec);
        blocked
    }

    async fn plan_and_run(&mut self, pending: Pending) -> Option<Box<Blocked>> {
        if matches!(self.mode, Mode::Multi(_)) && !queue::acts_at_once(pending.spec.name) {
            match Box::pin(self.context.services.scripts.busy_with(self.client.profile.db, &pending)).await {
                Some(busy) => {
                    self.flag_aborted();
                    self.deliver(Ok(busy));
                }
                None => drop(self.enqueue(pending)),
            }
            return None;
        }
        let plan = self.planner(&self.context.upstreams.map()).plan(pending);
        // EXEC runs some of its queued commands by `run_plan`, so it cannot be one of that function's cases.
        if let Ok(Plan::Exec(exec)) = &plan {
            self.exec(&exec.request).await;
            return None;
        }
        self.run_plan(plan).await
    }

    /// Hands a plan to the module that runs it. Most futures are boxed, because otherwise this one would be as large as the largest.
    pub(super) async fn run_plan(&mut self, plan: Result<Plan, Box<Refusal>>) -> Option<Box<Blocked>> {
        match plan {
            Ok(Plan::Blocking(pending)) => return Box::pin(self.block(pending)).await.map(Box::new),
            Ok(Plan::Watch(watch)) => self.watch(watch).await,
            Ok(Plan::Proxy(pending)) if pending.spec.handling == Handling::PubSub && pubsub::is_confirmed(pending.spec) => {
                // As in Redis, a client that has turned replies off still gets the confirmations of its subscriptions.
                let was_muted = self.window.set_muted(false);
                Box::pin(self.alone_local(pending)).await;
                self.window.set_muted(was_muted);
            }
            Ok(Plan::Proxy(pending) | Plan::Hello(pending) | Plan::AnyShard(pending)) => Box::pin(self.alone_local(pending)).await,
            Ok(Plan::AllShards(pending)) if matches!(pending.spec.handling, Handling::Learnt(_)) => {
                Box::pin(self.learnt_alone(pending)).await
            }
            Ok(Plan::AllShards(pending)) => Box::pin(self.everywhere(pending)).await,
            plan => {
                // As in Redis since 7.2, what a script publishes to its own client follows its reply.
                let may_hear_itself = self.client.profile.subscriptions.any() && script_call(&plan).is_some();
                let _messages = may_hear_itself.then(|| self.window.withhold());
                // With the allocation first, the large future is built in place.
                Box::into_pin(Box::write(Box::new_uninit(), self.run_with_keys(plan))).await;
            }
        }
        None
    }

    /// Runs a request from the window again.
    pub(super) async fn again(&mut self, sent: Sent) {
        self.leave_replicas();
        self.tracked.hold();
        match sent {
            Sent::Command(request) => {
                let begun = Instant::now();
                self.command_again(request.clone()).await;
                self.note_time(begun, || Words::Command(request));
            }
            Sent::Transaction(queue) => {
                self.exec_queue(*queue).await;
                self.note_lock_time("exec");
            }
        }
        self.window.carried_out();
        self.tracked.release();
        self.follow_reply_mode();
    }

    async fn command_again(&mut self, request: Request) {
        let pending = match command::lookup(&request) {
            Ok(spec) => Pending { spec, request },
            Err(error) => return self.reply(|reply| errors::lookup(reply, &error, &request)),
        };
        let name = pending.spec.name;
        match pending.spec.handling {
            Handling::PubSub => self.pubsub_alone(pending).await,
            _ => {
                let plan = self.planner(&self.context.upstreams.map()).by_keys(pending);
                self.run_with_keys(plan).await;
            }
        }
        self.note_lock_time(name);
    }

    /// Counts how long the command `name`, which ends now, has waited for locks.
    fn note_lock_time(&self, name: &'static str) {
        let waited = lock_time();
        if !waited.is_zero() {
            self.context.counts.time(Timed::LockWait, name, waited);
        }
    }

    /// Lets the executor run a command with keys, and appends its reply.
    pub(super) async fn run_with_keys(&self, plan: Result<Plan, Box<Refusal>>) {
        let context = &self.context;
        if let Some((spec, request)) = script_call(&plan)
            && context.services.scripts.cache.lacks_text(spec, request)
            && Box::pin(context.services.scripts.cannot_find(request.arg(1))).await
        {
            return self.reply(|reply| reply.error(error_reply::NOSCRIPT));
        }
        let plan = match &plan {
            Ok(plan) => plan,
            Err(refusal) => return self.deliver_refusal(refusal),
        };
        if let Some((spec, _)) = plan.request().filter(|_| plan.crosses_shards()) {
            context.counts.count_cross_shard(spec.name);
        }
        let executed = self.executor().run(Work { way: plan.way(), plans: &[plan], is_scheduled: false }).await;
        match (executed, plan) {
            (Ok(Executed::Replies(replies)), Plan::Parts(_, parts)) => {
                self.window.reply_in_pieces(parts.merge(&replies, self.client.proto()))
            }
            (Ok(Executed::Replies(replies)), _) => self.window.reply_with(replies),
            // Nothing is watched.
            (Ok(Executed::WatchBroken), _) => self.deliver(Err(ExecError::Unreachable)),
            (Err(error), _) => self.deliver(Err(errors::of_plans(error, std::slice::from_ref(plan)))),
        }
    }

    pub(super) fn deliver_refusal(&self, refusal: &Refusal) {
        if refusal.crosses_shards {
            self.context.counts.count_cross_shard(refusal.pending.spec.name);
        }
        self.reply(|reply| reply.error(&refusal.text));
    }

    pub(super) fn deliver(&self, result: Result<Bytes, ExecError>) {
        match result {
            Ok(reply) => self.window.reply_with([reply]),
            Err(ExecError::Refused(reply)) if !errors::is_unsent(&reply) => self.window.reply_with([reply]),
            Err(error) => self.reply(|reply| errors::exec(reply, &error, &self.context.upstreams)),
        }
    }

    /// Runs a blocking command as far as possible without waiting. `None` if it was answered; otherwise the client waits.
    async fn block(&mut self, pending: Pending) -> Option<Blocked> {
        let registered = self.context.blocking.register(self.client.id(), self.client.profile.db, self.client.proto(), pending).await;
        let mut blocked = registered.map_err(|error| self.deliver(Err(error))).ok()?;
        if self.attempt(&mut blocked).await {
            return None;
        }
        if !blocked.start_waiting(&self.context.clients.budget) {
            self.refuse(error_reply::TOO_MUCH_KEPT);
            return None;
        }
        Some(blocked)
    }

    /// Tries once more for a client that waits. Returns true when the waiting is over, because the client was answered.
    pub(super) async fn attempt_again(&mut self, blocked: &mut Blocked) -> bool {
        let (mut turn, before) = (self.tracking().resume_turn(std::mem::take(&mut blocked.touched)), self.window.writer().out.len());
        let answered = self.attempt(blocked).await;
        if !answered && let Some(turn) = &mut turn {
            blocked.touched = turn.put_off();
        }
        self.tracking().end_turn(turn, before);
        if answered {
            self.advance_reply_mode();
        }
        answered
    }

    async fn attempt(&mut self, blocked: &mut Blocked) -> bool {
        // Since 7.2, a server checks the client's rights at each try.
        let checks = !self.client.is_unrestricted && self.context.blocking.is_since_7_2();
        let denied = checks.then(|| self.denied(blocked.sent.spec, &blocked.sent.request, self.client.profile.db)).flatten();
        let Some(result) = self.context.blocking.attempt(blocked, denied, &self.executor()).await else { return false };
        self.deliver(if blocked.sent.spec.is_write() { result } else { result.map_err(ExecError::of_read) });
        true
    }

    /// WATCH. The session sends nothing else until every participant has answered. If the client disconnects while it waits in the keys'
    /// queue, that is noticed at its turn.
    async fn watch(&mut self, Placed { spec, mut request, keys, .. }: Placed) {
        let context = Rc::clone(&self.context);
        request.detach();
        let keys = by_place(&request, &keys);
        if keys.len() > 1 {
            context.counts.count_cross_shard(spec.name);
        }
        let watched = self.watched.keys.as_ref().map_or(0, Watch::len);
        let limit = context.config.transactions.watch_keys_max;
        if watched + request.argc() - 1 > limit {
            self.log_limit(Limit::WatchKeys);
            return self.reply(|reply| reply.error(&error_reply::watch_limit("watch_keys_max", limit)));
        }
        let kept = self.watched.memory.bytes();
        if !self.watched.memory.try_set(kept + weight::of_watch(&request, keys.len())) {
            return self.reply(|reply| reply.error(error_reply::TOO_MUCH_KEPT));
        }
        match context.engine.watches.watch(&mut self.watched.keys, keys, &self.watched.contention_hint, self.client.proto()).await {
            Ok(()) => self.reply(|reply| reply.simple("OK")),
            Err(error) => self.deliver(Err(error.of_read())),
        }
        let now_watched = self.watched.keys.as_ref().map_or(0, Watch::len);
        if now_watched == watched {
            self.watched.memory.set(kept);
        }
        self.client.profile.watched_keys = now_watched as u32;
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

/// The keys of a request, grouped by place.
fn by_place(request: &Request, keys: &[(KeyRef, Place)]) -> Vec<(Place, Vec<Bytes>)> {
    let mut places: BTreeMap<Place, Vec<Bytes>> = BTreeMap::new();
    for (key, place) in keys {
        places.entry(*place).or_default().push(request.arg_bytes(key.index as usize));
    }
    places.into_iter().collect()
}
