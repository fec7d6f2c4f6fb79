//! Runs an EXEC exclusively: checks that its queue can run, gives it to the executor, and puts the reply together.

use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use smallvec::SmallVec;
use weft_metrics::Counter;
use weft_redis::command::Handling;
use weft_redis::resp::{Request, error_reply};
use weft_routing::plan::{Plan, Way};
use weft_routing::route;
use weft_txn::watch::Watch;
use weft_txn::{Condition, ExecError, Executed};

use super::{Exclusive, listings};
use crate::errors;
use crate::execute::cursors::QueuedScans;
use crate::execute::{Exec, Executor, Work};
use crate::queue::{Queue, vet};
use crate::session::transaction;
use crate::window::add_receivers;

/// Why an EXEC is refused before any of its commands is sent.
enum ExecRefusal {
    /// weft's own error.
    Text(String),
    Shard(ExecError),
}

impl Exclusive<'_> {
    /// Runs the client's transaction. `request` is its EXEC.
    pub(super) async fn exec(&mut self, request: &Request) {
        let Some(mut queue) = self.transaction.take_queue(self.client) else { return };
        queue.close(request);
        let shown = std::mem::take(&mut queue.shown);
        let watch = self.transaction.take_watch();
        let has_run = self.exec_queue(*queue, watch).await;
        self.transaction.discard(self.client);
        self.client.context.monitor.show_transaction(if has_run { &shown } else { &[] }, request, &self.client.state);
    }

    /// Runs the queued commands and answers EXEC. Returns whether the commands ran.
    pub(super) async fn exec_queue(&mut self, mut queue: Queue, mut watch: Option<Watch>) -> bool {
        let begun = self.client.window.head_begun().unwrap_or_else(Instant::now);
        let context = Rc::clone(&self.client.context);
        let (way, conditions, scans) = match self.check(&mut queue, watch.as_ref()).await {
            Ok(checked) => checked,
            Err(refusal) => {
                self.client.reply(|reply| match refusal {
                    ExecRefusal::Text(text) => reply.error(&text),
                    ExecRefusal::Shard(error) => errors::transaction(reply, &error, &context.upstreams),
                });
                return false;
            }
        };
        let is_watching = watch.is_some();
        // A watch that is already broken or lost decides the outcome.
        let mut decided = None;
        if let Some(watch) = &mut watch {
            let written = queue.plans.iter().flat_map(Plan::written);
            decided = context.engine.watches.begin_exec(watch, written, &mut self.transaction.contention_hint).await;
        }
        let own_scripts = context.services.scripts.preload(&queue).await;
        let mut executor = self.client.executor();
        if queue.has_script_after_message() {
            Box::pin(self.keep_message_order(&mut queue, way, &mut executor)).await;
        }

        let executed = if let Some(decided) = decided {
            decided
        } else {
            let plans = SmallVec::<&Plan, 8>::from_iter(&queue.plans);
            let mut exec = Exec { work: Work { way, plans: &plans, is_scheduled: false }, conditions, watch };
            let requests = || queue.commands().map(|(_, request)| request);
            self.client.window.showing(begun, requests, pin!(executor.exec(&mut exec))).await
        };

        if is_watching {
            self.transaction.contention_hint.set_broken(matches!(executed, Ok(Executed::WatchBroken)));
        }
        let has_run = matches!(executed, Ok(Executed::Replies(_)) | Err(ExecError::Unconfirmed));
        if !has_run {
            context.services.scripts.unload(&own_scripts);
        }
        let is_slow = context.clients.slow_log.is_slow(begun.elapsed());
        let slow_words = is_slow.then(|| queue.words());
        match executed {
            Ok(Executed::Replies(replies)) => self.exec_replies(queue, replies, &executor, &scans).await,
            Ok(Executed::WatchBroken) => {
                context.counts.count(Counter::WatchAborts);
                self.client.reply(|reply| reply.null_array());
            }
            Err(error) => {
                let error = errors::of_plans(error, &queue.plans);
                self.client.reply(|reply| errors::transaction(reply, &error, &context.upstreams));
            }
        }
        if let Some(words) = slow_words {
            self.log_if_slow(begun, words);
        }
        has_run
    }

    /// Checks that `queue` can run. Returns its way, the conditions of its EXEC, and its scans.
    /// The listings that come before its writes have run then.
    async fn check(&self, queue: &mut Queue, watch: Option<&Watch>) -> Result<(Way, Vec<Condition>, QueuedScans), ExecRefusal> {
        let context = &self.client.context;
        transaction::replan(self.client, queue).map_err(ExecRefusal::abort)?;
        let shards = queue.plans.iter().flat_map(Plan::places).map(|place| place.shard);
        if let Some(busy) = context.services.scripts.busy(shards).await {
            return Err(ExecRefusal::Shard(ExecError::Refused(busy)));
        }
        if queue.is_aborted {
            return Err(ExecRefusal::Text(error_reply::EXECABORT.to_owned()));
        }
        let conditions =
            queue.conditions(self.client.db(), &context.upstreams.map(), &context.config.transactions).map_err(ExecRefusal::abort)?;
        let watched = watch.into_iter().flat_map(Watch::places).map(|(place, _)| place);
        let checked = SmallVec::<_, 8>::from_iter(conditions.iter().map(|condition| &condition.place).chain(watched).copied());
        let way = Way::of_transaction(&queue.plans, &checked);
        // A command without keys has a place too, but does not count as crossing shards.
        let places_of_keys = || queue.plans.iter().flat_map(Plan::keys).map(|(place, _)| place);
        if way != Way::OneShard && route::are_several(places_of_keys().chain(&checked)) {
            context.counts.count_cross_shard("exec");
        }
        if queue.keyless().next().is_some() {
            Box::pin(vet(&context.engine.shards, queue.keyless())).await.map_err(ExecRefusal::Shard)?;
        }
        let scans = if queue.has_side_steps { Box::pin(self.take_side_steps(queue)).await? } else { QueuedScans::default() };
        Ok((way, conditions, scans))
    }

    /// Does what the listings and the cursors in `queue` need before it runs.
    async fn take_side_steps(&self, queue: &mut Queue) -> Result<QueuedScans, ExecRefusal> {
        listings::check(&queue.plans).map_err(ExecRefusal::abort)?;
        listings::run_early(self.client, &mut queue.plans).await.map_err(ExecRefusal::Shard)?;
        QueuedScans::prepare(&self.client.context.engine.keyspace, &mut queue.plans).await.map_err(ExecRefusal::Shard)
    }

    /// Keeps the messages of the scripts in `queue` from overtaking an earlier PUBLISH.
    async fn keep_message_order(&self, queue: &mut Queue, way: Way, executor: &mut Executor) {
        // A read-only script cannot publish, and a transaction that only reads may run more than once.
        let script = queue.plans.iter().flat_map(Plan::commands).find(|command| command.is_script() && command.writes());
        match script.map(|script| script.place) {
            // A single server publishes the messages of scripts at once, so it has to publish the others too.
            Some(place) if way != Way::Copies && self.client.context.upstreams.map().is_one_server() => {
                for message in queue.route_messages_to(place) {
                    self.client.context.services.pubsub.wait_for_subscribers(&message).await;
                }
            }
            _ => executor.deferred_notes = Some(Box::default()),
        }
    }

    /// Writes EXEC's array. `replies` are those of the shards' commands, in the order of the plans.
    async fn exec_replies(&mut self, queue: Queue, replies: Vec<Bytes>, executor: &Executor, scans: &QueuedScans) {
        let reply_count = replies.len();
        let mut replies = replies.into_iter();
        // Messages that arrive meanwhile go after the array.
        let _messages = self.client.window.withhold();
        self.client.reply(|reply| reply.array(queue.plans.len()));
        let mut plans = queue.plans.into_iter().enumerate().peekable();
        while let Some((index, plan)) = plans.next() {
            match plan {
                _ if plan.message().is_some() => {
                    let following = std::iter::from_fn(|| Some(plans.next_if(|(_, next)| next.message().is_some())?.1));
                    Box::pin(self.publish(Vec::from_iter(std::iter::once(plan).chain(following)))).await;
                }
                Plan::Reply(reply) => self.client.window.reply_with([reply]),
                Plan::Parts(_, parts) => {
                    let own = Vec::from_iter(replies.by_ref().take(parts.commands().len()));
                    self.client.window.reply_in_pieces(parts.merge(&own, self.client.proto()));
                }
                Plan::Proxy(_) | Plan::AnyShard(_) | Plan::AllShards(_) => _ = Box::pin(self.run_plan(Ok(plan))).await,
                Plan::Hello(_) => {
                    // Drop the server's reply, which describes the server.
                    let _ = replies.next();
                    Box::pin(self.run_plan(Ok(plan))).await;
                }
                Plan::OneShard(message) if matches!(message.spec.name, "publish" | "spublish") => {
                    let uncounted = Box::pin(executor.services.pubsub.uncounted_receivers(&message.request, message.place.shard)).await;
                    self.client.window.reply_with(replies.next().map(|reply| add_receivers(&reply, uncounted)));
                }
                Plan::OneShard(scan) if matches!(scan.spec.handling, Handling::Cursor) => {
                    let reply = replies.next().unwrap_or_default();
                    let page = Box::pin(scans.finish(&executor.services.engine.keyspace, index, &scan, reply)).await;
                    self.client.window.reply_with([page]);
                }
                _ if executor.deferred_notes.is_some() => {
                    let reply = replies.next();
                    let error = Box::pin(executor.pass_on_deferred(reply_count - replies.len())).await;
                    self.client.window.reply_with(error.or(reply));
                }
                _ => self.client.window.reply_with(replies.next()),
            }
        }
    }

    /// Sends the messages of `plans` together, and appends their replies.
    async fn publish(&self, plans: Vec<Plan>) {
        let messages = Vec::from_iter(plans.iter().filter_map(Plan::message).map(|message| message.request.clone()));
        for result in self.client.context.services.pubsub.publish(&messages, self.client.proto()).await {
            self.client.deliver(result);
        }
    }
}

impl ExecRefusal {
    fn abort(reason: String) -> Self {
        Self::Text(error_reply::exec_abort(&reason))
    }
}
