//! Passes exclusive commands without keys to their handlers in [`commands`](crate::commands), [`pubsub`] and [`monitor`](crate::monitor).

use std::rc::Rc;

use weft_redis::command::Handling;
use weft_redis::resp::error_reply;
use weft_routing::plan::Pending;

use super::Exclusive;
use crate::commands::local::weft::Inquiry;
use crate::commands::local::{LocalOutcome, command_info};
use crate::commands::operator::explain::explain;
use crate::pubsub;
use crate::session::local;

impl Exclusive<'_> {
    /// Answers a command about the connection, or one that any shard can answer.
    pub(super) async fn run_local(&mut self, pending: Pending) {
        if pending.spec.handling == Handling::PubSub {
            return self.run_pubsub(pending).await;
        }
        if pending.spec.name == "ping"
            && let Some(busy) = self.client.context.services.scripts.busy_anywhere().await
        {
            return self.client.deliver(Ok(busy));
        }
        if local::ends_subscriptions(self.client, &pending) {
            self.client.subscriptions.see_off_all().await;
        }
        let outcome = local::answer(self.client, self.transaction, &pending, None);
        let commands = &self.client.context.commands;
        match outcome {
            LocalOutcome::Replied | LocalOutcome::Close | LocalOutcome::Reset => {}
            LocalOutcome::Info(sections) => self.client.deliver(Ok(commands.info.run(sections, &self.client.state).await)),
            LocalOutcome::Config if pending.spec.name == "config|set" => {
                self.client.deliver(commands.config.set(&pending.request, &self.client.state).await)
            }
            LocalOutcome::Config => self.client.deliver(Ok(commands.config.get(&pending.request, &self.client.state).await)),
            LocalOutcome::Tracking(wish) => match self.tracking().track(wish).await {
                true => self.client.reply_ok(),
                false => self.client.reply_error(error_reply::TOO_MUCH_KEPT),
            },
            LocalOutcome::Monitor => self.monitor().await,
            LocalOutcome::Revocation => match Box::pin(commands.revocation.ensure_alone()).await {
                Ok(permit) => _ = local::answer(self.client, self.transaction, &pending, Some(permit)),
                Err(text) => self.client.reply_error(&text),
            },
            LocalOutcome::Inquiry(Inquiry::Explain) => {
                self.client.deliver(Ok(explain(&self.client.executor(), &self.client.state, &pending.request).await))
            }
            LocalOutcome::Inquiry(inquiry) => {
                self.client.deliver(commands.operator.run(inquiry, &pending.request, &self.client.state).await)
            }
            LocalOutcome::NotLocal => {
                let engine = Rc::clone(&self.client.context.engine);
                let mut result = engine.shards.any_shard(&pending.request, self.client.proto()).await;
                if matches!(pending.spec.name, "command" | "command|info") {
                    result = result.map(|rows| command_info::with_conditions(rows, self.client.proto()));
                }
                self.client.deliver(result);
            }
        }
    }

    /// Runs a command for all shards.
    pub(super) async fn run_everywhere(&mut self, pending: Pending) {
        let result = self.client.context.commands.all_shards.run(&pending, &self.client.state, &mut self.client.writes).await;
        self.client.deliver(result);
    }

    /// Runs a command without keys that weft has learnt from the shards.
    pub(super) async fn run_learnt(&mut self, pending: Pending) {
        match self.client.context.commands.learnt.run(&pending, self.client.db(), self.client.proto()).await {
            Some(result) => self.client.deliver(result),
            None => {
                let plan = self.client.planner(&self.client.context.upstreams.map()).by_keys(pending);
                self.run_with_keys(plan).await;
            }
        }
    }

    /// Runs a publish/subscribe command.
    async fn run_pubsub(&mut self, pending: Pending) {
        if pubsub::is_confirmed(pending.spec) {
            return self.client.subscriptions.change(&pending, &mut self.client.state, &self.client.claim).await;
        }
        let result = self.client.context.services.pubsub.run(pending, self.client.proto()).await;
        self.client.deliver(result);
    }

    /// Runs MONITOR. As in Redis, a client that already monitors gets no reply.
    async fn monitor(&mut self) {
        if self.client.monitoring.is_some() {
            return;
        }
        let context = &self.client.context;
        self.client.monitoring =
            Some(Box::new(context.monitor.start(context.config.limits.client_output_bytes_max, &context.clients.budget).await));
        self.client.state.profile.monitors = true;
        self.client.reply_ok();
    }
}
