//! MULTI to EXEC as the client sees it: what is queued, what makes EXEC fail, and how EXEC's reply array is put together.
//!
//! The queue holds what Redis would hold. A command over several participants is queued in parts, one for each participant, and the replies
//! are merged again. weft answers some commands itself (PING, SELECT, CLIENT …), or asks all shards (KEYS, DBSIZE …). These run when EXEC
//! comes, with their reply in its place. A queued SELECT takes effect on the routing of the commands after it.
//! FLUSHDB and FLUSHALL are queued only in transactions that neither name nor watch keys: together they would not be atomic.
//!
//! If the queue is only a write to one participant, an EXEC that comes alone takes the fast path of a plain write.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::command::{self, CommandSpec, Flags, Handling, Scope};
use weft_redis::resp::{Request, error_reply};
use weft_redis::slot::Slot;
use weft_shards::metrics::Counter;
use weft_shards::route::{Place, Routed};
use weft_shards::topology::ShardId;
use weft_shards::upstream::{ReplySink, ShardSet, WriteBatcher, overflow};
use weft_txn::path::{Batcher, Duty, InFlight, Path};
use weft_txn::{ExecError, Executed};

use super::dispatch::Step;
use super::{Context, Mode, Session};
use crate::clients::state::Queued;
use crate::commands::local;
use crate::order::Class;
use crate::queue::{Element, Pending, Queue};
use crate::window::{RequestClass, Shape, Window};
use crate::{errors, split};

impl Session {
    /// MULTI, DISCARD, EXEC, WATCH, UNWATCH.
    pub(crate) fn transaction(&mut self, pending: Pending) -> Step {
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
            "exec" if !self.client.is_free && self.deny_queued() => Step::Alone(pending),
            "exec" if pending.request.argc() == 1 && self.exec_at_once() => Step::Sent,
            "exec" => self.submit(pending),
            _ => Step::Alone(pending),
        }
    }

    /// Ends the client's WATCH.
    pub(crate) fn unwatch(&mut self) {
        self.watch = None;
        self.watch_kept.set(0);
    }

    /// Replaces each queued command that the client may no longer run by the error that it gets. Returns whether there is any.
    fn deny_queued(&mut self) -> bool {
        let Mode::Multi(queue) = &self.mode else { return false };
        let mut db = self.client.profile.db;
        let denied = queue.elements.iter().enumerate().filter_map(|(index, element)| {
            if let Element::Local(Pending { spec, request, .. }) = element
                && spec.name == "select"
            {
                db = local::selected(request, self.context.settings.databases.get()).unwrap_or(db);
            }
            let denied = |(spec, request)| {
                self.denied_since(spec, request, db).or_else(|| self.denied_patterns(spec, request, db).map(str::to_owned))
            };
            let text = element.requests().find_map(denied)?;
            Some((index, text))
        });
        let denied: Vec<(usize, String)> = denied.collect();
        let Mode::Multi(queue) = &mut self.mode else { return false };
        let any = !denied.is_empty();
        denied.into_iter().for_each(|(index, text)| queue.elements[index] = Element::Wrong(text));
        any
    }

    /// Sends the queue as one write, if one participant has all keys and no other client is concerned. Returns whether it did.
    fn exec_at_once(&mut self) -> bool {
        let Mode::Multi(queue) = &self.mode else { return false };
        let alone = self.is_idle()
            && !self.is_followed
            && self.watch.is_none()
            && self.client.profile.tracking.is_none()
            && !self.client.reply_mode.mutes();
        let alone = alone
            && queue.placement == self.context.barrier.placement()
            && !overflow::writes_alone(queue.singles().map(|one| (one.spec, &one.request)));
        let Some(place) = queue.only_place().filter(|_| alone && self.context.is_undisturbed()) else { return false };
        let Mode::Multi(queue) = std::mem::replace(&mut self.mode, Mode::Plain) else { return false };
        let (proto, mut batcher) = (self.client.proto(), None);
        let is_ready = || {
            batcher = self.write_batcher(place);
            batcher.is_some()
        };
        match (Path::choose(queue.singles(), Duty::Atomic, proto, InFlight::default(), &mut Batcher(is_ready)), batcher) {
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
        self.lane.enter(Class::ATOMIC, self.order);
        self.leave_replicas();
        true
    }

    fn exec_scripted(&mut self, place: Place, queue: Box<Queue>) {
        let commands: Vec<Routed> = queue.singles().cloned().collect();
        let is_quick = self.context.slow_log.is_quick(queue.singles());
        let ticket = self.window.push(Shape::Exec(commands.len() as u32), place, RequestClass::Write, queue);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        self.send_run(place, &[ticket], &commands);
    }

    fn exec_batched(&mut self, place: Place, batcher: &WriteBatcher, queue: Box<Queue>) {
        let (commands, sink): (_, Rc<dyn ReplySink>) = (queue.elements.len() as u32, Rc::<Window>::clone(&self.window));
        let ticket = self.window.next();
        if queue.singles().all(|command| command::is_plain_set(command.spec, &command.request)) {
            batcher
                .send_sets(sink, ticket, commands, |out| queue.singles().for_each(|set| out.extend_from_slice(set.request.behind_name())));
        } else {
            batcher.send(sink, ticket, commands, |out| queue.singles().for_each(|command| out.extend_from_slice(command.request.bytes())));
        }
        let is_quick = self.context.slow_log.is_quick(queue.singles());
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
        Step::Sent
    }

    /// Leaves the MULTI state, and returns what was queued.
    pub(crate) fn leave_multi(&mut self) -> Option<Box<Queue>> {
        self.client.profile.queued = None;
        match std::mem::replace(&mut self.mode, Mode::Plain) {
            Mode::Multi(queue) => Some(queue),
            Mode::Plain => None,
        }
    }

    /// Whether the unsent output contains only the replies to MULTI and to the queued commands, and `pending` is their EXEC. Then all
    /// replies can leave together, because a client that has already sent EXEC did not wait for the others.
    pub(crate) fn answers_together(&self, pending: &Pending) -> bool {
        match &self.mode {
            Mode::Multi(queue) if pending.spec.name == "exec" => self.window.out_len() <= queue.answers_len(),
            Mode::Multi(_) | Mode::Plain => false,
        }
    }

    /// Queues `pending`, or answers why not.
    pub(crate) fn enqueue(&mut self, pending: Pending) -> Step {
        match self.element(pending) {
            Ok(element) => {
                let Mode::Multi(queue) = &mut self.mode else { return Step::Sent };
                queue.elements.push(element);
                self.client.profile.queued = Some(Queued { commands: queue.elements.len() as u32, bytes: queue.bytes });
                self.reply(|reply| reply.simple("QUEUED"));
                Step::Sent
            }
            Err(text) => {
                self.flag_aborted();
                self.refuse(&text)
            }
        }
    }

    fn element(&mut self, pending: Pending) -> Result<Element, String> {
        let denied_patterns = self.denied_patterns(pending.spec, &pending.request, self.next_db());
        let Mode::Multi(queue) = &mut self.mode else { return Err(error_reply::EXEC_WITHOUT_MULTI.to_owned()) };
        let Pending { spec, request } = &pending;
        let (limits, settings) = (&self.context.config.transactions, &self.context.settings);
        queue.bytes += request.bytes().len();
        if queue.elements.len() >= limits.queue_commands_max {
            return Err(error_reply::queue_limit("queue_commands_max", limits.queue_commands_max));
        }
        if queue.bytes > limits.queue_bytes_max {
            return Err(error_reply::queue_limit("queue_bytes_max", limits.queue_bytes_max));
        }
        if spec.flags.contains(Flags::NO_MULTI) {
            return Err(error_reply::NOT_IN_TRANSACTION.to_owned());
        }
        if let Some(text) = denied_patterns {
            return Ok(Element::Wrong(text.to_owned()));
        }
        match spec.handling {
            Handling::Everywhere if spec.flags.contains(Flags::BLOCKING) => return Err(error_reply::NOT_IN_TRANSACTION.to_owned()),
            // By itself it is as atomic as outside of a transaction.
            Handling::Everywhere if is_flush(spec) && self.watch.is_none() && !queue.names_keys() => {
                queue.flush = Some(spec.name);
                return Ok(Element::Local(pending));
            }
            Handling::Everywhere if is_flush(spec) => return Err(error_reply::flush_beside_others(spec.name)),
            Handling::Everywhere if spec.is_write() => return Err(error_reply::everywhere_in_multi(spec.name)),
            Handling::Local | Handling::PubSub | Handling::AnyShard | Handling::Everywhere | Handling::Keyspace(_) => {
                if spec.name == "select" {
                    queue.db = local::selected(request, settings.databases.get()).unwrap_or(queue.db);
                }
                if spec.name == "hello"
                    && let Some(proto) = local::greeted(request, &self.context.users).filter(|proto| *proto != queue.proto)
                {
                    queue.proto = proto;
                    return Ok(Element::Greeting(pending));
                }
                return Ok(match spec.name {
                    "monitor" => Element::Wrong(error_reply::MONITOR_IN_TRANSACTION.to_owned()),
                    "ssubscribe" => Element::Wrong(error_reply::SSUBSCRIBE_IN_TRANSACTION.to_owned()),
                    _ => Element::Local(pending),
                });
            }
            Handling::Learnt(Scope::Index | Scope::Shard) if spec.is_write() => {
                return Err(error_reply::learnt_without_keys(spec.name));
            }
            Handling::Learnt(Scope::Index | Scope::Shard) => return Ok(Element::Local(pending)),
            Handling::Learnt(Scope::Keys) if spec.flags.contains(Flags::NOSCRIPT) => return Err(error_reply::learnt_in_multi(spec.name)),
            // UNWATCH comes too late to change anything.
            Handling::Transaction => return Ok(Element::ok()),
            Handling::Disabled(_) if local::cluster::answers(&self.client, spec.name) => return Ok(Element::Local(pending)),
            Handling::Disabled(text) => return Err(text.to_owned()),
            Handling::Refused(reason) => return Err(error_reply::refused(spec.name, reason)),
            Handling::Later(_) => return Err(error_reply::not_supported(spec.name)),
            // Commands that wait outside a transaction do not wait inside one.
            Handling::Keyed | Handling::Split(_) | Handling::Move | Handling::Blocking | Handling::Script | Handling::Learnt(_) => {}
        }
        if let Some(flush) = queue.flush {
            return Err(error_reply::flush_beside_others(flush));
        }
        let db = queue.db;
        self.context.routed_element(pending, db)
    }

    /// Routes the commands of `queue` again if keys have changed their shard since MULTI.
    fn reroute(&self, queue: &mut Queue) -> Result<(), String> {
        if queue.placement != self.context.barrier.placement() {
            for element in &mut queue.elements {
                let Some((pending, db)) = element.unrouted() else { continue };
                *element = self.context.routed_element(pending, db)?;
            }
        }
        Ok(())
    }

    /// Runs EXEC.
    pub(crate) async fn exec(&mut self, request: &Request) {
        let Some(mut queue) = self.leave_multi() else { return };
        queue.close(request);
        let shown = std::mem::take(&mut queue.shown);
        let carried_out = self.carry_out_queue(*queue).await;
        self.watch_kept.set(0);
        self.context.monitor.show_transaction(if carried_out { &shown } else { &[] }, request, &self.client);
    }

    /// Runs the queued commands and answers EXEC. Returns whether the commands ran.
    pub(crate) async fn carry_out_queue(&mut self, mut queue: Queue) -> bool {
        let (begun, mut watch) = (Instant::now(), self.watch.take());
        let context = Rc::clone(&self.context);
        if let Err(text) = self.reroute(&mut queue) {
            self.reply(|reply| reply.error(&error_reply::exec_abort(&text)));
            return false;
        }
        if let Some(busy) = context.scripts.busy(queue.elements.iter().flat_map(Element::shards)).await {
            self.reply(|reply| errors::transaction(reply, &ExecError::Refused(busy), &context.upstreams));
            return false;
        }
        if queue.is_aborted {
            self.reply(|reply| reply.error(error_reply::EXECABORT));
            return false;
        }
        let conditions = match context.conditions(&queue, self.client.profile.db) {
            Ok(conditions) => conditions,
            Err(text) => {
                self.reply(|reply| reply.error(&error_reply::exec_abort(&text)));
                return false;
            }
        };
        if queue.crosses_shards(&conditions, watch.as_ref()) {
            context.counts.count_cross_shard("exec");
        }
        if queue.keyless().next().is_some()
            && let Err(error) = Box::pin(context.vet(&queue)).await
        {
            self.reply(|reply| errors::transaction(reply, &error, &context.upstreams));
            return false;
        }
        let broken = match &mut watch {
            Some(watch) => context.engine.watches.recall(watch).await,
            None => None,
        };
        let contention_hint =
            watch.as_ref().map(|watch| context.engine.watches.contention_hint(watch, queue.elements.iter().flat_map(Element::written)));
        if let Some(watch) = &mut watch
            && context.upstreams.map().is_one_server()
        {
            watch.add_wildcard();
        }
        let own_scripts = context.scripts.preload(&queue).await;
        let executed = if let Some(broken) = broken { broken } else { self.executor().exec_queued(&queue, conditions, watch).await };
        if let Some(mut contention_hint) = contention_hint {
            contention_hint.set_broken(matches!(executed, Ok(Executed::WatchBroken)));
            self.contention_hint = contention_hint;
        }
        let carried_out = matches!(executed, Ok(Executed::Replies(_)) | Err(ExecError::Unconfirmed));
        if !carried_out {
            // No server has run them.
            context.scripts.unload(&own_scripts);
        }
        let slow = context.slow_log.is_slow(begun.elapsed()).then(|| queue.words());
        match executed {
            Ok(Executed::Replies(replies)) => {
                self.exec_replies(queue, replies).await;
            }
            Ok(Executed::WatchBroken) => {
                context.counts.count(Counter::WatchAborts);
                self.reply(|reply| reply.null_array());
            }
            Err(error) => {
                self.reply(|reply| errors::transaction(reply, &error, &context.upstreams));
            }
        }
        slow.into_iter().for_each(|words| self.note_time(begun, || words));
        carried_out
    }

    /// Writes EXEC's array. `replies` are those of the shards' commands, in the order in which the elements contain them.
    async fn exec_replies(&mut self, queue: Queue, replies: Vec<Bytes>) {
        let mut replies = replies.into_iter();
        // Messages that arrive meanwhile go after the array.
        let _messages = self.window.withhold();
        self.reply(|reply| reply.array(queue.elements.len()));
        for element in queue.elements {
            match element {
                Element::Local(pending) => {
                    // No command that may wait is queued as local.
                    Box::pin(self.carry_out_now(pending)).await;
                }
                Element::Greeting(pending) => {
                    // Drop the server's reply, which describes the server.
                    let _ = replies.next();
                    Box::pin(self.carry_out_now(pending)).await;
                }
                Element::Answered(reply) => self.window.reply_with([reply]),
                Element::Wrong(text) => self.reply(|reply| reply.error(&text)),
                Element::Single(_) | Element::CrossShardCommand(_) => {
                    self.window.reply_with(replies.next());
                }
                Element::Split(plan) => {
                    let parts: Vec<Bytes> = replies.by_ref().take(plan.commands.len()).collect();
                    self.window.reply_in_pieces(split::merge(&plan, &parts, self.client.proto()));
                }
            }
        }
    }
}

impl Context {
    /// Refuses `queue` if a shard would refuse one of its commands without keys. These run when the others have been applied.
    async fn vet(&self, queue: &Queue) -> Result<(), ExecError> {
        let (map, mut asked) = (self.upstreams.map(), BTreeMap::<ShardId, Vec<&Request>>::new());
        for Pending { spec, request } in queue.keyless() {
            let shards: Vec<ShardId> = match spec.name {
                "publish" => map.owner(Slot::FIRST).into_iter().collect(),
                "spublish" => map.owner(Slot::of(request.arg(1))).into_iter().collect(),
                _ if spec.handling == Handling::AnyShard => self.engine.shards.by_health().into_iter().take(1).collect(),
                _ => map.ids().collect(),
            };
            shards.into_iter().for_each(|shard| asked.entry(shard).or_default().push(request));
        }
        try_join_all(asked.iter().map(|(shard, commands)| self.engine.shards.vet(*shard, commands))).await.map(drop)
    }
}

fn is_flush(spec: &CommandSpec) -> bool {
    matches!(spec.name, "flushall" | "flushdb")
}
