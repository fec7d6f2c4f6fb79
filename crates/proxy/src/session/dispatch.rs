//! Hot path: plans an admitted request, asks the [table](weft_routing::order::route) for its route, and starts it there.

use weft_redis::command::Handling;
use weft_routing::order::route::{Kind, Obstacle, Route, Situation};
use weft_routing::plan::{Pending, Plan, Refusal, is_cluster_command};
use weft_routing::slot_map::SlotMap;

use super::client::Client;
use super::direct::{Declined, Sender};
use super::{Session, local};
use crate::clients::tracking_options::TrackingOptions;

/// What has become of an admitted request.
pub(super) enum Dispatched {
    /// It is answered or queued, or has its entry in the window.
    Started,
    /// The session has to await it now.
    Exclusive(Pending),
    /// It is back in the intake.
    Waits,
}

impl Session {
    /// Starts or queues `pending`. The intake may have found an `obstacle` already.
    pub(super) fn dispatch(&mut self, pending: Pending, obstacle: Option<Obstacle>) -> Dispatched {
        // This comes before any choice of a route, so that no route can skip it.
        let has_denials = !self.client.state.is_unrestricted && self.transaction.deny_queued(&self.client, &pending);
        if let Some(obstacle) = obstacle {
            return self.exclusive_or_wait(pending, obstacle);
        }
        // The exclusive route counts the errors inside the reply to an EXEC.
        if has_denials {
            return self.exclusive_or_wait(pending, Obstacle::NeedsSession);
        }
        // A command without a name is unknown, so a shard is asked about it.
        if pending.spec.name.is_empty() {
            return self.exclusive_or_wait(pending, Obstacle::NeedsSession);
        }
        let dispatched = if self.transaction.queues(pending.spec) {
            self.enqueue(pending)
        } else if let Some(options) = self.client.state.profile.tracking {
            self.start_tracked(pending, options)
        } else {
            self.plan_and_start(pending)
        };
        if matches!(dispatched, Dispatched::Started) {
            self.client.advance_reply_mode();
        }
        dispatched
    }

    fn enqueue(&mut self, pending: Pending) -> Dispatched {
        // While a script runs for long, only a shard can tell whether the command gets BUSY.
        if self.client.context.services.scripts.cache.running.is_long() {
            return self.exclusive_or_wait(pending, Obstacle::NeedsSession);
        }
        self.transaction.enqueue(&mut self.client, pending);
        Dispatched::Started
    }

    /// Starts a request of a client that uses CLIENT TRACKING, and tells the tracker of its keys.
    #[inline(never)]
    fn start_tracked(&mut self, pending: Pending, options: TrackingOptions) -> Dispatched {
        let tracking = self.client.tracking(self.transaction.queue());
        let touched = tracking.touched(&pending);
        if options.noloop && tracking.has_echo(&touched, options) {
            return self.exclusive_or_wait(pending, Obstacle::NeedsSession);
        }
        if options.noloop && tracking.reads_own_write(&touched, options) {
            return self.exclusive_or_wait(pending, Obstacle::InFlight);
        }
        let spec = pending.spec;
        let dispatched = self.plan_and_start(pending);
        if matches!(dispatched, Dispatched::Started) {
            let mut tracking = self.client.tracking(self.transaction.queue());
            tracking.note_sent(&touched, options);
            tracking.forget_caching(spec);
        }
        dispatched
    }

    fn plan_and_start(&mut self, pending: Pending) -> Dispatched {
        if matches!(pending.spec.handling, Handling::Transaction | Handling::Cursor) {
            if self.transaction.answer(&mut self.client, pending.spec) {
                return Dispatched::Started;
            }
            // WATCH leases connections, and a cursor has to be checked against its server.
            if pending.spec.name == "watch" || matches!(pending.spec.handling, Handling::Cursor) {
                return self.exclusive_or_wait(pending, Obstacle::NeedsSession);
            }
        }
        let map = self.client.context.upstreams.map();
        match self.client.planner(&map).plan(pending) {
            // By the table's first row, a plain command always tries the direct route. So it asks the table only if that declines it.
            Ok(Plan::OneShard(command)) if !command.is_script() => match self.sender().send_command(command, &map) {
                Ok(()) => Dispatched::Started,
                Err(Declined { plan, obstacle }) => self.start(plan, Some(obstacle), &map),
            },
            Ok(plan) => self.start(plan, None, &map),
            Err(refusal) => self.refuse(*refusal),
        }
    }

    /// Starts `plan` on the route that the table chooses. If that route declines it, the table chooses again.
    #[inline(never)]
    fn start(&mut self, plan: Plan, obstacle: Option<Obstacle>, map: &SlotMap) -> Dispatched {
        let kind = kind(&self.client, &plan);
        if let (Kind::Other, Plan::Proxy(pending)) = (kind, &plan) {
            self.intake.begin_subscribing(&self.client, pending);
        }
        let situation = self.situation(kind, obstacle);
        match situation.route() {
            Route::Local => {
                let pending = plan.into();
                match local::try_answer(&mut self.client, &mut self.transaction, &pending) {
                    Ok(()) => Dispatched::Started,
                    Err(obstacle) => self.exclusive_or_wait(pending, obstacle),
                }
            }
            Route::Direct => match self.sender().send(plan, map) {
                Ok(()) => Dispatched::Started,
                Err(Declined { plan, obstacle }) => self.start(plan, Some(obstacle), map),
            },
            Route::Scheduled => match self.scheduler.submit(&mut self.client, &mut self.transaction, plan) {
                Ok(ticket) => {
                    self.direct.note_job(ticket, kind, situation.pipeline.jobs);
                    Dispatched::Started
                }
                Err((pending, obstacle)) => self.exclusive_or_wait(pending, obstacle),
            },
            Route::Exclusive => Dispatched::Exclusive(plan.into()),
            Route::Wait => self.wait(plan.into()),
        }
    }

    /// Routes a request whose `obstacle` leaves only the routes that need no plan yet.
    #[inline(never)]
    fn exclusive_or_wait(&mut self, pending: Pending, obstacle: Obstacle) -> Dispatched {
        match self.situation(Kind::Other, Some(obstacle)).route() {
            Route::Exclusive => Dispatched::Exclusive(pending),
            Route::Wait => self.wait(pending),
            route => unreachable!("the route {route:?} needs a plan"),
        }
    }

    fn wait(&mut self, pending: Pending) -> Dispatched {
        self.intake.keep(pending);
        Dispatched::Waits
    }

    /// Answers a request that the planner has refused.
    #[cold]
    fn refuse(&mut self, refusal: Refusal) -> Dispatched {
        let spec = refusal.pending.spec;
        // NOSCRIPT takes precedence, and finding the script may need a shard.
        if spec.handling == Handling::Script {
            return self.exclusive_or_wait(refusal.pending, Obstacle::NeedsSession);
        }
        // The planner does not know that reads may go to replicas, which gives these two a meaning.
        if self.client.replica_reads.is_some() && matches!(spec.name, "readonly" | "readwrite") {
            self.client.state.reads_replicas = Some(spec.name == "readonly");
            self.client.reply_ok();
        } else {
            self.client.deliver_refusal(&refusal);
        }
        Dispatched::Started
    }

    #[inline(always)]
    fn situation(&self, kind: Kind, obstacle: Option<Obstacle>) -> Situation {
        Situation {
            kind,
            obstacle,
            pipeline: self.client.pipeline(self.scheduler.jobs(), self.socket.has_input()),
            is_tracked: self.client.state.profile.tracking.is_some(),
            reads_replicas: self.client.replica_reads.is_some(),
            is_backing_off: self.direct.is_backing_off(self.client.window.next_ticket()),
        }
    }

    #[inline(always)]
    fn sender(&mut self) -> Sender<'_> {
        Sender {
            direct: &mut self.direct,
            client: &mut self.client,
            transaction: &mut self.transaction,
            jobs: self.scheduler.jobs(),
            has_more_input: self.socket.has_input(),
        }
    }
}

fn kind(client: &Client, plan: &Plan) -> Kind {
    match plan {
        Plan::OneShard(command) if !command.is_script() => Kind::Plain,
        Plan::OneShard(_) | Plan::Exec(_) => Kind::Atomic,
        Plan::Parts(..) | Plan::Streams(..) | Plan::Move(_) | Plan::Copies(_) => Kind::CrossShard,
        Plan::Proxy(Pending { spec, request }) => match spec.name {
            "publish" | "spublish" => Kind::Plain,
            _ if spec.handling == Handling::PubSub => Kind::Other,
            "ping" | "echo" | "client|caching" | "client|reply" | "client|id" | "client|getname" => Kind::Independent,
            "select" if client.keeps_database(request) => Kind::Independent,
            "select" | "hello" | "reset" => Kind::ChangesConnection,
            name if is_cluster_command(name) => Kind::Independent,
            _ => Kind::Local,
        },
        _ => Kind::Other,
    }
}
