//! Passes commands without keys to their handlers in [`commands`](crate::commands), [`pubsub`] and [`monitor`](crate::monitor), and
//! applies their effects to the session.

use std::rc::Rc;

use weft_redis::command::Handling;
use weft_redis::resp::{ServerError, error_reply};
use weft_routing::order::Class;
use weft_routing::plan::{Pending, Plan};
use weft_txn::ContentionHint;

use super::Session;
use super::state::Step;
use crate::commands::info::unix_time;
use crate::commands::local::weft::Inquiry;
use crate::commands::local::{self, Call, LocalContext, LocalOutcome};
use crate::commands::operator::explain::explain;
use crate::pubsub;

impl Session {
    /// Answers a command about the connection, if no shard has to be asked.
    pub(super) fn local(&mut self, pending: Pending) -> Step {
        if self.ends_subscriptions(&pending) {
            return Step::Exclusive(pending);
        }
        match self.answer(&pending) {
            LocalOutcome::Replied | LocalOutcome::Close | LocalOutcome::Reset => Step::Handled,
            LocalOutcome::Info(_)
            | LocalOutcome::Config
            | LocalOutcome::Tracking(_)
            | LocalOutcome::Monitor
            | LocalOutcome::Inquiry(_)
            | LocalOutcome::NotLocal => Step::Exclusive(pending),
        }
    }

    /// READONLY and READWRITE. `None` for other commands, and if all reads go to primaries.
    pub(super) fn set_read_mode(&mut self, name: &str) -> Option<Step> {
        self.forwarding.replica_reads.as_ref().filter(|_| matches!(name, "readonly" | "readwrite"))?;
        self.client.reads_replicas = Some(name == "readonly");
        self.reply(|reply| reply.simple("OK"));
        Some(Step::Handled)
    }

    fn ends_subscriptions(&self, pending: &Pending) -> bool {
        self.client.profile.subscriptions.any() && pubsub::ends_all(pending.spec)
    }

    fn answer(&mut self, pending: &Pending) -> LocalOutcome {
        let context = Rc::clone(&self.context);
        // A listing shows its own client in its present state, including the command that it is running.
        self.client.profile.buffered_input = pending.request.bytes().len();
        if let Some(terms) = &mut self.client.profile.tracking {
            terms.is_broken = self.tracked.is_broken();
        }
        self.client.publish();
        let shards = context.commands.info.shards();
        let local = LocalContext {
            now: context.engine.now(),
            unix_time: unix_time(),
            settings: &context.commands.settings,
            redis_version: &shards.redis_version,
            clients: &context.clients.registry,
            waiting: context.blocking.waiting(),
            users: &context.clients.users,
            slow_log: &context.clients.slow_log,
        };
        let reply_mode = self.client.reply_mode;
        let mut out = Vec::new();
        let call = Call { request: &pending.request, client: &mut self.client, context: &local, out: &mut out };
        let outcome = local::answer(pending.spec.name, call);
        self.client.profile.buffered_input = 0;
        // CLIENT REPLY and RESET decide about their own replies.
        if self.client.reply_mode != reply_mode {
            self.follow_reply_mode();
        }
        if ServerError::WrongPass.matches(&out)
            && let Some(times) = context.warnings.wrong_password.due(context.engine.now())
        {
            tracing::warn!(address = %self.client.peer().addr, times, "a client gave a wrong user or password");
        }
        match outcome {
            LocalOutcome::Close => {
                self.intake.closing = true;
                self.subscriptions.clear();
            }
            LocalOutcome::Reset => {
                self.leave_multi();
                self.unwatch();
                self.watched.contention_hint = ContentionHint::default();
                self.subscriptions.clear();
                self.monitoring = None;
                self.tracked.end();
            }
            LocalOutcome::Replied
            | LocalOutcome::Info(_)
            | LocalOutcome::Config
            | LocalOutcome::Tracking(_)
            | LocalOutcome::Monitor
            | LocalOutcome::Inquiry(_)
            | LocalOutcome::NotLocal => {}
        }
        self.client.publish();
        self.subscriptions.set_proto(self.client.proto());
        if !out.is_empty() {
            self.window.reply(|buffer| buffer.extend_from_slice(&out));
        }
        outcome
    }

    /// Answers a command about the connection, or one that any shard can answer, with nothing in flight.
    pub(super) async fn alone_local(&mut self, pending: Pending) {
        if pending.spec.handling == Handling::PubSub {
            return self.pubsub_alone(pending).await;
        }
        if pending.spec.name == "ping"
            && let Some(busy) = self.context.services.scripts.busy_anywhere().await
        {
            return self.deliver(Ok(busy));
        }
        if self.ends_subscriptions(&pending) {
            self.subscriptions.see_off_all().await;
        }
        let outcome = self.answer(&pending);
        let commands = &self.context.commands;
        match outcome {
            LocalOutcome::Replied | LocalOutcome::Close | LocalOutcome::Reset => {}
            LocalOutcome::Info(sections) => self.deliver(Ok(commands.info.run(sections, &self.client).await)),
            LocalOutcome::Config if pending.spec.name == "config|set" => {
                self.deliver(commands.config.set(&pending.request, &self.client).await)
            }
            LocalOutcome::Config => self.deliver(Ok(commands.config.get(&pending.request, &self.client).await)),
            LocalOutcome::Tracking(wish) => match self.tracking().track(wish).await {
                true => self.reply(|reply| reply.simple("OK")),
                false => drop(self.refuse(error_reply::TOO_MUCH_KEPT)),
            },
            LocalOutcome::Monitor => self.monitor().await,
            LocalOutcome::Inquiry(Inquiry::Explain) => self.deliver(Ok(explain(&self.executor(), &self.client, &pending.request).await)),
            LocalOutcome::Inquiry(inquiry) => self.deliver(commands.operator.run(inquiry, &pending.request, &self.client).await),
            LocalOutcome::NotLocal => {
                let engine = Rc::clone(&self.context.engine);
                let mut result = engine.shards.any_shard(&pending.request, self.client.proto()).await;
                if matches!(pending.spec.name, "command" | "command|info") {
                    result = result.map(|rows| local::command_info::with_conditions(rows, self.client.proto()));
                }
                self.deliver(result);
            }
        }
    }

    /// Runs a command for all shards.
    pub(super) async fn everywhere(&mut self, pending: Pending) {
        let result = self.context.commands.all_shards.run(&pending, &self.client, &mut self.writes).await;
        self.deliver(result);
    }

    /// Runs a command without keys that weft has learnt from the shards.
    pub(super) async fn learnt_alone(&mut self, pending: Pending) {
        match self.context.commands.learnt.run(&pending, self.client.profile.db, self.client.proto()).await {
            Some(result) => self.deliver(result),
            None => {
                let plan = self.planner(&self.context.upstreams.map()).by_keys(pending);
                self.run_with_keys(plan).await;
            }
        }
    }

    /// Dispatches a publish/subscribe command.
    pub(super) fn pubsub(&mut self, pending: Pending) -> Step {
        if !matches!(pending.spec.name, "publish" | "spublish") {
            if self.intake.subscribing.is_none() {
                self.intake.subscribing = self.context.services.pubsub.begin_subscribing(&pending, self.client.peer().addr.host());
            }
            return Step::Exclusive(pending);
        }
        if !self.may_pass(Class::MESSAGE) {
            return self.submit_barred(Plan::Proxy(pending), Class::MESSAGE);
        }
        match self.context.services.pubsub.try_forward(&pending.request, &self.window, self.client.proto()) {
            Ok(true) => Step::Handled,
            Ok(false) => self.submit(Plan::Proxy(pending)),
            Err(text) => self.refuse(text),
        }
    }

    /// Runs a publish/subscribe command with nothing in flight.
    pub(super) async fn pubsub_alone(&mut self, pending: Pending) {
        if pubsub::is_confirmed(pending.spec) {
            return self.subscriptions.change(&pending, &mut self.client, &self.claim).await;
        }
        let result = self.context.services.pubsub.run(pending, self.client.proto()).await;
        self.deliver(result);
    }

    /// Runs MONITOR. As in Redis, a client that already monitors gets no reply.
    async fn monitor(&mut self) {
        if self.monitoring.is_some() {
            return;
        }
        let context = &self.context;
        self.monitoring =
            Some(Box::new(context.monitor.start(context.config.limits.client_output_bytes_max, &context.clients.budget).await));
        self.client.profile.monitors = true;
        self.reply(|reply| reply.simple("OK"));
    }
}
