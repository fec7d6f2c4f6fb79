//! Hot path: plans each request, and hands it to the fast path, to the scheduler, or back to the task to run exclusively.

use weft_redis::command::Handling;
use weft_redis::resp::Request;
use weft_routing::plan::{Pending, Plan, Planner, Refusal, is_cluster_command};
use weft_routing::slot_map::SlotMap;

use super::Session;
use super::state::{Mode, Step};
use crate::clients::state::ReplyMode;
use crate::clients::tracking_options::TrackingOptions;
use crate::commands::local;
use crate::queue::acts_at_once;

impl Session {
    /// Runs, sends or queues `pending`.
    pub(super) fn dispatch(&mut self, pending: Pending) -> Step {
        // A command without a name is unknown, so a shard is asked about it.
        if pending.spec.name.is_empty() {
            return Step::Exclusive(pending);
        }
        let step = match self.client.profile.tracking {
            None => self.plan_and_start(pending),
            Some(terms) => self.dispatch_tracked(pending, terms),
        };
        if matches!(step, Step::Handled) {
            self.advance_reply_mode();
        }
        step
    }

    /// Notes that a request has its reply, or its entry in the window. CLIENT REPLY SKIP means the request after it.
    #[inline(always)]
    pub(super) fn advance_reply_mode(&mut self) {
        if self.client.reply_mode != ReplyMode::On {
            self.client.reply_mode = self.client.reply_mode.next();
            self.follow_reply_mode();
        }
    }

    /// Makes the window mute as CLIENT REPLY says now.
    #[inline(never)]
    pub(super) fn follow_reply_mode(&self) {
        self.window.set_muted(self.client.reply_mode.mutes());
    }

    /// Dispatches a request of a client that uses CLIENT TRACKING.
    #[inline(never)]
    fn dispatch_tracked(&mut self, pending: Pending, terms: TrackingOptions) -> Step {
        // The keys of queued commands are noted at EXEC.
        if matches!(self.mode, Mode::Multi(_)) && !acts_at_once(pending.spec.name) {
            return self.plan_and_start(pending);
        }
        let touched = self.tracking().touched(&pending);
        if terms.noloop && self.tracking().has_echo(&touched, terms) {
            return Step::Exclusive(pending);
        }
        if terms.noloop && self.tracking().reads_own_write(&touched, terms) {
            return Step::Stalled(pending);
        }
        let spec = pending.spec;
        let step = self.plan_and_start(pending);
        if matches!(step, Step::Handled) {
            self.tracking().note_sent(&touched, terms);
            self.tracking().forget_caching(spec);
        }
        step
    }

    fn plan_and_start(&mut self, pending: Pending) -> Step {
        if matches!(self.mode, Mode::Multi(_)) && !acts_at_once(pending.spec.name) {
            return if self.context.services.scripts.cache.running.is_long() { Step::Exclusive(pending) } else { self.enqueue(pending) };
        }
        if matches!(pending.spec.handling, Handling::Transaction) {
            return self.transaction(pending);
        }
        let map = self.context.upstreams.map();
        match self.planner(&map).plan(pending) {
            Ok(Plan::OneShard(command)) if !command.is_script() => self.forward(command, &map),
            Ok(plan) => self.start(plan),
            Err(refusal) => self.answer_refusal(*refusal),
        }
    }

    /// The planner for the client's next request, outside a transaction.
    #[inline(always)]
    pub(super) fn planner<'a>(&'a self, map: &'a SlotMap) -> Planner<'a> {
        Planner {
            map,
            multi_key: &self.context.config.transactions.multi_key,
            databases: self.context.commands.settings.databases.get().count(),
            db: self.client.profile.db,
            is_queued: false,
            is_cluster_client: self.client.cluster.is_some(),
        }
    }

    /// Starts any plan but that of a plain command at one participant.
    #[cold]
    #[inline(never)]
    fn start(&mut self, plan: Plan) -> Step {
        match plan {
            Plan::OneShard(script) => self.forward_script(script),
            Plan::Parts(..) | Plan::Streams(..) | Plan::Move(_) | Plan::Copies(_) => self.submit(plan),
            Plan::Proxy(pending) => self.start_in_proxy(pending),
            // The scheduler orders requests by their keys, and the other plans do not name all that they use.
            _ => Step::Exclusive(plan.into()),
        }
    }

    fn start_in_proxy(&mut self, pending: Pending) -> Step {
        if pending.spec.handling == Handling::PubSub {
            return self.pubsub(pending);
        }
        if pending.spec.name == "ping" && self.context.services.scripts.cache.running.is_long() {
            return Step::Exclusive(pending);
        }
        // The command may change what jobs and scripts run with, or tell of what they have done. And requests in flight may have to be sent
        // again, in the same database and with the same protocol version.
        let must_wait = || {
            self.pipeline.schedule.is_some()
                || !self.window.is_settled() && (changes_the_connection(pending.spec.name) || self.window.has_scripts())
        };
        if !self.is_independent(&pending) && must_wait() { Step::Stalled(pending) } else { self.local(pending) }
    }

    #[cold]
    fn answer_refusal(&mut self, refusal: Refusal) -> Step {
        let spec = refusal.pending.spec;
        // NOSCRIPT takes precedence, and finding the script may need a shard.
        if spec.handling == Handling::Script {
            return Step::Exclusive(refusal.pending);
        }
        if let Some(step) = self.set_read_mode(spec.name) {
            return step;
        }
        self.deliver_refusal(&refusal);
        Step::Handled
    }

    /// Whether the local command `pending` neither affects earlier requests nor depends on them.
    fn is_independent(&self, pending: &Pending) -> bool {
        match pending.spec.name {
            "ping" | "echo" | "client|caching" | "client|reply" | "client|id" | "client|getname" => true,
            "select" => self.keeps_database(&pending.request),
            name => is_cluster_command(name),
        }
    }

    /// Whether `select` names the database in use. StackExchange.Redis sends such a SELECT after each EXEC.
    pub(super) fn keeps_database(&self, select: &Request) -> bool {
        local::selected(select, self.context.commands.settings.databases.get()) == Some(self.client.profile.db)
    }

    /// Answers with an error.
    pub(super) fn refuse(&mut self, text: &str) -> Step {
        self.reply(|reply| reply.error(text));
        Step::Handled
    }
}

/// Whether the command changes the database or protocol version with which earlier requests were sent.
fn changes_the_connection(name: &str) -> bool {
    matches!(name, "select" | "hello" | "reset")
}
