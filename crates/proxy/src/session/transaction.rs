//! MULTI to EXEC as the client sees it: what is queued, what makes EXEC fail, and how EXEC's reply array is put together.
//!
//! The queue holds what Redis would hold. A command over several participants is queued in parts, one for each participant, and the replies
//! are merged again. weft answers some commands itself (PING, SELECT, CLIENT …), or asks all shards (KEYS, DBSIZE …). These run when EXEC
//! comes, with their reply in its place. A queued SELECT takes effect on the routing of the commands after it.
//! FLUSHDB and FLUSHALL are queued only in transactions that neither name nor watch keys: together they would not be atomic.
//!
//! If the queue is only a write to one participant, EXEC takes the fast path of a plain write, unless it must keep an order with the
//! requests to other participants.

use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use smallvec::SmallVec;
use weft_metrics::{Counter, Limit};
use weft_redis::command::{self, Flags, Handling, Scope};
use weft_redis::resp::{Request, error_reply};
use weft_routing::order::Class;
use weft_routing::plan::{Pending, Plan, Planner, Way};
use weft_routing::route::{self, Place, Routed};
use weft_shards::upstream::{ReplySink, ShardSet, WriteBatcher, overflow};
use weft_txn::path::{Batcher, Duty, InFlight, Path};
use weft_txn::watch::Watch;
use weft_txn::{ExecError, Executed};

use super::Session;
use super::state::{Mode, Step};
use super::submit::REQUEST_BYTES_MAX;
use crate::clients::state::Queued;
use crate::commands::local;
use crate::errors;
use crate::execute::{Exec, Executor, Work};
use crate::queue::{Queue, vet};
use crate::window::{RequestClass, Shape, Window, add_receivers};

impl Session {
    /// MULTI, DISCARD, EXEC, WATCH, UNWATCH.
    pub(super) fn transaction(&mut self, pending: Pending) -> Step {
        match pending.spec.name {
            "multi" => self.multi(),
            "discard" if !matches!(self.mode, Mode::Multi(_)) => self.refuse(error_reply::DISCARD_WITHOUT_MULTI),
            "exec" if !matches!(self.mode, Mode::Multi(_)) => self.refuse(error_reply::EXEC_WITHOUT_MULTI),
            "watch" if matches!(self.mode, Mode::Multi(_)) => self.refuse(error_reply::WATCH_INSIDE_MULTI),
            "discard" => {
                self.leave_multi();
                self.unwatch();
                self.ok()
            }
            "unwatch" => {
                self.unwatch();
                self.ok()
            }
            "exec" if !self.client.is_unrestricted && self.deny_queued() => Step::Exclusive(pending),
            "exec" => self.forward_exec(pending),
            _ => Step::Exclusive(pending),
        }
    }

    /// Ends the client's WATCH.
    pub(super) fn unwatch(&mut self) {
        self.watched.clear();
    }

    /// Replaces each queued command that the client may no longer run by the error that it gets. Returns whether there is any.
    fn deny_queued(&mut self) -> bool {
        let Mode::Multi(queue) = &self.mode else { return false };
        let mut db = self.client.profile.db;
        let mut denials = Vec::new();
        for (index, plan) in queue.plans.iter().enumerate() {
            let Some((spec, request)) = plan.request() else { continue };
            if spec.name == "select" {
                db = local::selected(request, self.context.commands.settings.databases.get()).unwrap_or(db);
            }
            if let Some(text) = self.denied_since(spec, request, db).or_else(|| self.denied_patterns(spec, request, db).map(str::to_owned))
            {
                denials.push((index, text));
            }
        }
        let Mode::Multi(queue) = &mut self.mode else { return false };
        for (index, text) in &denials {
            queue.plans[*index] = Plan::error(text);
        }
        !denials.is_empty()
    }

    /// Sends the queue like a plain write if that is possible, and hands it to the scheduler otherwise.
    fn forward_exec(&mut self, exec: Pending) -> Step {
        let place = self.forwardable_place().filter(|_| exec.request.argc() == 1);
        let Some((place, queue)) = place.zip(self.mode.queue()) else { return self.submit(Plan::Exec(exec)) };
        let is_pipelined = !self.is_alone();
        let needs_credit = is_pipelined && queue.singles().any(|one| command::returns_data(one.spec, &one.request));
        // Without a wait for its jobs, a busy connection would never get back to the fast path.
        if self.pipeline.schedule.is_some() || needs_credit && !self.window.take_credit() {
            return Step::Stalled(exec);
        }
        let is_admitted = self.pipeline.admits(queue.singles(), &self.context.upstreams.map(), &self.window);
        if !is_admitted || !self.may_pass(Class::ATOMIC) || !self.send_queue(place) {
            return self.submit(Plan::Exec(exec));
        }
        self.context.counts.add(Counter::WayDirectCall, u64::from(is_pipelined));
        Step::Handled
    }

    /// The participant that has all keys of the queue, if the transaction concerns nothing else.
    fn forwardable_place(&self) -> Option<Place> {
        let queue = self.mode.queue()?;
        let is_plain = self.may_forward_atomic()
            && self.watched.keys.is_none()
            && !self.client.reply_mode.mutes()
            && (queue.bytes <= REQUEST_BYTES_MAX || self.is_alone())
            && queue.placement == self.context.barrier.placement()
            && !overflow::writes_alone(queue.singles().map(|one| (one.spec, &one.request)));
        queue.only_place().filter(|_| is_plain && self.context.is_undisturbed())
    }

    /// Sends the queue to `place` as one write. Returns false if no path can take it now.
    fn send_queue(&mut self, place: Place) -> bool {
        let mut in_flight = self.window.in_flight(place);
        if in_flight != InFlight::default() {
            in_flight = self.window.in_flight_exactly(place).unwrap_or(in_flight);
        }
        let Mode::Multi(queue) = std::mem::replace(&mut self.mode, Mode::Plain) else { return false };
        let (proto, mut batcher) = (self.client.proto(), None);
        let is_ready = || {
            batcher = self.write_batcher(place);
            batcher.is_some()
        };
        match (Path::choose(queue.singles(), Duty::Atomic, proto, in_flight, &mut Batcher(is_ready)), batcher) {
            (Some(Path::Batched), Some(batcher)) => self.exec_batched(place, &batcher, queue),
            // A script can meet locks. In relaxed isolation on static shards, the requests after it would not wait for that.
            (Some(Path::Scripted), _) if self.context.is_strict() || place.slot.is_some() => self.exec_scripted(place, queue),
            _ => {
                self.mode = Mode::Multi(queue);
                return false;
            }
        }
        self.client.profile.queued = None;
        self.writes.note(ShardSet::of(place.shard), &self.context.upstreams);
        self.leave_replicas();
        true
    }

    fn exec_scripted(&mut self, place: Place, queue: Box<Queue>) {
        let commands: Vec<Routed> = queue.singles().cloned().collect();
        let is_quick = self.context.clients.slow_log.is_quick(queue.singles());
        let ticket = self.window.push(Shape::Exec(commands.len() as u32), place, RequestClass::Write, queue);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        self.send_run(place, &[ticket], &commands);
    }

    fn exec_batched(&mut self, place: Place, batcher: &WriteBatcher, queue: Box<Queue>) {
        let (commands, sink): (_, Rc<dyn ReplySink>) = (queue.plans.len() as u32, Rc::<Window>::clone(&self.window));
        let ticket = self.window.next();
        if queue.singles().all(|command| command::is_plain_set(command.spec, &command.request)) {
            batcher
                .send_sets(sink, ticket, commands, |out| queue.singles().for_each(|set| out.extend_from_slice(set.request.behind_name())));
        } else {
            batcher.send(sink, ticket, commands, |out| queue.singles().for_each(|command| out.extend_from_slice(command.request.bytes())));
        }
        let is_quick = self.context.clients.slow_log.is_quick(queue.singles());
        self.window.push(Shape::Exec(commands), place, RequestClass::Batched, queue);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        self.note_sent(batcher.conn());
    }

    fn multi(&mut self) -> Step {
        if matches!(self.mode, Mode::Multi(_)) {
            return self.refuse(error_reply::NESTED_MULTI);
        }
        self.mode = Mode::Multi(Box::new(Queue::new(self.client.profile.db, self.client.proto(), self.context.barrier.placement())));
        self.client.profile.queued = Some(Queued { commands: 0, bytes: 0 });
        self.ok()
    }

    fn ok(&self) -> Step {
        self.reply(|reply| reply.simple("OK"));
        Step::Handled
    }

    /// Leaves the MULTI state, and returns what was queued.
    pub(super) fn leave_multi(&mut self) -> Option<Box<Queue>> {
        self.client.profile.queued = None;
        match std::mem::replace(&mut self.mode, Mode::Plain) {
            Mode::Multi(queue) => Some(queue),
            Mode::Plain => None,
        }
    }

    /// Whether the unsent output contains only the replies to MULTI and to the queued commands, and `pending` is their EXEC. Then all
    /// replies can leave together, because a client that has already sent EXEC did not wait for the others.
    pub(super) fn answers_together(&self, pending: &Pending) -> bool {
        match &self.mode {
            Mode::Multi(queue) if pending.spec.name == "exec" => self.window.writer().out.len() <= queue.answers_len(),
            Mode::Multi(_) | Mode::Plain => false,
        }
    }

    /// Queues `pending`, or answers why not.
    pub(super) fn enqueue(&mut self, pending: Pending) -> Step {
        match self.admit_to_queue(pending) {
            Ok(plan) => {
                let Mode::Multi(queue) = &mut self.mode else { return Step::Handled };
                queue.plans.push(plan);
                self.client.profile.queued = Some(Queued { commands: queue.plans.len() as u32, bytes: queue.bytes });
                self.reply(|reply| reply.simple("QUEUED"));
                Step::Handled
            }
            Err(text) => {
                self.flag_aborted();
                self.refuse(&text)
            }
        }
    }

    /// Checks that the transaction can take `pending`, and plans it.
    fn admit_to_queue(&mut self, pending: Pending) -> Result<Plan, String> {
        let denied_patterns = self.denied_patterns(pending.spec, &pending.request, self.next_db());
        let Mode::Multi(queue) = &mut self.mode else { return Err(error_reply::EXEC_WITHOUT_MULTI.to_owned()) };
        let Pending { spec, request } = &pending;
        let limits = &self.context.config.transactions;
        queue.bytes += request.bytes().len();
        if queue.plans.len() >= limits.queue_commands_max {
            self.log_limit(Limit::QueueCommands);
            return Err(error_reply::queue_limit("queue_commands_max", limits.queue_commands_max));
        }
        if queue.bytes > limits.queue_bytes_max {
            self.log_limit(Limit::QueueBytes);
            return Err(error_reply::queue_limit("queue_bytes_max", limits.queue_bytes_max));
        }
        if spec.flags.contains(Flags::NO_MULTI) {
            return Err(error_reply::NOT_IN_TRANSACTION.to_owned());
        }
        if let Some(text) = denied_patterns {
            return Ok(Plan::error(text));
        }
        if matches!(spec.handling, Handling::Learnt(Scope::Keys)) && spec.flags.contains(Flags::NOSCRIPT) {
            return Err(error_reply::learnt_in_multi(spec.name));
        }
        let Queue { db, flush, .. } = **queue;
        let plan = self.plan_queued(pending, db)?;
        if plan.db().is_none() {
            return self.admit_keyless(plan);
        }
        if let Some(flush) = flush {
            return Err(error_reply::flush_beside_others(flush));
        }
        // The plan keeps its parts. Making them now, command by command, keeps a large EXEC from holding up the worker.
        let _parts = plan.commands();
        Ok(plan)
    }

    #[inline(always)]
    fn plan_queued(&self, pending: Pending, db: u32) -> Result<Plan, String> {
        let map = self.context.upstreams.map();
        Planner { db, is_queued: true, ..self.planner(&map) }.plan(pending).map_err(|refusal| refusal.text)
    }

    /// Checks that a command without keys can be part of the transaction, and notes what it changes for the commands after it.
    fn admit_keyless(&mut self, plan: Plan) -> Result<Plan, String> {
        let (Mode::Multi(queue), Some((spec, request))) = (&mut self.mode, plan.request()) else { return Ok(plan) };
        match spec.name {
            // By itself a flush is as atomic as outside of a transaction.
            "flushall" | "flushdb" if self.watched.keys.is_none() && !queue.names_keys() => queue.flush = Some(spec.name),
            "flushall" | "flushdb" => return Err(error_reply::flush_beside_others(spec.name)),
            "select" => queue.db = local::selected(request, self.context.commands.settings.databases.get()).unwrap_or(queue.db),
            "hello" => {
                if let Some(proto) = local::greeted(request, &self.context.clients.users).filter(|proto| *proto != queue.proto) {
                    queue.proto = proto;
                    return Ok(Plan::Hello(plan.into()));
                }
            }
            // UNWATCH comes too late to change anything.
            "unwatch" => return Ok(Plan::Reply(Bytes::from_static(b"+OK\r\n"))),
            "monitor" => return Ok(Plan::error(error_reply::MONITOR_IN_TRANSACTION)),
            "ssubscribe" => return Ok(Plan::error(error_reply::SSUBSCRIBE_IN_TRANSACTION)),
            name => match spec.handling {
                Handling::Everywhere if spec.flags.contains(Flags::BLOCKING) => return Err(error_reply::NOT_IN_TRANSACTION.to_owned()),
                Handling::Everywhere if spec.is_write() => return Err(error_reply::everywhere_in_multi(name)),
                Handling::Learnt(_) if spec.is_write() => return Err(error_reply::learnt_without_keys(name)),
                _ => {}
            },
        }
        Ok(plan)
    }

    /// Plans the commands of `queue` again if keys have changed their shard since MULTI.
    fn replan(&self, queue: &mut Queue) -> Result<(), String> {
        if queue.placement != self.context.barrier.placement() {
            for plan in &mut queue.plans {
                let Some(((spec, request), db)) = plan.request().zip(plan.db()) else { continue };
                *plan = self.plan_queued(Pending { spec, request: request.clone() }, db)?;
            }
        }
        Ok(())
    }

    /// Runs EXEC.
    pub(super) async fn exec(&mut self, request: &Request) {
        let Some(mut queue) = self.leave_multi() else { return };
        queue.close(request);
        let shown = std::mem::take(&mut queue.shown);
        let carried_out = self.exec_queue(*queue).await;
        self.watched.memory.set(0);
        self.context.monitor.show_transaction(if carried_out { &shown } else { &[] }, request, &self.client);
    }

    /// Runs the queued commands and answers EXEC. Returns whether the commands ran.
    pub(super) async fn exec_queue(&mut self, mut queue: Queue) -> bool {
        let (begun, mut watch) = (Instant::now(), self.watched.keys.take());
        let context = Rc::clone(&self.context);
        if let Err(text) = self.replan(&mut queue) {
            self.reply(|reply| reply.error(&error_reply::exec_abort(&text)));
            return false;
        }
        if let Some(busy) = context.services.scripts.busy(queue.plans.iter().flat_map(Plan::places).map(|place| place.shard)).await {
            self.reply(|reply| errors::transaction(reply, &ExecError::Refused(busy), &context.upstreams));
            return false;
        }
        if queue.is_aborted {
            self.reply(|reply| reply.error(error_reply::EXECABORT));
            return false;
        }
        let conditions = match queue.conditions(self.client.profile.db, &context.upstreams.map(), &context.config.transactions) {
            Ok(conditions) => conditions,
            Err(text) => {
                self.reply(|reply| reply.error(&error_reply::exec_abort(&text)));
                return false;
            }
        };
        let watched = || watch.iter().flat_map(Watch::places).map(|(place, _)| place);
        let checked = || conditions.iter().map(|condition| &condition.place).chain(watched());
        let way = Way::of_transaction(&queue.plans, checked());
        // A command without keys has a place too, but does not count as crossing shards.
        if way != Way::OneShard && route::are_several(queue.plans.iter().flat_map(Plan::keys).map(|(place, _)| place).chain(checked())) {
            context.counts.count_cross_shard("exec");
        }
        if queue.keyless().next().is_some()
            && let Err(error) = Box::pin(vet(&context.engine.shards, queue.keyless())).await
        {
            self.reply(|reply| errors::transaction(reply, &error, &context.upstreams));
            return false;
        }
        let is_watching = watch.is_some();
        let broken = match &mut watch {
            Some(watch) => {
                context
                    .engine
                    .watches
                    .begin_exec(watch, queue.plans.iter().flat_map(Plan::written), &mut self.watched.contention_hint)
                    .await
            }
            None => None,
        };
        let own_scripts = context.services.scripts.preload(&queue).await;
        let mut executor = self.executor();
        if queue.has_script_after_message() {
            Box::pin(self.keep_message_order(&mut queue, way, &mut executor)).await;
        }
        let executed = if let Some(broken) = broken {
            broken
        } else {
            let plans = SmallVec::<[&Plan; 8]>::from_iter(&queue.plans);
            executor.exec(&mut Exec { work: Work { way, plans: &plans, is_scheduled: false }, conditions, watch }).await
        };
        if is_watching {
            self.watched.contention_hint.set_broken(matches!(executed, Ok(Executed::WatchBroken)));
        }
        let carried_out = matches!(executed, Ok(Executed::Replies(_)) | Err(ExecError::Unconfirmed));
        if !carried_out {
            // No server has run them.
            context.services.scripts.unload(&own_scripts);
        }
        let slow = context.clients.slow_log.is_slow(begun.elapsed()).then(|| queue.words());
        match executed {
            Ok(Executed::Replies(replies)) => {
                self.exec_replies(queue, replies, &executor).await;
            }
            Ok(Executed::WatchBroken) => {
                context.counts.count(Counter::WatchAborts);
                self.reply(|reply| reply.null_array());
            }
            Err(error) => {
                let error = errors::of_plans(error, &queue.plans);
                self.reply(|reply| errors::transaction(reply, &error, &context.upstreams));
            }
        }
        slow.into_iter().for_each(|words| self.note_time(begun, || words));
        carried_out
    }

    /// Keeps the messages of the scripts in `queue` from overtaking an earlier PUBLISH.
    async fn keep_message_order(&self, queue: &mut Queue, way: Way, executor: &mut Executor) {
        // A read-only script cannot publish, and a transaction that only reads may run more than once.
        let script = queue.plans.iter().flat_map(Plan::commands).find(|command| command.is_script() && command.writes());
        match script.map(|script| script.place) {
            // A single server publishes the messages of scripts at once, so it has to publish the others too.
            Some(place) if way != Way::Copies && self.context.upstreams.map().is_one_server() => {
                for message in queue.route_messages_to(place) {
                    self.context.services.pubsub.wait_for_subscribers(&message).await;
                }
            }
            _ => executor.deferred_notes = Some(Box::default()),
        }
    }

    /// Writes EXEC's array. `replies` are those of the shards' commands, in the order of the plans.
    async fn exec_replies(&mut self, queue: Queue, replies: Vec<Bytes>, executor: &Executor) {
        let reply_count = replies.len();
        let mut replies = replies.into_iter();
        // Messages that arrive meanwhile go after the array.
        let _messages = self.window.withhold();
        self.reply(|reply| reply.array(queue.plans.len()));
        for plan in queue.plans {
            match plan {
                Plan::Reply(reply) => self.window.reply_with([reply]),
                Plan::Parts(_, parts) => {
                    let own = Vec::from_iter(replies.by_ref().take(parts.commands().len()));
                    self.window.reply_in_pieces(parts.merge(&own, self.client.proto()));
                }
                Plan::Proxy(_) | Plan::AnyShard(_) | Plan::AllShards(_) => _ = Box::pin(self.run_plan(Ok(plan))).await,
                Plan::Hello(_) => {
                    // Drop the server's reply, which describes the server.
                    let _ = replies.next();
                    Box::pin(self.run_plan(Ok(plan))).await;
                }
                Plan::OneShard(message) if matches!(message.spec.name, "publish" | "spublish") => {
                    let uncounted = Box::pin(executor.services.pubsub.uncounted_receivers(&message.request, message.place.shard)).await;
                    self.window.reply_with(replies.next().map(|reply| add_receivers(&reply, uncounted)));
                }
                _ => self.window.reply_with(replies.next()),
            }
            if executor.deferred_notes.is_some() {
                Box::pin(executor.pass_on_deferred(reply_count - replies.len())).await;
            }
        }
    }
}
