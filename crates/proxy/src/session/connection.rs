//! Commands about the connection: passes them to the pure functions of `local`, and does what these leave to the session.

use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use weft_redis::command::{self, CommandSpec, Flags, Handling};
use weft_redis::resp::error_reply;
use weft_shards::metrics::{Counter, ProcessUsage};
use weft_shards::topology::Mode;
use weft_txn::ContentionHint;

use super::dispatch::Step;
use super::{Context, Session};
use crate::commands::local::info::{self, Facts, Memory, Persistence, Sections, ShardsFacts, Statistics, aggregate_keyspace};
use crate::commands::local::{self, Call, LocalContext, LocalOutcome};
use crate::order::Class;
use crate::pubsub;
use crate::queue::Pending;

impl Session {
    /// Answers a command about the connection, if no shard has to be asked.
    pub(crate) fn local(&mut self, pending: Pending) -> Step {
        if self.ends_subscriptions(&pending) {
            return Step::Alone(pending);
        }
        match self.answer(&pending) {
            LocalOutcome::Replied | LocalOutcome::Close | LocalOutcome::Reset => Step::Sent,
            LocalOutcome::Info(_)
            | LocalOutcome::Config
            | LocalOutcome::Tracking(_)
            | LocalOutcome::Monitor
            | LocalOutcome::Inquiry(_)
            | LocalOutcome::NotLocal => Step::Alone(pending),
        }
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
        let shards = context.shards();
        let local = LocalContext {
            now: context.engine.now(),
            unix_time: unix_time(),
            settings: &context.settings,
            redis_version: &shards.redis_version,
            clients: &context.registry,
            waiting: context.blocking.waiting(),
            users: &context.users,
            slow_log: &context.slow_log,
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
        if out.starts_with(b"-WRONGPASS")
            && let Some(times) = context.refused.due(context.engine.now())
        {
            tracing::warn!(address = %self.client.peer().addr, times, "a client gave a wrong user or password");
        }
        match outcome {
            LocalOutcome::Close => {
                self.closing = true;
                self.subscriptions.clear();
            }
            LocalOutcome::Reset => {
                self.leave_multi();
                self.unwatch();
                self.contention_hint = ContentionHint::default();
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
    pub(crate) async fn alone_local(&mut self, pending: Pending) {
        if pending.spec.handling == Handling::PubSub {
            return self.pubsub_alone(pending).await;
        }
        if pending.spec.name == "ping"
            && let Some(busy) = self.context.busy_anywhere().await
        {
            return self.deliver(Ok(busy));
        }
        if self.ends_subscriptions(&pending) {
            self.subscriptions.see_off_all().await;
        }
        match self.answer(&pending) {
            LocalOutcome::Replied | LocalOutcome::Close | LocalOutcome::Reset => {}
            LocalOutcome::Info(sections) => self.info(sections).await,
            LocalOutcome::Config if pending.spec.name == "config|set" => self.config_set(&pending.request).await,
            LocalOutcome::Config => self.config_get(&pending.request).await,
            LocalOutcome::Tracking(wish) => match self.tracking().track(wish).await {
                true => self.reply(|reply| reply.simple("OK")),
                false => drop(self.refuse(error_reply::TOO_MUCH_KEPT)),
            },
            LocalOutcome::Monitor => self.monitor().await,
            LocalOutcome::Inquiry(inquiry) => self.inquire(inquiry, &pending.request).await,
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

    /// Dispatches a publish/subscribe command.
    pub(super) fn pubsub(&mut self, pending: Pending) -> Step {
        if !matches!(pending.spec.name, "publish" | "spublish") {
            if self.subscribing.is_none() {
                self.subscribing = self.context.pubsub.begin_subscribing(&pending, self.client.peer().addr.host());
            }
            return Step::Alone(pending);
        }
        if !self.may_pass(Class::MESSAGE) {
            return self.submit_barred(pending, Class::MESSAGE);
        }
        match self.context.pubsub.try_forward(&pending.request, &self.window, self.client.proto()) {
            Ok(true) => Step::Sent,
            Ok(false) => self.submit(pending),
            Err(text) => self.refuse(text),
        }
    }

    /// Runs a publish/subscribe command with nothing in flight.
    pub(super) async fn pubsub_alone(&mut self, pending: Pending) {
        if pubsub::is_confirmed(pending.spec) {
            return self.subscriptions.change(&pending, &mut self.client, &self.claim).await;
        }
        let result = self.context.pubsub.run(pending, self.client.proto()).await;
        self.deliver(result);
    }

    /// Runs MONITOR. As in Redis, a client that already monitors gets no reply.
    async fn monitor(&mut self) {
        if self.monitoring.is_some() {
            return;
        }
        let context = &self.context;
        self.monitoring = Some(Box::new(context.monitor.start(context.config.limits.client_output_bytes_max, &context.budget).await));
        self.client.profile.monitors = true;
        self.reply(|reply| reply.simple("OK"));
    }

    async fn info(&mut self, sections: Sections) {
        let context = Rc::clone(&self.context);
        let keyspace = async { if sections.contains(Sections::KEYSPACE) { context.keyspace().await } else { String::new() } };
        let told = async |flag, name| if sections.contains(flag) { context.engine.shards.infos(name).await } else { Rc::default() };
        let statistics =
            async { if sections.intersects(Sections::ASKED_FOR_STATISTICS) { context.statistics().await } else { Statistics::default() } };
        let (keyspace, memory, persistence, modules, statistics) = tokio::join!(
            keyspace,
            told(Sections::MEMORY, "memory"),
            told(Sections::PERSISTENCE, "persistence"),
            told(Sections::MODULES, "modules"),
            statistics
        );
        let (memory, persistence, modules) =
            (Memory::of_shards(&memory), Persistence::of_shards(&persistence), info::common_modules(&modules));
        let facts = Facts {
            server: &context.identity,
            shards: &context.shards(),
            is_cluster: self.client.cluster.is_some(),
            connected_clients: context.registry.connected(),
            clients_max: context.registry.clients_max(),
            blocked_clients: context.blocking.waiting().blocked() + context.registry.pause().waiting(),
            blocking_keys: if sections.contains(Sections::CLIENTS) { context.blocking.waiting().keys() } else { (0, 0) },
            tracking: context.tracker.totals().now(),
            cached_scripts: context.scripts.len(),
            metrics: &context.metrics.since_reset(),
            usage: ProcessUsage::read(),
            memory: &memory,
            persistence: &persistence,
            keyspace: &keyspace,
            modules: &modules,
            statistics: &statistics,
            now: context.engine.now(),
            unix_time: unix_time(),
        };
        let proto = self.client.proto();
        self.window.reply(|out| info::reply(out, proto, sections, &facts));
    }
}

impl Context {
    /// Facts about the shards. Until a shard has reported its version, this is the one that weft was written for.
    fn shards(&self) -> ShardsFacts {
        let facts = self.topology.facts();
        let map = self.upstreams.map();
        let version = facts.values().map(|facts| facts.version).min();
        let policies = || facts.values().map(|facts| facts.maxmemory_policy.as_str()).filter(|policy| !policy.is_empty());
        ShardsFacts {
            redis_version: version.map_or_else(|| "7.0.0".to_owned(), |version| version.to_string()),
            maxmemory_policy: policies()
                .find(|policy| *policy != "noeviction")
                .or_else(|| policies().next())
                .unwrap_or("noeviction")
                .to_owned(),
            count: map.shards().len(),
            topology: if map.mode() == Mode::Cluster { "cluster" } else { "static" },
        }
    }

    /// The `# Keyspace` section for all shards together. Empty if a shard does not answer.
    async fn keyspace(&self) -> String {
        let keyspaces = self.engine.shards.unless_outage(self.engine.keyspace.keyspaces(self.settings.databases.get().all())).await;
        aggregate_keyspace(&keyspaces.and_then(Result::ok).unwrap_or_default())
    }

    /// Calls and errors on all shards together, and what weft has counted.
    async fn statistics(&self) -> Statistics {
        // Servers before 7.0 take only one section at a time.
        let sections = join_all(["stats", "commandstats", "errorstats"].map(|section| self.engine.shards.infos(section))).await;
        let texts = Vec::from_iter(sections.iter().flat_map(|texts| texts.iter()));
        let counted = |name: &str| command::all().any(|spec| spec.name == name && is_counted(spec));
        let counters = self.metrics.since_reset();
        let of_shards = Statistics::of_shards(&texts);
        let of_shards = if self.is_strict() { of_shards.without_looks() } else { of_shards };
        let of_shards = of_shards.with_sets(self.metrics.joined()).without(&self.metrics.tries());
        of_shards.with_own(&self.metrics.calls(), counted).with_errors(counters.errors(), Counter::is_error_code)
    }
}

/// Whether weft counts the calls of the command itself. It does if no shard sees the command unchanged, and as often as clients call it.
pub(crate) fn is_counted(spec: &CommandSpec) -> bool {
    match spec.handling {
        Handling::Learnt(_) => false,
        Handling::Keyed | Handling::Split(_) | Handling::Move => spec.flags.contains(Flags::BLOCKING),
        _ => true,
    }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
