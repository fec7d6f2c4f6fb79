//! Hands requests to the [scheduler](super::schedule), and drives it.

use std::rc::Rc;
use std::task::{Context, Poll};

use smallvec::SmallVec;
use weft_redis::resp::ReplyWriter;
use weft_routing::order::{Class, Lane};
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::Routed;
use weft_routing::slot_map::SlotMap;
use weft_settings::config::PipelineOrder;
use weft_settings::ways::Optimization;
use weft_txn::key_order::{KeyOrder, Use};

use super::Session;
use super::direct::backoff::Backoff;
use super::schedule::{Job, Pace, Schedule, key_id};
use super::state::{Mode, Step};
use crate::window::{Sent, Window};
use crate::writer::Room;

/// Keeps a client's pipelined requests in order, between the fast path and the scheduler.
pub(super) struct Pipeline {
    /// The unfinished jobs, if there are any.
    pub(super) schedule: Option<Box<Schedule>>,
    /// What its earlier jobs and pipelined scripts have shown, if it has had any.
    pub(super) pace: Option<Rc<Pace>>,
    /// With `pipeline_order: none`, the keys in flight on the fast path. Only a client that has sent a script needs them.
    keys: Option<Box<KeyOrder>>,
    backoff: Backoff,
    pub(super) order: PipelineOrder,
    pub(super) lane: Lane,
}

impl Pipeline {
    pub(super) fn new(order: PipelineOrder) -> Self {
        Self { schedule: None, pace: None, keys: None, backoff: Backoff::default(), order, lane: Lane::EMPTY }
    }

    /// Whether `commands`, the next request of `window`, can be in flight beside the earlier ones, as far as scripts are concerned.
    pub(super) fn admits<'a>(&mut self, commands: impl Iterator<Item = &'a Routed> + Clone, map: &SlotMap, window: &Window) -> bool {
        let request = Use { ticket: window.next(), is_script: commands.clone().any(Routed::is_script) };
        if request.is_script && self.order == PipelineOrder::None && self.keys.is_none() {
            self.keys = Some(Box::new(KeyOrder::new(request.ticket)));
        }
        let Some(order) = &mut self.keys else { return true };
        self.lane.check_next();
        let mut keys = SmallVec::<[u64; 8]>::new();
        for name in commands.flat_map(Routed::key_names) {
            keys.push(key_id(map, name));
        }
        order.admit(request, &keys, window.head())
    }
}

impl Session {
    /// Hot: whether the fast path may send a request of `class` now. If so, this notes what will have to follow it.
    #[inline(always)]
    pub(super) fn may_pass(&mut self, class: Class) -> bool {
        self.pipeline.lane.is_open_to(class) || self.opens_to(class)
    }

    /// Hot: the same for a `command` with keys.
    #[inline(always)]
    pub(super) fn may_pass_with_keys(&mut self, class: Class, command: &Routed, map: &SlotMap) -> bool {
        self.pipeline.lane.is_open_to(class) || self.opens_to_keys(class, command, map)
    }

    #[inline(never)]
    pub(super) fn opens_to_keys(&mut self, class: Class, command: &Routed, map: &SlotMap) -> bool {
        self.opens_to(class) && self.pipeline.admits(std::iter::once(command), map, &self.window)
    }

    /// Whether the next request is the only one of its client.
    pub(super) fn is_alone(&self) -> bool {
        self.is_idle() && !self.intake.has_more_input
    }

    /// Whether a script or a MULTI may try the fast path. In a pipeline, only the scheduler can keep its order with all other requests.
    pub(super) fn may_forward_atomic(&self) -> bool {
        if self.client.profile.tracking.is_some() {
            return false;
        }
        self.is_alone()
            || self.pipeline.order == PipelineOrder::None
                && Optimization::DirectCalls.is_taken(!self.pipeline.backoff.covers(self.window.next()))
                && self.forwarding.replica_reads.is_none()
                // The request may as well join jobs that have not begun.
                && self.pipeline.schedule.as_ref().is_none_or(|schedule| schedule.is_running())
    }

    #[inline(never)]
    fn opens_to(&mut self, class: Class) -> bool {
        if self.pipeline.lane.bars(class) && self.has_drained() {
            self.pipeline.lane = Lane::EMPTY;
        }
        self.pipeline.lane.enter(class, self.pipeline.order)
    }

    /// Whether all requests have ended that others had to follow.
    fn has_drained(&self) -> bool {
        // With `all`, the rest of a pipeline would wait a round trip for its first request.
        let has_ended = if self.pipeline.order == PipelineOrder::All {
            self.window.is_settled() && !self.intake.has_more_input
        } else {
            !self.window.has_writes()
        };
        has_ended && self.pipeline.schedule.is_none()
    }

    /// Like [`submit`](Self::submit), for a request of `class` that may not [pass](Self::may_pass).
    #[cold]
    pub(super) fn submit_barred(&mut self, plan: Plan, class: Class) -> Step {
        // Otherwise a busy connection would never get back to the fast path.
        let unordered = match self.pipeline.order {
            PipelineOrder::None => [Class::ATOMIC.complement(); 3],
            PipelineOrder::Transactions => [Class::WRITE, Class::PUSH, Class::MESSAGE].map(|kind| kind | Class::READ),
            PipelineOrder::All => [Class::MESSAGE; 3],
        };
        let drains =
            |schedule: &Schedule| schedule.is_running() && unordered.iter().any(|set| set.contains(class) && schedule.has_only(*set));
        if self.pipeline.schedule.as_deref().is_some_and(drains) { Step::Stalled(plan.into()) } else { self.submit(plan) }
    }

    /// Makes a job of `plan`, which has keys or is a message or an EXEC. With nothing before or behind it, it runs exclusively instead.
    pub(super) fn submit(&mut self, plan: Plan) -> Step {
        let jobs = self.pipeline.schedule.as_ref().map_or(0, |schedule| schedule.len());
        let needs_job = !self.is_alone() && self.window.writer().flow.room(0, jobs as u32) != Room::None;
        let Some((spec, request)) = plan.request().filter(|(_, request)| needs_job && request.bytes().len() <= REQUEST_BYTES_MAX) else {
            return Step::Exclusive(plan.into());
        };
        let pending = Pending { spec, request: request.clone() };
        if let Mode::Multi(queue) = &mut self.mode {
            queue.close(&pending.request);
        }
        let fits = |job: &Job| {
            // What a script or a transaction publishes to its own client must follow its reply.
            !(job.publishes_inside() && self.client.profile.subscriptions.any())
                && self.pipeline.schedule.as_ref().is_none_or(|schedule| schedule.weight() < WEIGHT_MAX)
                && self.claim.grow(self.buffered() + job.weight)
        };
        let Some(job) = self.job(plan).filter(fits) else { return Step::Exclusive(pending) };
        self.note_write(&pending);
        let sent = self.leave_multi().map_or(Sent::Command(pending.request), Sent::Transaction);
        if self.pipeline.schedule.is_none() {
            self.pipeline.backoff.start(self.window.next());
        }
        self.window.push_scheduled(sent);
        let pace = Rc::clone(self.pipeline.pace.get_or_insert_default());
        self.pipeline
            .schedule
            .get_or_insert_with(|| Box::new(Schedule::new(Rc::clone(&self.window), Rc::clone(&self.claim), pace)))
            .push(job);
        self.pipeline.lane = Lane::CLOSED;
        self.leave_replicas();
        Step::Handled
    }

    /// The job for `plan`, or inside MULTI for the queued plans. `None` if the request has to run exclusively.
    fn job(&self, plan: Plan) -> Option<Job> {
        let context = &self.context;
        let placement = context.barrier.placement();
        let Mode::Multi(queue) = &self.mode else { return Job::new(&self.executor(), &self.window, [plan].into(), None, placement) };
        let is_plain = self.watched.keys.is_none() && !context.monitor.is_any();
        let is_ready = !queue.is_aborted && queue.placement == placement;
        if !is_plain || !is_ready || queue.bytes > REQUEST_BYTES_MAX {
            return None;
        }
        let conditions = queue.conditions(self.client.profile.db, &context.upstreams.map(), &context.config.transactions).ok()?;
        let plans = queue.plans.iter().map(|plan| self.answer_ahead(plan).unwrap_or_else(|| plan.clone())).collect();
        Job::new(&self.executor(), &self.window, plans, Some(conditions), placement)
    }

    /// Answers a queued command that needs neither a shard nor the session at EXEC, so that its transaction can be a job.
    fn answer_ahead(&self, plan: &Plan) -> Option<Plan> {
        let Plan::Proxy(Pending { spec, request }) = plan else { return None };
        let mut out = Vec::new();
        let mut reply = ReplyWriter::new(&mut out, self.client.proto());
        match (spec.name, request.argc()) {
            ("select", _) if self.keeps_database(request) => reply.simple("OK"),
            ("ping", 1) => reply.simple("PONG"),
            ("ping" | "echo", 2) => reply.bulk(request.arg(1)),
            _ => return None,
        }
        Some(Plan::Reply(out.into()))
    }

    /// Whether nothing is in flight or scheduled.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.window.len() == 0 && self.pipeline.schedule.is_none()
    }

    /// Lets the jobs go on, and begins those whose turn has come. Called when the session has dispatched all that it can, so that they
    /// begin together. Whatever the session has to do then wakes its task again.
    pub(super) fn poll_schedule(&mut self, cx: &mut Context<'_>) {
        let Some(mut schedule) = self.pipeline.schedule.take() else { return };
        self.register(cx);
        let before = schedule.len();
        let is_killed = self.client.is_killed();
        while schedule.poll_rounds(cx)
            && (is_killed || schedule.may_begin() && !self.window.is_again() && self.window.writer().has_room())
            && let Poll::Ready(running) = self.context.barrier.poll_enter(cx)
        {
            if is_killed {
                schedule.abandon();
            }
            schedule.begin_round(self.executor(), &self.context.contention, self.context.barrier.placement(), running);
        }
        if is_killed {
            schedule.abandon();
        }
        if schedule.len() < before {
            cx.waker().wake_by_ref();
        }
        self.pipeline.schedule = Some(schedule).filter(|schedule| schedule.is_running() || schedule.len() > 0);
    }
}

/// A larger request fills its round trips by itself.
pub(super) const REQUEST_BYTES_MAX: usize = 64 * 1024;

/// While the jobs of a connection weigh more, its next request waits.
const WEIGHT_MAX: usize = 1024 * 1024;
